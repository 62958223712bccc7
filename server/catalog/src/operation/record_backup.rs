//! The `RecordBackup` command.

use crate::command::CommandOutput;
use crate::record::BackupRecord;
use crate::state::{CatalogState, Outcome};
use tidemark_base::{Error, ErrorKind, Reason, Result};

/// Keeps the backup with the newest data. Leaves the table's revision alone, because no tablet needs to know.
pub(crate) fn apply(state: &mut CatalogState, name: &str, backup: &BackupRecord, now_ms: u64) -> Result<Outcome> {
    if backup.is_lost {
        return Ok(mark_lost(state, backup));
    }
    // INV-145.
    let is_backed_up = |table: &&mut crate::TableRecord| table.name == name && table.history == backup.history;
    let Some(table) = state.view.tables.values_mut().find(is_backed_up) else {
        let message = format!("table {name} was dropped, renamed or replaced during the backup");
        return Err(Error::new(ErrorKind::NotFound, Reason::TableNotFound, message).action("take another backup"));
    };
    // A time in the future is from a wrong clock, and must not outlast it.
    let is_newer = |last: &BackupRecord| !last.is_lost && (backup.data_ms..=now_ms).contains(&last.data_ms);
    if table.last_backup().is_some_and(is_newer) {
        return Ok(Outcome::unchanged(CommandOutput::Done));
    }
    table.backup = Some(backup.clone());
    Ok(Outcome::changed(CommandOutput::Done))
}

/// The table may have been renamed since. The location is not compared, because a store has several spellings.
fn mark_lost(state: &mut CatalogState, lost: &BackupRecord) -> Outcome {
    let mut reported = state.view.tables.values_mut().filter_map(|table| table.backup.as_mut());
    match reported.find(|last| last.id == lost.id && last.history == lost.history) {
        Some(last) if !last.is_lost => {
            last.is_lost = true;
            Outcome::changed(CommandOutput::Done)
        }
        _ => Outcome::unchanged(CommandOutput::Done),
    }
}
