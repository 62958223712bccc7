//! Remote rows of dropped families, and discarded quarantine entries: neither may hold back a watermark.

use super::remote_support::*;
use super::support::*;
use crate::command::operation::discard;
use crate::peer::cursor::StreamId;
use crate::peer::quarantine::{self, Discarded};
use tidemark_base::{
    BatchBuilder, CommitTs, FamilySettings, PackedBatch, Reason, RegionId, RowRange, Scope, TableSchema, TimestampRange,
};
use tidemark_engine::RowReader;

/// Like [`schema`], with generation 0 of each family in `dropped` dropped.
fn schema_without(revision: u64, families: &[&str], dropped: &[&str]) -> TableSchema {
    let mut schema = schema(revision, &[REMOTE], families);
    schema.dropped = dropped.iter().map(|name| family(name)).collect();
    schema.dropped.sort();
    schema
}

/// One row mutation: a put in each family.
fn row_of(row: &str, families: &[&str]) -> PackedBatch {
    let mut builder = BatchBuilder::new();
    builder.begin_row(row.as_bytes()).unwrap();
    for name in families {
        builder.put(family(name), b"q", NOW, name.as_bytes()).unwrap();
    }
    builder.end_row().unwrap();
    builder.finish().unwrap()
}

/// INV-42, R12: removing a peer deletes its quarantined rows, even if the same schema adds one of their families.
#[test]
fn removing_a_peer_deletes_only_its_quarantined_rows() {
    let other = RegionId(7);
    let mut replica = Replica::with(&[REMOTE, other], &["f"]);
    deliver_batch(
        &mut replica,
        &message(1, puts(&[("a", "new", "1"), ("b", "late", "2")])),
    )
    .unwrap();
    let mut elsewhere = message(1, puts(&[("z", "late", "3")]));
    elsewhere.stream.region = other;
    deliver_batch(&mut replica, &elsewhere).unwrap();
    // One revision both removes the peer and adds a family.
    replica.set_schema(schema(2, &[other], &["f", "new"]));
    assert_eq!((replica.value("a", "new"), replica.state.pins.rows(STREAM)), (None, 0));
    replica.set_schema(schema(3, &[other], &["f", "new", "late"]));
    assert_eq!(replica.value("b", "late"), None, "a removed peer's row reappeared");
    assert_eq!(replica.value("z", "late").as_deref(), Some("3"));
    let content = replica.content();
    replica.crash();
    assert_eq!(replica.content(), content);
}

#[test]
fn rows_of_a_dropped_family_hold_nothing_up_and_their_other_families_apply() {
    let mut replica = Replica::with(&[REMOTE], &["f"]);
    replica.set_schema(schema_without(2, &["f"], &["old"]));
    let outcome = deliver_batch(&mut replica, &message(1, row_of("a", &["f", "old"]))).unwrap();
    assert_eq!((outcome.rows_applied, outcome.rows_quarantined_now), (1, 0));
    assert_eq!(outcome.complete_hlc, remote_ts(1).hlc + 100, "nothing is missing here");
    assert_eq!(
        replica.value("a", "f").as_deref(),
        Some("f"),
        "the live family applies (O12)"
    );
    let outcome = deliver_batch(&mut replica, &message(2, row_of("b", &["old"]))).unwrap();
    assert_eq!((outcome.rows_applied, outcome.rows_quarantined_now), (1, 0));
    assert!(
        !replica.engine.has_family_entries(family("old")).unwrap(),
        "mutations of a dropped family are not stored"
    );
    assert_eq!(replica.view().len(), 1);
    // Deletes in the dropped family are discarded too. A row delete applies to every family.
    let mut builder = BatchBuilder::new();
    builder.begin_row(b"a").unwrap();
    builder
        .delete(Scope::Family { family: family("old") }, TimestampRange::ALL)
        .unwrap();
    builder.delete(Scope::Row, TimestampRange::ALL).unwrap();
    builder.end_row().unwrap();
    let outcome = deliver_batch(&mut replica, &message(3, builder.finish().unwrap())).unwrap();
    assert_eq!((outcome.rows_applied, outcome.rows_quarantined_now), (1, 0));
    assert!(replica.view().is_empty());
    // A row with an unknown family and a dropped one is still quarantined as a whole.
    let outcome = deliver_batch(&mut replica, &message(4, row_of("c", &["f", "old", "late"]))).unwrap();
    assert_eq!((outcome.rows_applied, outcome.rows_quarantined_now), (0, 1));
    replica.set_schema(schema_without(3, &["f", "late"], &["old"]));
    let row: Vec<_> = replica.view().into_iter().map(|(.., value)| value).collect();
    assert_eq!(row.len(), 2, "its live families are applied together: {row:?}");
    assert!(replica.state.pins.is_empty());
    assert!(!replica.engine.has_family_entries(family("old")).unwrap());
    let content = replica.content();
    replica.crash();
    assert_eq!(replica.content(), content);
}

#[test]
fn dropping_the_family_here_releases_what_waited_for_it() {
    let mut replica = Replica::with(&[REMOTE], &["f"]);
    deliver_batch(&mut replica, &message(1, row_of("a", &["f", "old"]))).unwrap();
    deliver_batch(&mut replica, &message(2, row_of("b", &["old"]))).unwrap();
    deliver_batch(&mut replica, &message(3, row_of("c", &["f"]))).unwrap();
    let stable = |replica: &Replica| {
        replica
            .state
            .publish(0)
            .gc_safe_point(&shared_schema(replica), &RowRange::all())
    };
    assert_eq!(replica.state.pins.rows(STREAM), 2);
    assert_eq!(replica.state.complete_hlc(STREAM), remote_ts(1).hlc.previous());
    // The catalog now lists the family as dropped, although this tablet never saw it live.
    replica.set_schema(schema_without(2, &["f"], &["old"]));
    assert!(
        replica.state.pins.is_empty(),
        "no pin holds back the watermark or garbage collection"
    );
    assert_eq!(replica.state.complete_hlc(STREAM), remote_ts(3).hlc + 100);
    assert_eq!(replica.value("a", "f").as_deref(), Some("f"));
    assert_eq!(replica.state.publish(0).streams[&STREAM].rows_applied, 3);
    replica.state.acks.insert(
        REMOTE,
        crate::apply::state::Ack {
            seq: 0,
            hlc: remote_ts(3).hlc,
            ..crate::apply::state::Ack::default()
        },
    );
    assert!(stable(&replica) > CommitTs::MIN, "the GC safe point advances again");
    // Local writes to the dropped family are rejected.
    let failures = replica.write(9, puts(&[("d", "old", "x"), ("e", "f", "y")]));
    assert_eq!((failures.len(), failures[0].1.reason()), (1, Reason::FamilyNotFound));
    // The next generation of the name is a different, live family.
    let mut again = schema_without(3, &["f"], &["old"]);
    again.families.push(FamilySettings::new("old", 1));
    replica.set_schema(again);
    assert!(replica.view().iter().all(|(_, id, ..)| *id != family("old")));
}

#[test]
fn discard_removes_one_entry_or_all_of_a_peer() {
    let other = RegionId(7);
    let mut replica = Replica::with(&[REMOTE, other], &["f"]);
    for seq in 1..=3 {
        deliver_batch(
            &mut replica,
            &message(seq, puts(&[("a", "late", "1"), ("b", "late", "2")])),
        )
        .unwrap();
    }
    let mut elsewhere = message(1, puts(&[("z", "late", "3")]));
    elsewhere.stream.region = other;
    deliver_batch(&mut replica, &elsewhere).unwrap();
    let discard_entries = |replica: &mut Replica, region, entry_ids: &[(StreamId, u64)]| {
        let body = replica.apply(discard::encode(region, entry_ids)).unwrap();
        discard::decode_response(&body).unwrap()
    };
    let one = discard_entries(&mut replica, REMOTE, &[(STREAM, 2)]);
    assert_eq!((one.entries, one.rows), (1, 2));
    assert_eq!(
        discard_entries(&mut replica, REMOTE, &[(STREAM, 2)]),
        Discarded::default(),
        "discarding is idempotent"
    );
    let wrong = [(elsewhere.stream, 1)];
    assert_eq!(
        discard_entries(&mut replica, REMOTE, &wrong),
        Discarded::default(),
        "an entry of another peer is ignored"
    );
    assert_eq!(
        replica.state.complete_hlc(STREAM),
        remote_ts(1).hlc.previous(),
        "1 and 3 still wait"
    );
    let shown = quarantine::page(&replica.engine, Some(REMOTE), 10).unwrap();
    let entry_ids: Vec<u64> = shown.entries.iter().map(|entry| entry.seq).collect();
    assert_eq!((entry_ids, shown.more), (vec![1, 3], false));
    let first = &shown.entries[0];
    assert_eq!(
        (first.rows, first.oldest_hlc, first.unreadable),
        (2, remote_ts(1).hlc, false)
    );
    assert_eq!(first.sample_rows, ["a", "b"]);
    assert!(quarantine::page(&replica.engine, None, 2).unwrap().more);
    assert_eq!(quarantine::page(&replica.engine, None, 10).unwrap().entries.len(), 3);

    let rest = discard_entries(&mut replica, REMOTE, &[(STREAM, 1), (STREAM, 3)]);
    assert_eq!((rest.entries, rest.rows), (2, 4));
    assert_eq!(
        replica.state.complete_hlc(STREAM),
        remote_ts(3).hlc + 100,
        "the pins are gone"
    );
    assert_eq!(
        replica.state.pins.rows(elsewhere.stream),
        1,
        "the other peer's rows stay"
    );
    let content = replica.content();
    replica.crash();
    assert_eq!(replica.content(), content);
    // Discarded rows do not return when their family is added or the peer resends them.
    replica.set_schema(schema(2, &[REMOTE, other], &["f", "late"]));
    assert_eq!(replica.value("a", "late"), None);
    assert!(
        deliver_batch(&mut replica, &message(1, puts(&[("a", "late", "1")])))
            .unwrap()
            .duplicate
    );
    assert_eq!(replica.value("z", "late").as_deref(), Some("3"));
}

/// INV-82.
#[test]
fn every_response_reports_a_discard_even_after_a_crash() {
    let mut replica = Replica::with(&[REMOTE], &["f"]);
    let held = message(1, puts(&[("a", "late", "1")]));
    assert_eq!(deliver_batch(&mut replica, &held).unwrap().discarded_ms, None);
    replica.apply(discard::encode(REMOTE, &[(STREAM, 1)])).unwrap();
    replica.crash();
    for batch in [held, message(2, puts(&[("b", "f", "2")]))] {
        let outcome = deliver_batch(&mut replica, &batch).unwrap();
        assert_eq!(outcome.rows_quarantined_now, 0);
        assert_eq!(outcome.discarded_ms, Some(remote_ts(1).hlc.ms() + 1));
    }
}
