//! The state that a handler works with.

use crate::catalog::{Catalog, Clients};
use crate::locks::Locks;
use crate::metrics::Metrics;
use crate::pb;
use crate::read::Scanners;
use std::sync::Arc;
use tidemark_client::Client;

/// What the connections of one identity share. Identities share no cache and no scanner, since their grants differ.
pub(crate) struct Gateway {
    /// Connected with the identity's token.
    pub(crate) client: Client,
    pub(crate) catalog: Catalog,
    pub(crate) scanners: Scanners,
    pub(crate) locks: Locks,
    /// This process, as it is advertised to clients.
    pub(crate) server: pb::ServerName,
    /// What all gateways of this Tidemark cluster report as HBase's cluster ID: a UUID.
    pub(crate) cluster_id: String,
    pub(crate) metrics: Arc<Metrics>,
}

impl Gateway {
    pub(crate) fn new(clients: Clients, server: pb::ServerName, metrics: Arc<Metrics>) -> Gateway {
        let client = clients.main.clone();
        Gateway {
            catalog: Catalog::new(clients, server.clone()),
            scanners: Scanners::new(),
            locks: Locks::default(),
            cluster_id: cluster_id(&client.cluster()),
            client,
            server,
            metrics,
        }
    }
}

/// Derived from the name, so that gateways agree without storing it. HBase's replication parses it as a UUID.
pub(crate) fn cluster_id(cluster: &str) -> String {
    let hex = format!("{:032x}", xxhash_rust::xxh3::xxh3_128(cluster.as_bytes()));
    [&hex[..8], &hex[8..12], &hex[12..16], &hex[16..20], &hex[20..]].join("-")
}
