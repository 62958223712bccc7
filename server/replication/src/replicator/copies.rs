//! The entry points of [`Replicator`] for copies, the salvage list and late writes.

use super::Replicator;
use crate::call::{PeerCall, across_splits, call_peer};
use crate::copy::{SalvagedCells, ShipCopy, salvage};
use crate::late::{self, LateWrites};
use crate::protocol::RegionIdentity;
use crate::receive::receiver::check_peer;
use crate::status::report::{LinkStatus, NodeReport, StreamState};
use crate::status::sync::{self, SyncInputs};
use bytes::Bytes;
use futures::future::join_all;
use std::time::Duration;
use tidemark_base::Result;
use tidemark_catalog::{CatalogView, SyncPhase};
use tidemark_proto::replication::{CopySummary, ProgressRequest};
use tidemark_runtime::Permit;

/// How long a status waits for the progress of a peer's copy.
const PROGRESS_TIMEOUT: Duration = Duration::from_millis(1_500);

impl Replicator {
    /// Handles [`crate::PeerLink::ship_copy`]. Returns when every affected tablet has committed its part.
    ///
    /// Errors: UNAVAILABLE (SYNC_PENDING, PEER_CLOCK_AHEAD, NO_LEADER), BUSY, FAILED_PRECONDITION (SUPERSEDED,
    /// and as [`Replicator::on_ship`]), INVALID_ARGUMENT (MESSAGE_MALFORMED).
    pub async fn on_ship_copy(&self, message: ShipCopy) -> Result<()> {
        let memory = self.admit_copy(&message)?;
        self.on_admitted_copy(message, memory).await
    }

    /// The first half of [`Replicator::on_ship_copy`], for a message whose entry batch has not arrived yet.
    pub fn admit_copy(&self, header: &ShipCopy) -> Result<Permit> {
        self.check_address()?;
        self.inner.copy_target.admit(header)
    }

    /// The second half of [`Replicator::on_ship_copy`]: imports the entry batch.
    pub async fn on_admitted_copy(&self, message: ShipCopy, memory: Permit) -> Result<()> {
        self.check_address()?;
        self.inner.copy_target.on_entry_batch(message, memory).await
    }

    /// Returns one page of the table's salvage list. The empty token starts the list.
    pub async fn salvage(&self, table: &str, token: Bytes) -> Result<SalvagedCells> {
        let inner = &self.inner;
        let read = |view: std::sync::Arc<CatalogView>| {
            let token = token.clone();
            async move { salvage::read(&view, &*inner.tablets, &inner.clock, table, token).await }
        };
        across_splits(&inner.catalog, read).await
    }

    /// Empties the table's salvage list and returns the number of cells. Not atomic across tablets.
    pub async fn clear_salvage(&self, table: &str) -> Result<u64> {
        let inner = &self.inner;
        salvage::clear(&inner.catalog, &*inner.tablets, &inner.clock, table).await
    }

    /// Returns one page of the table's late writes. The empty token starts the list.
    pub async fn late_writes(&self, table: &str, token: Bytes) -> Result<LateWrites> {
        let inner = &self.inner;
        let read = |view: std::sync::Arc<CatalogView>| {
            let token = token.clone();
            async move { late::read(&view, &*inner.tablets, &inner.clock, table, token).await }
        };
        across_splits(&inner.catalog, read).await
    }

    /// Empties the table's list of late writes. Fails with `OPERATION_OUTDATED` unless it is empty or has `expected`
    /// mutations, with the omitted ones. Not atomic across tablets.
    pub async fn clear_late_writes(&self, table: &str, expected: u64) -> Result<()> {
        let inner = &self.inner;
        late::clear(&inner.catalog, &*inner.tablets, &inner.clock, table, expected).await
    }

    /// Serves [`PeerCall::CopyProgress`].
    pub(super) async fn on_copy_progress(
        &self,
        from: &RegionIdentity,
        request: &ProgressRequest,
    ) -> Result<CopySummary> {
        let view = self.inner.catalog.view();
        check_peer(&view, from)?;
        Ok(match SyncInputs::of(&view, &request.table, &from.name) {
            Some(inputs) => sync::summarize(&inputs, &request.table, &from.name, &self.inner.reports().await),
            None => CopySummary::default(),
        })
    }

    /// Adds each link's sync round and salvage list. `view` is the one that the links were merged with.
    pub(super) async fn add_rounds(
        &self,
        view: &CatalogView,
        links: &mut [LinkStatus],
        reports: &[NodeReport],
        now_ms: u64,
    ) {
        let mut additions = Vec::new();
        for link in links {
            let Some(inputs) = SyncInputs::of(view, &link.table, &link.peer) else {
                continue;
            };
            additions.push(async move {
                let incoming = match inputs.round {
                    Some((_, SyncPhase::Copying | SyncPhase::Copied)) => self.ask_progress(view, link).await,
                    _ => None,
                };
                sync::annotate(link, &inputs, reports, incoming.as_ref(), now_ms);
            });
        }
        join_all(additions).await;
    }

    async fn ask_progress(&self, view: &CatalogView, link: &LinkStatus) -> Option<CopySummary> {
        // The peer of a blocked link would probably only delay the status.
        if link.state() == StreamState::Blocked || self.check_address().is_err() {
            return None;
        }
        let peer = self.inner.admin.peers.link(view.peers.get(&link.peer)?);
        let request = ProgressRequest {
            table: link.table.clone(),
        };
        let response = call_peer(&*peer, RegionIdentity::of(view), PeerCall::CopyProgress(request));
        tokio::time::timeout(PROGRESS_TIMEOUT, response).await.ok()?.ok()
    }
}
