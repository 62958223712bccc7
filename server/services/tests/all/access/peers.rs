//! INV-65: a peer region reaches, and is sent, only the tables that it is granted.

use super::{Client, error, grant, revoke, settled};
use crate::world::request::*;
use crate::world::secure::Security;
use crate::world::{DEADLINE, Node, World};
use prost::Message;
use std::time::Duration;
use tidemark_base::{Reason, RegionId, Result};
use tidemark_catalog::access::Permission::{Read, Replicate};
use tidemark_proto::replication::JoinRequest;
use tidemark_proto::{region, v1};
use tidemark_replication::PeerCall;
use tidemark_replication::copy::CopyScope;

async fn start(security: &Security) -> (World, World) {
    let east = World::start_secure(security, "east", RegionId(1), 1).await;
    let west = World::start_secure(security, "west", RegionId(2), 1).await;
    for (at, peer) in [(&east.nodes[0], &west.nodes[0]), (&west.nodes[0], &east.nodes[0])] {
        let peer = Some(v1::Peer {
            name: peer.context.identity.region_name.clone(),
            region_id: peer.context.identity.region.0.into(),
            addresses: vec![peer.address.clone()],
        });
        at.replication().add_peer(v1::AddPeerRequest { peer }).await.unwrap();
    }
    east.nodes[0].tables().create_table(create("t", &[])).await.unwrap();
    (east, west)
}

async fn enable(east: &Node) -> Result<()> {
    let request = v1::EnableReplicationRequest {
        table: "t".into(),
        peer: "west".into(),
        options: None,
        dry_run: false,
    };
    let enabling = || async {
        east.replication()
            .enable_replication(request.clone())
            .await
            .map_err(error)
    };
    settled(enabling).await.map(drop)
}

async fn link(east: &Node) -> v1::LinkStatus {
    let status = east
        .replication()
        .replication_status(v1::ReplicationStatusRequest::default())
        .await;
    status.unwrap().into_inner().links.remove(0)
}

async fn rows(node: &Node) -> usize {
    let reading = || async { node.data().read(read("t", &["east", "west"])).await.map_err(error) };
    settled(reading).await.unwrap().into_inner().rows.len()
}

async fn until<F: Future<Output = bool>>(what: &str, condition: impl Fn() -> F) {
    let waiting = async {
        while !condition().await {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(2 * DEADLINE, waiting).await.expect(what);
}

fn identity(node: &Node) -> Option<region::RegionId> {
    let view = node.context.catalog.view();
    Some(region::RegionId {
        name: view.region_name.clone(),
        id: view.region.0.into(),
        cluster_id: view.cluster_id.clone().unwrap(),
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_link_needs_both_grants_and_survives_their_absence() {
    let security = Security::create();
    let (east, west) = start(&security).await;
    let (east, west) = (&east.nodes[0], &west.nodes[0]);
    let in_east = "in region east: tidemark access grant replicate --to region:west --table t";
    let in_west = "in region west: tidemark access grant replicate --to region:east --table t";
    for (at, peer, command) in [(east, "region:west", in_east), (west, "region:east", in_west)] {
        let denial = enable(east).await.unwrap_err();
        assert!(denial.next_action().contains(command), "{denial}");
        assert!(west.context.catalog.view().tables.is_empty());
        grant(at, peer, Replicate, Some("t")).await;
    }
    enable(east).await.unwrap();
    let is_done = |node: &Node| {
        node.context
            .catalog
            .view()
            .table("t")
            .unwrap()
            .unfinished_round()
            .is_none()
    };
    until("the round ends", || async { is_done(east) && is_done(west) }).await;

    // Only east revokes. It must neither send nor accept rows, nor follow west's schema.
    revoke(east, "region:west", Replicate, Some("t")).await;
    for (node, row) in [(east, "east"), (west, "west")] {
        let writing = || async {
            node.data()
                .write(write("t", vec![put(row, "m", "q", 1, "v")]))
                .await
                .map_err(error)
        };
        settled(writing).await.unwrap();
    }
    let alter = v1::AlterTableRequest {
        name: "t".into(),
        add_families: vec![family("new")],
        ..v1::AlterTableRequest::default()
    };
    west.tables().alter_table(alter).await.unwrap();
    for node in [east, west] {
        until("the link shows the denial", || async {
            link(node).await.action.contains(in_east)
        })
        .await;
        let link = link(node).await;
        assert_eq!(
            (link.state(), link.broken),
            (v1::StreamState::Blocked, false),
            "{link:?}"
        );
    }
    // Each poll ends before the next begins, so east has acted on the first of these.
    let polls = west.calls("Region.Identify", "OK");
    until("east polls", || async {
        west.calls("Region.Identify", "OK") >= polls + 3
    })
    .await;
    assert_eq!((rows(east).await, rows(west).await, families(east)), (1, 1, 1));

    // West's families differ from these, yet it is told nothing about the table.
    let identify = region::IdentifyRequest {
        from: identity(west),
        fingerprints: vec![1],
        linearizable: false,
    };
    let as_west = Client::new(&security, east, Some("test/node/west"));
    let notes = || as_west.call::<region::IdentifyResponse>("/tidemark.region.v1.Region/Identify", identify.clone());
    assert_eq!(notes().await.unwrap().links, []);

    grant(east, "region:west", Replicate, Some("t")).await;
    assert_eq!(notes().await.unwrap().links.len(), 1);
    until("everything arrives", || async {
        (rows(east).await, rows(west).await, families(east)) == (2, 2, 2)
    })
    .await;

    // The status of all tables shows only the caller's.
    for (table, links) in [("u", 0), ("t", 1)] {
        grant(east, "cert:app", Read, Some(table)).await;
        let app = Client::new(&security, east, Some("test/client/app"));
        let status: v1::ReplicationStatusResponse = app.call("Replication/ReplicationStatus", ()).await.unwrap();
        assert_eq!(status.links.len(), links);
    }
}

fn families(node: &Node) -> usize {
    node.context.catalog.view().table("t").unwrap().families.len()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_call_or_copy_reaches_another_table() {
    let security = Security::create();
    let (east, west) = start(&security).await;
    let (east, west) = (&east.nodes[0], &west.nodes[0]);
    grant(east, "region:west", Replicate, Some("granted")).await;
    let as_west = Client::new(&security, east, Some("test/node/west"));
    let call = |peer_call: Option<PeerCall>| {
        let from = identity(west);
        as_west.denial(
            "/tidemark.region.v1.Region/Call",
            region::CallRequest { from, peer_call },
        )
    };
    // Tries every field number, so that it includes new calls. Each request names its table in field 1.
    let mut denied = 0;
    for number in 2..1_000 {
        let mut request = Vec::new();
        prost::encoding::message::encode(number, &"t".to_owned(), &mut request);
        match region::CallRequest::decode(&request[..]).unwrap_or_default().peer_call {
            None
            | Some(
                PeerCall::DrStatus(_) | PeerCall::SchemaChanged(()) | PeerCall::Heartbeat(_) | PeerCall::PollLeases(()),
            ) => {}
            named => {
                let denial = call(named.clone()).await;
                assert_eq!(denial.reason(), Reason::AccessDenied, "{named:?}: {denial}");
                denied += 1;
            }
        }
    }
    assert_eq!(denied, 13);
    assert_eq!(call(None).await.reason(), Reason::Unsupported);

    // The header names the granted table, and the scope, which counts, another.
    let scope = CopyScope {
        table: "t".into(),
        ..CopyScope::default()
    };
    let header = region::ShipRequest {
        from: identity(west),
        table: "granted".into(),
        copy_scope: Some(scope),
        ..region::ShipRequest::default()
    };
    let chunk = region::ShipChunk {
        header: Some(header),
        ..region::ShipChunk::default()
    };
    let denial = as_west.denial("/tidemark.region.v1.Region/Ship", chunk).await;
    assert_eq!(
        (denial.reason(), denial.object_name()),
        (Reason::AccessDenied, "table t")
    );

    // A round on the granted table can bring in neither an unknown region nor a forged cluster of a third region.
    let north = World::start_secure(&security, "north", RegionId(3), 1).await;
    let peer = Some(v1::Peer {
        name: "north".into(),
        region_id: 0,
        addresses: vec![north.nodes[0].address.clone()],
    });
    let adding = || async {
        east.replication()
            .add_peer(v1::AddPeerRequest { peer: peer.clone() })
            .await
            .map_err(error)
    };
    settled(adding).await.unwrap();
    let member = tidemark_catalog::RoundMember {
        name: "north".into(),
        region: RegionId(3),
        cluster_id: "forged".into(),
        role: tidemark_catalog::MemberRole::Joining,
        found: Default::default(),
        unlinks_first: false,
        kept: Default::default(),
    };
    let plan = tidemark_catalog::RoundPlan {
        history: "h".into(),
        signing_key: None,
        resync: true,
        keeps_history: false,
        is_forced: false,
        request: None,
        ownership: None,
        members: vec![member],
    };
    let join = Some(PeerCall::JoinRound(JoinRequest {
        table: "granted".into(),
        plan: serde_json::to_vec(&plan).unwrap().into(),
        ..JoinRequest::default()
    }));
    let denial = call(join.clone()).await;
    assert!(denial.next_action().contains("--to region:north"), "{denial}");
    grant(east, "region:north", Replicate, Some("granted")).await;
    assert_eq!(call(join).await.reason(), Reason::PeerNotFound);
}
