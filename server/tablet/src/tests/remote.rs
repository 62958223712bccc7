//! Applying remote batches: order-independent, idempotent, atomic per row, and with accurate watermarks.

use super::remote_support::*;
use super::support::*;
use crate::command::operation::replay;
use crate::peer::batch::{RemotePart, UnreadableRecord};
use crate::peer::cursor::{AHEAD_MAX, StreamId};
use bytes::Bytes;
use tidemark_base::{BatchBuilder, CommitTs, Hlc, PackedBatch, Reason, RegionId, RowRange, TimestampRange};

#[test]
fn row_entries_keep_their_commit_timestamps_and_stay_out_of_the_feed() {
    let mut replica = Replica::with(&[REMOTE], &["f"]);
    replica.write(5, puts(&[("a", "f", "mine")]));
    let outcome = deliver_batch(&mut replica, &message(1, puts(&[("a", "f", "older"), ("b", "f", "x")]))).unwrap();
    assert_eq!((outcome.contiguous_seq, outcome.rows_applied), (1, 2));
    assert_eq!(outcome.complete_hlc, remote_ts(1).hlc + 100);
    assert_eq!(
        replica.value("a", "f").as_deref(),
        Some("mine"),
        "the greater commit timestamp wins"
    );
    assert_eq!(
        replica.state.apply_state.feed_next, 3,
        "only what originated here (R14)"
    );
    deliver_batch(&mut replica, &message(9, puts(&[("a", "f", "newer")]))).unwrap();
    assert_eq!(replica.value("a", "f").as_deref(), Some("newer"));
    assert_eq!(replica.state.apply_state.hlc_max, remote_ts(9).hlc, "R7");
    assert_eq!(replica.state.apply_state.closed_hlc, commit_ts(5).hlc);
    assert_eq!(replica.state.apply_state.last_commit_ts, commit_ts(5));
}

#[test]
fn duplicates_and_gaps_move_only_what_they_should() {
    let mut replica = Replica::with(&[REMOTE], &["f"]);
    let third = message(3, puts(&[("c", "f", "3")]));
    let outcome = deliver_batch(&mut replica, &third).unwrap();
    assert_eq!(
        (outcome.contiguous_seq, outcome.complete_hlc, outcome.rows_applied),
        (0, Hlc::MIN, 1)
    );
    let again = deliver_batch(&mut replica, &third).unwrap();
    assert!(again.duplicate && again.rows_applied == 0);
    // A message that covers 1..=3 again applies only what is missing.
    let mut wide = message(3, puts(&[("c", "f", "3")]));
    wide.first_seq = 1;
    wide.parts.insert(
        0,
        RemotePart {
            first: remote_ts(1),
            offsets: vec![2],
            request_id: None,
            batch: puts(&[("a", "f", "1")]),
            seq: 1,
        },
    );
    let outcome = deliver_batch(&mut replica, &wide).unwrap();
    assert_eq!(
        (outcome.contiguous_seq, outcome.rows_applied, outcome.duplicate),
        (3, 1, false)
    );
    let shown = replica.state.publish(0).streams[&STREAM].clone();
    assert_eq!((shown.rows_applied, shown.applied_hlc), (2, remote_ts(3).hlc + 100));
    replica.crash();
    assert_eq!(replica.state.publish(0).streams[&STREAM], shown);
}

fn delete_of(row: &str) -> PackedBatch {
    let mut builder = BatchBuilder::new();
    builder.begin_row(row.as_bytes()).unwrap();
    builder.delete(tidemark_base::Scope::Row, TimestampRange::ALL).unwrap();
    builder.end_row().unwrap();
    builder.finish().unwrap()
}

/// Deletes track their origin like puts. Otherwise two regions would ship a delete back and forth indefinitely.
#[test]
fn a_peers_delete_stays_out_of_the_feed() {
    let mut replica = Replica::with(&[REMOTE], &["f"]);
    deliver_batch(&mut replica, &message(1, puts(&[("a", "f", "1")]))).unwrap();
    deliver_batch(&mut replica, &message(2, delete_of("a"))).unwrap();
    assert!(replica.view().is_empty());
    assert_eq!(
        replica.state.apply_state.feed_next, 2,
        "a peer's delete would go back to it (R14)"
    );
}

/// Two regions delete the row, so they agree whichever delete is kept. Only a third region's put shows the difference.
#[test]
fn of_two_deletes_the_later_one_counts_against_a_third_regions_put() {
    let third = RegionId(7);
    let mut replica = Replica::with(&[REMOTE, third], &["f"]);
    replica.write(1, delete_of("a"));
    deliver_batch(&mut replica, &message(5, delete_of("a"))).unwrap();
    let mut between = message(3, puts(&[("a", "f", "between")]));
    between.stream.region = third;
    between.parts[0].first.region = third;
    deliver_batch(&mut replica, &between).unwrap();
    assert_eq!(
        replica.value("a", "f"),
        None,
        "a put came back from between two deletes"
    );
}

/// Messages can be reordered, so a delete may arrive before the put that it covers (R4, R15).
#[test]
fn a_delete_hides_an_older_put_that_comes_behind_it() {
    let mut replica = Replica::with(&[REMOTE], &["f"]);
    deliver_batch(&mut replica, &message(2, delete_of("a"))).unwrap();
    deliver_batch(
        &mut replica,
        &message(1, puts(&[("a", "f", "deleted"), ("b", "f", "kept")])),
    )
    .unwrap();
    assert_eq!(
        replica.value("a", "f"),
        None,
        "a put came back that a newer delete covers"
    );
    deliver_batch(&mut replica, &message(3, puts(&[("a", "f", "newer")]))).unwrap();
    assert_eq!(replica.value("a", "f").as_deref(), Some("newer"));
    assert_eq!(replica.value("b", "f").as_deref(), Some("kept"));
}

#[test]
fn exceeding_the_stream_window_has_no_effect() {
    let mut replica = Replica::with(&[REMOTE], &["f"]);
    for n in 0..AHEAD_MAX as u64 {
        deliver_batch(&mut replica, &message(2 + n * 2, puts(&[("a", "f", "x")]))).unwrap();
    }
    let before = replica.content();
    let error = deliver_batch(
        &mut replica,
        &message(2 + AHEAD_MAX as u64 * 2, puts(&[("z", "f", "x")])),
    )
    .unwrap_err();
    assert_eq!(error.reason(), Reason::TabletBehind);
    assert_eq!(replica.content().row_entries, before.row_entries);
    deliver_batch(&mut replica, &message(1, puts(&[("a", "f", "x")]))).unwrap();
    deliver_batch(
        &mut replica,
        &message(2 + AHEAD_MAX as u64 * 2, puts(&[("z", "f", "x")])),
    )
    .unwrap();
}

#[test]
fn batches_from_unlinked_regions_are_rejected() {
    let mut replica = Replica::with(&[RegionId(7)], &["f"]);
    let error = deliver_batch(&mut replica, &message(1, puts(&[("a", "f", "x")]))).unwrap_err();
    assert_eq!(error.reason(), Reason::TabletBehind);
    assert!(replica.view().is_empty());
    let mut replica = Replica::new();
    let error = deliver_batch(&mut replica, &message(1, puts(&[("a", "f", "x")]))).unwrap_err();
    assert_eq!(error.reason(), Reason::TabletBehind);
}

#[test]
fn unknown_families_wait_whole_and_hold_the_complete_watermark() {
    let mut replica = Replica::with(&[REMOTE], &["f"]);
    deliver_batch(&mut replica, &message(1, puts(&[("a", "f", "1")]))).unwrap();
    // One row mutation with a known and an unknown family: atomic, so neither is seen (O12).
    let mut builder = BatchBuilder::new();
    builder.begin_row(b"b").unwrap();
    builder.put(family("f"), b"q", NOW, b"known").unwrap();
    builder.put(family("late"), b"q", NOW, b"unknown").unwrap();
    builder.end_row().unwrap();
    builder.begin_row(b"c").unwrap();
    builder.put(family("f"), b"q", NOW, b"fine").unwrap();
    builder.end_row().unwrap();
    let outcome = deliver_batch(&mut replica, &message(2, builder.finish().unwrap())).unwrap();
    assert_eq!((outcome.rows_applied, outcome.rows_quarantined_now), (1, 1));
    assert_eq!(
        outcome.complete_hlc,
        remote_ts(2).hlc.previous(),
        "quarantined rows are not complete"
    );
    assert_eq!(
        (replica.value("b", "f"), replica.value("c", "f").as_deref()),
        (None, Some("fine"))
    );
    deliver_batch(&mut replica, &message(3, puts(&[("d", "f", "3")]))).unwrap();
    let shown = replica.state.publish(0);
    assert_eq!(
        shown.streams[&STREAM].applied_hlc,
        remote_ts(3).hlc + 100,
        "the applied watermark advances"
    );
    assert_eq!(
        shown.streams[&STREAM].complete_hlc,
        remote_ts(2).hlc.previous(),
        "complete waits"
    );
    assert_eq!(
        shown.gc_safe_point(&shared_schema(&replica), &RowRange::all()),
        CommitTs::MIN,
        "a pin"
    );
    replica.crash();

    replica.set_schema(schema(2, &[REMOTE], &["f", "late"]));
    assert_eq!(
        replica.value("b", "late").as_deref(),
        Some("unknown"),
        "adding the family did not replay its rows"
    );
    assert_eq!(replica.value("b", "f").as_deref(), Some("known"));
    let shown = replica.state.publish(0).streams[&STREAM].clone();
    assert_eq!((shown.quarantined_rows, shown.rows_applied), (0, 4));
    assert_eq!(shown.complete_hlc, shown.applied_hlc);
    let replayed = replica.content();
    replica.crash();
    assert_eq!(replica.content(), replayed);
}

#[test]
fn only_rows_whose_families_came_leave_the_quarantine() {
    let mut replica = Replica::with(&[REMOTE], &["f"]);
    let batch = puts(&[("a", "x", "1"), ("b", "y", "2"), ("c", "f", "3"), ("d", "y", "4")]);
    deliver_batch(&mut replica, &message(1, batch)).unwrap();
    assert_eq!(replica.state.pins.rows(STREAM), 3);
    replica.set_schema(schema(2, &[REMOTE], &["f", "x"]));
    assert_eq!(replica.state.pins.rows(STREAM), 2);
    let at_b = remote_ts(1).hlc + 1;
    assert_eq!(
        replica.state.complete_hlc(STREAM),
        at_b.previous(),
        "row b is the oldest now"
    );
    replica.set_schema(schema(3, &[REMOTE], &["f", "x", "y"]));
    assert!(replica.state.pins.is_empty());
    assert_eq!(replica.view().len(), 4);
}

#[test]
fn a_large_quarantine_is_replayed_in_steps() {
    let mut replica = Replica::with(&[REMOTE], &["f"]);
    let large = "x".repeat(1 << 20);
    for seq in 1..=20u64 {
        let row = format!("r{seq:02}");
        deliver_bounded(&mut replica, &message(seq, puts(&[(&row, "late", &large)])), 64 << 20).unwrap();
    }
    replica.set_schema(schema(2, &[REMOTE], &["f", "late"]));
    assert!(replica.state.replay_from.is_some(), "one entry does not do it all");
    let left = replica.state.pins.rows(STREAM);
    assert!(left > 0 && left < 20, "{left}");
    replica.crash();
    let mut rounds = 0;
    while replica.state.publish(0).replay_pending {
        replica.apply(replay::encode(0)).unwrap();
        rounds += 1;
        assert!(rounds < 20);
    }
    assert_eq!(replica.view().len(), 20);
    assert!(replica.state.pins.is_empty());
}

#[test]
fn a_full_quarantine_parks_the_stream() {
    let mut replica = Replica::with(&[REMOTE], &["f"]);
    deliver_bounded(&mut replica, &message(1, puts(&[("a", "late", "1")])), 1_024).unwrap();
    let error = deliver_bounded(&mut replica, &message(2, puts(&[("b", "late", "2")])), 1_024).unwrap_err();
    assert_eq!(error.reason(), Reason::QuarantineFull);
    assert_eq!(
        replica.state.cursors[&STREAM].contiguous_seq, 1,
        "a rejected batch does not advance the cursor"
    );
    deliver_bounded(&mut replica, &message(2, puts(&[("b", "f", "2")])), 1_024).unwrap();
}

#[test]
fn an_unreadable_record_waits_with_its_cause_and_the_rest_flows() {
    let mut replica = Replica::with(&[REMOTE], &["f"]);
    deliver_batch(&mut replica, &message(1, puts(&[("a", "f", "1")]))).unwrap();
    let mut batch = message(3, puts(&[("c", "f", "3")]));
    batch.first_seq = 2;
    batch.unreadable.push(UnreadableRecord {
        seq: 2,
        cause: "checksum".to_owned(),
        bytes: Some(Bytes::from_static(b"garbage")),
    });
    let outcome = deliver_batch(&mut replica, &batch).unwrap();
    assert_eq!((outcome.contiguous_seq, outcome.rows_quarantined_now), (3, 1));
    assert_eq!(
        outcome.complete_hlc,
        remote_ts(1).hlc + 100,
        "its contents are unknown, so nothing after 1 is complete"
    );
    replica.set_schema(schema(2, &[REMOTE], &["f", "g"]));
    assert_eq!(replica.state.pins.rows(STREAM), 1, "no schema makes it readable");
}

#[test]
fn removing_a_peer_deletes_its_cursors_and_quarantine() {
    let other = RegionId(7);
    let mut replica = Replica::with(&[REMOTE, other], &["f"]);
    deliver_batch(&mut replica, &message(1, puts(&[("a", "f", "1"), ("b", "late", "2")]))).unwrap();
    let mut elsewhere = message(2, puts(&[("c", "late", "3")]));
    elsewhere.stream.region = other;
    deliver_batch(&mut replica, &elsewhere).unwrap();
    replica.set_schema(schema(2, &[other], &["f"]));
    let left: Vec<StreamId> = replica.state.cursors.keys().copied().collect();
    assert_eq!(left, [elsewhere.stream]);
    assert_eq!(
        (replica.state.pins.rows(STREAM), replica.state.pins.rows(left[0])),
        (0, 1)
    );
    replica.set_schema(schema(3, &[], &["f"]));
    assert!(replica.state.cursors.is_empty() && replica.state.pins.is_empty());
    assert_eq!(
        replica
            .state
            .publish(0)
            .gc_safe_point(&shared_schema(&replica), &RowRange::all())
            .hlc,
        replica.state.apply_state.hlc_max,
        "nothing holds garbage collection any more"
    );
    let states = replica.content().states;
    assert!(
        !states
            .iter()
            .any(|(key, _)| key.starts_with(b"q") || key.starts_with(b"c"))
    );
    replica.crash();
    assert_eq!(replica.content().states, states);
    // The same region is linked again: its stream restarts at 1, and its deleted quarantine entries do not reappear.
    replica.set_schema(schema(4, &[REMOTE], &["f", "late"]));
    let outcome = deliver_batch(&mut replica, &message(1, puts(&[("d", "f", "4")]))).unwrap();
    assert_eq!(
        (outcome.contiguous_seq, outcome.rows_applied, outcome.duplicate),
        (1, 1, false)
    );
    assert_eq!(replica.value("b", "late"), None);
}

#[test]
fn range_deletes_are_clipped_to_the_tablet() {
    let range = RowRange {
        start: Bytes::from_static(b"b"),
        end: Some(Bytes::from_static(b"d")),
    };
    let mut replica = Replica::of(range);
    replica.set_schema(schema(1, &[REMOTE], &["f"]));
    replica.write(1, puts(&[("b", "f", "1"), ("c", "f", "2")]));
    let mut builder = BatchBuilder::new();
    builder
        .push_range_delete(&RowRange::all(), TimestampRange::ALL)
        .unwrap();
    builder.begin_row(b"zz").unwrap();
    builder.put(family("f"), b"q", NOW, b"elsewhere").unwrap();
    builder.end_row().unwrap();
    let outcome = deliver_batch(&mut replica, &message(9, builder.finish().unwrap())).unwrap();
    assert_eq!(outcome.rows_applied, 1, "a row of another tablet is not ours");
    assert!(replica.view().is_empty());
    let row_entries = replica.content().row_entries;
    assert!(
        row_entries
            .iter()
            .any(|f| matches!(f, tidemark_base::row_entry::RowEntry::Tombstone { row, .. } if row == &b"b"[..])),
        "{row_entries:?}"
    );
}
