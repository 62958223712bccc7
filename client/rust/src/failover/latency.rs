//! [`ProbeLatency`]: adapts the timeout of a region's probes to the time that they take (INV-198).
//!
//! A probe that times out cannot tell a slow region from a frozen one. So a probe that has used half of its timeout
//! also starts a measurement, which waits longer. A frozen region does not respond to that either, and is left as early
//! as without it.

use crate::rpc::connections::Connection;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tidemark_proto::v1;
use tokio::time::Instant;

/// A probe may take this many times the latency. That covers the three round trips of a new TLS connection.
const LATENCIES_PER_TIMEOUT: u32 = 4;
/// The timeout of a measurement, and the most to which a probe's timeout grows.
const TIMEOUT_MAX: Duration = Duration::from_secs(4);

/// How long a region takes to respond to a probe.
#[derive(Debug, Default)]
pub(crate) struct ProbeLatency {
    latency_ms: AtomicU64,
    is_measuring: AtomicBool,
}

impl ProbeLatency {
    /// The timeout of the next probe, which is at least the configured one.
    pub(crate) fn timeout(&self, configured: Duration) -> Duration {
        let latency = Duration::from_millis(self.latency_ms.load(Ordering::Relaxed));
        (latency * LATENCIES_PER_TIMEOUT).min(TIMEOUT_MAX).max(configured)
    }

    /// Records a probe that has ended well within its timeout.
    pub(crate) fn record(&self, latency: Duration) {
        self.latency_ms.store(latency.as_millis() as u64, Ordering::Relaxed);
    }

    /// Raises the latency to that of the slowest node that responds, in the background.
    pub(crate) fn measure(self: Arc<Self>, nodes: Vec<Connection>) {
        if self.is_measuring.swap(true, Ordering::Relaxed) {
            return;
        }
        tokio::spawn(async move {
            let started = Instant::now();
            let mut probes = FuturesUnordered::new();
            for (node, headers) in nodes {
                probes.push(async move { node.probe(headers, v1::ProbeRequest::default()).await });
            }
            while let Ok(Some((_, outcome))) = tokio::time::timeout_at(started + TIMEOUT_MAX, probes.next()).await {
                if outcome.is_ok() {
                    let latency_ms = started.elapsed().as_millis() as u64;
                    self.latency_ms.fetch_max(latency_ms, Ordering::Relaxed);
                }
            }
            self.is_measuring.store(false, Ordering::Relaxed);
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_timeout_follows_the_latency_within_its_bounds() {
        let latency = ProbeLatency::default();
        for (latency_ms, timeout_ms) in [(0, 750), (800, 3_200), (3_000, 4_000), (100, 750)] {
            latency.record(Duration::from_millis(latency_ms));
            assert_eq!(latency.timeout(Duration::from_millis(750)).as_millis(), timeout_ms);
        }
        assert_eq!(latency.timeout(Duration::from_secs(10)), Duration::from_secs(10));
    }
}
