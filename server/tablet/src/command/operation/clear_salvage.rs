//! The clear-salvage command: deletes the salvage list at an operator's request, if it is still as they saw it.

use crate::apply::context::ApplyContext;
use crate::command::{cold, response};
use crate::sync::state::salvage_key;
use bytes::Bytes;
use tidemark_base::{Error, ErrorKind, Reason};
use tidemark_records::Salvage;
use tidemark_records::cold_command::{ClearSalvage, Operation};

pub(crate) fn encode(expected: u64) -> Bytes {
    cold::encode(Operation::ClearSalvage(ClearSalvage { expected }))
}

/// An empty list succeeds whatever was expected, so that a retry does.
pub(crate) fn apply(expected: u64, ctx: &mut ApplyContext<'_>) -> Bytes {
    // The operator cannot have exported the cells that the round is still adding.
    if ctx.state.sync.round.is_some() {
        let message = "a copy between regions is running and may add to the salvage list";
        let error = Error::new(ErrorKind::FailedPrecondition, Reason::SyncPending, message);
        return response::failed(&error.action("wait for it, export the list again, then clear it"));
    }
    let Salvage { first, next, cells, .. } = ctx.state.sync.salvage;
    if cells != 0 && cells != expected {
        let message = "further cells have been salvaged; the lists of some tablets may have been cleared";
        let error = Error::new(ErrorKind::FailedPrecondition, Reason::OperationOutdated, message);
        return response::failed(&error.action("export the list again, then clear it"));
    }
    for number in first..next {
        ctx.batch().delete_state(&salvage_key(number));
    }
    ctx.update_sync(|sync| {
        sync.salvage = Salvage {
            first: next,
            next,
            ..Salvage::default()
        };
    });
    response::ok(&[])
}
