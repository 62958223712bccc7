//! Waits until the peers have the writes that some tablets have acknowledged (INV-82, ADR 53).
//!
//! The wait is separate from the write and has no side effects. So it can be repeated at a new leader or at the
//! children of a split, and none of its failures can make a completed write look failed.
//!
//! A tablet confirms whatever it has, so it cannot notice that a write is gone. A receipt therefore holds only while
//! the link is the same, and a node that has run since the write takes part. Old or empty disks need a restart.

use crate::call::{FromReply, TabletCall};
use crate::protocol::TabletAccess;
use crate::status::lag::millis;
use futures::future::join_all;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::{RegionId, Result, RowRange, TableId, TabletId};
use tidemark_catalog::{Catalog, CatalogView};
use tidemark_proto::replication::{WaitRequest, WaitResponse};
use tidemark_runtime::SharedClock;
use tidemark_tablet::{Tablet, Unconfirmed};
use tokio::sync::Semaphore;

/// The longest wait of one request. It is below the timeout of a call between nodes.
pub const PEER_WAIT_MAX: Duration = Duration::from_secs(20);
/// How long after the timeout a tablet may still report why the write is unconfirmed.
const RESPONSE_GRACE: Duration = Duration::from_millis(100);
/// Pause before a tablet is asked again, after a leader change or a split.
const RETRY_INTERVAL: Duration = Duration::from_millis(20);
/// The most calls that one node has waiting at tablets. They share connections with replication itself.
const CALLS_MAX: usize = 1 << 14;
/// How long before its receipt a write may have been committed. A retry is answered from its request ID for ten
/// minutes, a request takes up to 30 s, and clocks differ by up to 10 s.
const COMMIT_AGE_MS_MAX: u64 = 11 * 60_000;

/// Acknowledged writes of this region.
#[derive(Clone, Debug)]
pub struct Receipt {
    /// The table.
    pub table: TableId,
    /// The table's commit epoch before the writes.
    pub epoch: u32,
    /// See [`Tablet::wait_for_peers`].
    pub owner_epoch: u32,
    /// [`Receipt::link_of`] the table before the writes.
    pub link: u64,
    /// When the first of the writes had completed.
    pub issued_ms: u64,
    /// The receipt also stands for writes of any age before `issued_ms`, so it is not confirmed while a peer lacks
    /// discarded rows.
    pub covers_earlier: bool,
    /// Row ranges that cover the writes.
    pub ranges: Vec<RowRange>,
}

impl Receipt {
    /// The token of the table's latest link.
    pub fn link_of(view: &CatalogView, table: TableId) -> u64 {
        let links = view
            .table_by_id(table)
            .into_iter()
            .flat_map(|table| table.links.values());
        links.map(|link| link.token).max().unwrap_or(0)
    }

    /// None of the writes was committed before this time.
    fn oldest_ms(&self) -> u64 {
        if self.covers_earlier {
            0
        } else {
            self.issued_ms.saturating_sub(COMMIT_AGE_MS_MAX)
        }
    }
}

/// Why writes are not known to be in every peer region.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerPending {
    /// The cause, for people.
    pub cause: String,
    /// Waiting longer cannot help.
    pub permanent: bool,
    /// The region itself may have lost the writes.
    pub may_be_lost: bool,
}

fn may_be_lost(cause: &str) -> WaitResponse {
    WaitResponse {
        permanent: true,
        may_be_lost: true,
        cause: cause.to_owned(),
        ..WaitResponse::default()
    }
}

fn pending(response: &WaitResponse, view: &CatalogView) -> PeerPending {
    let mut peers = view.peers.iter();
    let name = peers.find(|(_, peer)| Some(u32::from(peer.region.0)) == response.peer);
    let cause = match (name, response.peer) {
        (Some((name, _)), _) => format!("region {name} {}", response.cause),
        (None, Some(_)) => format!("a peer {}", response.cause),
        (None, None) => response.cause.clone(),
    };
    PeerPending {
        cause,
        permanent: response.permanent,
        may_be_lost: response.may_be_lost,
    }
}

/// Serves [`TabletCall::WaitForPeers`].
pub(crate) async fn serve(tablet: &Tablet, request: WaitRequest) -> Result<WaitResponse> {
    if millis(tablet.node_uptime()) < request.uptime_min_ms {
        return Ok(may_be_lost("its nodes have restarted since the write"));
    }
    let timeout = Duration::from_millis(request.timeout_ms).min(PEER_WAIT_MAX);
    let unconfirmed = tablet
        .wait_for_peers(request.epoch, request.owner_epoch, request.oldest_ms, timeout)
        .await?;
    let (peer, cause): (Option<RegionId>, &str) = match unconfirmed {
        None => (None, ""),
        Some(Unconfirmed::NoPeers) => (None, "the table has no live link"),
        Some(Unconfirmed::Superseded(peer)) => (
            Some(peer),
            "has taken over by a failover, and files the write as a late write",
        ),
        Some(Unconfirmed::Contested) => (
            None,
            "the write overlapped a failover, so a conditional write of another region may replace it",
        ),
        Some(Unconfirmed::Copying(peer)) => (Some(peer), "is still receiving its initial copy"),
        Some(Unconfirmed::Quarantined(peer)) => (Some(peer), "has rows of the tablet in quarantine"),
        Some(Unconfirmed::Discarded(peer)) => (
            Some(peer),
            "has discarded quarantined rows of the tablet, and needs a resync from this region",
        ),
        Some(Unconfirmed::Behind(peer)) => (Some(peer), "has not acknowledged the write yet"),
    };
    Ok(WaitResponse {
        confirmed: unconfirmed.is_none(),
        permanent: unconfirmed.is_some_and(Unconfirmed::is_permanent),
        peer: peer.map(|peer| peer.0.into()),
        cause: cause.to_owned(),
        may_be_lost: false,
    })
}

/// Runs the waits of one node.
pub(crate) struct PeerWaiter {
    catalog: Catalog,
    tablets: Arc<dyn TabletAccess>,
    clock: SharedClock,
    calls: Semaphore,
}

impl PeerWaiter {
    pub(crate) fn new(catalog: Catalog, tablets: Arc<dyn TabletAccess>, clock: SharedClock) -> PeerWaiter {
        PeerWaiter {
            catalog,
            tablets,
            clock,
            calls: Semaphore::new(CALLS_MAX),
        }
    }

    /// Returns `None` once every peer has the writes.
    pub(crate) async fn wait(&self, receipt: &Receipt, timeout: Duration) -> Option<PeerPending> {
        let deadline = self.clock.monotonic() + timeout.min(PEER_WAIT_MAX);
        let mut confirmed: BTreeSet<TabletId> = BTreeSet::new();
        loop {
            let view = self.catalog.view();
            let is_written = |range: &RowRange| receipt.ranges.iter().any(|written| written.overlaps(range));
            let written = view
                .tablets_of(receipt.table)
                .filter(|tablet| is_written(&tablet.range));
            let mut tablets: Vec<TabletId> = written.map(|tablet| tablet.id).collect();
            if tablets.is_empty() {
                let cause = "the table no longer exists".to_owned();
                return Some(PeerPending {
                    cause,
                    permanent: true,
                    may_be_lost: false,
                });
            }
            tablets.retain(|tablet| !confirmed.contains(tablet));
            let responses = join_all(tablets.iter().map(|tablet| self.ask(*tablet, receipt, deadline))).await;
            // Checked last, because the wait may have outlasted a resync.
            if Receipt::link_of(&self.catalog.view(), receipt.table) > receipt.link {
                return Some(pending(
                    &may_be_lost("its link has been replaced since the write"),
                    &view,
                ));
            }
            let mut unconfirmed = Vec::new();
            for (tablet, response) in tablets.into_iter().zip(responses) {
                if response.confirmed {
                    confirmed.insert(tablet);
                } else {
                    unconfirmed.push(response);
                }
            }
            let worst = unconfirmed
                .into_iter()
                .max_by_key(|response| (response.may_be_lost, response.permanent, response.peer.is_some()))?;
            if worst.permanent || self.clock.monotonic() + RETRY_INTERVAL >= deadline {
                return Some(pending(&worst, &view));
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    async fn ask(&self, tablet: TabletId, receipt: &Receipt, deadline: Duration) -> WaitResponse {
        let remaining = || deadline.saturating_sub(self.clock.monotonic());
        let age_ms = self.clock.now_ms().saturating_sub(receipt.issued_ms);
        let has_restarted = millis(self.clock.monotonic()) < age_ms;
        let call = async {
            let _permit = self.calls.acquire().await;
            let call = TabletCall::WaitForPeers(WaitRequest {
                epoch: receipt.epoch,
                timeout_ms: millis(remaining()),
                owner_epoch: receipt.owner_epoch,
                uptime_min_ms: if has_restarted { age_ms } else { 0 },
                oldest_ms: receipt.oldest_ms(),
            });
            WaitResponse::from_reply(self.tablets.call(tablet, call).await?)
        };
        let cause = match tokio::time::timeout(remaining() + RESPONSE_GRACE, call).await {
            Ok(Ok(response)) => return response,
            Ok(Err(error)) => format!("{tablet} cannot be asked: {}", error.message()),
            Err(_) => format!("{tablet} did not respond in time"),
        };
        WaitResponse {
            cause,
            ..WaitResponse::default()
        }
    }
}
