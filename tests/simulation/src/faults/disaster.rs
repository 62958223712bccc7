//! Injects a [`Disaster`], observes its effect and heals it.

use super::Faults;
use super::clock::warnings;
use crate::failover;
use crate::network;
use crate::plan::{Disaster, DisasterKind};
use crate::site::Site;
use std::time::Duration;
use tidemark_base::CommitTs;
use turmoil::Sim;

/// A freeze ends with this period, in which held messages arrive one by one. If they all arrived at once, a node would
/// see each abandoned request together with its cancellation and never start it.
const THAW: Duration = Duration::from_millis(300);

/// A disaster in progress.
pub(super) struct ActiveDisaster {
    disaster: Disaster,
    /// The nodes that stay down until the end.
    killed: Vec<String>,
    /// When the region restarts, if it has yet to.
    restart_at: Option<Duration>,
    /// When a freeze starts to end.
    thaw_at: Option<Duration>,
    before: Observed,
}

/// The values that a disaster's effect changes.
struct Observed {
    messages: u64,
    clock_warnings: usize,
    last_commit_ts: Option<CommitTs>,
}

impl Faults {
    pub(super) fn begin_disaster(&mut self, sim: &mut Sim<'_>, disaster: &Disaster, now: Duration) -> ActiveDisaster {
        let mut on = ActiveDisaster {
            disaster: disaster.clone(),
            killed: Vec::new(),
            restart_at: None,
            thaw_at: None,
            before: self.observe(disaster),
        };
        match disaster.kind {
            DisasterKind::QuorumLoss { leader_survives } => {
                on.killed = self.in_service(disaster.nodes());
                let survives = |node: &String| leads_failover_table(&self.sites[node]) == leader_survives;
                on.killed.remove(on.killed.iter().position(survives).unwrap_or(0));
                on.killed.iter().for_each(|node| self.end(sim, node));
            }
            DisasterKind::FreezeNode(_) | DisasterKind::FreezeRegion { .. } => {
                self.existing(disaster.links()).for_each(|(a, b)| sim.hold(a, b));
                on.thaw_at = Some(now + disaster.lasts - THAW);
            }
            DisasterKind::ClockJump {
                micros, restart_after, ..
            } => {
                self.existing(disaster.links()).for_each(|(a, b)| sim.partition(a, b));
                self.set_clocks(disaster, micros);
                on.restart_at = restart_after.map(|after| now + after);
                self.advance_disaster(sim, &mut on, now);
            }
        }
        on
    }

    /// Restarts or thaws the region when that is due.
    pub(super) fn advance_disaster(&mut self, sim: &mut Sim<'_>, on: &mut ActiveDisaster, now: Duration) {
        if on.restart_at.take_if(|at| *at <= now).is_some() {
            for node in self.in_service(on.disaster.nodes()) {
                self.end(sim, &node);
                sim.bounce(node);
            }
        }
        if on.thaw_at.is_some_and(|at| at <= now) {
            self.thaw(sim, &on.disaster);
        }
    }

    /// Releases the links between nodes, and delivers the oldest message on each link to a client.
    fn thaw(&self, sim: &Sim<'_>, disaster: &Disaster) {
        let mut to_clients = Vec::new();
        for (node, host) in self.existing(disaster.links()) {
            if self.sites.contains_key(&host) {
                sim.release(node, host);
            } else {
                let (a, b) = (sim.lookup(node), sim.lookup(host));
                to_clients.push((a.min(b), a.max(b)));
            }
        }
        sim.links(|links| {
            let held = links.filter(|link| to_clients.contains(&link.pair()));
            held.filter_map(|mut link| link.next()).for_each(|sent| sent.deliver());
        });
    }

    pub(super) fn disaster_effect(&self, on: &ActiveDisaster) -> Option<String> {
        let (before, now) = (&on.before, self.observe(&on.disaster));
        match on.disaster.kind {
            DisasterKind::QuorumLoss { .. } => Some(format!("{} killed", on.killed.join(" and "))),
            DisasterKind::FreezeNode(_) | DisasterKind::FreezeRegion { .. } => {
                (now.messages > before.messages).then(|| format!("{} messages held", now.messages - before.messages))
            }
            DisasterKind::ClockJump { .. } if now.clock_warnings > before.clock_warnings => {
                Some("stopped assigning commit timestamps".to_owned())
            }
            DisasterKind::ClockJump { .. } => {
                (now.last_commit_ts > before.last_commit_ts).then(|| "kept assigning commit timestamps".to_owned())
            }
        }
    }

    pub(super) fn end_disaster(&self, sim: &mut Sim<'_>, on: &ActiveDisaster) {
        on.killed.iter().for_each(|node| sim.bounce(node.as_str()));
        self.existing(on.disaster.links()).for_each(|(a, b)| sim.release(a, b));
        if on.disaster.is_clock_jump() {
            self.set_clocks(&on.disaster, 0);
        }
    }

    fn set_clocks(&self, disaster: &Disaster, offset_micros: i64) {
        for site in disaster.nodes().iter().filter_map(|node| self.sites.get(node)) {
            site.clock.set_offset_micros(offset_micros);
        }
    }

    fn observe(&self, disaster: &Disaster) -> Observed {
        let (nodes, links) = (self.in_service(disaster.nodes()), disaster.links());
        let tablets = nodes.iter().flat_map(|node| self.sites[node].tablets());
        Observed {
            messages: links.iter().map(|(node, host)| network::sent(host, node)).sum(),
            clock_warnings: nodes.iter().map(|node| warnings(node)).sum(),
            last_commit_ts: tablets.map(|tablet| tablet.replication_state().last_commit_ts).max(),
        }
    }
}

fn leads_failover_table(site: &Site) -> bool {
    let mut tablets = site.tablets().into_iter();
    tablets.any(|tablet| tablet.descriptor().table_name == failover::TABLE && tablet.group().leadership().is_leader())
}
