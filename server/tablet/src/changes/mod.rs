//! The change log: the rows that a tablet has applied, local and remote, for readers outside (R28, ADR 102).
//!
//! | Module | Contents |
//! |---|---|
//! | `log` | the state of the log, and what apply appends |
//! | `record` | the format of a record |
//! | `position` | what a reader has, and its token |
//! | `reader` | finds a position in a log, and reads on from it |
//! | `snapshot` | reads the cells that a reader has asked for, or has missed in a gap |
//! | `heal` | decides which cells a reader has missed in a gap |
//! | `handle` | the tablet's API: waiting, reading and trimming |
//!
//! INV-153: a reader gets every change after its position, or a gap.

mod handle;
mod heal;
pub(crate) mod log;
mod position;
pub(crate) mod reader;
pub(crate) mod record;
mod snapshot;

pub use handle::ChangeLogSize;
pub(crate) use handle::{durable_log, trim_delay_ms};
pub use position::{ChangePosition, ChangeToken};
pub use reader::{ChangeGap, ChangePage, ChangeRead, LoggedRows};
pub use snapshot::SnapshotPage;

use std::collections::BTreeMap;

/// An hlc for each region ID. It has the types of the stored form. An absent region counts as 0.
pub(crate) type Frontier = BTreeMap<u32, u64>;

fn raise(frontier: &mut Frontier, region: u32, hlc: u64) {
    if hlc > frontier.get(&region).copied().unwrap_or(0) {
        frontier.insert(region, hlc);
    }
}

fn raise_all(frontier: &mut Frontier, other: &Frontier) {
    for (region, hlc) in other {
        raise(frontier, *region, *hlc);
    }
}
