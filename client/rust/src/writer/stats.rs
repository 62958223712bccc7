//! A writer's statistics, for its caller and as metrics.

use super::outcomes::Outcomes;
use super::resend::Resender;
use parking_lot::Mutex;
use std::sync::Arc;
use tokio::sync::Semaphore;

/// The state of a [`Writer`](crate::Writer) and its clones. A row is one `RowMutation`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct WriterStats {
    /// The rows acknowledged so far.
    pub rows_written: u64,
    /// The rows that have failed so far, including acknowledged ones that could not be resent.
    pub rows_failed: u64,
    /// The rows that the writer itself has brought to another region so far.
    pub rows_resent: u64,
    /// The acknowledged rows that no peer is known to have: usually those of the last second or two. It is always 0 if
    /// the writer keeps no rows, for example because the table has no peer.
    pub rows_at_risk: u64,
    /// How many of `rows_at_risk` the writer no longer has, and therefore cannot resend.
    pub rows_unprotected: u64,
    /// The size of those that it has.
    pub retained_bytes: usize,
    /// The size of the queued and in-flight mutations.
    pub buffered_bytes: usize,
}

/// The state that a writer shares with its task.
#[derive(Clone, Debug)]
pub(super) struct Gauges {
    pub(super) memory: Arc<Semaphore>,
    pub(super) bytes_max: usize,
    pub(super) outcomes: Arc<Mutex<Outcomes>>,
    pub(super) resender: Arc<Resender>,
}

impl Gauges {
    pub(super) fn read(&self) -> WriterStats {
        let retained = self.resender.stats();
        let outcomes = self.outcomes.lock();
        WriterStats {
            rows_written: outcomes.rows_written,
            rows_failed: outcomes.rows_failed,
            buffered_bytes: self.bytes_max - self.memory.available_permits(),
            ..retained
        }
    }

    #[cfg(not(feature = "metrics"))]
    pub(super) async fn publish(self, _table: Arc<str>) {}

    /// Updates the metrics once a second, and a last time when the future is dropped.
    #[cfg(feature = "metrics")]
    pub(super) fn publish(self, table: Arc<str>) -> impl Future<Output = ()> {
        let mut published = Published {
            gauges: self,
            table,
            last: WriterStats::default(),
        };
        async move {
            loop {
                tokio::time::sleep(std::time::Duration::from_secs(1)).await;
                published.update(published.gauges.read());
            }
        }
    }
}

/// Publishes differences, so that the writers of one table add up.
#[cfg(feature = "metrics")]
struct Published {
    gauges: Gauges,
    table: Arc<str>,
    last: WriterStats,
}

#[cfg(feature = "metrics")]
impl Published {
    fn update(&mut self, now: WriterStats) {
        let last = std::mem::replace(&mut self.last, now);
        let counter = |name: &'static str, read: fn(WriterStats) -> u64| {
            metrics::counter!(name, "table" => self.table.to_string()).increment(read(now) - read(last));
        };
        counter("tidemark_writer_rows_written_total", |stats| stats.rows_written);
        counter("tidemark_writer_rows_failed_total", |stats| stats.rows_failed);
        counter("tidemark_writer_rows_resent_total", |stats| stats.rows_resent);
        let gauge = |name: &'static str, read: fn(WriterStats) -> f64| {
            metrics::gauge!(name, "table" => self.table.to_string()).increment(read(now) - read(last));
        };
        gauge("tidemark_writer_rows_at_risk", |stats| stats.rows_at_risk as f64);
        gauge("tidemark_writer_rows_unprotected", |stats| {
            stats.rows_unprotected as f64
        });
        gauge("tidemark_writer_retained_bytes", |stats| stats.retained_bytes as f64);
        gauge("tidemark_writer_buffered_bytes", |stats| stats.buffered_bytes as f64);
    }
}

#[cfg(feature = "metrics")]
impl Drop for Published {
    fn drop(&mut self) {
        self.update(WriterStats {
            rows_at_risk: 0,
            rows_unprotected: 0,
            retained_bytes: 0,
            buffered_bytes: 0,
            ..self.gauges.read()
        });
    }
}
