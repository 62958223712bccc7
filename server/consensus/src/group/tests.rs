//! Tests that need a group's internals: a panic in openraft's task, what a restarted replica treats as durable, and
//! what a flush point proves.

use super::messages::holds_on_disk;
use crate::adapter::types::{LeaderId, LogId, OpaqueBytes, RaftEntry, RaftPayload, RaftVote, Types};
use crate::error::{HandleError, ProposeError, ReadError};
use crate::host::{Host, HostOptions};
use crate::log::{FileLog, FileLogOptions, LogStore, MemoryLog};
use crate::settings::ConsensusSettings;
use crate::testing::{FaultyDisk, MachineDisk, MemoryNetwork};
use crate::transport::wire::{self, AppendAck};
use crate::transport::{MessageKind, RaftMessage};
use crate::types::Role;
use bytes::Bytes;
use openraft::raft::{AppendEntriesRequest, FlushPoint};
use openraft::vote::RaftLeaderId;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::{GroupId, NodeId};

const G: GroupId = GroupId(7);
const NODE: NodeId = NodeId(1);
const TIMEOUT: Duration = Duration::from_secs(20);

/// A host that can reach no other node.
async fn isolated_host(dir: &Path, log: Arc<dyn LogStore>) -> Host {
    let options = HostOptions {
        node: NODE,
        log,
        snapshot_dir: dir.join("snapshots"),
        transport: MemoryNetwork::new().transport(NODE),
        settings: ConsensusSettings::default(),
        rng_source: tidemark_runtime::RngSource::from_os(),
        metrics: tidemark_runtime::Metrics::new(),
        clock: tidemark_runtime::TokioClock::shared(),
    };
    Host::open(options).await.unwrap()
}

/// openraft's metrics do not change when its task panics, so the fault must be detected separately.
#[tokio::test(start_paused = true)]
async fn a_panic_in_the_raft_task_is_a_fault_and_the_group_can_restart() {
    let dir = tempfile::tempdir().unwrap();
    let host = isolated_host(dir.path(), MemoryLog::new()).await;
    let disk = MachineDisk::new();
    let group = host.start_group(G, disk.machine()).await.unwrap();
    group.initialize([NODE].into()).await.unwrap();
    group.wait_leader_ready(TIMEOUT).await.unwrap();
    group.propose(Bytes::from("one")).await.unwrap();

    group.panic_raft_task().await;
    let ended = |status: &crate::GroupStatus| status.fault.is_some();
    let status = group.wait(TIMEOUT, "to show the end", ended).await.unwrap();
    assert_eq!(status.fault.as_deref(), Some("the Raft task ended"));
    assert_eq!(
        (status.role, status.leader, status.leader_ready),
        (Role::Learner, None, false)
    );
    let mut watched = group.watch();
    let watching = watched.wait_for(|watched| watched.fault == status.fault);
    assert!(tokio::time::timeout(TIMEOUT, watching).await.unwrap().is_ok());
    let rejected = ProposeError::Stopped("the Raft task ended".to_string());
    assert_eq!(group.propose(Bytes::from("two")).await.unwrap_err(), rejected);
    assert!(matches!(group.read_index().await, Err(ReadError::Stopped(_))));

    host.stop_group(G).await;
    let again = host.start_group(G, disk.machine()).await.unwrap();
    again.wait_leader_ready(TIMEOUT).await.unwrap();
    again.propose(Bytes::from("three")).await.unwrap();
    again.read_index().await.unwrap();
    assert!(again.status().fault.is_none());
    assert_eq!(disk.commands(), [Bytes::from("one"), Bytes::from("three")]);
    // A requested stop is not a fault.
    host.stop_group(G).await;
    assert!(again.status().fault.is_none());
    assert_eq!(
        again.propose(Bytes::new()).await.unwrap_err(),
        ProposeError::Stopped("stopped".to_string())
    );
}

/// During a graceful stop the host still holds its groups briefly, and other nodes keep sending.
#[tokio::test(start_paused = true)]
async fn a_stopped_replica_rejects_messages_itself() {
    let dir = tempfile::tempdir().unwrap();
    let host = isolated_host(dir.path(), MemoryLog::new()).await;
    let group = host.start_group(G, MachineDisk::new().machine()).await.unwrap();
    group.stop().await;
    let rejected = host.handle(append(0)).await;
    assert!(
        matches!(&rejected, Err(HandleError::Failed(reason)) if reason == "stopped"),
        "{rejected:?}"
    );
}

/// INV-04. An entry whose sync failed is still readable in memory. A restarted replica would find it, write nothing,
/// and acknowledge it to the leader.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_group_starts_on_a_poisoned_log() {
    let dir = tempfile::tempdir().unwrap();
    let disk = FaultyDisk::new();
    let options = FileLogOptions {
        disk: Arc::new(disk.clone()),
        ..FileLogOptions::default()
    };
    let host = isolated_host(dir.path(), FileLog::open(&dir.path().join("log"), options).unwrap()).await;
    let machine = MachineDisk::new();
    let group = host.start_group(G, machine.machine()).await.unwrap();
    group.initialize([NODE].into()).await.unwrap();
    group.wait_leader_ready(TIMEOUT).await.unwrap();
    disk.fail_next_sync();
    assert!(group.propose(Bytes::from("one")).await.is_err());
    host.stop_group(G).await;
    let again = host.start_group(G, machine.machine()).await;
    let error = again.map(|_| ()).unwrap_err().to_string();
    assert!(error.contains("poisoned"), "{error}");
}

/// INV-01 across replica restarts. An entry that the previous incarnation appended is readable before its sync
/// (INV-02). A replica that started with it would acknowledge the leader's retry without writing anything.
#[tokio::test(start_paused = true)]
async fn a_restarted_group_acknowledges_no_unsynced_entry() {
    let dir = tempfile::tempdir().unwrap();
    let log = MemoryLog::new();
    let host = isolated_host(dir.path(), log.clone()).await;
    let machine = MachineDisk::new();
    let group = host.start_group(G, machine.machine()).await.unwrap();
    let accepted = |response: Bytes| wire::decode_append_ack(response).unwrap() == AppendAck::Success;
    assert!(accepted(host.handle(append(0)).await.unwrap()));

    log.set_manual_sync(true);
    let (sent, waiting) = (host.clone(), log.unsynced());
    let first = tokio::spawn(async move { sent.handle(append(1)).await });
    while log.unsynced() == waiting {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    group.panic_raft_task().await;
    assert!(first.await.unwrap().is_err(), "the entry was not acknowledged");
    host.stop_group(G).await;

    let waiting = log.unsynced();
    let starter = host.clone();
    let starting = tokio::spawn(async move { starter.start_group(G, machine.machine()).await });
    while !starting.is_finished() && log.unsynced() == waiting {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    if !starting.is_finished() {
        log.sync();
    }
    starting.await.unwrap().unwrap();
    assert!(accepted(host.handle(append(1)).await.unwrap()));
    log.crash();
    assert!(log.position(G, 1).is_some(), "an acknowledged entry survives the crash");
}

/// An append of the entry at `index` from node 2, the leader of term 1.
fn append(index: u64) -> RaftMessage {
    let before = index.checked_sub(1).map(|before| log_id(1, 2, before));
    send(vote(1, 2), before, &[log_id(1, 2, index)], None)
}

fn vote(term: u64, node: u64) -> RaftVote {
    RaftVote::new_committed(term, node)
}

fn log_id(term: u64, node: u64, index: u64) -> LogId {
    LogId::new(LeaderId::new(term, node), index)
}

/// The state machine kept a new leader's entries, while the log lost them and still holds the ones they replaced.
#[tokio::test(start_paused = true)]
async fn a_log_behind_its_machine_keeps_no_replaced_entries() {
    for old in [1, 3] {
        let dir = tempfile::tempdir().unwrap();
        let log = MemoryLog::new();
        let host = isolated_host(dir.path(), log.clone()).await;
        let machine = MachineDisk::new();
        machine.flush_every(1);
        host.start_group(G, machine.machine()).await.unwrap();
        let first = log_id(1, 2, 0);
        let replaced = [log_id(old, 2, 1), log_id(old, 2, 2)];
        let kept = [log_id(2, 3, 1), log_id(2, 3, 2)];
        host.handle(send(vote(1, 2), None, &[first], None)).await.unwrap();
        host.handle(send(vote(old, 2), Some(first), &replaced, None))
            .await
            .unwrap();
        // Make the vote durable before the entries arrive.
        host.handle(send(vote(4, 3), None, &[], None)).await.unwrap();
        log.set_manual_sync(true);
        let message = send(vote(4, 3), Some(first), &kept, Some(log_id(4, 3, 3)));
        let sent = host.clone();
        tokio::spawn(async move { sent.handle(message).await });
        let applied = async {
            while machine.commands().len() < 3 {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        tokio::time::timeout(TIMEOUT, applied).await.unwrap();
        host.stop_group(G).await;
        log.crash();
        log.set_manual_sync(false);
        host.start_group(G, machine.machine()).await.unwrap();
        let last = log.state(G).last;
        assert_eq!(
            last,
            Some(crate::adapter::types::position(&kept[1])),
            "tail of term {old}"
        );
    }
}

fn send(vote: RaftVote, prev_log_id: Option<LogId>, ids: &[LogId], leader_commit: Option<LogId>) -> RaftMessage {
    let entry = |id: &LogId| RaftEntry {
        log_id: *id,
        payload: RaftPayload::Normal(OpaqueBytes(Bytes::from("one"))),
    };
    let request = AppendEntriesRequest {
        vote,
        prev_log_id,
        entries: ids.iter().map(entry).collect(),
        leader_commit,
    };
    RaftMessage {
        group: G,
        kind: MessageKind::Append,
        body: wire::encode_append(&request),
    }
}

#[test]
fn only_the_leaders_own_flushed_entry_proves_its_prefix() {
    let leader = vote(3, 3);
    let holds = |previous, last| holds_on_disk(&leader, previous, &FlushPoint::<Types>::new(leader, last));
    let old = Some(log_id(1, 1, 7));
    // An entry left by another leader sorts above the previous entry but occupies its index.
    assert!(!holds(old, Some(log_id(2, 2, 3))));
    assert!(!holds(old, None), "only the vote is flushed");
    assert!(holds(old, Some(log_id(3, 3, 9))));
    assert!(holds(Some(log_id(3, 3, 9)), Some(log_id(3, 3, 9))));
    assert!(!holds(Some(log_id(3, 3, 10)), Some(log_id(3, 3, 9))), "not flushed yet");
    assert!(holds(None, None), "no previous entry");
    let earlier = FlushPoint::<Types>::new(vote(2, 2), Some(log_id(2, 2, 9)));
    assert!(!holds_on_disk(&leader, None, &earlier), "the vote is not on disk");
}
