//! The trim-changes command: forgets the oldest records of the change log. The leader has read the marks, so apply
//! does not depend on which trimmed records a replica still has.

use crate::apply::context::ApplyContext;
use crate::command::{cold, response};
use bytes::Bytes;
use tidemark_base::Hlc;
use tidemark_records::ChangeMark;
use tidemark_records::cold_command::{Operation, TrimChanges};

pub(crate) fn encode(through: ChangeMark, next_hlc: Hlc) -> Bytes {
    cold::encode(Operation::TrimChanges(TrimChanges {
        through: Some(through),
        next_hlc: next_hlc.0,
    }))
}

pub(crate) fn apply(command: TrimChanges, ctx: &mut ApplyContext<'_>) -> Bytes {
    ctx.trim_change_log(command.through.unwrap_or_default(), Hlc(command.next_hlc));
    response::ok(&[])
}
