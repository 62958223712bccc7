//! The `DropTable` command: removes the records immediately. Each node then deletes its replicas' files.

use crate::command::CommandOutput;
use crate::state::{CatalogState, Outcome};
use tidemark_base::{Error, ErrorKind, Reason, Result};

/// Removes the table and its tablets. Rejected while it is replicated, because the peer would keep shipping to it.
pub(crate) fn apply(state: &mut CatalogState, name: &str) -> Result<Outcome> {
    let table = state.view.table_or_error(name)?;
    table.check_no_history("dropping it")?;
    if !table.links.is_empty() {
        let peers: Vec<&str> = table.links.keys().map(String::as_str).collect();
        let message = format!("table {name} is replicated with {}", peers.join(", "));
        return Err(Error::new(ErrorKind::FailedPrecondition, Reason::InUse, message)
            .object(format!("table {name}"))
            .action(format!(
                "disable replication first: tidemark replication disable {name} --peer {}",
                peers[0]
            )));
    }
    let id = table.id;
    let history = table.history.clone();
    // INV-104. A revocation would reach the peers, whose copies of a replicated table need its grants.
    let lives_on = !table.gaps.is_empty() || !table.regions.is_empty();
    if !lives_on && state.view.access.grants_on(name) > 0 {
        state.view.access = std::sync::Arc::new(state.view.access.without_table(name));
    }
    super::change_access::vacate_name(&mut state.view, name, &history);
    state.view.tables.remove(&id);
    state.view.tablets.retain(|_, tablet| tablet.table != id);
    state.view.retired.retain(|_, tablet| tablet.table != id);
    Ok(Outcome::changed(CommandOutput::Done))
}
