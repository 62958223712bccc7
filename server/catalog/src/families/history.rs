//! The length of a table's history, the holds that extend it, and the changes that it ruled out in release 0.3.0 (R26).

use crate::families::spec::FamilyChange;
use crate::record::TableRecord;
use std::ops::RangeInclusive;
use tidemark_base::{ClusterVersion, Error, ErrorKind, Reason, Result};

/// The allowed lengths of a table's history: from 1 second to 30 days.
const LENGTH_MICROS: RangeInclusive<i64> = 1_000_000..=30 * 24 * 3_600_000_000;
/// A hold lasts as long as the history, within these bounds. Readers renew it in its second half.
const HOLD_MS: RangeInclusive<u64> = 30_000..=3_600_000;
/// No reader keeps garbage for longer than 90 days.
const HELD_AGE_MS_MAX: u64 = 90 * 24 * 3_600_000;
const HOLDS_MAX: usize = 16;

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
    fn history_ms(&self) -> u64 {
        self.history_micros.unsigned_abs() / 1_000
    }

    fn hold_ms(&self) -> u64 {
        self.history_ms().clamp(*HOLD_MS.start(), *HOLD_MS.end())
    }

    /// True if the window could pass this time before the next request of its reader (INV-140).
    pub fn needs_hold(&self, as_of_ms: u64, now_ms: u64) -> bool {
        let held_until = self.history_holds.range(..=as_of_ms).map(|(_, until)| *until);
        let kept_until = held_until.fold(as_of_ms.saturating_add(self.history_ms()), u64::max);
        let is_recent = now_ms.saturating_sub(as_of_ms) <= HELD_AGE_MS_MAX;
        self.history_micros > 0 && is_recent && kept_until < now_ms + self.hold_ms() / 2
    }

    pub(crate) fn hold(&mut self, as_of_ms: u64, now_ms: u64) {
        let until_ms = now_ms + self.hold_ms();
        let holds = &mut self.history_holds;
        holds.retain(|_, until| *until > now_ms);
        holds.insert(as_of_ms, until_ms);
        // The two latest become one. The earliest is left to end, or a stream of readers would stop the window.
        if holds.len() > HOLDS_MAX
            && let Some((_, last_until)) = holds.pop_last()
            && let Some(until) = holds.values_mut().next_back()
        {
            *until = last_until.max(*until);
        }
    }

    /// Until the region is finalized, fails with `IN_USE` if the table keeps history, and an `AlterTable` with these
    /// fields would delete cells that the history cannot bring back.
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

    /// The same for a lower version limit. Call it before the command is proposed, because a replica of release 0.2.0
    /// applies such a command.
    pub fn check_keeps_versions(&self, set: &[FamilyChange]) -> Result<()> {
        for change in set {
            if let (Some(Some(limit)), Some(family)) = (change.max_versions, self.family(&change.name))
                && family.settings.max_versions.is_none_or(|old| limit < old)
            {
                self.check_no_history(&format!("lowering the version limit of family {}", change.name))?;
            }
        }
        Ok(())
    }

    /// Most tables have a window since [`ClusterVersion::SAFE_DEFAULTS`], so it no longer says that a drop is a
    /// mistake. Before that version, every replica must refuse what one of release 0.3.0 refuses.
    pub(crate) fn check_no_history(&self, operation: &str) -> Result<()> {
        if self.history_micros == 0 || self.versions.local >= ClusterVersion::SAFE_DEFAULTS {
            return Ok(());
        }
        let name = &self.name;
        let message = format!("table {name} keeps history, and {operation} could not be undone");
        Err(Error::new(ErrorKind::FailedPrecondition, Reason::InUse, message)
            .object(format!("table {name}"))
            .action(format!(
                "give up the history first: tidemark table alter {name} --history none"
            )))
    }
}
