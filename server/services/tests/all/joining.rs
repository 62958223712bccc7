//! The `Join` RPC, and the fencing of removed nodes and of other catalogs (INV-57).

use crate::world::{Node, World};
use tidemark_base::{GroupId, NodeId, Reason};
use tidemark_catalog::{Command, NodeChange, NodeState};
use tidemark_consensus::MessageKind;
use tidemark_proto::Dialer;
use tidemark_proto::internal::internode_client::InternodeClient;
use tidemark_proto::internal::{RaftRequest, RequestHeader};
use tidemark_services::internode::join::{self, JoinRequest, JoinResponse};
use tidemark_services::rpc::errors::from_wire;

fn request() -> JoinRequest {
    JoinRequest {
        incarnation: "new".into(),
        address: "127.0.0.1:1".into(),
        zone: "b".into(),
        oldest_cluster_version: tidemark_base::VersionRange::RELEASE.oldest.0,
        newest_cluster_version: tidemark_base::VersionRange::RELEASE.newest.0,
        ..JoinRequest::default()
    }
}

async fn join(at: &Node, request: JoinRequest) -> Result<JoinResponse, Reason> {
    let response = join::send(&Dialer::system(), &at.address, request).await;
    response.map_err(|error| error.reason())
}

/// Why a node rejects an empty `Append` for the catalog's group. `MESSAGE_MALFORMED` means that it reached consensus.
async fn append(at: &Node, from: u64, to: u64, catalog_id: &str) -> Reason {
    let message = RaftRequest {
        header: Some(RequestHeader {
            cluster: "test".into(),
            region: 1,
            from,
            to,
            from_incarnation: "new".into(),
            catalog_id: catalog_id.into(),
            ..RequestHeader::default()
        }),
        group: GroupId::CATALOG.0,
        kind: MessageKind::Append.code().into(),
        timeout_ms: 30_000,
        ..RaftRequest::default()
    };
    let mut client = InternodeClient::new(at.channel());
    let responses = client.raft_stream(tokio_stream::once(message)).await.unwrap();
    let error = responses.into_inner().message().await.unwrap().unwrap().error;
    from_wire(&prost::Message::decode(error).unwrap()).reason()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_crashed_before_storing_its_id_gets_the_same_one() {
    let world = World::start(2).await;
    let first = join(&world.nodes[0], request()).await.unwrap();
    assert_eq!((first.node, first.region, &first.cluster[..]), (3, 1, "test"));
    assert_eq!(Some(&first.catalog_id), world.nodes[0].context.catalog.id().as_ref());
    assert_eq!(join(&world.nodes[1], request()).await, Ok(first));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_cannot_join_another_region_or_at_the_address_of_a_running_node() {
    let world = World::start(2).await;
    let at = &world.nodes[0];
    at.context.catalog.read_barrier().await.unwrap();
    assert_eq!(
        join(at, JoinRequest { region: 2, ..request() }).await,
        Err(Reason::WrongCluster)
    );
    let address = at.address.clone();
    assert_eq!(
        join(at, JoinRequest { address, ..request() }).await,
        Err(Reason::RequestInvalid)
    );
    assert_eq!(at.context.catalog.view().nodes.len(), 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_sender_is_judged_by_its_catalog_and_rejected_once_removed() {
    let world = World::start(1).await;
    let at = &world.nodes[0];
    let id = join(at, request()).await.unwrap().catalog_id;
    // A leader that was elected while this node slept.
    assert_eq!(append(at, 9, 1, &id).await, Reason::MessageMalformed);
    assert_eq!(append(at, 9, 1, "another").await, Reason::CatalogMismatch);
    assert_eq!(append(at, 2, 1, &id).await, Reason::MessageMalformed);
    for change in [NodeChange::SetState(NodeState::Decommissioning), NodeChange::Remove] {
        let node = NodeId(2);
        at.context
            .catalog
            .execute(Command::ChangeNode { node, change })
            .await
            .unwrap();
    }
    // The second message is for a former node at this address.
    for to in [1, 7] {
        assert_eq!(append(at, 2, to, &id).await, Reason::NodeRemoved);
    }
    let restart = JoinRequest {
        node: 2,
        is_restart: true,
        ..request()
    };
    assert_eq!(join(at, restart).await, Err(Reason::NodeRemoved));
}
