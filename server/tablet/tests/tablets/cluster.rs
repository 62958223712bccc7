//! A tablet with real consensus: writes, conditional writes, leader changes, crashes, snapshots and clock jumps.

use crate::support::*;
use bytes::Bytes;
use futures::future::join_all;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tidemark_base::batch::SERVER_TIMESTAMP;
use tidemark_base::read::{CompareOp, ValueFilter};
use tidemark_base::{
    BatchBuilder, CommitTs, ErrorKind, Hlc, NodeId, PackedBatch, ReadFilter, ReadSpec, Reason, RowRange, TimestampRange,
};
use tidemark_runtime::Clock;
use tidemark_tablet::{
    CheckAndMutate, FeedEntry, PeerQuarantine, ReadModifyWrite, RemoteBatch, RemoteOutcome, RemotePart, RmwChange,
    RmwRule, StreamId, TabletSettings,
};

fn increment(request_id: u8) -> ReadModifyWrite {
    ReadModifyWrite {
        row: Bytes::from_static(b"counter"),
        rules: vec![RmwRule {
            family: family(),
            qualifier: Bytes::from_static(b"n"),
            change: RmwChange::Increment(1),
        }],
        request_id: [request_id; 16],
        commit_deadline_ms: None,
        epoch: 0,
    }
}

/// INV-66: an entry is applied at once, so a few small batches with long keys could otherwise take gigabytes.
#[tokio::test(start_paused = true)]
async fn writes_that_expand_are_not_coalesced() {
    const WRITES: u64 = 4;
    let mut cluster = Cluster::start(1, schema(1, EAST, &[]), TabletSettings::default()).await;
    let leader = cluster.leader().await;
    let mut builder = BatchBuilder::new();
    builder.begin_row(&[b'r'; 4_096]).unwrap();
    for timestamp in 0..5_000 {
        builder.put(family(), b"q", timestamp, b"").unwrap();
    }
    builder.end_row().unwrap();
    let batch = builder.finish().unwrap();
    assert!(batch.bytes().len() < 128 << 10 && batch.expanded_bytes() > 16 << 20);
    let before = leader.group().status().last_index.unwrap();
    for outcome in join_all((0..WRITES).map(|_| leader.write(batch.clone(), 0))).await {
        assert!(outcome.unwrap().failures.is_empty());
    }
    until("each has an entry of its own", || {
        leader.group().status().last_index.unwrap() - before >= WRITES
    })
    .await;
    cluster.stop().await;
}

/// Re-encoded without a useful dictionary, a batch is many times larger. Coalescing by the original sizes could exceed
/// the Raft message limit.
#[tokio::test(start_paused = true)]
async fn writes_that_grow_with_their_timestamps_are_not_coalesced() {
    const WRITES: u64 = 12;
    let settings = TabletSettings {
        proposal_bytes_max: 128 << 10,
        ..TabletSettings::default()
    };
    let mut cluster = Cluster::start(1, schema(1, EAST, &[]), settings).await;
    let leader = cluster.leader().await;
    let mut builder = BatchBuilder::new();
    let rows = [0..128, 1_000..1_300]
        .into_iter()
        .chain(std::iter::repeat_n(0..128, 20));
    for (row, columns) in rows.enumerate() {
        builder.begin_row(&[row as u8]).unwrap();
        for column in columns {
            let name = match row {
                1 => format!("{column}"),
                _ => format!("{column:064}"),
            };
            builder.put(family(), name.as_bytes(), SERVER_TIMESTAMP, b"").unwrap();
        }
        builder.end_row().unwrap();
    }
    // The row that filled the dictionary belongs to another tablet.
    let batch = builder.finish().unwrap().subset(|row| row > 0).unwrap();
    assert!(batch.bytes().len() < 32 << 10);
    let before = leader.group().status().last_index.unwrap();
    let writes = (0..WRITES).map(|_| leader.write(batch.clone(), 0));
    for outcome in join_all(writes).await {
        assert!(outcome.unwrap().failures.is_empty());
    }
    until("each has an entry of its own", || {
        leader.group().status().last_index.unwrap() - before >= WRITES
    })
    .await;
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn concurrent_writes_are_coalesced_and_reach_every_replica() {
    let mut cluster = Cluster::start_stable(3, schema(1, EAST, &[])).await;
    let leader = cluster.leader().await;
    let writes = (0..500).map(|i| {
        let leader = leader.clone();
        async move { leader.write(put(&format!("r{i:03}"), i, "v"), 0).await.unwrap() }
    });
    // The writes share the only worker thread with the proposer, so they are queued before it runs.
    let mut commit_timestamps: Vec<CommitTs> = tokio::spawn(join_all(writes))
        .await
        .unwrap()
        .iter()
        .map(|o| o.first_commit_ts.unwrap())
        .collect();
    commit_timestamps.sort();
    commit_timestamps.dedup();
    assert_eq!(commit_timestamps.len(), 500, "commit timestamps are unique");
    let entries = leader.group().status().last_index.unwrap();
    assert!(entries < 400, "{entries} entries for 500 writes");
    cluster.wait_all_equal().await;
    leader.read_index().await.unwrap();
    assert_eq!(values(&leader).len(), 500);
    let digest = leader.digest(RowRange::all(), NOW, ()).await.unwrap();
    assert_eq!((digest.rows, digest.cells), (500, 500));

    let follower = &cluster.nodes[&cluster.follower()].tablet;
    let error = follower.write(put("x", 1, "v"), 0).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::NotLeader);
    assert_eq!(follower.read_index().await.unwrap_err().kind(), ErrorKind::NotLeader);
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn commit_timestamps_rise_over_leader_changes_and_a_clock_that_jumps_back() {
    let mut cluster = Cluster::start(3, schema(1, EAST, &[]), TabletSettings::default()).await;
    let mut last = CommitTs::MIN;
    for round in 0..4 {
        for i in 0..5 {
            let outcome = write_with_retry(&cluster, put("same", SERVER_TIMESTAMP, &format!("{round}-{i}"))).await;
            let commit_ts = outcome.first_commit_ts.unwrap();
            assert!(commit_ts > last, "{commit_ts:?} after {last:?}");
            last = commit_ts;
        }
        cluster.clock.set_back(Duration::from_secs(3_600));
        let leader = cluster.leader().await.group().status().node;
        cluster.kill(leader).await;
        cluster.leader().await;
        cluster.start_node(leader).await;
    }
    cluster.wait_all_equal().await;
    // Server-assigned timestamps increase although the clock went back, so reads return the last write.
    let leader = cluster.leader().await;
    assert_eq!(leader.engine().unwrap().entries().unwrap().len(), 20);
    assert_eq!(values(&leader).into_values().collect::<Vec<_>>(), ["3-4"]);
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn nothing_acknowledged_is_lost_when_all_nodes_crash() {
    let mut cluster = Cluster::start(3, schema(1, EAST, &[WEST]), TabletSettings::default()).await;
    for i in 0..30 {
        write_with_retry(&cluster, put(&format!("r{i:02}"), i, "v")).await;
        if i == 10 {
            let node = cluster.follower();
            cluster.nodes[&node].tablet.engine().unwrap().flush().unwrap();
        }
    }
    for id in 1..=cluster.size() {
        cluster.kill(tidemark_base::NodeId(id)).await;
    }
    for id in 1..=cluster.size() {
        cluster.start_node(tidemark_base::NodeId(id)).await;
    }
    let leader = cluster.leader().await;
    leader.read_index().await.unwrap();
    assert_eq!(values(&leader).len(), 30);
    cluster.wait_all_equal().await;
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_follower_behind_a_purged_log_installs_a_snapshot() {
    let mut cluster = Cluster::start(3, schema(1, EAST, &[WEST]), TabletSettings::default()).await;
    write_with_retry(&cluster, put("early", 1, "v")).await;
    let away = cluster.follower();
    cluster.kill(away).await;
    for i in 0..60 {
        write_with_retry(&cluster, put(&format!("r{i:02}"), i, "v")).await;
    }
    let leader = cluster.leader().await;
    leader.engine().unwrap().flush().unwrap();
    let purged = |status: &tidemark_consensus::GroupStatus| status.purged_index.is_some_and(|index| index > 20);
    leader.group().wait(TIMEOUT, "to purge", purged).await.unwrap();
    cluster.start_node(away).await;
    cluster.wait_all_equal().await;
    assert_eq!(values(&cluster.nodes[&away].tablet).len(), 61);
    assert!(cluster.nodes[&away].tablet.error().is_none());
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn conditional_writes_are_decided_once() {
    let mut cluster = Cluster::start_stable(3, schema(1, EAST, &[])).await;
    let leader = cluster.leader().await;
    let take = |request_id: u8, value: &'static str| CheckAndMutate {
        row: Bytes::from_static(b"lock"),
        predicate: ReadFilter::default(),
        on_match: None,
        on_mismatch: Some(put("lock", SERVER_TIMESTAMP, value)),
        request_id: [request_id; 16],
        commit_deadline_ms: None,
        epoch: 0,
    };
    let attempts = (0..10u8).map(|i| {
        let (leader, op) = (leader.clone(), take(i, if i % 2 == 0 { "even" } else { "odd" }));
        async move { leader.check_and_mutate(op).await.unwrap() }
    });
    let won = join_all(attempts).await.iter().filter(|matched| !**matched).count();
    assert_eq!(won, 1, "exactly one found the row empty");

    let counted = (0..40u8).map(|i| {
        let leader = leader.clone();
        // Every increment is sent twice, as after a timeout.
        async move { leader.read_modify_write(increment(100 + i / 2)).await.unwrap() }
    });
    join_all(counted).await;
    let cells = leader.read_modify_write(increment(200)).await.unwrap();
    assert_eq!(cells[0].value, "21", "each request ID counts once");
    cluster.wait_all_equal().await;
    cluster.stop().await;
}

/// The newest value decides who gets the lock, so a write must never get a lower timestamp than the value it replaces.
#[tokio::test(start_paused = true)]
async fn a_lock_stays_exclusive_when_the_clock_steps_back() {
    let mut cluster = Cluster::start(1, schema(1, EAST, &[]), TabletSettings::default()).await;
    let leader = cluster.leader().await;
    let take = |request_id: u8, value: &str| CheckAndMutate {
        row: Bytes::from_static(b"lock"),
        predicate: ReadFilter {
            latest: Some(1),
            value: ValueFilter::Compare(CompareOp::Equal, Bytes::from_static(b"free")),
            ..ReadFilter::default()
        },
        on_match: Some(put("lock", SERVER_TIMESTAMP, value)),
        on_mismatch: None,
        request_id: [request_id; 16],
        commit_deadline_ms: None,
        epoch: 0,
    };
    let free = || put("lock", SERVER_TIMESTAMP, "free");
    for round in 0..2 {
        leader.write(free(), 0).await.unwrap();
        cluster.clock.set_back(Duration::from_millis(100));
        assert!(leader.check_and_mutate(take(2 * round, "b")).await.unwrap());
        let also = leader.check_and_mutate(take(2 * round + 1, "c")).await.unwrap();
        assert!(!also, "two have taken the lock");
    }

    // After a clock error of days, the server follows the clock again instead of staying above earlier timestamps.
    cluster.clock.set_back(Duration::from_secs(2 * 86_400));
    leader.write(put("late", SERVER_TIMESTAMP, "v"), 0).await.unwrap();
    let mut timestamps = Vec::new();
    let read = leader.read_cells(&ReadSpec::row(b"late"), false, &|| true, &mut |cell, _| {
        timestamps.push(cell.timestamp);
        true
    });
    read.unwrap();
    assert_eq!(timestamps, [cluster.clock.now_micros()]);
    cluster.stop().await;
}

/// A command too large to replicate would stay uncommitted on the leader and block every later write.
#[tokio::test(start_paused = true)]
async fn a_conditional_write_too_large_to_replicate_is_rejected() {
    let mut cluster = Cluster::start(1, schema(1, EAST, &[]), TabletSettings::default()).await;
    let leader = cluster.leader().await;
    let value = Bytes::from(vec![b'v'; 7 << 20]);
    let mut builder = BatchBuilder::new();
    builder.begin_row(b"r").unwrap();
    for qualifier in [b"a", b"b"] {
        builder.put(family(), qualifier, 1, &value).unwrap();
    }
    builder.end_row().unwrap();
    let large = builder.finish();
    let check = |request_id: u8, on_mismatch: Option<PackedBatch>| CheckAndMutate {
        row: Bytes::from_static(b"r"),
        predicate: ReadFilter::default(),
        on_match: large.clone(),
        on_mismatch,
        request_id: [request_id; 16],
        commit_deadline_ms: None,
        epoch: 0,
    };
    // Only the chosen branch is replicated.
    assert!(!leader.check_and_mutate(check(1, None)).await.unwrap());
    let rule = |qualifier: &'static [u8]| RmwRule {
        family: family(),
        qualifier: Bytes::from_static(qualifier),
        change: RmwChange::Append(value.clone()),
    };
    let appends = ReadModifyWrite {
        rules: vec![rule(b"a"), rule(b"b"), rule(b"c")],
        ..increment(2)
    };
    let rejected = leader.read_modify_write(appends).await.unwrap_err();
    assert_eq!(rejected.reason(), Reason::RowTooLarge);
    assert!(!leader.check_and_mutate(check(3, large.clone())).await.unwrap());
    cluster.stop().await;
}

/// INV-25, INV-47: a raise waits for a trusted clock, and then admits older cells at once.
#[tokio::test(start_paused = true)]
async fn a_raised_ttl_admits_backfill_but_revives_nothing() {
    const MINUTE: i64 = 60_000_000;
    let mut earlier = schema(1, EAST, &[]);
    earlier.families[0].ttl_micros = Some(10 * MINUTE);
    let mut cluster = Cluster::start(1, earlier, TabletSettings::default()).await;
    let leader = cluster.leader().await;
    assert_eq!(leader.write(put("expires", NOW, "v"), 0).await.unwrap().rows_written, 1);
    cluster.clock.advance(Duration::from_secs(3_600));
    let (_, expired) = &leader.write(put("backfill", NOW, "v"), 0).await.unwrap().failures[0];
    assert_eq!(expired.reason(), Reason::CellExpired);
    assert_eq!(
        expired.message(),
        "1 cell, at 2023-11-14T22:13:20Z, is older than the TTL of family f (10m); the oldest accepted time is \
         2023-11-14T23:03:20.000001Z"
    );

    let later = Arc::new(schema(2, EAST, &[]));
    cluster.clock_verdict.distrust("400 ms from the median");
    let rejected = leader.set_schema(later.clone()).await.unwrap_err();
    assert_eq!(rejected.reason(), Reason::ClockSkew);
    cluster.clock_verdict.trust();
    leader.set_schema(later).await.unwrap();
    assert_eq!(
        leader.write(put("backfill", NOW, "v"), 0).await.unwrap().rows_written,
        1
    );
    assert_eq!(values(&leader).into_keys().collect::<Vec<_>>(), ["backfill"]);
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn an_idle_tablet_closes_timestamps_and_applies_remote_rows() {
    let mut cluster = Cluster::start(1, schema(1, EAST, &[WEST]), TabletSettings::default()).await;
    let leader = cluster.leader().await;
    let written = leader
        .write(put("mine", 1, "v"), 0)
        .await
        .unwrap()
        .first_commit_ts
        .unwrap();
    assert!(leader.replication_state().last_rows_seq > 0);
    cluster.clock.advance(Duration::from_millis(300));
    until("a closed timestamp", || {
        leader.replication_state().closed_hlc > written.hlc
    })
    .await;
    let state = leader.replication_state();
    let records = leader.engine().unwrap().feed(1, usize::MAX).unwrap();
    assert_eq!(records.last().unwrap().seq, state.feed_last_seq);
    let last = FeedEntry::decode(&records.last().unwrap().bytes).unwrap();
    assert!(matches!(last, FeedEntry::ClosedTimestamp { .. }), "{last:?}");

    let hlc = written.hlc + (5_000 << 16);
    let message = |hlc: u64, seq: u64| RemoteBatch {
        stream: StreamId {
            region: WEST,
            tablet: 3,
        },
        link: 0,
        range: RowRange::all(),
        first_seq: seq,
        last_seq: seq,
        closed_hlc: Hlc(hlc),
        closed_epoch: 0,
        history: Default::default(),
        parts: vec![RemotePart {
            first: CommitTs {
                epoch: 0,
                hlc: Hlc(hlc),
                region: WEST,
            },
            offsets: Vec::new(),
            request_id: None,
            batch: put("theirs", 1, "v"),
            seq,
        }],
        unreadable: Vec::new(),
        retention: Vec::new(),
        entries: Vec::new(),
    };
    let body = leader.apply_remote(message(hlc.0, 1).encode()).await.unwrap();
    let outcome = RemoteOutcome::decode(&body).unwrap();
    assert_eq!(
        (outcome.contiguous_seq, outcome.rows_applied, outcome.complete_hlc),
        (1, 1, hlc)
    );
    let next = leader
        .write(put("theirs", 1, "after"), 0)
        .await
        .unwrap()
        .first_commit_ts
        .unwrap();
    assert!(next.hlc > hlc, "a local write supersedes an earlier remote one (R7)");
    let far = leader
        .apply_remote(message(hlc.after_ms(60_000).0, 2).encode())
        .await
        .unwrap_err();
    assert_eq!(far.reason(), Reason::PeerClockAhead);

    let state = leader.replication_state();
    let quarantine = PeerQuarantine::default();
    leader
        .acknowledge_feed(WEST, 0, state.feed_last_seq, quarantine)
        .await
        .unwrap();
    assert!(leader.replication_state().acked[&WEST] >= state.last_rows_seq);
    assert_eq!(
        leader.gc_safe_point().hlc,
        hlc,
        "the peer's complete watermark is the minimum"
    );
    cluster.stop().await;
}

fn range_deletes(count: usize) -> PackedBatch {
    let mut builder = BatchBuilder::new();
    for row in 0..count {
        let row = RowRange::row(format!("r{row:04}").as_bytes());
        builder.push_range_delete(&row, TimestampRange::ALL).unwrap();
    }
    builder.finish().unwrap()
}

/// R12: during a partition both regions delete row ranges, together more than a tablet accepts from clients. The GC
/// safe point, which lets tombstones be purged, waits for those deletes to be exchanged.
#[tokio::test(start_paused = true)]
async fn remote_range_deletes_are_exempt_from_the_limit() {
    let mut cluster = Cluster::start(1, schema(1, EAST, &[WEST]), TabletSettings::default()).await;
    let leader = cluster.leader().await;
    let written = leader.write(range_deletes(600), 0).await.unwrap();
    assert_eq!(written.rows_written, 600);
    let theirs = CommitTs {
        hlc: written.first_commit_ts.unwrap().hlc + (1_000 << 16),
        region: WEST,
        ..CommitTs::MIN
    };
    let message = |seq: u64, closed_hlc: u64, parts: Vec<RemotePart>| RemoteBatch {
        stream: StreamId {
            region: WEST,
            tablet: 3,
        },
        link: 0,
        range: RowRange::all(),
        first_seq: seq,
        last_seq: seq,
        closed_hlc: Hlc(closed_hlc),
        closed_epoch: 0,
        history: Default::default(),
        parts,
        unreadable: Vec::new(),
        retention: Vec::new(),
        entries: Vec::new(),
    };
    let deletes = RemotePart {
        first: theirs,
        offsets: Vec::new(),
        request_id: None,
        batch: range_deletes(600),
        seq: 1,
    };
    let deletes = message(1, (theirs.hlc + 600).0, vec![deletes]).encode();
    for repeated in [false, true] {
        let outcome = RemoteOutcome::decode(&leader.apply_remote(deletes.clone()).await.unwrap()).unwrap();
        assert_eq!((outcome.contiguous_seq, outcome.duplicate), (1, repeated));
    }
    assert_eq!(leader.engine().unwrap().range_tombstones(), 1_200);
    let rejected = leader.write(range_deletes(1), 0).await.unwrap();
    assert_eq!(
        rejected.failures[0].1.reason(),
        Reason::RangeTombstonesFull,
        "a client waits"
    );

    cluster.clock.advance(Duration::from_secs(2));
    until("a closed timestamp", || {
        leader.replication_state().closed_hlc > theirs.hlc + 600
    })
    .await;
    let state = leader.replication_state();
    leader
        .apply_remote(message(2, state.closed_hlc.0, Vec::new()).encode())
        .await
        .unwrap();
    leader
        .acknowledge_feed(WEST, 0, state.feed_last_seq, PeerQuarantine::default())
        .await
        .unwrap();
    leader.collect_garbage().await;
    assert_eq!(leader.engine().unwrap().range_tombstones(), 0, "every region has them");
    let written = leader.write(range_deletes(1), 0).await.unwrap();
    assert_eq!(written.rows_written, 1);
    cluster.stop().await;
}

/// O14: in-flight remote batches do not postpone a closed timestamp; only local writes do.
#[tokio::test(start_paused = true)]
async fn a_closed_timestamp_does_not_wait_for_remote_batches() {
    let mut cluster = Cluster::start(1, schema(1, EAST, &[WEST]), TabletSettings::default()).await;
    let leader = cluster.leader().await;
    let engine = cluster.engine(NodeId(1));
    // Block apply, so that the message stays in flight for as long as the test needs.
    engine.reject_commits(0, u64::MAX);
    let message = RemoteBatch {
        stream: StreamId {
            region: WEST,
            tablet: 3,
        },
        link: 0,
        range: RowRange::all(),
        first_seq: 1,
        last_seq: 1,
        closed_hlc: Hlc(1),
        closed_epoch: 0,
        history: Default::default(),
        parts: Vec::new(),
        unreadable: Vec::new(),
        retention: Vec::new(),
        entries: Vec::new(),
    };
    let pending = tokio::spawn({
        let leader = leader.clone();
        async move { leader.apply_remote(message.encode()).await }
    });
    until("apply reaches the message", || engine.rejections_left() < u64::MAX).await;
    let before = leader.group().status().last_index;
    cluster.clock.advance(Duration::from_millis(300));
    until("a closed timestamp is in the log", || {
        leader.group().status().last_index > before
    })
    .await;
    assert!(!pending.is_finished());
    engine.reject_commits(0, 0);
    pending.await.unwrap().unwrap();
    until("the closed timestamp is applied", || {
        leader.replication_state().feed_last_seq > 1
    })
    .await;
    cluster.stop().await;
}

/// O14: a tablet that receives continuously but writes nothing still sends closed timestamps to its peers.
#[tokio::test(start_paused = true)]
async fn a_tablet_that_only_receives_still_closes_timestamps() {
    let mut cluster = Cluster::start(1, schema(1, EAST, &[WEST]), TabletSettings::default()).await;
    let leader = cluster.leader().await;
    let written = leader
        .write(put("mine", 1, "v"), 0)
        .await
        .unwrap()
        .first_commit_ts
        .unwrap();
    let done = Arc::new(AtomicBool::new(false));
    // Enough concurrent streams to keep the queue non-empty and proposals in flight.
    let streams = (0..48u64).map(|tablet| {
        let (leader, done) = (leader.clone(), done.clone());
        tokio::spawn(async move {
            let mut seq = 0;
            while !done.load(Ordering::Relaxed) {
                seq += 1;
                let message = RemoteBatch {
                    stream: StreamId { region: WEST, tablet },
                    link: 0,
                    range: RowRange::prefix(&[tablet as u8]),
                    first_seq: seq,
                    last_seq: seq,
                    closed_hlc: Hlc(seq),
                    closed_epoch: 0,
                    history: Default::default(),
                    parts: Vec::new(),
                    unreadable: Vec::new(),
                    retention: Vec::new(),
                    entries: Vec::new(),
                };
                leader.apply_remote(message.encode()).await.unwrap();
            }
        })
    });
    let streams: Vec<_> = streams.collect();
    let received = || -> u64 {
        let state = leader.replication_state();
        state.streams.values().map(|stream| stream.contiguous_seq).sum()
    };
    until("the streams are running", || received() > 100).await;
    for round in 1..=5 {
        let before = leader.replication_state().closed_hlc;
        cluster.clock.advance(Duration::from_millis(300));
        until("a closed timestamp", || leader.replication_state().closed_hlc > before).await;
        let closed_ms = leader.replication_state().closed_hlc.ms();
        assert!(closed_ms >= written.hlc.ms() + 300 * round, "by the clock's time");
    }
    done.store(true, Ordering::Relaxed);
    for stream in join_all(streams).await {
        stream.unwrap();
    }
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_node_with_an_untrusted_clock_rejects_writes() {
    let mut cluster = Cluster::start(1, schema(1, EAST, &[]), TabletSettings::default()).await;
    let leader = cluster.leader().await;
    cluster.clock_verdict.distrust("400 ms from the median");
    let error = leader.write(put("a", 1, "v"), 0).await.unwrap_err();
    assert_eq!(
        (error.kind(), error.reason()),
        (ErrorKind::Unavailable, Reason::ClockSkew)
    );
    cluster.clock_verdict.trust();
    leader.write(put("a", 1, "v"), 0).await.unwrap();
    cluster.stop().await;
    let stopped = leader.write(put("a", 1, "v"), 0).await.unwrap_err();
    assert!(stopped.kind().is_retryable(), "{stopped}");
}

/// R8: one commit timestamp an hour ahead would stall the stream to every peer for that hour.
#[tokio::test(start_paused = true)]
async fn a_clock_jump_between_comparisons_blocks_writes() {
    let mut cluster = Cluster::start(1, schema(1, EAST, &[]), TabletSettings::default()).await;
    let leader = cluster.leader().await;
    cluster.clock_verdict.trust();
    cluster.clock.advance(Duration::from_secs(30));
    leader
        .write(put("a", 1, "time that passes is no jump"), 0)
        .await
        .unwrap();
    for jump_micros in [3_600_000_000, -3_600_000_000, 300_000] {
        let right = cluster.clock.now_micros();
        cluster.clock.set_micros(right + jump_micros);
        let error = leader.write(put("a", 1, "v"), 0).await.unwrap_err();
        assert_eq!(
            (error.kind(), error.reason()),
            (ErrorKind::Unavailable, Reason::ClockSkew)
        );
        cluster.clock.set_micros(right);
        leader.write(put("a", 1, "right again"), 0).await.unwrap();
    }
    cluster.stop().await;
}

/// INV-01 at the tablet level: an entry in only one node's log is not acknowledged.
#[tokio::test(start_paused = true)]
async fn a_leader_without_a_quorum_acknowledges_no_write() {
    let mut cluster = Cluster::start(3, schema(1, EAST, &[]), TabletSettings::default()).await;
    write_with_retry(&cluster, put("before", 1, "v")).await;
    let leader = cluster.leader().await;
    let node = leader.group().status().node;
    cluster.network.isolate(node, (1..=3).map(NodeId));
    // The write may time out or fail, but must not succeed.
    let alone = tokio::time::timeout(Duration::from_secs(2), leader.write(put("alone", 1, "v"), 0)).await;
    let acknowledged = matches!(alone, Ok(Ok(_)));
    assert!(!acknowledged, "a write that no quorum has was acknowledged: {alone:?}");
    cluster.network.heal();
    write_with_retry(&cluster, put("after", 1, "v")).await;
    cluster.wait_all_equal().await;
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn garbage_collection_does_not_change_reads() {
    let settings = TabletSettings {
        gc_interval_ms: 1_000,
        ..TabletSettings::default()
    };
    let mut cluster = Cluster::start(1, schema(1, EAST, &[]), settings).await;
    let leader = cluster.leader().await;
    for i in 0..20 {
        leader.write(put("row", 1, &format!("v{i}")), 0).await.unwrap();
    }
    assert_eq!(leader.engine().unwrap().entries().unwrap().len(), 20);
    leader.maintain().await;
    cluster.clock.advance(Duration::from_secs(2));
    leader.maintain().await;
    assert_eq!(leader.engine().unwrap().entries().unwrap().len(), 1);
    assert_eq!(values(&leader).values().next().unwrap(), "v19");
    until("collecting has flushed", || {
        leader.group().status().durable_index > Some(20)
    })
    .await;
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn old_unflushed_data_is_flushed_however_small() {
    let settings = TabletSettings {
        flush_after_ms: 60_000,
        ..TabletSettings::default()
    };
    let mut cluster = Cluster::start(1, schema(1, EAST, &[]), settings).await;
    let leader = cluster.leader().await;
    leader.write(put("row", 1, "v"), 0).await.unwrap();
    leader.maintain().await;
    cluster.clock.advance(Duration::from_secs(59));
    leader.maintain().await;
    tokio::time::sleep(Duration::from_millis(200)).await;
    assert!(leader.engine().unwrap().unflushed_bytes() > 0);
    cluster.clock.advance(Duration::from_secs(2));
    leader.maintain().await;
    until("it is flushed", || leader.engine().unwrap().unflushed_bytes() == 0).await;
    // The flush timer restarts with the next write.
    leader.maintain().await;
    leader.write(put("row", 2, "v"), 0).await.unwrap();
    leader.maintain().await;
    tokio::time::sleep(Duration::from_millis(200)).await;
    assert!(leader.engine().unwrap().unflushed_bytes() > 0);
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_write_blocked_by_a_full_disk_completes_once_space_is_free() {
    let mut cluster = Cluster::start(1, schema(1, EAST, &[]), TabletSettings::default()).await;
    let tablet = cluster.leader().await;
    tablet.write(put("before", 1, "v"), 0).await.unwrap();
    let engine = cluster.engine(NodeId(1));
    engine.reject_commits(0, u64::MAX);
    let pending = tokio::spawn({
        let tablet = tablet.clone();
        async move { tablet.write(put("during", 1, "v"), 0).await }
    });
    until("two rejections", || engine.rejections_left() < u64::MAX - 1).await;
    // New writes are rejected, the replica stays healthy, and applied data is readable.
    let rejected = tablet.write(put("rejected", 1, "v"), 0).await.unwrap_err();
    assert_eq!(
        (rejected.kind(), rejected.reason()),
        (ErrorKind::StorageFull, Reason::DiskFull)
    );
    assert_eq!(tablet.error(), None);
    assert_eq!(values(&tablet).len(), 1);
    assert!(!pending.is_finished());
    engine.reject_commits(0, 0);
    assert_eq!(pending.await.unwrap().unwrap().rows_written, 1);
    tablet.write(put("after", 1, "v"), 0).await.unwrap();
    let rows: Vec<_> = values(&tablet).into_keys().collect();
    assert_eq!(rows, ["after", "before", "during"]);
    cluster.stop().await;
}

/// Starts writes one at a time, and lets all tasks run after each. Paused time does not advance meanwhile.
async fn start_writes(leader: &tidemark_tablet::Tablet, count: i64) -> Vec<tokio::task::JoinHandle<bool>> {
    let mut writes = Vec::new();
    for timestamp in 0..count {
        let (leader, batch) = (leader.clone(), put("r", timestamp, "v"));
        writes.push(tokio::spawn(async move { leader.write(batch, 0).await.is_ok() }));
        for _ in 0..100 {
            tokio::task::yield_now().await;
        }
    }
    writes
}

#[tokio::test(start_paused = true)]
async fn writes_share_an_entry_while_the_node_is_busy_or_an_entry_is_in_flight() {
    let mut cluster = Cluster::start_stable(3, schema(1, EAST, &[])).await;
    let leader = cluster.leader().await;
    leader.write(put("r", 0, "v"), 0).await.unwrap();
    let last_index = || leader.group().status().last_index.unwrap();
    let before = last_index();

    let slots = Vec::from_iter(std::iter::from_fn(|| {
        leader.group().request_batch_slot().try_recv().ok()
    }));
    let writes = start_writes(&leader, 10).await;
    assert_eq!(last_index(), before);
    drop(slots);
    assert!(join_all(writes).await.into_iter().all(|written| written.unwrap()));
    assert_eq!(last_index(), before + 1);

    let node = leader.group().status().node;
    cluster.network.isolate(node, cluster.nodes.keys().copied());
    let writes = start_writes(&leader, 10).await;
    assert_eq!(last_index(), before + 2, "the first write does not wait");
    until("the stuck entry stops holding the others", || {
        last_index() == before + 3
    })
    .await;
    cluster.network.heal();
    assert!(join_all(writes).await.into_iter().all(|written| written.unwrap()));
    assert_eq!(last_index(), before + 3);
    cluster.stop().await;
}

/// INV-76, and the catch-up of a switchover on a tablet that is otherwise idle.
#[tokio::test(start_paused = true)]
async fn a_fenced_tablet_rejects_writes_catches_up_and_closes_in_the_next_epoch() {
    let owned = |revision, owner, epoch, fenced| {
        let mut schema = schema(revision, EAST, &[WEST]);
        schema.epoch = epoch;
        schema.writer = Some(tidemark_base::Writer {
            mode: tidemark_base::ReplicationMode::ActivePassive,
            owner,
            owner_name: "west".to_owned(),
            epoch,
            fenced,
            late_below: 0,
            promoted: 0,
        });
        schema
    };
    let mut cluster = Cluster::start_stable(3, owned(1, EAST, 1, false)).await;
    let leader = cluster.leader().await;
    leader.write(put("a", 1, "v"), 1).await.unwrap();
    let ahead = leader.write(put("a", 1, "v"), 2).await.unwrap_err();
    assert_eq!(ahead.reason(), Reason::WritesFenced);

    let first_seq = leader.replication_state().last_rows_seq;
    let mut caught_up = Box::pin(leader.wait_caught_up(WEST, 1));
    assert!(futures::poll!(&mut caught_up).is_pending());
    assert_eq!(leader.expedited_seq(), first_seq);
    leader.write(put("later", 1, "v"), 1).await.unwrap();
    let acknowledged = leader.acknowledge_feed(WEST, 0, first_seq, PeerQuarantine::default());
    acknowledged.await.unwrap();
    tokio::time::timeout(TIMEOUT, caught_up).await.unwrap().unwrap();

    leader.set_schema(Arc::new(owned(2, EAST, 1, true))).await.unwrap();
    let fenced = leader.write(put("b", 1, "v"), 1).await.unwrap_err();
    assert_eq!(fenced.reason(), Reason::WritesFenced);
    let state = leader.replication_state();
    let follower = cluster.nodes[&cluster.follower()].tablet.clone();
    assert_eq!(
        follower.wait_caught_up(WEST, 2).await.unwrap_err().reason(),
        Reason::NotLeader
    );
    let mut caught_up = Box::pin(leader.wait_caught_up(WEST, 2));
    assert!(futures::poll!(&mut caught_up).is_pending());
    let acknowledged = leader.acknowledge_feed(WEST, 0, state.last_rows_seq, PeerQuarantine::default());
    acknowledged.await.unwrap();
    tokio::time::timeout(TIMEOUT, caught_up).await.unwrap().unwrap();

    // The tablet is idle by now, and the schema alone must make it close.
    cluster.clock.advance(Duration::from_secs(3));
    leader.set_schema(Arc::new(owned(3, WEST, 2, false))).await.unwrap();
    let standby = leader.write(put("b", 1, "v"), 2).await.unwrap_err();
    assert_eq!(
        (standby.reason(), standby.object_name()),
        (Reason::NotPrimary, "region west")
    );
    until("a close in the new epoch", || {
        cluster.clock.advance(Duration::from_millis(10));
        let feed = leader.engine().unwrap().feed(1, usize::MAX).unwrap();
        let last = feed.last().map(|record| FeedEntry::decode(&record.bytes).unwrap());
        last.is_some_and(|entry| entry.last_commit_ts().epoch == 2)
    })
    .await;
    cluster.stop().await;
}
