//! Runs the queries on a table that is receiving writes, late in the hour.
//!
//! ```text
//! the last hour:  │ 55 minutes, at once │ 5 minutes at their real rate; at once when the queries are done │
//!                                       │ lead │ queries
//! ```
//! No pause precedes the queries, because a store may use one to compact its newest data, which a live table never can.

use crate::dataset::{CPU_INTERVAL, CPU_LIVE_POINTS, CPU_POINTS_PER_HOUR, Dataset, Source};
use crate::load::{self, Batch, Sender};
use crate::query::{Outcome, Trial};
use crate::stores::{Store, StoreEnv};
use anyhow::{Context, Result, anyhow};
use std::sync::mpsc::{Receiver, RecvTimeoutError, sync_channel};
use std::time::{Duration, Instant};

/// The time between two points of a host. The queries start that long after the writes, so every host has a new point.
const INTERVAL: Duration = Duration::from_micros(CPU_INTERVAL as u64);
/// Ten writes per second, if there are enough hosts.
const WRITES_PER_INTERVAL: u64 = 100;

/// Sends the last hour, which `source` must be at, and runs the queries meanwhile.
pub fn query(store: &mut dyn Store, env: &StoreEnv, source: &mut Source, trials: &[Trial]) -> Result<Vec<Outcome>> {
    let (dataset, batch) = (&env.dataset, env.batch as usize);
    let points = dataset.devices * (CPU_POINTS_PER_HOUR - CPU_LIVE_POINTS);
    load::run(source, points, batch, vec![store.sender()?])?;
    // Only now, because a store closes a connection that is idle for a minute.
    let mut sender = store.sender()?;
    let outcomes = std::thread::scope(|scope| {
        // Dropping this end stops the writes, on every way out of the scope.
        let (running, stopped) = sync_channel::<()>(0);
        let writes = scope.spawn(|| write_in_real_time(dataset, source, sender.as_mut(), stopped));
        let started = Instant::now();
        store.make_visible(dataset.samples() - dataset.devices * CPU_LIVE_POINTS * dataset.metrics)?;
        std::thread::sleep(INTERVAL.saturating_sub(started.elapsed()));
        let outcome = |trial: &Trial| {
            // A connection per query, so that a failed response cannot affect the next query.
            let outcome = trial.run(store.reader()?.context("the store has no queries")?.as_mut());
            Ok(if writes.is_finished() {
                Outcome::Failed("the five minutes of writes ended first; use fewer --devices".to_owned())
            } else {
                outcome
            })
        };
        let outcomes: Result<Vec<Outcome>> = trials.iter().map(outcome).collect();
        drop(running);
        let written = writes.join().map_err(|_| anyhow!("the live writes panicked"))?;
        written.context("writing during the queries").and(outcomes)
    })?;
    load::run(source, u64::MAX, batch, vec![sender])?;
    store.make_visible(dataset.samples())?;
    Ok(outcomes)
}

/// Sends one point per host and interval, until the source ends or `stopped` is closed.
fn write_in_real_time(
    dataset: &Dataset,
    source: &mut Source,
    sender: &mut dyn Sender,
    stopped: Receiver<()>,
) -> Result<()> {
    let (mut batch, mut due) = (Batch::default(), Instant::now());
    while stopped.recv_timeout(due.saturating_duration_since(Instant::now())) == Err(RecvTimeoutError::Timeout) {
        source.fill(&mut batch, dataset.devices.div_ceil(WRITES_PER_INTERVAL) as usize);
        if batch.points.is_empty() {
            break;
        }
        sender.send(&batch)?;
        due += INTERVAL.mul_f64(batch.points.len() as f64 / dataset.devices as f64);
    }
    Ok(())
}
