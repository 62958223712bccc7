//! Admission control: per-node limits on write bytes, write rate, reads, scans and results, and the low-disk check.
//!
//! A request over a limit is rejected early with a retry delay. So is a new write or scan while the node lacks CPU
//! (INV-196). Every wait is bounded.

pub use crate::rpc::slots::Permit;

use crate::rpc::call::Call;
use crate::rpc::decoding::Decoding;
use crate::rpc::registry::Registry;
use crate::rpc::slots::Slots;
use crate::rpc::throttle::Throttle;
use crate::rpc::write_backlog::{Tracked, WriteBacklog};
use crate::rpc::write_shares::{Held, Scope, WriteShares};
use bytes::Bytes;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tidemark_base::{Error, ErrorKind, Reason, Result, TabletId};
use tidemark_runtime::run_queue::OVERLOAD_DELAY;
use tidemark_runtime::{ByteBudget, SharedClock};
use tidemark_tablet::Tablet;
use tokio::sync::{Mutex, Semaphore, SemaphorePermit};

/// A quarter of the streams that a connection between nodes allows.
const CHANGE_WAITS_MAX: usize = 1 << 14;

/// A larger message of a stream has a cell of over 1 MiB, and needs one of the slots for large cells.
pub(crate) const LARGE_MESSAGE_BYTES: usize = 3 << 19;
/// The memory of such a slot: four copies of the largest cell. The read's slot for decoding covers two more.
const LARGE_SLOT_BYTES: usize = 32 << 20;

/// A principal that has a rival takes more of the node's write budget only while it holds less than this many times
/// the free bytes. One flood thus leaves a quarter of the budget free, and two floods leave a seventh.
const WRITE_FREE_FACTOR: usize = 3;
/// What such a principal may have in one tablet's queue. With 10 ms for a commit, that allows 25 MB a second. A fleet
/// of 2 million devices writes 4 MB a second to all its tablets.
const TABLET_SHARE_BYTES: usize = 256 << 10;
/// How long a write waits for that share.
const TABLET_SHARE_WAIT: Duration = Duration::from_secs(2);

/// How long a point read waits for a permit.
const READ_WAIT: Duration = Duration::from_millis(500);
/// How long a scan waits for a permit, and a large read for its memory.
const SCAN_WAIT: Duration = Duration::from_secs(2);
/// Retry delay for `BUSY`: about the time that a full write budget takes to drain at disk speed.
const RETRY: Duration = Duration::from_millis(100);
/// Retry delay while the node lacks CPU. Even a refusal costs it the transfer of the request.
const RETRY_OVERLOADED: Duration = Duration::from_secs(1);
/// A shorter delay is added to that of the next write.
const TIMER_RESOLUTION: Duration = Duration::from_millis(1);
/// Retry delay while the disk is full, which an operator must resolve.
const RETRY_FULL: Duration = Duration::from_secs(5);
/// Maximum number of reads on one node that wait for a read index. Each holds a few kilobytes.
const READ_INDEX_WAITERS_MAX: usize = 16_384;
/// Retry delay for a read that exceeds that limit.
const READ_INDEX_RETRY: Duration = Duration::from_millis(100);

/// Reports whether the node lacks the disk space or the CPU for writes. Implemented by the node crate.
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
    /// See [`tidemark_runtime::RunQueue::delay`].
    fn run_queue_delay(&self) -> Duration {
        Duration::ZERO
    }
    /// True while the node's threads noticeably wait for a core, or are stopped by a limit.
    fn lacks_cpu(&self) -> bool {
        false
    }
}

/// The sizes of a node's limits.
#[derive(Clone, Debug)]
pub struct Limits {
    /// Writes in flight.
    pub write_bytes: usize,
    /// The results of large point reads, the groups of aggregates, and the pages of Flight scans. The engine reserves
    /// the memory for tombstones here too.
    pub results: ByteBudget,
    /// The blocks of series and the large cells that running reads hold.
    pub decoding_bytes: usize,
    /// Concurrent scans.
    pub scans: usize,
    /// The cells of over 1 MiB that wait for the clients of streams.
    pub large_cell_bytes: usize,
    /// Concurrent point reads. Each may hold one of tokio's 512 blocking threads.
    pub reads: usize,
    /// The threads that handle large requests.
    pub threads: usize,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits {
            write_bytes: 64 << 20,
            results: ByteBudget::new(1 << 30),
            decoding_bytes: 2 << 30,
            scans: 256,
            large_cell_bytes: 16 * LARGE_SLOT_BYTES,
            reads: 128,
            threads: 2,
        }
    }
}

/// The admission limits of one node.
pub struct Admission {
    /// The waits of change streams.
    pub(crate) change_waits: Semaphore,
    limits: Limits,
    write_bytes: ByteBudget,
    write_shares: WriteShares,
    write_backlog: Arc<WriteBacklog>,
    throttle: parking_lot::Mutex<Throttle>,
    scans: Slots,
    large_scans: Slots,
    reads: Slots,
    guard: Arc<dyn DiskGuard>,
    pub(crate) decoding: Decoding,
    /// See [`super::off_thread`].
    pub(crate) turns: Arc<Semaphore>,
    pub(crate) running: Arc<Registry>,
}

/// A write's part of the node's budget, which is released on drop.
#[must_use = "dropping the permit releases it"]
#[derive(Debug)]
pub struct WritePermit {
    // The bytes are released first, so that the write which the share wakes finds them free.
    _bytes: tidemark_runtime::Permit,
    _share: Held,
    _tracked: Tracked,
}

/// The permit of one scan, aggregate, count or digest request, shared by the parts that are currently reading.
///
/// The permit is released whenever no part is reading. Waiting for a tablet without a quorum takes seconds, and a few
/// hundred waiting requests would otherwise starve the scans of healthy tablets.
#[derive(Debug, Default)]
pub(crate) struct ScanPermit(Mutex<Option<Weak<Permit>>>);

impl ScanPermit {
    /// Acquires or shares the permit once a part's replica has been found. A request that has already started waits for
    /// it. Otherwise a request over many tablets would never finish on a busy node.
    pub(crate) async fn take(&self, admission: &Admission, principal: &Bytes) -> Result<Arc<Permit>> {
        let mut last = self.0.lock().await;
        let permit = match last.as_ref().map(Weak::upgrade) {
            Some(Some(permit)) => return Ok(permit),
            earlier => admission.scan(principal, earlier.is_some()).await?,
        };
        let permit = Arc::new(permit);
        *last = Some(Arc::downgrade(&permit));
        Ok(permit)
    }
}

impl Admission {
    /// Creates the limits.
    pub fn new(limits: Limits, guard: Arc<dyn DiskGuard>) -> Admission {
        Admission {
            change_waits: Semaphore::new(CHANGE_WAITS_MAX),
            write_bytes: ByteBudget::new(limits.write_bytes),
            write_shares: WriteShares::default(),
            write_backlog: WriteBacklog::new(guard.clone()),
            throttle: parking_lot::Mutex::default(),
            scans: Slots::new(limits.scans),
            large_scans: Slots::new(limits.large_cell_bytes / LARGE_SLOT_BYTES),
            reads: Slots::new(limits.reads),
            guard,
            decoding: Decoding::new(limits.decoding_bytes),
            turns: Arc::new(Semaphore::new(limits.threads)),
            running: Arc::default(),
            limits,
        }
    }

    /// Reserves write budget for a request, or fails with `BUSY`.
    pub fn write(&self, call: &Call, bytes: usize) -> Result<WritePermit> {
        self.check_load(call, bytes)?;
        let share = self
            .write_shares
            .try_take(Scope::Node, call, bytes, self.share_bytes_max());
        Ok(WritePermit {
            _share: share.ok_or_else(|| share_exhausted("this node"))?,
            _bytes: self.write_bytes(bytes)?,
            _tracked: self.write_backlog.track(call, bytes),
        })
    }

    /// Reserves write budget, waiting up to `timeout`. For streams, where flow control makes waiting safe. They call
    /// [`Admission::check_load`] earlier.
    pub async fn write_with_timeout(&self, call: &Call, bytes: usize, timeout: Duration) -> Result<WritePermit> {
        let acquiring = async {
            let share = self
                .write_shares
                .take(Scope::Node, call, bytes, || self.share_bytes_max());
            Some(WritePermit {
                _share: share.await,
                _bytes: self.write_bytes.acquire(self.write_charge(bytes)).await.ok()?,
                _tracked: self.write_backlog.track(call, bytes),
            })
        };
        match tokio::time::timeout(timeout, acquiring).await {
            Ok(Some(permit)) => Ok(permit),
            _ => self.write(call, bytes),
        }
    }

    /// Fails with `BUSY` if the node lacks the CPU to finish another write in time. Call it before parsing the write.
    pub(crate) fn check_load(&self, call: &Call, bytes: usize) -> Result<()> {
        // A refusal would waste what the other node has done, and that node admits less as its writes take longer.
        if call.forwarded {
            return Ok(());
        }
        self.check_cpu()?;
        let in_flight = self.write_bytes.used();
        if self.write_backlog.has_room(call, bytes, in_flight) {
            return Ok(());
        }
        let message = format!("this node lacks the CPU to finish more than its {in_flight} bytes of writes in time");
        Err(busy(message).retry_after(RETRY_OVERLOADED))
    }

    /// Fails with `BUSY` while more work would only delay the requests that are running, and Raft.
    fn check_cpu(&self) -> Result<()> {
        let delay = self.guard.run_queue_delay();
        if delay < OVERLOAD_DELAY {
            return Ok(());
        }
        let message = format!(
            "this node lacks CPU: its tasks wait {} ms for a core",
            delay.as_millis()
        );
        Err(busy(message).retry_after(RETRY_OVERLOADED))
    }

    fn write_bytes(&self, bytes: usize) -> Result<tidemark_runtime::Permit> {
        self.write_bytes.try_acquire(self.write_charge(bytes)).ok_or_else(|| {
            let held = self.write_bytes.used();
            busy(format!("{held} bytes of writes are in flight on this node"))
        })
    }

    fn share_bytes_max(&self) -> usize {
        WRITE_FREE_FACTOR * (self.write_bytes.capacity() - self.write_bytes.used())
    }

    /// Waits until the caller may add a write to the queue of a tablet that this node leads, or fails with `BUSY`.
    pub(crate) async fn tablet_share(&self, call: &Call, tablet: TabletId, bytes: usize) -> Result<impl Sized + use<>> {
        let share = self
            .write_shares
            .take(Scope::Tablet(tablet), call, bytes, || TABLET_SHARE_BYTES);
        let share = tokio::time::timeout(TABLET_SHARE_WAIT, share).await;
        share.map_err(|_| share_exhausted(&tablet.to_string()))
    }

    /// Raises a request's reservation from its encoded `bytes` to [`Admission::write_cost`], or fails with `BUSY`.
    pub fn write_expansion(&self, bytes: usize, expanded_bytes: usize) -> Result<Option<tidemark_runtime::Permit>> {
        let more = self
            .write_charge(Admission::write_cost(bytes, expanded_bytes))
            .checked_sub(bytes);
        more.filter(|more| *more > 0)
            .map(|more| self.write_bytes(more))
            .transpose()
    }

    /// What a write counts as, in the budget and in the throttle. It exceeds the encoded size only for a batch that
    /// expands to many times that, of which the budget would otherwise admit thousands (INV-66).
    pub fn write_cost(bytes: usize, expanded_bytes: usize) -> usize {
        bytes.max(expanded_bytes / 10)
    }

    /// What a request of `bytes` takes from the write budget. One that exceeds the budget runs alone.
    pub fn write_charge(&self, bytes: usize) -> usize {
        bytes.min(self.write_bytes.capacity())
    }

    /// False while the write budget, or the caller's share of it, is used up. That includes whenever a write is waiting
    /// for the budget.
    pub fn has_write_room(&self, call: &Call) -> bool {
        let bytes_max = self.share_bytes_max();
        bytes_max > 0 && !self.write_shares.is_exhausted(Scope::Node, call, bytes_max)
    }

    /// Delays a write while storage is behind (INV-74), or fails with `BUSY` if many are waiting. Call it just before
    /// the write enters this node's own log.
    pub async fn pace(&self, clock: &SharedClock, bytes: usize) -> Result<()> {
        let wait = self.throttle.lock().admit(clock.monotonic(), bytes);
        let message = "this node throttles writes until its flushes and compactions have caught up";
        let wait = wait.ok_or_else(|| busy(message.to_owned()))?;
        if wait >= TIMER_RESOLUTION {
            tokio::time::sleep(wait).await;
        }
        Ok(())
    }

    /// Limits [`Admission::pace`] to a number of bytes per second, or lifts the limit.
    pub fn set_write_rate(&self, bytes_per_second: Option<u64>) {
        self.throttle.lock().set_rate(bytes_per_second);
    }

    /// How many writes [`Admission::pace`] has delayed or rejected in the last minute.
    pub(crate) fn recently_throttled(&self, now: Duration) -> u64 {
        self.throttle.lock().delayed.values(now).sum()
    }

    /// The total time that [`Admission::pace`] has delayed writes.
    pub fn throttled(&self) -> Duration {
        self.throttle.lock().waited
    }

    /// Acquires a scan permit, or fails with `BUSY`. It waits only if the request has started, or if the principal has
    /// no permit.
    pub async fn scan(&self, principal: &Bytes, has_started: bool) -> Result<Permit> {
        if !has_started {
            self.check_cpu()?;
        }
        self.scans
            .take(principal, SCAN_WAIT, has_started)
            .await
            .map_err(|held| {
                let limit = self.limits.scans;
                let message =
                    format!("the caller runs {held} scans on this node, which is its share of limits.scans ({limit})");
                busy(message)
            })
    }

    /// Acquires one of the slots for scans of large cells, or fails with `BUSY`. It waits only if the principal has
    /// none.
    pub async fn large_scan(&self, principal: &Bytes) -> Result<Permit> {
        self.large_scans
            .take(principal, SCAN_WAIT, false)
            .await
            .map_err(|held| {
                let message =
                    format!("the caller runs {held} scans of cells over 1 MiB, which is its share of this node");
                busy(message).action("repeat the request with the last resume token, or raise node.memory")
            })
    }

    /// Acquires one of the same slots for a page of a change stream, or fails with `BUSY` after `timeout`. It always
    /// waits, because the slots may be held by other pages of that stream.
    pub(crate) async fn large_page(&self, principal: &Bytes, timeout: Duration) -> Result<Permit> {
        let taken = self.large_scans.take(principal, timeout, true).await;
        taken.map_err(|_| {
            busy("other streams hold this node's memory for cells of over 1 MiB".to_owned())
                .action("repeat the request with the last token, or raise node.memory")
        })
    }

    /// Acquires a read permit, or fails with `BUSY` after a short wait.
    pub async fn read(&self, principal: &Bytes) -> Result<Permit> {
        self.reads.take(principal, READ_WAIT, true).await.map_err(|held| {
            let limit = self.limits.reads;
            let message = format!("the caller runs {held} reads on this node, which is its share of {limit}");
            busy(message)
        })
    }

    /// Reserves the memory of a large read's result, or fails with `BUSY` after a wait. A read takes at most three
    /// quarters of the budget, so that the largest ones run alone but still find memory for their tombstones.
    pub(crate) async fn result(&self, bytes: usize) -> Result<tidemark_runtime::Permit> {
        let results = &self.limits.results;
        let limit = results.capacity();
        let reserved = tokio::time::timeout(SCAN_WAIT, results.acquire(bytes.min(limit / 4 * 3))).await;
        reserved.ok().and_then(std::result::Result::ok).ok_or_else(|| {
            let message = format!("other reads hold this node's {limit} bytes for results");
            busy(message)
        })
    }

    /// Reserves up to `bytes` for the groups of an aggregate or the page of a scan, and leaves at least as much for
    /// others. These never wait for memory: with less, they take more steps. A slow client can hold this memory for
    /// long, so the last quarter of the budget is kept for point reads and tombstones.
    pub fn working_memory(&self, bytes: usize) -> Option<tidemark_runtime::Permit> {
        let results = &self.limits.results;
        let free = results.capacity() - results.used();
        let allowed = (free / 2).min(free.saturating_sub(results.capacity() / 4));
        results.try_acquire(bytes.min(allowed))
    }

    /// Fails with `STORAGE_FULL` while disk space is low. Call it just before a write enters this node's own log.
    pub fn check_disk(&self) -> Result<()> {
        self.reject_if(self.guard.is_low())
    }

    /// Checks the disk space like [`Admission::check_disk`], for batches from peer regions.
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
        let _waiter = self.enter()?;
        replica.read_index().await
    }

    /// Waits like [`ReadIndexWaiters::confirm`], for a read with bounded staleness on any replica.
    pub(crate) async fn confirm_fresh(&self, replica: &Tablet) -> Result<()> {
        let _waiter = self.enter()?;
        replica.check_bounded_read().await
    }

    fn enter(&self) -> Result<SemaphorePermit<'_>> {
        self.0.try_acquire().map_err(|_| {
            let message =
                format!("{READ_INDEX_WAITERS_MAX} reads on this node are waiting for a leadership confirmation");
            Error::new(ErrorKind::Busy, Reason::NodeBusy, message)
                .action(
                    "retry after the delay; if the error persists, some tablets have no quorum: \
                     tidemark cluster status --tablets",
                )
                .retry_after(READ_INDEX_RETRY)
        })
    }
}

fn share_exhausted(place: &str) -> Error {
    busy(format!("the caller has its share of the writes in flight on {place}"))
}

fn busy(message: String) -> Error {
    Error::new(ErrorKind::Busy, Reason::NodeBusy, message)
        .action("retry after the delay, with fewer concurrent requests")
        .retry_after(RETRY)
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    static ADA: Bytes = Bytes::from_static(b"ada");

    pub(crate) fn admission(write_bytes: usize, is_full: bool) -> Admission {
        let limits = Limits {
            write_bytes,
            scans: 1,
            large_cell_bytes: LARGE_SLOT_BYTES,
            ..Limits::default()
        };
        Admission::new(limits, Arc::new(Disk(is_full)))
    }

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
        let admission = admission(100, false);
        let clock = tidemark_runtime::ManualClock::new(0).shared();
        let call = Call::of_principal(&clock, Bytes::new(), RETRY);
        let held = admission.write(&call, 60).unwrap();
        let error = admission.write(&call, 41).unwrap_err();
        assert_eq!((error.kind(), error.reason()), (ErrorKind::Busy, Reason::NodeBusy));
        assert!(error.delay().is_some());
        let short = Duration::from_millis(1);
        assert_eq!(
            admission.write_with_timeout(&call, 41, short).await.unwrap_err().kind(),
            ErrorKind::Busy
        );
        assert_eq!(
            admission
                .write_with_timeout(&call, 101, short)
                .await
                .unwrap_err()
                .kind(),
            ErrorKind::Busy
        );
        drop(held);
        let alone = admission.write(&call, 101).unwrap();
        assert!(admission.write(&call, 1).is_err() && !admission.has_write_room(&call));
        drop(alone);
        assert!(admission.write_with_timeout(&call, 41, short).await.is_ok());
        let scan = admission.scan(&ADA, false).await.unwrap();
        assert_eq!(
            admission.scan(&ADA, false).await.unwrap_err().reason(),
            Reason::NodeBusy
        );
        drop(scan);
        assert!(admission.scan(&ADA, false).await.is_ok() && admission.read(&ADA).await.is_ok());
        assert_eq!(admission.write_bytes_used(), 0);
    }

    #[tokio::test]
    async fn parts_share_a_scan_permit_and_a_started_request_has_priority() {
        let admission = admission(1, false);
        let request = ScanPermit::default();
        let parts = [
            request.take(&admission, &ADA).await.unwrap(),
            request.take(&admission, &ADA).await.unwrap(),
        ];
        assert!(admission.scan(&ADA, false).await.is_err());
        drop(parts);
        let another = admission.scan(&ADA, false).await.unwrap();
        let mut again = Box::pin(request.take(&admission, &ADA));
        assert!(futures::poll!(&mut again).is_pending());
        drop(another);
        assert!(
            admission.scan(&ADA, false).await.is_err(),
            "the permit goes to the waiting request"
        );
        assert!(again.await.is_ok());
    }

    /// INV-161.
    #[tokio::test(start_paused = true)]
    async fn streams_leave_memory_for_the_results_of_point_reads() {
        let admission = admission(1, false);
        let results = &admission.limits.results;
        let streams: Vec<_> = (0..100).map(|_| admission.working_memory(usize::MAX)).collect();
        assert_eq!(results.used(), results.capacity() / 4 * 3);
        assert!(admission.result(results.capacity() / 4).await.is_ok());
        drop(streams);
        let _largest = admission.result(usize::MAX).await.unwrap();
        assert!(results.try_acquire(results.capacity() / 4).is_some());
        assert_eq!(admission.result(usize::MAX).await.unwrap_err().kind(), ErrorKind::Busy);
    }

    struct Starved;

    impl DiskGuard for Starved {
        fn is_low(&self) -> bool {
            false
        }
        fn explain(&self) -> String {
            String::new()
        }
        fn run_queue_delay(&self) -> Duration {
            OVERLOAD_DELAY
        }
    }

    /// INV-196
    #[tokio::test(start_paused = true)]
    async fn a_node_without_cpu_refuses_new_work_and_finishes_what_has_begun() {
        let admission = Admission::new(Limits::default(), Arc::new(Starved));
        let clock = tidemark_runtime::ManualClock::new(0).shared();
        let mut call = Call::of_principal(&clock, Bytes::new(), RETRY);
        let error = admission.write(&call, 1).unwrap_err();
        assert_eq!((error.kind(), error.delay()), (ErrorKind::Busy, Some(RETRY_OVERLOADED)));
        assert!(admission.scan(&ADA, false).await.is_err());
        assert!(admission.scan(&ADA, true).await.is_ok());
        call.forwarded = true;
        assert!(admission.write(&call, 1).is_ok());
    }

    #[test]
    fn a_full_disk_rejects_writes_with_an_explanation() {
        let error = admission(1, true).check_disk().unwrap_err();
        assert_eq!(error.kind(), ErrorKind::StorageFull);
        assert!(error.message().contains("1 byte is free") && error.delay().is_some());
        assert!(admission(1, false).check_disk().is_ok());
    }
}
