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

/// Where the history of the first tablet begins. A read that fails holds nothing.
async fn window_start(table: &Table) -> Result<String> {
    let read = table.get_filtered("a", Filter::new().as_of(Timestamp::from_micros(1_000_000)));
    let error = read.await.err().context("the history has no start")?.to_string();
    let (_, rest) = error.split_once("begins at ").with_context(|| error.clone())?;
    Ok(rest.split_inclusive('Z').take(1).collect())
}

/// Returns once both regions have collected all that a table without history would lose.
async fn wait_collected(cluster: &TestCluster, as_of: &str) -> Result<()> {
    for region in [EAST, WEST] {
        wait_for("the window of another table to pass", TIMEOUT, || async {
            cluster.clients[region]
                .table("short")
                .mutate_row(RowMutation::new("a").delete_row(TimestampRange::ALL))
                .await?;
            let start = window_start(&cluster.clients[region].table("short")).await?;
            Ok((start.as_str() > as_of).then_some(()))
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
        // Dropping one family leaves the history of the others.
        run(&cluster, EAST, "table alter telemetry --add-family spare").await?;
        run(&cluster, EAST, "table alter telemetry --drop-family spare --yes").await?;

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

/// A time that separates the commits before the call from those after it.
async fn mark() -> Timestamp {
    tokio::time::sleep(Duration::from_millis(5)).await;
    let now = Timestamp::now();
    tokio::time::sleep(Duration::from_millis(5)).await;
    now
}

/// INV-141.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bad_writes_are_undone_after_a_resync() {
    run_test(async {
        let cluster = start().await?;
        let table = cluster.table(EAST);
        let first = fill(&table).await?;
        let at = |n: i64| Timestamp::from_micros(first + n * 5_000);
        let mut expected = cells_matching(&table, ScanRequest::prefix(PREFIX)).await?;

        // Half of the readings replace good ones. The firmware's versions are evicted, and a device is deleted.
        let from = mark().await;
        for device in 1..=DEVICES {
            let row = RowMutation::new(format!("{PREFIX}{device:02}"));
            let row = (0..2 * READINGS).fold(row, |row, n| row.put(FAMILY, "level", at(n), 999.0));
            let row = (100..110).fold(row, |row, n| row.put(META, "firmware", at(n), "bad"));
            table.mutate_row(row.put(FAMILY, "good", at(0), 1.0)).await?;
        }
        run(&cluster, EAST, "delete telemetry device-00").await?;
        let to = mark().await;
        table.mutate_row(reading(7, first + 5_000, -1.0)).await?;
        let mut later = cells_matching(&table, ScanRequest::prefix(PREFIX)).await?;
        later.retain(|(_, value)| [1f64, -1.0].iter().any(|kept| value[..] == kept.to_be_bytes()));
        expected.extend(later);
        expected.sort();

        cluster.wait_caught_up().await?;
        run(&cluster, EAST, "replication resync telemetry --peer west --yes").await?;
        run(&cluster, EAST, "replication wait telemetry").await?;
        let past = ScanRequest::prefix(PREFIX).filter(Filter::new().as_of(from));
        for region in [EAST, WEST] {
            let cells = cells_matching(&cluster.table(region), past.clone()).await?;
            ensure!(
                cells.len() + DEVICES as usize + 1 == expected.len(),
                "{} cells in the past",
                cells.len()
            );
        }

        let columns = Filter::new().families([META]).columns([(FAMILY, "level")]);
        let undo = Undo::new(from..to).writes(true).filter(&columns);
        table.undo(undo.clone()).try_collect::<Vec<_>>().await?;
        for region in [EAST, WEST] {
            let mut after = cells_matching(&cluster.table(region), ScanRequest::prefix(PREFIX)).await?;
            after.sort();
            ensure!(after == expected, "{} cells, not {}", after.len(), expected.len());
        }
        let repeated = table.undo(undo).try_collect::<Vec<_>>().await?;
        ensure!(
            repeated.iter().all(|page| page.cells == 0),
            "a repeated undo has written"
        );
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_undo_that_an_earlier_one_hides_prints_the_command_that_works() {
    run_test(async {
        let cluster = start().await?;
        let (table, cli) = (cluster.table(EAST), cluster.cli(EAST)?);
        let (at, mut marks) = (Timestamp::now().as_micros() - 1_000_000, Vec::new());
        for value in [1.0, 998.0, 999.0] {
            table.mutate_row(reading(0, at, value)).await?;
            marks.push(mark().await);
        }
        let too_short = Undo::new(marks[1]..marks[2]).writes(true);
        table.undo(too_short).try_collect::<Vec<_>>().await?;
        table.mutate_row(reading(0, mark().await.as_micros(), 2.0)).await?;

        let [from, to] = [marks[0], marks[2]].map(|time| format!("{}us", time.as_micros()));
        let whole = ["undo", TABLE, "--writes", "--yes", "--from", &from, "--to", &to];
        let stderr = cli.run(&whole).await?.stderr;
        let hint = stderr.lines().find_map(|line| line.split_once("too: tidemark "));
        run(&cluster, EAST, &format!("{} --yes", hint.context(stderr.clone())?.1)).await?;
        let cells = cells_matching(&table, ScanRequest::prefix(PREFIX)).await?;
        let mut values: Vec<&[u8]> = cells.iter().map(|(_, value)| &value[..]).collect();
        values.sort();
        ensure!(values == [1f64.to_be_bytes(), 2f64.to_be_bytes()], "{values:?}");
        Ok(())
    })
    .await;
}

/// INV-140.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_running_read_keeps_the_history_of_tablets_that_it_has_yet_to_reach() {
    run_test(async {
        let cluster = start().await?;
        for name in ["held", "short"] {
            let create = format!("table create {name} --family m --split-at n --if-not-exists");
            run(&cluster, EAST, &create).await?;
        }
        let [held, short] = ["held", "short"].map(|name| cluster.clients[EAST].table(name));
        run(&cluster, EAST, "table alter short --history 10s").await?;
        run(&cluster, EAST, "table alter held --history 10s").await?;
        let put = |row: &str, value: &str| RowMutation::new(row).put("m", "q", Timestamp::from_micros(1), value);
        wait_for("the history to begin", TIMEOUT, || async {
            held.mutate_row(put("z", "old")).await?;
            let now = Filter::new().as_of(mark().await);
            Ok(held.get_filtered("z", now).await?)
        })
        .await?;
        let as_of = mark().await;
        let past = Filter::new().as_of(as_of);
        wait_for("the window to pass", TIMEOUT, || async {
            let is_over = Timestamp::now() > as_of + Duration::from_secs(12);
            held.get_filtered("a", past.clone()).await?;
            held.mutate_row(put("z", "new")).await?;
            short.mutate_row(put("z", "new")).await?;
            Ok(is_over.then_some(()))
        })
        .await?;
        ensure!(
            short.get_filtered("z", past.clone()).await.is_err(),
            "no window has passed"
        );
        let row = held.get_filtered("z", past).await?.context("no row")?;
        ensure!(row.cells[0].value[..] == *b"old", "{row:?}");
        Ok(())
    })
    .await;
}
