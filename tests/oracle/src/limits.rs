//! Time to live and version limits.
//!
//! R10: a cell is expired if `timestamp + ttl <= now`, or if its timestamp is at or below the floor left by a raised
//! TTL.
//!
//! R11: a column keeps its `max_versions` greatest timestamps, ranked over everything ever written to it, including
//! deleted cells. Raising a limit must not reveal what it hid, because another region may have purged that data. So
//! limit changes divide a column's cells into periods by commit timestamp, and the limits apply in order:
//!
//! ```text
//! left = {}
//! for each limit period, oldest first:
//!     left = left + the cells committed in that period
//!            (if the period had no limit: except cells deleted by its end, which GC may have purged)
//!     left = the cells at the `limit` greatest timestamps of left
//! ```

use crate::Column;
use std::collections::BTreeSet;
use tidemark_base::schema::NO_LIMIT;
use tidemark_base::{CommitTs, FamilySettings};

/// R10.
pub(crate) fn expired(family: &FamilySettings, timestamp: i64, now_micros: i64) -> bool {
    let by_age = family
        .ttl_micros
        .is_some_and(|ttl| i128::from(timestamp) + i128::from(ttl) <= i128::from(now_micros));
    by_age || timestamp <= family.expiry_floor
}

/// R11: the cells, as (timestamp, commit timestamp), that no limit hides. `killed(timestamp, commit_ts, hlc_max)`
/// reports whether a tombstone with an HLC up to `hlc_max` hides the cell.
pub(crate) fn within(
    family: &FamilySettings,
    column: &Column,
    killed: impl Fn(i64, CommitTs, u64) -> bool,
) -> BTreeSet<(i64, CommitTs)> {
    let mut periods: Vec<(u64, Option<u32>)> = Vec::new();
    for previous in &family.previous_limits {
        periods.push((
            previous.until,
            Some(previous.max_versions).filter(|max| *max != NO_LIMIT),
        ));
    }
    let now = periods.len();
    periods.push((u64::MAX, family.max_versions));

    let mut left: BTreeSet<(i64, CommitTs)> = BTreeSet::new();
    for (period, (until, limit)) in periods.iter().enumerate() {
        for (timestamp, entries) in column {
            for (commit_ts, _) in entries {
                // A cell belongs to the first period that reaches its commit timestamp.
                let in_period =
                    commit_ts.hlc <= *until && periods[..period].iter().all(|(earlier, _)| commit_ts.hlc > *earlier);
                let purged = limit.is_none() && period != now && killed(*timestamp, *commit_ts, *until);
                if in_period && !purged {
                    left.insert((*timestamp, *commit_ts));
                }
            }
        }
        if let Some(limit) = limit {
            let timestamps: BTreeSet<i64> = left.iter().map(|(timestamp, _)| *timestamp).collect();
            let greatest: Vec<i64> = timestamps.into_iter().rev().take(*limit as usize).collect();
            left.retain(|(timestamp, _)| greatest.contains(timestamp));
        }
    }
    left
}
