//! Messages between regions, and the three traits through which this crate reaches peers and tablets.
//!
//! The wire format is in proto/tidemark/region/v1/region.proto; `tidemark-services` converts it, so nothing here
//! depends on gRPC. Each trait has a production implementation and an in-process one for tests.

use crate::call::{PeerCall, PeerReply, TabletCall, TabletReply};
use crate::copy::ShipCopy;
use crate::status::report::NodeReport;
use async_trait::async_trait;
use bytes::Bytes;
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::{Hlc, RegionId, Result, RowRange, TableId, TableSchema, TabletId};
use tidemark_catalog::{CatalogView, Ownership, PeerRecord, RolledBack, TableFamilies};
use tidemark_tablet::Tablet;

/// A region's name and ID. Both must match the peer's registration, so that two regions that were given the same ID by
/// mistake never exchange commit timestamps.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RegionIdentity {
    /// Region name.
    pub name: String,
    /// Region ID, which is part of every commit timestamp that the region issues.
    pub region: RegionId,
    /// The cluster's random ID. Two deployments may use the same names and region IDs (INV-45).
    pub cluster_id: String,
}

impl RegionIdentity {
    /// The identity of the region that `view` describes.
    pub fn of(view: &CatalogView) -> RegionIdentity {
        RegionIdentity {
            name: view.region_name.clone(),
            region: view.region,
            cluster_id: view.cluster_id.clone().unwrap_or_default(),
        }
    }
}

/// Asks the peer for the families and the ownership of each linked table, where they differ from the caller's. The
/// default query asks for neither.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FamilyQuery {
    /// The list has up to three hashes for each table that the caller replicates with the peer: one of the families,
    /// one of the ownership, and one of the link's token. Each hash includes the table's name. The peer responds with a
    /// [`LinkNote`] for a table if one of its own hashes is missing from a list that is not empty.
    pub fingerprints: Vec<u64>,
    /// The response must reflect every completed schema change. This may cost the peer a write to its catalog log.
    pub linearizable: bool,
}

/// The response to [`PeerLink::identify`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerIdentity {
    /// The responding region.
    pub region: RegionIdentity,
    /// The responding region's software version, for display.
    pub version: String,
    /// The cluster version that the responding region has finalized.
    pub cluster_version: tidemark_base::ClusterVersion,
    /// True if the caller is registered there as a peer with exactly this identity.
    pub knows_caller: bool,
    /// The responding region sends a note for a table if its link with the caller is not enabled, if the table has
    /// other peers too, or if the table differs from the caller's [`FamilyQuery::fingerprints`].
    pub links: Vec<LinkNote>,
}

/// What a peer reports about one of its links with the caller.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LinkNote {
    /// The table's ID in the responding region.
    pub table_id: TableId,
    /// The link's token.
    pub token: u64,
    /// The responding region has expired the link on its own, so the caller lacks some of its writes.
    pub expired: bool,
    /// The side that was rolled back, as the responding region sees it.
    pub rolled_back: Option<RolledBack>,
    /// The other regions that the responding region replicates the table with.
    pub other_peers: Vec<String>,
    /// The table's families, unless the caller's fingerprint shows that it has the same.
    pub families: Option<TableFamilies>,
    /// True if the link is not enabled in the responding region, for example because it is paused or broken. The caller
    /// must then not merge `families`.
    pub schema_held: bool,
    /// The table's ownership, unless the caller's fingerprint shows that it has the same.
    pub ownership: Option<Ownership>,
}

/// Requests that the peer disables replication of a table with the calling region. Idempotent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReleaseTable {
    /// The calling region.
    pub from: RegionIdentity,
    /// Table name.
    pub table: String,
}

/// How the records of a [`Ship`] are compressed. Codes never change meaning.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ShipCodec {
    /// Uncompressed: tiny or incompressible batches.
    None,
    /// Zstandard, one frame.
    Zstd,
    /// LZ4, one raw block without a size prefix.
    Lz4,
}

impl ShipCodec {
    /// The wire code.
    pub fn code(self) -> u32 {
        match self {
            ShipCodec::None => 0,
            ShipCodec::Zstd => 1,
            ShipCodec::Lz4 => 2,
        }
    }

    /// The inverse of [`ShipCodec::code`]; `None` for an unknown code.
    pub fn from_code(code: u32) -> Option<ShipCodec> {
        match code {
            0 => Some(ShipCodec::None),
            1 => Some(ShipCodec::Zstd),
            2 => Some(ShipCodec::Lz4),
            _ => None,
        }
    }
}

/// A message that carries one ship batch: all feed records of a stream in `first_seq..=last_seq`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ship {
    /// The origin.
    pub from: RegionIdentity,
    /// Table name, which pairs the tables of two regions when a link is created.
    pub table: String,
    /// Table ID at the origin. Names can be reused, IDs cannot (INV-42).
    pub from_table: TableId,
    /// Table ID at the target.
    pub to_table: TableId,
    /// The link's token, which tells it from earlier links between the same tables (INV-42).
    pub token: u64,
    /// The stream: one tablet of the origin.
    pub tablet: TabletId,
    /// The row range of that tablet.
    pub range: RowRange,
    /// The first sequence number that the batch covers. It equals that of the first record (INV-44), unless it is 1. A
    /// batch may cover the numbers from 1 if no record before its first record was meant for this peer.
    pub first_seq: u64,
    /// Last sequence number covered, which is that of the last record.
    pub last_seq: u64,
    /// The target has acknowledged every record through this sequence number. A target that now lacks one of those
    /// records was rolled back (INV-46).
    pub acked_seq: u64,
    /// A lower bound for the HLC time of the record before `first_seq`; the minimum if unknown.
    pub prev_hlc: Hlc,
    /// How `records` is compressed.
    pub codec: ShipCodec,
    /// The encoded and compressed batch (docs/internals/formats/ship.md).
    pub records: Bytes,
    /// Uncompressed size of `records` in bytes, so that the receiver can enforce its limit before allocating.
    pub records_bytes: u64,
    /// The stream's lag at the origin when the message was sent. The receiver derives its RPO from it.
    pub lag_ms: u64,
    /// False if `lag_ms` is only an upper bound.
    pub lag_exact: bool,
    /// When `lag_ms` was measured, in milliseconds on the *receiver's* clock: the time in its last response to this
    /// stream plus the time elapsed since. This lets the receiver add the transit time without comparing two regions'
    /// clocks. The value is early by that response's transit time. It is 0, and `lag_exact` is false, until the first
    /// response.
    pub lag_at_ms: u64,
    /// The stream's lag as in `lag_ms`, but without the rows in the peer's quarantine.
    pub unacked_lag_ms: u64,
}

/// The response to a [`Ship`]. The whole batch is committed at the target, unless `clock_quarantine` is set.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Shipped {
    /// Every record of the stream through this sequence number is applied at every affected tablet.
    pub applied_seq: u64,
    /// Row mutations of this stream that are currently quarantined at the target.
    pub rows_quarantined: u64,
    /// The origin's HLC time through which the target has the whole stream with nothing quarantined, if known.
    /// While rows are quarantined, the origin measures lag from here (R17, R23).
    pub complete_hlc: Hlc,
    /// Nothing was applied, because a commit timestamp is too far ahead of the target's clock (R8).
    pub clock_quarantine: bool,
    /// Explains a clock quarantine or quarantined rows; otherwise empty.
    pub cause: String,
    /// When the response was sent, in milliseconds on the target's clock.
    pub responded_at_ms: u64,
    /// If a forced failover of an active-passive table has promoted the target, the target lists rows whose commit
    /// epoch is below this value as late writes (R21). The value is 0 if there was no such failover.
    pub late_below: u32,
    /// The epoch of the latest failover that promoted the target, whether the table is active-active or active-passive.
    /// The value is 0 if there was no failover.
    pub promoted: u32,
    /// The target has discarded rows that were committed through this time, and has not been resynced since.
    pub discarded_ms: Option<u64>,
}

/// RPCs to a peer region. Any call may fail, and every call is safe to retry.
#[async_trait]
pub trait PeerLink: Send + Sync {
    /// Returns the peer's identity and whether it has registered the caller.
    async fn identify(&self, caller: RegionIdentity, query: FamilyQuery) -> Result<PeerIdentity>;
    /// Disables replication of a table on the peer's side.
    async fn release_table(&self, request: ReleaseTable) -> Result<()>;
    /// Runs a call at any node of the peer.
    async fn call(&self, from: RegionIdentity, call: PeerCall) -> Result<PeerReply>;

    /// The lane on which a tablet's batches travel. The requests of one lane go to one node while that node responds.
    fn lane(&self, _tablet: TabletId) -> usize {
        0
    }

    /// Calls the peer like [`PeerLink::call`], at the node that serves `lane`.
    async fn call_on_lane(&self, _lane: usize, from: RegionIdentity, call: PeerCall) -> Result<PeerReply> {
        self.call(from, call).await
    }
    /// Delivers a batch and returns once the peer has committed all of it. Batches may arrive in any order.
    ///
    /// Fails with `INTERRUPTED` if the peer makes no progress for `timeout`. A slow transfer does not time out.
    async fn ship(&self, ship: Ship, timeout: Duration) -> Result<Shipped>;
    /// Sends an entry batch of a copy, as [`PeerLink::ship`] sends a batch of the feed. The copy shares the bandwidth
    /// fairly with the table's feed.
    async fn ship_copy(&self, entry_batch: ShipCopy, timeout: Duration) -> Result<()>;
}

/// Creates and caches a [`PeerLink`] per peer. A link tries the peer's addresses and keeps one that works.
pub trait PeerConnector: Send + Sync {
    /// Returns the link to `peer`. It connects lazily, so an unreachable peer fails on the first call.
    fn link(&self, peer: &PeerRecord) -> Arc<dyn PeerLink>;
}

/// Access to this node's replicas and to tablet leaders elsewhere in the region. Implemented by the node.
#[async_trait]
pub trait TabletAccess: Send + Sync {
    /// Every replica on this node, leader or follower.
    fn local(&self) -> Vec<Tablet>;
    /// Returns the replicas on this node that have not split. A replica that has split is left out, because its
    /// children have inherited all of its state (INV-59).
    fn not_retired(&self) -> Vec<Tablet> {
        let mut tablets = self.local();
        tablets.retain(|tablet| !tablet.is_retired());
        tablets
    }
    /// Sends an encoded `RemoteBatch` to the tablet's leader and returns an encoded `RemoteOutcome`.
    async fn apply_remote(&self, tablet: TabletId, command: Bytes) -> Result<Bytes>;
    /// Runs a call at the tablet's leader. The method does not retry if the call fails.
    async fn call(&self, tablet: TabletId, call: TabletCall) -> Result<TabletReply>;
    /// Proposes a schema at the tablet's leader. A no-op if the tablet has this revision or a later one.
    async fn set_schema(&self, tablet: TabletId, schema: Arc<TableSchema>) -> Result<()>;
    /// Fetches the reports of the region's other nodes: one result per node.
    async fn remote_reports(&self) -> Vec<Result<NodeReport>>;
}
