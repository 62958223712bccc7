//! Reads and clears a table's list of late writes (R21, INV-81). Each tablet stores its own part.

use crate::call::{TabletMethod, across_splits, call_tablet, from_body, to_body};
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
use tidemark_runtime::SharedClock;
use tidemark_tablet::{Chunk, Tablet};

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

/// A position in the list: the page token, and the request of [`TabletMethod::LateWrites`].
#[derive(Message)]
struct Position {
    #[prost(uint64, tag = "1")]
    tablet: u64,
    /// The tablet's own cursor.
    #[prost(bytes = "bytes", tag = "2")]
    from: Bytes,
}

#[derive(Message)]
struct TabletPage {
    #[prost(bytes = "bytes", repeated, tag = "1")]
    chunks: Vec<Bytes>,
    #[prost(bool, repeated, tag = "2")]
    visible: Vec<bool>,
    #[prost(bytes = "bytes", optional, tag = "3")]
    next: Option<Bytes>,
}

/// The wire form of [`LateTotals`].
#[derive(Message)]
struct TabletTotals {
    #[prost(uint64, tag = "1")]
    listed: u64,
    #[prost(uint64, tag = "2")]
    omitted: u64,
    #[prost(uint64, tag = "3")]
    omitted_from_ms: u64,
    #[prost(uint64, tag = "4")]
    omitted_through_ms: u64,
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
    let start_of = |tablet: &TabletId| Position {
        tablet: tablet.0,
        from: Bytes::new(),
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
        from_body::<Position>(token).ok()
    };
    let found = position.and_then(|at| Some((ids.iter().position(|id| id.0 == at.tablet)?, at)));
    let (index, position) = found.ok_or_else(|| {
        let why = "the page token is not of this table's late writes, or its tablet has split since";
        Error::invalid(Reason::RequestInvalid, why).action("start again without a token")
    })?;
    let page: TabletPage = call_tablet(tablets, clock, ids[index], TabletMethod::LateWrites, &position).await?;
    let mut visible = page.visible.into_iter();
    for chunk in page.chunks {
        let entries = Chunk::decode(chunk).and_then(|chunk| chunk.entries());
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
        Some(from) => Some(Position { from, ..position }),
        None => ids.get(index + 1).map(start_of),
    };
    out.next = next.as_ref().map(to_body);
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
                TabletMethod::LateTotals,
                &(),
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
            call_tablet::<()>(tablets, clock, tablet, TabletMethod::ClearLateWrites, &count).await?;
            cleared.fetch_add(count, Ordering::Relaxed);
        }
        Ok(())
    };
    across_splits(catalog, attempt).await
}

/// Serves [`TabletMethod::LateTotals`].
pub(crate) async fn serve_totals(tablet: &Tablet) -> Result<Bytes> {
    tablet.read_index().await?;
    let totals = tablet.replication_state().late;
    Ok(to_body(&TabletTotals {
        listed: totals.listed,
        omitted: totals.omitted,
        omitted_from_ms: totals.omitted_from_ms,
        omitted_through_ms: totals.omitted_through_ms,
    }))
}

/// Serves [`TabletMethod::LateWrites`].
pub(crate) async fn serve_page(tablet: &Tablet, body: Bytes) -> Result<Bytes> {
    let position: Position = from_body(body)?;
    let page = tablet.late_writes(position.from).await?;
    Ok(to_body(&TabletPage {
        chunks: page.chunks.iter().map(|chunk| chunk.bytes().clone()).collect(),
        visible: page.visible,
        next: page.next,
    }))
}

/// Serves [`TabletMethod::ClearLateWrites`].
pub(crate) async fn serve_clear(tablet: &Tablet, body: Bytes) -> Result<Bytes> {
    tablet.clear_late_writes(from_body(body)?).await?;
    Ok(Bytes::new())
}
