//! [`Decoding`]: the memory in which reads decode series or load large cells, as slots of [`READ_BYTES_MAX`] (INV-131).
//!
//! ```text
//! latest   2/8   point reads of the latest values, so that they wait for nothing else
//! short    1/8   other point reads, and each tablet's part of an aggregate, count, digest or Flight page, at first
//! long     2/8   those of them that have run for SHORT_TIME
//! scans    3/8   scans, which keep their buffers while they wait for the client, unless others wait too
//! ```
//!
//! The cost of a read is not known beforehand, so each starts as a short one. If no long slot is free, it continues
//! until another read wants its slot. It is then cancelled, and restarts in a long slot. It cannot be suspended
//! instead, because it would keep its memory.
//!
//! A read that runs inline takes no slot: it reads at most 256 KiB per row, and there is one per core at most. Neither
//! does a read of a tablet that has only small cells; see `Tablet::reads_need_memory`.

use crate::rpc::slots::{Permit, Slots};
use bytes::Bytes;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::{Error, ErrorKind, Reason, Result};
use tidemark_tablet::READ_BYTES_MAX;

/// How long a read may keep a short slot that another one wants.
const SHORT_TIME: Duration = Duration::from_millis(100);
/// How often a read that has exceeded that time checks for such others.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The request's deadline ends a wait earlier. Waiters are bounded, because each holds a read or scan permit.
const WAIT_MAX: Duration = Duration::from_secs(24 * 3_600);
/// How long a scan waits. Its client resumes it after `BUSY`, and hears nothing while it waits.
const SCAN_WAIT: Duration = Duration::from_secs(2);
/// How long a scan may keep a slot that another one wants while its client reads nothing. Less than [`SCAN_WAIT`].
const SCAN_STALL: Duration = Duration::from_secs(1);

/// The slots of one node.
pub(crate) struct Decoding {
    latest: Slots,
    short: Slots,
    long: Slots,
    scans: Slots,
}

/// The slot of a running read, if it needs one. The read's thread must hold it, since it may outlive the request.
#[derive(Default)]
pub(crate) struct Slot {
    _permit: Option<Arc<Mutex<Permit>>>,
}

impl Decoding {
    /// Divides `bytes` into slots.
    pub(crate) fn new(bytes: usize) -> Decoding {
        let eighths = |count: usize| Slots::new((bytes / READ_BYTES_MAX * count / 8).max(1));
        Decoding {
            latest: eighths(2),
            short: eighths(1),
            long: eighths(2),
            scans: eighths(3),
        }
    }

    /// Waits for a slot for a read of the latest values.
    pub(crate) async fn latest(&self, principal: &Bytes) -> Result<Slot> {
        take(&self.latest, principal, WAIT_MAX).await.map(Slot::of)
    }

    /// Acquires a slot for a scan, or fails with `BUSY` after a wait.
    pub(crate) async fn scan(&self, principal: &Bytes) -> Result<Slot> {
        take(&self.scans, principal, SCAN_WAIT).await.map(Slot::of)
    }

    /// Runs a read of unknown length. `start` may be called twice, and dropping its future must cancel the read.
    pub(crate) async fn run<T, F>(&self, principal: &Bytes, start: impl Fn(Slot) -> F) -> Result<T>
    where
        F: Future<Output = Result<T>>,
    {
        let permit = Arc::new(Mutex::new(take(&self.short, principal, WAIT_MAX).await?));
        let held = Arc::downgrade(&permit);
        let mut promotion = std::pin::pin!(async {
            tokio::time::sleep(SHORT_TIME).await;
            take(&self.long, principal, WAIT_MAX).await
        });
        let mut reading = Box::pin(start(Slot { _permit: Some(permit) }));
        tokio::select! {
            biased;
            result = &mut reading => return result,
            long = &mut promotion => {
                let long = long?;
                match held.upgrade() {
                    Some(held) => *held.lock() = long,
                    None => drop(long),
                }
                return reading.await;
            }
            () = wanted_after(&self.short, SHORT_TIME) => drop(reading),
        }
        start(Slot::of(promotion.await?)).await
    }

    /// Returns when a scan that now begins to wait for its client should give up its slot.
    pub(crate) async fn scan_slot_wanted(&self) {
        wanted_after(&self.scans, SCAN_STALL).await;
    }
}

/// Returns once a read waits for one of the slots, but not before `grace` has passed.
async fn wanted_after(slots: &Slots, grace: Duration) {
    tokio::time::sleep(grace).await;
    loop {
        // Sleeps first, so that a short read for which a long slot is free takes that.
        tokio::time::sleep(POLL_INTERVAL).await;
        if slots.has_waiters() {
            return;
        }
    }
}

impl Slot {
    fn of(permit: Permit) -> Slot {
        Slot {
            _permit: Some(Arc::new(Mutex::new(permit))),
        }
    }
}

async fn take(slots: &Slots, principal: &Bytes, timeout: Duration) -> Result<Permit> {
    slots.take(principal, timeout, true).await.map_err(|held| {
        let message =
            format!("the caller runs {held} reads of series or large cells, which is its share of this node's memory");
        Error::new(ErrorKind::Busy, Reason::NodeBusy, message)
            .action("retry after the delay, with fewer concurrent requests, or raise node.memory")
            .retry_after(SHORT_TIME)
    })
}

#[cfg(test)]
#[path = "decoding_tests.rs"]
mod tests;
