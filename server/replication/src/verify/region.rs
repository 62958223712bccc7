//! A region's part of a verification: checks that the link permits one, and passes each step to the tablet leaders.

use super::messages::{range_of, rows_of};
use crate::call::{FromReply, PeerReply, TabletCall, TabletReply, call_tablet, unsupported};
use crate::peer_check::check_peer;
use crate::protocol::{PeerConnector, RegionIdentity, TabletAccess};
use crate::{ReplicationSettings, ReplicatorOptions};
use futures::{StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::{Error, ErrorKind, Reason, Result, RowRange};
use tidemark_catalog::{Catalog, CatalogView, LinkRecord, LinkState, TableRecord};
use tidemark_proto::replication::task::Step;
use tidemark_proto::replication::{Family, Pinned, RegionRequest, Rows, Splits, Task, Waiting};
use tidemark_runtime::SharedClock;

/// Tablets that are called at a time.
const TABLET_CONCURRENCY: usize = 16;

/// Coordinates this node's verifications, and serves those of other regions.
pub(crate) struct Verifier {
    pub(super) catalog: Catalog,
    pub(super) tablets: Arc<dyn TabletAccess>,
    pub(super) peers: Arc<dyn PeerConnector>,
    pub(super) clock: SharedClock,
    /// How long a call waits for the regions to reach a cut.
    pub(super) timeout: Duration,
    /// The time of the latest cut that this node has chosen.
    pub(super) last_cut_ms: Mutex<u64>,
}

impl Verifier {
    pub(crate) fn new(options: &ReplicatorOptions, settings: &ReplicationSettings) -> Verifier {
        Verifier {
            catalog: options.catalog.clone(),
            tablets: options.tablets.clone(),
            peers: options.peers.clone(),
            clock: options.clock.clone(),
            timeout: Duration::from_millis(settings.admin_timeout_ms),
            last_cut_ms: Mutex::new(0),
        }
    }

    /// Serves [`crate::PeerCall::Verify`].
    pub(crate) async fn on_call(&self, from: &RegionIdentity, request: RegionRequest) -> Result<PeerReply> {
        let view = self.catalog.view();
        check_peer(&view, from)?;
        let table = view.table(&request.table);
        let is_same_link = |table: &&TableRecord| table.links.get(&from.name).is_some_and(|l| l.token == request.token);
        let table = table.filter(is_same_link).ok_or_else(|| {
            let why = format!("region {} does not have this link with {}", view.region_name, from.name);
            blocked(&request.table, why)
        })?;
        if request.compared {
            check_link(&view, table, &from.name)?;
        }
        self.serve(&view, table, request.task).await
    }

    /// Runs a step in this region.
    pub(super) async fn serve(&self, view: &CatalogView, table: &TableRecord, mut task: Task) -> Result<PeerReply> {
        let first = task.rows.first().map(range_of).unwrap_or_default();
        match task.step {
            Some(Step::Splits(limit)) => Ok(PeerReply::Splits(splits(view, table, &first, limit))),
            Some(Step::Pin(())) => {
                task.revision = table.revision;
                let pinned: Vec<Pinned> = self.call_overlapping(view, table, &task).await?;
                Ok(PeerReply::Pinned(Pinned {
                    hlc: pinned.iter().map(|pinned| pinned.hlc).max().unwrap_or(0),
                    epoch: pinned.iter().map(|pinned| pinned.epoch).max().unwrap_or(0),
                    revision: table.revision,
                    families: families(table),
                }))
            }
            Some(Step::Close(()) | Step::Await(())) => {
                let all: Vec<Waiting> = self.call_overlapping(view, table, &task).await?;
                let waiting = all.into_iter().max_by_key(|w| (w.quarantined, w.region));
                Ok(PeerReply::Waiting(waiting.unwrap_or_default()))
            }
            Some(Step::Digest(_) | Step::List(_)) => {
                let tablet = view.route(table.id, &first.start).ok_or_else(no_tablet)?.id;
                let scanned = call_tablet(&*self.tablets, &self.clock, tablet, TabletCall::Verify(task));
                scanned.await.map(PeerReply::Scanned)
            }
            None => Err(unsupported()),
        }
    }

    /// Sends the task to every tablet that has some of its rows.
    async fn call_overlapping<R>(&self, view: &CatalogView, table: &TableRecord, task: &Task) -> Result<Vec<R>>
    where
        R: FromReply<TabletReply>,
    {
        let mut calls = Vec::new();
        for tablet in view.tablets_of(table.id) {
            let clipped = task.rows.iter().map(|rows| range_of(rows).intersect(&tablet.range));
            let rows: Vec<Rows> = clipped.filter(|rows| !rows.is_empty()).map(rows_of).collect();
            if !rows.is_empty() {
                let (tablet, task) = (tablet.id, Task { rows, ..task.clone() });
                let (tablets, clock) = (&*self.tablets, &self.clock);
                calls.push(async move { call_tablet(tablets, clock, tablet, TabletCall::Verify(task)).await });
            }
        }
        stream::iter(calls).buffered(TABLET_CONCURRENCY).try_collect().await
    }
}

pub(super) fn no_tablet() -> Error {
    Error::internal("a table's tablets do not cover every row")
}

/// The error when the state of a link prevents a comparison.
pub(super) fn blocked(table: &str, why: String) -> Error {
    Error::new(ErrorKind::FailedPrecondition, Reason::LinkNotReady, why)
        .object(format!("table {table}"))
        .action(format!(
            "in each region, follow the advice of: tidemark replication status {table}; then verify again"
        ))
}

/// Fails unless the link with `peer` exists and can bring both regions to a cut.
pub(super) fn check_link<'a>(view: &CatalogView, table: &'a TableRecord, peer: &str) -> Result<&'a LinkRecord> {
    let (name, here) = (&table.name, &view.region_name);
    let link = table.links.get(peer).ok_or_else(|| {
        let why = format!("table {name} is not replicated with {peer}");
        Error::new(ErrorKind::FailedPrecondition, Reason::NotReplicated, why)
            .object(format!("table {name}"))
            .action(format!("tidemark replication enable {name} --peer {peer}"))
    })?;
    let resync = format!("in the region whose data is intact: tidemark replication resync {name} --peer OTHER");
    let wait = format!("wait until the copy has ended: tidemark replication status {name}");
    let (state, action) = match link.state() {
        LinkState::Expired { .. } => ("has expired", resync),
        LinkState::RolledBack(_) => ("is blocked, because one of them was rolled back", resync),
        LinkState::Preparing => ("is still copying the table", wait),
        _ if table.unfinished_round().is_some() => ("is still copying the table", wait),
        _ if table.lacks_data(peer) => ("has missed writes", resync),
        LinkState::Paused => {
            let resume = format!("run in region {here}: tidemark replication resume {name} --peer {peer}");
            ("is paused", resume)
        }
        LinkState::Enabled => return Ok(link),
    };
    Err(blocked(name, format!("the link from {here} to {peer} {state}")).action(action))
}

fn splits(view: &CatalogView, table: &TableRecord, rows: &RowRange, limit: u32) -> Splits {
    let tablets = view.overlapping(table.id, rows).into_iter().skip(1);
    let starts = tablets.map(|tablet| tablet.range.start.clone());
    Splits {
        rows: starts.take(limit as usize).collect(),
    }
}

fn families(table: &TableRecord) -> Vec<Family> {
    let settings = table.families.iter().map(|family| &family.settings);
    let mut families: Vec<Family> = settings
        .map(|family| Family {
            name: family.name.clone(),
            id: family.id.0,
            ttl_micros: family.ttl_micros,
        })
        .collect();
    families.sort_by(|a, b| a.name.cmp(&b.name));
    families
}
