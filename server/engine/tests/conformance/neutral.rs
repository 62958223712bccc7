//! O1, O2, O15 and INV-10: every engine matches the oracle, which never drops anything, under any write order and any
//! schedule of flushes, spills, seals, compactions, expiry, GCs, crashes and schema changes.

use crate::world::{
    self, LATEST_NOW, NOW, World, any_entry, any_entry_of_one_column, commit_ts, read_engine, write_engine,
};
use proptest::prelude::*;
use tidemark_base::row_entry::RowEntry;
use tidemark_base::schema::Compression;
use tidemark_base::{CellRef, CommitTs, ReadSpec, RowRange, TableSchema};
use tidemark_engine::{Engine, GcSafePoint, RowRequest};
use tidemark_oracle::{Oracle, VisibleCell};

#[derive(Clone, Debug)]
enum Step {
    Write(Vec<RowEntry>),
    Flush,
    /// True: after an explicit flush. False: with RocksDB's implicit flush.
    Compact(bool),
    Horizon(u64),
    Collect(u64),
    CollectAsLarge(u64),
    /// True: the whole head. False: one more record of an unfinished seal.
    Seal(bool),
    Spill,
    /// Updates the summary of the head, with the current writes at this timestamp.
    Summarize(i64),
    Expire,
    /// Flushes, runs the steps and loses whatever they have not flushed.
    Crash(Vec<Step>),
    Ttl(usize, Option<i64>),
    AddFamily,
    DropFamily(usize),
    Compression(usize, Compression),
}

/// Half of the schedules write to a single column.
fn any_steps(max: usize) -> impl Strategy<Value = Vec<Step>> {
    prop_oneof![
        proptest::collection::vec(any_step(any_entry().boxed(), 0..3), 1..max),
        proptest::collection::vec(any_step(any_entry_of_one_column().boxed(), 0..1), 1..max),
    ]
}

fn any_step(entry: BoxedStrategy<RowEntry>, families: std::ops::Range<usize>) -> impl Strategy<Value = Step> {
    let ttl = prop_oneof![Just(None), (0i64..5).prop_map(Some)];
    let compression = prop_oneof![Just(Compression::None), Just(Compression::Lz4), Just(Compression::Zstd)];
    let entry = entry.prop_map(span_partitions);
    let background = || prop_oneof![1 => Just(Step::Seal(true)), 2 => Just(Step::Seal(false)), 1 => Just(Step::Spill), 1 => Just(Step::Expire)];
    prop_oneof![
        8 => background(),
        8 => prop_oneof![8 => NOW - 6..NOW + 2, 1 => Just(NOW - 100)].prop_map(Step::Summarize),
        3 => (0u64..40).prop_map(Step::CollectAsLarge),
        10 => proptest::collection::vec(entry, 1..8).prop_map(Step::Write),
        2 => Just(Step::Flush),
        4 => any::<bool>().prop_map(Step::Compact),
        1 => (0u64..40).prop_map(Step::Horizon),
        2 => (0u64..40).prop_map(Step::Collect),
        2 => proptest::collection::vec(background(), 0..3).prop_map(Step::Crash),
        3 => world::any_limit(families.clone()).prop_map(|limit| Step::Write(vec![limit])),
        3 => (families.clone(), ttl).prop_map(|(f, ttl)| Step::Ttl(f, ttl)),
        1 => Just(Step::AddFamily),
        1 => families.clone().prop_map(Step::DropFamily),
        1 => (families, compression).prop_map(|(f, kind)| Step::Compression(f, kind)),
    ]
}

/// Moves the oldest generated timestamp to an earlier partition, which expires entirely under any TTL.
fn span_partitions(mut entry: RowEntry) -> RowEntry {
    let moved = match &mut entry {
        RowEntry::Cell { timestamp, .. } => vec![timestamp],
        RowEntry::Tombstone { timestamps, .. } => vec![&mut timestamps.from, &mut timestamps.to],
        RowEntry::Limit(_) => Vec::new(),
    };
    for timestamp in moved.into_iter().filter(|timestamp| **timestamp == NOW - 5) {
        *timestamp = NOW - 100;
    }
    entry
}

/// The engine under test, its schema and the oracle.
struct Run {
    world: World,
    schema: TableSchema,
    oracle: Oracle,
    /// No entry at or below this arrives any more.
    purge_horizon: CommitTs,
    greatest: CommitTs,
}

impl Run {
    fn new(mut world: World) -> Run {
        let schema = world::schema();
        world.set_schema(schema.clone());
        Run {
            world,
            schema,
            oracle: Oracle::new(),
            purge_horizon: CommitTs::MIN,
            greatest: CommitTs::MIN,
        }
    }

    fn step(&mut self, step: &Step) {
        match step {
            Step::Write(entries) => {
                let arriving = |entry: &&RowEntry| world::commit_ts_of(entry) > self.purge_horizon;
                let entries: Vec<RowEntry> = entries.iter().filter(arriving).cloned().collect();
                write_engine(self.world.engine(), &entries).unwrap();
                for entry in entries {
                    self.greatest = self.greatest.max(world::commit_ts_of(&entry));
                    self.oracle.add(entry);
                }
            }
            Step::Flush => self.world.engine().flush().unwrap(),
            Step::Compact(flushed) => {
                if *flushed {
                    self.world.engine().flush().unwrap();
                }
                self.world.compact_unsealed();
            }
            Step::Horizon(n) => {
                self.purge_horizon = self.purge_horizon.max(commit_ts(*n));
                self.world.engine().set_purge_horizon(self.purge_horizon);
            }
            Step::Collect(n) | Step::CollectAsLarge(n) => {
                self.step(&Step::Horizon(*n));
                let safe_point = GcSafePoint {
                    purge_horizon: self.purge_horizon,
                    now_micros: LATEST_NOW,
                };
                match step {
                    Step::Collect(_) => _ = self.world.engine().collect_garbage(safe_point).unwrap(),
                    _ => self.world.collect_as_large(safe_point),
                }
            }
            Step::Seal(true) => self.world.seal(),
            Step::Seal(false) => _ = self.world.rocks_engine().map(|engine| engine.seal_partly().unwrap()),
            Step::Spill => _ = self.world.rocks_engine().map(|engine| engine.spill_all().unwrap()),
            Step::Summarize(timestamp) => {
                if let Some(engine) = self.world.rocks_engine() {
                    engine.summarize_head_at(*timestamp).unwrap();
                }
            }
            Step::Expire => _ = self.world.engine().drop_expired(LATEST_NOW).unwrap(),
            Step::Crash(steps) => {
                self.world.engine().flush().unwrap();
                steps.iter().for_each(|step| self.step(step));
                self.world.crash();
                self.world.engine().set_purge_horizon(self.purge_horizon);
            }
            Step::Compression(f, kind) => {
                if let Some(family) = self.schema.families.get_mut(*f) {
                    family.compression = *kind;
                    self.world.set_schema(self.schema.clone());
                }
            }
            Step::Ttl(f, ttl) => {
                if let Some(family) = self.schema.families.get_mut(*f) {
                    let tombstone = world::set_ttl(family, *ttl, self.greatest.max(self.purge_horizon));
                    self.step(&Step::Write(Vec::from_iter(tombstone)));
                    self.world.set_schema(self.schema.clone());
                }
            }
            Step::AddFamily => {
                // Family IDs are never reused (INV-30).
                if self.schema.is_unknown(world::family(2)) {
                    self.schema.families.push(world::new_family(2));
                    self.world.set_schema(self.schema.clone());
                }
            }
            Step::DropFamily(f) => {
                let id = world::family(*f);
                if self.schema.family(id).is_some() {
                    self.schema.families.retain(|family| family.id != id);
                    self.schema.dropped.push(id);
                    self.schema.dropped.sort_unstable();
                    self.world.set_schema(self.schema.clone());
                }
            }
        }
    }

    fn check(&self, after: &Step) -> Result<(), TestCaseError> {
        let shown = read_engine(self.world.engine(), &ReadSpec::default(), NOW).unwrap();
        prop_assert_eq!(&shown, &self.oracle.visible(&self.schema, NOW), "after {:?}", after);
        if matches!(self.world, World::Rocks { series: true, .. }) {
            crate::blocks::check(&self.world, CommitTs::MAX, &shown);
        }
        self.check_latest(&shown, after)?;
        self.check_row_cache(&shown, after)
    }

    /// INV-160: a scan of latest values has the newest visible cell of each column, also up to an earlier time.
    fn check_latest(&self, shown: &[VisibleCell], after: &Step) -> Result<(), TestCaseError> {
        for through in [i64::MAX, NOW - 2, NOW - 4] {
            let mut newest = Vec::from_iter(shown.iter().filter(|cell| cell.timestamp <= through).cloned());
            newest.dedup_by(|older, newer| {
                (&older.row, older.family, &older.qualifier) == (&newer.row, newer.family, &newer.qualifier)
            });
            let mut spec = ReadSpec::default();
            spec.filter.latest = Some(1);
            spec.filter.timestamps.to = through;
            let found = read_engine(self.world.engine(), &spec, NOW).unwrap();
            prop_assert_eq!(found, newest, "latest values through {} after {:?}", through, after);
        }
        Ok(())
    }

    /// INV-12: rows cached in an earlier step match a read now. Then reads each row, which may cache it.
    fn check_row_cache(&self, shown: &[VisibleCell], after: &Step) -> Result<(), TestCaseError> {
        let engine = self.world.engine();
        for row in ["", "a", "a\0", "b"] {
            let mut newest: Vec<VisibleCell> = shown.iter().filter(|cell| cell.row == row).cloned().collect();
            newest.dedup_by(|older, newer| (older.family, &older.qualifier) == (newer.family, &newer.qualifier));
            let mut seen = Vec::new();
            let request = RowRequest {
                row: row.as_bytes(),
                families: None,
                now_micros: NOW,
            };
            let cached = engine.read_cached_row(&request, &mut |cell, _| {
                seen.push(world::visible(cell));
                true
            });
            prop_assert!(
                !cached || seen == newest,
                "cached cells of {:?} after {:?}: {:?}",
                row,
                after,
                seen
            );
            seen.clear();
            let read = engine.read_latest_row(&request, false, &mut |cell, _| {
                seen.push(world::visible(cell));
                true
            });
            prop_assert_eq!((read, &seen), (Ok(()), &newest));
            // A single family can be cached on its own.
            let family = world::family(row.len() % 2);
            newest.retain(|cell| cell.family == family);
            let part = RowRequest {
                families: Some(std::slice::from_ref(&family)),
                ..request
            };
            seen.clear();
            let mut each = |cell: &CellRef<'_>, _| {
                seen.push(world::visible(cell));
                true
            };
            if !engine.read_cached_row(&part, &mut each) {
                engine.read_latest_row(&part, false, &mut each).unwrap();
            }
            prop_assert_eq!(seen, newest);
        }
        Ok(())
    }

    fn run(&mut self, steps: &[Step]) -> Result<(), TestCaseError> {
        for step in steps {
            self.step(step);
            self.check(step)?;
        }
        let engine = self.world.engine();
        let digest = world::digest(engine);
        prop_assert_eq!(digest, self.oracle.digest(&RowRange::all(), &self.schema, NOW));
        Ok(())
    }
}

/// A copy made from `entries` is equivalent to the engine, even after garbage collection.
fn check_copy_is_equivalent(engine: &dyn Engine, schema: &TableSchema) -> Result<(), TestCaseError> {
    let mut copy = Oracle::new();
    engine.entries().unwrap().into_iter().for_each(|entry| copy.add(entry));
    let shown = read_engine(engine, &ReadSpec::default(), NOW).unwrap();
    prop_assert_eq!(shown, copy.visible(schema, NOW));
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 40, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn schedules_are_neutral_on_disk(steps in any_steps(32)) {
        let mut run = Run::new(World::rocks());
        run.run(&steps)?;
        check_copy_is_equivalent(run.world.engine(), &run.schema)?;
    }

    #[test]
    fn schedules_are_neutral_in_series(steps in any_steps(48)) {
        let mut run = Run::new(World::series());
        run.run(&steps)?;
        check_copy_is_equivalent(run.world.engine(), &run.schema)?;
    }

    /// O1: the entries form a set, so order and duplicates are irrelevant.
    #[test]
    fn order_and_duplicates_do_not_matter(
        entries in proptest::collection::vec(any_entry(), 1..40),
        order in proptest::collection::vec(any::<prop::sample::Index>(), 0..40),
    ) {
        let mut shuffled = entries.clone();
        for (at, index) in order.iter().enumerate().take(entries.len()) {
            shuffled.swap(at, index.index(entries.len()));
        }
        shuffled.extend(entries.iter().take(5).cloned());
        let mut oracle = Oracle::new();
        entries.iter().for_each(|entry| oracle.add(entry.clone()));
        for world in World::all() {
            for chunk in shuffled.chunks(3) {
                write_engine(world.engine(), chunk).unwrap();
            }
            let shown = read_engine(world.engine(), &ReadSpec::default(), NOW).unwrap();
            prop_assert_eq!(shown, oracle.visible(&world::schema(), NOW));
            let mut stored = world.engine().entries().unwrap();
            stored.sort();
            prop_assert_eq!(stored, oracle.row_entries());
        }
    }
}

/// Too slow for `./x test` without `--all`.
mod extended {
    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig { cases: 3_000, failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn schedules_are_neutral_in_memory(steps in any_steps(40)) {
            let mut run = Run::new(World::memory());
            run.run(&steps)?;
            check_copy_is_equivalent(run.world.engine(), &run.schema)?;
        }
    }
}
