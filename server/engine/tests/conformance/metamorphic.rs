//! Metamorphic tests: one random list of operations must give the same results for every engine, block size and
//! memtable size, regardless of flushes, compactions, GCs, checkpoints and restarts.
//!
//! ```text
//! list     := write | safe point | schema change | read, digest        the same in every run
//! options  := engine, block and memtable size, and the maintenance to perform after each step
//! ```
//! A safe point guarantees that no entry at or below it arrives later. Whether GC then runs is an option. The results
//! under all options must equal the oracle's.

use crate::world::{self, LATEST_NOW, NOW, any_entry, commit_ts, read_engine, write_engine};
use proptest::prelude::*;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use tempfile::TempDir;
use tidemark_base::read::{QualifierFilter, ReadFilter};
use tidemark_base::row_entry::RowEntry;
use tidemark_base::{CommitTs, ReadSpec, RowRange, TableSchema};
use tidemark_engine::{Engine, GcSafePoint, Maintenance as _, MemoryEngine, RocksEngine, RocksSettings, RocksShared};
use tidemark_oracle::{Oracle, VisibleCell};
use tidemark_runtime::ManualClock;

#[derive(Clone, Debug)]
enum Operation {
    Write(Vec<RowEntry>),
    SafePoint(u64),
    Ttl(usize, Option<i64>),
    Read(Box<ReadSpec>),
}

/// The result of one read: its cells, and the digest of the whole tablet.
type ReadResult = (Vec<VisibleCell>, tidemark_oracle::Digest);

#[derive(Clone, Copy, Debug)]
enum Maintenance {
    Nothing,
    Flush,
    Compact,
    Restart,
    Copy,
    /// Garbage collection up to the last safe point.
    Collect,
    /// One more record of a seal.
    SealPartly,
    /// A seal, expiry, and the GC of a large tablet.
    CollectAsLarge,
}

/// One way to run the list. Step `n` is followed by item `n` of `maintenance`, cyclically.
#[derive(Clone, Copy, Debug)]
struct Options {
    name: &'static str,
    /// Block and memtable bytes; `None` selects the in-memory engine.
    rocks: Option<(usize, usize)>,
    /// Use the series layout for all families but one.
    series: bool,
    maintenance: &'static [Maintenance],
}

const PLAIN: &[Maintenance] = &[Maintenance::Nothing];
const BUSY: &[Maintenance] = &[
    Maintenance::Flush,
    Maintenance::Nothing,
    Maintenance::Compact,
    Maintenance::Collect,
    Maintenance::Restart,
];
const COPIED: &[Maintenance] = &[
    Maintenance::Nothing,
    Maintenance::Flush,
    Maintenance::Copy,
    Maintenance::Nothing,
    Maintenance::Collect,
    Maintenance::Nothing,
    Maintenance::Nothing,
];
const SEALED: &[Maintenance] = &[
    Maintenance::SealPartly,
    Maintenance::SealPartly,
    Maintenance::Copy,
    Maintenance::SealPartly,
    Maintenance::Collect,
    Maintenance::Nothing,
    Maintenance::CollectAsLarge,
];
const COMPACTED: &[Maintenance] = &[Maintenance::Nothing, Maintenance::Compact];
const COLLECTED: &[Maintenance] = &[Maintenance::Nothing, Maintenance::Nothing, Maintenance::Collect];
const RESTARTED: &[Maintenance] = &[Maintenance::Nothing, Maintenance::Nothing, Maintenance::Restart];

const fn memory(name: &'static str, maintenance: &'static [Maintenance]) -> Options {
    Options {
        name,
        rocks: None,
        series: false,
        maintenance,
    }
}

const fn rocks(name: &'static str, block: usize, memtable: usize, maintenance: &'static [Maintenance]) -> Options {
    Options {
        name,
        rocks: Some((block, memtable)),
        series: false,
        maintenance,
    }
}

const fn series(name: &'static str, block: usize, memtable: usize, maintenance: &'static [Maintenance]) -> Options {
    Options {
        series: true,
        ..rocks(name, block, memtable, maintenance)
    }
}

const MEMORY: &[Options] = &[
    memory("memory, no maintenance", PLAIN),
    memory("memory, all maintenance", BUSY),
    memory("memory, copied", COPIED),
    memory("memory, compacted", COMPACTED),
    memory("memory, collected", COLLECTED),
    memory("memory, restarted", RESTARTED),
];

const ROCKS: &[Options] = &[
    memory("memory, no maintenance", PLAIN),
    rocks("usual sizes, no maintenance", 16 << 10, 4 << 20, PLAIN),
    rocks("tiny blocks, all maintenance", 64, 64 << 10, BUSY),
    rocks("large blocks, all maintenance", 1 << 20, 4 << 20, BUSY),
    rocks("small blocks, copied", 256, 64 << 10, COPIED),
    rocks("small blocks, compacted", 256, 4 << 20, COMPACTED),
    rocks("usual sizes, collected", 16 << 10, 64 << 10, COLLECTED),
    rocks("usual sizes, restarted", 16 << 10, 4 << 20, RESTARTED),
    series("series, no maintenance", 16 << 10, 4 << 20, PLAIN),
    series("series in tiny blocks, all maintenance", 64, 64 << 10, BUSY),
    series("series in large blocks, copied", 1 << 20, 4 << 20, COPIED),
    series("series in tiny blocks, sealed", 64, 64 << 10, SEALED),
    series("series, compacted", 256, 4 << 20, COMPACTED),
    series("series, collected", 16 << 10, 64 << 10, COLLECTED),
];

enum OpenEngine {
    Memory(MemoryEngine),
    Rocks(Box<RocksEngine>),
    Closed,
}

/// A running engine under some options.
struct Run {
    engine: OpenEngine,
    shared: Option<Arc<RocksShared>>,
    series: bool,
    dir: TempDir,
    /// The number of the current directory. Each checkpoint goes to the next.
    dir_number: u32,
    schema: TableSchema,
    safe_point: CommitTs,
    greatest: CommitTs,
}

/// Caches the shared resources per size: creating them for each run would cost more than the run.
fn shared(block_bytes: usize, memtable_bytes: usize) -> Arc<RocksShared> {
    static CACHE: Mutex<BTreeMap<(usize, usize), Arc<RocksShared>>> = Mutex::new(BTreeMap::new());
    let new = || {
        RocksShared::new(RocksSettings {
            block_cache_bytes: 4 << 20,
            memtables_bytes: 16 << 20,
            memtable_bytes,
            block_bytes,
            run_rows: 2,
            ..RocksSettings::default()
        })
        .unwrap()
    };
    let mut cache = CACHE.lock().unwrap();
    cache.entry((block_bytes, memtable_bytes)).or_insert_with(new).clone()
}

impl Run {
    fn new(options: &Options) -> Run {
        let mut run = Run {
            engine: OpenEngine::Memory(MemoryEngine::new()),
            shared: options.rocks.map(|(block, memtable)| shared(block, memtable)),
            series: options.series,
            dir: tempfile::tempdir().unwrap(),
            dir_number: 0,
            schema: world::schema(),
            safe_point: CommitTs::MIN,
            greatest: CommitTs::MIN,
        };
        if run.shared.is_some() {
            run.open();
        }
        run.set_schema();
        run
    }

    fn set_schema(&self) {
        let schema = self.schema.clone();
        let schema = if self.series {
            world::with_series(schema)
        } else {
            schema
        };
        self.engine().set_schema(Arc::new(schema));
        self.engine().set_purge_horizon(self.safe_point);
    }

    fn engine(&self) -> &dyn Engine {
        match &self.engine {
            OpenEngine::Memory(engine) => engine,
            OpenEngine::Rocks(engine) => &**engine,
            OpenEngine::Closed => panic!("the engine is closed only while reopening"),
        }
    }

    fn path(&self) -> PathBuf {
        self.dir.path().join(self.dir_number.to_string())
    }

    /// Opens the current directory.
    fn open(&mut self) {
        // Close the old engine first, because a directory can be open only once.
        self.engine = OpenEngine::Closed;
        self.engine = match &self.shared {
            Some(shared) => {
                let clock = ManualClock::new(LATEST_NOW).shared();
                OpenEngine::Rocks(Box::new(RocksEngine::open(&self.path(), shared, clock).unwrap()))
            }
            None => OpenEngine::Memory(MemoryEngine::open_checkpoint(&self.path()).unwrap()),
        };
        self.set_schema();
    }

    fn copy(&mut self) {
        self.dir_number += 1;
        self.engine().checkpoint(&self.path()).unwrap();
        self.open();
    }

    fn maintenance(&mut self, action: Maintenance) {
        let safe_point = GcSafePoint {
            purge_horizon: self.safe_point,
            now_micros: LATEST_NOW,
        };
        match action {
            Maintenance::Nothing => {}
            Maintenance::Flush => self.engine().flush().unwrap(),
            Maintenance::Compact => {
                self.engine().flush().unwrap();
                match &self.engine {
                    OpenEngine::Memory(engine) => engine.compact(LATEST_NOW).unwrap(),
                    OpenEngine::Rocks(engine) => engine.compact(),
                    OpenEngine::Closed => {}
                }
            }
            Maintenance::Restart => {
                self.engine().flush().unwrap();
                match &self.engine {
                    OpenEngine::Memory(engine) => {
                        engine.crash();
                        self.set_schema();
                    }
                    _ => self.open(),
                }
            }
            Maintenance::Copy => self.copy(),
            Maintenance::Collect => _ = self.engine().collect_garbage(safe_point).unwrap(),
            Maintenance::SealPartly => {
                if let OpenEngine::Rocks(engine) = &self.engine {
                    engine.seal_partly().unwrap();
                }
            }
            Maintenance::CollectAsLarge => {
                if let OpenEngine::Rocks(engine) = &self.engine {
                    engine.seal_all().unwrap();
                    engine.drop_expired(LATEST_NOW).unwrap();
                    engine.collect_as_large(safe_point).unwrap();
                }
            }
        }
    }

    fn step(&mut self, operation: &Operation) -> Option<ReadResult> {
        match operation {
            Operation::Write(entries) => {
                let entries = arriving(entries, self.safe_point);
                write_engine(self.engine(), &entries).unwrap();
                self.greatest = entries
                    .iter()
                    .map(world::commit_ts_of)
                    .fold(self.greatest, CommitTs::max);
            }
            Operation::SafePoint(n) => {
                self.safe_point = self.safe_point.max(commit_ts(*n));
                self.engine().set_purge_horizon(self.safe_point);
            }
            Operation::Ttl(f, ttl) => {
                let tombstone = world::set_ttl(&mut self.schema.families[*f], *ttl, self.greatest.max(self.safe_point));
                self.step(&Operation::Write(Vec::from_iter(tombstone)));
                self.set_schema();
            }
            Operation::Read(spec) => {
                return Some((
                    read_engine(self.engine(), spec, NOW).unwrap(),
                    world::digest(self.engine()),
                ));
            }
        }
        None
    }
}

fn arriving(entries: &[RowEntry], safe_point: CommitTs) -> Vec<RowEntry> {
    entries
        .iter()
        .filter(|entry| world::commit_ts_of(entry) > safe_point)
        .cloned()
        .collect()
}

/// The oracle's results.
fn expected(list: &[Operation]) -> Vec<ReadResult> {
    let (mut oracle, mut schema) = (Oracle::new(), world::schema());
    let (mut safe_point, mut greatest) = (CommitTs::MIN, CommitTs::MIN);
    let mut results = Vec::new();
    for operation in list {
        match operation {
            Operation::Write(entries) => {
                for entry in arriving(entries, safe_point) {
                    greatest = greatest.max(world::commit_ts_of(&entry));
                    oracle.add(entry);
                }
            }
            Operation::SafePoint(n) => safe_point = safe_point.max(commit_ts(*n)),
            Operation::Read(spec) => {
                results.push((
                    oracle.read(spec, &schema, NOW),
                    oracle.digest(&RowRange::all(), &schema, NOW),
                ));
            }
            Operation::Ttl(f, ttl) => {
                if let Some(tombstone) = world::set_ttl(&mut schema.families[*f], *ttl, greatest.max(safe_point)) {
                    greatest = world::commit_ts_of(&tombstone);
                    oracle.add(tombstone);
                }
            }
        }
    }
    results
}

fn results(list: &[Operation], options: &Options) -> Vec<ReadResult> {
    let mut run = Run::new(options);
    let mut results = Vec::new();
    for (at, operation) in list.iter().enumerate() {
        results.extend(run.step(operation));
        run.maintenance(options.maintenance[at % options.maintenance.len()]);
    }
    results
}

fn assert_same_results(list: &[Operation], all: &[Options]) -> Result<(), TestCaseError> {
    let expected = expected(list);
    for options in all {
        prop_assert_eq!(&results(list, options), &expected, "{}", options.name);
    }
    Ok(())
}

fn any_read() -> impl Strategy<Value = Operation> {
    let rows = prop_oneof![
        2 => Just(RowRange::all()),
        1 => Just(RowRange::row(b"a")),
        1 => Just(RowRange { start: "a".into(), end: Some("b".into()) }),
    ];
    let qualifier = prop_oneof![
        3 => Just(QualifierFilter::Any),
        1 => Just(QualifierFilter::Prefix("x".into())),
        1 => Just(QualifierFilter::Exact(vec!["".into(), "y".into()])),
    ];
    let some = |max: u32| proptest::option::weighted(0.3, 1..max);
    (rows, any::<bool>(), qualifier, some(3), some(4)).prop_map(|(rows, reverse, qualifier, latest, cells_per_row)| {
        let filter = ReadFilter {
            qualifier,
            latest,
            cells_per_row,
            ..ReadFilter::default()
        };
        let ranges = vec![rows];
        let rows_limit = None;
        Operation::Read(Box::new(ReadSpec {
            ranges,
            reverse,
            filter,
            rows_limit,
            resume_after: None,
        }))
    })
}

fn any_list(length: usize) -> impl Strategy<Value = Vec<Operation>> {
    let ttl = prop_oneof![Just(None), (1i64..5).prop_map(Some)];
    let one = prop_oneof![
        8 => proptest::collection::vec(any_entry(), 1..10).prop_map(Operation::Write),
        2 => (0u64..40).prop_map(Operation::SafePoint),
        2 => world::any_limit(0..2).prop_map(|limit| Operation::Write(vec![limit])),
        1 => (0usize..2, ttl).prop_map(|(f, ttl)| Operation::Ttl(f, ttl)),
        8 => any_read(),
    ];
    proptest::collection::vec(one, length / 2..length)
}

/// Too slow for `./x test` without `--all`.
mod extended {
    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig { cases: 150, failure_persistence: None, ..ProptestConfig::default() })]

        /// O2, O15, INV-10 in memory.
        #[test]
        fn options_do_not_change_results_in_memory(list in any_list(40)) {
            assert_same_results(&list, MEMORY)?;
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 4, failure_persistence: None, ..ProptestConfig::default() })]

        /// O2, O15, INV-10 on disk.
        #[test]
        fn options_do_not_change_results_on_disk(list in any_list(40)) {
            assert_same_results(&list, ROCKS)?;
        }
    }
}
