//! Serves [`crate::TabletAccess::call`] at the tablet's leader.

use crate::call::{TabletCall, TabletReply};
use crate::copy::target;
use crate::dr::catch_up;
use crate::link::round::member;
use crate::{peer_wait, review, verify};
use tidemark_base::{FamilyId, Hlc, Result};
use tidemark_proto::replication::{Arrivals, ArrivalsRequest, arrivals};
use tidemark_tablet::Arrival;
use tidemark_tablet::Tablet;

/// Runs `call` on the local replica. Fails with `NOT_LEADER` unless it leads.
pub async fn serve(tablet: &Tablet, call: TabletCall) -> Result<TabletReply> {
    use TabletReply::{CaughtUp, Done, Filter, Page, Totals, Wait};
    match call {
        TabletCall::SyncStatus(linearizable) => member::serve_status(tablet, linearizable).await.map(TabletReply::Sync),
        TabletCall::CopyFilter(request) => target::serve_filter(tablet, request).await.map(Filter),
        TabletCall::Import(request) => target::serve_import(tablet, request).await.map(Done),
        TabletCall::FinishImport(request) => tablet.finish_import(request.round).await.map(Done),
        TabletCall::Salvage(position) => review::serve_salvage(tablet, position).await.map(Page),
        TabletCall::ClearSalvage(count) => tablet.clear_salvage(count).await.map(Done),
        TabletCall::ListTotals(()) => review::serve_totals(tablet).await.map(Totals),
        TabletCall::LateWrites(position) => review::serve_late_writes(tablet, position).await.map(Page),
        TabletCall::ClearLateWrites(count) => tablet.clear_late_writes(count).await.map(Done),
        TabletCall::WaitForPeers(request) => peer_wait::serve(tablet, request).await.map(Wait),
        TabletCall::CatchUp(request) => catch_up::serve(tablet, request).await.map(CaughtUp),
        TabletCall::Verify(task) => verify::tablet::serve(tablet, task).await,
        TabletCall::Repair(repair) => verify::tablet::repair(tablet, repair).await.map(Done),
        TabletCall::Arrivals(request) => arrivals(tablet, request).await.map(TabletReply::Arrivals),
    }
}

async fn arrivals(tablet: &Tablet, request: ArrivalsRequest) -> Result<Arrivals> {
    // A tablet that takes no writes, for example on a full disk, can still answer the question.
    let closed = tablet.close_through(Hlc::from_ms(request.close_ms)).await;
    let is_closed = closed.unwrap_or(false);
    let found = tablet
        .arrivals_since(FamilyId(request.family), request.since_ms)
        .await?;
    let to_wire = |arrival: Arrival| arrivals::Span {
        start: arrival.timestamps.start,
        end: arrival.timestamps.end,
        arrived_ms: arrival.arrived_ms,
    };
    let spans = found.into_iter().map(to_wire).collect();
    Ok(Arrivals { spans, is_closed })
}
