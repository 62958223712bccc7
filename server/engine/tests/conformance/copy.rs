//! Reading and importing entries: a copy is set union between any two layouts, in bounded entry batches, from any
//! replica.

use crate::world::{self, LATEST_NOW, NOW, World, any_entry, any_limit, cell, commit_ts, read_engine, write_engine};
use bytes::Bytes;
use proptest::prelude::*;
use std::collections::BTreeSet;
use std::sync::Arc;
use tidemark_base::row_entry::{OwnedScope, RowEntry};
use tidemark_base::schema::Layout;
use tidemark_base::{Hlc, ReadSpec, RowRange, TimestampRange};
use tidemark_engine::{Engine, EngineError, EntryBatch, EntrySpec, GcSafePoint, RowRequest};
use tidemark_oracle::Oracle;
use xxhash_rust::xxh3::xxh3_64;

const HOUR: i64 = 3_600_000_000;

/// A RocksDB engine whose first family has time blocks of this length.
fn series(block_micros: i64) -> World {
    let mut schema = world::schema();
    schema.families[0].layout = Layout::Series { block_micros };
    let mut world = World::rocks();
    world.set_schema(schema);
    world
}

/// The in-memory engine, the cell layout, or one of three time block lengths.
fn layout(kind: usize) -> World {
    let mut world = match kind {
        0 => World::memory(),
        1 => World::rocks(),
        _ => return series([2, 3, HOUR][kind - 2]),
    };
    world.set_schema(world::schema());
    world
}

pub fn everything(bytes_max: usize) -> EntrySpec<'static> {
    EntrySpec {
        rows: RowRange::all(),
        times: TimestampRange::ALL,
        after_hlc: Hlc::MIN,
        whole_row: &|_| false,
        through_hlc: Hlc::MAX,
        bytes_target: bytes_max,
        bytes_max,
        blocks_bytes: 0,
    }
}

/// Runs a whole read, with each step on the next replica, and checks the entry batches as a receiver does.
pub fn read_all(replicas: &[&World], spec: &EntrySpec<'_>) -> Vec<EntryBatch> {
    let (mut entry_batches, mut cursor) = (Vec::new(), Some(Bytes::new()));
    while let Some(from) = cursor {
        let replica = replicas[entry_batches.len() % replicas.len()];
        let step = replica.engine().read_entries(spec, &from, &|| true).unwrap();
        assert_ne!(step.next, Some(from), "every step makes progress");
        assert!((0.0..=1.0).contains(&step.fraction) && (step.next.is_some() || step.fraction == 1.0));
        let entry_batch = EntryBatch::decode(step.entry_batch.bytes().clone()).unwrap();
        entry_batch.validate().unwrap();
        entry_batches.push(entry_batch);
        cursor = step.next;
    }
    entry_batches
}

pub fn import(engine: &dyn Engine, entry_batches: &[EntryBatch]) {
    for entry_batch in entry_batches {
        let mut batch = engine.write_batch();
        batch.import(entry_batch);
        batch.commit().unwrap();
    }
}

/// Imports as a tablet does: the entries that stay inline, then the files.
fn import_as_files(engine: &dyn Engine, entry_batches: &[EntryBatch]) {
    for entry_batch in entry_batches {
        let (rest, built) = engine
            .build_files(entry_batch, &|row, _| row == b"b", &|| true)
            .unwrap();
        import(engine, &rest.divide(100).unwrap());
        for entry in built {
            let files = entry.files.iter().map(|file| (file.bytes.clone(), file.path.clone()));
            engine.ingest(&Vec::from_iter(files)).unwrap();
        }
    }
}

pub fn stored(world: &World) -> BTreeSet<RowEntry> {
    world.engine().entries().unwrap().into_iter().collect()
}

fn sent(entry_batches: &[EntryBatch]) -> Vec<RowEntry> {
    entry_batches
        .iter()
        .flat_map(|entry_batch| entry_batch.entries().unwrap())
        .collect()
}

/// Generates entries of all kinds. Tombstones over no rows are left out, as a read of entries does.
pub fn any_entries() -> impl Strategy<Value = Vec<RowEntry>> {
    let entry = prop_oneof![15 => any_entry(), 1 => any_limit(0..2)];
    proptest::collection::vec(entry, 0..80).prop_map(|mut entries| {
        entries.retain(|entry| {
            !matches!(entry, RowEntry::Tombstone { row, scope: OwnedScope::RowRange { end: Some(end), .. }, .. }
                if end <= row)
        });
        entries
    })
}

/// Writes some entries as blocks and leaves the others in the memtable.
fn fill(world: &World, entries: &[RowEntry]) {
    let (flushed, recent) = entries.split_at(entries.len() / 2);
    write_engine(world.engine(), flushed).unwrap();
    world.engine().flush().unwrap();
    write_engine(world.engine(), recent).unwrap();
}

fn latest(engine: &dyn Engine, row: &[u8]) -> Vec<tidemark_oracle::VisibleCell> {
    let request = RowRequest {
        row,
        families: None,
        now_micros: NOW,
    };
    let mut cells = Vec::new();
    let mut each = |cell: &tidemark_base::CellRef<'_>, _| {
        cells.push(world::visible(cell));
        true
    };
    if !engine.read_cached_row(&request, &mut each) {
        engine.read_latest_row(&request, false, &mut each).unwrap();
    }
    cells
}

fn assert_tombstones_come_first(entry_batches: &[EntryBatch]) {
    for (at, entry_batch) in entry_batches.iter().enumerate() {
        for later in &entry_batches[at + 1..] {
            later.visit_tombstones(|tombstone| {
                let each = |cell: tidemark_base::CellRef<'_>| assert!(!tombstone.shadows(&cell), "{cell:?}");
                entry_batch.visit_cells(|_| true, each).unwrap();
            });
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn copying_in_both_directions_gives_the_union(
        (ours, theirs) in (any_entries(), any_entries()),
        kinds in (0usize..5, 0usize..5),
        bytes_max in prop_oneof![0usize..400, Just(1 << 20)],
        blocks_bytes in prop_oneof![Just(0), 1usize..4_000],
    ) {
        let (a, b) = (layout(kinds.0), layout(kinds.1));
        for (world, entries) in [(&a, &ours), (&b, &theirs)] {
            let (sealed, rest) = entries.split_at(entries.len() / 2 * usize::from(blocks_bytes > 0));
            write_engine(world.engine(), sealed).unwrap();
            world.seal();
            fill(world, rest);
        }
        let import = if blocks_bytes > 0 { import_as_files } else { import };
        let union: BTreeSet<RowEntry> = ours.into_iter().chain(theirs).collect();
        let mut oracle = Oracle::new();
        union.iter().for_each(|entry| oracle.add(entry.clone()));
        for (from, to) in [(&a, &b), (&b, &a)] {
            // Fills the row cache, which the import must then maintain.
            let rows = [&b""[..], b"a", b"a\0", b"b"];
            rows.iter().for_each(|row| drop(latest(to.engine(), row)));
            let entry_batches = read_all(&[from], &EntrySpec { blocks_bytes, ..everything(bytes_max) });
            assert_tombstones_come_first(&entry_batches);
            import(to.engine(), &entry_batches);
            prop_assert_eq!(&stored(to), &union);
            for row in rows {
                let mut spec = ReadSpec::row(row);
                spec.filter.latest = Some(1);
                prop_assert_eq!(latest(to.engine(), row), oracle.read(&spec, &world::schema(), NOW));
            }
            import(to.engine(), &entry_batches);
            to.compact();
            let visible = read_engine(to.engine(), &ReadSpec::default(), NOW).unwrap();
            prop_assert_eq!(visible, oracle.read(&ReadSpec::default(), &world::schema(), NOW));
        }
    }

    #[test]
    fn a_read_returns_what_its_spec_selects(
        entries in any_entries(),
        kind in 0usize..5,
        (from, span, after, through) in (NOW - 6..NOW, 0i64..8, 0u64..40, 10u64..60),
        bytes_max in prop_oneof![0usize..400, Just(1 << 20)],
    ) {
        let (one, other) = (layout(kind), layout(kind));
        fill(&one, &entries);
        write_engine(other.engine(), entries.iter().rev()).unwrap();
        let spec = EntrySpec {
            rows: RowRange { start: "a".into(), end: Some("b".into()) },
            times: TimestampRange { from, to: from + span },
            after_hlc: commit_ts(after).hlc,
            whole_row: &|row| row == b"a",
            through_hlc: commit_ts(through).hlc,
            bytes_target: bytes_max / 2,
            bytes_max,
blocks_bytes: 0,
        };
        let sent: BTreeSet<RowEntry> = sent(&read_all(&[&one, &other], &spec)).into_iter().collect();
        let clipped = EntryBatch::from_entries(&entries).clip(&spec.rows).entries().unwrap();
        prop_assert!(sent.iter().all(|entry| clipped.contains(entry)));
        for entry in clipped {
            let (is_allowed, is_required) = match &entry {
                RowEntry::Cell { row, timestamp, commit_ts, .. } => {
                    let is_allowed = spec.times.contains(*timestamp) && commit_ts.hlc <= spec.through_hlc;
                    (is_allowed, commit_ts.hlc > spec.after_hlc || row == "a")
                }
                RowEntry::Tombstone { commit_ts, .. } => (commit_ts.hlc <= spec.through_hlc, true),
                _ => (true, true),
            };
            // Only a block may carry cells that are not required.
            if is_required || !is_allowed || kind < 2 {
                prop_assert_eq!(sent.contains(&entry), is_allowed && is_required, "{:?}", entry);
            }
        }
    }
}

/// A reading with a value of `words` incompressible words.
fn reading(row: &str, column: u64, timestamp: i64, n: u64, words: u64) -> RowEntry {
    let seed = xxh3_64(format!("{row}/{column}/{timestamp}").as_bytes());
    let word = |at: u64| xxh3_64(&(seed ^ at).to_le_bytes()).to_le_bytes();
    RowEntry::Cell {
        row: row.to_owned().into(),
        family: world::family(0),
        qualifier: format!("sensor-{column}").into(),
        timestamp,
        commit_ts: commit_ts(n),
        value: (0..words).flat_map(word).collect(),
    }
}

/// One replica holds the time block as unpacked points, and the other as split records that overlap in time.
#[test]
fn a_time_block_larger_than_an_entry_batch_resumes_on_another_replica() {
    const BYTES_MAX: usize = 400_000;
    let point = |t: i64| (0..3).map(move |column| reading("r", column, t, t as u64, 25));
    let mut entries: Vec<RowEntry> = (0..6_000).flat_map(point).collect();
    entries.extend([cell("q", 0, "x", 1, 1, "before"), cell("s", 0, "x", 1, 1, "after")]);
    let (unpacked, split) = (series(HOUR), series(HOUR));
    write_engine(unpacked.engine(), &entries).unwrap();
    for part in 0..2 {
        write_engine(split.engine(), entries.iter().skip(part).step_by(2)).unwrap();
        split.compact();
        split.engine().flush().unwrap();
    }
    entries.sort();
    for replicas in [[&unpacked, &split], [&split, &split]] {
        let entry_batches = read_all(&replicas, &everything(BYTES_MAX));
        assert!(
            entry_batches
                .iter()
                .all(|entry_batch| entry_batch.bytes().len() <= BYTES_MAX * 11 / 10)
        );
        assert!(entry_batches.len() <= 15, "{} entry batches", entry_batches.len());
        let mut sent = sent(&entry_batches);
        sent.sort();
        assert!(sent == entries, "each entry is sent exactly once");
    }
}

#[test]
fn a_row_or_a_point_larger_than_an_entry_batch_is_divided() {
    const BYTES_MAX: usize = 8_000;
    let mut entries: Vec<RowEntry> = (0..1_000).map(|column| reading("wide", column, 7, 1, 4)).collect();
    entries.extend((0..1_000).map(|t| reading("long", 0, t * 1_000_000_000, 1, 4)));
    entries.push(reading("large", 0, 7, 1, 4_000));
    for (from, to) in [(0, 4), (1, 4), (4, 1), (4, 0)] {
        let (from, to) = (layout(from), layout(to));
        fill(&from, &entries);
        let entry_batches = read_all(&[&from], &everything(BYTES_MAX));
        for entry_batch in &entry_batches {
            assert!(entry_batch.bytes().len() <= BYTES_MAX * 5 / 4 || entry_batch.entries().unwrap().len() == 1);
        }
        import(to.engine(), &entry_batches);
        assert!(stored(&to) == entries.iter().cloned().collect());
    }
}

#[test]
fn an_entry_batch_ends_between_rows_if_it_can() {
    let row = |n: u64| (0..20).map(move |t| reading(&format!("r{n}"), n % 3, t * HOUR, 1, 4));
    let entries: Vec<RowEntry> = (0..30).flat_map(row).collect();
    for world in World::all() {
        write_engine(world.engine(), &entries).unwrap();
        let spec = EntrySpec {
            bytes_target: 100,
            ..everything(1 << 20)
        };
        let sizes = |entry_batch: &EntryBatch| entry_batch.entries().unwrap().len();
        assert_eq!(
            read_all(&[&world], &spec).iter().map(sizes).collect::<Vec<_>>(),
            [20; 30]
        );
    }
}

#[test]
fn a_step_that_selects_nothing_is_bounded_and_can_be_cancelled() {
    for world in World::all() {
        let entries: Vec<RowEntry> = (0..500).map(|n| reading(&format!("r{n}"), 0, 1, 1, 8)).collect();
        write_engine(world.engine(), &entries).unwrap();
        let spec = EntrySpec {
            after_hlc: commit_ts(1).hlc,
            ..everything(200)
        };
        let entry_batches = read_all(&[&world], &spec);
        assert!(entry_batches.len() > 4 && entry_batches.iter().all(EntryBatch::is_empty));
        assert_eq!(
            world.engine().read_entries(&spec, &[], &|| false),
            Err(EngineError::Cancelled)
        );
        assert!(matches!(
            world.engine().read_entries(&spec, &[9], &|| true),
            Err(EngineError::Invalid(_))
        ));
    }
}

#[test]
fn a_delete_that_overtakes_its_copied_cell_still_removes_it() {
    for (from, to) in World::all().into_iter().zip(World::all()) {
        let kept = cell("r", 0, "q", 2, 1, "kept");
        write_engine(from.engine(), [&cell("r", 0, "q", 1, 1, "deleted"), &kept]).unwrap();
        let entry_batches = read_all(&[&from], &everything(1 << 20));
        let collect = |n| {
            let safe_point = GcSafePoint {
                purge_horizon: commit_ts(n),
                now_micros: LATEST_NOW,
            };
            to.engine().collect_garbage(safe_point).unwrap();
        };
        // The receiver is frozen, so a GC that was requested earlier must keep the tombstone.
        to.engine().set_purge_horizon(commit_ts(5));
        to.engine().set_purge_horizon(tidemark_base::CommitTs::MIN);
        write_engine(
            to.engine(),
            [&world::tombstone("r", OwnedScope::Row, TimestampRange::one(1), 2)],
        )
        .unwrap();
        collect(5);
        import(to.engine(), &entry_batches);
        to.engine().set_purge_horizon(commit_ts(5));
        collect(5);
        assert_eq!(stored(&to), BTreeSet::from([kept]));
    }
}

#[test]
fn dropped_families_are_neither_sent_nor_stored() {
    let other = cell("r", 1, "q", 1, 1, "v");
    let family = OwnedScope::Family {
        family: world::family(0),
    };
    let entries = [
        cell("r", 0, "q", 1, 1, "v"),
        world::tombstone("r", family, TimestampRange::ALL, 0),
        world::limit(0, Some(1), 0),
        other.clone(),
    ];
    let mut schema = world::schema();
    schema.dropped.push(schema.families.remove(0).id);
    for (from, to) in World::all().into_iter().zip(World::all()) {
        write_engine(from.engine(), &entries).unwrap();
        to.engine().set_schema(Arc::new(schema.clone()));
        import(to.engine(), &read_all(&[&from], &everything(1 << 20)));
        assert_eq!(stored(&to), BTreeSet::from([other.clone()]));
        from.engine().set_schema(Arc::new(schema.clone()));
        assert_eq!(
            sent(&read_all(&[&from], &everything(1 << 20))),
            std::slice::from_ref(&other)
        );
    }
}

/// Compression on the wire can only reduce the ratio. `--nocapture` shows the speeds.
#[test]
fn entry_batches_are_about_as_small_as_the_files() {
    let point = |(device, t): (i64, i64)| {
        (0..5).map(move |column| {
            reading(
                &format!("device-{device:06}"),
                column,
                t * 10_000_000,
                t as u64 * 10_000,
                1,
            )
        })
    };
    let entries: Vec<RowEntry> = (0..720)
        .flat_map(|t| (0..50).map(move |d| (d, t)))
        .flat_map(point)
        .collect();
    for kind in [1, 4] {
        let (from, to) = (layout(kind), layout(kind));
        let started = std::time::Instant::now();
        entries
            .chunks(2_500)
            .for_each(|batch| write_engine(from.engine(), batch).unwrap());
        from.engine().flush().unwrap();
        let written = started.elapsed();
        from.compact();
        let started = std::time::Instant::now();
        let entry_batches = read_all(&[&from], &everything(256 << 10));
        let read_time = started.elapsed();
        import(to.engine(), &entry_batches);
        to.engine().flush().unwrap();
        let imported = started.elapsed() - read_time;
        let (wire, disk) = (
            entry_batches
                .iter()
                .map(|entry_batch| entry_batch.bytes().len() as u64)
                .sum::<u64>(),
            from.engine().disk_bytes(),
        );
        println!("layout {kind}: {wire} of {disk} bytes; write {written:?}, read {read_time:?}, import {imported:?}");
        assert!(wire <= disk * 3 / 2, "{wire} bytes for {disk} on disk");
        assert_eq!(world::digest(to.engine()), world::digest(from.engine()));
        let first = from
            .engine()
            .read_entries(&everything(wire as usize / 2), &[], &|| true)
            .unwrap();
        assert!((0.3..0.7).contains(&first.fraction), "{}", first.fraction);
    }
}
