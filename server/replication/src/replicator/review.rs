//! The entry points of [`Replicator`] that read and clear a table's late writes and its salvage list.

use super::Replicator;
use crate::call::{FromReply, TabletCall, TabletReply, across_splits, call_tablet};
use crate::review::ListPage;
use futures::future::try_join_all;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tidemark_base::{Error, ErrorKind, Reason, Result, TabletId};
use tidemark_catalog::CatalogView;
use tidemark_proto::replication::{ListPosition, TabletTotals};
use tidemark_tablet::LateTotals;

/// Tablets that are called at a time.
const TABLET_CALLS_MAX: usize = 16;

impl Replicator {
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

    /// The size of the table's list of late writes, over its tablets in `view`.
    pub async fn late_totals(&self, view: &CatalogView, table: &str) -> Result<LateTotals> {
        let mut sum = LateTotals::default();
        for (_, list) in self.late_lists(view, table).await? {
            sum.merge(list);
        }
        Ok(sum)
    }

    /// Empties the table's list of late writes. Fails with `OPERATION_OUTDATED` unless it is empty or has `expected`
    /// mutations, with the omitted ones. Not atomic across tablets: each checks its own count again.
    pub async fn clear_late_writes(&self, table: &str, expected: u64) -> Result<()> {
        let cleared = &AtomicU64::new(0);
        let attempt = |view: Arc<CatalogView>| async move {
            let lists = self.late_lists(&view, table).await?;
            let count = cleared.load(Ordering::Relaxed) + lists.iter().map(|(_, list)| list.count()).sum::<u64>();
            if count != expected && !lists.is_empty() {
                let why = format!("table {table} has {count} late writes, not {expected}");
                let error = Error::new(ErrorKind::FailedPrecondition, Reason::OperationOutdated, why);
                return Err(error.action(format!("list them again: tidemark review list {table} --kind late")));
            }
            for (tablet, list) in lists {
                let call = TabletCall::ClearLateWrites(list.count());
                self.call_leader::<()>(tablet, call).await?;
                cleared.fetch_add(list.count(), Ordering::Relaxed);
            }
            Ok(())
        };
        across_splits(&self.inner.catalog, attempt).await
    }

    /// Empties the table's salvage list and returns the number of cells. Not atomic across tablets.
    pub async fn clear_salvage(&self, table: &str) -> Result<u64> {
        let cells = &AtomicU64::new(0);
        let attempt = |view: Arc<CatalogView>| async move {
            for tablet in tablet_ids(&view, table)? {
                let cleared: u64 = self.call_leader(tablet, TabletCall::ClearSalvage(())).await?;
                cells.fetch_add(cleared, Ordering::Relaxed);
            }
            Ok(cells.load(Ordering::Relaxed))
        };
        across_splits(&self.inner.catalog, attempt).await
    }

    /// The tablets that have late writes, in key order.
    async fn late_lists(&self, view: &CatalogView, table: &str) -> Result<Vec<(TabletId, LateTotals)>> {
        let (ids, mut lists) = (tablet_ids(view, table)?, Vec::new());
        for group in ids.chunks(TABLET_CALLS_MAX) {
            let mut calls = Vec::new();
            for tablet in group {
                calls.push(self.call_leader::<TabletTotals>(*tablet, TabletCall::LateTotals(())));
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

    async fn call_leader<R: FromReply<TabletReply>>(&self, tablet: TabletId, call: TabletCall) -> Result<R> {
        call_tablet(&*self.inner.tablets, &self.inner.clock, tablet, call).await
    }
}

fn tablet_ids(view: &CatalogView, table: &str) -> Result<Vec<TabletId>> {
    let table = view.table_or_error(table)?;
    Ok(view.tablets_of(table.id).map(|tablet| tablet.id).collect())
}
