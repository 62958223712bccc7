//! Tests of how much a read loads from a row family (INV-75), and of errors while it does.

use super::*;
use crate::api::CellCursor;
use crate::range_entry::{RangeEntries, RangeTombstone};
use crate::read::scanner::Scanner;
use crate::read::undo::Undone;
use crate::series::cursor::MapRowFamilies;
use crate::series::directory::DirectoryEntry;
use crate::series::iterator::SeriesIterator;
use crate::series::record_key::{push_record_key, time_block};
use crate::series::{Merger, PointBuilder};
use std::sync::Arc;
use tidemark_base::read::{QualifierFilter, ReadSpec};
use tidemark_base::{CommitTs, FamilySettings, Hlc, RegionId, RowRange, TableSchema, VersionLimit};

const LENGTH: i64 = 10;

/// A cursor that records the time blocks that it returns, and can fail once.
#[derive(Default)]
struct Store {
    row_families: MapRowFamilies,
    ranges: RangeEntries,
    ttl_micros: Option<i64>,
    undone: Option<Undone>,
    loaded: Vec<i64>,
    calls: usize,
    failing_call: Option<usize>,
}

impl Store {
    fn call(&mut self) -> Result<&mut MapRowFamilies, EngineError> {
        self.calls += 1;
        if self.failing_call == Some(self.calls) {
            Err(EngineError::NotInMemory("cold".to_owned()))
        } else {
            Ok(&mut self.row_families)
        }
    }

    fn put(&mut self, tier: Tier, row: &str, of: &str, timestamp: i64, qualifiers: &[&str]) {
        let mut point = PointBuilder::new(timestamp, CommitTs::MIN);
        qualifiers.iter().for_each(|name| point.push(name.as_bytes(), b"v"));
        let mut part = point.finish();
        if tier == Tier::Sealed {
            part = Merger::new().merge([&part[..]]).unwrap();
        }
        let mut key = Vec::new();
        push_record_key(&mut key, row.as_bytes(), family(of), time_block(timestamp, LENGTH));
        self.row_families.insert(tier, key, part);
    }

    /// Row `r` has columns `a` and `b` in 100 sealed time blocks, the last at 990.
    fn with_history() -> Store {
        let mut store = Store::default();
        (0..100).for_each(|n| store.put(Tier::Sealed, "r", "m", n * LENGTH, &["a", "b"]));
        store
    }

    /// Like [`Store::with_history`], with a tombstone.
    fn deleted_from(from: i64) -> Store {
        let mut store = Store::with_history();
        store.ranges.tombstones.insert(RangeTombstone {
            rows: RowRange::all(),
            family: None,
            timestamps: TimestampRange { from, to: 2_000 },
            commit_ts: CommitTs::MAX,
        });
        store
    }

    fn limit_versions(&mut self, versions: u32) {
        self.ranges.insert_limit(VersionLimit {
            rows: RowRange::all(),
            family: family("m"),
            max_versions: Some(versions),
            commit_ts: CommitTs::MIN,
        });
    }

    /// Reads at time 1,000. Returns the cells as `qualifier@timestamp`.
    fn read(&mut self, spec: &ReadSpec) -> Result<String, EngineError> {
        let mut schema = TableSchema::new(RegionId(1));
        schema.families = ["m", "other"].map(|name| FamilySettings::new(name, 0)).into();
        schema.families[0].ttl_micros = self.ttl_micros;
        let window = TimeWindow {
            family: family("m"),
            timestamps: spec.filter.timestamps,
            length: LENGTH,
        };
        self.loaded.clear();
        self.calls = 0;
        let (ranges, undone) = (Arc::new(self.ranges.clone()), self.undone);
        let iter = SeriesIterator::within(self, BufferLimits::DEFAULT, vec![window]);
        let mut scanner = Scanner::new(iter, spec, Some(&schema), ranges, 1_000)?;
        if let Some(undone) = undone {
            scanner = scanner.with_undone(undone);
        }
        let mut cells = Vec::new();
        while scanner.advance()? {
            let cell = scanner.cell();
            cells.push(format!("{}@{}", cell.qualifier.escape_ascii(), cell.timestamp));
        }
        Ok(cells.join(" "))
    }
}

impl RowFamilyCursor for &mut Store {
    fn seek(&mut self, key: &[u8]) -> Result<(), EngineError> {
        self.call()?.seek(key)
    }

    fn seek_before(&mut self, key: Option<&[u8]>) -> Result<(), EngineError> {
        self.call()?.seek_before(key)
    }

    fn next_row_family(&mut self) -> Result<(), EngineError> {
        self.call()?.next_row_family()
    }

    fn row_family(&self) -> Option<&[u8]> {
        self.row_families.row_family()
    }

    fn directory(&mut self) -> Result<&DirectoryEntry, EngineError> {
        self.call()?.directory()
    }

    fn time_block(
        &mut self,
        starts: RangeInclusive<i64>,
        tier: Tier,
        each: &mut dyn FnMut(&[u8]),
    ) -> Result<Option<i64>, EngineError> {
        let start = self.call()?.time_block(starts, tier, each)?;
        self.loaded.extend(start);
        Ok(start)
    }

    fn corruption(&self, message: String) -> EngineError {
        self.row_families.corruption(message)
    }
}

fn family(name: &str) -> FamilyId {
    FamilySettings::new(name, 0).id
}

fn latest() -> ReadSpec {
    let mut spec = ReadSpec::default();
    spec.filter.latest = Some(1);
    spec
}

#[test]
fn a_latest_read_loads_only_the_newest_time_block() {
    for reverse in [false, true] {
        let mut store = Store::with_history();
        let spec = ReadSpec { reverse, ..latest() };
        assert_eq!(store.read(&spec).unwrap(), "a@990 b@990");
        assert_eq!(store.loaded, [990]);
        store.put(Tier::Head, "r", "m", 1_001, &["a", "b"]);
        assert_eq!(store.read(&spec).unwrap(), "a@1001 b@1001");
        assert_eq!(store.loaded, [1_000]);
    }
}

#[test]
fn late_points_in_the_head_do_not_hide_sealed_cells() {
    let mut store = Store::with_history();
    store.put(Tier::Head, "r", "m", 505, &["a", "late"]);
    store.put(Tier::Head, "r", "m", 991, &["b"]);
    assert_eq!(store.read(&latest()).unwrap(), "a@990 b@991 late@505");
    assert_eq!(store.loaded, [990, 990, 500, 500], "once from each tier");
}

#[test]
fn a_column_that_only_the_oldest_block_has_costs_one_more_block() {
    let mut store = Store::with_history();
    store.put(Tier::Sealed, "r", "m", 1, &["aa"]);
    assert_eq!(store.read(&latest()).unwrap(), "a@990 aa@1 b@990");
    assert_eq!(store.loaded, [990, 0]);
    store.ttl_micros = Some(500);
    assert_eq!(store.read(&latest()).unwrap(), "a@990 b@990");
    assert_eq!(store.loaded, [990]);
}

#[test]
fn a_read_passes_over_deleted_blocks_as_far_as_the_ttl() {
    let mut store = Store::deleted_from(965);
    assert_eq!(store.read(&latest()).unwrap(), "a@960 b@960");
    assert_eq!(store.loaded, [990, 960]);
    store.ttl_micros = Some(15);
    assert_eq!(store.read(&latest()).unwrap(), "");
    assert_eq!(store.loaded, [990]);
}

#[test]
fn deleted_blocks_have_still_evicted_older_cells() {
    let mut store = Store::deleted_from(965);
    store.limit_versions(3);
    assert_eq!(store.read(&latest()).unwrap(), "");
}

#[test]
fn an_undo_sees_the_blocks_under_another_delete() {
    let mut store = Store::deleted_from(i64::MIN);
    store.limit_versions(3);
    assert_eq!(store.read(&ReadSpec::default()).unwrap(), "");
    assert_eq!(store.loaded, [990]);
    store.undone = Some(Undone {
        from: Hlc(1),
        to: Hlc(2),
        writes: false,
    });
    assert!(
        store
            .read(&ReadSpec::default())
            .unwrap()
            .starts_with("a@990 a@980 a@970 a@960")
    );
}

#[test]
fn other_rows_families_and_columns_are_not_loaded() {
    let mut store = Store::with_history();
    store.put(Tier::Sealed, "r", "m", 1, &["c"]);
    store.put(Tier::Head, "r", "other", 10, &["a"]);
    store.put(Tier::Head, "s", "m", 20, &["a"]);
    store.put(Tier::Head, "t", "m", 30, &["a"]);
    store.put(Tier::Head, "u", "m", 40, &["a"]);
    let mut spec = latest();
    spec.ranges = vec![RowRange::row(b"r"), RowRange::row(b"t")];
    spec.filter.families = Some(vec![family("m")]);
    spec.filter.qualifier = QualifierFilter::Exact(vec!["a".into()]);
    assert_eq!(store.read(&spec).unwrap(), "a@990 a@30");
    assert_eq!(store.loaded, [990, 30]);
}

#[test]
fn a_latest_read_of_thousands_of_columns_loads_one_time_block() {
    let mut store = Store::default();
    let names = Vec::from_iter((0..2_000).map(|n| format!("q{n:04}")));
    let names = Vec::from_iter(names.iter().map(String::as_str));
    (0..3).for_each(|n| store.put(Tier::Sealed, "r", "m", n * LENGTH, &names));
    assert_eq!(store.read(&latest()).unwrap().matches("@20").count(), names.len());
    assert_eq!(store.loaded, [20]);
}

/// Reads the whole row family of a store with small limits. Returns its cells, and the most that were decoded at once.
fn read_in_little_memory(store: &mut Store, cells_max: usize) -> (usize, usize) {
    let limits = BufferLimits {
        bytes_max: 0,
        cells_max,
        ..BufferLimits::DEFAULT
    };
    store.row_families.seek(&[]).unwrap();
    let mut reader = RowFamilyReader::new(store, limits, Vec::new());
    assert!(reader.enter().is_ok());
    let (mut cells, mut decoded) = (0, 0);
    for column in 0..reader.columns().len() {
        let mut through = i64::MAX;
        while let Ok(Some(start)) = reader.open(column, through) {
            cells += reader.cells();
            decoded = decoded.max(reader.sets.iter().map(ColumnSet::len).sum());
            through = start - 1;
        }
    }
    (cells, decoded)
}

/// INV-126.
#[test]
fn a_wide_row_is_decoded_for_a_batch_of_columns_at_a_time() {
    let mut store = Store::default();
    let names = Vec::from_iter((0..400).map(|n| format!("q{n:03}")));
    let names = Vec::from_iter(names.iter().map(String::as_str));
    (0..20).for_each(|n| store.put(Tier::Sealed, "r", "m", n * LENGTH, &names));
    let (cells, decoded) = read_in_little_memory(&mut store, 2_500);
    assert_eq!(cells, 20 * 400);
    assert!(decoded <= 3_000, "{decoded}");
    assert!(store.loaded.len() < 20 * 8, "{} loads", store.loaded.len());
}

/// INV-126.
#[test]
fn a_fast_row_is_decoded_in_pieces_even_if_its_parts_overlap() {
    let mut store = Store::default();
    let mut key = Vec::new();
    push_record_key(&mut key, b"r", family("m"), 0);
    for part in 0..10 {
        let point = |n: i64| {
            let mut point = PointBuilder::new(n * 10 + part, CommitTs::MIN);
            point.push(b"x", b"v");
            point.finish()
        };
        let points = Vec::from_iter((0..1_000).map(point));
        let block = Merger::new().merge(points.iter().map(Vec::as_slice)).unwrap();
        store.row_families.insert(Tier::Sealed, &key, block);
    }
    let (cells, decoded) = read_in_little_memory(&mut store, 1_000);
    assert_eq!(cells, 10_000);
    assert!(decoded <= 2_200, "{decoded}");
}

#[test]
fn a_row_family_too_wide_for_the_directory_is_listed_from_its_blocks() {
    let mut store = Store::with_history();
    let names: Vec<String> = (0..100_001).map(|n| format!("q{n:06}")).collect();
    store.put(
        Tier::Sealed,
        "r",
        "m",
        5,
        &Vec::from_iter(names.iter().map(String::as_str)),
    );
    let expected: Vec<String> = names.iter().map(|name| format!("{name}@5")).collect();
    let mut spec = latest();
    assert_eq!(
        store.read(&spec).unwrap(),
        format!("a@990 b@990 {}", expected.join(" "))
    );
    assert!(store.loaded.len() >= 100, "the directory does not list the columns");
    spec.filter.qualifier = QualifierFilter::Exact(vec!["b".into()]);
    assert_eq!(store.read(&spec).unwrap(), "b@990");
    assert_eq!(store.loaded, [990]);
}

/// An error must survive later seeks, or the read would return too little.
#[test]
fn a_failure_of_any_cursor_call_fails_the_read() {
    let mut store = Store::default();
    for row in ["r", "s"] {
        store.put(Tier::Sealed, row, "m", 5, &["p"]);
        store.put(Tier::Sealed, row, "m", 15, &["q"]);
        store.put(Tier::Head, row, "m", 16, &["q"]);
    }
    for reverse in [false, true] {
        let spec = ReadSpec {
            reverse,
            ..ReadSpec::default()
        };
        store.failing_call = None;
        assert_eq!(store.read(&spec).unwrap(), "p@5 q@16 q@15 p@5 q@16 q@15");
        let calls = store.calls;
        for call in 1..=calls {
            store.failing_call = Some(call);
            let read = store.read(&spec);
            assert!(matches!(read, Err(EngineError::NotInMemory(_))), "{call}: {read:?}");
        }
    }
}
