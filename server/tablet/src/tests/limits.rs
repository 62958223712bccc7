//! Changing TTLs and version limits: replicas and regions agree on the result, whatever each has purged (INV-25), and
//! backfill waits for every peer (INV-47).

use super::remote_support::*;
use super::support::*;
use crate::command::operation::acknowledge_feed::{self, AcknowledgeFeed};
use crate::command::operation::set_schema::{self, ChangeTime};
use crate::peer::batch::{RemoteBatch, RemotePart};
use crate::peer::cursor::StreamId;
use crate::peer::feed::FeedEntry;
use crate::propose::expiry::ExpiryCheck;
use tidemark_base::{BatchBuilder, Hlc, PackedBatch, Reason, RegionId, RowRange, RowRef, TableSchema};
use tidemark_engine::{Engine, GcSafePoint, Maintenance};
use tidemark_runtime::Holdback;

const SECOND: i64 = 1_000_000;

/// A put to row `a`, `seconds` after [`NOW`].
fn put_at(seconds: i64) -> PackedBatch {
    let mut builder = BatchBuilder::new();
    builder.begin_row(b"a").unwrap();
    builder.put(family("f"), b"q", NOW + seconds * SECOND, b"v").unwrap();
    builder.end_row().unwrap();
    PackedBatch::parse(builder.finish().unwrap().bytes().clone()).unwrap()
}

fn seconds(replica: &Replica) -> Vec<i64> {
    let cells = replica.view().into_iter();
    cells.map(|(.., timestamp, _)| (timestamp - NOW) / SECOND).collect()
}

fn retention(region: RegionId, peers: &[RegionId], ttl_seconds: Option<i64>, max_versions: Option<u32>) -> TableSchema {
    let mut schema = schema(0, peers, &["f"]);
    schema.region = region;
    schema.families[0].ttl_micros = ttl_seconds.map(|ttl| ttl * SECOND);
    schema.families[0].max_versions = max_versions;
    schema
}

/// Applies the next revision of the schema at millisecond `step`.
fn alter(replica: &mut Replica, step: u64, mut schema: TableSchema) {
    schema.revision = replica.state.schema.as_ref().map_or(1, |old| old.revision + 1);
    let mut time = time_at(step);
    time.commit_ts.region = schema.region;
    replica.apply(set_schema::encode(&schema, Some(time))).unwrap();
}

fn start(schema: TableSchema) -> Replica {
    let mut replica = Replica::new();
    alter(&mut replica, 0, schema);
    replica
}

/// Delivers the feed of `from`, one record per message, newest first.
fn ship(from: &Replica, to: &mut Replica) {
    for (seq, bytes) in from.content().feed.into_iter().rev() {
        let entry = FeedEntry::decode(&bytes).unwrap();
        let mut batch = RemoteBatch {
            stream: StreamId {
                region: shared_schema(from).region,
                ..STREAM
            },
            closed_hlc: entry.last_commit_ts().hlc,
            parts: Vec::new(),
            ..message(seq, put_at(0))
        };
        match entry {
            FeedEntry::Write { first, batch: rows, .. } => batch.parts.push(RemotePart {
                first,
                offsets: Vec::new(),
                request_id: None,
                batch: rows,
                seq,
            }),
            FeedEntry::Retention(change) => batch.retention.push((seq, change)),
            FeedEntry::ClosedTimestamp { .. } | FeedEntry::Entries { .. } => {}
        }
        deliver_batch(to, &batch).unwrap();
    }
}

fn collect_garbage(replica: &Replica, now_micros: i64) {
    replica.engine.flush().unwrap();
    let point = GcSafePoint {
        purge_horizon: replica.state.apply_state.purge_horizon,
        now_micros,
    };
    replica.engine.collect_garbage(point).unwrap();
}

/// Why the leader would reject a put at that time.
fn rejection(replica: &Replica, seconds: i64) -> Option<Reason> {
    rejection_after_step(replica, seconds, 0)
}

/// The same, after the leader's clock has made an unconfirmed step from [`NOW`].
fn rejection_after_step(replica: &Replica, seconds: i64, step_seconds: i64) -> Option<Reason> {
    let check = ExpiryCheck {
        now_micros: NOW + step_seconds * SECOND,
        holdback: Holdback {
            commit_ms: step_seconds * 1_000,
            expiry_ms: step_seconds * 1_000,
        },
        peers: replica.state.reports.clone(),
    };
    let (schema, batch) = (shared_schema(replica), put_at(seconds));
    let Some(RowRef::Mutation { row, mutations }) = batch.rows().next() else {
        panic!("no row");
    };
    let checked = check.check_row(&schema, "t", row, mutations);
    assert!(checked.is_ok() || !check.passes(&schema, &batch));
    checked.err().map(|error| error.reason())
}

#[test]
fn raising_a_limit_revives_nothing() {
    for collects in [false, true] {
        let mut replica = start(retention(LOCAL, &[], Some(60), Some(2)));
        for (step, seconds) in [(1, -56), (2, -55), (3, -1)] {
            replica.write(step, put_at(seconds));
        }
        replica.close(30_000);
        if collects {
            collect_garbage(&replica, NOW + 30 * SECOND);
        }
        alter(&mut replica, 30_001, retention(LOCAL, &[], None, None));
        assert_eq!(seconds(&replica), [-1]);
        replica.write(30_002, put_at(-500));
        replica.write(30_003, put_at(-600));
        assert_eq!(seconds(&replica), [-1, -500, -600], "backfill is visible");
        let before = replica.content().states;
        replica.crash();
        assert_eq!(seconds(&replica), [-1, -500, -600]);
        assert_eq!(replica.content().states, before);
    }
}

/// INV-24: neither a log nor a clock that ran ahead enlarges the tombstone.
#[test]
fn a_raised_ttl_deletes_by_the_earlier_of_commit_time_and_expiry_time() {
    for (step, expiry_micros) in [(3_600_000, NOW), (2, NOW + 3_600 * SECOND)] {
        let mut replica = start(retention(LOCAL, &[], Some(600), None));
        replica.write(1, put_at(-1));
        let mut raised = retention(LOCAL, &[], None, None);
        raised.revision = 2;
        let time = ChangeTime {
            commit_ts: commit_ts(step),
            expiry_micros,
        };
        replica.apply(set_schema::encode(&raised, Some(time))).unwrap();
        assert_eq!(seconds(&replica), [-1]);
    }
}

#[test]
fn only_a_change_of_retention_needs_a_trusted_clock() {
    let mut replica = Replica::new();
    let mut schema = retention(LOCAL, &[], Some(60), Some(1));
    for revision in [1, 2] {
        schema.revision = revision;
        replica.apply(set_schema::encode(&schema, None)).unwrap();
    }
    replica.write(1, put_at(1));
    replica.write(2, put_at(2));
    assert_eq!(seconds(&replica), [2]);
    (schema.revision, schema.families[0].max_versions) = (3, None);
    let rejected = replica.apply(set_schema::encode(&schema, None)).unwrap_err();
    assert!(rejected.reason() == Reason::ClockSkew && rejected.kind().is_retryable());
    assert_eq!(shared_schema(&replica).revision, 2);
}

#[test]
fn a_peers_change_is_clipped_to_the_tablet_and_kept_for_an_unknown_family() {
    let east = start(retention(LOCAL, &[REMOTE], None, Some(1)));
    let mut west = Replica::of(RowRange::prefix(b"a"));
    let mut without_family = retention(REMOTE, &[LOCAL], None, None);
    without_family.families.clear();
    alter(&mut west, 0, without_family);
    ship(&east, &mut west);
    assert!(west.state.pins.is_empty());
    let rows: Vec<RowRange> = west.engine.limits().into_iter().map(|limit| limit.rows).collect();
    assert_eq!(rows, [RowRange::prefix(b"a")]);
}

#[test]
fn a_peers_limit_is_in_force_until_the_peer_is_removed() {
    let mut east = start(retention(LOCAL, &[REMOTE], None, None));
    let mut west = start(retention(REMOTE, &[LOCAL], None, None));
    east.write(1, put_at(1));
    alter(&mut west, 2, retention(REMOTE, &[LOCAL], None, Some(1)));
    east.write(3, put_at(2));
    ship(&east, &mut west);
    ship(&west, &mut east);
    assert_eq!((seconds(&east), seconds(&west)), (vec![2], vec![2]));
    alter(&mut east, 4, retention(LOCAL, &[], None, None));
    east.write(5, put_at(3));
    assert_eq!(seconds(&east), [3, 2]);
    assert_eq!(*east.state.reports, Default::default());
}

/// INV-47.
#[test]
fn backfill_waits_for_the_peers_raise_and_survives_it() {
    let mut east = start(retention(LOCAL, &[REMOTE], Some(60), None));
    let mut west = start(retention(REMOTE, &[LOCAL], Some(60), None));
    assert_eq!(rejection(&east, -59), None);
    assert_eq!(rejection(&east, -60), Some(Reason::CellExpired));
    alter(&mut east, 1, retention(LOCAL, &[REMOTE], Some(600), None));
    east.crash();
    assert_eq!(rejection(&east, -59), None);
    assert_eq!(rejection(&east, -60), Some(Reason::BackfillPending));
    assert_eq!(rejection(&east, -600), Some(Reason::CellExpired));

    alter(&mut west, 2, retention(REMOTE, &[LOCAL], Some(600), None));
    ship(&west, &mut east);
    east.engine.flush().unwrap();
    east.crash();
    assert_eq!(rejection(&east, -599), None, "the older report arrived last");
    east.write(3, put_at(-599));
    ship(&east, &mut west);
    assert_eq!((seconds(&east), seconds(&west)), (vec![-599], vec![-599]));
}

/// INV-47: a wrong clock neither admits a cell that a peer would delete, nor rejects a live one for good.
#[test]
fn a_put_that_depends_on_an_unconfirmed_clock_step_is_retryable() {
    let linked = start(retention(LOCAL, &[REMOTE], Some(60), None));
    for (step, live, in_doubt, expired) in [(-1_000, -59, -60, -1_060), (1_000, 941, 0, -60)] {
        assert_eq!(rejection_after_step(&linked, live, step), None);
        assert_eq!(rejection_after_step(&linked, in_doubt, step), Some(Reason::ClockSkew));
        assert_eq!(rejection_after_step(&linked, expired, step), Some(Reason::CellExpired));
    }
    let alone = start(retention(LOCAL, &[], Some(60), None));
    assert_eq!(rejection_after_step(&alone, -1_000, -1_000), None);
    assert_eq!(rejection_after_step(&alone, 0, 1_000), Some(Reason::CellExpired));
}

#[test]
fn the_purge_horizon_waits_for_the_peer_and_never_moves_back() {
    let mut replica = Replica::with(&[REMOTE], &["f"]);
    let horizon = |replica: &Replica| replica.state.apply_state.purge_horizon.hlc;
    replica.write(1, put_at(0));
    deliver_batch(&mut replica, &message(1, put_at(1))).unwrap();
    assert_eq!(horizon(&replica), Hlc::MIN, "the peer has acknowledged nothing");
    let ack = AcknowledgeFeed {
        peer: REMOTE,
        link: 0,
        seq: replica.state.apply_state.last_rows_seq,
        quarantine: Default::default(),
    };
    replica.apply(acknowledge_feed::encode(&ack)).unwrap();
    assert_eq!(horizon(&replica), commit_ts(1).hlc);
    deliver_batch(&mut replica, &message(2, puts(&[("a", "unknown", "v")]))).unwrap();
    assert_eq!(horizon(&replica), commit_ts(1).hlc);
}
