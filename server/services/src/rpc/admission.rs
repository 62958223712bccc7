//! Admission control: per-node limits on write bytes, write rate, reads and scans, and the low-disk check.
//!
//! A request over a limit is rejected early with a retry delay. Every wait is bounded.

use crate::rpc::throttle::Throttle;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tidemark_base::{Error, ErrorKind, Reason, Result};
use tidemark_runtime::{ByteBudget, SharedClock};
use tidemark_tablet::Tablet;
use tokio::sync::{Mutex, OwnedSemaphorePermit, Semaphore};

/// Maximum number of concurrent point reads. Each may hold one of tokio's 512 blocking threads for microseconds to
/// milliseconds.
const READS_MAX: usize = 128;
/// How long a point read waits for a permit.
const READ_WAIT: Duration = Duration::from_millis(500);
/// How long a scan that has already started waits for its next permit.
const SCAN_WAIT: Duration = Duration::from_secs(2);
/// Retry delay for `BUSY`: about the time that a full write budget takes to drain at disk speed.
const RETRY: Duration = Duration::from_millis(100);
/// A shorter delay is added to that of the next write.
const TIMER_RESOLUTION: Duration = Duration::from_millis(1);
/// Retry delay while the disk is full, which an operator must resolve.
const RETRY_FULL: Duration = Duration::from_secs(5);
/// Maximum number of reads on one node that wait for a read index. Each holds a few kilobytes.
const READ_INDEX_WAITERS_MAX: usize = 16_384;
/// Retry delay for a read that exceeds that limit.
const READ_INDEX_RETRY: Duration = Duration::from_millis(100);

/// Reports whether free disk space is too low for writes. Implemented by the node crate.
pub trait DiskGuard: Send + Sync {
    /// True while client writes must be rejected.
    fn is_low(&self) -> bool;
    /// True while batches from peer regions must be rejected. They may use part of the reserve: two full regions that
    /// rejected each other's batches could never trim their feeds.
    fn is_low_for_peers(&self) -> bool {
        self.is_low()
    }
    /// Describes the shortage, for the error message.
    fn explain(&self) -> String;
}

/// The admission limits of one node.
pub struct Admission {
    write_bytes: ByteBudget,
    throttle: parking_lot::Mutex<Throttle>,
    scans: Arc<Semaphore>,
    scans_max: usize,
    reads: Arc<Semaphore>,
    guard: Arc<dyn DiskGuard>,
}

/// A permit to read or scan, released on drop.
#[derive(Debug)]
#[must_use = "dropping the permit releases it"]
pub struct Permit {
    _permit: OwnedSemaphorePermit,
}

/// The permit of one scan, aggregate, count or digest request, shared by the parts that are currently reading.
///
/// The permit is released whenever no part is reading. Waiting for a tablet without a quorum takes seconds, and a few
/// hundred waiting requests would otherwise starve the scans of healthy tablets.
#[derive(Debug, Default)]
pub(crate) struct ScanPermit(Mutex<Option<Weak<Permit>>>);

impl ScanPermit {
    /// Acquires or shares the permit once a part's replica has been found. A request that has already started waits for
    /// it, whereas a new request is rejected immediately. Otherwise a request over many tablets would never finish on a
    /// busy node.
    pub(crate) async fn take(&self, admission: &Admission) -> Result<Arc<Permit>> {
        let mut last = self.0.lock().await;
        let permit = match last.as_ref().map(Weak::upgrade) {
            Some(Some(permit)) => return Ok(permit),
            Some(None) => admission.resume_scan().await?,
            None => admission.scan()?,
        };
        let permit = Arc::new(permit);
        *last = Some(Arc::downgrade(&permit));
        Ok(permit)
    }
}

impl Admission {
    /// Creates the limits: bytes of in-flight writes and the number of concurrent scans.
    pub fn new(write_bytes_max: usize, scans_max: usize, guard: Arc<dyn DiskGuard>) -> Admission {
        Admission {
            write_bytes: ByteBudget::new(write_bytes_max),
            throttle: parking_lot::Mutex::default(),
            scans: Arc::new(Semaphore::new(scans_max)),
            scans_max,
            reads: Arc::new(Semaphore::new(READS_MAX)),
            guard,
        }
    }

    /// Reserves write budget for a request, or fails with `BUSY`.
    pub fn write(&self, bytes: usize) -> Result<tidemark_runtime::Permit> {
        self.write_bytes.try_acquire(self.write_charge(bytes)).ok_or_else(|| {
            let held = self.write_bytes.used();
            busy(
                Reason::WritesBusy,
                format!("{held} bytes of writes are in flight on this node"),
            )
        })
    }

    /// Reserves write budget, waiting up to `timeout`. For streams, where flow control makes waiting safe.
    pub async fn write_with_timeout(&self, bytes: usize, timeout: Duration) -> Result<tidemark_runtime::Permit> {
        let acquiring = self.write_bytes.acquire(self.write_charge(bytes));
        match tokio::time::timeout(timeout, acquiring).await {
            Ok(Ok(permit)) => Ok(permit),
            _ => self.write(bytes),
        }
    }

    /// What a request of `bytes` takes from the write budget. One that exceeds the budget runs alone.
    pub fn write_charge(&self, bytes: usize) -> usize {
        bytes.min(self.write_bytes.capacity())
    }

    /// False while the write budget is used up, which includes whenever a write is waiting for it.
    pub fn has_write_room(&self) -> bool {
        self.write_bytes.used() < self.write_bytes.capacity()
    }

    /// Delays a write while storage is behind (INV-74), or fails with `BUSY` if many are waiting. Call it just before
    /// the write enters this node's own log.
    pub async fn pace(&self, clock: &SharedClock, bytes: usize) -> Result<()> {
        let wait = self.throttle.lock().admit(clock.monotonic(), bytes);
        let message = "this node throttles writes until its flushes and compactions have caught up";
        let wait = wait.ok_or_else(|| busy(Reason::WritesBusy, message.to_owned()))?;
        if wait >= TIMER_RESOLUTION {
            tokio::time::sleep(wait).await;
        }
        Ok(())
    }

    /// Limits [`Admission::pace`] to a number of bytes per second, or lifts the limit.
    pub fn set_write_rate(&self, bytes_per_second: Option<u64>) {
        self.throttle.lock().set_rate(bytes_per_second);
    }

    /// The total time that [`Admission::pace`] has delayed writes.
    pub fn throttled(&self) -> Duration {
        self.throttle.lock().waited
    }

    /// Acquires a scan permit without waiting, or fails with `BUSY`.
    pub fn scan(&self) -> Result<Permit> {
        let permit = self.scans.clone().try_acquire_owned();
        permit.map(|permit| Permit { _permit: permit }).map_err(|_| {
            busy(
                Reason::ScansBusy,
                format!("this node has reached its limit of {} concurrent scans", self.scans_max),
            )
        })
    }

    /// Acquires another permit for a request that has already started. Waiters have priority over [`Admission::scan`].
    async fn resume_scan(&self) -> Result<Permit> {
        match tokio::time::timeout(SCAN_WAIT, self.scans.clone().acquire_owned()).await {
            Ok(permit) => Ok(Permit {
                _permit: permit.expect("the semaphore is private and never closed"),
            }),
            Err(_) => self.scan(),
        }
    }

    /// Acquires a read permit, or fails with `BUSY` after a short wait.
    pub async fn read(&self) -> Result<Permit> {
        match tokio::time::timeout(READ_WAIT, self.reads.clone().acquire_owned()).await {
            Ok(permit) => Ok(Permit {
                _permit: permit.expect("the semaphore is private and never closed"),
            }),
            Err(_) => Err(busy(
                Reason::ReadsBusy,
                "too many concurrent reads on this node".to_owned(),
            )),
        }
    }

    /// Fails with `STORAGE_FULL` while disk space is low. Call it just before a write enters this node's own log.
    pub fn check_disk(&self) -> Result<()> {
        self.reject_if(self.guard.is_low())
    }

    /// Like [`Admission::check_disk`], for batches from peer regions.
    pub fn check_disk_for_peers(&self) -> Result<()> {
        self.reject_if(self.guard.is_low_for_peers())
    }

    fn reject_if(&self, low: bool) -> Result<()> {
        if !low {
            return Ok(());
        }
        Err(
            Error::new(ErrorKind::StorageFull, Reason::DiskFull, self.guard.explain())
                .action("free up space on that disk; reads still work, and writes resume automatically")
                .retry_after(RETRY_FULL),
        )
    }

    /// Bytes of in-flight write requests, for status and metrics.
    pub fn write_bytes_used(&self) -> usize {
        self.write_bytes.used()
    }
}

/// Limits the reads that wait for a read index, across all tablets of a node. Clones share the limit.
///
/// These reads do not hold a [`Permit`] yet. On a tablet without a quorum the wait takes seconds, so a few dozen such
/// reads per second would hold every permit and starve the reads of healthy tablets.
#[derive(Clone, Debug)]
pub struct ReadIndexWaiters(Arc<Semaphore>);

impl Default for ReadIndexWaiters {
    fn default() -> ReadIndexWaiters {
        ReadIndexWaiters(Arc::new(Semaphore::new(READ_INDEX_WAITERS_MAX)))
    }
}

impl ReadIndexWaiters {
    /// Waits until the replica has confirmed its leadership. Fails with `BUSY` if too many reads are waiting.
    pub(crate) async fn confirm(&self, replica: &Tablet) -> Result<()> {
        let Ok(_waiter) = self.0.try_acquire() else {
            let message =
                format!("{READ_INDEX_WAITERS_MAX} reads on this node are waiting for a leadership confirmation");
            return Err(Error::new(ErrorKind::Busy, Reason::ReadsBusy, message)
                .action(
                    "retry after the delay; if the error persists, some tablets have no quorum: \
                     tidemark cluster status --tablets",
                )
                .retry_after(READ_INDEX_RETRY));
        };
        replica.read_index().await
    }
}

fn busy(reason: Reason, message: String) -> Error {
    Error::new(ErrorKind::Busy, reason, message)
        .action("retry after the delay, with fewer concurrent requests")
        .retry_after(RETRY)
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Disk(bool);

    impl DiskGuard for Disk {
        fn is_low(&self) -> bool {
            self.0
        }
        fn explain(&self) -> String {
            "1 byte is free".into()
        }
    }

    #[tokio::test]
    async fn a_request_over_the_limit_is_busy_with_a_retry_delay() {
        let admission = Admission::new(100, 1, Arc::new(Disk(false)));
        let held = admission.write(60).unwrap();
        let error = admission.write(41).unwrap_err();
        assert_eq!((error.kind(), error.reason()), (ErrorKind::Busy, Reason::WritesBusy));
        assert!(error.delay().is_some());
        let short = Duration::from_millis(1);
        assert_eq!(
            admission.write_with_timeout(41, short).await.unwrap_err().kind(),
            ErrorKind::Busy
        );
        assert_eq!(
            admission.write_with_timeout(101, short).await.unwrap_err().kind(),
            ErrorKind::Busy
        );
        drop(held);
        let alone = admission.write(101).unwrap();
        assert!(admission.write(1).is_err() && !admission.has_write_room());
        drop(alone);
        assert!(admission.write_with_timeout(41, short).await.is_ok());
        let scan = admission.scan().unwrap();
        assert_eq!(admission.scan().unwrap_err().reason(), Reason::ScansBusy);
        drop(scan);
        assert!(admission.scan().is_ok() && admission.read().await.is_ok());
        assert_eq!(admission.write_bytes_used(), 0);
    }

    #[tokio::test]
    async fn parts_share_a_scan_permit_and_a_started_request_has_priority() {
        let admission = Admission::new(1, 1, Arc::new(Disk(false)));
        let request = ScanPermit::default();
        let parts = [
            request.take(&admission).await.unwrap(),
            request.take(&admission).await.unwrap(),
        ];
        assert!(admission.scan().is_err());
        drop(parts);
        let another = admission.scan().unwrap();
        let mut again = Box::pin(request.take(&admission));
        assert!(futures::poll!(&mut again).is_pending());
        drop(another);
        assert!(admission.scan().is_err(), "the permit goes to the waiting request");
        assert!(again.await.is_ok());
    }

    #[test]
    fn a_full_disk_rejects_writes_with_an_explanation() {
        let error = Admission::new(1, 1, Arc::new(Disk(true))).check_disk().unwrap_err();
        assert_eq!(error.kind(), ErrorKind::StorageFull);
        assert!(error.message().contains("1 byte is free") && error.delay().is_some());
        assert!(Admission::new(1, 1, Arc::new(Disk(false))).check_disk().is_ok());
    }
}
