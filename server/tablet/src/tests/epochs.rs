//! Changes of the table's owner: who may write (INV-76), and what garbage collection may remove (INV-77).

use super::remote_support::*;
use super::split::{increment, open, split};
use super::support::*;
use crate::command::operation::acknowledge_feed::{self, AcknowledgeFeed};
use crate::command::operation::{retire, write};
use crate::{FeedEntry, PeerQuarantine, RemoteBatch, fence};
use bytes::Bytes;
use tidemark_base::ReplicationMode::{ActiveActive, ActivePassive};
use tidemark_base::{
    BatchBuilder, CommitTs, ErrorKind, Hlc, Reason, RegionId, ReplicationMode, Scope, TableSchema, TimestampRange,
    WriteKind, Writer,
};
use tidemark_engine::{Engine, GcSafePoint, Maintenance};

const FIRST: u32 = 0x1_0001;
const SECOND: u32 = 0x3_0002;

fn owned(revision: u64, mode: ReplicationMode, owner: RegionId, epoch: u32) -> TableSchema {
    let mut schema = schema(revision, &[REMOTE], &["f"]);
    schema.epoch = if mode == ActivePassive { epoch } else { 0 };
    schema.writer = Some(Writer {
        mode,
        owner,
        owner_name: if owner == LOCAL { "east" } else { "west" }.to_owned(),
        epoch,
        fenced: false,
        late_below: 0,
        promoted: 0,
    });
    schema
}

fn fenced(mut schema: TableSchema) -> TableSchema {
    schema.writer.as_mut().unwrap().fenced = true;
    schema
}

fn put(step: u64, epoch: u32, value: &str) -> Bytes {
    let first = CommitTs {
        epoch,
        ..commit_ts(step)
    };
    write::encode(&[(first, puts(&[("a", "f", value)]))])
}

fn rejection(replica: &mut Replica, command: Bytes) -> Option<Reason> {
    replica.apply(command).err().map(|error| error.reason())
}

/// The peer's record `seq`: a put of row `a` in `epoch`.
fn peer_put(seq: u64, epoch: u32) -> RemoteBatch {
    let mut batch = message(seq, puts(&[("a", "f", "far")]));
    (batch.closed_epoch, batch.parts[0].first.epoch) = (epoch, epoch);
    batch
}

/// The peer's record `seq`: a close at `step` in `epoch`.
pub fn peer_close(seq: u64, epoch: u32, step: u64) -> RemoteBatch {
    RemoteBatch {
        closed_hlc: remote_ts(step).hlc,
        parts: Vec::new(),
        ..peer_put(seq, epoch)
    }
}

/// The peer acknowledges the whole feed, with that many rows in quarantine.
pub fn acknowledge(replica: &mut Replica, rows: u64) {
    let command = AcknowledgeFeed {
        peer: REMOTE,
        link: 0,
        seq: replica.state.apply_state.feed_next - 1,
        quarantine: PeerQuarantine {
            rows,
            complete_hlc: Hlc::MIN,
        },
    };
    replica.apply(acknowledge_feed::encode(&command)).unwrap();
}

/// Collects garbage, and returns the purge horizon.
pub fn collect(replica: &Replica) -> CommitTs {
    replica.engine.flush().unwrap();
    let purge_horizon = replica.state.apply_state.purge_horizon;
    let point = GcSafePoint {
        purge_horizon,
        now_micros: NOW,
    };
    replica.engine.collect_garbage(point).unwrap();
    purge_horizon
}

#[test]
fn admission_depends_on_the_mode_the_owner_and_the_clients_epoch() {
    let (not_primary, not_home) = (Some(Reason::NotPrimary), Some(Reason::NotHome));
    let (paused, ahead) = (Some(Reason::WritesFenced), Some(Reason::WritesFenced));
    let of = |mode, owner| owned(1, mode, owner, FIRST);
    for (schema, request_epoch, expected) in [
        (schema(1, &[], &["f"]), SECOND, [None, None]),
        (of(ActivePassive, LOCAL), 0, [None, None]),
        (of(ActivePassive, LOCAL), SECOND, [ahead, ahead]),
        (of(ActivePassive, REMOTE), FIRST, [not_primary, not_primary]),
        (of(ActivePassive, REMOTE), SECOND, [ahead, ahead]),
        (fenced(of(ActivePassive, LOCAL)), FIRST, [paused, paused]),
        (of(ActiveActive, LOCAL), FIRST, [None, None]),
        (of(ActiveActive, LOCAL), SECOND, [None, ahead]),
        (of(ActiveActive, REMOTE), 0, [None, not_home]),
        (fenced(of(ActiveActive, LOCAL)), 0, [None, paused]),
    ] {
        let admit = |kind| {
            fence::admit(&schema, 0, kind, request_epoch)
                .err()
                .map(|error| error.reason())
        };
        let found = [WriteKind::Plain, WriteKind::Conditional].map(admit);
        assert_eq!(found, expected, "epoch {request_epoch:x} at {:?}", schema.writer);
    }
}

/// Each write was admitted and got its commit timestamp before the schema ahead of it was applied.
#[test]
fn a_queued_write_does_not_pass_the_fence() {
    let mut replica = Replica::with(&[REMOTE], &["f"]);
    replica.set_schema(fenced(owned(2, ActiveActive, LOCAL, FIRST)));
    let lock = check(2, 2, "a", None, Some(puts(&[("a", "f", "mine")])));
    for command in [increment(1, 1, "a"), lock] {
        let error = replica.apply(command).expect_err("a write passed the fence");
        assert_eq!(
            (error.kind(), error.reason()),
            (ErrorKind::Unavailable, Reason::WritesFenced)
        );
        assert!(error.delay().is_some());
    }
    replica.set_schema(fenced(owned(3, ActivePassive, LOCAL, FIRST)));
    assert_eq!(rejection(&mut replica, put(3, FIRST, "1")), Some(Reason::WritesFenced));
    replica.set_schema(owned(4, ActivePassive, REMOTE, SECOND));
    let error = replica.apply(put(4, FIRST, "1")).unwrap_err();
    assert_eq!(
        (error.reason(), error.object_name()),
        (Reason::NotPrimary, "region west")
    );
    assert!(replica.view().is_empty());
    assert_eq!(replica.state.request_ids.len(), 0, "a retry must not find a rejection");
}

/// INV-20
#[test]
fn the_feed_never_returns_to_an_earlier_epoch() {
    let mut replica = Replica::with(&[REMOTE], &["f"]);
    let mut limited = owned(2, ActivePassive, LOCAL, FIRST);
    limited.families[0].max_versions = Some(1);
    replica.set_schema(limited);
    replica.close(1);
    assert_eq!(rejection(&mut replica, put(2, 0, "1")), Some(Reason::WritesFenced));
    replica.set_schema(schema(3, &[REMOTE], &["f"]));
    assert_eq!(rejection(&mut replica, put(3, FIRST, "1")), None);
    let feed = replica.content().feed;
    let decode = |(_, bytes): &(u64, Bytes)| FeedEntry::decode(bytes).unwrap().last_commit_ts();
    let epochs: Vec<u32> = feed.iter().map(|record| decode(record).epoch).collect();
    assert_eq!(epochs, [0, FIRST, FIRST, FIRST, FIRST, FIRST]);
    assert!(feed.iter().map(decode).is_sorted());
}

#[test]
fn a_later_epoch_from_a_peer_fences_the_tablet_until_its_schema_follows() {
    // The close arrives ahead of a gap.
    for contact in [peer_put(1, SECOND), peer_close(5, SECOND, 5)] {
        let mut replica = Replica::new();
        replica.set_schema(owned(1, ActivePassive, LOCAL, FIRST));
        deliver_batch(&mut replica, &contact).unwrap();
        assert_eq!(rejection(&mut replica, put(10, FIRST, "1")), Some(Reason::WritesFenced));
        replica.apply(retire::encode(&split("m"))).unwrap();
        replica.engine.flush().unwrap();

        let mut child = open(replica.engine.fork(), true);
        assert_eq!(rejection(&mut child, put(11, FIRST, "1")), Some(Reason::WritesFenced));
        child.set_schema(owned(2, ActivePassive, LOCAL, SECOND));
        assert_eq!(rejection(&mut child, put(12, SECOND, "near")), None);
        assert_eq!(child.value("a", "f").unwrap(), "near");
    }
}

/// O8
#[test]
fn a_fenced_tablet_that_loses_its_last_link_writes_above_what_it_received() {
    for (contact, epoch) in [(peer_put(1, SECOND), SECOND), (peer_close(1, SECOND, 1), 0)] {
        let mut replica = Replica::with(&[REMOTE], &["f"]);
        deliver_batch(&mut replica, &contact).unwrap();
        assert_eq!(rejection(&mut replica, put(10, 0, "1")), Some(Reason::WritesFenced));
        replica.set_schema(schema(2, &[], &["f"]));
        assert_eq!(shared_schema(&replica).epoch, epoch);
        assert_eq!(rejection(&mut replica, put(11, epoch, "near")), None);
        assert_eq!(replica.value("a", "f").unwrap(), "near");
    }
}

#[test]
fn a_tombstone_outlives_the_old_primarys_backlog() {
    let mut replica = Replica::with(&[REMOTE], &["f"]);
    deliver_batch(&mut replica, &peer_close(1, 0, 1)).unwrap();
    let mut delete = BatchBuilder::new();
    delete.begin_row(b"a").unwrap();
    delete.delete(Scope::Row, TimestampRange::ALL).unwrap();
    delete.end_row().unwrap();
    replica.write(50, delete.finish().unwrap());
    replica.set_schema(owned(2, ActivePassive, LOCAL, FIRST));
    replica.close(60);
    acknowledge(&mut replica, 0);
    collect(&replica);
    deliver_batch(&mut replica, &peer_put(2, 0)).unwrap();
    let revived = replica.value("a", "f");
    assert_eq!(revived, None, "the old primary's backlog revived a deleted cell");

    deliver_batch(&mut replica, &peer_close(3, FIRST, 3)).unwrap();
    assert_eq!(collect(&replica).epoch, 0, "it would cover an entry with a greater hlc");
    deliver_batch(&mut replica, &peer_close(4, FIRST, 55)).unwrap();
    assert_eq!(collect(&replica).epoch, FIRST);
    assert!(replica.content().row_entries.is_empty());
}

#[test]
fn an_idle_standby_resumes_garbage_collection_once_both_directions_have_the_epoch() {
    for lagging in ["acknowledgement", "stream"] {
        let mut replica = Replica::with(&[REMOTE], &["f"]);
        deliver_batch(&mut replica, &peer_put(1, 0)).unwrap();
        replica.close(10);
        acknowledge(&mut replica, 0);
        replica.set_schema(owned(2, ActivePassive, REMOTE, SECOND));
        replica.close(20);
        // The stream's later epoch counts only once the gap before it is filled.
        deliver_batch(&mut replica, &peer_close(3, SECOND, 15)).unwrap();
        let fill_gap = |replica: &mut Replica| deliver_batch(replica, &peer_close(2, 0, 2)).map(drop).unwrap();
        match lagging {
            "stream" => acknowledge(&mut replica, 0),
            _ => fill_gap(&mut replica),
        }
        assert_eq!(collect(&replica).epoch, 0, "the {lagging} is still in epoch 0");
        replica.crash();
        fill_gap(&mut replica);
        acknowledge(&mut replica, 0);
        let horizon = collect(&replica);
        assert_eq!((horizon.epoch, horizon.hlc), (SECOND, remote_ts(15).hlc));
    }
}

#[test]
fn a_peer_has_caught_up_once_it_has_applied_every_write_before_the_fence() {
    let is_caught_up = |replica: &Replica| {
        let state = replica.state.publish(0);
        state.schema_revision >= 2 && state.is_applied_by(REMOTE, state.last_rows_seq)
    };
    let mut replica = Replica::with(&[REMOTE], &["f"]);
    acknowledge(&mut replica, 0);
    assert!(!is_caught_up(&replica), "the fence has not been applied");
    replica.write(1, puts(&[("a", "f", "1")]));
    replica.set_schema(fenced(owned(2, ActiveActive, LOCAL, FIRST)));
    assert!(!is_caught_up(&replica), "the write has not been acknowledged");
    acknowledge(&mut replica, 1);
    assert!(!is_caught_up(&replica), "the write is in the peer's quarantine");
    replica.close(2);
    acknowledge(&mut replica, 0);
    replica.close(3);
    assert!(is_caught_up(&replica), "a close needs no acknowledgement");
    assert!(!replica.state.publish(0).is_applied_by(RegionId(3), 0));
}
