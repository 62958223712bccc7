//! Property tests of the oracle itself, and of the `base` crate's rules against it. The engine is compared with the
//! oracle in server/engine/tests/conformance.

#![allow(clippy::unwrap_used)] // Everything here is a test.

use bytes::Bytes;
use proptest::prelude::*;
use std::time::Duration;
use tidemark_base::batch::SERVER_TIMESTAMP;
use tidemark_base::normalize::normalize;
use tidemark_base::read::CompareOp;
use tidemark_base::row_entry::{OwnedScope, RowEntry};
use tidemark_base::{
    BatchBuilder, CellRef, CommitTs, FamilyId, FamilySettings, Hlc, MutationRef, PackedBatch, ReadSpec, RegionId,
    RowRange, RowRef, TableSchema, TimestampRange, TombstoneRef,
};
use tidemark_oracle::{Oracle, row_entries_of};
use tidemark_runtime::{HlcClock, ManualClock};

const NOW: i64 = 1_000;

fn family(n: u32) -> FamilyId {
    FamilyId(0x8000_0000 | n)
}

fn commit_ts(hlc: u64, region: u16) -> CommitTs {
    CommitTs {
        epoch: 0,
        hlc: Hlc(hlc),
        region: RegionId(region),
    }
}

fn schema(families: Vec<FamilySettings>) -> TableSchema {
    TableSchema {
        families,
        ..TableSchema::new(RegionId(1))
    }
}

fn unlimited(n: u32) -> FamilySettings {
    FamilySettings {
        id: family(n),
        ..FamilySettings::new("m", n)
    }
}

fn plain_schema() -> TableSchema {
    schema(vec![unlimited(1), unlimited(2)])
}

/// Short byte strings over an alphabet that includes the boundary values.
fn any_key() -> impl Strategy<Value = Bytes> {
    proptest::collection::vec(prop_oneof![Just(0u8), Just(1), Just(b'a'), Just(0xff)], 0..3).prop_map(Bytes::from)
}

fn any_timestamps() -> impl Strategy<Value = TimestampRange> {
    let some = (0i64..6, 0i64..6).prop_map(|(a, b)| TimestampRange {
        from: a.min(b),
        to: a.max(b),
    });
    prop_oneof![2 => Just(TimestampRange::ALL), 1 => some]
}

fn any_scope() -> impl Strategy<Value = OwnedScope> {
    prop_oneof![
        3 => (1u32..3, any_key()).prop_map(|(f, qualifier)| OwnedScope::Column { family: family(f), qualifier }),
        2 => (1u32..3).prop_map(|f| OwnedScope::Family { family: family(f) }),
        1 => Just(OwnedScope::Row),
        1 => (proptest::option::of(any_key()), proptest::option::of((1u32..3).prop_map(family)))
            .prop_map(|(end, family)| OwnedScope::RowRange { end, family }),
    ]
}

/// The value is derived from the commit timestamp, so that R5 holds.
fn any_cell() -> impl Strategy<Value = RowEntry> {
    let parts = (any_key(), 1u32..3, any_key(), 0i64..6, 0u64..20, 1u16..3);
    parts.prop_map(|(row, f, qualifier, timestamp, hlc, region)| RowEntry::Cell {
        row,
        family: family(f),
        qualifier,
        timestamp,
        commit_ts: commit_ts(hlc, region),
        value: Bytes::from(format!("{hlc}@{region}")),
    })
}

fn any_tombstone() -> impl Strategy<Value = RowEntry> {
    let parts = (any_key(), any_scope(), any_timestamps(), 0u64..20, 1u16..3);
    parts.prop_map(|(row, scope, timestamps, hlc, region)| RowEntry::Tombstone {
        row,
        scope,
        timestamps,
        commit_ts: commit_ts(hlc, region),
    })
}

fn any_row_entry() -> impl Strategy<Value = RowEntry> {
    prop_oneof![4 => any_cell(), 1 => any_tombstone()]
}

fn oracle_of(entries: &[RowEntry]) -> Oracle {
    let mut oracle = Oracle::new();
    entries.iter().for_each(|entry| oracle.add(entry.clone()));
    oracle
}

/// An owned mutation.
#[derive(Clone, Debug)]
enum Mutation {
    Put(u32, Bytes, i64, Bytes),
    Delete(OwnedScope, TimestampRange),
}

fn any_mutation() -> impl Strategy<Value = Mutation> {
    let timestamp = prop_oneof![6 => 0i64..4, 1 => Just(SERVER_TIMESTAMP)];
    let row_scope = any_scope().prop_map(|scope| match scope {
        OwnedScope::RowRange { .. } => OwnedScope::Row,
        scope => scope,
    });
    prop_oneof![
        3 => (1u32..3, any_key(), timestamp, any_key()).prop_map(|(f, q, v, value)| Mutation::Put(f, q, v, value)),
        1 => (row_scope, any_timestamps()).prop_map(|(scope, timestamps)| Mutation::Delete(scope, timestamps)),
    ]
}

type Row = Result<(Bytes, Vec<Mutation>), (Bytes, Bytes, TimestampRange)>;

/// Row mutations, and range deletes between them.
fn any_rows() -> impl Strategy<Value = Vec<Row>> {
    let key = any_key().prop_filter("an empty row key is rejected", |key| !key.is_empty());
    let row = (key, proptest::collection::vec(any_mutation(), 1..8)).prop_map(Ok);
    let range = (any_key(), any_key(), any_timestamps())
        .prop_filter("an empty range is rejected", |(start, end, _)| start < end)
        .prop_map(Err);
    proptest::collection::vec(prop_oneof![5 => row, 1 => range], 1..5)
}

/// Builds a batch in which server-assigned timestamps are replaced by `server_timestamp`.
fn build(rows: &[Row], server_timestamp: i64) -> PackedBatch {
    let mut batch = BatchBuilder::new();
    for row in rows {
        match row {
            Ok((key, mutations)) => {
                batch.begin_row(key).unwrap();
                for mutation in mutations {
                    match mutation {
                        Mutation::Put(f, q, timestamp, value) => {
                            let timestamp = if *timestamp == SERVER_TIMESTAMP {
                                server_timestamp
                            } else {
                                *timestamp
                            };
                            batch.put(family(*f), q, timestamp, value).unwrap();
                        }
                        Mutation::Delete(scope, timestamps) => batch.delete(scope.borrow(), *timestamps).unwrap(),
                    }
                }
                batch.end_row().unwrap();
            }
            Err((start, end, timestamps)) => {
                let (start, end) = (start.clone(), Some(end.clone()));
                batch.push_range_delete(&RowRange { start, end }, *timestamps).unwrap();
            }
        }
    }
    batch.finish().unwrap()
}

fn sorted_row_entries(batch: &PackedBatch) -> Vec<RowEntry> {
    let mut entries = row_entries_of(batch, commit_ts(7, 1));
    entries.sort();
    entries
}

fn texts(batch: &PackedBatch) -> Vec<String> {
    let rows = batch.rows().map(|row| match row {
        RowRef::Mutation { row, mutations } => format!("{row:?} {:?}", mutations.collect::<Vec<MutationRef<'_>>>()),
        range => format!("{range:?}"),
    });
    rows.collect()
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 500, failure_persistence: None, ..ProptestConfig::default() })]

    /// O1: merging does not depend on order, grouping or duplicates.
    #[test]
    fn merge_is_associative_commutative_and_idempotent(
        a in proptest::collection::vec(any_row_entry(), 0..12),
        b in proptest::collection::vec(any_row_entry(), 0..12),
        c in proptest::collection::vec(any_row_entry(), 0..12),
    ) {
        let merged = |parts: &[&[RowEntry]]| {
            let mut all = Oracle::new();
            parts.iter().for_each(|part| all.merge(&oracle_of(part)));
            (all.row_entries(), all.visible(&plain_schema(), NOW))
        };
        let one = merged(&[&a, &b, &c]);
        prop_assert_eq!(&one, &merged(&[&c, &a, &b]));
        prop_assert_eq!(&one, &merged(&[&b, &a, &c, &a, &b]));
        let mut right = oracle_of(&b);
        right.merge(&oracle_of(&c));
        let mut left = oracle_of(&a);
        left.merge(&right);
        prop_assert_eq!(one.0, left.row_entries());
    }

    /// R4, R9: `base` and the oracle agree on whether a tombstone hides a cell, for every scope.
    #[test]
    fn tombstone_coverage_matches_the_oracle(cell in any_cell(), tombstone in any_tombstone()) {
        let visible = !oracle_of(&[cell.clone(), tombstone.clone()]).visible(&plain_schema(), NOW).is_empty();
        let shown = oracle_of(&[cell]).alive();
        if let RowEntry::Tombstone { row, scope, timestamps, commit_ts } = &tombstone {
            let tombstone = TombstoneRef { row, scope: scope.borrow(), timestamps: *timestamps, commit_ts: *commit_ts };
            prop_assert_eq!(visible, !tombstone.shadows(&shown[0].borrow()));
        }
    }

    /// R3, R4: without a limit, a cell is visible exactly if it has the greatest commit timestamp at its coordinate
    /// and no tombstone hides it.
    #[test]
    fn what_is_visible_wins_its_coordinate_and_is_alive(entries in proptest::collection::vec(any_row_entry(), 0..40)) {
        let oracle = oracle_of(&entries);
        prop_assert_eq!(oracle.corruption(), None);
        let visible = oracle.visible(&plain_schema(), NOW);
        prop_assert_eq!(&visible, &oracle.alive());
        let tombstones = || entries.iter().filter_map(|entry| match entry {
            RowEntry::Tombstone { row, scope, timestamps, commit_ts } => {
                Some(TombstoneRef { row, scope: scope.borrow(), timestamps: *timestamps, commit_ts: *commit_ts })
            }
            RowEntry::Cell { .. } | RowEntry::Limit(_) => None,
        });
        let cells: Vec<CellRef<'_>> = entries.iter().filter_map(|entry| match entry {
            RowEntry::Cell { row, family, qualifier, timestamp, commit_ts, value } => {
                Some(CellRef { row, family: *family, qualifier, timestamp: *timestamp, commit_ts: *commit_ts, value })
            }
            RowEntry::Tombstone { .. } | RowEntry::Limit(_) => None,
        }).collect();
        let at = |cell: &CellRef<'_>| (cell.row.to_vec(), cell.family, cell.qualifier.to_vec(), -cell.timestamp);
        for cell in &cells {
            let beaten = cells.iter().any(|other| at(other) == at(cell) && other.commit_ts > cell.commit_ts);
            let dead = tombstones().any(|tombstone| tombstone.shadows(cell));
            let shown = visible.iter().any(|shown| shown.borrow() == *cell);
            prop_assert_eq!(shown, !beaten && !dead, "{:?}", cell);
        }
        prop_assert!(visible.windows(2).all(|pair| at(&pair[0].borrow()) < at(&pair[1].borrow())), "sorted");
    }

    /// R5: a normalized batch has exactly the entries that applying its mutations in order leaves.
    #[test]
    fn normal_form_is_the_mutations_in_their_order(rows in any_rows()) {
        let (batch, assigned) = (build(&rows, SERVER_TIMESTAMP), build(&rows, NOW));
        let normal = normalize(&batch, NOW).unwrap();
        prop_assert!(!normal.has_server_timestamps());
        let entries = sorted_row_entries(&normal);
        prop_assert_eq!(&entries, &sorted_row_entries(&assigned));
        prop_assert_eq!(oracle_of(&entries).corruption(), None);
        prop_assert_eq!(&normalize(&normal, NOW + 1).unwrap(), &normal, "normal form is normal");
        // Normalization leaves nothing for the oracle to remove.
        let count = |row: RowRef<'_>| if let RowRef::Mutation { mutations, .. } = row { mutations.count() } else { 1 };
        prop_assert_eq!(normal.rows().map(count).sum::<usize>(), entries.len());
    }

    /// A batch round-trips through its bytes, and so does a subset of its rows.
    #[test]
    fn packed_batches_round_trip(rows in any_rows(), keep in any::<u8>()) {
        let batch = build(&rows, SERVER_TIMESTAMP);
        let parsed = PackedBatch::parse(batch.bytes().clone()).unwrap();
        prop_assert_eq!((parsed.rows_len(), texts(&parsed)), (rows.len(), texts(&batch)));
        let kept = |row: usize| keep >> (row % 8) & 1 == 1;
        let mut expected = texts(&batch);
        let mut row = 0;
        expected.retain(|_| {
            row += 1;
            kept(row - 1)
        });
        prop_assert_eq!(batch.subset(kept).map_or(Vec::new(), |subset| texts(&subset)), expected);
    }

    /// R10 holds without overflow for extreme timestamps.
    #[test]
    fn expiry_is_timestamp_plus_ttl(timestamp in any::<i64>(), ttl in 0i64.., now in any::<i64>()) {
        let settings = FamilySettings { ttl_micros: Some(ttl), ..unlimited(1) };
        let cell = RowEntry::Cell {
            row: Bytes::new(),
            family: family(1),
            qualifier: Bytes::new(),
            timestamp,
            commit_ts: commit_ts(1, 1),
            value: Bytes::new(),
        };
        let visible = !oracle_of(&[cell]).visible(&schema(vec![settings.clone()]), now).is_empty();
        prop_assert_eq!(visible, !settings.expired(timestamp, now));
    }

    /// Normalizing a read's ranges selects the same rows.
    #[test]
    fn joined_ranges_hold_the_same_rows(
        ranges in proptest::collection::vec((any_key(), proptest::option::of(any_key())), 0..6),
        rows in proptest::collection::vec(any_key(), 0..20),
    ) {
        let ranges: Vec<RowRange> = ranges.into_iter().map(|(start, end)| RowRange { start, end }).collect();
        let mut spec = ReadSpec { ranges: ranges.clone(), ..ReadSpec::default() };
        spec.normalize().unwrap();
        let wanted = |ranges: &[RowRange], row: &Bytes| {
            let inside = |range: &RowRange| range.start <= *row && range.end.as_ref().is_none_or(|end| row < end);
            ranges.is_empty() || ranges.iter().any(inside)
        };
        for row in &rows {
            prop_assert_eq!(wanted(&ranges, row), wanted(&spec.ranges, row), "{:?}", row);
        }
        for pair in spec.ranges.windows(2) {
            prop_assert!(pair[0].end.as_ref().is_some_and(|end| *end < pair[1].start), "sorted and apart");
        }
    }

    #[test]
    fn each_comparison_matches_that_of_rust(value in any_key(), operand in any_key()) {
        let signs = [
            (CompareOp::Equal, value == operand),
            (CompareOp::NotEqual, value != operand),
            (CompareOp::Less, value < operand),
            (CompareOp::LessOrEqual, value <= operand),
            (CompareOp::Greater, value > operand),
            (CompareOp::GreaterOrEqual, value >= operand),
        ];
        for (op, holds) in signs {
            prop_assert_eq!(op.holds(Some(value.cmp(&operand))), holds);
        }
    }

    /// R7, R8, O4: under any wall clock behavior, HLC values strictly increase, exceed every observed value and never
    /// lag the wall clock.
    #[test]
    fn the_hlc_is_monotonic(steps in proptest::collection::vec((0u8..5, 0u64..5_000_000, 1u32..70_000), 1..60)) {
        let start = 1_700_000_000_000_000i64;
        let clock = ManualClock::new(start);
        let mut hlc = HlcClock::new(clock.shared(), Hlc::MIN);
        // The model: one above the last value, or the wall clock if that is greater.
        let (mut wall, mut last) = (start, 0u64);
        let ms = |wall: i64| wall as u64 / 1_000;
        for (kind, n, count) in steps {
            match kind {
                0 => {
                    wall += n as i64;
                    clock.advance(Duration::from_micros(n));
                }
                1 => {
                    wall -= 3_600_000_000;
                    clock.set_back(Duration::from_secs(3_600));
                }
                2 => {
                    hlc.observe(Hlc((ms(wall) << 16) + n));
                    last = last.max((ms(wall) << 16) + n);
                }
                3 => {
                    let far = (ms(wall) + 10_001 + n) << 16;
                    prop_assert!(hlc.observe_within(Hlc(far), Duration::from_secs(10)).is_err(), "R8");
                }
                _ => {
                    let first = hlc.reserve(count).0;
                    prop_assert_eq!(first, (last + 1).max(ms(wall) << 16));
                    last = first + u64::from(count) - 1;
                }
            }
            prop_assert_eq!(hlc.last().0, last);
        }
    }

    /// R2: commit timestamps and their encodings order by epoch, HLC and region.
    #[test]
    fn commit_timestamps_order_left_to_right(a in any::<(u32, u64, u16)>(), b in any::<(u32, u64, u16)>()) {
        let commit_ts = |(epoch, hlc, region)| CommitTs { epoch, hlc: Hlc(hlc), region: RegionId(region) };
        prop_assert_eq!(commit_ts(a).cmp(&commit_ts(b)), a.cmp(&b));
        prop_assert_eq!(commit_ts(a).encode().cmp(&commit_ts(b).encode()), a.cmp(&b));
        prop_assert_eq!(CommitTs::decode(&commit_ts(a).encode()), commit_ts(a));
    }
}

#[test]
fn two_values_at_one_coordinate_and_commit_ts_are_corruption() {
    let cell = |value: &'static str| RowEntry::Cell {
        row: Bytes::new(),
        family: family(1),
        qualifier: Bytes::new(),
        timestamp: 1,
        commit_ts: commit_ts(1, 1),
        value: value.into(),
    };
    assert_eq!(oracle_of(&[cell("a"), cell("a")]).corruption(), None);
    assert!(
        oracle_of(&[cell("a"), cell("b")]).corruption().is_some(),
        "R5: raise an alarm, never pick one"
    );
}
