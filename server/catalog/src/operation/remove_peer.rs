//! The `RemovePeer` command: unregisters another region.

use crate::access::Principal;
use crate::command::CommandOutput;
use crate::state::{CatalogState, Outcome};
use crate::view::CatalogView;
use tidemark_base::{ClusterVersion, Error, ErrorKind, Reason, Result};

/// Removes the record. Rejected while a table is replicated with the peer, or the peer holds a grant.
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
    if state.view.version >= ClusterVersion::SAFE_DEFAULTS {
        check_not_trusted(&state.view, name)?;
    }
    state.view.peers.remove(name);
    Ok(Outcome::changed(CommandOutput::Done))
}

/// The trust would outlive the record, and only the operator knows what should become of the imported grants.
fn check_not_trusted(view: &CatalogView, name: &str) -> Result<()> {
    let region = Principal::Region(name.to_owned());
    let Some((grant, _)) = view.access.grants().find(|(grant, _)| grant.principal == region) else {
        return Ok(());
    };
    let privilege = &grant.privilege;
    let scope = match &privilege.table {
        Some(table) => format!("--table {table}"),
        None => "--all-tables".to_owned(),
    };
    let message = format!("peer {name} is still trusted: it has been granted {privilege}");
    Err(Error::new(ErrorKind::FailedPrecondition, Reason::InUse, message)
        .object(format!("peer {name}"))
        .action(format!(
            "revoke each of its grants, with --keep-imported if it is lost or retired, or with --drop-imported if it \
             is no longer trusted: tidemark access revoke {} --from {region} {scope} --keep-imported",
            privilege.permission
        )))
}
