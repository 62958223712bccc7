//! Finds out which columns exist. A table declares only its families, so this reads the newest cell of each column.

use crate::failure::Result;
use crate::stderr::say;
use crate::syntax::bytes::escape;
use crate::syntax::selection::Selection;
use futures::TryStreamExt;
use std::time::Duration;
use tidemark_client::{AggregateGroup, AggregateRequest, Filter, ScanRequest, Table};

/// A warning is not worth a longer search.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(10);

/// A column that has a cell.
pub(crate) struct FoundColumn {
    /// `FAMILY:QUALIFIER`.
    pub(crate) name: String,
    /// The statistics of the column's selected cells.
    pub(crate) group: AggregateGroup,
}

/// The columns of the cells that a scan would return, in order.
pub(crate) async fn columns_of(table: &Table, scan: ScanRequest) -> Result<Vec<FoundColumn>> {
    let groups = table.aggregate(AggregateRequest::of(scan));
    let columns = groups.map_ok(|group| FoundColumn {
        name: format!("{}:{}", group.family, escape(&group.qualifier)),
        group,
    });
    Ok(columns.try_collect().await?)
}

/// Warns of each named column that no row in the key range has, because a misspelled name would select nothing. The
/// command itself reports any error.
pub(crate) async fn warn_of_missing_columns(table: &Table, selection: &Selection) {
    let (Ok(ranges), Ok(columns)) = (selection.ranges(), selection.named_columns()) else {
        return;
    };
    for (family, qualifier) in columns {
        let filter = Filter::new().columns([(&family, &qualifier)]).latest(1).strip_values();
        let filter = filter.as_of(selection.cells.as_of);
        let mut rows = table.scan(ScanRequest::ranges(ranges.clone()).filter(filter).limit(1));
        if let Ok(Ok(None)) = tokio::time::timeout(SEARCH_TIMEOUT, rows.try_next()).await {
            say(format_args!(
                "warning: no row in the key range has the column {family}:{}; list the columns: tidemark table columns {}",
                escape(&qualifier),
                table.name()
            ));
        }
    }
}
