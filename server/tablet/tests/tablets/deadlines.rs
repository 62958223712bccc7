//! INV-22: a write that is delayed past its commit deadline has no effect. Nor has a retry that comes too late.

use crate::support::*;
use bytes::Bytes;
use std::time::Duration;
use tidemark_base::{ErrorKind, ReadFilter, Reason};
use tidemark_tablet::{CheckAndMutate, ReadModifyWrite, RmwChange, RmwRule, TabletSettings, WriteOptions};

#[tokio::test(start_paused = true)]
async fn no_write_commits_after_its_deadline() {
    let mut cluster = Cluster::start_stable(1, schema(1, EAST, &[])).await;
    let leader = cluster.leader().await;
    let deadline_ms = cluster.clock_verdict.deadline_clock_ms() + 500;
    let options = WriteOptions {
        commit_deadline_ms: Some(deadline_ms),
        ..WriteOptions::default()
    };
    cluster.clock.advance(Duration::from_millis(500));
    let written = leader.write_with(put("a", 1, "in time"), options).await.unwrap();
    assert_eq!(written.first_commit_ts.unwrap().ms(), deadline_ms);

    cluster.clock.advance(Duration::from_millis(1));
    let check = CheckAndMutate {
        row: Bytes::from_static(b"a"),
        predicate: ReadFilter::default(),
        on_match: Some(put("a", 1, "late")),
        on_mismatch: None,
        request_id: [1; 16],
        commit_deadline_ms: Some(deadline_ms),
        epoch: 0,
    };
    let append = ReadModifyWrite {
        row: Bytes::from_static(b"a"),
        rules: vec![RmwRule {
            family: family(),
            qualifier: Bytes::from_static(b"q"),
            change: RmwChange::Append(Bytes::from_static(b"late")),
        }],
        request_id: [2; 16],
        commit_deadline_ms: Some(deadline_ms),
        epoch: 0,
    };
    for outcome in [
        leader.write_with(put("a", 1, "late"), options).await.map(drop),
        leader.check_and_mutate(check).await.map(drop),
        leader.read_modify_write(append).await.map(drop),
    ] {
        let error = outcome.expect_err("a write was committed after its deadline");
        assert_eq!((error.kind(), error.reason()), (ErrorKind::Busy, Reason::WriteExpired));
    }
    assert_eq!(leader.replication_state().rows_applied, 1);
    cluster.stop().await;
}

/// INV-121.
#[tokio::test(start_paused = true)]
async fn a_retry_after_the_eviction_of_its_request_id_is_rejected() {
    let settings = TabletSettings {
        request_ids_max: 2,
        ..TabletSettings::default()
    };
    let mut cluster = Cluster::start(1, schema(1, EAST, &[]), settings).await;
    let leader = cluster.leader().await;
    let mut sent = Vec::new();
    for id in 1..=4 {
        cluster.clock.advance(Duration::from_secs(1));
        let increment = ReadModifyWrite {
            row: Bytes::from_static(b"a"),
            rules: vec![RmwRule {
                family: family(),
                qualifier: Bytes::from_static(b"n"),
                change: RmwChange::Increment(1),
            }],
            request_id: [id; 16],
            commit_deadline_ms: None,
            epoch: 0,
        };
        leader.read_modify_write(increment.clone()).await.unwrap();
        sent.push(increment);
    }
    let mut failures = Vec::new();
    for retry in sent.clone() {
        failures.push(leader.read_modify_write(retry).await.err().map(|error| error.reason()));
    }
    let evicted = Some(Reason::RequestIdEvicted);
    assert_eq!(failures, [evicted, evicted, None, None]);
    assert_eq!(leader.replication_state().rows_applied, 4);

    // Other increments go on. The first one is refused for half an hour, and forgotten after an hour.
    for minute in 1..=61 {
        cluster.clock.advance(Duration::from_secs(60));
        let other = ReadModifyWrite {
            request_id: [100 + minute; 16],
            ..sent[0].clone()
        };
        leader.read_modify_write(other).await.unwrap();
        if minute < 30 {
            let retry = leader.read_modify_write(sent[0].clone()).await;
            assert_eq!(
                retry.err().map(|error| error.reason()),
                evicted,
                "after {minute} minutes"
            );
        }
    }
    let remembered = leader.engine().unwrap().state_scan(b"f", b"", 100).unwrap();
    assert!(!remembered.is_empty() && !remembered.iter().any(|(key, _)| key.ends_with(&[1; 16])));
    cluster.stop().await;
}
