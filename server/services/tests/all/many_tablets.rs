//! Writes to many tablets: they take one RPC per node, and no tablet holds up another.

use crate::world::request::*;
use crate::world::{DEADLINE, Node, World, eventually};
use futures::TryStreamExt;
use tidemark_base::{NodeId, Reason, TabletId};
use tidemark_proto::v1::{self, write_stream_response};
use tidemark_services::rpc::errors::from_wire;
use tidemark_services::rpc::forward::leader_of;

const TABLETS: u64 = 12;

fn tablet(at: u64) -> TabletId {
    TabletId(2 + at)
}

fn row(at: u64) -> String {
    format!("r{at:02}")
}

fn write_to(tablets: impl Iterator<Item = u64>) -> v1::WriteRequest {
    write("t", tablets.map(|at| put(&row(at), "m", "q", 1, "v")).collect())
}

/// One request for each tablet, as the client sends them through a load balancer.
fn streamed() -> impl futures::Stream<Item = v1::WriteStreamRequest> {
    tokio_stream::iter((0..TABLETS).map(|id| v1::WriteStreamRequest {
        id,
        write: Some(write_to(id..=id)),
        timeout_ms: 0,
    }))
}

/// Starts a region whose table has a tablet for each [`row`].
async fn start(nodes: u64) -> World {
    let world = World::start(nodes).await;
    let keys = Vec::from_iter((1..TABLETS).map(row));
    let table = create("t", &Vec::from_iter(keys.iter().map(String::as_str)));
    world.nodes[0].tables().create_table(table).await.unwrap();
    for at in 0..TABLETS {
        world.leader(tablet(at)).await;
    }
    world
}

fn leaders(node: &Node) -> Vec<Option<NodeId>> {
    Vec::from_iter((0..TABLETS).map(|at| leader_of(&node.context, tablet(at))))
}

/// The node that leads the fewest tablets, once it knows all leaders.
async fn forwarding_node(world: &World) -> &Node {
    let is_informed = |node: &Node| !leaders(node).contains(&None);
    eventually("all leaders are known", || world.nodes.iter().all(is_informed)).await;
    let led = |node: &&Node| leaders(node).into_iter().filter(|id| *id == Some(node.id)).count();
    world.nodes.iter().min_by_key(led).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_request_and_a_stream_are_forwarded_with_one_rpc_per_node() {
    const ROUNDS: u64 = 10;
    let world = start(3).await;
    let node = forwarding_node(&world).await;
    let rpcs = || -> u64 {
        let others = world.nodes.iter().filter(|other| other.id != node.id);
        others
            .map(|other| other.calls("Data.Write", "OK") + other.calls("Data.WriteStream", "OK"))
            .sum()
    };
    for _ in 0..ROUNDS {
        let written = node.data().write(write_to(0..TABLETS)).await.unwrap().into_inner();
        assert_eq!(u64::from(written.rows_written), TABLETS, "{:?}", written.failures);
        let responses = node.data().write_stream(streamed()).await.unwrap().into_inner();
        let responses: Vec<_> = responses.try_collect().await.unwrap();
        assert_eq!(responses.len() as u64, TABLETS);
        assert!(responses.iter().all(is_written), "{responses:?}");
    }
    eventually("the calls have ended", || rpcs() >= 2 * ROUNDS).await;
    // At least eight tablets are remote. A leader change, or a stream that arrives in parts, adds a few calls.
    assert!(rpcs() <= 3 * 2 * ROUNDS, "{} RPCs", rpcs());
}

fn is_written(response: &v1::WriteStreamResponse) -> bool {
    matches!(&response.result, Some(write_stream_response::Result::Response(written)) if written.rows_written == 1)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_tablet_without_a_quorum_holds_up_no_other_on_its_node() {
    let world = start(3).await;
    let node = forwarding_node(&world).await;
    let known = leaders(node);
    let shares_its_node = |at: &usize| known[*at] != Some(node.id) && known[*at + 1..].contains(&known[*at]);
    let stuck = (0..known.len()).find(shares_its_node).unwrap();
    for follower in world.nodes.iter().filter(|other| Some(other.id) != known[stuck]) {
        follower.context.tablets.get(tablet(stuck as u64)).unwrap().stop().await;
    }
    let responses = node.data().write_stream(streamed()).await.unwrap().into_inner();
    let responses = tokio::time::timeout(2 * DEADLINE, responses.try_collect::<Vec<_>>());
    let mut responses = responses.await.unwrap().unwrap();
    let last = responses.pop().unwrap();
    assert!(last.id == stuck as u64 && !is_written(&last), "{last:?}");
    assert!(responses.iter().all(is_written), "{responses:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_cluster_at_a_dead_nodes_address_rejects_a_shared_call() {
    let (world, foreign) = (start(3).await, start(1).await);
    let survivor = forwarding_node(&world).await;
    for node in world.nodes.iter().filter(|node| node.id != survivor.id) {
        node.replace_with(&foreign.nodes[0]).await;
    }
    // The first writes may use connections to the killed nodes.
    for attempt in 0.. {
        let written = survivor.data().write(write_to(0..TABLETS)).await.unwrap().into_inner();
        assert_eq!(written.rows_written, 0);
        let mut errors = written.failures.iter().flat_map(|failure| &failure.error);
        if errors.all(|error| from_wire(error).reason() == Reason::NoLeader) {
            break;
        }
        assert!(attempt < 10, "{:?}", written.failures);
    }
    let there = foreign.nodes[0].data().scan(scan("t")).await.unwrap().into_inner();
    assert_eq!(rows_of(drain(there).await.unwrap()), []);
}
