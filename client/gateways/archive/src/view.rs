//! `view`: the SQL that turns an archive's changes into readings.

use crate::arguments::{Dialect, View};
use crate::delta::{Archive, Format, Job};
use crate::error::Result;
use crate::limits::FORMAT_TIMEOUT;

/// DuckDB hashes an anti join only if its condition has no OR, so absent bounds become extreme values: a family's name
/// sorts before `~`, and a row key has at most 4,096 bytes. The window lists `day` and `row_hex`, so that conditions
/// on them can pass through the window and select the files.
const QUERY: &str = include_str!("view.sql");

/// The columns of a put that the view needs, besides `day` and `row_hex`.
const COLUMNS: &str = "row, family, qualifier, timestamp, epoch, hlc, origin, snapshot,
      value_float64, value_int64, value_bool, value_string, value_bytes";

/// Which records of an archive have the column `row_hex`.
#[derive(Clone, Copy)]
enum RowHex {
    None,
    Some,
    All,
}

struct Layout {
    format: Format,
    row_hex: RowHex,
}

pub async fn statement(view: &View) -> String {
    let (kind, source) = match view.dialect {
        Dialect::Duckdb => ("VIEW", format!("delta_scan('{}')", view.from.replace('\'', "''"))),
        Dialect::Spark => ("TEMPORARY VIEW", format!("delta.`{}`", view.from.replace('`', "``"))),
    };
    let layout = layout_of(view).await;
    let query = QUERY.replace("{puts}", &puts(layout.row_hex));
    let query = match layout.format {
        Format::ByDay => query
            .replace("{is_put}", "kind = 'readings'")
            .replace("{is_delete}", "kind = 'deletes'")
            .replace("{day}", "day, "),
        Format::ByCommitDay => query
            .replace("{is_put}", "operation = 'put'")
            .replace("{is_delete}", "operation <> 'put'")
            .replace("{day}", ""),
    };
    let query = query.replace("{archive}", &source);
    format!("CREATE OR REPLACE {kind} {} AS\n{query}", view.name)
}

/// Engines skip files only by the stored `row_hex`, but a condition on it must also find the records without one.
/// The branch for those records opens every file, so the view has it only if the archive needs it.
fn puts(row_hex: RowHex) -> String {
    let stored = format!("SELECT {{day}}{COLUMNS}, row_hex\n    FROM {{archive}} WHERE {{is_put}}");
    let computed = format!("SELECT {{day}}{COLUMNS}, hex(row) AS row_hex\n    FROM {{archive}} a WHERE {{is_put}}");
    match row_hex {
        RowHex::None => computed,
        RowHex::All => stored,
        RowHex::Some => {
            format!("{stored} AND row_hex IS NOT NULL\n    UNION ALL\n    {computed} AND a.row_hex IS NULL")
        }
    }
}

/// Assumes the present layout if the archive cannot be read: the query engine may be the only one that knows the URL.
/// A view of the wrong layout is safe, because the view names a missing column.
async fn layout_of(view: &View) -> Layout {
    if let Ok(Ok(layout)) = tokio::time::timeout(FORMAT_TIMEOUT, read_layout(view)).await {
        return layout;
    }
    tracing::warn!(
        "cannot read an archive at this URL; the view is for an archive that release 0.4 has created or maintained, \
         and a query opens all files of a day"
    );
    Layout {
        format: Format::ByDay,
        row_hex: RowHex::Some,
    }
}

async fn read_layout(view: &View) -> Result<Layout> {
    let archive = Archive::open(&view.from)?;
    let version = archive.latest(&Job::default()).await?;
    if version.origin().converted_version.is_some() && version.progress.is_none() {
        tracing::warn!("the conversion of this archive is not complete; run tidemark archive convert again");
    }
    let row_hex = if !version.has_row_hex() {
        RowHex::None
    } else if archive.has_row_hex_throughout(&version)? {
        RowHex::All
    } else {
        RowHex::Some
    };
    if version.format == Format::ByDay && !matches!(row_hex, RowHex::All) {
        tracing::warn!("a query of one row may open all files; print the view again after: tidemark archive maintain");
    }
    Ok(Layout {
        format: version.format,
        row_hex,
    })
}
