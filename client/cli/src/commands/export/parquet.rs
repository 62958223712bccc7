//! Exports to Parquet: finds the columns and days of the selection, and scans one day after the other.

use super::{Export, RowKeyType, find_columns, new_column};
use crate::columns::warn_of_missing_columns;
use crate::context::Context;
use crate::failure::{ExitStatus, Failure, Result};
use crate::listing::{Progress, for_each_chunk};
use crate::output::print_record;
use crate::syntax::selection::Selection;
use futures::TryStreamExt;
use std::collections::BTreeSet;
use std::time::Instant;
use tidemark_client::{AggregateRequest, Cell, Filter, Interval, Row, ScanRequest, Table, Timestamp, TimestampRange};
use tidemark_parquet::layout::{Families, RowType};
use tidemark_parquet::{DAY_MICROS, ParquetError, Shape, Target};

/// How many keys decide the type of the row field.
const SAMPLE_ROWS: u64 = 100;

impl From<ParquetError> for Failure {
    fn from(error: ParquetError) -> Failure {
        // Like an I/O error, it is not the fault of one record, so `import --on-error skip` must not skip it.
        let failure = Failure::from(std::io::Error::other(error.to_string())).hint(error.action());
        match error {
            ParquetError::Store { .. } => failure.unavailable(),
            _ => failure,
        }
    }
}

pub(super) async fn run(export: Export, context: &Context) -> Result<()> {
    let started = Instant::now();
    let to = export.to.as_deref().and_then(|to| to.to_str());
    let to = to.ok_or_else(|| Failure::usage("Parquet is not written to stdout").hint("add --to FILE.parquet"))?;
    // Relative times are resolved once, for all scans.
    let timestamps = export.selection.cells.timestamps()?;
    let target = Target::open(to, export.partition_by.is_some())?;
    let client = context.client().await?;
    let families = client.admin().get_table(&export.table).await?.families;
    let families = Families::new(families.into_iter().map(|f| (f.name, f.types)).collect());
    let table = client
        .table(&export.table)
        .with_consistency(export.consistency.announce());
    warn_of_missing_columns(&table, &export.selection).await;
    let selection = without_hidden(export.selection, &families)?;

    let shape = if export.wide {
        wide_shape(&table, &selection, timestamps, &families).await?
    } else {
        Shape::Long
    };
    let windows = match export.partition_by {
        Some(_) => days(&table, &selection, timestamps).await?,
        None => vec![timestamps],
    };
    let row_type = match export.row_type {
        Some(RowKeyType::Binary) => RowType::Binary,
        Some(RowKeyType::String) => RowType::String,
        None => sample_row_type(&table, &selection).await?,
    };
    let mut files = tidemark_parquet::Export::start(target, shape, row_type)?;
    let mut push = |row: &[u8], cells: &[Cell]| {
        if files.push(row, cells)? < cells.len() {
            return Err(new_column(row));
        }
        Ok(())
    };
    for window in windows {
        let mut scan = selection.wide_scan()?;
        scan.filter = scan.filter.timestamps(window);
        if export.wide {
            scan.run(&table, &mut push).await?;
        } else {
            let mut progress = Progress::default();
            for_each_chunk(&table, scan.request(), &mut progress, |row| push(&row.key, &row.cells)).await?;
        }
    }
    let totals = files.finish()?;
    let fields = [
        ("files", totals.files.into()),
        ("records", totals.records.into()),
        ("cells", totals.cells.into()),
        ("bytes", totals.bytes.into()),
        ("seconds", (started.elapsed().as_millis() as f64 / 1_000.0).into()),
    ];
    print_record(context.format, &fields)
}

/// Selects the families that are not hidden, unless the selection names its columns.
fn without_hidden(mut selection: Selection, families: &Families) -> Result<Selection> {
    if selection.cells.columns.is_empty() {
        selection.cells.columns = families.visible().map(str::to_owned).collect();
    }
    if selection.cells.columns.is_empty() {
        let message = "the names of all families start with _, and such families are exported only on request";
        return Err(Failure::usage(message).hint("name them with --family"));
    }
    Ok(selection)
}

async fn wide_shape(
    table: &Table,
    selection: &Selection,
    timestamps: TimestampRange,
    families: &Families,
) -> Result<Shape> {
    let mut scan = selection.wide_scan()?;
    scan.filter = scan.filter.timestamps(timestamps);
    let found = find_columns(table, selection, &scan).await?;
    let columns = found
        .iter()
        .map(|(family, qualifier)| families.column(family, qualifier));
    let columns = columns.collect::<tidemark_base::Result<Vec<_>>>();
    let fields = columns.and_then(|columns| families.with_others(&columns));
    Ok(Shape::Wide(fields.map_err(|error| {
        Failure::new(ExitStatus::Rejected, error.to_string())
    })?))
}

/// The type that the first keys need.
async fn sample_row_type(table: &Table, selection: &Selection) -> Result<RowType> {
    let keys = ScanRequest::ranges(selection.ranges()?).filter(Filter::new().cells_per_row(1).strip_values());
    let rows: Vec<Row> = table.scan(keys.limit(SAMPLE_ROWS)).try_collect().await?;
    Ok(RowType::of(rows.iter().map(|row| &row.key[..])))
}

/// The parts of `timestamps` that fall on each UTC day with a selected cell. The servers find the days, so that an
/// outlier in 1970 does not cost a scan for every day since.
async fn days(table: &Table, selection: &Selection, timestamps: TimestampRange) -> Result<Vec<TimestampRange>> {
    let scan = ScanRequest::ranges(selection.ranges()?).filter(selection.filter()?.timestamps(timestamps));
    let mut groups = table.aggregate(AggregateRequest::of(scan).interval(Interval::Micros(DAY_MICROS)));
    let mut starts = BTreeSet::new();
    while let Some(group) = groups.try_next().await? {
        starts.insert(group.bucket.as_micros());
    }
    let window = |start: i64| TimestampRange {
        start: timestamps.start.max(Some(Timestamp::from_micros(start))),
        end: [
            timestamps.end,
            start.checked_add(DAY_MICROS).map(Timestamp::from_micros),
        ]
        .into_iter()
        .flatten()
        .min(),
    };
    Ok(starts.into_iter().map(window).collect())
}
