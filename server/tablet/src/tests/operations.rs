//! Tests of the individual operations.

use super::support::*;
use crate::command::operation::{acknowledge_feed, closed_timestamp, replay, write};
use crate::conditional::{Attempt, Operation};
use crate::peer::feed::FeedEntry;
use crate::{PeerQuarantine, RmwChange, RmwRule};
use bytes::Bytes;
use tidemark_base::{BatchBuilder, CommitTs, ReadFilter, Reason, RegionId, TimestampRange};
use tidemark_engine::{Engine, Feed};

fn rule(name: &str, qualifier: &str, change: RmwChange) -> RmwRule {
    RmwRule {
        family: family(name),
        qualifier: Bytes::copy_from_slice(qualifier.as_bytes()),
        change,
    }
}

fn append(text: &str) -> RmwChange {
    RmwChange::Append(Bytes::copy_from_slice(text.as_bytes()))
}

/// The feed after its first record, which reports the settings.
fn feed_of(replica: &Replica) -> Vec<FeedEntry> {
    let records = replica.engine.feed(2, usize::MAX).unwrap();
    records.iter().map(|r| FeedEntry::decode(&r.bytes).unwrap()).collect()
}

#[test]
fn a_write_gives_each_row_its_commit_ts_and_feeds_the_clients_bytes() {
    let mut replica = Replica::with(&[REMOTE], &["f"]);
    let batch = puts(&[("a", "f", "1"), ("b", "f", "2")]);
    let other = puts(&[("c", "f", "3")]);
    let entry = write::encode(&[(commit_ts(1), batch.clone()), (commit_ts(2), other.clone())]);
    replica.apply(entry).unwrap();
    assert_eq!(replica.value("b", "f").as_deref(), Some("2"));
    let apply_state = replica.state.apply_state;
    assert_eq!(
        (apply_state.hlc_max, apply_state.closed_hlc, apply_state.rows_applied),
        (commit_ts(2).hlc, commit_ts(2).hlc, 3)
    );
    assert_eq!((apply_state.feed_next, apply_state.last_rows_seq), (4, 3));
    let expected = [(commit_ts(1), batch), (commit_ts(2), other)].map(|(first, batch)| FeedEntry::Write {
        first,
        offsets: None,
        request_id: None,
        batch,
    });
    assert_eq!(feed_of(&replica), expected);
}

/// O12: a feed record is the unit of shipping, so a row mutation must never span two.
#[test]
fn a_row_mutation_never_spans_feed_records() {
    let mut replica = Replica::with(&[REMOTE], &["f"]);
    for step in 1..=3 {
        let mut builder = BatchBuilder::new();
        for row in [b"a", b"b"] {
            builder.begin_row(row).unwrap();
            for qualifier in [b"p", b"q", b"r", b"s"] {
                builder.put(family("f"), qualifier, NOW, b"v").unwrap();
            }
            builder.end_row().unwrap();
        }
        replica.write(step, builder.finish().unwrap());
    }
    let feed = feed_of(&replica);
    assert_eq!(feed.len(), 3, "a record for each batch");
    for entry in feed {
        let FeedEntry::Write { batch, .. } = entry else {
            panic!("only rows were written: {entry:?}");
        };
        let cells = batch.rows().map(|row| match row {
            tidemark_base::RowRef::Mutation { mutations, .. } => mutations.count(),
            tidemark_base::RowRef::RangeDelete { .. } => 0,
        });
        assert_eq!(cells.collect::<Vec<_>>(), [4, 4], "a part of a row mutation");
    }
}

#[test]
fn a_table_without_peers_has_no_feed() {
    let mut replica = Replica::with(&[], &["f"]);
    replica.write(1, puts(&[("a", "f", "1")]));
    replica.close(2);
    assert_eq!(replica.engine.feed_bounds().unwrap(), None);
    assert_eq!(replica.state.apply_state.closed_hlc, commit_ts(2).hlc);
}

#[test]
fn rows_of_an_unknown_family_fail_alone_and_keep_the_others_commit_timestamps() {
    let mut replica = Replica::with(&[REMOTE], &["f"]);
    let failures = replica.write(1, puts(&[("a", "f", "1"), ("b", "gone", "2"), ("c", "f", "3")]));
    assert_eq!(failures.len(), 1);
    assert_eq!((failures[0].0, failures[0].1.reason()), (1, Reason::FamilyNotFound));
    let [
        FeedEntry::Write {
            first, offsets, batch, ..
        },
    ] = &feed_of(&replica)[..]
    else {
        panic!("one record");
    };
    assert_eq!(
        (*first, offsets.as_deref(), batch.rows_len()),
        (commit_ts(1), Some(&[0u32, 2][..]), 2)
    );
    let all = replica.write(2, puts(&[("a", "gone", "1")]));
    assert_eq!(all.len(), 1);
    assert!(matches!(feed_of(&replica)[1], FeedEntry::ClosedTimestamp { .. }));
}

#[test]
fn a_write_of_another_epoch_is_fenced() {
    let mut replica = Replica::with(&[], &["f"]);
    let mut newer = schema(2, &[], &["f"]);
    newer.epoch = 1;
    replica.set_schema(newer);
    let written = replica.apply(write::encode(&[(commit_ts(1), puts(&[("a", "f", "1")]))]));
    let error = written.expect_err("a writer of an older epoch was let in (R20)");
    assert_eq!(error.reason(), Reason::WritesFenced);
    assert!(replica.view().is_empty());
}

#[test]
fn inv_20_a_local_commit_ts_that_does_not_rise_stops_the_replica() {
    let mut replica = Replica::with(&[], &["f"]);
    replica.write(5, puts(&[("a", "f", "1"), ("b", "f", "1")]));
    let mut late = commit_ts(5);
    late.hlc = late.hlc.next();
    let entry = write::encode(&[(late, puts(&[("c", "f", "1")]))]);
    let fault = replica.try_apply(vec![entry]).unwrap_err();
    assert!(fault.to_string().contains("INV-20"), "{fault}");
    let mut replica = Replica::with(&[], &["f"]);
    replica.close(5);
    assert!(replica.try_apply(vec![closed_timestamp::encode(commit_ts(5))]).is_err());
}

#[test]
fn a_command_that_does_not_decode_stops_the_replica() {
    for bytes in [&b""[..], &b"\x63what"[..], &b"\x01\x01short"[..]] {
        let mut replica = Replica::with(&[], &["f"]);
        assert!(replica.try_apply(vec![Bytes::copy_from_slice(bytes)]).is_err());
    }
    let mut replica = Replica::with(&[], &["f"]);
    let mut corrupt = write::encode(&[(commit_ts(1), puts(&[("a", "f", "1")]))]).to_vec();
    let last = corrupt.len() - 6;
    corrupt[last] ^= 1;
    assert!(replica.try_apply(vec![corrupt.into()]).is_err());
}

#[test]
fn check_and_mutate_writes_the_chosen_branch() {
    let mut replica = Replica::with(&[REMOTE], &["f"]);
    let hit = |row| Some(puts(&[(row, "f", "hit")]));
    let first = replica.apply(check(1, 1, "a", hit("a"), Some(puts(&[("a", "f", "miss")]))));
    replica.write(2, puts(&[("b", "f", "x")]));
    let second = replica.apply(check(3, 2, "b", hit("b"), None));
    let third = replica.apply(check(4, 3, "c", hit("c"), None));
    let matched = [first, second, third].map(|body| body.unwrap()[0]);
    assert_eq!(matched, [0, 1, 0]);
    assert_eq!(replica.value("a", "f").as_deref(), Some("miss"));
    assert_eq!(replica.value("b", "f").as_deref(), Some("hit"));
    assert_eq!(replica.value("c", "f"), None);
    assert_eq!(feed_of(&replica).len(), 4);
}

#[test]
fn a_retried_request_id_returns_the_stored_response() {
    let mut replica = Replica::with(&[], &["f"]);
    let command = |step| check(step, 9, "a", None, Some(puts(&[("a", "f", "first")])));
    assert_eq!(replica.apply(command(1)).unwrap()[..], [0]);
    assert_eq!(
        replica.apply(command(2)).unwrap()[..],
        [0],
        "the stored response, although the row exists now"
    );
    replica.crash();
    assert_eq!(replica.apply(command(3)).unwrap()[..], [0]);
    assert_eq!(replica.state.apply_state.rows_applied, 1);
    let other = modify(4, 9, "a", vec![rule("f", "n", RmwChange::Increment(1))]);
    assert_eq!(replica.apply(other).unwrap_err().reason(), Reason::RequestIdReused);
}

#[test]
fn request_ids_are_evicted_by_log_time_and_count() {
    let mut replica = Replica::with(&[], &["f"]);
    let command = |step: u64, n: u8, request_ids_max| {
        let mut request_id_params = request_id_params(n);
        request_id_params.expiry_ms = commit_ts(step).ms() + 10;
        request_id_params.request_ids_max = request_ids_max;
        Attempt {
            request_id_params,
            ..check(step, n, "a", None, None)
        }
    };
    for n in 1..=5 {
        replica.apply(command(u64::from(n), n, 3)).unwrap();
    }
    assert_eq!(replica.state.request_ids.len(), 3);
    replica.apply(command(14, 6, 3)).unwrap();
    assert_eq!(
        replica.state.request_ids.len(),
        2,
        "3 and 4 have expired at 14; 5 and 6 stay"
    );
    replica.apply(replay::encode(commit_ts(100).ms())).unwrap();
    assert_eq!(
        replica.state.request_ids.len(),
        2,
        "a leader's clock that runs ahead of the log evicts nothing"
    );
    replica.close(100);
    replica.apply(replay::encode(commit_ts(15).ms())).unwrap();
    assert_eq!(
        replica.state.request_ids.len(),
        1,
        "nor does the log ahead of the clock"
    );
    replica.apply(replay::encode(commit_ts(100).ms())).unwrap();
    assert_eq!(replica.state.request_ids.len(), 0);
    assert_eq!(replica.engine.state_scan(b"t", b"", 10).unwrap(), []);
}

#[test]
fn a_bad_filter_or_family_stores_neither_rows_nor_request_id() {
    let mut replica = Replica::with(&[], &["f"]);
    let operation = Operation::CheckAndMutate {
        predicate: Box::new(ReadFilter {
            row_regex: Some("(".to_owned()),
            ..ReadFilter::default()
        }),
        on_match: None,
        on_mismatch: None,
    };
    let bad = Attempt {
        operation: operation.into(),
        ..check(1, 1, "a", None, None)
    };
    assert_eq!(replica.apply(bad).unwrap_err().reason(), Reason::FilterInvalid);
    let unknown = check(2, 1, "a", None, Some(puts(&[("a", "gone", "x")])));
    assert_eq!(replica.apply(unknown).unwrap_err().reason(), Reason::FamilyNotFound);
    assert_eq!(
        (replica.state.request_ids.len(), replica.state.apply_state.rows_applied),
        (0, 0)
    );
}

#[test]
fn appends_and_increments_build_on_each_other() {
    let mut replica = Replica::with(&[REMOTE], &["f"]);
    let rules = vec![
        rule("f", "text", append("ab")),
        rule("f", "n", RmwChange::Increment(5)),
        rule("f", "text", append("cd")),
        rule("f", "n", RmwChange::Increment(-7)),
    ];
    let cells = Replica::cells(&replica.apply(modify(1, 1, "a", rules)).unwrap());
    assert_eq!(cells.len(), 2);
    assert_eq!(cells[0].value, &b"abcd"[..]);
    assert_eq!(cells[1].value, "-2");
    assert_eq!(cells[0].timestamp, NOW + 1_000);
    let again = vec![rule("f", "n", RmwChange::Increment(i64::MIN))];
    let before = replica.view();
    let error = replica.apply(modify(2, 2, "a", again)).unwrap_err();
    assert_eq!((error.reason(), replica.view()), (Reason::CounterOverflow, before));
    assert_eq!(feed_of(&replica).len(), 2);
}

#[test]
fn one_rule_that_fails_writes_nothing() {
    let mut replica = Replica::with(&[], &["f"]);
    replica.write(1, puts(&[("a", "f", "text")]));
    let rules = vec![rule("f", "new", append("x")), rule("f", "q", RmwChange::Increment(1))];
    let error = replica.apply(modify(2, 1, "a", rules)).unwrap_err();
    assert_eq!(error.reason(), Reason::NotACounter);
    assert_eq!(replica.view().len(), 1);
    assert_eq!(replica.state.request_ids.len(), 0);
    let unknown = vec![rule("gone", "q", append("x"))];
    assert_eq!(
        replica.apply(modify(3, 1, "a", unknown)).unwrap_err().reason(),
        Reason::FamilyNotFound
    );
}

/// Existing values can be a thousand times larger than the request, so reading stops at the row size limit.
#[test]
fn a_row_that_grows_too_large_is_rejected_before_the_rest_is_read() {
    let mut replica = Replica::with(&[], &["f"]);
    let value = vec![b'v'; 6 << 20];
    for (step, qualifier) in [(1, "a"), (2, "b"), (3, "c")] {
        let mut builder = BatchBuilder::new();
        builder.begin_row(b"r").unwrap();
        builder.put(family("f"), qualifier.as_bytes(), NOW, &value).unwrap();
        builder.end_row().unwrap();
        replica.write(step, builder.finish().unwrap());
    }
    let append = |qualifier| rule("f", qualifier, append("+"));
    let two = vec![append("a"), append("b"), append("a")];
    assert_eq!(Replica::cells(&replica.apply(modify(4, 1, "r", two)).unwrap()).len(), 2);
    // The last rule would fail for another reason.
    let no_counter = rule("f", "a", RmwChange::Increment(1));
    let all = vec![append("b"), append("c"), append("a"), no_counter];
    let row_entries = replica.state.apply_state.rows_applied;
    assert_eq!(
        replica.apply(modify(5, 2, "r", all)).unwrap_err().reason(),
        Reason::RowTooLarge
    );
    assert_eq!(
        (replica.state.apply_state.rows_applied, replica.state.request_ids.len()),
        (row_entries, 1)
    );
}

#[test]
fn a_timestamp_in_the_future_is_overwritten_in_place() {
    let mut replica = Replica::with(&[], &["f"]);
    let mut builder = BatchBuilder::new();
    builder.begin_row(b"a").unwrap();
    builder.put(family("f"), b"n", NOW + 60_000_000, b"1").unwrap();
    builder.end_row().unwrap();
    replica.write(1, builder.finish().unwrap());
    let rules = vec![rule("f", "n", RmwChange::Increment(1))];
    let cells = Replica::cells(&replica.apply(modify(2, 1, "a", rules)).unwrap());
    assert_eq!((cells[0].timestamp, &cells[0].value[..]), (NOW + 60_000_000, &b"2"[..]));
    assert_eq!(replica.view().len(), 1);
}

#[test]
fn the_feed_is_trimmed_by_the_slowest_peer() {
    let third = RegionId(3);
    let mut replica = Replica::with(&[REMOTE, third], &["f"]);
    for step in 1..=5 {
        replica.write(step, puts(&[("a", "f", "x")]));
    }
    let ack = |peer, seq| {
        acknowledge_feed::encode(&acknowledge_feed::AcknowledgeFeed {
            peer,
            link: 0,
            seq,
            quarantine: PeerQuarantine::default(),
        })
    };
    replica.apply(ack(REMOTE, 4)).unwrap();
    assert_eq!(
        replica.engine.feed_bounds().unwrap(),
        Some((1, 6)),
        "the other peer holds everything"
    );
    replica.apply(ack(third, 2)).unwrap();
    assert_eq!(replica.engine.feed_bounds().unwrap(), Some((3, 6)));
    replica.apply(ack(third, 1)).unwrap();
    assert_eq!(replica.state.acks[&third].seq, 2, "an acknowledgement never goes back");
    assert_eq!(replica.state.acks[&third].hlc, commit_ts(1).hlc);
    assert_eq!(replica.apply(ack(third, 7)).unwrap_err().reason(), Reason::LinkBroken);
    assert_eq!(
        replica.apply(ack(RegionId(9), 1)).unwrap_err().reason(),
        Reason::PeerNotFound
    );

    replica.set_schema(schema(2, &[third], &["f"]));
    assert!(
        !replica.state.acks.contains_key(&REMOTE),
        "a removed peer's acknowledgement is deleted"
    );
    replica.set_schema(schema(3, &[], &["f"]));
    assert_eq!(replica.engine.feed_bounds().unwrap(), None);
    replica.write(6, puts(&[("a", "f", "x")]));
    replica.set_schema(schema(4, &[REMOTE], &["f"]));
    replica.write(7, puts(&[("a", "f", "x")]));
    assert_eq!(
        replica.engine.feed_bounds().unwrap(),
        Some((7, 8)),
        "sequence numbers are never reused"
    );
    replica.apply(ack(REMOTE, 8)).unwrap();
    replica.crash();
    assert_eq!(
        (
            replica.state.apply_state.feed_first,
            replica.state.apply_state.feed_next
        ),
        (9, 9)
    );
}

#[test]
fn an_older_schema_revision_is_ignored() {
    let mut replica = Replica::with(&[], &["f"]);
    replica.set_schema(schema(3, &[REMOTE], &["f"]));
    replica.set_schema(schema(2, &[], &["g"]));
    assert_eq!(shared_schema(&replica).revision, 3, "an older revision changes nothing");
    replica.crash();
    assert_eq!(shared_schema(&replica).revision, 3);
}

#[test]
fn a_delete_and_a_put_of_one_row_mutation_share_a_commit_ts() {
    let mut replica = Replica::with(&[], &["f"]);
    replica.write(1, puts(&[("a", "f", "old")]));
    let mut builder = BatchBuilder::new();
    builder.begin_row(b"a").unwrap();
    builder.delete(tidemark_base::Scope::Row, TimestampRange::ALL).unwrap();
    builder.put(family("f"), b"q", NOW - 5, b"new").unwrap();
    builder.end_row().unwrap();
    replica.write(2, builder.finish().unwrap());
    assert_eq!(replica.value("a", "f").as_deref(), Some("new"));
    assert_eq!(replica.view().len(), 1);
}

#[test]
fn nothing_is_written_before_the_schema() {
    let mut replica = Replica::new();
    let failures = replica.write(1, puts(&[("a", "f", "x")]));
    assert_eq!(failures[0].1.reason(), Reason::TabletBehind);
    assert_eq!(replica.state.apply_state.last_commit_ts, CommitTs::MIN);
}
