//! Serves [`crate::TabletAccess::call`] at the tablet's leader.

use crate::call::TabletMethod;
use crate::copy::{salvage, target};
use crate::late;
use crate::link::round::member::TabletSync;
use bytes::Bytes;
use tidemark_base::Result;
use tidemark_tablet::Tablet;

/// Runs `method` on the local replica. Fails with `NOT_LEADER` unless it leads.
pub async fn serve(tablet: &Tablet, method: TabletMethod, body: Bytes) -> Result<Bytes> {
    match method {
        TabletMethod::SyncStatus => TabletSync::serve(tablet, body).await,
        TabletMethod::CopyFilter => target::serve_filter(tablet, body).await,
        TabletMethod::Import => target::serve_import(tablet, body).await,
        TabletMethod::FinishImport => target::serve_finish(tablet, body).await,
        TabletMethod::Salvage => salvage::serve_page(tablet, body).await,
        TabletMethod::ClearSalvage => salvage::serve_clear(tablet).await,
        TabletMethod::LateTotals => late::serve_totals(tablet).await,
        TabletMethod::LateWrites => late::serve_page(tablet, body).await,
        TabletMethod::ClearLateWrites => late::serve_clear(tablet, body).await,
        TabletMethod::WaitForPeers => crate::peer_wait::serve(tablet, body).await,
        TabletMethod::Drain => crate::dr::drain::serve(tablet, body).await,
        TabletMethod::Verify => crate::verify::tablet::serve(tablet, body).await,
        TabletMethod::Repair => crate::verify::tablet::repair(tablet, body).await,
    }
}
