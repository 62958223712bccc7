//! [`InitialSettings`]: the settings of a new table that release 0.3.0 could not give it at its creation.

use crate::families::stamp::Stamp;
use crate::families::{changes, history};
use crate::record::TableRecord;
use crate::serde_adapter::is_default;
use crate::view::CatalogView;
use serde::{Deserialize, Serialize};
use tidemark_base::{ClusterVersion, Result};

/// A part of [`crate::Command::CreateTable`]. It must be the default before [`ClusterVersion::SAFE_DEFAULTS`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct InitialSettings {
    /// See [`TableRecord::history_micros`].
    #[serde(skip_serializing_if = "is_default")]
    pub history_micros: i64,
    /// See [`TableRecord::changes_micros`].
    #[serde(skip_serializing_if = "is_default")]
    pub changes_micros: i64,
    /// See [`TableRecord::is_local`].
    #[serde(skip_serializing_if = "is_default")]
    pub is_local: bool,
    /// See [`TableRecord::is_benchmark`].
    #[serde(skip_serializing_if = "is_default")]
    pub is_benchmark: bool,
}

impl InitialSettings {
    /// INV-118: fails with `VERSION_UNSUPPORTED` unless every node that can receive these settings can decode them.
    /// Call it before the command is proposed.
    pub fn check_supported(&self, view: &CatalogView) -> Result<()> {
        if *self != InitialSettings::default() {
            let feature = "creating a table with a history window or a change log";
            view.check_local_version(ClusterVersion::SAFE_DEFAULTS, feature)?;
        }
        if self.changes_micros != 0 {
            view.check_version_everywhere(ClusterVersion::CHANGES, "a change log")?;
        }
        Ok(())
    }

    pub(crate) fn check(&self) -> Result<()> {
        history::check_length(self.history_micros)?;
        changes::check_length(self.changes_micros)
    }

    /// The window gets no stamp, so that it loses against any that an operator has set in another region.
    pub(crate) fn store(&self, table: &mut TableRecord, now: Stamp) {
        table.history_micros = self.history_micros;
        table.created_ms = (self.history_micros != 0).then_some(now.ms);
        table.is_local = self.is_local;
        table.is_benchmark = self.is_benchmark;
        if self.changes_micros != 0 {
            // Regions compare this setting only if it has a stamp.
            table.changes_micros = self.changes_micros;
            table.changes_stamp = now;
        }
    }
}
