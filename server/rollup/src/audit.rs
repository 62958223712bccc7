//! [`Audit`]: decides what to do about the final buckets that differ from the source. It does no I/O.
//!
//! A *pass* compares all final buckets, oldest first, and puts each differing bucket into one span of the status:
//!
//! | The source has | Span | What follows |
//! |---|---|---|
//! | more readings, or new writes with the same totals | `gained` | The worker computes the bucket again (INV-166). |
//! | corrected readings, or a group that would be lowered | `outdated` | An operator decides. |
//! | only fewer readings | `purged` | Nothing: operators delete old readings because they are rolled up. |
//! | fewer readings, and new writes | `outdated` | An operator decides. |
//!
//! Totals cannot show every write. For example, a correction may swap the values of two sites. So the audit also uses
//! the tablets' record of the buckets that have received writes (INV-172).
//!
//! INV-167: a bucket that is still `gained` or `outdated` when its readings expire moves to `lost`, and stays there.

use crate::survey::Compared;
use rangemap::RangeSet;
use std::collections::BTreeMap;
use std::ops::Range;
use tidemark_base::rollup::Status;

type Span = Option<Range<i64>>;

#[derive(Debug, Default)]
pub(crate) struct Audit {
    /// When the current pass began; `None` between two passes.
    began_at: Option<i64>,
    /// The current pass has compared the earlier buckets.
    until: i64,
    /// What the current pass has found. The status also keeps what the previous pass had found.
    purged: Span,
    /// The buckets to compute again, by their start.
    gained: BTreeMap<i64, Compared>,
    /// The buckets that stay outdated until they are computed again, whatever their totals say. Computing an hour of a
    /// large fleet takes minutes, so the worker tries such a bucket again only after it has received further writes.
    outdated: RangeSet<i64>,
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

/// Removes `times` from a set. Unlike [`RangeSet::remove`], this function accepts an empty range.
pub(crate) fn remove(set: &mut RangeSet<i64>, times: Range<i64>) {
    if !times.is_empty() {
        set.remove(times);
    }
}

/// The smallest span that contains the set.
fn hull(set: &RangeSet<i64>) -> Span {
    Some(set.first()?.start..set.last()?.end)
}

impl Audit {
    /// Continues after another worker. A pass cannot always find that worker's outdated buckets again.
    pub(crate) fn resume(status: &Status) -> Audit {
        Audit {
            outdated: status
                .outdated
                .iter()
                .filter(|span| !span.is_empty())
                .cloned()
                .collect(),
            ..Audit::default()
        }
    }

    /// Forgets the buckets that can no longer be computed, and records those that are wrong as lost.
    pub(crate) fn expire(&mut self, status: &mut Status) {
        let from = status.readable_from;
        for span in [&mut status.gained, &mut status.outdated] {
            if let Some(expired) = cut_before(span, from) {
                widen(&mut status.lost, &expired);
            }
        }
        remove(&mut self.outdated, i64::MIN..from);
        self.gained = self.gained.split_off(&from);
    }

    /// Records that the buckets in `times` now equal the source.
    pub(crate) fn forget(&mut self, times: Range<i64>) {
        remove(&mut self.outdated, times);
    }

    /// The final buckets that the current pass has yet to compare with the source.
    pub(crate) fn to_compare(&self, status: &Status) -> Range<i64> {
        let protected_until = status.protected_until.min(status.complete_until);
        self.until.max(status.readable_from)..protected_until.max(status.final_until)
    }

    /// Records a comparison of the buckets up to `until`, which began at the time `at`. The `written` buckets have
    /// received writes since they were last computed.
    pub(crate) fn compared(
        &mut self,
        status: &mut Status,
        at: i64,
        buckets: &[Compared],
        until: i64,
        written: &RangeSet<i64>,
    ) {
        self.began_at.get_or_insert(at);
        self.until = until;
        for bucket in buckets {
            if bucket.times.start < status.readable_from {
                continue;
            }
            // The totals of a bucket with too many columns are incomplete, and prove nothing.
            let differs = bucket.difference.is_some_and(|cells| cells > 0);
            let is_purged = differs && bucket.is_purged;
            let has_gained = differs && bucket.has_gained;
            if is_purged {
                widen(&mut self.purged, &bucket.times);
                widen(&mut status.purged, &bucket.times);
            }
            let is_known = self.outdated.overlaps(&bucket.times);
            let has_changed = written.overlaps(&bucket.times) || (has_gained && !is_known);
            let is_corrected = differs && !has_gained && !is_purged;
            if is_corrected || (has_changed && is_purged) {
                self.report_outdated(status, &bucket.times);
            } else if has_changed {
                widen(&mut status.gained, &bucket.times);
                self.gained.insert(bucket.times.start, bucket.clone());
            }
        }
    }

    fn report_outdated(&mut self, status: &mut Status, times: &Range<i64>) {
        self.outdated.insert(times.clone());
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
    pub(crate) fn repaired(&mut self, status: &mut Status, until: i64, kept: &RangeSet<i64>) {
        self.gained = self.gained.split_off(&until);
        for times in kept.iter() {
            self.report_outdated(status, times);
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
        status.outdated = hull(&self.outdated);
        status.purged = self.purged.take();
        self.until = 0;
        true
    }

    /// Records a step of a refresh. What the audit has found there no longer holds.
    pub(crate) fn refreshed(&mut self, status: &mut Status, times: &Range<i64>) {
        self.gained.retain(|start, _| !times.contains(start));
        self.forget(times.clone());
        status.outdated = hull(&self.outdated);
        let readable_from = status.readable_from;
        for span in [&mut self.purged, &mut status.purged, &mut status.gained] {
            if span
                .as_ref()
                .is_some_and(|span| span.start.max(readable_from) >= times.start)
            {
                cut_before(span, times.end);
            }
        }
    }
}
