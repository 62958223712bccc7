//! [`Progress`]: decides which buckets are due, and what the status may claim. It does no I/O.

use crate::audit::{Audit, Repair, cut_before, remove, widen};
use crate::job::{CLOCK_MARGIN_MICROS, Received, Retention, Written};
use crate::survey::Compared;
use rangemap::RangeSet;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::Range;
use tidemark_base::rollup::Status;

/// After a comparison, buckets are computed again until they add up to this many cells of the source.
const REPAIR_CELLS: u64 = 5_000_000;
const REPAIR_RANGES_MAX: usize = 64;
/// Two replies of the source can both list a write for this long, because the clocks differ, and because the tablets
/// round its arrival up to a second.
pub(crate) const REPEATED_MICROS_MAX: i64 = 2 * CLOCK_MARGIN_MICROS + 1_000_000;
/// The hash of the metadata if the open buckets may have been grouped in different ways.
const GROUPS_UNKNOWN: u64 = u64::MAX;

/// A bucket that is not final and differs from the source.
#[derive(Clone, Debug)]
struct Stale {
    bucket: Compared,
    /// The bucket has included everything up to this time.
    since: i64,
    /// The metadata has changed, which its totals cannot show.
    needs_regrouping: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Progress {
    status: Status,
    /// The stale buckets, keyed by their start.
    stale: BTreeMap<i64, Stale>,
    /// The start of the last comparison, and the hash of the metadata that it saw.
    compared_at: i64,
    groups_hash: u64,
    /// The next repair of a large table begins with the bucket that has waited longest.
    is_turn_of_oldest: bool,
    audit: Audit,
    /// The source that has replaced the status's source, until an audit has compared the buckets with it.
    new_source_id: Option<String>,
    /// The source was replaced, and has not replied yet. Its first reply lists writes from before the replacement.
    awaits_new_source: bool,
    /// The buckets that have received writes since they were last computed. Equal totals prove nothing there.
    written: RangeSet<i64>,
    /// `written` reflects every write that arrived before this time.
    written_until: i64,
    /// The oldest reply of the source that no audit has followed yet.
    received: Option<Received>,
}

impl Progress {
    /// Begins a rollup at the first whole bucket.
    pub(crate) fn begin(shape: String, groups_hash: u64, retention: Retention) -> Status {
        Status {
            shape,
            groups_hash,
            raised_before: retention.raised_from,
            ..Status::default()
        }
    }

    /// Continues from a status, whose buckets may not all be here if another run has written it (INV-136).
    /// That run may have made the buckets before `window_start` final, whatever its status says (INV-138).
    pub(crate) fn resume(mut status: Status, region: &str, run: &str, window_start: i64) -> Progress {
        if status.run != run {
            status.protected_until = status.protected_until.max(status.final_until).max(window_start);
            status.final_until = status.replicated_until;
            status.complete_until = status.replicated_until;
        }
        region.clone_into(&mut status.region);
        run.clone_into(&mut status.run);
        status.refreshes.clear();
        // A client takes 0 for a release that has no audit to wait for.
        status.audited_at = status.audited_at.max(1);
        // The previous worker may have known of writes that it had not handled yet.
        let mut written_until = status.updated_at - CLOCK_MARGIN_MICROS;
        if status.accounted_until > 0 {
            written_until = written_until.min(status.accounted_until);
        } else if status.audited_at > 1 {
            written_until = written_until.min(status.audited_at - CLOCK_MARGIN_MICROS);
        }
        Progress {
            audit: Audit::resume(&status),
            written_until,
            compared_at: status.updated_at,
            groups_hash: status.groups_hash,
            status,
            ..Progress::default()
        }
    }

    /// Continues with another source, such as a restored one, which may have lost readings before `suspect_until`.
    pub(crate) fn replace_source(&mut self, source_id: String, suspect_until: i64) {
        self.status.expired_until = self.status.expired_until.max(suspect_until);
        self.status.accounted_until = 0;
        self.awaits_new_source = true;
        let stored = suspect_until..self.status.complete_until;
        if self.status.source_id.is_empty() || stored.is_empty() {
            self.status.source_id = source_id;
            return;
        }
        // INV-172: no record says how the two sources differ. The status keeps the former source for now, so that the
        // next worker starts this comparison again.
        self.written.insert(stored);
        self.new_source_id = Some(source_id);
        self.forget_groups();
    }

    pub(crate) fn status(&self) -> &Status {
        &self.status
    }

    pub(crate) fn set_error(&mut self, error: String) {
        self.status.error = error;
    }

    /// Gives up the buckets that have lost readings (INV-135).
    pub(crate) fn expire(&mut self, retention: Retention) {
        let status = &mut self.status;
        status.expired_until = status.expired_until.max(retention.source_from);
        // A TTL that was raised before the rollup began has taken nothing from it, and history may have been imported.
        if retention.raised_from != status.raised_before {
            status.expired_until = status.expired_until.max(retention.raised_from);
        }
        let from = status.expired_until.max(retention.kept_from);
        status.readable_from = from;
        if status.complete_until < from {
            if status.complete_from < status.complete_until {
                widen(&mut status.lost, &(status.complete_until..from));
            }
            status.complete_from = from;
            status.complete_until = from;
        }
        status.complete_from = status.complete_from.max(retention.kept_from);
        if status.final_until < from && status.updated_at > 0 {
            // INV-172: an open bucket expires without its last computation.
            status.accounted_until = status.accounted_until.min(status.updated_at);
        }
        status.final_until = status.final_until.max(from);
        // Nothing can be done about them, here or in another region.
        if status.replicated_until < status.complete_from {
            status.replicated_until = status.complete_from;
        }
        let readable = self.stale.split_off(&from);
        for stale in std::mem::replace(&mut self.stale, readable).values() {
            if stale.bucket.has_gained {
                widen(&mut status.lost, &stale.bucket.times);
            }
        }
        self.audit.expire(status);
        cut_before(&mut status.lost, retention.kept_from);
        cut_before(&mut status.unverified, retention.kept_from);
        self.expire_written();
    }

    /// Records as lost each bucket that has received writes and can no longer be computed (INV-172).
    fn expire_written(&mut self) {
        let status = &mut self.status;
        let expired = status.complete_from..status.readable_from;
        if !self.awaits_new_source {
            for times in self.written.iter() {
                let lost = times.start.max(expired.start)..times.end.min(expired.end);
                if !lost.is_empty() {
                    widen(&mut status.lost, &lost);
                }
            }
        }
        remove(&mut self.written, i64::MIN..expired.end);
    }

    /// Records the hash of the metadata that a computation has used. A device may move back before the next comparison,
    /// which would then see no change.
    pub(crate) fn grouped_by(&mut self, groups_hash: u64) {
        if groups_hash != self.groups_hash {
            self.forget_groups();
        }
    }

    /// Makes the next comparison treat all open buckets as stale.
    fn forget_groups(&mut self) {
        self.groups_hash = GROUPS_UNKNOWN;
        self.status.groups_hash = GROUPS_UNKNOWN;
    }

    /// The buckets to compute for the first time, given the end of those that are over and of those that may be final.
    pub(crate) fn to_add(&self, closed_until: i64, final_until: i64) -> Range<i64> {
        let from = self.status.complete_until;
        // Once the final buckets have caught up, a backfill computes each bucket only once.
        let waits = from < final_until && self.status.final_until < from;
        from..if waits { from } else { closed_until }
    }

    /// The buckets to compute for the last time.
    pub(crate) fn to_finalize(&self, final_until: i64) -> Range<i64> {
        self.status.final_until..final_until.min(self.status.complete_until)
    }

    /// The buckets that follow the source.
    pub(crate) fn open(&self) -> Range<i64> {
        self.status.final_until..self.status.complete_until
    }

    /// Records that the buckets in `times` now equal the source, except the `kept` buckets, which were left unchanged.
    pub(crate) fn stored(&mut self, times: &Range<i64>, kept: &RangeSet<i64>) {
        for stored in kept.gaps(times) {
            remove(&mut self.written, stored.clone());
            self.audit.forget(stored);
        }
    }

    /// Records buckets that were computed. `final_until` is what could be final before they were read.
    pub(crate) fn computed(&mut self, times: &Range<i64>, final_until: i64) {
        let status = &mut self.status;
        if times.contains(&status.complete_until) {
            status.complete_until = times.end;
        }
        if times.contains(&status.final_until) {
            status.final_until = status.final_until.max(final_until.min(times.end));
        }
        // A region that takes over before it has these cells must compute them too.
        status.replicated_until = status.replicated_until.min(times.start.max(status.complete_from));
        self.stale.retain(|start, _| !times.contains(start));
        self.settle();
    }

    pub(crate) fn needs_confirmation(&self) -> bool {
        self.status.replicated_until < self.status.final_until
    }

    /// Records that the peers have everything.
    pub(crate) fn confirmed(&mut self) {
        self.status.replicated_until = self.status.final_until;
    }

    /// Records a comparison of all open buckets that began at `at`. Returns what to compute now, and its cells.
    pub(crate) fn compared(&mut self, at: i64, groups_hash: u64, buckets: &[Compared]) -> (Vec<Range<i64>>, u64) {
        let before = std::mem::take(&mut self.stale);
        for bucket in buckets {
            if bucket.is_purged && bucket.times.start < self.status.protected_until {
                continue;
            }
            let known = before.get(&bucket.times.start);
            let needs_regrouping = groups_hash != self.groups_hash || known.is_some_and(|it| it.needs_regrouping);
            if needs_regrouping || bucket.difference != Some(0) || self.written.overlaps(&bucket.times) {
                let stale = Stale {
                    bucket: bucket.clone(),
                    since: known.map_or(self.compared_at, |known| known.since),
                    needs_regrouping,
                };
                self.stale.insert(bucket.times.start, stale);
            }
        }
        self.compared_at = at;
        self.groups_hash = groups_hash;
        self.settle();
        self.choose_repairs(buckets)
    }

    /// All stale buckets if that is little work, and otherwise those that lack the most. Every second time, the
    /// buckets that have waited longest come first, because late devices could keep them waiting for ever.
    fn choose_repairs(&mut self, buckets: &[Compared]) -> (Vec<Range<i64>>, u64) {
        let Some((first, last)) = self.stale.values().next().zip(self.stale.values().next_back()) else {
            return (Vec::new(), 0);
        };
        let span = first.bucket.times.start..last.bucket.times.end;
        let within = buckets.iter().filter(|bucket| span.contains(&bucket.times.start));
        let cells = within.map(|bucket| bucket.cells).sum();
        if cells <= REPAIR_CELLS {
            return (vec![span], cells);
        }
        let mut worst: Vec<&Stale> = self.stale.values().collect();
        worst.sort_by_key(|stale| (Reverse(stale.bucket.difference), stale.since));
        if self.is_turn_of_oldest {
            worst.sort_by_key(|stale| stale.since);
        }
        self.is_turn_of_oldest = !self.is_turn_of_oldest;
        let (mut ranges, mut cells) = (Vec::new(), 0);
        for stale in worst.into_iter().take(REPAIR_RANGES_MAX) {
            if cells < REPAIR_CELLS {
                ranges.push(stale.bucket.times.clone());
                cells += stale.bucket.cells;
            }
        }
        (ranges, cells)
    }

    pub(crate) fn has_stale(&self) -> bool {
        !self.stale.is_empty()
    }

    fn settle(&mut self) {
        let oldest = self.stale.values().map(|stale| stale.since).min();
        self.status.updated_at = oldest.unwrap_or(self.compared_at);
        if !self.stale.values().any(|stale| stale.needs_regrouping) {
            self.status.groups_hash = self.groups_hash;
        }
    }

    /// The final buckets that the audit has yet to compare with the source.
    pub(crate) fn to_audit(&self) -> Range<i64> {
        self.audit.to_compare(&self.status)
    }

    /// Records a comparison of the final buckets up to `until`, which began at `at`. Returns true at the end of a pass.
    pub(crate) fn audited(&mut self, at: i64, buckets: &[Compared], until: i64) -> bool {
        let times = self.to_audit().start..until;
        self.audit.compared(&mut self.status, at, buckets, until, &self.written);
        remove(&mut self.written, times);
        let is_done = self.audit.finish(&mut self.status);
        if is_done && let Some(source_id) = self.new_source_id.take() {
            self.status.source_id = source_id;
        }
        is_done
    }

    /// The time from which [`Progress::account_for`] needs to know the source's arrivals.
    pub(crate) fn to_account_from(&self) -> i64 {
        self.written_until
    }

    /// The time that the status may claim for a comparison that follows the reply `received`. `rollup wait` waits until
    /// that time has passed the start of the command.
    pub(crate) fn claimable_time(&self, received: &Received) -> i64 {
        let mut time = received.asked_at;
        // The next reply repeats the writes of the last seconds, and their buckets are then computed again. If the wait
        // ended before that, a device that is moved after the wait would make such a bucket look wrong.
        let is_repeated = |written: &Written| {
            written.arrived_at >= received.closed_until && written.times.start < self.status.complete_until
        };
        if received.writes.iter().any(is_repeated) {
            time -= REPEATED_MICROS_MAX;
        }
        if let Some(peers_until) = received.peers_until {
            // The watermark is 0 while it is unknown, and a status takes 0 for "never".
            time = time.min(peers_until.max(self.status.compared_at()).max(1));
        }
        time
    }

    /// Records what the source has received since [`Progress::to_account_from`], or `None` if the source's tablets keep
    /// no record of that (INV-172).
    pub(crate) fn account_for(&mut self, received: Option<Received>) {
        let Some(received) = received else {
            self.status.accounted_until = 0;
            self.status.has_record = false;
            return;
        };
        self.mark_written(&received);
        self.expire_written();
        self.awaits_new_source = false;
        if received.is_recorded_everywhere && !self.status.has_record {
            // The record says nothing about earlier writes to the existing buckets. A new rollup has no buckets yet.
            self.status.unverified = self.status.unverified_span();
            self.status.has_record = true;
        }
        self.advance_accounting(received);
    }

    /// Adds the buckets of a reply's new writes to `written`.
    fn mark_written(&mut self, received: &Received) {
        for written in &received.writes {
            if written.arrived_at < self.written_until {
                continue;
            }
            let mut times = written.times.clone();
            // An audit has already handled such a write in the final buckets. An open bucket may still lack the write,
            // because the previous worker may have stopped before it computed that bucket again.
            if written.arrived_at < self.status.accounted_until {
                times.start = times.start.max(self.status.final_until);
            }
            if !times.is_empty() {
                self.written.insert(times);
            }
        }
        self.written_until = self.written_until.max(received.closed_until);
    }

    /// Advances `accounted_until` to the time of an earlier reply, once an audit that began after that reply has ended.
    ///
    /// That audit has handled every write of the earlier reply in the final buckets. An open bucket takes in its writes
    /// at the latest when it becomes final.
    fn advance_accounting(&mut self, latest: Received) {
        let status = &mut self.status;
        // The first time needs no audit if no write is waiting for an audit, as in a new rollup.
        let first_written = self.written.first().map_or(i64::MAX, |times| times.start);
        if status.accounted_until == 0 && status.gained.is_none() && first_written >= status.final_until {
            status.accounted_until = latest.complete_until;
        }
        if let Some(earlier) = self.received.take_if(|earlier| earlier.at <= status.audited_at) {
            status.accounted_until = status.accounted_until.max(earlier.complete_until);
        }
        if self.received.is_none() {
            self.received = Some(latest);
        }
    }

    /// The final buckets to compute again, because they may have gained readings.
    pub(crate) fn to_raise(&self, buckets_max: usize, cells_max: u64) -> Option<Repair> {
        self.audit.to_repair(buckets_max, cells_max)
    }

    /// Records that the buckets of [`Progress::to_raise`] were computed, except the `kept` ones. A region that takes
    /// over before it has their cells finds the difference in its own audit.
    pub(crate) fn raised(&mut self, times: &Range<i64>, kept: &RangeSet<i64>) {
        self.audit.repaired(&mut self.status, times.end, kept);
    }

    /// Records a step of a refresh.
    pub(crate) fn refreshed(&mut self, times: &Range<i64>) {
        self.audit.refreshed(&mut self.status, times);
        // A span cannot have a gap, so it shrinks only from its start. If its first bucket has expired, even during
        // this step, the whole span stays.
        let refreshed_from = times.start.max(self.status.readable_from);
        let unverified = &mut self.status.unverified;
        if unverified.as_ref().is_some_and(|span| span.start >= refreshed_from) {
            cut_before(unverified, times.end);
        }
    }
}

#[cfg(test)]
mod tests;
