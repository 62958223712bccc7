//! The fake `Cluster` service, which responds to health probes.

use super::{Node, State};
use tidemark_proto::v1;
use tonic::{Request, Response, Status};

#[tonic::async_trait]
impl v1::cluster_server::Cluster for Node {
    async fn list_nodes(&self, _: Request<v1::ListNodesRequest>) -> Result<Response<v1::ListNodesResponse>, Status> {
        Err(Status::unimplemented("not implemented by the fake"))
    }

    async fn list_requests(
        &self,
        _: Request<v1::ListRequestsRequest>,
    ) -> Result<Response<v1::ListRequestsResponse>, Status> {
        Err(Status::unimplemented("not implemented by the fake"))
    }

    async fn cancel_request(
        &self,
        _: Request<v1::CancelRequestRequest>,
    ) -> Result<Response<v1::CancelRequestResponse>, Status> {
        Err(Status::unimplemented("not implemented by the fake"))
    }

    async fn set_node_state(
        &self,
        _: Request<v1::SetNodeStateRequest>,
    ) -> Result<Response<v1::SetNodeStateResponse>, Status> {
        Err(Status::unimplemented("not implemented by the fake"))
    }

    async fn confirm_move(
        &self,
        _: Request<v1::ConfirmMoveRequest>,
    ) -> Result<Response<v1::ConfirmMoveResponse>, Status> {
        Err(Status::unimplemented("not implemented by the fake"))
    }

    async fn finalize(&self, _: Request<v1::FinalizeRequest>) -> Result<Response<v1::FinalizeResponse>, Status> {
        Err(Status::unimplemented("not implemented by the fake"))
    }

    async fn recover(&self, _: Request<v1::RecoverRequest>) -> Result<Response<v1::RecoverResponse>, Status> {
        Err(Status::unimplemented("not implemented by the fake"))
    }

    async fn detach(&self, _: Request<v1::DetachRequest>) -> Result<Response<v1::DetachResponse>, Status> {
        Err(Status::unimplemented("not implemented by the fake"))
    }

    async fn cluster_health(
        &self,
        _: Request<v1::ClusterHealthRequest>,
    ) -> Result<Response<v1::ClusterHealthResponse>, Status> {
        Err(Status::unimplemented("not implemented by the fake"))
    }

    async fn cluster_status(
        &self,
        _: Request<v1::ClusterStatusRequest>,
    ) -> Result<Response<v1::ClusterStatusResponse>, Status> {
        Err(Status::unimplemented("not implemented by the fake"))
    }

    async fn probe(&self, request: Request<v1::ProbeRequest>) -> Result<Response<v1::ProbeResponse>, Status> {
        self.hang_if_silent("probe").await;
        let request = request.into_inner();
        let mut state = self.state.lock();
        state.probes += 1;
        let mut own = report(&state, self.at, &request.tables);
        if request.wait_ms > 0 && state.cut_off != Some(self.at) {
            for at in 0..state.addresses.len() {
                let is_absent = state.killed.contains(&at) || [state.silent, state.cut_off].contains(&Some(at));
                if at != self.at && !is_absent {
                    own.others.push(report(&state, at, &request.tables));
                }
            }
        }
        let mut response = Response::new(own);
        self.identify(&state, response.metadata_mut());
        Ok(response)
    }
}

/// Like an idle leader, a node reports its tablets as writable even if the other nodes are down.
fn report(state: &State, at: usize, tables: &[String]) -> v1::ProbeResponse {
    let can_write = state.healthy && !state.disks_low && !state.clocks_untrusted;
    let led = state.tablets.iter().filter(|t| can_write && t.leader == at);
    let table = v1::TableProbe {
        incomplete: state.incomplete,
        ownership: state.ownership.current.clone().filter(|_| !state.ownership.hidden),
        name: "t".into(),
        rolled_back: state.rolled_back,
        replica_sets: vec![v1::ReplicaSet {
            nodes: (1..=state.addresses.len() as u64).collect(),
            tablets: state.tablets.iter().map(|t| t.id).collect(),
        }],
        writable: led.map(|t| t.id).collect(),
        ..v1::TableProbe::default()
    };
    let table = match state.routing_rejected {
        Some("PERMISSION_DENIED") => v1::TableProbe {
            name: table.name,
            ..v1::TableProbe::default()
        },
        _ => table,
    };
    let exists = state.routing_rejected != Some("NOT_FOUND") && tables.contains(&table.name);
    let node = |(at, address): (usize, &String)| v1::Node {
        id: at as u64 + 1,
        address: address.clone(),
        zone: String::new(),
    };
    v1::ProbeResponse {
        region: state.region.clone(),
        node: at as u64 + 1,
        catalog_revision: 1,
        nodes: state.addresses.iter().enumerate().map(node).collect(),
        disk_low: state.disks_low,
        clock_untrusted: state.clocks_untrusted,
        tables: exists.then_some(table).into_iter().collect(),
        ..v1::ProbeResponse::default()
    }
}
