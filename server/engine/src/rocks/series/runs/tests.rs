//! INV-71, INV-125: aggregates over many rows equal those of a scan, whatever has happened to the summaries.

use crate::api::{Maintenance, RowReader};
use crate::rocks::series::tests::commit_ts;
use crate::rocks::{RocksEngine, RocksSettings, RocksShared};
use crate::{Engine, EngineError, EntrySpec};
use proptest::prelude::*;
use std::sync::Arc;
use tidemark_base::aggregate::{Accumulator, AggregateSpec, Aggregates, Buckets, Interval, NumberForm, Window};
use tidemark_base::read::QualifierFilter;
use tidemark_base::schema::Layout;
use tidemark_base::value::ValueType;
use tidemark_base::{
    CellRef, FamilyId, FamilySettings, Hlc, ReadSpec, RegionId, RowRange, Scope, TableSchema, TimestampRange,
    TombstoneRef,
};
use tidemark_runtime::ManualClock;

const BLOCK: i64 = 120;
const ROWS: u8 = 9;
const END: i64 = 6 * BLOCK;
const COLUMNS: [&[u8]; 2] = [b"a", b"b"];

fn family() -> FamilyId {
    FamilyId::derive("s", 0)
}

/// A tablet whose runs have three rows.
struct World {
    dir: tempfile::TempDir,
    copies: usize,
    shared: Arc<RocksShared>,
    engine: Option<RocksEngine>,
    schema: TableSchema,
    rows: RowRange,
    commits: u64,
}

impl World {
    fn new() -> World {
        let mut schema = TableSchema::new(RegionId(1));
        schema.families = vec![FamilySettings::new("s", 0)];
        schema.families[0].layout = Layout::Series { block_micros: BLOCK };
        schema.families[0].types.default = ValueType::Float64;
        let settings = RocksSettings {
            run_rows: 3,
            batch_bytes: 400,
            ..RocksSettings::default()
        };
        let mut world = World {
            dir: tempfile::tempdir().unwrap(),
            copies: 0,
            shared: RocksShared::new(settings).unwrap(),
            engine: None,
            schema,
            rows: RowRange::all(),
            commits: 0,
        };
        world.engine = Some(world.open());
        world
    }

    fn open(&self) -> RocksEngine {
        let dir = self.dir.path().join(self.copies.to_string());
        let engine = RocksEngine::open(&dir, &self.shared, ManualClock::new(0).shared()).unwrap();
        engine.set_schema(Arc::new(self.schema.clone()));
        engine
    }

    fn engine(&self) -> &RocksEngine {
        self.engine.as_ref().unwrap()
    }

    /// Writes rows, columns, timestamps and values in one commit.
    fn put(&mut self, cells: impl IntoIterator<Item = (u8, usize, i64, Vec<u8>)>) {
        self.commits += 1;
        let mut batch = self.engine().write_batch();
        for (row, column, timestamp, value) in cells.into_iter().filter(|cell| self.rows.contains(&[cell.0])) {
            batch.put_cell(CellRef {
                row: &[row],
                family: family(),
                qualifier: COLUMNS[column],
                timestamp,
                commit_ts: commit_ts(self.commits),
                value: &value,
            });
        }
        batch.commit().unwrap();
    }

    /// Every row reports every ten microseconds, but misses some readings.
    fn put_block(&mut self, block: i64) {
        let points = (0..ROWS).flat_map(|row| (0..BLOCK / 10).map(move |n| (row, n)));
        let points = points.filter(|(row, n)| (i64::from(*row) + n) % 5 != 0);
        let cells = points.flat_map(|(row, n)| [0, 1].map(|column| reading(row, column, block * BLOCK + n * 10)));
        self.put(cells);
    }

    fn delete(&mut self, row: u8, scope: Scope<'_>, timestamps: TimestampRange) {
        self.commits += 1;
        let mut batch = self.engine().write_batch();
        batch.put_tombstone(TombstoneRef {
            row: &[row],
            scope,
            timestamps,
            commit_ts: commit_ts(self.commits),
        });
        batch.commit().unwrap();
    }

    /// Stores a sealed block of another tablet, as a restore does.
    fn import(&mut self, row: u8, timestamp: i64) {
        let mut other = World::new();
        other.rows = self.rows.clone();
        other.commits = self.commits;
        other.put([0, 1].map(|column| reading(row, column, timestamp)));
        self.commits = other.commits;
        other.engine().seal_all().unwrap();
        let spec = EntrySpec {
            rows: RowRange::all(),
            times: TimestampRange::ALL,
            after_hlc: Hlc::MIN,
            whole_row: &|_| false,
            through_hlc: Hlc::MAX,
            bytes_target: 1 << 20,
            bytes_max: 1 << 20,
            blocks_bytes: 0,
        };
        let mut batch = self.engine().write_batch();
        batch.import(&other.engine().read_entries(&spec, &[], &|| true).unwrap().entry_batch);
        batch.commit().unwrap();
    }

    fn crash(&mut self) {
        self.engine = None;
        self.engine = Some(self.open());
    }

    fn split(&mut self, rows: &RowRange) {
        self.copies += 1;
        let copy = self.dir.path().join(self.copies.to_string());
        self.engine().checkpoint(&copy).unwrap();
        self.engine = Some(self.open());
        self.rows = self.rows.intersect(rows);
        self.engine().narrow(&self.rows).unwrap();
        self.engine().flush().unwrap();
    }

    fn apply(&mut self, step: &Step) {
        match *step {
            Step::Block(block) => self.put_block(block),
            Step::Late(row, timestamp) => self.put([0, 1].map(|column| reading(row, column, timestamp))),
            Step::Odd(row, column, timestamp, ref value) => self.put([(row, column, timestamp, value.clone())]),
            Step::Import(row, timestamp) => self.import(row, timestamp),
            Step::DeleteRow(row, times) => self.delete(row, Scope::Row, times),
            Step::DeleteRows(row, times) => self.delete(
                row,
                Scope::RowRange {
                    end: Some(&[row + 2]),
                    family: None,
                },
                times,
            ),
            Step::Spill => self.engine().spill_all().unwrap(),
            Step::Summarize(timestamp) => self.engine().summarize_head_at(timestamp).unwrap(),
            Step::SealPartly => self.engine().seal_partly().unwrap(),
            Step::Seal => self.engine().seal_all().unwrap(),
            Step::CrashInSeal(step) => {
                self.engine().interrupt_at(step);
                assert!(matches!(self.engine().seal_all(), Ok(()) | Err(EngineError::Cancelled)));
                self.engine().interrupt_at(0);
                self.engine().flush().unwrap();
                self.crash();
            }
            Step::Crash => self.crash(),
            Step::Sweep => self.engine().settle(self.commits, commit_ts(self.commits)).unwrap(),
            Step::MoveBlocks => {
                let is_sparse = self.engine().series.version().is_sparse;
                self.engine().series.move_blocks(!is_sparse).unwrap();
            }
            Step::Split(ref rows) if self.rows.overlaps(rows) => self.split(rows),
            Step::Split(_) => {}
            Step::Ttl(ttl_micros) => {
                self.schema.families[0].ttl_micros = ttl_micros;
                self.engine().set_schema(Arc::new(self.schema.clone()));
            }
            Step::Retype(value_type) => {
                self.schema.families[0].types.default = value_type;
                self.engine().set_schema(Arc::new(self.schema.clone()));
            }
        }
    }

    /// INV-160: the latest values are the first cell of each column in a plain scan, in any direction and by row.
    fn check_latest(&self, read: &ReadSpec) {
        let cells = |spec: &ReadSpec| {
            let mut cursor = self.engine().read(spec, END).unwrap();
            let mut cells = Vec::new();
            while cursor.advance().unwrap() {
                let cell = cursor.cell();
                cells.push(((cell.row.to_vec(), cell.qualifier.to_vec()), format!("{cell:?}")));
            }
            cells
        };
        let mut expected = cells(read);
        expected.dedup_by(|older, newer| older.0 == newer.0);
        let mut latest = read.clone();
        latest.filter.latest = Some(1);
        assert_eq!(cells(&latest), expected, "wrong latest values: {read:?}");
        latest.reverse = true;
        let mut reversed = cells(&latest);
        reversed.sort();
        assert_eq!(reversed, expected, "wrong latest values in reverse: {read:?}");
        latest.reverse = false;
        let mut by_row = Vec::new();
        for row in (0..=ROWS).filter(|row| read.ranges.iter().all(|rows| rows.contains(&[*row]))) {
            latest.ranges = vec![RowRange::row(&[row])];
            by_row.extend(cells(&latest));
        }
        assert_eq!(by_row, expected, "wrong latest values by row: {read:?}");
    }

    /// INV-159: an aggregate has each cell of a plain scan exactly once.
    fn check(&self, read: &ReadSpec, spec: &AggregateSpec) {
        let new = || Aggregates::new(spec.clone(), &self.schema, Window::default());
        let (mut found, mut expected) = (new(), new());
        self.engine().aggregate(read, END, &mut found, &|| true).unwrap();
        let mut cursor = self.engine().read(read, END).unwrap();
        while cursor.advance().unwrap() {
            let cell = cursor.cell();
            expected.add(cell.row, cell.family, cell.qualifier, cell.timestamp, cell.value);
        }
        let [found, expected] = [found, expected].map(|aggregates| {
            let groups = aggregates.finish().groups.into_iter();
            Vec::from_iter(groups.map(|(key, mut stats)| (key, stats.sum.take().map(|sum| sum.value()), stats)))
        });
        assert!(
            found == expected,
            "a wrong aggregate: {spec:?} of {read:?}\n{found:?}\n{expected:?}"
        );
    }
}

/// Halves, whose sums are exact in any order.
fn reading(row: u8, column: usize, timestamp: i64) -> (u8, usize, i64, Vec<u8>) {
    let value = ((timestamp * 7 + i64::from(row) * 13) % 101 + column as i64) as f64 / 2.0;
    (row, column, timestamp, value.to_be_bytes().to_vec())
}

#[derive(Clone, Debug)]
enum Step {
    Block(i64),
    /// A missed reading, or a replay.
    Late(u8, i64),
    Odd(u8, usize, i64, Vec<u8>),
    Import(u8, i64),
    DeleteRow(u8, TimestampRange),
    DeleteRows(u8, TimestampRange),
    Spill,
    /// Updates the summary of the head, with the current writes at this timestamp.
    Summarize(i64),
    SealPartly,
    Seal,
    CrashInSeal(u64),
    Crash,
    Sweep,
    MoveBlocks,
    Split(RowRange),
    Ttl(Option<i64>),
    Retype(ValueType),
}

fn any_timestamp() -> impl Strategy<Value = i64> {
    let in_last_blocks = 4 * BLOCK / 10..END / 10;
    prop_oneof![2 => (0..END / 10).prop_map(|n| n * 10), 3 => in_last_blocks.prop_map(|n| n * 10), 1 => 0..END]
}

fn any_times() -> impl Strategy<Value = TimestampRange> {
    (any_timestamp(), any_timestamp()).prop_map(|(a, b)| TimestampRange {
        from: a.min(b),
        to: a.max(b) + 9,
    })
}

fn any_rows() -> impl Strategy<Value = RowRange> {
    (0..4u8, proptest::option::of(5..ROWS)).prop_map(|(start, end)| RowRange {
        start: vec![start].into(),
        end: end.map(|end| vec![end].into()),
    })
}

fn any_step() -> impl Strategy<Value = Step> {
    let float = |float: f64| Just(float.to_be_bytes().to_vec());
    // The longest is stored as a cell record.
    let value = prop_oneof![
        float(-1e3),
        float(1e3),
        float(f64::NAN),
        Just(b"text".to_vec()),
        Just(vec![b'x'; 5_000])
    ];
    let cell = (0..=ROWS, 0..COLUMNS.len(), any_timestamp(), value);
    let types = prop::sample::select(&[ValueType::Float64, ValueType::Bytes, ValueType::Int64][..]);
    prop_oneof![
        4 => (0..END / BLOCK).prop_map(Step::Block),
        16 => (0..=ROWS, any_timestamp()).prop_map(|(row, timestamp)| Step::Late(row, timestamp)),
        8 => cell.prop_map(|(row, column, timestamp, value)| Step::Odd(row, column, timestamp, value)),
        1 => (0..=ROWS, any_timestamp()).prop_map(|(row, timestamp)| Step::Import(row, timestamp)),
        1 => (0..ROWS).prop_map(|row| Step::DeleteRow(row, TimestampRange::ALL)),
        2 => (0..ROWS, any_times()).prop_map(|(row, times)| Step::DeleteRow(row, times)),
        1 => (0..ROWS, any_times()).prop_map(|(row, times)| Step::DeleteRows(row, times)),
        3 => Just(Step::Spill),
        12 => prop_oneof![5 => 4 * BLOCK + 100..END, 1 => any_timestamp()].prop_map(Step::Summarize),
        1 => Just(Step::SealPartly),
        4 => Just(Step::Seal),
        2 => (1..12u64).prop_map(Step::CrashInSeal),
        1 => Just(Step::Crash),
        3 => Just(Step::Sweep),
        1 => Just(Step::MoveBlocks),
        1 => any_rows().prop_map(Step::Split),
        1 => proptest::option::of(any_timestamp().prop_map(|ttl| ttl + 1)).prop_map(Step::Ttl),
        1 => types.prop_map(Step::Retype),
    ]
}

fn any_query() -> impl Strategy<Value = (ReadSpec, AggregateSpec)> {
    let read = (
        proptest::option::weighted(0.3, any_rows()),
        proptest::option::weighted(0.4, any_times()),
        proptest::option::weighted(0.3, 0..COLUMNS.len()),
        proptest::option::weighted(0.1, 0..40u64),
    );
    let bucket = proptest::option::of(prop::sample::select(&[7, 2, 10, 30, BLOCK, 2 * BLOCK, 250][..]));
    let form = prop_oneof![4 => Just(NumberForm::Text), 1 => Just(NumberForm::Float)];
    (read, bucket, form).prop_map(|((rows, times, column, as_of), bucket, form)| {
        let mut read = ReadSpec {
            ranges: Vec::from_iter(rows),
            ..ReadSpec::default()
        };
        read.filter.timestamps = times.unwrap_or(TimestampRange::ALL);
        read.filter.qualifier = column.map_or(QualifierFilter::Any, |at| {
            QualifierFilter::Exact(vec![COLUMNS[at].into()])
        });
        read.filter.as_of = as_of.map(|n| commit_ts(n).hlc);
        let spec = AggregateSpec {
            form,
            buckets: bucket.map(|length| Buckets::new(Interval::Micros(length), None).unwrap()),
            by_row: false,
            by_attribute: None,
        };
        (read, spec)
    })
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 40, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn aggregates_equal_those_of_a_scan(steps in prop::collection::vec((any_step(), any_query()), 1..40)) {
        let mut world = World::new();
        [0, 1, 3, 4].into_iter().for_each(|block| world.put_block(block));
        world.engine().seal_all().unwrap();
        world.put_block(5);
        world.engine().flush().unwrap();
        for (step, (read, spec)) in &steps {
            world.apply(step);
            world.check(&ReadSpec::default(), &AggregateSpec::default());
            world.check(read, spec);
            world.check_latest(&ReadSpec::default());
            world.check_latest(read);
        }
    }
}

proptest! {
    #[test]
    fn arbitrary_bytes_of_a_run_never_panic(
        key in prop::collection::vec(0..3u8, 1..20),
        value in prop::collection::vec(prop_oneof![0..4u8, any::<u8>()], 0..12),
    ) {
        let _ = super::run::Run::decode(&key, &value);
    }
}

#[test]
fn an_overwritten_maximum_leaves_the_summary() {
    let mut world = World::new();
    world.put_block(0);
    for value in [1e3, 1.0f64] {
        world.put([(4, 0, 20, value.to_be_bytes().to_vec())]);
        for _ in 0..2 {
            world.check(&ReadSpec::default(), &AggregateSpec::default());
            world.engine().seal_all().unwrap();
        }
    }
}

/// Row 4 has the only maximum of a summarized time block, which is then deleted and swept.
#[test]
fn a_deleted_maximum_leaves_every_summary() {
    for summarize in [Step::Seal, Step::Summarize(0)] {
        let mut world = World::new();
        world.put_block(0);
        world.put([(4, 0, 21, 1e3f64.to_be_bytes().to_vec())]);
        let delete = Step::DeleteRow(4, TimestampRange { from: 21, to: BLOCK });
        for step in [summarize, Step::Spill, delete, Step::Sweep] {
            world.apply(&step);
            world.check(&ReadSpec::default(), &AggregateSpec::default());
            world.check_latest(&ReadSpec::default());
        }
    }
}

/// A compaction drops expired blocks and leaves their summaries. Raising the TTL writes a tombstone in their place.
#[test]
fn a_raised_ttl_revives_no_summary() {
    let mut world = World::new();
    world.put_block(0);
    world.engine().seal_all().unwrap();
    let engine = world.engine();
    (engine
        .db
        .write(|batch| batch.delete_range_cf(engine.series.blocks_cf(), &[][..], &[u8::MAX; 13][..])))
    .unwrap();
    let scope = Scope::RowRange {
        end: None,
        family: Some(family()),
    };
    world.delete(
        0,
        scope,
        TimestampRange {
            from: i64::MIN,
            to: BLOCK,
        },
    );
    for step in [Step::Spill, Step::Sweep, Step::Seal] {
        world.apply(&step);
        world.check(&ReadSpec::default(), &AggregateSpec::default());
    }
}

impl World {
    fn erase(&self, rows: &crate::RowSet) -> Result<crate::OldFiles, EngineError> {
        self.engine().flush().unwrap();
        let safe_point = crate::GcSafePoint::without_expiry(commit_ts(self.commits));
        self.engine().erase(rows, safe_point)
    }

    fn runs_name(&self, row: u8) -> bool {
        let mut runs = self.engine().series.edit().reader().run_cursor();
        let mut next = runs.seek(FamilyId(0), i64::MIN, &[]).unwrap();
        while let Some(run) = next {
            let mut keys = run.held.iter().chain([&run.rows.start]).chain(&run.rows.end);
            if keys.any(|key| key[..] == [row]) {
                return true;
            }
            next = runs.next().unwrap();
        }
        false
    }
}

/// INV-150.
#[test]
fn an_erasure_is_confirmed_only_without_entries_and_old_files() {
    let mut world = World::new();
    world.put_block(0);
    world.engine().seal_all().unwrap();
    let rows = crate::RowSet::new(vec![RowRange::row(&[3])]).unwrap();
    let fails_with = |error: Option<EngineError>, text| assert!(error.unwrap().to_string().contains(text));
    fails_with(world.erase(&rows).err(), "still has entries");
    assert!(world.runs_name(3));
    world.delete(3, Scope::Row, TimestampRange::ALL);
    let newest = world.engine().newest_delete(&rows).unwrap();
    assert_eq!(newest, Some(commit_ts(world.commits)));
    let old = world.erase(&rows).unwrap();
    fails_with(world.engine().confirm_erased(&rows, &old).err(), "MANIFEST");
    world.crash();
    world.engine().confirm_erased(&rows, &old).unwrap();
    world.put([reading(3, 0, 10)]);
    fails_with(world.engine().confirm_erased(&rows, &old).err(), "still has entries");
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 12, failure_persistence: None, ..ProptestConfig::default() })]

    /// INV-150. The rows may be those that a split has given away.
    #[test]
    fn an_erasure_changes_no_other_row(
        steps in prop::collection::vec(any_step(), 0..20),
        erased in prop::collection::btree_set(0..ROWS, 1..4),
    ) {
        let mut world = World::new();
        [0, 1, 3, 4].into_iter().for_each(|block| world.put_block(block));
        world.engine().seal_all().unwrap();
        world.engine().flush().unwrap();
        steps.iter().for_each(|step| world.apply(step));
        for &row in &erased {
            if world.rows.contains(&[row]) {
                world.delete(row, Scope::Row, TimestampRange::ALL);
            }
        }
        let cells = |world: &World| {
            let (mut cursor, mut cells) = (world.engine().read(&ReadSpec::default(), END).unwrap(), Vec::new());
            while cursor.advance().unwrap() {
                cells.push(format!("{:?}", cursor.cell()));
            }
            cells
        };
        let before = cells(&world);
        let rows = crate::RowSet::new(erased.iter().map(|row| RowRange::row(&[*row])).collect()).unwrap();
        let old = world.erase(&rows).unwrap();
        world.crash();
        world.engine().confirm_erased(&rows, &old).unwrap();
        for step in [Step::Spill, Step::Seal] {
            world.apply(&step);
            world.check(&ReadSpec::default(), &AggregateSpec::default());
            assert_eq!(cells(&world), before);
            assert!(!erased.iter().any(|row| world.runs_name(*row)));
        }
    }
}
