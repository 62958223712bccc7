//! The worked examples of docs/internals/formats/commands.md, byte for byte.

use super::support::*;
use crate::PeerQuarantine;
use crate::apply::idempotency::RequestIdParams;
use crate::command::Command;
use crate::command::operation::conditional::{self, Conditional, Decided};
use crate::command::operation::{acknowledge_feed, closed_timestamp, discard, remote, replay, set_schema, write};
use crate::peer::batch::RemoteBatch;
use crate::peer::cursor::StreamId;
use bytes::Bytes;
use tidemark_base::{CommitTs, Hlc, PackedBatch, RowRange};
use tidemark_records::cold_command::Replay;

const FIRST: CommitTs = CommitTs {
    epoch: 0,
    hlc: Hlc(0x0102),
    region: LOCAL,
};
const FIRST_BYTES: [u8; 14] = [0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 2, 0, 1];

fn batch() -> PackedBatch {
    puts(&[("a", "f", "v")])
}

/// A one-byte length prefix followed by the bytes.
fn slice(bytes: &[u8]) -> Vec<u8> {
    let mut out = vec![u8::try_from(bytes.len()).unwrap()];
    assert!(bytes.len() < 128, "one byte of length");
    out.extend_from_slice(bytes);
    out
}

fn check(command: Bytes, golden: &[u8]) -> Command {
    assert_eq!(command, golden);
    Command::decode(&command).unwrap()
}

fn request_id_params() -> RequestIdParams {
    RequestIdParams {
        request_id: [0xAB; 16],
        expiry_ms: 9,
        request_ids_max: 3,
    }
}

fn request_id_params_bytes() -> Vec<u8> {
    let mut out = vec![0xAB; 16];
    out.extend_from_slice(&[9, 0, 0, 0, 0, 0, 0, 0, 3, 0, 0, 0]);
    out
}

#[test]
fn write_has_the_documented_bytes() {
    let rows = slice(batch().bytes());
    let golden = [
        &[1, 2][..],
        &FIRST_BYTES,
        &[0],
        &rows,
        &FIRST_BYTES,
        &[1],
        &[0xAB; 16],
        &rows,
    ]
    .concat();
    let batches = [None, Some([0xAB; 16])].map(|request_id| write::ClientBatch {
        server_timestamps: false,
        partial: false,
        first: FIRST,
        request_id,
        batch: batch(),
    });
    let Command::Write(decoded) = check(write::encode_batches(&batches), &golden) else {
        panic!("wrong command kind");
    };
    assert_eq!(decoded.batches, batches);
}

#[test]
fn conditional_has_the_documented_bytes() {
    let request_id = crate::ConditionalRequestId {
        params: request_id_params(),
        request: 7,
        matched: Some(false),
    };
    let command = Conditional {
        read_index: 5,
        closed: FIRST,
        writes: vec![Decided {
            commit_ts: FIRST,
            request_id,
            row: Some(batch()),
        }],
    };
    let golden = [
        &[2, 5, 0, 0, 0, 0, 0, 0, 0][..],
        &FIRST_BYTES,
        &[1],
        &FIRST_BYTES,
        &request_id_params_bytes(),
        &[7, 0, 0, 0, 0, 0, 0, 0, 0, 1],
        &slice(batch().bytes()),
    ]
    .concat();
    assert_eq!(
        check(conditional::encode(&command), &golden),
        Command::Conditional(command)
    );
}

#[test]
fn remote_has_the_documented_bytes() {
    let batch = RemoteBatch {
        stream: StreamId {
            region: REMOTE,
            tablet: 9,
        },
        link: 0,
        range: RowRange::all(),
        first_seq: 1,
        last_seq: 1,
        closed_hlc: Hlc(7),
        closed_epoch: 0,
        history: Default::default(),
        parts: Vec::new(),
        unreadable: Vec::new(),
        retention: Vec::new(),
        entries: Vec::new(),
    };
    let golden = [&[4, 0, 4, 0, 0, 0, 0, 0, 0][..], &batch.encode()].concat();
    let Command::Remote(decoded) = check(remote::encode(1_024, &batch.encode()), &golden) else {
        panic!("wrong command kind");
    };
    assert_eq!((decoded.quarantine_bytes_max, decoded.batch), (1_024, batch));
}

#[test]
fn a_cold_command_has_the_documented_bytes() {
    let golden = [3, 0x22, 3, 8, 0x82, 2];
    assert_eq!(
        check(replay::encode(258), &golden),
        Command::Replay(Replay { now_ms: 258 })
    );
}

#[test]
fn a_cold_command_of_a_later_version_is_refused() {
    let unknown_field = &[3, 0x22, 5, 8, 0x82, 2, 0x78, 1][..];
    let unknown_operation = &[3, 0xfa, 0x7f, 0][..];
    for command in [unknown_field, unknown_operation, &[3]] {
        assert!(Command::decode(&Bytes::from_static(command)).is_err());
    }
}

#[test]
fn cold_commands_round_trip() {
    let decode = |command: Bytes| Command::decode(&command).unwrap();
    let time = set_schema::ChangeTime {
        commit_ts: FIRST,
        expiry_micros: 5,
    };
    for time in [None, Some(time)] {
        let schema = schema(3, &[], &[]);
        let decoded = decode(set_schema::encode(&schema, time));
        assert_eq!(decoded, Command::SetSchema(set_schema::SetSchema { time, schema }));
    }
    assert_eq!(decode(closed_timestamp::encode(FIRST)), Command::ClosedTimestamp(FIRST));
    let acknowledged = acknowledge_feed::AcknowledgeFeed {
        peer: REMOTE,
        link: 3,
        seq: 258,
        quarantine: PeerQuarantine {
            rows: 4,
            complete_hlc: Hlc(5),
        },
    };
    assert_eq!(
        decode(acknowledge_feed::encode(&acknowledged)),
        Command::AcknowledgeFeed(acknowledged)
    );
    let region = REMOTE;
    for entry_ids in [vec![], vec![(StreamId { region, tablet: 9 }, 258)]] {
        let decoded = decode(discard::encode(region, &entry_ids));
        assert_eq!(decoded, Command::Discard(discard::Discard { region, entry_ids }));
    }
}
