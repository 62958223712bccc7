//! # tidemark-backup: backup and restore of tables
//!
//! Copies a table to a directory or an object store through the public API, and restores it as a new table
//! (ADR 54, ADR 68). docs/internals/formats/backup.md describes the files.
//!
//! **Must not depend on:** server internals.
//!
//! | Module | Contents |
//! |---|---|
//! | `store` | the location: checksummed reads and writes |
//! | `id`, `manifest`, `settings`, `index`, `page` | the names and formats of the files |
//! | `lease` | the files that protect a running backup or restore from `prune` |
//! | `inventory` | which backups a location holds, their order and their state |
//! | `coverage` | whether the region's copy of the table is complete |
//! | `create` | full and incremental backups |
//! | `part` | packs the pages of one part into objects, and adopts those of an interrupted backup |
//! | `days` | keeps the series blocks of each day apart |
//! | `layers`, `batch` | turn a chain of backups into batches for `Data.Load` |
//! | `counts` | compares the loaded table with the counts in a backup |
//! | `restore` | loads a temporary table, or continues to, and renames it |
//! | `verify`, `prune` | checking and removing backups |

mod batch;
mod counts;
mod coverage;
mod create;
mod days;
#[cfg(any(test, feature = "testing"))]
pub mod decoders;
mod error;
mod id;
mod index;
mod inventory;
mod layers;
mod lease;
mod manifest;
mod page;
mod part;
mod prune;
mod report;
mod restore;
mod settings;
mod store;
#[cfg(test)]
mod tests;
mod verify;

pub use coverage::StandbyLag;
pub use create::{CHAIN_DEFAULT, CreateOptions, Created, create};
pub use error::{BackupError, Result};
pub use id::BackupId;
pub use inventory::{Backup, State, list, select};
pub use manifest::{Manifest, Source};
pub use prune::{PrunePlan, Pruned, Retention, plan_prune, prune};
pub use restore::{RestoreOptions, Restored, restore};
pub use store::Store;
pub use verify::{Verified, verify};

/// How many tablets are copied, or files checked, at a time by default.
pub const PARALLEL_DEFAULT: usize = 4;

/// How far an operation has come.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// Finished parts. A part is a tablet of one backup.
    pub parts_done: usize,
    /// All parts.
    pub parts: usize,
    /// Cells copied or checked.
    pub cells: u64,
    /// A restore has loaded everything from this timestamp on.
    pub loaded_from_micros: Option<i64>,
    /// The table of a restore has its name already, and can be used.
    pub is_open: bool,
}

/// Accumulates the progress of concurrent parts and reports each change.
pub(crate) struct Meter<'a> {
    progress: std::cell::Cell<Progress>,
    report: &'a dyn Fn(Progress),
}

impl<'a> Meter<'a> {
    pub(crate) fn new(parts: usize, report: &'a dyn Fn(Progress)) -> Meter<'a> {
        let progress = std::cell::Cell::new(Progress {
            parts,
            ..Progress::default()
        });
        Meter { progress, report }
    }

    pub(crate) fn add(&self, parts: usize, cells: u64) {
        self.update(|progress| {
            progress.parts_done += parts;
            progress.cells += cells;
        });
    }

    pub(crate) fn update(&self, change: impl FnOnce(&mut Progress)) {
        let mut progress = self.progress.get();
        change(&mut progress);
        self.progress.set(progress);
        (self.report)(progress);
    }
}

/// Milliseconds since the Unix epoch.
pub(crate) fn now_ms() -> i64 {
    tidemark_client::Timestamp::now().as_micros() / 1_000
}
