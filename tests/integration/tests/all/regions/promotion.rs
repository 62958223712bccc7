//! After a forced failover, the old primary fences itself, and its last writes lose and are listed (R21).

use super::{EAST, WEST, active_passive, both_regions, eventually, wait_owner};
use anyhow::{Result, ensure};
use tidemark_client::{Client, Reason, RowMutation, Table, Timestamp};
use tidemark_harness::WorldOptions;
use tidemark_harness::ready::wait_for;
use tidemark_integration::cluster::{FAMILY, TABLE, TIMEOUT, run_test};
use tidemark_integration::command::Tidemark;

async fn expect_value(table: &Table, row: &str, expected: Option<&str>) -> Result<()> {
    let found = table.get(row).await?.and_then(|row| row.value(FAMILY, "q").cloned());
    ensure!(
        found.as_deref() == expected.map(str::as_bytes),
        "{row} is {found:?}, not {expected:?}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn late_writes_of_the_old_primary_lose_and_are_listed() {
    run_test(async {
        let mut cluster = active_passive(WorldOptions::two(1)).await?;
        let (east, west) = (cluster.cli(EAST)?, cluster.cli(WEST)?);
        let timestamp = Timestamp::now();
        let put = |row: &str, value: &str| RowMutation::new(row).put(FAMILY, "q", timestamp, value);
        let failover = ["dr", "failover", TABLE, "--yes"];
        eventually(&west, &["dr", "status"]).await?;
        let refused = west.run(&failover).await?;
        ensure!(
            refused.code != 0 && refused.stderr.contains("switchover"),
            "{refused:?}"
        );

        // West is promoted and writes first, so east's writes are later by the clock.
        cluster.world.regions[EAST].kill_all()?;
        west.rejected(&failover[..3], 2, &["--yes"]).await?;
        let client = Client::connect(both_regions(&cluster).build()?).await?;
        west.ok(&failover).await?;
        let table = client.table(TABLE);
        ensure!(table.mutate_row(put("both", "west")).await?.region == "west");
        table.mutate_row(RowMutation::new("deleted").delete_row(..)).await?;
        ensure!(table.increment("counter", FAMILY, "q", 1_000).await? == 1_000);

        cluster.world.regions[WEST].kill_all()?;
        cluster.world.regions[EAST].start_all()?;
        cluster.world.regions[EAST].wait_ready(TIMEOUT).await?;
        for row in ["both", "deleted", "only-east"] {
            cluster.table(EAST).mutate_row(put(row, "east")).await?;
        }
        cluster.table(EAST).increment("counter", FAMILY, "q", 1).await?;
        cluster.world.regions[WEST].start_all()?;
        cluster.world.regions[WEST].wait_ready(TIMEOUT).await?;
        wait_owner(&cluster, EAST, "west").await?;
        cluster.wait_equal().await?;
        for (row, value) in [("both", Some("west")), ("deleted", None), ("only-east", Some("east"))] {
            expect_value(&cluster.table(EAST), row, value).await?;
        }
        for region in [EAST, WEST] {
            expect_value(&cluster.table(region), "counter", Some("1000")).await?;
        }
        let listed = west.ok(&["review", "list", TABLE, "--kind", "late"]).await?;
        ensure!(west.ok(&["dr", "late-writes", TABLE]).await?.contains("only-east"));
        let others = listed.lines().filter(|line| !line.contains("counter")).count();
        ensure!(
            others == 3 && listed.contains("only-east") && listed.contains("counter"),
            "{listed}"
        );

        eventually(&east, &["replication", "verify", TABLE, "--peer", "west"]).await?;
        eventually(&east, &["dr", "switchover", "--all", "--to", "east", "--yes"]).await?;
        ensure!(table.mutate_row(put("both", "again")).await?.region == "east");
        expect_value(&table, "both", Some("again")).await?;
        expect_expired_late_writes_explained(&west).await
    })
    .await;
}

/// Health reports late writes until an operator clears them, so their list must not look empty once they have expired.
async fn expect_expired_late_writes_explained(cli: &Tidemark) -> Result<()> {
    let short_ttl = format!("{FAMILY}:ttl=1s");
    cli.ok(&["table", "alter", TABLE, "--set-family", &short_ttl, "--yes"])
        .await?;
    for command in ["list", "export"] {
        let arguments = ["review", command, TABLE, "--kind", "late", "--output", "jsonl"];
        let messages = wait_for("the late writes to expire", TIMEOUT, || async {
            let output = cli.run(&arguments).await?;
            Ok((output.code == 0 && !output.stdout.contains("\"put\"")).then_some(output.stderr))
        })
        .await?;
        let advice = format!("tidemark review clear {TABLE} --kind late");
        ensure!(messages.contains(&advice), "{messages}");
        ensure!(!messages.contains("no late writes"), "{messages}");
    }
    cli.ok(&["review", "clear", TABLE, "--kind", "late", "--yes"]).await?;
    let cleared = cli.run(&["review", "list", TABLE, "--kind", "late"]).await?;
    ensure!(cleared.stderr.contains("no late writes"), "{}", cleared.stderr);
    ensure!(!cleared.stderr.contains("review clear"), "{}", cleared.stderr);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_thawed_or_restarted_old_primary_takes_no_write() {
    run_test(async {
        let mut cluster = active_passive(WorldOptions::two(1)).await?;
        let failover = ["dr", "failover", TABLE, "--yes"];
        let expect_rejected = async |table: Table| {
            // An attempt that is not rejected for good, such as one without a leader, is retried.
            let outcome = wait_for("a definite result", TIMEOUT, || async {
                Ok(match table.mutate_row(super::row("stale")).await {
                    Err(error) if error.reason() != Reason::NotPrimary => return Err(error.into()),
                    outcome => Some(outcome),
                })
            });
            let outcome = outcome.await?;
            ensure!(outcome.is_err(), "the old primary took a write: {outcome:?}");
            Ok(())
        };

        cluster.world.regions[EAST].nodes[0].freeze()?;
        cluster.cli(WEST)?.ok(&failover).await?;
        cluster.world.regions[EAST].nodes[0].thaw()?;
        expect_rejected(cluster.table(EAST)).await?;

        cluster.wait_equal().await?;
        cluster.world.regions[WEST].kill_all()?;
        cluster.cli(EAST)?.ok(&failover).await?;
        cluster.world.regions[WEST].start_all()?;
        expect_rejected(cluster.table(WEST)).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_owner_without_a_quorum_counts_as_gone() {
    run_test(async {
        let mut options = WorldOptions::two(1);
        options.regions[EAST].nodes = 3;
        let mut cluster = active_passive(options).await?;
        let west = cluster.cli(WEST)?;
        eventually(&west, &["dr", "status"]).await?;
        for node in [2, 3] {
            cluster.world.regions[EAST].node(node)?.kill()?;
        }
        eventually(&west, &["dr", "failover", TABLE, "--yes"]).await?;
        wait_owner(&cluster, WEST, "west").await
    })
    .await;
}
