//! `view`: the SQL that turns an archive's changes into readings.

use crate::arguments::{Dialect, View};
use crate::delta::{Archive, Format, Job};
use crate::limits::FORMAT_TIMEOUT;

/// DuckDB hashes an anti join only if its condition has no OR, so absent bounds become extreme values: a family's name
/// sorts before `~`, and a row key has at most 4,096 bytes. The window lists `day`, so that a condition on `day` can
/// pass through the window and select the files.
const QUERY: &str = include_str!("view.sql");

pub async fn statement(view: &View) -> String {
    let (kind, source) = match view.dialect {
        Dialect::Duckdb => ("VIEW", format!("delta_scan('{}')", view.from.replace('\'', "''"))),
        Dialect::Spark => ("TEMPORARY VIEW", format!("delta.`{}`", view.from.replace('`', "``"))),
    };
    let query = match format_of(view).await {
        Format::ByDay => QUERY
            .replace("{is_put}", "kind = 'readings'")
            .replace("{is_delete}", "kind = 'deletes'")
            .replace("{day}", "day, "),
        Format::ByCommitDay => QUERY
            .replace("{is_put}", "operation = 'put'")
            .replace("{is_delete}", "operation <> 'put'")
            .replace("{day}", ""),
    };
    let query = query.replace("{archive}", &source);
    format!("CREATE OR REPLACE {kind} {} AS\n{query}", view.name)
}

/// Returns the archive's format, or assumes `ByDay` if the archive cannot be read: the query engine may be the only one
/// that knows the URL. A view of the wrong format is safe, because the view names a missing column.
async fn format_of(view: &View) -> Format {
    let read = async { Archive::open(&view.from)?.latest(&Job::default()).await };
    if let Ok(Ok(version)) = tokio::time::timeout(FORMAT_TIMEOUT, read).await {
        if version.origin().converted_version.is_some() && version.progress.is_none() {
            tracing::warn!("the conversion of this archive is not complete; run tidemark archive convert again");
        }
        return version.format;
    }
    tracing::warn!("cannot read an archive at this URL; the view is for an archive of release 0.3 or later");
    Format::ByDay
}
