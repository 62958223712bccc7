//! [`WriteBacklog`]: limits the writes in flight to what a node that lacks CPU can finish in time (INV-196).
//!
//! The write budget bounds memory, and a throttled node may need a minute for that much. Every write would then time
//! out after it had used the CPU, and its retry would too. By Little's law, a write takes [`LATENCY_MAX`] once as many
//! bytes are in flight as the node finishes in that time. So that is the limit.
//!
//! It applies only after a write was slow while the node lacked CPU. Otherwise the writes to a tablet without a quorum
//! would crowd out those to the others.

use crate::rpc::admission::DiskGuard;
use crate::rpc::call::Call;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;

/// The latency at the limit. It leaves time for a retry within the clients' default timeout of 10 s.
const LATENCY_MAX: Duration = Duration::from_secs(3);
/// A write that takes this long turns the limit on. It is below [`LATENCY_MAX`], so that the limit stays on under load.
const SLOW: Duration = Duration::from_secs(2);
const LIMITED_FOR: Duration = Duration::from_secs(30);
/// Small writes are admitted even if the node has finished none lately.
const LIMIT_BYTES_MIN: f64 = 16_384.0;

/// The recent throughput of a node's writes.
pub(super) struct WriteBacklog {
    guard: Arc<dyn DiskGuard>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The bytes of the writes that have ended, decaying with the time constant [`LATENCY_MAX`].
    finished_bytes: f64,
    finished_at: Duration,
    limited_until: Duration,
}

impl State {
    fn finished_bytes(&self, now: Duration) -> f64 {
        let age = now.saturating_sub(self.finished_at);
        self.finished_bytes * (-age.div_duration_f64(LATENCY_MAX)).exp()
    }
}

/// A write in flight. Dropping it counts the write as finished.
pub(super) struct Tracked {
    backlog: Arc<WriteBacklog>,
    call: Call,
    bytes: usize,
    admitted_at: Duration,
}

impl std::fmt::Debug for Tracked {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} bytes", self.bytes)
    }
}

impl Drop for Tracked {
    fn drop(&mut self) {
        let now = self.call.now();
        let is_overloaded = now >= self.admitted_at + SLOW && self.backlog.guard.lacks_cpu();
        let mut state = self.backlog.state.lock();
        state.finished_bytes = state.finished_bytes(now) + self.bytes as f64;
        state.finished_at = now;
        if is_overloaded {
            state.limited_until = now + LIMITED_FOR;
        }
    }
}

impl WriteBacklog {
    pub(super) fn new(guard: Arc<dyn DiskGuard>) -> Arc<WriteBacklog> {
        Arc::new(WriteBacklog {
            guard,
            state: Mutex::default(),
        })
    }

    pub(super) fn track(self: &Arc<Self>, call: &Call, bytes: usize) -> Tracked {
        Tracked {
            backlog: self.clone(),
            call: call.clone(),
            bytes,
            admitted_at: call.now(),
        }
    }

    /// False if a write of `bytes` would take too long behind those in flight, or would miss its deadline.
    pub(super) fn has_room(&self, call: &Call, bytes: usize, in_flight_bytes: usize) -> bool {
        let now = call.now();
        let state = self.state.lock();
        if now >= state.limited_until || in_flight_bytes == 0 {
            return true;
        }
        let limit_bytes = state.finished_bytes(now).max(LIMIT_BYTES_MIN);
        let share = call.remaining().div_duration_f64(LATENCY_MAX).min(1.0);
        (in_flight_bytes + bytes) as f64 <= limit_bytes * share
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use std::collections::VecDeque;
    use tidemark_runtime::ManualClock;

    const BATCH_BYTES: usize = 100_000;
    const STEP: Duration = Duration::from_millis(250);
    const TIMEOUT: Duration = Duration::from_secs(10);

    struct Node {
        lacks_cpu: bool,
    }

    impl DiskGuard for Node {
        fn is_low(&self) -> bool {
            false
        }
        fn explain(&self) -> String {
            String::new()
        }
        fn lacks_cpu(&self) -> bool {
            self.lacks_cpu
        }
    }

    /// A hundred clients keep a node busy that finishes one batch per step. Returns the last batch's latency.
    fn latency_under_overload(lacks_cpu: bool) -> Duration {
        let clock = ManualClock::new(0);
        let backlog = WriteBacklog::new(Arc::new(Node { lacks_cpu }));
        let mut queue = VecDeque::new();
        let mut latency = Duration::ZERO;
        for _ in 0..1_000 {
            let call = Call::of_principal(&clock.shared(), Bytes::new(), TIMEOUT);
            while queue.len() < 100 && backlog.has_room(&call, BATCH_BYTES, queue.len() * BATCH_BYTES) {
                queue.push_back(backlog.track(&call, BATCH_BYTES));
            }
            clock.advance(STEP);
            let finished = queue.pop_front().expect("the node is never idle");
            latency = call.now() - finished.admitted_at;
        }
        latency
    }

    /// INV-196
    #[test]
    fn a_node_that_lacks_cpu_admits_only_what_it_finishes_in_time() {
        assert!((SLOW..=LATENCY_MAX).contains(&latency_under_overload(true)));
        assert_eq!(latency_under_overload(false), 100 * STEP);
    }
}
