//! The `RenameTable` command. A restore also uses it, to publish a table once it is complete.

use crate::command::CommandOutput;
use crate::state::{CatalogState, Outcome};
use tidemark_base::names::check_name;
use tidemark_base::{Error, ErrorKind, Reason, ReplicationMode, Result, TableId};

/// Gives the table a name that is not in use. Regions pair tables by name, so it must have no links, and it
/// stands alone afterwards. `history` is an unused history ID.
pub(crate) fn apply(state: &mut CatalogState, id: TableId, name: &str, history: String) -> Result<Outcome> {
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
        let (mode, owner) =
            (table.ownership.as_ref()).map_or_else(Default::default, |ours| (ours.mode, &ours.owner_name[..]));
        let action = format!(
            "for each peer, run tidemark replication disable {old} --peer {peer}, and repeat this command; to rename \
             the table everywhere, repeat it in each region, and then run in region {owner}: tidemark replication \
             enable {name} --peer NAME --mode {mode}",
            peer = peers[0]
        );
        return Err(Error::new(ErrorKind::FailedPrecondition, Reason::InUse, message)
            .object(format!("table {old}"))
            .action(action));
    }
    let former_name = std::mem::replace(&mut table.name, name.to_owned());
    let former_history = table.history.clone();
    table.renamed = true;
    // The operator has taken the table over, so no benchmark may drop it.
    table.is_benchmark = false;
    // No region owns a table with the new name, and no standby could take it over.
    if let Some(ours) = &mut table.ownership {
        (ours.mode, ours.failback) = (ReplicationMode::ActiveActive, Default::default());
        ours.witness = None;
        table.protection = Default::default();
        table.revision += 1;
    }
    // INV-87: an incomplete copy that is set aside must not pass for the original under its old name.
    if !std::mem::take(&mut table.gaps).is_empty() {
        table.history = history;
    }
    super::change_access::vacate_name(&mut state.view, &former_name, &former_history);
    Ok(Outcome::changed(CommandOutput::Table(id)))
}
