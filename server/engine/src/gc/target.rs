//! The part of a large tablet that one sweep reads.

use crate::range_entry::RangeEntries;
use crate::series::row_family::TimeWindow;
use tidemark_base::{FamilyId, RowRange, TableSchema, TimestampRange};

/// Some rows with all their cell records, all their cells under a version limit, and some other series cells.
///
/// A limit makes the cells of a column depend on each other, so a sweep must see all of them or none (INV-14).
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Target {
    pub(crate) rows: RowRange,
    /// The timestamps to read of one family, or of all.
    times: Vec<(Option<FamilyId>, TimestampRange)>,
}

impl Target {
    pub(crate) fn new(rows: RowRange) -> Target {
        let times = Vec::new();
        Target { rows, times }
    }

    /// Adds the cells with these timestamps, in one family or in all.
    pub(crate) fn add(&mut self, family: Option<FamilyId>, timestamps: TimestampRange) {
        match self.times.iter_mut().find(|known| known.0 == family) {
            Some((_, known)) => *known = known.hull(timestamps),
            None => self.times.push((family, timestamps)),
        }
    }

    /// A window for every family, also for dropped ones; `None` if all would be empty.
    pub(crate) fn windows(&self, schema: &TableSchema, ranges: &RangeEntries) -> Option<Vec<TimeWindow>> {
        let empty = |family: FamilyId| TimeWindow {
            family,
            timestamps: TimestampRange { from: 1, to: 0 },
            length: 1,
        };
        let mut windows = Vec::from_iter(schema.dropped.iter().copied().map(empty));
        let mut reads_series = false;
        for settings in &schema.families {
            let wanted = self.timestamps(settings.id, ranges).zip(settings.layout.block_micros());
            reads_series |= wanted.is_some();
            windows.push(wanted.map_or(empty(settings.id), |(timestamps, length)| TimeWindow {
                family: settings.id,
                timestamps,
                length,
            }));
        }
        reads_series.then_some(windows)
    }

    /// The timestamps to read of a series family, if any.
    fn timestamps(&self, family: FamilyId, ranges: &RangeEntries) -> Option<TimestampRange> {
        if ranges.is_limited(family) {
            return Some(TimestampRange::ALL);
        }
        let times = self.times.iter().filter(|(of, _)| of.is_none_or(|of| of == family));
        times.map(|(_, timestamps)| *timestamps).reduce(TimestampRange::hull)
    }

    /// Disjoint targets with every cell that these range entries may hide.
    pub(crate) fn covering(ranges: &RangeEntries, schema: &TableSchema) -> Vec<Target> {
        let tombstones = ranges.tombstones.iter().map(|t| (&t.rows, t.family, t.timestamps));
        let limits = ranges.limits().iter();
        let limits = limits.map(|limit| (&limit.rows, Some(limit.family), TimestampRange::ALL));
        let mut entries: Vec<_> = tombstones.chain(limits).collect();
        entries.retain(|(_, family, _)| !family.is_some_and(|family| schema.is_dropped(family)));
        entries.retain(|(rows, ..)| !rows.is_empty());
        entries.sort_by(|a, b| a.0.start.cmp(&b.0.start));
        let mut targets: Vec<Target> = Vec::new();
        for (rows, family, timestamps) in entries {
            let overlapping = targets.pop_if(|last| last.rows.contains(&rows.start));
            let mut target = overlapping.unwrap_or_else(|| Target::new(rows.clone()));
            target.rows.end = target.rows.end.zip(rows.end.clone()).map(|(a, b)| a.max(b));
            target.add(family, timestamps);
            targets.push(target);
        }
        targets
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::range_entry::RangeTombstone;
    use tidemark_base::{CommitTs, RegionId};

    #[test]
    fn overlapping_range_tombstones_share_one_sweep() {
        let rows = |start: &'static str, end: Option<&'static str>| RowRange {
            start: start.into(),
            end: end.map(Into::into),
        };
        let mut ranges = RangeEntries::default();
        for (rows, family, timestamp) in [
            (rows("a", Some("d")), Some(FamilyId(1)), 1),
            (rows("b", Some("c")), None, 5),
            (rows("d", Some("f")), Some(FamilyId(1)), 7),
            (rows("e", None), Some(FamilyId(1)), 9),
        ] {
            ranges.tombstones.insert(RangeTombstone {
                rows,
                family,
                timestamps: TimestampRange::one(timestamp),
                commit_ts: CommitTs::MIN,
            });
        }
        let targets = Target::covering(&ranges, &TableSchema::new(RegionId(1)));
        let read = |target: &Target| {
            let times = [1, 2].map(|family| target.timestamps(FamilyId(family), &ranges).map(|t| (t.from, t.to)));
            (target.rows.clone(), times)
        };
        let expected = [
            (rows("a", Some("d")), [Some((1, 5)), Some((5, 5))]),
            (rows("d", None), [Some((7, 9)), None]),
        ];
        assert_eq!(targets.iter().map(read).collect::<Vec<_>>(), expected);
    }
}
