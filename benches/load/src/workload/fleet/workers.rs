//! The writers and readers of a fleet run, and the record of what has been acknowledged.

use super::timeline::{METRICS, ReadTime, Timeline};
use crate::drive::{Acknowledgement, OpResult, Worker};
use crate::fleet::{self, Point};
use crate::rng::SplitMix64;
use crate::table::FAMILY;
use crate::workload::ingest::{WritePath, mutation};
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tidemark_client::{ClientError, Filter, Table, Timestamp, TimestampRange};

/// The state that the workers of a run share. Batch `n` holds the slots from `n * batch` on.
#[derive(Debug)]
pub(super) struct Progress {
    pub(super) timeline: Timeline,
    batch: u64,
    started: AtomicU64,
    acknowledged: Mutex<Acknowledged>,
}

/// Acknowledged batches: all below `prefix`, and those in `beyond`.
#[derive(Debug, Default)]
struct Acknowledged {
    prefix: u64,
    beyond: BTreeSet<u64>,
}

impl Progress {
    pub(super) fn new(timeline: Timeline, batch: u64) -> Progress {
        Progress {
            timeline,
            batch,
            started: AtomicU64::new(0),
            acknowledged: Mutex::default(),
        }
    }

    fn lock(&self) -> MutexGuard<'_, Acknowledged> {
        self.acknowledged.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn acknowledge(&self, batch: u64) {
        let mut guard = self.lock();
        let Acknowledged { prefix, beyond } = &mut *guard;
        beyond.insert(batch);
        while beyond.remove(&*prefix) {
            *prefix += 1;
        }
    }

    /// The number of slots that are acknowledged without a gap.
    pub(super) fn acknowledged(&self) -> u64 {
        self.lock().prefix * self.batch
    }

    /// The number of acknowledged slots, including those after a gap.
    pub(super) fn completed(&self) -> u64 {
        let acknowledged = self.lock();
        (acknowledged.prefix + acknowledged.beyond.len() as u64) * self.batch
    }
}

/// Writes the next batch of the timeline.
pub(super) struct Reporter {
    progress: Arc<Progress>,
    path: WritePath,
    /// The number of the last batch.
    number: u64,
}

impl Reporter {
    pub(super) fn new(progress: Arc<Progress>, path: WritePath) -> Reporter {
        Reporter {
            progress,
            path,
            number: 0,
        }
    }
}

impl Worker for Reporter {
    async fn run(&mut self) -> Result<OpResult, ClientError> {
        let (timeline, batch) = (&self.progress.timeline, self.progress.batch);
        self.number = self.progress.started.fetch_add(1, Ordering::Relaxed);
        let mut done = OpResult::default();
        for slot in self.number * batch..(self.number + 1) * batch {
            let (position, rounds) = timeline.sent_in(slot);
            for round in rounds {
                let point = Point {
                    device: timeline.device(position),
                    timestamp: timeline.timestamp(position, round),
                    values: &timeline.values(position, round),
                };
                self.path.push(mutation(&point, &timeline.names)).await?;
                done.rows += 1;
                done.samples += METRICS as u64;
            }
        }
        self.path.send().await?;
        if matches!(self.path, WritePath::Batches(..)) {
            self.progress.acknowledge(self.number);
        }
        Ok(done)
    }

    fn take_acknowledgement(&mut self) -> Option<Acknowledgement> {
        let (queued, progress, number) = (self.path.acknowledgement()?, self.progress.clone(), self.number);
        Some(Box::pin(
            async move { queued.await.map(|()| progress.acknowledge(number)) },
        ))
    }
}

/// What a [`Reader`] reads.
#[derive(Clone, Copy, Debug)]
pub(super) enum Read {
    /// The latest values of a device.
    Latest,
    /// This many rounds of a device, from anywhere in the retained history or just beyond it.
    Range(i64),
}

/// Reads random devices and checks every cell.
pub(super) struct Reader {
    pub(super) table: Table,
    pub(super) progress: Arc<Progress>,
    pub(super) read: Read,
    pub(super) rng: SplitMix64,
}

impl Worker for Reader {
    async fn run(&mut self) -> Result<OpResult, ClientError> {
        let (timeline, acknowledged) = (&self.progress.timeline, self.progress.acknowledged());
        // A read of a device that has not reported yet would be unrealistically cheap.
        let position = self.rng.below(acknowledged.clamp(1, timeline.devices));
        let rounds = match self.read {
            Read::Latest => None,
            Read::Range(length) => {
                let newest = (acknowledged / timeline.devices) as i64;
                let kept = timeline
                    .ttl
                    .map_or(newest, |ttl| newest.min(ttl / timeline.interval + length));
                let end = newest + 1 - self.rng.below(kept as u64 + 1) as i64;
                Some(end - length..end)
            }
        };
        let filter = Filter::new().families([FAMILY]);
        let filter = match &rounds {
            None => filter.latest(1),
            Some(rounds) => filter.timestamps(TimestampRange::from_micros(
                timeline.beginning(rounds.start)..timeline.beginning(rounds.end),
            )),
        };
        let (key, sent) = (fleet::row(timeline.device(position)), Timestamp::now().as_micros());
        let row = self.table.get_filtered(key, filter).await?;
        let cells = row.map(|row| row.cells).unwrap_or_default();
        let time = ReadTime {
            acknowledged,
            clock: sent..Timestamp::now().as_micros(),
        };
        let is_correct = match rounds {
            None => timeline.is_latest(position, &cells, &time),
            Some(rounds) => timeline.is_range(position, rounds, &cells, &time),
        };
        Ok(OpResult {
            kind: 0,
            rows: u64::from(!cells.is_empty()),
            samples: cells.len() as u64,
            wrong: !is_correct,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_batch_counts_only_after_all_earlier_ones() {
        let progress = Progress::new(Timeline::new(10, 0, 1_000), 100);
        let after = |batch| {
            progress.acknowledge(batch);
            progress.acknowledged()
        };
        assert_eq!([1, 3, 0, 2].map(after), [0, 0, 200, 400]);
        assert_eq!((after(9), progress.completed()), (400, 500));
    }
}
