//! The record of a table's latest sync round, in which all its regions copy their row entries to each other (ADR 28).
//!
//! The serde attributes define the stored format; see the `codec` module before changing a name.

use crate::ownership::Ownership;
use crate::serde_adapter;
use crate::serde_adapter::is_default;
use crate::signing_key::SigningKey;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use tidemark_base::{RegionId, TableId};

/// How far a sync round has come in one region.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SyncPhase {
    /// The tablets stop purging. Nothing is copied until those of all members have.
    Freezing,
    /// The tablets copy their entries to the other members.
    Copying,
    /// The other members have this region's entries; some of theirs are still to come.
    Copied,
    /// The round has ended.
    Done,
}

impl SyncPhase {
    /// The stable name, as in reports.
    pub fn name(self) -> &'static str {
        match self {
            SyncPhase::Freezing => "FREEZING",
            SyncPhase::Copying => "COPYING",
            SyncPhase::Copied => "COPIED",
            SyncPhase::Done => "DONE",
        }
    }
}

/// A table's latest sync round. It stays after the round has ended, so that the next one gets a greater ID.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SyncRecord {
    /// The round's ID, which is the same in all regions; see [`SyncRecord::next_id`].
    pub id: u64,
    /// The region that started the round.
    #[serde(with = "serde_adapter")]
    pub coordinator: RegionId,
    /// The phase in this region.
    pub phase: SyncPhase,
    /// When this region joined, in milliseconds since the Unix epoch.
    pub started_ms: u64,
    /// The ID of the latest round that has ended here; 0 if none has.
    #[serde(default)]
    pub completed: u64,
    /// What the coordinator decided. It lets a round resume after a crash.
    pub plan: RoundPlan,
    /// The members' tables by region name; empty while freezing.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub frozen: BTreeMap<String, FrozenTable>,
}

impl SyncRecord {
    /// The ID of a round that supersedes `latest`. Concurrent rounds differ in their coordinators, so all regions agree
    /// on which one wins.
    pub fn next_id(latest: u64, coordinator: RegionId) -> u64 {
        ((latest >> 16) + 1) << 16 | u64::from(coordinator.0)
    }

    pub(crate) fn finish(&mut self) {
        (self.phase, self.completed) = (SyncPhase::Done, self.id);
    }

    /// The region that started the round with this ID.
    pub(crate) fn coordinator_of(id: u64) -> RegionId {
        RegionId(id as u16)
    }
}

/// The members of a round and what happens to their links.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RoundPlan {
    /// The history that all members have once they have joined; see [`crate::TableRecord::history`].
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub history: String,
    /// True for a resync: the coordinator's family settings win, and a rebuilt member is bound to its new cluster.
    #[serde(default)]
    pub resync: bool,
    /// See [`tidemark_base::SyncRound::keeps_history`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub keeps_history: bool,
    /// The operator has accepted that the merge may undo conditional writes of separated copies (INV-99). It is false
    /// before [`tidemark_base::ClusterVersion::CHECKED_MERGES`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_forced: bool,
    /// Identifies the client's request, so that its retry does not start another round.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request: Option<u64>,
    /// All regions of the table, the coordinator included.
    pub members: Vec<RoundMember>,
    /// The ownership that every member merges as it joins.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ownership: Option<Ownership>,
    /// The key of the links that the round creates.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub signing_key: Option<SigningKey>,
}

impl RoundPlan {
    /// The member with that region name.
    pub fn member(&self, name: &str) -> Option<&RoundMember> {
        self.members.iter().find(|member| member.name == name)
    }

    /// True if the round leaves the history window of `region` in place. The window of an empty table that `enable`
    /// fills may be older than that of the rows, so it starts again (INV-116). So does the window of an empty table
    /// that an operator has created in a rebuilt region.
    pub(crate) fn keeps_history_in(&self, region: RegionId) -> bool {
        let here = self.members.iter().find(|member| member.region == region);
        let has_rows = here.is_some_and(|here| here.found.has_rows);
        let is_another = here.is_some_and(|here| !here.found.history.is_empty() && here.found.history != self.history);
        self.keeps_history && (has_rows || (self.resync && !is_another))
    }

    /// True if a node of release 0.2.0 or earlier has made the plan of this round.
    ///
    /// The plan cannot name its release in a new field, because a node of 0.2.0 refuses a plan with an unknown field.
    /// The signing key has a prefix instead. TLS 1.3 marks a random value in a similar way (RFC 8446, section 4.1.3).
    pub fn is_from_earlier_release(&self) -> bool {
        !self.signing_key.as_ref().is_some_and(SigningKey::has_prefix)
    }
}

/// One region of a round.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RoundMember {
    /// The region's name.
    pub name: String,
    /// The member's region ID.
    #[serde(with = "serde_adapter")]
    pub region: RegionId,
    /// The ID of the member's cluster.
    pub cluster_id: String,
    /// When its copy counts as incomplete.
    pub role: MemberRole,
    /// What it had when the round was planned.
    #[serde(default, skip_serializing_if = "is_default")]
    pub found: FoundCopy,
    /// The member gives up its links before it joins, so that its own changes of retention are purged instead of
    /// copied.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unlinks_first: bool,
    /// The tokens of the links that it keeps, by peer. Its links with all other members are new.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub kept: BTreeMap<String, u64>,
}

/// A member's copy of the table when the round was planned.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FoundCopy {
    /// The history of the member's copy; empty if the member had no table.
    pub history: String,
    /// The member had rows, or could not tell whether it had any.
    pub has_rows: bool,
    /// Another member knows that it has lost data.
    pub lost_data: bool,
}

/// When a member that has rows counts as incomplete because of a new link; see [`crate::Gap`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MemberRole {
    /// The member never counts as incomplete, because it is on the good side of a resync.
    Source,
    /// Once the peer has frozen with rows. The region may be serving clients, which must not leave for nothing.
    Merging,
    /// The member counts as incomplete from the start, if the peer has rows.
    Joining,
}

/// A member's table after all its tablets have frozen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FrozenTable {
    /// The table's ID in that region.
    #[serde(with = "serde_adapter")]
    pub table: TableId,
    /// Some tablet had row entries when it froze.
    pub had_rows: bool,
}
