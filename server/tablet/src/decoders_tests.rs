//! An example for each decoder, written by its encoder, held in the corpus of tests/decoders.

use super::*;
use crate::apply::idempotency::TokenTerms;
use crate::apply::state::Ack;
use crate::command::operation::read_modify_write::{RmwChange, RmwRule};
use crate::command::response::OwnedCell;
use crate::peer::batch::{RemotePart, UnreadableRecord};
use crate::peer::cursor::{StreamId, Taken};
use crate::peer::quarantine::Waiting;
use crate::peer::status::PeerQuarantine;
use tidemark_base::{
    BatchBuilder, CommitTs, Error, FamilyId, FamilySettings, PackedBatch, ReadFilter, Reason, Scope, TableSchema,
    TimestampRange,
};

#[path = "../../../tests/decoders/src/corpus.rs"]
mod corpus;

const FAMILY: FamilyId = FamilyId(0x8000_0001);
const FIRST: CommitTs = CommitTs {
    epoch: 0,
    hlc: 0x0102,
    region: RegionId(1),
};
const STREAM: StreamId = StreamId {
    region: RegionId(2),
    tablet: 9,
};

fn example(target: &'static str, name: &'static str, bytes: impl AsRef<[u8]>) -> corpus::Example {
    (target, name, bytes.as_ref().to_vec())
}

/// One row with a cell.
fn row() -> PackedBatch {
    let mut batch = BatchBuilder::new();
    push_row(&mut batch);
    batch.finish().unwrap()
}

fn push_row(batch: &mut BatchBuilder) {
    batch.begin_row(b"device/7").unwrap();
    batch.put(FAMILY, b"t", 5, b"20.5").unwrap();
    batch.end_row().unwrap();
}

/// The same, and one that is deleted.
fn batch() -> PackedBatch {
    let mut batch = BatchBuilder::new();
    push_row(&mut batch);
    batch.begin_row(b"device/8").unwrap();
    batch.delete(Scope::Row, TimestampRange::ALL).unwrap();
    batch.end_row().unwrap();
    batch.finish().unwrap()
}

fn remote() -> RemoteBatch {
    RemoteBatch {
        stream: STREAM,
        link: 6,
        range: RowRange::row(b"device/7"),
        first_seq: 1,
        last_seq: 3,
        closed_hlc: 0x0200,
        parts: vec![RemotePart {
            first: FIRST,
            offsets: vec![0, 3],
            batch: batch(),
            seq: 2,
        }],
        unreadable: vec![UnreadableRecord {
            seq: 3,
            cause: "its checksum".to_owned(),
            bytes: Some(Bytes::from_static(b"??")),
        }],
    }
}

#[test]
fn commands() {
    let terms = TokenTerms {
        token: [0xab; 16],
        expiry_ms: 9,
        tokens_max: 3,
    };
    let check = check_and_mutate::CheckAndMutateCommand {
        commit_ts: FIRST,
        terms,
        row: Bytes::from_static(b"device/7"),
        predicate: ReadFilter::default(),
        on_match: Some(row()),
        on_mismatch: Some(row()),
    };
    let rule = |change| RmwRule {
        family: FAMILY,
        qualifier: Bytes::from_static(b"t"),
        change,
    };
    let rmw = read_modify_write::ReadModifyWriteCommand {
        commit_ts: FIRST,
        terms,
        now_micros: 5,
        row: Bytes::from_static(b"device/7"),
        rules: vec![
            rule(RmwChange::Append(Bytes::from_static(b"xy"))),
            rule(RmwChange::Increment(-1)),
        ],
    };
    let acknowledged = acknowledge_feed::AcknowledgeFeed {
        peer: RegionId(2),
        link: 3,
        seq: 258,
        held: PeerQuarantine {
            rows: 4,
            complete_hlc: 5,
        },
    };
    let mut schema = TableSchema::new(RegionId(1));
    schema.families = vec![FamilySettings::new("m", 0)];
    let command = |name, bytes: Bytes| example("tablet-command", name, bytes);
    corpus::holds(&[
        command(
            "write-two-batches",
            write::encode(&[(FIRST, batch()), (FIRST, batch())]),
        ),
        command("check-with-both", check_and_mutate::encode(&check)),
        command("rmw-of-both-kinds", read_modify_write::encode(&rmw)),
        command("remote-with-unreadable", remote::encode(1_024, &remote().encode())),
        command("schema-of-one-family", set_schema::encode(&schema, true)),
        command("close", close::encode(FIRST)),
        command("acknowledge", acknowledge_feed::encode(&acknowledged)),
        command("drain", drain::encode(0x0102)),
        command("discard", discard::encode(RegionId(2), &[(STREAM, 258)])),
    ]);
}

#[test]
fn what_peers_are_told() {
    let offsets = Some(vec![0, 3]);
    let written = FeedEntry::Write {
        first: FIRST,
        offsets,
        batch: batch(),
    };
    let outcome = RemoteOutcome {
        contiguous_seq: 7,
        complete_hlc: 8,
        rows_applied: 9,
        rows_quarantined_now: 10,
        duplicate: true,
    };
    corpus::holds(&[
        example("feed-entry", "write-with-offsets", written.encode()),
        example(
            "feed-entry",
            "close-of-r1",
            FeedEntry::Close { commit_ts: FIRST }.encode(),
        ),
        example("remote-batch", "with-unreadable", remote().encode()),
        example("remote-batch", "outcome", outcome.encode()),
    ]);
}

#[test]
fn what_a_tablet_remembers() {
    let marks = Marks {
        hlc_max: 0x0103,
        last_commit_ts: FIRST,
        closed: 4,
        feed_first: 5,
        feed_next: 6,
        last_rows_seq: 7,
        row_entries: 8,
    };
    let ack = Ack {
        seq: 1,
        hlc: 2,
        held: PeerQuarantine {
            rows: 3,
            complete_hlc: 4,
        },
    };
    let mut cursor = Cursor::new(RowRange::row(b"device/7"));
    for (first, last) in [(1, 2), (4, 4)] {
        cursor.take(Taken {
            first,
            last,
            closed_hlc: last * 10,
        });
    }
    let unreadable = Entry {
        pin_hlc: 5,
        cause: "sum".to_owned(),
        waiting: Waiting::Unreadable {
            bytes: Bytes::from_static(b"xy"),
        },
    };
    let rows = Entry::rows(FIRST, vec![0, 3], batch(), "no family f".to_owned());
    let remembered = Remembered {
        order: 3,
        expiry_ms: 4,
        kind: 2,
        response: Bytes::from_static(b"ok"),
    };
    let state = |name, bytes: Vec<u8>| example("tablet-state", name, bytes);
    corpus::holds(&[
        state("marks", marks.encode()),
        state("acknowledgement", ack.encode()),
        state("cursor", cursor.encode()),
        state("quarantine", unreadable.encode()),
        state("quarantine-rows", rows.encode()),
        state("quarantine-key", quarantine::key(STREAM, 258)),
        state("token", remembered.encode()),
        state("token-key", idempotency::key(&[7; 16])),
    ]);
}

#[test]
fn what_apply_answers() {
    let failures = vec![
        vec![],
        vec![(
            3,
            Error::invalid(Reason::FamilyNotFound, "no such family").action("add it"),
        )],
    ];
    let cells = [OwnedCell {
        family: FAMILY,
        qualifier: Bytes::from_static(b"t"),
        timestamp: 5,
        value: Bytes::from_static(b"20.5"),
    }];
    let answer = |name, body: Vec<u8>| example("tablet-answer", name, response::ok(&body));
    corpus::holds(&[
        answer("failures", response::encode_write(&failures)),
        answer("cells", response::encode_cells(&cells)),
    ]);
}
