//! The length of a table's history, and the changes that it rules out (R26).

use crate::families::spec::FamilyChange;
use crate::record::TableRecord;
use std::ops::RangeInclusive;
use tidemark_base::{Error, ErrorKind, Reason, Result};

/// From 1 second to 30 days.
const LENGTH_MICROS: RangeInclusive<i64> = 1_000_000..=30 * 24 * 3_600_000_000;

pub(crate) fn check_length(micros: i64) -> Result<()> {
    if micros == 0 || LENGTH_MICROS.contains(&micros) {
        return Ok(());
    }
    Err(
        Error::invalid(Reason::SchemaInvalid, "history must be between 1 second and 30 days")
            .action("for example: tidemark table alter TABLE --history 24h"),
    )
}

impl TableRecord {
    /// Fails with `IN_USE` if the table keeps history, and an `AlterTable` with these fields would delete cells that
    /// the history cannot bring back.
    pub fn check_keeps_history(&self, set: &[FamilyChange], drop: &[String]) -> Result<()> {
        let lowers_ttl = |change: &&FamilyChange| {
            let both = change.ttl_micros.flatten().zip(self.family(&change.name));
            both.is_some_and(|(ttl, family)| family.settings.ttl_micros.is_none_or(|old| ttl < old))
        };
        match (
            drop.iter().find(|name| self.family(name).is_some()),
            set.iter().find(lowers_ttl),
        ) {
            (Some(name), _) => self.check_no_history(&format!("dropping family {name}")),
            (_, Some(change)) => self.check_no_history(&format!("lowering the TTL of family {}", change.name)),
            (None, None) => Ok(()),
        }
    }

    pub(crate) fn check_no_history(&self, operation: &str) -> Result<()> {
        if self.history_micros == 0 {
            return Ok(());
        }
        let name = &self.name;
        let message = format!("table {name} keeps history, and {operation} could not be undone");
        Err(Error::new(ErrorKind::FailedPrecondition, Reason::InUse, message)
            .object(format!("table {name}"))
            .action(format!(
                "give up the history first: tidemark table alter {name} --history none --yes"
            )))
    }
}
