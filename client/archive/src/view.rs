//! `view`: the SQL that turns an archive's changes into readings. `readings` has the same rules.

use crate::arguments::{Dialect, View};

/// DuckDB hashes an anti join only if its condition has no OR, so absent bounds become extreme values: a family's name
/// sorts before `~`, and a row key has at most 4,096 bytes. It skips the files of puts for `<` and `>`, but not for OR.
const QUERY: &str = include_str!("view.sql");

pub fn statement(view: &View) -> String {
    let (kind, source) = match view.dialect {
        Dialect::Duckdb => ("VIEW", format!("delta_scan('{}')", view.from.replace('\'', "''"))),
        Dialect::Spark => ("TEMPORARY VIEW", format!("delta.`{}`", view.from.replace('`', "``"))),
    };
    format!(
        "CREATE OR REPLACE {kind} {} AS\n{}",
        view.name,
        QUERY.replace("ARCHIVE", &source)
    )
}
