//! Reads and clears a table's list of late writes (R21, INV-81). Each tablet stores its own part.

use crate::call::{TabletCall, across_splits, call_tablet};
use crate::copy::salvage::tablet_ids;
use crate::protocol::TabletAccess;
use bytes::Bytes;
use futures::future::try_join_all;
use prost::Message;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tidemark_base::row_entry::RowEntry;
use tidemark_base::{Error, ErrorKind, Reason, Result, TabletId};
use tidemark_catalog::{Catalog, CatalogView};
use tidemark_proto::replication::{ListPosition, TabletPage, TabletTotals};
use tidemark_runtime::SharedClock;
use tidemark_tablet::{EntryBatch, Tablet};

pub use tidemark_tablet::LateTotals;

/// Tablets that are called at a time.
const TABLET_CALLS_MAX: usize = 16;

/// A late put or delete.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LateEntry {
    /// A cell or a tombstone.
    pub entry: RowEntry,
    /// It is a cell that a read returns now.
    pub visible: bool,
}

/// One page of a table's late writes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LateWrites {
    /// Of one tablet, by commit timestamp. May be empty although more pages follow.
    pub entries: Vec<LateEntry>,
    /// The size of the whole list. Only the first page has it.
    pub totals: Option<LateTotals>,
    /// The token of the next page; `None` for the last.
    pub next: Option<Bytes>,
}

/// Returns the page at `token`; the empty token starts the list.
pub(crate) async fn read(
    view: &CatalogView,
    tablets: &dyn TabletAccess,
    clock: &SharedClock,
    table: &str,
    token: Bytes,
) -> Result<LateWrites> {
    let ids = tablet_ids(view, table)?;
    let start_of = |tablet: &TabletId| ListPosition {
        tablet: tablet.0,
        ..ListPosition::default()
    };
    let mut out = LateWrites::default();
    let position = if token.is_empty() {
        let lists = totals(&ids, tablets, clock).await?;
        let mut sum = LateTotals::default();
        lists.iter().for_each(|(_, list)| sum.merge(*list));
        out.totals = Some(sum);
        match lists.iter().find(|(_, list)| list.listed > 0) {
            Some((tablet, _)) => Some(start_of(tablet)),
            None => return Ok(out),
        }
    } else {
        ListPosition::decode(token).ok()
    };
    let found = position.and_then(|at| Some((ids.iter().position(|id| id.0 == at.tablet)?, at)));
    let (index, position) = found.ok_or_else(|| {
        let why = "the page token is not of this table's late writes, or its tablet has split since";
        Error::invalid(Reason::RequestInvalid, why).action("start again without a token")
    })?;
    let call = TabletCall::LateWrites(position.clone());
    let page: TabletPage = call_tablet(tablets, clock, ids[index], call).await?;
    let mut visible = page.visible.into_iter();
    for entry_batch in page.entry_batches {
        let entries = EntryBatch::decode(entry_batch).and_then(|entry_batch| entry_batch.entries());
        for entry in entries.map_err(|error| Error::internal(format!("malformed late writes: {error}")))? {
            let visible = visible.next().unwrap_or(false);
            out.entries.push(LateEntry { entry, visible });
        }
    }
    // The sort is stable, so the deletes of a row mutation stay before its puts.
    out.entries.sort_by_key(|late| match &late.entry {
        RowEntry::Cell { commit_ts, .. } | RowEntry::Tombstone { commit_ts, .. } => *commit_ts,
        RowEntry::Limit(limit) => limit.commit_ts,
    });
    let next = match page.next {
        Some(from) => Some(ListPosition { from, ..position }),
        None => ids.get(index + 1).map(start_of),
    };
    out.next = next.map(|position| position.encode_to_vec().into());
    Ok(out)
}

/// The tablets that have late writes, in key order.
async fn totals(
    ids: &[TabletId],
    tablets: &dyn TabletAccess,
    clock: &SharedClock,
) -> Result<Vec<(TabletId, LateTotals)>> {
    let mut lists = Vec::new();
    for group in ids.chunks(TABLET_CALLS_MAX) {
        let mut calls = Vec::new();
        for tablet in group {
            calls.push(call_tablet::<TabletTotals>(
                tablets,
                clock,
                *tablet,
                TabletCall::LateTotals(()),
            ));
        }
        for (tablet, list) in group.iter().zip(try_join_all(calls).await?) {
            let list = LateTotals {
                listed: list.listed,
                omitted: list.omitted,
                omitted_from_ms: list.omitted_from_ms,
                omitted_through_ms: list.omitted_through_ms,
            };
            lists.extend((list.count() > 0).then_some((*tablet, list)));
        }
    }
    Ok(lists)
}

/// Empties the list if it has `expected` mutations. Each tablet checks its own count again as it clears its part.
pub(crate) async fn clear(
    catalog: &Catalog,
    tablets: &dyn TabletAccess,
    clock: &SharedClock,
    table: &str,
    expected: u64,
) -> Result<()> {
    let cleared = &AtomicU64::new(0);
    let attempt = |view: Arc<CatalogView>| async move {
        let lists = totals(&tablet_ids(&view, table)?, tablets, clock).await?;
        let count = cleared.load(Ordering::Relaxed) + lists.iter().map(|(_, list)| list.count()).sum::<u64>();
        if count != expected && !lists.is_empty() {
            let why = format!("table {table} has {count} late writes, not {expected}");
            let error = Error::new(ErrorKind::FailedPrecondition, Reason::OperationOutdated, why);
            return Err(error.action(format!("list them again: tidemark dr late-writes {table}")));
        }
        for (tablet, list) in lists {
            let count = list.count();
            call_tablet::<()>(tablets, clock, tablet, TabletCall::ClearLateWrites(count)).await?;
            cleared.fetch_add(count, Ordering::Relaxed);
        }
        Ok(())
    };
    across_splits(catalog, attempt).await
}

/// Serves [`TabletCall::LateTotals`].
pub(crate) async fn serve_totals(tablet: &Tablet) -> Result<TabletTotals> {
    tablet.read_index().await?;
    let totals = tablet.replication_state().late;
    Ok(TabletTotals {
        listed: totals.listed,
        omitted: totals.omitted,
        omitted_from_ms: totals.omitted_from_ms,
        omitted_through_ms: totals.omitted_through_ms,
    })
}

/// Serves [`TabletCall::LateWrites`].
pub(crate) async fn serve_page(tablet: &Tablet, position: ListPosition) -> Result<TabletPage> {
    let page = tablet.late_writes(position.from).await?;
    Ok(TabletPage {
        entry_batches: page
            .entry_batches
            .iter()
            .map(|entry_batch| entry_batch.bytes().clone())
            .collect(),
        visible: page.visible,
        next: page.next,
    })
}
