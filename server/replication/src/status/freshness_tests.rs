//! When a region counts as stale, and when it knows of a backlog.

use super::*;
use serde_json::{from_value, json};
use tidemark_base::RegionId;
use tidemark_catalog::{Failback, Ownership, SyncPhase};

const EAST: &str = "east";
const TOKEN: u64 = 7;

/// A node of west, whose table has an old link with east.
struct Node {
    view: CatalogView,
    table: TableRecord,
    freshness: Freshness,
    now: Time,
}

impl Node {
    fn start() -> Node {
        let table = json!({
            "id": 1, "name": "t", "revision": 1, "families": [], "next_generations": {}, "max_future_micros": 1
        });
        let link = json!({
            "region": 1, "state": "enabled", "since_ms": 1, "linked_at_ms": 1, "link": 1, "token": TOKEN
        });
        let mut table: TableRecord = from_value(table).unwrap();
        table.links.insert(EAST.into(), from_value(link).unwrap());
        let now = Time {
            monotonic: Duration::from_secs(1_000),
            wall_ms: 1_700_000_000_000,
        };
        Node {
            view: CatalogView::empty("west", RegionId(2)),
            table,
            freshness: Freshness::new(now.monotonic),
            now,
        }
    }

    /// A node that has been in contact with east, and has all its writes.
    fn current() -> Node {
        let mut node = Node::start();
        node.run(20, true);
        node.sample(100, 0);
        assert_eq!(node.shortfall(), None);
        node
    }

    fn run(&mut self, seconds: u64, responds: bool) {
        let responding = Vec::from_iter(responds.then(|| EAST.to_owned()));
        for _ in 0..seconds {
            self.now.monotonic += Duration::from_secs(1);
            self.now.wall_ms += 1_000;
            self.freshness.tick(responding.iter(), self.now.monotonic);
        }
    }

    fn sample(&mut self, rpo_ms: u64, rows_applied: u64) {
        let status = LinkStatus {
            rpo_ms,
            rpo_exact: true,
            rows_applied,
            ..LinkStatus::default()
        };
        let links = self.freshness.links.entry(self.table.id).or_default();
        let link = links.entry(EAST.into()).or_default();
        link.update(
            &self.table,
            &status,
            self.freshness.contacts.get(EAST),
            self.now.monotonic,
        );
    }

    fn answer(&mut self, lag_ms: Option<u64>) {
        self.freshness
            .record_answer(self.table.id, EAST, lag_ms, self.now.monotonic);
    }

    fn shortfall(&mut self) -> Option<Shortfall> {
        let shortfall = self.freshness.shortfall(&self.view, &self.table, self.now);
        assert_eq!(
            shortfall.is_some(),
            self.freshness.is_stale(&self.view, &self.table, self.now)
        );
        shortfall
    }

    fn take_over(&mut self, mode: ReplicationMode) {
        self.table.ownership = Some(Ownership {
            mode,
            owner: self.view.region,
            owner_name: self.view.region_name.clone(),
            failback: Failback {
                to: EAST.into(),
                ..Failback::default()
            },
            ..Ownership::default()
        });
    }
}

fn backlog() -> Option<Shortfall> {
    Some(Shortfall::Backlog(EAST.into()))
}

/// INV-174.
#[test]
fn a_node_that_has_just_started_asks_before_it_decides() {
    for (lag_ms, expected) in [
        (Some(60_000), backlog()),
        (Some(300), Some(Shortfall::Suspected)),
        (Some(0), Some(Shortfall::Suspected)),
        (None, Some(Shortfall::Suspected)),
    ] {
        let mut node = Node::start();
        assert_eq!(node.shortfall(), Some(Shortfall::Undecided));
        node.answer(lag_ms);
        assert_eq!(node.shortfall(), expected, "{lag_ms:?}");
    }
}

/// INV-174.
#[test]
fn a_silent_peer_is_neither_awaited_nor_taken_to_have_a_backlog() {
    let mut node = Node::current();
    node.run(40, false);
    assert_eq!(node.shortfall(), Some(Shortfall::Suspected));

    node.run(1, true);
    assert_eq!(node.shortfall(), Some(Shortfall::Undecided), "before the next sample");
    node.sample(41_000, 0);
    assert_eq!(node.shortfall(), Some(Shortfall::Undecided));
    node.answer(Some(41_000));
    node.run(1, true);
    node.answer(None);
    assert_eq!(node.shortfall(), backlog(), "one lost answer changes nothing");
    node.run(5, false);
    assert_eq!(node.shortfall(), Some(Shortfall::Suspected));
}

#[test]
fn old_writes_that_arrive_show_a_backlog_without_an_answer() {
    let mut node = Node::current();
    node.run(60, true);
    node.answer(None);
    node.sample(50_000, 0);
    assert_eq!(node.shortfall(), Some(Shortfall::Suspected));
    node.sample(50_000, 1_000);
    assert_eq!(node.shortfall(), backlog());
    node.sample(100, 2_000);
    assert_eq!(node.shortfall(), None);
}

/// INV-174.
#[test]
fn the_last_writes_of_a_dead_peer_are_no_backlog() {
    let mut node = Node::current();
    node.run(5, false);
    node.sample(4_000, 1_000);
    assert_eq!(node.freshness.link(&node.table, EAST).unwrap().backlog_seen_at, None);
}

/// INV-173.
#[test]
fn the_lag_of_a_link_that_is_being_copied_is_no_backlog() {
    let mut node = Node::start();
    let round = json!({
        "id": TOKEN, "completed": 0, "coordinator": 2, "phase": SyncPhase::Copying, "started_ms": 1,
        "plan": {"members": []}
    });
    node.table.sync = Some(from_value(round).unwrap());
    node.answer(Some(60_000));
    assert_eq!(node.shortfall(), Some(Shortfall::Suspected));
}

#[test]
fn peers_are_asked_only_while_reads_need_the_answer() {
    let mut node = Node::start();
    node.view.tables.insert(node.table.id, node.table.clone());
    assert!(node.freshness.to_ask(&node.view, EAST, node.now).is_empty());
    node.shortfall();
    assert_eq!(node.freshness.to_ask(&node.view, EAST, node.now), [&node.table]);
    node.run(ASK_AFTER_READ.as_secs(), false);
    assert!(node.freshness.to_ask(&node.view, EAST, node.now).is_empty());
}

/// INV-175.
#[test]
fn a_survivor_is_stale_while_its_peer_may_take_writes() {
    for (mode, expected) in [
        (ReplicationMode::ActiveActive, Some(Shortfall::Suspected)),
        (ReplicationMode::ActivePassive, None),
    ] {
        let (running, restarted, mut expired) = (Node::current(), Node::start(), Node::current());
        expired.table.links.get_mut(EAST).unwrap().expired = true;
        for mut node in [running, restarted, expired] {
            node.take_over(mode);
            node.run(40, false);
            assert_eq!(node.shortfall(), expected, "{mode}");
            let report = node.freshness.report(&node.view, &node.table, node.now);
            assert!(!report.recovering, "clients must prefer it to the region that returns");
            assert_eq!(report.behind.is_empty(), expected.is_none());
        }
    }
}
