//! R11 by example, and the properties that users rely on. Several examples show why an entry that looks like garbage
//! must be kept: the result changes without it.

use bytes::Bytes;
use proptest::prelude::*;
use tidemark_base::row_entry::{OwnedScope, RowEntry, VersionLimit};
use tidemark_base::{CommitTs, FamilyId, FamilySettings, Hlc, RegionId, RowRange, TableSchema, TimestampRange};
use tidemark_oracle::Oracle;

const FAMILY: FamilyId = FamilyId(0x8000_0001);
const OTHER_FAMILY: FamilyId = FamilyId(0x8000_0002);
const ROW: Bytes = Bytes::from_static(b"m");

/// A change of the one column that the tests use.
#[derive(Clone, Copy, Debug)]
enum Change {
    Put(i64),
    Delete(i64, i64),
    Limit(u32),
    NoLimit,
}
use Change::{Delete, Limit, NoLimit, Put};

fn commit_ts(hlc: u64) -> CommitTs {
    CommitTs {
        epoch: 0,
        hlc: Hlc(hlc),
        region: RegionId(1),
    }
}

fn limit(rows: RowRange, family: FamilyId, max_versions: Option<u32>, hlc: u64) -> RowEntry {
    RowEntry::Limit(VersionLimit {
        rows,
        family,
        max_versions,
        commit_ts: commit_ts(hlc),
    })
}

fn rows(start: &'static str, end: Option<&'static str>) -> RowRange {
    RowRange {
        start: start.into(),
        end: end.map(Bytes::from),
    }
}

fn entry(hlc: u64, change: Change) -> RowEntry {
    match change {
        Put(timestamp) => RowEntry::Cell {
            row: ROW,
            family: FAMILY,
            qualifier: Bytes::new(),
            timestamp,
            commit_ts: commit_ts(hlc),
            value: hlc.to_string().into(),
        },
        Delete(from, to) => RowEntry::Tombstone {
            row: ROW,
            scope: OwnedScope::Row,
            timestamps: TimestampRange { from, to },
            commit_ts: commit_ts(hlc),
        },
        Limit(max_versions) => limit(rows("", None), FAMILY, Some(max_versions), hlc),
        NoLimit => limit(rows("", None), FAMILY, None, hlc),
    }
}

fn entries(changes: &[Change]) -> Vec<RowEntry> {
    (1..).zip(changes).map(|(hlc, change)| entry(hlc, *change)).collect()
}

fn oracle(entries: impl IntoIterator<Item = RowEntry>) -> Oracle {
    let mut oracle = Oracle::new();
    entries.into_iter().for_each(|entry| oracle.add(entry));
    oracle
}

fn timestamps(entries: impl IntoIterator<Item = RowEntry>) -> Vec<i64> {
    oracle(entries).alive().iter().map(|cell| cell.timestamp).collect()
}

/// The visible timestamps after these changes were committed in order.
fn after(changes: &[Change]) -> Vec<i64> {
    timestamps(entries(changes))
}

#[test]
fn a_put_after_a_delete_is_visible_under_a_limit() {
    assert_eq!(after(&[Limit(1), Put(10), Delete(0, 99), Put(5)]), [5]);
    assert_eq!(after(&[Limit(2), Put(10), Put(9), Delete(10, 10), Put(5)]), [9, 5]);
}

#[test]
fn a_put_older_than_a_full_column_is_evicted_at_once() {
    assert_eq!(after(&[Limit(2), Put(10), Put(9), Put(5)]), [10, 9]);
}

#[test]
fn a_deleted_cell_still_evicts_what_was_put_while_it_lived() {
    assert!(after(&[Limit(1), Put(10), Put(5), Delete(10, 10)]).is_empty());
    assert_eq!(after(&[Limit(1), Put(5), Delete(10, 10)]), [5]);
}

#[test]
fn an_overwritten_cell_still_evicts_what_was_put_while_it_lived() {
    assert_eq!(after(&[Limit(1), Put(10), Put(5), NoLimit, Put(10)]), [10]);
    assert_eq!(after(&[Limit(1), Put(5), NoLimit, Put(10)]), [10, 5]);
}

#[test]
fn a_cell_beyond_the_limit_returns_when_a_late_delete_arrives() {
    assert_eq!(after(&[Limit(1), Put(10), Put(5)]), [10]);
    assert_eq!(after(&[Limit(1), Put(10), Delete(10, 10), Put(5)]), [5]);
}

#[test]
fn a_cell_deleted_without_a_limit_matters_when_a_late_limit_arrives() {
    assert_eq!(after(&[Put(10), Put(5), Delete(10, 10)]), [5]);
    assert!(after(&[Put(10), Put(5), Limit(1), Delete(10, 10)]).is_empty());
}

#[test]
fn a_raised_limit_reveals_nothing_and_makes_room() {
    assert_eq!(after(&[Put(3), Put(2), Put(1), Limit(1), Limit(3)]), [3]);
    assert_eq!(after(&[Limit(1), Put(3), Put(2), NoLimit, Put(1)]), [3, 1]);
}

#[test]
fn at_one_commit_timestamp_limits_come_first_then_deletes_then_puts() {
    let with = |before: &[Change], tied: [Change; 2]| {
        timestamps(entries(before).into_iter().chain(tied.map(|change| entry(50, change))))
    };
    assert_eq!(with(&[Limit(1), Put(10)], [Put(5), Delete(0, 99)]), [5]);
    assert_eq!(with(&[Limit(1), Put(10)], [Put(5), Limit(2)]), [10, 5]);
    assert!(with(&[Put(10), Put(5)], [Delete(10, 10), Limit(1)]).is_empty());
}

#[test]
fn a_limit_applies_only_to_its_rows_and_family() {
    let with = |rows, family| timestamps([limit(rows, family, Some(1), 0), entry(1, Put(1)), entry(2, Put(2))]);
    assert_eq!(with(rows("m", Some("n")), FAMILY), [2]);
    assert_eq!(with(rows("a", Some("m")), FAMILY), [2, 1]);
    assert_eq!(with(rows("n", None), FAMILY), [2, 1]);
    assert_eq!(with(rows("", None), OTHER_FAMILY), [2, 1]);
}

#[test]
fn the_limit_in_the_schema_hides_nothing() {
    let mut schema = TableSchema::new(RegionId(1));
    schema.families.push(FamilySettings {
        id: FAMILY,
        max_versions: Some(1),
        ..FamilySettings::new("m", 0)
    });
    assert_eq!(oracle(entries(&[Put(1), Put(2)])).visible(&schema, 0).len(), 2);
}

/// This is why backfill waits until every region has raised the TTL (R10).
#[test]
fn the_tombstone_of_a_ttl_raise_deletes_only_earlier_backfill_of_its_family() {
    let raise = |family, hlc| RowEntry::Tombstone {
        row: Bytes::new(),
        scope: OwnedScope::RowRange {
            end: None,
            family: Some(family),
        },
        timestamps: TimestampRange { from: 0, to: 7 },
        commit_ts: commit_ts(hlc),
    };
    let with = |raise| timestamps([entry(5, Put(7)), entry(6, Put(8)), raise]);
    assert_eq!(with(raise(FAMILY, 4)), [8, 7]);
    assert_eq!(with(raise(FAMILY, 9)), [8]);
    assert_eq!(with(raise(OTHER_FAMILY, 9)), [8, 7]);
}

fn any_changes() -> impl Strategy<Value = Vec<Change>> {
    let change = prop_oneof![
        8 => (1i64..6).prop_map(Put),
        3 => (1i64..6, 0i64..4).prop_map(|(from, more)| Delete(from, from + more)),
        2 => (1u32..4).prop_map(Limit),
        1 => Just(NoLimit),
    ];
    proptest::collection::vec(change, 1..25)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 500, failure_persistence: None, ..ProptestConfig::default() })]

    /// A put is visible unless the limit's number of newer versions are, and nothing else ever reveals a version.
    #[test]
    fn only_a_put_adds_a_version_and_only_a_full_column_hides_it(changes in any_changes()) {
        let mut in_force = usize::MAX;
        for (n, change) in changes.iter().enumerate() {
            let (before, now) = (after(&changes[..n]), after(&changes[..=n]));
            match *change {
                Put(timestamp) => {
                    let newer = before.iter().filter(|other| **other > timestamp).count();
                    prop_assert_eq!(now.contains(&timestamp), newer < in_force);
                }
                Delete(..) => {}
                Limit(max_versions) => in_force = max_versions as usize,
                NoLimit => in_force = usize::MAX,
            }
            let is_explained = |shown: &i64| before.contains(shown) || matches!(change, Put(put) if put == shown);
            prop_assert!(now.len() <= in_force && now.iter().all(is_explained));
        }
    }

    /// O1, O2: the order of delivery and duplicates do not matter.
    #[test]
    fn delivery_order_does_not_matter(delivered in any_changes().prop_map(|all| entries(&all)).prop_shuffle()) {
        let mut sorted = delivered.clone();
        sorted.sort();
        prop_assert_eq!(oracle(delivered.iter().chain(&delivered).cloned()).alive(), oracle(sorted).alive());
    }
}
