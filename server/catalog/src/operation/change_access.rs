//! The `ChangeAccess` command, and the changes of the policy that follow from those of tables.

use crate::access::grant::invalid;
use crate::access::{AccessChange, AccessPolicy, Permission, Principal};
use crate::command::CommandOutput;
use crate::request_id::RequestId;
use crate::state::{CatalogState, Outcome};
use crate::view::CatalogView;
use std::sync::Arc;
use tidemark_base::{ClusterVersion, Error, ErrorKind, Reason, Result};

/// Applies the change. `request` becomes the ID of new grants.
pub(crate) fn apply(state: &mut CatalogState, change: &AccessChange, request: RequestId) -> Result<Outcome> {
    if let AccessChange::Grant { principal, .. } = change
        && *principal == Principal::Region(state.view.region_name.clone())
    {
        return Err(invalid(format!("{principal} is this region")).action("name the peer region"));
    }
    let policy = state.view.access.changed(change, request)?;
    if let AccessChange::Revoke { principal, .. } = change
        && state.view.version >= ClusterVersion::SAFE_DEFAULTS
    {
        check_keeps_no_rollup(&state.view, &policy, principal)?;
    }
    if policy == *state.view.access {
        return Ok(Outcome::unchanged(CommandOutput::Done));
    }
    state.view.access = Arc::new(policy);
    Ok(Outcome::changed(CommandOutput::Done))
}

/// A principal that has made itself a rollup would go on reading its source through it. Nothing records who created a
/// rollup, so this looks at those that the principal administers.
fn check_keeps_no_rollup(view: &CatalogView, after: &AccessPolicy, principal: &Principal) -> Result<()> {
    for table in view.tables.values() {
        let Some(rollup) = &table.rollup else { continue };
        let (name, source) = (&table.name, &rollup.source);
        let loses_source = view.access.allows(principal, Permission::Read, Some(source))
            && !after.allows(principal, Permission::Read, Some(source));
        if loses_source && after.allows(principal, Permission::Admin, Some(name)) {
            let holder = after.label(principal);
            let message =
                format!("{holder} administers rollup {name}, which would keep receiving readings of {source}");
            return Err(Error::new(ErrorKind::FailedPrecondition, Reason::InUse, message)
                .object(format!("table {name}"))
                .action(format!(
                    "first revoke its grant of admin on table {name}, or run: tidemark rollup stop {name}"
                )));
        }
    }
    Ok(())
}

/// INV-104: ends the grants on a name that the table with this history ID gives up.
pub(super) fn vacate_name(view: &mut CatalogView, name: &str, history: &str) {
    if view.version >= ClusterVersion::SAFE_DEFAULTS {
        view.access = Arc::new(view.access.with_absent_table(name, history));
    }
}

/// Lets the grants of each table that is back under its name apply again.
pub(super) fn follow_returned_tables(view: &mut CatalogView) {
    let history_of = |name: &str| view.table(name).map(|table| table.history.as_str());
    if let Some(policy) = view.access.with_returned_tables(history_of) {
        view.access = Arc::new(policy);
    }
}
