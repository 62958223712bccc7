//! Every decoder of this crate that reads bytes from outside (disk, other nodes), by name, for tests with arbitrary bytes
//! (tests/decoders). A new decoder gets a line here, and an example in `decoders_tests.rs`: tests/tidy misses the one,
//! tests/decoders the other.

use crate::codec::Reader;
use crate::log::{MemoryLog, record};
use crate::snapshot::{self, Receiver, SnapshotError};
use crate::types::{AppliedState, LogPosition};
use crate::{adapter::types, group::quiesce, read::vote_check, transport::wire};
use bytes::Bytes;
use std::path::Path;
use tidemark_base::GroupId;

/// A target of tests/decoders, what is decoded, and a function that decodes it and says whether the bytes were that.
pub type Decoder = (&'static str, &'static str, fn(&[u8]) -> bool);

/// All of them. Those of one target get the same bytes.
pub const DECODERS: &[Decoder] = &[
    ("raft-log", "segment head", segment_head),
    ("raft-log", "frame head", |b| record::decode_frame_head(b).is_ok()),
    ("raft-log", "records", records),
    ("raft-log", "record body", |b| record::decode_body(owned(b)).is_ok()),
    ("raft-wire", "append", |b| {
        sent(b, 0, |m| wire::decode_append(m).is_ok())
    }),
    ("raft-wire", "append ack", |b| {
        sent(b, 1, |m| wire::decode_append_ack(m).is_ok())
    }),
    ("raft-wire", "vote request", |b| {
        sent(b, 2, |m| wire::decode_vote_request(m).is_ok())
    }),
    ("raft-wire", "vote response", |b| {
        sent(b, 3, |m| wire::decode_vote_response(m).is_ok())
    }),
    ("raft-wire", "transfer", |b| {
        sent(b, 4, |m| wire::decode_transfer(m).is_ok())
    }),
    ("raft-wire", "transfer ack", |b| {
        sent(b, 5, |m| wire::decode_transfer_ack(m).is_ok())
    }),
    ("raft-wire", "beat", |b| sent(b, 6, quiesce::is_beat)),
    ("raft-wire", "rest", |b| sent(b, 7, quiesce::is_request)),
    ("raft-wire", "confirm", |b| {
        sent(b, 8, |m| vote_check::answer(&*MemoryLog::new(), m).is_ok())
    }),
    ("raft-snapshot", "begin", snapshot_begin),
    ("raft-snapshot", "chunk", |b| snapshot::is_message(owned(b))),
    ("raft-snapshot", "end", snapshot_end),
    ("raft-snapshot", "answer to end", |b| {
        wire::read_vote(&mut Reader::new(owned(b))).is_ok()
    }),
    ("raft-state", "applied state", applied_state),
    ("raft-state", "position", |b| LogPosition::decode(b).is_ok()),
    ("raft-state", "membership", |b| {
        types::decode_membership(owned(b)).is_ok()
    }),
];

fn owned(bytes: &[u8]) -> Bytes {
    Bytes::copy_from_slice(bytes)
}

/// The first byte chooses the message that the others are.
fn sent(bytes: &[u8], kind: u8, is_message: fn(Bytes) -> bool) -> bool {
    let message = bytes.split_first().filter(|(first, _)| *first % 9 == kind);
    message.is_some_and(|(_, body)| is_message(owned(body)))
}

fn segment_head(bytes: &[u8]) -> bool {
    let head = bytes.first_chunk();
    head.is_some_and(|head| record::decode_head(head).is_ok())
}

/// Records with their checksums, one behind the other.
fn records(bytes: &[u8]) -> bool {
    let mut rest = owned(bytes);
    while !rest.is_empty() && record::decode(&mut rest).is_ok() {}
    rest.len() < bytes.len()
}

/// Nothing can be written below a file, so the transfer ends behind the decoder, whatever the bytes say.
fn snapshot_begin(bytes: &[u8]) -> bool {
    let begun = Receiver::default().begin(Path::new("/dev/null"), GroupId(0), owned(bytes));
    !matches!(begun, Err(SnapshotError::Malformed(_)))
}

/// The end of a transfer that never began.
fn snapshot_end(bytes: &[u8]) -> bool {
    let ended = Receiver::default().end(owned(bytes));
    !matches!(ended, Err(SnapshotError::Malformed(_)))
}

/// What is read is written back as the same state.
fn applied_state(bytes: &[u8]) -> bool {
    let Ok(state) = AppliedState::decode(bytes) else {
        return false;
    };
    assert_eq!(AppliedState::decode(&state.encode()).ok(), Some(state));
    true
}

#[cfg(test)]
#[path = "decoders_tests.rs"]
mod tests;
