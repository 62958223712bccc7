//! Every decoder of this crate that reads bytes from outside (log, disk, peers), by name, for tests with arbitrary bytes
//! (tests/decoders). A new decoder gets a line here, and an example in `decoders_tests.rs`: tests/tidy misses the one,
//! tests/decoders the other.

use crate::apply::idempotency::{self, Remembered};
use crate::apply::state::{Marks, State, ack_key};
use crate::command::Command;
use crate::command::operation::{
    acknowledge_feed, check_and_mutate, close, discard, drain, read_modify_write, remote, set_schema, write,
};
use crate::command::response;
use crate::peer::batch::{RemoteBatch, RemoteOutcome};
use crate::peer::cursor::Cursor;
use crate::peer::feed::{FeedEntry, FeedHead};
use crate::peer::quarantine::{self, Entry};
use bytes::Bytes;
use tidemark_base::{RegionId, RowRange};
use tidemark_engine::{Engine, MemoryEngine};

/// A target of tests/decoders, what is decoded, and a function that decodes it and says whether the bytes were that.
pub type Decoder = (&'static str, &'static str, fn(&[u8]) -> bool);

/// All of them. Those of one target get the same bytes.
pub const DECODERS: &[Decoder] = &[
    ("tablet-command", "write", |b| command(b, write::KIND)),
    ("tablet-command", "check and mutate", |b| {
        command(b, check_and_mutate::KIND)
    }),
    ("tablet-command", "read, modify, write", |b| {
        command(b, read_modify_write::KIND)
    }),
    ("tablet-command", "remote", |b| command(b, remote::KIND)),
    ("tablet-command", "set schema", |b| command(b, set_schema::KIND)),
    ("tablet-command", "close", |b| command(b, close::KIND)),
    ("tablet-command", "acknowledge feed", |b| {
        command(b, acknowledge_feed::KIND)
    }),
    ("tablet-command", "drain", |b| command(b, drain::KIND)),
    ("tablet-command", "discard", |b| command(b, discard::KIND)),
    ("feed-entry", "entry", feed_entry),
    ("feed-entry", "head", |b| FeedHead::decode(b).is_ok()),
    ("remote-batch", "batch", remote_batch),
    ("remote-batch", "outcome", |b| RemoteOutcome::decode(b).is_ok()),
    ("tablet-state", "marks", |b| Marks::decode(b).is_ok()),
    ("tablet-state", "acknowledgement", acknowledgement),
    ("tablet-state", "cursor", |b| Cursor::decode(b).is_ok()),
    ("tablet-state", "quarantine entry", |b| Entry::decode(&owned(b)).is_ok()),
    ("tablet-state", "quarantine key", |b| quarantine::parse_key(b).is_ok()),
    ("tablet-state", "token", |b| Remembered::decode(&owned(b)).is_ok()),
    ("tablet-state", "token key", |b| idempotency::parse_key(b).is_ok()),
    ("tablet-answer", "failures", |b| {
        answer(b, |body| response::decode_write(body).is_ok())
    }),
    ("tablet-answer", "cells", |b| {
        answer(b, |body| response::decode_cells(body).is_ok())
    }),
];

fn owned(bytes: &[u8]) -> Bytes {
    Bytes::copy_from_slice(bytes)
}

/// A command of that kind.
fn command(bytes: &[u8], kind: u8) -> bool {
    bytes.first() == Some(&kind) && Command::decode(&owned(bytes)).is_ok()
}

/// What is read is written back as the same entry.
fn feed_entry(bytes: &[u8]) -> bool {
    let Ok(entry) = FeedEntry::decode(&owned(bytes)) else {
        return false;
    };
    assert_eq!(FeedEntry::decode(&entry.encode()).ok(), Some(entry));
    true
}

/// What is read is written back as the same batch.
fn remote_batch(bytes: &[u8]) -> bool {
    let Ok(batch) = RemoteBatch::decode(&owned(bytes)) else {
        return false;
    };
    assert_eq!(RemoteBatch::decode(&batch.encode()).ok(), Some(batch));
    true
}

/// Read as at a start, from a tablet's state: nobody else reads it.
fn acknowledgement(bytes: &[u8]) -> bool {
    let engine = MemoryEngine::new();
    let mut batch = engine.write_batch();
    batch.put_state(&ack_key(RegionId(2)), bytes);
    let written = batch.commit();
    written.is_ok() && State::load(&engine, RowRange::all()).is_ok()
}

/// What apply answered; with a token it stays on disk.
fn answer(bytes: &[u8], is_body: fn(&Bytes) -> bool) -> bool {
    response::body(&owned(bytes)).is_ok_and(|body| is_body(&body))
}

#[cfg(test)]
#[path = "decoders_tests.rs"]
mod tests;
