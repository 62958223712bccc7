//! The merge of two regions' families (INV-53).
//!
//! ```text
//! each name     absent < generation 0 live < 0 dropped < 1 live < 1 dropped < …   the greater wins
//! each setting  (stamp, value), where a longer retention is the greater value     the greater wins
//! each column   no added type < its first type < string < set once by an operator < …   the greater wins
//! ```
//!
//! Settings are compared only within one generation. Their stamps are equal only if no region has changed them since
//! the family was created, so concurrent creations get the longer retention.

use super::record::FamilyRecord;
use super::stamp::{Stamp, Stamps};
use super::{MaxRpo, RetentionScope, SchemaChange, SchemaConflict, TableFamilies};
use crate::operation::family;
use tidemark_base::column_types::name_bytes;
use tidemark_base::escape::qualifier_in_setting;
use tidemark_base::limits::{ADDED_TYPES_BYTES_MAX, DROPPED_FAMILIES_MAX, FAMILIES_EVER_MAX};
use tidemark_base::schema::{Compression, Precision};
use tidemark_base::{ColumnTypes, Result};

/// The most typed IDs that a table takes from its peers. It leaves room in the schema for the untyped ID and the typed
/// ID of each of its own families. Rows of an ID beyond it stay in quarantine.
const DROPPED_TYPED_MAX: usize = DROPPED_FAMILIES_MAX - 2 * FAMILIES_EVER_MAX;
/// How many changes of one family's columns are reported.
const CHANGES_SHOWN_MAX: usize = 8;

/// The result of [`TableFamilies::merge`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Merged {
    /// The merged families.
    pub families: TableFamilies,
    /// The changes that users can see. Stamps and the record of dropped families may change without any.
    pub changes: Vec<SchemaChange>,
    /// The families that were left out.
    pub conflicts: Vec<SchemaConflict>,
}

impl TableFamilies {
    /// Merges another region's families into these. A conflict affects only the family that it names.
    pub fn merge(&self, theirs: &TableFamilies) -> Merged {
        let mut merged = Merged {
            families: self.clone(),
            changes: Vec::new(),
            conflicts: Vec::new(),
        };
        // Drops come first, because they make room for additions.
        merged.drop_superseded(theirs);
        for (name, next) in &theirs.next_generations {
            let dropped = next.saturating_sub(u32::from(theirs.family(name).is_some()));
            // At the lifetime limit, adding a live family fails too, and that is reported.
            let _ = family::mark_used(&mut merged.families, name, dropped);
        }
        for family in &theirs.live {
            if let Err(error) = merged.merge_family(family) {
                merged.conflicts.push(SchemaConflict::Limit {
                    family: family.settings.name.clone(),
                    why: error.message().to_owned(),
                });
            }
        }
        merged.merge_dropped_typed(theirs);
        let ours = &mut merged.families;
        let given = stamped(theirs.max_future_micros, theirs.max_future_stamp);
        if assign(&mut ours.max_future_micros, &mut ours.max_future_stamp, given).is_some() {
            merged.changes.push(SchemaChange::MaxFuture(theirs.max_future_micros));
        }
        let given = stamped(theirs.max_rpo, theirs.max_rpo_stamp);
        if assign(&mut ours.max_rpo, &mut ours.max_rpo_stamp, given).is_some() {
            merged.changes.push(SchemaChange::MaxRpo(theirs.max_rpo));
        }
        let given = stamped(theirs.precision, theirs.precision_stamp);
        if assign(&mut ours.precision, &mut ours.precision_stamp, given).is_some() {
            merged.changes.push(SchemaChange::Precision(theirs.precision));
        }
        let given = stamped(theirs.history_micros, theirs.history_stamp);
        if assign(&mut ours.history_micros, &mut ours.history_stamp, given).is_some() {
            merged.changes.push(SchemaChange::History(theirs.history_micros));
        }
        let given = stamped(theirs.changes_micros, theirs.changes_stamp);
        if assign(&mut ours.changes_micros, &mut ours.changes_stamp, given).is_some() {
            merged.changes.push(SchemaChange::Changes(theirs.changes_micros));
        }
        if (theirs.rollup_stamp, &theirs.rollup) > (ours.rollup_stamp, &ours.rollup) {
            if ours.rollup != theirs.rollup {
                merged.changes.push(SchemaChange::Rollup(theirs.rollup.clone()));
            }
            ours.rollup = theirs.rollup.clone();
            ours.rollup_stamp = theirs.rollup_stamp;
        }
        merged
    }

    /// Merges a linked region's families, but keeps this region's families, TTLs and version limits outside `scope`
    /// (INV-97). Within it, the other region's values win whatever their stamps.
    pub fn follow(&self, theirs: &TableFamilies, scope: &RetentionScope, now: Stamp) -> Merged {
        let mut offered = theirs.clone();
        for ours in &self.live {
            let kept = &ours.settings;
            let name = &kept.name;
            if theirs.has_dropped(ours) && !scope.drop.contains(name) {
                offered.live.retain(|family| family.settings.name != *name);
                offered.live.push(ours.clone());
                offered.next_generations.insert(name.clone(), ours.generation + 1);
            }
            let mut live = offered.live.iter_mut();
            if let Some(FamilyRecord { settings, stamps, .. }) = live.find(|family| family.settings.id == kept.id) {
                let wins = scope.ttl.contains(name).then_some(now);
                let current = stamped(kept.ttl_micros, ours.stamps.ttl);
                settle(&mut settings.ttl_micros, &mut stamps.ttl, current, wins);
                let wins = scope.max_versions.contains(name).then_some(now);
                let current = stamped(kept.max_versions, ours.stamps.max_versions);
                settle(&mut settings.max_versions, &mut stamps.max_versions, current, wins);
            }
        }
        self.merge(&offered)
    }

    /// The drops, TTLs and version limits that `other` would have to apply to match these families.
    pub fn retention_lacking_in(&self, other: &TableFamilies) -> Vec<SchemaChange> {
        let mut changes = other.merge(&self.overriding(other, Stamp::default())).changes;
        changes.retain(SchemaChange::is_retention);
        changes
    }

    /// Returns these families with a fresh stamp on every setting that would otherwise lose against another value in
    /// `other`.
    pub fn overriding(&self, other: &TableFamilies, now: Stamp) -> TableFamilies {
        let mut all = self.clone();
        for FamilyRecord { settings, stamps, .. } in &mut all.live {
            let Some(rival) = other.live.iter().find(|rival| rival.settings.id == settings.id) else {
                continue;
            };
            let values = &rival.settings;
            let at = rival.stamps;
            let rival = stamped(values.ttl_micros, at.ttl);
            outrank(settings.ttl_micros, &mut stamps.ttl, rival, now);
            let rival = stamped(values.max_versions, at.max_versions);
            outrank(settings.max_versions, &mut stamps.max_versions, rival, now);
            let rival = stamped(values.compression, at.compression);
            outrank(settings.compression, &mut stamps.compression, rival, now);
            let rival = stamped(values.types.is_automatic, at.auto_types);
            outrank(settings.types.is_automatic, &mut stamps.auto_types, rival, now);
            let rival = stamped(values.types.is_default_family, at.is_default);
            outrank(settings.types.is_default_family, &mut stamps.is_default, rival, now);
        }
        let rival = stamped(other.max_future_micros, other.max_future_stamp);
        outrank(all.max_future_micros, &mut all.max_future_stamp, rival, now);
        let rival = stamped(other.max_rpo, other.max_rpo_stamp);
        outrank(all.max_rpo, &mut all.max_rpo_stamp, rival, now);
        let rival = stamped(other.precision, other.precision_stamp);
        outrank(all.precision, &mut all.precision_stamp, rival, now);
        let rival = stamped(other.history_micros, other.history_stamp);
        outrank(all.history_micros, &mut all.history_stamp, rival, now);
        let rival = stamped(other.changes_micros, other.changes_stamp);
        outrank(all.changes_micros, &mut all.changes_stamp, rival, now);
        if all.rollup != other.rollup && (other.rollup_stamp, &other.rollup) > (all.rollup_stamp, &all.rollup) {
            all.rollup_stamp = now.above(other.rollup_stamp);
        }
        all
    }

    /// True if the generation of `family` has been dropped here.
    fn has_dropped(&self, family: &FamilyRecord) -> bool {
        let name = &family.settings.name;
        family.generation < self.next_generation(name)
            && self
                .family(name)
                .is_none_or(|live| live.generation != family.generation)
    }
}

impl Merged {
    fn drop_superseded(&mut self, theirs: &TableFamilies) {
        while let Some(at) = self.families.live.iter().position(|ours| theirs.has_dropped(ours)) {
            let name = self.families.live[at].settings.name.clone();
            self.changes.push(SchemaChange::Drop(name));
            self.families.drop_at(at);
        }
    }

    /// Fails if the table has no room for the family.
    fn merge_family(&mut self, theirs: &FamilyRecord) -> Result<()> {
        if self.families.has_dropped(theirs) {
            return Ok(());
        }
        let given = &theirs.settings;
        let name = || given.name.clone();
        let room = ADDED_TYPES_BYTES_MAX.saturating_sub(self.families.added_bytes());
        let mut live = self.families.live.iter_mut();
        let Some(FamilyRecord { settings, stamps, .. }) = live.find(|ours| ours.settings.name == given.name) else {
            family::insert(&mut self.families, theirs.clone())?;
            self.changes.push(SchemaChange::Add(name()));
            return Ok(());
        };
        if settings.id != given.id {
            // INV-33: either choice would delete acknowledged cells.
            self.conflicts.push(SchemaConflict::Types {
                family: name(),
                ours: settings.types.clone(),
                theirs: given.types.clone(),
            });
            return Ok(());
        }
        stamps.expired_until_ms = stamps.expired_until_ms.max(theirs.stamps.expired_until_ms);
        let to = given.ttl_micros;
        let offered = stamped(to, theirs.stamps.ttl);
        if let Some(from) = assign(&mut settings.ttl_micros, &mut stamps.ttl, offered) {
            let family = name();
            self.changes.push(SchemaChange::Ttl { family, from, to });
        }
        let to = given.max_versions;
        let offered = stamped(to, theirs.stamps.max_versions);
        if let Some(from) = assign(&mut settings.max_versions, &mut stamps.max_versions, offered) {
            let family = name();
            self.changes.push(SchemaChange::MaxVersions { family, from, to });
        }
        let to = given.compression;
        let offered = stamped(to, theirs.stamps.compression);
        if assign(&mut settings.compression, &mut stamps.compression, offered).is_some() {
            self.changes.push(SchemaChange::Compression(name(), to));
        }
        let settings = merge_types(&mut settings.types, stamps, theirs, room);
        if !settings.is_empty() {
            self.changes.push(SchemaChange::Columns(name(), settings.join(",")));
        }
        Ok(())
    }

    /// Without these IDs, the rows of a typed family that this region never had would stay in quarantine.
    fn merge_dropped_typed(&mut self, theirs: &TableFamilies) {
        let ours = &mut self.families;
        let superseded = theirs.live.iter().filter(|family| ours.has_dropped(family));
        let superseded: Vec<_> = superseded.filter_map(FamilyRecord::typed_id).collect();
        for id in theirs.dropped_typed.iter().copied().chain(superseded) {
            let is_live = ours.live.iter().any(|family| family.settings.id == id);
            if !is_live && ours.dropped_typed.len() < DROPPED_TYPED_MAX {
                ours.mark_dropped(id);
            }
        }
    }
}

/// Merges the mutable part of a family's types, and returns the first changes as settings of the command line. A
/// column for which there is no `room`, in bytes, keeps its initial type; its values remain readable.
fn merge_types(ours: &mut ColumnTypes, stamps: &mut Stamps, theirs: &FamilyRecord, mut room: usize) -> Vec<String> {
    let given = &theirs.settings.types;
    let mut changes = Vec::new();
    let to = stamped(given.is_automatic, theirs.stamps.auto_types);
    if assign(&mut ours.is_automatic, &mut stamps.auto_types, to).is_some() {
        changes.push(format!("auto-types={}", to.value));
    }
    let to = stamped(given.is_default_family, theirs.stamps.is_default);
    if assign(&mut ours.is_default_family, &mut stamps.is_default, to).is_some() {
        changes.push(format!("default={}", to.value));
    }
    // The region with the later removal decides which columns have an automatic type.
    let is_outdated = theirs.stamps.forgot_types < stamps.forgot_types;
    if theirs.stamps.forgot_types > stamps.forgot_types {
        stamps.forgot_types = theirs.stamps.forgot_types;
        ours.added
            .retain(|name, added| added.changes > 0 || given.added.contains_key(name));
    }
    for (qualifier, added) in &given.added {
        let merged = match (ours.added.get(qualifier), room.checked_sub(name_bytes(qualifier))) {
            (Some(known), _) => known.merge(*added),
            (None, _) if is_outdated && added.changes == 0 => continue,
            (None, Some(left)) => {
                room = left;
                *added
            }
            (None, None) => continue,
        };
        let old = ours.added.insert(qualifier.clone(), merged);
        if old.is_none_or(|old| (old.value_type, old.encoding) != (merged.value_type, merged.encoding))
            && changes.len() < CHANGES_SHOWN_MAX
        {
            changes.push(format!("type.{}={merged}", qualifier_in_setting(qualifier)));
        }
    }
    changes
}

/// The value of a last-writer-wins register.
trait Setting: Copy + PartialEq {
    /// Decides between different values with equal stamps.
    fn rank(self) -> i128;
}

impl Setting for bool {
    fn rank(self) -> i128 {
        self.into()
    }
}

impl Setting for i64 {
    fn rank(self) -> i128 {
        self.into()
    }
}

impl<T: Copy + PartialEq + Into<i128>> Setting for Option<T> {
    fn rank(self) -> i128 {
        self.map_or(i128::MAX, Into::into)
    }
}

impl From<MaxRpo> for i128 {
    fn from(limit: MaxRpo) -> i128 {
        i128::from(limit.ms) * 2 + i128::from(limit.throttle)
    }
}

impl Setting for Compression {
    fn rank(self) -> i128 {
        self as i128
    }
}

impl Setting for Precision {
    fn rank(self) -> i128 {
        self as i128
    }
}

/// A setting's value, with the stamp of its last change.
#[derive(Clone, Copy)]
struct Stamped<T> {
    value: T,
    stamp: Stamp,
}

fn stamped<T>(value: T, stamp: Stamp) -> Stamped<T> {
    Stamped { value, stamp }
}

/// Stores `given` if it wins. Returns the old value if the value changed.
fn assign<T: Setting>(value: &mut T, stamp: &mut Stamp, given: Stamped<T>) -> Option<T> {
    let old = *value;
    if (given.stamp, given.value.rank()) > (*stamp, old.rank()) {
        *value = given.value;
        *stamp = given.stamp;
    }
    (*value != old).then_some(old)
}

/// Makes an offered setting win a merge with `ours` at the time `wins`. Without a time, it cannot change the value.
fn settle<T: Setting>(value: &mut T, stamp: &mut Stamp, ours: Stamped<T>, wins: Option<Stamp>) {
    match wins {
        Some(now) => outrank(*value, stamp, ours, now),
        None if *value != ours.value => {
            *value = ours.value;
            *stamp = ours.stamp;
        }
        None => {}
    }
}

/// Advances `stamp` if `rival` would change `value`.
fn outrank<T: Setting>(mut value: T, stamp: &mut Stamp, rival: Stamped<T>, now: Stamp) {
    let mut merged = *stamp;
    if assign(&mut value, &mut merged, rival).is_some() {
        *stamp = now.above(merged);
    }
}
