//! Tests of the decisions. East owns the table.

use super::*;
use crate::witness::record::tests::{EAST, WEST, edited, owned_by_east, protected};

const LONG_AGO: Duration = Duration::from_secs(600);
const MAX_RPO: Duration = Duration::from_secs(30);
const CLAIMING: Phase = Phase::Claiming { manual: false };

struct Table {
    ours: Ownership,
    state: Protection,
    record: WitnessRecord,
}

impl Table {
    fn protected(phase: Phase) -> Table {
        let ours = owned_by_east();
        let state = Protection {
            epoch: ours.epoch,
            serial: 1,
            phase,
            ..Protection::default()
        };
        let record = protected(&ours);
        Table { ours, state, record }
    }

    fn edit(&mut self, edit: Edit, by: Region<'_>) {
        self.record = edited(Some(&self.record), edit, by, self.state.serial, &self.ours).unwrap();
    }

    fn claim(&mut self, by: Region<'_>) {
        let replaces = self.record.claim.clone();
        self.edit(
            Edit::Claim {
                renewal: None,
                replaces,
            },
            by,
        );
    }

    /// The inputs of a region that has long heard nothing of the other, and has long seen the same record.
    fn alone_in(&self, here: Region<'static>) -> Inputs<'_> {
        self.seen_in(here, LONG_AGO, LONG_AGO)
    }

    fn seen_in(&self, here: Region<'static>, renewal_age: Duration, claim_age: Duration) -> Inputs<'_> {
        Inputs {
            here,
            peer_name: if here == EAST { WEST.name } else { EAST.name },
            is_leader: true,
            ownership: &self.ours,
            protection: &self.state,
            phase_age: LONG_AGO,
            obstacle: None,
            impairment: None,
            has_swung: false,
            lag_age: None,
            has_outdated_bound: false,
            fenced: None,
            stream_ended_for: None,
            cut_off_for: None,
            peer: None,
            silence: LONG_AGO,
            slack: Duration::ZERO,
            sighting: Some(Sighting {
                record: Some(&self.record),
                renewal_age,
                claim_age,
                renewed_in_silence: false,
            }),
            witness_error: None,
            readable_for: Some(LONG_AGO),
            earlier_writes: Some(EarlierWrites::Kept),
            max_rpo: MAX_RPO,
            is_mark_due: false,
        }
    }
}

fn peer(phase: Phase) -> PeerState {
    PeerState {
        agrees: true,
        protection: Protection {
            phase,
            ..Protection::default()
        },
        impairment: None,
    }
}

fn in_contact<'a>(inputs: Inputs<'a>, peer: &'a PeerState) -> Inputs<'a> {
    Inputs {
        peer: Some(peer),
        silence: Duration::ZERO,
        ..inputs
    }
}

fn next_phase(inputs: &Inputs<'_>) -> Option<Phase> {
    match inputs.step()? {
        Step::Commit(ProtectionChange::Enter { phase, .. }) => Some(phase),
        _ => None,
    }
}

fn promotes(inputs: &Inputs<'_>) -> bool {
    matches!(inputs.step(), Some(Step::Promote(_)))
}

/// INV-197.
#[test]
fn a_slow_owner_is_suspected_later_and_its_leases_end_no_later() {
    let slack = Duration::from_millis(1_600);
    let following = Table::protected(Phase::Idle);
    for (silence, expected) in [(SILENCE_MAX, None), (SILENCE_MAX + slack, Some(Phase::Suspecting))] {
        let inputs = Inputs {
            silence,
            slack,
            ..following.alone_in(WEST)
        };
        assert_eq!(next_phase(&inputs), expected, "after {silence:?}");
    }

    let mut claimed = Table::protected(Phase::Claiming { manual: true });
    claimed.claim(WEST);
    for (claim_age, expected) in [(SHORT_WAIT / 2, false), (SHORT_WAIT, true)] {
        let inputs = Inputs {
            slack,
            ..claimed.seen_in(WEST, LONG_AGO, claim_age)
        };
        assert_eq!(promotes(&inputs), expected, "after {claim_age:?}");
    }
}

/// INV-113.
#[test]
fn a_claim_waits_for_every_lease() {
    assert!(peer(Phase::Suspecting).grants() && !PeerState::default().grants());
    assert!(!peer(CLAIMING).grants(), "a lease was granted after the claim");

    let mut table = Table::protected(Phase::Claiming { manual: true });
    assert!(!promotes(&table.alone_in(WEST)), "promoted without a claim");
    table.claim(WEST);
    assert!(promotes(&table.seen_in(WEST, SHORT_WAIT, SHORT_WAIT)));
    let after_reads = table.seen_in(WEST, LONG_AGO, SHORT_WAIT / 2);
    let after_grants = Inputs {
        phase_age: SHORT_WAIT / 2,
        ..table.alone_in(WEST)
    };
    assert!(
        !promotes(&after_reads) && !promotes(&after_grants),
        "promoted during a short lease"
    );
    table.record.protected = false;
    assert!(
        !promotes(&table.seen_in(WEST, LONG_WAIT / 2, LONG_WAIT / 2)),
        "promoted during a long lease"
    );
    assert!(promotes(&table.seen_in(WEST, LONG_WAIT, SHORT_WAIT)));
}

/// INV-115.
#[test]
fn a_standby_claims_only_what_it_may_take_over() {
    let mut table = Table::protected(Phase::Suspecting);
    let slow = Impairment::Slow("slow".into());
    let claims = |change: &dyn Fn(&mut Inputs<'_>)| {
        let mut inputs = table.alone_in(WEST);
        change(&mut inputs);
        next_phase(&inputs) == Some(CLAIMING)
    };
    assert!(claims(&|_| ()), "there is no deadline for a takeover");
    assert!(!claims(&|inputs| inputs.earlier_writes = Some(EarlierWrites::Lost)));
    assert!(!claims(&|inputs| inputs.earlier_writes = None));
    assert!(!claims(&|inputs| inputs.readable_for = Some(Duration::ZERO)));
    assert!(!claims(&|inputs| inputs.obstacle = Some("incomplete".into())));
    assert!(!claims(&|inputs| inputs.witness_error = Some("timed out")));
    assert_eq!(next_phase(&table.seen_in(WEST, Duration::ZERO, LONG_AGO)), None);
    let slow_standby = Inputs {
        impairment: Some(&slow),
        ..table.alone_in(WEST)
    };
    assert_eq!(next_phase(&slow_standby), Some(CLAIMING));

    table.edit(Edit::Unprotect, EAST);
    let inputs = table.alone_in(WEST);
    assert_eq!(inputs.step(), None, "an unprotected table was claimed");
    assert!(inputs.cause().unwrap().contains("does not confirm"));
}

/// INV-115.
#[test]
fn a_restarted_standby_takes_over_only_while_it_can_prove_the_limit() {
    let mut table = Table::protected(CLAIMING);
    table.claim(WEST);
    let restarted = |missing_for| Inputs {
        earlier_writes: Some(EarlierWrites::Unproven { missing_for }),
        ..table.alone_in(WEST)
    };
    assert!(promotes(&restarted(MAX_RPO)));
    let too_late = restarted(MAX_RPO + Duration::from_millis(1));
    assert_eq!(
        next_phase(&too_late),
        Some(Phase::Suspecting),
        "a standby that may run on old disks was promoted"
    );
}

#[test]
fn a_standby_withdraws_its_claim_when_the_owner_is_back() {
    let (mut table, owner) = (Table::protected(CLAIMING), peer(Phase::Bounded));
    table.claim(WEST);
    assert!(promotes(&table.alone_in(WEST)));
    assert_eq!(
        next_phase(&in_contact(table.alone_in(WEST), &owner)),
        Some(Phase::Suspecting)
    );
    table.state.phase = Phase::Idle;
    for (serial, withdraws) in [(0, false), (3, true)] {
        table.state.serial = serial;
        let step = in_contact(table.alone_in(WEST), &owner).step();
        assert_eq!(matches!(step, Some(Step::Write(Edit::Withdraw(_)))), withdraws);
    }
}

#[test]
fn an_owner_gets_past_the_claim_of_a_dead_standby() {
    let mut table = Table::protected(Phase::Bounded);
    table.claim(WEST);
    assert_eq!(table.seen_in(EAST, LONG_AGO, SHORT_WAIT * 2).step(), None);
    assert_eq!(next_phase(&table.alone_in(EAST)), Some(CLAIMING));
    table.state.phase = CLAIMING;
    table.claim(EAST);
    assert!(promotes(&table.alone_in(EAST)));
}

/// INV-115.
#[test]
fn protection_ends_in_the_witness_and_begins_in_the_tablets() {
    let (mut table, standby) = (Table::protected(Phase::Bounded), peer(Phase::Idle));
    let lagging = |table: &Table| {
        let inputs = Inputs {
            is_leader: false,
            lag_age: Some(Duration::ZERO),
            ..table.alone_in(EAST)
        };
        (inputs.step(), next_phase(&inputs))
    };
    assert_eq!(lagging(&table).0, Some(Step::Write(Edit::Unprotect)));
    table.edit(Edit::Unprotect, EAST);
    assert_eq!(lagging(&table).1, Some(Phase::Idle));

    let drained = |table: &Table| match in_contact(table.seen_in(EAST, Duration::ZERO, LONG_AGO), &standby).step() {
        Some(Step::After(Wait::LowLag, next)) => *next,
        other => panic!("{other:?}"),
    };
    table.state.phase = Phase::Idle;
    table.state.serial = 2;
    assert!(matches!(drained(&table), Step::Commit(_)));
    table.state.phase = Phase::Bounded;
    table.state.serial = 3;
    assert_eq!(drained(&table), Step::Write(Edit::Protect));
}

#[test]
fn only_an_owner_that_gives_way_lets_the_record_stand_still() {
    let table = Table::protected(Phase::Bounded);
    let (down, slow) = (Impairment::Down("down".into()), Impairment::Slow("slow".into()));
    let renews = |owner: Option<&Impairment>, standby: Option<&Impairment>, has_swung| {
        let standby = PeerState {
            impairment: standby.cloned(),
            ..peer(Phase::Suspecting)
        };
        let inputs = Inputs {
            impairment: owner,
            has_swung,
            ..in_contact(table.seen_in(EAST, Duration::from_secs(1), LONG_AGO), &standby)
        };
        matches!(inputs.step(), Some(Step::Write(Edit::Renew(_))))
    };
    assert!(renews(None, None, false));
    assert!(!renews(Some(&down), Some(&slow), true) && !renews(Some(&slow), None, false));
    assert!(renews(Some(&slow), Some(&slow), false), "both regions are slow");
    assert!(renews(Some(&slow), None, true), "the load has followed the table");
}

#[test]
fn an_owner_from_old_disks_neither_renews_nor_learns_its_later_epoch() {
    let mut table = Table::protected(Phase::Bounded);
    assert!(table.alone_in(EAST).step().is_some());
    table.record.serial = 3;
    assert_eq!(table.alone_in(EAST).step(), None);
    table.record.serial = 0;
    table.record.ownership = table
        .ours
        .next(EAST.id, table.ours.mode, (EAST.id, EAST.name), true)
        .unwrap();
    assert_eq!(table.alone_in(EAST).step(), None);
    assert!(table.alone_in(EAST).cause().unwrap().contains("old disks"));
    assert_eq!(table.alone_in(WEST).step(), Some(Step::Learn));
}
