//! The clear-salvage command: deletes the salvage list at an operator's request.
//!
//! ```text
//! clear salvage := 0x0e
//! response      := cells u64
//! ```

use crate::apply::context::ApplyContext;
use crate::command::response;
use crate::sync::state::{Salvage, salvage_key};
use bytes::Bytes;
use tidemark_base::{Error, ErrorKind, Reason};

pub(crate) const KIND: u8 = 14;

pub(crate) fn encode() -> Bytes {
    Bytes::from_static(&[KIND])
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
    response::ok(&cells.to_le_bytes())
}
