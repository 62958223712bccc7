//! Property tests: apply is deterministic (INV-21) under any batching, crashes and garbage collection, and remote
//! batches converge in any delivery order.

use super::support::*;
use crate::apply::state::TabletState;
use crate::command::operation::{acknowledge_feed, closed_timestamp, remote, replay, set_schema, write};
use crate::command::response;
use crate::peer::batch::{RemoteBatch, RemotePart};
use crate::peer::cursor::StreamId;
use crate::{PeerQuarantine, RmwChange, RmwRule};
use bytes::Bytes;
use proptest::prelude::*;
use tidemark_base::{BatchBuilder, CommitTs, Hlc, PackedBatch, RowRange, Scope, TimestampRange};
use tidemark_consensus::ApplyError;
use tidemark_engine::{Engine, GcSafePoint, Maintenance};

const FAMILIES: [&str; 3] = ["f", "g", "late"];
const STREAM: StreamId = StreamId {
    region: REMOTE,
    tablet: 40,
};

/// One operation of a random history. [`log`] turns it into a command with increasing commit timestamps.
#[derive(Clone, Debug)]
enum Operation {
    Write(Vec<(u8, u8, u8)>),
    Delete(u8),
    Check(u8, u8),
    Modify(u8, u8),
    Remote(u8, Vec<(u8, u8, u8)>),
    Schema(bool),
    ClosedTimestamp,
    Acknowledge(u8),
    Replay,
}

fn rows() -> impl Strategy<Value = Vec<(u8, u8, u8)>> {
    proptest::collection::vec((0u8..6, 0u8..3, any::<u8>()), 1..4)
}

fn operation() -> impl Strategy<Value = Operation> {
    prop_oneof![
        4 => rows().prop_map(Operation::Write),
        1 => (0u8..6).prop_map(Operation::Delete),
        2 => (0u8..6, 0u8..8).prop_map(|(row, request_id)| Operation::Check(row, request_id)),
        2 => (0u8..6, 0u8..8).prop_map(|(row, request_id)| Operation::Modify(row, request_id)),
        4 => (0u8..30, rows()).prop_map(|(seq, rows)| Operation::Remote(seq, rows)),
        1 => any::<bool>().prop_map(Operation::Schema),
        1 => Just(Operation::ClosedTimestamp),
        1 => (0u8..20).prop_map(Operation::Acknowledge),
        1 => Just(Operation::Replay),
    ]
}

fn batch(rows: &[(u8, u8, u8)]) -> PackedBatch {
    let mut builder = BatchBuilder::new();
    for (row, name, value) in rows {
        builder.begin_row(&[b'a' + row]).unwrap();
        builder
            .put(
                family(FAMILIES[usize::from(*name)]),
                b"q",
                NOW - i64::from(*value % 4),
                &[*value],
            )
            .unwrap();
        builder.end_row().unwrap();
    }
    builder.finish().unwrap()
}

/// Builds the log of a history. Remote commit timestamps lie just above the local ones of their step.
fn log(operations: &[Operation]) -> Vec<Bytes> {
    let mut log = vec![set_schema::encode(&schema(1, &[REMOTE], &["f", "g"]), Some(time_at(0)))];
    let mut revision = 1;
    for (index, operation) in operations.iter().enumerate() {
        // Space the steps out, so that no remote commit timestamp reaches the next step.
        let step = index as u64 * 10 + 10;
        let evaluated = |attempt| {
            let mut leader = Replica::new();
            leader.try_apply(log.clone()).unwrap();
            leader.evaluate(&[attempt]).0
        };
        log.push(match operation {
            Operation::Write(rows) => {
                write::encode(&[(commit_ts(step), batch(rows)), (commit_ts(step + 1), batch(&rows[..1]))])
            }
            Operation::Delete(row) => {
                let mut builder = BatchBuilder::new();
                builder.begin_row(&[b'a' + row]).unwrap();
                builder.delete(Scope::Row, TimestampRange::ALL).unwrap();
                builder.end_row().unwrap();
                write::encode(&[(commit_ts(step), builder.finish().unwrap())])
            }
            Operation::Check(row, request_id) => {
                let name = char::from(b'a' + row).to_string();
                evaluated(check(
                    step,
                    *request_id,
                    &name,
                    Some(batch(&[(*row, 0, 1)])),
                    Some(batch(&[(*row, 1, 2)])),
                ))
            }
            Operation::Modify(row, request_id) => {
                let rule = RmwRule {
                    family: family("f"),
                    qualifier: Bytes::from_static(b"n"),
                    change: RmwChange::Increment(i64::from(*request_id) + 1),
                };
                evaluated(modify(
                    step,
                    request_id + 100,
                    &char::from(b'a' + row).to_string(),
                    vec![rule],
                ))
            }
            Operation::Remote(seq, rows) => {
                let seq = u64::from(*seq) + 1;
                remote::encode(1 << 20, &delivery(seq, seq, batch(rows), step + 2).encode())
            }
            Operation::Schema(late) => {
                revision += 1;
                let families: &[&str] = if *late { &FAMILIES } else { &FAMILIES[..2] };
                let mut schema = schema(revision, &[REMOTE], families);
                schema.families[0].max_versions = late.then_some(2);
                schema.families[1].ttl_micros = late.then_some(3_600_000_000);
                set_schema::encode(&schema, Some(time_at(step)))
            }
            Operation::ClosedTimestamp => closed_timestamp::encode(commit_ts(step)),
            Operation::Acknowledge(seq) => acknowledge_feed::encode(&acknowledgement(u64::from(*seq))),
            Operation::Replay => replay::encode(commit_ts(step).ms()),
        });
    }
    log
}

fn acknowledgement(seq: u64) -> acknowledge_feed::AcknowledgeFeed {
    acknowledge_feed::AcknowledgeFeed {
        peer: REMOTE,
        link: 0,
        seq,
        quarantine: PeerQuarantine::default(),
    }
}

fn delivery(first_seq: u64, last_seq: u64, batch: PackedBatch, step: u64) -> RemoteBatch {
    RemoteBatch {
        stream: STREAM,
        link: 0,
        range: RowRange::all(),
        first_seq,
        last_seq,
        closed_hlc: commit_ts(step).hlc + 50,
        closed_epoch: 0,
        history: Default::default(),
        parts: vec![RemotePart {
            first: CommitTs {
                region: REMOTE,
                ..commit_ts(step)
            },
            offsets: Vec::new(),
            request_id: None,
            batch,
            seq: last_seq,
        }],
        unreadable: Vec::new(),
        retention: Vec::new(),
        entries: Vec::new(),
    }
}

/// Applies a log in calls whose sizes cycle through `lengths`.
fn play(log: &[Bytes], lengths: &[usize], mut between: impl FnMut(&mut Replica, usize)) -> (Replica, Vec<Bytes>) {
    let mut replica = Replica::new();
    let mut responses = Vec::new();
    let mut at = 0;
    for length in lengths.iter().cycle() {
        if at == log.len() {
            break;
        }
        let to = (at + length).min(log.len());
        responses.extend(replica.try_apply(log[at..to].to_vec()).unwrap());
        at = to;
        between(&mut replica, at);
    }
    (replica, responses)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 96, ..ProptestConfig::default() })]

    #[test]
    fn inv_21_batching_changes_nothing(
        operations in proptest::collection::vec(operation(), 1..40),
        lengths in proptest::collection::vec(1usize..9, 1..6),
    ) {
        let log = log(&operations);
        let (one, responses) = play(&log, &[1], |_, _| {});
        let (other, others) = play(&log, &lengths, |_, _| {});
        prop_assert_eq!(responses, others);
        prop_assert_eq!(one.content(), other.content());
        prop_assert_eq!(one.state, other.state);
    }

    #[test]
    fn inv_21_a_crash_and_replay_change_nothing(
        operations in proptest::collection::vec(operation(), 1..40),
        lengths in proptest::collection::vec(1usize..9, 1..6),
        flush_every in 1usize..12,
        crash_every in 1usize..12,
    ) {
        let log = log(&operations);
        let (one, _) = play(&log, &[5], |_, _| {});
        let (mut other, _) = play(&log, &lengths, |replica, at| {
            if at % flush_every == 0 {
                replica.engine.flush().unwrap();
            }
            if at % crash_every == 0 {
                replica.crash();
            }
        });
        other.crash();
        prop_assert_eq!(one.content(), other.content());
        prop_assert_eq!(one.state, other.state);
    }

    /// Entries rejected by a full disk are retried, as consensus does. In between, the state matches the engine.
    #[test]
    fn inv_21_a_full_disk_changes_nothing(
        operations in proptest::collection::vec(operation(), 1..40),
        lengths in proptest::collection::vec(1usize..9, 1..6),
        rejected_after in proptest::collection::vec(0u64..4, 1..6),
    ) {
        let log = log(&operations);
        let (one, responses) = play(&log, &[5], |_, _| {});
        let mut other = Replica::new();
        other.log.extend(log.clone());
        let (mut others, mut at) = (Vec::new(), 0);
        for (length, after) in lengths.iter().cycle().zip(rejected_after.iter().cycle()) {
            let to = (at + length).min(log.len());
            if at == to {
                break;
            }
            other.engine.reject_commits(*after, 1);
            let applied = match other.play(at, to) {
                Ok(applied) => applied,
                Err(ApplyError::NoSpace { responses, .. }) => {
                    prop_assert!(responses.len() < to - at);
                    let held = TabletState::load(&other.engine, other.state.range.clone()).unwrap();
                    prop_assert_eq!(&held, &other.state);
                    at += responses.len();
                    others.extend(responses);
                    other.engine.reject_commits(0, 0);
                    other.play(at, to).unwrap()
                }
                Err(fault) => panic!("{fault}"),
            };
            at += applied.len();
            others.extend(applied);
        }
        other.engine.reject_commits(0, 0);
        prop_assert_eq!(responses, others);
        prop_assert_eq!(one.content(), other.content());
        prop_assert_eq!(one.state, other.state);
    }

    #[test]
    fn inv_21_garbage_collection_changes_no_response(
        operations in proptest::collection::vec(operation(), 1..40),
        lengths in proptest::collection::vec(1usize..9, 1..6),
    ) {
        let log = log(&operations);
        let (one, responses) = play(&log, &[3], |_, _| {});
        let (other, others) = play(&log, &lengths, |replica, _| {
            if let Some(schema) = &replica.state.schema {
                // Deliveries arrive late and out of order, so only expired and superseded cells can be purged.
                let _ = schema;
                let safe_point = GcSafePoint { purge_horizon: CommitTs::MIN, now_micros: NOW };
                replica.engine.collect_garbage(safe_point).unwrap();
            }
        });
        prop_assert_eq!(responses, others);
        prop_assert_eq!(one.view(), other.view());
        prop_assert_eq!(one.content().states, other.content().states);
        prop_assert_eq!(one.content().feed, other.content().feed);
    }

    #[test]
    fn deliveries_in_any_order_with_duplicates_converge(
        batches in proptest::collection::vec(rows(), 1..12),
        order in proptest::collection::vec(any::<prop::sample::Index>(), 0..30),
        late_at in 0usize..12,
    ) {
        let deliver = |replica: &mut Replica, index: usize| {
            let seq = index as u64 + 1;
            // Commit timestamps come from the origin and do not depend on delivery order.
            let message = delivery(seq, seq, batch(&batches[index]), seq * 10);
            replica.apply(remote::encode(1 << 20, &message.encode())).unwrap();
        };
        let late = || schema(2, &[REMOTE], &FAMILIES);
        let mut one = Replica::with(&[REMOTE], &["f", "g"]);
        for index in 0..batches.len() {
            deliver(&mut one, index);
        }
        one.set_schema(late());
        let mut other = Replica::with(&[REMOTE], &["f", "g"]);
        for (n, index) in order.iter().enumerate() {
            if n == late_at {
                other.set_schema(late());
            }
            deliver(&mut other, index.index(batches.len()));
        }
        for index in (0..batches.len()).rev() {
            deliver(&mut other, index);
        }
        if shared_schema(&other).revision == 1 {
            other.set_schema(late());
        }
        let (a, b) = (one.content(), other.content());
        prop_assert_eq!(a.row_entries, b.row_entries);
        prop_assert_eq!(one.view(), other.view());
        let (a, b) = (one.state.publish(0), other.state.publish(0));
        prop_assert_eq!(&a.streams, &b.streams);
        prop_assert_eq!(a.streams[&STREAM].complete_hlc, commit_ts(batches.len() as u64 * 10).hlc + 50);
        // The schema change takes one commit timestamp, before or after the last delivery.
        prop_assert!(a.hlc_max.0.abs_diff(b.hlc_max.0) <= 1);
    }

    #[test]
    fn the_complete_watermark_is_monotonic_and_stays_below_the_quarantine(
        operations in proptest::collection::vec(operation(), 1..60),
    ) {
        let log = log(&operations);
        let mut before = 0;
        play(&log, &[1], |replica, _| {
            let complete = replica.state.complete_hlc(STREAM);
            assert!(complete >= Hlc(before), "complete fell from {before:?} to {complete:?}");
            if let Some(oldest) = replica.state.pins.oldest_hlc(STREAM) {
                assert!(complete < oldest);
            }
            before = complete.0;
        });
    }

    #[test]
    fn a_request_id_counts_once(request_ids in proptest::collection::vec(0u8..5, 1..30), crash_every in 1usize..6) {
        let mut replica = Replica::with(&[], &["f"]);
        for (n, request_id) in request_ids.iter().enumerate() {
            let rule = RmwRule {
                family: family("f"),
                qualifier: Bytes::from_static(b"n"),
                change: RmwChange::Increment(1),
            };
            let body = replica.apply(modify(n as u64 + 1, *request_id, "a", vec![rule])).unwrap();
            prop_assert_eq!(response::decode_cells(&body).unwrap().len(), 1);
            if n % crash_every == 0 {
                replica.crash();
            }
        }
        let distinct = request_ids.iter().collect::<std::collections::BTreeSet<_>>().len() as i64;
        let newest = replica.view().into_iter().max_by_key(|c| c.3).unwrap();
        prop_assert_eq!(newest.4, distinct.to_string().into_bytes());
    }
}
