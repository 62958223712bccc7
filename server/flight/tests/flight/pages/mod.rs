//! The page builder on the RocksDB engine, without a server.

mod bounds;
mod equivalence;

use std::sync::Arc;
use tidemark_arrow::layout::{Form, RowType};
use tidemark_arrow::page::{Limits, Page, PageBuilder, Position, Request, Selection};
use tidemark_base::schema::Layout;
use tidemark_base::{
    CellRef, ColumnTypes, CommitTs, FamilySettings, Hlc, RegionId, Result, RowRange, TableSchema, TimestampRange,
};
use tidemark_engine::{Engine, RocksEngine, RocksSettings, RocksShared, RowReader};
use tidemark_runtime::ManualClock;

/// The time at which TTLs are evaluated.
const NOW: i64 = 100;
/// A scan with more pages makes no progress.
const PAGES_MAX: usize = 20_000;

fn family(name: &str, block_micros: Option<i64>, types: ColumnTypes) -> FamilySettings {
    FamilySettings {
        layout: block_micros.map_or(Layout::Cells, |block_micros| Layout::Series { block_micros }),
        ..FamilySettings::typed(name, 0, types)
    }
}

fn commit_ts(sequence: usize) -> CommitTs {
    CommitTs {
        epoch: 0,
        hlc: Hlc::from_ms(sequence as u64 + 1),
        region: RegionId(1),
    }
}

fn request(form: Form) -> Request {
    Request {
        columns: Vec::new(),
        families: Vec::new(),
        form,
        row_type: RowType::String,
        timestamps: TimestampRange::ALL,
        conditions: Vec::new(),
        row_regex: None,
        latest: None,
    }
}

struct Store {
    engine: RocksEngine,
    schema: TableSchema,
    _dir: tempfile::TempDir,
}

impl Store {
    fn new(families: Vec<FamilySettings>) -> Store {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let shared = RocksShared::new(RocksSettings::default()).expect("valid settings");
        let engine = RocksEngine::open(&dir.path().join("t"), &shared, ManualClock::new(NOW).shared());
        let engine = engine.expect("a new engine");
        let mut schema = TableSchema::new(RegionId(1));
        schema.families = families;
        engine.set_schema(Arc::new(schema.clone()));
        Store {
            engine,
            schema,
            _dir: dir,
        }
    }

    /// Writes cells, given as timestamp, qualifier and value, in one commit.
    fn put<'a>(
        &self,
        row: &[u8],
        family: usize,
        sequence: usize,
        cells: impl Iterator<Item = (i64, &'a [u8], Vec<u8>)>,
    ) {
        let mut batch = self.engine.write_batch();
        for (timestamp, qualifier, value) in cells {
            batch.put_cell(CellRef {
                row,
                family: self.schema.families[family].id,
                qualifier,
                timestamp,
                commit_ts: commit_ts(sequence),
                value: &value,
            });
        }
        batch.commit().expect("a valid write");
    }

    fn select(&self, request: Request) -> Arc<Selection> {
        Arc::new(Selection::new(&self.schema, request).expect("a valid request"))
    }

    /// Passes each page from `start` on to `each`, with the position at which it began.
    fn scan(
        &self,
        selection: &Arc<Selection>,
        ranges: &[RowRange],
        mut start: Position,
        limits: Limits,
        mut each: impl FnMut(&Position, Page),
    ) -> Result<()> {
        for _ in 0..PAGES_MAX {
            let mut builder = PageBuilder::new(selection.clone(), start.clone(), limits);
            let spec = selection.read_spec(ranges, &start);
            (self.engine.aggregate(&spec, NOW, &mut builder, &|| true)).expect("a valid read");
            let page = builder.finish()?;
            let next = page.next.clone();
            each(&start, page);
            match next {
                Some(next) => start = next,
                None => return Ok(()),
            }
        }
        panic!("the scan does not end; it is at {start:?}");
    }
}
