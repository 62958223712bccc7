//! The compare command: makes every replica take a snapshot of the same slice of cells at the same log index. It
//! changes no replicated state; see `scrub::slice`.
//!
//! ```text
//! compare  := 0x10 | bytes_max u64 | after: a resume token (ADR 27) as a slice, empty for the tablet's first cell
//! response := the command's log index u64
//! ```

use crate::apply::context::ApplyContext;
use crate::command::response;
use bytes::Bytes;
use tidemark_base::codec::{Malformed, Reader, put_slice};
use tidemark_base::resume::ResumeToken;
use tidemark_consensus::{Entry, Payload};

pub(crate) const KIND: u8 = 16;

/// The decoded command.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Compare {
    /// The slice ends with the cell that reaches this size.
    pub(crate) bytes_max: u64,
    /// The last cell of the previous slice.
    pub(crate) after: Option<ResumeToken>,
}

pub(crate) fn encode(command: &Compare) -> Bytes {
    let mut out = vec![KIND];
    out.extend_from_slice(&command.bytes_max.to_le_bytes());
    let after = command.after.as_ref().map(ResumeToken::encode);
    put_slice(&mut out, &after.unwrap_or_default());
    out.into()
}

pub(crate) fn decode(r: &mut Reader<'_>) -> Result<Compare, Malformed> {
    let bytes_max = r.u64()?;
    let after = r.slice(r.remaining(), "resume token too long")?;
    let after = (!after.is_empty()).then(|| ResumeToken::decode(after)).transpose()?;
    Ok(Compare { bytes_max, after })
}

/// The compare command in `entry`, if it holds one.
pub(crate) fn in_entry(entry: &Entry) -> Option<Compare> {
    let Payload::Command(bytes) = &entry.payload else {
        return None;
    };
    decode(&mut Reader::new(bytes.strip_prefix(&[KIND])?)).ok()
}

pub(crate) fn apply(ctx: &ApplyContext<'_>) -> Bytes {
    response::ok(&ctx.position.map_or(0, |position| position.index).to_le_bytes())
}
