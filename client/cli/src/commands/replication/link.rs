//! Creates a link after asking if that is needed, and gives the rollups of a table the table's links.

use crate::confirm::confirm;
use crate::failure::{Failure, Result};
use tidemark_client::{Admin, EnableOutcome, LinkOptions, Reason, TableInfo};

/// Enables replication. If the node refuses to merge rows or to end a history unasked, shows its plan and asks.
pub(super) async fn enable(
    admin: &Admin,
    table: &str,
    peer: &str,
    options: LinkOptions,
    yes: bool,
) -> Result<EnableOutcome> {
    match admin.enable_replication_with(table, peer, options).await {
        Err(error) if error.reason() == Reason::WouldLoseData => {}
        outcome => return Ok(outcome?),
    }
    let plan = admin.plan_replication(table, peer, options).await?;
    confirm(&format!("replicating {table} with {peer}"), &plan.consequences, yes)?;
    let confirmed = options.confirmed(true);
    Ok(admin.enable_replication_with(table, peer, confirmed).await?)
}

/// Links the rollups of `source` with `peer`, and returns their names.
///
/// The nodes do the same by themselves, but they can neither ask nor set the command's exit code.
pub(super) async fn enable_rollups(admin: &Admin, source: &str, peer: &str, yes: bool) -> Result<Vec<String>> {
    let mut names = Vec::new();
    for table in admin.list_tables().await? {
        if !follows(&table, source) {
            continue;
        }
        let name = table.name;
        // A rollup stays active-active, so that it follows the owner of its source.
        if let Err(failure) = enable(admin, &name, peer, LinkOptions::default(), yes).await {
            return Err(left_behind(failure, source, &name));
        }
        eprintln!("replicating the rollup {name} with {peer}");
        names.push(name);
    }
    Ok(names)
}

fn follows(table: &TableInfo, source: &str) -> bool {
    !table.is_local && table.rollup.as_ref().is_some_and(|rollup| rollup.source == source)
}

fn left_behind(failure: Failure, source: &str, rollup: &str) -> Failure {
    eprintln!("if {rollup} is meant to stay in this region: tidemark table alter {rollup} --local");
    failure
        .context(&format!("{source} is replicated, but its rollup {rollup} is not"))
        .partial()
}
