//! [`RegionState`]: the nodes of one region as the client knows them, and the choice among them.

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

/// One region's addresses, connections and routing cache.
#[derive(Debug)]
pub(crate) struct RegionState {
    pub(crate) seeds: Vec<Arc<str>>,
    pub(crate) connections: Connections,
    /// The addresses of all nodes, according to the latest probe, routing or node list.
    pub(crate) nodes: Mutex<Vec<Arc<str>>>,
    /// Requests a probe ahead of schedule, after a failed or slow request.
    pub(crate) probe_trigger: Notify,
    /// Requests a probe immediately, because a request is waiting for one that covers its table.
    pub(crate) new_table: Notify,
    pub(super) tables: Mutex<HashMap<String, Arc<TableSlot>>>,
    pub(super) time: Arc<ServerTime>,
    next_node: AtomicUsize,
    /// Whether only the seeds are reachable.
    load_balanced: bool,
}

impl RegionState {
    pub(super) fn new(options: &ClientOptions, region: &RegionEndpoints, credentials: Arc<Credentials>) -> RegionState {
        RegionState {
            seeds: region.addresses.iter().map(|a| Arc::from(a.as_str())).collect(),
            connections: Connections::new(options, region.name.as_deref(), credentials),
            nodes: Mutex::default(),
            probe_trigger: Notify::new(),
            new_table: Notify::new(),
            tables: Mutex::default(),
            time: Arc::default(),
            next_node: AtomicUsize::new(0),
            load_balanced: options.load_balanced,
        }
    }

    /// The region's name. It is empty for an unnamed region that has never responded.
    pub(crate) fn name(&self) -> Arc<str> {
        self.connections.expectation.identity().region
    }

    /// Remembers the region's nodes, so that the client outlives those that it was configured with.
    pub(crate) fn learn_nodes<'a>(&self, addresses: impl Iterator<Item = &'a str>) {
        let addresses: Vec<Arc<str>> = addresses.filter(|a| !a.is_empty()).map(Arc::from).collect();
        if !addresses.is_empty() && !self.load_balanced {
            *self.nodes.lock() = addresses;
        }
    }

    /// The seeds and the nodes that the client has learned of.
    pub(crate) fn addresses(&self) -> BTreeSet<Arc<str>> {
        self.seeds.iter().chain(&*self.nodes.lock()).cloned().collect()
    }

    /// Whether most addresses have a wrong certificate or cluster, and the others do not respond.
    pub(super) fn is_refused(&self) -> bool {
        let all = self.addresses();
        let refused = all.iter().filter(|address| self.connections.recently_refused(address));
        refused.count() > all.len() / 2 && all.iter().all(|address| self.connections.is_failing(address))
    }

    /// A replica of the tablet, else any node. Recently unreachable nodes are a last resort.
    pub(super) fn any_node(&self, view: Option<&RoutingView>, tablet: Option<usize>) -> Arc<str> {
        let turn = self.next_node.fetch_add(1, Ordering::Relaxed);
        let view = view.filter(|_| !self.load_balanced);
        let replicas = view
            .zip(tablet)
            .map_or(&[][..], |(view, at)| &view.tablets[at].replicas);
        let nodes = view.map_or(&[][..], |view| &view.nodes);
        // All seeds may have been replaced. Once each has failed, the other known nodes take turns with them.
        let mut seeds = self.seeds.clone();
        if seeds.iter().all(|seed| self.connections.is_failing(seed)) {
            let learned = self.nodes.lock();
            seeds.extend(learned.iter().filter(|node| !self.seeds.contains(node)).cloned());
        }
        for group in [replicas, nodes, &seeds] {
            let reachable: Vec<&Arc<str>> = group
                .iter()
                .filter(|a| !self.connections.recently_unreachable(a))
                .collect();
            if !reachable.is_empty() {
                return reachable[turn % reachable.len()].clone();
            }
        }
        seeds[turn % seeds.len()].clone()
    }
}
