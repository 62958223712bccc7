//! Compares a table with a peer's copy under live writes, and repairs the differences (R25, INV-52, ADR 29).
//!
//! A run is a sequence of calls of a few seconds each. All of its state is in the resume token, so any node can
//! continue it. A call divides the rows into *units*, each within one tablet of either region, and then repeats:
//!
//! ```text
//! pin       every region's tablets pin their purge horizons and return their HLCs; the cut is above them all
//! await     both regions have every write at or below the cut
//! compare   both read a slice of a unit as of the cut; unequal digests are narrowed down to cells
//! repair    the source region's cells are written at the cut, so that every later write wins
//! ```
//!
//! | file | contents |
//! |---|---|
//! | `run` | the coordinator of one call |
//! | `progress` | the resume token: the remaining rows and the totals |
//! | `compare` | decisions: narrowing, listing differences, the entries of a repair |
//! | `region` | one region's part of a step: checks the link and calls its tablets |
//! | `tablet` | one tablet leader's part of a step |
//! | `messages` | interprets the messages of those calls |

mod compare;
mod messages;
mod progress;
mod region;
mod run;
pub(crate) mod tablet;

pub(crate) use region::Verifier;
pub use tidemark_proto::v1::VerifyTotals;

use bytes::Bytes;
use tidemark_base::{RowRange, TimestampRange};

/// The most differences that a run lists. Further ones are only counted.
pub const DIFFERENCES_MAX: u32 = 10_000;

/// One call of a verification. Repeat it with each page's `next` as `resume` until there is none.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VerifyRequest {
    /// Table name.
    pub table: String,
    /// The region to compare with.
    pub peer: String,
    /// The rows to compare.
    pub rows: RowRange,
    /// The timestamps to compare; `None` for all. A repair cannot have them.
    pub timestamps: Option<TimestampRange>,
    /// Repairs differences with the cells of this region, which is either the local one or the peer.
    pub repair_from: Option<String>,
    /// The number of differences to list, up to [`DIFFERENCES_MAX`].
    pub limit: u32,
    /// The call begins no further scan once [`VerifyPage::bytes_compared`] has reached this.
    pub bytes_max: Option<u64>,
    /// The position at which the verification resumes; empty for the first call.
    pub resume: Bytes,
}

/// The result of one call.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VerifyPage {
    /// The differences that this call found, by row.
    pub differences: Vec<Difference>,
    /// The totals of the run so far.
    pub totals: VerifyTotals,
    /// An estimate of the stored size of the cells that this call has read in each region.
    pub bytes_compared: u64,
    /// The local tablets that the current pass has finished.
    pub tablets_done: u32,
    /// The local tablets that overlap the requested rows.
    pub tablets: u32,
    /// The run is in its second pass, which compares the repaired rows again.
    pub rechecking: bool,
    /// Continues the run; `None` at its end.
    pub next: Option<Bytes>,
}

impl VerifyPage {
    /// True if the run has ended and the regions were equal, or were made equal.
    pub fn is_equal(&self) -> bool {
        let totals = &self.totals;
        let unresolved = totals.unreadable > 0 || totals.remaining > 0 || totals.differing() > totals.repaired;
        self.next.is_none() && !unresolved
    }
}

/// How the peer differs from the local region.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum DifferenceKind {
    /// The peer has another value.
    Changed,
    /// The peer lacks the cell.
    Missing,
    /// Only the peer has the cell.
    Extra,
    /// The peer has the same value with another commit timestamp, so one region has missed a write.
    Rewritten,
    /// One region's stored data is corrupt, so a range of rows was not compared.
    Unreadable,
}

impl DifferenceKind {
    /// The stable name, as in the API.
    pub fn name(self) -> &'static str {
        match self {
            DifferenceKind::Changed => "changed",
            DifferenceKind::Missing => "missing",
            DifferenceKind::Extra => "extra",
            DifferenceKind::Rewritten => "rewritten",
            DifferenceKind::Unreadable => "unreadable",
        }
    }
}

/// Cells of one column that differ in the same way, or an unreadable range of rows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Difference {
    /// How they differ.
    pub kind: DifferenceKind,
    /// The row, or the first row of an unreadable range.
    pub row: Bytes,
    /// Family name; empty for an unreadable range.
    pub family: String,
    /// Qualifier.
    pub qualifier: Bytes,
    /// The oldest and the newest timestamp of the cells. Cells in between may be equal.
    pub timestamps: TimestampRange,
    /// The number of cells; 0 for an unreadable range.
    pub cells: u64,
    /// The difference was found in the second pass, so the repair did not remove it.
    pub after_repair: bool,
    /// For an unreadable range: its end, the error and the next step.
    pub detail: String,
}
