//! The decisions of the standby's catalog leader.

use super::{EarlierWrites, Inputs, State, Step, unheard};
use crate::witness::record::{Edit, is_current};
use std::time::Duration;
use tidemark_catalog::{Phase, WitnessRecord};
use tidemark_runtime::mutant;

/// An owner that does not know that it is suspected has this long to learn of the suspicion, and to renew the record.
const SUSPICION_MIN: Duration = Duration::from_secs(2);
/// How long the record must stand still before the standby claims the table.
const RENEWAL_AGE_MIN: Duration = Duration::from_millis(2_500);
/// How long the record must stand still before the standby claims the table, if the owner has renewed the record
/// without the link. That owner may be electing a leader, and a failover would lose the writes since the link failed.
const RENEWAL_AGE_MIN_CUT_OFF: Duration = Duration::from_secs(5);
/// After an outage of the witness, the owner has this long to notice that the witness is back.
const READABLE_MIN: Duration = Duration::from_secs(5);
/// An operator's claim ends after this long if it is not in the witness, so that the owner gets leases again.
const MANUAL_CLAIM_MAX: Duration = Duration::from_secs(15);

impl Inputs<'_> {
    pub(super) fn standby_step(&self) -> Option<Step> {
        let is_silent = self.is_peer_silent();
        match self.state() {
            State::Following if is_silent => Some(self.enter(State::Suspecting, self.suspicion())),
            State::Suspecting if !is_silent && self.peer.is_some() => {
                Some(self.enter(State::Following, self.standby_problem().unwrap_or_default()))
            }
            State::Suspecting if self.phase_age >= SUSPICION_MIN && self.may_claim() => {
                Some(self.enter(State::Claiming, self.suspicion()))
            }
            // After a restart or an election the waits start again, because this node has not watched the owner itself.
            State::Claiming if !self.may_claim() => Some(self.enter(State::Suspecting, self.protection.cause.clone())),
            State::FailingOver if self.is_failover_stuck() => {
                Some(self.enter(State::Following, "a failover has not reached the witness"))
            }
            State::Claiming | State::FailingOver => self.take_over(),
            _ => self.withdraw().or(self.is_mark_due.then_some(Step::Mark)),
        }
    }

    /// INV-115: true if the owner shows no progress, and the loss is within the limit.
    fn may_claim(&self) -> bool {
        let Some(seen) = self.sighting else { return false };
        let renewal_age_min = if seen.renewed_in_silence {
            RENEWAL_AGE_MIN_CUT_OFF
        } else {
            RENEWAL_AGE_MIN
        };
        self.is_peer_silent()
            && seen.renewal_age >= renewal_age_min + self.slack
            && self.readable_for.is_none_or(|time| time >= READABLE_MIN)
            && self.earlier_writes.is_some()
            && self.standby_problem().is_none()
            && self.may_replace_claim(seen)
    }

    fn is_failover_stuck(&self) -> bool {
        let is_confirmed = self.witness_error.is_none() && self.is_claim_stored();
        self.has_asked_witness() && !is_confirmed && self.phase_age >= MANUAL_CLAIM_MAX
    }

    /// Removes a claim that can no longer promote this region. A claim with a later serial is newer than this node's
    /// view, and stays.
    fn withdraw(&self) -> Option<Step> {
        let claim = self.record()?.claim.as_ref()?;
        let has_ended = claim.region == self.here.name && claim.serial <= self.protection.serial;
        has_ended.then(|| Step::Write(Edit::Withdraw(claim.clone())))
    }

    /// See [`Inputs::cause`].
    pub(super) fn standby_cause(&self) -> Option<String> {
        if let Some(problem) = self.standby_problem() {
            return Some(problem);
        }
        if self.state() == State::Suspecting {
            return Some(self.suspicion());
        }
        // The table counts as protected only after the first mark.
        self.earlier_writes.map(|_| String::new())
    }

    /// Why this region would not take over by itself.
    pub(super) fn standby_problem(&self) -> Option<String> {
        if let Some(obstacle) = &self.obstacle {
            return Some(obstacle.clone());
        }
        if let Some(problem) = self.witness_problem() {
            return Some(problem);
        }
        let here = self.here.name;
        let owner = self.peer_name;
        let is_protected = |record: &WitnessRecord| {
            is_current(record, self.ownership) && (record.protected || mutant!(UnprotectedClaimed))
        };
        if !self.record().is_some_and(is_protected) {
            return Some(format!(
                "the witness does not confirm that {here} is within max-rpo of {owner}"
            ));
        }
        self.problem_of_earlier_writes()
    }

    /// INV-115: the record calls the table protected because of acknowledgements that this region may have forgotten.
    /// Without proof of those writes, the region takes over only while every write that it may lack is within
    /// `max-rpo`.
    fn problem_of_earlier_writes(&self) -> Option<String> {
        let here = self.here.name;
        let owner = self.peer_name;
        match self.earlier_writes? {
            EarlierWrites::Kept => None,
            EarlierWrites::Unproven { missing_for } => {
                if missing_for <= self.max_rpo || mutant!(RestartedStandbyTrusted) {
                    return None;
                }
                Some(format!(
                    "{here} has not caught up with {owner} since a restart, and may lack more than max-rpo"
                ))
            }
            EarlierWrites::Lost => Some(format!(
                "{here} lacks writes that it once had, as after a start from old disks; \
                 if {owner} is lost, accept that with: tidemark dr failover --all"
            )),
        }
    }

    /// Why this region suspects the owner.
    fn suspicion(&self) -> String {
        let owner = self.peer_name;
        match self.peer {
            Some(peer) if peer.protection.phase == Phase::Yielded && self.ownership.failback.drill => {
                "a drill".to_owned()
            }
            Some(peer) if peer.protection.phase == Phase::Yielded => format!("{owner} has handed the table over"),
            Some(peer) if !peer.agrees => format!("{owner} does not have the table in this epoch"),
            _ => match self.peer.and_then(|peer| peer.impairment.as_ref()) {
                Some(impairment) => impairment.cause().to_owned(),
                None => unheard(owner),
            },
        }
    }
}
