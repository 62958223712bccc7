//! Tests of the assignment of node IDs, and of following a peer's nodes.

use super::*;
use crate::topology::{NodeChange, NodeState};

fn join(id: u64, incarnation: &str) -> Command {
    Command::JoinNode {
        id: NodeId(id),
        address: format!("{incarnation}:1"),
        zone: "z1".into(),
        version: "1".into(),
        incarnation: incarnation.into(),
        supported: Default::default(),
    }
}

fn change(id: u64, change: NodeChange) -> Command {
    let node = NodeId(id);
    Command::ChangeNode { node, change }
}

fn assigned(id: u64) -> Result<CommandOutput> {
    Ok(CommandOutput::Node(NodeId(id)))
}

/// INV-57.
#[test]
fn an_id_is_assigned_once_per_incarnation_and_never_reused() {
    let mut fixture = Fixture::empty();
    fixture.run(bootstrap()).unwrap();
    fixture.run(register(1, "z1", 10)).unwrap();
    assert_eq!(fixture.run(join(0, "first")), assigned(4), "2 and 3 are seeds");
    assert_eq!(fixture.run(join(0, "first")), assigned(4));
    for used in [1, 2, 4] {
        fixture.rejected(join(used, "second"), Reason::NodeIdInUse);
    }
    fixture
        .run(change(4, NodeChange::SetState(NodeState::Decommissioning)))
        .unwrap();
    fixture.run(change(4, NodeChange::Remove)).unwrap();
    fixture.rejected(join(4, "first"), Reason::NodeRemoved);
    fixture.rejected(register(4, "z1", 10), Reason::NodeRemoved);
    assert_eq!(fixture.run(join(0, "second")), assigned(5));
    assert_eq!(fixture.run(join(9, "third")), assigned(9));
    assert_eq!(fixture.run(join(0, "fourth")), assigned(10));
}

#[test]
fn a_seed_that_never_started_can_be_decommissioned() {
    let mut fixture = Fixture::empty();
    fixture.run(bootstrap()).unwrap();
    let decommission = |id| change(id, NodeChange::SetState(NodeState::Decommissioning));
    fixture.rejected(decommission(4), Reason::ObjectNotFound);
    fixture.run(decommission(3)).unwrap();
    fixture.rejected(register(3, "z3", 10), Reason::NodeRemoved);
}

/// INV-45.
#[test]
fn a_replacement_in_a_region_with_peers_has_a_confirmed_address() {
    let mut fixture = Fixture::ready();
    fixture.run(join(0, "new")).unwrap();
    assert!(fixture.state.view.nodes[&NodeId(4)].is_confirmed_at("new:1"));
}

#[test]
fn detaching_keeps_the_catalog_id() {
    let mut fixture = Fixture::ready();
    for cluster_id in ["copy", "again"].map(String::from) {
        fixture.run(Command::Detach { cluster_id }).unwrap();
        assert_eq!(fixture.state.view.catalog_id(), Some("id"));
    }
}

#[test]
fn learned_addresses_do_not_undo_a_later_change_of_the_peer() {
    let mut fixture = Fixture::ready();
    let old = fixture.state.view.peers["west"].clone();
    for address in ["first:1", "outdated:1"] {
        let (old, addresses) = (old.clone(), vec![address.to_owned()]);
        fixture.run(Command::UpdatePeerAddresses { old, addresses }).unwrap();
        assert_eq!(fixture.state.view.peers["west"].addresses, ["first:1"]);
    }
}
