//! The length of a table's change log, and the cluster version that it needs (R28).

use crate::record::TableRecord;
use crate::view::CatalogView;
use std::ops::RangeInclusive;
use tidemark_base::{ClusterVersion, Error, ErrorKind, Reason, Result};

/// The allowed lengths of a change log: from 1 second to 7 days.
const LENGTH_MICROS: RangeInclusive<i64> = 1_000_000..=7 * 24 * 3_600_000_000;

pub(crate) fn check_length(micros: i64) -> Result<()> {
    if micros == 0 || LENGTH_MICROS.contains(&micros) {
        return Ok(());
    }
    let message = "the change log must keep changes for between 1 second and 7 days";
    Err(Error::invalid(Reason::SchemaInvalid, message).action("for example: tidemark table alter TABLE --changes 6h"))
}

impl CatalogView {
    /// INV-118: fails with `VERSION_UNSUPPORTED` unless every region can store this table's setting for the change log.
    /// Call it before the command is proposed, because a node of an earlier release cannot decode that.
    pub fn check_supports_changes(&self, table: &str) -> Result<()> {
        self.check_shared_version(self.table_or_error(table)?, ClusterVersion::CHANGES, "a change log")
    }

    /// Fails with `VERSION_UNSUPPORTED` unless every region of the table has the version that `feature` needs.
    pub fn check_shared_version(&self, table: &TableRecord, needed: ClusterVersion, feature: &str) -> Result<()> {
        if table.versions.shared >= needed {
            return Ok(());
        }
        Err(self.unsupported(needed, feature))
    }

    /// Fails with `VERSION_UNSUPPORTED` unless this region has the version that `feature` needs.
    pub fn check_local_version(&self, needed: ClusterVersion, feature: &str) -> Result<()> {
        if self.version >= needed {
            return Ok(());
        }
        let message = format!(
            "{feature} needs {needed}, and {} has {}",
            self.region_name, self.version
        );
        let error = Error::new(ErrorKind::FailedPrecondition, Reason::VersionUnsupported, message);
        Err(error.action("finish the upgrade first: tidemark cluster finalize"))
    }

    /// Like [`CatalogView::check_shared_version`], for a table that is yet to be created.
    pub(crate) fn check_version_everywhere(&self, needed: ClusterVersion, feature: &str) -> Result<()> {
        if self.version >= needed && self.peers_below(needed).next().is_none() {
            return Ok(());
        }
        Err(self.unsupported(needed, feature))
    }

    fn unsupported(&self, needed: ClusterVersion, feature: &str) -> Error {
        let here = (self.version < needed).then_some(&self.region_name);
        let behind = Vec::from_iter(here.into_iter().chain(self.peers_below(needed)).map(String::as_str));
        let message = format!(
            "{feature} needs {needed} in every region; not known to have it: {}",
            behind.join(", ")
        );
        let error = Error::new(ErrorKind::FailedPrecondition, Reason::VersionUnsupported, message);
        let action = "upgrade those regions, and run there: tidemark cluster finalize; if that is done, try again in \
                      a minute";
        error.action(action)
    }
}
