//! Tests of membership changes and of replicas that lose their log on purpose.

use crate::support::{Cluster, TIMEOUT, eventually, numbered};
use std::time::Duration;
use tidemark_base::{GroupId, NodeId};
use tidemark_consensus::{ConsensusError, ConsensusSettings, Group, MemberChange, MemberStep, MemberTarget, Role};

const G: GroupId = GroupId(7);
/// Long enough for dozens of elections. Time is paused in these tests.
const MANY_ELECTIONS: Duration = Duration::from_secs(30);

fn target(voters: &[u64]) -> MemberTarget {
    MemberTarget {
        voters: voters.iter().copied().map(NodeId).collect(),
        successors: voters.iter().copied().map(NodeId).collect(),
        ..MemberTarget::default()
    }
}

/// Five nodes that all run the group. Node 1 leads `founders`, and has committed one command.
async fn founded(founders: &[u64]) -> Cluster {
    let cluster = Cluster::start(5, ConsensusSettings::default()).await;
    for node in cluster.nodes() {
        cluster.start_group_on(node, G).await;
    }
    let first = cluster.group(NodeId(1), G);
    first.initialize(target(founders).voters).await.unwrap();
    first.wait_leader_ready(TIMEOUT).await.unwrap();
    first.propose(numbered(0)).await.unwrap();
    cluster
}

/// Waits for the leader's next change toward `voters`. Returns `None` once they are reached.
async fn next_change(cluster: &Cluster, voters: &[u64]) -> Option<(Group, MemberChange)> {
    let mut next = None;
    eventually("the next step", async || {
        let leader = cluster.leader(G).await;
        let Some(members) = leader.members() else { return false };
        let is_current = leader.confirm_members(&members).await.is_ok();
        match members.next_step(&target(voters)) {
            MemberStep::Change(change) if is_current => next = Some((leader, change)),
            MemberStep::Done if is_current => {}
            _ => return false,
        }
        true
    })
    .await;
    next
}

async fn move_to(cluster: &Cluster, voters: &[u64]) {
    for _ in 0..20 {
        let Some((leader, change)) = next_change(cluster, voters).await else {
            return;
        };
        // A failed change is planned again.
        let _ = leader.change_members(&leader.members().unwrap(), &change).await;
    }
    panic!("the move to {voters:?} does not end");
}

async fn wait_commands(cluster: &Cluster, nodes: &[u64], count: u64) {
    let expected: Vec<_> = (0..count).map(numbered).collect();
    let has_all = |node: &u64| cluster.disk(NodeId(*node), G).commands() == expected;
    eventually("the commands", async || nodes.iter().all(has_all)).await;
}

fn has_leader(cluster: &Cluster, nodes: &[u64]) -> bool {
    let leads = |node: &u64| cluster.group(NodeId(*node), G).status().role == Role::Leader;
    nodes.iter().any(leads)
}

#[tokio::test(start_paused = true)]
async fn a_quiescent_group_moves_grows_and_shrinks_without_an_election_timeout() {
    let cluster = founded(&[1]).await;
    let moves: [&[u64]; 4] = [&[2], &[2, 3, 4], &[5, 3, 4], &[1]];
    for (count, voters) in (1..).zip(moves) {
        let leader = cluster.leader(G).await;
        eventually("quiescence", async || leader.is_quiescent()).await;
        let started = tokio::time::Instant::now();
        move_to(&cluster, voters).await;
        let timeout = Duration::from_millis(ConsensusSettings::default().election_timeout_min_ms);
        assert!(started.elapsed() < timeout, "{:?} of paused time", started.elapsed());
        let leader = cluster.leader(G).await;
        assert_eq!(leader.status().node, NodeId(voters[0]));
        assert!(leader.consists_of(&target(voters).successors));
        leader.propose(numbered(count)).await.unwrap();
        wait_commands(&cluster, voters, count + 1).await;
    }
    cluster.stop().await;
}

/// The leader crashes before the `crash_at`th change has left it, when it is half done, or after it.
#[tokio::test(start_paused = true)]
async fn a_move_survives_a_crash_of_the_leader_at_every_step() {
    const VOTERS: [u64; 3] = [4, 5, 3];
    for (crash_at, delay_ms) in (0..6).flat_map(|step| [0, 1, 3, 50].map(|delay| (step, delay))) {
        let mut cluster = founded(&[1, 2, 3]).await;
        for step in 0..=crash_at {
            let (leader, change) = next_change(&cluster, &VOTERS).await.unwrap();
            let members = leader.members().unwrap();
            let changing = leader.change_members(&members, &change);
            if step < crash_at {
                changing.await.unwrap();
                continue;
            }
            let _ = tokio::time::timeout(Duration::from_millis(delay_ms), changing).await;
            cluster.kill(members.leader).await;
            tokio::time::sleep(Duration::from_secs(2)).await;
            cluster.restart(members.leader).await;
            cluster.start_group_on(members.leader, G).await;
        }
        move_to(&cluster, &VOTERS).await;
        cluster.kill(NodeId(1)).await;
        cluster.kill(NodeId(2)).await;
        cluster.propose_anywhere(G, numbered(1)).await;
        wait_commands(&cluster, &VOTERS, 2).await;
        cluster.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_voter_that_lags_in_its_log_or_in_apply_may_not_lead() {
    let cluster = founded(&[1, 2, 3]).await;
    let leader = cluster.leader(G).await;
    let may_lead = || leader.members().unwrap().may_lead(NodeId(3));
    eventually("a caught-up voter", async || may_lead()).await;
    cluster.network.isolate(NodeId(3), cluster.nodes());
    cluster.disk(NodeId(3), G).set_full(true);
    for i in 1..200 {
        leader.propose(numbered(i)).await.unwrap();
    }
    assert!(!may_lead());
    cluster.network.heal();
    let is_only_behind = || {
        let members = leader.members().unwrap();
        members.caught_up.contains(&NodeId(3)) && members.behind.contains(&NodeId(3))
    };
    eventually("its log, but not its apply", async || is_only_behind()).await;
    assert!(!may_lead());
    cluster.disk(NodeId(3), G).set_full(false);
    eventually("its apply", async || may_lead()).await;
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_delayed_change_does_not_undo_a_later_move() {
    let cluster = founded(&[1, 2, 3]).await;
    let leader = cluster.leader(G).await;
    let before = leader.members().unwrap();
    move_to(&cluster, &[1, 2, 4]).await;
    let delayed = MemberChange::SetVoters(target(&[1, 2]).voters);
    let rejected = leader.change_members(&before, &delayed).await;
    assert!(matches!(rejected, Err(ConsensusError::Rejected(_))), "{rejected:?}");
    assert!(leader.confirm_members(&before).await.is_err());
    assert!(leader.consists_of(&[1, 2, 4].map(NodeId)));
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_voter_that_missed_its_removal_does_not_depose_the_leader() {
    let cluster = founded(&[1, 2, 3]).await;
    cluster.network.isolate(NodeId(3), cluster.nodes());
    move_to(&cluster, &[1, 2, 4]).await;
    let before = cluster.leader(G).await.status();
    cluster.network.heal();
    tokio::time::sleep(MANY_ELECTIONS).await;
    assert!(cluster.group(NodeId(3), G).status().voters.contains(&NodeId(3)));
    let after = cluster.leader(G).await.status();
    assert_eq!((after.node, after.term), (before.node, before.term));
    cluster.stop().await;
}

/// INV-55. Node 3 has slept since the voters were 1, 2 and 3. With the vote of node 2, which has moved away and is
/// empty again, it would have a majority of those.
#[tokio::test(start_paused = true)]
async fn a_replica_that_moved_away_and_back_elects_no_stale_voter() {
    let mut cluster = founded(&[1, 2, 3]).await;
    wait_commands(&cluster, &[1, 2, 3], 1).await;
    cluster.network.isolate(NodeId(3), cluster.nodes());
    cluster.propose_anywhere(G, numbered(1)).await;
    move_to(&cluster, &[1, 4, 5]).await;
    cluster.reset(NodeId(2), G).await;
    cluster.kill(NodeId(2)).await;
    cluster.restart(NodeId(2)).await;
    let returned = cluster.start_group_on(NodeId(2), G).await;
    // An original replica must not found the group again either (INV-56).
    assert!(cluster.host(NodeId(2)).has_state(G));

    cluster.network.heal();
    for stale in [2, 3] {
        cluster.network.isolate(NodeId(stale), [1, 4, 5].map(NodeId));
    }
    tokio::time::sleep(MANY_ELECTIONS).await;
    assert!(!has_leader(&cluster, &[2, 3]), "a stale voter was elected");
    assert!(returned.is_abstaining() && !returned.is_voter());

    cluster.network.heal();
    move_to(&cluster, &[2, 4, 5]).await;
    cluster.propose_anywhere(G, numbered(2)).await;
    wait_commands(&cluster, &[2, 4, 5], 3).await;
    assert!(returned.is_voter());
    cluster.stop().await;
}

/// INV-55. The returning replica receives only the start of the log, as from delayed messages, in which it is the only
/// voter.
#[tokio::test(start_paused = true)]
async fn a_replica_that_replays_its_old_membership_does_not_campaign() {
    let cluster = founded(&[1]).await;
    let log = cluster.host(NodeId(1)).log().clone();
    let start = log.read(G, 0, 2, usize::MAX).unwrap();
    move_to(&cluster, &[2]).await;
    cluster.reset(NodeId(1), G).await;
    log.append(G, start, Box::new(drop)).unwrap();
    let returned = cluster.start_group_on(NodeId(1), G).await;
    eventually("the old membership", async || returned.status().voters == [NodeId(1)]).await;
    returned.campaign().await.unwrap();
    tokio::time::sleep(MANY_ELECTIONS).await;
    assert!(!has_leader(&cluster, &[1]), "the group has two leaders");
    move_to(&cluster, &[1]).await;
    cluster.propose_anywhere(G, numbered(1)).await;
    wait_commands(&cluster, &[1], 2).await;
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_reset_voter_wakes_its_leader_and_can_elect_a_complete_log() {
    let mut cluster = founded(&[1, 2, 3]).await;
    let leader = cluster.leader(G).await;
    eventually("quiescence", async || leader.is_quiescent()).await;
    cluster.reset(NodeId(3), G).await;
    let reseeded = cluster.start_group_on(NodeId(3), G).await;
    wait_commands(&cluster, &[3], 1).await;
    eventually("its vote", async || reseeded.is_voter()).await;

    cluster.reset(NodeId(3), G).await;
    cluster.kill(NodeId(1)).await;
    cluster.start_group_on(NodeId(3), G).await;
    cluster.propose_anywhere(G, numbered(1)).await;
    wait_commands(&cluster, &[2, 3], 2).await;
    cluster.stop().await;
}

/// INV-56.
#[tokio::test(start_paused = true)]
async fn two_empty_replacements_wait_for_the_leader() {
    let cluster = founded(&[1, 2, 3]).await;
    for empty in [4, 5] {
        cluster.network.isolate(NodeId(empty), [1, 2, 3].map(NodeId));
        cluster.group(NodeId(empty), G).campaign().await.unwrap();
    }
    tokio::time::sleep(MANY_ELECTIONS).await;
    assert!(!has_leader(&cluster, &[4, 5]));
    cluster.network.heal();
    move_to(&cluster, &[4, 5, 1]).await;
    wait_commands(&cluster, &[4, 5], 1).await;
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_replica_that_is_not_electable_votes_but_does_not_campaign() {
    let mut cluster = founded(&[1, 2, 3]).await;
    wait_commands(&cluster, &[2, 3], 1).await;
    for node in [2, 3] {
        cluster.group(NodeId(node), G).set_electable(false);
    }
    cluster.kill(NodeId(1)).await;
    tokio::time::sleep(MANY_ELECTIONS).await;
    assert!(!has_leader(&cluster, &[2, 3]));
    cluster.group(NodeId(2), G).set_electable(true);
    assert_eq!(cluster.leader(G).await.status().node, NodeId(2));
    cluster.stop().await;
}

/// INV-61. The survivor is the leader, a follower, a voter that was reset, or a node that never had the group.
#[tokio::test(start_paused = true)]
async fn a_forced_survivor_leads_alone_keeps_its_log_and_grows_again() {
    for (survivor, kept) in [(1, 1), (2, 1), (3, 0), (4, 0)] {
        let mut cluster = founded(&[1, 2, 3]).await;
        wait_commands(&cluster, &[1, 2, 3], 1).await;
        for lost in (1..=3).filter(|node| *node != survivor) {
            cluster.kill(NodeId(lost)).await;
        }
        let node = NodeId(survivor);
        if survivor == 3 {
            cluster.reset(node, G).await;
            cluster.start_group_on(node, G).await;
        }
        let group = cluster.group(node, G);
        group.force_leader(100, Some(numbered(kept))).await.unwrap();
        assert!(group.force_leader(100, None).await.is_err(), "a repeated order");
        cluster.kill(node).await;
        cluster.restart(node).await;
        cluster.start_group_on(node, G).await;
        move_to(&cluster, &[survivor, 5]).await;
        cluster.propose_anywhere(G, numbered(kept + 1)).await;
        wait_commands(&cluster, &[survivor, 5], kept + 2).await;
        cluster.stop().await;
    }
}
