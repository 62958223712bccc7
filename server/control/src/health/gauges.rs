//! Exports an assessment as metrics. What the node does not know has no series, so that it cannot read as healthy.

use super::{Health, Inputs, Kind, LinkCondition, LinkHealth, credentials};
use std::collections::BTreeMap;
use tidemark_catalog::{NodeLiveness, NodeRecord};
use tidemark_runtime::{GaugeFamily, Metrics};

pub(super) struct Gauges {
    problems: GaugeFamily,
    nodes: GaugeFamily,
    tablets: GaugeFamily,
    under_replicated: GaugeFamily,
    leaderless: GaugeFamily,
    damaged: GaugeFamily,
    operations: GaugeFamily,
    clock_offset: GaugeFamily,
    credential_expiry: GaugeFamily,
    link_state: GaugeFamily,
    rpo: GaugeFamily,
    max_rpo: GaugeFamily,
    max_rpo_exceeded: GaugeFamily,
    protected: GaugeFamily,
    last_failover: GaugeFamily,
}

impl Gauges {
    pub(super) fn new(metrics: &Metrics) -> Gauges {
        let plain = |name, help| metrics.gauge(name, help, &[]);
        Gauges {
            problems: metrics.gauge(
                "tidemark_cluster_problems",
                "Problems that `cluster health` reports, by kind, as seen by this node",
                &["kind"],
            ),
            nodes: metrics.gauge(
                "tidemark_cluster_nodes",
                "Nodes of the region that are live, down or dead, as seen by this node",
                &["state"],
            ),
            tablets: plain("tidemark_cluster_tablets", "Tablets of the region"),
            under_replicated: plain(
                "tidemark_cluster_under_replicated_tablets",
                "Tablets with fewer healthy replicas than they should have",
            ),
            leaderless: plain(
                "tidemark_cluster_leaderless_tablets",
                "Tablets without a leader that reaches a quorum",
            ),
            damaged: plain(
                "tidemark_cluster_damaged_replicas",
                "Replicas with damaged files on the nodes that respond",
            ),
            operations: metrics.gauge(
                "tidemark_cluster_operations",
                "Tablets with a move, reseed or split in progress",
                &["kind"],
            ),
            clock_offset: plain(
                "tidemark_clock_offset_seconds",
                "How far this node's clock is ahead of the region's median, beyond the error of the measurement",
            ),
            credential_expiry: metrics.gauge(
                "tidemark_credential_expiry_timestamp_seconds",
                "When a credential that is in use expires; present only while `cluster health` reports it, for at most \
                 16 principals of the region",
                &["principal"],
            ),
            link_state: metrics.gauge(
                "tidemark_replication_link_state",
                "1 for the link's state over all tablets, and 0 for the others: healthy, syncing, degraded, lagging, \
                 paused, unknown, blocked, broken",
                &["table", "peer", "state"],
            ),
            max_rpo: metrics.gauge(
                "tidemark_replication_max_rpo_seconds",
                "The table's max-rpo; absent if it has none",
                &["table"],
            ),
            max_rpo_exceeded: metrics.gauge(
                "tidemark_replication_max_rpo_exceeded",
                "1 if the table has a max-rpo, and the link exceeds it in either direction or its status cannot be \
                 determined",
                &["table", "peer"],
            ),
            protected: metrics.gauge(
                "tidemark_replication_protected",
                "1 if the table would fail over automatically, as far as this region knows; absent without a witness",
                &["table"],
            ),
            last_failover: metrics.gauge(
                "tidemark_replication_last_failover_timestamp_seconds",
                "Unix time of the table's latest failover that was not a drill; absent if there was none",
                &["table"],
            ),
            rpo: metrics.gauge(
                "tidemark_replication_rpo_seconds",
                "Age of the oldest write that would be lost if the peer failed, or an upper bound. Sampled every \
                 10 seconds; absent while the link's status cannot be determined",
                &["table", "peer"],
            ),
        }
    }

    pub(super) fn set(&self, inputs: &Inputs<'_>, health: &Health, clock_offset_ms: i64) {
        let count = |kind: Kind| health.problems.iter().filter(|problem| problem.kind == kind).count();
        for kind in Kind::ALL.iter().filter(|kind| kind.is_problem()) {
            self.problems.with(&[kind.name()]).set(count(*kind) as f64);
        }
        self.set_links(inputs);
        let expiring = credentials::expiring(inputs).into_iter();
        self.credential_expiry
            .replace(expiring.map(|one| ([one.principal.as_str()], one.expires_ms as f64 / 1e3)));
        let is_current = count(Kind::ViewStale) == 0;
        self.set_protection(inputs, is_current && count(Kind::CatalogQuorumLost) == 0);
        let known = |count: usize| is_current.then_some(count as f64);
        let operations = [(Kind::Move, "move"), (Kind::Reseed, "reseed"), (Kind::Split, "split")];
        self.operations
            .replace(operations.into_iter().filter_map(|(kind, label)| {
                let running = health.operations.iter().filter(|operation| operation.kind == kind);
                Some(([label], known(running.map(|one| one.tablets.len()).sum())?))
            }));
        let state = |node: &NodeRecord| match inputs.observed.pong(node.id) {
            Some(_) => "live",
            None if node.liveness == NodeLiveness::Dead => "dead",
            None => "down",
        };
        self.nodes
            .replace(["live", "down", "dead"].into_iter().filter_map(|label| {
                let nodes = inputs.view.nodes.values().filter(|node| state(node) == label);
                Some(([label], known(nodes.count())?))
            }));
        let pongs = || inputs.observed.nodes.values().filter_map(|seen| seen.pong.as_ref());
        self.damaged
            .set_known(known(pongs().map(|pong| pong.damaged.len()).sum()));
        self.tablets.set_known(known(inputs.view.tablets.len()));
        self.under_replicated.set_known(known(health.under_replicated_tablets));
        self.leaderless.set_known(known(health.leaderless_tablets));
        // An isolated node has no clock to compare its own with.
        let is_measured = is_current && pongs().count() >= inputs.view.nodes.len().min(2);
        self.clock_offset
            .set_known(is_measured.then_some(clock_offset_ms as f64 / 1e3));
    }

    fn set_protection(&self, Inputs { view, .. }: &Inputs<'_>, is_current: bool) {
        self.protected.replace(view.tables.values().filter_map(|table| {
            let checked = table.check_protected((view.region, &view.region_name))?;
            Some((
                [table.name.as_str()],
                f64::from(u8::from(is_current && checked.is_ok())),
            ))
        }));
        self.last_failover.replace(view.tables.values().filter_map(|table| {
            let last = table.ownership.as_ref()?.reports.iter().rfind(|report| !report.drill)?;
            Some(([table.name.as_str()], last.at_ms as f64 / 1e3))
        }));
    }

    /// Iterates over the catalog's links, so that one without a report is `unknown`, and a removed one disappears.
    fn set_links(&self, inputs: &Inputs<'_>) {
        let reports = inputs.links.iter().map(|link| ((&link.table, &link.peer), link));
        let reports: BTreeMap<_, &LinkHealth> = reports.collect();
        let (mut states, mut rpos, mut exceeded) = (Vec::new(), Vec::new(), Vec::new());
        for table in inputs.view.tables.values() {
            for peer in table.links.keys() {
                let report = reports.get(&(&table.name, peer));
                let is_exceeded = table.max_rpo.is_some() && report.is_none_or(|link| link.rpo_exceeded);
                let (table, peer) = (table.name.as_str(), peer.as_str());
                let current = report.map_or(LinkCondition::Unknown, |link| link.condition);
                for (condition, label) in LinkCondition::LABELS {
                    states.push(([table, peer, label], f64::from(u8::from(condition == current))));
                }
                rpos.extend(report.map(|link| ([table, peer], link.rpo_ms as f64 / 1e3)));
                exceeded.push(([table, peer], f64::from(u8::from(is_exceeded))));
            }
        }
        self.link_state.replace(states);
        self.rpo.replace(rpos);
        self.max_rpo_exceeded.replace(exceeded);
        let tables = inputs.view.tables.values();
        self.max_rpo
            .replace(tables.filter_map(|table| Some(([table.name.as_str()], table.max_rpo?.ms as f64 / 1e3))));
    }
}
