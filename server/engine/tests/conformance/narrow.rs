//! Narrowing after a split: the other rows are gone for every kind of read, and the remaining ones are unchanged.

use crate::world::{NOW, World, any_entry, any_limit, cell, limit, read_engine, tombstone, write_engine};
use proptest::prelude::*;
use tidemark_base::row_entry::{OwnedScope, RowEntry};
use tidemark_base::{CommitTs, Hlc, ReadSpec, RowRange, TimestampRange};
use tidemark_engine::{Engine, EntrySpec, RangeDigest};

fn rows(start: &'static str, end: Option<&'static str>) -> RowRange {
    RowRange {
        start: start.into(),
        end: end.map(Into::into),
    }
}

fn spec(rows: &RowRange, reverse: bool) -> ReadSpec {
    ReadSpec {
        ranges: vec![rows.clone()],
        reverse,
        ..ReadSpec::default()
    }
}

fn digest(engine: &dyn Engine, rows: &RowRange) -> RangeDigest {
    let digest = engine.digest(rows, TimestampRange::ALL, CommitTs::MAX, NOW, &|| true);
    digest.unwrap()
}

fn rows_of(entry: &RowEntry) -> RowRange {
    match entry {
        RowEntry::Limit(limit) => limit.rows.clone(),
        RowEntry::Tombstone {
            row,
            scope: OwnedScope::RowRange { end, .. },
            ..
        } => RowRange {
            start: row.clone(),
            end: end.clone(),
        },
        RowEntry::Tombstone { row, .. } | RowEntry::Cell { row, .. } => RowRange::row(row),
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(6))]

    #[test]
    fn a_narrowed_engine_reads_like_the_range_did_before(
        entries in proptest::collection::vec(prop_oneof![8 => any_entry(), 1 => any_limit(0..2)], 10..60),
        kept in prop_oneof![Just(rows("", Some("a\0"))), Just(rows("a\0", None)), Just(rows("a", Some("b")))],
    ) {
        for mut world in World::all() {
            let (flushed, unflushed) = entries.split_at(entries.len() / 2);
            write_engine(world.engine(), flushed).unwrap();
            world.engine().flush().unwrap();
            write_engine(world.engine(), unflushed).unwrap();
            let observe = |engine: &dyn Engine, rows: &RowRange| {
                let read = |reverse| read_engine(engine, &spec(rows, reverse), NOW).unwrap();
                (read(false), read(true), digest(engine, rows))
            };
            let before = observe(world.engine(), &kept);
            world.engine().narrow(&kept).unwrap();
            for step in ["narrowed", "reopened", "compacted"] {
                prop_assert_eq!(&observe(world.engine(), &RowRange::all()), &before, "{}", step);
                for rows in world.engine().entries().unwrap().iter().map(rows_of) {
                    prop_assert_eq!(rows.intersect(&kept), rows, "{}", step);
                }
                world.engine().flush().unwrap();
                match step {
                    "narrowed" => world.crash(),
                    _ => world.compact(),
                }
            }
        }
    }
}

#[test]
fn the_row_cache_copies_and_range_entries_forget_the_other_rows() {
    for world in World::all() {
        let engine = world.engine();
        let range = OwnedScope::RowRange {
            end: Some("b".into()),
            family: None,
        };
        let entries = [
            tombstone("a", range, TimestampRange::ALL, 1),
            limit(0, Some(2), 2),
            cell("a", 0, "q", 1, 3, "gone"),
            cell("m", 0, "q", 1, 4, "kept"),
        ];
        write_engine(engine, &entries).unwrap();
        let mut latest = spec(&RowRange::row(b"a"), false);
        latest.filter.latest = Some(1);
        let cached_cells = || {
            let mut cells = 0;
            let mut count = |_: &tidemark_base::CellRef<'_>, _| {
                cells += 1;
                true
            };
            tidemark_engine::row_cache::read_latest(engine, &latest, NOW, false, &mut count).unwrap();
            cells
        };
        assert_eq!((cached_cells(), cached_cells(), engine.range_tombstones()), (1, 1, 1));

        engine.narrow(&rows("m", None)).unwrap();
        assert_eq!((cached_cells(), engine.range_tombstones()), (0, 0));
        assert_eq!(engine.limits()[0].rows, rows("m", None));
        assert_eq!(engine.middle_row().unwrap(), None, "one row is left");
        let everything = EntrySpec {
            rows: RowRange::all(),
            times: TimestampRange::ALL,
            after_hlc: Hlc::MIN,
            whole_row: &|_| true,
            through_hlc: Hlc::MAX,
            bytes_target: 1 << 20,
            bytes_max: 1 << 20,
            blocks_bytes: 0,
        };
        let entry_batch = engine.read_entries(&everything, &[], &|| true).unwrap().entry_batch;
        assert!(!entry_batch.is_empty() && entry_batch.clip(&rows("", Some("m"))).is_empty());
    }
}
