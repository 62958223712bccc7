//! The failover state machine, which selects the active region from health events. It has no clock, locks or I/O.
//!
//! ```text
//!  active region     ── a probe of all nodes fails, no response for failover_after ──▶ next reachable region
//!  active region     ── only "unavailable" responses for failover_stalled_after ─────▶ next reachable region
//!  preferred region  ── healthy in every probe for failback_after, and caught up ────▶ fail back to it
//! ```
//! Failover ignores replication lag, because stale data is better than none.
//!
//! One unresponsive node only makes its region *suspect*, which increases the probe rate. A region counts as lost only
//! when a probe of all its nodes fails. One dead node, or one leaderless tablet while others serve, does not cause a
//! failover.

use std::time::Duration;
use tokio::time::Instant;

/// How long a successful probe qualifies a region as a failover target.
const PROBE_VALID_FOR: Duration = Duration::from_secs(5);

/// An observation about a region, from a request or a probe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Event {
    /// The region served a request. Rejecting an invalid request counts.
    Served,
    /// A node responded that it cannot serve the request now.
    Stalled,
    /// A node was unreachable or timed out.
    Unreachable,
    /// At least one node responded to a probe.
    Probed {
        /// Whether the catalog and all tablets of the tables in use have leaders.
        healthy: bool,
    },
    /// No node responded to a probe.
    ProbeLost,
    /// Region `with` reports that replication to this region has caught up.
    CaughtUp {
        /// The region that was active when the lag was requested.
        with: usize,
    },
}

/// How long each condition must hold before the active region changes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FailoverTimeouts {
    pub(crate) failover_after: Duration,
    pub(crate) stalled_after: Duration,
    pub(crate) failback_after: Duration,
}

#[derive(Debug, Default)]
struct Health {
    unreachable_since: Option<Instant>,
    stalled_since: Option<Instant>,
    stalled_at: Option<Instant>,
    healthy_since: Option<Instant>,
    /// When a node last responded to a probe.
    reached_at: Option<Instant>,
}

/// The health of each region and the index of the active one. Lower indexes are preferred.
#[derive(Debug)]
pub(crate) struct Failover {
    timeouts: FailoverTimeouts,
    regions: Vec<Health>,
    active: usize,
}

impl Failover {
    pub(crate) fn new(regions: usize, timeouts: FailoverTimeouts) -> Failover {
        Failover {
            timeouts,
            regions: (0..regions).map(|_| Health::default()).collect(),
            active: 0,
        }
    }

    pub(crate) fn active(&self) -> usize {
        self.active
    }

    /// Whether a node of the region was unreachable and no node has responded since.
    pub(crate) fn is_suspect(&self, region: usize) -> bool {
        self.regions[region].unreachable_since.is_some()
    }

    /// Applies an event. Returns the new active region if it changed.
    pub(crate) fn apply(&mut self, region: usize, event: Event, now: Instant) -> Option<usize> {
        let health = &mut self.regions[region];
        match event {
            Event::Served => {
                health.unreachable_since = None;
                health.stalled_since = None;
            }
            Event::Stalled => {
                health.unreachable_since = None;
                // Two brief stalls with an idle period between them are not one long stall.
                if health
                    .stalled_at
                    .is_none_or(|at| now.duration_since(at) >= self.timeouts.stalled_after)
                {
                    health.stalled_since = None;
                }
                health.stalled_at = Some(now);
                health.stalled_since.get_or_insert(now);
            }
            Event::Unreachable => {
                health.unreachable_since.get_or_insert(now);
            }
            Event::Probed { healthy } => {
                health.unreachable_since = None;
                health.reached_at = Some(now);
                if healthy {
                    health.healthy_since.get_or_insert(now);
                } else {
                    health.healthy_since = None;
                }
            }
            Event::ProbeLost => {
                health.unreachable_since.get_or_insert(now);
                health.healthy_since = None;
                health.reached_at = None;
            }
            Event::CaughtUp { with } => {
                // Ignore a lag that was reported by a region that is no longer active.
                let fails_back = with == self.active && self.healthy_again(now).contains(&region);
                return fails_back.then(|| self.move_to(region));
            }
        }
        self.decide((region == self.active).then_some(event), now)
    }

    /// Regions preferred over the active one that have been healthy for `failback_after`. They may still lag.
    pub(crate) fn healthy_again(&self, now: Instant) -> Vec<usize> {
        let healthy = |at: &usize| has_elapsed(self.regions[*at].healthy_since, self.timeouts.failback_after, now);
        (0..self.active).filter(healthy).collect()
    }

    /// Only an event from the active region can trigger a failover. Idle time is no evidence of a failure.
    fn decide(&mut self, of_active: Option<Event>, now: Instant) -> Option<usize> {
        let health = &self.regions[self.active];
        let lost = of_active == Some(Event::ProbeLost)
            && has_elapsed(health.unreachable_since, self.timeouts.failover_after, now);
        let stalled =
            of_active == Some(Event::Stalled) && has_elapsed(health.stalled_since, self.timeouts.stalled_after, now);
        (lost || stalled).then(|| self.switch_to_reachable(now)).flatten()
    }

    /// Switches to the most preferred other region that is reachable, regardless of the active region's health.
    pub(crate) fn switch_to_reachable(&mut self, now: Instant) -> Option<usize> {
        let reached = |health: &Health| {
            health
                .reached_at
                .is_some_and(|at| now.duration_since(at) < PROBE_VALID_FOR)
        };
        let usable = |at: &usize| {
            let health = &self.regions[*at];
            *at != self.active && reached(health) && health.unreachable_since.is_none()
        };
        let next = (0..self.regions.len()).find(usable)?;
        Some(self.move_to(next))
    }

    /// Restarts the old region's failback timer and clears the stall timers of both regions.
    fn move_to(&mut self, next: usize) -> usize {
        self.regions[self.active].healthy_since = None;
        self.regions[self.active].stalled_since = None;
        self.regions[next].stalled_since = None;
        self.active = next;
        next
    }
}

/// Whether at least `wait` has passed since `moment`.
fn has_elapsed(moment: Option<Instant>, wait: Duration, now: Instant) -> bool {
    moment.is_some_and(|moment| now.duration_since(moment) >= wait)
}

#[cfg(test)]
mod tests {
    use super::*;

    const EAST: usize = 0;
    const WEST: usize = 1;

    /// Applies `(milliseconds, region, event)` triples and returns the active region after each.
    fn replay(events: &[(u64, usize, Event)]) -> Vec<usize> {
        let timeouts = FailoverTimeouts {
            failover_after: Duration::from_millis(500),
            stalled_after: Duration::from_secs(3),
            failback_after: Duration::from_secs(10),
        };
        let start = Instant::now();
        let mut failover = Failover::new(2, timeouts);
        events
            .iter()
            .map(|(ms, region, event)| {
                failover.apply(*region, *event, start + Duration::from_millis(*ms));
                failover.active()
            })
            .collect()
    }

    use Event::{CaughtUp, ProbeLost, Probed, Served, Stalled, Unreachable};
    const HEALTHY: Event = Probed { healthy: true };

    #[test]
    fn one_dead_node_does_not_cause_failover() {
        let events = [
            (0, WEST, HEALTHY),
            (100, EAST, Unreachable),
            (900, EAST, Unreachable),
            (950, EAST, HEALTHY),
            (1_000, EAST, Unreachable),
        ];
        assert_eq!(replay(&events), [EAST; 5]);
    }

    #[test]
    fn failover_waits_for_failover_after() {
        let events = [
            (0, WEST, HEALTHY),
            (100, EAST, Unreachable),
            (200, EAST, ProbeLost),
            (599, EAST, ProbeLost),
            (600, EAST, ProbeLost),
        ];
        assert_eq!(replay(&events), [EAST, EAST, EAST, EAST, WEST]);
    }

    #[test]
    fn no_failover_to_an_unreachable_region() {
        let events = [(0, WEST, ProbeLost), (100, EAST, ProbeLost), (900, EAST, ProbeLost)];
        assert_eq!(replay(&events), [EAST; 3]);
    }

    #[test]
    fn only_an_uninterrupted_stall_causes_failover() {
        let stalled = [
            (0, WEST, HEALTHY),
            (100, EAST, Stalled),
            (2_900, WEST, HEALTHY),
            (3_099, EAST, Stalled),
            (3_100, EAST, Stalled),
        ];
        assert_eq!(replay(&stalled), [EAST, EAST, EAST, EAST, WEST]);
        let served = [
            (0, WEST, HEALTHY),
            (100, EAST, Stalled),
            (2_000, EAST, Served),
            (2_900, WEST, HEALTHY),
            (3_200, EAST, Stalled),
        ];
        assert_eq!(replay(&served), [EAST; 5]);
        // Requests are rare, and each one hits a brief election.
        let rare = [
            (100, EAST, Stalled),
            (3_600_000, WEST, HEALTHY),
            (3_600_100, EAST, Stalled),
            (3_600_200, WEST, HEALTHY),
        ];
        assert_eq!(replay(&rare), [EAST; 4]);
    }

    #[test]
    fn failback_requires_continuous_health() {
        let events = [
            (0, WEST, HEALTHY),
            (100, EAST, ProbeLost),
            (700, EAST, ProbeLost),
            (1_000, EAST, HEALTHY),
            (9_000, EAST, Probed { healthy: false }),
            (10_000, EAST, HEALTHY),
            (11_000, EAST, HEALTHY),
            (19_999, EAST, CaughtUp { with: WEST }),
            (20_000, EAST, CaughtUp { with: WEST }),
        ];
        assert_eq!(replay(&events), [EAST, EAST, WEST, WEST, WEST, WEST, WEST, WEST, EAST]);
    }

    #[test]
    fn failback_requires_replication_to_catch_up() {
        let events = [
            (0, WEST, HEALTHY),
            (100, EAST, ProbeLost),
            (700, EAST, ProbeLost),
            (1_000, EAST, HEALTHY),
            (7_200_000, EAST, HEALTHY),
            (7_200_001, EAST, CaughtUp { with: EAST }),
            (7_200_002, EAST, CaughtUp { with: WEST }),
        ];
        assert_eq!(replay(&events), [EAST, EAST, WEST, WEST, WEST, WEST, EAST]);
    }
}
