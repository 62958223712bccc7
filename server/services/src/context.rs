//! [`ServiceContext`]: the dependencies that all services share, and table lookup against the catalog.

use crate::data::inline_reads::InlineReads;
use crate::internode::client::NodeClients;
use crate::node_info::{NodeIdentity, NodeInfo};
use crate::rpc::admission::{Admission, ReadIndexWaiters};
use crate::rpc::call::Call;
use crate::rpc::errors::Failure;
use crate::rpc::metrics::CallMetrics;
use std::sync::Arc;
use std::time::Duration;
use tidemark_access::AccessControl;
use tidemark_base::limits::MAX_SKEW_MS;
use tidemark_base::{Error, Reason, Result, TableId, TableSchema, TabletId};
use tidemark_catalog::{Catalog, CatalogView, LeaderCache};
use tidemark_consensus::Host;
use tidemark_replication::Replicator;
use tidemark_runtime::{ClockVerdict, RngSource, SharedClock};
use tidemark_tablet::Tablet;

/// How long a request waits for the local catalog view to catch up.
const CATALOG_REFRESH_TIMEOUT: Duration = Duration::from_secs(1);
/// Retry delay while the catalog is unavailable: about one election.
const CATALOG_RETRY: Duration = Duration::from_millis(500);
/// Retry delay while the local clock is untrusted. The next offset measurement may restore trust.
const CLOCK_RETRY: Duration = Duration::from_millis(500);

/// Looks up the tablet replicas on this node. Implemented by the node crate.
pub trait TabletDirectory: Send + Sync {
    /// The local replica of a tablet.
    fn get(&self, tablet: TabletId) -> Option<Tablet>;
    /// All local replicas.
    fn all(&self) -> Vec<Tablet>;
    /// The scrubber of those replicas, if there is one.
    fn scrubber(&self) -> Option<&tidemark_control::Scrubber> {
        None
    }
    /// Returns the eraser of the local replicas, if there is one.
    fn eraser(&self) -> Option<&tidemark_control::Eraser> {
        None
    }
}

/// The dependencies of the services. Clones share all state.
#[derive(Clone)]
pub struct ServiceContext {
    /// Authenticates and authorizes requests.
    pub access: AccessControl,
    /// The region's tables, tablets, nodes and peers.
    pub catalog: Catalog,
    /// The replicas on this node.
    pub tablets: Arc<dyn TabletDirectory>,
    /// Cross-region replication.
    pub replicator: Replicator,
    /// The cached leader of each group.
    pub leaders: LeaderCache,
    /// The latest ping responses of all nodes.
    pub region: tidemark_control::RegionState,
    /// Clients for the other nodes of this region.
    pub nodes: Arc<NodeClients>,
    /// The current time, which ignores unaccepted jumps of the wall clock, and the monotonic clock.
    pub clock: SharedClock,
    /// Whether the wall clock is trusted (R8).
    pub clock_verdict: Arc<ClockVerdict>,
    /// Generates request IDs.
    pub rng_source: RngSource,
    /// Admission control.
    pub admission: Arc<Admission>,
    /// Limits the reads that wait for a read index.
    pub read_index_waiters: ReadIndexWaiters,
    /// Whether small reads have recently been served from memory.
    pub inline_reads: InlineReads,
    /// Held while a writer changes the catalog, with new columns or a bookmark.
    pub changing_catalog: Arc<tokio::sync::Mutex<()>>,
    /// The types that columns with automatic types have received.
    pub type_votes: Arc<crate::data::type_votes::TypeVotes>,
    /// The positions that backups may continue.
    pub backup_cuts: Arc<crate::data::backup_page::BackupCuts>,
    /// The recent writes and rejections of each table.
    pub activity: Arc<crate::data::activity::Activity>,
    /// Request metrics.
    pub calls: CallMetrics,
    /// This node's identity.
    pub identity: NodeIdentity,
    /// The Raft groups on this node.
    pub host: Host,
    /// Supplies this node's ping response.
    pub node_info: Arc<dyn NodeInfo>,
}

/// A table resolved against one catalog snapshot. A request moves to a later one only to follow a split.
#[derive(Clone)]
pub struct TableView {
    /// The catalog snapshot.
    pub view: Arc<CatalogView>,
    /// The table's ID.
    pub id: TableId,
    /// The table's name.
    pub name: String,
    /// The table's schema.
    pub schema: Arc<TableSchema>,
}

impl TableView {
    fn of(view: Arc<CatalogView>, name: &str) -> Result<TableView> {
        let record = view.table_or_error(name)?;
        let (id, name) = (record.id, record.name.clone());
        let schema = view.schema(id).unwrap_or_else(|| Arc::new(record.schema(view.region)));
        Ok(TableView { view, id, name, schema })
    }
}

impl ServiceContext {
    /// The table in the current view, if `failure` says that `tablet` has split and that view has its successors.
    /// Otherwise returns the failure. A forwarded request is rerouted by its sender.
    pub fn after_split(
        &self,
        call: &Call,
        table: &TableView,
        tablet: TabletId,
        failure: Failure,
    ) -> std::result::Result<TableView, Failure> {
        let view = self.catalog.view();
        if failure.error.reason() == Reason::TabletSplit && !call.forwarded && has_split(&view, table.id, tablet) {
            Ok(TableView { view, ..table.clone() })
        } else {
            Err(failure)
        }
    }

    /// Resolves a table and runs `work` on it.
    ///
    /// If the table or a family is not found, the local view may be stale: another node may have just created it. The
    /// view is then refreshed and `work` runs once more. If the refresh fails and the object is still missing, the
    /// error is `NO_QUORUM`, because only an up-to-date view proves that something does not exist.
    pub async fn with_table<T>(
        &self,
        name: &str,
        work: impl Fn(&TableView) -> std::result::Result<T, Failure>,
    ) -> std::result::Result<T, Failure> {
        let attempt = |view| {
            TableView::of(view, name)
                .map_err(Failure::from)
                .and_then(|table| work(&table))
        };
        let view = self.catalog.view();
        let revision = view.revision;
        let first = match attempt(view) {
            Err(failure) if may_be_stale_view(&failure.error) => failure,
            other => return other,
        };
        match self.refresh_catalog(revision).await {
            Ok(false) => Err(first),
            Ok(true) => attempt(self.catalog.view()),
            Err(unavailable) => match attempt(self.catalog.view()) {
                Err(failure) if may_be_stale_view(&failure.error) => Err(unavailable.into()),
                other => other,
            },
        }
    }

    /// Fails with `CATALOG_NOT_READY` until the catalog has this node's current address.
    pub fn check_registered(&self) -> Result<()> {
        let (view, node) = (self.catalog.view(), self.identity.node);
        if view
            .nodes
            .get(&node)
            .is_some_and(|own| own.address == self.identity.address)
        {
            return Ok(());
        }
        let message = format!("{node} has not registered its address yet");
        Err(Error::unavailable(Reason::CatalogNotReady, message, CATALOG_RETRY))
    }

    /// The scrubber of this node's replicas.
    pub fn scrubber(&self) -> Result<&tidemark_control::Scrubber> {
        self.tablets
            .scrubber()
            .ok_or_else(|| Error::internal("this node has no scrubber"))
    }

    /// The eraser of this node's replicas.
    pub fn eraser(&self) -> Result<&tidemark_control::Eraser> {
        self.tablets
            .eraser()
            .ok_or_else(|| Error::internal("this node has no eraser"))
    }

    /// Fails with `CLOCK_SKEW`, like a write, while the local clock is untrusted (R8).
    ///
    /// Required for operations that store the current time in the catalog or make a permanent decision from it. Call it
    /// after reading the clock, so that a jump between the read and the check is detected.
    pub fn check_clock(&self) -> Result<()> {
        let Some(reason) = self.clock_verdict.distrust_reason(MAX_SKEW_MS) else {
            return Ok(());
        };
        // Include the region, because the error may be shown in another one.
        let (node, region) = (self.identity.node, &self.identity.region_name);
        let message = format!("the clock of {node} in region {region} is not trusted: {reason}");
        Err(Error::unavailable(Reason::ClockSkew, message, CLOCK_RETRY)
            .object(node.to_string())
            .action("use another node, or correct this node's clock"))
    }

    /// Waits, with a timeout, until the local view includes every catalog change committed before the call. Returns
    /// true if the view is then newer than `revision`.
    ///
    /// Fails with `NO_QUORUM` if the catalog cannot be reached, in which case the view may be arbitrarily
    /// stale.
    pub async fn refresh_catalog(&self, revision: u64) -> Result<bool> {
        let timeout = self.catalog.allow_for_delay(CATALOG_REFRESH_TIMEOUT);
        match tokio::time::timeout(timeout, self.catalog.read_barrier()).await {
            Ok(Ok(())) => Ok(self.catalog.view().revision > revision),
            Ok(Err(error)) => Err(catalog_unavailable(error.message())),
            Err(_) => Err(catalog_unavailable("the request timed out")),
        }
    }
}

/// True if a tablet that the table had in an earlier view has been replaced by its children.
pub fn has_split(view: &CatalogView, table: TableId, tablet: TabletId) -> bool {
    !view.tablets.contains_key(&tablet) && view.tables.contains_key(&table)
}

/// True if a stale catalog view could have caused the error.
pub fn may_be_stale_view(error: &Error) -> bool {
    matches!(
        error.reason(),
        Reason::TableNotFound | Reason::FamilyNotFound | Reason::TabletNotFound
    )
}

pub(crate) fn catalog_unavailable(cause: &str) -> Error {
    let message = format!("the catalog is unavailable, so this node's view of it may be stale: {cause}");
    Error::unavailable(Reason::NoQuorum, message, CATALOG_RETRY)
        .object("catalog")
        .action("retry; if the error persists, a majority of the catalog's nodes is down: tidemark cluster status")
}
