//! Planned changes of a table's owner lose nothing and apply a retry once (R22, INV-76, INV-78).

use super::{EAST, WEST, active_passive, both_regions, eventually, expect_rows, put_rows, row, wait_owner};
use anyhow::{Result, ensure};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use tidemark_client::{
    Client, Family, FamilyChange, Filter, Precision, Reason, RetryPolicy, RowMutation, SERVER_TIMESTAMP, Table,
    TableChange, TimestampRange, Unchanged, ValueType,
};
use tidemark_harness::WorldOptions;
use tidemark_harness::ready::wait_for;
use tidemark_integration::cluster::{FAMILY, TABLE, TIMEOUT, TestCluster, run_test};
use tokio::task::JoinHandle;

const NAMES: [&str; 2] = ["east", "west"];
/// One in each tablet.
const UNTYPED: &str = "u";
const COUNTERS: [&str; 2] = ["a", "z"];

fn switch_to(region: &str) -> [&str; 6] {
    ["dr", "switchover", TABLE, "--to", region, "--yes"]
}

/// Increments the counters from four tasks of one client that knows both regions. No increment may fail.
struct Increments {
    acknowledged: Arc<AtomicI64>,
    stop: Arc<AtomicBool>,
    tasks: Vec<JoinHandle<Result<()>>>,
}

impl Increments {
    async fn start(cluster: &TestCluster) -> Result<Increments> {
        let retry = RetryPolicy::default().deadline(TIMEOUT);
        let table = Client::connect(both_regions(cluster).retry(retry).build()?)
            .await?
            .table(TABLE);
        let (acknowledged, stop) = (Arc::new(AtomicI64::new(0)), Arc::new(AtomicBool::new(false)));
        let spawn = |task: usize| {
            let (table, acknowledged, stop) = (table.clone(), acknowledged.clone(), stop.clone());
            tokio::spawn(async move {
                while !stop.load(Ordering::SeqCst) {
                    table.increment(COUNTERS[task % 2], FAMILY, "n", 1).await?;
                    acknowledged.fetch_add(1, Ordering::SeqCst);
                }
                Ok(())
            })
        };
        let tasks = (0..4).map(spawn).collect();
        Ok(Increments {
            acknowledged,
            stop,
            tasks,
        })
    }

    /// Also returns if a task has failed, which `finish` reports.
    async fn wait_progress(&self) -> Result<()> {
        let target = self.acknowledged.load(Ordering::SeqCst) + 20;
        wait_for("more increments", TIMEOUT, || async {
            let has_failed = self.tasks.iter().any(JoinHandle::is_finished);
            Ok((has_failed || self.acknowledged.load(Ordering::SeqCst) >= target).then_some(()))
        })
        .await
    }

    /// Checks that the counters add up to the acknowledged increments, in both regions.
    async fn finish(self, cluster: &TestCluster) -> Result<()> {
        self.stop.store(true, Ordering::SeqCst);
        for task in self.tasks {
            task.await??;
        }
        cluster.wait_equal().await?;
        let (expected, found) = (
            self.acknowledged.load(Ordering::SeqCst),
            sum(&cluster.table(EAST)).await?,
        );
        println!("{expected} increments");
        ensure!(found == expected, "{expected} increments gave {found}");
        Ok(())
    }
}

async fn sum(table: &Table) -> Result<i64> {
    let mut sum = 0;
    for counter in COUNTERS {
        let row = table.get_filtered(counter, Filter::new().latest(1)).await?;
        sum += row.and_then(|row| row.cell(FAMILY, "n")?.counter()).unwrap_or(0);
    }
    Ok(sum)
}

/// Makes one conditional write of each kind from a new client, always with the same request IDs (INV-110).
async fn write_once(cluster: &TestCluster) -> Result<(i64, bool, Unchanged)> {
    let options = both_regions(cluster).retry(RetryPolicy::default().deadline(TIMEOUT));
    let table = Client::connect(options.build()?).await?.table(TABLE);
    let [counter, lock, replacement] = [1u8, 2, 3].map(|n| table.with_request_id([n; 16].into()));
    let count = counter.increment_binary("once", UNTYPED, "n", 5).await?;
    let take = RowMutation::new("lock").put(UNTYPED, "owner", SERVER_TIMESTAMP, "me");
    let was_taken = lock
        .check_and_mutate("lock", None, RowMutation::new("lock"), take)
        .await?;
    let read = table.get_for_update("once", Filter::new()).await?;
    let replace = RowMutation::new("once")
        .delete_row(TimestampRange::THROUGH_SERVER_TIME)
        .put(UNTYPED, "read", SERVER_TIMESTAMP, format!("{read:?}"));
    let outcome = replacement
        .mutate_if_unchanged(Filter::new(), read.as_ref(), replace)
        .await?;
    let Unchanged::Applied { wrote: true, cells } = &outcome else {
        anyhow::bail!("{outcome:?}");
    };
    let row = table.get_for_update("once", Filter::new()).await?;
    ensure!(row.as_ref().is_some_and(|row| row.cells == *cells), "{row:?}");
    ensure!(cells[0].timestamp.as_micros() % 1_000 == 0, "{cells:?}");
    Ok((count, was_taken, outcome))
}

/// A client that has cached a column's old type must not see a change for ever.
async fn confirm_a_retyped_cell(cluster: &TestCluster, region: usize) -> Result<()> {
    let admin = cluster.clients[region].admin();
    let add = TableChange::default().add_families([Family::typed("t", ValueType::Float64)]);
    admin.alter_table(TABLE, add).await?;
    let table = Client::connect(both_regions(cluster).build()?).await?.table(TABLE);
    table.put("typed", "t", "x", SERVER_TIMESTAMP, 2.0).await?;
    let retype = FamilyChange::new("t").column_types([(b"x".to_vec(), ValueType::Int64)]);
    admin
        .alter_table(TABLE, TableChange::default().set_families([retype]))
        .await?;
    wait_for("an unchanged row", TIMEOUT, || async {
        let read = table.get_for_update("typed", Filter::new()).await?;
        let confirm = table.mutate_if_unchanged(Filter::new(), read.as_ref(), RowMutation::new("typed"));
        Ok((confirm.await? != Unchanged::Changed).then_some(()))
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn twenty_switchovers_under_increments_give_the_exact_sum() {
    run_test(async {
        let cluster = active_passive(WorldOptions::two(3)).await?;
        let increments = Increments::start(&cluster).await?;
        for round in 0..20 {
            increments.wait_progress().await?;
            // Each direction is requested in both regions.
            eventually(&cluster.cli(round / 2 % 2)?, &switch_to(NAMES[(round + 1) % 2])).await?;
        }
        increments.wait_progress().await?;
        increments.finish(&cluster).await?;
        let verify = ["replication", "verify", TABLE, "--peer", "west"];
        eventually(&cluster.cli(EAST)?, &verify).await.map(drop)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_serves_reads_and_the_mode_changes_on_a_live_table() {
    run_test(async {
        let cluster = active_passive(WorldOptions::two(1)).await?;
        let (east, west) = (cluster.cli(EAST)?, cluster.cli(WEST)?);
        let (put, increment) = (["put", TABLE, "r", "m:q=1"], ["increment", TABLE, "c", "m:n"]);
        put_rows(&cluster.table(EAST), "row-", 3).await?;
        cluster.wait_caught_up().await?;
        expect_rows(&cluster.table(WEST), "row-", 3).await?;
        west.rejected(&put, 1, &["NOT_PRIMARY", "east"]).await?;
        west.rejected(&increment, 1, &["NOT_PRIMARY", "east"]).await?;

        east.ok(&["table", "alter", TABLE, "--precision", "ms", "--add-family", UNTYPED])
            .await?;
        let first = write_once(&cluster).await?;
        ensure!((first.0, first.1) == (5, false), "{first:?}");
        ensure!(write_once(&cluster).await? == first);
        wait_for("the precision in west", TIMEOUT, || async {
            let table = cluster.clients[WEST].admin().get_table(TABLE).await?;
            Ok((table.precision == Precision::Milliseconds).then_some(()))
        })
        .await?;

        let increments = Increments::start(&cluster).await?;
        eventually(&west, &["dr", "mode", TABLE, "active-active"]).await?;
        west.ok(&put).await?;
        west.rejected(&increment, 1, &["NOT_HOME", "east"]).await?;
        increments.wait_progress().await?;

        eventually(&east, &switch_to("west")).await?;
        east.ok(&put).await?;
        east.rejected(&increment, 1, &["NOT_HOME", "west"]).await?;
        ensure!(write_once(&cluster).await? == first, "the new home wrote again");
        increments.wait_progress().await?;

        eventually(&east, &["dr", "mode", TABLE, "active-passive", "--yes"]).await?;
        east.rejected(&put, 1, &["NOT_PRIMARY", "west"]).await?;
        increments.wait_progress().await?;
        increments.finish(&cluster).await?;
        confirm_a_retyped_cell(&cluster, WEST).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_switchover_rolls_back_if_the_standby_cannot_catch_up() {
    run_test(async {
        let cluster = active_passive(WorldOptions::two(1)).await?;
        let east = cluster.cli(EAST)?;
        cluster.world.regions[WEST].nodes[0].freeze()?;
        put_rows(&cluster.table(EAST), "row-", 3).await?;
        let hurried = [&switch_to("west")[..], &["--catch-up-timeout", "1s"]].concat();
        let output = east.run(&hurried).await?;
        ensure!(
            output.code != 0 && output.stderr.contains("SWITCHOVER_ABORTED"),
            "{output:?}"
        );
        cluster.table(EAST).mutate_row(row("row-after")).await?;

        cluster.world.regions[WEST].nodes[0].thaw()?;
        cluster.wait_equal().await?;
        let error = cluster.table(WEST).mutate_row(row("r")).await.err();
        ensure!(
            error.as_ref().is_some_and(|e| e.reason() == Reason::NotPrimary),
            "{error:?}"
        );
        eventually(&east, &switch_to("west")).await?;
        expect_rows(&cluster.table(WEST), "row-", 4).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_switchover_survives_a_crash_of_either_region() {
    run_test(async {
        let mut cluster = active_passive(WorldOptions::two(1)).await?;
        let increments = Increments::start(&cluster).await?;
        // The delays only spread the crashes over the phases; every outcome must be safe.
        for (round, delay_ms) in [5, 10, 20, 40].into_iter().enumerate() {
            let (from, to, victim) = (round % 2, (round + 1) % 2, [EAST, EAST, WEST, WEST][round]);
            increments.wait_progress().await?;
            let admin = cluster.clients[from].admin();
            let request = tokio::spawn(async move { admin.switchover(TABLE, NAMES[to], None).await });
            tokio::time::sleep(std::time::Duration::from_millis(delay_ms)).await;
            cluster.world.regions[victim].kill_all()?;
            request.abort();
            cluster.world.regions[victim].start_all()?;
            cluster.world.regions[victim].wait_ready(TIMEOUT).await?;
            // Without an operator, the switchover completes or rolls back.
            increments.wait_progress().await?;
            eventually(&cluster.cli(to)?, &switch_to(NAMES[to])).await?;
            wait_owner(&cluster, from, NAMES[to]).await?;
        }
        increments.finish(&cluster).await
    })
    .await;
}
