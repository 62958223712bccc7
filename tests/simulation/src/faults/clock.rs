//! Observes how a node reacts to a clock offset (R8).
//!
//! ```text
//! above the maximum offset    the node stops assigning commit timestamps once it has compared with both other nodes
//! within the maximum offset   the node keeps leading and assigns commit timestamps from the offset clock
//! ```
//!
//! That the clock was read is not evidence of an effect, because it is read all the time.

use crate::site::Site;
use crate::workload::SHARED;
use crate::{logs, time};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::limits::MAX_SKEW_MS;
use tidemark_base::{CommitTs, TabletId};
use tidemark_runtime::Clock;

/// What a node logs when it does not trust its clock.
const CLOCK_WARNING: &str = "clock not trusted, rejecting writes";
/// The error that network latency can add to an offset measurement.
const MEASURED_WITHIN_MS: u64 = MAX_SKEW_MS / 2;
/// Nodes compare clocks twice a second, and reconnect to an unreachable node within seconds.
const COMPARED_WITHIN: Duration = Duration::from_secs(5);
/// Rows of the shared table. Every tablet that the workload writes contains one of them.
const WRITTEN: [&str; 2] = ["r-00", "r-11"];
/// Interval between observations.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Observes a node whose clock is offset.
pub(super) struct OffsetObserver {
    site: Arc<Site>,
    /// All nodes of its region.
    region: Vec<Arc<Site>>,
    last_poll: Duration,
    /// The number of clock warnings in its log before the fault.
    warnings_before: usize,
    warnings: usize,
    /// For each tablet it leads: the last commit timestamp and the time when it was first seen leading.
    led: BTreeMap<TabletId, (CommitTs, Duration)>,
    assigned: u64,
    /// Since when it has been able to compare its clock with the other nodes.
    comparable_since: Option<Duration>,
    had_time: bool,
}

impl OffsetObserver {
    /// Starts observing, just before the offset is applied.
    pub(super) fn new(site: &Arc<Site>, all: impl Iterator<Item = Arc<Site>>) -> OffsetObserver {
        OffsetObserver {
            site: site.clone(),
            region: all
                .filter(|other| other.region == site.region && other.is_in_service())
                .collect(),
            last_poll: Duration::ZERO,
            warnings_before: warnings(&site.name),
            warnings: 0,
            led: BTreeMap::new(),
            assigned: 0,
            comparable_since: None,
            had_time: false,
        }
    }

    /// The effect observed so far.
    pub(super) fn effect(&self) -> Option<String> {
        if self.warnings > 0 {
            return Some("stopped assigning commit timestamps".to_owned());
        }
        (self.assigned > 0).then(|| format!("kept assigning commit timestamps ({} observations)", self.assigned))
    }

    /// Why the fault could not have had an effect, if that is the case.
    pub(super) fn excuse(&self) -> Option<String> {
        (!self.had_time).then(|| "led no written tablet, or could not reach the other nodes for long enough".to_owned())
    }

    /// Whether another observation is due.
    pub(super) fn is_due(&self, now: Duration) -> bool {
        now >= self.last_poll + CHECK_INTERVAL && self.effect().is_none()
    }

    /// Observes the node. `reaches_all` is true if no fault affects its links within the region.
    pub(super) fn observe(&mut self, now: Duration, reaches_all: bool) {
        self.last_poll = now;
        if self.off_by_ms() <= MAX_SKEW_MS + MEASURED_WITHIN_MS {
            self.observe_commit_timestamps();
            return;
        }
        self.warnings = warnings(&self.site.name).saturating_sub(self.warnings_before);
        let comparable = reaches_all && self.region.iter().all(|site| site.running().is_some());
        let since = comparable.then(|| self.comparable_since.unwrap_or(now));
        self.comparable_since = since;
        self.had_time |= since.is_some_and(|since| now - since > COMPARED_WITHIN);
    }

    fn observe_commit_timestamps(&mut self) {
        // If the other nodes are skewed the opposite way, the offset may still be too large.
        self.warnings = warnings(&self.site.name).saturating_sub(self.warnings_before);
        for tablet in self.site.tablets() {
            let descriptor = tablet.descriptor();
            let id = descriptor.tablet;
            if !tablet.group().leadership().is_leader() {
                self.led.remove(&id);
                continue;
            }
            let commit_ts = tablet.replication_state().last_commit_ts;
            let (before, since) = *self.led.entry(id).or_insert((commit_ts, self.last_poll));
            self.assigned += u64::from(before < commit_ts);
            // Without an election, a node may never lead a tablet that the workload writes.
            let is_written = WRITTEN.iter().any(|row| descriptor.range.contains(row.as_bytes()));
            let long = self.last_poll - since > COMPARED_WITHIN;
            self.had_time |= long && descriptor.table_name == SHARED && is_written;
        }
    }

    /// The distance of its clock from the region's median.
    fn off_by_ms(&self) -> u64 {
        let off = |site: &Arc<Site>| site.clock.now_micros() - time::wall_micros();
        let mut all: Vec<i64> = self.region.iter().map(off).collect();
        all.sort_unstable();
        let median = all.get(all.len() / 2).copied().unwrap_or(0);
        off(&self.site).abs_diff(median) / 1_000
    }
}

/// How often the node has logged that it does not trust its clock.
pub(super) fn warnings(node: &str) -> usize {
    let logs = logs::captured();
    let own = logs.iter().find(|log| log.node == node);
    own.map_or(0, |log| log.text.matches(CLOCK_WARNING).count())
}
