//! The state that a handler works with.

use crate::bulkheads::Bulkheads;
use crate::catalog::{Catalog, Clients};
use crate::locks::Locks;
use crate::metrics::Metrics;
use crate::pb;
use crate::read::Scanners;
use std::sync::Arc;
use tidemark_client::Client;

/// What every gateway reports as HBase's cluster ID, whichever Tidemark region it uses. It tells a gateway from HBase.
pub(crate) const CLUSTER_ID: &str = "74696465-6d61-726b-2d68-626173650000";

/// What the connections of one identity share. Identities share no cache and no scanner, since their grants differ.
pub(crate) struct Gateway {
    /// Connected with the identity's token.
    pub(crate) client: Client,
    pub(crate) catalog: Catalog,
    pub(crate) scanners: Scanners,
    pub(crate) bulkheads: Bulkheads,
    pub(crate) locks: Locks,
    /// This process, as it is advertised to clients.
    pub(crate) server: pb::ServerName,
    pub(crate) metrics: Arc<Metrics>,
}

impl Gateway {
    pub(crate) fn new(clients: Clients, server: pb::ServerName, metrics: Arc<Metrics>) -> Gateway {
        let client = clients.main.clone();
        Gateway {
            catalog: Catalog::new(clients, server.clone()),
            scanners: Scanners::new(),
            bulkheads: Bulkheads::default(),
            locks: Locks::default(),
            client,
            server,
            metrics,
        }
    }
}
