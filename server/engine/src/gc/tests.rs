//! INV-14: a model of one row in which entries arrive in any order, compactions see any files and sweeps are cut short.
//! After every step, and after every single edit of a sweep, the row must read as if nothing had been collected.

use crate::api::CellCursor;
use crate::gc::policy::{GcContext, GcDecision, GcPolicy, Pass};
use crate::gc::sweep::{Edit, sweep};
use crate::key;
use crate::memory::{Map, MapIterator};
use crate::range_entry::{RangeEntries, RangeTombstone};
use crate::read::scanner::Scanner;
use proptest::prelude::*;
use std::sync::Arc;
use tidemark_base::{
    CommitTs, FamilyId, FamilySettings, Hlc, ReadSpec, RegionId, RowRange, Scope, TableSchema, TimestampRange,
    TombstoneRef, VersionLimit,
};

#[derive(Clone, Copy, Debug)]
enum Entry {
    Put(i64),
    /// The flag selects a range tombstone instead of a column tombstone.
    Delete(i64, i64, bool),
    Limit(Option<u32>),
}

#[derive(Clone, Copy, Debug)]
enum Step {
    /// Writes an entry this far above the horizon.
    Write(Entry, u64),
    AdvanceHorizon(u64),
    /// The bits select which of the entries that were ever written the compaction sees.
    Compact(u64),
    /// Stops after this many edits.
    Sweep(usize),
}

#[derive(Default)]
struct Store {
    entries: Map,
    ranges: Arc<RangeEntries>,
}

fn family() -> FamilyId {
    FamilyId::derive("f", 0)
}

fn schema() -> TableSchema {
    TableSchema {
        families: vec![FamilySettings::new("f", 0)],
        ..TableSchema::new(RegionId(1))
    }
}

fn at(hlc: u64) -> CommitTs {
    CommitTs {
        hlc: Hlc(hlc),
        ..CommitTs::MIN
    }
}

impl Store {
    fn write(&mut self, entry: Entry, commit_ts: CommitTs) {
        let (entries, ranges) = (Arc::make_mut(&mut self.entries), Arc::make_mut(&mut self.ranges));
        match entry {
            Entry::Put(timestamp) => {
                let key = key::cell_key(b"r", family(), b"q", timestamp, commit_ts, b"");
                entries.insert(key.into(), vec![key::VALUE_LIVE].into());
            }
            Entry::Delete(a, b, is_range) => {
                let scope = Scope::Column {
                    family: family(),
                    qualifier: b"q",
                };
                let timestamps = TimestampRange {
                    from: a.min(b),
                    to: a.max(b),
                };
                let tombstone = TombstoneRef {
                    row: b"r",
                    scope,
                    timestamps,
                    commit_ts,
                };
                if is_range {
                    ranges.tombstones.insert(RangeTombstone::new(tombstone));
                } else {
                    entries.insert(
                        key::tombstone_key(tombstone).unwrap().into(),
                        vec![key::VALUE_TOMBSTONE].into(),
                    );
                }
            }
            Entry::Limit(max_versions) => {
                ranges.insert_limit(VersionLimit {
                    rows: RowRange::all(),
                    family: family(),
                    max_versions,
                    commit_ts,
                });
            }
        }
    }

    fn visible(&self) -> Vec<(i64, u64)> {
        let iter = MapIterator::new(&self.entries);
        let mut scanner = Scanner::new(iter, &ReadSpec::default(), Some(&schema()), self.ranges.clone(), 0).unwrap();
        let mut cells = Vec::new();
        while scanner.advance().unwrap() {
            cells.push((scanner.cell().timestamp, scanner.cell().commit_ts.hlc.0));
        }
        cells
    }
}

#[derive(Default)]
struct Model {
    store: Store,
    /// Never collected.
    history: Store,
    horizon: u64,
    newest_tombstone: CommitTs,
}

impl Model {
    fn policy(&self, pass: Pass) -> GcPolicy {
        GcPolicy::new(GcContext {
            schema: Some(Arc::new(schema())),
            now_micros: 0,
            ranges: self.store.ranges.clone(),
            purge_horizon: at(self.horizon),
            pass,
        })
    }

    fn check(&self) {
        assert_eq!(self.store.visible(), self.history.visible());
    }

    fn run(&mut self, step: Step) {
        match step {
            Step::Write(entry, above) => {
                let commit_ts = at(self.horizon + above);
                if matches!(entry, Entry::Delete(..)) {
                    self.newest_tombstone = self.newest_tombstone.max(commit_ts);
                }
                self.store.write(entry, commit_ts);
                self.history.write(entry, commit_ts);
            }
            Step::AdvanceHorizon(by) => self.horizon += by,
            Step::Compact(seen) => self.compact(seen),
            Step::Sweep(edits_max) => self.sweep(edits_max),
        }
        self.check();
    }

    fn compact(&mut self, seen: u64) {
        let mut policy = self.policy(Pass::Compaction {
            newest_tombstone: self.newest_tombstone,
        });
        for (index, key) in self.history.entries.keys().enumerate() {
            if seen >> (index % 64) & 1 == 1 && policy.decide(key) == GcDecision::Drop {
                Arc::make_mut(&mut self.store.entries).remove(key);
                self.check();
            }
        }
    }

    fn sweep(&mut self, edits_max: usize) {
        let (mut policy, mut deleted) = (self.policy(Pass::Sweep), Vec::new());
        sweep(MapIterator::new(&self.store.entries), &[], &mut policy, |edit, _, _| {
            if let Edit::Delete(key) = edit {
                deleted.push(key);
            }
            Ok(())
        })
        .unwrap();
        for key in deleted.iter().take(edits_max) {
            Arc::make_mut(&mut self.store.entries).remove(&key[..]);
            self.check();
        }
        if deleted.len() < edits_max {
            Arc::make_mut(&mut self.store.ranges).remove_all(&policy.obsolete_ranges());
        }
    }
}

fn any_step() -> impl Strategy<Value = Step> {
    let entry = prop_oneof![
        6 => (0i64..5).prop_map(Entry::Put),
        2 => (0i64..5, 0i64..5, any::<bool>()).prop_map(|(a, b, is_range)| Entry::Delete(a, b, is_range)),
        1 => proptest::option::weighted(0.8, 1u32..4).prop_map(Entry::Limit),
    ];
    prop_oneof![
        8 => (entry, 1u64..6).prop_map(|(entry, above)| Step::Write(entry, above)),
        2 => (1u64..6).prop_map(Step::AdvanceHorizon),
        2 => any::<(u64, u64)>().prop_map(|(a, b)| Step::Compact(a | b)),
        1 => (0usize..12).prop_map(Step::Sweep),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 3_000, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn partial_compactions_and_interrupted_sweeps_change_no_read(
        limit in proptest::option::weighted(0.8, 1u32..4),
        steps in proptest::collection::vec(any_step(), 1..50),
    ) {
        let mut model = Model::default();
        model.run(Step::Write(Entry::Limit(limit), 1));
        steps.into_iter().for_each(|step| model.run(step));
        model.run(Step::AdvanceHorizon(9));
        model.run(Step::Sweep(usize::MAX));
        prop_assert_eq!(model.store.entries.len(), model.store.visible().len(), "only visible cells remain");
        prop_assert_eq!(model.store.ranges.commit_timestamps().count(), 1, "only the last limit entry remains");
    }
}

/// RocksDB deletes by writing a marker to a newer file, so a compaction of older files still sees the cell.
#[test]
fn a_compaction_does_not_count_a_cell_that_a_sweep_has_deleted() {
    let mut model = Model::default();
    let entries = [
        Entry::Limit(Some(1)),
        Entry::Put(10),
        Entry::Delete(10, 10, false),
        Entry::Put(5),
    ];
    (1..)
        .zip(entries)
        .for_each(|(above, entry)| model.run(Step::Write(entry, above)));
    // The compaction sees both cells, but not the tombstone.
    for step in [Step::AdvanceHorizon(9), Step::Sweep(usize::MAX), Step::Compact(0b110)] {
        model.run(step);
    }
    assert_eq!(model.store.visible(), [(5, 4)]);
}
