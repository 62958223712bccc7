//! INV-124 on real processes: a `Writer` brings the survivor what a stalled link has not, or says that it could not.

use super::{EAST, WEST, active_passive, both_regions, eventually, expect_rows, row, wait_write_in};
use anyhow::{Context, Result, ensure};
use std::time::Duration;
use tidemark_client::{
    Client, Family, Reason, RetryPolicy, RowMutation, SERVER_TIMESTAMP, Table, TableChange, Timestamp, TimestampRange,
    WhenFull, Writer, WriterOptions,
};
use tidemark_harness::WorldOptions;
use tidemark_harness::ready::wait_for;
use tidemark_integration::cluster::{FAMILY, TABLE, TIMEOUT, TestCluster, run_test};
use tidemark_proto::v1::{self, data_client::DataClient};

async fn connect(cluster: &TestCluster) -> Result<Table> {
    Ok(Client::connect(both_regions(cluster).build()?).await?.table(TABLE))
}

/// Returns once a write has stayed unconfirmed.
async fn stall(cluster: &TestCluster) -> Result<()> {
    cluster.clients[EAST].admin().pause_replication(TABLE, "west").await?;
    wait_for("the link to stall", TIMEOUT, || async {
        let write = |table: Table| async move { table.mutate_row(row("probe")).await };
        let written = cluster.table(EAST).wait_for_peer(Duration::from_secs(1), write).await?;
        Ok(written.peer.err().map(drop))
    })
    .await
}

async fn wait_safe(writer: &Writer) -> Result<()> {
    wait_for("no row to be at risk", TIMEOUT, || async {
        Ok((writer.stats().rows_at_risk == 0).then_some(()))
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_living_writer_loses_nothing_with_its_region() {
    run_test(async {
        let mut cluster = active_passive(WorldOptions::two(1)).await?;
        let writer = connect(&cluster).await?.writer(WriterOptions::default());
        writer.write(row("confirmed")).await?.await?;
        wait_safe(&writer).await?;
        // The regions divide the rows differently, and the writer's routing is out of date.
        cluster.clients[WEST].admin().split_table(TABLE, ["d3"]).await?;
        cluster.clients[EAST].admin().split_table(TABLE, ["d6"]).await?;
        stall(&cluster).await?;
        writer
            .write(RowMutation::new("d-future").put(FAMILY, "q", Timestamp::from_micros(i64::MAX / 2), "v"))
            .await?;
        for n in 0..2_000 {
            writer.write(row(&format!("d{n}"))).await?;
        }
        ensure!(writer.flush().await.is_err_and(|error| error.is_invalid_input()));
        writer
            .write(RowMutation::new("stamped").put(FAMILY, "q", SERVER_TIMESTAMP, "v"))
            .await?;
        writer
            .write(RowMutation::new("d7").delete_row(TimestampRange::ALL))
            .await?;
        writer.flush().await?;
        cluster
            .table(EAST)
            .mutate_row(RowMutation::new("d8").delete_row(TimestampRange::ALL))
            .await?;

        cluster.world.regions[EAST].kill_all()?;
        writer.clone().close().await?;
        ensure!(writer.stats().rows_resent >= 2_002, "{:?}", writer.stats());
        expect_rows(&cluster.table(WEST), "d", 1_999).await?;
        expect_rows(&cluster.table(WEST), "stamped", 1).await?;

        eventually(&cluster.cli(WEST)?, &["dr", "failover", TABLE, "--force", "--yes"]).await?;
        cluster.world.start_all().await?;
        cluster.clients[EAST].admin().resume_replication(TABLE, "west").await?;
        cluster.wait_equal().await?;
        ensure!(
            cluster
                .table(WEST)
                .get("stamped")
                .await?
                .is_some_and(|row| row.cells.len() == 1)
        );
        expect_rows(&cluster.table(WEST), "d", 1_998).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_writer_reports_what_it_cannot_keep_or_resend() {
    run_test(async {
        let mut cluster = active_passive(WorldOptions::two(1)).await?;
        let table = connect(&cluster).await?;
        let retry = RetryPolicy::default().deadline(Duration::from_secs(10));
        let impatient = Client::connect(both_regions(&cluster).retry(retry).build()?).await?;
        let small = WriterOptions::default().retained_bytes_max(1);
        let waiting = impatient.table(TABLE).writer(small.clone().when_full(WhenFull::Wait));
        cluster.world.regions[WEST].kill_all()?;
        waiting.write(row("first")).await?.await?;
        ensure!(
            waiting
                .write(row("second"))
                .await
                .is_err_and(|error| error.reason() == Reason::RpoExceeded)
        );

        let continuing = table.writer(small);
        continuing.write(row("dropped")).await?.await?;
        ensure!((continuing.stats().rows_unprotected, continuing.stats().retained_bytes) == (1, 0));
        let change = TableChange::default().add_families([Family::new("new")]);
        cluster.clients[EAST].admin().alter_table(TABLE, change).await?;
        let refused = table.writer(WriterOptions::default());
        let unknown_in_west = RowMutation::new("refused").put("new", "q", Timestamp::now(), "v");
        wait_for("the new family", TIMEOUT, || async {
            Ok(table.mutate_row(unknown_in_west.clone()).await.ok())
        })
        .await?;
        refused.write(unknown_in_west.clone()).await?.await?;

        cluster.world.regions[EAST].kill_all()?;
        cluster.world.regions[WEST].start_all()?;
        eventually(&cluster.cli(WEST)?, &["dr", "failover", TABLE, "--force", "--yes"]).await?;
        wait_write_in(&table, "west").await?;
        wait_safe(&waiting).await?;
        expect_rows(&cluster.table(WEST), "first", 1).await?;
        for (writer, expected) in [(continuing, None), (refused, Some(&unknown_in_west))] {
            wait_safe(&writer).await?;
            let error = writer.flush().await.err().context("the flush hides a loss")?;
            let failed = error.failed_writes().context("no counts")?;
            ensure!(
                error.reason() == Reason::PeerPending && error.is_unknown_outcome() && failed.rows() == 1,
                "{error}"
            );
            ensure!(failed.mutations.first().map(|write| &write.mutation) == expected);
        }
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rows_are_at_risk_from_the_expiry_of_the_link_until_its_resync() {
    run_test(async {
        let cluster = active_passive(WorldOptions::two(1)).await?;
        let east = cluster.cli(EAST)?;
        stall(&cluster).await?;
        east.ok(&["replication", "set", TABLE, "--backlog-budget", "1KiB", "--yes"])
            .await?;
        wait_for("the link to expire", TIMEOUT, || async {
            cluster.table(EAST).mutate_row(row("backlog")).await?;
            Ok((cluster.link(EAST).await?.state() == v1::StreamState::Expired).then_some(()))
        })
        .await?;
        let writer = connect(&cluster).await?.writer(WriterOptions::default());
        writer.write(row("unlinked")).await?.await?;
        ensure!(writer.stats().rows_at_risk == 1);

        east.ok(&["replication", "set", TABLE, "--backlog-budget", "100MiB"])
            .await?;
        eventually(&east, &["replication", "resync", TABLE, "--peer", "west", "--yes"]).await?;
        wait_safe(&writer).await?;
        expect_rows(&cluster.table(WEST), "unlinked", 1).await?;
        Ok(writer.close().await?)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_an_unchanged_commit_of_a_peer_is_taken() {
    run_test(async {
        let cluster = active_passive(WorldOptions::two(1)).await?;
        stall(&cluster).await?;
        let connect = |at: usize| DataClient::connect(format!("http://{}", cluster.world.regions[at].addresses()[0]));
        let mut commits = Vec::new();
        for key in ["signed-1", "signed-2"] {
            let put = v1::Put {
                family: FAMILY.into(),
                timestamp: Some(Timestamp::now().as_micros()),
                qualifier: "q".into(),
                data: Some(v1::put::Data::Value("v".into())),
            };
            let mutations = vec![v1::Mutation {
                mutation: Some(v1::mutation::Mutation::Put(put)),
            }];
            let request = v1::WriteRequest {
                table: TABLE.into(),
                rows: vec![v1::RowMutation {
                    row: key.into(),
                    mutations,
                    ..Default::default()
                }],
                sign_commits: true,
                ..Default::default()
            };
            let write = || async {
                Ok(connect(EAST)
                    .await?
                    .write(request.clone())
                    .await?
                    .into_inner()
                    .commits
                    .pop())
            };
            commits.push(wait_for("a signed commit", TIMEOUT, write).await?);
        }
        let resend = async |region, commit| {
            let request = v1::ResendRequest {
                table: TABLE.into(),
                commit: Some(commit),
                row: "signed-1".into(),
            };
            anyhow::Ok(connect(region).await?.resend(request).await?)
        };
        let mut forged = [commits[0].clone(), commits[0].clone(), commits[0].clone()];
        forged[0].packed = commits[1].packed.clone();
        forged[1].commit_ts = commits[1].commit_ts.clone();
        for (region, commit) in [WEST, WEST, EAST].into_iter().zip(forged) {
            ensure!(
                resend(region, commit)
                    .await
                    .is_err_and(|error| error.to_string().contains("not signed"))
            );
        }
        expect_rows(&cluster.table(WEST), "signed", 0).await?;
        resend(WEST, commits[0].clone()).await?;
        expect_rows(&cluster.table(WEST), "signed", 1).await
    })
    .await;
}
