//! The `RenameTable` command. A restore also uses it, to publish a table once it is complete.

use crate::command::CommandOutput;
use crate::state::{CatalogState, Outcome};
use tidemark_base::names::check_name;
use tidemark_base::{Error, ErrorKind, Reason, Result, TableId};

/// Gives the table a name that is not in use. Regions pair tables by name, so it must have no links.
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
    if !table.links.is_empty() {
        let (old, peers): (_, Vec<&str>) = (&table.name, table.links.keys().map(String::as_str).collect());
        let message = format!("table {old} is replicated with {}", peers.join(", "));
        let action = format!(
            "for each peer, run tidemark replication disable {old} --peer {peer}; run tidemark table rename {old} \
             {name} in each region; then tidemark replication enable {name} --peer {peer}",
            peer = peers[0]
        );
        return Err(
            Error::new(ErrorKind::FailedPrecondition, Reason::TableReplicated, message)
                .object(format!("table {old}"))
                .action(action),
        );
    }
    name.clone_into(&mut table.name);
    table.renamed = true;
    Ok(Outcome::changed(CommandOutput::Table(id)))
}
