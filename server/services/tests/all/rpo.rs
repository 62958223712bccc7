//! Writes that wait for the peer, and a throttling `max-rpo`, across leader changes and splits (INV-82).

use crate::world::request::*;
use crate::world::{DEADLINE, Node, World, eventually};
use std::time::Duration;
use tidemark_base::{Error, ErrorKind, Reason, RegionId, TabletId};
use tidemark_proto::v1;
use tidemark_replication::StreamState;
use tidemark_services::rpc::errors::from_status;

const TABLET: TabletId = TabletId(2);
/// The wait of a write that is expected to be confirmed, and of one that is not.
const LONG_MS: u32 = 20_000;
const SHORT_MS: u32 = 300;

/// Starts east with three nodes and west with one. East has the table, which is not replicated yet.
async fn regions() -> (World, World) {
    let east = World::start_region("east", RegionId(1), 3).await;
    let west = World::start_region("west", RegionId(2), 1).await;
    east.nodes[0].tables().create_table(create("t", &[])).await.unwrap();
    for (at, name, peer) in [(&east, "west", &west), (&west, "east", &east)] {
        let peer = v1::Peer {
            name: name.into(),
            region_id: peer.region.0.into(),
            addresses: peer.nodes.iter().map(|node| node.address.clone()).collect(),
        };
        let request = v1::AddPeerRequest { peer: Some(peer) };
        at.nodes[0].replication().add_peer(request).await.unwrap();
    }
    (east, west)
}

/// Links the table, and waits for the end of the initial copy.
async fn enable(east: &World) {
    let request = v1::EnableReplicationRequest {
        table: "t".into(),
        peer: "west".into(),
        options: None,
        dry_run: false,
    };
    east.nodes[0].replication().enable_replication(request).await.unwrap();
    let is_linked = |node: &Node| {
        let view = node.context.catalog.view();
        view.table("t")
            .is_some_and(|table| !table.links.is_empty() && table.unfinished_round().is_none())
    };
    eventually("the copy has ended", || east.nodes.iter().all(is_linked)).await;
}

async fn pause(east: &World) {
    let request = v1::PauseReplicationRequest {
        table: "t".into(),
        peer: "west".into(),
    };
    let leader = east.leader(TABLET).await;
    leader.replication().pause_replication(request).await.unwrap();
    for node in &east.nodes {
        node.context.catalog.read_barrier().await.unwrap();
    }
    eventually("the stream has paused", || {
        let streams: Vec<_> = east
            .nodes
            .iter()
            .flat_map(|node| node.context.replicator.node_report().streams)
            .collect();
        !streams.is_empty() && streams.iter().all(|stream| stream.state() == StreamState::Paused)
    })
    .await;
}

async fn resume(node: &Node) {
    let request = v1::ResumeReplicationRequest {
        table: "t".into(),
        peer: "west".into(),
    };
    retry(async || node.replication().resume_replication(request.clone()).await).await;
}

/// Kills the tablet's leader, and returns a surviving node.
async fn kill_leader(east: &World) -> &Node {
    let (leader, survivor) = (east.leader(TABLET).await, east.other(TABLET).await);
    leader.kill().await;
    survivor
}

/// Repeats an idempotent request until it succeeds.
async fn retry<T>(request: impl AsyncFn() -> Result<tonic::Response<T>, tonic::Status>) -> T {
    let retrying = async {
        loop {
            match request().await {
                Ok(response) => return response.into_inner(),
                Err(_) => tokio::time::sleep(Duration::from_millis(20)).await,
            }
        }
    };
    tokio::time::timeout(DEADLINE, retrying)
        .await
        .expect("the request succeeds")
}

fn one_put(row: &str, wait_for_peer_ms: Option<u32>) -> v1::WriteRequest {
    v1::WriteRequest {
        wait_for_peer_ms,
        ..write("t", vec![put(row, "m", "q", 1, "v")])
    }
}

/// Increments a counter under one request ID, and returns the new cells and the peer status.
async fn increment_once(node: &Node, wait_ms: u32) -> (Vec<String>, v1::PeerStatus) {
    let request = v1::ReadModifyWriteRequest {
        table: "t".into(),
        row: "counter".into(),
        rules: vec![v1::ReadModifyWriteRule {
            family: "m".into(),
            qualifier: "n".into(),
            rule: Some(v1::read_modify_write_rule::Rule::Increment(5)),
        }],
        request_id: vec![7; 16].into(),
        wait_for_peer_ms: Some(wait_ms),
        ..Default::default()
    };
    let response = retry(async || node.data().read_modify_write(request.clone()).await).await;
    (format_cells(&[response.row.unwrap()]), response.peer.unwrap())
}

async fn wait_again(node: &Node, earlier: &v1::PeerStatus, timeout_ms: u32) -> v1::PeerStatus {
    let request = v1::WaitForPeerRequest {
        table: "t".into(),
        receipt: earlier.receipt.clone(),
        timeout_ms,
    };
    node.data().wait_for_peer(request).await.unwrap().into_inner()
}

async fn cells(node: &Node, row: &str) -> Vec<String> {
    format_cells(&retry(async || node.data().read(read("t", &[row])).await).await.rows)
}

/// Writes until `max-rpo` rejects a write.
async fn until_throttled(node: &Node) -> Error {
    let writing = async {
        loop {
            let error = node.data().write(one_put("filler", None)).await.err();
            match error.map(|status| from_status(&status).error) {
                Some(error) if error.reason() == Reason::RpoExceeded => return error,
                _ => tokio::time::sleep(Duration::from_millis(20)).await,
            }
        }
    };
    tokio::time::timeout(DEADLINE, writing)
        .await
        .expect("a write is rejected")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_is_confirmed_only_once_the_peer_has_it() {
    let (east, west) = regions().await;
    let west = &west.nodes[0];
    let node = east.other(TABLET).await;
    let unlinked = node.data().write(one_put("a", Some(SHORT_MS))).await.unwrap_err();
    assert_eq!(from_status(&unlinked).error.reason(), Reason::NotReplicated);
    assert!(cells(node, "a").await.is_empty());

    enable(&east).await;
    let written = retry(async || node.data().write(one_put("a", Some(LONG_MS))).await).await;
    assert!(written.peer.unwrap().confirmed);
    assert_eq!(cells(west, "a").await.len(), 1);

    pause(&east).await;
    let (counted, status) = increment_once(node, SHORT_MS).await;
    assert!(!status.confirmed && !status.permanent, "{status:?}");
    assert_eq!(counted, cells(node, "counter").await);

    // The retry writes nothing, and the new leader has no unconfirmed write of its own.
    let node = kill_leader(&east).await;
    let (again, status) = increment_once(node, SHORT_MS).await;
    assert_eq!((&again, status.confirmed), (&counted, false));
    resume(node).await;
    assert!(wait_again(node, &status, LONG_MS).await.confirmed);
    assert_eq!(cells(west, "counter").await, counted);

    // The region may have lost a write from before its nodes started, or from before a resync.
    let receipt = status.receipt.unwrap();
    for (issued_ms, link) in [
        (receipt.issued_ms - 86_400_000, receipt.link),
        (receipt.issued_ms, receipt.link - 1),
    ] {
        let request = v1::WaitForPeerRequest {
            table: "t".into(),
            receipt: Some(v1::WriteReceipt {
                issued_ms,
                link,
                ..receipt.clone()
            }),
            timeout_ms: LONG_MS,
        };
        let refused = node.data().wait_for_peer(request).await.unwrap_err();
        assert_eq!(from_status(&refused).error.reason(), Reason::OriginRolledBack);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wait_holds_up_no_later_request_of_its_stream_and_follows_a_split() {
    let (east, west) = regions().await;
    enable(&east).await;
    pause(&east).await;
    // This node forwards a request only after the previous one has completed.
    let node = east.other(TABLET).await;
    let writes = [one_put("z", Some(LONG_MS)), one_put("z", Some(0))];
    let requests = (0..).zip(writes).map(|(id, write)| v1::WriteStreamRequest {
        id,
        write: Some(write),
        timeout_ms: 0,
    });
    let requests = futures::stream::iter(requests.collect::<Vec<_>>());
    let mut responses = node.data().write_stream(requests).await.unwrap().into_inner();
    let mut next = async || {
        let response = responses.message().await.unwrap().unwrap();
        match response.result {
            Some(v1::write_stream_response::Result::Response(written)) => (response.id, written.peer.unwrap()),
            other => panic!("{other:?}"),
        }
    };
    let (id, status) = next().await;
    assert_eq!((id, status.confirmed), (1, false));

    east.retire(TABLET, "m").await;
    east.finish_split(TABLET).await;
    assert!(!wait_again(node, &status, SHORT_MS).await.confirmed);
    resume(node).await;
    let (id, status) = next().await;
    assert_eq!((id, status.confirmed), (0, true), "{status:?}");
    assert_eq!(cells(&west.nodes[0], "z").await.len(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn max_rpo_rejects_writes_until_the_peer_catches_up() {
    let (east, _west) = regions().await;
    enable(&east).await;
    let limit = v1::AlterTableRequest {
        name: "t".into(),
        max_rpo_ms: Some(1_000),
        rpo_throttle: Some(true),
        ..Default::default()
    };
    east.nodes[0].tables().alter_table(limit).await.unwrap();
    assert!(increment_once(&east.nodes[0], LONG_MS).await.1.confirmed);
    pause(&east).await;
    let rejected = until_throttled(&east.nodes[0]).await;
    assert!(
        rejected.kind() == ErrorKind::Busy && rejected.delay().is_some(),
        "{rejected}"
    );

    let node = kill_leader(&east).await;
    // A read shows that the new leader is ready. It must reject even its first write.
    assert_eq!(cells(node, "filler").await.len(), 1);
    node.data().write(one_put("rejected", None)).await.unwrap_err();
    until_throttled(node).await;

    resume(node).await;
    retry(async || node.data().write(one_put("accepted", None)).await).await;
    assert!(cells(node, "rejected").await.is_empty());
}
