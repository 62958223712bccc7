//! [`RegionState`]: the nodes of one region as the client knows them, and the choice among them.
//!
//! Any node forwards any request, so one reachable seed is enough. The addresses that the nodes advertise only save a
//! hop, and get requests only while they are confirmed. A seed that no node advertises may be a load balancer.

use crate::failover::latency::ProbeLatency;
use crate::options::{ClientOptions, RegionEndpoints};
use crate::rpc::commit_deadline::ServerTime;
use crate::rpc::connections::Connections;
use crate::rpc::credentials::Credentials;
use crate::rpc::routing::RoutingView;
use crate::rpc::shared::TableSlot;
use parking_lot::Mutex;
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use tokio::sync::Notify;

/// The number of connections over which a probe tries to reach a region whose seeds may be load balancers.
const PROBE_CONNECTIONS: usize = 4;

/// One region's addresses, connections and routing cache.
#[derive(Debug)]
pub(crate) struct RegionState {
    pub(crate) seeds: Vec<Arc<str>>,
    pub(crate) connections: Connections,
    /// The addresses of all nodes, according to the latest probe, routing or node list.
    nodes: Mutex<Vec<Arc<str>>>,
    /// Requests a probe ahead of schedule, after a failed or slow request.
    pub(crate) probe_trigger: Notify,
    /// Requests a probe immediately, because a request is waiting for one that covers its table.
    pub(crate) new_table: Notify,
    pub(crate) probe_latency: Arc<ProbeLatency>,
    pub(super) tables: Mutex<HashMap<String, Arc<TableSlot>>>,
    pub(super) time: Arc<ServerTime>,
    next_node: AtomicUsize,
}

impl RegionState {
    pub(super) fn new(options: &ClientOptions, region: &RegionEndpoints, credentials: Arc<Credentials>) -> RegionState {
        RegionState {
            seeds: region.addresses.iter().map(|a| Arc::from(a.as_str())).collect(),
            connections: Connections::new(options, region.name.as_deref(), credentials),
            nodes: Mutex::default(),
            probe_trigger: Notify::new(),
            new_table: Notify::new(),
            probe_latency: Arc::default(),
            tables: Mutex::default(),
            time: Arc::default(),
            next_node: AtomicUsize::new(0),
        }
    }

    /// The region's name. It is empty for an unnamed region that has never responded.
    pub(crate) fn name(&self) -> Arc<str> {
        self.connections.expectation.identity().region
    }

    /// Remembers the region's nodes, so that the client outlives those that it was configured with.
    pub(crate) fn learn_nodes<'a>(&self, addresses: impl Iterator<Item = &'a str>) {
        let addresses: Vec<Arc<str>> = addresses.filter(|a| !a.is_empty()).map(Arc::from).collect();
        // Starts to confirm them now, so that they are ready when a seed fails.
        for address in &addresses {
            self.is_usable(address);
        }
        if !addresses.is_empty() {
            *self.nodes.lock() = addresses;
        }
    }

    /// Whether requests may go to the address. A seed is trusted until it fails, and any other must be confirmed.
    pub(super) fn is_usable(&self, address: &Arc<str>) -> bool {
        (self.seeds.contains(address) && self.connections.is_untried(address)) || self.connections.confirm(address)
    }

    /// Whether a new connection to the address may lead to another node.
    pub(crate) fn may_be_balancer(&self, address: &Arc<str>) -> bool {
        self.seeds.contains(address) && !self.nodes.lock().contains(address)
    }

    /// How many further connections a probe may open to the address, if the pooled one leads to a bad node.
    pub(super) fn spares(&self, address: &Arc<str>) -> usize {
        if self.may_be_balancer(address) {
            (PROBE_CONNECTIONS / self.seeds.len()).saturating_sub(1)
        } else {
            0
        }
    }

    /// The seeds, and the nodes that the client has reached at their own addresses. The others are no evidence.
    pub(crate) fn addresses(&self) -> BTreeSet<Arc<str>> {
        let mut reached = self.nodes.lock().clone();
        reached.retain(|node| self.connections.has_responded(node));
        self.seeds.iter().cloned().chain(reached).collect()
    }

    /// The addresses that a probe asks about the whole region: none if the client reaches every node, and otherwise the
    /// load balancers and one node. If all nodes were asked, each would ask all others.
    pub(crate) fn relays(&self) -> BTreeSet<Arc<str>> {
        let nodes = self.nodes.lock().clone();
        let confirmed: Vec<&Arc<str>> = nodes.iter().filter(|node| self.connections.confirm(node)).collect();
        if !nodes.is_empty() && confirmed.len() == nodes.len() {
            return BTreeSet::new();
        }
        let balancers = self.seeds.iter().filter(|seed| !nodes.contains(seed));
        balancers.cloned().chain(self.next_of(&confirmed)).collect()
    }

    /// Whether most addresses have a wrong certificate or cluster, and the others do not respond.
    pub(super) fn is_refused(&self) -> bool {
        let all = self.addresses();
        let refused = all.iter().filter(|address| self.connections.recently_refused(address));
        refused.count() > all.len() / 2 && all.iter().all(|address| self.connections.is_failing(address))
    }

    /// A replica of the tablet, else any node. Recently unreachable nodes are a last resort.
    pub(super) fn any_node(&self, view: Option<&RoutingView>, tablet: Option<usize>) -> Arc<str> {
        let replicas = view
            .zip(tablet)
            .map_or(&[][..], |(view, at)| &view.tablets[at].replicas);
        let nodes = view.map_or(&[][..], |view| &view.nodes);
        // All seeds may have been replaced. Once each has failed, the other known nodes take turns with them.
        let mut seeds = self.seeds.clone();
        if seeds.iter().all(|seed| self.connections.is_failing(seed)) {
            let mut learned = self.nodes.lock().clone();
            learned.retain(|node| !self.seeds.contains(node) && self.is_usable(node));
            seeds.extend(learned);
        }
        let is_rested = |address: &Arc<str>| !self.connections.recently_unreachable(address);
        for group in [replicas, nodes, &seeds] {
            let usable: Vec<&Arc<str>> = group.iter().filter(|a| self.is_usable(a) && is_rested(a)).collect();
            if let Some(address) = self.next_of(&usable) {
                return address;
            }
        }
        let rested: Vec<&Arc<str>> = seeds.iter().filter(|seed| is_rested(seed)).collect();
        let all: Vec<&Arc<str>> = seeds.iter().collect();
        let address = self.next_of(&rested).or_else(|| self.next_of(&all));
        address.expect("every region has a seed")
    }

    /// Chooses an address, round-robin.
    fn next_of(&self, addresses: &[&Arc<str>]) -> Option<Arc<str>> {
        if addresses.is_empty() {
            return None;
        }
        let turn = self.next_node.fetch_add(1, Ordering::Relaxed);
        Some(Arc::clone(addresses[turn % addresses.len()]))
    }
}
