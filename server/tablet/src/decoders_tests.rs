//! Checks that the corpus of tests/decoders holds a current example for each decoder, produced by its encoder.

use super::*;
use crate::EntryBatch;
use crate::apply::batch_request_ids::{KeyInterval, WrittenInterval};
use crate::apply::fingerprint::Fingerprint;
use crate::apply::idempotency::RequestIdParams;
use crate::command::operation::ingest;
use crate::command::operation::{
    acknowledge_feed, clear_late, clear_salvage, closed_timestamp, compare, discard, pin, record_backup, record_copy,
    replay, retire, set_schema,
};
use crate::command::response::OwnedCell;
use crate::peer::batch::{RemotePart, UnreadableRecord};
use crate::peer::cursor::{ReceivedRange, StreamId};
use crate::peer::quarantine::EntryContent;
use crate::peer::retention::tests::example as retention;
use crate::peer::status::PeerQuarantine;
use crate::retirement::{Retirement, Split};
use tidemark_base::{
    BatchBuilder, CommitTs, Error, FamilyId, FamilySettings, Hlc, PackedBatch, Reason, RegionId, RowRange, Scope,
    TableSchema, TimestampRange, TombstoneRef,
};
use tidemark_records::cold_command::RecordBackup;

#[path = "../../../tests/decoders/src/corpus.rs"]
mod corpus;

const FAMILY: FamilyId = FamilyId(0x8000_0001);
const FIRST: CommitTs = CommitTs {
    epoch: 0,
    hlc: Hlc(0x0102),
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

/// A row with a cell, and a deleted row.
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
        closed_hlc: Hlc(0x0200),
        closed_epoch: 0,
        history: Default::default(),
        parts: vec![RemotePart {
            first: FIRST,
            offsets: vec![0, 3],
            request_id: None,
            batch: batch(),
            seq: 2,
        }],
        unreadable: vec![UnreadableRecord {
            seq: 3,
            cause: "its checksum".to_owned(),
            bytes: Some(Bytes::from_static(b"??")),
        }],
        retention: Vec::new(),
        entries: Vec::new(),
    }
}

fn copy_of_round(round: u64) -> import::Copied {
    import::Copied { round, is_known: false }
}

#[test]
fn commands() {
    let request_id_params = RequestIdParams {
        request_id: [0xab; 16],
        expiry_ms: 9,
        request_ids_max: 3,
    };
    let decided = |matched, row| conditional::Decided {
        commit_ts: FIRST,
        request_id: crate::ConditionalRequestId {
            params: request_id_params,
            request: 7,
            matched,
        },
        row,
    };
    let conditional = conditional::Conditional {
        read_index: 5,
        closed: FIRST,
        writes: vec![decided(Some(false), None), decided(None, Some(row()))],
    };
    let acknowledged = acknowledge_feed::AcknowledgeFeed {
        peer: RegionId(2),
        link: 3,
        seq: 258,
        quarantine: PeerQuarantine {
            rows: 4,
            complete_hlc: Hlc(5),
        },
    };
    let mut schema = TableSchema::new(RegionId(1));
    schema.families = vec![FamilySettings::new("m", 0)];
    let time = set_schema::ChangeTime {
        commit_ts: FIRST,
        expiry_micros: 5,
    };
    let imported = import::Import {
        commit_ts: FIRST,
        source: import::Source::Copy(copy_of_round(3)),
        entries: EntryBatch::default(),
        salvage: EntryBatch::default(),
    };
    let copied = record_copy::RecordCopy {
        round: 3,
        peer: RegionId(2),
        progress: Default::default(),
    };
    let pinned = pin::Pin {
        commit_ts: FIRST,
        until_hlc: Hlc(9),
    };
    let resent = resend::Resend::part(5, FIRST, &row(), &RowRange::all()).unwrap();
    let command = |name, bytes: Bytes| example("tablet-command", name, bytes);
    corpus::holds(&[
        command(
            "write-two-batches",
            write::encode(&[(FIRST, batch()), (FIRST, batch())]),
        ),
        command("conditional", conditional::encode(&conditional)),
        command("remote-with-unreadable", remote::encode(1_024, &remote().encode())),
        command("schema-of-one-family", set_schema::encode(&schema, Some(time))),
        command("closed-timestamp", closed_timestamp::encode(FIRST)),
        command("acknowledge", acknowledge_feed::encode(&acknowledged)),
        command("import", import::encode(&imported)),
        command("record-copy", record_copy::encode(&copied)),
        command(
            "record-backup",
            record_backup::encode(RecordBackup {
                backup: 3,
                begins: true,
            }),
        ),
        command(
            "load",
            load::encode(&load::Load {
                commit_ts: FIRST,
                cells: imported.entries.clone(),
            }),
        ),
        command(
            "ingest",
            ingest::encode(&ingest::Ingest {
                arrivals: Default::default(),
                commit_ts: FIRST,
                source: ingest::Source::Copy(copy_of_round(7)),
                families: vec![tidemark_base::FamilyId(3)],
                bounds: vec![FIRST],
            }),
        ),
        command("resend", resend::encode(&resent)),
        command("pin", pin::encode(pinned)),
        command("clear-salvage", clear_salvage::encode(3)),
        command("clear-late", clear_late::encode(3)),
        command("retire", retire::encode(&split())),
        command("compare", compare::encode(&first_slice())),
        command("replay", replay::encode(0x0102)),
        command("discard", discard::encode(RegionId(2), &[(STREAM, 258)])),
    ]);
}

#[test]
fn replication_messages() {
    let offsets = Some(vec![0, 3]);
    let written = FeedEntry::Write {
        first: FIRST,
        offsets,
        request_id: Some(crate::WriteRequestId::Batch([7; 16])),
        batch: batch(),
    };
    let outcome = RemoteOutcome {
        contiguous_seq: 7,
        complete_hlc: Hlc(8),
        rows_applied: 9,
        rows_quarantined_now: 10,
        duplicate: true,
        late_below: 11,
        promoted: 12,
        discarded_ms: None,
    };
    corpus::holds(&[
        example("feed-entry", "write-with-offsets", written.encode()),
        example(
            "feed-entry",
            "closed-timestamp",
            FeedEntry::ClosedTimestamp { commit_ts: FIRST }.encode(),
        ),
        example("feed-entry", "retention", FeedEntry::Retention(retention()).encode()),
        example("remote-batch", "with-unreadable", remote().encode()),
        example("remote-batch", "copy-filter", CopyFilter::default().encode()),
        example("remote-batch", "outcome", outcome.encode()),
    ]);
}

fn first_slice() -> compare::Compare {
    compare::Compare {
        bytes_max: 0x0102,
        after: None,
    }
}

fn split() -> Split {
    Split {
        at: Bytes::from_static(b"device/7"),
        left: tidemark_base::TabletId(8),
        right: tidemark_base::TabletId(9),
    }
}

#[test]
fn state_records() {
    let retired = Retirement {
        split: split(),
        applied: Default::default(),
    };
    let apply_state = ApplyState {
        hlc_max: Hlc(0x0103),
        last_commit_ts: FIRST,
        closed_hlc: Hlc(4),
        feed_first: 5,
        feed_next: 6,
        last_rows_seq: 7,
        rows_applied: 8,
        purge_horizon: FIRST,
        entries: Default::default(),
        since_backup: crate::apply::since_backup::SinceBackup::NONE,
        window: None,
        evicted_period: None,
    };
    let ack = Ack {
        seq: 1,
        hlc: Hlc(2),
        epoch: 5,
        quarantine: PeerQuarantine {
            rows: 3,
            complete_hlc: Hlc(4),
        },
    };
    let mut cursor = Cursor::new(RowRange::row(b"device/7"));
    for (first, last) in [(1, 2), (4, 4)] {
        cursor.record(ReceivedRange {
            first,
            last,
            closed_hlc: Hlc(last * 10),
            closed_epoch: 0,
        });
    }
    let unreadable = Entry {
        pin_hlc: Hlc(5),
        cause: "sum".to_owned(),
        content: EntryContent::Unreadable {
            bytes: Bytes::from_static(b"xy"),
        },
    };
    let rows = Entry::rows(FIRST, vec![0, 3], batch(), "no family f".to_owned());
    let stored_response = StoredResponse {
        order: 3,
        expiry_ms: 4,
        request: 2,
        response: Bytes::from_static(b"ok"),
    };
    let written = WrittenInterval {
        request_id: [7; 16],
        expiry_ms: 4,
        keys: KeyInterval::of(batch().rows()).unwrap(),
        fingerprint: Fingerprint::of(batch().rows()),
        origin: Some(crate::apply::batch_request_ids::Origin::of(FIRST, &batch())),
    };
    let mut deletes = Deletes::default();
    for tombstone in retention().tombstones() {
        deletes.add_tombstone(&tombstone);
        deletes.add_tombstone(&TombstoneRef {
            scope: Scope::Row,
            ..tombstone
        });
    }
    let state = |name, bytes: Vec<u8>| example("tablet-state", name, bytes);
    corpus::holds(&[
        example("tablet-state", "retention-report", reports::encode(&retention().report)),
        state("apply-state", apply_state.encode()),
        state("acknowledgement", ack.encode()),
        state("retirement", retired.encode()),
        state("sync-state", SyncState::default().encode()),
        state("deletes", deletes.encode()),
        state("late-list", LateList::default().encode()),
        // One mark: family 1, committed at 2 ms, with the timestamp 3.
        state("arrivals", vec![0x0a, 11, 0x08, 1, 0x12, 1, 4, 0x1a, 1, 1, 0x22, 1, 6]),
        state("cursor", cursor.encode()),
        state("quarantine", unreadable.encode()),
        state("quarantine-rows", rows.encode()),
        state("quarantine-key", quarantine::key(STREAM, 258)),
        state("request-id", stored_response.encode()),
        state("batch-request-id-with-origin", written.encode()),
        state("request-id-key", idempotency::key(&[7; 16])),
    ]);
}

#[test]
fn change_log_records() {
    let mark = tidemark_records::ChangeMark {
        seq: 1,
        checksum: 2,
        hlc: 3,
        bytes: 4,
        greatest: [(1, 3)].into(),
        frontier: [(1, 3), (2, 2)].into(),
        ..Default::default()
    };
    let mut parts = Vec::new();
    let rows = crate::peer::feed::encode_write(CommitTs::MIN, None, None, &batch());
    tidemark_base::codec::put_slice(&mut parts, &rows);
    let position = ChangePosition::at_end(RowRange::prefix(b"r"), true);
    let token = ChangeToken {
        history: "h".to_owned(),
        positions: vec![position.clone()],
    };
    let trim = crate::command::operation::trim_changes::encode(mark.clone(), Hlc(5));
    corpus::holds(&[
        example(
            "feed-entry",
            "change-record",
            crate::changes::record::encode(&mark, None, &parts),
        ),
        example("tablet-command", "trim-changes", trim),
        example("tablet-state", "change-log", ChangeLog::default().encode()),
        example("tablet-state", "change-position", position.encode()),
        example("tablet-state", "change-token", token.encode()),
    ]);
}

#[test]
fn apply_responses() {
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
    let outcomes = Vec::from_iter(failures.into_iter().map(|failures| response::BatchOutcome {
        failures,
        stored_at: None,
    }));
    let apply_response = |name, body: Vec<u8>| example("tablet-response", name, response::ok(&body));
    corpus::holds(&[
        apply_response("failures-not-found", response::encode_write(&outcomes)),
        example("tablet-response", "number", response::number(258)),
        apply_response("cells", response::encode_cells(&cells)),
    ]);
}
