//! The healer loop: collects the corruption that this node's replicas have met, keeps damaged replicas out of the
//! leadership, and begins the reseeds that the planner grants.

use super::{Stage, is_in_step};
use crate::planner::may_reseed;
use crate::region::{Observations, RegionState};
use crate::registry::TabletRegistry;
use futures::future::join_all;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::{NodeId, TabletId};
use tidemark_catalog::{Catalog, Operation, TabletRecord};
use tidemark_consensus::GroupStatus;
use tidemark_runtime::{CancellationToken, SharedClock, next_tick};
use tidemark_tablet::Tablet;
use tracing::info;

/// A read that met the damage waits for the leader transfer, so rounds are frequent.
const ROUND_INTERVAL: Duration = Duration::from_millis(250);
/// After this long without a leader, a damaged replica campaigns: it may have the only complete log.
const LEADERLESS_MAX: Duration = Duration::from_secs(3);
/// A failed transfer pauses the tablet, so it is not repeated at once.
const TRANSFER_BACKOFF: Duration = Duration::from_secs(5);
const BARRIER_TIMEOUT: Duration = Duration::from_secs(1);

/// The healer loop and its dependencies.
pub struct Healer {
    /// This node.
    pub node: NodeId,
    /// The source of granted reseeds.
    pub catalog: Catalog,
    /// This node's tablets.
    pub tablets: Arc<TabletRegistry>,
    /// What the other nodes report of their replicas.
    pub region: RegionState,
    /// Monotonic time.
    pub clock: SharedClock,
}

/// What the loop remembers of a damaged replica.
struct Watch {
    /// When the tablet last had a leader.
    led_at: Duration,
    transfer_at: Duration,
}

impl Healer {
    /// Runs until `shutdown`.
    pub async fn run(self, shutdown: CancellationToken) {
        let mut watched = BTreeMap::new();
        while shutdown.run_until_cancelled(self.round(&mut watched)).await.is_some() {}
    }

    async fn round(&self, watched: &mut BTreeMap<TabletId, Watch>) {
        next_tick(&self.clock, ROUND_INTERVAL).await;
        for tablet in self.tablets.all() {
            self.tablets.collect_corruption(&tablet);
        }
        let damaged = self.tablets.damaged();
        watched.retain(|id, _| {
            if let Some(cleared) = self.tablets.get(*id).filter(|_| !damaged.contains_key(id)) {
                cleared.group().set_electable(true);
            }
            damaged.contains_key(id)
        });
        let running = damaged.keys().filter_map(|id| self.tablets.get(*id));
        let transfers = running.filter_map(|tablet| Some((self.withdraw(&tablet, watched)?, tablet)));
        let transfers = transfers.map(|(to, tablet)| async move {
            let result = tablet.group().transfer_leader(to).await;
            info!(tablet = %tablet.descriptor(), %to, ?result, "a damaged replica gave up its leadership");
        });
        join_all(transfers.collect::<Vec<_>>()).await;
        self.tablets.save_marks().await;
        self.begin_reseeds(damaged.into_keys().collect()).await;
        self.tablets.delete_replaced_files().await;
    }

    /// Decides whether the damaged replica may campaign. Returns the node that should take over if it leads.
    fn withdraw(&self, tablet: &Tablet, watched: &mut BTreeMap<TabletId, Watch>) -> Option<NodeId> {
        let (id, status) = (tablet.descriptor().tablet, tablet.group().status());
        let (observed, now) = (self.region.get(), self.clock.monotonic());
        let watch = watched.entry(id).or_insert(Watch {
            led_at: now,
            transfer_at: now,
        });
        let mut leading = observed
            .nodes
            .values()
            .flat_map(|node| &node.pong)
            .flat_map(|pong| &pong.leading);
        if leading.any(|led| led.group == id.group() && led.term >= status.term) {
            watch.led_at = now;
        }
        let leaderless = now.saturating_sub(watch.led_at);
        tablet
            .group()
            .set_electable(may_campaign(&observed, &status, leaderless));
        let to = successor(&observed, &status).filter(|_| tablet.is_leader() && watch.transfer_at <= now)?;
        watch.transfer_at = now + TRANSFER_BACKOFF;
        Some(to)
    }

    async fn begin_reseeds(&self, mut damaged: Vec<TabletId>) {
        let is_allowed = |id: &TabletId| {
            let (view, observed) = (self.catalog.view(), self.region.get());
            let is_granted = |record| is_granted(record, self.node, &observed);
            matches!(self.tablets.damage_stage(*id), Some(Stage::Confirmed | Stage::Diverged))
                && view.tablets.get(id).is_some_and(is_granted)
        };
        damaged.retain(is_allowed);
        if damaged.is_empty() {
            return;
        }
        // After a restart, the view may show a grant that has since gone to another replica.
        let timeout = self.catalog.allow_for_delay(BARRIER_TIMEOUT);
        if let Ok(Ok(())) = tokio::time::timeout(timeout, self.catalog.read_barrier()).await {
            for id in damaged.into_iter().filter(is_allowed) {
                self.tablets.begin_reseed(id);
            }
        }
    }
}

/// Whether a damaged replica may campaign, after the tablet has had no leader for `leaderless`.
pub(super) fn may_campaign(observed: &Observations, status: &GroupStatus, leaderless: Duration) -> bool {
    let is_better = |node: &NodeId| *node != status.node && observed.is_intact(*node, TabletId(status.group.0));
    leaderless >= LEADERLESS_MAX || !status.voters.iter().any(is_better)
}

/// The intact voter that takes over from a damaged leader. One whose node has no other problem is preferred.
pub(super) fn successor(observed: &Observations, status: &GroupStatus) -> Option<NodeId> {
    let matched = |node: &NodeId| status.matched.get(node).copied();
    let can_lead = |node: &&NodeId| observed.is_intact(**node, TabletId(status.group.0)) && is_in_step(status, **node);
    let is_healthy = |node: NodeId| {
        observed
            .pong(node)
            .is_some_and(|pong| pong.error.is_empty() && !pong.disk_low)
    };
    let candidates = status.voters.iter().filter(can_lead);
    candidates
        .max_by_key(|node| (is_healthy(**node), matched(node)))
        .copied()
}

/// INV-60: whether `node` may discard its damaged replica now. The region may have changed since the grant.
pub(super) fn is_granted(record: &TabletRecord, node: NodeId, observed: &Observations) -> bool {
    let leaders = observed.leaders();
    let Some(&(leader, led)) = leaders.get(&record.id) else {
        return false;
    };
    match record.operation {
        Some(Operation::Reseed { node: granted }) => granted == node && may_reseed(observed, record, leader, led, node),
        // The move would wait for this learner for ever, and no quorum depends on it.
        Some(Operation::Move { .. }) => !led.voters.contains(&node) && observed.is_intact(leader, record.id),
        _ => false,
    }
}
