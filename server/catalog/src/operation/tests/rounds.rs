//! Tests of the commands of sync rounds, and of the links that they create.

use super::*;
use crate::MemberRole::{Joining, Merging, Source};
use crate::{
    FoundCopy, FrozenTable, LinkState, MemberRole, NewTable, RolledBack, RoundMember, RoundPlan, RoundStep, SyncPhase,
};
use std::collections::BTreeMap;
use tidemark_base::CopyState;

/// A plan in which this region has `role`. Peers are given by name and region ID; the name is also the cluster ID.
fn plan(role: MemberRole, peers: &[(&str, u16)]) -> RoundPlan {
    let member = |name: &str, region, cluster_id: &str| RoundMember {
        name: name.into(),
        region: RegionId(region),
        cluster_id: cluster_id.into(),
        role,
        found: FoundCopy {
            history: "h".into(),
            has_rows: true,
            lost_data: false,
        },
        unlinks_first: false,
        kept: BTreeMap::new(),
    };
    let peers = peers.iter().map(|(name, region)| member(name, *region, name));
    RoundPlan {
        history: "h".into(),
        signing_key: None,
        resync: false,
        keeps_history: false,
        is_forced: false,
        request: None,
        ownership: None,
        members: [member("east", 1, "id")].into_iter().chain(peers).collect(),
    }
}

pub(super) fn with_west(role: MemberRole) -> RoundPlan {
    plan(role, &[("west", 2)])
}

pub(super) fn join(table: &str, round: u64, plan: RoundPlan) -> Command {
    let create = Some(NewTable {
        families: Default::default(),
        split_at: vec!["k".into()],
    });
    let table = table.into();
    Command::JoinRound {
        table,
        round,
        plan: Box::new(plan),
        create,
    }
}

pub(super) fn copy(had_rows: bool) -> RoundStep {
    let table = TableId(5);
    RoundStep::Copy([("west".to_owned(), FrozenTable { table, had_rows })].into())
}

impl Fixture {
    /// Links table `t` with west, in a round that has ended.
    pub(super) fn link_west(&mut self) {
        let mut plan = with_west(Merging);
        if let Some(table) = self.state.view.table("t") {
            plan.members[0].found.history.clone_from(&table.history);
        }
        self.run(join("t", 1, plan)).unwrap();
        self.advance(1, [copy(false), RoundStep::Copied, RoundStep::Done]);
    }

    pub(super) fn advance<const N: usize>(&mut self, round: u64, steps: [RoundStep; N]) {
        for step in steps {
            let table = self.table("t").id;
            self.run(Command::AdvanceRound { table, round, step }).unwrap();
        }
    }

    fn phase(&self) -> SyncPhase {
        self.table("t").sync.as_ref().unwrap().phase
    }

    pub(super) fn copy_state(&self) -> CopyState {
        self.table("t").state(RegionId(1))
    }

    fn lacks_data(&self) -> bool {
        self.table("t").lacks_data("west")
    }

    pub(super) fn west(&self) -> &crate::LinkRecord {
        &self.table("t").links["west"]
    }
}

/// INV-49.
#[test]
fn a_round_passes_through_its_phases_in_order() {
    let mut fixture = Fixture::ready();
    fixture.run(join("t", 7, with_west(Joining))).unwrap();
    let schema = |fixture: &Fixture| fixture.state.view.schema(TableId(1)).unwrap();
    let frozen = schema(&fixture);
    assert_eq!((frozen.sync.unwrap().id, &frozen.peers[..]), (7, &[RegionId(2)][..]));
    assert!(fixture.lacks_data(), "from its first instant");
    assert_eq!(fixture.state.view.tablets_of(TableId(1)).count(), 2);
    fixture.advance(7, [RoundStep::Done, RoundStep::Copied]);
    fixture.advance(6, [copy(true)]);
    assert_eq!(fixture.phase(), SyncPhase::Freezing);
    fixture.advance(7, [copy(true), RoundStep::Done, copy(false), RoundStep::Copied]);
    let west = fixture.west();
    assert_eq!((west.state(), west.peer_table), (LinkState::Enabled, Some(TableId(5))));
    assert!(fixture.lacks_data() && west.is_bootstrapping(fixture.table("t")) && schema(&fixture) == frozen);
    fixture.advance(7, [RoundStep::Done]);
    assert!(schema(&fixture).sync.is_none() && schema(&fixture).revision > frozen.revision);
    assert!(!fixture.lacks_data() && !fixture.west().is_bootstrapping(fixture.table("t")));
    // A delayed request changes nothing, even after the link is gone.
    fixture.run(link(LinkChange::Remove)).unwrap();
    fixture.run(join("t", 7, with_west(Joining))).unwrap();
    fixture.rejected(join("t", 6, with_west(Joining)), Reason::Superseded);
    fixture.rejected(link(LinkChange::Pause), Reason::NotReplicated);
}

#[test]
fn a_region_is_incomplete_if_the_peer_had_rows_unless_it_is_the_source() {
    for (role, had_rows, expected) in [
        (Joining, true, [true, true]),
        (Joining, false, [false, false]),
        (Merging, true, [false, true]),
        (Merging, false, [false, false]),
        (Source, true, [false, false]),
    ] {
        let mut fixture = Fixture::ready();
        let mut plan = with_west(role);
        plan.members[1].found.has_rows = had_rows;
        fixture.run(join("t", 1, plan)).unwrap();
        let freezing = fixture.lacks_data();
        fixture.advance(1, [copy(had_rows)]);
        assert_eq!([freezing, fixture.lacks_data()], expected, "{role:?} {had_rows}");
    }
}

#[test]
fn a_replaced_link_keeps_its_options_and_what_it_lacks() {
    let rolled_back = |link| LinkChange::MarkRolledBack {
        link,
        side: RolledBack::Here,
    };
    let damages: [fn(u64) -> LinkChange; 2] = [|link| LinkChange::MarkIncomplete { link }, rolled_back];
    for damage in damages {
        let mut fixture = Fixture::ready();
        fixture.link_west();
        let old = fixture.west().link;
        for change in [LinkChange::SetCopyRate(Some(9)), LinkChange::Pause, damage(old)] {
            fixture.run(link(change)).unwrap();
        }
        for round in [2, 3] {
            fixture.run(join("t", round, with_west(Source))).unwrap();
            fixture.advance(round, [copy(false)]);
        }
        fixture.run(link(damage(old))).unwrap();
        let new = fixture.west();
        assert!(fixture.lacks_data() && !new.paused && !new.expired && new.rolled_back.is_none());
        assert_eq!((new.token, new.copy_rate), (3, Some(9)));
    }
}

#[test]
fn a_kept_link_bootstraps_until_some_round_has_ended() {
    let mut fixture = Fixture::ready();
    fixture.run(join("t", 1, with_west(Merging))).unwrap();
    let (number, mut keeping) = (fixture.west().link, with_west(Merging));
    keeping.members[0].kept.insert("west".into(), 1);
    fixture.run(join("t", 2, keeping.clone())).unwrap();
    assert!(fixture.west().is_bootstrapping(fixture.table("t")));
    fixture.advance(2, [copy(true), RoundStep::Copied, RoundStep::Done]);
    fixture.run(join("t", 3, keeping)).unwrap();
    assert!(fixture.west().link == number && !fixture.west().is_bootstrapping(fixture.table("t")));
}

#[test]
fn a_plan_must_fit_the_links_and_the_peers() {
    let mut fixture = Fixture::ready();
    fixture.rejected(join("t", 1, plan(Merging, &[("north", 3)])), Reason::PeerNotFound);
    fixture.rejected(join("t", 1, plan(Merging, &[("west", 3)])), Reason::PeerNotFound);
    fixture.link_west();
    fixture.run(peer("north", 3)).unwrap();
    fixture.rejected(join("t", 2, plan(Merging, &[("north", 3)])), Reason::SyncOutdated);
    let mut keeping = with_west(Merging);
    keeping.members[0].kept.insert("west".into(), 9);
    fixture.rejected(join("t", 2, keeping), Reason::SyncOutdated);
}

/// INV-45.
#[test]
fn only_a_resync_binds_a_rebuilt_peer_and_its_other_links_expire() {
    let mut fixture = Fixture::ready();
    fixture.link_west();
    fixture.run(join("other", 1, with_west(Merging))).unwrap();
    let mut rebuilt = plan(Source, &[("west", 8)]);
    rebuilt.members[1].cluster_id = "rebuilt".into();
    fixture.rejected(join("t", 2, rebuilt.clone()), Reason::PeerNotFound);
    rebuilt.resync = true;
    fixture.run(join("t", 2, rebuilt)).unwrap();
    assert_eq!(fixture.state.view.peers["west"].region, RegionId(8));
    assert!(fixture.west().peer == RegionId(8) && !fixture.west().expired);
    let other = fixture.table("other").schema(RegionId(1));
    assert!(other.peers.is_empty() && other.sync.is_none());
}

#[test]
fn a_round_ends_with_its_last_link() {
    let mut fixture = Fixture::ready();
    fixture.run(peer("north", 3)).unwrap();
    let three = plan(Joining, &[("west", 2), ("north", 3)]);
    fixture.run(join("t", 1, three)).unwrap();
    let (table, peer, change) = ("t".into(), "north".into(), LinkChange::Remove);
    fixture.run(Command::SetLink { table, peer, change }).unwrap();
    assert!(fixture.table("t").unfinished_round().is_some() && fixture.table("t").departed().eq(["north"]));
    let number = fixture.west().link;
    fixture.run(link(LinkChange::Expire { link: number })).unwrap();
    assert_eq!(fixture.phase(), SyncPhase::Done);
    assert!(fixture.lacks_data(), "the copy never came");
}

/// INV-99. West owns the table, and this region takes its first conditional write after the round was planned.
#[test]
fn a_late_conditional_write_without_the_link_outdates_the_plan() {
    let mut fixture = Fixture::ready();
    let mode = tidemark_base::ReplicationMode::ActiveActive;
    let of_west = crate::Ownership::default().next(RegionId(2), mode, (RegionId(2), "west"), false);
    let plan = RoundPlan {
        ownership: Some(of_west.unwrap()),
        ..with_west(Merging)
    };
    fixture.run(join("t", 1, plan.clone())).unwrap();
    fixture.advance(1, [copy(true), RoundStep::Copied, RoundStep::Done]);
    fixture.run(link(LinkChange::Remove)).unwrap();
    fixture.run(link(LinkChange::SetUncheckedWrites(true))).unwrap();

    let set_version = |fixture: &mut Fixture, version| {
        let table = fixture.state.view.tables.get_mut(&TableId(1)).unwrap();
        table.versions.shared = version;
    };
    set_version(&mut fixture, tidemark_base::ClusterVersion::CHECKED_MERGES);
    fixture.rejected(join("t", 2, plan.clone()), Reason::SyncOutdated);
    // A replica of release 0.2.0 accepts the command, so every replica must accept it until the upgrade is finalized.
    set_version(&mut fixture, tidemark_base::ClusterVersion::CHANGES);
    fixture.run(join("t", 2, plan)).unwrap();
}
