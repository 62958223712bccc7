//! Simulated time, and node clocks with skew and offsets.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::Duration;
use tidemark_runtime::Clock;

/// Wall time at the start of every run, in Unix seconds. It is deliberately not a round number.
pub const EPOCH_SECONDS: u64 = 1_751_357_733;

/// The last simulated time read, in nanoseconds; used outside of hosts.
static LAST_NANOS: AtomicU64 = AtomicU64::new(0);

thread_local! {
    static SIMULATED: Cell<bool> = const { Cell::new(false) };
    static ASKING: Cell<bool> = const { Cell::new(false) };
    static STEPPING: Cell<bool> = const { Cell::new(false) };
}

/// Makes the system clock return simulated time on this thread.
pub fn simulate_this_thread() {
    SIMULATED.with(|simulated| simulated.set(true));
}

/// True on the thread of the simulation.
pub fn is_simulated() -> bool {
    SIMULATED.try_with(Cell::get).unwrap_or(false)
}

/// Time since the start of the run, as the running host sees it.
pub fn elapsed() -> Duration {
    // turmoil's clock is valid only during a step; a host that is stopping or starting has another origin. Reading it
    // can also call the system clock, so guard against recursion.
    if !STEPPING.get() || ASKING.replace(true) {
        return Duration::from_nanos(LAST_NANOS.load(Ordering::Relaxed));
    }
    let elapsed = turmoil::sim_elapsed();
    ASKING.set(false);
    match elapsed {
        Some(elapsed) => {
            LAST_NANOS.store(elapsed.as_nanos() as u64, Ordering::Relaxed);
            elapsed
        }
        None => Duration::from_nanos(LAST_NANOS.load(Ordering::Relaxed)),
    }
}

/// Runs one simulation step. `elapsed` then supplies the time that applies until the next step.
pub fn step<T>(step: impl FnOnce() -> T, elapsed: impl FnOnce() -> Duration) -> T {
    STEPPING.set(true);
    let stepped = step();
    STEPPING.set(false);
    LAST_NANOS.store(elapsed().as_nanos() as u64, Ordering::Relaxed);
    stepped
}

/// [`elapsed`] in nanoseconds.
pub fn nanos() -> u64 {
    elapsed().as_nanos() as u64
}

/// True wall time in microseconds, without any skew or offset.
pub fn wall_micros() -> i64 {
    EPOCH_SECONDS as i64 * 1_000_000 + elapsed().as_micros() as i64
}

/// A node's clock. Clones share the offset.
#[derive(Clone, Debug, Default)]
pub struct SiteClock {
    /// The constant residual skew that NTP leaves.
    skew_micros: i64,
    offset_micros: Arc<AtomicI64>,
}

impl SiteClock {
    /// Creates a clock with a constant skew; negative is behind.
    pub fn skewed(skew_micros: i64) -> SiteClock {
        SiteClock {
            skew_micros,
            ..SiteClock::default()
        }
    }

    /// Sets the offset of a clock fault.
    pub fn set_offset_micros(&self, offset: i64) {
        self.offset_micros.store(offset, Ordering::Relaxed);
    }
}

impl Clock for SiteClock {
    fn now_micros(&self) -> i64 {
        let offset = self.offset_micros.load(Ordering::Relaxed);
        wall_micros() + self.skew_micros + offset
    }

    fn monotonic(&self) -> Duration {
        elapsed()
    }
}
