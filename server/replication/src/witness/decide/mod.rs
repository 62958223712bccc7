//! Decides a table's next step in its owner and in its standby, and why it is not protected. Pure.

mod owner;
mod standby;
#[cfg(test)]
mod tests;

use super::record::{Edit, may_learn, shows_rollback};
use super::{LONG_WAIT, SHORT_WAIT};
use std::time::Duration;
use tidemark_base::RegionId;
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
    /// It has the table in the same epoch. Otherwise the other fields are empty.
    pub(super) agrees: bool,
    pub(super) state: Protection,
    pub(super) impairment: Option<Impairment>,
}

impl PeerState {
    /// True if this response of a standby is a lease.
    pub(super) fn grants(&self) -> bool {
        self.agrees && (!self.state.phase.is_claiming() || mutant!(GrantWhileClaiming))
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

/// What this node has last read in the witness.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Sighting<'a> {
    /// `None` if the table has no record yet.
    pub(super) record: Option<&'a WitnessRecord>,
    /// The time since the first response with this renewal.
    pub(super) still: Duration,
    /// The time since the first response with this claim.
    pub(super) claim_age: Duration,
    /// This node has seen the owner renew the record while that region was silent.
    pub(super) renewed_in_silence: bool,
}

impl Sighting<'_> {
    fn claim(&self) -> Option<&Claim> {
        self.record?.claim.as_ref()
    }

    /// True if the region of the claim should have been promoted long ago.
    fn is_abandoned(&self) -> bool {
        let is_protected = self.record.is_some_and(|record| record.protected);
        self.claim_age >= ABANDONED_AFTER + if is_protected { SHORT_WAIT } else { LONG_WAIT }
    }
}

/// What a node knows about one table.
#[derive(Clone, Debug)]
pub(super) struct Inputs<'a> {
    pub(super) here: (RegionId, &'a str),
    pub(super) peer_name: &'a str,
    /// This node leads the catalog. The other nodes of an owner only end the protection.
    pub(super) is_leader: bool,
    pub(super) ours: &'a Ownership,
    pub(super) state: &'a Protection,
    /// How long this node has seen the table in its phase.
    pub(super) phase_age: Duration,
    /// See [`tidemark_catalog::TableRecord::failover_obstacle`].
    pub(super) obstacle: Option<String>,
    pub(super) impairment: Option<&'a Impairment>,
    /// See [`gives_way`].
    pub(super) has_swung: bool,
    /// The lag of a tablet that this node leads is close to `max-rpo`, and the table does not throttle.
    pub(super) lags: bool,
    /// `None` if there is no recent response.
    pub(super) peer: Option<&'a PeerState>,
    /// The time since the last response that granted a lease, or showed an owner that keeps the table.
    pub(super) silence: Duration,
    /// `None` until the witness has been read.
    pub(super) sighting: Option<Sighting<'a>>,
    /// Why the latest reads or writes of the witness have failed.
    pub(super) witness_error: Option<&'a str>,
    /// The time since the witness could last not be read.
    pub(super) readable_for: Duration,
    /// In a standby: whether it still has the writes that it had before its last start. `None` until that is known.
    pub(super) has_kept_writes: Option<bool>,
    /// In a standby: [`Step::Mark`] is due.
    pub(super) is_mark_due: bool,
}

/// What to do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Step {
    Commit(ProtectionChange),
    Write(Edit),
    /// Merges the ownership in the record.
    Learn,
    /// Gives the schema to all tablets, waits until the standby has what they wrote before it, and takes this step.
    Drain(Box<Step>),
    /// Takes over, if the record still has this claim.
    Promote(Claim),
    /// In the standby: compares its watermark with the one that it has left in the witness, and advances that.
    Mark,
}

impl Inputs<'_> {
    fn is_owner(&self) -> bool {
        self.ours.owner == self.here.0
    }

    fn record(&self) -> Option<&WitnessRecord> {
        self.sighting?.record
    }

    fn enter(&self, phase: Phase, cause: impl Into<String>) -> Step {
        Step::Commit(self.state.enter(phase, cause))
    }

    fn witness_problem(&self) -> Option<String> {
        Some(format!(
            "{} cannot use the witness: {}",
            self.here.1, self.witness_error?
        ))
    }

    /// A standby that responds checks the owner's streams itself, and a resync then repairs them.
    fn is_rolled_back(&self) -> bool {
        let shows = |record| shows_rollback(record, self.here.0, self.ours, self.state.serial);
        self.record().is_some_and(shows) && !self.peer.is_some_and(PeerState::grants)
    }

    pub(super) fn step(&self) -> Option<Step> {
        if self.is_rolled_back() && !self.state.phase.is_claiming() {
            return None;
        }
        if !self.is_leader {
            return if self.is_owner() { self.unprotect() } else { None };
        }
        if self
            .record()
            .is_some_and(|record| may_learn(record, self.here.0, self.ours))
        {
            Some(Step::Learn)
        } else if self.is_owner() {
            self.in_owner()
        } else {
            self.in_standby()
        }
    }

    /// Why the table is not protected, or an empty text if it is. `None` leaves the cause in the catalog as it is.
    pub(super) fn cause(&self) -> Option<String> {
        let is_known = self.sighting.is_some() || self.witness_error.is_some();
        if !self.is_leader || !is_known || self.state.phase.is_claiming() {
            None
        } else if self.is_rolled_back() {
            let (here, peer) = (self.here.1, self.peer_name);
            Some(format!(
                "the witness knows a later state of {here}, which may have started from old disks and takes no \
                 writes; continue in {peer}, or accept the loss: tidemark dr failover --all --force"
            ))
        } else if self.is_owner() {
            Some(self.owner_problem().unwrap_or_default())
        } else {
            self.standby_cause()
        }
    }

    fn own_claim(&self) -> Claim {
        Claim {
            region: self.here.1.to_owned(),
            serial: self.state.serial,
        }
    }

    fn is_claim_stored(&self) -> bool {
        self.record()
            .is_some_and(|record| record.claim == Some(self.own_claim()))
    }

    /// True unless another region is about to take over.
    fn may_replace_claim(&self, seen: Sighting<'_>) -> bool {
        seen.claim().is_none_or(|claim| claim.region == self.here.1) || seen.is_abandoned()
    }

    /// In [`Phase::Claiming`]: stores the claim, and promotes the region once no other can hold a lease (INV-113).
    fn take_over(&self, manual: bool) -> Option<Step> {
        let seen = self.sighting?;
        if !self.is_claim_stored() {
            let claim = Edit::Claim {
                renewal: if manual {
                    None
                } else {
                    seen.record.map(|record| record.renewal)
                },
                replaces: seen.claim().cloned(),
            };
            return (manual || self.may_replace_claim(seen)).then_some(Step::Write(claim));
        }
        let record = seen.record?;
        let short_have_ended = self.phase_age.min(seen.claim_age) >= SHORT_WAIT || mutant!(ClaimSkipsWait);
        let long_have_ended = record.protected
            || record.ownership.owner == self.here.0
            || seen.still >= LONG_WAIT
            || mutant!(LongLeaseNotAwaited);
        (short_have_ended && long_have_ended).then(|| Step::Promote(self.own_claim()))
    }
}
