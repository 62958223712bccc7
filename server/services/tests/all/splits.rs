//! Requests that meet a split: a stock gRPC client sees only a pause, on the leader and through another node.

use crate::world::request::*;
use crate::world::{Node, World};
use futures::future::{join, join_all};
use futures::{StreamExt, TryStreamExt};
use std::time::Duration;
use tidemark_base::{Reason, TabletId};
use tidemark_proto::v1;
use tidemark_services::rpc::errors::from_status;

const PARENT: TabletId = TabletId(2);

async fn write_all(node: &Node, request: v1::WriteRequest) -> v1::WriteResponse {
    let response = node.data().write(request).await.unwrap().into_inner();
    assert_eq!(response.failures, []);
    response
}

fn puts(rows: &[&str], value: &str) -> v1::WriteRequest {
    write("t", rows.iter().map(|row| put(row, "m", "q", 5, value)).collect())
}

async fn cells(node: &Node, request: v1::ScanRequest) -> Vec<String> {
    let stream = node.data().scan(request).await.unwrap().into_inner();
    format_cells(&rows_of(drain(stream).await.unwrap()))
}

/// Three nodes with the rows a, e, r and x in one tablet.
async fn loaded() -> World {
    let world = World::start(3).await;
    world.nodes[0].tables().create_table(create("t", &[])).await.unwrap();
    write_all(world.other(PARENT).await, puts(&["a", "e", "r", "x"], "1")).await;
    world
}

/// Starts `requests` against the retired parent, and lets them finish against its children.
async fn across_split<T>(world: &World, requests: impl Future<Output = T>) -> T {
    world.retire(PARENT, "m").await;
    let mut requests = Box::pin(requests);
    let early = tokio::time::timeout(Duration::from_millis(300), &mut requests).await;
    assert!(early.is_err(), "a retired tablet serves nothing");
    join(requests, world.finish_split(PARENT)).await.0
}

async fn read_in_every_way(node: &Node) {
    let count = async |rows_limit, reverse| {
        let table = "t".into();
        let request = v1::CountRequest {
            table,
            rows_limit,
            reverse,
            ..Default::default()
        };
        let messages = node.data().count(request).await.unwrap().into_inner();
        messages.try_collect::<Vec<_>>().await.unwrap().last().unwrap().rows
    };
    let aggregate = async {
        let request = v1::AggregateRequest {
            table: "t".into(),
            ..Default::default()
        };
        let messages = node.data().aggregate(request).await.unwrap().into_inner();
        let messages: Vec<_> = messages.try_collect().await.unwrap();
        messages
            .iter()
            .flat_map(|message| &message.groups)
            .map(|group| group.count)
            .sum::<u64>()
    };
    let digest = async {
        let request = v1::DigestRequest {
            table: "t".into(),
            ..Default::default()
        };
        digest_total(node.data().digest_ranges(request).await)
            .await
            .unwrap()
            .cells
    };
    let get = async {
        format_cells(
            &node
                .data()
                .read(read("t", &["x", "a"]))
                .await
                .unwrap()
                .into_inner()
                .rows,
        )
    };
    let backward = v1::ScanRequest {
        reverse: true,
        rows_limit: 3,
        ..scan("t")
    };
    let (all, limited, aggregate, digest, get, forward, backward) = tokio::join!(
        count(0, false),
        count(3, true),
        aggregate,
        digest,
        get,
        cells(node, scan("t")),
        cells(node, backward)
    );
    assert_eq!([all, limited, aggregate, digest], [4, 3, 4, 4]);
    assert_eq!(get, ["a=1", "x=1"]);
    assert_eq!(forward, ["a=1", "e=1", "r=1", "x=1"]);
    assert_eq!(backward, ["x=1", "r=1", "e=1"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_see_each_row_once() {
    let world = loaded().await;
    let stream = world.nodes[0]
        .data()
        .scan(v1::ScanRequest {
            tablet: PARENT.0,
            ..scan("t")
        })
        .await;
    let last = drain(stream.unwrap().into_inner()).await.unwrap().pop().unwrap();
    across_split(
        &world,
        join_all(world.nodes.iter().map(|node| Box::pin(read_in_every_way(node)))),
    )
    .await;

    let node = &world.nodes[0];
    let status = node
        .data()
        .scan(v1::ScanRequest {
            tablet: PARENT.0,
            ..scan("t")
        })
        .await
        .unwrap_err();
    assert_eq!(from_status(&status).error.reason(), Reason::TabletSplit);
    write_all(node, puts(&["b", "y"], "2")).await;
    let resumed = v1::ScanRequest {
        resume_token: last.resume_token,
        ..scan("t")
    };
    assert_eq!(cells(node, resumed).await, ["y=2"]);
}

/// INV-23, INV-59.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retries_take_effect_once() {
    let world = loaded().await;
    let batch = v1::WriteRequest {
        request_id: vec![1; 16].into(),
        ..puts(&["a", "x"], "old")
    };
    let increment = |request_id: u8| v1::ReadModifyWriteRequest {
        table: "t".into(),
        row: "z".into(),
        rules: vec![v1::ReadModifyWriteRule {
            family: "m".into(),
            qualifier: "n".into(),
            rule: Some(v1::read_modify_write_rule::Rule::Increment(1)),
        }],
        request_id: vec![request_id; 16].into(),
        ..Default::default()
    };
    let counter = async |node: &Node, request_id| {
        let row = node
            .data()
            .read_modify_write(increment(request_id))
            .await
            .unwrap()
            .into_inner()
            .row;
        let digits = String::from_utf8(stored(&row.unwrap().cells[0])).unwrap();
        digits.parse::<i64>().unwrap()
    };
    let node = &world.nodes[0];
    write_all(node, batch.clone()).await;
    write_all(node, puts(&["a", "x"], "new")).await;
    assert_eq!(counter(node, 1).await, 1);
    let retry = async |node| {
        let delete = write("t", vec![delete_range("c", Some("s"))]);
        let (_, _, value) = tokio::join!(
            write_all(node, batch.clone()),
            write_all(node, delete),
            counter(node, 1)
        );
        assert_eq!(value, 1);
    };
    across_split(&world, join_all(world.nodes.iter().map(retry))).await;

    assert_eq!(counter(node, 2).await, 2);
    let before_z = v1::ScanRequest {
        ranges: vec![range("", Some("z"))],
        ..scan("t")
    };
    assert_eq!(cells(node, before_z).await, ["a=new", "x=new"]);
    for node in &world.nodes {
        let stale = v1::WriteRequest {
            tablet: PARENT.0,
            ..puts(&["a"], "1")
        };
        let redirect = write_all(node, stale).await.redirect;
        assert_ne!(redirect.unwrap().tablet, PARENT.0, "a client learns of the split");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_stream_keeps_its_order() {
    const REQUESTS: u64 = 60;
    let world = loaded().await;
    let node = world.leader(PARENT).await;
    // Each request overwrites the cells of the one before it, so a late one leaves a trace.
    let request = |id: u64| {
        let rows = [format!("b{id:02}"), format!("b{:02}", id + 1)];
        let write = Some(puts(&[&rows[0], &rows[1], "y"], &id.to_string()));
        v1::WriteStreamRequest {
            timeout_ms: 0,
            id,
            write,
        }
    };
    let (sender, receiver) = tokio::sync::mpsc::channel(REQUESTS as usize);
    let streaming = async {
        let requests = tokio_stream::wrappers::ReceiverStream::new(receiver);
        (0..REQUESTS / 2).for_each(|id| sender.try_send(request(id)).unwrap());
        let mut responses = node.data().write_stream(requests).await.unwrap().into_inner();
        for count in 0..REQUESTS {
            let result = responses.next().await.unwrap().unwrap().result.unwrap();
            let is_written = matches!(&result, v1::write_stream_response::Result::Response(r) if r.rows_written == 3);
            assert!(is_written, "{result:?}");
            // The second half is planned for the children, while the first is still being rerouted.
            if count == 0 {
                (REQUESTS / 2..REQUESTS).for_each(|id| sender.try_send(request(id)).unwrap());
            }
        }
    };
    across_split(&world, streaming).await;
    let rows = v1::ScanRequest {
        ranges: vec![range("b", Some("c"))],
        ..scan("t")
    };
    let expected: Vec<_> = (0..=REQUESTS)
        .map(|id| format!("b{id:02}={}", id.min(REQUESTS - 1)))
        .collect();
    assert_eq!(cells(node, rows).await, expected);
}
