//! Replication between regions through their gRPC services: setup, shipping in both directions and quarantine.

use crate::world::request::*;
use crate::world::{DEADLINE, Node, World, eventually};
use std::sync::atomic::Ordering;
use tidemark_base::{ErrorKind, NodeId, Reason, RegionId, TabletId};
use tidemark_proto::v1;
use tidemark_services::rpc::errors::from_status;

async fn add_peer(at: &Node, name: &str, region: u32, peer: &Node) {
    let add = v1::AddPeerRequest {
        peer: Some(v1::Peer {
            name: name.into(),
            region_id: region,
            // The first address is unreachable, which exercises address failover.
            addresses: vec!["127.0.0.1:1".into(), peer.address.clone()],
        }),
    };
    at.replication().add_peer(add).await.unwrap();
}

async fn arrives(at: &Node, what: &str) {
    let arrived = async {
        while digest(at).await.rows == 0 {
            tokio::time::sleep(std::time::Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(DEADLINE, arrived).await.expect(what);
}

async fn digest(node: &Node) -> v1::DigestResponse {
    let request = v1::DigestRequest {
        table: "t".into(),
        now_micros: 1,
        ..v1::DigestRequest::default()
    };
    // The tests watch a region while it catches up.
    let mut request = tonic::Request::new(request);
    let allowed = tonic::metadata::MetadataValue::from_static("true");
    request
        .metadata_mut()
        .insert(tidemark_proto::ALLOW_STALE_HEADER, allowed);
    digest_total(node.data().digest_ranges(request).await).await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_table_is_replicated_both_ways() {
    let east = World::start_region("east", RegionId(1), 1).await;
    let west = World::start_region("west", RegionId(2), 1).await;
    let (east, west) = (&east.nodes[0], &west.nodes[0]);
    east.tables().create_table(create("t", &["m"])).await.unwrap();
    add_peer(east, "west", 2, west).await;
    let enable = v1::EnableReplicationRequest {
        table: "t".into(),
        peer: "west".into(),
        options: None,
        dry_run: false,
    };
    let unknown = east.replication().enable_replication(enable.clone()).await.unwrap_err();
    assert!(
        from_status(&unknown).error.next_action().contains("tidemark peer add"),
        "{unknown}"
    );
    add_peer(west, "east", 1, east).await;
    let enabled = east
        .replication()
        .enable_replication(enable)
        .await
        .unwrap()
        .into_inner();
    assert!(enabled.created_at_peer);

    east.data()
        .write(write(
            "t",
            vec![put("a", "m", "q", 1, "east"), put("z", "m", "q", 1, "east")],
        ))
        .await
        .unwrap();
    west.data()
        .write(write(
            "t",
            vec![put("b", "m", "q", 1, "west"), put("y", "m", "q", 1, "west")],
        ))
        .await
        .unwrap();
    let equal = async {
        loop {
            let (left, right) = (digest(east).await, digest(west).await);
            if left.rows == 4 && left == right {
                return;
            }
            tokio::time::sleep(std::time::Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(DEADLINE, equal)
        .await
        .expect("both regions become equal");
    let status = v1::ReplicationStatusRequest {
        table: "t".into(),
        tablets: true,
        confirm: false,
        latest_catalog: false,
    };
    let links = east
        .replication()
        .replication_status(status)
        .await
        .unwrap()
        .into_inner()
        .links;
    assert_eq!(
        (links.len(), links[0].table.as_str(), links[0].peer.as_str()),
        (1, "t", "west")
    );
    assert_eq!(links[0].streams.len(), 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn add_peer_fetches_a_missing_region_id() {
    let east = World::start_region("east", RegionId(1), 1).await;
    let west = World::start_region("west", RegionId(2), 1).await;
    let (east, west) = (&east.nodes[0], &west.nodes[0]);
    let add = async |name: &str, address: &str| {
        let peer = v1::Peer {
            name: name.into(),
            region_id: 0,
            addresses: vec!["127.0.0.1:1".into(), address.into()],
        };
        let request = v1::AddPeerRequest { peer: Some(peer) };
        let response = east.replication().add_peer(request).await;
        response
            .map(|peer| peer.into_inner().region_id)
            .map_err(|status| from_status(&status).error)
    };
    let unreachable = add("west", "127.0.0.1:2").await.unwrap_err();
    assert_eq!(
        (unreachable.kind(), unreachable.reason()),
        (ErrorKind::Unavailable, Reason::PeerUnreachable),
        "{unreachable}"
    );
    assert!(unreachable.next_action().contains("--region-id"), "{unreachable}");
    let other = add("south", &west.address).await.unwrap_err();
    assert_eq!(
        (other.kind(), other.reason()),
        (ErrorKind::FailedPrecondition, Reason::PeerNotFound),
        "{other}"
    );
    assert!(other.next_action().contains("west"), "{other}");
    assert!(east.context.catalog.view().peers.is_empty());
    assert_eq!(add("west", &west.address).await, Ok(2));
    assert_eq!(east.context.catalog.view().peers["west"].region, RegionId(2));
}

/// The clock decides whether a family's previous limits still hide cells. A wrong clock would make the regions diverge
/// permanently.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_with_a_wrong_clock_cannot_enable_replication() {
    let east = World::start_region("east", RegionId(1), 1).await;
    let west = World::start_region("west", RegionId(2), 1).await;
    let (east, west) = (&east.nodes[0], &west.nodes[0]);
    east.tables().create_table(create("t", &[])).await.unwrap();
    add_peer(east, "west", 2, west).await;
    add_peer(west, "east", 1, east).await;
    let enable = || v1::EnableReplicationRequest {
        table: "t".into(),
        peer: "west".into(),
        options: None,
        dry_run: false,
    };
    for (wrong, region) in [(east, "region east"), (west, "region west")] {
        wrong.context.clock_verdict.distrust("a day ahead of the other nodes");
        let rejected = east.replication().enable_replication(enable()).await.unwrap_err();
        let rejected = from_status(&rejected).error;
        assert_eq!(
            (rejected.kind(), rejected.reason()),
            (ErrorKind::Unavailable, Reason::ClockSkew)
        );
        assert!(rejected.message().contains(region), "{rejected}");
        assert!(east.context.catalog.view().table("t").unwrap().links.is_empty());
        wrong.context.clock_verdict.trust();
    }
    east.replication().enable_replication(enable()).await.unwrap();
}

/// A forwarded batch does not enter the forwarding node's log, so that node's full disk is no reason to reject it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_with_a_full_disk_still_forwards_shipped_batches() {
    let east_world = World::start_region("east", RegionId(1), 1).await;
    let west_world = World::start_region("west", RegionId(2), 3).await;
    let (east, west) = (&east_world.nodes[0], &west_world.nodes[0]);
    east.tables().create_table(create("t", &[])).await.unwrap();
    add_peer(east, "west", 2, west).await;
    add_peer(west, "east", 1, east).await;
    let enable = v1::EnableReplicationRequest {
        table: "t".into(),
        peer: "west".into(),
        options: None,
        dry_run: false,
    };
    east.replication().enable_replication(enable).await.unwrap();
    let tablet = {
        let view = west.context.catalog.view();
        let table = view.table("t").unwrap().id;
        view.tablets_of(table).next().unwrap().id
    };
    // From now on, east ships only to this node.
    let full = west_world.other(tablet).await;
    full.info.disk_low.store(true, Ordering::Relaxed);
    add_peer(east, "west", 2, full).await;
    east.data()
        .write(write("t", vec![put("a", "m", "q", 1, "east")]))
        .await
        .unwrap();
    arrives(west, "the row arrives despite the forwarding node's full disk").await;

    // A leader with a full disk rejects forwarded batches too, and the origin reports the cause.
    let leader = west_world.leader(tablet).await;
    leader.info.disk_low.store(true, Ordering::Relaxed);
    east.data()
        .write(write("t", vec![put("b", "m", "q", 1, "east")]))
        .await
        .unwrap();
    let explained = async {
        loop {
            let request = v1::ReplicationStatusRequest {
                table: "t".into(),
                tablets: false,
                confirm: false,
                latest_catalog: false,
            };
            let status = east.replication().replication_status(request).await.unwrap();
            if status.get_ref().links[0].cause.contains("the disk is full") {
                return;
            }
            tokio::time::sleep(std::time::Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(DEADLINE, explained)
        .await
        .expect("the origin reports the full disk");
    assert_eq!(digest(west).await.rows, 1);
}

/// Reads all pages of the review list of table `t`, which must have only records from east.
async fn quarantined(node: &Node) -> Vec<v1::QuarantinedRecord> {
    let mut request = v1::ListReviewRequest {
        table: "t".into(),
        ..v1::ListReviewRequest::default()
    };
    let mut records = Vec::new();
    loop {
        let page = node.review().list_review(request.clone()).await.unwrap().into_inner();
        assert_eq!(page.late_totals.is_some(), request.page_token.is_empty());
        for entry in page.entries {
            assert_eq!(
                (entry.kind(), entry.origin.as_str()),
                (v1::ReviewKind::Quarantine, "east")
            );
            if let Some(v1::review_entry::Content::Quarantined(record)) = entry.content {
                records.push(record);
            }
        }
        if page.next_page_token.is_empty() {
            return records;
        }
        request.page_token = page.next_page_token;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clearing_requires_a_kind_and_never_ignores_a_selection() {
    let world = World::start_region("east", RegionId(1), 1).await;
    let node = &world.nodes[0];
    node.tables().create_table(create("t", &["m"])).await.unwrap();
    assert!(
        quarantined(node).await.is_empty(),
        "a table without peers has an empty list"
    );
    for (kind, peer, expected) in [
        (v1::ReviewKind::Unspecified, "", Err(Reason::RequestInvalid)),
        (v1::ReviewKind::Salvage, "west", Err(Reason::RequestInvalid)),
        (v1::ReviewKind::Salvage, "", Ok(0)),
        (v1::ReviewKind::Late, "", Ok(0)),
    ] {
        let request = v1::ClearReviewRequest {
            table: "t".into(),
            kind: kind.into(),
            peer: peer.into(),
            ..v1::ClearReviewRequest::default()
        };
        let cleared = node.review().clear_review(request).await;
        let entries = cleared.map(|done| done.get_ref().entries);
        assert_eq!(entries.map_err(|status| from_status(&status).error.reason()), expected);
    }
}

/// The result does not depend on which node receives the request or which nodes lead the tablets.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn quarantined_rows_are_listed_and_discarded_through_any_node() {
    let east_world = World::start_region("east", RegionId(1), 1).await;
    let west_world = World::start_region("west", RegionId(2), 3).await;
    let (east, west) = (&east_world.nodes[0], &west_world.nodes[0]);
    east.tables().create_table(create("t", &["m"])).await.unwrap();
    add_peer(east, "west", 2, west).await;
    add_peer(west, "east", 1, east).await;
    let link = |table: &str| v1::EnableReplicationRequest {
        table: table.into(),
        peer: "west".into(),
        options: None,
        dry_run: false,
    };
    east.replication().enable_replication(link("t")).await.unwrap();
    eventually("the copy has ended", || is_complete(west)).await;
    add_conflicting_families(east, west).await;
    let rows = vec![put("a", "late", "q", 1, "x"), put("z", "late", "q", 1, "y")];
    east.data().write(write("t", rows)).await.unwrap();

    let both = async {
        loop {
            let entries = quarantined(west).await;
            if entries.iter().map(|entry| entry.rows).sum::<u64>() == 2 {
                return entries;
            }
            tokio::time::sleep(std::time::Duration::from_millis(50)).await;
        }
    };
    let entries = tokio::time::timeout(DEADLINE, both)
        .await
        .expect("both rows are quarantined");
    assert_eq!(entries.len(), 2, "one in each tablet: {entries:?}");
    let mut samples: Vec<_> = entries.iter().flat_map(|entry| entry.sample_rows.clone()).collect();
    samples.sort();
    assert_eq!(samples, ["a", "z"]);
    for entry in &entries {
        assert!(entry.cause.contains("FAMILY_NOT_FOUND") && entry.action.contains("tidemark replication status t"));
        assert_eq!(entry.id.split(':').count(), 4);
        // The internode RPC that a node without a replica would use.
        let tablet = TabletId(entry.tablet);
        let fetch = || west.context.nodes.quarantine(NodeId(2), tablet, Some(RegionId(1)), 10);
        let listed = async {
            while fetch().await.unwrap().entries.len() != 1 {
                tokio::time::sleep(std::time::Duration::from_millis(50)).await;
            }
        };
        let listed = tokio::time::timeout(DEADLINE, listed).await;
        listed.expect("the follower catches up");
    }

    let discard = async |node: &Node, ids: &[&str], accept_loss: bool| {
        let request = v1::ClearReviewRequest {
            table: "t".into(),
            kind: v1::ReviewKind::Quarantine.into(),
            peer: "east".into(),
            ids: ids.iter().map(|id| (*id).to_owned()).collect(),
            accept_loss,
            expected: 0,
        };
        let response = node.review().clear_review(request).await;
        response
            .map(|done| (done.get_ref().entries, done.get_ref().rows))
            .map_err(|status| from_status(&status).error.reason())
    };
    assert_eq!(discard(west, &[], false).await, Err(Reason::WouldLoseData));
    assert_eq!(discard(west, &["1:1:1:1"], true).await, Err(Reason::RequestInvalid));
    assert_eq!(discard(west, &[], true).await, Err(Reason::RequestInvalid));
    assert_eq!(quarantined(west).await.len(), 2, "rejections discard nothing");
    assert_eq!(discard(west, &[&entries[0].id], true).await, Ok((1, 1)));
    let both = [entries[0].id.as_str(), entries[1].id.as_str()];
    assert_eq!(
        discard(&west_world.nodes[1], &both, true).await,
        Ok((1, 1)),
        "the remaining entry"
    );
    assert_eq!(discard(&west_world.nodes[2], &both, true).await, Ok((0, 0)));
    // Followers may lag briefly.
    let gone = async {
        while !quarantined(west).await.is_empty() {
            tokio::time::sleep(std::time::Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(DEADLINE, gone)
        .await
        .expect("the quarantine is empty");
}

/// INV-82, INV-88.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_discarded_write_is_not_confirmed_until_a_resync_has_restored_it() {
    let east = World::start_region("east", RegionId(1), 1).await;
    let west = World::start_region("west", RegionId(2), 1).await;
    let (east, west) = (&east.nodes[0], &west.nodes[0]);
    east.tables().create_table(create("t", &[])).await.unwrap();
    add_peer(east, "west", 2, west).await;
    add_peer(west, "east", 1, east).await;
    let enable = v1::EnableReplicationRequest {
        table: "t".into(),
        peer: "west".into(),
        options: None,
        dry_run: false,
    };
    east.replication().enable_replication(enable).await.unwrap();
    eventually("the copy has ended", || is_complete(east) && is_complete(west)).await;
    add_conflicting_families(east, west).await;
    let mut row = put("a", "m", "q", 1, "kept");
    row.mutations.extend(put("a", "late", "q", 1, "x").mutations);
    let request = v1::WriteRequest {
        wait_for_peer_ms: Some(0),
        ..write("t", vec![row])
    };
    let written = east.data().write(request).await.unwrap().into_inner();
    let receipt = written.peer.unwrap().receipt.unwrap();

    let held = async {
        loop {
            if let Some(entry) = quarantined(west).await.pop() {
                return entry.id;
            }
            tokio::time::sleep(std::time::Duration::from_millis(50)).await;
        }
    };
    let id = tokio::time::timeout(DEADLINE, held).await.expect("the row is held");
    let discard = v1::ClearReviewRequest {
        table: "t".into(),
        kind: v1::ReviewKind::Quarantine.into(),
        peer: "east".into(),
        ids: vec![id],
        accept_loss: true,
        expected: 0,
    };
    west.review().clear_review(discard).await.unwrap();
    assert!(!is_complete(west));
    wait_until(east, &receipt, |status| {
        assert!(!status.confirmed);
        status.cause.contains("discarded")
    })
    .await;

    let drop_family = v1::AlterTableRequest {
        name: "t".into(),
        drop_families: vec!["late".into()],
        ..v1::AlterTableRequest::default()
    };
    east.tables().alter_table(drop_family).await.unwrap();
    let resync = v1::ResyncReplicationRequest {
        table: "t".into(),
        peer: "west".into(),
        ..v1::ResyncReplicationRequest::default()
    };
    east.replication().resync_replication(resync).await.unwrap();
    wait_until(east, &receipt, |status| status.confirmed).await;
    assert_eq!(digest(west).await.rows, 1);
    eventually("west is complete", || is_complete(west)).await;
}

fn is_complete(node: &Node) -> bool {
    let view = node.context.catalog.view();
    view.table("t")
        .is_some_and(|table| table.unfinished_round().is_none() && table.gaps.is_empty())
}

/// Asks for the confirmation of a receipt until its status is accepted.
async fn wait_until(node: &Node, receipt: &v1::WriteReceipt, accept: impl Fn(&v1::PeerStatus) -> bool) {
    let request = v1::WaitForPeerRequest {
        table: "t".into(),
        receipt: Some(receipt.clone()),
        timeout_ms: 300,
    };
    let asking = async {
        loop {
            let status = node.data().wait_for_peer(request.clone()).await.unwrap();
            if accept(status.get_ref()) {
                return;
            }
        }
    };
    tokio::time::timeout(DEADLINE, asking)
        .await
        .expect("the status changes");
}

/// Table IDs start at 1 in every region, so they cannot distinguish the intended peer from a third region.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_batch_sent_to_the_wrong_region_is_not_counted_as_delivered() {
    let east = World::start_region("east", RegionId(1), 1).await;
    let west = World::start_region("west", RegionId(2), 1).await;
    let north = World::start_region("north", RegionId(3), 1).await;
    let (east, west, north) = (&east.nodes[0], &west.nodes[0], &north.nodes[0]);
    east.tables().create_table(create("t", &[])).await.unwrap();
    add_peer(west, "north", 3, north).await;
    add_peer(north, "west", 2, west).await;
    for (name, id, peer) in [("west", 2, west), ("north", 3, north)] {
        add_peer(east, name, id, peer).await;
        add_peer(peer, "east", 1, east).await;
        let enable = v1::EnableReplicationRequest {
            table: "t".into(),
            peer: name.into(),
            options: None,
            dry_run: false,
        };
        east.replication().enable_replication(enable).await.unwrap();
    }
    add_peer(east, "west", 2, north).await;
    let explained = async {
        loop {
            let request = v1::ReplicationStatusRequest {
                table: "t".into(),
                tablets: false,
                confirm: false,
                latest_catalog: false,
            };
            let status = east.replication().replication_status(request).await.unwrap();
            if status
                .get_ref()
                .links
                .iter()
                .any(|link| link.cause.contains("region north"))
            {
                return;
            }
            tokio::time::sleep(std::time::Duration::from_millis(50)).await;
        }
    };
    let explained = tokio::time::timeout(DEADLINE, explained).await;
    explained.expect("the origin reports which region responded");
    let write_one = write("t", vec![put("a", "m", "q", 1, "east")]);
    east.data().write(write_one).await.unwrap();
    add_peer(east, "west", 2, west).await;
    arrives(west, "west gets the row").await;
}

/// Each region adds the family `late` with other types, before it hears of the other's.
async fn add_conflicting_families(east: &Node, west: &Node) {
    let set_link = async |node: &Node, peer: &str, change| {
        let (table, peer) = ("t".into(), peer.into());
        let command = tidemark_catalog::Command::SetLink { table, peer, change };
        node.context.catalog.execute(command).await.unwrap();
    };
    let add = |value_type: v1::ValueType| v1::AlterTableRequest {
        name: "t".into(),
        add_families: vec![v1::Family {
            value_type: value_type.into(),
            ..family("late")
        }],
        ..v1::AlterTableRequest::default()
    };
    set_link(east, "west", tidemark_catalog::LinkChange::Pause).await;
    east.tables().alter_table(add(v1::ValueType::Bytes)).await.unwrap();
    west.tables().alter_table(add(v1::ValueType::Int64)).await.unwrap();
    set_link(east, "west", tidemark_catalog::LinkChange::Resume).await;
}
