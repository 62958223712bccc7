//! The records of automatic failover: a table's witness, this region's phase, and the record in the witness (R27).
//!
//! ```text
//! owner     Forced ──> Idle <──> Bounded <──> Yielding ──> Yielded        the last two only in a drill
//! standby              Idle <──> Suspecting <──> Claiming ──> promoted, in the next epoch
//! ```
//! An owner claims too, to get past the claim of a standby that has died. The serde attributes define the stored
//! format; see the `codec` module before changing a name.

use crate::ownership::Ownership;
use crate::record::TableRecord;
use crate::serde_adapter::is_default;
use serde::{Deserialize, Serialize};
use tidemark_base::names::check_name;
use tidemark_base::schema::LeaseRule;
use tidemark_base::{CopyUse, Error, Reason, RegionId, Result};

/// How many reports a table keeps.
pub(crate) const REPORTS_MAX: usize = 20;
/// The length of a URL or a cause.
pub(crate) const TEXT_BYTES_MAX: usize = 1_024;
/// What a failover may lose if the table has no `max-rpo`, in milliseconds.
pub const MAX_RPO_MS_DEFAULT: u64 = 30_000;

/// Where two regions break ties. It travels with the ownership.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Witness {
    /// A prefix in object storage, or a directory.
    pub url: String,
    /// The content of the marker object there. One URL can lead to two stores.
    pub store_id: String,
    /// The names of the regions, ascending. While one owns the table, the other is its standby.
    pub regions: [String; 2],
}

impl Witness {
    /// The other of the two regions, if `region` is one of them.
    pub fn partner(&self, region: &str) -> Option<&String> {
        let at = self.regions.iter().position(|name| name == region)?;
        Some(&self.regions[1 - at])
    }

    /// Returns a witness that uses the same store for the regions `one` and `other`.
    pub fn between(&self, one: &str, other: &str) -> Witness {
        let mut regions = [one.to_owned(), other.to_owned()];
        regions.sort();
        Witness {
            regions,
            ..self.clone()
        }
    }

    pub(crate) fn check(&self) -> Result<()> {
        self.regions.iter().try_for_each(|name| check_name("region", name))?;
        if self.url.len().max(self.store_id.len()) <= TEXT_BYTES_MAX {
            return Ok(());
        }
        let problem = "the URL of the witness, or its marker object, exceeds 1,024 bytes";
        Err(Error::invalid(Reason::RequestInvalid, problem).action("see: tidemark dr witness --help"))
    }
}

/// What a failover has left for the operator. It travels with the ownership.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct FailoverReport {
    /// The epoch that it created.
    pub epoch: u32,
    /// The old owner.
    pub from: String,
    /// The new one.
    pub to: String,
    /// Why, for people.
    pub cause: String,
    /// When the new owner was promoted, in milliseconds since the Unix epoch.
    pub at_ms: u64,
    /// The time from when the old owner was last known to serve until the promotion; `None` for an operator's failover.
    pub duration_ms: Option<u64>,
    /// The new owner had all earlier writes of the old one; 0 if unknown.
    pub complete_through_ms: u64,
    /// The old owner had stopped and shipped all its writes, for a drill.
    pub drill: bool,
    /// The old owner still committed, but too slowly.
    #[serde(default, skip_serializing_if = "is_default")]
    pub slow: bool,
}

/// A table's object in the witness. It changes only by compare-and-swap.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WitnessRecord {
    /// The owner, its epoch and its witness. Regions merge it like the response of a peer.
    pub ownership: Ownership,
    /// The standby lacks at most `max-rpo` of the acknowledged writes (INV-115).
    pub protected: bool,
    /// The owner's [`Protection::serial`] when it last set `protected`.
    pub serial: u64,
    /// Random, and new with each write of the owner. A claim keeps it.
    pub renewal: u64,
    /// The time of that write, in milliseconds since the Unix epoch. Only advice depends on it.
    pub renewed_ms: u64,
    /// While there is one, the record gives no lease.
    pub claim: Option<Claim>,
    /// The greatest epoch that a claim has announced. A later claim outbids it, in case that region was promoted.
    pub claimed_epoch: u32,
}

/// A region's announcement in the witness that it takes over.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claim {
    /// The region's name.
    pub region: String,
    /// The claiming region's [`Protection::serial`] in [`Phase::Claiming`].
    pub serial: u64,
}

/// One region's part in a table's automatic failover.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Phase {
    /// An owner writes under a lease, whatever the lag. A standby grants leases.
    #[default]
    Idle,
    /// The owner's tablets also stop at `max-rpo`, so the witness may call the table protected.
    Bounded,
    /// The owner is fenced for a drill.
    Yielding,
    /// The owner has shipped everything, and reports that it cannot write.
    Yielded,
    /// An operator has promoted this region without the witness. It needs no lease until it can get one.
    Forced,
    /// The standby sees no progress of the owner, which must now show it in the witness.
    Suspecting,
    /// The region grants no lease, and is promoted once all leases have ended.
    Claiming {
        /// An operator has asked for it, and has accepted the loss.
        manual: bool,
    },
}

impl Phase {
    /// True for [`Phase::Claiming`].
    pub fn is_claiming(self) -> bool {
        matches!(self, Phase::Claiming { .. })
    }
}

/// A region's own state of a table's automatic failover. Read it through [`TableRecord::protection_now`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Protection {
    /// The ownership epoch to which the phase and the cause belong.
    pub epoch: u32,
    /// The [`Ownership::witness_version`] to which the phase and the cause belong.
    pub witness_version: u64,
    /// Increases with each change of the phase, and is the condition of the next one.
    pub serial: u64,
    /// The phase.
    pub phase: Phase,
    /// What this region knows to stand in the way; empty if nothing does.
    pub cause: String,
    /// In the owner: its former witness, until the standby can no longer take over through that one.
    pub retiring: Option<Witness>,
}

/// A change of a table's [`Protection`]. One whose condition does not hold has no effect.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ProtectionChange {
    /// Enters a phase. [`Phase::Forced`] also promotes the region.
    Enter {
        /// The expected [`Ownership::epoch`].
        epoch: u32,
        /// The expected [`Protection::serial`].
        serial: u64,
        /// The next serial is also greater than this.
        above: u64,
        /// The new phase.
        phase: Phase,
        /// The new cause.
        cause: String,
    },
    /// Takes over, if the region still claims the table with this serial. The report names the least epoch; apply fills
    /// in its regions and its time.
    Promote(u64, FailoverReport),
    /// Clears [`Protection::retiring`], if the table has this [`Ownership::witness_version`].
    Retire(u64),
    /// Sets [`Protection::cause`].
    Explain(String),
}

impl Protection {
    /// The change from this state to `phase`.
    pub fn enter(&self, phase: Phase, cause: impl Into<String>) -> ProtectionChange {
        ProtectionChange::Enter {
            epoch: self.epoch,
            serial: self.serial,
            above: 0,
            phase,
            cause: cause.into(),
        }
    }
}

impl TableRecord {
    /// The table's witness.
    pub fn witness(&self) -> Option<&Witness> {
        self.ownership.as_ref()?.witness.as_ref()
    }

    /// The witness through which a standby could take over.
    pub fn witness_in_force(&self) -> Option<&Witness> {
        self.protection.retiring.as_ref().or(self.witness())
    }

    /// The table's `max-rpo` or the default, in milliseconds.
    pub fn rpo_limit_ms(&self) -> u64 {
        self.max_rpo.map_or(MAX_RPO_MS_DEFAULT, |limit| limit.ms)
    }

    /// This region's phase. A new epoch ends every phase, and a new witness ends a claim.
    pub fn phase(&self) -> Phase {
        let stored = &self.protection;
        match &self.ownership {
            Some(ours) if ours.epoch != stored.epoch => Phase::Idle,
            Some(ours) if ours.witness_version != stored.witness_version && stored.phase.is_claiming() => Phase::Idle,
            _ => stored.phase,
        }
    }

    /// The state for the current epoch and witness.
    pub fn protection_now(&self) -> Protection {
        let mut now = self.protection.clone();
        if let Some(ours) = &self.ownership
            && (ours.epoch, ours.witness_version) != (now.epoch, now.witness_version)
        {
            now.epoch = ours.epoch;
            now.witness_version = ours.witness_version;
            now.phase = self.phase();
            now.cause = "the owner or the witness has just changed".to_owned();
        }
        now
    }

    pub(crate) fn lease_rule(&self, here: RegionId) -> Option<LeaseRule> {
        let ours = self.ownership.as_ref().filter(|ours| ours.owner == here)?;
        let standby = self.witness_in_force()?.partner(&ours.owner_name)?;
        let lag_max_ms = match self.phase() {
            Phase::Forced => return None,
            Phase::Idle => 0,
            _ => self.rpo_limit_ms(),
        };
        Some(LeaseRule {
            standby: self.links.get(standby).map_or(here, |link| link.peer),
            lag_max_ms,
        })
    }

    pub(crate) fn is_yielding(&self) -> bool {
        matches!(self.phase(), Phase::Yielding | Phase::Yielded)
    }

    /// Returns what rules out automatic failover in this record. `id` and `here` identify the record's region.
    pub fn failover_obstacle(&self, id: RegionId, here: &str) -> Option<String> {
        if self.protection.retiring.is_some() {
            return Some("neither the former witness nor the standby has confirmed the change of witness".to_owned());
        }
        let Some((ours, witness)) = self.ownership.as_ref().zip(self.witness()) else {
            return Some("the table has no witness".to_owned());
        };
        let Some(peer) = witness.partner(&ours.owner_name).and(witness.partner(here)) else {
            return Some(format!(
                "the witness is for {}, and the owner is {}",
                witness.regions.join(" and "),
                ours.owner_name
            ));
        };
        let state = self.state(id);
        Some(match self.links.get(peer) {
            None => format!("{here} has no link with {peer}"),
            Some(link) if !link.is_intact() => format!("the link of {here} with {peer} needs a resync"),
            Some(link) if link.is_bootstrapping(self) => format!("{here} and {peer} are copying the table"),
            Some(link) if link.paused && ours.owner == id => format!("the link from {here} to {peer} is paused"),
            _ if !state.allows(CopyUse::Promote) => format!("the copy in {here} {}", state.describe()),
            _ => return None,
        })
    }

    /// `Ok` if the table would fail over by itself as far as the region `here` knows, and otherwise why not. `None` if
    /// it has no witness, or if `here` is neither its owner nor one of the witness's regions.
    pub fn check_protected(&self, here: (RegionId, &str)) -> Option<std::result::Result<(), String>> {
        let ours = self.owner()?;
        let witness = self.witness_in_force()?;
        if ours.owner != here.0 && witness.partner(here.1).is_none() {
            return None;
        }
        let cause = self.protection_now().cause;
        Some(match self.failover_obstacle(here.0, here.1) {
            Some(obstacle) => Err(obstacle),
            None if cause.is_empty() => Ok(()),
            None => Err(cause),
        })
    }
}
