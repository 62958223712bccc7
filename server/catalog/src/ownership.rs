//! Which region owns a replicated table, and how the regions' views of that converge (R20, ADR 49).
//!
//! The serde attributes define the stored format; see the `codec` module before changing a name.

use crate::protection::{FailoverReport, REPORTS_MAX, TEXT_BYTES_MAX, Witness};
use crate::serde_adapter;
use crate::serde_adapter::is_default;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use tidemark_base::names::check_name;
use tidemark_base::schema::next_epoch;
use tidemark_base::{Error, ErrorKind, Reason, RegionId, ReplicationMode, Result, Writer};

/// A table's owner as this region knows it. The fields up to `reports` travel between regions; the others are local.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ownership {
    /// Which writes are restricted to the owner.
    #[serde(with = "serde_adapter")]
    pub mode: ReplicationMode,
    /// The primary or home region.
    #[serde(with = "serde_adapter")]
    pub owner: RegionId,
    /// The name of the owner region.
    pub owner_name: String,
    /// Increases with every change of owner or mode; see [`next_epoch`].
    pub epoch: u32,
    /// The epoch of new commit timestamps: the latest in which the table was active-passive, or 0.
    pub commit_epoch: u32,
    /// What a failover or a drill has left to undo.
    #[serde(default, skip_serializing_if = "is_default")]
    pub failback: Failback,
    /// The witness for automatic failover.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub witness: Option<Witness>,
    /// Increases with each change of `witness`. The greater one wins a merge.
    #[serde(default, skip_serializing_if = "is_default")]
    pub witness_version: u64,
    /// The latest failovers, oldest first.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub reports: BTreeSet<FailoverReport>,
    /// See [`Writer::late_below`].
    #[serde(default, skip_serializing_if = "is_default")]
    pub late_below: u32,
    /// The switchover away from this region whose target is catching up.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub switchover: Option<Switchover>,
    /// This region's latest failover.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub promotion: Option<Promotion>,
    /// The regions that this one has known as the owner before. Their last writes may still be on the way.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub former_owners: BTreeSet<String>,
}

/// A failover that made this region the owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Promotion {
    /// The epoch that it created.
    pub epoch: u32,
    /// When it happened, in milliseconds since the Unix epoch.
    pub at_ms: u64,
    /// Every peer has learned of it, and this region has the writes that they took until then.
    pub settled: bool,
}

/// A table's pending failback. It travels with the ownership, and the greater value wins a merge.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(default)]
pub struct Failback {
    /// The epoch of the latest change in the upper half, and a count of the changes in that epoch in the lower.
    pub version: u64,
    /// The region that the table returns to; empty if no failback is pending. It may be the owner already.
    #[serde(skip_serializing_if = "is_default")]
    pub to: String,
    /// A drill moves the table, and no failover has followed.
    #[serde(skip_serializing_if = "is_default")]
    pub drill: bool,
    /// The max-rpo that a failover changed from throttle to alert; 0 if there was none, or it has been set since.
    #[serde(skip_serializing_if = "is_default")]
    pub throttle_ms: u64,
}

/// A switchover between its fence and its decision (R22).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Switchover {
    /// The name of the new owner.
    pub to: String,
    /// The table revision with the fence. It identifies this attempt.
    pub revision: u64,
    /// The link over which the target catches up; see [`crate::LinkRecord::link`].
    pub link: u64,
    /// When the fence was set, in milliseconds since the Unix epoch.
    pub started_ms: u64,
    /// How long the catch-up may take, in milliseconds.
    pub timeout_ms: u64,
}

/// A change of a table's ownership. All but `Merge` are conditional, so that of two concurrent ones only one applies.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[allow(clippy::large_enum_variant, reason = "commands are rare, and few exist at a time")]
pub enum OwnershipChange {
    /// Merges what a peer has reported. No effect on a table without an owner.
    Merge(Ownership),
    /// Fences the owner, which must be this region. No effect if a switchover to the same region is catching up.
    BeginSwitchover {
        /// The expected [`Ownership::epoch`].
        epoch: u32,
        /// See [`Switchover::to`].
        to: String,
        /// See [`Switchover::timeout_ms`].
        timeout_ms: u64,
    },
    /// Gives the table to the target, or aborts if their link has broken. No effect if the attempt has ended.
    CommitSwitchover {
        /// See [`Switchover::revision`].
        revision: u64,
    },
    /// Lifts the fence. No effect if the attempt has ended.
    AbortSwitchover {
        /// See [`Switchover::revision`].
        revision: u64,
    },
    /// Changes the mode. The owner must be this region.
    SetMode {
        /// The expected [`Ownership::epoch`].
        epoch: u32,
        /// The new mode.
        #[serde(with = "serde_adapter")]
        mode: ReplicationMode,
    },
    /// Records that a drill is about to move the table, or ends its pending failback. The owner must be this region.
    SetFailback {
        /// The expected [`Ownership::epoch`].
        epoch: u32,
        /// True to record a drill.
        drill: bool,
    },
    /// Makes this region the owner without the owner's consent (R21). A throttling max-rpo only alerts afterwards.
    Failover {
        /// The expected [`Ownership::epoch`].
        epoch: u32,
    },
    /// Sets or removes the witness. The owner must be this region.
    SetWitness(Option<Witness>),
    /// Sets [`Promotion::settled`]. No effect on another promotion.
    Settle {
        /// See [`Promotion::epoch`].
        epoch: u32,
    },
}

impl Ownership {
    /// The fields that travel between regions.
    pub fn shared(&self) -> Ownership {
        Ownership {
            mode: self.mode,
            owner: self.owner,
            owner_name: self.owner_name.clone(),
            epoch: self.epoch,
            commit_epoch: self.commit_epoch,
            failback: self.failback.clone(),
            witness: self.witness.clone(),
            witness_version: self.witness_version,
            reports: self.reports.clone(),
            ..Ownership::default()
        }
    }

    /// Validates a value that came from another region.
    pub fn check(&self) -> Result<()> {
        check_name("region", &self.owner_name)?;
        if self.failback.is_pending() {
            check_name("region", &self.failback.to)?;
        }
        self.witness.iter().try_for_each(Witness::check)?;
        let is_short = |report: &FailoverReport| {
            [&report.from, &report.to, &report.cause]
                .iter()
                .all(|text| text.len() <= TEXT_BYTES_MAX)
        };
        let is_consistent = match self.mode {
            ReplicationMode::ActiveActive => self.commit_epoch <= self.epoch,
            ReplicationMode::ActivePassive => self.commit_epoch == self.epoch,
        };
        if is_consistent && self.reports.iter().all(is_short) {
            Ok(())
        } else {
            Err(Error::invalid(
                Reason::Unsupported,
                "the record of a table's owner is inconsistent",
            ))
        }
    }

    /// True if this state replaces `other` in a merge. Only a region that was restored from old disks can create an
    /// epoch twice; the other fields make the order total even then.
    pub fn supersedes(&self, other: &Ownership) -> bool {
        self.rank() > other.rank()
    }

    fn rank(&self) -> (u32, bool, RegionId, &str) {
        let is_passive = self.mode == ReplicationMode::ActivePassive;
        (self.epoch, is_passive, self.owner, &self.owner_name)
    }

    /// This state after learning another region's. On the shared fields it is commutative, associative and idempotent
    /// (INV-79).
    pub fn merge(&self, theirs: &Ownership) -> Ownership {
        let mut merged = self.clone();
        if theirs.supersedes(self) {
            merged = Ownership {
                late_below: self.late_below,
                promotion: self.promotion,
                former_owners: merged.former_owners,
                ..theirs.shared()
            };
            // A placeholder without an epoch has had no owner.
            if self.epoch != 0 && theirs.owner_name != self.owner_name {
                merged.former_owners.insert(self.owner_name.clone());
            }
        }
        merged.commit_epoch = self.commit_epoch.max(theirs.commit_epoch);
        merged.failback = (&self.failback).max(&theirs.failback).clone();
        let (version, witness) = (self.witness_version, &self.witness).max((theirs.witness_version, &theirs.witness));
        (merged.witness_version, merged.witness) = (version, witness.clone());
        merged.add_reports(self.reports.union(&theirs.reports).cloned());
        merged
    }

    pub(crate) fn add_reports(&mut self, reports: impl IntoIterator<Item = FailoverReport>) {
        self.reports.extend(reports);
        while self.reports.len() > REPORTS_MAX {
            self.reports.pop_first();
        }
    }

    /// The version follows the clock, so that it beats a change by a former owner that has not arrived yet.
    pub(crate) fn with_witness(&self, witness: Option<Witness>, now_ms: u64) -> Result<Ownership> {
        witness.iter().try_for_each(Witness::check)?;
        let witness_version = self.witness_version.saturating_add(1).max(now_ms);
        Ok(Ownership {
            witness,
            witness_version,
            ..self.clone()
        })
    }

    /// The state after region `by` has decided on a mode and an owner. `Ownership::default()` precedes the first one.
    ///
    /// Fails with `OPERATION_OUTDATED` once the 65,535 epochs are used up.
    pub fn next(
        &self,
        by: RegionId,
        mode: ReplicationMode,
        owner: (RegionId, &str),
        forced: bool,
    ) -> Result<Ownership> {
        let epoch = next_epoch(self.epoch, by, forced).ok_or_else(|| {
            let message = "the table has used all its ownership epochs";
            Error::new(ErrorKind::FailedPrecondition, Reason::OperationOutdated, message)
                .action("copy it into a new table: tidemark backup create, then tidemark backup restore")
        })?;
        Ok(self.merge(&Ownership {
            mode,
            owner: owner.0,
            owner_name: owner.1.to_owned(),
            epoch,
            // With several writers, a new epoch would let the region that learns it first beat later writes.
            commit_epoch: if mode == ReplicationMode::ActivePassive {
                epoch
            } else {
                0
            },
            ..Ownership::default()
        }))
    }

    /// The failover that created this epoch, while a former owner may still take or ship restricted writes.
    pub fn contested(&self) -> Option<Promotion> {
        self.promotion.filter(|own| own.epoch == self.epoch && !own.settled)
    }

    /// The form that tablets receive. `may_write` is false if the state of the copy rules out restricted writes.
    pub(crate) fn writer(&self, may_write: bool) -> Writer {
        Writer {
            mode: self.mode,
            owner: self.owner,
            owner_name: self.owner_name.clone(),
            epoch: self.epoch,
            fenced: self.switchover.is_some() || !may_write,
            late_below: self.late_below,
            promoted: self.promotion.map_or(0, |own| own.epoch),
        }
    }
}
