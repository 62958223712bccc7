//! What an operator can do when the regions of a table disagree about retention.

use tidemark_catalog::SchemaChange;

/// The operator's choices when region `from` has a change of retention that `at` lacks.
pub(crate) fn resolve_action(table: &str, change: &SchemaChange, at: &str, from: &str) -> String {
    let resync = |good: &str, other: &str| {
        format!("run in region {good}: tidemark replication resync {table} --peer {other} --yes")
    };
    let apply = format!("run in region {at}: tidemark table alter {table} --{change}");
    let keep = match change {
        SchemaChange::Drop(_) => rebuild_action(table, at, from),
        _ if change.deletes_cells() => resync(at, from),
        _ => return format!("if this persists, {apply}"),
    };
    format!("if this persists: to delete those cells in {at} too, {apply}; to keep them, {keep}")
}

/// How region `at` keeps a family that `other` has dropped. A dropped family never returns to a table (INV-30).
pub(crate) fn rebuild_action(table: &str, at: &str, other: &str) -> String {
    format!(
        "rebuild the table in {other}: export what only {other} has, run there tidemark replication disable {table} \
         --peer {at} --local-only (and for its other peers) and tidemark table drop {table}, then run in region {at}: \
         tidemark replication resync {table} --peer {other} --yes"
    )
}

/// How region `at` makes a change while its link with `other` is broken.
pub(crate) fn alter_alone_action(table: &str, change: &SchemaChange, at: &str, other: &str) -> String {
    format!(
        "run in region {at}: tidemark replication disable {table} --peer {other} --local-only if it still has that \
         link, then tidemark table alter {table} --{change}"
    )
}
