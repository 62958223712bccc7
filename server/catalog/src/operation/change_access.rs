//! The `ChangeAccess` command.

use crate::access::grant::invalid;
use crate::access::{AccessChange, Principal};
use crate::command::CommandOutput;
use crate::request_id::RequestId;
use crate::state::{CatalogState, Outcome};
use std::sync::Arc;
use tidemark_base::Result;

/// Applies the change. `request` becomes the ID of new grants.
pub(crate) fn apply(state: &mut CatalogState, change: &AccessChange, request: RequestId) -> Result<Outcome> {
    if let AccessChange::Grant { principal, .. } = change
        && *principal == Principal::Region(state.view.region_name.clone())
    {
        return Err(invalid(format!("{principal} is this region")).action("name the peer region"));
    }
    let policy = state.view.access.changed(change, request)?;
    if policy == *state.view.access {
        return Ok(Outcome::unchanged(CommandOutput::Done));
    }
    state.view.access = Arc::new(policy);
    Ok(Outcome::changed(CommandOutput::Done))
}
