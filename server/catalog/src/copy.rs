//! What this region's copy of a table lacks, and the state that follows from it (INV-88, ADR 60).
//!
//! Commands record a [`Gap`] per region. A gap belongs to the table, so it outlives the link. It ends with a sync round
//! that completes, or is accepted by a forced failover.
//!
//! ```text
//! a round brings rows to a copy that has its own    Merging     ends with the round or the link
//! a round fills an empty or damaged copy            Partial
//! the peer has given up the link                    Missed
//! an operator discards quarantined rows             Missed
//! the region's disks were rolled back               RolledBack  Partial once the resync starts
//! a link ends while others remain                   Departed    ends with the last link
//! a failover                                        Accepted    ends with the link
//! ```
//!
//! The serde attributes define the stored format; see the `codec` module before changing a name.

use crate::record::{LinkRecord, RolledBack, TableRecord};
use crate::round::MemberRole;
use serde::{Deserialize, Serialize};
use tidemark_base::{CopyState, CopyUse, Error, ErrorKind, Reason, RegionId, ReplicationMode, Result};

/// Why this region may lack data of another. A later variant replaces an earlier one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Gap {
    /// The link has ended while others remained. The remaining regions may have different parts of its writes.
    Departed,
    /// The other region's rows are being copied here, beside this region's own.
    Merging,
    /// The other region's feed has lost writes before they arrived, or the writes were discarded here.
    Missed,
    /// The other region has data that this region never had or has lost, and the copy has not ended.
    Partial,
    /// An operator has promoted this region in spite of the gap.
    Accepted,
    /// This region has lost data that the other has seen.
    RolledBack,
}

/// What became of a region that has had a table's history.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Membership {
    /// The region is linked.
    Linked,
    /// The link with this token was removed without telling the region, which may return.
    Abandoned(u64),
    /// Both regions have removed the link.
    Left,
}

/// The reads that a copy serves to a caller who has not allowed stale data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServedReads {
    /// Every read.
    All,
    /// Only the reads that name a few rows.
    NamedRows,
    /// No read.
    None,
}

impl TableRecord {
    /// The state of the copy in `here`, which is the region of this record.
    pub fn state(&self, here: RegionId) -> CopyState {
        let has = |gap: Gap| self.gaps.values().any(|known| *known == gap);
        let is_owner = self.ownership.as_ref().is_some_and(|ours| ours.owner == here);
        let is_primary = self.primary() == Some(here);
        let is_standby = self.primary().is_some() && !is_primary;
        let is_unlinked = is_standby && self.links.values().all(|link| Some(link.peer) != self.primary());
        let states = [
            (has(Gap::RolledBack), CopyState::RolledBack),
            (has(Gap::Partial), CopyState::Partial),
            // A primary can have missed only late writes.
            (has(Gap::Missed) && !is_primary, CopyState::Behind),
            (has(Gap::Accepted) && !is_owner, CopyState::Behind),
            (self.links.values().any(|link| self.is_cut_off(link)), CopyState::Behind),
            (has(Gap::Merging), CopyState::Merging),
            (is_unlinked && self.gaps.is_empty(), CopyState::Unlinked),
            (is_unlinked, CopyState::Behind),
            (has(Gap::Departed) && !is_owner, CopyState::Diverged),
            (!self.gaps.is_empty(), CopyState::Degraded),
        ];
        let first = states.into_iter().find(|(applies, _)| *applies);
        first.map_or(CopyState::Complete, |(_, state)| state)
    }

    /// Fails with `COPY_INCOMPLETE` and the way back to normal, unless the state allows `usage`. `here` is the region.
    pub fn check(&self, here: (RegionId, &str), usage: CopyUse) -> Result<()> {
        let (state, name) = (self.state(here.0), &self.name);
        if state.allows(usage) {
            return Ok(());
        }
        let message = format!("the copy of table {name} in {} {}", here.1, state.describe());
        Err(
            Error::new(ErrorKind::FailedPrecondition, Reason::CopyIncomplete, message)
                .object(format!("table {name}"))
                .action(self.remedy(here.1)),
        )
    }

    /// INV-173: the reads that the copy in the region `here`, whose name is `name`, serves.
    ///
    /// A merging copy was readable until its round began, and applications may depend on it for the days that the round
    /// can take. Its reads stop only if the plan shows that applications use another region.
    pub fn served_reads(&self, here: RegionId, name: &str) -> ServedReads {
        let state = self.state(here);
        if state.allows(CopyUse::Read) {
            return ServedReads::All;
        }
        let (CopyState::Merging, Some(round)) = (state, self.unfinished_round()) else {
            return ServedReads::None;
        };
        let Some(member) = round.plan.member(name) else {
            return ServedReads::None;
        };
        let is_owner = self.ownership.as_ref().is_some_and(|ours| ours.owner == here);
        let is_standby = self.primary().is_some() && !is_owner;
        if is_standby && member.kept.is_empty() {
            ServedReads::None
        } else if is_owner || round.plan.resync || member.role != MemberRole::Joining {
            ServedReads::All
        } else {
            // This region takes writes, so services may use it. But it may have only a small part of the table.
            ServedReads::NamedRows
        }
    }

    /// How the copy in the region named `here` becomes complete.
    pub fn remedy(&self, here: &str) -> String {
        let name = &self.name;
        let owner = self.ownership.as_ref().map_or(here, |ours| &ours.owner_name);
        let worst = self.gaps.iter().max_by_key(|(_, gap)| **gap);
        let is_copying = |peer: &str| self.links.get(peer).is_some_and(LinkRecord::is_intact);
        let source = match worst {
            Some((peer, _)) if self.unfinished_round().is_some() && is_copying(peer) => {
                return format!("wait until the copy has ended: tidemark replication wait {name}");
            }
            Some((peer, Gap::Departed)) => {
                let other = self.live_links().next().map_or(peer, |(other, _)| other);
                let (good, behind) = if owner == here {
                    (here, &other[..])
                } else {
                    (&other[..], here)
                };
                return format!("run in region {good}: tidemark replication resync {name} --peer {behind} --yes");
            }
            Some((peer, Gap::Accepted)) if owner != here => self.links.get(owner).map_or(&peer[..], |_| owner),
            Some((peer, _)) => peer,
            None => owner,
        };
        format!(
            "run in region {source}: tidemark replication resync {name} --peer {here} --yes; if {source} is lost, \
             accept the loss in region {here}: tidemark dr failover {name} --force"
        )
    }

    /// True if this region lacks data of `peer` that the feed will not bring.
    pub fn lacks_data(&self, peer: &str) -> bool {
        self.gaps.get(peer).is_some_and(|gap| *gap != Gap::Departed)
            || self.links.get(peer).is_some_and(|link| self.is_cut_off(link))
    }

    /// The regions whose links have ended while others remained; see [`Gap::Departed`].
    pub fn departed(&self) -> impl Iterator<Item = &String> {
        let departed = self.gaps.iter().filter(|(_, gap)| **gap == Gap::Departed);
        departed.map(|(peer, _)| peer)
    }

    /// The owner of an active-passive table, unless this region has lost data or has only a part of the table.
    pub fn primary(&self) -> Option<RegionId> {
        let is_damaged = self
            .gaps
            .values()
            .any(|gap| matches!(gap, Gap::Partial | Gap::RolledBack));
        let ours = self.ownership.as_ref().filter(|_| !is_damaged)?;
        (ours.mode == ReplicationMode::ActivePassive).then_some(ours.owner)
    }

    /// The other regions that should have this history.
    pub fn members(&self) -> impl Iterator<Item = &String> {
        let members = self.regions.iter().filter(|(_, member)| **member != Membership::Left);
        members.map(|(name, _)| name)
    }

    /// True if this region has removed its link with `peer`, and no later link has been established.
    pub fn has_unlinked(&self, peer: &str) -> bool {
        self.regions
            .get(peer)
            .is_some_and(|member| *member != Membership::Linked)
    }

    /// The regions that this copy is or was linked with.
    pub fn known_regions(&self) -> impl Iterator<Item = &String> {
        let new = self.links.keys().filter(|name| !self.regions.contains_key(*name));
        self.regions.keys().chain(new)
    }

    /// True if the link leads to the primary and has expired, on either side, unless the primary was rebuilt or rolled
    /// back. It is not stored, because it ends with a failover.
    fn is_cut_off(&self, link: &LinkRecord) -> bool {
        let state = link.state();
        let has_expired =
            state.is_expired() && link.peer_table.is_some() && state.rolled_back() != Some(RolledBack::Peer);
        has_expired && self.primary() == Some(link.peer)
    }

    /// Records a gap, unless a graver one is known. Returns whether that changes anything.
    pub(crate) fn raise_gap(&mut self, peer: &str, gap: Gap) -> bool {
        let is_graver = self.gaps.get(peer).is_none_or(|known| *known < gap);
        if is_graver {
            self.gaps.insert(peer.to_owned(), gap);
            // The tablets' fence follows from the state.
            self.revision += 1;
        }
        is_graver
    }

    /// Accepts the gaps for a failover. Those that no link can close any more are forgotten.
    pub(crate) fn accept_gaps(&mut self) {
        let links = &self.links;
        self.unchecked_writes = false;
        self.gaps
            .retain(|peer, gap| *gap == Gap::Departed || links.contains_key(peer));
        for gap in self.gaps.values_mut().filter(|gap| **gap != Gap::Departed) {
            *gap = Gap::Accepted;
        }
    }
}
