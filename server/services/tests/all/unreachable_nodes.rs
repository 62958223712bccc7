//! Neighbours that are not what or where they are taken for: silent, off, moved, or of another catalog.

use crate::world::request::*;
use crate::world::{DEADLINE, Node, World, eventually};
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tidemark_base::{ErrorKind, GroupId, NodeId, Reason, TabletId};
use tidemark_catalog::{CatalogForward, Command};
use tidemark_consensus::MessageKind;
use tidemark_proto::internal::{Hello, RaftRequest, internode_client::InternodeClient};
use tidemark_services::rpc::call::{Call, DATA_LIMIT};
use tidemark_services::rpc::errors::from_status;
use tidemark_services::rpc::forward::{Answerer, Forwarding, Repeat, at_leader, leader_of};
use tonic::Status;
use tonic::metadata::MetadataMap;

const TABLET: TabletId = TabletId(2);

fn to_the_leader(repeat: Repeat) -> Forwarding {
    Forwarding {
        repeat,
        answerer: Answerer::Leader,
        onward: true,
    }
}

/// Clients judge a region by this answer and wait half a second for it. A host without power rejects nothing.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_silent_neighbour_does_not_use_up_the_time_of_who_asks_for_the_status() {
    let world = World::start(1).await;
    let node = &world.nodes[0];
    // Connections to it are made, and nobody takes them.
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let register = Command::RegisterNode {
        id: NodeId(2),
        address: silent.local_addr().unwrap().to_string(),
        zone: "zone-2".into(),
        version: "test".into(),
        now_ms: 0,
        incarnation: String::new(),
    };
    node.context.catalog.execute(register).await.unwrap();
    let mut request = tonic::Request::new(tidemark_proto::v1::ClusterStatusRequest { tablets: false });
    // As long as a node waits for a neighbour if it has the time.
    request.set_timeout(Duration::from_secs(1));
    let status = node.cluster().cluster_status(request).await.unwrap().into_inner();
    assert_eq!(
        status.nodes.iter().map(|node| node.alive).collect::<Vec<_>>(),
        [true, false]
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_silent_leader_is_not_waited_for_once_it_has_a_successor() {
    let world = World::start(3).await;
    world.nodes[0].tables().create_table(create("t", &[])).await.unwrap();
    let leader = world.leader(TABLET).await;
    let others: Vec<&Node> = world.nodes.iter().filter(|node| node.id != leader.id).collect();
    let (successor, context) = (others[0].id, &others[1].context);
    eventually("the leader is known", || leader_of(context, TABLET) == Some(leader.id)).await;
    let record = context.catalog.view().tablets[&TABLET].clone();

    let silent = AtomicUsize::new(0);
    // Whoever is asked first never answers.
    let attempt = async |repeat| {
        let call = Call::new(&context.clock, &MetadataMap::new(), DATA_LIMIT);
        let asked = AtomicUsize::new(0);
        let local = |_| async { Ok(()) };
        let remote = |_, _| {
            let first = asked.fetch_add(1, Ordering::Relaxed) == 0;
            silent.fetch_add(usize::from(first), Ordering::Relaxed);
            async move {
                if first {
                    std::future::pending::<()>().await;
                }
                Ok::<(), Status>(())
            }
        };
        at_leader(context, &call, &record, to_the_leader(repeat), local, remote).await
    };
    let moving = async {
        eventually("both are asked", || silent.load(Ordering::Relaxed) == 2).await;
        let replica = leader.context.tablets.get(TABLET).unwrap();
        while leader_of(context, TABLET) == Some(leader.id) {
            // In doubt again, as its documentation says.
            let _ = replica.group().transfer_leadership(successor).await;
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    let all = async { tokio::join!(attempt(Repeat::Once), attempt(Repeat::Risky), moving) };
    let (with_token, without, ()) = tokio::time::timeout(DEADLINE, all)
        .await
        .expect("nobody waits for the silent one");
    assert!(with_token.is_ok(), "{with_token:?}");
    // The first may have done it, and nobody would know a second one for the same.
    assert_eq!(without.unwrap_err().error.kind(), ErrorKind::UnknownOutcome);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_search_for_a_leader_ends_in_time_also_where_hosts_are_off() {
    let world = World::start(3).await;
    world.nodes[0].tables().create_table(create("t", &[])).await.unwrap();
    let context = &world.other(TABLET).await.context;
    let record = context.catalog.view().tablets[&TABLET].clone();
    let call = Call::new(&context.clock, &MetadataMap::new(), DATA_LIMIT);
    let asked = AtomicUsize::new(0);
    let local = |_| async { Ok(()) };
    let remote = |_, _| {
        asked.fetch_add(1, Ordering::Relaxed);
        async {
            tokio::time::sleep(Duration::from_millis(800)).await;
            let off = tonic::ConnectError("nobody is there".into());
            Err::<(), _>(Status::from_error(Box::new(off)))
        }
    };
    let how = to_the_leader(Repeat::Risky);
    let error = at_leader(context, &call, &record, how, local, remote)
        .await
        .unwrap_err()
        .error;
    assert_eq!(
        (error.kind(), error.reason()),
        (ErrorKind::Unavailable, Reason::NoLeader),
        "{error}"
    );
    assert_eq!(asked.into_inner(), 2, "each of the others once");
}

/// All nodes of a region may have new addresses at once: then no catalog can say them, because it has no leader.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_left_its_registered_address_is_found_at_that_of_the_settings() {
    let world = World::start(3).await;
    // A listener that is dropped again: nobody listens on its port.
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let gone = listener.local_addr().unwrap().to_string();
    drop(listener);
    for node in &world.nodes {
        let moved = Command::RegisterNode {
            id: node.id,
            address: gone.clone(),
            zone: format!("zone-{}", node.id.0),
            version: "test".into(),
            now_ms: 0,
            incarnation: node.context.identity.incarnation.clone(),
        };
        // Done when the node has it, which somebody had to send to it.
        node.context.catalog.execute(moved).await.unwrap();
    }
    for node in &world.nodes {
        node.context.catalog.read_barrier().await.unwrap();
        let view = node.context.catalog.view();
        assert!(view.nodes.values().all(|node| node.address == gone));
    }
}

/// Nodes that founded a catalog while they could not ask whether there is one. That of the region must not follow them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_speaks_for_another_catalog_is_rejected_and_ends() {
    let world = World::start(2).await;
    let [one, two] = [&world.nodes[0], &world.nodes[1]];
    let voters = one.context.peers.voters_at(two.id).await.unwrap();
    assert_eq!(voters, BTreeSet::from([one.id, two.id]));

    let mut client = InternodeClient::new(one.channel());
    let message = |from: NodeId, kind: MessageKind| RaftRequest {
        hello: Some(Hello {
            cluster: "test".into(),
            from: from.0,
            to: one.id.0,
            ..Hello::default()
        }),
        group: GroupId::CATALOG.0,
        kind: u32::from(kind.code()),
        ..RaftRequest::default()
    };
    let stranger = NodeId(3);
    for kind in [MessageKind::PreVote, MessageKind::Vote, MessageKind::Append] {
        let rejected = from_status(&client.raft(message(stranger, kind)).await.unwrap_err()).error;
        assert_eq!(rejected.reason(), Reason::CatalogMismatch);
        two.context.peers.note_rejection(&rejected);
        let ended = tokio::time::timeout(Duration::ZERO, two.context.peers.disowned()).await;
        assert!(ended.is_ok(), "who is told so ends");
    }
    // A follower need not vote.
    assert!(client.raft(message(stranger, MessageKind::Wake)).await.is_ok());
}
