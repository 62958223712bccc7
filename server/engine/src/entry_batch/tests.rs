//! Tests of the entry batch format: golden bytes, clipping, and decoding of damaged input.

use super::cursor::Cursor;
use super::*;
use crate::series::{Merger, Point, PointBuilder};
use proptest::prelude::*;
use tidemark_base::row_entry::OwnedScope;
use tidemark_base::{Hlc, RegionId, TimestampRange};

const FAMILY: FamilyId = FamilyId(7);

fn commit_ts(hlc: u64) -> CommitTs {
    CommitTs {
        epoch: 0,
        hlc: Hlc(hlc),
        region: RegionId(1),
    }
}

fn cell(row: &'static str, qualifier: &'static str, timestamp: i64, hlc: u64) -> RowEntry {
    RowEntry::Cell {
        row: row.into(),
        family: FAMILY,
        qualifier: qualifier.into(),
        timestamp,
        commit_ts: commit_ts(hlc),
        value: "v".into(),
    }
}

fn tombstone(row: &'static str, scope: OwnedScope) -> RowEntry {
    RowEntry::Tombstone {
        row: row.into(),
        scope,
        timestamps: TimestampRange { from: 1, to: 2 },
        commit_ts: commit_ts(9),
    }
}

fn rows(start: &'static str, end: Option<&'static str>) -> RowRange {
    RowRange {
        start: start.into(),
        end: end.map(Bytes::from),
    }
}

fn range_entries(rows: RowRange) -> [RowEntry; 2] {
    let tombstone = RowEntry::Tombstone {
        row: rows.start.clone(),
        scope: OwnedScope::RowRange {
            end: rows.end.clone(),
            family: None,
        },
        timestamps: TimestampRange::ALL,
        commit_ts: commit_ts(4),
    };
    let limit = VersionLimit {
        rows,
        family: FamilyId(8),
        max_versions: Some(3),
        commit_ts: commit_ts(4),
    };
    [tombstone, RowEntry::Limit(limit)]
}

/// The block of `cell(_, "q", 5, 20)`.
fn block() -> Vec<u8> {
    let mut point = PointBuilder::new(5, commit_ts(20));
    point.push(b"q", b"v");
    Merger::new().merge([&point.finish()[..]]).unwrap()
}

/// An entry batch with every kind of record, and its entries.
fn every_kind() -> (EntryBatch, BTreeSet<RowEntry>) {
    let qualifier = "q".into();
    let mut entries = BTreeSet::from([
        cell("a", "", i64::MAX, 3),
        cell("a", "q", 0, 1),
        tombstone("a", OwnedScope::Row),
        tombstone("b", OwnedScope::Family { family: FAMILY }),
        tombstone(
            "c",
            OwnedScope::Column {
                family: FAMILY,
                qualifier,
            },
        ),
    ]);
    entries.extend(range_entries(rows("a", None)));
    let mut builder = EntryBatchBuilder::default();
    entries.iter().for_each(|entry| builder.push_entry(entry));
    builder.push_block(b"c", FAMILY, &block(), Hlc(20));
    entries.insert(cell("c", "q", 5, 20));
    (builder.finish(), entries)
}

fn entries_of(entry_batch: &EntryBatch) -> BTreeSet<RowEntry> {
    let decoded = EntryBatch::decode(entry_batch.bytes().clone()).unwrap();
    decoded.validate().unwrap();
    decoded.entries().unwrap().into_iter().collect()
}

fn with_checksum(content: &[u8]) -> Bytes {
    [content, &crc32c::crc32c(content).to_le_bytes()].concat().into()
}

/// The example in docs/internals/formats/entry-batch.md.
#[test]
fn golden() {
    let entries = [
        tombstone("r2", OwnedScope::Row),
        cell("r1", "q", 6, 2),
        cell("r1", "q", 5, 3),
    ];
    let expected = "01 0900000000000000 \
        01 00 02 7231 07000000 13  03 00 01 71 00000000 0100 0a 06 01 76  00 02 01 01 76 \
        03 01 01 32 00000000 1e  00000000 0000000000000009 0001 0100000000000000 0200000000000000";
    let entry_batch = EntryBatch::from_entries(&entries);
    let content = &entry_batch.bytes()[..entry_batch.bytes().len() - CHECKSUM_BYTES];
    assert_eq!(hex::encode(content), expected.replace(' ', ""));
    assert_eq!(*entry_batch.bytes(), with_checksum(content));
}

#[test]
fn an_entry_batch_reports_its_contents() {
    let (entry_batch, entries) = every_kind();
    assert_eq!(entries_of(&entry_batch), entries);
    assert_eq!(
        (entry_batch.families(), entry_batch.greatest_hlc()),
        (vec![FAMILY, FamilyId(8)], Hlc(20))
    );
    let mut seen = Vec::new();
    entry_batch
        .visit_cells(|row| row == b"c", |cell| seen.push(cell.timestamp))
        .unwrap();
    assert_eq!(seen, [5]);

    let empty = EntryBatch::from_entries(&[]);
    assert_eq!(empty, EntryBatch::default());
    assert!(empty.is_empty() && empty.greatest_hlc() == Hlc::MIN && entries_of(&empty).is_empty());
}

#[test]
fn clipping_selects_rows_and_intersects_ranges() {
    let (entry_batch, _) = every_kind();
    assert_eq!(
        entry_batch.clip(&rows("a", None)).bytes().as_ptr(),
        entry_batch.bytes().as_ptr()
    );
    assert!(entry_batch.clip(&rows("", Some("a"))).is_empty());
    let middle = rows("b", Some("c"));
    let mut expected = BTreeSet::from(range_entries(middle.clone()));
    expected.insert(tombstone("b", OwnedScope::Family { family: FAMILY }));
    assert_eq!(entries_of(&entry_batch.clip(&middle)), expected);
    assert!(entries_of(&entry_batch.clip(&rows("c", None))).contains(&cell("c", "q", 5, 20)));
}

#[test]
fn blocks_are_checked_by_validate_and_by_an_import() {
    use crate::{Engine, EngineError, MemoryEngine, RocksEngine, RocksSettings, RocksShared};
    let entry_batch_of = |block: &[u8], claimed_hlc| {
        let mut builder = EntryBatchBuilder::default();
        builder.push_block(b"r", tidemark_base::FamilyId::derive("f", 0), block, claimed_hlc);
        EntryBatch::decode(builder.finish().bytes().clone()).unwrap()
    };
    assert!(
        entry_batch_of(&block(), Hlc(19)).validate().is_err(),
        "newer than the header states"
    );
    assert!(
        entry_batch_of(&with_checksum(&[2]), Hlc(20)).validate().is_err(),
        "no segments"
    );
    let mut damaged = block();
    damaged[3] ^= 1;
    let damaged = entry_batch_of(&damaged, Hlc(20));
    assert!(damaged.validate().is_err());

    let dir = tempfile::tempdir().unwrap();
    let shared = RocksShared::new(RocksSettings::default()).unwrap();
    let clock = tidemark_runtime::ManualClock::new(0).shared();
    let rocks = RocksEngine::open(&dir.path().join("t"), &shared, clock).unwrap();
    let mut schema = TableSchema::new(RegionId(1));
    schema.families.push(tidemark_base::FamilySettings::new("f", 0));
    schema.families[0].layout = tidemark_base::schema::Layout::Series { block_micros: 10 };
    for engine in [&rocks as &dyn Engine, &MemoryEngine::new()] {
        engine.set_schema(schema.clone().into());
        let mut batch = engine.write_batch();
        batch.import(&every_kind().0);
        batch.import(&damaged);
        assert!(matches!(batch.commit(), Err(EngineError::Invalid(_))));
        assert!(engine.is_empty().unwrap());
    }
}

#[test]
fn every_flipped_bit_is_detected() {
    let bytes = every_kind().0.bytes().to_vec();
    for bit in 0..bytes.len() * 8 {
        let mut damaged = bytes.clone();
        damaged[bit / 8] ^= 1 << (bit % 8);
        assert!(EntryBatch::decode(damaged.into()).is_err(), "bit {bit}");
    }
}

fn damage(bytes: &[u8], edits: &[(usize, u8)], cut: usize) -> Bytes {
    let mut content = bytes[..bytes.len() - CHECKSUM_BYTES].to_vec();
    let len = content.len();
    edits.iter().for_each(|(at, byte)| content[at % len] = *byte);
    content.truncate(len.saturating_sub(cut));
    with_checksum(&content)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(4_000))]

    /// The checksums are valid, so the damage reaches the parsers of the records and of the block.
    #[test]
    fn damaged_entry_batches_never_panic(
        edits in proptest::collection::vec((any::<usize>(), prop_oneof![0u8..8, any::<u8>()]), 1..4),
        cut in prop_oneof![4 => Just(0), 1 => 0usize..300],
    ) {
        let mut builder = EntryBatchBuilder::default();
        builder.push_block(b"b", FAMILY, &damage(&block(), &edits, cut), Hlc::MAX);
        for bytes in [damage(every_kind().0.bytes(), &edits, cut), builder.finish().bytes().clone()] {
            let _ = Cursor::decode(&bytes);
            let Ok(entry_batch) = EntryBatch::decode(bytes) else { continue };
            let clipped = entry_batch.clip(&rows("b", Some("d")));
            prop_assert!(EntryBatch::decode(clipped.bytes().clone()).is_ok());
            let _ = entry_batch.families();
            let entries = entry_batch.entries();
            prop_assert!(entry_batch.validate().is_err() || entries.is_ok());
        }
    }
}

#[test]
fn cursors_round_trip() {
    let point = Point {
        timestamp: 5,
        commit_ts: commit_ts(3),
    };
    let inside = Cursor::Rows(b"key".to_vec(), Some((point, b"q".to_vec())));
    assert!((1..25).all(|len| Cursor::decode(&inside.encode()[..len]).is_err()));
    for cursor in [Cursor::Ranges(vec![1]), Cursor::Rows(vec![2], None), inside] {
        assert_eq!(Cursor::decode(&cursor.encode()), Ok(cursor));
    }
}
