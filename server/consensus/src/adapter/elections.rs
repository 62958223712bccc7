//! Lets an election finish on slow disks.
//!
//! An election takes four syncs in a row: the candidate and a voter store the vote, and then both store that it has
//! won. A replica repeats its pre-vote after about 200 ms, so with syncs of 150 ms it would interrupt every election.
//! Longer election timeouts would slow down every failover. Instead, a replica that has just stored a vote starts no
//! election for a few times as long as that took ([`VotePause`]).

use openraft::{Instant as _, TokioInstant};
use parking_lot::Mutex;
use std::time::Duration;

/// The longest pause. A slower disk counts as hung.
const PAUSE_MAX: Duration = Duration::from_secs(8);
/// The pause, in units of the time that the vote took to store: three more syncs, and the leader's first entry.
const PAUSE_FACTOR: u32 = 4;

/// When a replica may campaign again, on the clock of openraft's timers. On a healthy disk, the pause ends long before
/// the election timeout.
#[derive(Default)]
pub(crate) struct VotePause(Mutex<Option<TokioInstant>>);

impl VotePause {
    /// Records that the vote whose storing `began` is on disk.
    pub(crate) fn stored(&self, began: TokioInstant) {
        let pause = (began.elapsed() * PAUSE_FACTOR).min(PAUSE_MAX);
        *self.0.lock() = Some(TokioInstant::now() + pause);
    }

    pub(crate) fn is_active(&self) -> bool {
        self.0.lock().is_some_and(|end| TokioInstant::now() < end)
    }
}
