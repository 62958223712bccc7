//! The summary of the head, which answers "what is the fleet doing now?" without reading the slices (ADR 107).
//!
//! ```text
//! 10:00                                        10:55     10:58
//!   |-- slice --|-- slice --|-- slice --|-- memory -+--------|
//!   |<------------------ covered ------------------>| recent |
//!
//! the latest values   the newest points of the summary, and the recent writes
//! the hour's chart    the runs of the summary, and the recent writes
//!
//! state     the summary itself
//! update    adds the recent writes to it, every few minutes and before they leave memory
//! passes    rewrites the newest points and the runs for an update
//! covered   reads the covered cells of one row, for late points and deleted rows
//! latest    decides for each row whether a read of latest values needs the slices
//! ```
//! INV-159: every write is covered by the summary, or it is recent and in a head in memory only. A spill or a seal
//! therefore updates the summary first. An import, a split or a sweep of summarized cells discards the summary. Nothing
//! of the summary is stored, so a tablet that opens builds it again.

pub(super) mod covered;
pub(super) mod latest;
mod passes;
pub(super) mod state;
mod update;
