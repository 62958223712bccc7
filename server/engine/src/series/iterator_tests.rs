//! Differential tests: series records must yield the same entries, seeks and reads as the equivalent cell records.

use super::*;
use crate::api::CellCursor;
use crate::gc::policy::{GcContext, GcPolicy, Pass};
use crate::gc::sweep::Edit;
use crate::key::EntryKind;
use crate::range_entry::RangeEntries;
use crate::read::scanner::Scanner;
use crate::series::builder::RecordBuilder;
use crate::series::cursor::{MapRowFamilies, Tier};
use crate::series::gc::{Edits, Rewrite};
use crate::series::merging_iterator::MergingIterator;
use crate::series::record_key::{push_record_key, row_family_len, time_block};
use crate::series::{Merger, PointBuilder};
use proptest::prelude::*;
use proptest::sample::Index;
use std::collections::BTreeMap;
use std::sync::Arc;
use tidemark_base::read::{QualifierFilter, ReadFilter, ReadSpec};
use tidemark_base::{
    CellRef, CommitTs, FamilyId, FamilySettings, Hlc, RegionId, RowRange, Scope, TableSchema, TimestampRange,
    TombstoneRef,
};

type Map = BTreeMap<Vec<u8>, Vec<u8>>;

const LENGTH: i64 = 10;

/// An iterator over a copy of a map.
struct MapIterator {
    entries: Vec<(Vec<u8>, Vec<u8>)>,
    at: Option<usize>,
}

impl MapIterator {
    fn new(map: &Map) -> MapIterator {
        MapIterator {
            entries: map.clone().into_iter().collect(),
            at: None,
        }
    }
}

impl EntryIterator for MapIterator {
    fn seek(&mut self, key: &[u8]) {
        self.at = Some(self.entries.partition_point(|(k, _)| k[..] < *key));
    }

    fn seek_before(&mut self, key: &[u8]) {
        self.at = self.entries.partition_point(|(k, _)| k[..] < *key).checked_sub(1);
    }

    fn seek_last(&mut self) {
        self.at = self.entries.len().checked_sub(1);
    }

    fn next(&mut self) {
        self.at = self.at.map(|at| at + 1);
    }

    fn entry(&self) -> Option<(&[u8], &[u8])> {
        self.entries.get(self.at?).map(|(k, v)| (&k[..], &v[..]))
    }

    fn status(&self) -> Result<(), EngineError> {
        Ok(())
    }

    fn corruption(&self, message: String) -> EngineError {
        EngineError::Corruption(message)
    }
}

/// One row mutation at one timestamp, and how its record is stored.
#[derive(Clone, Debug)]
struct Write {
    row: Vec<u8>,
    family: u8,
    timestamp: i64,
    commit_ts: CommitTs,
    cells: BTreeMap<Vec<u8>, Vec<u8>>,
    /// 0: as a point; 1: as a block; 2: as a part of its own, under a numbered key. An existing record is merged with
    /// it.
    form: u8,
}

fn family(n: u8) -> FamilyId {
    FamilySettings::new(["a", "b", "c"][usize::from(n)], 0).id
}

/// The `n`th of five commit timestamps. Later epochs have earlier hlcs.
fn nth_commit_ts(n: u64) -> CommitTs {
    CommitTs {
        epoch: (n / 2) as u32 * 0x1_0001,
        hlc: Hlc(n % 2 + 4 - n / 2 * 2),
        ..CommitTs::MIN
    }
}

fn any_write() -> impl Strategy<Value = Write> {
    let bytes = |n| proptest::collection::vec(0u8..3, 0..n);
    let cells = proptest::collection::btree_map(bytes(3), bytes(10), 1..4);
    let commit_ts = (0u64..5, 1u16..3).prop_map(|(n, region)| CommitTs {
        region: RegionId(region),
        ..nth_commit_ts(n)
    });
    (
        proptest::collection::vec(0u8..3, 1..3),
        0u8..3,
        0i64..40,
        commit_ts,
        cells,
        0u8..3,
    )
        .prop_map(|(row, family, timestamp, commit_ts, cells, form)| Write {
            row,
            family,
            timestamp,
            commit_ts,
            cells,
            form,
        })
}

/// Stores the same writes as cell records and as series records.
fn both(writes: &[Write]) -> (Map, Map) {
    let (mut cells, mut records) = (Map::new(), Map::new());
    let mut merger = Merger::new();
    for (number, write) in writes.iter().enumerate() {
        let family = family(write.family);
        let mut point = PointBuilder::new(write.timestamp, write.commit_ts);
        for (qualifier, value) in &write.cells {
            point.push(qualifier, value);
            let key = key::cell_key(&write.row, family, qualifier, write.timestamp, write.commit_ts, value);
            cells.insert(key, [&[VALUE_LIVE], &value[..]].concat());
        }
        let point = point.finish();
        let mut key = Vec::new();
        push_record_key(&mut key, &write.row, family, time_block(write.timestamp, LENGTH));
        if write.form == 2 {
            key.extend_from_slice(&(number as u32).to_be_bytes());
        }
        let there = records.get(&key).cloned();
        let value = match there {
            Some(there) => merger.merge([&point[..], &there[..]]).unwrap(),
            None if write.form == 1 => merger.merge([&point[..]]).unwrap(),
            None => point,
        };
        records.insert(key, value);
    }
    (cells, records)
}

/// Spreads records over the head and the sealed blocks. Some are in both, as during a seal.
fn row_families(records: &Map) -> MapRowFamilies {
    let mut row_families = MapRowFamilies::default();
    for (key, value) in records {
        let key = &key[..row_family_len(key).unwrap() + 1 + size_of::<i64>()];
        let tiers = [Tier::Head, Tier::Sealed];
        for tier in [&tiers[..1], &tiers[1..], &tiers[..]][usize::from(digest(value)) % 3] {
            row_families.insert(*tier, key, value.clone());
        }
    }
    row_families
}

/// Limits that buffer everything, only encoded records, very little, or nothing.
fn any_limits() -> impl Strategy<Value = BufferLimits> {
    let limits = |bytes_max, cells_max| BufferLimits {
        bytes_max,
        cells_max,
        ..BufferLimits::DEFAULT
    };
    prop_oneof![
        Just(BufferLimits::DEFAULT),
        Just(limits(1 << 20, 0)),
        Just(limits(100, 3)),
        Just(limits(0, 0))
    ]
}

fn walk(iter: &mut impl EntryIterator) -> Vec<(Vec<u8>, Vec<u8>)> {
    let mut out = Vec::new();
    while let Some((key, value)) = iter.entry() {
        out.push((key.to_vec(), value.to_vec()));
        iter.next();
    }
    iter.status().unwrap();
    out
}

fn current(iter: &impl EntryIterator) -> Option<(Vec<u8>, Vec<u8>)> {
    iter.entry().map(|(k, v)| (k.to_vec(), v.to_vec()))
}

#[derive(Clone, Debug)]
enum Step {
    Next,
    /// Seek to an entry's key truncated by this many bytes.
    Seek(Index, u8),
    /// Seek past an entry's row or column.
    SeekPast(Index, bool),
    SeekBefore(Index),
    SeekLast,
    /// Skip part of the current run, if any.
    SkipRun(Index),
    /// Skip the column of the current run, if any.
    SkipColumn,
}

fn any_step() -> impl Strategy<Value = Step> {
    prop_oneof![
        3 => Just(Step::Next),
        3 => (any::<Index>(), 0u8..40).prop_map(|(at, cut)| Step::Seek(at, cut)),
        2 => (any::<Index>(), any::<bool>()).prop_map(|(at, row)| Step::SeekPast(at, row)),
        1 => any::<Index>().prop_map(Step::SeekBefore),
        1 => Just(Step::SeekLast),
        2 => any::<Index>().prop_map(Step::SkipRun),
        1 => Just(Step::SkipColumn),
    ]
}

/// The cells of the current run.
fn run(iter: &mut impl EntryIterator) -> Vec<(i64, CommitTs, Vec<u8>)> {
    let cell = |n| {
        let mut value = Vec::new();
        let (timestamp, commit_ts) = iter.run_cell(n, &mut value)?;
        Some((timestamp, commit_ts, value))
    };
    let cells: Vec<_> = (0..).map_while(cell).collect();
    let n = iter.run();
    assert!(n == 0 || n == cells.len(), "run length {n}, but {} cells", cells.len());
    if n == 0 { Vec::new() } else { cells }
}

/// Checks that a run of `series` matches the entries of `plain`, and advances both by the same amount.
fn apply_to_run(step: &Step, plain: &mut MapIterator, series: &mut impl EntryIterator) {
    let shown = run(series);
    let Some((key, _)) = current(plain).filter(|_| !shown.is_empty()) else {
        return;
    };
    let column = key::column_of(&key).to_vec();
    let mut from = MapIterator {
        entries: plain.entries.clone(),
        at: plain.at,
    };
    let entries = std::iter::from_fn(|| {
        let entry = current(&from);
        from.next();
        entry
    });
    let of_column: Vec<_> = entries.take_while(|(key, _)| key.starts_with(&column)).collect();
    for (at, (timestamp, commit_ts, value)) in shown.iter().enumerate() {
        let (key, stored) = &of_column[at];
        let tail = key::parse_tail(&key[key::escaped_len(key).unwrap()..]).unwrap().kind;
        assert!(matches!(tail, EntryKind::Cell { timestamp: v, commit_ts: s } if v == *timestamp && s == *commit_ts));
        assert_eq!(stored[..], [&[VALUE_LIVE], &value[..]].concat());
    }
    let passed = match step {
        Step::SkipRun(n) => {
            let n = n.index(shown.len() + 1);
            series.skip_run(n);
            n
        }
        _ => {
            series.skip_column();
            of_column.len()
        }
    };
    (0..passed).for_each(|_| plain.next());
}

fn apply(step: &Step, keys: &[Vec<u8>], iter: &mut impl EntryIterator) {
    let row = |key: &Vec<u8>| key[..key::escaped_len(key).unwrap()].to_vec();
    match step {
        Step::Next => iter.next(),
        Step::Seek(at, cut) => {
            let key = &keys[at.index(keys.len())];
            iter.seek(&key[..key.len().saturating_sub(usize::from(*cut))]);
        }
        Step::SeekPast(at, of_row) => {
            let key = &keys[at.index(keys.len())];
            let row = row(key);
            let column = row.len() + key::parse_tail(&key[row.len()..]).unwrap().qualifier_end;
            let mut target = Vec::new();
            key::after_prefix(if *of_row { &row } else { &key[..column] }, &mut target);
            iter.seek(&target);
        }
        Step::SeekBefore(at) => iter.seek_before(&row(&keys[at.index(keys.len())])),
        Step::SeekLast => iter.seek_last(),
        Step::SkipRun(_) | Step::SkipColumn => {}
    }
    // A move backwards determines only the row.
    if let (Step::SeekBefore(_) | Step::SeekLast, Some((key, _))) = (step, current(&*iter)) {
        iter.seek(&row(&key));
    }
}

fn any_spec() -> impl Strategy<Value = ReadSpec> {
    let filter = (
        proptest::option::of(1u32..4),
        (0i64..40, 0i64..40),
        proptest::option::of(proptest::collection::vec(0u8..3, 0..3)),
        proptest::option::of(1u32..3),
    );
    let rows = proptest::collection::btree_set(proptest::collection::vec(0u8..3, 1..3), 0..5);
    let ranges = rows.prop_map(|rows| rows.iter().map(|row| RowRange::row(&row[..])).collect::<Vec<_>>());
    let families = proptest::option::of(proptest::collection::vec((0u8..3).prop_map(family), 1..3));
    let rest = (prop_oneof![Just(Vec::new()), ranges], families, any::<bool>());
    (filter, rest).prop_map(
        |((latest, (a, b), qualifier, cells_per_row), (ranges, families, reverse))| ReadSpec {
            ranges,
            filter: ReadFilter {
                families,
                latest,
                timestamps: TimestampRange {
                    from: a.min(b),
                    to: a.max(b),
                },
                qualifier: qualifier.map_or(QualifierFilter::Any, |q| QualifierFilter::Exact(vec![q.into()])),
                cells_per_row,
                ..ReadFilter::default()
            },
            reverse,
            ..ReadSpec::default()
        },
    )
}

type Seen = (Vec<u8>, FamilyId, Vec<u8>, i64, CommitTs, Vec<u8>);

fn read(iter: impl EntryIterator, spec: &ReadSpec, schema: &TableSchema) -> Result<Vec<Seen>, EngineError> {
    let mut scanner = Scanner::new(iter, spec, Some(schema), ranges(), 30)?;
    let mut out = Vec::new();
    while scanner.advance()? {
        let c = scanner.cell();
        out.push((
            c.row.to_vec(),
            c.family,
            c.qualifier.to_vec(),
            c.timestamp,
            c.commit_ts,
            c.value.to_vec(),
        ));
    }
    Ok(out)
}

/// A version limit for family `b`.
fn ranges() -> Arc<RangeEntries> {
    let mut ranges = RangeEntries::default();
    ranges.insert_limit(tidemark_base::VersionLimit {
        rows: RowRange::all(),
        family: FamilyId::derive("b", 0),
        max_versions: Some(2),
        commit_ts: CommitTs::MIN,
    });
    Arc::new(ranges)
}

/// Three families, the last with a TTL.
fn schema() -> TableSchema {
    let mut schema = TableSchema::new(RegionId(1));
    schema.families = vec![
        FamilySettings::new("a", 0),
        FamilySettings::new("b", 0),
        FamilySettings::new("c", 0),
    ];
    schema.families[2].ttl_micros = Some(15);
    schema
}

proptest! {
    #[test]
    fn entries_and_seeks_match_cell_records(
        writes in proptest::collection::vec(any_write(), 1..25),
        steps in proptest::collection::vec(any_step(), 1..30),
        limits in any_limits(),
    ) {
        let (cells, records) = both(&writes);
        let mut plain = MapIterator::new(&cells);
        let mut series = SeriesIterator::new(row_families(&records), limits);
        plain.seek(&[]);
        series.seek(&[]);
        prop_assert_eq!(walk(&mut series), walk(&mut plain));
        let keys: Vec<Vec<u8>> = cells.keys().cloned().collect();
        for step in &steps {
            match step {
                Step::SkipRun(_) | Step::SkipColumn => apply_to_run(step, &mut plain, &mut series),
                _ => {
                    apply(step, &keys, &mut plain);
                    apply(step, &keys, &mut series);
                }
            }
            prop_assert_eq!(current(&series), current(&plain), "{:?}", step);
        }
    }

    /// Reads return the same cells when some families are stored as series, including with tombstones.
    #[test]
    fn reads_match_cell_records(
        writes in proptest::collection::vec(any_write(), 1..25),
        deletes in proptest::collection::vec((any_write(), 0u8..3, 0i64..40), 0..4),
        split in 0u8..4,
        spec in any_spec(),
        limits in any_limits(),
    ) {
        let (all, _) = both(&writes);
        let of = |series: bool| -> Vec<Write> {
            writes.iter().filter(|w| (w.family < split) == series).cloned().collect()
        };
        let (mut cells, records) = (both(&of(false)).0, both(&of(true)).1);
        let mut all = all;
        for (like, scope, to) in &deletes {
            let qualifier = like.cells.keys().next().unwrap();
            let tombstone = key::tombstone_key(TombstoneRef {
                row: &like.row,
                scope: match scope {
                    0 => Scope::Column { family: family(like.family), qualifier },
                    1 => Scope::Family { family: family(like.family) },
                    _ => Scope::Row,
                },
                timestamps: TimestampRange { from: 0, to: *to },
                commit_ts: like.commit_ts,
            }).unwrap();
            all.insert(tombstone.clone(), vec![key::VALUE_TOMBSTONE]);
            cells.insert(tombstone, vec![key::VALUE_TOMBSTONE]);
        }
        // Family `b` has a version limit, so its newer cells count too.
        let wanted = spec.filter.timestamps;
        let windows = (0..3).map(|n| TimeWindow {
            family: family(n),
            timestamps: TimestampRange { to: if n == 1 { i64::MAX } else { wanted.to }, ..wanted },
            length: LENGTH,
        });
        let series = SeriesIterator::within(row_families(&records), limits, windows.collect());
        let merged = MergingIterator::new(MapIterator::new(&cells), series);
        let schema = schema();
        prop_assert_eq!(read(merged, &spec, &schema).ok(), read(MapIterator::new(&all), &spec, &schema).ok());
    }
}

/// Applies a GC edit to a map of cell records.
fn apply_edit(cells: &mut Map, edit: Edit) {
    match edit {
        Edit::Delete(key) => cells.remove(&key),
        Edit::Move(key, value) => cells.insert(key, value),
    };
}

fn apply_rewrite(records: &mut Map, key: &[u8], rewrite: Rewrite) {
    match rewrite {
        Rewrite::Unchanged => {}
        Rewrite::Replace(block) => {
            records.insert(key.to_vec(), block);
        }
        Rewrite::Delete => {
            records.remove(key);
        }
    }
}

fn context(schema: &TableSchema, now_micros: i64, purge_horizon: CommitTs) -> GcContext {
    GcContext {
        schema: Some(Arc::new(schema.clone())),
        now_micros,
        ranges: ranges(),
        purge_horizon,
        pass: Pass::Sweep,
    }
}

/// Sweeps series records like the engine: runs the policy, then rewrites each affected record.
fn sweep_series(tombstones: &mut Map, records: &mut Map, limits: BufferLimits, context: GcContext) {
    let iter = MergingIterator::new(
        MapIterator::new(tombstones),
        SeriesIterator::new(row_families(records), limits),
    );
    let mut policy = GcPolicy::new(context);
    let (mut edits, mut others) = (Edits::default(), Vec::new());
    crate::gc::sweep::sweep(iter, &[], &mut policy, |edit, _, _| {
        match edit {
            Edit::Delete(key) if !tombstones.contains_key(&key) => edits.push(key, LENGTH).unwrap(),
            edit => others.push(edit),
        }
        Ok(())
    })
    .unwrap();
    others.into_iter().for_each(|edit| apply_edit(tombstones, edit));
    let mut merger = Merger::new();
    for prefix in edits.prefixes().map(<[u8]>::to_vec).collect::<Vec<_>>() {
        let found: Vec<_> = records
            .range(prefix.clone()..)
            .take_while(|(key, _)| key.starts_with(&prefix))
            .collect();
        let found: Vec<_> = found.into_iter().map(|(k, v)| (k.clone(), v.clone())).collect();
        assert!(!found.is_empty(), "every edited entry has a record with its prefix");
        for (key, value) in found {
            let rewrite = edits.rewrite(&mut merger, &prefix, &key, &value).unwrap();
            apply_rewrite(records, &key, rewrite);
        }
    }
}

proptest! {
    /// Mutations with several timestamps and families, buffered as in the engine's write batch.
    #[test]
    fn records_hold_the_cells_that_were_put(
        puts in proptest::collection::vec((any_write(), proptest::collection::vec(0i64..40, 1..5)), 1..12),
    ) {
        let (mut cells, mut records, mut builder) = (Map::new(), Map::new(), RecordBuilder::default());
        let merge = |records: &mut Map, write: crate::series::journal::Write<'_>| {
            let key = &[write.row, &crate::series::record_key::record_tail(write.family, write.start)].concat()[..];
            let value = &[write.header, write.body].concat()[..];
            let there = records.get(key).cloned();
            let values = there.iter().map(|v| &v[..]).chain([value]);
            let value = crate::series::joined::join(values.clone()).ok().filter(|_| values.count() > 1).unwrap_or_else(|| value.to_vec());
            records.insert(key.to_vec(), value);
        };
        for (write, timestamps) in &puts {
            for (qualifier, value) in &write.cells {
                for timestamp in timestamps {
                    let cell = CellRef {
                        row: &write.row, family: family(write.family), qualifier, timestamp: *timestamp,
                        commit_ts: write.commit_ts, value,
                    };
                    let key = key::cell_key(cell.row, cell.family, qualifier, cell.timestamp, cell.commit_ts, value);
                    cells.insert(key, [&[VALUE_LIVE], &value[..]].concat());
                    if !builder.accepts(&cell) {
                        builder.emit(LENGTH, |write| merge(&mut records, write));
                    }
                    builder.push(&cell);
                }
            }
        }
        builder.emit(LENGTH, |write| merge(&mut records, write));
        let mut series = SeriesIterator::new(row_families(&records), BufferLimits::DEFAULT);
        let mut plain = MapIterator::new(&cells);
        plain.seek(&[]);
        series.seek(&[]);
        prop_assert_eq!(walk(&mut series), walk(&mut plain));
    }

    /// A sweep retains the same entries in series records as in cell records.
    #[test]
    fn a_sweep_drops_the_same_entries_in_both_layouts(
        writes in proptest::collection::vec(any_write(), 1..25),
        deletes in proptest::collection::vec((any_write(), 0i64..40), 0..5),
        horizon in 0u64..5, now in 0i64..60, limits in any_limits(),
    ) {
        let (mut all, mut records) = both(&writes);
        let mut tombstones = Map::new();
        for (like, to) in &deletes {
            let tombstone = key::tombstone_key(TombstoneRef {
                row: &like.row,
                scope: if to % 2 == 0 { Scope::Row } else { Scope::Family { family: family(like.family) } },
                timestamps: TimestampRange { from: 0, to: *to },
                commit_ts: like.commit_ts,
            }).unwrap();
            tombstones.insert(tombstone, vec![key::VALUE_TOMBSTONE]);
        }
        all.extend(tombstones.clone());
        let horizon = nth_commit_ts(horizon);
        // Add the maximum clock offset.
        let context = context(&schema(), now + 10_000_000, horizon);
        sweep_series(&mut tombstones, &mut records, limits, context.clone());
        let mut edits = Vec::new();
        crate::gc::sweep::sweep(MapIterator::new(&all), &[], &mut GcPolicy::new(context), |edit, _, _| {
            edits.push(edit);
            Ok(())
        }).unwrap();
        edits.into_iter().for_each(|edit| apply_edit(&mut all, edit));
        let series = SeriesIterator::new(row_families(&records), limits);
        let mut merged = MergingIterator::new(MapIterator::new(&tombstones), series);
        let mut plain = MapIterator::new(&all);
        merged.seek(&[]);
        plain.seek(&[]);
        prop_assert_eq!(walk(&mut merged), walk(&mut plain));
    }
}

/// Regular points form one run per column and time block, whether packed or not. A cell record or an overwrite
/// in the time block forces entry-by-entry iteration.
#[test]
fn a_column_of_a_time_block_is_a_run() {
    let write = |timestamp, hlc, form| Write {
        row: b"r".to_vec(),
        family: 0,
        timestamp,
        commit_ts: CommitTs { hlc, ..CommitTs::MIN },
        cells: [(b"p".to_vec(), vec![1; 8]), (b"q".to_vec(), vec![2; 9])].into(),
        form,
    };
    let runs = |writes: &[Write], cells: &Map| {
        let records = both(writes).1;
        let series = SeriesIterator::new(row_families(&records), BufferLimits::DEFAULT);
        let mut iter = MergingIterator::new(MapIterator::new(cells), series);
        iter.seek(&[]);
        let mut lengths = Vec::new();
        while iter.entry().is_some() {
            let n = run(&mut iter).len();
            lengths.push(n);
            if n == 0 { iter.next() } else { iter.skip_run(n) }
        }
        lengths
    };
    for form in 0..2 {
        let mut writes: Vec<Write> = (0..15).map(|timestamp| write(timestamp, Hlc(1), form)).collect();
        // The newer time block has five, the older one ten.
        assert_eq!(runs(&writes, &Map::new()), [5, 10, 5, 10]);
        // A cell record in the first column.
        let beside = both(&[write(3, Hlc(2), form)]).0;
        let first: Map = beside.into_iter().take(1).collect();
        assert_eq!(runs(&writes, &first), [[0; 12].as_slice(), &[4, 5, 10]].concat());
        writes.push(write(12, Hlc(2), form));
        let lengths = runs(&writes, &Map::new());
        assert_eq!(lengths, [[0; 6].as_slice(), &[10], &[0; 6], &[10]].concat());
    }
}

#[test]
fn corruption_is_reported() {
    let (_, records) = both(&[Write {
        row: b"r".to_vec(),
        family: 0,
        timestamp: 5,
        commit_ts: CommitTs::MIN,
        cells: [(b"q".to_vec(), b"v".to_vec())].into(),
        form: 1,
    }]);
    let (key, intact) = records.first_key_value().unwrap();
    let mut damaged = intact.clone();
    damaged[1] ^= 1;
    for tier in [Tier::Head, Tier::Sealed] {
        let mut row_families = MapRowFamilies::default();
        // The intact part makes the directory list the column.
        row_families.insert(Tier::Sealed, key, intact.clone());
        row_families.insert(tier, key, damaged.clone());
        let mut series = SeriesIterator::new(row_families, BufferLimits::DEFAULT);
        series.seek(&[]);
        assert!(series.entry().is_none());
        assert!(matches!(series.status(), Err(EngineError::Corruption(_))));
    }
}

#[test]
fn time_blocks() {
    assert_eq!((time_block(25, 10), time_block(20, 10), time_block(0, 10)), (20, 20, 0));
    assert_eq!(time_block(-1, 10), -10);
}
