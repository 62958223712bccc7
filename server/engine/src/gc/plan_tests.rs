//! Tests of which parts of a large tablet are collected, and when.

use super::*;
use crate::range_entry::RangeTombstone;
use tidemark_base::schema::Layout;
use tidemark_base::{Hlc, RegionId, RowRange, TimestampRange};

const HOUR: i64 = DAY_MICROS / 24;

fn commit_ts(hlc: u64) -> CommitTs {
    CommitTs {
        hlc: Hlc(hlc),
        ..CommitTs::MIN
    }
}

/// A tablet with one series family, whose partitions are days. Its ledger is stored encoded.
struct Tablet {
    schema: TableSchema,
    ranges: RangeEntries,
    newest_tombstone: u64,
    horizon: u64,
    units: BTreeMap<Unit, u64>,
    /// What examining any unit finds.
    stats: GcStats,
    ledger: Vec<u8>,
}

impl Tablet {
    fn new(ttl_micros: Option<i64>) -> Tablet {
        let mut schema = TableSchema::new(RegionId(1));
        schema.families.push(FamilySettings {
            layout: Layout::Series { block_micros: 6 * HOUR },
            ttl_micros,
            ..FamilySettings::new("s", 0)
        });
        let mut tablet = Tablet {
            schema,
            ranges: RangeEntries::default(),
            newest_tombstone: 0,
            horizon: 10,
            units: BTreeMap::new(),
            stats: GcStats::default(),
            ledger: Ledger::new(0).encode(),
        };
        assert!(!tablet.collect(0).compact_cells, "the first GC rewrites nothing");
        tablet
    }

    fn grow(&mut self, start: Option<i64>, bytes: u64) {
        let family = self.schema.families[0].id;
        *self.units.entry(Unit { family, start }).or_default() += bytes;
    }

    fn collect(&mut self, now_micros: i64) -> Plan {
        let input = PlanInput {
            safe_point: GcSafePoint {
                purge_horizon: commit_ts(self.horizon),
                now_micros,
            },
            schema: &self.schema,
            ranges: &self.ranges,
            newest_tombstone: commit_ts(self.newest_tombstone),
            expects_garbage: false,
            units: self.units.clone(),
        };
        let mut ledger = Ledger::decode(&self.ledger).unwrap();
        let plan = ledger.plan(&input);
        for (unit, bytes) in &self.units {
            let is_planned = |start| plan.partitions.contains(&(unit.family, start));
            if unit.start.map_or(plan.sweep_cells_and_limited, is_planned) {
                ledger.record_unit(*unit, *bytes, self.stats, now_micros);
            }
        }
        ledger.record_plan(&plan, &input, input.safe_point.purge_horizon);
        self.ledger = ledger.encode();
        assert_eq!(Ledger::decode(&self.ledger), Ok(ledger));
        plan
    }
}

#[test]
fn appended_data_is_never_swept_and_is_checked_less_than_twice() {
    let mut tablet = Tablet::new(Some(30 * DAY_MICROS));
    let (mut written, mut checked) = (0, 0);
    for hour in 0..90 * 24 {
        let today = hour / 24;
        tablet.grow(Some(today * DAY_MICROS), 100_000);
        // Late data reaches every day within the TTL.
        (0.max(today - 29)..today).for_each(|day| tablet.grow(Some(day * DAY_MICROS), 300));
        written += 100_000;
        tablet.horizon += 1;
        let plan = tablet.collect((hour + 1) * HOUR);
        assert!(!(plan.compact_cells || plan.sweep_tombstones || plan.sweep_cells_and_limited));
        for (family, start) in plan.partitions {
            let start = Some(start);
            checked += tablet.units[&Unit { family, start }];
        }
    }
    assert!(checked > written / 2 && checked < written * 2, "{checked} of {written}");
}

#[test]
fn a_replay_is_found_at_once_if_it_is_large_and_eventually_if_it_is_small() {
    let mut tablet = Tablet::new(None);
    let is_checked = |tablet: &mut Tablet, day| !tablet.collect(day * DAY_MICROS).partitions.is_empty();
    tablet.grow(Some(0), 1_000);
    assert!(is_checked(&mut tablet, 2));
    assert!(tablet.collect(100 * DAY_MICROS).is_empty(), "nothing has changed");
    tablet.grow(Some(0), 1);
    assert!(is_checked(&mut tablet, 100));
    tablet.grow(Some(0), 1);
    assert!(!is_checked(&mut tablet, 129));
    tablet.grow(Some(0), 250);
    assert!(is_checked(&mut tablet, 129));
}

#[test]
fn a_limited_family_is_swept_when_it_has_doubled_or_the_horizon_is_released() {
    let mut tablet = Tablet::new(None);
    let is_swept = |tablet: &mut Tablet, bytes| {
        tablet.grow(None, bytes);
        tablet.collect(HOUR).sweep_cells_and_limited
    };
    assert!(is_swept(&mut tablet, 1_000) && !is_swept(&mut tablet, 999));
    tablet.stats.entries = 2;
    tablet.stats.record_recent(commit_ts(11));
    assert!(is_swept(&mut tablet, 1), "half of it is above the horizon");
    assert!(!is_swept(&mut tablet, 0));
    tablet.horizon = 11;
    assert!(is_swept(&mut tablet, 0));
}

#[test]
fn tombstones_are_swept_once_a_day_unless_range_tombstones_near_their_limit() {
    let mut tablet = Tablet::new(None);
    tablet.newest_tombstone = 12;
    assert!(tablet.collect(0).sweep_tombstones);
    assert!(tablet.collect(DAY_MICROS).is_empty(), "the horizon is held");
    tablet.horizon = 12;
    assert!(tablet.collect(DAY_MICROS - 1).is_empty());
    assert!(tablet.collect(DAY_MICROS).sweep_tombstones);
    tablet.horizon = 20;
    assert!(tablet.collect(3 * DAY_MICROS).is_empty(), "none is left");
    for timestamp in 0..=limits::RANGE_TOMBSTONES_GC_THRESHOLD as i64 {
        assert!(timestamp > 1 || tablet.collect(DAY_MICROS).is_empty());
        tablet.ranges.tombstones.insert(RangeTombstone {
            rows: RowRange::all(),
            family: None,
            timestamps: TimestampRange::one(timestamp),
            commit_ts: commit_ts(20),
        });
    }
    assert!(tablet.collect(DAY_MICROS).sweep_tombstones);
}

#[test]
fn cell_records_are_rewritten_for_their_longest_ttl_and_for_new_retention() {
    let mut tablet = Tablet::new(None);
    tablet.schema.revision += 1;
    assert!(tablet.collect(0).is_empty(), "the revision alone is irrelevant");
    for (name, ttl) in [("alarms", HOUR), ("readings", 28 * DAY_MICROS)] {
        tablet.schema.families.push(FamilySettings {
            ttl_micros: Some(ttl),
            ..FamilySettings::new(name, 0)
        });
    }
    let plan = tablet.collect(0);
    assert!(plan.compact_cells && plan.sweep_cells_and_limited && plan.prune_directory);
    assert!(tablet.collect(7 * DAY_MICROS - 1).is_empty());
    assert!(tablet.collect(7 * DAY_MICROS).compact_cells);
}
