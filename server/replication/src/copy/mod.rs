//! Copies the existing row entries of a table to its peers during a sync round (ADR 28).
//!
//! ```text
//!  source tablet's leader                          any node of the peer          target tablets' leaders
//!  CopyFilter ───────────────────────────────────> merge ──────────────────────> copy_filter
//!  read ───> compress ─> throttle ─> ShipCopy ═══> validate, clip ─────────────> import
//!     ^                                 │
//!     └── record_copy (cursor) <────────┘
//!  FinishCopy ───────────────────────────────────> ────────────────────────────> finish_import
//!  record_copy (done)
//! ```
//! The only durable state of a copy is the cursor in the source tablet's log. It never passes an entry batch that the
//! peer has not committed, and importing is idempotent, so any leader can resume from it. The target keeps no state.
//!
//! | module | contents |
//! |---|---|
//! | `copier` | runs one task per tablet and peer, and reports their progress |
//! | `task` | one copy |
//! | `pacing` | entry batch sizes, retry delays and the estimate of the time left |
//! | `target` | the receiving side |

pub(crate) mod copier;
mod pacing;
pub(crate) mod target;
mod task;

use crate::protocol::{RegionIdentity, ShipCodec};
use bytes::Bytes;
use tidemark_base::{Error, Reason, Result, RowRange, TabletId};

pub use tidemark_proto::replication::CopyScope;

/// Smaller entry batches are processed on the async thread.
const INLINE_BYTES_MAX: usize = 4 << 10;

/// The rows of a copy's source tablet.
pub fn source_rows(scope: &CopyScope) -> RowRange {
    RowRange {
        start: scope.start.clone(),
        end: scope.end.clone(),
    }
}

/// A message that carries one entry batch of a copy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShipCopy {
    /// The source region.
    pub from: RegionIdentity,
    /// The source tablet, which selects the connection.
    pub tablet: TabletId,
    /// The copy.
    pub scope: CopyScope,
    /// How `entry_batch` is compressed.
    pub codec: ShipCodec,
    /// The compressed entry batch.
    pub entry_batch: Bytes,
    /// The uncompressed size of `entry_batch`, so that the receiver can enforce its limit before allocating.
    pub chunk_bytes: u64,
}

/// Runs a job whose cost is proportional to `bytes`, on a blocking thread if it is large. It then yields to writes
/// whenever it calls its argument.
pub(crate) async fn compute<T: Send + 'static>(
    bytes: usize,
    job: impl FnOnce(&dyn Fn()) -> T + Send + 'static,
) -> Result<T> {
    if bytes <= INLINE_BYTES_MAX {
        return Ok(job(&|| {}));
    }
    tidemark_tablet::spawn_scan((), |should_continue| Ok(job(&|| _ = should_continue()))).await
}

pub(crate) fn corrupt_entry_batch(why: impl std::fmt::Display) -> Error {
    Error::invalid(
        Reason::MessageMalformed,
        format!("a copied entry batch is corrupt: {why}"),
    )
}
