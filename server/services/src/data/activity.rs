//! This node's recent load, for the console: the rows that each table has received or rejected, and the requests of
//! each tablet.
//!
//! A rejection has its reason and its column, but no message, which could reveal a key or a value.

use crate::context::ServiceContext;
use crate::data::writers::Writers;
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;
use tidemark_base::{Error, ErrorKind, Reason, TableId, TabletId};
use tidemark_proto::internal as wire;
use tidemark_runtime::recent::{self, Durations, Window};

/// The rate is the mean over this time, which covers agents that flush every 10 s.
const RATE_WINDOW: Duration = Duration::from_secs(60);
const RATE_STEP: Duration = Duration::from_secs(5);
/// A kind of rejection is forgotten this long after its last occurrence.
const REJECTION_AGE_MAX: Duration = Duration::from_secs(3_600);
/// The kinds of rejections of one table. The one that occurred longest ago makes room.
const REJECTIONS_MAX: usize = 8;

#[derive(Debug, Default)]
struct TableActivity {
    /// The start and the rows of each step that has any, oldest first.
    steps: VecDeque<(Duration, u64)>,
    /// The most recent last.
    rejections: VecDeque<Rejection>,
}

#[derive(Debug)]
struct Rejection {
    reason: Reason,
    column: String,
    count: u64,
    last_at: Duration,
}

/// The activity of all tables. Times are on the monotonic clock.
#[derive(Debug, Default)]
pub struct Activity {
    tables: Mutex<BTreeMap<TableId, TableActivity>>,
    tablets: Mutex<Window<BTreeMap<TabletId, wire::TabletActivity>>>,
    pub(super) writers: Writers,
}

impl Activity {
    /// Counts a write that the tablet's leader on this node has just committed.
    pub(crate) fn written_to_tablet(&self, tablet: TabletId, rows: u64, started_at: Duration, now: Duration) {
        let mut tablets = self.tablets.lock();
        let counts = tablets.current(now).entry(tablet).or_default();
        counts.rows_written += rows;
        counts.writes += 1;
        counts.write_micros += now.saturating_sub(started_at).as_micros() as u64;
    }

    /// Counts a read that this node's replica has served.
    pub(crate) fn read_from_tablet(&self, tablet: TabletId, now: Duration) {
        self.tablets.lock().current(now).entry(tablet).or_default().reads += 1;
    }

    fn report_tablets(&self, now: Duration) -> BTreeMap<u64, wire::TabletActivity> {
        // Copied first, because every request waits for the lock.
        let steps: Vec<_> = self.tablets.lock().values(now).cloned().collect();
        let mut sums: BTreeMap<u64, wire::TabletActivity> = BTreeMap::new();
        for (tablet, step) in steps.iter().flatten() {
            let sum = sums.entry(tablet.0).or_default();
            sum.rows_written += step.rows_written;
            sum.reads += step.reads;
            sum.writes += step.writes;
            sum.write_micros += step.write_micros;
        }
        sums
    }

    /// Counts rows that a tablet which this node leads has committed.
    pub(crate) fn written(&self, table: TableId, rows: u64, now: Duration) {
        let mut tables = self.tables.lock();
        let steps = &mut tables.entry(table).or_default().steps;
        match steps.back_mut() {
            Some((start, count)) if now < *start + RATE_STEP => *count += rows,
            _ => {
                steps.retain(|(start, _)| *start + RATE_WINDOW > now);
                steps.push_back((now, rows));
            }
        }
    }

    /// Counts rejected rows, unless the error only makes the client look for another leader.
    pub fn rejected(&self, table: TableId, error: &Error, count: u64, now: Duration) {
        if error.kind() == ErrorKind::NotLeader || error.reason() == Reason::TabletSplit {
            return;
        }
        let (reason, column) = (
            error.reason(),
            error.object_name().strip_prefix("column ").unwrap_or_default(),
        );
        let mut tables = self.tables.lock();
        let all = &mut tables.entry(table).or_default().rejections;
        let at = all.iter().position(|it| it.reason == reason && it.column == column);
        let earlier = at
            .and_then(|at| all.remove(at))
            .filter(|it| it.last_at + REJECTION_AGE_MAX > now);
        if all.len() == REJECTIONS_MAX {
            all.pop_front();
        }
        all.push_back(Rejection {
            reason,
            column: column.to_owned(),
            count: count + earlier.map_or(0, |earlier| earlier.count),
            last_at: now,
        });
    }

    /// Returns the activity of each table, and forgets the tables that `exists` does not know.
    fn report(&self, now: Duration, exists: impl Fn(TableId) -> bool) -> BTreeMap<u64, wire::TableActivity> {
        let mut tables = self.tables.lock();
        tables.retain(|table, _| exists(*table));
        let report = |(table, activity): (&TableId, &TableActivity)| {
            let steps = activity.steps.iter().filter(|(start, _)| *start + RATE_WINDOW > now);
            let elapsed = steps
                .clone()
                .next()
                .map_or(RATE_STEP, |(start, _)| now.saturating_sub(*start).max(RATE_STEP));
            let recent = activity
                .rejections
                .iter()
                .filter(|it| it.last_at + REJECTION_AGE_MAX > now);
            let rejections = recent.map(|it| wire::Rejection {
                reason: it.reason.to_string(),
                column: it.column.clone(),
                count: it.count,
                age_ms: now.saturating_sub(it.last_at).as_millis() as u64,
            });
            let activity = wire::TableActivity {
                rows_per_second: steps.map(|(_, rows)| rows).sum::<u64>() as f64 / elapsed.as_secs_f64(),
                memory_bytes: 0,
                rejections: rejections.collect(),
            };
            (table.0, activity)
        };
        tables.iter().map(report).collect()
    }
}

/// This node's part of the region's activity.
pub fn report(context: &ServiceContext) -> wire::ActivityResponse {
    let view = context.catalog.view();
    let exists = |table| view.table_by_id(table).is_some();
    let mut tables = context.activity.report(context.clock.monotonic(), exists);
    for tablet in context
        .tablets
        .all()
        .iter()
        .filter(|tablet| tablet.group().leadership().is_leader() && !tablet.is_retired())
    {
        tables.entry(tablet.descriptor().table.0).or_default().memory_bytes += tablet.unflushed_bytes();
    }
    let (now, calls) = (context.clock.monotonic(), context.calls.recent());
    let encode = |durations: Durations| wire::Durations {
        counts: durations.counts.into_iter().collect(),
        failed: durations.failed,
    };
    wire::ActivityResponse {
        tables: tables.into_iter().collect(),
        window_ms: recent::covered(now).as_millis() as u64,
        writes: Some(encode(calls.writes.get(now))),
        reads: Some(encode(calls.reads.get(now))),
        scans: Some(encode(calls.scans.get(now))),
        syncs: Some(encode(context.node_info.syncs())),
        tablets: context.activity.report_tablets(now).into_iter().collect(),
        throttled_writes: context.admission.recently_throttled(now),
        writers: context.activity.writers.report(now),
        usage: Some(context.node_info.usage()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TABLE: TableId = TableId(1);

    fn at(activity: &Activity, second: u64) -> wire::TableActivity {
        activity.report(Duration::from_secs(second), |_| true)[&1].clone()
    }

    #[test]
    fn the_rate_is_the_mean_of_the_last_minute_and_falls_to_zero() {
        let activity = Activity::default();
        (0..=30).for_each(|flush| activity.written(TABLE, 1_000, Duration::from_secs(flush * 10)));
        assert!((95.0..115.0).contains(&at(&activity, 305).rows_per_second));
        assert_eq!(at(&activity, 361).rows_per_second, 0.0);
        assert!(activity.tables.lock()[&TABLE].steps.len() <= 12);
    }

    #[test]
    fn rejections_are_counted_by_kind_and_bounded() {
        let activity = Activity::default();
        for column in (0..20).chain([19]) {
            let error = Error::invalid(Reason::TypeMismatch, "secret").object(format!("column m:{column}"));
            activity.rejected(TABLE, &error, 2, Duration::from_secs(column));
        }
        let rejections = at(&activity, 20).rejections;
        let last = rejections.last().unwrap();
        assert_eq!(
            (rejections.len(), &last.column[..], last.count, last.age_ms),
            (8, "m:19", 4, 1_000)
        );
        assert!(at(&activity, 4_000).rejections.is_empty());
    }
}
