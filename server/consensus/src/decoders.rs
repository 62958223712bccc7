//! Registry of this crate's decoders of untrusted bytes (from disk or other nodes), fuzzed by tests/decoders.
//!
//! A new decoder needs a line here (checked by tests/tidy) and an example in `decoders_tests.rs` (checked by
//! tests/decoders).

use crate::log::{MemoryLog, record};
use crate::snapshot::receive::Receiver;
use crate::snapshot::{self, NodeSnapshots, OfferResponse, Outcome, SnapshotError};
use crate::types::{AppliedState, LogPosition};
use crate::{adapter::types, group::liveness, group::quiesce, read::vote_check, transport::wire};
use bytes::Bytes;
use std::path::Path;
use tidemark_base::GroupId;

/// The fuzz target, the decoder's name, and a function that returns whether the bytes decode.
pub type Decoder = (&'static str, &'static str, fn(&[u8]) -> bool);

/// All decoders. Those of one target receive the same input.
pub const DECODERS: &[Decoder] = &[
    ("raft-log", "segment header", segment_header),
    ("raft-log", "frame header", |b| record::decode_frame_header(b).is_ok()),
    ("raft-log", "records", records),
    ("raft-log", "record body", |b| record::decode_body(owned(b)).is_ok()),
    ("raft-wire", "append", |b| {
        is_kind(b, 0, |m| wire::decode_append(m).is_ok())
    }),
    ("raft-wire", "append ack", |b| {
        is_kind(b, 1, |m| wire::decode_append_ack(m).is_ok())
    }),
    ("raft-wire", "vote request", |b| {
        is_kind(b, 2, |m| wire::decode_vote_request(m).is_ok())
    }),
    ("raft-wire", "vote response", |b| {
        is_kind(b, 3, |m| wire::decode_vote_response(m).is_ok())
    }),
    ("raft-wire", "transfer", |b| {
        is_kind(b, 4, |m| wire::decode_transfer(m).is_ok())
    }),
    ("raft-wire", "transfer ack", |b| {
        is_kind(b, 5, |m| wire::decode_transfer_ack(m).is_ok())
    }),
    ("raft-wire", "coalesced heartbeat", |b| {
        is_kind(b, 6, liveness::is_heartbeat)
    }),
    ("raft-wire", "quiesce", |b| is_kind(b, 7, quiesce::is_request)),
    ("raft-wire", "vote check", |b| {
        is_kind(b, 8, |m| vote_check::handle(&*MemoryLog::new(), m).is_ok())
    }),
    ("raft-snapshot", "begin", snapshot_begin),
    ("raft-snapshot", "chunk", |b| snapshot::is_message(owned(b))),
    ("raft-snapshot", "end", snapshot_end),
    ("raft-snapshot", "offer", |b| snapshot::decode_offer(b).is_ok()),
    ("raft-snapshot", "offer response", |b| OfferResponse::decode(b).is_ok()),
    ("raft-snapshot", "end response", |b| Outcome::decode(b).is_ok()),
    ("raft-state", "applied state", applied_state),
    ("raft-state", "position", |b| LogPosition::decode(b).is_ok()),
    ("raft-state", "membership", |b| {
        types::decode_membership(owned(b)).is_ok()
    }),
];

fn owned(bytes: &[u8]) -> Bytes {
    Bytes::copy_from_slice(bytes)
}

/// The first byte selects the message kind; the remaining bytes are the body.
fn is_kind(bytes: &[u8], kind: u8, is_message: fn(Bytes) -> bool) -> bool {
    let message = bytes.split_first().filter(|(first, _)| *first % 9 == kind);
    message.is_some_and(|(_, body)| is_message(owned(body)))
}

fn segment_header(bytes: &[u8]) -> bool {
    let header = bytes.first_chunk();
    header.is_some_and(|header| record::decode_segment_header(header).is_ok())
}

/// A sequence of checksummed records.
fn records(bytes: &[u8]) -> bool {
    let mut rest = owned(bytes);
    while !rest.is_empty() && record::decode(&mut rest).is_ok() {}
    rest.len() < bytes.len()
}

/// No directory can be created under `/dev/null`, so a transfer always fails right after decoding.
fn receiver() -> Receiver {
    Receiver::new(GroupId(0), NodeSnapshots::for_tests(Path::new("/dev/null")))
}

fn snapshot_begin(bytes: &[u8]) -> bool {
    let started = receiver().begin(owned(bytes), None);
    !matches!(started, Err(SnapshotError::Malformed(_)))
}

/// Decodes the end message of a transfer that never began.
fn snapshot_end(bytes: &[u8]) -> bool {
    let ended = receiver().end(owned(bytes));
    !matches!(ended, Err(SnapshotError::Malformed(_)))
}

/// Returns true if the bytes decode as an applied state, and checks that the decoded state survives a round trip.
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
