//! The test fixture: an engine of any kind, and generators for row entries.

use bytes::Bytes;
use proptest::prelude::*;
use std::sync::{Arc, OnceLock};
use tempfile::TempDir;
use tidemark_base::row_entry::{OwnedScope, RowEntry};
use tidemark_base::schema::{Compression, Layout};
use tidemark_base::{
    CellRef, CommitTs, FamilyId, FamilySettings, Hlc, ReadSpec, RegionId, RowRange, TableSchema, TimestampRange,
    TombstoneRef, VersionLimit,
};
use tidemark_engine::{
    Access, CellCursor, Engine, EngineError, GcSafePoint, MemoryEngine, RocksEngine, RocksSettings, RocksShared,
};
use tidemark_oracle::VisibleCell;
use tidemark_runtime::ManualClock;

/// The time at which reads run: 5 s after the epoch.
pub const NOW: i64 = 5_000_000;
/// [`NOW`] plus the maximum clock offset (R8). GC at this time drops nothing that reads can see.
pub const LATEST_NOW: i64 = NOW + 10_000_000;
/// Families `a` and `b` are in the schema at first, `c` is not.
pub const FAMILIES: [&str; 3] = ["a", "b", "c"];

pub fn family(index: usize) -> FamilyId {
    FamilyId::derive(FAMILIES[index], 0)
}

pub fn schema() -> TableSchema {
    let mut schema = TableSchema::new(RegionId(1));
    schema.families = (0..2).map(new_family).collect();
    schema
}

/// Gives all families but `b` the series layout, with time blocks so short that a few timestamps span several.
pub fn with_series(mut schema: TableSchema) -> TableSchema {
    for settings in &mut schema.families {
        if settings.name != FAMILIES[1] {
            settings.layout = Layout::Series { block_micros: 3 };
        }
    }
    schema
}

/// Each family uses a different codec, and therefore a different RocksDB column family.
pub fn new_family(index: usize) -> FamilySettings {
    let mut family = FamilySettings::new(FAMILIES[index], 0);
    family.compression = [Compression::Lz4, Compression::Zstd, Compression::None][index];
    family
}

/// The `n`th commit timestamp. They start 20 s after the epoch, so applying one passes [`LATEST_NOW`].
///
/// The owner changes at 10, 20 and 30, and each has an earlier clock, so the order of hlcs alone is wrong.
pub fn commit_ts(n: u64) -> CommitTs {
    let changes = (n / 10).min(3);
    CommitTs {
        epoch: changes as u32 * 0x1_0001,
        hlc: Hlc::from_ms(20_000 + n + (3 - changes) * 40),
        region: RegionId(1),
    }
}

pub fn cell(row: &str, family_index: usize, qualifier: &str, timestamp: i64, n: u64, value: &str) -> RowEntry {
    RowEntry::Cell {
        row: row.to_owned().into(),
        family: family(family_index),
        qualifier: qualifier.to_owned().into(),
        timestamp,
        commit_ts: commit_ts(n),
        value: value.to_owned().into(),
    }
}

pub fn tombstone(row: &str, scope: OwnedScope, timestamps: TimestampRange, n: u64) -> RowEntry {
    RowEntry::Tombstone {
        row: row.to_owned().into(),
        scope,
        timestamps,
        commit_ts: commit_ts(n),
    }
}

/// A limit entry over all rows.
pub fn limit(family_index: usize, max_versions: Option<u32>, n: u64) -> RowEntry {
    RowEntry::Limit(VersionLimit {
        rows: RowRange::all(),
        family: family(family_index),
        max_versions,
        commit_ts: commit_ts(n),
    })
}

/// Changes a TTL at [`NOW`] as a tablet does. Raising it takes a tombstone that follows the commit timestamp `last`.
pub fn set_ttl(family: &mut FamilySettings, ttl: Option<i64>, last: CommitTs) -> Option<RowEntry> {
    let old = std::mem::replace(&mut family.ttl_micros, ttl)?;
    ttl.is_none_or(|ttl| ttl > old).then(|| RowEntry::Tombstone {
        row: Bytes::new(),
        scope: OwnedScope::RowRange {
            end: None,
            family: Some(family.id),
        },
        timestamps: TimestampRange {
            from: i64::MIN,
            to: NOW - old,
        },
        commit_ts: CommitTs {
            hlc: last.hlc + 1,
            ..last
        },
    })
}

pub fn commit_ts_of(entry: &RowEntry) -> CommitTs {
    match entry {
        RowEntry::Cell { commit_ts, .. } | RowEntry::Tombstone { commit_ts, .. } => *commit_ts,
        RowEntry::Limit(limit) => limit.commit_ts,
    }
}

/// An engine under test.
pub enum World {
    Memory(MemoryEngine, Option<Arc<TableSchema>>),
    Rocks {
        engine: Option<Box<RocksEngine>>,
        /// Use the series layout for all families but one.
        series: bool,
        dir: TempDir,
        schema: Option<Arc<TableSchema>>,
    },
}

pub fn shared() -> &'static Arc<RocksShared> {
    static SHARED: OnceLock<Arc<RocksShared>> = OnceLock::new();
    SHARED.get_or_init(|| {
        RocksShared::new(RocksSettings {
            block_cache_bytes: 8 << 20,
            memtables_bytes: 64 << 20,
            memtable_bytes: 4 << 20,
            run_rows: 2,
            file_bytes_min: 0,
            ..RocksSettings::default()
        })
        .unwrap()
    })
}

pub fn open(dir: &std::path::Path) -> Result<RocksEngine, EngineError> {
    RocksEngine::open(dir, shared(), ManualClock::new(LATEST_NOW).shared())
}

impl World {
    pub fn memory() -> World {
        World::Memory(MemoryEngine::new(), None)
    }

    pub fn rocks() -> World {
        World::rocks_with(false)
    }

    /// A RocksDB engine with series families and one cell family.
    pub fn series() -> World {
        World::rocks_with(true)
    }

    fn rocks_with(series: bool) -> World {
        let dir = tempfile::tempdir().unwrap();
        let engine = Some(Box::new(open(&dir.path().join("t")).unwrap()));
        World::Rocks {
            engine,
            series,
            dir,
            schema: None,
        }
    }

    /// The in-memory engine and RocksDB in both layouts, each with the default schema.
    pub fn all() -> [World; 3] {
        let mut worlds = [World::memory(), World::rocks(), World::series()];
        worlds.iter_mut().for_each(|world| world.set_schema(schema()));
        worlds
    }

    pub fn engine(&self) -> &dyn Engine {
        match self {
            World::Memory(engine, _) => engine,
            World::Rocks { engine, .. } => &**engine.as_ref().expect("open between calls"),
        }
    }

    pub fn set_schema(&mut self, new: TableSchema) {
        let new = Arc::new(match self {
            World::Rocks { series: true, .. } => with_series(new),
            _ => new,
        });
        self.engine().set_schema(new.clone());
        match self {
            World::Memory(_, schema) | World::Rocks { schema, .. } => *schema = Some(new),
        }
    }

    /// The RocksDB engine, unless this is the in-memory one.
    pub fn rocks_engine(&self) -> Option<&RocksEngine> {
        match self {
            World::Memory(..) => None,
            World::Rocks { engine, .. } => engine.as_deref(),
        }
    }

    /// Moves all series cells from the head to blocks.
    pub fn seal(&self) {
        if let Some(engine) = self.rocks_engine() {
            engine.seal_all().unwrap();
        }
    }

    /// Runs the GC of a large tablet. The in-memory engine has only the other kind.
    pub fn collect_as_large(&self, safe_point: GcSafePoint) {
        match self.rocks_engine() {
            Some(engine) => engine.collect_as_large(safe_point).unwrap(),
            None => self.engine().collect_garbage(safe_point).unwrap(),
        };
    }

    /// All background work: a seal, then a compaction.
    pub fn compact(&self) {
        self.seal();
        self.compact_unsealed();
    }

    /// Background compaction of everything that is flushed.
    pub fn compact_unsealed(&self) {
        match self {
            World::Memory(engine, _) => engine.compact(LATEST_NOW).unwrap(),
            World::Rocks { engine, .. } => engine.as_ref().expect("open between calls").compact(),
        }
    }

    /// Discards unflushed data and reopens the engine.
    pub fn crash(&mut self) {
        match self {
            World::Memory(engine, schema) => {
                engine.crash();
                if let Some(schema) = schema {
                    engine.set_schema(schema.clone());
                }
            }
            World::Rocks {
                engine, dir, schema, ..
            } => {
                drop(engine.take());
                let opened = open(&dir.path().join("t")).unwrap();
                if let Some(schema) = schema {
                    opened.set_schema(schema.clone());
                }
                *engine = Some(Box::new(opened));
            }
        }
    }
}

/// Generates entries in a small keyspace, so that they collide. Values derive from the other fields (R5).
pub fn any_entry() -> impl Strategy<Value = RowEntry> {
    let row = prop_oneof![Just(""), Just("a"), Just("a\0"), Just("b")];
    let qualifier = prop_oneof![Just(""), Just("x"), Just("x\0"), Just("y")];
    let timestamp = || NOW - 5..NOW + 2;
    let cells = (row.clone(), 0usize..3, qualifier.clone(), timestamp(), 0u64..40)
        .prop_map(|(row, f, q, v, n)| cell(row, f, q, v, n, &format!("{n}/{v}/{q}")));
    let timestamps = prop_oneof![
        3 => Just(TimestampRange::ALL),
        1 => timestamp().prop_map(TimestampRange::one),
        1 => (timestamp(), timestamp()).prop_map(|(a, b)| TimestampRange { from: a.min(b), to: a.max(b) }),
    ];
    let scope = (
        0usize..3,
        qualifier,
        prop_oneof![Just(None), Just(Some("a\0")), Just(Some("b"))],
        0u8..9,
    )
        .prop_map(|(f, q, end, kind)| match kind {
            0..=3 => OwnedScope::Column {
                family: family(f),
                qualifier: q.into(),
            },
            4 | 5 => OwnedScope::Family { family: family(f) },
            6 => OwnedScope::Row,
            _ => OwnedScope::RowRange {
                family: (kind == 8).then(|| family(f)),
                end: end.map(|end: &str| end.to_owned().into()),
            },
        });
    let tombstones = (row, scope, timestamps, 0u64..40).prop_map(|(row, s, v, n)| tombstone(row, s, v, n));
    prop_oneof![5 => cells, 1 => tombstones]
}

/// Generates limit entries for one of `families`, over all or some rows.
pub fn any_limit(families: std::ops::Range<usize>) -> impl Strategy<Value = RowEntry> {
    let rows = prop_oneof![
        3 => Just(RowRange::all()),
        1 => Just(RowRange { start: "".into(), end: Some("a\0".into()) }),
        1 => Just(RowRange { start: "a\0".into(), end: None }),
    ];
    (rows, families, proptest::option::weighted(0.8, 1u32..4), 0u64..40).prop_map(|(rows, f, max_versions, n)| {
        RowEntry::Limit(VersionLimit {
            rows,
            family: family(f),
            max_versions,
            commit_ts: commit_ts(n),
        })
    })
}

/// Generates entries in one column, to exercise version limits.
pub fn any_entry_of_one_column() -> impl Strategy<Value = RowEntry> {
    let timestamp = || NOW - 5..NOW + 2;
    let cells = (timestamp(), 0u64..40).prop_map(|(v, n)| cell("a", 0, "x", v, n, &format!("{n}/{v}/x")));
    let timestamps = prop_oneof![
        1 => Just(TimestampRange::ALL),
        4 => timestamp().prop_map(TimestampRange::one),
    ];
    let column = OwnedScope::Column {
        family: family(0),
        qualifier: "x".into(),
    };
    let tombstones = (timestamps, 0u64..40).prop_map(move |(v, n)| tombstone("a", column.clone(), v, n));
    prop_oneof![5 => cells, 1 => tombstones]
}

/// Runs one read and returns its cells in the oracle's form.
pub fn read_once(engine: &dyn Engine, spec: &ReadSpec, now_micros: i64) -> Result<Vec<VisibleCell>, EngineError> {
    let mut all = Vec::new();
    walk(&mut *engine.read(spec, now_micros)?, &mut all)?;
    Ok(all)
}

/// Like [`read_once`], but also checks that an in-memory read returns the same cells or a prefix of them. There must be
/// no concurrent writer.
pub fn read_engine(engine: &dyn Engine, spec: &ReadSpec, now_micros: i64) -> Result<Vec<VisibleCell>, EngineError> {
    let all = read_once(engine, spec, now_micros)?;
    let mut seen = Vec::new();
    let walked = engine
        .read_with(spec, now_micros, Access::InMemory)
        .and_then(|mut cursor| walk(&mut *cursor, &mut seen));
    match walked {
        Err(EngineError::NotInMemory(_)) => assert!(all.starts_with(&seen), "{seen:?} is not a prefix of {all:?}"),
        walked => assert_eq!((walked, &seen), (Ok(()), &all), "in memory, of {spec:?}"),
    }
    Ok(all)
}

/// Collects a cursor's cells and checks its row start flags.
pub fn walk(cursor: &mut dyn CellCursor, out: &mut Vec<VisibleCell>) -> Result<(), EngineError> {
    while cursor.advance()? {
        let cell = cursor.cell();
        let starts = out.last().is_none_or(|last| last.row != cell.row);
        assert_eq!(cursor.is_row_start(), starts, "row start of {cell:?}");
        out.push(visible(&cell));
    }
    Ok(())
}

/// A cell in the oracle's form.
pub fn visible(cell: &CellRef<'_>) -> VisibleCell {
    VisibleCell {
        row: Bytes::copy_from_slice(cell.row),
        family: cell.family,
        qualifier: Bytes::copy_from_slice(cell.qualifier),
        timestamp: cell.timestamp,
        commit_ts: cell.commit_ts,
        value: Bytes::copy_from_slice(cell.value),
    }
}

/// Writes entries in one atomic batch.
pub fn write_engine<'a>(
    engine: &dyn Engine,
    entries: impl IntoIterator<Item = &'a RowEntry>,
) -> Result<(), EngineError> {
    let mut batch = engine.write_batch();
    for entry in entries {
        match entry {
            RowEntry::Cell {
                row,
                family,
                qualifier,
                timestamp,
                commit_ts,
                value,
            } => batch.put_cell(CellRef {
                row,
                family: *family,
                qualifier,
                timestamp: *timestamp,
                commit_ts: *commit_ts,
                value,
            }),
            RowEntry::Tombstone {
                row,
                scope,
                timestamps,
                commit_ts,
            } => batch.put_tombstone(TombstoneRef {
                row,
                scope: scope.borrow(),
                timestamps: *timestamps,
                commit_ts: *commit_ts,
            }),
            RowEntry::Limit(limit) => batch.put_limit(limit),
        }
    }
    batch.commit()
}

/// The engine's digest of everything, in the oracle's form.
pub fn digest(engine: &dyn Engine) -> tidemark_oracle::Digest {
    let digest = engine
        .digest(&RowRange::all(), TimestampRange::ALL, CommitTs::MAX, NOW, &|| true)
        .unwrap();
    tidemark_oracle::Digest {
        rows: digest.rows,
        cells: digest.cells,
        content_hash: digest.content_hash,
        commit_ts_hash: digest.commit_ts_hash,
    }
}
