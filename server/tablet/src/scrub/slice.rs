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
use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;
use tidemark_base::codec::Reader;
use tidemark_base::resume::{CellPosition, ResumeToken};
use tidemark_base::{CommitTs, Error, ReadSpec, Result, RowRange, TableSchema};
use tidemark_consensus::GroupStatus;
use tidemark_engine::read::digest::cell_hashes;
use tidemark_engine::{CellCursor, Engine, EngineError};

/// Open cursors per replica. A periodic and a requested scrub may run at the same time.
const SLICES_MAX: usize = 4;
/// A cursor pins memtables and files, so one that no leader asks for is dropped after this long.
const SLICE_LIFETIME: Duration = Duration::from_secs(20);
/// How long a replica may take to apply the compare command.
const APPLY_TIMEOUT: Duration = Duration::from_secs(5);
/// What a cell counts for in addition to its row, qualifier and value.
const CELL_BYTES: usize = 8;

/// The digest of one slice.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SliceDigest {
    /// Covers each cell with its commit timestamp.
    pub hash: u128,
    /// The size of the cells.
    pub bytes: u64,
    /// The slice's last cell; `None` at the end of the tablet.
    pub next: Option<ResumeToken>,
}

/// A future only because it must own both the engine and a cursor that borrows it. Its first poll opens the cursor,
/// and its second one blocks until it has the digest.
type Suspended = BoxFuture<'static, std::result::Result<SliceDigest, EngineError>>;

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
        let spec = remaining(range, command.after);
        let mut digesting: Suspended = Box::pin(async move {
            let cursor = spec.map(|spec| engine.read_as_of(&spec, CommitTs::MAX, log_micros, &|| true));
            suspend_once().await;
            match cursor.zip(schema) {
                Some((cursor, schema)) => digest(&mut *cursor?, &schema, command.bytes_max),
                None => Ok(SliceDigest::default()),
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

/// The read of the cells of `range` after `after`; `None` if there can be none.
fn remaining(range: &RowRange, after: Option<ResumeToken>) -> Option<ReadSpec> {
    let rest = after
        .as_ref()
        .map_or_else(RowRange::all, |after| after.remaining(false));
    let rest = Some(rest.intersect(range)).filter(|rest| !rest.is_empty())?;
    let after = after.filter(|after| after.row == rest.start);
    Some(ReadSpec {
        ranges: vec![rest],
        resume_after: after.and_then(|after| Some((after.row, after.inside?))),
        ..ReadSpec::default()
    })
}

fn digest(
    cursor: &mut dyn CellCursor,
    schema: &TableSchema,
    bytes_max: u64,
) -> std::result::Result<SliceDigest, EngineError> {
    let (mut slice, mut buffer) = (SliceDigest::default(), Vec::new());
    while slice.next.is_none() && cursor.advance()? {
        let cell = cursor.cell();
        slice.hash = slice.hash.wrapping_add(cell_hashes(&cell, &mut buffer).1);
        let row_bytes = if cursor.is_row_start() { cell.row.len() } else { 0 };
        slice.bytes += (CELL_BYTES + row_bytes + cell.qualifier.len() + cell.value.len()) as u64;
        // A row may be far larger than a slice, so a slice can end inside one.
        if slice.bytes >= bytes_max
            && let Some(family) = schema.family(cell.family)
        {
            slice.next = Some(ResumeToken {
                request: 0,
                rows: 1,
                row: Bytes::copy_from_slice(cell.row),
                inside: Some(CellPosition {
                    family: family.name.clone(),
                    qualifier: Bytes::copy_from_slice(cell.qualifier),
                    timestamp: cell.timestamp,
                    versions: cursor.column_versions(),
                    cells: 1,
                }),
            });
        }
    }
    Ok(slice)
}

impl Tablet {
    /// Makes every replica take a snapshot of about `bytes_max` bytes of cells after `after`. Returns the log index for
    /// [`Tablet::slice_digest`]. Leader only.
    pub async fn begin_comparison(&self, after: Option<ResumeToken>, bytes_max: u64) -> Result<u64> {
        let command = compare::encode(&Compare { bytes_max, after });
        let proposed = self.propose_and_wait(command.len(), |responder| Proposal::Encoded(command, responder));
        Reader::new(&proposed.await?).u64().map_err(response::decode_error)
    }

    /// Digests this replica's snapshot, once. `None` if it has none, because it lags or has restarted.
    pub async fn slice_digest(&self, index: u64) -> Result<Option<SliceDigest>> {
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
