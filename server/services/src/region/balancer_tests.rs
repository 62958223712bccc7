//! A peer region behind one address, at which each connection reaches the next node.

use crate::region::client::RegionClients;
use crate::region::transport::tests::{Node, TIMEOUT, batch, identity};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tidemark_base::{Error, ErrorKind, Reason, RegionId, Result};
use tidemark_catalog::PeerRecord;
use tidemark_proto::Accepted;
use tidemark_proto::Dialer;
use tidemark_proto::dial::{ByteStream, Dial, Dialing};
use tidemark_proto::region::ShipResponse;
use tidemark_proto::region::region_server::RegionServer;
use tidemark_replication::PeerConnector;
use tidemark_runtime::ManualClock;
use tokio_stream::StreamExt;

struct Balancer {
    /// The response of each node.
    nodes: Vec<Result<ShipResponse>>,
    connections: AtomicUsize,
}

impl Dial for Balancer {
    fn dial(&self, _: String) -> Dialing {
        let turn = self.connections.fetch_add(1, Ordering::Relaxed);
        let node = Node(self.nodes[turn % self.nodes.len()].clone());
        let (near, far) = tokio::io::duplex(1 << 16);
        let accepted = tokio_stream::once(std::io::Result::Ok(Accepted(Box::new(far))));
        let server = tonic::transport::Server::builder().add_service(RegionServer::new(node));
        tokio::spawn(server.serve_with_incoming(accepted.chain(tokio_stream::pending())));
        Box::pin(async move { Ok(Box::new(near) as Box<dyn ByteStream>) })
    }
}

#[tokio::test(start_paused = true)]
async fn a_link_leaves_failing_nodes_behind_a_load_balancer_and_stays_with_a_healthy_one() {
    let wrong_clock = ShipResponse {
        clock_ahead: true,
        ..ShipResponse::default()
    };
    let full_disk = Error::new(ErrorKind::StorageFull, Reason::DiskFull, "m");
    let balancer = Arc::new(Balancer {
        nodes: vec![Err(full_disk), Ok(wrong_clock), Ok(ShipResponse::default())],
        connections: AtomicUsize::new(0),
    });
    let peer = PeerRecord {
        name: "west".into(),
        region: RegionId(2),
        addresses: vec!["balancer:7311".into()],
        cluster_id: None,
    };
    let clock = ManualClock::new(1 << 50);
    let clients = RegionClients::new(identity(1), Dialer::through(balancer.clone()), clock.shared());
    let link = clients.link(&peer);
    let mut accepted = Vec::new();
    for _ in 0..12 {
        let shipped = link.ship(batch(1, 2, 0), TIMEOUT).await;
        accepted.push(shipped.is_ok_and(|shipped| !shipped.clock_quarantine));
        clock.advance(Duration::from_secs(1));
    }
    assert_eq!(accepted, [[false; 6], [true; 6]].concat());
    assert_eq!(balancer.connections.load(Ordering::Relaxed), 3);
}
