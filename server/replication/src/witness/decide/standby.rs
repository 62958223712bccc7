//! The decisions of the standby's catalog leader.

use super::{Inputs, SILENCE_MAX, Step};
use crate::witness::record::{Edit, is_current};
use std::time::Duration;
use tidemark_catalog::{Impairment, Phase};
use tidemark_runtime::mutant;

/// An owner that does not know that it is suspected has this long to learn it, and to renew the record.
const SUSPICION_MIN: Duration = Duration::from_secs(2);
/// How long the record must stand still.
const STILL_MIN: Duration = Duration::from_millis(2_500);
/// The same for an owner that has renewed it without the link. It may be electing a leader, and a failover would lose
/// the writes since the link failed.
const STILL_MIN_CUT_OFF: Duration = Duration::from_secs(5);
/// An operator's claim ends after this long if it is not in the witness, so that the owner gets leases again.
const MANUAL_CLAIM_MAX: Duration = Duration::from_secs(15);

impl Inputs<'_> {
    /// Why this region would not take over by itself.
    fn standby_problem(&self) -> Option<String> {
        let (here, owner) = (self.here.1, self.peer_name);
        let is_protected = self
            .record()
            .is_some_and(|record| is_current(record, self.ours) && (record.protected || mutant!(UnprotectedClaimed)));
        let of_record = if !is_protected {
            Some(format!(
                "the witness does not confirm that {here} is within max-rpo of {owner}"
            ))
        } else if self.has_kept_writes == Some(false) {
            Some(format!(
                "{here} lacks writes that it once had, as after a start from old disks; \
                 if {owner} is lost, accept that with: tidemark dr failover --all"
            ))
        } else {
            None
        };
        let of_health = match self.impairment {
            Some(Impairment::Down(cause)) => Some(cause.clone()),
            _ => None,
        };
        self.obstacle
            .clone()
            .or(of_health)
            .or(self.witness_problem())
            .or(of_record)
    }

    pub(super) fn standby_cause(&self) -> Option<String> {
        match self.standby_problem() {
            Some(problem) => Some(problem),
            None if self.state.phase == Phase::Suspecting => Some(self.suspicion()),
            None => self.has_kept_writes.map(|_| String::new()),
        }
    }

    /// What this region holds against the owner.
    fn suspicion(&self) -> String {
        match self.peer {
            Some(peer) if peer.state.phase == Phase::Yielded => "a drill".to_owned(),
            Some(peer) if !peer.agrees => format!("{} does not have the table in this epoch", self.peer_name),
            _ => match self.peer.and_then(|peer| peer.impairment.as_ref()) {
                Some(impairment) => impairment.cause().to_owned(),
                None => format!("{} does not respond, or has no quorum", self.peer_name),
            },
        }
    }

    /// INV-115: true if the owner shows no progress, and the loss is within the limit.
    fn may_claim(&self) -> bool {
        let Some(seen) = self.sighting else { return false };
        let still_min = if seen.renewed_in_silence {
            STILL_MIN_CUT_OFF
        } else {
            STILL_MIN
        };
        self.silence >= SILENCE_MAX
            && seen.still >= still_min
            // After an outage of the witness, the owner needs time to notice its end.
            && self.readable_for >= STILL_MIN_CUT_OFF
            && self.has_kept_writes == Some(true)
            && self.standby_problem().is_none()
            && self.may_replace_claim(seen)
    }

    pub(super) fn in_standby(&self) -> Option<Step> {
        let mark = self.is_mark_due.then_some(Step::Mark);
        let is_known = self.sighting.is_some() || self.witness_error.is_some();
        match self.state.phase {
            Phase::Claiming { manual: true } => {
                let is_stuck = is_known && (self.witness_error.is_some() || !self.is_claim_stored());
                if is_stuck && self.phase_age >= MANUAL_CLAIM_MAX {
                    return Some(self.enter(Phase::Idle, "a failover has not reached the witness"));
                }
                self.take_over(true)
            }
            // After a restart or an election this starts again, because the node has not watched the owner itself.
            Phase::Claiming { manual: false } if !self.may_claim() => {
                Some(self.enter(Phase::Suspecting, self.state.cause.clone()))
            }
            Phase::Claiming { manual: false } => self.take_over(false),
            Phase::Suspecting if self.phase_age >= SUSPICION_MIN && self.may_claim() => {
                Some(self.enter(Phase::Claiming { manual: false }, self.suspicion()))
            }
            Phase::Suspecting if self.silence >= SILENCE_MAX || self.peer.is_none() => self.withdraw().or(mark),
            Phase::Idle if self.silence < SILENCE_MAX => self.withdraw().or(mark),
            Phase::Idle => Some(self.enter(Phase::Suspecting, self.suspicion())),
            _ => Some(self.enter(Phase::Idle, self.standby_problem().unwrap_or_default())),
        }
    }

    /// Removes a claim that can no longer promote this region. One with a later serial is newer than this node's view.
    fn withdraw(&self) -> Option<Step> {
        let claim = self.record()?.claim.as_ref()?;
        let has_ended = claim.region == self.here.1 && claim.serial <= self.state.serial;
        has_ended.then(|| Step::Write(Edit::Withdraw(claim.clone())))
    }
}
