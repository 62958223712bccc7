//! The cursors that apply has opened for comparisons, until the leader asks for their digests.

use crate::apply::log_clock::log_micros;
use crate::apply::state::TabletState;
use crate::command::operation::compare::Compare;
use crate::error::engine_error;
use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;
use tidemark_base::{CommitTs, Result, TimestampRange};
use tidemark_engine::{Engine, Fingerprint, FingerprintCursor, FingerprintRead};

/// Open cursors per replica. A periodic and a requested scrub may run at the same time.
const SLICES_MAX: usize = 4;

/// A cursor pins memtables and files, so one that no leader asks for is dropped after this long.
const SLICE_LIFETIME: Duration = Duration::from_secs(20);

/// A future only because it must own both the engine and a cursor that borrows it. Its first poll opens the cursor,
/// and its second one blocks until it has the digest.
pub(super) type Suspended = BoxFuture<'static, Result<Fingerprint>>;

/// The cursors that apply has opened: the log index, the monotonic time and the digest.
#[derive(Default)]
pub(crate) struct Slices(Mutex<VecDeque<(u64, Duration, Suspended)>>);

impl Slices {
    /// Takes the snapshot for the command at `index`, which the replica has just applied.
    pub(crate) fn open(
        &self,
        index: u64,
        command: Compare,
        engine: Arc<dyn Engine>,
        state: &TabletState,
        now: Duration,
    ) {
        debug_assert_eq!(
            state.applied.position.map(|position| position.index),
            Some(index),
            "the replica has not applied exactly the entries up to the command"
        );
        let range = state.range.clone();
        let schema = state.schema.clone();
        let now_micros = log_micros(state.apply_state.hlc_max);
        let mut digesting: Suspended = Box::pin(async move {
            let yielder = std::sync::OnceLock::new();
            let should_continue = || {
                yielder.get_or_init(tidemark_runtime::Yielder::for_scan).yield_if_due();
                true
            };
            let read = FingerprintRead {
                rows: range,
                after: command.after,
                timestamps: TimestampRange::ALL,
                cut: CommitTs::MAX,
                now_micros,
            };
            let cursor = schema.map(|schema| FingerprintCursor::open(&*engine, schema, read, &should_continue));
            suspend_once().await;
            match cursor.transpose().map_err(engine_error)?.flatten() {
                Some(cursor) => cursor.read(command.bytes_max).map_err(engine_error),
                None => Ok(Fingerprint::default()),
            }
        });
        let _suspended = (&mut digesting).now_or_never();
        let mut slices = self.0.lock();
        if slices.len() == SLICES_MAX {
            slices.pop_front();
        }
        slices.push_back((index, now, digesting));
    }

    pub(crate) fn expire(&self, now: Duration) {
        self.0.lock().retain(|(_, opened, _)| now < *opened + SLICE_LIFETIME);
    }

    pub(crate) fn clear(&self) {
        self.0.lock().clear();
    }

    pub(super) fn take(&self, index: u64) -> Option<Suspended> {
        let mut slices = self.0.lock();
        let at = slices.iter().position(|(of, ..)| *of == index)?;
        slices.remove(at).map(|(.., digesting)| digesting)
    }
}

async fn suspend_once() {
    let mut polls = [Poll::Pending].into_iter();
    std::future::poll_fn(|_| polls.next().unwrap_or(Poll::Ready(()))).await;
}
