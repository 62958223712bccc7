//! R11, INV-13 and INV-14: histories of one column that simpler rules for reading or collecting get wrong, and the cost
//! of reading among many tombstones.

use crate::world::{LATEST_NOW, NOW, World, cell, commit_ts, family, limit, read_engine, tombstone, write_engine};
use tidemark_base::row_entry::{OwnedScope, RowEntry};
use tidemark_base::{ReadSpec, TimestampRange};
use tidemark_engine::GcSafePoint;

/// A put of `timestamp` with the `n`th commit timestamp.
fn put(timestamp: i64, n: u64) -> RowEntry {
    cell("r", 0, "q", timestamp, n, "v")
}

fn delete(from: i64, to: i64, n: u64) -> RowEntry {
    let column = OwnedScope::Column {
        family: family(0),
        qualifier: "q".into(),
    };
    tombstone("r", column, TimestampRange { from, to }, n)
}

fn keep(max_versions: u32, n: u64) -> RowEntry {
    limit(0, Some(max_versions), n)
}

fn timestamps(world: &World) -> Vec<i64> {
    let cells = read_engine(world.engine(), &ReadSpec::default(), NOW).unwrap();
    cells.iter().map(|cell| cell.timestamp).collect()
}

fn compact(world: &World, horizon: u64) {
    world.engine().set_purge_horizon(commit_ts(horizon));
    world.engine().flush().unwrap();
    world.compact();
}

fn collect(world: &World, horizon: u64) {
    let safe_point = GcSafePoint {
        purge_horizon: commit_ts(horizon),
        now_micros: LATEST_NOW,
    };
    world.engine().collect_garbage(safe_point).unwrap();
}

/// Writes `first`, collects up to `horizon` and then writes `late`, as if it came from a peer. `expected` must be
/// visible from then on, while the horizon passes each entry in turn.
fn check(first: &[RowEntry], horizon: u64, late: &[RowEntry], expected: &[i64]) {
    const LAST: u64 = 7;
    for mut world in World::all() {
        write_engine(world.engine(), first).unwrap();
        compact(&world, horizon);
        collect(&world, horizon);
        write_engine(world.engine(), late).unwrap();
        world.engine().flush().unwrap();
        world.crash();
        assert_eq!(timestamps(&world), expected);
        for horizon in horizon..=LAST {
            compact(&world, horizon);
            assert_eq!(timestamps(&world), expected, "compacted up to {horizon}");
            collect(&world, horizon);
            assert_eq!(timestamps(&world), expected, "collected up to {horizon}");
        }
        let left = world.engine().entries().unwrap();
        assert_eq!(
            left.len(),
            expected.len() + 1,
            "the visible cells and one limit entry: {left:?}"
        );
    }
}

#[test]
fn a_put_after_a_delete_is_visible() {
    check(&[keep(1, 0), put(10, 1), delete(10, 10, 2), put(5, 3)], 0, &[], &[5]);
    check(&[keep(1, 0), put(10, 1), delete(0, 99, 2), put(5, 2)], 0, &[], &[5]);
}

#[test]
fn a_delete_does_not_reveal_an_evicted_version() {
    check(&[keep(1, 0), put(10, 1), put(5, 2), delete(10, 10, 3)], 0, &[], &[]);
}

#[test]
fn a_deleted_cell_still_evicts_a_late_put() {
    check(&[keep(1, 0), put(10, 1), delete(10, 10, 3)], 1, &[put(5, 2)], &[]);
}

#[test]
fn an_overwritten_cell_still_evicts() {
    let late = [delete(10, 10, 3), delete(10, 10, 5)];
    check(&[keep(1, 0), put(10, 1), put(5, 2), put(10, 4)], 2, &late, &[]);
    check(
        &[keep(1, 0), put(10, 1), keep(2, 3), put(10, 4)],
        1,
        &[put(9, 2)],
        &[10],
    );
}

#[test]
fn a_late_delete_makes_room_for_a_cell_beyond_the_limit() {
    check(&[keep(1, 0), put(10, 1), put(5, 3)], 1, &[delete(10, 10, 2)], &[5]);
}

#[test]
fn a_late_first_limit_counts_cells_that_were_deleted_since() {
    check(&[put(10, 1), put(5, 2), delete(10, 10, 4)], 2, &[keep(1, 3)], &[]);
}

#[test]
fn raising_or_removing_a_limit_reveals_nothing() {
    check(
        &[keep(1, 0), put(10, 1), put(9, 2), keep(3, 3), put(8, 4)],
        0,
        &[],
        &[10, 8],
    );
    check(
        &[keep(1, 0), put(10, 1), put(9, 2), limit(0, None, 3), put(8, 3)],
        0,
        &[],
        &[10, 8],
    );
}

#[test]
fn limits_that_two_regions_set_apply_in_commit_order() {
    let here = [keep(2, 0), put(10, 1), put(9, 2), keep(3, 4), put(8, 5)];
    check(&here, 2, &[keep(1, 3)], &[10, 8]);
}

#[test]
fn backfill_is_visible_after_the_tombstone_of_a_raised_ttl() {
    let scope = OwnedScope::RowRange {
        end: None,
        family: Some(family(0)),
    };
    let raise = tombstone("", scope, TimestampRange { from: i64::MIN, to: 7 }, 3);
    check(
        &[keep(2, 0), put(10, 1), put(7, 1), raise, put(5, 4)],
        1,
        &[put(6, 2)],
        &[10, 5],
    );
}

#[test]
fn compaction_drops_evicted_cells_only_up_to_the_horizon() {
    let [memory, rocks, _] = World::all();
    for world in [memory, rocks] {
        write_engine(
            world.engine(),
            &[keep(1, 0), put(1, 1), put(2, 2), put(2, 3), put(4, 4)],
        )
        .unwrap();
        for (horizon, cells) in [(1, 4), (2, 3), (3, 2), (4, 1)] {
            compact(&world, horizon);
            assert_eq!(world.engine().entries().unwrap().len(), cells + 1, "up to {horizon}");
        }
    }
}

#[test]
fn limit_entries_are_durable_and_leave_a_tablet_empty() {
    for mut world in World::all() {
        write_engine(world.engine(), &[keep(2, 5), limit(2, None, 1), keep(2, 5)]).unwrap();
        world.engine().flush().unwrap();
        write_engine(world.engine(), &[keep(3, 6)]).unwrap();
        world.crash();
        let stored: Vec<RowEntry> = world.engine().limits().into_iter().map(RowEntry::Limit).collect();
        assert_eq!(stored, [limit(2, None, 1), keep(2, 5)]);
        assert!(world.engine().is_empty().unwrap());
        let mut schema = crate::world::schema();
        schema.dropped = vec![schema.families.remove(0).id];
        world.set_schema(schema);
        collect(&world, 0);
        assert_eq!(
            world.engine().entries().unwrap(),
            [limit(2, None, 1)],
            "an unknown family keeps its limit"
        );
    }
}

/// Reads visit each entry a few times. The tests of `TombstoneSet` and `Occupancy` bound the steps per entry.
fn assert_linear(entries: &[RowEntry], visible: usize) {
    const ENTRY_BYTES_MAX: u64 = 200;
    for world in World::all() {
        write_engine(world.engine(), entries).unwrap();
        let mut cursor = world.engine().read(&ReadSpec::default(), NOW).unwrap();
        let mut count = 0;
        while cursor.advance().unwrap() {
            count += 1;
        }
        assert_eq!(count, visible);
        assert!(cursor.visited_bytes() < entries.len() as u64 * ENTRY_BYTES_MAX);
    }
}

#[test]
fn a_long_column_with_many_gaps_is_read_in_one_pass() {
    const CELLS: i64 = 40_000;
    let mut entries: Vec<RowEntry> = (0..CELLS).map(|timestamp| put(timestamp, 1)).collect();
    entries.extend(
        (0..CELLS)
            .step_by(4)
            .map(|from| delete(from, from + 1, 2 + from as u64)),
    );
    assert_linear(&entries, CELLS as usize / 2);
    entries.push(keep(CELLS as u32 / 2, 0));
    assert_linear(&entries, CELLS as usize / 4);
}

#[test]
fn a_wide_row_with_many_tombstones_is_read_in_one_pass() {
    const COUNT: i64 = 10_000;
    let mut entries = vec![keep(1, 0)];
    for n in 0..COUNT {
        entries.push(cell("r", 0, &n.to_string(), n % 2 * 2, 1, "v"));
        let timestamps = TimestampRange {
            from: 4 * n,
            to: 4 * n + 1,
        };
        entries.push(tombstone("r", OwnedScope::Row, timestamps, 2 + n as u64));
    }
    assert_linear(&entries, COUNT as usize / 2);
}
