//! Looking at the neighbours, about once a second: who leads what (for routing), whose clock says what (R8), and whether a
//! leadership should go back to the replica that the catalog prefers.

use crate::health::clock_offset::{self, Comparison, OwnClock};
use crate::tablets::registry::TabletRegistry;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::{GroupId, NodeId};
use tidemark_catalog::{Catalog, Leaders};
use tidemark_runtime::{CancellationToken, ClockAnchor, ClockVerdict, SharedClock};
use tidemark_services::{NodeClients, Pong, TabletDirectory};
use tracing::{info, warn};

/// Between two rounds of pings.
const ROUND: Duration = Duration::from_millis(500);
/// A neighbour must have answered for that long before leaderships are handed to it.
const STEADY_MS: u64 = 5_000;

/// The watcher of neighbours.
pub struct Liveness {
    /// This node.
    pub node: NodeId,
    /// Placement.
    pub catalog: Catalog,
    /// This node's tablets.
    pub keeper: Arc<TabletRegistry>,
    /// The way to the neighbours.
    pub peers: Arc<NodeClients>,
    /// Where leaders are noted.
    pub leaders: Leaders,
    /// Time.
    pub clock: SharedClock,
    /// Where this node's tablets learn whether it is believed.
    pub clock_verdict: Arc<ClockVerdict>,
    /// Since when (monotonic milliseconds) each neighbour has answered without a gap, and without trouble.
    pub steady_since: Mutex<BTreeMap<NodeId, u64>>,
    /// When this node's clock was last found right; `None` = never yet.
    pub found_right: Mutex<Option<ClockAnchor>>,
}

impl Liveness {
    /// Pings until told to stop.
    pub async fn run(self: Arc<Self>, shutdown: CancellationToken) {
        loop {
            self.round().await;
            tokio::select! {
                () = shutdown.cancelled() => return,
                () = tokio::time::sleep(ROUND) => {}
            }
        }
    }

    async fn round(&self) {
        self.note_own_leaderships();
        let nodes: Vec<NodeId> = self
            .catalog
            .view()
            .nodes
            .keys()
            .copied()
            .filter(|n| *n != self.node)
            .collect();
        let asked = nodes
            .iter()
            .map(|node| clock_offset::ask(&self.clock, *node, self.peers.ping(*node)));
        let answers = futures::future::join_all(asked).await;
        let mut offsets_ms = BTreeMap::from([(self.node, 0i64)]);
        for answer in answers {
            self.note_answer(answer.node, answer.pong.as_ref());
            offsets_ms.extend(answer.offset_ms.map(|offset| (answer.node, offset)));
        }
        let trusted = self.judge_own_clock(1 + nodes.len(), &offsets_ms);
        if trusted.contains(&self.node) {
            self.return_leaderships(&trusted).await;
        } else {
            self.give_up_leaderships(&trusted).await;
        }
    }

    fn note_own_leaderships(&self) {
        for tablet in self.keeper.all() {
            let leadership = tablet.group().leadership();
            if let Some(leader) = leadership.leader {
                self.leaders.report(tablet.group().id(), leadership.term, leader);
            }
        }
        let leadership = self.catalog.group().leadership();
        if let Some(leader) = leadership.leader {
            self.leaders.report(GroupId::CATALOG, leadership.term, leader);
        }
    }

    fn note_answer(&self, node: NodeId, pong: Option<&Pong>) {
        let now_ms = self.clock.monotonic().as_millis() as u64;
        let was_steady = note_steady(&mut self.steady_since.lock(), node, pong, now_ms);
        match pong {
            Some(pong) => {
                for leading in &pong.leading {
                    self.leaders.report(leading.group, leading.term, node);
                }
            }
            None => {
                if was_steady {
                    info!(%node, "a neighbour stopped answering");
                }
                self.leaders.forget(node);
            }
        }
    }

    /// R8: a node whose clock is not among the trusted ones, which are returned, gives no stamps.
    fn judge_own_clock(&self, region_nodes: usize, offsets_ms: &BTreeMap<NodeId, i64>) -> BTreeSet<NodeId> {
        let mut right_since = self.found_right.lock();
        let own = OwnClock {
            node: self.node,
            jumped_ms: right_since.map(|right| right.jumped_ms(&self.clock)),
            region_nodes,
        };
        let Comparison { trusted, found_right } = clock_offset::compare(&own, offsets_ms);
        if found_right {
            *right_since = Some(ClockAnchor::now(&self.clock));
        }
        if trusted.contains(&self.node) {
            self.clock_verdict.believe();
            if own.jumped_ms.is_none() && !found_right && offsets_ms.len() > 1 {
                let doubt = clock_offset::why_distrusted(&own, offsets_ms);
                warn!(
                    %doubt,
                    "stamping writes all the same, for no other node can; mend the wrong clock (is NTP running?)"
                );
            }
        } else {
            let reason = clock_offset::why_distrusted(&own, offsets_ms);
            warn!(%reason, "not stamping writes; mend the clock (is NTP running?)");
            self.clock_verdict.doubt(&reason);
        }
        trusted
    }

    /// A leader that may not stamp is of no use to its writers: another replica takes over.
    async fn give_up_leaderships(&self, trusted: &BTreeSet<NodeId>) {
        for tablet in self.keeper.all() {
            if !tablet.group().leadership().is_own() {
                continue;
            }
            let status = tablet.group().status();
            let Some((to, _)) = status
                .matched
                .iter()
                .filter(|(n, _)| trusted.contains(n))
                .max_by_key(|(_, at)| **at)
            else {
                continue;
            };
            if let Err(e) = tablet.group().transfer_leadership(*to).await {
                warn!(group = %status.group, %to, error = %e, "cannot hand the leadership over");
            }
        }
    }

    /// Leaders are spread by the catalog's preference. A leadership that moved in an emergency goes back once the preferred
    /// node has answered steadily and its replica has caught up; one at a time, so that the return is not a storm.
    async fn return_leaderships(&self, trusted: &BTreeSet<NodeId>) {
        let view = self.catalog.view();
        for tablet in self.keeper.all() {
            if !tablet.group().leadership().is_own() {
                continue;
            }
            let Some(record) = view.tablets.get(&tablet.descriptor().tablet) else {
                continue;
            };
            let Some(preferred) = record.replicas.first().copied() else {
                continue;
            };
            // To a node that would not stamp the leadership would only come back, round after round.
            if preferred == self.node || !trusted.contains(&preferred) {
                continue;
            }
            let status = tablet.group().status();
            let steady = self.steady_since.lock().get(&preferred).copied();
            let now_ms = self.clock.monotonic().as_millis() as u64;
            let is_steady = steady.is_some_and(|since| now_ms.saturating_sub(since) >= STEADY_MS);
            let caught_up = status
                .matched
                .get(&preferred)
                .is_some_and(|at| at + 100 >= status.last_index.unwrap_or(0));
            if is_steady && caught_up {
                match tablet.group().transfer_leadership(preferred).await {
                    Ok(()) => info!(tablet = %record.id, to = %preferred, "leadership returned"),
                    Err(e) => info!(tablet = %record.id, to = %preferred, error = %e, "leadership not returned"),
                }
                return;
            }
        }
    }
}

/// Notes since when a neighbour could lead; true if it could before. One in trouble (no room, a log that takes nothing) would reject
/// what it is handed.
fn note_steady(steady: &mut BTreeMap<NodeId, u64>, node: NodeId, pong: Option<&Pong>, now_ms: u64) -> bool {
    let before = steady.contains_key(&node);
    match pong {
        Some(pong) if pong.error.is_empty() => {
            steady.entry(node).or_insert(now_ms);
        }
        _ => {
            steady.remove(&node);
        }
    }
    before
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_in_trouble_gets_no_leadership_back() {
        let (node, mut steady) = (NodeId(2), BTreeMap::new());
        let well = Pong::default();
        let full = Pong {
            error: "disk low".into(),
            ..Pong::default()
        };
        assert!(!note_steady(&mut steady, node, Some(&well), 1));
        assert!(note_steady(&mut steady, node, Some(&well), 2));
        assert_eq!(steady[&node], 1);
        for ill in [Some(&full), None] {
            note_steady(&mut steady, node, Some(&well), 3);
            assert!(note_steady(&mut steady, node, ill, 4) && steady.is_empty());
        }
    }
}
