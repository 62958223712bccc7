//! The entry points of [`Replicator`] for copies.

use super::Replicator;
use crate::call::{PeerCall, call_peer};
use crate::copy::ShipCopy;
use crate::peer_check::check_peer;
use crate::protocol::RegionIdentity;
use crate::status::report::{LinkStatus, NodeReport, StreamState};
use crate::status::sync::{self, SyncInputs};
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
