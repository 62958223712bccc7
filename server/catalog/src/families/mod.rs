//! The part of a table's schema that all its regions share, as a state-based CRDT (ADR 30).
//!
//! Regions exchange whole [`TableFamilies`] values and combine them with [`TableFamilies::merge`]. The merge is
//! commutative, associative and idempotent, so they converge whatever the order, path or repetition (INV-53). Over a
//! link, [`TableFamilies::follow`] leaves out what could delete cells, unless an operator's command names it (INV-97).

mod change;
pub(crate) mod changes;
pub(crate) mod history;
pub(crate) mod max_rpo;
mod merge;
pub(crate) mod record;
pub(crate) mod spec;
pub(crate) mod stamp;
#[cfg(test)]
mod tests;

pub use change::{RetentionScope, SchemaChange, SchemaConflict};
pub use max_rpo::{MaxRpo, MaxRpoChange};
pub use merge::Merged;

use crate::operation::family;
use crate::record::TableRecord;
use crate::serde_adapter;
use crate::serde_adapter::is_default;
use record::FamilyRecord;
use serde::{Deserialize, Serialize};
use spec::FamilySpec;
use stamp::Stamp;
use std::collections::BTreeMap;
use tidemark_base::limits::{DROPPED_FAMILIES_MAX, FAMILIES_EVER_MAX, FAMILIES_MAX, MAX_FUTURE_MICROS_DEFAULT};
use tidemark_base::names::check_name;
use tidemark_base::rollup::Rollup;
use tidemark_base::{Error, FamilyId, Precision, Reason, RegionId, Result};

/// A table's families, past and present, and its table-wide settings. The fields are those of [`TableRecord`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TableFamilies {
    /// The current families. Their order and their layouts may differ between regions.
    pub live: Vec<FamilyRecord>,
    /// The lowest unused generation of each name. Lower generations that are not live are dropped.
    pub next_generations: BTreeMap<String, u32>,
    /// The IDs of dropped families that had types, ascending.
    #[serde(default, skip_serializing_if = "Vec::is_empty", with = "serde_adapter")]
    pub dropped_typed: Vec<FamilyId>,
    /// How far a client's timestamp may be ahead of the leader's clock, in microseconds.
    pub max_future_micros: i64,
    /// The stamp of `max_future_micros`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub max_future_stamp: Stamp,
    /// The longest replication lag that the table tolerates.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_rpo: Option<MaxRpo>,
    /// The stamp of `max_rpo`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub max_rpo_stamp: Stamp,
    /// The precision of server-assigned timestamps.
    #[serde(default, skip_serializing_if = "is_default", with = "serde_adapter")]
    pub precision: Precision,
    /// The stamp of `precision`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub precision_stamp: Stamp,
    /// How long deleted and overwritten cells are kept, in microseconds; 0 if they are not (R26).
    #[serde(default, skip_serializing_if = "is_default")]
    pub history_micros: i64,
    /// When `history_micros` was last changed, in any region.
    #[serde(default, skip_serializing_if = "is_default")]
    pub history_stamp: Stamp,
    /// How long the change log keeps a change, in microseconds; 0 if there is none (R28).
    #[serde(default, skip_serializing_if = "is_default")]
    pub changes_micros: i64,
    /// When `changes_micros` was last changed, in any region.
    #[serde(default, skip_serializing_if = "is_default")]
    pub changes_stamp: Stamp,
    /// The rollup definition, if the nodes fill this table with the statistics of another table.
    #[serde(default, skip_serializing_if = "Option::is_none", with = "serde_adapter")]
    pub rollup: Option<Rollup>,
    /// When `rollup` was last changed, in any region.
    #[serde(default, skip_serializing_if = "is_default")]
    pub rollup_stamp: Stamp,
}

impl Default for TableFamilies {
    fn default() -> TableFamilies {
        TableFamilies {
            live: Vec::new(),
            next_generations: BTreeMap::new(),
            dropped_typed: Vec::new(),
            max_future_micros: MAX_FUTURE_MICROS_DEFAULT,
            max_future_stamp: Stamp::default(),
            max_rpo: None,
            max_rpo_stamp: Stamp::default(),
            precision: Precision::default(),
            precision_stamp: Stamp::default(),
            history_micros: 0,
            changes_micros: 0,
            history_stamp: Stamp::default(),
            changes_stamp: Stamp::default(),
            rollup: None,
            rollup_stamp: Stamp::default(),
        }
    }
}

impl TableFamilies {
    /// The families of a table of this region.
    pub fn of(table: &TableRecord) -> TableFamilies {
        TableFamilies {
            live: table.families.clone(),
            next_generations: table.next_generations.clone(),
            dropped_typed: table.dropped_typed.clone(),
            max_future_micros: table.max_future_micros,
            max_future_stamp: table.max_future_stamp,
            max_rpo: table.max_rpo,
            max_rpo_stamp: table.max_rpo_stamp,
            precision: table.precision,
            precision_stamp: table.precision_stamp,
            history_micros: table.history_micros,
            changes_micros: table.changes_micros,
            history_stamp: table.history_stamp,
            changes_stamp: table.changes_stamp,
            rollup: table.rollup.clone(),
            rollup_stamp: table.rollup_stamp,
        }
    }

    /// Replaces the table's families, and returns whether they differed. The schema revision increases only if the
    /// tablets are affected, which they are not by stamps.
    pub(crate) fn store(self, table: &mut TableRecord) -> bool {
        if self == TableFamilies::of(table) {
            return false;
        }
        let schema = |table: &TableRecord| table.schema(RegionId(0));
        let before = schema(table);
        table.families = self.live;
        table.next_generations = self.next_generations;
        table.dropped_typed = self.dropped_typed;
        table.max_future_micros = self.max_future_micros;
        table.max_future_stamp = self.max_future_stamp;
        table.max_rpo = self.max_rpo;
        table.max_rpo_stamp = self.max_rpo_stamp;
        table.precision = self.precision;
        table.precision_stamp = self.precision_stamp;
        table.history_micros = self.history_micros;
        table.changes_micros = self.changes_micros;
        table.history_stamp = self.history_stamp;
        table.changes_stamp = self.changes_stamp;
        table.rollup = self.rollup;
        table.rollup_stamp = self.rollup_stamp;
        table.revision += u64::from(schema(table) != before);
        true
    }

    /// The live family with that name.
    pub fn family(&self, name: &str) -> Option<&FamilyRecord> {
        self.live.iter().find(|family| family.settings.name == name)
    }

    pub(crate) fn added_bytes(&self) -> usize {
        self.live.iter().map(|family| family.settings.types.added_bytes()).sum()
    }

    pub(crate) fn next_generation(&self, name: &str) -> u32 {
        self.next_generations.get(name).copied().unwrap_or(0)
    }

    /// Drops the family at this position. Its generation stays used, so a later family of that name gets a new ID.
    pub(crate) fn drop_at(&mut self, at: usize) {
        let dropped = self.live.remove(at);
        if let Some(id) = dropped.typed_id() {
            self.mark_dropped(id);
        }
    }

    pub(crate) fn mark_dropped(&mut self, id: FamilyId) {
        if let Err(at) = self.dropped_typed.binary_search(&id) {
            self.dropped_typed.insert(at, id);
        }
    }

    /// Checks what the merge relies on.
    pub(crate) fn check(&self) -> Result<()> {
        let ever: u64 = self.next_generations.values().map(|next| u64::from(*next)).sum();
        if self.live.len() > FAMILIES_MAX
            || ever.max(self.next_generations.len() as u64) > FAMILIES_EVER_MAX as u64
            || self.dropped_typed.len() > DROPPED_FAMILIES_MAX
        {
            return Err(malformed("there are too many"));
        }
        let mut names = self.next_generations.keys();
        names.try_for_each(|name| check_name("family", name))?;
        let specs: Vec<FamilySpec> = self.live.iter().map(FamilyRecord::spec).collect();
        family::check_specs(&specs)?;
        family::check_max_future(self.max_future_micros)?;
        history::check_length(self.history_micros)?;
        changes::check_length(self.changes_micros)?;
        self.rollup.as_ref().map(Rollup::check).transpose()?;
        self.max_rpo.map(MaxRpo::check).transpose()?;
        let is_consistent = |FamilyRecord {
                                 settings, generation, ..
                             }: &FamilyRecord| {
            generation.checked_add(1) == Some(self.next_generation(&settings.name))
                && settings.id == FamilyId::derive_typed(&settings.name, *generation, &settings.types)
        };
        if self.live.iter().all(is_consistent) {
            Ok(())
        } else {
            Err(malformed("a family's ID or generation is inconsistent"))
        }
    }
}

pub(crate) fn malformed(why: &str) -> Error {
    let message = format!("the families that another region sent are invalid: {why}");
    Error::invalid(Reason::TableMismatch, message).action("check that all regions run compatible releases")
}
