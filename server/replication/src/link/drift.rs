//! Compares a linked table's families in two regions, and reports the changes that have not arrived (INV-53).
//!
//! The streams cannot tell: a region applies cells under whatever limits it has. A pending change is whatever a merge
//! would do, in either direction. One of retention stays pending until an operator acts (INV-97).

use crate::link::schema_actions::resolve_action;
use crate::status::report::LinkStatus;
use std::hash::{DefaultHasher, Hash, Hasher};
use tidemark_catalog::{LinkRecord, LinkState, SchemaChange, SchemaConflict, TableFamilies};

/// What a peer last reported about a table.
pub(crate) struct PeerFamilies {
    pub(crate) families: TableFamilies,
    /// The peer does not send its schema changes.
    pub(crate) held: bool,
}

/// True if the peer may merge this region's families. A pause holds schema changes back like writes.
pub(crate) fn sends_schema(link: &LinkRecord) -> bool {
    link.state() == LinkState::Enabled
}

/// A hash of the table's name and of everything that converges. If two releases hash differently, they merely exchange
/// families that turn out to be equal.
pub(crate) fn fingerprint(table: &str, families: &TableFamilies) -> u64 {
    let mut hasher = DefaultHasher::new();
    let mut live: Vec<_> = families.live.iter().collect();
    live.sort_by_key(|family| family.settings.id);
    for family in live {
        let settings = &family.settings;
        let values = (settings.ttl_micros, settings.max_versions, settings.compression as u8);
        (settings.id, values, family.stamps).hash(&mut hasher);
        let types = &settings.types;
        (&types.added, types.is_automatic, types.is_default_family).hash(&mut hasher);
    }
    (table, &families.next_generations, &families.dropped_typed).hash(&mut hasher);
    (families.max_future_micros, families.max_future_stamp).hash(&mut hasher);
    (families.max_rpo, families.max_rpo_stamp).hash(&mut hasher);
    (families.precision, families.precision_stamp).hash(&mut hasher);
    (families.history_micros, families.history_stamp).hash(&mut hasher);
    (&families.rollup, families.rollup_stamp).hash(&mut hasher);
    // A peer that runs 0.1 does not hash this setting, and cannot have it.
    if families.changes_stamp != Default::default() {
        (families.changes_micros, families.changes_stamp).hash(&mut hasher);
    }
    hasher.finish()
}

/// What one side of a link lacks.
#[derive(Default)]
struct Lack {
    changes: Vec<SchemaChange>,
    conflicts: Vec<SchemaConflict>,
    /// The other side holds its changes back.
    held: bool,
}

impl Lack {
    fn of(target: &TableFamilies, source: &TableFamilies, held: bool) -> Lack {
        let merged = target.merge(source);
        Lack {
            changes: merged.changes,
            conflicts: merged.conflicts,
            held,
        }
    }

    /// Reports that region `at` lacks this of region `from`.
    fn annotate(&self, report: &mut LinkStatus, at: &str, from: &str) {
        let table = report.table.clone();
        if !self.changes.is_empty() {
            let changes: Vec<String> = self.changes.iter().map(SchemaChange::to_string).collect();
            let action = match self.changes.iter().find(|change| change.is_retention()) {
                Some(change) => resolve_action(&table, change, at, from),
                None if self.held => format!(
                    "{from} holds them back; if its link is paused, run in region {from}: tidemark replication resume \
                     {table} --peer {at}"
                ),
                None => format!("they are applied automatically as soon as {at} can reach {from}"),
            };
            let list = changes.join(", ");
            report.warn(&format!(
                "schema changes of {from} are pending in {at}: {list} ({action})"
            ));
            let pending = changes.iter().map(|change| format!("{change} in {at}"));
            report.schema_pending.extend(pending);
        }
        for conflict in &self.conflicts {
            let (SchemaConflict::Types { family, .. } | SchemaConflict::Limit { family, .. }) = conflict;
            let (problem, action) = conflict.describe(&table, at, from);
            report.warn(&format!("{problem} ({action})"));
            report
                .schema_pending
                .push(format!("conflict of family {family} in {at}"));
        }
    }
}

/// The difference between the families of this region and a peer.
#[derive(Default)]
pub(crate) struct Drift {
    here: Lack,
    peer: Lack,
}

impl Drift {
    /// `paused` is the state of this region's link.
    pub(crate) fn of(ours: &TableFamilies, paused: bool, theirs: &PeerFamilies) -> Drift {
        if *ours == theirs.families {
            return Drift::default();
        }
        let here = Lack::of(ours, &theirs.families, theirs.held);
        let mut peer = Lack::of(&theirs.families, ours, paused);
        // Both directions find a conflict of types.
        peer.conflicts
            .retain(|conflict| !matches!(conflict, SchemaConflict::Types { .. }));
        Drift { here, peer }
    }

    /// The number of pending changes and conflicts.
    pub(crate) fn len(&self) -> usize {
        let sides = [&self.here, &self.peer].into_iter();
        sides.map(|lack| lack.changes.len() + lack.conflicts.len()).sum()
    }

    /// Adds the difference to the report of region `here`.
    pub(crate) fn annotate(&self, report: &mut LinkStatus, here: &str) {
        let peer = report.peer.clone();
        self.here.annotate(report, here, &peer);
        self.peer.annotate(report, &peer, here);
        if report.cause.is_empty() && !report.schema_pending.is_empty() {
            report.cause = format!("schema changes are pending: {}", report.schema_pending.join(", "));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidemark_base::schema::{FamilySettings, Layout};
    use tidemark_base::{ColumnTypes, ValueType};
    use tidemark_catalog::{FamilyRecord, Stamps};

    fn table(names: &[&str], value_type: ValueType) -> TableFamilies {
        let family = |name: &&str| FamilyRecord {
            settings: FamilySettings::typed(name, 0, ColumnTypes::all(value_type)),
            generation: 0,
            stamps: Stamps::default(),
        };
        TableFamilies {
            live: names.iter().map(family).collect(),
            next_generations: names.iter().map(|name| ((*name).to_owned(), 1)).collect(),
            ..TableFamilies::default()
        }
    }

    fn drift(ours: &TableFamilies, families: TableFamilies) -> Drift {
        Drift::of(ours, false, &PeerFamilies { families, held: false })
    }

    #[test]
    fn order_and_layout_may_differ() {
        let (ours, mut theirs) = (table(&["m", "n"], ValueType::Bool), table(&["n", "m"], ValueType::Bool));
        theirs.live[0].settings.layout = Layout::Series { block_micros: 1 };
        assert_eq!(fingerprint("t", &ours), fingerprint("t", &theirs));
        assert_eq!(drift(&ours, theirs).len(), 0);
    }

    #[test]
    fn a_stamp_is_exchanged_but_is_no_pending_change() {
        let (ours, mut theirs) = (table(&["m"], ValueType::Bool), table(&["m"], ValueType::Bool));
        theirs.live[0].stamps.ttl.ms = 5;
        assert_ne!(fingerprint("t", &ours), fingerprint("t", &theirs));
        assert_eq!(drift(&ours, theirs).len(), 0);
    }

    #[test]
    fn each_side_lacks_the_changes_of_the_other_and_a_conflict_counts_once() {
        let both = drift(&table(&["m"], ValueType::Bool), table(&["n"], ValueType::Bool));
        assert_eq!(both.here.changes, [SchemaChange::Add("n".into())]);
        assert_eq!(both.peer.changes, [SchemaChange::Add("m".into())]);
        assert_eq!(
            drift(&table(&["m"], ValueType::Bool), table(&["m"], ValueType::Int64)).len(),
            1
        );
    }
}
