//! Settling (INV-48), a purge horizon that moves back, and reads as of a commit timestamp.

use crate::copy::{any_entries, everything, import, read_all, stored};
use crate::world::{self, LATEST_NOW, NOW, World, cell, commit_ts, commit_ts_of, read_engine, walk, write_engine};
use proptest::prelude::*;
use std::collections::BTreeSet;
use tidemark_base::row_entry::{OwnedScope, RowEntry};
use tidemark_base::{CommitTs, ReadSpec, RowRange, TimestampRange};
use tidemark_engine::read::digest::cell_hashes;
use tidemark_engine::{Access, EntryBatch, GcSafePoint};
use tidemark_oracle::Oracle;

fn oracle_of<'a>(entries: impl IntoIterator<Item = &'a RowEntry>) -> Oracle {
    let mut oracle = Oracle::new();
    entries.into_iter().for_each(|entry| oracle.add(entry.clone()));
    oracle
}

fn compact(world: &World, horizon: u64) {
    world.engine().set_purge_horizon(commit_ts(horizon));
    world.engine().flush().unwrap();
    world.compact();
}

fn collect(world: &World, horizon: u64) {
    world.engine().set_purge_horizon(commit_ts(horizon));
    let safe_point = GcSafePoint {
        purge_horizon: commit_ts(horizon),
        now_micros: LATEST_NOW,
    };
    world.engine().collect_garbage(safe_point).unwrap();
}

/// Both generators, because only entries in one column make version limits matter often.
fn any_history() -> impl Strategy<Value = Vec<RowEntry>> {
    let one_column = prop_oneof![8 => world::any_entry_of_one_column(), 1 => world::any_limit(0..1)];
    prop_oneof![any_entries(), proptest::collection::vec(one_column, 0..30)]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    /// INV-48: without the settle, the old entries would meet different remains on each replica.
    #[test]
    fn replicas_with_different_histories_agree_after_settling(
        (entries, old) in (any_history(), any_history()),
        horizon in 0u64..40,
        histories in proptest::collection::vec(proptest::collection::vec((any::<bool>(), 0u64..40), 0..3), 3),
    ) {
        let replicas = World::all();
        for (replica, mut history) in replicas.iter().zip(histories) {
            write_engine(replica.engine(), &entries).unwrap();
            history.sort_by_key(|step| step.1);
            for (is_full, at) in history {
                [compact, collect][usize::from(is_full)](replica, at.min(horizon));
            }
            replica.engine().set_purge_horizon(CommitTs::MIN);
            replica.engine().settle(1, commit_ts(horizon)).unwrap();
            let visible = read_engine(replica.engine(), &ReadSpec::default(), NOW).unwrap();
            prop_assert_eq!(visible, oracle_of(&entries).read(&ReadSpec::default(), &world::schema(), NOW));
        }
        let settled = stored(&replicas[0]);
        let expected = oracle_of(settled.iter().chain(&old)).read(&ReadSpec::default(), &world::schema(), NOW);
        for replica in &replicas {
            prop_assert_eq!(&stored(replica), &settled);
            import(replica.engine(), &[EntryBatch::from_entries(&old)]);
            for step in [|_: &World, _| {}, compact, collect, compact] {
                step(replica, horizon);
                prop_assert_eq!(&read_engine(replica.engine(), &ReadSpec::default(), NOW).unwrap(), &expected);
            }
        }
    }

    /// Otherwise garbage would stay for ever, or a purged tombstone would leave a cell that it covered.
    #[test]
    fn the_gc_of_a_large_tablet_drops_exactly_what_a_full_sweep_drops(
        batches in proptest::collection::vec(any_history(), 1..3),
        horizon in 0u64..40,
    ) {
        let replicas = World::all();
        for replica in &replicas {
            for entries in &batches {
                write_engine(replica.engine(), entries).unwrap();
                replica.seal();
            }
            replica.collect_as_large(GcSafePoint { purge_horizon: commit_ts(horizon), now_micros: NOW });
            prop_assert_eq!(stored(replica), stored(&replicas[0]));
        }
    }

    #[test]
    fn reads_as_of_a_cut_ignore_later_entries(
        entries in any_history(),
        (cut, horizon) in (0u64..40, 0u64..40),
        times in prop_oneof![
            Just(TimestampRange::ALL),
            (NOW - 6..NOW, 0i64..6).prop_map(|(from, span)| TimestampRange { from, to: from + span }),
        ],
    ) {
        let earlier = oracle_of(entries.iter().filter(|entry| commit_ts_of(entry) <= commit_ts(cut)));
        let mut spec = ReadSpec::default();
        spec.filter.timestamps = times;
        let expected = earlier.read(&spec, &world::schema(), NOW);
        let hashes = expected.iter().map(|cell| cell_hashes(&cell.borrow(), &mut Vec::new()));
        let hash = hashes.fold(0u128, |sum, (_, hash)| sum.wrapping_add(hash));
        let stored: BTreeSet<_> = entries.iter().filter_map(|entry| match entry {
            RowEntry::Cell { row, family, qualifier, timestamp, .. } => {
                let is_column = row == "a" && *family == world::family(0) && qualifier == "x";
                (is_column && times.contains(*timestamp)).then_some((*timestamp, commit_ts_of(entry)))
            }
            _ => None,
        }).collect();
        let timestamps = Vec::from_iter(stored);
        for world in World::all() {
            let engine = world.engine();
            write_engine(engine, &entries).unwrap();
            let found = engine.stored_timestamps(b"a", world::family(0), b"x", times).unwrap();
            prop_assert!(found.iter().eq(&timestamps), "{:?} instead of {:?}", found, timestamps);
            for step in [|_: &World, _| {}, compact, collect] {
                step(&world, horizon.min(cut));
                let mut cells = Vec::new();
                let access = Access::AsOf(commit_ts(cut), &|| true);
                walk(&mut *engine.read_with(&spec, NOW, access).unwrap(), &mut cells).unwrap();
                prop_assert_eq!(&cells, &expected);
                let digest = engine.digest(&RowRange::all(), times, commit_ts(cut), NOW, &|| true).unwrap();
                prop_assert_eq!((digest.cells, digest.commit_ts_hash), (expected.len() as u64, hash));
                let all = earlier.read(&ReadSpec::default(), &world::schema(), NOW);
                crate::blocks::check(&world, commit_ts(cut), &all);
            }
        }
    }
}

#[test]
fn settling_is_durable_happens_once_and_expires_nothing() {
    let range = OwnedScope::RowRange {
        end: None,
        family: None,
    };
    let deletes = [range, OwnedScope::Row].map(|scope| world::tombstone("r", scope, TimestampRange::ALL, 2));
    let expired = cell("r", 0, "q", 1, 3, "expired");
    let mut schema = world::schema();
    schema.families[0].ttl_micros = Some(1);
    for mut world in World::all() {
        world.set_schema(schema.clone());
        write_engine(
            world.engine(),
            deletes.iter().chain([&expired, &cell("r", 1, "q", 1, 1, "v")]),
        )
        .unwrap();
        world.engine().set_purge_horizon(CommitTs::MIN);
        assert!(!world.engine().is_settled(0));
        world.engine().settle(7, commit_ts(5)).unwrap();
        assert_eq!([6, 7, 8].map(|id| world.engine().is_settled(id)), [true, true, false]);

        // A repeated call must not purge the old tombstones that have arrived since.
        write_engine(world.engine(), &deletes).unwrap();
        world.engine().settle(7, commit_ts(5)).unwrap();
        assert_eq!(stored(&world).len(), 3);
        world.crash();
        assert!(!world.engine().is_settled(7));
        let entry_batches = read_all(&[&world], &everything(1 << 20));
        assert_eq!(entry_batches[0].entries().unwrap(), std::slice::from_ref(&expired));
    }
}

#[test]
fn a_lower_horizon_applies_to_compaction_before_any_flush() {
    for world in World::all() {
        world.engine().set_purge_horizon(commit_ts(9));
        write_engine(
            world.engine(),
            &[cell("r", 1, "q", 1, 1, "old"), cell("r", 1, "q", 1, 2, "new")],
        )
        .unwrap();
        world.engine().set_purge_horizon(CommitTs::MIN);
        world.compact();
        assert_eq!(stored(&world).len(), 2);
    }
}
