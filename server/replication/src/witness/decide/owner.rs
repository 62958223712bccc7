//! The decisions of the owner.
//!
//! INV-115: the record is protected only while every tablet stops at `max-rpo`. Protection therefore begins in the
//! tablets and ends in the witness:
//!
//! ```text
//! begin   the standby catches up ──> Bounded ──> it catches up again ──> Protect
//! end     Unprotect ──> Idle
//! ```

use super::{Inputs, SILENCE_MAX, Sighting, Step, gives_way};
use crate::witness::DOUBT_AFTER;
use crate::witness::record::{Edit, gives_lease, is_current, may_install};
use std::time::Duration;
use tidemark_catalog::{Impairment, Phase, ProtectionChange, WitnessRecord};

/// An owner that yields for a drill lets the standby win for this long.
const YIELD_MAX: Duration = Duration::from_secs(20);
/// How long a renewal may stand while the standby could take over. With the time of the requests, it stays within
/// Google Cloud Storage's limit of one write of an object per second.
const RENEW_PROTECTED: Duration = Duration::from_millis(750);
const RENEW_UNPROTECTED: Duration = Duration::from_secs(3);
/// While the regions hear each other, a renewal only shows that the witness takes writes.
const RENEW_IN_CONTACT: Duration = Duration::from_secs(20);

const CATCHING_UP: &str = "the standby is catching up";

impl Inputs<'_> {
    /// Why the table is not protected.
    pub(super) fn owner_problem(&self) -> Option<String> {
        let (here, peer) = (self.here.1, self.peer_name);
        let of_standby = match self.peer {
            None if self.silence >= SILENCE_MAX => Some(format!("{peer} does not respond")),
            None => None,
            Some(_) if !self.is_standby_informed() => {
                Some(format!("{peer} has not learned of the current owner and witness"))
            }
            Some(theirs) => Some(theirs.state.cause.clone()).filter(|cause| !cause.is_empty()),
        };
        let of_record = match self.record() {
            Some(WitnessRecord { claim: Some(claim), .. }) => Some(format!("{} claims the table", claim.region)),
            Some(record) if record.protected && is_current(record, self.ours) => None,
            _ => Some(format!("{peer} has not caught up with {here} yet")),
        };
        if let Some(problem) = self.witness_problem()
            && self.silence >= SILENCE_MAX
            && self.state.phase != Phase::Forced
        {
            return Some(format!(
                "{here} gets no lease, so its writes stop; restore {peer} or the witness, or keep {peer} down and run \
                 in {here}: tidemark dr failover --all --force ({problem})"
            ));
        }
        let of_drill = matches!(self.state.phase, Phase::Yielding | Phase::Yielded);
        self.obstacle
            .clone()
            .or(self.impairment.map(|impairment| impairment.cause().to_owned()))
            .or(self.witness_problem())
            .or(of_drill.then(|| "a drill is in progress".to_owned()))
            .or(of_standby)
            .or(of_record)
    }

    fn is_standby_informed(&self) -> bool {
        self.peer
            .is_some_and(|peer| peer.agrees && peer.state.witness_version == self.ours.witness_version)
    }

    /// True if the standby knows the current witness and does not claim the table.
    fn is_standby_ready(&self) -> bool {
        self.is_standby_informed() && self.peer.is_some_and(|peer| peer.grants())
    }

    /// For the catalog's leader.
    pub(super) fn in_owner(&self) -> Option<Step> {
        let phase = self.state.phase;
        let is_installed = self.record().is_some_and(|record| gives_lease(record, self.ours));
        if let Phase::Claiming { manual } = phase {
            // It is never withdrawn: it may have replaced the claim of a standby that was promoted since.
            return self.take_over(manual);
        }
        if self.state.retiring.is_some() && (is_installed || self.is_standby_ready()) {
            return Some(Step::Commit(ProtectionChange::Retire(self.ours.witness_version)));
        }
        if phase == Phase::Forced && (is_installed || self.is_standby_ready()) {
            return Some(self.enter(Phase::Idle, CATCHING_UP));
        }
        if matches!(phase, Phase::Yielding | Phase::Yielded) && self.phase_age >= YIELD_MAX {
            return Some(self.enter(Phase::Bounded, "the standby has not taken over in a drill"));
        }
        let seen = self.sighting?;
        match seen.record {
            Some(record) if is_installed => self.unprotect().or(self.renew(seen, record)).or(self.protect(record)),
            Some(record) if !may_install(record, self.here.1, self.ours, phase) => {
                let is_down = matches!(self.impairment, Some(Impairment::Down(_)));
                let claiming = Phase::Claiming { manual: false };
                (self.may_replace_claim(seen) && !is_down)
                    .then(|| self.enter(claiming, "an abandoned claim in the witness is being replaced"))
            }
            _ => Some(Step::Write(Edit::Install)),
        }
    }

    /// Ends the protection if the tablets would otherwise stop, or if the standby must not take over.
    pub(super) fn unprotect(&self) -> Option<Step> {
        let record = self.record().filter(|record| gives_lease(record, self.ours))?;
        let phase = self.state.phase;
        if phase.is_claiming() || phase == Phase::Forced || !(self.is_leader || self.lags) {
            return None;
        }
        if !record.protected && phase == Phase::Idle {
            return None;
        }
        if !record.protected && record.serial >= self.state.serial {
            return Some(self.enter(Phase::Idle, self.owner_problem().unwrap_or_default()));
        }
        let cannot_finish = !record.protected && self.silence >= SILENCE_MAX;
        // Only a catalog from old disks is idle while the record is protected; an old view has an earlier serial.
        let is_mismatch = phase == Phase::Idle && self.is_leader;
        (self.lags || self.obstacle.is_some() || cannot_finish || is_mismatch).then_some(Step::Write(Edit::Unprotect))
    }

    /// An owner that gives way lets the record stand still. Its nodes still get short leases by reading it.
    fn renew(&self, seen: Sighting<'_>, record: &WitnessRecord) -> Option<Step> {
        let of_standby = self.peer.and_then(|peer| peer.impairment.as_ref());
        if self.state.phase == Phase::Yielded || gives_way(self.impairment, of_standby, self.has_swung) {
            return None;
        }
        let is_trusted = self.silence < DOUBT_AFTER && self.peer.is_none_or(|peer| peer.state.phase == Phase::Idle);
        let interval = if is_trusted {
            RENEW_IN_CONTACT
        } else if record.protected {
            RENEW_PROTECTED
        } else {
            RENEW_UNPROTECTED
        };
        (seen.still >= interval).then_some(Step::Write(Edit::Renew(record.renewal)))
    }

    fn protect(&self, record: &WitnessRecord) -> Option<Step> {
        let next = match self.state.phase {
            Phase::Yielding => self.enter(Phase::Yielded, "a drill is in progress"),
            _ if record.protected || self.obstacle.is_some() || !self.is_standby_ready() => return None,
            Phase::Idle => Step::Commit(ProtectionChange::Enter {
                epoch: self.state.epoch,
                serial: self.state.serial,
                above: record.serial,
                phase: Phase::Bounded,
                cause: CATCHING_UP.to_owned(),
            }),
            Phase::Bounded => Step::Write(Edit::Protect),
            _ => return None,
        };
        Some(Step::Drain(Box::new(next)))
    }
}
