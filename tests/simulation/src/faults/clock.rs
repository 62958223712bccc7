//! What a wrong clock must lead to (R8).
//!
//! ```text
//! beyond what a region allows    the node says that it gives no stamps, as soon as it could compare itself with both neighbours
//! within it                      the node leads and goes on to give stamps, now with this clock
//! ```
//! That somebody asked the clock proves nothing: everybody does, all the time.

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
const NOTICED: &str = "not stamping writes";
/// What measuring a neighbour's clock over the network may add.
const MEASURED_WITHIN_MS: u64 = MAX_SKEW_MS / 2;
/// Nodes compare their clocks twice a second; one that was out of reach is found again within seconds.
const COMPARED_WITHIN: Duration = Duration::from_secs(5);
/// Rows of the shared table: each tablet that has any has one of these.
const WRITTEN: [&str; 2] = ["r-00", "r-11"];
/// Between two looks.
const LOOK_EVERY: Duration = Duration::from_millis(100);

/// Follows a node whose clock is wrong.
pub(super) struct WrongClock {
    site: Arc<Site>,
    /// All of its region.
    region: Vec<Arc<Site>>,
    looked: Duration,
    /// How often it had said so before.
    said_before: usize,
    said: usize,
    /// The last stamp of each tablet that it was seen to lead, and since when.
    led: BTreeMap<TabletId, (CommitTs, Duration)>,
    stamped: u64,
    /// Since when it could know that it is wrong.
    comparable_since: Option<Duration>,
    had_time: bool,
}

impl WrongClock {
    /// Its clock is about to be set wrong.
    pub(super) fn new(site: &Arc<Site>, all: impl Iterator<Item = Arc<Site>>) -> WrongClock {
        WrongClock {
            site: site.clone(),
            region: all.filter(|other| other.region == site.region).collect(),
            looked: Duration::ZERO,
            said_before: said(&site.name),
            said: 0,
            led: BTreeMap::new(),
            stamped: 0,
            comparable_since: None,
            had_time: false,
        }
    }

    /// What it has led to so far.
    pub(super) fn effect(&self) -> Option<String> {
        if self.said > 0 {
            return Some("it gives no stamps".to_owned());
        }
        (self.stamped > 0).then(|| format!("{} times it went on to give stamps", self.stamped))
    }

    /// Why nothing had to come of it, if so.
    pub(super) fn excuse(&self) -> Option<String> {
        (!self.had_time)
            .then(|| "it led nothing that is written, or its neighbours could not be asked for long enough".to_owned())
    }

    /// True if it is time for another look.
    pub(super) fn is_due(&self, now: Duration) -> bool {
        now >= self.looked + LOOK_EVERY && self.effect().is_none()
    }

    /// Looks at the node; `reaches_all` says that no fault is between it and its neighbours.
    pub(super) fn look(&mut self, now: Duration, reaches_all: bool) {
        self.looked = now;
        if self.off_by_ms() <= MAX_SKEW_MS + MEASURED_WITHIN_MS {
            self.look_at_commit_timestamps();
            return;
        }
        self.said = said(&self.site.name).saturating_sub(self.said_before);
        let comparable = reaches_all && self.region.iter().all(|site| site.inside().is_some());
        let since = comparable.then(|| self.comparable_since.unwrap_or(now));
        self.comparable_since = since;
        self.had_time |= since.is_some_and(|since| now - since > COMPARED_WITHIN);
    }

    fn look_at_commit_timestamps(&mut self) {
        // Where neighbours are skewed the other way it may still be too much.
        self.said = said(&self.site.name).saturating_sub(self.said_before);
        for tablet in self.site.tablets() {
            let descriptor = tablet.descriptor();
            let id = descriptor.tablet;
            if !tablet.group().leadership().is_own() {
                self.led.remove(&id);
                continue;
            }
            let commit_ts = tablet.replication_state().last_commit_ts;
            let (before, since) = *self.led.entry(id).or_insert((commit_ts, self.looked));
            self.stamped += u64::from(before < commit_ts);
            // Where nobody has reason to elect anew, a node may lead nothing that anybody writes, to the end.
            let is_written = WRITTEN.iter().any(|row| descriptor.range.contains(row.as_bytes()));
            let long = self.looked - since > COMPARED_WITHIN;
            self.had_time |= long && descriptor.table_name == SHARED && is_written;
        }
    }

    /// Its distance from the median of its region.
    fn off_by_ms(&self) -> u64 {
        let off = |site: &Arc<Site>| site.clock.now_micros() - time::wall_micros();
        let mut all: Vec<i64> = self.region.iter().map(off).collect();
        all.sort_unstable();
        let median = all.get(all.len() / 2).copied().unwrap_or(0);
        off(&self.site).abs_diff(median) / 1_000
    }
}

fn said(node: &str) -> usize {
    let logs = logs::taken();
    let own = logs.iter().find(|log| log.node == node);
    own.map_or(0, |log| log.text.matches(NOTICED).count())
}
