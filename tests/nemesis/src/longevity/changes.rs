//! A reader of west's change stream, which must deliver every sample of each settled window.

use super::counts::CLOCK_MARGIN;
use super::figures::Figure;
use super::fleet::METRICS;
use super::ledger::{Totals, window_start};
use super::{Attempts, Rig, WEST};
use crate::plan::REGIONS;
use anyhow::Result;
use futures::TryStreamExt;
use std::collections::{BTreeMap, HashSet};
use std::hash::{BuildHasher, RandomState};
use std::time::{Duration, Instant};
use tidemark_client::{Change, ChangePage, ChangesRequest, Checkpoint, Operation, Timestamp, Value};

const PROPERTY: &str = "complete changes";
const COUNTED: &str = "windows counted in the changes";
/// The reader may reach the gap of a resync this long after the cluster has recovered.
const GAP_DELAY_MAX: Duration = Duration::from_secs(20);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Follows the stream, and resumes it from its last checkpoint after an error.
pub(super) async fn follow(rig: &Rig<'_>) -> Result<()> {
    let mut reader = Reader {
        rig,
        request: ChangesRequest::snapshot(),
        hasher: RandomState::new(),
        windows: BTreeMap::new(),
        compared_through: Timestamp::from_micros(0),
    };
    let mut attempts = Attempts::of("reads of changes");
    loop {
        let mut pages = rig.table(WEST).changes(reader.request.clone().heal_gaps(true));
        while let Some(Some(page)) = attempts.make(rig, pages.try_next()).await {
            reader.take(page);
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

pub(super) fn require_coverage(rig: &Rig<'_>) {
    let written = rig.ledger.lock().written_windows();
    rig.require_count(COUNTED, written / 2);
}

#[derive(Debug, Default)]
struct Delivered {
    /// The hashes of the samples' coordinates, because the stream may repeat a change.
    samples: HashSet<u64>,
    totals: Totals,
}

struct Reader<'a> {
    rig: &'a Rig<'a>,
    /// Where the stream continues after an error.
    request: ChangesRequest,
    hasher: RandomState,
    /// The windows that have not been compared yet, by their start.
    windows: BTreeMap<Timestamp, Delivered>,
    /// The start of the last window that was compared.
    compared_through: Timestamp,
}

impl Reader<'_> {
    fn take(&mut self, page: ChangePage) {
        for gap in &page.gaps {
            self.rig.count("gaps in the changes", 1);
            if self.rig.is_calm_since(Instant::now() - GAP_DELAY_MAX) {
                self.rig.find(PROPERTY, format!("no fault explains the gap {gap:?}"));
            }
        }
        for change in &page.changes {
            self.add(change);
        }
        if let Some(checkpoint) = page.checkpoint {
            let lag_ms = Timestamp::now().as_millis() - checkpoint.read_through.as_millis();
            // A stream that has just been opened has read through no time yet.
            if checkpoint.read_through.as_micros() > 0 {
                self.rig
                    .plot(Figure::ChangesLag, REGIONS[WEST], lag_ms.max(0) as f64 / 1_000.0);
            }
            self.compare(&checkpoint);
            self.request = ChangesRequest::resume(checkpoint.token);
        }
    }

    fn add(&mut self, change: &Change) {
        let Operation::Put(cell) = &change.operation else {
            return;
        };
        let Value::Float64(value) = cell.typed() else {
            return;
        };
        if !METRICS.iter().any(|metric| cell.qualifier == metric.as_bytes()) {
            self.rig.find(PROPERTY, format!("the fleet has not written {change:?}"));
        }
        let start = window_start(cell.timestamp, self.rig.schedule.block);
        let window = self.windows.entry(start).or_default();
        let coordinate = (&change.row, &cell.qualifier, cell.timestamp.as_micros());
        if window.samples.insert(self.hasher.hash_one(coordinate)) {
            window.totals.add(1, value);
        }
    }

    /// Compares the windows that west had in full before the time that the checkpoint covers.
    fn compare(&mut self, checkpoint: &Checkpoint) {
        if checkpoint.snapshots_pending > 0 {
            return;
        }
        // The snapshot that heals a gap leaves out expired readings.
        let expired_through = Timestamp::now() + CLOCK_MARGIN - self.rig.schedule.ttl();
        let settled = self
            .rig
            .ledger
            .lock()
            .settled_after(self.compared_through.max(expired_through));
        for (start, window) in settled {
            if window.settled_at.is_none_or(|at| at > checkpoint.read_through) {
                break;
            }
            let written = window.totals();
            let read = self.windows.remove(&start).unwrap_or_default().totals;
            if read != written {
                self.rig
                    .find(PROPERTY, format!("the reader has {read:?} at {start}, not {written:?}"));
            }
            self.rig.count(COUNTED, 1);
            self.compared_through = start;
        }
        self.windows.retain(|start, _| *start > self.compared_through);
    }
}
