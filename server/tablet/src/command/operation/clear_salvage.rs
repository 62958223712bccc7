//! The clear-salvage command: deletes the salvage list at an operator's request.

use crate::apply::context::ApplyContext;
use crate::command::{cold, response};
use crate::sync::state::salvage_key;
use bytes::Bytes;
use tidemark_base::{Error, ErrorKind, Reason};
use tidemark_records::Salvage;
use tidemark_records::cold_command::{ClearSalvage, Operation};

pub(crate) fn encode() -> Bytes {
    cold::encode(Operation::ClearSalvage(ClearSalvage {}))
}

pub(crate) fn apply(ctx: &mut ApplyContext<'_>) -> Bytes {
    // The operator cannot have exported the cells that the round is still adding.
    if ctx.state.sync.round.is_some() {
        let message = "a copy between regions is running and may add to the salvage list";
        let error = Error::new(ErrorKind::FailedPrecondition, Reason::SyncPending, message);
        return response::failed(&error.action("wait for it, export the list again, then clear it"));
    }
    let Salvage { first, next, cells, .. } = ctx.state.sync.salvage;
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
    response::number(cells)
}
