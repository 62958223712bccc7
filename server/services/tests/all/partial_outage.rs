//! Errors during partial outages: a node never reports a definite result that it cannot prove.

use crate::world::request::*;
use crate::world::{DEADLINE, World};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tidemark_base::{Error, ErrorKind, Reason, TabletId};
use tidemark_proto::v1;
use tidemark_services::rpc::call::{Call, DATA_TIMEOUT};
use tidemark_services::rpc::errors::{from_status, from_wire, to_status};
use tidemark_services::rpc::forward::{Forwarding, Idempotency, ReplicaChoice, at_leader};
use tonic::Status;
use tonic::metadata::MetadataMap;

const TABLET: TabletId = TabletId(2);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn not_found_is_not_reported_while_the_catalog_is_unavailable() {
    let world = World::start(3).await;
    let node = &world.nodes[0];
    node.tables().create_table(create("t", &[])).await.unwrap();
    world.nodes[1].kill().await;
    world.nodes[2].kill().await;

    let assert_unavailable = |status: Status| {
        let error = from_status(&status).error;
        assert_eq!(
            (error.kind(), error.reason()),
            (ErrorKind::Unavailable, Reason::NoQuorum),
            "{error}"
        );
        assert!(error.delay().is_some());
    };
    assert_unavailable(node.data().read(read("u", &["a"])).await.unwrap_err());
    assert_unavailable(node.data().scan(scan("u")).await.unwrap_err());
    let put_in_u = write("u", vec![put("a", "m", "q", 1, "1")]);
    assert_unavailable(node.data().write(put_in_u).await.unwrap_err());
    assert_unavailable(
        node.tables()
            .list_tables(v1::ListTablesRequest::default())
            .await
            .unwrap_err(),
    );
    assert_unavailable(
        node.replication()
            .list_peers(v1::ListPeersRequest {})
            .await
            .unwrap_err(),
    );
    let table = |name: &str| v1::GetTableRequest { name: name.into() };
    assert_unavailable(node.tables().get_table(table("u")).await.unwrap_err());
    let routing = |table: &str| v1::GetRoutingRequest { table: table.into() };
    assert_unavailable(node.tables().get_routing(routing("u")).await.unwrap_err());

    // A known table is served from the local view. An unknown family may have been created since.
    assert_eq!(
        node.tables().get_table(table("t")).await.unwrap().into_inner().name,
        "t"
    );
    assert!(node.tables().get_routing(routing("t")).await.is_ok());
    let unknown_family = write("t", vec![put("a", "n", "q", 1, "1")]);
    let written = node.data().write(unknown_family).await.unwrap().into_inner();
    let error = from_wire(written.failures[0].error.as_ref().unwrap());
    assert_eq!(error.reason(), Reason::NoQuorum, "{error}");
}

/// If each request repeated the leader search in turn, most of them would time out.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stream_of_writes_searches_for_a_leader_once() {
    const REQUESTS: u64 = 100;
    let world = World::start(3).await;
    world.nodes[0].tables().create_table(create("t", &[])).await.unwrap();
    let survivor = world.other(TABLET).await;
    for node in world.nodes.iter().filter(|node| node.id != survivor.id) {
        node.kill().await;
    }
    let request = |id: u64| v1::WriteStreamRequest {
        timeout_ms: 0,
        id,
        write: Some(write("t", vec![put("a", "m", "q", 1, "v")])),
    };
    let requests: Vec<_> = (0..REQUESTS).map(request).collect();
    let responses = survivor
        .data()
        .write_stream(tokio_stream::iter(requests))
        .await
        .unwrap();
    let mut responses = responses.into_inner();
    let all = async {
        let mut searched = 0;
        for _ in 0..REQUESTS {
            let response = responses.message().await.unwrap().unwrap();
            let Some(v1::write_stream_response::Result::Error(error)) = response.result else {
                panic!("expected an error from a leaderless tablet: {response:?}")
            };
            // The first requests may have been sent to the old leader.
            searched += u64::from(from_wire(&error).reason() == Reason::NoLeader);
        }
        assert!(searched > REQUESTS / 2, "{searched}");
    };
    // One search per request would take REQUESTS * 1.5 s, five times this deadline.
    tokio::time::timeout(DEADLINE, all)
        .await
        .expect("the requests share one leader search");
}

/// Addresses get reused, and a staging cluster may have the same names and IDs as the production cluster.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_cluster_at_a_dead_nodes_address_rejects_forwarded_writes() {
    let (world, foreign) = (World::start(3).await, World::start(1).await);
    for region in [&world, &foreign] {
        region.nodes[0].tables().create_table(create("t", &[])).await.unwrap();
    }
    let foreign_node = foreign.leader(TABLET).await;
    let survivor = world.other(TABLET).await;
    for node in world.nodes.iter().filter(|node| node.id != survivor.id) {
        node.replace_with(foreign_node).await;
    }
    // The first writes may use connections to the killed nodes.
    let mut reasons = Vec::new();
    while reasons.last().is_none_or(|reason| *reason != Reason::NoLeader) {
        assert!(reasons.len() < 10, "{reasons:?}");
        let written = survivor
            .data()
            .write(write("t", vec![put("a", "m", "q", 1, "v")]))
            .await;
        reasons.push(from_status(&written.unwrap_err()).error.reason());
    }
    let there = foreign_node.data().read(read("t", &["a"])).await.unwrap().into_inner();
    assert_eq!(there.rows, []);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unknown_outcome_overrides_later_failures() {
    let world = World::start(3).await;
    world.nodes[0].tables().create_table(create("t", &[])).await.unwrap();
    world.leader(TABLET).await;
    let context = &world.other(TABLET).await.context;
    let record = context.catalog.view().tablets[&TABLET].clone();

    // The connection to the first node breaks during the request, and the other nodes reject it.
    let attempt = async |idempotency, rejection: Error| {
        let call = Call::new(&context.clock, &MetadataMap::new(), DATA_TIMEOUT);
        let policy = Forwarding {
            idempotency,
            replicas: ReplicaChoice::Leader,
            retry_elsewhere: true,
        };
        let attempts = AtomicUsize::new(0);
        let local = |_| async { Ok(()) };
        let remote = |_, _| {
            let first = attempts.fetch_add(1, Ordering::Relaxed) == 0;
            let status = if first {
                Status::unavailable("connection reset")
            } else {
                to_status(&rejection, None)
            };
            async move { Err(status) }
        };
        let failure = at_leader(context, &call, &record, policy, local, remote)
            .await
            .unwrap_err();
        assert!(attempts.into_inner() > 1 || idempotency == Idempotency::None);
        failure.error
    };
    let gone = || Error::new(ErrorKind::NotFound, Reason::FamilyNotFound, "m");
    let not_leader = || Error::new(ErrorKind::NotLeader, Reason::NotLeader, "m");
    assert_eq!(attempt(Idempotency::ReadOnly, gone()).await, gone());
    for rejection in [gone(), not_leader()] {
        let error = attempt(Idempotency::RequestId, rejection.clone()).await;
        assert_eq!(error.kind(), ErrorKind::UnknownOutcome, "{rejection}: {error}");
        assert!(!error.next_action().is_empty());
    }
    assert_eq!(
        attempt(Idempotency::None, gone()).await.kind(),
        ErrorKind::UnknownOutcome
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_scan_of_several_tablets_may_take_longer_than_the_time_to_its_first_message() {
    const LIMIT: Duration = Duration::from_secs(3);
    let world = World::start(3).await;
    world.nodes[0].tables().create_table(create("t", &["m"])).await.unwrap();
    world.leader(TABLET).await;
    // The last tablet is remote, so its scan is a forwarded request with a deadline.
    let node = world.other(TabletId(3)).await;
    let value = "x".repeat(256 << 10);
    for request in 0..4 {
        let rows = (0..16).map(|row| put(&format!("a{request}-{row:02}"), "m", "q", 1, &value));
        node.data().write(write("t", rows.collect())).await.unwrap();
    }
    node.data()
        .write(write("t", vec![put("z", "m", "q", 1, "last")]))
        .await
        .unwrap();

    let mut request = tonic::Request::new(scan("t"));
    request.set_timeout(LIMIT);
    let over = tokio::time::Instant::now() + LIMIT;
    let mut stream = node.data().scan(request).await.unwrap().into_inner();
    let first = stream.message().await.unwrap().unwrap();
    // The remaining data far exceeds the buffers, so the scan stays in its first tablet until the deadline has passed.
    tokio::time::sleep_until(over).await;
    let mut messages = vec![first];
    messages.extend(drain(stream).await.unwrap());
    let rows = rows_of(messages);
    assert_eq!(rows.len(), 4 * 16 + 1);
    assert_eq!(format_cells(&rows[64..]), ["z=last"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_missing_link_is_not_reported_while_the_catalog_is_unavailable() {
    use tidemark_proto::region::{RegionId, ReleaseTableRequest, ShipChunk, ShipRequest, region_client::RegionClient};
    let world = World::start(3).await;
    let node = &world.nodes[0];
    let peer = v1::Peer {
        name: "west".into(),
        region_id: 2,
        addresses: vec!["127.0.0.1:1".into()],
    };
    let add = v1::AddPeerRequest { peer: Some(peer) };
    node.replication().add_peer(add).await.unwrap();
    world.nodes[1].kill().await;
    world.nodes[2].kill().await;
    let from = Some(RegionId {
        cluster_id: "c2".into(),
        name: "west".into(),
        id: 2,
    });
    let release = ReleaseTableRequest {
        from: from.clone(),
        table: "made_meanwhile".into(),
    };
    let mut client = RegionClient::new(node.channel());
    let status = client.release_table(to_region_1(release)).await.unwrap_err();
    assert_eq!(from_status(&status).error.reason(), Reason::NoQuorum);
    // The same applies to `Ship`.
    let ship = ShipRequest {
        from,
        table: "made_meanwhile".into(),
        tablet: 2,
        first_seq: 1,
        last_seq: 1,
        ..ShipRequest::default()
    };
    let chunks = tokio_stream::once(ShipChunk {
        header: Some(ship),
        ..ShipChunk::default()
    });
    let mut replies = client.ship(to_region_1(chunks)).await.unwrap().into_inner();
    let status = replies.message().await.unwrap_err();
    assert_eq!(from_status(&status).error.reason(), Reason::NoQuorum);
}

fn to_region_1<T>(message: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request.metadata_mut().insert("tidemark-region", 1.into());
    request
}
