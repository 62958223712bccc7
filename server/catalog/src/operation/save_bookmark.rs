//! The `SaveBookmark` command.

use crate::command::CommandOutput;
use crate::state::{CatalogState, Outcome};
use tidemark_base::TableId;

/// Leaves the table's revision alone, because no tablet needs to know. No effect if the table has been dropped.
pub(crate) fn apply(state: &mut CatalogState, table: TableId, process: u64) -> Outcome {
    let Some(table) = state.view.tables.get_mut(&table) else {
        return Outcome::unchanged(CommandOutput::Done);
    };
    table.timeline.save_bookmark(process, state.view.revision + 1);
    Outcome::changed(CommandOutput::Done)
}
