//! Tests of partial changes and of the `MergeFamilies` command. `crate::families` tests the merge itself.

use super::*;
use crate::record::RolledBack;
use crate::{FamilyChange, MergeMode, RetentionScope, TableFamilies};

fn set(change: FamilyChange) -> Command {
    let mut command = Alter::default().command("t");
    if let Command::AlterTable { set, .. } = &mut command {
        set.push(change);
    }
    command
}

fn set_limit(max: Option<u32>) -> Command {
    set(FamilyChange {
        max_versions: Some(max),
        ..FamilyChange::new("m")
    })
}

fn with_table() -> Fixture {
    let mut fixture = Fixture::ready();
    fixture.run(Create::new("t", &["m"]).command()).unwrap();
    fixture
}

fn limit(fixture: &Fixture) -> Option<u32> {
    fixture.table("t").families[0].settings.max_versions
}

fn merge(from: &Fixture, mode: MergeMode) -> Command {
    Command::MergeFamilies {
        table: TableId(1),
        families: TableFamilies::of(from.table("t")),
        mode,
    }
}

#[test]
fn a_change_keeps_the_settings_that_it_does_not_name() {
    let mut fixture = with_table();
    fixture.run(set_limit(Some(2))).unwrap();
    let ttl = FamilyChange {
        ttl_micros: Some(Some(5_000)),
        ..FamilyChange::new("m")
    };
    fixture.run(set(ttl)).unwrap();
    assert_eq!(limit(&fixture), Some(2));
    fixture.run(set_limit(None)).unwrap();
    let settings = &fixture.table("t").families[0].settings;
    assert_eq!((settings.ttl_micros, settings.max_versions), (Some(5_000), None));
    fixture.rejected(set(FamilyChange::new("m")), Reason::RequestInvalid);
    fixture.rejected(set_limit(Some(0)), Reason::SchemaInvalid);
}

#[test]
fn older_settings_win_only_by_override() {
    let (mut here, there) = (with_table(), with_table());
    here.run(set_limit(Some(2))).unwrap();
    let revision = here.state.view.revision;
    here.run(merge(&there, MergeMode::Newest)).unwrap();
    assert_eq!((limit(&here), here.state.view.revision), (Some(2), revision));
    for _ in 0..2 {
        here.run(merge(&there, MergeMode::Override)).unwrap();
        assert_eq!((limit(&here), here.state.view.revision), (None, revision + 1));
    }
}

/// Checks INV-53.
#[test]
fn a_merge_over_a_link_needs_that_link_intact() {
    let (mut here, mut there) = (with_table(), with_table());
    here.link_west();
    let id = here.table("t").links["west"].link;
    let over = |link| MergeMode::OverLink {
        peer: "west".into(),
        link,
        scope: RetentionScope {
            max_versions: vec!["m".into()],
            ..RetentionScope::default()
        },
    };
    there.run(set_limit(Some(2))).unwrap();
    here.run(merge(&there, over(id + 1))).unwrap();
    assert_eq!(limit(&here), None);
    here.run(merge(&there, over(id))).unwrap();
    assert_eq!(limit(&here), Some(2));

    let side = RolledBack::Peer;
    here.run(link(LinkChange::MarkRolledBack { link: id, side })).unwrap();
    there.run(set_limit(Some(1))).unwrap();
    here.run(merge(&there, over(id))).unwrap();
    assert_eq!(limit(&here), Some(2));
}

#[test]
fn generations_that_a_peer_has_used_count_as_dropped() {
    let (mut here, mut there) = (with_table(), with_table());
    for _ in 0..3 {
        there.run(drop_family("m").command("t")).unwrap();
        there.run(add_family("m").command("t")).unwrap();
    }
    here.run(merge(&there, MergeMode::Newest)).unwrap();
    assert_eq!(here.table("t").family("m").unwrap().generation, 3);
    assert_eq!(here.table("t").schema(RegionId(1)).dropped.len(), 3);
}
