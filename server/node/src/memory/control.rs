//! The loop that keeps a node within its memory and its writers within what storage sustains.
//!
//! ```text
//! every 200 ms   flush the largest memtables; turn storage's backlog into a write rate (INV-74);
//!                give the caches what the process has left of `node.memory` (INV-161)
//! every second   measure compaction and sealing debt
//! every 10 s     return the allocators' free pages to the kernel, if the process has grown
//! ```
//! Each backlog maps to a *pressure* from 0 to 1, and the highest sets the rate. A backlog grows until the rate has
//! fallen to what storage sustains and then stays level, below the point at which RocksDB would stop all writes.

use super::caches::CacheSizes;
use super::{MemoryBudget, machine};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tidemark_control::TabletRegistry;
use tidemark_engine::row_cache::EVICTION_GROUPS;
use tidemark_engine::{RocksShared, RocksStats};
use tidemark_runtime::{CancellationToken, Gauge, Metrics, TotalFamily, next_tick, spawn_blocking};
use tidemark_services::Admission;
use tidemark_tablet::{EngineFactory, Tablet};

const INTERVAL: Duration = Duration::from_millis(200);
const ROUNDS_PER_SECOND: u64 = 5;
const ROUNDS_PER_RELEASE: u64 = 10 * ROUNDS_PER_SECOND;
/// Free pages are returned once the process has grown by this fraction of `node.memory`. Returning them stalls other
/// allocations briefly, so a process that stays level is left alone.
const RELEASE_GROWTH_DIVISOR: u64 = 64;
/// Level-0 files of one column family. RocksDB delays the tablet's writes from 20, and stops them at 36.
const LEVEL0_FILES: Range<u64> = 10..22;
/// Bytes that the node's compactions have yet to rewrite.
const PENDING_COMPACTION_BYTES: Range<u64> = 16 << 30..64 << 30;
/// Bytes of series writes that are overdue for sealing.
const SEALING_BACKLOG_BYTES: Range<u64> = 1 << 30..16 << 30;
/// The write rate at the least pressure, which is more than a core applies.
const BYTES_PER_SECOND_AND_CORE: f64 = (32 << 20) as f64;
/// Full pressure divides that rate by this.
const SLOWDOWN_MAX: f64 = 128.0;
/// The most that pressure falls in a round. A compaction ends abruptly, and the waiting writers must not all rush in.
const RELIEF_MAX: f64 = 0.05;

/// The loop's dependencies.
pub(crate) struct MemoryControl {
    pub(crate) budget: MemoryBudget,
    pub(crate) engines: Arc<dyn EngineFactory>,
    pub(crate) registry: Arc<TabletRegistry>,
    pub(crate) admission: Arc<Admission>,
    pub(crate) gauges: Gauges,
}

/// The loop's metrics.
pub(crate) struct Gauges {
    pressure: Gauge,
    block_cache: Gauge,
    writes: Gauge,
    throttled: TotalFamily,
}

impl Gauges {
    pub(crate) fn new(metrics: &Metrics, budget: &MemoryBudget) -> Gauges {
        let gauge = |name, help, value: u64| {
            let gauge = metrics.gauge(name, help, &[]).unlabelled();
            gauge.set(value as f64);
            gauge
        };
        gauge("tidemark_memory_limit_bytes", "The setting `node.memory`", budget.total);
        Gauges {
            pressure: gauge(
                "tidemark_write_pressure",
                "How far storage is behind, from 0 (writes are not throttled) to 1 (they get the lowest rate)",
                0,
            ),
            block_cache: gauge(
                "tidemark_rocksdb_block_cache_limit_bytes",
                "The block cache's capacity, which shrinks as the process nears `node.memory`",
                budget.block_cache,
            ),
            writes: gauge(
                "tidemark_write_in_flight_bytes",
                "Bytes of admitted writes that have not completed",
                0,
            ),
            throttled: metrics.total(
                "tidemark_write_throttled_seconds",
                "Time that writes were delayed because storage was behind, summed over writes",
                &[],
            ),
        }
    }
}

impl MemoryControl {
    /// Runs until shutdown. Without RocksDB there is nothing to control.
    pub(crate) async fn run(self, shutdown: CancellationToken) {
        let Some(rocks) = self.engines.rocks() else {
            return shutdown.cancelled().await;
        };
        let cores = crate::env::cores();
        let (mut pressure, mut debt, mut measured_at_bytes) = (0.0_f64, 0.0, 0);
        let mut caches = CacheSizes::full(&self.budget);
        let mut least_bytes = 0;
        for round in 0..u64::MAX {
            if round.is_multiple_of(ROUNDS_PER_RELEASE) && machine::can_release_pages() {
                least_bytes = self.release_if_grown(least_bytes).await;
            }
            let unflushed = self.registry.relieve_memory().await;
            if round.is_multiple_of(ROUNDS_PER_SECOND) {
                // Only writes and flushes add debt, and both change the memtables. An idle node measures nothing.
                let bytes = rocks.memtables_bytes();
                if std::mem::replace(&mut measured_at_bytes, bytes) != bytes || debt > 0.0 {
                    let engines = self.engines.clone();
                    let stats = spawn_blocking(move || engines.stats()).await;
                    debt = stats.ok().flatten().map_or(0.0, |stats| debt_pressure(&stats));
                }
            }
            caches = self.resize_caches(&rocks, caches).await;
            let measured = ramp(unflushed, self.budget.throttled_memtables()).max(debt);
            pressure = measured.max(pressure - RELIEF_MAX);
            self.admission.set_write_rate(write_rate(pressure, cores));
            self.gauges.pressure.set(pressure);
            self.gauges.writes.set(self.admission.write_bytes_used() as f64);
            self.gauges.throttled.set(&[], self.admission.throttled().as_secs_f64());
            tokio::select! {
                () = shutdown.cancelled() => return,
                () = next_tick(self.registry.clock(), INTERVAL) => {}
            }
        }
    }

    /// glibc keeps free pages for ever, so the process would creep up to its limit over the hours. Takes and returns
    /// the least size of the process since the last release.
    async fn release_if_grown(&self, least_bytes: u64) -> u64 {
        let bytes = machine::anonymous_bytes().unwrap_or(0);
        if bytes <= least_bytes + self.budget.total / RELEASE_GROWTH_DIVISOR {
            return bytes.min(least_bytes);
        }
        let releasing = spawn_blocking(|| {
            machine::release_free_pages();
            machine::anonymous_bytes()
        });
        releasing.await.ok().flatten().unwrap_or(bytes)
    }

    /// Makes the caches give way to everything else, and returns their new capacities.
    async fn resize_caches(&self, rocks: &Arc<RocksShared>, capacities: CacheSizes) -> CacheSizes {
        let budget = self.budget;
        let is_over = machine::anonymous_bytes().is_some_and(|bytes| bytes > CacheSizes::process_target(&budget));
        if !is_over && capacities == CacheSizes::full(&budget) {
            return capacities;
        }
        let rocks = rocks.clone();
        let tablets = self.registry.all();
        let resizing = spawn_blocking(move || {
            if is_over {
                machine::release_free_pages();
            }
            let used = CacheSizes {
                block: rocks.block_cache_bytes(),
                row: rocks.row_cache_bytes(),
            };
            let resized = capacities.resized(&budget, used, machine::anonymous_bytes().unwrap_or(0));
            rocks.set_block_cache_capacity(resized.block as usize);
            rocks.set_row_cache_capacity(resized.row);
            for _ in 0..EVICTION_GROUPS {
                if rocks.row_cache_bytes() > resized.row {
                    tablets.iter().for_each(Tablet::evict_row_cache);
                }
            }
            if is_over {
                machine::release_free_pages();
            }
            resized
        });
        let resized = resizing.await.unwrap_or(capacities);
        self.gauges.block_cache.set(resized.block as f64);
        resized
    }
}

/// The position of `value` in `range`, from 0 to 1.
fn ramp(value: u64, range: Range<u64>) -> f64 {
    (value.saturating_sub(range.start) as f64 / (range.end - range.start) as f64).min(1.0)
}

fn debt_pressure(stats: &RocksStats) -> f64 {
    ramp(stats.level0_files_max, LEVEL0_FILES)
        .max(ramp(stats.pending_compaction_bytes, PENDING_COMPACTION_BYTES))
        .max(ramp(stats.sealing_backlog_bytes, SEALING_BACKLOG_BYTES))
}

/// Bytes per second. Equal steps of pressure divide it by equal factors, so the response is the same on any disk.
fn write_rate(pressure: f64, cores: usize) -> Option<u64> {
    (pressure > 0.0).then(|| (BYTES_PER_SECOND_AND_CORE * cores as f64 / SLOWDOWN_MAX.powf(pressure)) as u64)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::settings::RawSettings;

    /// INV-74.
    #[test]
    fn the_write_rate_falls_in_small_steps_and_never_to_zero() {
        let rate = |level0_files_max| {
            let stats = RocksStats {
                level0_files_max,
                ..RocksStats::default()
            };
            write_rate(debt_pressure(&stats), 2)
        };
        assert_eq!(rate(LEVEL0_FILES.start), None);
        let rates: Vec<u64> = (LEVEL0_FILES.start + 1..=LEVEL0_FILES.end).filter_map(rate).collect();
        assert!(rates.is_sorted_by(|a, b| (a / 2..*a).contains(b)), "{rates:?}");
        assert_eq!(rate(1_000), Some(512 << 10));
    }

    #[test]
    fn every_kind_of_debt_adds_pressure() {
        let (mut compaction, mut sealing) = (RocksStats::default(), RocksStats::default());
        compaction.pending_compaction_bytes = PENDING_COMPACTION_BYTES.end;
        sealing.sealing_backlog_bytes = SEALING_BACKLOG_BYTES.end;
        assert_eq!(
            [RocksStats::default(), compaction, sealing].map(|stats| debt_pressure(&stats)),
            [0.0, 1.0, 1.0]
        );
    }

    /// INV-74.
    #[test]
    fn memtables_level_off_when_writers_outpace_flushes() {
        let budget = MemoryBudget {
            memtables: 128 << 20,
            ..MemoryBudget::of(&RawSettings::default()).unwrap()
        };
        let throttled = budget.throttled_memtables();
        for flush_rate in [1 << 20, 8 << 20, 40 << 20] {
            let (mut unflushed, mut rate) = (0, 0);
            for _ in 0..500 {
                rate = write_rate(ramp(unflushed, throttled.clone()), 2).unwrap_or(64 << 20);
                unflushed = (unflushed + rate / ROUNDS_PER_SECOND).saturating_sub(flush_rate / ROUNDS_PER_SECOND);
                assert!(unflushed < throttled.end);
            }
            assert!(rate.abs_diff(flush_rate) < flush_rate / 10, "{rate} for {flush_rate}");
        }
    }
}
