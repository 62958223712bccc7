//! Encoding primitives shared by this crate's log, wire and snapshot formats.
//!
//! All integers are little endian and fixed width. Decoding uses the bounds-checked [`Reader`] of the base crate. A
//! decoder that keeps a payload takes it with `Bytes::slice_ref`, which does not copy.

use crate::types::{LogPosition, Payload, Vote};
use bytes::Bytes;
use tidemark_base::NodeId;
use tidemark_base::codec::{Malformed, Reader};

pub(crate) fn put_u32(out: &mut Vec<u8>, value: u32) {
    out.extend_from_slice(&value.to_le_bytes());
}

pub(crate) fn put_u64(out: &mut Vec<u8>, value: u64) {
    out.extend_from_slice(&value.to_le_bytes());
}

pub(crate) fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    let len = u32::try_from(bytes.len()).expect("limits keep every payload far below 4 GiB");
    put_u32(out, len);
    out.extend_from_slice(bytes);
}

pub(crate) fn put_position(out: &mut Vec<u8>, position: &LogPosition) {
    put_u64(out, position.term);
    put_u64(out, position.leader.0);
    put_u64(out, position.index);
}

pub(crate) fn put_position_opt(out: &mut Vec<u8>, position: Option<&LogPosition>) {
    match position {
        Some(position) => {
            out.push(1);
            put_position(out, position);
        }
        None => out.push(0),
    }
}

pub(crate) fn read_flag(reader: &mut Reader) -> Result<bool, Malformed> {
    match reader.u8()? {
        0 => Ok(false),
        1 => Ok(true),
        _ => Err(Malformed("flag")),
    }
}

/// Reads a `u32` length and that many bytes.
pub(crate) fn read_bytes<'a>(reader: &mut Reader<'a>) -> Result<&'a [u8], Malformed> {
    let len = reader.u32()? as usize;
    reader.take(len)
}

pub(crate) fn read_position(reader: &mut Reader) -> Result<LogPosition, Malformed> {
    Ok(LogPosition {
        term: reader.u64()?,
        leader: NodeId(reader.u64()?),
        index: reader.u64()?,
    })
}

/// Reads a position if a preceding flag marked it as `present`.
pub(crate) fn read_position_if(reader: &mut Reader, present: bool) -> Result<Option<LogPosition>, Malformed> {
    present.then(|| read_position(reader)).transpose()
}

/// Rejects trailing bytes, which no encoder writes.
pub(crate) fn finish(reader: Reader) -> Result<(), Malformed> {
    if reader.is_empty() {
        Ok(())
    } else {
        Err(Malformed("trailing bytes"))
    }
}

pub(crate) fn put_vote(out: &mut Vec<u8>, vote: &Vote) {
    put_u64(out, vote.term);
    put_u64(out, vote.node.0);
    out.push(u8::from(vote.committed));
}

pub(crate) fn read_vote(reader: &mut Reader) -> Result<Vote, Malformed> {
    Ok(Vote {
        term: reader.u64()?,
        node: NodeId(reader.u64()?),
        committed: read_flag(reader)?,
    })
}

/// The code of a payload kind in messages and in the log. Codes never change meaning.
pub(crate) fn payload_code(payload: &Payload) -> u8 {
    match payload {
        Payload::Blank => 0,
        Payload::Command(_) => 1,
        Payload::Membership(_) => 2,
    }
}

/// Builds a payload from its code and bytes. A blank payload must be empty.
pub(crate) fn payload_from(code: u8, bytes: Bytes) -> Result<Payload, Malformed> {
    match code {
        0 if bytes.is_empty() => Ok(Payload::Blank),
        1 => Ok(Payload::Command(bytes)),
        2 => Ok(Payload::Membership(bytes)),
        _ => Err(Malformed::NEWER),
    }
}
