//! INV-118: finalization, and the versions of tables.

use super::*;
use crate::{NodeChange, NodeLiveness};
use tidemark_base::ClusterVersion;
use tidemark_base::aggregate::Interval;
use tidemark_base::rollup::Rollup;

const SECOND: ClusterVersion = ClusterVersion(2);

fn upgrade(id: u64, newest: u32) -> Command {
    let mut command = register(id, &format!("z{id}"), 10);
    if let Command::RegisterNode { supported, .. } = &mut command {
        (supported.oldest, supported.newest) = (ClusterVersion(1.max(newest - 1)), ClusterVersion(newest));
    }
    command
}

#[test]
fn a_region_is_finalized_only_if_every_node_supports_the_version() {
    let mut fixture = Fixture::empty();
    fixture.run(bootstrap()).unwrap();
    let (node, change) = (NodeId(3), NodeChange::SetLiveness(NodeLiveness::Dead));
    // The third seed has not registered; then it is old; then dead.
    for step in [
        upgrade(1, 2),
        upgrade(2, 2),
        upgrade(3, 1),
        Command::ChangeNode { node, change },
    ] {
        fixture.run(step).unwrap();
        fixture.rejected(Command::Finalize(SECOND), Reason::VersionUnsupported);
    }
    fixture.rejected(upgrade(3, 3), Reason::VersionUnsupported);
    fixture.run(upgrade(3, 2)).unwrap();
    fixture.rejected(Command::Finalize(SECOND.next()), Reason::VersionUnsupported);
    for _ in 0..2 {
        fixture.run(Command::Finalize(SECOND)).unwrap();
        assert_eq!(
            (fixture.state.view.version, fixture.state.view.next_version()),
            (SECOND, None)
        );
    }
    fixture.rejected(upgrade(3, 1), Reason::VersionUnsupported);
    fixture.rejected(upgrade(4, 1), Reason::VersionUnsupported);
}

#[test]
fn shared_formats_wait_for_every_peer_and_never_go_back() {
    let mut fixture = Fixture::ready();
    let versions = |fixture: &Fixture, name| {
        let schema = fixture.state.view.schema(fixture.table(name).id).unwrap();
        (schema.versions.local.0, schema.versions.shared.0)
    };
    fixture.run(Create::new("old", &["m"]).command()).unwrap();
    (1..=3).for_each(|id| drop(fixture.run(upgrade(id, 2)).unwrap()));
    assert_eq!(versions(&fixture, "old"), (1, 1));
    fixture.run(Command::Finalize(SECOND)).unwrap();
    assert_eq!(versions(&fixture, "old"), (2, 1), "west has not finalized");

    (1..=3).for_each(|id| drop(fixture.run(upgrade(id, 3)).unwrap()));
    fixture.rejected(Command::Finalize(SECOND.next()), Reason::VersionUnsupported);
    fixture
        .run(Command::SetPeerVersion {
            peer: "west".into(),
            version: SECOND,
        })
        .unwrap();
    assert_eq!(versions(&fixture, "old"), (2, 2));

    fixture.run(peer("north", 3)).unwrap();
    fixture.run(Create::new("new", &["m"]).command()).unwrap();
    assert_eq!([versions(&fixture, "old"), versions(&fixture, "new")], [(2, 2), (2, 1)]);
}

/// INV-180.
#[test]
fn finalizing_keeps_a_rollup_local_that_was_defined_without_the_link_of_its_source() {
    let mut fixture = Fixture::ready();
    for name in ["source", "earlier", "later"] {
        fixture.run(Create::new(name, &["m"]).command()).unwrap();
    }
    let link = serde_json::json!({
        "region": 2, "state": "enabled", "since_ms": 20, "linked_at_ms": 20, "link": 1, "token": 1
    });
    let source = crate::state::table_mut(&mut fixture.state, "source").unwrap();
    source
        .links
        .insert("west".into(), serde_json::from_value(link).unwrap());
    for (name, defined_ms) in [("earlier", 10), ("later", 30)] {
        let table = crate::state::table_mut(&mut fixture.state, name).unwrap();
        table.rollup = Some(Rollup::new("source", "m", Interval::Days(1)));
        table.rollup_stamp.ms = defined_ms;
    }
    for number in 2..=ClusterVersion::SAFE_DEFAULTS.0 {
        let version = ClusterVersion(number);
        for id in 1..=3 {
            fixture.run(upgrade(id, number)).unwrap();
        }
        fixture.run(Command::Finalize(version)).unwrap();
        let peer = "west".to_owned();
        fixture.run(Command::SetPeerVersion { peer, version }).unwrap();
    }
    let marks = ["source", "earlier", "later"].map(|name| fixture.table(name).is_local);
    assert_eq!(marks, [false, false, true]);
}
