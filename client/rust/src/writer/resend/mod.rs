//! Keeps a writer's acknowledged rows until the peers have them, and resends them if their region fails (ADR 82).
//!
//! ```text
//! for each region, while it has rows at risk:
//!   ask it to confirm them                       confirmed: forget them
//!   if it fails, has been left, or never will:   send them to the other regions, and forget those that arrive
//!   decide about the rest                        see `Standing::decide`
//! ```
//! Resending is harmless at any time (INV-124), so it needs no proof that the region is lost and does not wait for a
//! promotion. Mere lag does not start it: an operator may have paused the link.

mod deliver;
mod retained;

pub(super) use retained::Lost;

use super::options::{WhenFull, WriterOptions};
use super::stats::WriterStats;
use crate::error::{ClientError, Result};
use crate::rpc::retry::Idempotency;
use crate::rpc::routing::RoutingView;
use crate::table::Table;
use crate::table::peer_wait::{Doubt, Receipts};
use bytes::Bytes;
use deliver::{Delivered, deliver};
use futures::StreamExt;
use parking_lot::Mutex;
use retained::{Committed, Retained};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tidemark_base::{ErrorKind, PackedBatch, Reason};
use tidemark_proto::v1;
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

/// The interval between two confirmations. Each confirmation costs the region a read barrier for every tablet that was
/// written.
const CONFIRM_INTERVAL: Duration = Duration::from_secs(1);
/// A confirmation takes as long as the lag is.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a region that is failing, or has been left, may take to confirm.
const GRACE: Duration = Duration::from_millis(500);
/// How often a wait looks at the results of the client's probes.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A region that still takes the writes this long after it has ruled out a confirmation has lost only its link.
const UNLINKED_AFTER: Duration = Duration::from_secs(10);
/// How long `close` waits for a region that seems to work. The probes may need that long to see that it does not.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
const RESENT_BATCHES_MAX: usize = 256;
const RESENT_BYTES_MAX: usize = 4 << 20;

/// What the client's probes say about a region.
#[derive(Clone, Copy, Debug)]
struct Standing {
    is_failing: bool,
    /// The table's writes go elsewhere.
    is_left: bool,
}

/// What becomes of unconfirmed rows that have not been resent.
#[derive(Debug, PartialEq, Eq)]
enum Decision {
    Keep,
    /// The next flush reports those that cannot be resent.
    Report,
    /// The rows' region works, so its feed or its resync will ship the rows. The writer asks the region again.
    Renew,
    /// The table is no longer replicated.
    Forget,
}

impl Standing {
    fn is_suspect(self) -> bool {
        self.is_failing || self.is_left
    }

    /// `lasted` is how long the region has given this answer.
    fn decide(self, doubt: Doubt, lasted: Duration) -> Decision {
        match doubt {
            _ if self.is_left && self.is_failing => Decision::Report,
            _ if self.is_failing => Decision::Keep,
            Doubt::Permanent | Doubt::Expired if self.is_left => Decision::Report,
            Doubt::Permanent if lasted >= UNLINKED_AFTER => Decision::Forget,
            Doubt::Forgotten => Decision::Renew,
            Doubt::Permanent | Doubt::Expired | Doubt::Pending => Decision::Keep,
        }
    }
}

#[derive(Debug)]
pub(super) struct Resender {
    table: Table,
    bytes_max: usize,
    when_full: WhenFull,
    retained: Mutex<Retained>,
    is_closing: AtomicBool,
    /// Signals the changes that someone may wait for.
    changes: watch::Sender<()>,
}

impl Resender {
    pub(super) fn new(table: Table, options: &WriterOptions) -> Resender {
        Resender {
            retained: Mutex::new(Retained::new(table.shared.regions.len())),
            table,
            bytes_max: options.retained_bytes_max,
            when_full: options.when_full,
            is_closing: AtomicBool::new(false),
            changes: watch::Sender::new(()),
        }
    }

    pub(super) fn spawn_watchers(self: &Arc<Self>, tasks: &mut JoinSet<()>) {
        if self.table.signs_commits {
            for region in self.regions() {
                tasks.spawn(self.clone().watch(region));
            }
        }
    }

    /// Keeps the rows that `response` acknowledges. Call it before their tickets resolve.
    pub(super) fn retain(&self, view: &Arc<RoutingView>, sent: &PackedBatch, response: &v1::WriteResponse) {
        // A slice would keep its whole buffer alive.
        let copy = |bytes: &Bytes| Bytes::copy_from_slice(bytes);
        for commit in &response.commits {
            let (packed, rows) = if commit.packed.is_empty() {
                (sent.bytes(), sent.rows_len())
            } else {
                let parsed = PackedBatch::parse(commit.packed.clone());
                (&commit.packed, parsed.map_or(sent.rows_len(), |batch| batch.rows_len()))
            };
            let batch = Committed {
                commit: v1::SignedCommit {
                    packed: copy(packed),
                    commit_ts: copy(&commit.commit_ts),
                    signatures: commit.signatures.iter().map(copy).collect(),
                },
                rows: rows as u64,
                view: view.clone(),
                refusal: None,
            };
            let mut retained = self.retained.lock();
            let was_idle = !retained.is_at_risk(view.region);
            retained.push(batch, response.peer.as_ref());
            if self.when_full == WhenFull::Continue && retained.bytes > self.bytes_max {
                if retained.rows_dropped() == 0 {
                    tracing::warn!(table = %self.table.name, "a peer lags; the writer cannot keep all rows for it");
                }
                retained.shrink_to(self.bytes_max, view.region);
            }
            let wakes = was_idle || self.is_hurried(&retained);
            drop(retained);
            if wakes {
                self.changes.send_replace(());
            }
        }
    }

    /// Whether a write must [wait](Resender::wait_for_room).
    pub(super) fn is_blocking(&self) -> bool {
        self.when_full == WhenFull::Wait && self.retained.lock().bytes > self.bytes_max
    }

    pub(super) async fn wait_for_room(&self) -> Result<()> {
        let limit = self.table.shared.options.retry.deadline;
        let waited = timeout(limit, self.until(|retained| retained.bytes <= self.bytes_max)).await;
        waited.map_err(|_| {
            let message = "the writer's memory is full of rows that no peer has confirmed; this one was not written";
            ClientError::new(ErrorKind::Busy, Reason::RpoExceeded, message).with_action(format!(
                "see tidemark replication status {}, or accept the risk with WhenFull::Continue",
                self.table.name
            ))
        })
    }

    pub(super) fn take_lost(&self) -> Vec<Lost> {
        std::mem::take(&mut self.retained.lock().lost)
    }

    pub(super) fn stats(&self) -> WriterStats {
        let retained = self.retained.lock();
        WriterStats {
            rows_at_risk: retained.rows + retained.rows_dropped(),
            rows_unprotected: retained.rows_dropped(),
            rows_resent: retained.rows_resent,
            retained_bytes: retained.bytes,
            ..WriterStats::default()
        }
    }

    /// Waits for the rows at risk while that can help, and then gives up the rest.
    pub(super) async fn close(&self) {
        self.is_closing.store(true, Ordering::Relaxed);
        self.changes.send_replace(());
        let began = Instant::now();
        let is_at_risk = |region: &usize| self.retained.lock().is_at_risk(*region);
        while self
            .regions()
            .filter(is_at_risk)
            .any(|region| began.elapsed() < self.close_timeout(region))
        {
            let is_safe = |retained: &Retained| !self.regions().any(|region| retained.is_at_risk(region));
            let _ = timeout(POLL_INTERVAL, self.until(is_safe)).await;
        }
        for region in self.regions().filter(is_at_risk) {
            if self.when_full == WhenFull::Wait || self.standing(region).is_suspect() {
                self.retained.lock().cut(region);
                self.report(region, |_| true);
            } else {
                let rows = self.stats().rows_at_risk;
                tracing::warn!(table = %self.table.name, rows, "closing a writer whose rows no peer has confirmed");
            }
        }
    }

    fn close_timeout(&self, region: usize) -> Duration {
        if self.when_full == WhenFull::Wait || self.standing(region).is_suspect() {
            self.table.shared.options.retry.deadline.max(CLOSE_TIMEOUT)
        } else {
            CLOSE_TIMEOUT
        }
    }

    fn regions(&self) -> std::ops::Range<usize> {
        0..self.table.shared.regions.len()
    }

    fn is_hurried(&self, retained: &Retained) -> bool {
        retained.bytes > self.bytes_max / 2 || self.is_closing.load(Ordering::Relaxed)
    }

    async fn until(&self, condition: impl Fn(&Retained) -> bool) {
        let _ = self
            .changes
            .subscribe()
            .wait_for(|()| condition(&self.retained.lock()))
            .await;
    }

    fn standing(&self, region: usize) -> Standing {
        let shared = &self.table.shared;
        let is_failing = shared.read_failover(|failover, _| failover.is_failing(region));
        let placement = shared.placement(&self.table.name, None, Idempotency::Idempotent);
        Standing {
            is_failing,
            is_left: !placement.includes(region),
        }
    }

    async fn watch(self: Arc<Self>, region: usize) {
        loop {
            self.until(|retained| retained.is_at_risk(region)).await;
            let _ = timeout(CONFIRM_INTERVAL, self.until(|retained| self.is_hurried(retained))).await;
            self.settle(region).await;
            self.changes.send_replace(());
        }
    }

    /// Runs until the rows that the region has acknowledged so far are no longer at risk.
    async fn settle(&self, region: usize) {
        let mut receipts = Receipts::default();
        let mut answer = (Doubt::Pending, Instant::now());
        loop {
            receipts.merge(self.retained.lock().cut(region));
            let Some(doubt) = self.confirm(region, receipts.clone()).await else {
                self.retained.lock().release(region, |_| true);
                return;
            };
            if doubt != answer.0 {
                answer = (doubt, Instant::now());
            }
            if doubt != Doubt::Pending || self.standing(region).is_suspect() {
                // The wait may have lasted as long as the link has stalled.
                receipts.merge(self.retained.lock().cut(region));
                self.resend(region).await;
            }
            match self.standing(region).decide(doubt, answer.1.elapsed()) {
                Decision::Keep => {}
                Decision::Report => self.report(region, |batch| batch.refusal.is_some()),
                Decision::Renew => receipts.renew(),
                Decision::Forget => drop(self.retained.lock().release(region, |_| true)),
            }
            if self.retained.lock().is_settled(region) {
                return;
            }
            self.changes.send_replace(());
            sleep(GRACE).await;
        }
    }

    /// Returns `None` if the peers have the rows. Ends early if the region becomes suspect.
    async fn confirm(&self, region: usize, receipts: Receipts) -> Option<Doubt> {
        let suspected = async {
            while !self.standing(region).is_suspect() {
                sleep(POLL_INTERVAL).await;
            }
            sleep(GRACE).await;
        };
        tokio::select! {
            biased;
            answer = self.table.ask_origin(receipts, CONFIRM_TIMEOUT) => answer.err().map(|(doubt, _)| doubt),
            () = suspected => Some(Doubt::Pending),
        }
    }

    async fn resend(&self, region: usize) {
        let numbers = self.retained.lock().to_resend(region);
        let window = &Semaphore::new(RESENT_BYTES_MAX);
        let send = |number: u64| async move {
            let batch = self.retained.lock().get(region, number)?.clone();
            let _permit = window.acquire_many(batch.bytes().min(RESENT_BYTES_MAX) as u32).await;
            Some((number, deliver(&self.table, region, &batch.commit).await))
        };
        let mut sends = futures::stream::iter(numbers)
            .map(send)
            .buffer_unordered(RESENT_BATCHES_MAX);
        let mut progressed = Instant::now();
        let mut rows = 0;
        while let Some(sent) = sends.next().await {
            let mut retained = self.retained.lock();
            match sent {
                Some((number, Delivered::Stored)) => {
                    let stored = retained.remove(region, number).map_or(0, |batch| batch.rows);
                    retained.rows_resent += stored;
                    rows += stored;
                    progressed = Instant::now();
                }
                Some((number, Delivered::Refused(error))) => {
                    if let Some(batch) = retained.get(region, number) {
                        batch.refusal = Some(error);
                    }
                }
                // The peers are down too. The region itself may be back before them.
                Some((_, Delivered::Later)) if progressed.elapsed() > self.table.shared.options.request_timeout => {
                    break;
                }
                Some((_, Delivered::Later)) | None => {}
            }
        }
        if rows > 0 {
            let from = self.table.shared.regions[region].name();
            tracing::info!(table = %self.table.name, %from, rows, "resent unconfirmed rows to the other regions");
        }
    }

    /// Gives up the selected batches and the dropped rows, for the next flush to report.
    fn report(&self, region: usize, select: fn(&Committed) -> bool) {
        let name = self.table.shared.regions[region].name();
        let (kind, action) = if self.standing(region).is_suspect() {
            let action = "they come back with that region; to have them sooner, write them again unless they have been \
                          corrected or deleted since";
            (ErrorKind::UnknownOutcome, action)
        } else {
            (
                ErrorKind::DeadlineExceeded,
                "do not repeat the writes; check: tidemark replication status",
            )
        };
        let lost = |cause: &str, rows, batch| {
            let message = format!("region {name} has acknowledged rows that its peers may lack: {cause}");
            let error = ClientError::new(kind, Reason::PeerPending, message).with_action(action);
            Lost { error, rows, batch }
        };
        let mut retained = self.retained.lock();
        let (batches, dropped) = retained.release(region, select);
        let rows = dropped + batches.iter().map(|batch| batch.rows).sum::<u64>();
        if dropped > 0 {
            retained
                .lost
                .push(lost("they exceeded retained_bytes_max", dropped, None));
        }
        for mut batch in batches {
            let refusal = batch.refusal.take();
            let cause = refusal.as_ref().map_or("the writer was closed", ClientError::message);
            retained.lost.push(lost(cause, batch.rows, Some(batch)));
        }
        if rows > 0 {
            tracing::warn!(table = %self.table.name, region = %name, rows, "acknowledged rows could not be resent");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_are_forgotten_only_while_their_region_works() {
        let decide = |is_failing, is_left, doubt| Standing { is_failing, is_left }.decide(doubt, UNLINKED_AFTER);
        for doubt in [Doubt::Pending, Doubt::Permanent, Doubt::Expired, Doubt::Forgotten] {
            assert_eq!(decide(true, false, doubt), Decision::Keep);
            assert_eq!(decide(true, true, doubt), Decision::Report);
        }
        assert_eq!(decide(false, false, Doubt::Expired), Decision::Keep);
        assert_eq!(
            decide(false, true, Doubt::Permanent),
            Decision::Report,
            "a deposed owner"
        );
        assert_eq!(
            decide(false, true, Doubt::Forgotten),
            Decision::Renew,
            "a failback after a resync"
        );
    }
}
