//! [`Audit`]: decides what to do about the final buckets that differ from the source. It does no I/O.
//!
//! A *pass* compares all final buckets, oldest first, and puts each differing bucket into one span of the status:
//!
//! | The source has | Span | What follows |
//! |---|---|---|
//! | more readings | `gained` | The worker computes the bucket again, unless that would lower a group. |
//! | more readings, but a group would be lowered; or corrected readings | `outdated` | An operator decides. |
//! | only fewer readings | `purged` | Nothing: operators delete old readings because they are rolled up. |
//!
//! Totals cannot show every reading that a purged bucket gains. The cells of a purged bucket only become fewer, though,
//! so the audit also reports any increase between two passes.
//!
//! INV-167: a bucket that is still `gained` or `outdated` when its readings expire moves to `lost`, and stays there.

use crate::survey::Compared;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use tidemark_base::rollup::{OPEN_BUCKETS_MAX, Status};

type Span = Option<Range<i64>>;

#[derive(Debug, Default)]
pub(crate) struct Audit {
    /// When the current pass began; `None` between two passes.
    began_at: Option<i64>,
    /// The current pass has compared the earlier buckets.
    until: i64,
    /// What the current pass has found. The status also keeps what the previous pass had found.
    outdated: Span,
    purged: Span,
    /// The buckets to compute again, by their start.
    gained: BTreeMap<i64, Compared>,
    /// The source's cells in each bucket whose computation would have lowered a group. Computing an hour of a large
    /// fleet takes minutes, so the worker tries again only after that number has changed.
    refused: BTreeMap<i64, u64>,
    /// The fewest cells that the source has had in each purged bucket.
    fewest_cells: BTreeMap<i64, u64>,
}

/// Some gained buckets, and the cells that computing them reads.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Repair {
    pub(crate) times: Range<i64>,
    pub(crate) cells: u64,
}

pub(crate) fn widen(span: &mut Span, times: &Range<i64>) {
    let span = span.get_or_insert(times.clone());
    *span = span.start.min(times.start)..span.end.max(times.end);
}

/// Removes the part before `from`, and returns that part.
pub(crate) fn cut_before(span: &mut Span, from: i64) -> Span {
    let times = span.as_mut().filter(|times| times.start < from)?;
    let removed = times.start..times.end.min(from);
    times.start = from;
    span.take_if(|times| times.is_empty());
    Some(removed)
}

impl Audit {
    /// Forgets the buckets that can no longer be computed, and records those that are wrong as lost.
    pub(crate) fn expire(&mut self, status: &mut Status) {
        let from = status.readable_from;
        for span in [&mut status.gained, &mut status.outdated] {
            if let Some(expired) = cut_before(span, from) {
                widen(&mut status.lost, &expired);
            }
        }
        cut_before(&mut self.outdated, from);
        self.gained = self.gained.split_off(&from);
        self.refused = self.refused.split_off(&from);
        self.fewest_cells = self.fewest_cells.split_off(&from);
    }

    /// True if a purged bucket has more cells than at some earlier comparison.
    fn has_grown(&mut self, bucket: &Compared) -> bool {
        let start = bucket.times.start;
        if self.fewest_cells.len() >= OPEN_BUCKETS_MAX as usize && !self.fewest_cells.contains_key(&start) {
            return false;
        }
        let fewest = self.fewest_cells.entry(start).or_insert(bucket.cells);
        *fewest = bucket.cells.min(*fewest);
        bucket.cells > *fewest
    }

    /// The final buckets that the current pass has yet to compare with the source.
    pub(crate) fn to_compare(&self, status: &Status) -> Range<i64> {
        let protected_until = status.protected_until.min(status.complete_until);
        self.until.max(status.readable_from)..protected_until.max(status.final_until)
    }

    /// Records a comparison of the buckets up to `until`, which began at the time `at`.
    pub(crate) fn compared(&mut self, status: &mut Status, at: i64, buckets: &[Compared], until: i64) {
        self.began_at.get_or_insert(at);
        self.until = until;
        for bucket in buckets {
            let differs = bucket.difference.is_some_and(|cells| cells > 0);
            if !bucket.is_purged {
                self.fewest_cells.remove(&bucket.times.start);
            }
            if !differs || bucket.times.start < status.readable_from {
                continue;
            }
            let has_grown = bucket.is_purged && self.has_grown(bucket);
            let was_refused = self.refused.get(&bucket.times.start) == Some(&bucket.cells);
            if bucket.is_purged {
                widen(&mut self.purged, &bucket.times);
                widen(&mut status.purged, &bucket.times);
            }
            if bucket.has_gained && !bucket.is_purged && !was_refused {
                widen(&mut status.gained, &bucket.times);
                self.gained.insert(bucket.times.start, bucket.clone());
            } else if bucket.has_gained || has_grown || !bucket.is_purged {
                self.report_outdated(status, &bucket.times);
            }
        }
    }

    fn report_outdated(&mut self, status: &mut Status, times: &Range<i64>) {
        widen(&mut self.outdated, times);
        widen(&mut status.outdated, times);
    }

    /// The oldest gained buckets that are adjacent, within these limits. The oldest are the first to expire.
    pub(crate) fn to_repair(&self, buckets_max: usize, cells_max: u64) -> Option<Repair> {
        let mut buckets = self.gained.values().take(buckets_max);
        let first = buckets.next()?;
        let mut repair = Repair {
            times: first.times.clone(),
            cells: first.cells,
        };
        for bucket in buckets {
            if bucket.times.start != repair.times.end || repair.cells >= cells_max {
                break;
            }
            repair.times.end = bucket.times.end;
            repair.cells += bucket.cells;
        }
        Some(repair)
    }

    /// Records that the gained buckets before `until` were computed, except those that were `kept` as they are.
    pub(crate) fn repaired(&mut self, status: &mut Status, until: i64, kept: &BTreeSet<i64>) {
        let later = self.gained.split_off(&until);
        for (start, bucket) in std::mem::replace(&mut self.gained, later) {
            if !kept.contains(&start) {
                continue;
            }
            self.report_outdated(status, &bucket.times);
            if self.refused.len() < OPEN_BUCKETS_MAX as usize {
                self.refused.insert(start, bucket.cells);
            }
        }
        cut_before(&mut status.gained, until);
    }

    /// Ends the pass if it has compared and repaired all buckets. Returns true in that case.
    pub(crate) fn finish(&mut self, status: &mut Status) -> bool {
        if !self.gained.is_empty() || !self.to_compare(status).is_empty() {
            return false;
        }
        status.audited_at = self.began_at.take().unwrap_or(status.audited_at);
        status.gained = None;
        status.outdated = self.outdated.take();
        status.purged = self.purged.take();
        self.until = 0;
        true
    }

    /// Records a step of a refresh. What the audit has found there no longer holds.
    pub(crate) fn refreshed(&mut self, status: &mut Status, times: &Range<i64>) {
        self.gained.retain(|start, _| !times.contains(start));
        self.refused.retain(|start, _| !times.contains(start));
        self.fewest_cells.retain(|start, _| !times.contains(start));
        let readable_from = status.readable_from;
        let found = [&mut self.outdated, &mut self.purged];
        for span in found
            .into_iter()
            .chain([&mut status.outdated, &mut status.purged, &mut status.gained])
        {
            if span
                .as_ref()
                .is_some_and(|span| span.start.max(readable_from) >= times.start)
            {
                cut_before(span, times.end);
            }
        }
    }
}
