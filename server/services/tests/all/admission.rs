//! What one node takes on at a time: counted for as long as it lasts, and not before it begins.

use crate::world::request::*;
use crate::world::{DEADLINE, SCANS_MAX, World, eventually};
use futures::FutureExt;
use std::time::Duration;
use tidemark_base::{ErrorKind, Reason};
use tidemark_proto::v1;
use tidemark_services::data::aggregate::aggregate;
use tidemark_services::data::digest::digest;
use tidemark_services::data::write_stream;
use tidemark_services::rpc::call::{Call, DATA_LIMIT};
use tidemark_services::rpc::errors::from_status;
use tokio::task::coop::unconstrained;
use tonic::metadata::MetadataMap;

/// More than may be under way.
const READS: usize = 200;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_that_wait_for_their_leader_leave_the_turns_to_others() {
    let world = World::start(1).await;
    let node = &world.nodes[0];
    node.tables().create_table(create("t", &[])).await.unwrap();
    let call = Call::new(&node.context.clock, &MetadataMap::new(), DATA_LIMIT);
    let ask = || tidemark_services::data::read::read(&node.context, &call, read("t", &["a"]));
    let mut waiting: Vec<_> = (0..READS).map(|_| Box::pin(unconstrained(ask()))).collect();
    for one in &mut waiting {
        // As far as it gets without waiting: the leader is not confirmed yet.
        let _ = futures::poll!(one);
    }
    let turn = unconstrained(node.context.admission.read()).now_or_never();
    assert!(turn.is_some_and(|turn| turn.is_ok()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scans_that_wait_for_their_leader_leave_the_turns_to_others() {
    let world = World::start(1).await;
    let context = &world.nodes[0].context;
    world.nodes[0].tables().create_table(create("t", &[])).await.unwrap();
    let call = Call::new(&context.clock, &MetadataMap::new(), DATA_LIMIT);
    let aggregated = v1::AggregateRequest {
        table: "t".into(),
        ..v1::AggregateRequest::default()
    };
    let digested = v1::DigestRequest {
        table: "t".into(),
        ..v1::DigestRequest::default()
    };
    for kind in ["scan", "aggregate", "digest"] {
        let ask = || match kind {
            "scan" => tidemark_services::data::scan::scan(context, &call, scan("t"))
                .map(drop)
                .boxed_local(),
            "aggregate" => aggregate(context, &call, aggregated.clone()).map(drop).boxed_local(),
            _ => digest(context, &call, digested.clone()).map(drop).boxed_local(),
        };
        let mut waiting: Vec<_> = (0..SCANS_MAX).map(|_| ask()).collect();
        for one in &mut waiting {
            // As far as it gets without waiting: the leader is not confirmed yet.
            let _ = futures::poll!(one);
        }
        assert!(context.admission.scan().is_ok(), "{kind}");
    }
}

/// A thread that reads cannot be called back. If one that nobody waits for did not count, a request that is given up and repeated would
/// take all of them.
#[test]
fn a_pass_over_a_tablet_counts_as_a_scan_until_it_ends() {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    builder.worker_threads(2).max_blocking_threads(1).enable_all();
    builder.build().unwrap().block_on(async {
        let world = World::start(1).await;
        let context = &world.nodes[0].context;
        world.nodes[0].tables().create_table(create("t", &[])).await.unwrap();
        let call = Call::new(&context.clock, &MetadataMap::new(), DATA_LIMIT);
        for aggregates in [true, false] {
            let aggregated = v1::AggregateRequest {
                table: "t".into(),
                ..v1::AggregateRequest::default()
            };
            let digested = v1::DigestRequest {
                table: "t".into(),
                ..v1::DigestRequest::default()
            };
            let pass = || match aggregates {
                true => aggregate(context, &call, aggregated.clone()).map(drop).boxed_local(),
                false => digest(context, &call, digested.clone()).map(drop).boxed_local(),
            };
            // The only thread is busy, so that a pass lasts.
            let (free, busy) = std::sync::mpsc::sync_channel::<()>(0);
            let blocked = tidemark_runtime::spawn_blocking(move || busy.recv().is_err());
            let others: Vec<_> = (1..SCANS_MAX).map(|_| context.admission.scan().unwrap()).collect();
            let leaving = async {
                while context.admission.scan().is_ok() {
                    let _ = tokio::time::timeout(Duration::from_millis(50), pass()).await;
                }
            };
            let left = tokio::time::timeout(DEADLINE, leaving).await;
            assert!(left.is_ok(), "a pass that nobody waits for does not count");
            drop(free);
            assert!(blocked.await.unwrap());
            eventually("the pass has ended", || context.admission.scan().is_ok()).await;
            drop(others);
        }
    });
}

/// For its client a stream that merely ends is complete, and this one has left requests without an answer.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stream_of_writes_whose_answers_nobody_takes_ends_with_an_error() {
    const REQUESTS: u64 = 200;
    let world = World::start(1).await;
    let node = &world.nodes[0];
    node.tables().create_table(create("t", &[])).await.unwrap();
    let request = |id: u64| {
        Ok(v1::WriteStreamRequest {
            id,
            write: Some(write("t", vec![put("a", "m", "q", 1, "x")])),
        })
    };
    let requests = futures::stream::iter((0..REQUESTS).map(request));
    let patience = Duration::from_millis(50);
    let answers = write_stream::serve(node.context.clone(), MetadataMap::new(), requests, patience);
    let mut answers = answers.into_inner();
    eventually("the stream is given up", || answers.is_closed()).await;
    let mut answered = 0;
    let error = loop {
        match answers.recv().await.expect("the stream's last word") {
            Ok(_) => answered += 1,
            Err(status) => break from_status(&status).error,
        }
    };
    assert_eq!(
        (error.kind(), error.reason()),
        (ErrorKind::UnknownOutcome, Reason::ClientStalled)
    );
    assert!(answered < REQUESTS);
}
