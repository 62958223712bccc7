//! The `RenameTable` command, with which a restore publishes a table once it is complete.

use crate::command::CommandOutput;
use crate::state::{CatalogState, Outcome};
use tidemark_base::names::check_name;
use tidemark_base::{Error, ErrorKind, Reason, Result, TableId};

/// Gives the table a name that is not in use. Regions pair tables by name, so it must never have been linked.
pub(crate) fn apply(state: &mut CatalogState, id: TableId, name: &str) -> Result<Outcome> {
    check_name("table", name)?;
    match state.view.table(name) {
        Some(table) if table.id == id => return Ok(Outcome::unchanged(CommandOutput::Table(id))),
        Some(_) => {
            let message = format!("table {name} exists");
            return Err(Error::new(ErrorKind::AlreadyExists, Reason::TableExists, message)
                .object(format!("table {name}"))
                .action("choose another name"));
        }
        None => {}
    }
    let Some(table) = state.view.tables.get_mut(&id) else {
        let message = format!("no table has the ID {}", id.0);
        return Err(Error::new(ErrorKind::NotFound, Reason::TableNotFound, message)
            .action("list the tables: tidemark table list"));
    };
    if table.sync.is_some() || !table.links.is_empty() {
        let message = format!("table {} is or was replicated, so it cannot be renamed", table.name);
        return Err(
            Error::new(ErrorKind::FailedPrecondition, Reason::TableReplicated, message)
                .object(format!("table {}", table.name))
                .action("back it up and restore it under the new name: tidemark backup --help"),
        );
    }
    name.clone_into(&mut table.name);
    table.renamed = true;
    Ok(Outcome::changed(CommandOutput::Table(id)))
}
