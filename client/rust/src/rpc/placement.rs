//! Chooses the region of each attempt (ADR 51). The first rule that applies decides:
//!
//! ```text
//! a pinned handle                         its region
//! a write that only the owner takes       the owner, whether it is reachable or not
//! a read of an active-passive table       the primary, unless it is down or another copy may be more complete
//! a row of a table with region weights    the row's region among those that are up
//! anything else                           the active region
//! ```

use crate::error::{ClientError, Delivery, Failure};
use crate::failover::health::{has_majority, newest};
use crate::failover::owner::OwnerState;
use crate::failover::weights::{Share, mix, region_of};
use crate::rpc::retry::Idempotency;
use crate::rpc::shared::{Shared, TABLES_MAX};
use std::collections::BTreeMap;
use std::time::Duration;
use tidemark_base::schema::{ReplicationMode, WriteKind};
use tidemark_base::{ErrorKind, Reason};
use tidemark_proto::v1;
use tokio::time::Instant;

/// How long writes may wait for a region's clock after a change of weights. It exceeds any trusted clock's error.
const HANDOVER_MAX: Duration = Duration::from_secs(2);

/// Why an attempt goes to its region.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Via {
    /// The caller chose it.
    Pinned,
    /// The region is the active region.
    Active,
    /// The region is the primary that serves a read, or the weights chose the region. Another region can take over.
    Preferred,
    /// No other region takes the write.
    Owner { mode: ReplicationMode, is_hint: bool },
}

/// The region of one attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Route {
    pub(crate) region: usize,
    pub(crate) via: Via,
    /// The highest ownership epoch that the client has seen, or 0.
    pub(crate) epoch: u32,
    /// See [`OwnerState::lossless_since`].
    lossless_since: u32,
    /// The version of the table's weights.
    weights_version: u64,
}

impl Route {
    /// A route that does not depend on a table.
    pub(crate) fn new(region: usize, via: Via) -> Route {
        Route {
            region,
            via,
            epoch: 0,
            lossless_since: 0,
            weights_version: 0,
        }
    }

    /// Whether this region recognizes the request ID of a conditional write that the `earlier` attempt may have
    /// applied. A switchover hands over all request IDs, and a forced failover may not.
    pub(crate) fn has_request_ids_of(&self, earlier: &Route) -> bool {
        let is_successor = matches!(self.via, Via::Owner { is_hint: false, .. }) && self.epoch > earlier.epoch;
        self.region == earlier.region || (is_successor && self.lossless_since <= earlier.epoch)
    }
}

/// The routes of all rows of a table for one kind of request, at one moment.
#[derive(Clone, Debug)]
pub(crate) struct Placement {
    /// The route of requests that are not for a single row.
    pub(crate) table: Route,
    /// The weighted regions that are up.
    shares: Vec<Share>,
}

impl Placement {
    pub(crate) fn of_row(&self, row: &[u8]) -> Route {
        let region = self.is_weighted().then(|| region_of(&self.shares, row)).flatten();
        match region.filter(|region| *region != self.table.region) {
            Some(region) => Route {
                region,
                via: Via::Preferred,
                ..self.table
            },
            None => self.table,
        }
    }

    /// Whether some rows go to this region.
    pub(crate) fn includes(&self, region: usize) -> bool {
        self.table.region == region || self.shares.iter().any(|share| share.region == region)
    }

    pub(crate) fn is_weighted(&self) -> bool {
        !self.shares.is_empty()
    }

    /// Equal for placements of one table that divide its rows in the same way, and otherwise different.
    pub(crate) fn fingerprint(&self) -> u64 {
        let add = |hash, share: &Share| mix(hash ^ (share.region as u64 + 1));
        self.shares.iter().fold(mix(self.table.weights_version), add)
    }
}

/// What decides the routes of one table.
#[derive(Debug, Default)]
pub(super) struct TablePolicy {
    owner: OwnerState,
    shares: Vec<Share>,
    weights_version: u64,
    /// A server time in milliseconds that no write under earlier weights has passed, and until when it matters.
    handover: Option<(u64, Instant)>,
}

impl TablePolicy {
    fn raise_handover(&mut self, time_ms: Option<u64>, now: Instant) {
        let latest = self.handover.map(|(time_ms, _)| time_ms).max(time_ms);
        self.handover = latest.map(|time_ms| (time_ms, now + HANDOVER_MAX));
    }
}

impl Shared {
    /// Returns the placement like [`Shared::placement`], but marks the table as in use, and first waits for the probes
    /// that cover the table.
    pub(crate) async fn probed_placement(
        &self,
        table: &str,
        pinned: Option<usize>,
        idempotency: Idempotency,
        deadline: Instant,
    ) -> Placement {
        if pinned.is_none() && self.regions.len() > 1 {
            self.use_table(table);
            let is_probed = || {
                // The active region may be a deposed owner, or may lack writes, and not know it yet.
                let needs_all = self.policies.lock().contains_key(table);
                self.read_failover(|failover, _| {
                    let mut regions = (0..self.regions.len()).filter(|at| needs_all || *at == failover.active());
                    regions.all(|at| failover.has_probed(at, table))
                })
            };
            if !is_probed() {
                let until = deadline.min(Instant::now() + self.probe_wait());
                let _ = tokio::time::timeout_at(until, self.after_probes(is_probed)).await;
            }
        }
        self.placement(table, pinned, idempotency)
    }

    /// Where requests of this kind go now.
    pub(crate) fn placement(&self, table: &str, pinned: Option<usize>, idempotency: Idempotency) -> Placement {
        let mut route = self.default_route(pinned);
        let mut shares = Vec::new();
        let mut restricted = None;
        if let Some(policy) = self.policies.lock().get(table) {
            route.epoch = policy.owner.epoch();
            route.lossless_since = policy.owner.lossless_since();
            route.weights_version = policy.weights_version;
            let owner = policy.owner.owner(Instant::now());
            match owner.filter(|owner| owner.mode.restricts(kind_of(idempotency))) {
                _ if pinned.is_some() => {}
                Some(owner) => restricted = self.owner_index(owner.name).map(|at| (at, owner.mode, owner.is_hint)),
                None if idempotency == Idempotency::RequestId => {}
                None => shares.clone_from(&policy.shares),
            }
        }
        match restricted {
            Some((region, mode, is_hint)) if idempotency != Idempotency::ReadOnly => {
                (route.region, route.via) = (region, Via::Owner { mode, is_hint });
            }
            Some((region, ..))
                if self.read_failover(|failover, now| failover.reads_from_primary(region, table, now)) =>
            {
                (route.region, route.via) = (region, Via::Preferred);
            }
            _ => {}
        }
        shares.retain(|share| self.read_failover(|failover, now| failover.takes_share(share.region, table, now)));
        Placement { table: route, shares }
    }

    /// The pinned region, or else the active one.
    pub(crate) fn default_route(&self, pinned: Option<usize>) -> Route {
        match pinned {
            Some(region) => Route::new(region, Via::Pinned),
            None => Route::new(self.active(), Via::Active),
        }
    }

    /// The region with this name, or else one whose name is unknown because it has never responded.
    fn owner_index(&self, name: &str) -> Option<usize> {
        let named = |name: &str| self.regions.iter().position(|region| *region.name() == *name);
        named(name).or_else(|| named(""))
    }

    /// Learns the owners of `tables` from the responses to a probe of a region.
    pub(crate) fn observe_owners(
        &self,
        region: usize,
        tables: &[String],
        responses: &BTreeMap<u64, v1::ProbeResponse>,
    ) {
        let Some(newest) = newest(responses) else { return };
        let reported = newest.tables.iter();
        let reported: BTreeMap<_, _> = reported
            .filter_map(|it| Some((&it.name, it.ownership.as_ref()?)))
            .collect();
        let (has_majority, now) = (has_majority(responses), Instant::now());
        let mut policies = self.policies.lock();
        if policies.len() > 2 * TABLES_MAX {
            policies.retain(|table, policy| !policy.shares.is_empty() || tables.binary_search(table).is_ok());
        }
        for table in tables {
            let ownership = reported.get(table).map(|ownership| (*ownership).clone().into());
            if ownership.is_some() || policies.contains_key(table) {
                let policy = policies.entry(table.clone()).or_default();
                policy.owner.observe(region, ownership, has_majority, now);
            }
        }
    }

    /// Interprets the failure of an attempt in the light of the table's ownership. A rejection by a region that is not
    /// the owner becomes retryable if the client can reach the owner. An outage of the owner says how to replace it.
    pub(crate) fn follow_owner(&self, table: &str, route: Route, failure: Failure) -> Failure {
        let mode = match failure.error.reason() {
            _ if route.via == Via::Pinned || self.regions.len() == 1 => return failure,
            Reason::NotPrimary => ReplicationMode::ActivePassive,
            Reason::NotHome => ReplicationMode::ActiveActive,
            _ => return self.explain_outage(table, route, failure),
        };
        let named = failure.error.object().strip_prefix("region ");
        let named = named.filter(|name| self.owner_index(name).is_some());
        if let Some(to) = named {
            let from = self.regions[route.region].name();
            let mut policies = self.policies.lock();
            let owner = &mut policies.entry(table.to_owned()).or_default().owner;
            owner.redirect(&from, route.epoch, to, mode, Instant::now());
        } else if !matches!(route.via, Via::Owner { .. }) {
            return failure;
        }
        self.regions.iter().for_each(|region| region.probe_trigger.notify_one());
        let message = format!("the table's owner is changing: {}", failure.error.message());
        let error = ClientError::new(ErrorKind::Unavailable, Reason::WritesFenced, message)
            .with_action(format!("retry; if it persists, run `tidemark dr status {table}`"))
            .at(failure.error.region(), failure.error.node());
        Failure { error, ..failure }
    }

    fn explain_outage(&self, table: &str, route: Route, failure: Failure) -> Failure {
        let Via::Owner { mode, .. } = route.via else {
            return failure;
        };
        let is_failing = || self.read_failover(|failover, _| failover.is_failing(route.region));
        let is_outage = match failure.delivery {
            _ if failure.is_refusal() || crate::rpc::retry::is_owner_change(&failure.error) => false,
            Delivery::Unsent => true,
            Delivery::Lost => is_failing(),
            Delivery::Local => failure.error.reason() == Reason::RegionNotServing,
            Delivery::Responded => {
                matches!(failure.error.kind(), ErrorKind::Unavailable | ErrorKind::NotLeader) && is_failing()
            }
        };
        if !is_outage {
            return failure;
        }
        let mut name = self.regions[route.region].name().to_string();
        if name.is_empty() {
            let policies = self.policies.lock();
            let owner = policies
                .get(table)
                .and_then(|policy| policy.owner.owner(Instant::now()));
            name = owner.map_or("", |owner| owner.name).to_owned();
        }
        // The command is in the message, because an unknown outcome replaces the action.
        let message = format!(
            "region {name}, the owner of {mode} table {table}, is unavailable ({}); if it is lost, run \
             `tidemark dr failover {table}` in another region",
            failure.error.message()
        );
        let error = ClientError::new(ErrorKind::Unavailable, Reason::RegionNotServing, message)
            .with_object(format!("region {name}"))
            .at(&name, failure.error.node());
        Failure { error, ..failure }
    }

    /// Replaces a table's weights.
    pub(crate) fn set_shares(&self, table: &str, shares: Vec<Share>) {
        let now = Instant::now();
        let time_ms = self.regions.iter().filter_map(|region| region.time.estimate(now)).max();
        let mut policies = self.policies.lock();
        let policy = policies.entry(table.to_owned()).or_default();
        if policy.shares != shares {
            policy.shares = shares;
            policy.weights_version += 1;
            policy.raise_handover(time_ms, now);
        }
    }

    /// Whether any table has weights.
    pub(crate) fn has_weights(&self) -> bool {
        self.policies.lock().values().any(|policy| !policy.shares.is_empty())
    }

    /// Waits until the region's clock has passed the writes under earlier weights. Otherwise a row's first write in its
    /// new region could get a lower commit timestamp than its last one in the old region, and lose to it.
    pub(super) async fn await_handover(&self, table: &str, route: Route) {
        let handover = self.policies.lock().get(table).and_then(|policy| policy.handover);
        let now = Instant::now();
        if let Some((time_ms, until)) = handover.filter(|(_, until)| now < *until)
            && let Some(region_ms) = self.regions[route.region].time.estimate(now)
            && region_ms <= time_ms
        {
            let behind = Duration::from_millis(time_ms - region_ms + 1).min(HANDOVER_MAX);
            tokio::time::sleep_until(until.min(now + behind)).await;
        }
    }

    /// Extends the handover to a write that has just ended, if the weights changed while it was in flight.
    pub(super) fn extend_handover(&self, table: &str, route: Route) {
        let mut policies = self.policies.lock();
        let policy = policies.get_mut(table);
        if let Some(policy) = policy.filter(|policy| policy.weights_version != route.weights_version) {
            let now = Instant::now();
            policy.raise_handover(self.regions[route.region].time.estimate(now), now);
        }
    }
}

/// Reads count as plain writes: both go to the primary of an active-passive table.
fn kind_of(idempotency: Idempotency) -> WriteKind {
    match idempotency {
        Idempotency::RequestId => WriteKind::Conditional,
        Idempotency::ReadOnly | Idempotency::Idempotent | Idempotency::None => WriteKind::Plain,
    }
}
