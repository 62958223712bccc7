//! The clear-late command: deletes the list of late writes at an operator's request, if it is still as they saw it.

use crate::apply::context::ApplyContext;
use crate::command::{cold, response};
use crate::peer::late;
use bytes::Bytes;
use tidemark_base::{Error, ErrorKind, Reason};
use tidemark_records::cold_command::{ClearLate, Operation};

pub(crate) fn encode(expected: u64) -> Bytes {
    cold::encode(Operation::ClearLate(ClearLate { expected }))
}

/// An empty list succeeds whatever was expected, so that a retry does.
pub(crate) fn apply(expected: u64, ctx: &mut ApplyContext<'_>) -> Bytes {
    match ctx.state.late.totals.count() {
        0 => {}
        count if count == expected => late::clear(ctx),
        _ => {
            let message = "further late writes have arrived; the lists of some tablets may have been cleared";
            let error = Error::new(ErrorKind::FailedPrecondition, Reason::OperationOutdated, message);
            return response::failed(&error.action("wait until the old owner has caught up, then list them again"));
        }
    }
    response::ok(&[])
}
