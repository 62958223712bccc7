//! The catalog's records: nodes, tables, families, links and peers.
//!
//! The serde attributes define the stored format; see the `codec` module before changing a name.

use crate::copy::{Gap, Membership};
use crate::families::max_rpo::MaxRpo;
use crate::families::record::FamilyRecord;
use crate::families::stamp::Stamp;
use crate::ownership::Ownership;
use crate::protection::Protection;
use crate::round::{SyncPhase, SyncRecord};
use crate::serde_adapter;
use crate::serde_adapter::is_default;
use crate::signing_key::SigningKey;
use crate::timeline::Timeline;
use crate::topology::{NodeLiveness, NodeState};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::num::NonZeroU64;
use tidemark_base::rollup::Rollup;
use tidemark_base::{
    CopyUse, Error, ErrorKind, FamilyId, NodeId, Precision, Reason, RegionId, ReplicationMode, Result, SyncRound,
    TableId, TableSchema, WriteKind,
};
use tidemark_base::{TableVersions, VersionRange};

/// The next step for a node whose identity or data is unusable.
pub const REJOIN_ACTION: &str = "to rejoin as a new node, move the data directory away, remove node.id from the \
    settings, and start with --join and the address of a running node";

/// The cluster and region that a catalog belongs to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Identity {
    pub(crate) cluster: String,
    pub(crate) region_name: String,
    pub(crate) region: RegionId,
}

impl Identity {
    /// Whether a node configured as `configured` may use this catalog. A region that was created without a cluster name
    /// has its own name in that place, and joins a named cluster when it moves to TLS.
    pub(crate) fn admits(&self, configured: &Identity) -> bool {
        (self.cluster == configured.cluster || self.cluster == self.region_name)
            && (&self.region_name, self.region) == (&configured.region_name, configured.region)
    }
}

/// One table server process of this region.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeRecord {
    /// The node's id; never reused.
    #[serde(with = "serde_adapter")]
    pub id: NodeId,
    /// `host:port` of its gRPC listener. Empty from the detaching of a copy until the node registers there.
    pub address: String,
    /// The node's last confirmed address. A copy of the node's disks runs at another address, which keeps the copy off
    /// the links (INV-45).
    #[serde(rename = "home", default, skip_serializing_if = "Option::is_none")]
    pub confirmed_address: Option<String>,
    /// The node's availability zone. Replicas of a tablet go to distinct zones if there are enough.
    pub zone: String,
    /// The release that it runs.
    pub version: String,
    /// The cluster versions of that release.
    #[serde(default, skip_serializing_if = "is_default", with = "serde_adapter")]
    pub supported: VersionRange,
    /// When the registration last changed, in milliseconds since the Unix epoch by the node's own clock.
    pub registered_ms: u64,
    /// A random id created with the node's data directory and stored in it. A node with the same id but another
    /// incarnation has lost its votes and acknowledged writes, and is rejected.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub incarnation: String,
    /// What the operator wants of it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub state: NodeState,
    /// Whether it responds.
    #[serde(default, skip_serializing_if = "is_default")]
    pub liveness: NodeLiveness,
    /// The replicas that its memory and its file descriptors allow; `None` until it has reported that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replicas_max: Option<usize>,
}

impl NodeRecord {
    /// True unless it is draining or being decommissioned.
    pub fn is_active(&self) -> bool {
        self.state == NodeState::Active
    }

    /// True if it may receive new replicas and leaderships.
    pub fn is_available(&self) -> bool {
        self.is_active() && self.liveness == NodeLiveness::Live
    }

    /// True if it can run this many replicas.
    pub fn can_host(&self, replicas: usize) -> bool {
        self.replicas_max.is_none_or(|max| replicas <= max)
    }

    /// True if `address` is the node's confirmed address.
    pub fn is_confirmed_at(&self, address: &str) -> bool {
        self.confirmed_address.as_deref() == Some(address)
    }

    /// True if the node has registered an address that is not confirmed yet.
    pub fn is_moved(&self) -> bool {
        !self.address.is_empty() && !self.is_confirmed_at(&self.address)
    }

    /// Rejects (`NODE_ID_IN_USE`) another incarnation of this node id.
    pub fn check_incarnation(&self, incarnation: &str) -> Result<()> {
        if self.incarnation == incarnation {
            return Ok(());
        }
        let message = format!(
            "{} is registered with another data directory: the original was lost or replaced, along with the node's \
             votes and acknowledged writes",
            self.id
        );
        Err(Error::new(ErrorKind::FailedPrecondition, Reason::NodeIdInUse, message)
            .object(self.id.to_string())
            .action(format!(
                "mount the original directory if it is intact; otherwise, {REJOIN_ACTION}"
            )))
    }
}

/// Whether the round that created a link has enabled it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LinkPhase {
    /// Tablets write the feed, so no write is missed, but not all members of the link's round have frozen.
    Preparing,
    /// Both regions are ready: the feed is shipped and the peer's batches are accepted.
    Enabled,
}

/// A table's replication with one peer. To learn what the link does, ask [`LinkRecord::state`], not the fields.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkRecord {
    /// The peer's region ID when the link was created.
    #[serde(rename = "region", with = "serde_adapter")]
    pub peer: RegionId,
    /// The link's phase.
    #[serde(rename = "state")]
    pub phase: LinkPhase,
    /// An operator has paused shipping from this region; the feed is still written.
    #[serde(default)]
    pub paused: bool,
    /// When state or pause last changed; milliseconds since the Unix epoch.
    pub since_ms: u64,
    /// When the link was created, in milliseconds since the Unix epoch. It ships no older writes.
    pub linked_at_ms: u64,
    /// The table revision that created the link, which distinguishes it from earlier links with the same peer. A time
    /// would not, because a clock can be set back.
    pub link: u64,
    /// The table's id at the peer, known once the link is enabled. A table re-created there has another id.
    /// `None` again once the peer is known to have been rebuilt.
    #[serde(default, skip_serializing_if = "Option::is_none", with = "serde_adapter")]
    pub peer_table: Option<TableId>,
    /// The side that is known to have lost data that the other side has seen, if any. Such a link ships and accepts
    /// nothing, and keeps its feed, until a resync replaces it (INV-46).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rolled_back: Option<RolledBack>,
    /// The ID of the sync round that created the link; the same in both regions. Every message carries it, so one of an
    /// earlier link is rejected.
    pub token: u64,
    /// The link's signing key, which is the same in both regions. Without the key, clients cannot resend rows.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub signing_key: Option<SigningKey>,
    /// The link has given up its feed, and ships and accepts nothing until a resync replaces it. Tablets do not see it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub expired: bool,
    /// The link expired here only because the peer had expired it, so it is not reported back to the peer.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub expired_by_peer: bool,
    /// The bytes of feed that the link may retain before it expires; `None` selects the default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backlog_budget: Option<u64>,
    /// The limit for copying to the peer, in bytes per second; `None` selects the default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copy_rate: Option<u64>,
}

/// The side of a link that was rolled back, for example by restoring an old copy of its disks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RolledBack {
    /// This region.
    Here,
    /// The peer.
    Peer,
}

impl RolledBack {
    /// Returns the same side as the peer sees it: `Here` becomes `Peer`, and the reverse.
    pub fn opposite(self) -> RolledBack {
        match self {
            RolledBack::Here => RolledBack::Peer,
            RolledBack::Peer => RolledBack::Here,
        }
    }
}

/// One table.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TableRecord {
    /// The table's id in this region; never reused.
    #[serde(with = "serde_adapter")]
    pub id: TableId,
    /// The table's name, which is unique in the region.
    pub name: String,
    /// Identifies its data: 32 hex digits, the same in all regions that replicate it (INV-87).
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub history: String,
    /// The table was restored or created under another name, so its data may be an old copy of another region's table.
    #[serde(default, skip_serializing_if = "is_default")]
    pub renamed: bool,
    /// The schema revision, from 1. Increases with each change that tablets must apply: families, max_future, peers,
    /// precision, ownership, and the start and end of a sync round.
    pub revision: u64,
    /// Live families, in creation order.
    pub families: Vec<FamilyRecord>,
    /// The lowest unused generation of every family name ever used here. Family ids are never reused.
    pub next_generations: BTreeMap<String, u32>,
    /// The ids of typed families that were dropped here or in a peer region. They depend on the types, so they cannot
    /// be derived from `next_generations`.
    #[serde(default, skip_serializing_if = "Vec::is_empty", with = "serde_adapter")]
    pub dropped_typed: Vec<FamilyId>,
    /// How far a client's timestamp may be ahead of the leader's clock (R8), in microseconds.
    pub max_future_micros: i64,
    /// When `max_future_micros` was last changed, in any region.
    #[serde(default, skip_serializing_if = "is_default")]
    pub max_future_stamp: Stamp,
    /// The longest replication lag that the table tolerates.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_rpo: Option<MaxRpo>,
    /// When `max_rpo` was last changed, in any region.
    #[serde(default, skip_serializing_if = "is_default")]
    pub max_rpo_stamp: Stamp,
    /// The precision of server-assigned timestamps.
    #[serde(default, skip_serializing_if = "is_default", with = "serde_adapter")]
    pub precision: Precision,
    /// When `precision` was last changed, in any region.
    #[serde(default, skip_serializing_if = "is_default")]
    pub precision_stamp: Stamp,
    /// How long deleted and overwritten cells are kept, in microseconds; 0 if they are not (R26).
    #[serde(default, skip_serializing_if = "is_default")]
    pub history_micros: i64,
    /// When `history_micros` was last changed, in any region.
    #[serde(default, skip_serializing_if = "is_default")]
    pub history_stamp: Stamp,
    /// For each time that readers in this region keep in the history, when that ends; both in milliseconds.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub history_holds: BTreeMap<u64, u64>,
    /// How long the change log keeps a change, in microseconds; 0 if there is none (R28).
    #[serde(default, skip_serializing_if = "is_default")]
    pub changes_micros: i64,
    /// When `changes_micros` was last changed, in any region.
    #[serde(default, skip_serializing_if = "is_default")]
    pub changes_stamp: Stamp,
    /// The rollup definition, if the nodes fill this table with the statistics of another table.
    #[serde(default, skip_serializing_if = "Option::is_none", with = "serde_adapter")]
    pub rollup: Option<Rollup>,
    /// When `rollup` was last changed, in any region.
    #[serde(default, skip_serializing_if = "is_default")]
    pub rollup_stamp: Stamp,
    /// The table is meant to stay in this region. Its first link clears the mark, and peers never see it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_local: bool,
    /// A benchmark has created the table, and may drop it. Peers never see the mark.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_benchmark: bool,
    /// When the table was created, if that was with a history window; milliseconds since the Unix epoch. The window has
    /// no earlier delete. Peers never see the time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub created_ms: Option<u64>,
    /// Replication, by the peer's name.
    #[serde(default)]
    pub links: BTreeMap<String, LinkRecord>,
    /// The other regions that have had this history, by name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub regions: BTreeMap<String, Membership>,
    /// What this copy may lack, by the name of the region that has it. Ask [`TableRecord::state`] instead.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub gaps: BTreeMap<String, Gap>,
    /// This copy has taken conditional writes that no peer has acknowledged, at a time when it could not have noticed a
    /// rollback or a successor. If there was a rollback or a successor, those writes rest on old values (INV-99).
    #[serde(default, skip_serializing_if = "is_default")]
    pub unchecked_writes: bool,
    /// Records since when this copy has lost no write.
    #[serde(default, skip_serializing_if = "is_default")]
    pub timeline: Timeline,
    /// The latest sync round; `None` if the table was never linked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sync: Option<SyncRecord>,
    /// The region that owns the table; `None` if it was never linked. [`TableRecord::owner`] says whether it applies.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ownership: Option<Ownership>,
    /// This region's state of automatic failover.
    #[serde(default, skip_serializing_if = "is_default")]
    pub protection: Protection,
    /// The formats that its tablets may use.
    #[serde(default, skip_serializing_if = "is_default", with = "serde_adapter")]
    pub versions: TableVersions,
    /// The state of the table's restore. It is present from the table's creation until the restore has loaded the
    /// table.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restore: Option<crate::RestoreRecord>,
    /// The newest backup that was taken in this region. Ask [`TableRecord::last_backup`] instead.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup: Option<BackupRecord>,
}

/// A complete backup, as the client that took it has reported it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupRecord {
    /// The backup's ID.
    pub id: String,
    /// Where it is stored.
    pub location: String,
    /// The table's history when it was taken.
    pub history: String,
    /// The backup has the writes that the region had at this time, in milliseconds since the Unix epoch.
    pub data_ms: u64,
    /// The backup has since been removed, or found damaged.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_lost: bool,
}

impl TableRecord {
    /// The newest backup that was taken in this region, unless the table has had another history since (INV-145).
    pub fn last_backup(&self) -> Option<&BackupRecord> {
        self.backup.as_ref().filter(|backup| backup.history == self.history)
    }

    /// The live family with that name.
    pub fn family(&self, name: &str) -> Option<&FamilyRecord> {
        self.families.iter().find(|family| family.settings.name == name)
    }

    /// The links that have not expired, by the peer's name.
    pub fn live_links(&self) -> impl Iterator<Item = (&String, &LinkRecord)> {
        self.links.iter().filter(|(_, link)| !link.state().is_expired())
    }

    /// The sync round in progress.
    pub fn unfinished_round(&self) -> Option<&SyncRecord> {
        self.sync.as_ref().filter(|round| round.phase != SyncPhase::Done)
    }

    /// Whether the table has joined the round `id`. Fails with `SUPERSEDED` if it has joined a later one.
    pub fn has_joined(&self, id: u64) -> Result<bool> {
        let latest = self.sync.as_ref().map_or(0, |round| round.id);
        if latest <= id {
            return Ok(latest == id);
        }
        let message = "a later sync round of the table has started";
        Err(Error::new(ErrorKind::FailedPrecondition, Reason::Superseded, message)
            .object(format!("table {}", self.name))
            .action(format!("follow it: tidemark replication status {}", self.name)))
    }

    /// The ownership in force. A complete active-active table without links and without a witness has none: this region
    /// takes all its writes. A standby remains one without links, because the owner may still be taking writes. A
    /// promoted region remains the owner until the failback.
    pub fn owner(&self) -> Option<&Ownership> {
        let is_alone = self.links.is_empty() && self.gaps.is_empty() && self.witness_in_force().is_none();
        let applies = |ours: &&Ownership| {
            let is_promoted = ours.failback.is_pending() && ours.promotion.is_some_and(|own| own.epoch == ours.epoch);
            ours.mode == ReplicationMode::ActivePassive || is_promoted || !is_alone
        };
        self.ownership.as_ref().filter(applies)
    }

    /// The schema for this table's tablets in `region`. A preparing link counts as a peer: the feed must be written
    /// before the first write that the peer has to see.
    pub fn schema(&self, region: RegionId) -> TableSchema {
        let mut peers: Vec<RegionId> = self.live_links().map(|(_, link)| link.peer).collect();
        peers.sort_unstable();
        peers.dedup();
        let may_write = |mode| self.state(region).allows(CopyUse::Write(mode, WriteKind::Conditional));
        TableSchema {
            revision: self.revision,
            epoch: self.ownership.as_ref().map_or(0, |ownership| ownership.commit_epoch),
            writer: self
                .owner()
                .map(|ours| ours.writer(may_write(ours.mode) && !self.is_yielding())),
            lease: self.lease_rule(region),
            versions: self.versions,
            restore: self.restore.as_ref().map(Into::into),
            max_future_micros: self.max_future_micros,
            precision: self.precision,
            history_ms: NonZeroU64::new(self.history_micros.unsigned_abs() / 1_000),
            changes_ms: NonZeroU64::new(self.changes_micros.unsigned_abs() / 1_000),
            history_holds: (self.history_holds.iter())
                .map(|(&as_of_ms, &until_ms)| tidemark_base::schema::HistoryHold { as_of_ms, until_ms })
                .collect(),
            peers,
            links: self.live_links().map(|(_, link)| (link.peer, link.link)).collect(),
            sync: self.unfinished_round().map(|round| SyncRound {
                id: round.id,
                // INV-90: no region prevails in `enable`, so its result is the same wherever it runs.
                coordinator: round.coordinator == region && round.plan.resync,
                keeps_history: round.plan.keeps_history_in(region),
            }),
            families: self.families.iter().map(|family| family.settings.clone()).collect(),
            dropped: self.dropped_families(),
            throttle_rpo_ms: self
                .max_rpo
                .filter(|limit| limit.throttle)
                .and_then(|limit| NonZeroU64::new(limit.ms)),
            ..TableSchema::new(region)
        }
    }

    /// The ids that can never belong to a family of this table again, ascending (INV-30): those of used generations
    /// that are not live. This includes generations skipped because the peer was further ahead, since entries that the
    /// peer still ships for them are useless here. At most `DROPPED_FAMILIES_MAX`.
    ///
    /// A live generation is left out whatever its types: the peer's cells of other types must wait in quarantine.
    fn dropped_families(&self) -> Vec<FamilyId> {
        let used = self.next_generations.iter().flat_map(|(name, next)| {
            let live = self.family(name).map(|family| family.generation);
            let dropped = (0..*next).filter(move |generation| Some(*generation) != live);
            dropped.map(move |generation| FamilyId::derive(name, generation))
        });
        let mut ids: Vec<FamilyId> = used.chain(self.dropped_typed.iter().copied()).collect();
        ids.retain(|id| self.families.iter().all(|family| family.settings.id != *id));
        ids.sort_unstable();
        ids.dedup();
        ids
    }
}

/// Another region that tables may be replicated with.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerRecord {
    /// The peer's `region.name`.
    pub name: String,
    /// The peer's region ID, which is part of its commit timestamps.
    #[serde(with = "serde_adapter")]
    pub region: RegionId,
    /// `host:port` of some of its nodes, tried in turn.
    pub addresses: Vec<String>,
    /// The cluster that the peer is bound to (INV-45). `None` until the regions have been in contact.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster_id: Option<String>,
}

impl PeerRecord {
    /// Rejects (`PEER_NOT_FOUND`) a cluster other than the one that the peer is bound to.
    pub fn check_cluster(&self, cluster_id: &str) -> Result<()> {
        let Some(bound) = self.cluster_id.as_ref().filter(|bound| *bound != cluster_id) else {
            return Ok(());
        };
        let name = &self.name;
        let message = format!("peer {name} is bound to cluster {bound}; cluster {cluster_id} only has the same name");
        Err(Error::new(ErrorKind::FailedPrecondition, Reason::PeerNotFound, message)
            .object(format!("peer {name}"))
            .action(format!(
                "check the peer addresses in both regions; if {name} was rebuilt, run for each of its tables: \
                 tidemark replication resync TABLE --peer {name} --yes"
            )))
    }
}
