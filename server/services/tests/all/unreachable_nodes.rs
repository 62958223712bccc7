//! Nodes that are unresponsive, powered off, at a new address, or members of another catalog.

use crate::world::request::*;
use crate::world::{DEADLINE, Node, World, eventually};
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tidemark_admin::cluster::ClusterService;
use tidemark_base::{ErrorKind, GroupId, NodeId, Reason, TabletId};
use tidemark_catalog::{CatalogForward, Command};
use tidemark_consensus::MessageKind;
use tidemark_proto::internal::{RaftRequest, RequestHeader, internode_client::InternodeClient};
use tidemark_proto::v1::cluster_server::Cluster;
use tidemark_services::rpc::call::{Call, DATA_TIMEOUT};
use tidemark_services::rpc::errors::from_wire;
use tidemark_services::rpc::forward::{Forwarding, Idempotency, ReplicaChoice, at_leader, leader_of};
use tonic::Status;
use tonic::metadata::MetadataMap;

const TABLET: TabletId = TabletId(2);

fn to_the_leader(idempotency: Idempotency) -> Forwarding {
    Forwarding {
        idempotency,
        replicas: ReplicaChoice::Leader,
        retry_elsewhere: true,
    }
}

/// A powered-off host does not even reset connections.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_status_responds_in_time_despite_an_unresponsive_node() {
    let world = World::start(1).await;
    let node = &world.nodes[0];
    // This listener completes TCP handshakes but never serves a request.
    let unresponsive = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let register = Command::RegisterNode {
        id: NodeId(2),
        address: unresponsive.local_addr().unwrap().to_string(),
        zone: "zone-2".into(),
        version: "test".into(),
        now_ms: 0,
        incarnation: String::new(),
        supported: tidemark_base::VersionRange::RELEASE,
    };
    node.context.catalog.execute(register).await.unwrap();
    let mut request = tonic::Request::new(tidemark_proto::v1::ClusterStatusRequest {
        tablets: false,
        ..Default::default()
    });
    // Equal to the default ping timeout.
    request.set_timeout(Duration::from_secs(1));
    // Call the service directly: its own timers fire in order however slow the machine is, unlike a client's.
    let service = ClusterService::new(node.context.clone());
    let status = service.cluster_status(request).await.unwrap().into_inner();
    assert_eq!(
        status.nodes.iter().map(|node| node.alive).collect::<Vec<_>>(),
        [true, false]
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forwarding_stops_waiting_for_an_unresponsive_leader_once_it_is_replaced() {
    let world = World::start(3).await;
    world.nodes[0].tables().create_table(create("t", &[])).await.unwrap();
    let leader = world.leader(TABLET).await;
    let others: Vec<&Node> = world.nodes.iter().filter(|node| node.id != leader.id).collect();
    let (successor, context) = (others[0].id, &others[1].context);
    eventually("the leader is known", || leader_of(context, TABLET) == Some(leader.id)).await;
    let record = context.catalog.view().tablets[&TABLET].clone();

    let unresponsive = AtomicUsize::new(0);
    // The first node that is tried never responds.
    let attempt = async |idempotency| {
        let call = Call::new(&context.clock, &MetadataMap::new(), DATA_TIMEOUT);
        let attempts = AtomicUsize::new(0);
        let local = |_| async { Ok(()) };
        let remote = |_, _| {
            let first = attempts.fetch_add(1, Ordering::Relaxed) == 0;
            unresponsive.fetch_add(usize::from(first), Ordering::Relaxed);
            async move {
                if first {
                    std::future::pending::<()>().await;
                }
                Ok::<(), Status>(())
            }
        };
        at_leader(context, &call, &record, to_the_leader(idempotency), local, remote).await
    };
    let moving = async {
        eventually("both requests were sent", || unresponsive.load(Ordering::Relaxed) == 2).await;
        let replica = leader.context.tablets.get(TABLET).unwrap();
        while leader_of(context, TABLET) == Some(leader.id) {
            // The transfer may fail, so retry until the leader has changed.
            let _ = replica.group().transfer_leader(successor).await;
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    let all = async { tokio::join!(attempt(Idempotency::RequestId), attempt(Idempotency::None), moving) };
    let (with_request_id, without, ()) = tokio::time::timeout(DEADLINE, all)
        .await
        .expect("no request waits for the unresponsive node");
    assert!(with_request_id.is_ok(), "{with_request_id:?}");
    // The first attempt may have been applied, and without a request ID a retry could not be deduplicated.
    assert_eq!(without.unwrap_err().error.kind(), ErrorKind::UnknownOutcome);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_connects_count_towards_the_leader_search_timeout() {
    let world = World::start(3).await;
    world.nodes[0].tables().create_table(create("t", &[])).await.unwrap();
    let context = &world.other(TABLET).await.context;
    let record = context.catalog.view().tablets[&TABLET].clone();
    let call = Call::new(&context.clock, &MetadataMap::new(), DATA_TIMEOUT);
    let attempts = AtomicUsize::new(0);
    let local = |_| async { Ok(()) };
    let remote = |_, _| {
        attempts.fetch_add(1, Ordering::Relaxed);
        async {
            tokio::time::sleep(Duration::from_millis(800)).await;
            let off = tonic::ConnectError("host unreachable".into());
            Err::<(), _>(Status::from_error(Box::new(off)))
        }
    };
    let policy = to_the_leader(Idempotency::None);
    let error = at_leader(context, &call, &record, policy, local, remote)
        .await
        .unwrap_err()
        .error;
    assert_eq!(
        (error.kind(), error.reason()),
        (ErrorKind::Unavailable, Reason::NoLeader),
        "{error}"
    );
    assert_eq!(attempts.into_inner(), 2, "each other node is tried once");
}

/// If all nodes of a region move at once, the catalog has no leader and cannot record the new addresses.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_with_a_stale_catalog_address_is_reached_at_its_seed_address() {
    let world = World::start(3).await;
    let gone = "127.0.0.1:1".to_owned();
    for node in &world.nodes {
        let moved = Command::RegisterNode {
            id: node.id,
            address: gone.clone(),
            zone: format!("zone-{}", node.id.0),
            version: "test".into(),
            now_ms: 0,
            incarnation: node.context.identity.incarnation.clone(),
            supported: tidemark_base::VersionRange::RELEASE,
        };
        // This returns only after the change has been replicated to the node, which proves that it is reachable.
        node.context.catalog.execute(moved).await.unwrap();
    }
    for node in &world.nodes {
        node.context.catalog.read_barrier().await.unwrap();
        let view = node.context.catalog.view();
        assert!(view.nodes.values().all(|node| node.address == gone));
    }
}

/// Nodes that could not reach the existing catalog may have bootstrapped a second one. The region must not follow them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_voter_of_another_catalog_is_rejected_fatally() {
    let world = World::start(2).await;
    let [one, two] = [&world.nodes[0], &world.nodes[1]];
    let voters = one.context.nodes.voters_at(two.id).await.unwrap();
    assert_eq!(voters, BTreeSet::from([one.id, two.id]));

    let mut client = InternodeClient::new(one.channel());
    let message = |from: NodeId, kind: MessageKind| RaftRequest {
        header: Some(RequestHeader {
            cluster: "test".into(),
            from: from.0,
            to: one.id.0,
            from_address: two.address.clone(),
            region: 1,
            ..RequestHeader::default()
        }),
        group: GroupId::CATALOG.0,
        kind: u32::from(kind.code()),
        timeout_ms: 30_000,
        ..RaftRequest::default()
    };
    let mut send = async |from, kind| {
        let responses = client
            .raft_stream(tokio_stream::once(message(from, kind)))
            .await
            .unwrap();
        let error = responses.into_inner().message().await.unwrap().unwrap().error;
        (!error.is_empty()).then(|| from_wire(&prost::Message::decode(error).unwrap()))
    };
    let outsider = NodeId(3);
    for kind in [MessageKind::PreVote, MessageKind::Vote, MessageKind::Append] {
        let rejected = send(outsider, kind).await.unwrap();
        assert_eq!(rejected.reason(), Reason::CatalogMismatch);
        two.context.nodes.note_rejection(&rejected);
        let ended = tokio::time::timeout(Duration::ZERO, two.context.nodes.fatal_rejection()).await;
        assert!(ended.is_ok(), "the rejected node shuts down");
    }
    // A non-voting follower may send this message.
    assert_eq!(send(outsider, MessageKind::Wake).await, None);
}
