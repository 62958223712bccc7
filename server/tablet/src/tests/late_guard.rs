//! R21: a late write does not replace the result of the new primary's conditional write.

use super::epochs::{acknowledge, collect, peer_close};
use super::late::{EPOCH, promoted};
use super::remote_support::*;
use super::support::*;
use crate::conditional::Attempt;
use crate::{FeedEntry, RmwChange, RmwRule, WriteRequestId};
use bytes::Bytes;
use tidemark_base::batch::SERVER_TIMESTAMP;
use tidemark_base::row_entry::RowEntry;
use tidemark_base::{BatchBuilder, CommitTs, PackedBatch, Scope, TimestampRange};

/// Later than every timestamp that the new primary assigns.
const LATE: i64 = NOW + 60_000_000;

fn linked(max_versions: Option<u32>, is_promoted: bool) -> Replica {
    let mut schema = schema(1, &[REMOTE], &["f"]);
    schema.families[0].max_versions = max_versions;
    let mut replica = Replica::new();
    replica.set_schema(schema.clone());
    if is_promoted {
        schema.revision = 2;
        promoted(&mut schema, LOCAL);
        replica.set_schema(schema);
    }
    replica
}

fn put(timestamp: i64, value: &str) -> PackedBatch {
    let mut builder = BatchBuilder::new();
    builder.begin_row(b"r").unwrap();
    builder.put(family("f"), b"q", timestamp, value.as_bytes()).unwrap();
    builder.end_row().unwrap();
    builder.finish().unwrap()
}

fn in_epoch(replica: &Replica, step: u8) -> CommitTs {
    CommitTs {
        epoch: replica.state.epoch(),
        ..commit_ts(step.into())
    }
}

fn increment(replica: &mut Replica, step: u8, amount: i64) -> Bytes {
    let rule = RmwRule {
        family: family("f"),
        qualifier: "q".into(),
        change: RmwChange::Increment(amount),
    };
    run(replica, step, modify(0, step, "r", vec![rule]))
}

fn run(replica: &mut Replica, step: u8, mut attempt: Attempt) -> Bytes {
    (attempt.commit_ts, attempt.now_micros) = (in_epoch(replica, step), NOW + i64::from(step));
    replica.apply(attempt).unwrap()
}

fn mutate(replica: &mut Replica, step: u8, batch: PackedBatch) {
    run(replica, step, check(0, step, "r", Some(batch.clone()), Some(batch)));
}

fn tombstones(replica: &Replica) -> usize {
    let entries = replica.content().row_entries;
    entries
        .iter()
        .filter(|e| matches!(e, RowEntry::Tombstone { .. }))
        .count()
}

#[test]
fn a_late_increment_loses_in_either_order_of_arrival() {
    for max_versions in [None, Some(1)] {
        let (mut new, mut old) = (linked(max_versions, true), linked(max_versions, false));
        deliver_batch(&mut new, &message(1, put(NOW, "5"))).unwrap();
        let responses = [increment(&mut new, 10, 1_000), increment(&mut new, 11, 1)];
        assert_eq!(tombstones(&new), 1, "one for each column and epoch");
        deliver_batch(&mut new, &message(20, put(LATE, "6"))).unwrap();

        old.write(1, put(NOW, "5"));
        old.write(20, put(LATE, "6"));
        let mut rebuilt = Vec::new();
        for (seq, record) in new.content().feed {
            if let FeedEntry::Write {
                first,
                request_id: Some(WriteRequestId::Conditional(request_id)),
                batch,
                ..
            } = FeedEntry::decode(&record).unwrap()
            {
                rebuilt.push(request_id.response(&batch.rows().next().unwrap()));
                let mut shipped = message(seq, batch);
                (shipped.closed_hlc, shipped.closed_epoch) = (first.hlc, EPOCH);
                shipped.parts[0].first = CommitTs {
                    region: REMOTE,
                    ..first
                };
                deliver_batch(&mut old, &shipped).unwrap();
            }
        }
        assert_eq!(rebuilt, responses.map(|body| crate::command::response::ok(&body)));
        for replica in [&new, &old] {
            collect(replica);
            assert_eq!(replica.value("r", "f").as_deref(), Some("1006"));
        }
        assert_eq!(new.view(), old.view());
    }
}

#[test]
fn a_late_cell_that_arrived_first_is_read_and_the_next_one_loses() {
    let mut replica = linked(Some(1), true);
    deliver_batch(&mut replica, &message(1, put(LATE, "6"))).unwrap();
    increment(&mut replica, 10, 1_000);
    deliver_batch(&mut replica, &message(2, put(LATE + 1, "7"))).unwrap();
    assert_eq!(replica.value("r", "f").as_deref(), Some("1006"));
}

#[test]
fn a_lock_stays_taken_or_released() {
    let mut release = BatchBuilder::new();
    release.begin_row(b"r").unwrap();
    let (family, qualifier) = (family("f"), &b"q"[..]);
    release
        .delete(Scope::Column { family, qualifier }, TimestampRange::ALL)
        .unwrap();
    release.end_row().unwrap();
    for (batch, holder) in [
        (put(SERVER_TIMESTAMP, "new"), Some("new")),
        (release.finish().unwrap(), None),
    ] {
        let mut replica = linked(Some(1), true);
        mutate(&mut replica, 10, batch);
        deliver_batch(&mut replica, &message(20, put(LATE, "old"))).unwrap();
        assert_eq!(replica.value("r", "f").as_deref(), holder);
    }
}

#[test]
fn no_tombstone_is_written_unless_late_writes_can_arrive() {
    let mut settled = linked(None, true);
    settled.close(5);
    acknowledge(&mut settled, 0);
    deliver_batch(&mut settled, &peer_close(1, EPOCH, 6)).unwrap();
    settled.close(7);
    acknowledge(&mut settled, 0);
    assert_eq!(settled.state.apply_state.purge_horizon.epoch, EPOCH);
    for mut replica in [settled, linked(None, false)] {
        increment(&mut replica, 10, 1);
        assert_eq!(tombstones(&replica), 0);
    }
}

#[test]
fn a_put_of_an_older_version_deletes_nothing() {
    let mut replica = linked(None, true);
    deliver_batch(&mut replica, &message(1, put(NOW, "newer"))).unwrap();
    let attempt = if_unchanged(0, 10, &replica.view(), Some(put(NOW - 1, "older")));
    run(&mut replica, 10, attempt);
    assert_eq!((replica.view().len(), tombstones(&replica)), (2, 0));

    let attempt = if_unchanged(0, 11, &replica.view(), Some(put(SERVER_TIMESTAMP, "newest")));
    run(&mut replica, 11, attempt);
    deliver_batch(&mut replica, &message(20, put(LATE, "late"))).unwrap();
    assert_eq!(replica.value("r", "f").as_deref(), Some("newest"));
}
