//! Rows of a family that the peer lacks are quarantined while other rows replicate, and are applied once the family
//! exists (R17). An operator can discard them instead.

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use tidemark_base::limits::FAMILIES_MAX;
use tidemark_client::Timestamp;
use tidemark_harness::ready::wait_for;
use tidemark_integration::cluster::{FAMILY, TABLE, TIMEOUT, TestCluster, run_test};
use tidemark_integration::command::Tidemark;
use tidemark_integration::scan;

/// Adds family `extra` in east, and fills west's table with so many families that it cannot follow.
async fn add_extra_in_east_only(east: &Tidemark, west: &Tidemark) -> Result<()> {
    let spares = (1..FAMILIES_MAX - 1).map(|n| format!("--add-family=spare{n}"));
    let fill: Vec<String> = ["table", "alter", TABLE]
        .map(String::from)
        .into_iter()
        .chain(spares)
        .collect();
    west.ok(&["replication", "pause", TABLE]).await?;
    west.ok(&fill).await?;
    east.ok(&["table", "alter", TABLE, "--add-family", "extra"]).await?;
    west.ok(&["replication", "resume", TABLE]).await.map(drop)
}

async fn make_room_in_west(west: &Tidemark) -> Result<()> {
    let drop_spare = ["table", "alter", TABLE, "--drop-family", "spare1", "--yes"];
    west.ok(&drop_spare).await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unknown_family_is_quarantined_while_other_rows_replicate() {
    run_test(async {
        let cluster = TestCluster::two(1).await?;
        cluster.replicate(&[]).await?;
        let east = Tidemark::new(&cluster.world.regions[0].addresses())?;
        let west = Tidemark::new(&cluster.world.regions[1].addresses())?;
        add_extra_in_east_only(&east, &west).await?;
        cluster
            .table(0)
            .put("a", FAMILY, "q", Timestamp::now(), "known")
            .await?;
        cluster
            .table(0)
            .put("b", "extra", "q", Timestamp::now(), "unknown at the peer")
            .await?;
        cluster
            .table(0)
            .put("c", FAMILY, "q", Timestamp::now(), "known")
            .await?;
        wait_for("the other rows to replicate", TIMEOUT, || async {
            let known = scan::cells(&cluster.table(1)).await?.len();
            let waiting = cluster.link(1).await?.rows_quarantined;
            Ok((known == 2 && waiting == 1).then_some(()))
        })
        .await?;
        wait_for(
            "the complete watermark to stay behind the quarantined row",
            TIMEOUT,
            || async {
                let incoming = cluster.link(1).await?;
                Ok((incoming.complete_through_micros < incoming.applied_through_micros).then_some(()))
            },
        )
        .await?;
        let out = cluster.link(0).await?;
        ensure!(out.lag_ms > 0, "quarantined rows must count as lag (R17, R23): {out:?}");
        make_room_in_west(&west).await?;
        wait_for("the replay of the quarantine", TIMEOUT, || async {
            Ok((cluster.link(1).await?.rows_quarantined == 0).then_some(()))
        })
        .await?;
        let digest = cluster.wait_equal().await?;
        ensure!(digest.rows == 3, "{digest:?}");
        Ok(())
    })
    .await;
}

/// Waits until the peer's complete watermark has passed all writes of the first region.
async fn wait_complete(cluster: &TestCluster) -> Result<()> {
    wait_for("the peer to be complete", TIMEOUT, || async {
        let (out, incoming) = (cluster.link(0).await?, cluster.link(1).await?);
        ensure!(
            out.lag_ms == 0 && incoming.rows_quarantined == 0,
            "lag {} ms, {} rows in quarantine",
            out.lag_ms,
            incoming.rows_quarantined
        );
        Ok(Some(()))
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_operator_lists_and_discards_quarantined_rows() {
    run_test(async {
        let cluster = TestCluster::two(1).await?;
        cluster.replicate(&[]).await?;
        let east = Tidemark::new(&cluster.world.regions[0].addresses())?;
        let west = Tidemark::new(&cluster.world.regions[1].addresses())?;
        let peer = cluster.world.regions[0].name.clone();
        let list = ["review", "list", TABLE, "--output", "json"];
        ensure!(
            entries(&west.ok(&list).await?)?.is_empty(),
            "the quarantine must start empty"
        );
        add_extra_in_east_only(&east, &west).await?;
        for row in ["one", "two"] {
            cluster
                .table(0)
                .put(row, "extra", "q", Timestamp::now(), "waits")
                .await?;
        }
        let waiting = wait_for("both rows to be quarantined", TIMEOUT, || async {
            let listed = entries(&west.ok(&list).await?)?;
            let rows: u64 = listed.iter().filter_map(|e| e["rows"].as_u64()).sum();
            Ok((rows == 2).then_some(listed))
        })
        .await?;
        let first = &waiting[0];
        let text = |key: &str| first[key].as_str().unwrap_or_default().to_owned();
        ensure!(text("cause").contains("FAMILY_NOT_FOUND"), "{first}");
        ensure!(text("action").contains("replication status"), "{first}");
        ensure!(first["sample_rows"][0] == "one" && text("origin") == peer, "{first}");
        ensure!(text("kind") == "quarantine", "{first}");
        ensure!(first["age_ms"].as_u64().is_some_and(|age| age < 3_600_000), "{first}");

        let mut discard = vec!["review", "clear", TABLE, "--kind", "quarantine", "--peer", &peer];
        let rejected = [&discard[..], &["--all"]].concat();
        west.rejected(&rejected, 2, &["--accept-loss", "permanently lose", "with 2 rows"])
            .await?;
        let unknown_entry = [&discard[..], &["--entry", "1:9:1:1", "--accept-loss"]].concat();
        west.rejected(&unknown_entry, 1, &["REQUEST_INVALID"]).await?;
        ensure!(
            cluster.link(1).await?.rows_quarantined == 2,
            "a rejected command discarded rows"
        );
        ensure!(cluster.link(0).await?.lag_ms > 0, "quarantined rows must count as lag");

        // Discard one entry by ID, then the rest: the two rows may have arrived as one record or as two.
        let id = text("id");
        let one = [&discard[..], &["--entry", &id, "--accept-loss", "--output", "json"]].concat();
        let output: Value = serde_json::from_str(&west.ok(&one).await?).context("the output is not JSON")?;
        ensure!(output["entries"] == 1, "{output}");
        discard.extend(["--all", "--accept-loss"]);
        west.ok(&discard).await?;
        ensure!(
            entries(&west.ok(&list).await?)?.is_empty(),
            "the quarantine is not empty"
        );
        wait_complete(&cluster).await?;
        // Discarded rows never arrive, but later rows do.
        make_room_in_west(&west).await?;
        east.ok(&["replication", "wait", TABLE]).await?;
        cluster
            .table(0)
            .put("three", "extra", "q", Timestamp::now(), "comes")
            .await?;
        wait_for("the next row to replicate", TIMEOUT, || async {
            Ok(cluster.table(1).get("three").await?)
        })
        .await?;
        ensure!(scan::cells(&cluster.table(1)).await?.len() == 1);
        Ok(())
    })
    .await;
}

fn entries(json: &str) -> Result<Vec<Value>> {
    serde_json::from_str(json).with_context(|| format!("not a JSON list: {json}"))
}
