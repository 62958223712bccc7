//! Runs a worker for each rollup whose first tablet this node leads.

use crate::job::{Assignment, Job};
use crate::worker::Worker;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::rollup::Hole;
use tidemark_runtime::{CancellationToken, GaugeFamily, Metrics};
use tidemark_services::ServiceContext;
use tokio::sync::{Semaphore, watch};
use tokio::task::{AbortHandle, JoinSet};

/// How soon a change of leader is noticed.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const LAG_INTERVAL: Duration = Duration::from_secs(5);
/// The rollups that one node works on at a time.
const WORKING_MAX: usize = 2;

/// The holes of the rollups whose first tablet this node leads, by the rollup's name.
pub type Holes = watch::Sender<BTreeMap<String, Hole>>;

/// Where a node publishes the state of its rollups.
#[derive(Clone)]
struct Reports {
    lag: GaugeFamily,
    hole: GaugeFamily,
    holes: Holes,
}

/// Keeps this node's share of the rollups up to date, until `stop`.
pub fn run(
    context: ServiceContext,
    metrics: &Metrics,
    holes: Holes,
    stop: CancellationToken,
) -> impl Future<Output = ()> + use<> {
    let help =
        "How long a rollup's next bucket is overdue. The leader of its first tablet reports it, in every region.";
    let lag = metrics.gauge("tidemark_rollup_lag_seconds", help, &["table"]);
    let help = "The span of a rollup's buckets that are incomplete and need an operator, or 0.";
    let hole = metrics.gauge("tidemark_rollup_hole_seconds", help, &["table"]);
    async move {
        let reports = Reports { lag, hole, holes };
        stop.run_until_cancelled(supervise(context, reports)).await;
    }
}

async fn supervise(context: ServiceContext, reports: Reports) {
    let mut changes = context.catalog.watch();
    let turns = Arc::new(Semaphore::new(WORKING_MAX));
    let mut tasks = JoinSet::new();
    let mut running = BTreeMap::<Assignment, AbortHandle>::new();
    loop {
        let view = context.catalog.view();
        let tables = view.tables.values();
        let jobs: Vec<Job> = tables.filter_map(|table| Job::of(&context, &view, table)).collect();
        running.retain(|assignment, task| {
            let is_kept = !task.is_finished() && jobs.iter().any(|job| job.assignment == *assignment);
            if !is_kept {
                task.abort();
            }
            is_kept
        });
        while tasks.try_join_next().is_some() {}
        let is_led = |name: &String| jobs.iter().any(|job| job.assignment.table == *name);
        reports.holes.send_modify(|holes| holes.retain(|name, _| is_led(name)));
        for job in jobs {
            let start = || tasks.spawn(serve(job.clone(), reports.clone(), turns.clone()));
            running.entry(job.assignment.clone()).or_insert_with(start);
        }
        let has_rollups = view.tables.values().any(|table| table.rollup.is_some());
        drop(view);
        tokio::select! {
            biased;
            changed = changes.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(POLL_INTERVAL), if has_rollups => {}
        }
    }
}

async fn serve(job: Job, reports: Reports, turns: Arc<Semaphore>) {
    let work = async {
        if job.assignment.run.is_some() {
            Worker::run(&job, &turns).await;
        }
    };
    tokio::join!(work, report(&job, reports));
}

/// Keeps reporting the rollup's status as metrics. The status is read from the table, so a standby notices that no
/// region does the work.
async fn report(job: &Job, reports: Reports) {
    let name = &job.assignment.table;
    let lag = reports.lag.hold(&[name]);
    let hole_seconds = reports.hole.hold(&[name]);
    loop {
        if let Ok(status) = job.status().await {
            let due = match status.complete_until {
                0 => job.assignment.defined_at,
                until => job.bucket_end(until) + job.rollup().delay_micros(),
            };
            lag.set(job.now().saturating_sub(due.max(job.assignment.defined_at)).max(0) as f64 / 1e6);
            let hole = status.hole();
            hole_seconds.set(hole.as_ref().map_or(0, |hole| hole.times.end - hole.times.start) as f64 / 1e6);
            reports.holes.send_modify(|holes| {
                holes.remove(name);
                holes.extend(hole.map(|hole| (name.clone(), hole)));
            });
        }
        tokio::time::sleep(LAG_INTERVAL).await;
    }
}
