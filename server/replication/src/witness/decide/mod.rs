//! Decides what a region does next for one table, and why the table is not protected. Pure.
//!
//! The driver fills in [`Inputs`] twenty times a second, and runs the [`Inputs::steps`]. `state` lists the states and
//! transitions, and `owner` and `standby` have the conditions of each role. `stop` names the states that need an
//! operator.

mod owner;
mod standby;
mod state;
mod stop;
#[cfg(test)]
mod tests;

use super::lease::Fence;
use super::record::{Edit, Region, may_learn, shows_rollback};
use super::{LONG_WAIT, SHORT_WAIT};
use state::State;
use std::time::Duration;
use tidemark_catalog::{Claim, Impairment, Ownership, Phase, Protection, ProtectionChange, WitnessRecord};
use tidemark_runtime::mutant;

/// After this long without a good response, the other region counts as silent. It allows for a poll that times out at
/// a frozen node.
pub(super) const SILENCE_MAX: Duration = Duration::from_millis(1_500);
/// A claim is abandoned if it has outlasted its wait by this much.
const ABANDONED_AFTER: Duration = Duration::from_secs(10);

/// What the other region has said about a table in its latest response.
#[derive(Clone, Debug, Default)]
pub(super) struct PeerState {
    /// The other region has the table in the same epoch. Otherwise the other fields are empty.
    pub(super) agrees: bool,
    pub(super) protection: Protection,
    pub(super) impairment: Option<Impairment>,
}

impl PeerState {
    /// True if this response of a standby is a lease.
    pub(super) fn grants(&self) -> bool {
        self.agrees && (!self.protection.phase.is_claiming() || mutant!(GrantWhileClaiming))
    }
}

/// True if an owner in this state should lose the table to a standby in that state.
///
/// Load can slow both regions, or whichever owns the table. Slowness therefore counts only against a standby that is
/// well, and not again soon after it has moved the table (`has_swung`).
pub(super) fn gives_way(owner: Option<&Impairment>, standby: Option<&Impairment>, has_swung: bool) -> bool {
    match owner {
        None => false,
        Some(Impairment::Down(_)) => true,
        Some(Impairment::Slow(_)) => standby.is_none() && !has_swung,
    }
}

/// The cause that a standby stores if its only problem is that it does not hear the owner. The owner looks for this
/// text in its polls. Version 0.2.0 has the same text, so it must not change.
fn unheard(owner: &str) -> String {
    format!("{owner} does not respond, or has no quorum")
}

/// What this node has last read in the witness.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Sighting<'a> {
    /// `None` if the table has no record yet.
    pub(super) record: Option<&'a WitnessRecord>,
    /// The time since this node first read the record's current renewal.
    pub(super) renewal_age: Duration,
    /// The time since this node first read the record's current claim.
    pub(super) claim_age: Duration,
    /// This node has seen the owner renew the record while the regions had no contact.
    pub(super) renewed_in_silence: bool,
}

impl Sighting<'_> {
    fn claim(&self) -> Option<&Claim> {
        self.record?.claim.as_ref()
    }

    /// True if the region of the claim should have been promoted long ago.
    fn is_claim_abandoned(&self) -> bool {
        let is_protected = self.record.is_some_and(|record| record.protected);
        let wait = if is_protected { SHORT_WAIT } else { LONG_WAIT };
        self.claim_age >= wait + ABANDONED_AFTER
    }
}

/// Why and for how long this node has refused restricted writes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Fenced {
    pub(super) fence: Fence,
    pub(super) age: Duration,
}

/// What a standby knows about the writes that it had acknowledged before this node started.
///
/// The owner judges the lag by those acknowledgements. A standby that has started from old disks has lost some of the
/// writes, and its disks look the same as after an ordinary restart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum EarlierWrites {
    /// The standby has all of the owner's writes up to the start of this node.
    Kept,
    /// The standby has not caught up with the owner since this node started.
    Unproven {
        /// The standby has all of the owner's writes that are older than this.
        missing_for: Duration,
    },
    /// The standby is below its witness mark.
    Lost,
}

/// What a node knows about one table.
#[derive(Clone, Debug)]
pub(super) struct Inputs<'a> {
    /// This node's region.
    pub(super) here: Region<'a>,
    /// The name of the other region: the standby in an owner, and the owner in a standby.
    pub(super) peer_name: &'a str,
    /// This node leads the catalog. The other nodes of an owner only end the protection.
    pub(super) is_leader: bool,
    /// The table's ownership in this region's catalog.
    pub(super) ownership: &'a Ownership,
    /// This region's phase in its catalog.
    pub(super) protection: &'a Protection,
    /// How long this node has seen the table in its phase.
    pub(super) phase_age: Duration,
    /// See [`tidemark_catalog::TableRecord::failover_obstacle`].
    pub(super) obstacle: Option<String>,
    /// Why this region cannot take the table's writes, or not in time.
    pub(super) impairment: Option<&'a Impairment>,
    /// See [`gives_way`].
    pub(super) has_swung: bool,
    /// How long the lag of a tablet that this node leads has been close to `max-rpo`; `None` if the lag is not close,
    /// or if the table throttles.
    pub(super) lag_age: Option<Duration>,
    /// A replica on this node has the table's latest schema, but bounds the lag at a former `max-rpo`.
    pub(super) has_outdated_bound: bool,
    /// This field is set while a tablet that this node leads refuses restricted writes.
    pub(super) fenced: Option<Fenced>,
    /// The time since the end of a steady stream of writes to this node's replicas, from either region. `None` if the
    /// latest writes were only occasional.
    pub(super) stream_ended_for: Option<Duration>,
    /// The other region's latest response; `None` if there is no recent response.
    pub(super) peer: Option<&'a PeerState>,
    /// The time since the last response that granted a lease, or showed an owner that keeps the table.
    pub(super) silence: Duration,
    /// How much longer the other region may be silent, or take to renew the record, because it responds slowly.
    pub(super) slack: Duration,
    /// In an owner: for how long the standby has been silent, or has suspected the owner. `None` while neither holds.
    pub(super) cut_off_for: Option<Duration>,
    /// `None` until the witness has been read.
    pub(super) sighting: Option<Sighting<'a>>,
    /// Why the latest reads or writes of the witness have failed.
    pub(super) witness_error: Option<&'a str>,
    /// The time since the end of the witness's last outage; `None` if this node has seen no outage.
    pub(super) readable_for: Option<Duration>,
    /// `None` until a [`Step::Mark`] has had a result. Only a standby uses this field.
    pub(super) earlier_writes: Option<EarlierWrites>,
    /// See [`tidemark_catalog::TableRecord::rpo_limit_ms`].
    pub(super) max_rpo: Duration,
    /// True if [`Step::Mark`] is due. Only a standby uses this field.
    pub(super) is_mark_due: bool,
}

/// An action of the driver. Each ends in one conditional write, so it may be cancelled or repeated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// Changes this region's catalog.
    Commit(ProtectionChange),
    /// Changes the record in the witness.
    Write(Edit),
    /// Merges the record's ownership into this region's catalog.
    Learn,
    /// Waits, and then takes the inner step.
    After(Wait, Box<Step>),
    /// Has the standby give up its right to take over through the present record, and then commits the change.
    Release(ProtectionChange),
    /// Takes over, if the record still has this claim.
    Promote(Claim),
    /// The standby compares its watermark with the mark that it has left in the witness, and advances the mark.
    Mark,
}

impl Step {
    fn after(self, wait: Wait) -> Step {
        Step::After(wait, Box::new(self))
    }
}

/// What an owner can wait for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Wait {
    /// All tablets have the latest schema, and the standby has their earlier writes.
    Drained,
    /// All tablets have the latest schema, and their lag is well within `max-rpo`.
    LowLag,
    /// No client has written to the table for a while.
    NoWrites,
}

impl Inputs<'_> {
    /// The steps that should be running now. They are independent of each other.
    pub(super) fn steps(&self) -> Vec<Step> {
        let mut steps = Vec::from_iter(self.step());
        steps.extend(self.release());
        steps.extend(self.hand_over());
        if let Some(cause) = self.cause()
            && cause != self.protection.cause
        {
            steps.push(Step::Commit(ProtectionChange::Explain(cause)));
        }
        for step in &steps {
            assert!(self.permits(step), "{:?} does not permit {step:?}", self.state());
        }
        steps
    }

    /// The step that advances the protocol through the witness.
    fn step(&self) -> Option<Step> {
        if self.is_rolled_back() && !self.state().is_claiming() {
            return None;
        }
        if !self.is_leader {
            return if self.is_owner() { self.unprotect() } else { None };
        }
        let has_news = |record| may_learn(record, self.here.id, self.ownership);
        if self.record().is_some_and(has_news) {
            Some(Step::Learn)
        } else if self.is_owner() {
            self.owner_step()
        } else {
            self.standby_step()
        }
    }

    /// What the table of states in docs/design/ownership.md promises about the writes of each state.
    fn permits(&self, step: &Step) -> bool {
        let state = self.state();
        match step {
            Step::Write(Edit::Install | Edit::Renew(_) | Edit::Unprotect) => self.is_owner() && !state.is_claiming(),
            Step::Write(Edit::Protect) => state == State::Bounded,
            Step::Write(Edit::Claim { .. }) => state.is_claiming(),
            Step::Promote(_) => state.is_claiming() && self.is_claim_stored(),
            Step::Write(Edit::Withdraw(_)) | Step::Mark => matches!(state, State::Following | State::Suspecting),
            Step::After(_, next) => self.is_owner() && self.permits(next),
            Step::Release(_) => state == State::Bounded,
            Step::Commit(_) | Step::Learn => true,
        }
    }

    /// Why the table is not protected, or an empty text if it is. `None` leaves the cause in the catalog as it is.
    fn cause(&self) -> Option<String> {
        if !self.is_leader || !self.has_asked_witness() || self.state().is_claiming() {
            return None;
        }
        if self.is_rolled_back() {
            return Some(format!(
                "the witness knows a later state of {}, which may have started from old disks and takes no writes; \
                 continue in {}, or accept the loss: tidemark dr failover --all --force",
                self.here.name, self.peer_name
            ));
        }
        if self.is_owner() {
            Some(self.owner_problem().unwrap_or_default())
        } else {
            self.standby_cause()
        }
    }

    fn is_peer_silent(&self) -> bool {
        self.silence >= SILENCE_MAX + self.slack
    }

    fn is_owner(&self) -> bool {
        self.ownership.owner == self.here.id
    }

    fn state(&self) -> State {
        if self.is_owner() {
            State::of_owner(self.protection.phase)
        } else {
            State::of_standby(self.protection.phase)
        }
    }

    /// The step that takes this region to `next`.
    fn enter(&self, next: State, cause: impl Into<String>) -> Step {
        Step::Commit(self.transition(next, cause))
    }

    fn transition(&self, next: State, cause: impl Into<String>) -> ProtectionChange {
        let state = self.state();
        assert!(state.may_become(next), "{state:?} has no transition to {next:?}");
        self.protection.enter(next.phase(), cause)
    }

    fn record(&self) -> Option<&WitnessRecord> {
        self.sighting?.record
    }

    /// False until a read of the witness has succeeded or has failed twice.
    fn has_asked_witness(&self) -> bool {
        self.sighting.is_some() || self.witness_error.is_some()
    }

    fn witness_problem(&self) -> Option<String> {
        let error = self.witness_error?;
        Some(format!("{} cannot use the witness: {error}", self.here.name))
    }

    /// True if the record shows that this owner has started from old disks. A standby that responds checks the owner's
    /// streams itself, and a resync then repairs them.
    fn is_rolled_back(&self) -> bool {
        let shows = |record| shows_rollback(record, self.here.id, self.ownership, self.protection.serial);
        self.record().is_some_and(shows) && !self.peer.is_some_and(PeerState::grants)
    }

    fn own_claim(&self) -> Claim {
        Claim {
            region: self.here.name.to_owned(),
            serial: self.protection.serial,
        }
    }

    fn is_claim_stored(&self) -> bool {
        self.record()
            .is_some_and(|record| record.claim == Some(self.own_claim()))
    }

    /// True unless another region is about to take over.
    fn may_replace_claim(&self, seen: Sighting<'_>) -> bool {
        seen.claim().is_none_or(|claim| claim.region == self.here.name) || seen.is_claim_abandoned()
    }

    /// Stores this region's claim, and promotes the region once no other region can hold a lease (INV-113).
    fn take_over(&self) -> Option<Step> {
        let seen = self.sighting?;
        if !self.is_claim_stored() {
            return self.store_claim(seen);
        }
        let record = seen.record?;
        // The standby's last grant preceded its phase, and the owner's last read of the record preceded the claim.
        let short_leases_have_ended = self.phase_age.min(seen.claim_age) >= SHORT_WAIT || mutant!(ClaimSkipsWait);
        let long_leases_have_ended = record.protected
            || record.ownership.owner == self.here.id
            || seen.renewal_age >= LONG_WAIT
            || mutant!(LongLeaseNotAwaited);
        if short_leases_have_ended && long_leases_have_ended {
            Some(Step::Promote(self.own_claim()))
        } else {
            None
        }
    }

    /// An operator's claim wins against a renewal and against another claim. An automatic claim loses against both.
    fn store_claim(&self, seen: Sighting<'_>) -> Option<Step> {
        let is_manual = self.protection.phase == Phase::Claiming { manual: true };
        let renewal = if is_manual {
            None
        } else if self.may_replace_claim(seen) {
            seen.record.map(|record| record.renewal)
        } else {
            return None;
        };
        let replaces = seen.claim().cloned();
        Some(Step::Write(Edit::Claim { renewal, replaces }))
    }
}
