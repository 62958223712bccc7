//! `wait_for_peer_ms` and `WaitForPeer`: acknowledging a write only when the peer regions have it (INV-82).
//!
//! The node that the client called waits after the write has completed, and has released the write budget and its
//! place in a stream by then. The wait never fails the write: its result is a `PeerStatus` in the response.

use crate::context::{ServiceContext, TableView};
use crate::convert::{row_ranges, wire_range};
use crate::rpc::call::Call;
use crate::rpc::errors::Failure;
use std::time::Duration;
use tidemark_base::{Error, ErrorKind, Reason, ReplicationMode, RowRange, TableId};
use tidemark_proto::v1;
use tidemark_replication::{PeerPending, Receipt};

/// A wait ends this long before the call's deadline, so that the client gets the write's result instead of a timeout.
pub(super) const DEADLINE_MARGIN: Duration = Duration::from_millis(250);

/// A write's request to wait for the peers.
pub struct PeerWait {
    receipt: Receipt,
    timeout: Duration,
}

impl PeerWait {
    /// Prepares the wait that a request asks for, if any, for a write within `ranges`. Fails with `NOT_REPLICATED` if
    /// the table has no live link.
    pub fn prepare(
        table: &TableView,
        timeout_ms: Option<u32>,
        ranges: impl Iterator<Item = RowRange>,
    ) -> Result<Option<PeerWait>, Failure> {
        let Some(timeout_ms) = timeout_ms else { return Ok(None) };
        if table.schema.peers.is_empty() {
            let name = &table.name;
            let message =
                format!("table {name} has no live link, so no peer can confirm the write; nothing was written");
            let error = Error::new(ErrorKind::FailedPrecondition, Reason::NotReplicated, message)
                .object(format!("table {name}"))
                .action(format!(
                    "write without waiting for a peer, or see: tidemark replication status {name}"
                ));
            return Err(error.into());
        }
        Ok(Some(PeerWait::new(table, timeout_ms, ranges)))
    }

    /// Needs no live link.
    pub fn new(table: &TableView, timeout_ms: u32, ranges: impl Iterator<Item = RowRange>) -> PeerWait {
        let receipt = Receipt {
            table: table.id,
            epoch: table.schema.epoch,
            owner_epoch: 0,
            link: Receipt::link_of(&table.view, table.id),
            issued_ms: 0,
            covers_earlier: false,
            ranges: ranges.collect(),
        };
        let timeout = Duration::from_millis(timeout_ms.into());
        PeerWait { receipt, timeout }
    }

    /// Prepares the wait like [`PeerWait::prepare`], for a conditional write.
    pub fn prepare_conditional(
        table: &TableView,
        timeout_ms: Option<u32>,
        row: &[u8],
    ) -> Result<Option<PeerWait>, Failure> {
        let tablet = timeout_ms.and_then(|_| table.view.route(table.id, row));
        let mut wait = PeerWait::prepare(table, timeout_ms, tablet.into_iter().map(|tablet| tablet.range.clone()))?;
        let owner = table.view.table_by_id(table.id).and_then(|record| record.owner());
        // INV-89: only an active-passive table orders the writes of a former owner below those of its successor.
        if let (Some(wait), Some(ours)) = (
            &mut wait,
            owner.filter(|ours| ours.mode == ReplicationMode::ActiveActive),
        ) {
            wait.receipt.owner_epoch = ours.epoch - u32::from(ours.contested().is_some());
        }
        Ok(wait)
    }
}

/// Waits as the request asked. Call it once the write has completed.
pub async fn confirm(context: &ServiceContext, call: &Call, wait: Option<PeerWait>) -> Option<v1::PeerStatus> {
    let mut wait = wait?;
    wait.receipt.issued_ms = context.clock.now_ms();
    // Boxed to keep the future of every write small.
    Some(Box::pin(status(context, call, wait)).await.0)
}

/// Waits for the peers, and returns their status and whether the region may have lost the writes.
async fn status(context: &ServiceContext, call: &Call, wait: PeerWait) -> (v1::PeerStatus, bool) {
    let PeerWait { receipt, timeout } = wait;
    let timeout = timeout.min(call.remaining().saturating_sub(DEADLINE_MARGIN));
    // No row reached a tablet.
    if receipt.ranges.is_empty() {
        let nothing = v1::PeerStatus {
            cause: "nothing was written".to_owned(),
            permanent: true,
            ..Default::default()
        };
        return (nothing, false);
    }
    let pending = if timeout.is_zero() {
        Some(PeerPending {
            cause: "the request left no time to wait".to_owned(),
            permanent: false,
            may_be_lost: false,
        })
    } else {
        context.replicator.wait_for_peers(&receipt, timeout).await
    };
    let Some(pending) = pending else {
        let confirmed = v1::PeerStatus {
            confirmed: true,
            ..Default::default()
        };
        return (confirmed, false);
    };
    let view = context.catalog.view();
    let table = view.table_by_id(receipt.table);
    let expired = table.is_some_and(|table| !table.links.is_empty() && table.live_links().next().is_none());
    let receipt = v1::WriteReceipt {
        region: view.region.0.into(),
        table_id: receipt.table.0,
        epoch: receipt.epoch,
        owner_epoch: receipt.owner_epoch,
        link: receipt.link,
        issued_ms: receipt.issued_ms,
        ranges: receipt.ranges.iter().map(wire_range).collect(),
    };
    let status = v1::PeerStatus {
        confirmed: false,
        cause: pending.cause,
        permanent: pending.permanent,
        receipt: Some(receipt),
        expired,
    };
    (status, pending.may_be_lost)
}

/// Handles `WaitForPeer`.
pub async fn wait_for_peer(
    context: &ServiceContext,
    call: &Call,
    request: v1::WaitForPeerRequest,
) -> Result<v1::PeerStatus, Failure> {
    let receipt = request.receipt.unwrap_or_default();
    let ranges = row_ranges(&receipt.ranges)?;
    let table = context.with_table(&request.table, |table| Ok(table.clone())).await?;
    if ranges.is_empty() || (u32::from(table.view.region.0), table.id) != (receipt.region, TableId(receipt.table_id)) {
        let error = Error::invalid(
            Reason::RequestInvalid,
            "the receipt is not from this table in this region",
        );
        return Err(error
            .action("send the unchanged receipt to the region that took the write")
            .into());
    }
    let wait = PeerWait {
        receipt: Receipt {
            table: table.id,
            epoch: receipt.epoch,
            owner_epoch: receipt.owner_epoch,
            link: receipt.link,
            issued_ms: receipt.issued_ms,
            covers_earlier: false,
            ranges,
        },
        timeout: Duration::from_millis(request.timeout_ms.into()),
    };
    let (status, may_be_lost) = status(context, call, wait).await;
    if may_be_lost {
        let message = format!("the region may have lost the write: {}", status.cause);
        let error = Error::new(ErrorKind::FailedPrecondition, Reason::OriginRolledBack, message);
        return Err(error
            .action("read the rows to check, or repeat the write if it is idempotent")
            .into());
    }
    Ok(status)
}
