//! Shares one connection's congestion window between tables, by start-time fair queueing.
//!
//! Shares are counted in bytes. If tables took turns by chunk, one with many small batches would get a few hundred
//! bytes per turn against another's 32 KiB.

use super::congestion::CongestionWindow;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tidemark_runtime::SharedClock;
use tokio::sync::oneshot;

/// The unit of fairness. A table's single-chunk batches are a flow of their own, so that they and the table's large
/// batches do not wait for each other. So are the entry batches of its copies, which would otherwise delay its feed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Flow {
    pub(super) table: u64,
    pub(super) large: bool,
    pub(super) copy: bool,
}

/// Orders items so that all flows with waiting items advance by equal numbers of bytes.
struct FairQueue<T> {
    /// Items by virtual start time, which is counted in bytes, and then by arrival.
    waiting: BTreeMap<(u64, u64), T>,
    /// The virtual time at which each flow's last item ends.
    ends: BTreeMap<Flow, u64>,
    virtual_now: u64,
    arrivals: u64,
}

impl<T> FairQueue<T> {
    fn new() -> FairQueue<T> {
        FairQueue {
            waiting: BTreeMap::new(),
            ends: BTreeMap::new(),
            virtual_now: 0,
            arrivals: 0,
        }
    }

    fn push(&mut self, flow: Flow, bytes: usize, item: T) {
        let end = self.ends.entry(flow).or_default();
        let start = self.virtual_now.max(*end);
        *end = start + bytes as u64;
        self.arrivals += 1;
        self.waiting.insert((start, self.arrivals), item);
    }

    fn pop(&mut self) -> Option<T> {
        let Some(((start, _), item)) = self.waiting.pop_first() else {
            // The link has spare capacity, so past usage no longer matters.
            self.ends.clear();
            return None;
        };
        self.virtual_now = start;
        Some(item)
    }
}

struct State {
    window: CongestionWindow,
    /// At most one entry per batch, and the streams' windows limit the batches.
    queue: FairQueue<(usize, oneshot::Sender<Slot>)>,
}

/// Decides which chunk is sent next, and when. Clones share the state.
#[derive(Clone)]
pub(super) struct Scheduler {
    state: Arc<Mutex<State>>,
    clock: SharedClock,
}

/// A chunk's space in the window, released on drop.
pub(super) struct Slot {
    scheduler: Scheduler,
    bytes: usize,
    sent_at: Duration,
    rtt: Option<Duration>,
}

impl Slot {
    /// Releases the space and reports the round trip to the window.
    pub(super) fn acknowledge(mut self) {
        self.rtt = Some(self.scheduler.clock.monotonic().saturating_sub(self.sent_at));
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.scheduler
            .update(|state| state.window.on_finished(self.bytes, self.rtt));
    }
}

impl Scheduler {
    pub(super) fn new(clock: SharedClock) -> Scheduler {
        let state = State {
            window: CongestionWindow::new(clock.monotonic()),
            queue: FairQueue::new(),
        };
        let state = Arc::new(Mutex::new(state));
        Scheduler { state, clock }
    }

    pub(super) fn chunk_bytes(&self) -> usize {
        self.state.lock().window.chunk_bytes()
    }

    pub(super) fn on_failure(&self) {
        self.state.lock().window.on_failure();
    }

    /// Waits until `flow` may send `bytes`. Every slot is released within a timeout, so the queue always moves.
    pub(super) async fn acquire(&self, flow: Flow, bytes: usize) -> Slot {
        let (grant, granted) = oneshot::channel();
        self.update(|state| state.queue.push(flow, bytes, (bytes, grant)));
        granted.await.expect("the queue drops only cancelled requests")
    }

    /// Applies `change`, then grants slots while the window is open.
    fn update(&self, change: impl FnOnce(&mut State)) {
        let now = self.clock.monotonic();
        let mut grants = Vec::new();
        let mut state = self.state.lock();
        change(&mut state);
        while state.window.is_open()
            && let Some((bytes, grant)) = state.queue.pop()
        {
            if !grant.is_closed() {
                state.window.on_sent(bytes, now);
                grants.push((bytes, grant));
            }
        }
        // A slot whose request was cancelled just now is dropped below, which takes the lock.
        drop(state);
        for (bytes, grant) in grants {
            drop(grant.send(Slot {
                scheduler: self.clone(),
                bytes,
                sent_at: now,
                rtt: None,
            }));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;
    use tidemark_runtime::ManualClock;

    fn flow(table: u64) -> Flow {
        Flow {
            table,
            large: false,
            copy: false,
        }
    }

    #[test]
    fn flows_get_equal_bytes_whatever_their_backlog() {
        let mut queue = FairQueue::new();
        (0..100).for_each(|_| queue.push(flow(1), 3_000, 'L'));
        assert_eq!(queue.pop(), Some('L'));
        (0..6).for_each(|_| queue.push(flow(2), 1_000, 's'));
        let order: String = (0..9).filter_map(|_| queue.pop()).collect();
        assert_eq!(order, "sssLsssLL");
    }

    #[test]
    fn cancelled_requests_release_their_space() {
        let scheduler = Scheduler::new(ManualClock::new(0).shared());
        let request = || Box::pin(scheduler.acquire(flow(1), 1 << 20));
        let held = request().now_or_never().unwrap();
        let (mut waiting, mut granted) = (request(), request());
        assert!((&mut waiting).now_or_never().is_none() && (&mut granted).now_or_never().is_none());
        drop(waiting);
        drop(held);
        drop(granted);
        assert!(request().now_or_never().is_some());
    }
}
