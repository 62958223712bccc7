//! Lets an election finish on slow disks.
//!
//! An election takes four syncs in a row: the candidate and a voter store the vote, and then both store that it has
//! won. openraft allows about 200 ms for a vote, and then starts the next election, so with syncs of 150 ms none would
//! ever end. Longer election timeouts would slow down every failover. Instead:
//! - A candidate waits for a vote for seconds ([`PatientRuntime`]).
//! - A replica that has just stored a vote starts no election for a few times as long as that took ([`VotePause`]).

use crate::adapter::types::Types;
use openraft::errors::RPCError;
use openraft::raft::VoteResponse;
use openraft::{AsyncRuntime, Instant as _, OptionalSend, TokioInstant, TokioRuntime};
use parking_lot::Mutex;
use std::any::type_name;
use std::time::Duration;

/// How long a candidate waits for a vote. A slower disk counts as hung.
pub(crate) const VOTE_TIMEOUT: Duration = Duration::from_secs(8);
/// The pause, in units of the time that the vote took to store: three more syncs, and the leader's first entry.
const PAUSE_FACTOR: u32 = 4;

/// When a replica may campaign again, on the clock of openraft's timers. On a healthy disk, the pause ends long before
/// the election timeout.
#[derive(Default)]
pub(crate) struct VotePause(Mutex<Option<TokioInstant>>);

impl VotePause {
    /// Records that the vote whose storing `began` is on disk.
    pub(crate) fn stored(&self, began: TokioInstant) {
        let pause = (began.elapsed() * PAUSE_FACTOR).min(VOTE_TIMEOUT);
        *self.0.lock() = Some(TokioInstant::now() + pause);
    }

    pub(crate) fn is_active(&self) -> bool {
        self.0.lock().is_some_and(|end| TokioInstant::now() < end)
    }
}

/// Tokio, except that it waits [`VOTE_TIMEOUT`] for a vote. openraft has no setting for that.
#[derive(Debug)]
pub(crate) struct PatientRuntime(TokioRuntime);

impl AsyncRuntime for PatientRuntime {
    type JoinError = <TokioRuntime as AsyncRuntime>::JoinError;
    type JoinHandle<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::JoinHandle<T>;
    type Sleep = <TokioRuntime as AsyncRuntime>::Sleep;
    type Instant = <TokioRuntime as AsyncRuntime>::Instant;
    type TimeoutError = <TokioRuntime as AsyncRuntime>::TimeoutError;
    type Timeout<R, T: Future<Output = R> + OptionalSend> = <TokioRuntime as AsyncRuntime>::Timeout<R, T>;
    type ThreadLocalRng = <TokioRuntime as AsyncRuntime>::ThreadLocalRng;
    type Mpsc = <TokioRuntime as AsyncRuntime>::Mpsc;
    type Watch = <TokioRuntime as AsyncRuntime>::Watch;
    type Oneshot = <TokioRuntime as AsyncRuntime>::Oneshot;
    type Mutex<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::Mutex<T>;

    fn timeout<R, F: Future<Output = R> + OptionalSend>(duration: Duration, future: F) -> Self::Timeout<R, F> {
        // By name, because `R` is not `'static`.
        let is_vote = type_name::<R>() == type_name::<Result<VoteResponse<Types>, RPCError<Types>>>();
        TokioRuntime::timeout(if is_vote { VOTE_TIMEOUT } else { duration }, future)
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(deadline: Self::Instant, future: F) -> Self::Timeout<R, F> {
        TokioRuntime::timeout_at(deadline, future)
    }

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        TokioRuntime::spawn(future)
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        TokioRuntime::sleep(duration)
    }

    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        TokioRuntime::sleep_until(deadline)
    }

    fn is_panic(error: &Self::JoinError) -> bool {
        TokioRuntime::is_panic(error)
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        TokioRuntime::thread_rng()
    }

    fn new(threads: usize) -> PatientRuntime {
        PatientRuntime(TokioRuntime::new(threads))
    }

    fn block_on<F: Future<Output = T>, T>(&mut self, future: F) -> T {
        self.0.block_on(future)
    }
}
