//! The expectations for a run: minimum work, required coverage, time bounds and allowed errors.

use crate::history::{Family, Nanos};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ops::RangeInclusive;

/// A second, in the run's clock.
pub const SECOND: Nanos = 1_000_000_000;

/// The coverage mark for concurrent writes to one coordinate in two regions. It is derived from the history, so a run
/// does not record it.
pub const CONFLICT_SEEN: &str = "conflict seen";

/// The minimums that a run must reach and the bounds that it must meet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Plan {
    /// Writes in different regions that are further apart than this have their commit timestamps in real-time order. It
    /// is twice the largest clock offset plus two milliseconds of rounding.
    pub clock_margin: Nanos,
    /// The time of the first clock fault. Before it `clock_margin_calm` applies, so that a one-hour jump does not leave
    /// the whole run unordered. With `None`, `clock_margin` always applies.
    pub clock_calm_until: Option<Nanos>,
    /// The margin between writes that both ended before `clock_calm_until`.
    pub clock_margin_calm: Nanos,
    /// The furthest that the run sets a clock ahead. A node that cannot reach both other nodes may assign commit
    /// timestamps from such a clock, and peers accept them only once that time has come (R8).
    pub clock_ahead: Nanos,
    /// Bounds on every server's wall clock minus the history's time, in microseconds. Without them, a TTL excuses any
    /// cell that a read lacks.
    pub wall_clock_micros: Option<RangeInclusive<i64>>,
    /// Minimum number of acknowledged writes.
    pub writes_min: u64,
    /// Minimum number of successful reads.
    pub reads_min: u64,
    /// Minimum percentage of successful operations.
    pub success_percent_min: u64,
    /// Minimum number of rows checked for linearizability.
    pub linearizable_rows_min: u64,
    /// Maximum number of rows whose search may hit the step limit.
    pub undecided_rows_max: u64,
    /// Step limit of the search for one row.
    pub search_steps_max: u64,
    /// The IDs of all planned faults.
    pub faults: Vec<String>,
    /// Coverage marks that must be hit.
    pub marks: Vec<String>,
    /// Required number of final states. 0 means one per region.
    pub finals: usize,
    /// Whether every directed link must have a count.
    pub links_counted: bool,
    /// Each region must serve a read and a write of each table within this time after the heal.
    pub serve_within: Nanos,
    /// The regions must converge within this time after the heal or the end of the load, whichever is later.
    pub converge_within: Nanos,
    /// Maximum lag in milliseconds, from `serve_within` plus `clock_ahead` after the heal.
    pub lag_max_ms: u64,
    /// From the same time on, a link must not stay blocked for this long. With 0, it must never be blocked.
    pub blocked_max: Nanos,
    /// ERROR lines that the run's faults explain.
    pub errors_allowed: Vec<AllowedError>,
    /// Strings that must not appear in any log.
    pub secrets: Vec<String>,
    /// Whether every node must have a non-empty log.
    pub logs_needed: bool,
    /// Minimum values of the checkers' counters, by name.
    pub counted_min: BTreeMap<String, u64>,
}

/// An ERROR line that a fault explains.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AllowedError {
    /// A substring of the line.
    pub text: String,
    /// The only node that may log it, named as in [`crate::NodeLog`], or `None` for any node.
    pub node: Option<String>,
}

impl AllowedError {
    /// Allows the line on every node.
    pub fn anywhere(text: impl Into<String>) -> AllowedError {
        AllowedError {
            text: text.into(),
            node: None,
        }
    }

    /// Allows the line on one node.
    pub fn at(node: impl Into<String>, text: impl Into<String>) -> AllowedError {
        AllowedError {
            text: text.into(),
            node: Some(node.into()),
        }
    }

    /// Whether this allows `node` to log `line`.
    pub fn covers(&self, node: &str, line: &str) -> bool {
        self.node.as_deref().is_none_or(|only| only == node) && line.contains(&self.text)
    }
}

impl Plan {
    /// Whether some server may regard the cell at `timestamp` as expired by the time `at`.
    pub(crate) fn may_have_expired(&self, family: &Family, timestamp: i64, at: Nanos) -> bool {
        match self.expired_through(family, at) {
            Some(through) => timestamp <= *through.end(),
            None => family.may_expire(),
        }
    }

    /// Whether every server regards the cell at `timestamp` as expired from the time `at` on.
    pub(crate) fn has_expired(&self, family: &Family, timestamp: i64, at: Nanos) -> bool {
        self.expired_through(family, at)
            .is_some_and(|through| timestamp <= *through.start())
    }

    /// Bounds on the newest expired timestamp, if the clocks are known and the TTL never changes.
    fn expired_through(&self, family: &Family, at: Nanos) -> Option<RangeInclusive<i64>> {
        let is_constant = !family.had_ttl && family.ttl_micros_min.is_none();
        let shift = (at / 1_000) as i64 - family.ttl_micros.filter(|_| is_constant)?;
        let clock = self.wall_clock_micros.as_ref()?;
        Some(clock.start() + shift..=clock.end() + shift)
    }
}

impl Default for Plan {
    fn default() -> Plan {
        Plan {
            clock_margin: 2_000_000,
            clock_calm_until: None,
            clock_margin_calm: 2_000_000,
            clock_ahead: 0,
            wall_clock_micros: None,
            writes_min: 1,
            reads_min: 1,
            success_percent_min: 10,
            linearizable_rows_min: 0,
            undecided_rows_max: 0,
            search_steps_max: 2_000_000,
            faults: Vec::new(),
            marks: Vec::new(),
            finals: 0,
            links_counted: false,
            serve_within: 30 * SECOND,
            converge_within: 60 * SECOND,
            lag_max_ms: 30_000,
            blocked_max: 0,
            errors_allowed: Vec::new(),
            secrets: Vec::new(),
            logs_needed: false,
            counted_min: BTreeMap::new(),
        }
    }
}
