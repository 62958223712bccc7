//! Carries out a reserved split on one replica.
//!
//! ```text
//! every replica   flush, flush, flush ............ retire ................ clone and start the children (registry)
//! the leader                          retire ..... Finish in the catalog . campaign
//!                                     |<------------------ writes pause ------------------------------->|
//! ```
//! The steps keep no state of their own, so a new leader or a restarted node simply runs them again.

use super::Splitter;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use std::collections::BTreeSet;
use std::time::Duration;
use tidemark_base::{Result, TabletId};
use tidemark_catalog::{Command, Operation, TabletChange, TabletRecord};
use tidemark_tablet::{Split, Tablet};
use tracing::{debug, info};

/// The longest wait for an event, and the delay after a failure.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Each flush leaves only what was written meanwhile, so the clone's own flush gets shorter with each.
const FLUSHES_MAX: usize = 3;
/// This much is flushed in a few milliseconds.
const UNFLUSHED_BYTES_SMALL: u64 = 256 << 10;

impl Splitter {
    pub(super) async fn execute_splits(&self) {
        let mut changes = self.catalog.watch();
        let (mut running, mut tasks) = (BTreeSet::new(), FuturesUnordered::new());
        loop {
            let view = self.catalog.view();
            let is_splitting = |record: &&TabletRecord| matches!(record.operation, Some(Operation::Split { .. }));
            let records = view.tablets.values().chain(view.retired.values());
            let pending: Vec<TabletId> = records.filter(is_splitting).map(|record| record.id).collect();
            for id in pending.iter().copied() {
                if self.unfinished(id).is_some() && running.insert(id) {
                    tasks.push(self.execute_split(id));
                }
            }
            tokio::select! {
                biased;
                Some(id) = tasks.next() => {
                    running.remove(&id);
                }
                changed = changes.changed() => if changed.is_err() { return },
                // The replica may not have been running yet.
                () = tokio::time::sleep(POLL_INTERVAL), if !pending.is_empty() => {}
            }
        }
    }

    /// The local replica of a tablet with a split, unless it has retired and the catalog lists its children.
    fn unfinished(&self, id: TabletId) -> Option<Tablet> {
        let is_listed = self.catalog.view().tablets.contains_key(&id);
        self.tablets.get(id).filter(|tablet| is_listed || !tablet.is_retired())
    }

    async fn execute_split(&self, id: TabletId) -> TabletId {
        let mut is_flushed = false;
        while let Some(tablet) = self.unfinished(id) {
            let mut changes = self.catalog.watch();
            let step = async {
                if !is_flushed {
                    flush(&tablet).await?;
                    is_flushed = true;
                }
                self.finish_if_leader(&tablet).await
            };
            if let Err(error) = step.await {
                debug!(tablet = %id, %error, "split not finished yet");
                tokio::time::sleep(POLL_INTERVAL).await;
                continue;
            }
            let is_retired = tablet.is_retired();
            if self.unfinished(id).is_none() {
                break;
            }
            tokio::select! {
                biased;
                () = tablet.wait_retired(), if !is_retired => {}
                Ok(()) = changes.changed() => {}
                () = tokio::time::sleep(POLL_INTERVAL) => {}
            }
        }
        self.tablets.wake();
        id
    }

    async fn finish_if_leader(&self, tablet: &Tablet) -> Result<()> {
        let (view, id) = (self.catalog.view(), tablet.descriptor().tablet);
        let Some(record) = view.tablets.get(&id).filter(|_| tablet.is_leader()) else {
            return Ok(());
        };
        let Some(Operation::Split { at, left, right }) = record.operation.clone() else {
            return Ok(());
        };
        // Without the catalog, the rows would be unavailable from the retirement until it returns.
        if !tablet.is_retired() {
            self.catalog.read_barrier().await?;
        }
        tablet.retire(&Split { at, left, right }).await?;
        let finish = Command::ChangeTablet {
            tablet: id,
            revision: record.revision,
            change: TabletChange::Finish,
        };
        self.catalog.execute(finish).await?;
        info!(tablet = %id, table = %tablet.descriptor().table_name, %left, %right, "tablet split");
        Ok(())
    }
}

async fn flush(tablet: &Tablet) -> Result<()> {
    for _ in 0..FLUSHES_MAX {
        if tablet.unflushed_bytes() > UNFLUSHED_BYTES_SMALL {
            tablet.flush().await?;
        }
    }
    Ok(())
}
