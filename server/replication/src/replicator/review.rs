//! The entry points of [`Replicator`] that ask all tablets of a table about what has arrived late: the list of late
//! writes, the salvage list, and the oldest cell.

use super::Replicator;
use crate::call::{FromReply, TabletCall, TabletReply, across_splits, call_tablet};
use crate::review::ListPage;
use futures::future::try_join_all;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tidemark_base::{Error, ErrorKind, Reason, Result, TabletId};
use tidemark_catalog::{CatalogView, LinkChange};
use tidemark_proto::replication::{Arrivals, ArrivalsRequest, ListPosition, TabletTotals};
use tidemark_tablet::LateTotals;

/// Tablets that are called at a time.
const TABLET_CALLS_MAX: usize = 16;

/// A list of which each tablet has a part.
struct List {
    /// The value of `--kind` that names the list.
    kind: &'static str,
    /// What messages call its entries.
    entries: &'static str,
    size: fn(&TabletTotals) -> u64,
    /// Clears a tablet's part, which must have the given size.
    clear: fn(u64) -> TabletCall,
}

const LATE_WRITES: List = List {
    kind: "late",
    entries: "late writes",
    size: |totals| totals.listed + totals.omitted,
    clear: TabletCall::ClearLateWrites,
};

const SALVAGE: List = List {
    kind: "salvage",
    entries: "salvaged cells",
    size: |totals| totals.salvaged,
    clear: TabletCall::ClearSalvage,
};

impl Replicator {
    /// Records that quarantined rows of `peer` are about to be discarded, so that this copy counts as incomplete.
    ///
    /// Errors: LINK_NOT_READY while either region is in a sync round, whose end would call the copy complete.
    pub async fn mark_discarded(&self, table: &str, peer: &str) -> Result<()> {
        // A round that the peer begins later copies the rows, because they are in quarantine already.
        if let Ok(state) = self.inner.admin.current_state(peer, table).await
            && state.table.is_some_and(|theirs| theirs.unfinished_round().is_some())
        {
            let message = format!("quarantined rows cannot be discarded while {peer} is copying the table");
            let action = format!("retry when the copy has ended: tidemark replication status {table}");
            return Err(Error::new(ErrorKind::FailedPrecondition, Reason::LinkNotReady, message).action(action));
        }
        self.inner.admin.set_link(table, peer, LinkChange::MarkDiscarded).await
    }

    /// Returns one page of a tablet's late writes.
    pub async fn read_late_writes(&self, position: ListPosition) -> Result<ListPage> {
        let call = TabletCall::LateWrites(position.clone());
        let page = self.call_leader(TabletId(position.tablet), call).await?;
        ListPage::of_late_writes(page, position)
    }

    /// Returns one page of a tablet's salvaged cells.
    pub async fn read_salvage(&self, position: ListPosition) -> Result<ListPage> {
        let call = TabletCall::Salvage(position.clone());
        let page = self.call_leader(TabletId(position.tablet), call).await?;
        ListPage::of_salvage(page, position).await
    }

    /// The size of the table's list of late writes and the cells of its salvage list, over its tablets in `view`.
    pub async fn list_totals(&self, view: &CatalogView, table: &str) -> Result<(LateTotals, u64)> {
        let (mut late, mut salvaged) = (LateTotals::default(), 0);
        for (_, totals) in self.tablet_totals(view, table).await? {
            if totals.listed + totals.omitted > 0 {
                late.merge(LateTotals {
                    listed: totals.listed,
                    omitted: totals.omitted,
                    omitted_from_ms: totals.omitted_from_ms,
                    omitted_through_ms: totals.omitted_through_ms,
                });
            }
            salvaged += totals.salvaged;
        }
        Ok((late, salvaged))
    }

    /// Empties the table's list of late writes. Fails with `OPERATION_OUTDATED` unless it is empty or has `expected`
    /// mutations, with the omitted ones.
    pub async fn clear_late_writes(&self, table: &str, expected: u64) -> Result<()> {
        self.clear(table, &LATE_WRITES, expected).await
    }

    /// Empties the table's salvage list. Fails with `OPERATION_OUTDATED` unless it is empty or has `expected` cells.
    pub async fn clear_salvage(&self, table: &str, expected: u64) -> Result<()> {
        self.clear(table, &SALVAGE, expected).await
    }

    /// Clears the table's list if it has `expected` entries. This is not atomic across tablets: each tablet checks its
    /// own count again.
    async fn clear(&self, table: &str, list: &List, expected: u64) -> Result<()> {
        let cleared = &AtomicU64::new(0);
        let attempt = |view: Arc<CatalogView>| async move {
            let mut sizes = Vec::new();
            for (tablet, totals) in self.tablet_totals(&view, table).await? {
                let size = (list.size)(&totals);
                sizes.extend((size > 0).then_some((tablet, size)));
            }
            let count = cleared.load(Ordering::Relaxed) + sizes.iter().map(|(_, size)| size).sum::<u64>();
            if count != expected && !sizes.is_empty() {
                let why = format!("table {table} has {count} {}, not {expected}", list.entries);
                let again = format!("list them again: tidemark review list {table} --kind {}", list.kind);
                return Err(Error::new(ErrorKind::FailedPrecondition, Reason::OperationOutdated, why).action(again));
            }
            for (tablet, size) in sizes {
                self.call_leader::<()>(tablet, (list.clear)(size)).await?;
                cleared.fetch_add(size, Ordering::Relaxed);
            }
            Ok(())
        };
        across_splits(&self.inner.catalog, attempt).await
    }

    /// Asks all tablets of the table which timestamps they have received cells for, and combines the replies.
    pub async fn arrivals(&self, table: &str, request: ArrivalsRequest) -> Result<Arrivals> {
        let attempt = |view: Arc<CatalogView>| async move {
            let tablets = tablet_ids(&view, table)?;
            let replies: Vec<Arrivals> = self.call_leaders(&tablets, TabletCall::Arrivals(request)).await?;
            Ok(Arrivals {
                is_closed: replies.iter().all(|reply| reply.is_closed),
                spans: replies.into_iter().flat_map(|reply| reply.spans).collect(),
            })
        };
        across_splits(&self.inner.catalog, attempt).await
    }

    /// The sizes of each tablet's lists, in key order.
    async fn tablet_totals(&self, view: &CatalogView, table: &str) -> Result<Vec<(TabletId, TabletTotals)>> {
        let tablets = tablet_ids(view, table)?;
        let totals = self.call_leaders(&tablets, TabletCall::ListTotals(())).await?;
        Ok(tablets.into_iter().zip(totals).collect())
    }

    async fn call_leaders<R: FromReply<TabletReply>>(&self, tablets: &[TabletId], call: TabletCall) -> Result<Vec<R>> {
        let mut replies = Vec::new();
        for group in tablets.chunks(TABLET_CALLS_MAX) {
            let mut calls = Vec::new();
            for tablet in group {
                calls.push(self.call_leader::<R>(*tablet, call.clone()));
            }
            replies.extend(try_join_all(calls).await?);
        }
        Ok(replies)
    }

    async fn call_leader<R: FromReply<TabletReply>>(&self, tablet: TabletId, call: TabletCall) -> Result<R> {
        call_tablet(&*self.inner.tablets, &self.inner.clock, tablet, call).await
    }
}

fn tablet_ids(view: &CatalogView, table: &str) -> Result<Vec<TabletId>> {
    let table = view.table_or_error(table)?;
    Ok(view.tablets_of(table.id).map(|tablet| tablet.id).collect())
}
