//! The part of the failover state machine that prefers a region whose tables are current.

use super::{Failover, has_elapsed};
use crate::failover::freshness::{Freshness, LAG_MS_USUAL_MAX, Staleness};
use crate::failover::health::{Health, Presence};
use tokio::time::Instant;

impl Failover {
    /// How current the region's copy of the table is. A table that is not replicated, or not probed, is current.
    pub(crate) fn staleness(&self, region: usize, table: &str, now: Instant) -> Staleness {
        let of_region = |at: usize| self.regions[at].report(now)?.freshness.get(table);
        let Some(own) = of_region(region) else {
            return Staleness::default();
        };
        let other_regions = (0..self.regions.len()).filter(|at| *at != region);
        let others: Vec<&Freshness> = other_regions.filter_map(of_region).collect();
        own.staleness(&others)
    }

    /// Whether the region has the table, but not all of its data.
    pub(crate) fn is_incomplete(&self, region: usize, table: &str) -> bool {
        self.regions[region].presence(table) == Some(Presence::Incomplete)
    }

    /// Whether a region other than `region` can serve a complete copy of the table.
    pub(crate) fn has_complete_copy_elsewhere(&self, region: usize, table: &str, now: Instant) -> bool {
        (0..self.regions.len()).any(|at| at != region && self.can_fill(at, table, now))
    }

    /// Returns the worst staleness among the region's copies of all tables in use.
    pub(super) fn worst_staleness(&self, region: usize, now: Instant) -> Staleness {
        let tables = self.regions[region].tables.keys();
        let all = tables.map(|table| self.staleness(region, table, now));
        all.max().unwrap_or_default()
    }

    /// A stale table of the active region that requests use because no region is better.
    pub(crate) fn stale_table_in_use(&self, now: Instant) -> Option<&str> {
        let tables = self.regions[self.active].tables.keys();
        let mut stale = tables.filter(|table| self.staleness(self.active, table, now).is_stale());
        let table = stale.find(|table| !self.may_find_current_copy(table, now))?;
        Some(table)
    }

    /// True if the active region's copy is stale, and it is not settled yet whether another region responds. One probe
    /// that fails does not settle that, because it also times out if this process is short of CPU.
    pub(super) fn may_find_current_copy(&self, table: &str, now: Instant) -> bool {
        let is_unsettled = |at: usize| {
            let region = &self.regions[at];
            let is_lost = region.report(now).is_some_and(|report| report.health == Health::Lost);
            !self.has_probed(at, table) || (is_lost && !region.failed)
        };
        self.staleness(self.active, table, now).is_stale() && self.standbys().any(is_unsettled)
    }

    /// Moves to the most current region, if that is better than the active one.
    pub(super) fn leave_stale_region(&mut self, now: Instant) {
        let of_active = self.worst_staleness(self.active, now);
        let candidates = self.standbys().filter(|at| self.may_replace_stale_region(*at, now));
        let best = candidates.min_by_key(|at| self.worst_staleness(*at, now));
        if let Some(best) = best.filter(|at| self.worst_staleness(*at, now) < of_active) {
            self.move_to(best);
        }
    }

    fn may_replace_stale_region(&self, region: usize, now: Instant) -> bool {
        let state = &self.regions[region];
        let mut tables = self.regions[self.active].tables.keys();
        // Without this, the client would keep returning to a current region that stalls its requests.
        let has_recovered = !state.abandoned || has_elapsed(state.serving_since, self.timeouts.failback_after, now);
        self.responds(region, now)
            && state.unable_since.is_none()
            && !self.is_down(region, now)
            && has_recovered
            && tables.all(|table| state.presence(table).is_some())
            && self.blocking_gap(region).is_none()
            && self.has_own_writes(region, now)
    }

    /// False if the region may lack more than the last moment of this client's writes. When a link fails, both regions
    /// become stale within seconds of each other, and a move in between would hide those writes.
    fn has_own_writes(&self, region: usize, now: Instant) -> bool {
        let active = &self.regions[self.active];
        if active.last_write_at.is_none() && active.writes_in_flight == 0 {
            return true;
        }
        let (Some(ours), Some(theirs)) = (active.report(now), self.regions[region].report(now)) else {
            return false;
        };
        theirs.freshness.iter().all(|(table, copy)| {
            let lag_ms = ours.freshness.get(table).and_then(|own| own.lags_ms.get(&copy.region));
            lag_ms.is_some_and(|lag_ms| *lag_ms <= LAG_MS_USUAL_MAX)
        })
    }
}
