//! What the operator has done to a host: whether and how it starts its node, and what may happen to that node.

use super::{SPARE, Site};
use tidemark_base::NodeId;

/// What a node says when it exits because it was removed.
const REMOVED: &str = "was removed from region";

/// How a host starts its node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Startup {
    /// It does not.
    Off,
    /// With the host's number as its ID, and the founding nodes as seeds.
    Found,
    /// Without an ID, and with the addresses of the other hosts to join.
    Join,
    /// As a copy of a node, whose seeds are the copies of all nodes: their IDs and hosts.
    Copy(Vec<(NodeId, u64)>),
}

impl Startup {
    fn first(host: u64) -> Startup {
        if host == SPARE { Startup::Off } else { Startup::Found }
    }
}

/// What the operator wants done to a host. Each begins with a power loss.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request {
    /// Leave it off.
    Stop,
    /// Destroy its disk, and leave it off.
    Wipe,
    /// Start it in this way from now on.
    Start(Startup),
}

/// What the operator has done to a host.
pub(super) struct Service {
    pub(super) startup: Startup,
    /// The node that it runs, or ran last.
    pub(super) node: NodeId,
    request: Option<Request>,
    has_changed: bool,
    /// The last of its nodes that was decommissioned.
    removed: Option<NodeId>,
}

impl Service {
    pub(super) fn first(host: u64) -> Service {
        Service {
            startup: Startup::first(host),
            node: NodeId(host),
            request: None,
            has_changed: host == SPARE,
            removed: None,
        }
    }
}

impl Site {
    /// The node that it runs, or ran last.
    pub fn node(&self) -> NodeId {
        self.service.lock().node
    }

    /// Whether it is meant to run a node.
    pub fn is_in_service(&self) -> bool {
        self.service.lock().startup != Startup::Off
    }

    /// Whether it is the spare host, or the operator has stopped, drained or removed its node.
    pub fn has_changed(&self) -> bool {
        self.service.lock().has_changed
    }

    /// Records that its node may lose all replicas.
    pub fn expect_drain(&self) {
        self.service.lock().has_changed = true;
    }

    /// Allows that node to exit because it was removed.
    pub fn expect_removal(&self, node: NodeId) {
        self.expect_drain();
        self.service.lock().removed = Some(node);
    }

    /// Whether its node was decommissioned, and has exited for that reason.
    pub fn is_fenced(&self) -> bool {
        self.rejected().is_some_and(|why| self.is_removal(&why))
    }

    pub(super) fn is_removal(&self, why: &str) -> bool {
        let service = self.service.lock();
        service.removed == Some(service.node) && why.contains(REMOVED)
    }

    /// Sets how it starts from now on.
    pub fn set_startup(&self, startup: Startup) {
        let mut service = self.service.lock();
        (service.startup, service.has_changed) = (startup, true);
    }

    /// Makes it start as it did at the beginning of the run.
    pub fn reset_startup(&self) {
        self.set_startup(Startup::first(self.host));
    }

    /// Leaves a request for the driver, which alone can stop and start hosts.
    pub fn ask(&self, request: Request) {
        self.service.lock().request = Some(request);
    }

    /// The request that the driver has yet to execute.
    pub fn request(&self) -> Option<Request> {
        self.service.lock().request.clone()
    }

    /// Removes and returns it.
    pub fn take_request(&self) -> Option<Request> {
        self.service.lock().request.take()
    }
}
