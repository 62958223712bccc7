//! INV-71, INV-107 and INV-108: reads of blocks, fingerprints and aggregates see exactly the visible cells.

use crate::world::{self, NOW, World, cell, commit_ts, read_engine, write_engine};
use std::sync::Arc;
use tidemark_base::aggregate::Counter;
use tidemark_base::blocks::{BlocksBuilder, PackedBlock};
use tidemark_base::cells::{CellsBuilder, PackedCell};
use tidemark_base::codec::Malformed;
use tidemark_base::row_entry::RowEntry;
use tidemark_base::{CellRef, CommitTs, FamilyId, Hlc, ReadSpec, RowRange, TableSchema, TimestampRange};
use tidemark_engine::series::Merger;
use tidemark_engine::{
    BlockRead, BlockSink, Engine, EntryBatch, Fingerprint, FingerprintCursor, FingerprintRead, VisibleBlock,
};
use tidemark_oracle::VisibleCell;

/// A row, a family, a qualifier, a timestamp and a value.
type Cell = (Vec<u8>, FamilyId, Vec<u8>, i64, Vec<u8>);

fn plain(cell: &VisibleCell) -> Cell {
    let [row, qualifier, value] = [&cell.row, &cell.qualifier, &cell.value].map(|bytes| bytes.to_vec());
    (row, cell.family, qualifier, cell.timestamp, value)
}

struct Backup {
    least_hlc: Hlc,
    /// Whether it goes on after a block or a cell.
    is_greedy: bool,
    decoded: Vec<Cell>,
    cells: CellsBuilder,
    blocks: BlocksBuilder,
}

impl Default for Backup {
    fn default() -> Backup {
        Backup {
            least_hlc: Hlc::MIN,
            is_greedy: false,
            decoded: Vec::new(),
            cells: CellsBuilder::new(),
            blocks: BlocksBuilder::default(),
        }
    }
}

impl BlockSink for Backup {
    fn row(&mut self, _row: &[u8]) -> Option<Hlc> {
        Some(self.least_hlc)
    }

    fn block(&mut self, block: &mut VisibleBlock<'_>) -> Result<bool, Malformed> {
        let (data, before) = (block.without_commit_ts()?, self.decoded.len());
        let set = Merger::new().union([&data[..]])?;
        for column in set.columns() {
            for (at, value) in column.points.iter().zip(&column.values) {
                let (timestamp, value) = (
                    set.points()[*at as usize].timestamp,
                    value.with_bytes(set.arena(), <[u8]>::to_vec),
                );
                assert!(block.timestamps().contains(timestamp));
                (self.decoded).push((
                    block.row.to_vec(),
                    block.family,
                    column.qualifier.clone(),
                    timestamp,
                    value,
                ));
            }
        }
        let newer = self.decoded[before..].iter().filter(|cell| cell.3 >= NOW - 2);
        assert_eq!(block.cells_from(NOW - 2)?, newer.count() as u64);
        self.blocks.push(PackedBlock {
            row: block.row,
            family: block.family,
            timestamps: block.timestamps(),
            cells: set.len() as u64,
            data: &data,
        });
        Ok(self.is_greedy)
    }

    fn cell(&mut self, cell: &CellRef<'_>) -> bool {
        self.decoded.push(plain(&world::visible(cell)));
        self.cells.push(PackedCell {
            row: cell.row,
            family: cell.family,
            qualifier: cell.qualifier,
            timestamp: cell.timestamp,
            value: cell.value,
        });
        self.is_greedy
    }
}

/// Returns the sorted cells, and the timestamp from which none was left out.
fn back_up(engine: &dyn Engine, cut: CommitTs, backup: &mut Backup) -> (Vec<Cell>, i64) {
    let mut read = BlockRead {
        rows: RowRange::all(),
        inside: None,
        timestamps: TimestampRange::ALL,
        cut,
        now_micros: NOW,
        as_of: None,
    };
    loop {
        let mut cursor = engine.read_blocks(&read, &|| true).unwrap();
        let complete_from = cursor.complete_from(backup.least_hlc).unwrap();
        let Some(position) = cursor.read(backup).unwrap() else {
            backup.decoded.sort();
            return (backup.decoded.clone(), complete_from);
        };
        (read.rows.start, read.inside) = (position.row, position.inside);
    }
}

fn fingerprints(
    engine: &dyn Engine,
    schema: &TableSchema,
    cut: CommitTs,
    timestamps: TimestampRange,
    bytes: u64,
) -> Vec<Fingerprint> {
    let (mut pieces, mut after) = (Vec::new(), None);
    loop {
        let read = FingerprintRead {
            rows: RowRange::all(),
            after,
            timestamps,
            cut,
            now_micros: NOW,
        };
        let cursor = FingerprintCursor::open(engine, Arc::new(schema.clone()), read, &|| true).unwrap();
        let piece = cursor.unwrap().read(bytes).unwrap();
        after = piece.next.clone();
        pieces.push(piece);
        if after.is_none() {
            return pieces;
        }
    }
}

fn entry(cell: &VisibleCell) -> RowEntry {
    RowEntry::Cell {
        row: cell.row.clone(),
        family: cell.family,
        qualifier: cell.qualifier.clone(),
        timestamp: cell.timestamp,
        commit_ts: cell.commit_ts,
        value: cell.value.clone(),
    }
}

/// Checks everything that is read by a walk against the cells that are visible at a cut.
pub fn check(world: &World, cut: CommitTs, visible: &[VisibleCell]) {
    let (World::Memory(_, schema) | World::Rocks { schema, .. }) = world;
    let (engine, schema) = (world.engine(), schema.as_deref().unwrap());
    let mut expected = Vec::from_iter(visible.iter().map(plain));
    expected.sort();
    assert_eq!(
        back_up(engine, cut, &mut Backup::default()),
        (expected.clone(), i64::MIN)
    );

    let least_hlc = commit_ts(15).hlc;
    let mut changes = Backup {
        least_hlc,
        is_greedy: true,
        ..Backup::default()
    };
    let (changed, complete_from) = back_up(engine, cut, &mut changes);
    let is_needed = |cell: &&VisibleCell| cell.commit_ts.hlc >= least_hlc || cell.timestamp >= complete_from;
    let missing = visible
        .iter()
        .filter(is_needed)
        .find(|cell| !changed.contains(&plain(cell)));
    assert_eq!(missing, None, "a changed cell was left out");
    assert!(changed.is_sorted_by(|a, b| a < b) && changed.iter().all(|cell| expected.contains(cell)));

    let mut clean = World::memory();
    clean.set_schema(schema.clone());
    write_engine(clean.engine(), &Vec::from_iter(visible.iter().map(entry))).unwrap();
    for bytes in [2, 150, u64::MAX] {
        let [found, wanted] =
            [engine, clean.engine()].map(|engine| fingerprints(engine, schema, cut, TimestampRange::ALL, bytes));
        assert_eq!(found, wanted);
        assert_eq!(found.iter().map(|piece| piece.cells).sum::<u64>(), visible.len() as u64);
    }
    check_time_range(engine, schema, cut, visible);

    for (from, to) in [(i64::MIN, i64::MAX), (NOW - 3, NOW - 1)]
        .into_iter()
        .filter(|_| cut == CommitTs::MAX)
    {
        let (mut spec, mut counter) = (ReadSpec::default(), Counter::default());
        spec.filter.timestamps = TimestampRange { from, to };
        engine.aggregate(&spec, NOW, &mut counter, &|| true).unwrap();
        let within = Vec::from_iter(
            visible
                .iter()
                .filter(|cell| (from..=to).contains(&cell.timestamp))
                .cloned(),
        );
        assert_eq!(
            (counter.cells, read_engine(engine, &spec, NOW).unwrap()),
            (within.len() as u64, within)
        );
    }
}

/// The pieces of a time range add up to the fingerprint of a tablet that has only the cells in that range.
fn check_time_range(engine: &dyn Engine, schema: &TableSchema, cut: CommitTs, visible: &[VisibleCell]) {
    let timestamps = TimestampRange {
        from: NOW - 3,
        to: NOW - 1,
    };
    let within = visible.iter().filter(|cell| timestamps.contains(cell.timestamp));
    let mut clean = World::memory();
    clean.set_schema(schema.clone());
    write_engine(clean.engine(), &Vec::from_iter(within.map(entry))).unwrap();
    let wanted = &fingerprints(clean.engine(), schema, cut, TimestampRange::ALL, u64::MAX)[0];
    for bytes in [2, u64::MAX] {
        let pieces = fingerprints(engine, schema, cut, timestamps, bytes);
        assert_eq!(pieces.iter().map(|piece| piece.cells).sum::<u64>(), wanted.cells);
        assert_eq!(
            pieces.iter().map(|piece| piece.hash).fold(0, u64::wrapping_add),
            wanted.hash
        );
    }
}

#[test]
fn a_piece_of_a_time_range_passes_over_a_bounded_number_of_rows() {
    let mut world = World::memory();
    world.set_schema(world::schema());
    let cells = ["a", "b", "c", "d", "e"].map(|row| cell(row, 0, "x", NOW - 1, 1, "old"));
    write_engine(world.engine(), &cells).unwrap();
    let pieces = fingerprints(
        world.engine(),
        &world::schema(),
        CommitTs::MAX,
        TimestampRange::one(NOW),
        512,
    );
    let ends = Vec::from_iter(pieces.iter().filter_map(|piece| Some(&piece.next.as_ref()?.row[..])));
    assert_eq!(ends, [b"b", b"d"]);
}

fn hash(world: &World) -> u64 {
    let schema = world::with_series(world::schema());
    fingerprints(world.engine(), &schema, CommitTs::MAX, TimestampRange::ALL, u64::MAX)[0].hash
}

#[test]
fn a_fingerprint_changes_with_any_part_of_a_sealed_cell() {
    let cells = [
        cell("a", 0, "x", NOW, 1, "12345678"),
        cell("b", 0, "x", NOW, 1, "12345678"),
        cell("a", 1, "x", NOW, 1, "12345678"),
        cell("a", 0, "y", NOW, 1, "12345678"),
        cell("a", 0, "x", NOW - 1, 1, "12345678"),
        cell("a", 0, "x", NOW, 2, "12345678"),
        cell("a", 0, "x", NOW, 1, "12345679"),
        cell("a", 0, "x", NOW, 1, "1234567"),
    ];
    let hashes = cells.iter().map(|changed| {
        let [.., world] = World::all();
        write_engine(world.engine(), [changed, &cell("a", 0, "z", NOW - 2, 3, "same")]).unwrap();
        world.seal();
        hash(&world)
    });
    assert_eq!(std::collections::BTreeSet::from_iter(hashes).len(), cells.len());
}

#[test]
fn a_partition_is_read_again_once_a_late_cell_is_sealed_into_it() {
    let [.., world] = World::all();
    let changes = |least: u64| {
        let mut backup = Backup {
            least_hlc: commit_ts(least).hlc,
            ..Backup::default()
        };
        Vec::from_iter(
            back_up(world.engine(), CommitTs::MAX, &mut backup)
                .0
                .iter()
                .map(|cell| cell.3),
        )
    };
    write_engine(
        world.engine(),
        &[cell("a", 0, "x", 1, 1, "old"), cell("a", 0, "x", NOW, 2, "new")],
    )
    .unwrap();
    world.seal();
    assert_eq!((changes(2), changes(3)), (vec![NOW], vec![]));
    write_engine(world.engine(), &[cell("a", 0, "x", 2, 3, "late")]).unwrap();
    assert_eq!(changes(3), [1, 2]);
    world.seal();
    assert_eq!(changes(3), [1, 2], "a changed partition was passed over");
}

#[test]
fn layers_of_a_backup_can_be_loaded_in_any_order_and_are_checked() {
    let layers = ["old", "new"].map(|value| {
        let [.., source] = World::all();
        let cells =
            (0..2).flat_map(|f| (0..5).map(move |n| cell("a", f, ["x", "y"][n % 2], n as i64 / 2, n as u64, value)));
        write_engine(source.engine(), &Vec::from_iter(cells)).unwrap();
        source.seal();
        let mut backup = Backup::default();
        let (expected, _) = back_up(source.engine(), CommitTs::MAX, &mut backup);
        (backup.cells.finish(), backup.blocks.finish(), expected)
    });
    let (schema, all) = (world::with_series(world::schema()), RowRange::all());
    let [.., target] = World::all();
    for layer in [1, 0, 1, 0] {
        let (cells, blocks, expected) = &layers[layer];
        let (entry_batch, count) =
            EntryBatch::from_backup(cells, blocks, layer as u16, &all, &schema, &|| true).unwrap();
        assert_eq!(count, expected.len() as u64);
        crate::copy::import(target.engine(), &[entry_batch]);
        assert_eq!(
            back_up(target.engine(), CommitTs::MAX, &mut Backup::default()).0,
            layers[1].2
        );
    }
    let (cells, blocks, _) = &layers[0];
    let load = |blocks: &[u8], schema: &TableSchema| {
        EntryBatch::from_backup(cells, blocks, 0, &all, schema, &|| true).map(drop)
    };
    let (mut damaged, mut typed) = (blocks.to_vec(), schema.clone());
    damaged[blocks.len() - 6] ^= 1;
    typed
        .families
        .iter_mut()
        .for_each(|family| family.types.default = tidemark_base::ValueType::Int64);
    assert!(
        load(&damaged, &schema).is_err() && load(blocks, &typed).is_err() && load(blocks, &world::schema()).is_err()
    );
    let elsewhere = EntryBatch::from_backup(cells, blocks, 0, &RowRange::row(b"b"), &schema, &|| true);
    assert_eq!(elsewhere, Ok((EntryBatch::default(), 0)));
}
