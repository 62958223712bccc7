//! Measures the clocks of peer regions (R8). The readings confirm or contradict a step of the local clock, and give the
//! offset that status, logs and metrics show. The responses also keep the peers' addresses current, and tell the
//! watchdog which peers this node reaches.

use crate::context::ServiceContext;
use crate::region::addresses::{AddressTracker, Advertised};
use crate::region::client::RegionClients;
use futures::future::join_all;
use std::collections::BTreeMap;
use std::time::Duration;
use tidemark_base::limits::MAX_SKEW_MS;
use tidemark_catalog::PeerRecord;
use tidemark_runtime::{CancellationToken, ClockAnchor, ClockVerdict, Metrics, PeerClock, next_tick};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The time allowed for one peer, over all its addresses. A slower response could not be dated usefully.
const POLL_TIMEOUT: Duration = Duration::from_secs(3);
/// A larger offset causes a warning. Two nodes can be this far apart although their regions' medians agree.
const OFFSET_WARN_MS: u64 = 2 * MAX_SKEW_MS;
/// The minimum interval between log warnings about one peer.
const WARN_INTERVAL: Duration = Duration::from_secs(60);

/// Polls every peer's clock until `shutdown`.
pub async fn monitor_peer_clocks(context: ServiceContext, metrics: Metrics, shutdown: CancellationToken) {
    // Separate connections, so that a poll does not queue behind ship batches.
    let clients = RegionClients::new(
        context.identity.clone(),
        context.nodes.dialer().clone(),
        context.clock.clone(),
    );
    let help = "How far the peer's clock is ahead of this node's; absent while the peer is unreachable.";
    let gauge = metrics.gauge("tidemark_peer_clock_offset_seconds", help, &["peer"]);
    let verdict = &context.clock_verdict;
    let mut warned_at: BTreeMap<String, Duration> = BTreeMap::new();
    let mut exported: BTreeMap<String, PeerClock> = BTreeMap::new();
    let mut addresses = AddressTracker::default();
    let polling = async {
        loop {
            let view = context.catalog.view();
            let reports = join_all(view.peers.values().map(|peer| poll(&clients, peer, verdict))).await;
            addresses
                .follow(&context.catalog, view.peers.values().zip(reports))
                .await;
            let (readings, now) = (verdict.peers(), context.clock.monotonic());
            for peer in exported.keys().filter(|peer| !readings.contains_key(*peer)) {
                gauge.remove(&[peer]);
            }
            warned_at.retain(|_, at| now < *at + WARN_INTERVAL);
            for (peer, reading) in &readings {
                let offset_ms = offset_ms(verdict, reading);
                gauge.with(&[peer]).set(offset_ms as f64 / 1e3);
                if let Some(warning) = offset_warning(peer, offset_ms, reading.error_ms)
                    && !warned_at.contains_key(peer)
                {
                    warned_at.insert(peer.clone(), now);
                    tracing::warn!("{warning}");
                }
            }
            exported = readings;
            next_tick(&context.clock, POLL_INTERVAL).await;
        }
    };
    tokio::select! {
        () = shutdown.cancelled() => {}
        () = polling => {}
    }
}

async fn poll(clients: &RegionClients, peer: &PeerRecord, verdict: &ClockVerdict) -> Option<Advertised> {
    let reading = clients.read_clock(peer, verdict.wall(), POLL_TIMEOUT);
    let (reading, advertised) = tokio::time::timeout(POLL_TIMEOUT, reading).await.ok()?.ok()?;
    verdict.record_peer(&peer.name, reading);
    Some(advertised)
}

fn offset_ms(verdict: &ClockVerdict, reading: &PeerClock) -> i64 {
    reading.time.ahead_of_ms(ClockAnchor::now(verdict.wall()))
}

fn offset_warning(peer: &str, offset_ms: i64, error_ms: u64) -> Option<String> {
    let (apart_ms, side) = (
        offset_ms.unsigned_abs(),
        if offset_ms < 0 { "behind" } else { "ahead of" },
    );
    (apart_ms.saturating_sub(error_ms) > OFFSET_WARN_MS).then(|| {
        format!(
            "the clock of {peer} is {apart_ms} ms {side} this region's, so an older write can win a conflict; \
             synchronize the clocks (NTP)"
        )
    })
}

/// The peer's clock offset in milliseconds if it is known, and the clock warnings for a link with that peer.
pub fn link_clock_status(verdict: &ClockVerdict, peer: &str) -> (Option<i64>, Vec<String>) {
    let reading = verdict.peers().remove(peer);
    let offset = reading.map(|reading| (offset_ms(verdict, &reading), reading.error_ms));
    let held_s = verdict.accepted().map_or(0, |(_, holdback)| holdback.commit_ms / 1_000);
    let warnings = [
        offset.and_then(|(offset_ms, error_ms)| offset_warning(peer, offset_ms, error_ms)),
        verdict
            .distrust_reason(MAX_SKEW_MS)
            .map(|reason| format!("the responding node rejects writes because its clock is not trusted: {reason}")),
        (held_s != 0).then(|| {
            format!("no peer has confirmed a clock step of {held_s} s; commit timestamps and expiry do not follow it")
        }),
    ];
    (offset.map(|(ms, _)| ms), warnings.into_iter().flatten().collect())
}

/// A lag, and whether it is exact, given the state of the clock on which it was measured (INV-43). A lag of 0 does not
/// depend on any clock.
pub fn checked_lag(verdict: &ClockVerdict, lag_ms: u64, exact: bool) -> (u64, bool) {
    let held_ms = verdict.accepted().map_or(0, |(_, holdback)| holdback.commit_ms);
    if lag_ms == 0 || (held_ms == 0 && verdict.distrust_reason(MAX_SKEW_MS).is_none()) {
        return (lag_ms, exact);
    }
    // A forward step may be time that has really passed.
    (lag_ms.saturating_add(u64::try_from(held_ms).unwrap_or(0)), false)
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidemark_runtime::{Holdback, ManualClock};

    #[test]
    fn a_lag_is_only_a_bound_while_the_clock_is_untrusted_or_held_back() {
        let verdict = ClockVerdict::new(ManualClock::new(1 << 50).shared());
        assert_eq!(checked_lag(&verdict, 700, true), (700, true));
        verdict.distrust("it stepped");
        assert_eq!(checked_lag(&verdict, 700, true), (700, false));
        verdict.trust();
        for (commit_ms, bound_ms) in [(-60_000, 700), (60_000, 60_700)] {
            let holdback = Holdback {
                commit_ms,
                expiry_ms: commit_ms,
            };
            verdict.accept(ClockAnchor::now(verdict.wall()), holdback);
            assert_eq!(checked_lag(&verdict, 700, true), (bound_ms, false));
            assert_eq!(checked_lag(&verdict, 0, true), (0, true));
        }
    }

    #[test]
    fn a_slow_round_trip_is_not_mistaken_for_an_offset() {
        assert_eq!(offset_warning("west", 500, 0), None);
        assert_eq!(offset_warning("west", -1_400, 1_000), None);
        let warning = offset_warning("west", -8_000, 40).unwrap();
        assert!(warning.contains("west is 8000 ms behind"), "{warning}");
    }
}
