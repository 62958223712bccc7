//! The compare command: makes every replica take a snapshot of the same slice of cells at the same log index. It
//! changes no replicated state; see `scrub::slice`.

use crate::apply::context::ApplyContext;
use crate::command::{cold, response};
use bytes::Bytes;
use tidemark_base::codec::Malformed;
use tidemark_base::resume::ResumeToken;
use tidemark_consensus::{Entry, Payload};
use tidemark_records::cold_command::{self, Operation};

/// The decoded command.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Compare {
    /// The slice ends with the cell that reaches this size.
    pub(crate) bytes_max: u64,
    /// The last cell of the previous slice.
    pub(crate) after: Option<ResumeToken>,
}

pub(crate) fn encode(command: &Compare) -> Bytes {
    cold::encode(Operation::Compare(cold_command::Compare {
        bytes_max: command.bytes_max,
        after: command.after.as_ref().map(Into::into),
    }))
}

pub(crate) fn decode(record: cold_command::Compare) -> Result<Compare, Malformed> {
    Ok(Compare {
        bytes_max: record.bytes_max,
        after: record.after.map(ResumeToken::try_from).transpose()?,
    })
}

/// The compare command in `entry`, if it holds one.
pub(crate) fn in_entry(entry: &Entry) -> Option<Compare> {
    let Payload::Command(bytes) = &entry.payload else {
        return None;
    };
    match cold::operation(bytes)? {
        Operation::Compare(record) => decode(record).ok(),
        _ => None,
    }
}

pub(crate) fn apply(ctx: &ApplyContext<'_>) -> Bytes {
    response::number(ctx.position.map_or(0, |position| position.index))
}
