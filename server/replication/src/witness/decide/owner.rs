//! The decisions of the owner.
//!
//! INV-115: the record is protected only while every tablet stops at `max-rpo`. Protection therefore begins in the
//! tablets, and ends in the witness or in the standby:
//!
//! ```text
//! begin   the lag is low ──> Bounded ──> the lag is still low ──> Protect
//! end     Unprotect ──> Unbounded
//!         the standby stores a later witness version than the record has ──> Unbounded
//! ```
//!
//! The catalog's leader takes the step of the first row that applies. The record is *installed* if it names this owner
//! and has no claim. The owner *can get a lease* if the record is installed or the standby is ready.
//!
//! | State | Condition | Step |
//! |---|---|---|
//! | `Reclaiming` | always | store the claim, wait for the leases to end, and promote |
//! | any other | a former witness is retiring, and the owner can get a lease | retire that witness |
//! | `Forced` | the owner can get a lease | enter `Unbounded` |
//! | `Yielding`, `Yielded` | the standby has not taken over within `YIELD_MAX` | enter `Bounded` |
//! | any | the witness has not been read yet | none |
//! | any | the record is not installed | install it, or enter `Reclaiming` if an abandoned claim is in the way |
//! | not `Forced` | the protection must end | write `Unprotect`, and then enter `Unbounded` |
//! | not `Yielded` | a renewal is due, and the owner does not give way | write `Renew` |
//! | `Yielding` | always | enter `Yielded` once the standby has every write |
//! | `Unbounded` | the table may become protected | enter `Bounded` once the lag is low |
//! | `Bounded` | the table may become protected | write `Protect` once the lag is low |
//!
//! The owner's other nodes only end the protection (`unprotect`). In `Bounded`, two more steps can run beside the step
//! of the table: `release` leads to `Unbounded` without the witness, and `hand_over` leads to `Yielding`.

use super::{Inputs, PeerState, Sighting, State, Step, Wait, gives_way, unheard};
use crate::witness::DOUBT_AFTER;
use crate::witness::record::{Edit, gives_lease, is_current, may_install};
use std::time::Duration;
use tidemark_catalog::{Impairment, Phase, ProtectionChange, WitnessRecord};
use tidemark_runtime::mutant;

/// An owner that yields lets the standby win for this long.
const YIELD_MAX: Duration = Duration::from_secs(20);
/// How long a renewal may stand while the standby could take over. With the time of the requests, it stays within
/// Google Cloud Storage's limit of one write of an object per second.
const RENEW_PROTECTED: Duration = Duration::from_millis(750);
const RENEW_UNPROTECTED: Duration = Duration::from_secs(3);
/// While the regions hear each other, a renewal only shows that the witness takes writes.
const RENEW_IN_CONTACT: Duration = Duration::from_secs(20);

/// The witness has this long to end the protection, before the owner also asks the standby to end it.
const RELEASE_AFTER: Duration = Duration::from_secs(1);

const CATCHING_UP: &str = "the standby is catching up";
const YIELDING: &str = "the owner is handing the table over";

impl Inputs<'_> {
    /// Returns the next step of the catalog's leader, in the order of the module's table.
    pub(super) fn owner_step(&self) -> Option<Step> {
        let can_get_lease = self.installed_record().is_some() || self.is_standby_ready();
        match self.state() {
            // The claim is never withdrawn: it may have replaced the claim of a standby that was promoted since.
            State::Reclaiming => self.take_over(),
            _ if self.protection.retiring.is_some() && can_get_lease => {
                Some(Step::Commit(ProtectionChange::Retire(self.ownership.witness_version)))
            }
            State::Forced if can_get_lease => Some(self.enter(State::Unbounded, CATCHING_UP)),
            State::Yielding | State::Yielded if self.phase_age >= YIELD_MAX => {
                Some(self.enter(State::Bounded, "the standby has not taken over"))
            }
            _ => self.maintain_record(),
        }
    }

    /// Returns the step that the record needs. Ending the protection comes first, because the tablets may be about to
    /// stop. A renewal precedes the steps of `protect`, because those can wait for a long time.
    fn maintain_record(&self) -> Option<Step> {
        let seen = self.sighting?;
        let Some(record) = self.installed_record() else {
            return self.install(seen);
        };
        if let Some(step) = self.unprotect() {
            return Some(step);
        }
        if let Some(step) = self.renew(seen, record) {
            return Some(step);
        }
        self.protect(record)
    }

    /// The record, if it names this owner and has no claim.
    fn installed_record(&self) -> Option<&WitnessRecord> {
        self.record().filter(|record| gives_lease(record, self.ownership))
    }

    /// True if the standby has this epoch and this witness.
    fn is_standby_informed(&self) -> bool {
        self.peer
            .is_some_and(|peer| peer.agrees && peer.protection.witness_version == self.ownership.witness_version)
    }

    /// True if, in addition, the standby does not claim the table.
    fn is_standby_ready(&self) -> bool {
        self.is_standby_informed() && self.peer.is_some_and(PeerState::grants)
    }

    /// Stores this owner in the record. If a claim is in the way, the owner waits until that claim is abandoned.
    fn install(&self, seen: Sighting<'_>) -> Option<Step> {
        let is_free = |record| may_install(record, self.here.name, self.ownership, self.protection.phase);
        if seen.record.is_none_or(is_free) {
            return Some(Step::Write(Edit::Install));
        }
        let is_down = matches!(self.impairment, Some(Impairment::Down(_)));
        if is_down || !self.may_replace_claim(seen) || mutant!(AbandonedClaimKept) {
            return None;
        }
        Some(self.enter(State::Reclaiming, "an abandoned claim in the witness is being replaced"))
    }

    /// Ends the protection if the tablets would otherwise stop, or if the standby must not take over.
    pub(super) fn unprotect(&self) -> Option<Step> {
        let record = self.installed_record()?;
        let state = self.state();
        let lags = self.lag_age.is_some();
        if matches!(state, State::Reclaiming | State::Forced) || !(self.is_leader || lags) {
            return None;
        }
        if !record.protected && state == State::Unbounded {
            return None;
        }
        // `Edit::Protect` needs a later serial than the record's, so this phase can no longer protect the table.
        if !record.protected && record.serial >= self.protection.serial {
            return Some(self.enter(State::Unbounded, self.owner_problem().unwrap_or_default()));
        }
        // Only a catalog from old disks is unbounded while the record is protected; an old view has an earlier serial.
        let is_mismatch = state == State::Unbounded && self.is_leader;
        if lags || self.obstacle.is_some() || is_mismatch {
            Some(Step::Write(Edit::Unprotect))
        } else {
            None
        }
    }

    /// Ends the protection without the witness, which may be down. Any node does this for its own tablets.
    ///
    /// The step also brings a changed `max-rpo` to the tablets, even if the standby does not respond. A tablet gets a
    /// schema only when the table's revision rises. A new witness version raises the revision, and `table alter` does
    /// not. That command cannot change, because replicas of 0.2.0 apply it too.
    pub(super) fn release(&self) -> Option<Step> {
        if self.state() != State::Bounded {
            return None;
        }
        let is_overdue = self.lag_age.is_some_and(|age| age >= RELEASE_AFTER);
        // Another cause makes another step, which replaces a step that is still waiting for the standby.
        let cause = if self.has_outdated_bound {
            "max-rpo has changed"
        } else if is_overdue && self.peer.is_some_and(PeerState::grants) {
            CATCHING_UP
        } else {
            return None;
        };
        Some(Step::Release(self.transition(State::Unbounded, cause)))
    }

    /// Yields a protected table if the standby cannot connect to this region and no client writes, as happens behind a
    /// load balancer that has failed. A region that only the standby cannot reach keeps the tables that are written.
    pub(super) fn hand_over(&self) -> Option<Step> {
        let is_protected = self.installed_record().is_some_and(|record| record.protected);
        // A standby that cannot take over reports its own problem instead. Yielding would then only stop the writes.
        let is_unheard = |peer: &PeerState| peer.protection.cause == unheard(self.here.name);
        let is_unreachable = self.is_suspected() && self.peer.is_some_and(is_unheard);
        if !self.is_leader || self.state() != State::Bounded || !is_protected || !is_unreachable {
            return None;
        }
        if mutant!(UnreachableOwnerKeepsTable) {
            return None;
        }
        Some(self.enter(State::Yielding, YIELDING).after(Wait::NoWrites))
    }

    /// True if the standby responds, and says that it does not hear a healthy owner.
    pub(super) fn is_suspected(&self) -> bool {
        self.peer.is_some_and(|peer| peer.protection.phase != Phase::Idle)
    }

    /// A slow owner does not give way to a standby that it cannot reach: the clients may not reach that standby either.
    fn gives_way_to_standby(&self) -> bool {
        match self.peer {
            Some(peer) => gives_way(self.impairment, peer.impairment.as_ref(), self.has_swung),
            None => matches!(self.impairment, Some(Impairment::Down(_))),
        }
    }

    /// An owner that gives way lets the record stand still. Its nodes still get short leases by reading the record.
    fn renew(&self, seen: Sighting<'_>, record: &WitnessRecord) -> Option<Step> {
        if self.state() == State::Yielded || self.gives_way_to_standby() {
            return None;
        }
        let interval = if self.silence < DOUBT_AFTER && !self.is_suspected() {
            RENEW_IN_CONTACT
        } else if record.protected {
            RENEW_PROTECTED
        } else {
            RENEW_UNPROTECTED
        };
        (seen.renewal_age >= interval).then_some(Step::Write(Edit::Renew(record.renewal)))
    }

    /// The steps that wait for the standby's writes: towards a protected record, and towards `Yielded`.
    fn protect(&self, record: &WitnessRecord) -> Option<Step> {
        let may_protect = !record.protected && self.obstacle.is_none() && self.is_standby_ready();
        match self.state() {
            State::Yielding => Some(self.enter(State::Yielded, YIELDING).after(Wait::Drained)),
            State::Unbounded if may_protect => Some(self.bound(record).after(Wait::LowLag)),
            State::Bounded if may_protect => Some(Step::Write(Edit::Protect).after(Wait::LowLag)),
            _ => None,
        }
    }

    /// Enters `Bounded` with a later serial than the record's, which `Edit::Protect` needs.
    fn bound(&self, record: &WitnessRecord) -> Step {
        let mut change = self.transition(State::Bounded, CATCHING_UP);
        if let ProtectionChange::Enter { above, .. } = &mut change {
            *above = record.serial;
        }
        Step::Commit(change)
    }

    /// Why the table is not protected; the most serious reason comes first.
    pub(super) fn owner_problem(&self) -> Option<String> {
        if let Some(problem) = self.witness_problem()
            && self.is_peer_silent()
            && self.state() != State::Forced
        {
            let here = self.here.name;
            let peer = self.peer_name;
            // The standby may have taken over, so this must not advise a forced failover.
            return Some(format!(
                "{here} gets no lease, so its writes stop, and {peer} may have taken over; restore {peer} or the \
                 witness, and see in {peer}: tidemark dr status ({problem})"
            ));
        }
        self.obstacle
            .clone()
            .or_else(|| self.impairment.map(|impairment| impairment.cause().to_owned()))
            .or_else(|| self.witness_problem())
            .or_else(|| self.state().is_yielding().then(|| YIELDING.to_owned()))
            .or_else(|| self.problem_of_standby())
            .or_else(|| self.problem_of_record())
    }

    fn problem_of_standby(&self) -> Option<String> {
        let standby = self.peer_name;
        let Some(peer) = self.peer else {
            return self.is_peer_silent().then(|| format!("{standby} does not respond"));
        };
        if !self.is_standby_informed() {
            return Some(format!("{standby} has not learned of the current owner and witness"));
        }
        Some(peer.protection.cause.clone()).filter(|cause| !cause.is_empty())
    }

    fn problem_of_record(&self) -> Option<String> {
        match self.record() {
            Some(WitnessRecord { claim: Some(claim), .. }) => Some(format!("{} claims the table", claim.region)),
            Some(record) if record.protected && is_current(record, self.ownership) => None,
            _ => Some(format!(
                "{} is not well within max-rpo of {} yet",
                self.peer_name, self.here.name
            )),
        }
    }
}
