//! Waiting until the peer regions have a write.
//!
//! A write only asks for a receipt, and the wait is a separate read-only call. So a slow peer can neither make a write
//! time out and be retried, nor make the client fail over.

use crate::error::{ClientError, Result};
use crate::rpc::call::Call;
use crate::rpc::retry::Idempotency;
use crate::rpc::target::Target;
use crate::table::Table;
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::{ErrorKind, Reason};
use tidemark_proto::v1;
use tokio::time::Instant;

/// The longest wait.
const WAIT_MAX: Duration = Duration::from_secs(24 * 3_600);
/// The longest wait that a server grants per request.
pub(super) const REQUEST_WAIT_MAX: Duration = Duration::from_secs(20);
/// How much longer than its wait a request may take.
const REQUEST_MARGIN: Duration = Duration::from_secs(1);
/// Pause between two requests of one wait.
const PAUSE: Duration = Duration::from_millis(50);

/// The result of writes that are durable in the region that took them; see [`Table::wait_for_peer`].
#[derive(Clone, Debug)]
#[must_use = "the peers may not have the write"]
pub struct Durable<T> {
    /// The result of the operation, which holds whatever `peer` says.
    pub value: T,
    /// `Ok` if every peer region has the writes. Otherwise an error with the reason `PEER_PENDING`: they are still
    /// being replicated, and must not be repeated unless they are idempotent.
    pub peer: Result<()>,
}

/// Why a region has not confirmed receipts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Doubt {
    /// The region may still confirm the receipts.
    Pending,
    /// The region will never confirm the receipts, for example because it has been replaced as the owner, or has no
    /// link any more.
    Permanent,
    /// The region's links have expired, so only a resync can ship the writes.
    Expired,
    /// The region has restarted or has a new link, and cannot vouch for earlier writes.
    Forgotten,
}

type Confirmation = std::result::Result<(), (Doubt, ClientError)>;

/// The receipts that can share a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Origin {
    /// The position in the client's list of regions.
    region_index: usize,
    region: u32,
    table_id: u64,
    epoch: u32,
    owner_epoch: u32,
    link: u64,
}

/// What the receipts of one origin cover.
#[derive(Clone, Debug)]
struct Written {
    ranges: BTreeSet<(Bytes, Option<Bytes>)>,
    /// The time at which the earliest receipt was issued.
    issued_ms: u64,
}

/// The receipts of completed writes; see [`Table::collecting_receipts`]. Their size depends on the number of tablets,
/// not of writes.
#[derive(Clone, Debug, Default)]
pub struct Receipts {
    written: BTreeMap<Origin, Written>,
    /// A server acknowledged a write without a receipt.
    is_incomplete: bool,
}

impl Receipts {
    /// Adds the receipts of other writes to the same table.
    pub fn merge(&mut self, other: Receipts) {
        self.is_incomplete |= other.is_incomplete;
        for (origin, written) in other.written {
            self.add(origin, written.issued_ms, written.ranges);
        }
    }

    /// Adds the receipt in a response of the region with this index.
    pub(crate) fn record(&mut self, region_index: usize, status: Option<&v1::PeerStatus>) {
        let Some(receipt) = status.and_then(|status| status.receipt.as_ref()) else {
            self.is_incomplete = true;
            return;
        };
        let origin = Origin {
            region_index,
            region: receipt.region,
            table_id: receipt.table_id,
            epoch: receipt.epoch,
            owner_epoch: receipt.owner_epoch,
            link: receipt.link,
        };
        let ranges = receipt
            .ranges
            .iter()
            .map(|range| (range.start.clone(), range.end.clone()));
        self.add(origin, receipt.issued_ms, ranges);
    }

    /// Makes the receipts outlast restarts and new links. They then confirm only that the peers have whatever the
    /// region has in their ranges.
    pub(crate) fn renew(&mut self) {
        for (origin, written) in std::mem::take(&mut self.written) {
            self.add(
                Origin {
                    link: u64::MAX,
                    ..origin
                },
                u64::MAX,
                written.ranges,
            );
        }
    }

    fn add(&mut self, origin: Origin, issued_ms: u64, ranges: impl IntoIterator<Item = (Bytes, Option<Bytes>)>) {
        let written = self.written.entry(origin).or_insert(Written {
            ranges: BTreeSet::new(),
            issued_ms,
        });
        written.ranges.extend(ranges);
        written.issued_ms = written.issued_ms.min(issued_ms);
    }
}

impl Table {
    /// Runs `write`, and then waits up to `timeout` (at most a day) until every peer region has the writes that it has
    /// completed through the given handle. That takes about one round trip between the regions.
    ///
    /// For continuous ingest, use [`WriterOptions::wait_for_peer`](crate::WriterOptions::wait_for_peer).
    ///
    /// ```no_run
    /// # async fn example(table: tidemark_client::Table) -> Result<(), tidemark_client::ClientError> {
    /// let timeout = std::time::Duration::from_secs(5);
    /// let add = |table: tidemark_client::Table| async move { table.increment("account-7", "m", "credit", 20).await };
    /// let credit = table.wait_for_peer(timeout, add).await?;
    /// match credit.peer {
    ///     Ok(()) => println!("{} in every region", credit.value),
    ///     Err(pending) => println!("{} in this region: {pending}", credit.value),
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// Only those of `write`. On a table without a live link, its writes fail with `NOT_REPLICATED` and have no effect.
    pub async fn wait_for_peer<T, F>(&self, timeout: Duration, write: impl FnOnce(Table) -> F) -> Result<Durable<T>>
    where
        F: Future<Output = Result<T>>,
    {
        let table = self.collecting_receipts();
        let value = write(table.clone()).await?;
        let peer = self.confirm(table.take_receipts(), timeout).await;
        Ok(Durable { value, peer })
    }

    /// Returns a handle that collects the receipts of its writes, and of those of its clones and of its writers that do
    /// not wait for the peers themselves. [`Table::confirm`] can then wait for the peers any time later, so a long
    /// outage of a peer neither stops the writes nor takes memory.
    ///
    /// On a table without a live link, the writes fail with `NOT_REPLICATED` and have no effect.
    pub fn collecting_receipts(&self) -> Table {
        Table {
            receipts: Some(Arc::new(Mutex::default())),
            ..self.clone()
        }
    }

    /// Removes and returns the receipts of the writes that have completed since the last call. There are none unless
    /// the handle is [collecting them](Table::collecting_receipts).
    pub fn take_receipts(&self) -> Receipts {
        let receipts = self.receipts.as_ref();
        receipts
            .map(|receipts| std::mem::take(&mut *receipts.lock()))
            .unwrap_or_default()
    }

    /// The request field `wait_for_peer_ms`.
    pub(crate) fn wait_for_peer_ms(&self) -> Option<u32> {
        self.receipts.is_some().then_some(0)
    }

    /// Keeps the receipt of a write that `target` has acknowledged.
    pub(crate) fn record_receipt(&self, target: &Target, status: Option<&v1::PeerStatus>) {
        if let Some(receipts) = &self.receipts {
            receipts.lock().record(target.region, status);
        }
    }

    /// Waits up to `timeout` (at most a day) until every peer region has the writes. The wait can be repeated.
    ///
    /// # Errors
    ///
    /// Every error has the reason `PEER_PENDING`. Its kind is `UNKNOWN_OUTCOME` if the region has restarted or was
    /// resynced since the writes: it may have lost them, and these receipts are never confirmed.
    pub async fn confirm(&self, receipts: Receipts, timeout: Duration) -> Result<()> {
        self.ask_origin(receipts, timeout).await.map_err(|(_, error)| error)
    }

    /// Asks for confirmation like [`Table::confirm`], and also says what waiting longer could bring.
    pub(crate) async fn ask_origin(&self, receipts: Receipts, timeout: Duration) -> Confirmation {
        if receipts.is_incomplete {
            return Err((Doubt::Permanent, self.pending("the server returned no receipt")));
        }
        let deadline = Instant::now() + timeout.min(WAIT_MAX);
        for (origin, Written { ranges, issued_ms }) in receipts.written {
            let receipt = v1::WriteReceipt {
                region: origin.region,
                table_id: origin.table_id,
                epoch: origin.epoch,
                owner_epoch: origin.owner_epoch,
                link: origin.link,
                issued_ms,
                ranges: ranges
                    .into_iter()
                    .map(|(start, end)| v1::RowRange { start, end })
                    .collect(),
            };
            let confirmed = self.confirm_in(origin.region_index, &receipt, deadline).await;
            confirmed
                .map_err(|(doubt, error)| (doubt, error.at(&self.shared.regions[origin.region_index].name(), "")))?;
        }
        Ok(())
    }

    /// Asks the region that took the writes, until the deadline.
    async fn confirm_in(&self, region: usize, receipt: &v1::WriteReceipt, deadline: Instant) -> Confirmation {
        loop {
            let until = deadline.min(Instant::now() + REQUEST_WAIT_MAX);
            let attempt = |target: Target| async move {
                let request = v1::WaitForPeerRequest {
                    table: self.name.to_string(),
                    receipt: Some(receipt.clone()),
                    timeout_ms: until.saturating_duration_since(Instant::now()).as_millis().max(1) as u32,
                };
                Ok(target.data().wait_for_peer(target.request(request)).await?.into_inner())
            };
            let call = Call {
                region: Some(region),
                timeout: REQUEST_WAIT_MAX + REQUEST_MARGIN,
                deadline: until + REQUEST_MARGIN,
                ..self.call(None, Idempotency::ReadOnly)
            };
            let (cause, is_permanent) = match self.shared.call(call, attempt).await {
                Ok(status) if status.confirmed => return Ok(()),
                Ok(status) if status.permanent && status.expired => {
                    return Err((Doubt::Expired, self.pending(&status.cause)));
                }
                Ok(status) => (status.cause, status.permanent),
                Err(error) if error.reason() == Reason::OriginRolledBack => {
                    let lost = ClientError::new(
                        ErrorKind::UnknownOutcome,
                        Reason::PeerPending,
                        error.message().to_owned(),
                    );
                    let action = "read the rows to check, or repeat the write if it is idempotent";
                    return Err((Doubt::Forgotten, lost.with_action(action)));
                }
                Err(error) => {
                    let may_pass = error.kind().is_retryable() || error.kind() == ErrorKind::DeadlineExceeded;
                    (format!("the region cannot be asked: {}", error.message()), !may_pass)
                }
            };
            if is_permanent {
                return Err((Doubt::Permanent, self.pending(&cause)));
            }
            if Instant::now() + PAUSE >= deadline {
                return Err((Doubt::Pending, self.pending(&cause)));
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    fn pending(&self, cause: &str) -> ClientError {
        let message = format!("the write is durable in this region, but not confirmed in its peers: {cause}");
        ClientError::new(ErrorKind::DeadlineExceeded, Reason::PeerPending, message).with_action(format!(
            "do not repeat the write; check: tidemark replication status {}",
            self.name
        ))
    }
}
