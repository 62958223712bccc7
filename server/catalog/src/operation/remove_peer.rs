//! The `RemovePeer` command: unregisters another region.

use crate::command::CommandOutput;
use crate::state::{CatalogState, Outcome};
use tidemark_base::{Error, ErrorKind, Reason, Result};

/// Removes the record. Rejected while a table is replicated with the peer.
pub(crate) fn apply(state: &mut CatalogState, name: &str) -> Result<Outcome> {
    state.view.peer_or_error(name)?;
    if let Some(table) = state.view.tables.values().find(|table| table.links.contains_key(name)) {
        let message = format!("table {} is replicated with peer {name}", table.name);
        return Err(Error::new(ErrorKind::FailedPrecondition, Reason::InUse, message)
            .object(format!("peer {name}"))
            .action(format!(
                "disable replication first: tidemark replication disable {0} --peer {name}; if {name} was rebuilt, \
                 keep it and run: tidemark replication resync {0} --peer {name} --yes",
                table.name
            )));
    }
    state.view.peers.remove(name);
    Ok(Outcome::changed(CommandOutput::Done))
}
