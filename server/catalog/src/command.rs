//! Catalog commands and their results.
//!
//! A command is proposed in an envelope with a request id and its issue time, so apply needs no clock and a retry
//! applies only once. Commands that callers may retry themselves (create, alter) also expose the request id.
//!
//! The serde attributes define the format in the Raft log; see the `codec` module before changing a name.

use crate::access::AccessChange;
use crate::families::spec::{FamilyChange, FamilySpec};
use crate::families::{MaxRpoChange, TableFamilies};
use crate::ownership::OwnershipChange;
use crate::protection::ProtectionChange;
use crate::record::{Identity, PeerRecord, RolledBack};
use crate::recovery::Recovery;
use crate::request_id::RequestId;
use crate::round::{FrozenTable, RoundPlan};
use crate::serde_adapter;
use crate::topology::{NodeChange, TabletChange};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use tidemark_base::TabletId;
use tidemark_base::column_types::AddedType;
use tidemark_base::{ClusterVersion, VersionRange};
use tidemark_base::{FamilyId, NodeId, Precision, TableId};

/// How [`Command::MergeFamilies`] treats the given families.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MergeMode {
    /// The later change of each setting wins.
    Newest,
    /// The given settings win, with fresh stamps where needed. Generations merge as always: a drop is never undone.
    Override,
    /// [`TableFamilies::follow`]. No effect unless this link exists and [`crate::LinkRecord::carries_schema`].
    OverLink {
        /// The region that the families come from.
        peer: String,
        /// See [`crate::LinkRecord::link`].
        link: u64,
        /// The retention changes that a running `table alter` of that region names.
        #[serde(default, skip_serializing_if = "crate::RetentionScope::is_empty")]
        scope: crate::RetentionScope,
    },
}

/// The table that [`Command::JoinRound`] creates if it is missing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewTable {
    /// The families of the coordinator's table.
    pub families: TableFamilies,
    /// The row keys at which the new table is split, as in [`Command::CreateTable`].
    #[serde(default, skip_serializing_if = "Vec::is_empty", with = "serde_adapter")]
    pub split_at: Vec<Bytes>,
}

/// The end of a phase of a sync round.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RoundStep {
    /// These members, keyed by region name, have frozen. This step enables the new links.
    Copy(BTreeMap<String, FrozenTable>),
    /// Every tablet has copied its entries to every member.
    Copied,
    /// Every member has copied its entries (INV-49).
    Done,
}

/// A change of a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LinkChange {
    /// Stops shipping from this region.
    Pause,
    /// Resumes shipping.
    Resume,
    /// Records a rollback. No effect if one is recorded already, or if the link has been replaced.
    MarkRolledBack {
        /// The link on which it was detected; see [`crate::LinkRecord::link`].
        link: u64,
        /// The side that lost data.
        side: RolledBack,
    },
    /// Gives up the link's feed; see [`crate::LinkRecord::expired`]. No effect if the link has been replaced.
    Expire {
        /// The link whose backlog is too large; see [`crate::LinkRecord::link`].
        link: u64,
    },
    /// Records that the peer has expired the link: it expires here too, and this region is incomplete. No effect if the
    /// link has been replaced.
    MarkIncomplete {
        /// See [`crate::LinkRecord::link`].
        link: u64,
    },
    /// Records that rows of the peer are about to be discarded from quarantine: this region is incomplete until a
    /// resync, and the link stays. Fails during a sync round.
    MarkDiscarded,
    /// Sets [`crate::TableRecord::unchecked_writes`].
    SetUncheckedWrites(bool),
    /// Sets [`crate::LinkRecord::backlog_budget`].
    SetBacklogBudget(Option<u64>),
    /// Sets [`crate::LinkRecord::copy_rate`].
    SetCopyRate(Option<u64>),
    /// Removes the link, as the peer does too. No effect if there is none.
    Remove,
    /// Removes the link like `Remove`, but the peer has not been told.
    Abandon,
}

/// A command to the catalog's state machine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[allow(clippy::large_enum_variant, reason = "commands are rare, and few exist at a time")]
pub enum Command {
    /// Bootstraps the cluster. It is the first command, issued by the leader and by every seed at start. Its envelope
    /// carries the issuing node's region and seeds. Later bootstraps of the same cluster have no effect and return the
    /// first one's id; those of another cluster are rejected.
    Bootstrap {
        /// A random id.
        cluster_id: String,
    },
    /// Registers a node, at every start. No effect if nothing changed. Rejected (`NODE_ID_IN_USE`) if the id is
    /// registered with another incarnation.
    RegisterNode {
        /// The node's id.
        #[serde(with = "serde_adapter")]
        id: NodeId,
        /// `host:port` of its gRPC listener.
        address: String,
        /// The node's availability zone.
        zone: String,
        /// The release that it runs, at most 128 bytes.
        version: String,
        /// The cluster versions of that release, which must include that of the region.
        #[serde(default, skip_serializing_if = "serde_adapter::is_default", with = "serde_adapter")]
        supported: VersionRange,
        /// The node's wall clock, in milliseconds since the Unix epoch.
        now_ms: u64,
        /// See [`crate::NodeRecord::incarnation`]; at most 64 bytes.
        #[serde(default, skip_serializing_if = "String::is_empty")]
        incarnation: String,
    },
    /// Registers a node for the first time, and returns its ID as [`CommandOutput::Node`]. Repeating it for the same
    /// incarnation returns the same ID.
    JoinNode {
        /// The ID that the node asks for; 0 assigns one that was never used.
        #[serde(with = "serde_adapter")]
        id: NodeId,
        /// `host:port` of its gRPC listener.
        address: String,
        /// The node's availability zone.
        zone: String,
        /// The release that it runs.
        version: String,
        /// The cluster versions of that release, which must include that of the region.
        #[serde(default, skip_serializing_if = "serde_adapter::is_default", with = "serde_adapter")]
        supported: VersionRange,
        /// See [`crate::NodeRecord::incarnation`].
        incarnation: String,
    },
    /// Creates a table and places its tablets. Returns [`CommandOutput::Table`].
    CreateTable {
        /// The request's ID, which is the same in every retry.
        #[serde(rename = "request")]
        request_id: RequestId,
        /// Unique in the region.
        name: String,
        /// At most 64, names distinct.
        families: Vec<FamilySpec>,
        /// At most 1,023 split keys: ascending, distinct, and 1 byte to 4 KiB each.
        #[serde(default, skip_serializing_if = "Vec::is_empty", with = "serde_adapter")]
        split_at: Vec<Bytes>,
        /// `None` selects the default of one day.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        max_future_micros: Option<i64>,
        /// `None` selects microseconds.
        #[serde(default, skip_serializing_if = "Option::is_none", with = "serde_adapter")]
        precision: Option<Precision>,
        /// Succeed if a table with this name, these families and the given settings already exists.
        #[serde(default)]
        if_not_exists: bool,
        /// A restore will load it.
        #[serde(default, skip_serializing_if = "serde_adapter::is_default")]
        is_restore: bool,
        /// Further settings. They are not compared with those of an existing table.
        #[serde(default, skip_serializing_if = "serde_adapter::is_default")]
        settings: crate::InitialSettings,
    },
    /// Atomically changes a table's families: drops, then sets, then adds. Returns [`CommandOutput::Table`].
    AlterTable {
        /// The request's ID, which is the same in every retry.
        #[serde(rename = "request")]
        request_id: RequestId,
        /// The table.
        name: String,
        /// New families.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        add: Vec<FamilySpec>,
        /// Changes of settings.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        set: Vec<FamilyChange>,
        /// Families to drop, with their cells.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        drop: Vec<String>,
        /// `None` leaves it unchanged.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        max_future_micros: Option<i64>,
        /// The change of `max-rpo`.
        #[serde(default, skip_serializing_if = "serde_adapter::is_default")]
        max_rpo: MaxRpoChange,
        /// 0 ends the history, and `None` leaves it unchanged.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        history_micros: Option<i64>,
        /// 0 ends the change log, and `None` leaves it unchanged.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        changes_micros: Option<i64>,
        /// See [`crate::TableRecord::is_local`]. `None` leaves it unchanged.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        is_local: Option<bool>,
        /// `None` leaves the restore unchanged.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        restore: Option<crate::RestoreChange>,
        /// `None` leaves it unchanged.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        rollup: Option<Box<crate::RollupChange>>,
        /// `None` leaves it unchanged.
        #[serde(default, skip_serializing_if = "Option::is_none", with = "serde_adapter")]
        precision: Option<Precision>,
    },
    /// Merges another region's families into a table's. Idempotent. Returns [`CommandOutput::Table`]. To copy a table,
    /// create it without families and with the same `max_future`, then merge.
    ///
    /// Conflicting families are left out without an error; [`TableFamilies::merge`] predicts them and the changes.
    /// Between tables that are not linked yet, check those changes first, because they can delete cells: a drop, a
    /// lower limit, and also a higher TTL, whose tombstone (R10) covers the other region's older cells too.
    MergeFamilies {
        /// The table.
        #[serde(with = "serde_adapter")]
        table: TableId,
        /// The other region's families.
        families: TableFamilies,
        /// Which settings win.
        mode: MergeMode,
    },
    /// Records the types that columns have received, in a family with automatic types. A type only rises in rank, an
    /// operator's choice stays, and columns that exceed a limit are skipped, so it is idempotent.
    AddColumns {
        /// The table.
        #[serde(with = "serde_adapter")]
        table: TableId,
        /// The family.
        #[serde(with = "serde_adapter")]
        family: FamilyId,
        /// Qualifiers and types.
        #[serde(with = "serde_adapter")]
        columns: Vec<(Bytes, AddedType)>,
    },
    /// Removes a table and its tablets. Rejected while a link exists.
    DropTable {
        /// The table.
        name: String,
    },
    /// Renames a table that has no links.
    RenameTable {
        /// The table.
        #[serde(with = "serde_adapter")]
        table: TableId,
        /// The table's new name.
        name: String,
    },
    /// Adds a bookmark to a table's [`crate::Timeline`].
    SaveBookmark {
        /// The table.
        #[serde(with = "serde_adapter")]
        table: TableId,
        /// Identifies the issuing process, and differs at every start.
        process: u64,
    },
    /// Adds or renews a [hold](crate::TableRecord::history_holds), unless [`crate::TableRecord::needs_hold`] is false.
    HoldHistory {
        /// The table.
        #[serde(with = "serde_adapter")]
        table: TableId,
        /// The time to keep, in milliseconds since the Unix epoch.
        as_of_ms: u64,
    },
    /// Records a complete backup, unless the table has one with newer data.
    RecordBackup {
        /// The table's name.
        table: String,
        /// The backup.
        backup: crate::BackupRecord,
    },
    /// Registers a peer or changes its addresses.
    PutPeer(PeerRecord),
    /// Follows a change of a peer's nodes. No effect if the peer's record is no longer `old`.
    UpdatePeerAddresses {
        /// The record that the change was derived from.
        old: PeerRecord,
        /// The new addresses.
        addresses: Vec<String>,
    },
    /// Confirms the registered address of every node; see [`crate::NodeRecord::confirmed_address`].
    ConfirmMove,
    /// Makes a copy of a cluster independent: removes all links and peers, makes it the owner of its tables, and
    /// confirms the nodes' addresses.
    Detach {
        /// The cluster's new random id.
        cluster_id: String,
    },
    /// Removes a peer. Rejected while a link uses it.
    RemovePeer {
        /// The peer.
        name: String,
    },
    /// Changes a table's link with a peer.
    SetLink {
        /// The table.
        table: String,
        /// The peer.
        peer: String,
        /// The transition.
        change: LinkChange,
    },
    /// Joins a sync round: binds the members to their clusters, creates the table if necessary, and adds or replaces
    /// links. Returns [`CommandOutput::Table`]. No effect if the table has joined this round already. Rejected if it
    /// has joined a later one (`SUPERSEDED`), or if its links no longer fit the plan (`SYNC_OUTDATED`).
    JoinRound {
        /// The table.
        table: String,
        /// See [`crate::SyncRecord::next_id`].
        round: u64,
        /// The members and their links.
        plan: Box<RoundPlan>,
        /// `None` requires that the table exists.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        create: Option<NewTable>,
    },
    /// Moves a table's sync round to its next phase. No effect on another round, or in another phase.
    AdvanceRound {
        /// The table.
        #[serde(with = "serde_adapter")]
        table: TableId,
        /// The round.
        round: u64,
        /// What has been reached.
        step: RoundStep,
    },
    /// Changes a table's owner or mode. Rejected (`OPERATION_OUTDATED`) if the change's condition does not hold.
    ChangeOwnership {
        /// The table.
        #[serde(with = "serde_adapter")]
        table: TableId,
        /// The transition.
        change: OwnershipChange,
    },
    /// Takes a step in a table's automatic failover.
    ChangeProtection {
        /// The table.
        #[serde(with = "serde_adapter")]
        table: TableId,
        /// The step.
        change: ProtectionChange,
    },
    /// Changes a node's record.
    ChangeNode {
        /// The node.
        #[serde(with = "serde_adapter")]
        node: NodeId,
        /// The transition.
        change: NodeChange,
    },
    /// Changes a tablet's record. Rejected (`OPERATION_OUTDATED`) if it has another revision or a conflicting
    /// operation.
    ChangeTablet {
        /// The tablet.
        #[serde(with = "serde_adapter")]
        tablet: TabletId,
        /// The [`crate::TabletRecord::revision`] that the change was planned for.
        revision: u64,
        /// The transition.
        change: TabletChange,
    },
    /// Changes the access policy.
    ChangeAccess(AccessChange),
    /// Records an unsafe recovery.
    Recover(Recovery),
    /// Raises the cluster version by one, for good. Rejected (`VERSION_UNSUPPORTED`) if a node does not support it.
    Finalize(#[serde(with = "serde_adapter")] ClusterVersion),
    /// Records that a peer has been finalized.
    SetPeerVersion {
        /// The peer.
        peer: String,
        /// The version that it has reached.
        #[serde(with = "serde_adapter")]
        version: ClusterVersion,
    },
    /// A follower's read barrier. It is logged, as a no-op, only if the leader cannot obtain a read index.
    Barrier,
}

impl Command {
    /// The request id that the caller chose, if this command carries one.
    pub fn request_id(&self) -> Option<RequestId> {
        match self {
            Command::CreateTable { request_id, .. } | Command::AlterTable { request_id, .. } => Some(*request_id),
            _ => None,
        }
    }

    /// The name for logs.
    pub fn name(&self) -> &'static str {
        match self {
            Command::Bootstrap { .. } => "bootstrap",
            Command::RegisterNode { .. } => "register_node",
            Command::JoinNode { .. } => "join_node",
            Command::CreateTable { .. } => "create_table",
            Command::AlterTable { .. } => "alter_table",
            Command::MergeFamilies { .. } => "merge_families",
            Command::DropTable { .. } => "drop_table",
            Command::AddColumns { .. } => "add_columns",
            Command::RenameTable { .. } => "rename_table",
            Command::SaveBookmark { .. } => "save_bookmark",
            Command::HoldHistory { .. } => "hold_history",
            Command::RecordBackup { .. } => "record_backup",
            Command::PutPeer(_) => "put_peer",
            Command::UpdatePeerAddresses { .. } => "update_peer_addresses",
            Command::ConfirmMove => "confirm_move",
            Command::Detach { .. } => "detach",
            Command::RemovePeer { .. } => "remove_peer",
            Command::SetLink { .. } => "set_link",
            Command::JoinRound { .. } => "join_round",
            Command::AdvanceRound { .. } => "advance_round",
            Command::ChangeOwnership { .. } => "change_ownership",
            Command::ChangeProtection { .. } => "change_protection",
            Command::ChangeNode { .. } => "change_node",
            Command::ChangeTablet { .. } => "change_tablet",
            Command::ChangeAccess(_) => "change_access",
            Command::Recover(_) => "recover",
            Command::Finalize(_) => "finalize",
            Command::SetPeerVersion { .. } => "set_peer_version",
            Command::Barrier => "barrier",
        }
    }
}

/// The result of a successful command. Rejections are `tidemark_base::Error`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CommandOutput {
    /// The command has no result value.
    Done,
    /// The table created, found or changed.
    Table(#[serde(with = "serde_adapter")] TableId),
    /// The cluster's id.
    Cluster(String),
    /// The ID of the node that joined.
    Node(#[serde(with = "serde_adapter")] NodeId),
}

/// A command as it is proposed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Envelope {
    pub(crate) request: RequestId,
    /// The issuer's wall clock, in milliseconds since the Unix epoch.
    pub(crate) now_ms: u64,
    /// The configuration to bootstrap with. It is present only with [`Command::Bootstrap`].
    pub(crate) bootstrap: Option<BootstrapConfig>,
    pub(crate) command: Command,
}

/// The identity and seeds that a cluster is bootstrapped with.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct BootstrapConfig {
    pub(crate) identity: Identity,
    /// Nodes that must have registered before the first table is placed.
    pub(crate) seeds: Vec<NodeId>,
    pub(crate) version: ClusterVersion,
}

/// The response of apply: the outcome, and the resulting revision, which a follower waits for before it responds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Response {
    pub(crate) revision: u64,
    pub(crate) outcome: tidemark_base::Result<CommandOutput>,
}
