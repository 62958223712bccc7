//! Commit deadlines: the latest commit timestamp that a write attempt may get (INV-22, ADR 20).
//!
//! ```text
//! response with      attempt sent,                   attempt     deadline passed:
//! server time T      deadline = T + age + window     abandoned   retry or return
//! ──────┬─────────────────────┬──────────────────────────┬────────────┬──────►
//!       └──────── age ────────┴──────────────── window ───────────────┘
//! ```
//! Deadlines are in the server's time, which responses report, so the client's wall clock is never used. The estimate
//! errs on the early side: a deadline that is too early costs a retry, whereas a late one would outlive the wait.

use crate::error::Failure;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::Reason;
use tidemark_proto::TIME_HEADER;
use tokio::time::Instant;
use tonic::metadata::MetadataMap;
use tonic::{Response, Status};

/// The shortest time that an attempt has to reach the tablet's leader. A lost response delays its call this long.
const WINDOW_MIN: Duration = Duration::from_millis(500);
/// The time in which the peak latency is halved.
const PEAK_HALF_LIFE: Duration = Duration::from_secs(2);
/// The server's clock is assumed to run slower than the client's by at most one part in this many (244 ppm).
const DRIFT_DIVISOR: u32 = 4_096;
/// Covers the rounding of times to milliseconds.
const ROUNDING: Duration = Duration::from_millis(2);
/// A deadline that has always passed. The server rejects the write and reports its time.
const EXPIRED_MS: u64 = 1;

/// The time that a node or region last reported, and when the response arrived.
#[derive(Debug, Default)]
pub(crate) struct ServerTime(Mutex<Option<(u64, Instant)>>);

impl ServerTime {
    fn record(&self, server_ms: u64, now: Instant) {
        *self.0.lock() = Some((server_ms, now));
    }

    /// A lower bound on the server's time at `at`, in milliseconds since the Unix epoch.
    pub(super) fn estimate(&self, at: Instant) -> Option<u64> {
        let (server_ms, received) = (*self.0.lock())?;
        let age = at.saturating_duration_since(received);
        Some(server_ms.saturating_add((age - age / DRIFT_DIVISOR).as_millis() as u64))
    }
}

/// What the client has measured of one node.
#[derive(Debug, Default)]
pub(crate) struct NodeTiming {
    time: ServerTime,
    /// The greatest recent write latency, and when it was measured.
    peak: Mutex<Option<(Duration, Instant)>>,
}

impl NodeTiming {
    fn record_latency(&self, latency: Duration, now: Instant) {
        let mut peak = self.peak.lock();
        if latency >= decayed(*peak, now) {
            *peak = Some((latency, now));
        }
    }

    /// How long an attempt may take to reach the leader. It follows the latency, so that writes still succeed on an
    /// overloaded node or a slow network.
    fn window(&self, timeout: Duration, now: Instant) -> Duration {
        (2 * decayed(*self.peak.lock(), now)).max(WINDOW_MIN).min(timeout)
    }
}

fn decayed(peak: Option<(Duration, Instant)>, now: Instant) -> Duration {
    peak.map_or(Duration::ZERO, |(latency, measured)| {
        let half_lives = now.saturating_duration_since(measured).div_duration_f64(PEAK_HALF_LIFE);
        latency.mul_f64(0.5f64.powf(half_lives))
    })
}

/// The commit deadline of one attempt. Clones share it.
#[derive(Clone, Debug)]
pub(crate) struct CommitDeadline {
    node: Arc<NodeTiming>,
    region: Arc<ServerTime>,
    /// When the deadline has certainly passed. Set while a write is sent and its outcome is unknown.
    passes_at: Arc<Mutex<Option<Instant>>>,
}

impl CommitDeadline {
    pub(crate) fn new(node: Arc<NodeTiming>, region: Arc<ServerTime>) -> CommitDeadline {
        CommitDeadline {
            node,
            region,
            passes_at: Arc::default(),
        }
    }

    fn estimate(&self, at: Instant) -> Option<u64> {
        self.node.time.estimate(at).or_else(|| self.region.estimate(at))
    }

    /// Runs a unary RPC in the same way as [`CommitDeadline::run`].
    pub(crate) async fn send<T, Fut>(
        &self,
        timeout: Duration,
        rpc: impl FnOnce(u64) -> Fut,
        is_final: impl FnOnce(&T) -> bool,
    ) -> Result<T, Failure>
    where
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        let rpc = |deadline_ms| async move { self.receive(rpc(deadline_ms).await) };
        self.run(timeout, rpc, is_final).await
    }

    /// Runs a write RPC, which receives the deadline to send. `is_final` tells whether a response leaves no row's
    /// outcome unknown.
    pub(crate) async fn run<T, Fut>(
        &self,
        timeout: Duration,
        rpc: impl FnOnce(u64) -> Fut,
        is_final: impl FnOnce(&T) -> bool,
    ) -> Result<T, Failure>
    where
        Fut: Future<Output = Result<T, Failure>>,
    {
        let sent = Instant::now();
        let until = sent + self.node.window(timeout, sent);
        let deadline_ms = self.estimate(until);
        *self.passes_at.lock() = deadline_ms.map(|_| until + ROUNDING);
        let outcome = rpc(deadline_ms.unwrap_or(EXPIRED_MS)).await;
        let (is_final, reached_leader) = match &outcome {
            Ok(response) => {
                let is_final = is_final(response);
                (is_final, is_final)
            }
            Err(failure) => (
                !failure.may_have_effect(),
                failure.error.reason() == Reason::WriteExpired,
            ),
        };
        if is_final {
            *self.passes_at.lock() = None;
        }
        if reached_leader {
            let now = Instant::now();
            self.node.record_latency(now - sent, now);
        }
        outcome
    }

    /// Records the server time of a response or an error, and unwraps it.
    pub(crate) fn receive<T>(&self, outcome: Result<Response<T>, Status>) -> Result<T, Failure> {
        let metadata = outcome.as_ref().map_or_else(Status::metadata, Response::metadata);
        if let Some(server_ms) = server_ms(metadata) {
            self.record_time(server_ms);
        }
        Ok(outcome?.into_inner())
    }

    /// Records the time that the server has just reported.
    pub(crate) fn record_time(&self, server_ms: u64) {
        let now = Instant::now();
        self.node.time.record(server_ms, now);
        self.region.record(server_ms, now);
    }

    /// Waits until a write whose outcome is unknown can no longer get a commit timestamp. Whatever the caller does next
    /// is then ordered after it.
    pub(crate) async fn wait_if_pending(&self) {
        let passes_at = self.passes_at.lock().take();
        if let Some(passes_at) = passes_at {
            tokio::time::sleep_until(passes_at).await;
        }
    }
}

fn server_ms(metadata: &MetadataMap) -> Option<u64> {
    metadata.get(TIME_HEADER)?.to_str().ok()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(10);

    fn response_at(server_ms: u64) -> Result<Response<()>, Status> {
        let mut response = Response::new(());
        response.metadata_mut().insert(TIME_HEADER, server_ms.into());
        Ok(response)
    }

    /// Sends a write that ends with `outcome` after `ms` milliseconds. Returns its deadline and how long the attempt
    /// took, including the wait.
    async fn attempt(
        of: &CommitDeadline,
        ms: u64,
        outcome: Result<Response<()>, Status>,
        is_final: bool,
    ) -> (u64, u64) {
        let (started, mut sent) = (Instant::now(), 0);
        let rpc = |deadline_ms| {
            sent = deadline_ms;
            async move {
                tokio::time::sleep(Duration::from_millis(ms)).await;
                outcome
            }
        };
        let _ = of.send(TIMEOUT, rpc, |()| is_final).await;
        of.wait_if_pending().await;
        (sent, started.elapsed().as_millis() as u64)
    }

    #[tokio::test(start_paused = true)]
    async fn only_an_unknown_outcome_waits_for_the_deadline() {
        let deadline = CommitDeadline::new(Arc::default(), Arc::default());
        assert_eq!(attempt(&deadline, 10, response_at(1_000), true).await, (EXPIRED_MS, 10));
        assert_eq!(attempt(&deadline, 10, response_at(2_000), true).await, (1_499, 10));
        let lost = Err(Status::unavailable("the connection broke"));
        assert_eq!(attempt(&deadline, 10, lost, true).await, (2_499, 502));
        assert_eq!(attempt(&deadline, 10, response_at(3_000), false).await, (3_001, 502));
    }

    #[tokio::test(start_paused = true)]
    async fn a_new_node_starts_from_the_time_of_its_region() {
        let known = CommitDeadline::new(Arc::default(), Arc::default());
        known.receive(response_at(1_000)).unwrap();
        tokio::time::sleep(Duration::from_millis(4_096_000 - 500)).await;
        let new = CommitDeadline::new(Arc::default(), known.region.clone());
        assert_eq!(attempt(&new, 0, response_at(0), true).await.0, 4_096_000);
    }

    #[test]
    fn the_window_follows_the_peak_latency() {
        let (node, now) = (NodeTiming::default(), Instant::now());
        node.record_latency(Duration::from_secs(2), now);
        node.record_latency(Duration::from_millis(1), now);
        assert_eq!(node.window(TIMEOUT, now), Duration::from_secs(4));
        assert_eq!(node.window(Duration::from_secs(1), now), Duration::from_secs(1));
        assert_eq!(node.window(TIMEOUT, now + PEAK_HALF_LIFE), Duration::from_secs(2));
        assert_eq!(node.window(TIMEOUT, now + 10 * PEAK_HALF_LIFE), WINDOW_MIN);
    }
}
