//! The progress of the restore that loads a table (ADR 91).

use crate::record::TableRecord;
use serde::{Deserialize, Serialize};
use tidemark_base::{Error, ErrorKind, Reason, Restore, Result};

/// The stored form of a [`Restore`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreRecord {
    /// The name with which the table was created.
    pub temporary_name: String,
    /// Everything from this timestamp on has been loaded. The value never rises.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub loaded_from_micros: Option<i64>,
}

/// A step of a restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreChange {
    /// A stalled restore must not vouch for a later table of the same name (INV-134).
    pub table_id: u64,
    /// Everything from this timestamp on has been loaded. `None` ends the restore.
    pub loaded_from_micros: Option<i64>,
}

impl From<&RestoreRecord> for Restore {
    fn from(record: &RestoreRecord) -> Restore {
        Restore {
            temporary_name: record.temporary_name.clone(),
            loaded_from_micros: record.loaded_from_micros,
        }
    }
}

impl TableRecord {
    /// Fails during a restore. A peer would take the table for complete, and would never get what is loaded later. A
    /// family that is dropped and added again would get the old one's cells.
    pub fn check_not_restoring(&self) -> Result<()> {
        if self.restore.is_none() {
            return Ok(());
        }
        let message = format!("table {} is being restored", self.name);
        Err(
            Error::new(ErrorKind::FailedPrecondition, Reason::CopyIncomplete, message)
                .object(format!("table {}", self.name))
                .action("wait for tidemark backup restore; if that has stopped, run it again"),
        )
    }

    /// The restore after a change. None can start again, because the tablets may have purged tombstones since.
    pub(crate) fn restore_after(&self, change: Option<RestoreChange>) -> Result<Option<RestoreRecord>> {
        let Some(change) = change else {
            return Ok(self.restore.clone());
        };
        if change.table_id != self.id.0 {
            let message = format!("the name {} now belongs to another table", self.name);
            return Err(Error::new(ErrorKind::NotFound, Reason::TableNotFound, message)
                .action("check tidemark table list; the restored table has been dropped or renamed"));
        }
        match (change.loaded_from_micros, self.restore.clone()) {
            (None, _) => Ok(None),
            (Some(from), Some(mut restore)) => {
                restore.loaded_from_micros = Some(from.min(restore.loaded_from_micros.unwrap_or(i64::MAX)));
                Ok(Some(restore))
            }
            (Some(_), None) => {
                let message = format!("the restore of table {} has been ended", self.name);
                Err(Error::new(ErrorKind::FailedPrecondition, Reason::Superseded, message)
                    .action("to get all of the backup, restore it under another name"))
            }
        }
    }
}
