//! Administration API: [`Admin`] manages tables, peers and replication, and reports cluster status.

use crate::error::{Failure, Result};
use crate::rpc::call::Call;
use crate::rpc::retry::Idempotency;
use crate::rpc::shared::Shared;
use crate::rpc::target::Target;
use crate::table::scan::Consistency;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::Reason;
use tidemark_proto::v1::{self, LinkStatus};

mod access;
mod convert;
mod dr;
mod erase;
pub mod failback;
mod nodes;
mod procedure;
mod recover;
mod requests;
pub(crate) mod review;
mod rollup;
mod schema;
mod scrub;
mod sync;
mod verify;

pub use crate::model::ownership::{Failback, Ownership};
pub use access::{
    AccessList, DroppedGrants, GrantEffect, GrantInfo, ImportedGrants, NewToken, Permission, Privilege,
    RevokedCertificate, TokenInfo, WhoAmI,
};
pub use dr::{FailoverOptions, FailoverOutcome, SwitchoverOutcome, Witness};
pub use erase::Erasure;
pub use procedure::{ProcedureError, ProcedureErrorKind};
pub use recover::{RecoveredTablet, Recovery};
pub use schema::{Compression, Family, FamilyChange, Layout, TableChange, TableSpec};
pub use scrub::{ScrubFinding, ScrubReport};
pub use sync::LinkOptions;
pub use verify::{Verification, VerifyPage, VerifyRun};

/// The longest that a node reads a table to list its columns.
const COLUMN_SCAN_TIMEOUT: Duration = Duration::from_secs(3_600);

/// When a family's TTL was last changed, and how far its cells had expired under shorter TTLs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TtlChange {
    /// The family's name.
    pub family: String,
    /// The cells with an earlier timestamp are gone, unless they were written after `changed_at`. It is 0 if the TTL
    /// has never been raised.
    pub expired_until: crate::Timestamp,
    /// When the TTL was last changed.
    pub changed_at: crate::Timestamp,
}

/// The schema and metadata of an existing table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TableInfo {
    /// The table name.
    pub name: String,
    /// The table ID within its region. A table that is dropped and recreated gets a new ID.
    pub id: u64,
    /// Identifies the table's data: the same in all regions that replicate it, and after a rename. A table that was
    /// created again or restored has another.
    pub history: String,
    /// The state of the copy in the responding region.
    pub state: tidemark_base::CopyState,
    /// The column families.
    pub families: Vec<Family>,
    /// How far a cell's timestamp may be ahead of the server's clock.
    pub max_future: Duration,
    /// The precision of the timestamps that the server assigns.
    pub precision: tidemark_base::Precision,
    /// How long deleted and overwritten cells are kept, for reads as of a time and for undo.
    pub history_window: Option<Duration>,
    /// How long the change log keeps a change, for [`crate::Table::changes`].
    pub changes_window: Option<Duration>,
    /// The families whose TTL has been changed.
    pub ttl_changes: Vec<TtlChange>,
    /// The longest replication lag that the table tolerates.
    pub max_rpo: Option<Duration>,
    /// Whether writes fail with `RPO_EXCEEDED` beyond `max_rpo`. Otherwise the lag is only reported.
    pub rpo_throttle: bool,
    /// The number of tablets.
    pub tablets: u32,
    /// The start keys of the second and later tablets. Empty in the result of [`Admin::list_tables`].
    pub split_at: Vec<Vec<u8>>,
    /// The schema revision, which increases with every change.
    pub revision: u64,
    /// Names of the peer regions that the table is replicated with.
    pub peers: Vec<String>,
    /// The table is meant to stay in its region, so the region's health does not report that it has no peer. Enabling
    /// replication clears the mark.
    pub is_local: bool,
    /// A benchmark has created the table, and may drop it.
    pub is_benchmark: bool,
    /// When the table was created, if that was with a history window.
    pub created_at: Option<crate::Timestamp>,
    /// The cluster version of the responding region. It is 0 if the node runs a release before 0.4.0.
    pub cluster_version: tidemark_base::ClusterVersion,
    /// The owner. `None` if every write is allowed because the table is not replicated.
    pub ownership: Option<Ownership>,
    /// The restore that is loading the table, if any. A read of timestamps that the table still lacks fails with
    /// `COPY_INCOMPLETE`.
    pub restore: Option<tidemark_base::Restore>,
    /// The names of the rollups that read this table.
    pub rollups: Vec<String>,
    /// The rollup's definition, if the nodes fill this table with the statistics of another table.
    pub rollup: Option<crate::Rollup>,
}

/// A peer region.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Peer {
    /// The name that the peer region is configured with.
    pub name: String,
    /// The ID that the peer region is configured with. Pass 0 to [`Admin::add_peer`] to fetch it from the peer.
    pub region_id: u32,
    /// Addresses (`host:port`) of one or more of the peer's nodes.
    pub addresses: Vec<String>,
}

impl Peer {
    /// A peer with this name and ID, and the addresses of some of its nodes.
    pub fn new(
        name: impl Into<String>,
        region_id: u32,
        addresses: impl IntoIterator<Item = impl Into<String>>,
    ) -> Peer {
        Peer {
            name: name.into(),
            region_id,
            addresses: addresses.into_iter().map(Into::into).collect(),
        }
    }
}

/// The result of [`Admin::disable_replication`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DisableOutcome;

/// A handle for administrative requests. Any node of the region can serve them.
#[derive(Clone, Debug)]
pub struct Admin {
    shared: Arc<Shared>,
    region: Option<usize>,
}

impl Admin {
    pub(crate) fn new(shared: Arc<Shared>) -> Admin {
        Admin { shared, region: None }
    }

    /// Returns a handle that is pinned to the named region and never fails over.
    pub fn in_region(&self, region: &str) -> Result<Admin> {
        self.in_region_at(self.shared.region_index(region)?)
    }

    /// Selects a region like [`Admin::in_region`], but by its position in the client's list of regions. 0 is the
    /// preferred region.
    pub fn in_region_at(&self, index: usize) -> Result<Admin> {
        Ok(Admin {
            region: Some(self.shared.region_at(index)?),
            shared: self.shared.clone(),
        })
    }

    /// Creates a table. The request is retried after a lost response only if [`TableSpec::if_not_exists`] is set;
    /// otherwise the outcome is unknown.
    pub async fn create_table(&self, spec: TableSpec) -> Result<TableInfo> {
        let idempotency = if spec.if_not_exists {
            Idempotency::Idempotent
        } else {
            Idempotency::None
        };
        let request = v1::CreateTableRequest::from(spec);
        let create = |t: Target, r| async move { Ok(t.tables().create_table(t.request(r)).await?.into_inner()) };
        self.execute(idempotency, request, create).await.map(TableInfo::from)
    }

    /// Lists all tables, sorted by name.
    pub async fn list_tables(&self) -> Result<Vec<TableInfo>> {
        self.list_tables_with(Consistency::Linearizable).await
    }

    /// Lists the tables like [`Admin::list_tables`], with the given consistency. With [`Consistency::Local`] the call
    /// needs no quorum, and the list may be stale.
    pub async fn list_tables_with(&self, consistency: Consistency) -> Result<Vec<TableInfo>> {
        let consistency = consistency.to_wire();
        let list = |t: Target, r| async move { Ok(t.tables().list_tables(t.request(r)).await?.into_inner()) };
        let response = self
            .execute(Idempotency::ReadOnly, v1::ListTablesRequest { consistency }, list)
            .await?;
        Ok(response.tables.into_iter().map(TableInfo::from).collect())
    }

    /// Returns a table's schema and metadata.
    pub async fn get_table(&self, name: &str) -> Result<TableInfo> {
        let request = v1::GetTableRequest { name: name.to_owned() };
        let get = |t: Target, r| async move { Ok(t.tables().get_table(t.request(r)).await?.into_inner()) };
        self.execute(Idempotency::ReadOnly, request, get)
            .await
            .map(TableInfo::from)
    }

    /// Changes a table's schema. A drop, a TTL or a version limit needs all regions of a replicated table.
    /// Turning on `auto_types` first reads the newest cell of each column, for up to an hour.
    pub async fn alter_table(&self, name: &str, change: TableChange) -> Result<TableInfo> {
        let scans = change.set_families.iter().any(|set| set.auto_types == Some(true));
        let longer = if scans { COLUMN_SCAN_TIMEOUT } else { Duration::ZERO };
        let request = convert::alter(name, change);
        let alter = |t: Target, r| async move { Ok(t.tables().alter_table(t.request(r)).await?.into_inner()) };
        self.execute_longer(longer, Idempotency::None, request, alter)
            .await
            .map(TableInfo::from)
    }

    /// Splits tablets so that each key starts one, and returns when the new tablets serve. Keys that already start a
    /// tablet are skipped, so the call can be repeated. A split cannot be undone, and affects only this region.
    pub async fn split_table<K: AsRef<[u8]>>(
        &self,
        name: &str,
        keys: impl IntoIterator<Item = K>,
    ) -> Result<TableInfo> {
        let request = v1::SplitTableRequest {
            name: name.to_owned(),
            split_at: keys.into_iter().map(|key| key.as_ref().to_vec().into()).collect(),
        };
        let split = |t: Target, r| async move { Ok(t.tables().split_table(t.request(r)).await?.into_inner()) };
        self.pinned()
            .execute(Idempotency::Idempotent, request, split)
            .await
            .map(TableInfo::from)
    }

    /// Drops a table and all its cells. Its history window cannot undo that.
    pub async fn drop_table(&self, name: &str) -> Result<DroppedGrants> {
        let request = v1::DropTableRequest { name: name.to_owned() };
        let drop = |t: Target, r| async move { Ok(t.tables().drop_table(t.request(r)).await?.into_inner()) };
        let response = self.execute(Idempotency::None, request, drop).await?;
        Ok(DroppedGrants {
            revoked: response.grants_revoked,
            kept: response.grants_kept,
        })
    }

    /// Renames the table with this [ID](TableInfo::id), which must have no replication links. The grants on its old
    /// name stop applying in this region. IDs belong to one region, so an unpinned handle uses the first.
    pub async fn rename_table(&self, id: u64, name: &str) -> Result<TableInfo> {
        let name = name.to_owned();
        let rename = |t: Target, r| async move { Ok(t.tables().rename_table(t.request(r)).await?.into_inner()) };
        self.pinned()
            .execute(Idempotency::Idempotent, v1::RenameTableRequest { id, name }, rename)
            .await
            .map(TableInfo::from)
    }

    /// Registers a peer region, or updates its addresses.
    pub async fn add_peer(&self, peer: Peer) -> Result<Peer> {
        let request = v1::AddPeerRequest {
            peer: Some(peer.into()),
        };
        let add = |t: Target, r| async move { Ok(t.replication().add_peer(t.request(r)).await?.into_inner()) };
        self.execute(Idempotency::Idempotent, request, add)
            .await
            .map(Peer::from)
    }

    /// Lists all peer regions.
    pub async fn list_peers(&self) -> Result<Vec<Peer>> {
        let list = |t: Target, r| async move { Ok(t.replication().list_peers(t.request(r)).await?.into_inner()) };
        let response = self
            .execute(Idempotency::ReadOnly, v1::ListPeersRequest {}, list)
            .await?;
        Ok(response.peers.into_iter().map(Peer::from).collect())
    }

    /// Removes a peer region. Fails while any table is replicated with it.
    pub async fn remove_peer(&self, name: &str) -> Result<()> {
        let request = v1::RemovePeerRequest { name: name.to_owned() };
        let remove = |t: Target, r| async move { Ok(t.replication().remove_peer(t.request(r)).await?.into_inner()) };
        self.execute(Idempotency::None, request, remove).await.map(|_| ())
    }

    /// Disables replication of a table in both regions. With `local_only`, disables it in this region even if the peer
    /// is unreachable.
    pub async fn disable_replication(&self, table: &str, peer: &str, local_only: bool) -> Result<DisableOutcome> {
        let request = v1::DisableReplicationRequest {
            table: table.to_owned(),
            peer: peer.to_owned(),
            local_only,
        };
        let disable =
            |t: Target, r| async move { Ok(t.replication().disable_replication(t.request(r)).await?.into_inner()) };
        self.execute_across_regions(request, disable)
            .await
            .map(|_| DisableOutcome)
    }

    /// Pauses shipping a table from this region to the peer. New writes are retained until shipping resumes.
    pub async fn pause_replication(&self, table: &str, peer: &str) -> Result<()> {
        let request = v1::PauseReplicationRequest {
            table: table.to_owned(),
            peer: peer.to_owned(),
        };
        let pause =
            |t: Target, r| async move { Ok(t.replication().pause_replication(t.request(r)).await?.into_inner()) };
        self.execute(Idempotency::Idempotent, request, pause).await.map(|_| ())
    }

    /// Resumes shipping after [`Admin::pause_replication`].
    pub async fn resume_replication(&self, table: &str, peer: &str) -> Result<()> {
        let request = v1::ResumeReplicationRequest {
            table: table.to_owned(),
            peer: peer.to_owned(),
        };
        let resume =
            |t: Target, r| async move { Ok(t.replication().resume_replication(t.request(r)).await?.into_inner()) };
        self.execute(Idempotency::Idempotent, request, resume).await.map(|_| ())
    }

    /// Returns the replication status of one table, or of all tables. `tablets` adds the status of each tablet's
    /// stream.
    pub async fn replication_status(&self, table: Option<&str>, tablets: bool) -> Result<Vec<LinkStatus>> {
        self.links(table, tablets, false).await
    }

    /// Returns a table's replication status after checking with each peer that it has not dropped one of the table's
    /// families, which [`Admin::replication_status`] shows only after a few seconds. Use it before you rely on
    /// [`LinkStatus::has_caught_up`]. It costs a round trip between the regions.
    pub async fn confirmed_replication_status(&self, table: &str) -> Result<Vec<LinkStatus>> {
        self.links(Some(table), false, true).await
    }

    async fn links(&self, table: Option<&str>, tablets: bool, confirm: bool) -> Result<Vec<LinkStatus>> {
        let request = v1::ReplicationStatusRequest {
            table: table.unwrap_or_default().to_owned(),
            tablets,
            confirm,
            latest_catalog: false,
        };
        self.request_links(request).await
    }

    async fn request_links(&self, request: v1::ReplicationStatusRequest) -> Result<Vec<LinkStatus>> {
        let status =
            |t: Target, r| async move { Ok(t.replication().replication_status(t.request(r)).await?.into_inner()) };
        let response = self.execute(Idempotency::ReadOnly, request, status).await?;
        Ok(response.links)
    }

    /// Returns the status of the region's nodes. `tablets` adds the status of each tablet.
    pub async fn cluster_status(&self, tablets: bool) -> Result<v1::ClusterStatusResponse> {
        let request = v1::ClusterStatusRequest {
            tablets,
            ..Default::default()
        };
        self.request_status(request).await
    }

    /// Returns the latency, CPU, disk and busiest tablets of the last minute, and what limits the region.
    pub async fn load(&self) -> Result<v1::RegionLoad> {
        let request = v1::ClusterStatusRequest {
            load: true,
            ..Default::default()
        };
        Ok(self.request_status(request).await?.load.unwrap_or_default())
    }

    /// Returns the last complete backup of each table, taken in this region or in a peer.
    pub async fn backups(&self) -> Result<v1::RegionBackups> {
        let request = v1::ClusterStatusRequest {
            backups: true,
            ..Default::default()
        };
        Ok(self.request_status(request).await?.backups.unwrap_or_default())
    }

    async fn request_status(&self, request: v1::ClusterStatusRequest) -> Result<v1::ClusterStatusResponse> {
        let status = |t: Target, r| async move { Ok(t.cluster().cluster_status(t.request(r)).await?.into_inner()) };
        self.execute(Idempotency::ReadOnly, request, status).await
    }

    /// Checks every node, tablet and link of the region. It needs no quorum. An unpinned handle uses the first region.
    pub async fn health(&self) -> Result<v1::ClusterHealthResponse> {
        let check = |t: Target, r| async move { Ok(t.cluster().cluster_health(t.request(r)).await?.into_inner()) };
        let request = v1::ClusterHealthRequest {};
        self.pinned().execute(Idempotency::ReadOnly, request, check).await
    }

    /// Ends an upgrade of the region: raises its cluster version, after which the previous release no longer starts.
    /// Fails with `VERSION_UNSUPPORTED` unless every node is running the new release. `dry_run` only checks and
    /// reports. An unpinned handle uses the first region.
    pub async fn finalize(&self, dry_run: bool) -> Result<v1::FinalizeResponse> {
        let finalize = |t: Target, r| async move { Ok(t.cluster().finalize(t.request(r)).await?.into_inner()) };
        let request = v1::FinalizeRequest { dry_run };
        self.pinned().execute(Idempotency::Idempotent, request, finalize).await
    }

    /// Confirms that the region's cluster has moved to new addresses, which releases its links. Never call it on a copy
    /// whose original still runs: both would write to the peers. An unpinned handle uses the first region.
    pub async fn confirm_move(&self) -> Result<()> {
        let confirm = |t: Target, r| async move { Ok(t.cluster().confirm_move(t.request(r)).await?.into_inner()) };
        self.pinned()
            .execute(Idempotency::Idempotent, v1::ConfirmMoveRequest {}, confirm)
            .await
            .map(|_| ())
    }

    /// Makes a copy of a cluster independent: removes its links and peers without contacting them, and gives it a new
    /// ID. Its tables remain. This cannot be undone. An unpinned handle uses the first region.
    pub async fn detach(&self) -> Result<()> {
        let detach = |t: Target, r| async move { Ok(t.cluster().detach(t.request(r)).await?.into_inner()) };
        self.pinned()
            .execute(Idempotency::None, v1::DetachRequest {}, detach)
            .await
            .map(|_| ())
    }

    /// This handle, pinned to the first region unless it is pinned already. For requests that must never fail over.
    fn pinned(&self) -> Admin {
        Admin {
            shared: self.shared.clone(),
            region: self.region.or(Some(0)),
        }
    }

    /// Sends an administrative request to any node. The request timeout is doubled, because a schema change involves
    /// several Raft groups and the peer region.
    async fn execute<R, T, F, Fut>(&self, idempotency: Idempotency, request: R, rpc: F) -> Result<T>
    where
        R: Clone + Sync,
        T: Send,
        F: Fn(Target, R) -> Fut + Sync,
        Fut: Future<Output = std::result::Result<T, Failure>> + Send,
    {
        self.execute_longer(Duration::ZERO, idempotency, request, rpc).await
    }

    /// Runs a request like [`Admin::execute`] that takes dozens of round trips in and between the regions. On slow
    /// links, attempts of the usual length would each be cancelled shortly before their end.
    async fn execute_across_regions<R, T, F, Fut>(&self, request: R, rpc: F) -> Result<T>
    where
        R: Clone + Sync,
        T: Send,
        F: Fn(Target, R) -> Fut + Sync,
        Fut: Future<Output = std::result::Result<T, Failure>> + Send,
    {
        let call = Call {
            table: None,
            row: None,
            idempotency: Idempotency::Idempotent,
            region: self.region,
            timeout: self.shared.options.request_timeout * 6,
            deadline: self.shared.deadline(),
        };
        self.execute_call(call, request, rpc).await
    }

    /// Runs a request like [`Admin::execute`], but gives the request the extra time `longer`.
    async fn execute_longer<R, T, F, Fut>(
        &self,
        longer: Duration,
        idempotency: Idempotency,
        request: R,
        rpc: F,
    ) -> Result<T>
    where
        R: Clone + Sync,
        T: Send,
        F: Fn(Target, R) -> Fut + Sync,
        Fut: Future<Output = std::result::Result<T, Failure>> + Send,
    {
        let call = Call {
            table: None,
            row: None,
            idempotency,
            region: self.region,
            timeout: self.shared.options.request_timeout * 2 + longer,
            deadline: self.shared.deadline() + longer,
        };
        self.execute_call(call, request, rpc).await
    }

    async fn execute_call<R, T, F, Fut>(&self, call: Call<'_>, request: R, rpc: F) -> Result<T>
    where
        R: Clone + Sync,
        T: Send,
        F: Fn(Target, R) -> Fut + Sync,
        Fut: Future<Output = std::result::Result<T, Failure>> + Send,
    {
        let response = self.shared.call(call, |target| rpc(target, request.clone())).await;
        response.map_err(|error| {
            if error.reason() == Reason::UnknownOutcome {
                error.with_action("check whether the change was applied, and retry if it was not")
            } else {
                error
            }
        })
    }
}
