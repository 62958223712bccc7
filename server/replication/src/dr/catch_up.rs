//! Waits until a peer has the rows that this region's tablets have written.

use super::Owners;
use crate::call::{TabletCall, across_splits, call_tablet};
use crate::status::lag::millis;
use futures::future::try_join_all;
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::{ClusterVersion, Error, Reason, RegionId, Result, TableId, TabletId};
use tidemark_catalog::{CatalogView, TableRecord};
use tidemark_proto::replication::CatchUpRequest;
use tidemark_tablet::Tablet;

/// The longest that a tablet's leader waits in one call; below the timeout of calls between nodes.
const CALL_WAIT_MAX: Duration = Duration::from_secs(10);
const LAG_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Serves [`TabletCall::CatchUp`]. Returns false if the wait timed out.
pub(crate) async fn serve(tablet: &Tablet, request: CatchUpRequest) -> Result<bool> {
    let invalid = |_| Error::invalid(Reason::RequestInvalid, "the region ID is out of range");
    let peer = RegionId(u16::try_from(request.peer).map_err(invalid)?);
    let lag_max = Duration::from_millis(request.lag_max_ms);
    let within_limit = async {
        while !tablet.is_lag_within(peer, request.revision, lag_max) {
            tokio::time::sleep(LAG_CHECK_INTERVAL).await;
        }
    };
    tokio::select! {
        biased;
        shipped = tablet.wait_caught_up(peer, request.revision) => shipped.map(|()| true),
        () = within_limit, if !lag_max.is_zero() => Ok(true),
        () = tokio::time::sleep(CALL_WAIT_MAX) => Ok(false),
    }
}

impl Owners {
    /// Returns true once every tablet has applied `revision` and `peer` has applied its rows up to then, and false
    /// after `timeout`.
    pub(super) async fn await_shipped(
        &self,
        table: TableId,
        peer: RegionId,
        revision: u64,
        timeout: Duration,
    ) -> Result<bool> {
        let request = CatchUpRequest {
            peer: u32::from(peer.0),
            revision,
            lag_max_ms: 0,
        };
        self.await_tablets(table, &request, timeout).await
    }

    /// Returns true once every tablet has applied the table's schema and its lag is below `lag_max`, and false after
    /// `timeout`. Until the region is finalized, the peer must instead apply every row from before the call.
    pub(crate) async fn await_lag_within(
        &self,
        table: &TableRecord,
        peer: RegionId,
        lag_max: Duration,
        timeout: Duration,
    ) -> Result<bool> {
        // INV-118: a tablet's leader may still run 0.2.0, which refuses a request with a limit.
        if self.admin.catalog.view().version < ClusterVersion::LAG_WAITS {
            return self.await_shipped(table.id, peer, table.revision, timeout).await;
        }
        let request = CatchUpRequest {
            peer: u32::from(peer.0),
            revision: table.revision,
            lag_max_ms: millis(lag_max),
        };
        self.await_tablets(table.id, &request, timeout).await
    }

    async fn await_tablets(&self, table: TableId, request: &CatchUpRequest, timeout: Duration) -> Result<bool> {
        let all = |view: Arc<CatalogView>| {
            let tablets: Vec<TabletId> = view.tablets_of(table).map(|tablet| tablet.id).collect();
            try_join_all(
                tablets
                    .into_iter()
                    .map(move |tablet| self.await_tablet_shipped(tablet, request)),
            )
        };
        let shipped = tokio::time::timeout(timeout, across_splits(&self.admin.catalog, all)).await;
        Ok(shipped.ok().transpose()?.is_some())
    }

    /// Waits out leader changes. The caller bounds it.
    async fn await_tablet_shipped(&self, tablet: TabletId, request: &CatchUpRequest) -> Result<()> {
        let (tablets, clock) = (&*self.admin.tablets, &self.admin.clock);
        loop {
            match call_tablet::<bool>(tablets, clock, tablet, TabletCall::CatchUp(*request)).await {
                Ok(true) => return Ok(()),
                Err(error) if error.reason() == Reason::TabletSplit || !super::is_transient(&error) => {
                    return Err(error);
                }
                Ok(false) | Err(_) => tokio::time::sleep(super::RETRY_DELAY).await,
            }
        }
    }
}
