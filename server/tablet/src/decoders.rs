//! The registry of this crate's decoders of untrusted bytes (log, disk, peers), which tests/decoders fuzzes. A new
//! decoder needs a line here (checked by tests/tidy) and an example in `decoders_tests.rs` (checked by tests/decoders).

use crate::apply::arrivals::Arrivals;
use crate::apply::batch_request_ids::WrittenInterval;
use crate::apply::idempotency::{self, StoredResponse};
use crate::apply::state::{Ack, ApplyState};
use crate::changes::log::ChangeLog;
use crate::changes::record::Record;
use crate::changes::{ChangePosition, ChangeToken};
use crate::command::Command;
use crate::command::operation::{conditional, import, ingest, load, remote, resend, write};
use crate::command::{cold, response};
use crate::peer::batch::{RemoteBatch, RemoteOutcome};
use crate::peer::cursor::Cursor;
use crate::peer::feed::FeedEntry;
use crate::peer::late_list::LateList;
use crate::peer::quarantine::{self, Entry};
use crate::peer::reports;
use crate::retirement::Retirement;
use crate::sync::deletes::Deletes;
use crate::sync::filter::CopyFilter;
use crate::sync::state::SyncState;
use bytes::Bytes;

/// A fuzz target name, a description of the input, and a function that returns whether the bytes decode.
pub type Decoder = (&'static str, &'static str, fn(&[u8]) -> bool);

/// Every decoder. Decoders of the same target receive the same inputs.
pub const DECODERS: &[Decoder] = &[
    ("tablet-command", "write", |b| command(b, write::KIND)),
    ("tablet-command", "conditional", |b| command(b, conditional::KIND)),
    ("tablet-command", "cold", |b| command(b, cold::KIND)),
    ("tablet-command", "remote", |b| command(b, remote::KIND)),
    ("tablet-command", "import", |b| command(b, import::KIND)),
    ("tablet-command", "load", |b| command(b, load::KIND)),
    ("tablet-command", "ingest", |b| command(b, ingest::KIND)),
    ("tablet-command", "resend", |b| command(b, resend::KIND)),
    ("tablet-state", "late list", |b| LateList::decode(b).is_ok()),
    ("tablet-state", "arrivals", |b| Arrivals::decode(b).is_ok()),
    ("tablet-state", "retirement", |b| Retirement::decode(b).is_ok()),
    ("remote-batch", "copy filter", |b| CopyFilter::decode(b).is_ok()),
    ("tablet-state", "sync state", |b| SyncState::decode(b).is_ok()),
    ("feed-entry", "entry", feed_entry),
    ("remote-batch", "batch", remote_batch),
    ("remote-batch", "outcome", |b| RemoteOutcome::decode(b).is_ok()),
    ("tablet-state", "apply state", |b| ApplyState::decode(b).is_ok()),
    ("tablet-state", "acknowledgement", |b| Ack::decode(b).is_ok()),
    ("tablet-state", "deletes", |b| Deletes::decode(b).is_ok()),
    ("tablet-state", "cursor", |b| Cursor::decode(b).is_ok()),
    ("tablet-state", "retention report", |b| reports::decode(b).is_ok()),
    ("tablet-state", "quarantine entry", |b| Entry::decode(b).is_ok()),
    ("tablet-state", "quarantine key", |b| quarantine::parse_key(b).is_ok()),
    ("tablet-state", "request ID", |b| {
        StoredResponse::decode(&owned(b)).is_ok()
    }),
    ("tablet-state", "batch request ID", |b| {
        WrittenInterval::decode(b).is_ok()
    }),
    ("tablet-state", "request ID key", |b| idempotency::parse_key(b).is_ok()),
    ("tablet-state", "change log", |b| ChangeLog::decode(b).is_ok()),
    ("tablet-state", "change position", |b| ChangePosition::decode(b).is_ok()),
    ("tablet-state", "change token", |b| ChangeToken::decode(b).is_ok()),
    ("feed-entry", "change record", |b| {
        Record::decode(&owned(b)).is_ok_and(|record| record.parts().is_ok())
    }),
    ("tablet-response", "failures", |b| {
        apply_response(b, |body| response::decode_write(body).is_ok())
    }),
    ("tablet-response", "number", |b| {
        apply_response(b, |body| response::decode_number(body).is_ok())
    }),
    ("tablet-response", "cells", |b| {
        apply_response(b, |body| response::decode_cells(body).is_ok())
    }),
    ("tablet-response", "unchanged", |b| {
        apply_response(b, |body| response::decode_unchanged(body).is_ok())
    }),
];

fn owned(bytes: &[u8]) -> Bytes {
    Bytes::copy_from_slice(bytes)
}

/// Decodes a command of the given kind.
fn command(bytes: &[u8], kind: u8) -> bool {
    bytes.first() == Some(&kind) && Command::decode(&owned(bytes)).is_ok()
}

/// Decodes a feed entry and checks that it round-trips.
fn feed_entry(bytes: &[u8]) -> bool {
    let Ok(entry) = FeedEntry::decode(&owned(bytes)) else {
        return false;
    };
    assert_eq!(FeedEntry::decode(&entry.encode()).ok(), Some(entry));
    true
}

/// Decodes a remote batch and checks that it round-trips.
fn remote_batch(bytes: &[u8]) -> bool {
    let Ok(batch) = RemoteBatch::decode(&owned(bytes)) else {
        return false;
    };
    assert_eq!(RemoteBatch::decode(&batch.encode()).ok(), Some(batch));
    true
}

/// Decodes an apply response, as stored with a request ID.
fn apply_response(bytes: &[u8], is_body: fn(&Bytes) -> bool) -> bool {
    response::body(&owned(bytes)).is_ok_and(|body| is_body(&body))
}

#[cfg(test)]
#[path = "decoders_tests.rs"]
mod tests;
