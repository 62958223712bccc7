//! The failover state machine, which selects the active region and admits requests. It has no clock, locks or I/O.
//!
//! ```text
//!  active region     ── Unable or Lost in consecutive probes that span failover_after ─▶ a serving region
//!  active region     ── not Serving, or only stalled responses, for stalled_after ─────▶ a serving region
//!  active region     ── Lost, and no region is serving ────────────────────────────────▶ a responding region
//!  active region     ── a table in use is missing or incomplete ───────────────────────▶ a serving region that has it
//!  active region     ── a table in use is stale ───────────────────────────────────────▶ a region that is less so
//!  preferred region  ── Serving for failback_after, and has this client's writes ──────▶ fail back to it
//! ```
//! A failing region is left even for a stale one, because stale data is better than none. No move leads to a region
//! where a table is missing or incomplete: reads would miss data of any age.
//!
//! **INV-50** Failback never hides a write that the active region acknowledged to this client. It happens only while
//! writes are paused, none is in flight, and replication has passed the last one.

mod stale;

use crate::failover::health::{Health, Presence, Report};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// How long a probe qualifies a region as a failover target.
const PROBE_VALID_FOR: Duration = Duration::from_secs(5);
/// About how many probes' time it takes to detect a lost leader, elect another, and find it.
const LATENCIES_PER_ELECTION: u32 = 10;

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
    /// The region lacks the table or some of its data, and another region may have all of it.
    Leaving,
    /// The client came to the region before it used the table, whose copy there is incomplete. Or the
    /// region has another table of that name.
    Incomplete,
}

/// What the probes have shown about a table in one region.
#[derive(Clone, Copy, Debug)]
struct TableCopy {
    presence: Presence,
    /// The end of the first probe that showed this presence.
    since: Instant,
    was_complete: bool,
}

impl TableCopy {
    /// Whether another region may be better for the table. A region that is being rebuilt lacks the grants as well as
    /// the data, but a grant that was in use has been revoked on purpose.
    fn is_gap(&self) -> bool {
        match self.presence {
            Presence::Missing | Presence::Incomplete | Presence::Foreign => true,
            Presence::Denied => !self.was_complete,
            Presence::Complete => false,
        }
    }
}

#[derive(Debug, Default)]
struct Region {
    /// The latest probe, and when it finished.
    probe: Option<(Instant, Report)>,
    /// When the latest probe started.
    probe_started: Option<Instant>,
    /// The tables in use. An entry outlasts probes that show nothing about its table.
    tables: BTreeMap<String, TableCopy>,
    /// The start of the first of the consecutive probes that found the region unable or lost.
    unable_since: Option<Instant>,
    /// The start of the first of the consecutive probes that found the region electing, unable or lost.
    unserved_since: Option<Instant>,
    serving_since: Option<Instant>,
    /// The recent peak of the time that a probe took to find the region serving.
    latency: Duration,
    stalled_since: Option<Instant>,
    stalled_at: Option<Instant>,
    /// The client left the region because of a failure, and has not returned.
    abandoned: bool,
    /// The latest probes meet the condition for a failover.
    failed: bool,
    /// The region has been down, and gets no weighted share of rows until it has caught up.
    recovering: bool,
    writes_in_flight: usize,
    last_write_at: Option<Instant>,
}

impl Region {
    /// The latest probe, unless it is too old to rely on.
    fn report(&self, now: Instant) -> Option<&Report> {
        let (at, report) = self.probe.as_ref()?;
        (now.duration_since(*at) < PROBE_VALID_FOR).then_some(report)
    }

    /// How long the region may stall. A slow region needs longer for an election, and gets up to twice `configured`.
    fn stall_max(&self, configured: Duration) -> Duration {
        configured + configured.min(self.latency * LATENCIES_PER_ELECTION)
    }

    fn record_probe(&mut self, started: Instant, report: Report, now: Instant) {
        if report.health == Health::Serving {
            self.latency = now.duration_since(started).max(self.latency * 3 / 4);
        }
        let unable = matches!(report.health, Health::Unable | Health::Lost);
        let unserved = unable || report.health == Health::Electing;
        self.unable_since = unable.then(|| self.unable_since.unwrap_or(started));
        self.unserved_since = unserved.then(|| self.unserved_since.unwrap_or(started));
        self.tables.retain(|table, _| report.tables.contains_key(table));
        for (table, presence) in &report.tables {
            let Some(presence) = *presence else { continue };
            let old = self.tables.get(table);
            let copy = TableCopy {
                presence,
                since: old.filter(|old| old.presence == presence).map_or(now, |old| old.since),
                was_complete: presence == Presence::Complete || old.is_some_and(|old| old.was_complete),
            };
            self.tables.insert(table.clone(), copy);
        }
        self.probe_started = Some(started);
        self.probe = Some((now, report));
    }

    fn presence(&self, table: &str) -> Option<Presence> {
        self.tables.get(table).map(|copy| copy.presence)
    }

    /// The tables for which another region may be better.
    fn gaps(&self) -> impl Iterator<Item = (&String, &TableCopy)> {
        self.tables.iter().filter(|(_, copy)| copy.is_gap())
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

    /// Whether the region should be probed at a high rate, because a failover may be about to follow.
    pub(crate) fn is_suspect(&self, region: usize, now: Instant) -> bool {
        let recent = |since| now.duration_since(since) < 2 * self.timeouts.stalled_after;
        let fills = |table: &String| self.standbys().any(|at| self.can_fill(at, table, now));
        (region == self.active && self.regions[region].unserved_since.is_some_and(recent))
            || self.regions[self.active].gaps().any(|(table, _)| fills(table))
    }

    /// Whether the region's latest probe was refused.
    pub(crate) fn is_refused(&self, region: usize) -> bool {
        let probe = self.regions[region].probe.as_ref();
        probe.is_some_and(|(_, report)| report.health == Health::Refused)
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
    pub(crate) fn apply(&mut self, region: usize, mut event: Event, now: Instant) {
        if let Event::Probed { report, .. } = &mut event {
            self.compare_lineages(region, report, now);
        }
        let timeouts = self.timeouts;
        let state = &mut self.regions[region];
        let stall_max = state.stall_max(timeouts.stalled_after);
        match event {
            Event::Served => state.stalled_since = None,
            Event::Stalled => {
                // Two brief stalls with an idle period between them are not one long stall.
                if has_elapsed(state.stalled_at, timeouts.stalled_after, now) {
                    state.stalled_since = None;
                }
                state.stalled_at = Some(now);
                state.stalled_since.get_or_insert(now);
                if region == self.active && has_elapsed(state.stalled_since, stall_max, now) {
                    self.fail_over(false, now);
                }
            }
            Event::Probed { started, report } => {
                // One probe is not enough: it also times out if this process was suspended.
                let (was_unable, was_unserved) = (state.unable_since.is_some(), state.unserved_since.is_some());
                let lost = report.health == Health::Lost;
                state.record_probe(started, report, now);
                // A probe waits for a dead node until its timeout, but the other nodes have responded at its start.
                let failed = (was_unable && has_elapsed(state.unable_since, timeouts.failover_after, now))
                    || (was_unserved && has_elapsed(state.unserved_since, stall_max, started));
                state.failed = failed;
                let serving = self.can_serve(region, now);
                let since = &mut self.regions[region].serving_since;
                *since = serving.then(|| since.unwrap_or(now));
                if failed && region == self.active {
                    self.fail_over(lost, now);
                }
                if region == self.active {
                    self.leave_gaps(started, now);
                }
                self.leave_stale_region(now);
            }
            Event::CaughtUp { with, through } => {
                let complete = with == self.active && self.is_paused(now) && self.last_write(with) == Some(through);
                if complete && self.healthy_again(now).contains(&region) {
                    self.move_to(region);
                }
            }
        }
        if self.is_down(region, now) && !std::mem::replace(&mut self.regions[region].recovering, true) {
            self.regions[region].serving_since = None;
        }
    }

    /// Marks the tables of a new report that another region disowns.
    ///
    /// An earlier report of another region may predate the link, so it is judged only if nothing was known before.
    fn compare_lineages(&mut self, region: usize, report: &mut Report, now: Instant) {
        for (table, ours) in &report.lineages {
            let is_first = self.regions[region].presence(table).is_none();
            for (_, other) in self.regions.iter_mut().enumerate().filter(|(at, _)| *at != region) {
                let Some((_, earlier)) = &mut other.probe else { continue };
                let Some(theirs) = earlier.lineages.get(table) else {
                    continue;
                };
                if theirs.disowns(ours) {
                    report.tables.insert(table.clone(), Some(Presence::Foreign));
                }
                if is_first && ours.disowns(theirs) {
                    earlier.tables.insert(table.clone(), Some(Presence::Foreign));
                    let copy = TableCopy {
                        presence: Presence::Foreign,
                        since: now,
                        was_complete: false,
                    };
                    other.tables.insert(table.clone(), copy);
                }
            }
        }
    }

    /// Whether the client would leave the region if it were the active one.
    pub(crate) fn is_down(&self, region: usize, now: Instant) -> bool {
        let state = &self.regions[region];
        let wait = state.stall_max(self.timeouts.stalled_after);
        let is_stalled = |at| has_elapsed(state.stalled_since, wait, at) && !has_elapsed(Some(at), wait, now);
        state.failed || state.stalled_at.is_some_and(is_stalled)
    }

    /// Whether the latest probe found tablets that the region does not serve.
    pub(crate) fn is_failing(&self, region: usize) -> bool {
        self.regions[region].unserved_since.is_some()
    }

    /// Whether the region is not down, and has a complete copy of the table.
    pub(crate) fn is_up(&self, region: usize, table: &str, now: Instant) -> bool {
        !self.is_down(region, now) && self.regions[region].presence(table) == Some(Presence::Complete)
    }

    /// Whether the table's primary gets its reads. An incomplete one does only if all copies are known to be
    /// incomplete: it has at least the latest writes. Otherwise it may be a rebuilt region that is still nearly empty.
    pub(crate) fn reads_from_primary(&self, primary: usize, table: &str, now: Instant) -> bool {
        let is_incomplete = |region: &Region| region.presence(table) == Some(Presence::Incomplete);
        let is_rolled_back = self.regions[primary]
            .report(now)
            .is_some_and(|report| report.rolled_back);
        self.is_up(primary, table, now)
            || (self.regions.iter().all(is_incomplete) && !is_rolled_back && !self.is_down(primary, now))
    }

    /// Whether the region gets its weighted share of the table's rows.
    pub(crate) fn takes_share(&self, region: usize, table: &str, now: Instant) -> bool {
        let is_current = self.staleness(region, table, now) <= self.staleness(self.active, table, now);
        self.is_up(region, table, now) && (region == self.active || (is_current && !self.regions[region].recovering))
    }

    /// The regions that have been down, and have since been serving for `failback_after`. They may still lag.
    pub(crate) fn recovered(&self, now: Instant) -> Vec<usize> {
        let recovered = |at: &usize| {
            let state = &self.regions[*at];
            state.recovering && has_elapsed(state.serving_since, self.timeouts.failback_after, now)
        };
        (0..self.regions.len()).filter(recovered).collect()
    }

    /// Gives a recovered region its weighted share again.
    pub(crate) fn readmit(&mut self, region: usize) {
        self.regions[region].recovering = false;
    }

    /// Whether the latest probe shows that a write which is bound to the region should not be sent yet. It would hang,
    /// or end as an unknown outcome.
    pub(crate) fn cannot_take(&self, region: usize, table: &str, access: Access, now: Instant) -> bool {
        self.regions[region].report(now).is_some_and(|report| {
            report.health == Health::Lost
                || matches!(
                    report.tables.get(table),
                    Some(Some(Presence::Missing | Presence::Foreign))
                )
                || matches!(access, Access::SingleWrite(tablet) if report.unserved.contains(&tablet))
        })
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

    /// Decides whether requests may use the active region's copy of a table.
    pub(crate) fn check_copy(&self, table: &str, now: Instant) -> Result<(), Refusal> {
        let copy = self.regions[self.active].tables.get(table);
        let Some(copy) = copy.filter(|copy| copy.is_gap()) else {
            // Only another region can tell a table that was never replicated from one that replaces a lost one.
            let lineage = self.regions[self.active]
                .report(now)
                .and_then(|report| report.lineages.get(table));
            let is_new = lineage.is_some_and(|lineage| lineage.known.is_empty());
            let is_unconfirmed = is_new && self.standbys().any(|at| !self.has_probed(at, table));
            return if is_unconfirmed || self.may_find_current_copy(table, now) {
                Err(Refusal::Leaving)
            } else {
                Ok(())
            };
        };
        if self
            .standbys()
            .any(|at| !self.has_probed(at, table) || self.can_fill(at, table, now))
        {
            return Err(Refusal::Leaving);
        }
        // The application chose the preferred region, and a table that becomes incomplete while in use stays in use.
        match copy.presence {
            Presence::Incomplete if self.active != 0 && !copy.was_complete => Err(Refusal::Incomplete),
            Presence::Foreign => Err(Refusal::Incomplete),
            _ => Ok(()),
        }
    }

    /// If the active region is failing and has no alternative: a responding region, and the table that rules it out.
    pub(crate) fn obstacle(&self, now: Instant) -> Option<(usize, &str, Presence)> {
        let active = &self.regions[self.active];
        if active.unserved_since.or(active.stalled_since).is_none() || self.has_alternative(now) {
            return None;
        }
        let mut responding = self.standbys().filter(|at| self.responds(*at, now));
        responding.find_map(|at| self.blocking_gap(at).map(|(table, presence)| (at, table, presence)))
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
            self.can_serve(*at, now)
                && has_elapsed(self.regions[*at].serving_since, self.timeouts.failback_after, now)
                && self.worst_staleness(*at, now) <= self.worst_staleness(self.active, now)
        };
        (0..self.active).filter(healthy).collect()
    }

    /// Whether another region can serve, or has yet to be probed.
    pub(crate) fn has_alternative(&self, now: Instant) -> bool {
        self.standbys()
            .any(|at| self.regions[at].probe.is_none() || self.can_serve(at, now))
    }

    /// Whether the region is serving, and no table rules it out.
    fn can_serve(&self, region: usize, now: Instant) -> bool {
        let report = self.regions[region].report(now);
        report.is_some_and(|report| report.health == Health::Serving) && self.blocking_gap(region).is_none()
    }

    fn responds(&self, region: usize, now: Instant) -> bool {
        let report = self.regions[region].report(now);
        report.is_some_and(|report| !matches!(report.health, Health::Lost | Health::Refused))
    }

    /// A table that is incomplete in the region, or missing or denied there although the active region has it.
    fn blocking_gap(&self, region: usize) -> Option<(&str, Presence)> {
        let exists = |table| {
            self.regions[self.active]
                .presence(table)
                .is_some_and(|it| matches!(it, Presence::Complete | Presence::Incomplete))
        };
        let tables = self.regions[region].tables.iter();
        let mut tables = tables.map(|(table, copy)| (table.as_str(), copy.presence));
        tables.find(|(table, presence)| match presence {
            Presence::Complete => false,
            Presence::Incomplete | Presence::Foreign => true,
            Presence::Missing | Presence::Denied => exists(table),
        })
    }

    /// Whether the region can serve, and has a complete copy of the table.
    fn can_fill(&self, region: usize, table: &str, now: Instant) -> bool {
        self.can_serve(region, now) && self.regions[region].presence(table) == Some(Presence::Complete)
    }

    /// Moves to a region that has a table which the active one lacks, after a probe of the latter from `started`.
    ///
    /// The other region's probe must lie between two that show the gap. Otherwise the client could compare moments
    /// before and after a change of both regions, such as the start of a merge or the creation of the table.
    fn leave_gaps(&mut self, started: Instant, now: Instant) {
        let confirms = |at: usize, table: &str, since: Instant| {
            let other = &self.regions[at];
            let has_ended = other.probe.as_ref().is_some_and(|(ended, _)| *ended <= started);
            has_ended && other.probe_started >= Some(since) && self.can_fill(at, table, now)
        };
        let fills = |at: &usize| {
            let mut gaps = self.regions[self.active].gaps();
            gaps.any(|(table, copy)| confirms(*at, table, copy.since))
        };
        let next = self.standbys().find(fills);
        if let Some(next) = next {
            self.move_to(next);
        }
    }

    fn standbys(&self) -> impl Iterator<Item = usize> {
        (0..self.regions.len()).filter(|at| *at != self.active)
    }

    /// Moves to the most preferred serving region. If there is none and the active region is `lost`, any region that
    /// responds is better, unless a table rules it out.
    pub(crate) fn fail_over(&mut self, lost: bool, now: Instant) {
        let responds = |at: &usize| lost && self.responds(*at, now) && self.blocking_gap(*at).is_none();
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
