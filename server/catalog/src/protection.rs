//! The records of automatic failover: a table's witness, its current term, and the reports of failovers (R27, ADR 75).
//!
//! ```text
//! owner     Opening ──> Offered ──> Open ──> Yielding ──> Yielded       the last two only in a drill
//!              │           └─────────┴──────────┴────────────┴──> Closing ──> Closed
//!              └─────────────────────────────────────────────────────────────> Closed
//! standby                Armed ──> Claiming ──> promoted, in the next epoch
//!                          └──────────┴───────────────────────────────────────> Closed, which releases the owner
//! ```
//! The serde attributes define the stored format; see the `codec` module before changing a name.

use crate::record::TableRecord;
use crate::serde_adapter;
use serde::{Deserialize, Serialize};
use std::ops::RangeInclusive;
use tidemark_base::names::check_name;
use tidemark_base::schema::LeaseRule;
use tidemark_base::{CopyUse, Error, Reason, RegionId, Result};

/// How many reports a table keeps.
pub(crate) const REPORTS_MAX: usize = 20;
/// The length of a URL or a cause.
pub(crate) const TEXT_BYTES_MAX: usize = 1_024;
/// From 1 second to 1 hour.
const LAG_MS: RangeInclusive<u64> = 1_000..=3_600_000;

/// Where two regions break ties. It travels with the ownership.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Witness {
    /// A prefix in object storage, or a directory.
    pub url: String,
    /// The content of the marker object there. One URL can lead to two stores.
    pub store_id: String,
    /// The names of the regions, ascending. While one owns the table, the other is its standby.
    pub regions: [String; 2],
    /// A standby that lacks older writes than this, in milliseconds, is not promoted.
    pub lag_max_ms: u64,
}

impl Witness {
    /// The other of the two regions, if `region` is one of them.
    pub fn partner(&self, region: &str) -> Option<&String> {
        let at = self.regions.iter().position(|name| name == region)?;
        Some(&self.regions[1 - at])
    }

    pub(crate) fn check(&self) -> Result<()> {
        self.regions.iter().try_for_each(|name| check_name("region", name))?;
        let problem = if !LAG_MS.contains(&self.lag_max_ms) {
            "max-lag must be between 1 second and 1 hour"
        } else if self.url.len().max(self.store_id.len()) > TEXT_BYTES_MAX {
            "the URL of the witness, or its marker object, exceeds 1,024 bytes"
        } else {
            return Ok(());
        };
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
    /// Since the old owner was last known to serve; `None` for an operator's failover.
    pub duration_ms: Option<u64>,
    /// The new owner had all earlier writes of the old one; 0 if unknown.
    pub complete_through_ms: u64,
    /// The old owner had stopped and shipped all its writes, for a drill.
    pub drill: bool,
}

/// Identifies a term. A later term of a table has a greater ID, also after the owner was rebuilt.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct TermId {
    /// The ownership epoch. The term ends with it.
    pub epoch: u32,
    /// See [`crate::LinkRecord::token`].
    pub token: u64,
    /// The owner's table revision that opened the term.
    pub revision: u64,
}

/// One region's part in a term.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TermPhase {
    /// The owner's tablets are learning that they need a lease.
    Opening,
    /// They all have, and the standby has what they wrote before.
    Offered,
    /// The standby has accepted the term.
    Open,
    /// The owner is fenced for a drill.
    Yielding,
    /// It has shipped everything, and reports that it cannot write.
    Yielded,
    /// The owner waits for the witness, or for the standby's release.
    Closing,
    /// The standby takes over if the owner fails.
    Armed,
    /// The standby grants no more leases.
    Claiming,
    /// No failover can happen in this term.
    Closed,
}

/// A period in which the standby may take over by itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Term {
    /// Its ID.
    pub id: TermId,
    /// This region's part in it.
    pub phase: TermPhase,
    /// The standby's region ID.
    #[serde(with = "serde_adapter")]
    pub standby: RegionId,
    /// The witness when it opened. A change of the table's witness does not affect it.
    pub witness: Witness,
}

/// A region's own state of a table's automatic failover.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Protection {
    /// The latest term. Ask [`TableRecord::term`] instead.
    pub term: Option<Term>,
    /// What this region knows to stand in the way; empty if nothing does.
    pub cause: String,
}

/// A change of a table's [`Protection`]. One whose condition does not hold has no effect.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TermChange {
    /// In the owner: starts the next term, if the table still has this revision.
    Open(u64),
    /// In the standby: takes the owner's term, as `Armed` or as `Closed`.
    Follow(Term),
    /// Moves this term to a next phase, with a cause.
    Advance(TermId, TermPhase, String),
    /// In the standby, if it claims this term: takes over. Apply fills in the report's epoch, regions and time.
    Promote(TermId, FailoverReport),
    /// Sets [`Protection::cause`].
    Explain(String),
}

impl TableRecord {
    /// The table's witness.
    pub fn witness(&self) -> Option<&Witness> {
        self.ownership.as_ref()?.witness.as_ref()
    }

    /// The latest term of the current epoch.
    pub fn term(&self) -> Option<&Term> {
        let epoch = self.ownership.as_ref()?.epoch;
        self.protection.term.as_ref().filter(|term| term.id.epoch == epoch)
    }

    /// The same, unless it has closed. Nothing but a [`TermChange`] or a new epoch ends it (INV-114).
    pub fn open_term(&self) -> Option<&Term> {
        self.term().filter(|term| term.phase != TermPhase::Closed)
    }

    pub(crate) fn lease_rule(&self, here: RegionId) -> Option<LeaseRule> {
        let term = self.open_term().filter(|term| term.standby != here)?;
        Some(LeaseRule {
            standby: term.standby,
            lag_max_ms: term.witness.lag_max_ms,
        })
    }

    pub(crate) fn is_yielding(&self) -> bool {
        self.term()
            .is_some_and(|term| matches!(term.phase, TermPhase::Yielding | TermPhase::Yielded))
    }

    /// What in this record rules out automatic failover. `here` is its region.
    pub fn failover_obstacle(&self, (id, here): (RegionId, &str)) -> Option<String> {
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
            _ if self.open_term().is_some_and(|term| term.witness != *witness) => "the witness has changed".to_owned(),
            _ if ours.switchover.is_some() => "a switchover is in progress".to_owned(),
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
        let phase = self.term().map(|term| term.phase);
        let has_part = self.witness().is_some_and(|witness| {
            self.owner()
                .is_some_and(|ours| ours.owner == here.0 || witness.partner(here.1).is_some())
        });
        let stored = Some(self.protection.cause.clone()).filter(|cause| !cause.is_empty());
        (has_part || self.open_term().is_some()).then(|| match (self.failover_obstacle(here).or(stored), phase) {
            (Some(cause), Some(TermPhase::Closing)) => Err(format!(
                "{cause}; writes need the standby's lease until the witness or the standby agrees"
            )),
            (Some(cause), _) => Err(cause),
            (None, Some(TermPhase::Open | TermPhase::Armed)) => Ok(()),
            (None, _) => {
                Err("the owner waits until the standby has been healthy and up to date for a while".to_owned())
            }
        })
    }
}
