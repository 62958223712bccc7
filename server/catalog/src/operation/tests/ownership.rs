//! Tests of a table's ownership: its merge, its commands, and what rounds and links do to it.

use super::rounds::{copy, join, with_west};
use super::*;
use crate::{FailoverReport, MaxRpo, MemberRole, Ownership, OwnershipChange, Phase, ProtectionChange};
use crate::{RoundPlan, RoundStep, Witness};
use proptest::prelude::*;
use tidemark_base::ReplicationMode::{ActiveActive, ActivePassive};
use tidemark_base::{CopyState, ReplicationMode, WriteKind};

pub(super) const EAST: (RegionId, &str) = (RegionId(1), "east");
pub(super) const WEST: (RegionId, &str) = (RegionId(2), "west");

pub(super) fn first(mode: ReplicationMode, owner: (RegionId, &str)) -> Ownership {
    Ownership::default().next(owner.0, mode, owner, false).unwrap()
}

pub(super) fn change(change: OwnershipChange) -> Command {
    Command::ChangeOwnership {
        table: TableId(1),
        change,
    }
}

impl Fixture {
    /// Table `t` in a round with west that is copying.
    fn copying(ownership: Ownership) -> Fixture {
        let mut fixture = Fixture::ready();
        let plan = RoundPlan {
            ownership: Some(ownership),
            ..with_west(MemberRole::Joining)
        };
        fixture.run(join("t", 1, plan)).unwrap();
        fixture.advance(1, [copy(true)]);
        fixture
    }

    pub(super) fn ownership(&self) -> Ownership {
        self.table("t").ownership.clone().unwrap()
    }

    /// From the cached schema, which follows only if the revision has changed.
    pub(super) fn allows(&self, kind: WriteKind) -> bool {
        self.state.view.schema(TableId(1)).unwrap().allows(kind)
    }

    fn fence(&mut self) -> u64 {
        let (epoch, to) = (self.ownership().epoch, "west".to_owned());
        self.run(change(OwnershipChange::BeginSwitchover {
            epoch,
            to,
            timeout_ms: 1,
        }))
        .unwrap();
        assert!(!self.allows(WriteKind::Conditional));
        self.ownership().switchover.unwrap().revision
    }
}

/// The state after any decisions of any regions, so that different states may share an epoch.
fn any_ownership() -> impl Strategy<Value = Ownership> {
    let region = || prop_oneof![Just(EAST), Just(WEST)];
    let step = (
        region(),
        prop_oneof![Just(ActiveActive), Just(ActivePassive)],
        region(),
        any::<bool>(),
    );
    proptest::collection::vec(step, 1..4).prop_map(|steps| {
        let mut state = Ownership::default();
        for (by, mode, owner, forced) in steps {
            state = state.next(by.0, mode, owner, forced).unwrap().shared();
        }
        state
    })
}

proptest! {
    /// INV-79.
    #[test]
    fn merges_converge_in_any_order(a in any_ownership(), b in any_ownership(), c in any_ownership()) {
        let merged = a.merge(&b);
        prop_assert_eq!(merged.shared(), b.merge(&a).shared());
        prop_assert_eq!(merged.merge(&c).shared(), a.merge(&b.merge(&c)).shared());
        prop_assert_eq!(&merged.merge(&a).merge(&b), &merged);
        prop_assert!(merged.check().is_ok() && merged.epoch >= a.epoch && merged.commit_epoch >= a.commit_epoch);
    }
}

#[test]
fn a_standby_with_an_expired_link_is_incomplete_unless_the_primary_was_rebuilt() {
    for (mode, owner) in [(ActivePassive, WEST), (ActivePassive, EAST), (ActiveActive, WEST)] {
        let mut fixture = Fixture::copying(first(mode, owner));
        fixture.advance(1, [RoundStep::Copied, RoundStep::Done]);
        let expire = Command::SetLink {
            table: "t".into(),
            peer: "west".into(),
            change: LinkChange::Expire {
                link: fixture.table("t").links["west"].link,
            },
        };
        fixture.run(expire).unwrap();
        let is_standby = (mode, owner) == (ActivePassive, WEST);
        assert_eq!(fixture.copy_state() == CopyState::Behind, is_standby);

        let mut rebuilt = with_west(MemberRole::Source);
        (rebuilt.members[1].cluster_id, rebuilt.resync) = ("rebuilt".into(), true);
        fixture.run(join("other", 1, rebuilt)).unwrap();
        assert_eq!(fixture.copy_state(), CopyState::Complete);
    }
}

/// INV-80.
#[test]
fn the_first_of_commit_and_abort_decides() {
    let mut fixture = Fixture::copying(first(ActivePassive, EAST));
    let aborted = fixture.fence();
    assert_eq!(fixture.fence(), aborted, "a retry joins");
    let epoch = fixture.ownership().epoch;
    fixture.rejected(
        change(OwnershipChange::SetMode {
            epoch,
            mode: ActiveActive,
        }),
        Reason::OperationOutdated,
    );
    fixture
        .run(change(OwnershipChange::AbortSwitchover { revision: aborted }))
        .unwrap();
    assert!(fixture.allows(WriteKind::Plain));

    let revision = fixture.fence();
    fixture
        .run(change(OwnershipChange::CommitSwitchover { revision: aborted }))
        .unwrap();
    assert_eq!(
        fixture.ownership().owner_name,
        "east",
        "a catch-up counts only for its own fence"
    );
    fixture
        .run(change(OwnershipChange::CommitSwitchover { revision }))
        .unwrap();
    fixture
        .run(change(OwnershipChange::AbortSwitchover { revision }))
        .unwrap();
    assert!(fixture.ownership().owner_name == "west" && !fixture.allows(WriteKind::Plain));
    fixture.rejected(change(OwnershipChange::Failover { epoch }), Reason::OperationOutdated);
}

#[test]
fn a_switchover_does_not_commit_after_a_failover_or_without_its_link() {
    let ours = first(ActivePassive, EAST);
    let theirs = ours.next(WEST.0, ActivePassive, WEST, true).unwrap().shared();
    let cases = [
        (change(OwnershipChange::Merge(theirs.clone())), theirs),
        (link(LinkChange::Remove), ours.clone()),
    ];
    for (interruption, expected) in cases {
        let mut fixture = Fixture::copying(ours.clone());
        let revision = fixture.fence();
        fixture.run(interruption).unwrap();
        fixture
            .run(change(OwnershipChange::CommitSwitchover { revision }))
            .unwrap();
        assert_eq!(
            (fixture.ownership().shared(), fixture.ownership().switchover),
            (expected, None)
        );
    }
}

#[test]
fn only_a_standby_stays_restricted_without_links() {
    for mode in [ActiveActive, ActivePassive] {
        let mut fixture = Fixture::copying(first(mode, WEST));
        fixture
            .run(link(LinkChange::Expire {
                link: fixture.table("t").links["west"].link,
            }))
            .unwrap();
        assert!(!fixture.allows(WriteKind::Conditional));
        fixture.run(link(LinkChange::Remove)).unwrap();
        assert_eq!(fixture.allows(WriteKind::Conditional), mode == ActiveActive);
        fixture
            .run(Command::Detach {
                cluster_id: "copy".into(),
            })
            .unwrap();
        assert!(fixture.allows(WriteKind::Conditional));
    }
}

#[test]
fn a_failover_stops_throttling() {
    let mut fixture = Fixture::copying(first(ActivePassive, WEST));
    let limit = |throttle| Some(MaxRpo { ms: 1_000, throttle });
    fixture.state.view.tables.get_mut(&TableId(1)).unwrap().max_rpo = limit(true);
    let (epoch, stamp) = (fixture.ownership().epoch, fixture.table("t").max_rpo_stamp);
    fixture.run(change(OwnershipChange::Failover { epoch })).unwrap();
    assert!(fixture.allows(WriteKind::Plain) && fixture.table("t").max_rpo_stamp > stamp);
    assert_eq!(fixture.table("t").max_rpo, limit(false));
}

impl Fixture {
    /// A table with a complete copy and a throttling max-rpo of one second.
    fn throttled(owner: (RegionId, &str)) -> Fixture {
        let mut fixture = Fixture::copying(first(ActivePassive, owner));
        fixture.advance(1, [RoundStep::Copied, RoundStep::Done]);
        fixture.set_throttle(true);
        fixture
    }

    fn set_throttle(&mut self, throttle: bool) {
        let alter = Command::AlterTable {
            request_id: RequestId((self.serial + 1).to_be_bytes()),
            name: "t".into(),
            add: Vec::new(),
            set: Vec::new(),
            drop: Vec::new(),
            max_future_micros: None,
            precision: None,
            max_rpo: crate::MaxRpoChange {
                ms: Some(1_000),
                throttle: Some(throttle),
            },
            history_micros: None,
            changes_micros: None,
            is_local: None,
            rollup: None,
            restore: None,
        };
        self.run(alter).unwrap();
    }

    fn fail_over(&mut self) {
        let epoch = self.ownership().epoch;
        self.run(change(OwnershipChange::Failover { epoch })).unwrap();
    }

    fn switch_to_west(&mut self) {
        let revision = self.fence();
        self.run(change(OwnershipChange::CommitSwitchover { revision }))
            .unwrap();
    }

    fn pending(&self) -> Option<(String, u64)> {
        let failback = self.ownership().failback;
        failback.is_pending().then_some((failback.to, failback.throttle_ms))
    }
}

#[test]
fn a_failover_is_recorded_until_the_table_has_returned_and_its_max_rpo_is_set() {
    let mut fixture = Fixture::throttled(WEST);
    fixture.fail_over();
    let recorded = fixture.ownership().shared();
    fixture.fail_over();
    assert_eq!(fixture.pending(), Some(("west".into(), 1_000)));
    fixture.set_throttle(false);
    assert_eq!(fixture.pending(), Some(("west".into(), 0)), "the operator has chosen");
    fixture.switch_to_west();
    fixture.run(change(OwnershipChange::Merge(recorded))).unwrap();
    assert_eq!(fixture.pending(), None);

    let mut fixture = Fixture::throttled(WEST);
    fixture.fail_over();
    fixture.switch_to_west();
    assert_eq!(fixture.pending(), Some(("west".into(), 1_000)));
}

#[test]
fn a_failover_back_does_not_make_the_table_belong_to_the_other_region() {
    let mut fixture = Fixture::throttled(EAST);
    let mut theirs = fixture.ownership().next(WEST.0, ActivePassive, WEST, true).unwrap();
    (theirs.failback.version, theirs.failback.to) = (1, "east".into());
    fixture.run(change(OwnershipChange::Merge(theirs.shared()))).unwrap();
    let end = |epoch| change(OwnershipChange::SetFailback { epoch, drill: false });
    fixture.rejected(end(theirs.epoch), Reason::OperationOutdated);
    fixture.fail_over();
    assert_eq!(fixture.pending(), Some(("east".into(), 1_000)));
    fixture.rejected(end(theirs.epoch), Reason::OperationOutdated);
    fixture.run(end(fixture.ownership().epoch)).unwrap();
    assert_eq!(fixture.pending(), None);
}

#[test]
fn only_the_switchover_of_a_drill_is_recorded() {
    for drill in [false, true] {
        let mut fixture = Fixture::throttled(EAST);
        let epoch = fixture.ownership().epoch;
        fixture
            .run(change(OwnershipChange::SetFailback { epoch, drill }))
            .unwrap();
        fixture.switch_to_west();
        assert_eq!(fixture.pending(), drill.then(|| ("east".into(), 0)));
    }
}

impl Fixture {
    fn with_witness(owner: (RegionId, &str)) -> Fixture {
        let witness = Witness {
            url: "s3://witness".into(),
            store_id: "id".into(),
            regions: ["east".into(), "west".into()],
        };
        let ownership = first(ActivePassive, owner).with_witness(Some(witness), 1);
        let mut fixture = Fixture::copying(ownership.unwrap());
        fixture.advance(1, [RoundStep::Copied, RoundStep::Done]);
        fixture
    }

    fn protect(&mut self, change: ProtectionChange) {
        let table = TableId(1);
        self.run(Command::ChangeProtection { table, change }).unwrap();
    }

    /// Returns the serial of the phase.
    fn enter(&mut self, phase: Phase) -> u64 {
        let change = self.table("t").protection_now().enter(phase, "");
        self.protect(change);
        self.table("t").protection.serial
    }

    fn lag_max_ms(&self) -> Option<u64> {
        Some(self.state.view.schema(TableId(1)).unwrap().lease?.lag_max_ms)
    }
}

/// INV-114: the standby grants leases again once it has withdrawn its claim.
#[test]
fn a_withdrawn_claim_promotes_nobody() {
    let mut fixture = Fixture::with_witness(WEST);
    let claiming = Phase::Claiming { manual: false };
    let withdrawn = fixture.enter(claiming);
    fixture.enter(Phase::Idle);
    let current = fixture.enter(claiming);
    fixture.protect(ProtectionChange::Promote(withdrawn, FailoverReport::default()));
    assert!(!fixture.allows(WriteKind::Plain), "promoted after its withdrawal");

    let rival = 20 << 16 | 2;
    let report = FailoverReport {
        epoch: fixture.ownership().epoch_of_claim(EAST, rival).unwrap(),
        ..FailoverReport::default()
    };
    for _ in 0..2 {
        fixture.protect(ProtectionChange::Promote(current, report.clone()));
    }
    let ours = fixture.ownership();
    assert!(fixture.allows(WriteKind::Plain) && ours.epoch > rival);
    assert_eq!((ours.epoch, ours.late_below), (report.epoch, report.epoch));
    assert_eq!((ours.reports.len(), fixture.lag_max_ms()), (1, Some(0)));
}

/// INV-113.
#[test]
fn an_owner_needs_a_lease_until_its_witness_has_retired() {
    let mut fixture = Fixture::with_witness(EAST);
    let witness = fixture.ownership().witness;
    assert_eq!(fixture.lag_max_ms(), Some(0));
    fixture.enter(Phase::Bounded);
    fixture.run(change(OwnershipChange::SetWitness(None))).unwrap();
    assert_eq!(fixture.lag_max_ms(), Some(crate::MAX_RPO_MS_DEFAULT));
    assert!(fixture.run(change(OwnershipChange::SetWitness(witness))).is_err());
    fixture.protect(ProtectionChange::Retire(fixture.ownership().witness_version));
    assert_eq!(fixture.lag_max_ms(), None);
}

#[test]
fn a_standby_cannot_remove_the_witness_but_can_be_forced() {
    let mut fixture = Fixture::with_witness(WEST);
    assert!(fixture.run(change(OwnershipChange::SetWitness(None))).is_err());
    fixture.enter(Phase::Forced);
    assert!(fixture.allows(WriteKind::Plain) && fixture.lag_max_ms().is_none());
    fixture.enter(Phase::Idle);
    assert_eq!(fixture.lag_max_ms(), Some(0));
}

#[test]
fn a_table_that_stands_alone_has_no_witness() {
    let unlink = |fixture: &mut Fixture| {
        let command = Command::SetLink {
            table: "t".into(),
            peer: "west".into(),
            change: crate::LinkChange::Abandon,
        };
        fixture.run(command).unwrap();
    };
    let mut standby = Fixture::with_witness(WEST);
    unlink(&mut standby);
    assert!(standby.table("t").witness().is_some(), "a failover would bypass it");
    crate::operation::rename_table::apply(&mut standby.state, TableId(1), "aside", "history".into()).unwrap();
    assert!(standby.state.view.tables[&TableId(1)].owner().is_none());

    let mut third = Fixture::with_witness(WEST);
    let witness = third.ownership().witness.unwrap().between("north", "west");
    let theirs = third.ownership().with_witness(Some(witness), 2).unwrap();
    third.run(change(OwnershipChange::Merge(theirs))).unwrap();
    unlink(&mut third);
    assert!(third.table("t").witness().is_none());
}
