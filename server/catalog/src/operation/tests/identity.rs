//! Tests of the commands that decide who may use a link: bindings, moves and rollback marks.

use super::*;
use crate::record::RolledBack;

fn set_link(change: LinkChange) -> Command {
    let (table, peer) = ("t".into(), "west".into());
    Command::SetLink { table, peer, change }
}

fn linked() -> Fixture {
    let mut fixture = Fixture::ready();
    let create = Command::CreateTable {
        request_id: RequestId([0xff; 16]),
        name: "t".into(),
        families: vec![FamilySpec::new("m")],
        split_at: Vec::new(),
        max_future_micros: None,
        precision: None,
        if_not_exists: false,
        is_restore: false,
        settings: Default::default(),
    };
    fixture.run(create).unwrap();
    fixture.link_west();
    fixture
}

fn register_elsewhere(id: u64) -> Command {
    let mut command = register(id, "z", 20);
    if let Command::RegisterNode { address, .. } = &mut command {
        *address = format!("10.9.9.{id}:7400");
    }
    command
}

fn moved(fixture: &Fixture) -> Vec<u64> {
    let nodes = fixture.state.view.nodes.values();
    nodes.filter(|node| node.is_moved()).map(|node| node.id.0).collect()
}

/// INV-45.
#[test]
fn a_linked_peer_keeps_its_cluster() {
    let mut fixture = linked();
    let staging = Command::PutPeer(PeerRecord {
        cluster_id: Some("staging".into()),
        ..fixture.state.view.peers["west"].clone()
    });
    fixture.rejected(staging.clone(), Reason::InUse);
    fixture.run(peer("west", 2)).unwrap();
    assert_eq!(fixture.state.view.peers["west"].cluster_id.as_deref(), Some("west"));
    fixture.run(set_link(LinkChange::Remove)).unwrap();
    fixture.run(staging).unwrap();
    assert_eq!(fixture.state.view.peers["west"].cluster_id.as_deref(), Some("staging"));
}

/// INV-45.
#[test]
fn a_move_needs_confirmation_only_in_a_region_with_peers() {
    let mut fixture = Fixture::ready();
    for id in [1, 1, 4] {
        fixture.run(register_elsewhere(id)).unwrap();
    }
    assert_eq!(moved(&fixture), [1, 4], "a new node in a copy has no confirmed address");
    fixture.run(Command::ConfirmMove).unwrap();
    fixture.run(register_elsewhere(5)).unwrap();
    fixture.run(Command::RemovePeer { name: "west".into() }).unwrap();
    fixture.run(register_elsewhere(2)).unwrap();
    assert!(moved(&fixture).is_empty());
}

#[test]
fn a_detached_copy_keeps_nothing_that_leads_to_the_original() {
    let mut fixture = linked();
    fixture.run(register_elsewhere(1)).unwrap();
    fixture
        .run(Command::Detach {
            cluster_id: "new".into(),
        })
        .unwrap();
    let view = &fixture.state.view;
    assert_eq!(view.cluster_id.as_deref(), Some("new"));
    assert!(view.peers.is_empty() && view.schema(fixture.table("t").id).unwrap().peers.is_empty());
    let addresses: Vec<&str> = view.nodes.values().map(|node| &node.address[..]).collect();
    assert_eq!(addresses, ["10.9.9.1:7400", "", ""]);
    assert!(moved(&fixture).is_empty());
}

/// INV-46.
#[test]
fn the_first_rollback_mark_of_the_current_link_stays() {
    let mut fixture = linked();
    let link = fixture.table("t").links["west"].link;
    let mark = |link, side| set_link(LinkChange::MarkRolledBack { link, side });
    for command in [
        mark(link - 1, RolledBack::Peer),
        mark(link, RolledBack::Here),
        mark(link, RolledBack::Peer),
        set_link(LinkChange::Resume),
    ] {
        fixture.run(command).unwrap();
    }
    assert_eq!(fixture.table("t").links["west"].rolled_back, Some(RolledBack::Here));
}
