//! Every call is counted once, by its final status.

use crate::world::request::*;
use crate::world::{World, eventually};
use tidemark_base::TabletId;
use tidemark_proto::v1;
use tidemark_services::rpc::errors::from_status;
use tower::ServiceExt;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_scan_that_fails_midway_is_counted_as_a_failure() {
    let world = World::start(1).await;
    let node = &world.nodes[0];
    node.tables().create_table(create("t", &["m"])).await.unwrap();
    world.leader(TabletId(2)).await;
    world.leader(TabletId(3)).await;
    node.data()
        .write(write("t", vec![put("a", "m", "q", 1, "1")]))
        .await
        .unwrap();
    drain(node.data().scan(scan("t")).await.unwrap().into_inner())
        .await
        .unwrap();
    assert_eq!(node.calls("Data.Scan", "OK"), 1);

    node.context.host.stop_group(TabletId(3).group()).await;
    let mut stream = node.data().scan(scan("t")).await.unwrap().into_inner();
    assert!(stream.message().await.unwrap().is_some(), "the first tablet is served");
    let kind = from_status(&drain(stream).await.unwrap_err()).error.kind();
    assert_eq!(node.calls("Data.Scan", kind.name()), 1, "{kind:?}");
    assert_eq!(node.calls("Data.Scan", "OK"), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejected_and_cancelled_calls_are_counted_without_the_callers_text() {
    let world = World::start(1).await;
    let node = &world.nodes[0];
    node.data().read(read("missing", &["a"])).await.unwrap_err();
    assert_eq!(node.calls("Data.Read", "NOT_FOUND"), 1);

    let request = http::Request::post("/tidemark.v1.Data/Invented").body(tonic::body::Body::empty());
    node.channel().oneshot(request.unwrap()).await.unwrap();
    assert_eq!(node.calls("unknown", "UNSUPPORTED"), 1);
    assert!(!node.metrics.encode().contains("Invented"));

    // A watch never ends by itself.
    let mut health = tonic_health::pb::health_client::HealthClient::new(node.channel());
    let watch = health
        .watch(tonic_health::pb::HealthCheckRequest::default())
        .await
        .unwrap();
    drop(watch);
    eventually("the watch is counted", || node.calls("Health.Watch", "CANCELLED") == 1).await;
    assert_eq!(node.calls("Health.Watch", "OK"), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_writes_of_a_stream_are_counted_apart_from_the_stream() {
    let world = World::start(1).await;
    let node = &world.nodes[0];
    let request = v1::WriteStreamRequest {
        timeout_ms: 0,
        id: 1,
        write: Some(write("missing", vec![put("a", "m", "q", 1, "1")])),
    };
    let responses = node.data().write_stream(futures::stream::iter([request])).await;
    let mut responses = responses.unwrap().into_inner();
    while responses.message().await.unwrap().is_some() {}
    assert_eq!(node.calls("Data.WriteStream.Write", "NOT_FOUND"), 1);
    assert_eq!(node.calls("Data.WriteStream", "OK"), 1);
}
