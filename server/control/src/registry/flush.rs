//! Flushes that span the node's tablets: under memory pressure and at shutdown.

use super::TabletRegistry;
use futures::StreamExt;
use std::time::Duration;
use tidemark_tablet::Tablet;
use tracing::info;

/// The fraction of the shared memtable budget that may accept writes. The rest is for memtables that are being flushed.
const ACTIVE_SHARE: (u64, u64) = (2, 3);
/// Flushes requested in one round. Each holds a blocking thread.
const FLUSHES_MAX: usize = 16;
/// Tablets flushed concurrently at shutdown.
const FLUSH_CONCURRENCY: usize = 4;

impl TabletRegistry {
    /// Flushes the largest memtables before the shared budget is exhausted, and returns the bytes not yet flushed.
    ///
    /// At the limit, the engine flushes the tablet that is writing, however little it holds, while idle tablets keep
    /// their old writes in memory. A busy tablet then writes a file every few hundred kilobytes, and compacting those
    /// costs more than the rest of the write path.
    pub async fn relieve_memory(&self) -> u64 {
        let (used, budget) = self.deps.factory.write_memory();
        let active_max = budget / ACTIVE_SHARE.1 * ACTIVE_SHARE.0;
        if used <= active_max {
            return used;
        }
        // `used` includes flushed memtables that a scan still reads, which no flush would free.
        let tablets = self.all();
        let relieve = move || {
            let measure = |tablet: &Tablet| tablet.store().map_or((0, 0), |store| store.memtable_bytes());
            let (active, unflushed): (Vec<u64>, Vec<u64>) = tablets.iter().map(measure).unzip();
            for at in largest_first(&active, active_max) {
                tablets[at].request_flush();
            }
            unflushed.iter().sum::<u64>()
        };
        tidemark_runtime::spawn_blocking(relieve).await.unwrap_or(used)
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

/// The indexes of the fewest `sizes` without which the sum is at most `total_max`.
fn largest_first(sizes: &[u64], total_max: u64) -> Vec<usize> {
    let mut order: Vec<usize> = (0..sizes.len()).collect();
    order.sort_by_key(|at| std::cmp::Reverse(sizes[*at]));
    let mut total: u64 = sizes.iter().sum();
    let is_needed = |at: &usize| {
        total -= sizes[*at];
        total + sizes[*at] > total_max
    };
    order.into_iter().take(FLUSHES_MAX).take_while(is_needed).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_as_many_of_the_largest_memtables_are_flushed_as_necessary() {
        let sizes = [10, 40, 0, 30, 20];
        assert!(largest_first(&sizes, 100).is_empty());
        assert_eq!(largest_first(&sizes, 99), [1]);
        assert_eq!(largest_first(&sizes, 30), [1, 3]);
        assert_eq!(largest_first(&sizes, 0), [1, 3, 4, 0]);
        assert_eq!(largest_first(&[1; 256], 0).len(), FLUSHES_MAX);
    }
}
