//! Digests of a slice of a tablet's visible cells, equal on all intact replicas.
//!
//! ```text
//! leader   proposes a compare command
//! apply    opens a cursor right after it, and continues
//! later    the leader asks each replica for the digest of that cursor
//! ```
//! Expiry is evaluated at the log time, so the cells are those that a conditional write at that index would see. They
//! depend on neither clocks nor garbage collection (INV-21). The slice's end follows from the cells alone.

use crate::command::operation::compare::{self, Compare};
use crate::command::response;
use crate::error::{self, engine_error};
use crate::propose::proposal::Proposal;
use crate::tablet::Tablet;
use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;
use tidemark_base::resume::ResumeToken;
use tidemark_base::{CommitTs, Error, Result, RowRange, TableSchema};
use tidemark_consensus::GroupStatus;
use tidemark_engine::{Engine, EngineError, Fingerprint, FingerprintCursor};

/// Open cursors per replica. A periodic and a requested scrub may run at the same time.
const SLICES_MAX: usize = 4;
/// A cursor pins memtables and files, so one that no leader asks for is dropped after this long.
const SLICE_LIFETIME: Duration = Duration::from_secs(20);
/// How long a replica may take to apply the compare command.
const APPLY_TIMEOUT: Duration = Duration::from_secs(5);

/// A future only because it must own both the engine and a cursor that borrows it. Its first poll opens the cursor,
/// and its second one blocks until it has the digest.
type Suspended = BoxFuture<'static, std::result::Result<Fingerprint, EngineError>>;

/// The cursors that apply has opened: the log index, the monotonic time and the digest.
#[derive(Default)]
pub(crate) struct Slices(Mutex<VecDeque<(u64, Duration, Suspended)>>);

impl Slices {
    /// Takes the snapshot for the command at `index`. The engine must hold exactly the entries up to it.
    pub(crate) fn open(
        &self,
        (index, command): (u64, Compare),
        engine: Arc<dyn Engine>,
        (range, schema): (&RowRange, Option<Arc<TableSchema>>),
        (log_micros, now): (i64, Duration),
    ) {
        let range = range.clone();
        let mut digesting: Suspended = Box::pin(async move {
            let yielder = std::sync::OnceLock::new();
            let should_continue = || {
                yielder.get_or_init(tidemark_runtime::Yielder::for_scan).yield_if_due();
                true
            };
            let (rows, moment) = ((&range, command.after), (CommitTs::MAX, log_micros));
            let cursor =
                schema.map(|schema| FingerprintCursor::open((&*engine, schema), rows, moment, &should_continue));
            suspend_once().await;
            match cursor.transpose()?.flatten() {
                Some(cursor) => cursor.read(command.bytes_max),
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

    fn take(&self, index: u64) -> Option<Suspended> {
        let mut slices = self.0.lock();
        let at = slices.iter().position(|(of, ..)| *of == index)?;
        slices.remove(at).map(|(.., digesting)| digesting)
    }
}

async fn suspend_once() {
    let mut polls = [Poll::Pending].into_iter();
    std::future::poll_fn(|_| polls.next().unwrap_or(Poll::Ready(()))).await;
}

impl Tablet {
    /// Makes every replica take a snapshot of about `bytes_max` bytes of cells after `after`. Returns the log index for
    /// [`Tablet::slice_digest`]. Leader only.
    pub async fn begin_comparison(&self, after: Option<ResumeToken>, bytes_max: u64) -> Result<u64> {
        let command = compare::encode(&Compare { bytes_max, after });
        let proposed = self.propose_and_wait(command.len(), |responder| Proposal::Encoded(command, responder));
        response::decode_number(&proposed.await?)
    }

    /// Digests this replica's snapshot, once. `None` if it has none, because it lags or has restarted.
    pub async fn slice_digest(&self, index: u64) -> Result<Option<Fingerprint>> {
        let has_applied = |status: &GroupStatus| status.applied_index >= Some(index) || status.fault.is_some();
        let applied = self.group().wait(APPLY_TIMEOUT, "to apply a comparison", has_applied);
        let Some(digesting) = applied.await.ok().and_then(|_| self.shared().slices.take(index)) else {
            return Ok(None);
        };
        match tidemark_runtime::spawn_blocking(move || digesting.now_or_never()).await {
            Ok(digest) => digest.transpose().map_err(engine_error),
            Err(panic) if panic.is_panic() => Err(Error::internal(format!("a digest panicked: {panic}"))),
            Err(_) => Err(error::stopped("the node is stopping")),
        }
    }
}
