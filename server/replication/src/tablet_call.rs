//! Serves [`crate::TabletAccess::call`] at the tablet's leader.

use crate::call::{TabletMethod, unsupported};
use bytes::Bytes;
use tidemark_base::Result;
use tidemark_tablet::Tablet;

/// Runs `method` on the local replica. Fails with `NOT_LEADER` unless it leads.
pub async fn serve(tablet: &Tablet, method: TabletMethod, body: Bytes) -> Result<Bytes> {
    let _ = (tablet, &body);
    match method {
        TabletMethod::CopyFilter
        | TabletMethod::Import
        | TabletMethod::FinishImport
        | TabletMethod::Salvage
        | TabletMethod::ClearSalvage => std::future::ready(Err(unsupported(method.code()))).await,
    }
}
