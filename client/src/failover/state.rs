//! The failover state machine, which selects the active region and admits requests. It has no clock, locks or I/O.
//!
//! ```text
//!  active region     ── Unable or Lost in consecutive probes that span failover_after ─▶ a serving region
//!  active region     ── not Serving, or only stalled responses, for stalled_after ─────▶ a serving region
//!  active region     ── Lost, and no region is serving ────────────────────────────────▶ a responding region
//!  preferred region  ── Serving for failback_after, and has this client's writes ──────▶ fail back to it
//! ```
//! Failover ignores replication lag, because stale data is better than none.
//!
//! **INV-50** Failback never hides a write that the active region acknowledged to this client. It happens only while
//! writes are paused, none is in flight, and replication has passed the last one.

use crate::failover::health::{Health, Report};
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::Instant;

/// How long a probe qualifies a region as a failover target.
const PROBE_VALID_FOR: Duration = Duration::from_secs(5);

/// An observation about a region, from a request or a probe.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Event {
    /// The region served a request. Rejecting an invalid request counts.
    Served,
    /// A node responded that it cannot serve the request now.
    Stalled,
    /// A probe has finished.
    Probed { started: Instant, report: Report },
    /// Region `with` reports that this region has every write that was acknowledged up to `through`.
    CaughtUp { with: usize, through: Option<Instant> },
}

/// How long each condition must hold before the active region changes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FailoverTimeouts {
    pub(crate) failover_after: Duration,
    pub(crate) stalled_after: Duration,
    pub(crate) failback_after: Duration,
}

/// A request for a table, as far as admission is concerned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Access {
    Read,
    /// A write that can be sent again in another region.
    RepeatableWrite,
    /// A write to this tablet that would end as an unknown outcome if the region did not respond.
    SingleWrite(u64),
}

/// Why a request must not be sent now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Refusal {
    /// The active region changed after the request was routed.
    Inactive,
    /// Writes are paused for a failback.
    Paused,
    /// The latest probe shows that the region cannot serve the request, and another region may.
    NotServing,
}

#[derive(Debug, Default)]
struct Region {
    /// The latest probe, and when it finished.
    probe: Option<(Instant, Report)>,
    /// The tables that existed when a node last responded.
    tables: BTreeSet<String>,
    /// The start of the first of the consecutive probes that found the region unable or lost.
    unable_since: Option<Instant>,
    /// The same for probes that found it electing, unable or lost.
    unserved_since: Option<Instant>,
    serving_since: Option<Instant>,
    stalled_since: Option<Instant>,
    stalled_at: Option<Instant>,
    /// The client left the region because of a failure, and has not returned.
    abandoned: bool,
    writes_in_flight: usize,
    last_write_at: Option<Instant>,
}

impl Region {
    /// The latest probe, unless it is too old to rely on.
    fn report(&self, now: Instant) -> Option<&Report> {
        let (at, report) = self.probe.as_ref()?;
        (now.duration_since(*at) < PROBE_VALID_FOR).then_some(report)
    }

    fn record_probe(&mut self, started: Instant, report: Report, now: Instant) {
        let unable = matches!(report.health, Health::Unable | Health::Lost);
        let unserved = unable || report.health == Health::Electing;
        self.unable_since = unable.then(|| self.unable_since.unwrap_or(started));
        self.unserved_since = unserved.then(|| self.unserved_since.unwrap_or(started));
        if !matches!(report.health, Health::Lost | Health::Inconclusive) {
            let existing = report.tables.iter().filter(|(_, exists)| **exists);
            self.tables = existing.map(|(table, _)| table.clone()).collect();
        }
        self.probe = Some((now, report));
    }
}

/// The health of each region and the index of the active one. Lower indexes are preferred.
#[derive(Debug)]
pub(crate) struct Failover {
    timeouts: FailoverTimeouts,
    regions: Vec<Region>,
    active: usize,
    paused_until: Option<Instant>,
}

impl Failover {
    pub(crate) fn new(regions: usize, timeouts: FailoverTimeouts) -> Failover {
        Failover {
            timeouts,
            regions: (0..regions).map(|_| Region::default()).collect(),
            active: 0,
            paused_until: None,
        }
    }

    pub(crate) fn active(&self) -> usize {
        self.active
    }

    /// Whether the client left the region because of a failure, as opposed to a failback.
    pub(crate) fn is_abandoned(&self, region: usize) -> bool {
        self.regions[region].abandoned
    }

    /// Whether the region should be probed at a high rate: it is active, and a failover may be about to follow.
    pub(crate) fn is_suspect(&self, region: usize, now: Instant) -> bool {
        let recent = |since| now.duration_since(since) < 2 * self.timeouts.stalled_after;
        region == self.active && self.regions[region].unserved_since.is_some_and(recent)
    }

    /// Whether the region's latest probe asked about the table.
    pub(crate) fn has_probed(&self, region: usize, table: &str) -> bool {
        let probe = self.regions[region].probe.as_ref();
        probe.is_some_and(|(_, report)| report.tables.contains_key(table))
    }

    /// Whether a probe of the region finished within the last `period`.
    pub(crate) fn probed_within(&self, region: usize, period: Duration, now: Instant) -> bool {
        let probe = self.regions[region].probe.as_ref();
        probe.is_some_and(|(at, _)| now.duration_since(*at) < period)
    }

    /// Applies an event. Only an event from the active region causes a failover: idle time is no evidence.
    pub(crate) fn apply(&mut self, region: usize, event: Event, now: Instant) {
        let timeouts = self.timeouts;
        let state = &mut self.regions[region];
        match event {
            Event::Served => state.stalled_since = None,
            Event::Stalled => {
                // Two brief stalls with an idle period between them are not one long stall.
                if has_elapsed(state.stalled_at, timeouts.stalled_after, now) {
                    state.stalled_since = None;
                }
                state.stalled_at = Some(now);
                state.stalled_since.get_or_insert(now);
                if region == self.active && has_elapsed(state.stalled_since, timeouts.stalled_after, now) {
                    self.fail_over(false, now);
                }
            }
            Event::Probed { started, report } => {
                // One probe is not enough: it also times out if this process was suspended.
                let (was_unable, was_unserved) = (state.unable_since.is_some(), state.unserved_since.is_some());
                let lost = report.health == Health::Lost;
                state.record_probe(started, report, now);
                let failed = (was_unable && has_elapsed(state.unable_since, timeouts.failover_after, now))
                    || (was_unserved && has_elapsed(state.unserved_since, timeouts.stalled_after, now));
                let serving = self.can_serve(region, now);
                let since = &mut self.regions[region].serving_since;
                *since = serving.then(|| since.unwrap_or(now));
                if failed && region == self.active {
                    self.fail_over(lost, now);
                }
            }
            Event::CaughtUp { with, through } => {
                let complete = with == self.active && self.is_paused(now) && self.last_write(with) == Some(through);
                if complete && self.healthy_again(now).contains(&region) {
                    self.move_to(region);
                }
            }
        }
    }

    /// Decides whether a request may be sent to the region. An admitted write must end with [`Failover::end_write`].
    pub(crate) fn admit(&mut self, region: usize, access: Access, now: Instant) -> Result<(), Refusal> {
        if region != self.active {
            return Err(Refusal::Inactive);
        }
        let doomed = |report: &Report| match access {
            _ if report.rolled_back => true,
            Access::SingleWrite(tablet) => report.health == Health::Lost || report.unserved.contains(&tablet),
            Access::Read | Access::RepeatableWrite => false,
        };
        // Without an alternative, the request may as well try, and report the server's own error.
        if self.regions[region].report(now).is_some_and(doomed) && self.has_alternative(now) {
            return Err(Refusal::NotServing);
        }
        if access != Access::Read {
            if self.is_paused(now) {
                return Err(Refusal::Paused);
            }
            self.regions[region].writes_in_flight += 1;
        }
        Ok(())
    }

    pub(crate) fn end_write(&mut self, region: usize, now: Instant) {
        self.regions[region].writes_in_flight -= 1;
        self.regions[region].last_write_at = Some(now);
    }

    /// When the last write to the region ended, if there was one. The outer `None` means that some are in flight.
    pub(crate) fn last_write(&self, region: usize) -> Option<Option<Instant>> {
        let region = &self.regions[region];
        (region.writes_in_flight == 0).then_some(region.last_write_at)
    }

    /// Refuses writes until the given time or the next change of region. `None` ends the pause.
    pub(crate) fn pause_writes(&mut self, until: Option<Instant>) {
        self.paused_until = until;
    }

    fn is_paused(&self, now: Instant) -> bool {
        self.paused_until.is_some_and(|until| now < until)
    }

    /// Regions preferred over the active one that have been serving for `failback_after`. They may still lag.
    pub(crate) fn healthy_again(&self, now: Instant) -> Vec<usize> {
        let healthy = |at: &usize| {
            self.can_serve(*at, now) && has_elapsed(self.regions[*at].serving_since, self.timeouts.failback_after, now)
        };
        (0..self.active).filter(healthy).collect()
    }

    /// Whether another region can serve, or has yet to be probed.
    pub(crate) fn has_alternative(&self, now: Instant) -> bool {
        self.standbys()
            .any(|at| self.regions[at].probe.is_none() || self.can_serve(at, now))
    }

    /// Whether the region is serving and lacks no table that the active region has.
    fn can_serve(&self, region: usize, now: Instant) -> bool {
        self.regions[region].report(now).is_some_and(|report| {
            let lacks = |table: &String| report.tables.get(table) == Some(&false);
            report.health == Health::Serving && !self.regions[self.active].tables.iter().any(lacks)
        })
    }

    fn standbys(&self) -> impl Iterator<Item = usize> {
        (0..self.regions.len()).filter(|at| *at != self.active)
    }

    /// Moves to the most preferred serving region. If there is none and the active region is `lost`, any region that
    /// responds is better.
    pub(crate) fn fail_over(&mut self, lost: bool, now: Instant) {
        let responds = |at: &usize| {
            let report = self.regions[*at].report(now);
            lost && report.is_some_and(|report| report.health != Health::Lost)
        };
        let serving = self.standbys().find(|at| self.can_serve(*at, now));
        let next = serving.or_else(|| self.standbys().find(responds));
        if let Some(next) = next {
            self.regions[self.active].abandoned = true;
            self.move_to(next);
        }
    }

    /// Restarts the old region's failback timer and clears the stall timers of both regions.
    fn move_to(&mut self, next: usize) {
        self.regions[self.active].serving_since = None;
        self.regions[self.active].stalled_since = None;
        self.regions[next].stalled_since = None;
        self.regions[next].abandoned = false;
        self.paused_until = None;
        self.active = next;
    }
}

/// Whether at least `wait` has passed since `moment`.
fn has_elapsed(moment: Option<Instant>, wait: Duration, now: Instant) -> bool {
    moment.is_some_and(|moment| now.duration_since(moment) >= wait)
}
