//! The `HoldHistory` command.

use crate::command::CommandOutput;
use crate::state::{CatalogState, Outcome};
use tidemark_base::TableId;

/// No effect if the table has been dropped.
pub(crate) fn apply(state: &mut CatalogState, table: TableId, as_of_ms: u64, now_ms: u64) -> Outcome {
    match state.view.tables.get_mut(&table) {
        Some(table) if table.needs_hold(as_of_ms, now_ms) => {
            table.hold(as_of_ms, now_ms);
            table.revision += 1;
            Outcome::changed(CommandOutput::Done)
        }
        _ => Outcome::unchanged(CommandOutput::Done),
    }
}
