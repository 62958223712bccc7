//! Tests of the states of a copy: how each is reached, what the commands do in it, and the way back (INV-88).

use super::ownership::{EAST, WEST, change, first};
use super::rounds::{copy, join, with_west};
use super::*;
use crate::{MemberRole, OwnershipChange, RolledBack, RoundMember, RoundPlan, RoundStep, ServedReads};
use tidemark_base::CopyState::{self, Behind, Complete, Degraded, Diverged, Merging, Partial, Unlinked};
use tidemark_base::ReplicationMode::{ActiveActive, ActivePassive};
use tidemark_base::{CopyUse, WriteKind};

const STATES: [CopyState; 8] = [
    Complete,
    Degraded,
    Diverged,
    Unlinked,
    Merging,
    Behind,
    Partial,
    CopyState::RolledBack,
];

/// Table `t` in east, brought into `state` by commands.
fn fixture_in(state: CopyState) -> Fixture {
    let mut fixture = Fixture::ready();
    let ownership = match state {
        Unlinked => first(ActivePassive, WEST),
        Diverged => first(ActiveActive, WEST),
        Behind => first(ActiveActive, EAST),
        _ => first(ActivePassive, EAST),
    };
    let mut plan = RoundPlan {
        ownership: Some(ownership),
        ..with_west(MemberRole::Joining)
    };
    plan.members[0].found.has_rows = state != Partial;
    if state == Diverged {
        fixture.run(peer("north", 3)).unwrap();
        let (name, cluster_id) = ("north".to_owned(), "north".to_owned());
        plan.members.push(RoundMember {
            name,
            cluster_id,
            region: RegionId(3),
            ..plan.members[1].clone()
        });
    }
    fixture.run(join("t", 1, plan)).unwrap();
    fixture.advance(1, [copy(true)]);
    if !matches!(state, Merging | Partial) {
        fixture.advance(1, [RoundStep::Copied, RoundStep::Done]);
    }
    let number = fixture.west().link;
    let command = match state {
        Degraded | Behind => link(LinkChange::MarkIncomplete { link: number }),
        Unlinked => link(LinkChange::Remove),
        CopyState::RolledBack => link(LinkChange::MarkRolledBack {
            link: number,
            side: RolledBack::Here,
        }),
        Diverged => Command::SetLink {
            table: "t".into(),
            peer: "north".into(),
            change: LinkChange::Abandon,
        },
        Complete | Merging | Partial => Command::Barrier,
    };
    fixture.run(command).unwrap();
    assert_eq!(fixture.copy_state(), state);
    fixture
}

#[test]
fn the_fence_and_schema_changes_follow_the_state() {
    for state in STATES {
        let mut fixture = fixture_in(state);
        let (is_owner, mode) = (fixture.ownership().owner == EAST.0, fixture.ownership().mode);
        for kind in [WriteKind::Plain, WriteKind::Conditional] {
            let expected = state.allows(CopyUse::Write(mode, kind)) && (is_owner || !mode.restricts(kind));
            assert_eq!(fixture.allows(kind), expected, "{state} {kind:?}");
        }
        let alter = Command::AlterTable {
            request_id: RequestId([200; 16]),
            name: "t".into(),
            add: vec![FamilySpec::new("new")],
            set: Vec::new(),
            drop: Vec::new(),
            max_future_micros: None,
            precision: None,
            max_rpo: Default::default(),
            history_micros: None,
            changes_micros: None,
            is_local: None,
            rollup: None,
            restore: None,
        };
        let refusal = fixture.run(alter).err().map(|error| error.reason());
        assert_eq!(
            refusal,
            (!state.allows(CopyUse::ChangeSchema)).then_some(Reason::CopyIncomplete),
            "{state}"
        );
    }
}

fn served_reads(fixture: &Fixture) -> ServedReads {
    fixture.table("t").served_reads(EAST.0, EAST.1)
}

/// INV-173.
#[test]
fn reads_follow_the_state_but_a_merge_does_not_stop_those_of_the_owner() {
    for state in STATES {
        let is_served = state.allows(CopyUse::Read) || state == Merging;
        let expected = if is_served { ServedReads::All } else { ServedReads::None };
        assert_eq!(served_reads(&fixture_in(state)), expected, "{state}");
    }
}

/// INV-173.
#[test]
fn a_merge_stops_only_the_reads_of_a_region_that_is_added() {
    for (mode, owner, role, resync, expected) in [
        (ActiveActive, EAST, MemberRole::Merging, false, ServedReads::All),
        (ActiveActive, WEST, MemberRole::Merging, false, ServedReads::All),
        (ActiveActive, EAST, MemberRole::Joining, false, ServedReads::All),
        (ActiveActive, WEST, MemberRole::Joining, true, ServedReads::All),
        (ActiveActive, WEST, MemberRole::Joining, false, ServedReads::NamedRows),
        (ActivePassive, EAST, MemberRole::Joining, true, ServedReads::All),
        (ActivePassive, WEST, MemberRole::Joining, false, ServedReads::None),
        (ActivePassive, WEST, MemberRole::Merging, false, ServedReads::None),
    ] {
        let mut fixture = Fixture::ready();
        let mut plan = RoundPlan {
            ownership: Some(first(mode, owner)),
            resync,
            ..with_west(role)
        };
        plan.members[0].found.has_rows = true;
        fixture.run(join("t", 1, plan)).unwrap();
        fixture.advance(1, [copy(true)]);
        assert_eq!(fixture.copy_state(), Merging);
        assert_eq!(served_reads(&fixture), expected, "{mode} {owner:?} {role:?} {resync}");
    }
}

#[test]
fn missing_data_is_remembered_after_the_link_is_removed() {
    for state in [Behind, Partial, CopyState::RolledBack] {
        let mut fixture = fixture_in(state);
        fixture.run(link(LinkChange::Abandon)).unwrap();
        assert_eq!(fixture.copy_state(), state);
        assert!(
            fixture
                .table("t")
                .remedy("east")
                .starts_with("run in region west: tidemark replication resync t")
        );
    }
}

#[test]
fn a_round_completes_every_state_but_only_at_its_end() {
    for (state, is_unlinked) in STATES.into_iter().flat_map(|state| [(state, false), (state, true)]) {
        let mut fixture = fixture_in(state);
        if is_unlinked {
            fixture.run(link(LinkChange::Abandon)).unwrap();
        }
        fixture.run(join("t", 2, with_west(MemberRole::Joining))).unwrap();
        fixture.advance(2, [copy(true), RoundStep::Copied]);
        assert!(
            !matches!(state, Partial | CopyState::RolledBack) || fixture.copy_state() == Partial,
            "{state}"
        );
        assert_ne!(fixture.copy_state(), Complete, "{state}");
        fixture.advance(2, [RoundStep::Done]);
        assert_eq!(fixture.copy_state(), Complete, "{state}");
        assert_eq!(
            fixture.allows(WriteKind::Conditional),
            fixture.ownership().owner == EAST.0
        );
    }
}

#[test]
fn a_forced_failover_makes_every_state_usable() {
    for state in STATES {
        let mut fixture = fixture_in(state);
        let epoch = fixture.ownership().epoch;
        fixture.run(change(OwnershipChange::Failover { epoch })).unwrap();
        assert!(matches!(fixture.copy_state(), Complete | Degraded), "{state}");
        assert!(fixture.allows(WriteKind::Conditional), "{state}");
        fixture.run(link(LinkChange::Abandon)).unwrap();
        assert_eq!(fixture.copy_state(), Complete, "{state}");
    }
}

/// INV-87.
#[test]
fn every_table_has_its_own_history_and_a_round_adopts_only_the_table_that_it_found() {
    let mut fixture = Fixture::ready();
    let mut histories = Vec::new();
    for _ in 0..2 {
        let _ = fixture.run(Command::DropTable { name: "t".into() });
        fixture.run(Create::new("t", &["m"]).command()).unwrap();
        histories.push(fixture.table("t").history.clone());
    }
    assert!(histories[0].len() == 32 && histories[0] != histories[1]);
    let mut plan = with_west(MemberRole::Joining);
    plan.members[0].found.history.clone_from(&histories[0]);
    fixture.rejected(join("t", 1, plan.clone()), Reason::SyncOutdated);
    plan.members[0].found.history.clone_from(&histories[1]);
    fixture.run(join("t", 1, plan)).unwrap();
    assert_eq!(fixture.table("t").history, "h");
}

/// INV-87.
#[test]
fn a_renamed_copy_stands_alone_and_keeps_its_history_only_if_it_was_whole() {
    for (state, keeps_history) in [(Unlinked, true), (Partial, false), (CopyState::RolledBack, false)] {
        let mut fixture = fixture_in(state);
        fixture.run(link(LinkChange::Remove)).unwrap();
        let (table, name) = (fixture.table("t").id, "aside".into());
        fixture.run(Command::RenameTable { table, name }).unwrap();
        let aside = fixture.table("aside");
        assert_eq!((aside.owner(), aside.state(RegionId(1))), (None, Complete));
        assert_eq!(aside.history == "h", keeps_history);
    }
}

/// INV-123
#[test]
fn a_bookmark_ends_with_every_command_that_can_lose_a_write() {
    let number = fixture_in(Complete).west().link;
    let rolled_back = |side| link(LinkChange::MarkRolledBack { link: number, side });
    let round = |coordinator: u64, resync| {
        let plan = RoundPlan {
            resync,
            ..with_west(MemberRole::Joining)
        };
        join("t", 1 << 16 | coordinator, plan)
    };
    let recovery = crate::Recovery {
        lost: Default::default(),
        catalog: true,
        tablets: Vec::new(),
    };
    for (command, is_kept) in [
        (link(LinkChange::Expire { link: number }), true),
        (link(LinkChange::Abandon), true),
        (rolled_back(RolledBack::Peer), true),
        (round(1, true), true),
        (round(1, false), false),
        (round(2, true), false),
        (rolled_back(RolledBack::Here), false),
        (Command::Recover(recovery), false),
    ] {
        let mut fixture = fixture_in(Complete);
        let table = fixture.state.view.table("t").unwrap().id;
        fixture.run(Command::SaveBookmark { table, process: 7 }).unwrap();
        fixture.run(command.clone()).unwrap();
        let bookmark = fixture.state.view.tables[&table].timeline.last_bookmark(7);
        assert_eq!(bookmark.is_some(), is_kept, "{command:?}");
    }
}

#[test]
fn a_standby_that_discards_rows_cannot_be_promoted_until_a_later_round_has_ended() {
    let mut fixture = Fixture::ready();
    let plan = RoundPlan {
        ownership: Some(first(ActivePassive, WEST)),
        ..with_west(MemberRole::Joining)
    };
    fixture.run(join("t", 1, plan)).unwrap();
    let refused = fixture.run(link(LinkChange::MarkDiscarded)).unwrap_err();
    assert_eq!(refused.reason(), Reason::LinkNotReady);
    fixture.advance(1, [copy(true), RoundStep::Copied, RoundStep::Done]);

    fixture.run(link(LinkChange::MarkDiscarded)).unwrap();
    assert!(!fixture.copy_state().allows(CopyUse::Promote) && fixture.west().is_intact());
    let remedy = fixture.table("t").remedy("east");
    assert!(remedy.starts_with("run in region west: tidemark replication resync t"));

    let mut plan = with_west(MemberRole::Joining);
    plan.members[0].kept.insert("west".into(), fixture.west().token);
    fixture.run(join("t", 2, plan)).unwrap();
    fixture.advance(2, [copy(true), RoundStep::Copied]);
    assert_eq!(fixture.copy_state(), Behind);
    fixture.advance(2, [RoundStep::Done]);
    assert_eq!(fixture.copy_state(), Complete);
}
