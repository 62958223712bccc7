//! Aggregates and counts over three nodes: large results, resuming, deadlines, and requests that are abandoned.

use crate::world::request::*;
use crate::world::{DEADLINE, Node, World, eventually};
use futures::{FutureExt, TryStreamExt};
use prost::Message;
use std::time::Duration;
use tidemark_base::{Reason, TabletId};
use tidemark_proto::v1;
use tidemark_services::rpc::errors::from_status;
use tonic::IntoRequest;

const TABLET: TabletId = TabletId(2);

fn aggregate_all() -> v1::AggregateRequest {
    v1::AggregateRequest {
        table: "t".into(),
        ..v1::AggregateRequest::default()
    }
}

fn count_all() -> v1::CountRequest {
    v1::CountRequest {
        table: "t".into(),
        ..v1::CountRequest::default()
    }
}

async fn aggregate(
    node: &Node,
    request: impl IntoRequest<v1::AggregateRequest>,
) -> Result<Vec<v1::AggregateResponse>, tonic::Status> {
    node.data().aggregate(request).await?.into_inner().try_collect().await
}

async fn count(node: &Node, request: v1::CountRequest) -> (u64, u64) {
    let messages = node.data().count(request).await.unwrap().into_inner();
    let messages: Vec<_> = messages.try_collect().await.unwrap();
    let last = messages.last().filter(|last| last.complete).unwrap();
    (last.rows, last.cells)
}

async fn write_rows(node: &Node, rows: Vec<v1::RowMutation>) {
    let written = node.data().write(write("t", rows)).await.unwrap().into_inner();
    assert_eq!(written.failures, []);
}

fn groups_of(messages: &[v1::AggregateResponse]) -> Vec<&v1::AggregateGroup> {
    messages.iter().flat_map(|message| &message.groups).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_result_larger_than_a_pass_is_streamed_and_can_be_resumed() {
    const POINTS: i64 = 1_500;
    let world = World::start(3).await;
    world.nodes[0].tables().create_table(create("t", &["h"])).await.unwrap();
    let node = world.other(TABLET).await;
    // With this qualifier, a pass holds about 1,000 groups.
    let qualifier = "q".repeat(16_000);
    for chunk in (0..POINTS).collect::<Vec<_>>().chunks(100) {
        let row = |row, value| chunk.iter().map(|at| put(row, "m", &qualifier, *at, value)).collect();
        write_rows(node, row("a", "9223372036854775807")).await;
        write_rows(node, row("x", "2")).await;
    }
    for by_row in [false, true] {
        let request = v1::AggregateRequest {
            interval: Some(v1::aggregate_request::Interval::BucketMicros(1)),
            by_row,
            ..aggregate_all()
        };
        let messages = aggregate(node, request.clone()).await.unwrap();
        assert!(messages.iter().all(|message| message.encoded_len() < 2 << 20));
        assert_eq!(messages.iter().position(|m| m.complete), Some(messages.len() - 1));
        let sums = if by_row {
            &["9223372036854775807", "2"][..]
        } else {
            &["9223372036854775809"][..]
        };
        let expected = sums.iter().flat_map(|sum| (0..POINTS).map(move |at| (at, *sum)));
        let groups = groups_of(&messages);
        let found = groups
            .iter()
            .map(|g| (g.bucket, g.sum.as_ref().unwrap().integer.as_str()));
        assert!(found.eq(expected), "by_row: {by_row}");

        let broken = messages.iter().position(|m| m.resume_at.is_some()).unwrap();
        let resumed = v1::AggregateRequest {
            start_at: messages[broken].resume_at.clone(),
            now_micros: messages[broken].now_micros,
            ..request
        };
        let rest = aggregate(node, resumed).await.unwrap();
        assert!(groups_of(&rest) == groups_of(&messages[broken + 1..]));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn counts_apply_the_row_limit_across_tablets() {
    let world = World::start(3).await;
    world.nodes[0].tables().create_table(create("t", &["h"])).await.unwrap();
    let node = world.other(TABLET).await;
    let cells = [("a", 1), ("b", 2), ("x", 4)].map(|(row, n)| (0..n).map(move |at| put(row, "m", "q", at, "v")));
    write_rows(node, cells.into_iter().flatten().collect()).await;
    for (rows_limit, reverse, expected) in [(0, false, (3, 7)), (2, false, (2, 3)), (2, true, (2, 6))] {
        let request = v1::CountRequest {
            rows_limit,
            reverse,
            ..count_all()
        };
        assert_eq!(count(node, request).await, expected);
    }
}

/// Runs `test` on a table whose reads cannot finish, because the only blocking thread is occupied.
fn with_slow_reads(test: impl AsyncFnOnce(&World)) {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    builder.worker_threads(2).max_blocking_threads(1).enable_all();
    builder.build().unwrap().block_on(async {
        let world = World::start(3).await;
        world.nodes[0].tables().create_table(create("t", &[])).await.unwrap();
        write_rows(&world.nodes[0], vec![put("a", "m", "q", 1, "1")]).await;
        let (free, busy) = std::sync::mpsc::sync_channel::<()>(0);
        let blocked = tidemark_runtime::spawn_blocking(move || busy.recv().is_err());
        tokio::time::timeout(DEADLINE, test(&world)).await.unwrap();
        drop(free);
        assert!(blocked.await.unwrap());
    });
}

#[test]
fn a_slow_aggregation_sends_keepalives_and_ends_at_its_deadline() {
    with_slow_reads(async |world| {
        let node = world.other(TABLET).await;
        let mut stream = node.data().aggregate(aggregate_all()).await.unwrap().into_inner();
        assert_eq!(stream.message().await.unwrap(), Some(v1::AggregateResponse::default()));
        let mut request = tonic::Request::new(aggregate_all());
        request.set_timeout(Duration::from_millis(300));
        let status = aggregate(node, request).await.unwrap_err();
        assert_eq!(from_status(&status).error.reason(), Reason::DeadlineExceeded);
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_digest_can_be_resumed_after_each_message() {
    let world = World::start(3).await;
    let splits = ["b", "c", "d", "e", "f", "g"];
    world.nodes[0]
        .tables()
        .create_table(create("t", &splits))
        .await
        .unwrap();
    let node = world.other(TABLET).await;
    let rows = ["a", "b", "c", "d", "e", "f", "g"];
    write_rows(node, rows.iter().map(|row| put(row, "m", "q", 1, "v")).collect()).await;
    let from = |start_at| v1::DigestRequest {
        table: "t".into(),
        ranges: vec![range("", Some("c")), range("d", None)],
        start_at,
        ..v1::DigestRequest::default()
    };
    let mut messages = node.data().digest_ranges(from("".into())).await.unwrap().into_inner();
    let mut counted = 0;
    while let Some(message) = messages.message().await.unwrap() {
        counted += message.rows;
        if !message.resume_at.is_empty() {
            let rest = node.data().digest_ranges(from(message.resume_at)).await;
            assert_eq!(counted + digest_total(rest).await.unwrap().rows, 6);
        }
    }
    assert_eq!(counted, 6);
    let rest = node.data().digest_ranges(from("e\0".into())).await;
    assert_eq!(digest_total(rest).await.unwrap().rows, 2);
}

/// A request counts as cancelled when its future is dropped, which is what cancels its scan.
#[test]
fn an_abandoned_read_stops_on_the_node_that_it_was_forwarded_to() {
    for method in ["Data.Aggregate", "Data.Count", "Data.DigestRanges", "Data.Read"] {
        with_slow_reads(async |world| {
            let (leader, other) = (world.leader(TABLET).await, world.other(TABLET).await);
            let digest = v1::DigestRequest {
                table: "t".into(),
                ..v1::DigestRequest::default()
            };
            // Repeat until a request has reached the leader before it is abandoned.
            while leader.calls(method, "CANCELLED") == 0 {
                let mut data = other.data();
                let request = match method {
                    "Data.Aggregate" => aggregate(other, aggregate_all()).map(drop).boxed_local(),
                    "Data.Count" => count(other, count_all()).map(drop).boxed_local(),
                    "Data.DigestRanges" => data
                        .digest_ranges(digest.clone())
                        .then(digest_total)
                        .map(drop)
                        .boxed_local(),
                    _ => data.read(read("t", &["a"])).map(drop).boxed_local(),
                };
                let _ = tokio::time::timeout(Duration::from_millis(200), request).await;
            }
            let stopped = || other.calls(method, "CANCELLED") > 0;
            eventually("the forwarding node has stopped too", stopped).await;
        });
    }
}

/// INV-105.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_earlier_time_in_the_request_brings_no_expired_cell_back() {
    let world = World::start(1).await;
    let node = &world.nodes[0];
    let mut table = create("t", &[]);
    table.families[0].ttl_ms = Some(3_000);
    node.tables().create_table(table).await.unwrap();
    let written_at = node.context.clock.now_micros();
    write_rows(node, vec![put("a", "m", "q", written_at, "1")]).await;
    eventually("the cell expires", || {
        node.context.clock.now_micros() > written_at + 3_000_000
    })
    .await;
    let (mut aggregated, mut counted) = (aggregate_all(), count_all());
    (aggregated.now_micros, counted.now_micros) = (1, 1);
    assert!(groups_of(&aggregate(node, aggregated).await.unwrap()).is_empty());
    assert_eq!(count(node, counted).await, (0, 0));
    let digest = v1::DigestRequest {
        table: "t".into(),
        now_micros: 1,
        ..v1::DigestRequest::default()
    };
    let status = digest_total(node.data().digest_ranges(digest).await).await.unwrap_err();
    assert_eq!(from_status(&status).error.reason(), Reason::TimestampInvalid);
}
