//! A mistaken delete is read around and undone, after a switchover, a split, garbage collection and a restart (R26).

use super::{EAST, WEST, active_passive, eventually};
use anyhow::{Context, Result, ensure};
use futures::TryStreamExt;
use futures::future::try_join;
use std::time::Duration;
use tidemark_client::{Filter, RowMutation, RowRange, ScanRequest, Table, Timestamp, TimestampRange, Undo};
use tidemark_harness::WorldOptions;
use tidemark_harness::ready::wait_for;
use tidemark_harness::schema::META;
use tidemark_integration::cluster::{FAMILY, TABLE, TIMEOUT, TestCluster, run_test};
use tidemark_integration::scan::cells_matching;

const PREFIX: &str = "device-";
/// Together more than a page of an undo.
const DEVICES: i64 = 20;
const READINGS: i64 = 1_000;

async fn start() -> Result<TestCluster> {
    let extra_config = "[storage]\ngc_interval = \"300ms\"\n".to_owned();
    let cluster = active_passive(WorldOptions {
        extra_config,
        ..WorldOptions::two(1)
    })
    .await?;
    run(&cluster, EAST, "table alter telemetry --history 1h").await?;
    cluster.wait_caught_up().await?;
    Ok(cluster)
}

async fn run(cluster: &TestCluster, region: usize, line: &str) -> Result<String> {
    eventually(&cluster.cli(region)?, &line.split(' ').collect::<Vec<_>>()).await
}

fn reading(device: i64, micros: i64, value: f64) -> RowMutation {
    RowMutation::new(format!("{PREFIX}{device:02}")).put(FAMILY, "level", Timestamp::from_micros(micros), value)
}

/// Writes readings in finished blocks, and returns the timestamp of the first.
async fn fill(table: &Table) -> Result<i64> {
    let first = Timestamp::now().as_micros() - 60_000_000;
    for device in 0..DEVICES {
        let at = |n| Timestamp::from_micros(first + n * 10_000);
        let row = (1..READINGS).fold(reading(device, first, 0.0), |row, n| {
            row.put(FAMILY, "level", at(n), n as f64)
        });
        table
            .mutate_row((0..5).fold(row, |row, n| row.put(META, "firmware", at(n), n.to_string())))
            .await?;
    }
    Ok(first)
}

/// Returns once both regions have collected all that a table without history would lose.
async fn wait_collected(cluster: &TestCluster, as_of: &str) -> Result<()> {
    for region in [EAST, WEST] {
        let cli = cluster.cli(region)?;
        wait_for("the window of another table to pass", TIMEOUT, || async {
            cluster.clients[region]
                .table("short")
                .mutate_row(RowMutation::new("a").delete_row(TimestampRange::ALL))
                .await?;
            cli.rejected(
                &["scan", "short", "--as-of", as_of],
                1,
                &["history of these rows begins"],
            )
            .await
            .map(Some)
        })
        .await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_printed_undo_is_exact_after_a_switchover_a_split_and_gc() {
    run_test(async {
        let mut cluster = start().await?;
        for line in [
            "table create short --family m --if-not-exists",
            "replication enable short",
            "table alter short --history 5s",
        ] {
            run(&cluster, EAST, line).await?;
        }
        let (first, cli) = (fill(&cluster.table(EAST)).await?, cluster.cli(EAST)?);
        run(&cluster, EAST, "delete telemetry device-03").await?;
        let before = run(&cluster, EAST, "export telemetry --prefix device-").await?;
        let mut expected = cells_matching(&cluster.table(EAST), ScanRequest::prefix(PREFIX)).await?;
        let deleted = cli.run(&["delete", TABLE, "--prefix", PREFIX, "--yes"]).await?;
        let undo = deleted
            .stderr
            .lines()
            .find_map(|line| line.split_once("tidemark "))
            .context("no undo command")?
            .1;
        let as_of = undo.split(' ').nth(3).context("no time")?;
        for change in [["--drop-family", META], ["--set-family", "m:ttl=1m"]] {
            cli.rejected(
                &["table", "alter", TABLE, change[0], change[1], "--yes"],
                1,
                &["keeps history"],
            )
            .await?;
        }

        run(&cluster, EAST, "dr switchover telemetry --to west --yes").await?;
        run(&cluster, WEST, "table split telemetry --at device-19").await?;
        run(&cluster, WEST, "delete telemetry device-05").await?;
        cluster.table(WEST).mutate_row(reading(0, first, -1.0)).await?;
        expected.retain(|((row, ..), _)| row != "device-05");
        let corrected = expected
            .iter_mut()
            .find(|((.., timestamp), _)| *timestamp == first)
            .context("no reading")?;
        corrected.1 = (-1f64).to_be_bytes().to_vec().into();
        wait_collected(&cluster, as_of).await?;
        cluster.world.regions[WEST].kill_all()?;
        cluster.world.start_all().await?;

        for region in [EAST, WEST] {
            let past = run(
                &cluster,
                region,
                &format!("export telemetry --prefix device- --as-of {as_of}"),
            )
            .await?;
            ensure!(past == before, "the export as of {as_of} differs");
        }
        let backups = cluster.world.root().join("backups").display().to_string();
        run(
            &cluster,
            WEST,
            &format!("backup create telemetry --to {backups} --as-of {as_of}"),
        )
        .await?;
        run(&cluster, WEST, &format!("backup restore --from {backups} --table past")).await?;
        ensure!(
            run(&cluster, WEST, "export past --prefix device-").await? == before,
            "the backup differs"
        );

        // The printed command has the address of east, which is the standby now.
        let undo = &format!(
            "{undo} --region-addresses {}",
            cluster.world.regions[WEST].addresses().join(",")
        );
        let counted = run(&cluster, WEST, &format!("{undo} --dry-run")).await?;
        ensure!(
            counted.contains(&format!("\"cells\":{},", expected.len() - 1)),
            "{counted}"
        );
        run(&cluster, WEST, undo).await?;
        for region in [EAST, WEST] {
            let after = cells_matching(&cluster.table(region), ScanRequest::prefix(PREFIX)).await?;
            ensure!(
                after == expected,
                "{} cells after the undo, of {}",
                after.len(),
                expected.len()
            );
        }
        ensure!(
            run(&cluster, WEST, undo).await?.contains("\"cells\":0,"),
            "a repeated undo has written"
        );
        Ok(())
    })
    .await;
}

/// INV-117.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_undo_does_not_replace_a_concurrent_correction() {
    run_test(async {
        let cluster = start().await?;
        let table = cluster.table(EAST);
        let first = fill(&table).await?;
        let deleted = table
            .delete_range(RowRange::prefix(PREFIX.as_bytes()), TimestampRange::ALL)
            .await?;
        let undo = table
            .undo(Undo::new(deleted.committed.context("no interval")?))
            .try_collect::<Vec<_>>();
        let corrections = (0..READINGS / 2).map(async |n| {
            tokio::time::sleep(Duration::from_millis(n as u64)).await;
            table.mutate_row(reading(n % DEVICES, first + n * 10_000, -1.0)).await
        });
        try_join(undo, futures::future::try_join_all(corrections)).await?;
        let cells = cells_matching(
            &table,
            ScanRequest::prefix(PREFIX).filter(Filter::new().families([FAMILY])),
        )
        .await?;
        let corrected = cells
            .iter()
            .filter(|(_, value)| value[..] == (-1f64).to_be_bytes())
            .count();
        ensure!(
            (cells.len() as i64, corrected as i64) == (DEVICES * READINGS, READINGS / 2),
            "{corrected} of {}",
            cells.len()
        );
        Ok(())
    })
    .await;
}
