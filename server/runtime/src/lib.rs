//! Runtime primitives that tests must control (time, randomness, threads), and plumbing that every task needs (L0).
//!
//! Must not depend on cells, storage or protocols: everything here would suit any replicated server.
//!
//! ```text
//! clock     wall and monotonic time, aligned periodic wake-ups, detection of clock jumps
//! clock_verdict  whether the wall clock is trusted, and the checked times that replace it
//! manual_clock   clocks that a test or paused time advances (feature `testing`)
//! hlc       hybrid logical clock (R7): strictly increasing commit timestamps
//! rng       the only source of randomness; one seed reproduces a run
//! tasks     named tasks with panic reporting
//! blocking  blocking work: on a thread pool, or inline for deterministic simulation
//! run_queue how long ready tasks wait for the executor
//! pauses    whether the whole process keeps being stopped
//! urgent    a thread for heartbeats, which must not wait behind other work
//! yielding  lets long blocking work give way to short requests
//! budget    a semaphore counted in bytes, for back-pressure
//! token_bucket  a limit on bytes per second
//! fs        atomic, durable file replacement
//! disk_calls  finds threads that hang in a read of the disk
//! metrics   the metrics registry, with a cap on label sets and collection at scrape time
//! recent    counts and percentiles of the last minute
//! release   the release that this process runs, and its cluster versions
//! coverage  counters of rare events that a test run must reach
//! failpoint holds a process at a chosen moment, in debug builds only
//! mutants   deliberate bugs for mutation testing, in test builds only
//! ```
//!
//! This is the only server crate that reads the system clock or system randomness; the tidy tests enforce that. Add any
//! new source of time or randomness here, behind a trait or a seed.

pub mod blocking;
pub mod budget;
pub mod clock;
pub mod clock_verdict;
pub mod coverage;
pub mod disk_calls;
pub mod failpoint;
pub mod fs;
pub mod hlc;
#[cfg(any(test, feature = "testing"))]
mod manual_clock;
pub mod metrics;
pub mod mutants;
pub mod pauses;
pub mod recent;
pub mod release;
pub mod rng;
pub mod run_queue;
pub mod tasks;
pub mod token_bucket;
pub mod urgent;
pub mod yielding;

pub use blocking::spawn_blocking;
pub use budget::{ByteBudget, OverCapacity, Permit};
pub use clock::{Clock, ClockAnchor, SharedClock, SystemClock, next_tick, staggered};
pub use clock_verdict::{ClockState, ClockVerdict, Holdback, PeerClock, TimeKind};
pub use coverage::{CoverageMark, mark};
pub use hlc::{HlcClock, TooFarAhead};
#[cfg(any(test, feature = "testing"))]
pub use manual_clock::{ManualClock, TokioClock};
pub use metrics::{BUCKETS_SECONDS, Counter, CounterFamily, Gauge, GaugeFamily, Histogram, HistogramFamily, Metrics};
pub use metrics::{Collector, HeldCounter, TotalFamily};
pub use pauses::Pauses;
pub use rng::{RngSource, random_secret};
pub use run_queue::RunQueue;
pub use tasks::{FatalHook, Tasks};
pub use token_bucket::TokenBucket;
pub use tokio_util::sync::CancellationToken;
pub use yielding::Yielder;
