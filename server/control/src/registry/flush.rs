//! Flushes that span the node's tablets: under memory pressure and at shutdown.

use super::TabletRegistry;
use futures::StreamExt;
use std::time::Duration;
use tidemark_tablet::Tablet;
use tracing::info;

/// The fraction of the shared memtable budget above which the largest memtable is flushed. The engine's own flushes
/// start at seven eighths.
const FLUSH_THRESHOLD: (u64, u64) = (5, 8);
/// Calls of [`TabletRegistry::relieve_memory`], 200 ms apart, for which a requested flush is awaited.
const FLUSH_ROUNDS_MAX: u32 = 10;
/// Tablets flushed concurrently at shutdown.
const FLUSH_CONCURRENCY: usize = 4;

impl TabletRegistry {
    /// Flushes the largest memtable before the shared memtable budget is exhausted.
    ///
    /// At the limit, the engine flushes the tablet that is writing, however little it holds, while idle tablets keep
    /// their old writes in memory. A busy tablet then writes a file every few hundred kilobytes, and compacting those
    /// costs more than the rest of the write path.
    pub fn relieve_memory(&self) {
        let (used, budget) = self.deps.factory.write_memory();
        let mut pending = self.pending_flush.lock();
        let running = self.running.read();
        // One flush at a time. The tablet's unflushed bytes drop when it completes, unless new writes outpace it, so
        // the wait is bounded.
        if let Some((id, before, rounds_left)) = &mut *pending
            && *rounds_left > 0
            && running
                .get(id)
                .is_some_and(|tablet| tablet.unflushed_bytes() >= *before)
        {
            *rounds_left -= 1;
            return;
        }
        *pending = None;
        if used <= budget / FLUSH_THRESHOLD.1 * FLUSH_THRESHOLD.0 {
            return;
        }
        let held = running
            .iter()
            .map(|(id, tablet)| (tablet.unflushed_bytes(), id, tablet));
        if let Some((bytes, id, tablet)) = held.max_by_key(|(bytes, ..)| *bytes) {
            *pending = Some((*id, bytes, FLUSH_ROUNDS_MAX));
            tablet.request_flush();
        }
    }

    /// Flushes the tablets for up to `flush_timeout`, then stops them. Flushing shortens log replay at the next start,
    /// which dominates the duration of a rolling upgrade.
    pub async fn stop_all(&self, flush_timeout: Duration) {
        let tablets: Vec<Tablet> = std::mem::take(&mut *self.running.write()).into_values().collect();
        let flushing = futures::stream::iter(&tablets).for_each_concurrent(FLUSH_CONCURRENCY, |tablet| async {
            if let Err(error) = tablet.flush().await {
                info!(tablet = %tablet.descriptor().tablet, %error, "tablet not flushed before shutdown");
            }
        });
        if tokio::time::timeout(flush_timeout, flushing).await.is_err() {
            info!("not all tablets were flushed in time; the next start replays the rest from the Raft log");
        }
        for tablet in tablets {
            tablet.stop().await;
        }
    }
}
