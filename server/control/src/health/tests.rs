//! Tests of the health checks, on a model of a region in which every node reports what a real one would.

#[path = "gauges_tests.rs"]
mod gauges;
#[path = "pressure_tests.rs"]
mod pressure;
#[path = "progress_tests.rs"]
mod progress;

use super::alerts::{Alert, Alerts};
use super::*;
use crate::region::{LeadingGroup, NodeObservation, Pong};
use std::sync::Arc;
use tidemark_base::{GroupId, RegionId};
use tidemark_catalog::testing::CatalogModel;
use tidemark_catalog::{Command, LinkPhase, LinkRecord, NodeLiveness, NodeState, Operation, RequestId, TabletRecord};

const FIRST: TabletId = TabletId(2);
const SECOND: Duration = Duration::from_secs(1);

type Change<T> = fn(&mut T);

/// Node 1 observes, and leads every group. Like a quiescent leader, it does not notice a lost follower.
struct Region {
    view: CatalogView,
    pongs: BTreeMap<NodeId, Pong>,
    observed_ago: Duration,
    links: Vec<LinkHealth>,
    ages: BTreeMap<TabletId, Duration>,
}

fn ids<const N: usize>(ids: [u64; N]) -> Vec<NodeId> {
    ids.map(NodeId).to_vec()
}

impl Region {
    /// One node per letter, which names its zone. The first three nodes hold all replicas.
    fn of(zones: &str, tablets: u16) -> Region {
        let mut catalog = CatalogModel::default();
        for (id, zone) in (1..).zip(zones.chars()) {
            let register = Command::RegisterNode {
                id: NodeId(id),
                address: format!("h{id}:1"),
                zone: zone.to_string(),
                version: String::new(),
                now_ms: 0,
                incarnation: String::new(),
                supported: Default::default(),
            };
            catalog.execute(register).unwrap();
        }
        let create = Command::CreateTable {
            request_id: RequestId([0; 16]),
            name: "t".into(),
            families: Vec::new(),
            split_at: (1..tablets).map(|key| key.to_be_bytes().to_vec().into()).collect(),
            max_future_micros: None,
            precision: None,
            if_not_exists: false,
            is_restore: false,
            settings: Default::default(),
        };
        catalog.execute(create).unwrap();
        let mut view = catalog.view().clone();
        let voters: Vec<NodeId> = view.nodes.keys().copied().take(3).collect();
        view.tablets.values_mut().for_each(|t| t.replicas = voters.clone());
        let led = |group| LeadingGroup {
            group,
            voters: voters.clone(),
            caught_up: voters.clone(),
            ..LeadingGroup::default()
        };
        let mut pong = Pong::default();
        (pong.health.catalog_revision, pong.health.catalog_voters) = (view.revision, voters.clone());
        let mut pongs: BTreeMap<NodeId, Pong> = view.nodes.keys().map(|node| (*node, pong.clone())).collect();
        pong.leading = view.tablets.keys().map(|id| led(id.group())).collect();
        pong.health.catalog_leading = Some(led(GroupId::CATALOG));
        pongs.insert(NodeId(1), pong);
        Region {
            view,
            pongs,
            observed_ago: Duration::ZERO,
            links: Vec::new(),
            ages: BTreeMap::new(),
        }
    }

    fn pong(&mut self, node: u64) -> &mut Pong {
        self.pongs.get_mut(&NodeId(node)).unwrap()
    }

    fn first(&mut self) -> &mut TabletRecord {
        self.view.tablets.get_mut(&FIRST).unwrap()
    }

    fn kill(&mut self, node: u64) {
        self.pongs.remove(&NodeId(node));
    }

    fn link(&mut self, condition: Option<LinkCondition>) {
        let link = LinkRecord {
            peer: RegionId(2),
            phase: LinkPhase::Enabled,
            paused: false,
            since_ms: 0,
            linked_at_ms: 0,
            link: 1,
            peer_table: None,
            rolled_back: None,
            token: 1,
            signing_key: None,
            expired: false,
            expired_by_peer: false,
            backlog_budget: None,
            copy_rate: None,
        };
        let table = self.view.tables.values_mut().next().unwrap();
        table.links.insert("west".into(), link);
        let health = |condition| LinkHealth {
            table: "t".into(),
            peer: "west".into(),
            condition,
            rpo_ms: 1_500,
            rpo_exceeded: false,
            cause: "the cause".into(),
            action: String::new(),
        };
        self.links = condition.into_iter().map(health).collect();
    }

    fn observed(&self) -> Observations {
        let observe = |node: &NodeId| NodeObservation {
            pong: self.pongs.get(node).cloned().map(Arc::new),
            unchanged_for: 7 * SECOND,
        };
        let nodes = self.view.nodes.keys().map(|node| (*node, observe(node))).collect();
        Observations {
            nodes,
            ..Observations::default()
        }
    }

    fn with_inputs<T>(&self, read: impl FnOnce(&Inputs<'_>) -> T) -> T {
        read(&Inputs {
            node: NodeId(1),
            view: &self.view,
            observed: &self.observed(),
            observed_ago: self.observed_ago,
            links: &self.links,
            operation_ages: &self.ages,
        })
    }

    fn assess(&self) -> Health {
        let health = self.with_inputs(assess);
        for problem in &health.problems {
            let has_command = ["tidemark ", "tidemarkd ", "chronyc "].map(|command| problem.action.contains(command));
            assert!(has_command.contains(&true), "{problem:?}");
        }
        health
    }

    fn kinds(&self) -> Vec<Kind> {
        self.assess().problems.iter().map(|problem| problem.kind).collect()
    }

    /// The message and the next step of the first problem of this kind.
    fn text(&self, kind: Kind) -> String {
        let problems = self.assess().problems;
        let problem = problems.iter().find(|problem| problem.kind == kind);
        let problem = problem.unwrap_or_else(|| panic!("no {kind:?} in {problems:?}"));
        format!("{} => {}", problem.message, problem.action)
    }

    #[track_caller]
    fn assert_says(&self, kind: Kind, fragments: &[&str]) {
        let text = self.text(kind);
        assert!(fragments.iter().all(|fragment| text.contains(fragment)), "{text}");
    }

    fn serving(&self) -> Result<(), String> {
        check_serving(&self.view, &ids([1, 2, 3]), &self.observed(), self.observed_ago)
    }
}

#[test]
fn healthy_regions_have_no_findings() {
    for (zones, replication_factor) in [("a", 1), ("aaa", 3), ("abc", 3), ("abcab", 3)] {
        let expected = Health {
            replication_factor,
            ..Health::default()
        };
        assert_eq!(Region::of(zones, 4).assess(), expected, "{zones}");
    }
}

#[test]
fn a_recovered_region_is_not_healthy_until_it_has_three_nodes_again() {
    let mut region = Region::of("a", 4);
    region.view.needs_redundancy = true;
    assert_eq!(
        region.kinds(),
        [Kind::CatalogUnderReplicated, Kind::TabletUnderReplicated]
    );
    region.assert_says(Kind::TabletUnderReplicated, &["add nodes"]);
}

#[test]
fn a_lost_node_gives_three_lines_for_many_tablets() {
    let mut region = Region::of("abc", 200);
    region.kill(3);
    let expected = [
        Kind::NodeDown,
        Kind::CatalogUnderReplicated,
        Kind::TabletUnderReplicated,
    ];
    assert_eq!(region.kinds(), expected);
    let counts = "200 tablets (tablet-2, tablet-3, tablet-4, ...): 2 of 3 replicas are healthy: n3 does not respond";
    region.assert_says(Kind::TabletUnderReplicated, &[counts]);
    region.assert_says(Kind::NodeDown, &["a new node in zone c", "--zone c --join h1:1"]);
    let health = region.assess();
    assert_eq!((health.under_replicated_tablets, health.leaderless_tablets), (200, 0));
    assert_eq!(region.serving(), Ok(()));
}

#[test]
fn a_dead_node_is_replaced_only_from_a_zone_that_keeps_the_spread() {
    for (zones, outlook) in [("abcc", "taking over its replicas"), ("abca", "a new node in zone c")] {
        let mut region = Region::of(zones, 2);
        region.kill(3);
        region.view.nodes.get_mut(&NodeId(3)).unwrap().liveness = NodeLiveness::Dead;
        region.assert_says(Kind::NodeDead, &[outlook, "tidemark node decommission 3 --yes"]);
    }
}

#[test]
fn a_quiescent_leader_without_followers_has_lost_its_quorum() {
    let mut region = Region::of("abc", 2);
    region.kill(2);
    region.kill(3);
    let expected = [
        Kind::CatalogQuorumLost,
        Kind::TabletQuorumLost,
        Kind::NodeDown,
        Kind::NodeDown,
    ];
    assert_eq!(region.kinds(), expected);
    let fragments = ["1 of 3 replicas", "--consistency local", "cluster recover --lost 2,3"];
    region.assert_says(Kind::TabletQuorumLost, &fragments);
    region.assert_says(Kind::NodeDown, &["cannot be replaced"]);
    assert_eq!(region.assess().leaderless_tablets, 2);
    assert!(region.serving().unwrap_err().contains("without n2, n3"));
}

#[test]
fn a_group_is_leaderless_unless_its_leader_is_ready_and_acknowledged() {
    let changes: [fn(&mut Pong); 3] = [
        |pong| pong.leading.clear(),
        |pong| pong.leading[0].caught_up.clear(),
        |pong| pong.health.leaderless.extend([FIRST.group()]),
    ];
    for change in changes {
        let mut region = Region::of("abc", 1);
        change(region.pong(1));
        assert_eq!(
            (region.kinds(), region.serving()),
            (vec![Kind::TabletLeaderless], Ok(()))
        );
    }
    let mut region = Region::of("abc", 1);
    region.pong(1).health.catalog_leading = None;
    assert_eq!(region.kinds(), [Kind::CatalogLeaderless]);
}

#[test]
fn a_follower_counts_only_if_both_sides_agree() {
    let changes: [(Change<Region>, &str); 4] = [
        (|r| r.pong(1).leading[0].caught_up = ids([1, 2]), "n3 is catching up"),
        (
            |r| r.pong(3).health.leaderless.extend([FIRST.group()]),
            "n3 is catching up",
        ),
        (|r| r.pong(3).catching_up.push(FIRST), "n3 is being reseeded"),
        (|r| r.pong(3).health.stopping = true, "n3 is stopping"),
    ];
    for (change, cause) in changes {
        let mut region = Region::of("abc", 1);
        change(&mut region);
        region.assert_says(Kind::TabletUnderReplicated, &["2 of 3", cause]);
    }
}

#[test]
fn a_bad_certificate_is_not_taken_for_lost_nodes() {
    let mut region = Region::of("abc", 1);
    region.pong(1).health.certificate_warning = "it expires soon".into();
    assert_eq!(region.kinds(), [Kind::CertificateAtRisk]);
    for node in [2, 3] {
        region.kill(node);
        region.pong(1).health.tls_errors.insert(NodeId(node), "expired".into());
    }
    let problems = region.assess().problems;
    assert_eq!(
        problems[0].message,
        "n2 is running, but n1 cannot connect to it: expired"
    );
    let misleads = |problem: &Finding| problem.kind == Kind::NodeDown || problem.action.contains("recover");
    assert!(!problems.iter().any(misleads), "{problems:?}");
}

#[test]
fn a_short_budget_is_reported_once_with_the_node_that_has_the_least() {
    let mut region = Region::of("abc", 1);
    for (node, hours) in [(1, 24), (2, 5), (3, 9)] {
        region.pong(node).health.budgets.outages = vec![crate::budgets::OutageBudget {
            absentee: crate::budgets::Absentee::Reader,
            table: "t".to_owned(),
            time: Duration::from_secs(hours * 3_600),
            wanted: Some(Duration::from_secs(24 * 3_600)),
            is_short: hours < 24,
        }];
    }
    assert_eq!(region.kinds(), [Kind::BudgetShort]);
    region.assert_says(Kind::BudgetShort, &["n2 can keep", "5.0 hours instead of 24.0 hours"]);
}

#[test]
fn a_partition_between_running_nodes_is_reported() {
    let mut region = Region::of("abc", 1);
    region.pong(1).health.unreachable = ids([3]);
    region.assert_says(Kind::NodePartitioned, &["n1 cannot reach n3"]);
    region.assert_says(Kind::TabletUnderReplicated, &["the leader cannot reach n3"]);
    region.pong(1).health.unreachable = ids([2, 3]);
    assert!(region.kinds().contains(&Kind::TabletLeaderless));
}

#[test]
fn a_single_replica_in_a_region_of_three_is_under_replicated() {
    let mut region = Region::of("abc", 1);
    region.first().replicas = ids([1]);
    region.pong(1).leading[0].voters = ids([1]);
    region.assert_says(Kind::TabletUnderReplicated, &["1 of 3 replicas"]);
}

#[test]
fn stale_or_missing_inputs_are_never_healthy() {
    let changes: [fn(&mut Region); 3] = [
        |region| region.observed_ago = 11 * SECOND,
        |region| region.pong(2).health.catalog_revision += 1,
        |region| region.view = CatalogView::default(),
    ];
    for change in changes {
        let mut region = Region::of("abc", 1);
        change(&mut region);
        assert_eq!(region.kinds()[0], Kind::ViewStale);
    }
    let mut region = Region::of("abc", 1);
    region.pongs.clear();
    assert_eq!(region.kinds()[..2], [Kind::CatalogQuorumLost, Kind::TabletQuorumLost]);
}

#[test]
fn a_damaged_replica_says_whether_it_can_heal() {
    let mut region = Region::of("abc", 1);
    region.pong(3).damaged.push(FIRST);
    assert_eq!(region.kinds(), [Kind::ReplicaDamaged, Kind::TabletUnderReplicated]);
    region.assert_says(Kind::ReplicaDamaged, &["reseeded from the leader automatically"]);
    let second = region.pongs.remove(&NodeId(2)).unwrap();
    region.assert_says(Kind::ReplicaDamaged, &["only when the other replicas are healthy"]);
    region.pongs.insert(NodeId(2), second);
    region.pong(1).damaged.push(FIRST);
    region.pong(2).damaged.push(FIRST);
    region.assert_says(Kind::ReplicaDamaged, &["cannot heal"]);
    // A replica was discarded before the damage of its source was found.
    region.pong(2).damaged.clear();
    region.pong(2).catching_up.push(FIRST);
    region.assert_says(Kind::ReplicaDamaged, &["cannot heal"]);
}

#[test]
fn failed_replicas_and_logs_do_not_vote() {
    let mut region = Region::of("abc", 1);
    region.pong(2).health.failed.insert(FIRST.group(), "no engine".into());
    assert_eq!(region.kinds(), [Kind::ReplicaFailed, Kind::TabletUnderReplicated]);
    region.assert_says(Kind::ReplicaFailed, &["on n2 has failed: no engine"]);
    region.pong(3).health.disk_error = "I/O error".into();
    region.assert_says(Kind::NodeFailed, &["n3: I/O error"]);
    region.assert_says(Kind::TabletQuorumLost, &["tidemark cluster recover --dry-run"]);
    region.pong(2).health.disk_error = "I/O error".into();
    assert!(region.serving().is_err());
}

#[test]
fn disks_and_clocks_are_checked() {
    let changes: [(Change<Pong>, &[Kind]); 4] = [
        (|pong| pong.disk_low = true, &[Kind::DiskLow]),
        (
            |pong| pong.health.clock_error = "it jumped".into(),
            &[Kind::ClockUntrusted],
        ),
        (|pong| pong.health.clock_offset_ms = -200, &[Kind::ClockOffset]),
        (|pong| pong.health.clock_offset_ms = 50, &[]),
    ];
    for (change, expected) in changes {
        let mut region = Region::of("abc", 1);
        change(region.pong(2));
        assert_eq!(region.kinds(), expected);
    }
}

#[test]
fn replicas_that_share_a_zone_are_a_problem_only_if_another_exists() {
    assert_eq!(Region::of("aabb", 1).kinds(), []);
    assert_eq!(Region::of("aabc", 1).kinds(), [Kind::ZoneShared; 2]);
}

#[test]
fn a_drain_is_stuck_without_a_place() {
    let mut region = Region::of("abcc", 2);
    region.view.nodes.get_mut(&NodeId(3)).unwrap().state = NodeState::Draining;
    let health = region.assess();
    assert_eq!((health.problems, health.operations[0].kind), (vec![], Kind::Drain));
    region.pong(4).disk_low = true;
    region.assert_says(Kind::DrainStuck, &["2 tablets", "--zone c"]);
}

#[test]
fn moves_and_splits_are_information_until_they_are_stuck() {
    let (target, abandoned) = (ids([1, 2, 4]), Vec::new());
    let (at, left, right) = (vec![1].into(), TabletId(8), TabletId(9));
    let (split, moving) = (
        Operation::Split { at, left, right },
        Operation::Move { target, abandoned },
    );
    for (operation, kind) in [(moving, Kind::Move), (split, Kind::Split)] {
        let mut region = Region::of("abcc", 1);
        region.first().operation = Some(operation);
        region.pong(4).health.leaderless.insert(FIRST.group());
        region.ages.insert(FIRST, 60 * SECOND);
        let health = region.assess();
        assert_eq!((health.problems, health.operations[0].kind), (vec![], kind));
        region.ages.insert(FIRST, 3_600 * SECOND);
        assert_eq!(region.kinds(), [Kind::OperationStuck]);
        region.pong(1).leading[0].disk_bytes = 10 << 30;
        assert_eq!(region.kinds().is_empty(), kind == Kind::Move);
    }
}

#[test]
fn a_move_is_healthy_in_each_of_its_configurations() {
    for voters in [ids([1, 2, 3]), ids([1, 2, 3, 4]), ids([1, 2, 4])] {
        let mut region = Region::of("abcc", 1);
        let (target, abandoned) = (ids([1, 2, 4]), Vec::new());
        region.first().operation = Some(Operation::Move { target, abandoned });
        let led = &mut region.pong(1).leading[0];
        (led.voters, led.caught_up) = (voters.clone(), voters);
        assert_eq!(region.kinds(), []);
    }
}

#[test]
fn every_link_of_the_catalog_must_be_known_and_healthy() {
    let cases: [(Option<LinkCondition>, &[Kind]); 9] = [
        (None, &[Kind::LinkUnknown]),
        (Some(LinkCondition::Unknown), &[Kind::LinkUnknown]),
        (Some(LinkCondition::Healthy), &[]),
        (Some(LinkCondition::Syncing), &[]),
        (Some(LinkCondition::Degraded), &[Kind::LinkDegraded]),
        (Some(LinkCondition::Lagging), &[Kind::LinkLagging]),
        (Some(LinkCondition::Paused), &[Kind::LinkPaused]),
        (Some(LinkCondition::Blocked), &[Kind::LinkBlocked]),
        (Some(LinkCondition::Broken), &[Kind::LinkBroken]),
    ];
    for (condition, expected) in cases {
        let mut region = Region::of("abc", 1);
        region.link(condition);
        assert_eq!(region.kinds(), expected, "{condition:?}");
    }
}

#[test]
fn a_link_beyond_max_rpo_is_a_problem_of_its_own() {
    let mut region = Region::of("abc", 1);
    region.link(Some(LinkCondition::Paused));
    region.links[0].rpo_exceeded = true;
    assert_eq!(region.kinds(), [Kind::LinkRpoExceeded, Kind::LinkPaused]);
}

#[test]
fn one_tablet_without_a_quorum_leaves_the_node_ready() {
    let mut region = Region::of("abcab", 1);
    region.first().replicas = ids([1, 4, 5]);
    region.pong(1).leading.clear();
    region.kill(4);
    region.kill(5);
    assert!(region.kinds().contains(&Kind::TabletQuorumLost));
    assert_eq!(region.serving(), Ok(()));
    region.observed_ago = 11 * SECOND;
    assert!(region.serving().is_err());
}

/// Feeds one round of problems per second, and returns the lines as `second +KIND` or `second -KIND`.
fn alerts(rounds: &[(&[Kind], u32)]) -> Vec<String> {
    let (mut alerts, mut lines) = (Alerts::default(), Vec::new());
    let seconds = rounds
        .iter()
        .flat_map(|(kinds, times)| (0..*times).map(move |_| *kinds));
    for (second, kinds) in (0..).zip(seconds) {
        let problem = |kind: &Kind| Finding::new(*kind, "n3", String::new());
        let problems: Vec<Finding> = kinds.iter().map(problem).collect();
        let line = |alert| match alert {
            Alert::Raised(problem) => format!("{second} +{}", problem.kind.name()),
            Alert::Cleared(kind, _) => format!("{second} -{}", kind.name()),
        };
        lines.extend(
            alerts
                .update(&problems, second * SECOND, 10 * SECOND)
                .into_iter()
                .map(line),
        );
    }
    lines
}

#[test]
fn only_lasting_problems_are_logged_and_only_once() {
    let (down, dead, blocked): (&[Kind], &[Kind], &[Kind]) =
        (&[Kind::NodeDown], &[Kind::NodeDead], &[Kind::LinkBlocked]);
    assert!(alerts(&[(down, 4), (&[], 1), (down, 4), (&[], 20), (blocked, 12)]).is_empty());
    let flapping = alerts(&[(down, 10), (&[], 2), (down, 10), (&[], 20)]);
    assert_eq!(flapping, ["5 +NODE_DOWN", "26 -NODE_DOWN"]);
    assert_eq!(alerts(&[(down, 10), (dead, 100)]), ["5 +NODE_DOWN", "15 +NODE_DEAD"]);
}

#[test]
fn a_restarted_node_has_caught_up_once_its_logs_have_what_the_leaders_applied() {
    let mut catch_up = CatchUp::default();
    let mut check = |region: &Region, last_index: u64| {
        let seen = |node: &NodeId| NodeObservation {
            pong: region.pongs.get(node).cloned().map(Arc::new),
            unchanged_for: 60 * SECOND,
        };
        let observed = Observations {
            nodes: region.view.nodes.keys().map(|node| (*node, seen(node))).collect(),
            ..Observations::default()
        };
        catch_up.check(NodeId(3), &region.view, &observed, |_| last_index)
    };
    let mut region = Region::of("abc", 2);
    assert!(
        CatchUp::default()
            .check(NodeId(3), &region.view, &Observations::default(), |_| 0)
            .is_err()
    );
    region.pong(1).leading[0].applied = 100;
    assert!(check(&region, 99).unwrap_err().contains("n3 is catching up"));
    let fail = |region: &mut Region, node| region.pong(node).health.failed.insert(FIRST.group(), "no start".into());
    for node in [3, 2] {
        fail(&mut region, node);
        assert!(check(&region, 100).unwrap_err().contains("on n3 has failed"));
    }
    fail(&mut region, 1);
    assert_eq!(
        check(&region, 100),
        Ok(()),
        "a lost tablet must not keep the others from being served"
    );
    region.pong(1).health.failed.clear();
    region.pong(2).health.failed.clear();
    assert!(check(&region, 100).is_err(), "that was no catching up");
    region.pong(3).health.failed.clear();
    assert_eq!(check(&region, 100), Ok(()));
    assert_eq!(check(&region, 0), Ok(()), "a later lag does not count");
}
