//! Admission control: a request holds its permit while it reads, but not while it waits for a leader.

use crate::world::request::*;
use crate::world::{DEADLINE, SCANS_MAX, World, eventually};
use bytes::Bytes;
use futures::{FutureExt, StreamExt};
use std::time::Duration;
use tidemark_base::{ErrorKind, Reason};
use tidemark_proto::v1;
use tidemark_services::ServiceContext;
use tidemark_services::data::aggregate::aggregate;
use tidemark_services::data::digest::digest;
use tidemark_services::data::write_stream;
use tidemark_services::rpc::call::{Call, DATA_TIMEOUT};
use tidemark_services::rpc::errors::from_status;
use tokio::task::coop::unconstrained;
use tonic::metadata::MetadataMap;

/// More than the limit of concurrent reads.
const READS: usize = 200;

fn try_scan(context: &ServiceContext, principal: &Bytes) -> Option<impl Sized + use<>> {
    unconstrained(context.admission.scan(principal, false))
        .now_or_never()?
        .ok()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_waiting_for_a_read_index_hold_no_permit() {
    let world = World::start(1).await;
    let node = &world.nodes[0];
    node.tables().create_table(create("t", &[])).await.unwrap();
    let call = Call::new(&node.context.clock, &MetadataMap::new(), DATA_TIMEOUT);
    let request = || tidemark_services::data::read::read(&node.context, &call, read("t", &["a"]));
    let mut waiting: Vec<_> = (0..READS).map(|_| Box::pin(unconstrained(request()))).collect();
    for one in &mut waiting {
        // Poll once, so that the request waits for its read index.
        let _ = futures::poll!(one);
    }
    let permit = unconstrained(node.context.admission.read(&call.principal)).now_or_never();
    assert!(permit.is_some_and(|permit| permit.is_ok()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scans_waiting_for_a_read_index_hold_no_permit() {
    let world = World::start(1).await;
    let context = &world.nodes[0].context;
    world.nodes[0].tables().create_table(create("t", &[])).await.unwrap();
    let call = Call::new(&context.clock, &MetadataMap::new(), DATA_TIMEOUT);
    let digested = v1::DigestRequest {
        table: "t".into(),
        ..v1::DigestRequest::default()
    };
    for kind in ["scan", "digest"] {
        let request = || match kind {
            "scan" => tidemark_services::data::scan::scan(context, &call, scan("t"))
                .map(drop)
                .boxed_local(),
            _ => digest(context, &call, digested.clone()).map(drop).boxed_local(),
        };
        let mut waiting: Vec<_> = (0..SCANS_MAX).map(|_| request()).collect();
        for one in &mut waiting {
            // Poll once, so that the request waits for its read index.
            let _ = futures::poll!(one);
        }
        assert!(try_scan(context, &call.principal).is_some(), "{kind}");
    }
}

/// A blocking read cannot be interrupted. If an abandoned one released its permit, a client that times out and retries
/// could occupy every blocking thread.
#[test]
fn an_abandoned_aggregate_or_digest_holds_its_permit_until_it_ends() {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    builder.worker_threads(2).max_blocking_threads(1).enable_all();
    builder.build().unwrap().block_on(async {
        let world = World::start(1).await;
        let context = &world.nodes[0].context;
        world.nodes[0].tables().create_table(create("t", &[])).await.unwrap();
        let call = Call::new(&context.clock, &MetadataMap::new(), DATA_TIMEOUT);
        for aggregates in [true, false] {
            let aggregated = v1::AggregateRequest {
                table: "t".into(),
                ..v1::AggregateRequest::default()
            };
            let digested = v1::DigestRequest {
                table: "t".into(),
                ..v1::DigestRequest::default()
            };
            let full_scan = || {
                if aggregates {
                    aggregate(context, &call, aggregated.clone())
                        .then(|stream| stream.unwrap().for_each(|_| async {}))
                        .boxed_local()
                } else {
                    digest(context, &call, digested.clone())
                        .then(|stream| stream.unwrap().for_each(|_| async {}))
                        .boxed_local()
                }
            };
            // Occupy the only blocking thread, so that the scan cannot finish.
            let (free, busy) = std::sync::mpsc::sync_channel::<()>(0);
            let blocked = tidemark_runtime::spawn_blocking(move || busy.recv().is_err());
            let others: Vec<_> = (1..SCANS_MAX)
                .map(|other| try_scan(context, &other.to_string().into()).unwrap())
                .collect();
            let leaving = async {
                while try_scan(context, &call.principal).is_some() {
                    let _ = tokio::time::timeout(Duration::from_millis(50), full_scan()).await;
                }
            };
            let left = tokio::time::timeout(DEADLINE, leaving).await;
            assert!(left.is_ok(), "an abandoned scan must keep its permit");
            drop(free);
            assert!(blocked.await.unwrap());
            eventually("the scan has ended", || try_scan(context, &call.principal).is_some()).await;
            drop(others);
        }
    });
}

/// A client treats a stream that ends without an error as complete, but this one has requests without a response.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_stream_whose_responses_are_not_read_ends_with_an_error() {
    const REQUESTS: u64 = 200;
    let world = World::start(1).await;
    let node = &world.nodes[0];
    node.tables().create_table(create("t", &[])).await.unwrap();
    let request = |id: u64| {
        Ok(v1::WriteStreamRequest {
            timeout_ms: 0,
            id,
            write: Some(write("t", vec![put("a", "m", "q", 1, "x")])),
        })
    };
    let requests = futures::stream::iter((0..REQUESTS).map(request));
    let stall_timeout = Duration::from_millis(50);
    let responses = write_stream::serve(
        node.context.clone(),
        MetadataMap::new(),
        Default::default(),
        requests,
        stall_timeout,
    );
    let mut responses = responses.into_inner();
    eventually("the server aborts the stream", || responses.is_closed()).await;
    let mut received = 0;
    let error = loop {
        match responses.recv().await.expect("the stream's final status") {
            Ok(_) => received += 1,
            Err(status) => break from_status(&status).error,
        }
    };
    assert_eq!(
        (error.kind(), error.reason()),
        (ErrorKind::UnknownOutcome, Reason::ClientStalled)
    );
    assert!(received < REQUESTS);
}

/// INV-66.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_that_expands_needs_more_of_the_budget() {
    let world = World::start(1).await;
    let context = &world.nodes[0].context;
    world.nodes[0].tables().create_table(create("t", &[])).await.unwrap();
    let mut row = put(&"r".repeat(2_048), "m", "q", 1, "x");
    row.mutations = (0..10_000)
        .flat_map(|at| put("r", "m", "q", at, "x").mutations)
        .collect();
    let call = Call::new(&context.clock, &MetadataMap::new(), DATA_TIMEOUT);
    let request = write("t", vec![row]);
    assert!(prost::Message::encoded_len(&request) < 1 << 20);
    let _all_but_two_mib = context.admission.write(&call, 62 << 20).unwrap();
    let refused = tidemark_services::data::write::write(context, &call, request).await;
    assert_eq!(refused.unwrap_err().error.reason(), Reason::NodeBusy);
}
