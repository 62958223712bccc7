//! `tidemark check-put`: a conditional write.

use super::put::{assignments, mutation};
use crate::context::Context;
use crate::failure::{ExitStatus, Failure, Result};
use crate::peer_wait::PeerWait;
use crate::syntax::bytes::{column, unescape};
use crate::syntax::value::{Assignment, TableTypes};
use clap::{ArgGroup, Args};
use tidemark_client::{CompareOp, Filter, RowMutation, SERVER_TIMESTAMP};

/// Atomically write cells to a row if a condition holds; exit with code 1 if it does not
#[derive(Debug, Args)]
#[command(
    override_usage = "tidemark check-put <--if ...|--if-present ...|--if-absent ...> \
        <TABLE> <ROW> <FAMILY:QUALIFIER=VALUE>...",
    group(ArgGroup::new("condition").required(true).args(["if_value", "if_present", "if_absent"])),
    before_help = "\
Examples:
  tidemark check-put telemetry device-17 --if meta:owner=alice meta:owner=bob
  tidemark check-put telemetry device-17 --if-absent meta:owner meta:owner=alice"
)]
pub(crate) struct CheckPut {
    /// Table name
    table: String,
    /// Row key
    row: String,
    /// Cells to write
    #[arg(value_name = "FAMILY:QUALIFIER=VALUE", required = true)]
    cells: Vec<String>,
    /// Require the column's newest value to equal this value
    #[arg(long = "if", value_name = "FAMILY:QUALIFIER=VALUE")]
    if_value: Option<String>,
    /// Require the family or column to have a cell
    #[arg(long, value_name = "FAMILY[:QUALIFIER]")]
    if_present: Option<String>,
    /// Require the family or column to have no cells
    #[arg(long, value_name = "FAMILY[:QUALIFIER]")]
    if_absent: Option<String>,
    #[command(flatten)]
    peer_wait: PeerWait,
}

pub(crate) async fn run(check: CheckPut, context: &Context) -> Result<()> {
    let (row, cells) = (unescape(&check.row)?, assignments(&check.cells)?);
    let expected = check.if_value.as_deref().map(Assignment::parse).transpose()?;
    let table = context.table(&check.table).await?;
    let types = table.column_types().await?;
    let put = new_cells(&row, &cells, &types)?;
    let nothing = RowMutation::new(&row);
    let absent = check.if_absent.is_some();
    let predicate = match (&expected, check.if_present.as_ref().or(check.if_absent.as_ref())) {
        (Some(expected), _) => Filter::new()
            .families([&expected.family])
            .qualifiers([&expected.qualifier])
            .latest(1)
            .value(CompareOp::Equal, expected.value(&types)?),
        (None, Some(text)) => match column(text)? {
            (family, Some(qualifier)) => Filter::new().families([family]).qualifiers([qualifier]),
            (family, None) => Filter::new().families([family]),
        },
        (None, None) => return Err(Failure::usage("a condition is required")),
    };
    let (on_match, on_mismatch) = if absent { (nothing, put) } else { (put, nothing) };
    let write = check.peer_wait.run(table, |table| async move {
        table
            .check_and_mutate(&row, Some(predicate), on_match, on_mismatch)
            .await
    });
    let matched = write.await?;
    if matched.value == absent {
        let message = format!("nothing was written: the condition does not hold for row {}", check.row);
        let next = format!(
            "tidemark get {} {}",
            check.table,
            tidemark_base::shell::key(&unescape(&check.row)?)
        );
        return Err(Failure::new(ExitStatus::Rejected, message).hint(next));
    }
    Ok(matched.peer?)
}

/// Uses server timestamps. Only those are certain to make the new cells the newest of their columns.
fn new_cells(row: &[u8], cells: &[Assignment], types: &TableTypes) -> Result<RowMutation> {
    mutation(row, cells, types, SERVER_TIMESTAMP)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_cells_use_server_timestamps() {
        let cells = assignments(&["m:o=bob".into()]).unwrap();
        let expected = RowMutation::new("lock").put("m", "o", SERVER_TIMESTAMP, "bob");
        assert_eq!(new_cells(b"lock", &cells, &TableTypes::new()).unwrap(), expected);
    }
}
