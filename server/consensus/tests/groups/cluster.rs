//! Tests of three replicas in one process: elections, commits, restarts, snapshots and partitions.

use crate::support::{Cluster, TIMEOUT, eventually, numbered};
use bytes::Bytes;
use std::time::Duration;
use tidemark_base::{GroupId, NodeId};
use tidemark_consensus::{ConsensusError, ConsensusSettings, FileLogOptions, Group, ProposeError, ReadError, Role};

const G: GroupId = GroupId(7);

/// For tests that need an election. Run them with paused time, so that a busy machine cannot cause a spurious one.
fn short_elections() -> ConsensusSettings {
    ConsensusSettings {
        housekeeping_ms: 50,
        election_timeout_min_ms: 1_500,
        election_timeout_max_ms: 2_000,
        ..ConsensusSettings::default()
    }
}

/// For tests that keep one leader: the election timeout is too long for a busy machine to trigger it.
fn no_elections() -> ConsensusSettings {
    ConsensusSettings {
        election_timeout_min_ms: 60_000,
        election_timeout_max_ms: 80_000,
        read_timeout_ms: 10_000,
        ..short_elections()
    }
}

#[tokio::test(start_paused = true)]
async fn three_nodes_elect_a_leader_and_commit() {
    let cluster = Cluster::start(3, no_elections()).await;
    cluster.start_group(G).await;
    let leader = cluster.leader(G).await;
    for i in 0..100 {
        let done = leader.propose(numbered(i)).await.unwrap();
        assert_eq!(done.response, numbered(i));
    }
    cluster.wait_all_equal(G, 100).await;
    leader.read_index().await.unwrap();
    let status = leader.status();
    assert_eq!(leader.leader(), status.leader, "`leader` agrees with the status");
    assert!(status.leader_ready);
    assert_eq!(status.voters, [NodeId(1), NodeId(2), NodeId(3)]);
    assert_eq!(status.matched.len(), 2);
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_killed_leader_is_replaced_and_nothing_acknowledged_is_lost() {
    let mut cluster = Cluster::start(3, short_elections()).await;
    cluster.start_group(G).await;
    let leader = cluster.leader(G).await;
    for i in 0..20 {
        leader.propose(numbered(i)).await.unwrap();
    }
    let old = leader.status().node;
    let term = leader.status().term;
    cluster.kill(old).await;
    let next = cluster.leader(G).await;
    assert_ne!(next.status().node, old);
    assert!(next.status().term > term);
    for i in 20..40 {
        next.propose(numbered(i)).await.unwrap();
    }
    cluster.restart(old).await;
    cluster.start_group_on(old, G).await;
    cluster.wait_all_equal(G, 40).await;
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn all_nodes_stopped_keep_every_acknowledged_entry() {
    let mut cluster = Cluster::start(3, short_elections()).await;
    cluster.start_group(G).await;
    let leader = cluster.leader(G).await;
    for i in 0..50 {
        leader.propose(numbered(i)).await.unwrap();
    }
    drop(leader);
    for node in 1..=3 {
        cluster.kill(NodeId(node)).await;
    }
    for node in 1..=3 {
        cluster.restart(NodeId(node)).await;
        cluster.start_group_on(NodeId(node), G).await;
    }
    let leader = cluster.leader(G).await;
    leader.read_index().await.unwrap();
    let expected: Vec<Bytes> = (0..50).map(numbered).collect();
    assert_eq!(cluster.disk(leader.status().node, G).commands(), expected);
    cluster.wait_all_equal(G, 50).await;
    cluster.stop().await;
}

/// INV-43: the target of a transfer does not wait for the lease, and a partitioned leader cannot see it win.
#[tokio::test(start_paused = true)]
async fn a_leader_transfer_ends_the_lease() {
    let cluster = Cluster::start(3, no_elections()).await;
    cluster.start_group(G).await;
    let leader = cluster.leader(G).await;
    leader.propose(numbered(0)).await.unwrap();
    let node = leader.status().node;
    let target = cluster.nodes().into_iter().find(|other| *other != node).unwrap();
    cluster.network.isolate(node, cluster.nodes());
    let transfer = tokio::time::timeout(Duration::from_millis(5), leader.transfer_leader(target)).await;
    assert!(transfer.is_err() && !leader.leadership().unconfirmed.is_zero());
    cluster.network.heal();
    cluster.stop().await;
}

/// A leader counts as confirmed while its lease holds. After that it reports the time since the last quorum
/// acknowledgement.
#[tokio::test(start_paused = true)]
async fn a_partitioned_leader_is_not_confirmed() {
    let cluster = Cluster::start(3, no_elections()).await;
    cluster.start_group(G).await;
    let leader = cluster.leader(G).await;
    leader.propose(numbered(0)).await.unwrap();
    assert_eq!(leader.leadership().unconfirmed, Duration::ZERO);
    let cut_at = tokio::time::Instant::now();
    cluster.network.isolate(leader.status().node, cluster.nodes());
    while leader.leadership().unconfirmed.is_zero() {
        assert!(leader.leadership().is_leader() && cut_at.elapsed() < TIMEOUT);
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    let others = cluster.nodes().into_iter().filter(|node| *node != leader.status().node);
    for other in others {
        let status = cluster.group(other, G).status();
        assert_ne!(
            status.role,
            Role::Leader,
            "another replica leads while this one counts as confirmed"
        );
    }
    cluster.network.heal();
    cluster.stop().await;
}

/// The number of entries that a restart replays is bounded, however small they are.
#[tokio::test(start_paused = true)]
async fn many_small_entries_are_flushed() {
    let settings = ConsensusSettings {
        log_entries_before_flush: 20,
        ..no_elections()
    };
    let cluster = Cluster::start(1, settings).await;
    cluster.start_group(G).await;
    let leader = cluster.leader(G).await;
    for i in 0..15 {
        leader.propose(numbered(i)).await.unwrap();
    }
    // Let several housekeeping rounds run below the threshold.
    tokio::time::sleep(Duration::from_millis(300)).await;
    assert!(leader.status().durable_index.unwrap_or(0) < 15);
    for i in 15..40 {
        leader.propose(numbered(i)).await.unwrap();
    }
    let flushed = |status: &tidemark_consensus::GroupStatus| status.durable_index.is_some_and(|index| index > 20);
    leader.wait(TIMEOUT, "to flush", flushed).await.unwrap();
    cluster.stop().await;
}

/// Checks INV-05: the log is purged only up to the durable index, and the snapshot contains the purged entries.
#[tokio::test(start_paused = true)]
async fn a_follower_behind_a_purged_log_gets_a_snapshot_with_its_membership() {
    let settings = ConsensusSettings {
        snapshot_lag_entries: 5,
        retention_bytes_max: 0,
        snapshot_chunk_bytes: 4096,
        ..no_elections()
    };
    let mut cluster = Cluster::start(3, settings).await;
    cluster.start_group(G).await;
    let leader = cluster.leader(G).await;
    let absent = cluster.other_than(leader.status().node);
    cluster.kill(absent).await;
    for i in 0..300 {
        leader.propose(Bytes::from(format!("{i:0>100}"))).await.unwrap();
    }
    eventually("the log to be purged", async || purged_past(&leader, Some(200)).await).await;
    cluster.restart(absent).await;
    let group = cluster.start_group_on(absent, G).await;
    cluster.wait_all_equal(G, 300).await;
    let installed = |status: &tidemark_consensus::GroupStatus| status.snapshot_index.is_some_and(|index| index > 200);
    let status = group.wait(TIMEOUT, "to show its snapshot", installed).await.unwrap();
    assert_eq!(status.voters, [NodeId(1), NodeId(2), NodeId(3)]);
    // The receiver removes its temporary directory right after the install.
    cluster.wait_no_incoming(absent).await;
    // Restart it from its own disk.
    cluster.kill(absent).await;
    cluster.restart(absent).await;
    let group = cluster.start_group_on(absent, G).await;
    leader.propose(numbered(300)).await.unwrap();
    cluster.wait_all_equal(G, 301).await;
    assert_eq!(group.status().voters.len(), 3);
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_partitioned_old_leader_serves_no_linearizable_read() {
    let cluster = Cluster::start(3, short_elections()).await;
    cluster.start_group(G).await;
    let old = cluster.leader(G).await;
    old.propose(numbered(0)).await.unwrap();
    old.read_index().await.unwrap();
    let node = old.status().node;
    cluster.network.isolate(node, cluster.nodes());
    let error = old.read_index().await.unwrap_err();
    assert!(
        matches!(error, ReadError::Unavailable(_) | ReadError::NotLeader { .. }),
        "{error:?}"
    );
    let new = cluster.leader_except(G, node).await;
    new.propose(numbered(1)).await.unwrap();
    new.read_index().await.unwrap();
    cluster.network.heal();
    cluster.wait_all_equal(G, 2).await;
    cluster.stop().await;
}

/// INV-08
#[tokio::test(start_paused = true)]
async fn a_replaced_leader_that_reaches_one_voter_serves_no_read() {
    let cluster = Cluster::start(3, short_elections()).await;
    cluster.start_group(G).await;
    let old = cluster.leader(G).await;
    old.propose(numbered(0)).await.unwrap();
    old.read_index().await.unwrap();
    let node = old.status().node;
    cluster.network.isolate(node, cluster.nodes());
    let new = cluster.leader_except(G, node).await;
    new.propose(numbered(1)).await.unwrap();
    let successor = new.status().node;
    cluster.network.heal();
    cluster.network.cut(node, successor);
    cluster.network.cut(successor, node);
    for _ in 0..20 {
        assert!(old.read_index().await.is_err(), "a replaced leader served a read");
    }
    cluster.network.heal();
    cluster.wait_all_equal(G, 2).await;
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_returning_partitioned_follower_does_not_disturb_the_leader() {
    let cluster = Cluster::start(3, short_elections()).await;
    cluster.start_group(G).await;
    let leader = cluster.leader(G).await;
    let term = leader.status().term;
    let absent = cluster.other_than(leader.status().node);
    cluster.network.isolate(absent, cluster.nodes());
    // Keep proposing for longer than the follower's election timeout.
    let until = tokio::time::Instant::now() + Duration::from_millis(2500);
    let mut proposed = 0;
    while tokio::time::Instant::now() < until {
        leader.propose(numbered(proposed)).await.unwrap();
        proposed += 1;
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert_eq!(
        cluster.group(absent, G).status().term,
        term,
        "pre-vote keeps the isolated node's term"
    );
    cluster.network.heal();
    cluster.wait_all_equal(G, proposed as usize).await;
    let status = leader.status();
    assert_eq!((status.role, status.term), (Role::Leader, term));
    cluster.stop().await;
}

/// Every replica of a new tablet calls `initialize`. The last one has the highest node id, which wins within a term.
#[tokio::test(start_paused = true)]
async fn a_replica_that_initializes_late_does_not_depose_the_leader() {
    let cluster = Cluster::start(3, no_elections()).await;
    let voters = || cluster.nodes().into_iter().collect();
    cluster.start_group_on(NodeId(2), G).await;
    let leader = cluster.start_group_on(NodeId(1), G).await;
    leader.initialize(voters()).await.unwrap();
    let term = leader.wait_leader_ready(TIMEOUT).await.unwrap();
    leader.propose(numbered(0)).await.unwrap();

    // The late replica initializes before the leader's first message reaches it.
    cluster.network.cut(NodeId(1), NodeId(3));
    let late = cluster.start_group_on(NodeId(3), G).await;
    late.initialize(voters()).await.unwrap();
    cluster.network.heal();
    eventually("the late replica to follow or depose the leader", async || {
        late.leader() == Some(NodeId(1)) || !leader.leadership().is_leader()
    })
    .await;
    let status = leader.status();
    assert_eq!((status.role, status.term), (Role::Leader, term));
    leader.propose(numbered(1)).await.unwrap();
    cluster.wait_all_equal(G, 2).await;
    cluster.stop().await;
}

/// A shutdown can overlap with the return of a leadership to the preferred replica. Two targets would both campaign.
#[tokio::test(start_paused = true)]
async fn a_second_leader_transfer_in_a_term_keeps_the_first_target() {
    let cluster = Cluster::start(3, no_elections()).await;
    cluster.start_group(G).await;
    let leader = cluster.leader(G).await;
    let from = leader.status().node;
    let first = cluster.other_than(from);
    let second = NodeId(6 - from.0 - first.0);

    // The first request is lost, so that transfer is still pending when the second one starts.
    cluster.network.cut(from, first);
    let transferring = leader.clone();
    tokio::spawn(async move { transferring.transfer_leader(first).await });
    eventually("the first transfer to start", async || {
        leader.propose(numbered(0)).await.is_err()
    })
    .await;
    cluster.network.heal();
    leader.transfer_leader(second).await.ok();
    assert_eq!(cluster.leader_except(G, from).await.status().node, first);
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn leadership_moves_on_request_and_on_shutdown() {
    let mut cluster = Cluster::start(3, short_elections()).await;
    cluster.start_group(G).await;
    let leader = cluster.leader(G).await;
    leader.propose(numbered(0)).await.unwrap();
    let to = cluster.other_than(leader.status().node);
    // If the target does not win its votes in time, the third node may lead first.
    let next = cluster.group(to, G);
    eventually("the leadership to move", async || {
        let _ = cluster.leader(G).await.transfer_leader(to).await;
        next.status().leader_ready
    })
    .await;
    let from = leader.status().node;
    let error = leader.propose(numbered(1)).await.unwrap_err();
    assert!(matches!(error, ProposeError::NotLeader { .. }), "{error:?}");
    next.propose(numbered(1)).await.unwrap();

    // A graceful shutdown transfers leadership first, so the next leader does not wait for an election timeout.
    cluster.shutdown(to).await;
    let last = cluster.leader_except(G, to).await;
    last.propose(numbered(2)).await.unwrap();
    assert!([from, NodeId(6 - from.0 - to.0)].contains(&last.status().node));
    cluster.stop().await;
}

/// The target restarts without the tail of its log and the third node is down, so only the old leader can be elected.
#[tokio::test(start_paused = true)]
async fn a_leader_transfer_that_cannot_succeed_is_aborted() {
    let mut cluster = Cluster::start(3, short_elections()).await;
    cluster.start_group(G).await;
    cluster.propose_anywhere(G, numbered(0)).await;
    cluster.wait_all_equal(G, 1).await;
    let leader = cluster.leader(G).await;
    let from = leader.status().node;
    let to = cluster.other_than(from);
    let (log, old) = (cluster.node_dir(to).join("log"), cluster.node_dir(to).join("old"));
    cluster.kill(to).await;
    let copied = std::process::Command::new("cp").arg("-a").args([&log, &old]).status();
    assert!(copied.unwrap().success());
    cluster.restart(to).await;
    cluster.start_group_on(to, G).await;
    cluster.propose_anywhere(G, numbered(1)).await;
    cluster.wait_all_equal(G, 2).await;
    // Let the leader finish sending: any further append would reveal what the follower lacks.
    tokio::time::sleep(Duration::from_millis(300)).await;
    cluster.kill(NodeId(6 - from.0 - to.0)).await;
    cluster.kill(to).await;
    std::fs::remove_dir_all(&log).unwrap();
    std::fs::rename(&old, &log).unwrap();

    // The transfer is aborted even if its caller stops waiting.
    let transfer = tokio::time::timeout(Duration::from_millis(300), leader.transfer_leader(to));
    assert!(transfer.await.is_err());
    cluster.restart(to).await;
    cluster.start_group_on(to, G).await;
    cluster.propose_anywhere(G, numbered(2)).await;
    cluster.wait_all_equal(G, 3).await;

    // With the leader alone, no other node's vote can end the transfer.
    let leader = cluster.leader(G).await;
    let other = NodeId(from.0 + to.0 - leader.status().node.0);
    cluster.kill(other).await;
    leader.transfer_leader(other).await.ok();
    eventually("the leader to step down", async || !leader.leadership().is_leader()).await;
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_destroyed_group_leaves_nothing() {
    let cluster = Cluster::start(1, no_elections()).await;
    cluster.start_group(G).await;
    let leader = cluster.leader(G).await;
    leader.propose(numbered(0)).await.unwrap();
    let host = cluster.host(NodeId(1));
    host.destroy_group(G).await.unwrap();
    assert!(host.group(G).is_none());
    assert!(host.log().groups().is_empty());
    assert!(matches!(
        leader.propose(numbered(1)).await,
        Err(ProposeError::Stopped(_))
    ));
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn sixty_four_groups_share_one_log() {
    let cluster = Cluster::start(3, no_elections()).await;
    let groups: Vec<GroupId> = (2..66).map(GroupId).collect();
    for group in &groups {
        cluster.start_group(*group).await;
    }
    let work = groups.iter().map(|group| {
        let cluster = &cluster;
        async move {
            for i in 0..10 {
                cluster.propose_anywhere(*group, numbered(i)).await;
            }
            cluster.wait_all_equal(*group, 10).await;
        }
    });
    futures::future::join_all(work).await;
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_faulty_state_machine_stops_its_replica_only() {
    let cluster = Cluster::start(3, no_elections()).await;
    cluster.start_group(G).await;
    let leader = cluster.leader(G).await;
    let faulty = cluster.other_than(leader.status().node);
    cluster.disk(faulty, G).fail_apply(Some("disk on fire"));
    leader.propose(numbered(0)).await.unwrap();
    let group = cluster.group(faulty, G);
    let status = group
        .wait(TIMEOUT, "to fail", |status| status.fault.is_some())
        .await
        .unwrap();
    assert_eq!(status.fault.as_deref(), Some("disk on fire"));
    assert!(matches!(
        group.propose(numbered(1)).await,
        Err(ProposeError::Stopped(_))
    ));
    assert!(matches!(group.read_index().await, Err(ReadError::Stopped(_))));
    leader.propose(numbered(1)).await.unwrap();
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn proposals_in_flight_are_bounded_while_there_is_no_quorum() {
    let settings = ConsensusSettings {
        proposals_in_flight_max: 4,
        propose_timeout_ms: 200,
        ..no_elections()
    };
    let cluster = Cluster::start(3, settings).await;
    cluster.start_group(G).await;
    let leader = cluster.leader(G).await;
    cluster.network.isolate(leader.status().node, cluster.nodes());
    // Five concurrent proposals: four are admitted and hold their slots until their outcome is known.
    let outcomes = futures::future::join_all((0..5).map(|i| leader.propose(numbered(i)))).await;
    let unknown = |outcome: &Result<_, ProposeError>| matches!(outcome, Err(ProposeError::Unknown(_)));
    assert!(outcomes[..4].iter().all(unknown), "{outcomes:?}");
    assert_eq!(outcomes[4], Err(ProposeError::Busy));
    cluster.network.heal();
    let group = cluster.leader(G).await;
    eventually("a proposal to succeed again", async || {
        group.propose(numbered(5)).await.is_ok()
    })
    .await;
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_proposal_for_another_term_is_not_committed() {
    let cluster = Cluster::start(1, no_elections()).await;
    cluster.start_group(G).await;
    let leader = cluster.leader(G).await;
    let term = leader.status().term;
    leader.propose_in_term(term, numbered(0)).await.unwrap();
    let error = leader.propose_in_term(term + 1, numbered(1)).await.unwrap_err();
    assert!(matches!(error, ProposeError::NotLeader { .. }), "{error:?}");
    assert_eq!(cluster.disk(NodeId(1), G).commands(), [numbered(0)]);
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_full_disk_everywhere_stops_writes_and_nothing_else() {
    let settings = ConsensusSettings {
        // Time is paused, so only the stalled proposal times out. A retried one would be applied twice.
        propose_timeout_ms: 2_000,
        ..no_elections()
    };
    let cluster = Cluster::start(3, settings).await;
    cluster.start_group(G).await;
    let leader = cluster.leader(G).await;
    leader.propose(numbered(0)).await.unwrap();
    for node in cluster.nodes() {
        cluster.log_disk(node).set_no_space(true);
    }
    // The first proposal runs into the full disk.
    let error = leader.propose(numbered(1)).await.unwrap_err();
    assert!(matches!(error, ProposeError::Unknown(_)), "{error:?}");
    assert_eq!(leader.propose(numbered(2)).await.unwrap_err(), ProposeError::Busy);
    leader.read_index().await.unwrap();
    for node in cluster.nodes() {
        cluster.log_disk(node).set_no_space(false);
    }
    eventually("writes to resume", async || leader.propose(numbered(3)).await.is_ok()).await;
    assert!(leader.status().fault.is_none());
    // The proposal with the unknown outcome took effect; the rejected one did not.
    cluster.wait_all_equal(G, 3).await;
    assert_eq!(
        cluster.disk(leader.status().node, G).commands(),
        [numbered(0), numbered(1), numbered(3)]
    );
    cluster.stop().await;
}

/// INV-04. An idle leader does not notice the poisoned log by itself, and would keep sending heartbeats.
#[tokio::test(start_paused = true)]
async fn an_idle_leader_with_a_poisoned_log_is_replaced() {
    let cluster = Cluster::start(3, short_elections()).await;
    let busy = GroupId(8);
    cluster.start_group(G).await;
    cluster.start_group(busy).await;
    let idle = cluster.leader(G).await;
    idle.propose(numbered(0)).await.unwrap();
    cluster.wait_all_equal(G, 1).await;
    let node = idle.status().node;
    cluster.log_disk(node).fail_next_sync();
    cluster.propose_anywhere(busy, numbered(0)).await;
    let next = cluster.leader_except(G, node).await;
    next.propose(numbered(1)).await.unwrap();
    next.read_index().await.unwrap();
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_leader_whose_log_fails_a_sync_stops_and_the_others_continue() {
    let mut cluster = Cluster::start(3, short_elections()).await;
    cluster.start_group(G).await;
    let leader = cluster.leader(G).await;
    leader.propose(numbered(0)).await.unwrap();
    let node = leader.status().node;
    cluster.log_disk(node).fail_next_sync();
    // The other two may commit it, or it may be lost with the leader. If it is acknowledged, it must survive.
    let outcome = leader.propose(numbered(1)).await;
    leader
        .wait(TIMEOUT, "to stop", |status| status.fault.is_some())
        .await
        .unwrap();
    assert!(matches!(
        leader.propose(numbered(2)).await,
        Err(ProposeError::Stopped(_))
    ));
    let next = cluster.leader_except(G, node).await;
    next.propose(numbered(3)).await.unwrap();
    let commands = cluster.disk(next.status().node, G).commands();
    assert!(
        outcome.is_err() || commands.contains(&numbered(1)),
        "{outcome:?} {commands:?}"
    );
    // A restart rereads the disk and recovers.
    cluster.kill(node).await;
    cluster.restart(node).await;
    cluster.start_group_on(node, G).await;
    cluster.wait_all_equal(G, commands.len()).await;
    cluster.stop().await;
}

/// The state machine's disk is full, but not the log's. Committed entries wait and are then applied in order.
#[tokio::test(start_paused = true)]
async fn apply_pauses_on_a_full_disk_and_resumes_by_itself() {
    let cluster = Cluster::start(3, no_elections()).await;
    cluster.start_group(G).await;
    let leader = cluster.leader(G).await;
    leader.propose(numbered(0)).await.unwrap();
    let node = leader.status().node;
    let disk = cluster.disk(node, G);
    disk.set_full(true);
    let waiting = tokio::spawn({
        let leader = leader.clone();
        async move { leader.propose(numbered(1)).await }
    });
    eventually("a rejection", async || disk.rejections() > 1).await;
    assert_eq!(leader.status().fault, None);
    // Reads stay available, because the waiting entry has not been acknowledged.
    leader.read_index().await.unwrap();
    assert!(!waiting.is_finished());
    disk.set_full(false);
    assert_eq!(waiting.await.unwrap().unwrap().response, numbered(1));
    cluster.wait_all_equal(G, 2).await;
    // A group with a paused apply can be stopped.
    disk.set_full(true);
    let rejections = disk.rejections();
    let waiting = tokio::spawn(async move { leader.propose(numbered(2)).await });
    eventually("another rejection", async || disk.rejections() > rejections).await;
    cluster.host(node).stop_group(G).await;
    assert!(waiting.await.unwrap().is_err());
    disk.set_full(false);
    cluster.stop().await;
}

/// Dropping the table that filled the disk must not wait for the space that the drop will free.
#[tokio::test(start_paused = true)]
async fn a_follower_with_a_long_apply_backlog_can_be_stopped() {
    let cluster = Cluster::start(3, no_elections()).await;
    cluster.start_group(G).await;
    let leader = cluster.leader(G).await;
    let absent = cluster.other_than(leader.status().node);
    cluster.disk(absent, G).set_full(true);
    // One commit each, which queues more commands than openraft's default state machine channel holds.
    for n in 0..2_500 {
        leader.propose(numbered(n)).await.unwrap();
    }
    let host = cluster.host(absent);
    let stopped = tokio::time::timeout(TIMEOUT, host.stop_group(G)).await;
    assert!(stopped.is_ok(), "the stop waited for disk space");
    cluster.disk(absent, G).set_full(false);
    cluster.stop().await;
}

/// With a complete log it would be the preferred transfer target, and would serve nothing until it had applied it.
#[tokio::test(start_paused = true)]
async fn a_follower_that_cannot_apply_stops_accepting_entries() {
    const COMMANDS: u64 = 16_000;
    const BATCH: u64 = 500;
    let cluster = Cluster::start(3, no_elections()).await;
    cluster.start_group(G).await;
    let leader = cluster.leader(G).await;
    let full = cluster.other_than(leader.status().node);
    cluster.disk(full, G).set_full(true);
    for first in (0..COMMANDS).step_by(BATCH as usize) {
        let proposals = (first..first + BATCH).map(|n| leader.propose(numbered(n)));
        futures::future::try_join_all(proposals).await.unwrap();
    }
    let accepted = leader.status().matched.get(&full).copied().unwrap_or(0);
    assert!(accepted < COMMANDS * 3 / 4, "the follower accepted {accepted} entries");
    cluster.disk(full, G).set_full(false);
    cluster.wait_all_equal(G, COMMANDS as usize).await;
    cluster.stop().await;
}

/// A start that waited for space would block all other groups of the node.
#[tokio::test(start_paused = true)]
async fn a_group_does_not_start_without_space_to_replay_its_log() {
    const COMMANDS: u64 = 20;
    let mut cluster = Cluster::start(1, short_elections()).await;
    cluster.start_group(G).await;
    let node = NodeId(1);
    let leader = cluster.leader(G).await;
    // An entry's committed position is persisted with the next append.
    for n in 0..COMMANDS {
        leader.propose(numbered(n)).await.unwrap();
    }
    cluster.kill(node).await;
    cluster.restart(node).await;
    let disk = cluster.disk(node, G);
    disk.set_full(true);
    let host = cluster.host(node);
    let rejected = tokio::time::timeout(TIMEOUT, host.start_group(G, disk.machine())).await;
    let rejected = rejected.expect("the start does not wait for space").map(drop);
    assert!(matches!(rejected, Err(ConsensusError::NoSpace(_))), "{rejected:?}");
    disk.set_full(false);
    cluster.start_group_on(node, G).await;
    cluster.wait_all_equal(G, COMMANDS as usize).await;
    cluster.stop().await;
}

/// A full disk fails neither the leader that creates a checkpoint nor the follower that installs it.
#[tokio::test(start_paused = true)]
async fn a_snapshot_survives_a_full_disk_on_either_side() {
    let settings = ConsensusSettings {
        snapshot_lag_entries: 5,
        retention_bytes_max: 0,
        ..no_elections()
    };
    let mut cluster = Cluster::start(3, settings).await;
    cluster.start_group(G).await;
    let leader = cluster.leader(G).await;
    let node = leader.status().node;
    let absent = cluster.other_than(node);
    cluster.kill(absent).await;
    for i in 0..100 {
        leader.propose(numbered(i)).await.unwrap();
    }
    let (sender, receiver) = (cluster.disk(node, G), cluster.disk(absent, G));
    sender.set_full(true);
    receiver.set_full(true);
    eventually("the log to be purged", async || purged_past(&leader, Some(50)).await).await;
    cluster.restart(absent).await;
    let group = cluster.start_group_on(absent, G).await;
    eventually("the checkpoint to fail", async || sender.rejections() > 1).await;
    assert_eq!(leader.status().fault, None);
    sender.set_full(false);
    eventually("the install to fail", async || receiver.rejections() > 1).await;
    assert_eq!(group.status().fault, None);
    receiver.set_full(false);
    cluster.wait_all_equal(G, 100).await;
    cluster.stop().await;
}

/// A group in which one follower has received a checkpoint and keeps retrying the install on a full disk.
async fn with_a_checkpoint_in_transit() -> (Cluster, Group, NodeId) {
    let settings = ConsensusSettings {
        // About 300 entries.
        retention_memory_bytes_max: 5_000,
        snapshot_lag_entries: 5,
        retention_bytes_max: 0,
        ..no_elections()
    };
    let mut cluster = Cluster::start(3, settings).await;
    cluster.start_group(G).await;
    let leader = cluster.leader(G).await;
    let absent = cluster.other_than(leader.status().node);
    cluster.kill(absent).await;
    propose_all(&leader, 0..100).await;
    eventually("the log to be purged", async || purged_past(&leader, Some(50)).await).await;
    let disk = cluster.disk(absent, G);
    disk.set_full(true);
    cluster.restart(absent).await;
    cluster.start_group_on(absent, G).await;
    eventually("an installation", async || disk.rejections() > 0).await;
    (cluster, leader, absent)
}

/// Received concurrently, each snapshot would take as long as all of them.
#[tokio::test(start_paused = true)]
async fn a_restarted_node_receives_two_snapshots_at_a_time() {
    let settings = ConsensusSettings {
        snapshot_lag_entries: 5,
        retention_bytes_max: 0,
        ..no_elections()
    };
    let mut cluster = Cluster::start(3, settings).await;
    // Each group is led by the node that initialises it, which is never node 3 for these IDs.
    let (groups, absent) = ([GroupId(6), GroupId(7), GroupId(9)], NodeId(3));
    let ballast = Bytes::from(vec![0; 1 << 20]);
    for group in groups {
        cluster.start_group(group).await;
        assert_ne!(cluster.leader(group).await.status().node, absent);
    }
    cluster.kill(absent).await;
    for group in groups {
        let leader = cluster.leader(group).await;
        for _ in 0..5 {
            leader.propose(ballast.clone()).await.unwrap();
        }
        propose_all(&leader, 0..20).await;
        eventually("the log to be purged", async || purged_past(&leader, Some(10)).await).await;
    }
    let disks = groups.map(|group| cluster.disk(absent, group));
    disks.iter().for_each(|disk| disk.set_full(true));
    cluster.restart(absent).await;
    for group in groups {
        cluster.start_group_on(absent, group).await;
    }
    // On a full disk an install is retried five times a second.
    let rejected = |times: u64| disks.iter().filter(|disk| disk.rejections() >= times).count();
    eventually("two installations", async || rejected(5) >= 2).await;
    assert_eq!(rejected(1), 2, "the third snapshot was received too");
    disks.iter().for_each(|disk| disk.set_full(false));
    for group in groups {
        cluster.wait_all_equal(group, 25).await;
    }
    cluster.stop().await;
}

async fn propose_all(leader: &Group, numbers: std::ops::Range<u64>) {
    let proposals = numbers.map(|number| leader.propose(numbered(number)));
    let outcomes = futures::future::join_all(proposals).await;
    assert!(outcomes.iter().all(Result::is_ok), "{outcomes:?}");
}

/// Purges as far as possible. Returns true once the purged index exceeds `index`.
async fn purged_past(leader: &Group, index: Option<u64>) -> bool {
    // The caller retries after a timeout.
    let _ = leader.trigger_snapshot().await;
    leader.status().purged_index > index
}

/// If the log were purged past a checkpoint in transit, the follower would need another one, and under load yet
/// another.
#[tokio::test(start_paused = true)]
async fn the_log_is_retained_for_a_follower_that_receives_a_checkpoint() {
    let (cluster, leader, absent) = with_a_checkpoint_in_transit().await;
    // Much more than the tail that is always kept.
    propose_all(&leader, 100..200).await;
    eventually("a purge", async || leader.trigger_snapshot().await.is_ok()).await;
    // This proposal is queued behind the purge.
    leader.propose(numbered(200)).await.unwrap();
    cluster.disk(absent, G).set_full(false);
    cluster.wait_all_equal(G, 201).await;
    assert_eq!(cluster.disk(absent, G).snapshots(), (0, 1));
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn log_retention_for_a_stuck_follower_is_bounded() {
    let (cluster, leader, absent) = with_a_checkpoint_in_transit().await;
    let sent = leader.status().last_index;
    propose_all(&leader, 100..500).await;
    eventually("a purge past the checkpoint", async || purged_past(&leader, sent).await).await;
    cluster.disk(absent, G).set_full(false);
    cluster.wait_all_equal(G, 500).await;
    cluster.stop().await;
}

/// openraft's task blocks while the log's queue is full. It sends no heartbeats and the others elect a leader, but its
/// last metrics still report it as leader.
#[tokio::test(start_paused = true)]
async fn a_leader_whose_log_hangs_redirects_its_callers() {
    let settings = ConsensusSettings {
        read_timeout_ms: 200,
        ..short_elections()
    };
    let cluster = Cluster::start(3, settings).await;
    cluster.start_group(G).await;
    let old = cluster.leader(G).await;
    old.propose(numbered(0)).await.unwrap();
    let node = old.status().node;
    let queue = cluster.host(node).log().admission().clone();
    let queue_kib = u32::try_from(FileLogOptions::default().queue_bytes / 1024).unwrap();
    let full = queue.acquire_many_owned(queue_kib).await.unwrap();
    let proposing = old.clone();
    let stuck = tokio::spawn(async move { proposing.propose(numbered(1)).await });

    let next = cluster.leader_except(G, node).await;
    next.propose(numbered(2)).await.unwrap();
    assert_eq!(old.status().role, Role::Leader, "its metrics are stale");
    let rejected = tokio::time::timeout(TIMEOUT, old.read_index()).await.unwrap();
    assert_eq!(rejected, Err(ReadError::NotLeader { leader: None }));
    eventually("the old leader to redirect callers", async || old.leader().is_none()).await;

    drop(full);
    assert!(stuck.await.unwrap().is_err());
    cluster.wait_all_equal(G, 2).await;
    cluster.stop().await;
}
