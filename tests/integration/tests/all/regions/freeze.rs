//! A region freezes during an import, which finishes in the peer. The rows are deleted there. When the region thaws,
//! the requests that the client abandoned must not bring them back.

use super::{EAST, WEST, both_regions, expect_rows, row, wait_write_in};
use anyhow::{Context, Result, ensure};
use std::time::Duration;
use tidemark_client::{Client, RowRange, TimestampRange, WriterOptions};
use tidemark_integration::cluster::{TABLE, TestCluster, is_soak, run_test};

const ROWS: u64 = 20_000;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_thawed_region_does_not_revive_deleted_rows() {
    run_test(async {
        let cluster = TestCluster::two(1).await?;
        cluster.replicate(&["r05", "r10", "r15"]).await?;
        let rounds = if is_soak() { 12 } else { 2 };
        for round in 0..rounds {
            // The point of the freeze decides how far the abandoned requests got.
            let freeze_at = ROWS * (round + 1) / (rounds + 2);
            import_and_delete(&cluster, freeze_at)
                .await
                .with_context(|| format!("frozen after {freeze_at} rows"))?;
        }
        Ok(())
    })
    .await;
}

async fn import_and_delete(cluster: &TestCluster, freeze_at: u64) -> Result<()> {
    let east = &cluster.world.regions[EAST].nodes[0];
    let table = Client::connect(both_regions(cluster).build()?).await?.table(TABLE);
    wait_write_in(&table, "east").await?;
    let writer = table.writer(WriterOptions::default());
    let mut tickets = Vec::new();
    for n in 0..ROWS {
        let ticket = writer.write(row(&format!("r{:05}", n * 7_919 % ROWS))).await?;
        if n == freeze_at / 2 {
            // Makes sure that the import is under way in east.
            ticket.await?;
        } else {
            tickets.push(ticket);
        }
        if n == freeze_at {
            east.freeze()?;
        }
    }
    let mut in_west = 0;
    for ticket in tickets {
        in_west += u64::from(ticket.await?.region == "west");
    }
    ensure!(in_west > 0, "vacuous test: the import did not fail over");

    let west = cluster.table(WEST);
    west.delete_range(RowRange::prefix(b"r"), TimestampRange::ALL).await?;
    east.thaw()?;
    // Nothing signals that east has worked off its requests. A pause that is too short cannot fail the test.
    tokio::time::sleep(Duration::from_secs(1)).await;
    cluster.wait_equal().await?;
    expect_rows(&west, "r", 0).await
}
