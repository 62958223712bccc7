//! INV-23: a retry with a request ID writes exactly the rows that the tablet does not hold yet.

use super::remote_support::*;
use super::support::*;
use crate::WriteRequestId;
use crate::apply::batch_request_ids::RETENTION_MS;
use crate::command::operation::write::{self, ClientBatch};
use crate::command::response::{self, Failures};
use crate::peer::feed::FeedEntry;
use crate::state_keys::PREFIX_BATCH_REQUEST_ID;
use tidemark_base::normalize::normalize;
use tidemark_base::{BatchBuilder, PackedBatch, Reason, Scope, TimestampRange};
use tidemark_engine::Engine;

/// One put of `value` for each one-letter row.
fn rows(keys: &str, value: &str) -> PackedBatch {
    let rows: Vec<_> = (0..keys.len()).map(|at| (&keys[at..=at], "f", value)).collect();
    puts(&rows)
}

fn attempt(replica: &mut Replica, step: u64, n: u8, batch: PackedBatch) -> Failures {
    attempt_with(replica, step, n, true, batch)
}

fn attempt_with(replica: &mut Replica, step: u64, n: u8, partial: bool, batch: PackedBatch) -> Failures {
    let batch = ClientBatch {
        first: commit_ts(step),
        request_id: Some(request_id(n)),
        server_timestamps: false,
        partial,
        batch,
    };
    let body = replica.apply(write::encode_batches(&[batch])).unwrap();
    response::decode_write(&body).unwrap().remove(0).failures
}

fn receive(replica: &mut Replica, seq: u64, n: u8, batch: PackedBatch) {
    let mut message = message(seq, batch);
    message.parts[0].request_id = Some(WriteRequestId::Batch(request_id(n)));
    deliver_batch(replica, &message).unwrap();
}

/// The values of all rows, in key order.
fn values(replica: &Replica) -> String {
    String::from_utf8(replica.view().into_iter().flat_map(|cell| cell.4).collect()).unwrap()
}

fn last_record(replica: &Replica) -> FeedEntry {
    FeedEntry::decode(&replica.content().feed.last().unwrap().1).unwrap()
}

fn stored(replica: &Replica) -> usize {
    replica
        .engine
        .state_scan(PREFIX_BATCH_REQUEST_ID, b"", usize::MAX)
        .unwrap()
        .len()
}

#[test]
fn a_retry_does_not_undo_a_later_write() {
    let mut replica = Replica::with(&[], &["f"]);
    attempt(&mut replica, 1, 1, rows("ba", "1"));
    attempt(&mut replica, 2, 2, rows("a", "2"));
    replica.engine.flush().unwrap();
    let before = replica.state.clone();
    replica.crash();
    assert_eq!(replica.state, before);
    assert_eq!(attempt(&mut replica, 3, 1, rows("ba", "1")), []);
    assert_eq!(values(&replica), "21", "the retry was applied again");
    assert_eq!(stored(&replica), 2);
}

#[test]
fn a_retry_writes_only_the_rows_that_have_not_arrived_from_the_peer() {
    let mut replica = Replica::with(&[REMOTE], &["f"]);
    receive(&mut replica, 1, 1, rows("ab", "1"));
    receive(&mut replica, 2, 1, rows("e", "1"));
    replica.write(3, rows("be", "2"));
    assert_eq!(attempt(&mut replica, 4, 1, rows("abcde", "1")), []);
    assert_eq!(values(&replica), "12112");
    let FeedEntry::Write {
        offsets,
        request_id: fed,
        ..
    } = last_record(&replica)
    else {
        panic!("the written rows are not in the feed");
    };
    assert_eq!(
        (offsets, fed),
        (Some(vec![2, 3]), Some(WriteRequestId::Batch(request_id(1))))
    );
    attempt(&mut replica, 5, 1, rows("abcde", "1"));
    assert!(matches!(last_record(&replica), FeedEntry::ClosedTimestamp { .. }));
}

/// A third region could otherwise acknowledge row `b` without having received it.
#[test]
fn a_feed_record_with_a_gap_in_its_interval_has_no_request_id() {
    let mut replica = Replica::with(&[REMOTE], &["f"]);
    receive(&mut replica, 1, 1, rows("b", "1"));
    attempt(&mut replica, 2, 1, rows("abc", "1"));
    assert!(matches!(
        last_record(&replica),
        FeedEntry::Write { request_id: None, .. }
    ));
}

#[test]
fn a_rejected_or_quarantined_row_is_written_by_the_retry() {
    let batch = || puts(&[("a", "f", "1"), ("b", "g", "1"), ("c", "f", "1")]);
    for from_peer in [false, true] {
        let mut replica = Replica::with(&[REMOTE], &["f"]);
        if from_peer {
            receive(&mut replica, 1, 1, batch());
        } else {
            assert_eq!(attempt(&mut replica, 1, 1, batch()).len(), 1);
            assert!(matches!(
                last_record(&replica),
                FeedEntry::Write { request_id: None, .. }
            ));
        }
        assert_eq!(stored(&replica), 0);
        replica.set_schema(schema(2, &[REMOTE], &["f", "g"]));
        assert_eq!(attempt(&mut replica, 2, 1, batch()), []);
        assert_eq!(values(&replica), "111");
    }
}

#[test]
fn intervals_expire_by_log_time() {
    let mut replica = Replica::with(&[REMOTE], &["f"]);
    attempt(&mut replica, 1, 1, rows("a", "1"));
    replica.close(RETENTION_MS);
    assert_eq!(stored(&replica), 1);
    replica.close(RETENTION_MS + 1);
    assert_eq!(stored(&replica), 0);
    receive(&mut replica, 1, 2, rows("b", "1"));
    assert_eq!(stored(&replica), 0, "a backlog must not displace recent request IDs");
}

#[test]
fn a_smaller_batch_under_a_known_request_id_is_rejected_unless_retries_may_be_partial() {
    let mut replica = Replica::with(&[], &["f"]);
    attempt_with(&mut replica, 1, 1, false, rows("abd", "1"));
    let failures = attempt_with(&mut replica, 2, 1, false, rows("c", "2"));
    assert_eq!(failures[0].1.reason(), Reason::RequestIdReused);
    assert_eq!(attempt_with(&mut replica, 3, 1, false, rows("abd", "1")), []);
    assert_eq!(values(&replica), "111");
}

#[test]
fn a_different_batch_under_a_known_request_id_is_rejected() {
    let at = |timestamp| {
        let mut builder = BatchBuilder::new();
        builder.begin_row(b"b").unwrap();
        builder.put(family("f"), b"q", timestamp, b"1").unwrap();
        builder.end_row().unwrap();
        builder.finish().unwrap()
    };
    let middle_differs = puts(&[("a", "f", "1"), ("b", "f", "2"), ("d", "f", "1")]);
    for other in [
        middle_differs,
        rows("acd", "1"),
        rows("abcd", "1"),
        rows("abde", "2"),
        at(NOW + 1),
    ] {
        let mut replica = Replica::with(&[REMOTE], &["f"]);
        receive(&mut replica, 1, 1, rows("abd", "1"));
        let failures = attempt(&mut replica, 2, 1, other.clone());
        assert_eq!(failures.len(), other.rows_len());
        assert_eq!(
            (failures[0].1.reason(), values(&replica)),
            (Reason::RequestIdReused, "111".into())
        );
        for (step, retry) in [(3, rows("dba", "1")), (4, rows("ad", "1")), (5, at(NOW))] {
            assert_eq!(attempt(&mut replica, step, 1, retry), []);
        }
    }

    // The same value at another time is a different batch, unless the leader chose the time.
    let mut replica = Replica::with(&[], &["f"]);
    attempt(&mut replica, 1, 1, at(NOW));
    assert_eq!(attempt(&mut replica, 2, 1, at(NOW - 1)).len(), 1);
    let retry = ClientBatch {
        first: commit_ts(3),
        request_id: Some(request_id(1)),
        server_timestamps: true,
        partial: false,
        batch: at(NOW + 1),
    };
    let body = replica.apply(write::encode_batches(&[retry])).unwrap();
    assert_eq!(
        (
            response::decode_write(&body).unwrap().remove(0).failures,
            values(&replica)
        ),
        (vec![], "1".into())
    );
}

#[test]
fn a_retried_delete_through_the_servers_time_is_recognized() {
    let mut builder = BatchBuilder::new();
    builder.begin_row(b"a").unwrap();
    builder.delete(Scope::Row, TimestampRange::THROUGH_SERVER_TIME).unwrap();
    builder.end_row().unwrap();
    let delete = builder.finish().unwrap();
    let mut replica = Replica::with(&[], &["f"]);
    for step in [1, 3] {
        let batch = ClientBatch {
            first: commit_ts(step),
            request_id: Some(request_id(1)),
            server_timestamps: true,
            partial: false,
            batch: normalize(&delete, NOW + step as i64 * 1_000).unwrap(),
        };
        let body = replica.apply(write::encode_batches(&[batch])).unwrap();
        assert_eq!(response::decode_write(&body).unwrap().remove(0).failures, []);
        assert_eq!(values(&replica), if step == 1 { "" } else { "1" });
        replica.write(step + 1, rows("a", "1"));
    }
}
