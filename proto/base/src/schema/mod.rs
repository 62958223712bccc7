//! Table schemas as tablets store them. A schema reaches a tablet through its own Raft log, so apply is deterministic.
//! Its stored form is in proto/tidemark/storage/v1/schema.proto.

mod copy_state;
mod family;
mod writer;

pub use copy_state::{CopyState, CopyUse};
pub use family::{Compression, FamilySettings, Layout};
pub use writer::{LeaseRule, ReplicationMode, WriteKind, Writer, epoch_number, next_epoch};

use crate::ids::{FamilyId, RegionId};
use crate::limits;
use std::collections::BTreeMap;
use std::num::NonZeroU64;
use strum::{Display, EnumString};

/// A table's schema as its tablets hold it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TableSchema {
    /// Increases with each change. A tablet ignores older revisions.
    pub revision: u64,
    /// The local region, recorded in the commit timestamps that the tablet's leader assigns.
    pub region: RegionId,
    /// The epoch of new commit timestamps: the latest one in which the table was active-passive, or 0 (R20).
    pub epoch: u32,
    /// How far a client's timestamp may be ahead of the leader's clock (R8), in microseconds.
    pub max_future_micros: i64,
    /// The regions that the table is replicated with. Apply writes the feed iff this is not empty (R13).
    pub peers: Vec<RegionId>,
    /// The link ID of each peer: the revision that added the link. A peer that is removed and added again gets a new
    /// ID, so even a tablet that missed both changes cannot confuse the two links. A missing entry means link 0.
    pub links: BTreeMap<RegionId, u64>,
    /// Live families.
    pub families: Vec<FamilySettings>,
    /// The IDs of dropped families, ascending. A dropped ID never becomes live again, so incoming row entries for it
    /// are acknowledged and discarded (R17), and stored ones may be purged. An ID that is neither live nor dropped is
    /// *unknown*: a later revision may create it, so its row entries wait in quarantine.
    ///
    /// The list only grows, up to [`limits::DROPPED_FAMILIES_MAX`] entries (48 KiB encoded).
    pub dropped: Vec<FamilyId>,
    /// The sync round in progress. Tablets purge nothing but expired cells and dropped families during it (R18).
    pub sync: Option<SyncRound>,
    /// The table's owner. Without one, this region takes every write.
    pub writer: Option<Writer>,
    /// Writes are throttled while a peer lacks one that is older than this many milliseconds.
    pub throttle_rpo_ms: Option<NonZeroU64>,
    /// The precision of the cell timestamps that the leader assigns.
    pub precision: Precision,
    /// Deleted and overwritten cells are kept for this many milliseconds (R26).
    pub history_ms: Option<NonZeroU64>,
    /// The times that running reads and undos keep in the history, beyond its length (R26).
    pub history_holds: Vec<HistoryHold>,
    /// The change log keeps each change for this many milliseconds (R28).
    pub changes_ms: Option<NonZeroU64>,
    /// The lease rule, which is set while a standby may take over by itself. Restricted writes then need the standby's
    /// lease (R27).
    pub lease: Option<LeaseRule>,
    /// The formats that the tablet may use.
    pub versions: crate::TableVersions,
    /// The restore that loads the table. The field is set from the table's creation until the restore has loaded the
    /// table. Tablets keep all tombstones meanwhile.
    pub restore: Option<Restore>,
}

/// Keeps a table's history window from passing a time. Both times are in milliseconds since the Unix epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HistoryHold {
    /// Reads as of this time stay possible.
    pub as_of_ms: u64,
    /// When the hold ends.
    pub until_ms: u64,
}

/// How far a restore has loaded a table. It takes the newest timestamps first.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Restore {
    /// The name with which the table was created. It identifies the backup and the options.
    pub temporary_name: String,
    /// Series families are complete from this timestamp on, and the others entirely. `None` if nothing is complete.
    pub loaded_from_micros: Option<i64>,
}

/// The precision of the cell timestamps that a table's servers assign. Explicit timestamps are stored as they are.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Display, EnumString)]
pub enum Precision {
    /// Each write gets a timestamp of its own.
    #[default]
    #[strum(serialize = "us")]
    Microseconds,
    /// A later put of a column in the same millisecond replaces the earlier one, as in HBase.
    #[strum(serialize = "ms")]
    Milliseconds,
}

/// A round in which all regions of a table copy their row entries to each other (ADR 28).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SyncRound {
    /// The round's ID, which is the same in all regions. A later round has a greater ID.
    pub id: u64,
    /// True in the region that started a resync. Its writes are kept even if a peer's purged delete may cover them.
    pub coordinator: bool,
    /// True in all regions of a resync whose history has the same length. The round then leaves it in place.
    pub keeps_history: bool,
}

impl TableSchema {
    /// A schema without families.
    pub fn new(region: RegionId) -> TableSchema {
        TableSchema {
            revision: 1,
            region,
            epoch: 0,
            max_future_micros: limits::MAX_FUTURE_MICROS_DEFAULT,
            peers: Vec::new(),
            links: BTreeMap::new(),
            families: Vec::new(),
            dropped: Vec::new(),
            sync: None,
            writer: None,
            throttle_rpo_ms: None,
            precision: Precision::default(),
            history_ms: None,
            changes_ms: None,
            history_holds: Vec::new(),
            lease: None,
            versions: crate::TableVersions::default(),
            restore: None,
        }
    }

    /// True if this region may take client writes of this kind (R20).
    pub fn allows(&self, kind: WriteKind) -> bool {
        self.writer
            .as_ref()
            .is_none_or(|writer| writer.allows(self.region, kind))
    }

    /// The ID of the link with `peer`, or `None` if the table is not replicated with it.
    pub fn link(&self, peer: RegionId) -> Option<u64> {
        let linked = self.peers.contains(&peer);
        linked.then(|| self.links.get(&peer).copied().unwrap_or(0))
    }

    /// True if this schema has a link that `before` lacks: a peer was added, or removed and added again.
    pub fn has_new_link(&self, before: &TableSchema) -> bool {
        let mut peers = self.peers.iter();
        peers.any(|peer| self.link(*peer) != before.link(*peer))
    }

    /// The family with that id.
    pub fn family(&self, id: FamilyId) -> Option<&FamilySettings> {
        self.families.iter().find(|f| f.id == id)
    }

    /// True if the family was dropped; see [`TableSchema::dropped`].
    pub fn is_dropped(&self, id: FamilyId) -> bool {
        self.dropped.binary_search(&id).is_ok()
    }

    /// True if the family is neither live nor dropped. A later revision may create it.
    pub fn is_unknown(&self, id: FamilyId) -> bool {
        self.family(id).is_none() && !self.is_dropped(id)
    }

    /// The family of that name.
    pub fn family_named(&self, name: &str) -> Option<&FamilySettings> {
        self.families.iter().find(|f| f.name == name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn families_are_live_dropped_or_unknown() {
        let schema = TableSchema {
            families: vec![FamilySettings::new("m", 1)],
            dropped: vec![FamilyId::derive("m", 0)],
            ..TableSchema::new(RegionId(1))
        };
        let ids = [1, 0, 2].map(|generation| FamilyId::derive("m", generation));
        assert_eq!(ids.map(|id| schema.is_dropped(id)), [false, true, false]);
        assert_eq!(ids.map(|id| schema.is_unknown(id)), [false, false, true]);
    }

    #[test]
    fn a_peer_without_an_entry_has_link_0() {
        let schema = TableSchema {
            peers: vec![RegionId(2), RegionId(3)],
            links: BTreeMap::from([(RegionId(3), 7)]),
            ..TableSchema::new(RegionId(1))
        };
        assert_eq!(
            [2, 3, 4].map(|peer| schema.link(RegionId(peer))),
            [Some(0), Some(7), None]
        );
    }

    #[test]
    fn a_cell_expires_when_its_ttl_has_passed() {
        let mut f = FamilySettings::new("m", 0);
        assert!(!f.expired(0, i64::MAX));
        f.ttl_micros = Some(100);
        assert!(f.expired(900, 1_000) && !f.expired(901, 1_000) && !f.expired(i64::MAX, i64::MAX));
    }
}
