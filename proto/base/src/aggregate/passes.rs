//! [`Passes`]: chooses the window of each pass of an aggregation.
//!
//! Any sequence of adjacent windows gives the right result, because a pass shrinks its window to what fits in memory.
//! The choice only avoids reading cells whose groups would be evicted:
//!
//! ```text
//! the last pass overflowed within one row, or across rows   -> the same span of time again
//! a span was less than half full                            -> twice the span
//! a span was empty                                          -> no time limit
//! by row, without a span                                    -> the next tablet, or several if results are small
//!                                                              or the last tablets were read in one pass
//! ```

use super::buckets::Buckets;
use super::groups::{AggregateSpec, GroupKey, PassResult, Window};
use crate::limits::{AGGREGATE_PASS_BYTES_MAX, AGGREGATE_TABLETS_PER_NODE};
use bytes::Bytes;

/// Plans the passes of one aggregation.
#[derive(Debug)]
pub struct Passes {
    buckets: Option<Buckets>,
    /// The first rows of the tablets, in order. Empty unless grouped by row.
    tablet_starts: Vec<Bytes>,
    /// The number of tablets that are read at a time; at least 1.
    concurrency: usize,
    /// The length of the current window in microseconds, if it is limited in time.
    span: Option<i64>,
    window: Option<Window>,
}

impl Passes {
    /// Plans the groups from `start` on, for tablets that begin at the sorted rows `tablet_starts` and are read
    /// `concurrency` at a time.
    pub fn new(spec: &AggregateSpec, start: GroupKey, tablet_starts: Vec<Bytes>, concurrency: usize) -> Passes {
        let mut passes = Passes {
            buckets: spec.buckets.clone(),
            tablet_starts: if spec.by_row { tablet_starts } else { Vec::new() },
            concurrency: concurrency.max(1),
            span: None,
            window: None,
        };
        passes.window = Some(passes.window_at(start, passes.concurrency));
        passes
    }

    /// The window of the next pass; `None` when the aggregation is complete.
    pub fn window(&self) -> Option<&Window> {
        self.window.as_ref()
    }

    /// Moves past the result of the current window.
    pub fn advance(&mut self, result: &PassResult) {
        let (Some(window), Some(end)) = (self.window.take(), &result.end) else {
            return;
        };
        let overflowed = window.end.as_ref() != Some(end);
        let bytes: usize = result.groups.iter().map(|(key, stats)| key.group_bytes(stats)).sum();
        self.span = match (&self.buckets, result.groups.first()) {
            (Some(buckets), Some((first, _))) if overflowed && first.row == end.row => {
                let bucket = buckets.containing(end.bucket);
                let one_bucket = bucket.to.saturating_sub(bucket.from).saturating_add(1);
                Some(end.bucket.saturating_sub(first.bucket).max(one_bucket))
            }
            (_, None) => None,
            _ if bytes < AGGREGATE_PASS_BYTES_MAX / 2 => self.span.and_then(|span| span.checked_mul(2)),
            _ => self.span,
        };
        let is_small = bytes < AGGREGATE_PASS_BYTES_MAX / AGGREGATE_TABLETS_PER_NODE;
        let at_tablet_start = self.tablet_starts.binary_search(&window.start.row).is_ok();
        let tablets_fitted = !overflowed && at_tablet_start && self.span.is_none();
        let tablets = if is_small || tablets_fitted {
            self.concurrency
        } else {
            1
        };
        self.window = Some(self.window_at(end.clone(), tablets));
    }

    fn window_at(&self, start: GroupKey, tablets: usize) -> Window {
        let end = match self.span.and_then(|span| start.bucket.checked_add(span)) {
            Some(bucket) => Some(GroupKey::before(start.row.clone(), bucket)),
            None => {
                let next = self.tablet_starts.partition_point(|row| *row <= start.row);
                let row = self.tablet_starts.get(next + tablets - 1);
                row.map(|row| GroupKey::before(row.clone(), i64::MIN))
            }
        };
        Window { start, end }
    }
}
