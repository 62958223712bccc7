//! `ClientMetaService`, through which clients find the servers without ZooKeeper.

use crate::call::Reply;
use crate::exception::{Exception, Result};
use crate::health::Health;
use crate::{catalog, pb};

/// What the gateway says about the cluster.
pub(crate) struct Registry {
    /// This gateway.
    pub(crate) server: pb::ServerName,
    /// All gateways, if the operator has listed them.
    pub(crate) gateways: Vec<pb::ServerName>,
    pub(crate) health: Health,
}

impl Registry {
    /// `None` if the method is not the registry's. While Tidemark is unreachable, all fail, so that the client takes
    /// another gateway's answer.
    pub(super) fn handle(&self, method: &str) -> Option<Result<Reply>> {
        let cluster_id = self.health.cluster_id();
        let server_name = Some(self.server.clone());
        let reply = match method {
            "GetConnectionRegistry" => return Some(self.connection_registry()),
            "GetClusterId" => Ok(Reply::of(&pb::GetClusterIdResponse {
                cluster_id: cluster_id.clone().ok(),
            })),
            "GetActiveMaster" => Ok(Reply::of(&pb::GetActiveMasterResponse { server_name })),
            "GetMetaRegionLocations" => Ok(Reply::of(&pb::GetMetaRegionLocationsResponse {
                meta_locations: vec![pb::RegionLocation {
                    region_info: catalog::meta_region_info(),
                    server_name,
                    seq_num: 0,
                }],
            })),
            "GetMasters" => Ok(self.masters()),
            "GetBootstrapNodes" => self.bootstrap_nodes(),
            _ => return None,
        };
        Some(cluster_id.and(reply))
    }

    pub(super) fn connection_registry(&self) -> Result<Reply> {
        let cluster_id = self.health.cluster_id()?;
        Ok(Reply::of(&pb::GetConnectionRegistryResponse { cluster_id }))
    }

    fn masters(&self) -> Reply {
        let entry = |server: &pb::ServerName, is_active| pb::GetMastersResponseEntry {
            server_name: server.clone(),
            is_active,
        };
        let own = &self.server;
        let others = self.gateways.iter();
        let others = others.filter(|other| (&other.host_name, other.port) != (&own.host_name, own.port));
        let mut master_servers = vec![entry(own, true)];
        master_servers.extend(others.map(|other| entry(other, false)));
        Reply::of(&pb::GetMastersResponse { master_servers })
    }

    /// A client replaces its configured list with the answer. If that named only this gateway, the client could no
    /// longer move to another. After a failure it keeps its list.
    fn bootstrap_nodes(&self) -> Result<Reply> {
        if self.gateways.is_empty() {
            return Err(Exception::invalid(
                "this gateway does not know the others, so the client keeps its configured servers; to avoid this \
                 warning, start tidemark-hbase with --gateways",
            ));
        }
        let server_name = self.gateways.clone();
        Ok(Reply::of(&pb::GetBootstrapNodesResponse { server_name }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::health::Status;
    use prost::Message;

    fn server(port: u32) -> pb::ServerName {
        pb::ServerName {
            host_name: "h".to_owned(),
            port: Some(port),
            start_code: None,
        }
    }

    #[test]
    fn a_client_is_never_left_with_one_gateway_or_sent_to_one_without_tidemark() {
        let mut registry = Registry {
            server: server(1),
            gateways: Vec::new(),
            health: Health::new(),
        };
        let failure = registry.handle("GetMetaRegionLocations").unwrap().unwrap_err();
        assert!(failure.class.is_retryable());
        registry.health.set(Status::Ready);
        assert!(registry.handle("GetMetaRegionLocations").unwrap().is_ok());
        assert!(registry.handle("GetBootstrapNodes").unwrap().is_err());
        registry.gateways = vec![server(2), server(1)];
        let nodes = registry.handle("GetBootstrapNodes").unwrap().unwrap().message;
        let nodes = pb::GetBootstrapNodesResponse::decode(&nodes[..]).unwrap();
        assert_eq!(nodes.server_name, registry.gateways);
        let masters = pb::GetMastersResponse::decode(&registry.masters().message[..]).unwrap();
        let masters = masters.master_servers.iter();
        let masters: Vec<_> = masters.map(|it| (it.server_name.port(), it.is_active)).collect();
        assert_eq!(masters, [(1, true), (2, false)]);
    }
}
