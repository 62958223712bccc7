//! Waits until a tablet has every write up to a time, so that a read as of it is the same in all regions (R26).

use super::Replicator;
use crate::call::PeerCall;
use crate::protocol::RegionIdentity;
use futures::future::{join, join_all};
use std::time::Duration;
use tidemark_base::{CopyUse, Error, ErrorKind, Hlc, Reason, Result};
use tidemark_catalog::{CatalogView, TableRecord};
use tidemark_proto::replication::{RegionRequest, Rows, Task, task::Step};
use tidemark_runtime::mutant;
use tidemark_tablet::Tablet;

/// The delay between two looks at the tablet.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The delay between two requests to a peer.
const REQUEST_INTERVAL: Duration = Duration::from_secs(1);

impl Replicator {
    /// Returns once no write at or below `hlc` can still reach `tablet`, which this node leads.
    ///
    /// Errors: COPY_INCOMPLETE; LINK_NOT_READY if a peer has not delivered its writes within `timeout`.
    pub async fn await_writes_through(&self, tablet: &Tablet, hlc: Hlc, timeout: Duration) -> Result<()> {
        let view = self.inner.catalog.view();
        let dropped = || Error::new(ErrorKind::NotFound, Reason::TableNotFound, "the table was dropped");
        let table = view.table_by_id(tablet.descriptor().table).ok_or_else(dropped)?;
        table.check((view.region, &view.region_name), CopyUse::Backup)?;
        // The tablet knows nothing of an expired link.
        if let Some((peer, _)) = table.links.iter().find(|(_, link)| link.state().is_expired()) {
            return Err(writes_missing(table, peer));
        }
        let arrived = async {
            while !tablet.close_through(hlc).await?
                || !(tablet.peers_behind(hlc).is_empty() || mutant!(AsOfIgnoresPeers))
            {
                tokio::time::sleep(POLL_INTERVAL).await;
                if tablet.is_retired() {
                    tablet.read_index().await?;
                }
            }
            Ok(())
        };
        tokio::select! {
            biased;
            arrived = arrived => arrived,
            _ = tokio::time::timeout(timeout, self.request_closes(&view, table, tablet, hlc)) => {
                let behind = tablet.peers_behind(hlc);
                Err(match table.links.iter().find(|(_, link)| behind.contains(&link.peer)) {
                    Some((peer, _)) => writes_missing(table, peer),
                    None => Error::unavailable(Reason::TabletBehind, "the tablet has not reached that time", POLL_INTERVAL),
                })
            }
        }
    }

    /// An idle peer closes a timestamp only every few minutes. A pin that has already ended makes it close one now.
    /// Never returns.
    async fn request_closes(&self, view: &CatalogView, table: &TableRecord, tablet: &Tablet, hlc: Hlc) {
        let range = &tablet.descriptor().range;
        loop {
            let (behind, mut calls) = (tablet.peers_behind(hlc), Vec::new());
            for (name, link) in &table.links {
                let is_needed = behind.contains(&link.peer) && self.check_address().is_ok();
                let Some(peer) = view.peers.get(name).filter(|_| is_needed) else {
                    continue;
                };
                let call = PeerCall::Verify(RegionRequest {
                    table: table.name.clone(),
                    token: link.token,
                    compared: false,
                    task: Task {
                        rows: vec![Rows {
                            start: range.start.clone(),
                            end: range.end.clone(),
                        }],
                        step: Some(Step::Pin(())),
                        ..Task::default()
                    },
                });
                let connection = self.inner.admin.peers.link(peer);
                calls.push(async move { connection.call(RegionIdentity::of(view), call).await });
            }
            join(join_all(calls), tokio::time::sleep(REQUEST_INTERVAL)).await;
        }
    }
}

fn writes_missing(table: &TableRecord, peer: &str) -> Error {
    let message = format!("region {peer} may have writes of that time that have not arrived here");
    Error::new(ErrorKind::FailedPrecondition, Reason::LinkNotReady, message)
        .object(format!("table {}", table.name))
        .action(format!(
            "retry when they have: tidemark replication status {}",
            table.name
        ))
}
