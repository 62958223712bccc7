//! Waits until a peer has the rows that this region's tablets have written.

use super::Owners;
use crate::call::{TabletCall, across_splits, call_tablet};
use futures::future::try_join_all;
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::{Error, Reason, RegionId, Result, TableId, TabletId};
use tidemark_catalog::CatalogView;
use tidemark_proto::replication::CatchUpRequest;
use tidemark_tablet::Tablet;

/// The longest that a tablet's leader waits in one call; below the timeout of calls between nodes.
const CALL_WAIT_MAX: Duration = Duration::from_secs(10);

/// Serves [`TabletCall::CatchUp`]. Returns false if the wait timed out.
pub(crate) async fn serve(tablet: &Tablet, request: CatchUpRequest) -> Result<bool> {
    let invalid = |_| Error::invalid(Reason::RequestInvalid, "the region ID is out of range");
    let peer = RegionId(u16::try_from(request.peer).map_err(invalid)?);
    let shipped = tokio::time::timeout(CALL_WAIT_MAX, tablet.wait_caught_up(peer, request.revision)).await;
    Ok(shipped.ok().transpose()?.is_some())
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
        let request = &CatchUpRequest {
            peer: u32::from(peer.0),
            revision,
        };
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
