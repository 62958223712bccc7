//! Compares reads and aggregates with the oracle, on generated entries and read specs.

use crate::world::{self, NOW, World, any_entry, commit_ts, family, read_engine, walk, write_engine};
use bytes::Bytes;
use proptest::prelude::*;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use tidemark_base::aggregate::{
    Accumulator, AggregateSpec, Aggregates, Buckets, Counter, Interval, Number, NumberForm, RecordCounter, Stats, Sum,
    Window,
};
use tidemark_base::read::{CompareOp, QualifierFilter, ReadFilter, ReadSpec, ValueFilter};
use tidemark_base::row_entry::{OwnedScope, RowEntry};
use tidemark_base::schema::Layout;
use tidemark_base::selector::{Attribute, AttributeCondition, RowSelector, Silence};
use tidemark_base::{CommitTs, RowRange, TimestampRange};
use tidemark_engine::{Access, EngineError, Undone};
use tidemark_oracle::{Oracle, VisibleCell};

fn any_row() -> impl Strategy<Value = &'static str> {
    prop_oneof![Just(""), Just("a"), Just("a\0"), Just("ab"), Just("b"), Just("c")]
}

fn any_qualifier() -> impl Strategy<Value = &'static str> {
    prop_oneof![
        Just(""),
        Just("w"),
        Just("x"),
        Just("x\0"),
        Just("xx"),
        Just("y"),
        Just("z")
    ]
}

fn any_qualifier_filter() -> impl Strategy<Value = QualifierFilter> {
    prop_oneof![
        3 => Just(QualifierFilter::Any),
        2 => proptest::collection::vec(any_qualifier(), 0..4)
            .prop_map(|list| QualifierFilter::Exact(list.into_iter().map(Into::into).collect())),
        1 => any_qualifier().prop_map(|p| QualifierFilter::Prefix(p.into())),
        1 => (any_qualifier(), proptest::option::of(any_qualifier()))
            .prop_map(|(s, e)| QualifierFilter::Range { start: s.into(), end: e.map(Into::into) }),
        2 => proptest::collection::vec(((0usize..3).prop_map(family), any_qualifier().prop_map(Into::into)), 0..5)
            .prop_map(QualifierFilter::Columns),
        1 => Just(QualifierFilter::Regex("x.?|y".to_owned())),
    ]
}

fn any_value_filter() -> impl Strategy<Value = ValueFilter> {
    let op = prop_oneof![
        Just(CompareOp::Less),
        Just(CompareOp::GreaterOrEqual),
        Just(CompareOp::NotEqual)
    ];
    prop_oneof![
        3 => Just(ValueFilter::Any),
        1 => (op, 0u8..40).prop_map(|(op, n)| ValueFilter::Compare(op, n.to_string().into())),
        1 => Just(ValueFilter::Regex("[12].*/x.?".to_owned())),
    ]
}

fn any_attribute() -> impl Strategy<Value = Attribute> {
    let qualifier = prop_oneof![Just(""), Just("x"), Just("y")];
    (0usize..3, qualifier).prop_map(|(number, qualifier)| Attribute {
        family: family(number),
        qualifier: qualifier.into(),
    })
}

fn any_selector() -> impl Strategy<Value = RowSelector> {
    let comparisons = proptest::collection::vec(any_value_filter(), 1..3);
    let condition =
        (any_attribute(), comparisons).prop_map(|(attribute, any_of)| AttributeCondition { attribute, any_of });
    let silence = (0usize..3, NOW - 6..NOW + 3).prop_map(|(number, since_micros)| Silence {
        families: vec![family(number)],
        since_micros,
    });
    let conditions = proptest::collection::vec(condition, 0..3);
    let selector = (conditions, proptest::option::weighted(0.4, silence))
        .prop_map(|(attributes, silence)| RowSelector { attributes, silence });
    prop_oneof![3 => Just(RowSelector::default()), 1 => selector]
}

fn any_filter() -> impl Strategy<Value = ReadFilter> {
    let timestamps = prop_oneof![
        2 => Just(TimestampRange::ALL),
        1 => (NOW - 6..NOW + 3, NOW - 6..NOW + 3).prop_map(|(from, to)| TimestampRange { from, to }),
    ];
    let some = |max| proptest::option::weighted(0.3, 0u32..max);
    (
        proptest::option::weighted(0.4, proptest::collection::vec((0usize..3).prop_map(family), 0..3)),
        any_qualifier_filter(),
        timestamps,
        some(4),
        any_value_filter(),
        proptest::option::weighted(0.2, Just("a.?".to_owned())),
        proptest::option::weighted(0.1, 0u32..1_000_000),
        some(6),
        any::<bool>(),
    )
        .prop_map(
            |(families, qualifier, timestamps, latest, value, row_regex, sample, cells_per_row, strip_values)| {
                ReadFilter {
                    families,
                    qualifier,
                    timestamps,
                    latest,
                    value,
                    row_regex,
                    row_sample_per_million: sample,
                    cells_per_row,
                    strip_values,
                    ..ReadFilter::default()
                }
            },
        )
}

pub fn any_spec() -> impl Strategy<Value = ReadSpec> {
    let range = (any_row(), proptest::option::of(any_row())).prop_map(|(start, end)| RowRange {
        start: start.into(),
        end: end.map(Into::into),
    });
    let limit = proptest::option::weighted(0.3, 0u64..4);
    (
        proptest::collection::vec(range, 0..4),
        any::<bool>(),
        any_filter(),
        any_selector(),
        limit,
    )
        .prop_map(|(ranges, reverse, filter, selector, rows_limit)| {
            let mut spec = ReadSpec {
                ranges,
                reverse,
                filter: ReadFilter { selector, ..filter },
                rows_limit,
                resume_after: None,
            };
            spec.normalize().unwrap();
            spec
        })
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 60, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn reads_match_the_oracle(
        entries in proptest::collection::vec(any_entry(), 0..120),
        flushed in any::<prop::sample::Index>(),
        specs in proptest::collection::vec(any_spec(), 1..40),
        limits in (proptest::collection::vec(world::any_limit(0..1), 0..4), proptest::option::of(1i64..6)),
        (from, to) in (0u64..40, 1u64..40).prop_map(|(n, more)| (commit_ts(n).hlc, commit_ts(n + more).hlc)),
    ) {
        let mut schema = world::schema();
        let entries = [limits.0, entries].concat();
        schema.families[1].ttl_micros = limits.1;
        let mut oracle = Oracle::new();
        entries.iter().for_each(|entry| oracle.add(entry.clone()));
        for mut world in World::all() {
            world.set_schema(schema.clone());
            let (before, after) = entries.split_at(flushed.index(entries.len() + 1));
            write_engine(world.engine(), before).unwrap();
            world.engine().flush().unwrap();
            write_engine(world.engine(), after).unwrap();
            for spec in &specs {
                let shown = read_engine(world.engine(), spec, NOW).unwrap();
                prop_assert_eq!(shown, oracle.read(spec, &schema, NOW), "{:?}", spec);
                let mut past = spec.clone();
                past.filter.as_of = Some(from);
                let shown = read_engine(world.engine(), &past, NOW).unwrap();
                prop_assert_eq!(shown, oracle.read(&past, &schema, NOW), "{:?}", past);
            }
            let undone = Undone { from, to, writes: false };
            prop_assert_eq!(restorable(&world, undone), oracle.undone(from..to, &schema, NOW));
            let undone = Undone { writes: true, ..undone };
            let shown = restorable_in(&world, &ReadSpec::default(), undone);
            prop_assert_eq!(shown, oracle.without(from..to, &schema, NOW));
        }
    }
}

/// The cells that an undo finds.
fn restorable(world: &World, undone: Undone) -> Vec<VisibleCell> {
    let deleted = world.engine().find_deletes(&RowRange::all(), undone).unwrap();
    let Some(timestamps) = deleted.timestamps else {
        return Vec::new();
    };
    let mut spec = ReadSpec {
        ranges: deleted.ranges,
        ..ReadSpec::default()
    };
    spec.filter.timestamps = timestamps;
    spec.normalize().unwrap();
    restorable_in(world, &spec, undone)
}

fn restorable_in(world: &World, spec: &ReadSpec, undone: Undone) -> Vec<VisibleCell> {
    let open = || {
        world
            .engine()
            .read_with(spec, NOW, Access::Undo(undone, &|| true))
            .unwrap()
    };
    let (mut cells, mut cursor) = (Vec::new(), open());
    walk(&mut *open(), &mut cells).unwrap();
    cells.retain(|_| cursor.advance().unwrap() && cursor.is_restorable());
    cells
}

/// Replaces a cell's value with a number, or occasionally a non-number, derived from its timestamps (R5).
fn with_numbers(entry: &RowEntry) -> RowEntry {
    let mut entry = entry.clone();
    if let RowEntry::Cell {
        timestamp,
        commit_ts,
        value,
        ..
    } = &mut entry
    {
        let n = commit_ts.hlc.ms() as i64 % 40;
        *value = match n % 9 {
            0 => "none".into(),
            1 => "12345678".into(),
            2 => " 12.5 ".into(),
            3 => "40000000000000001".into(),
            _ => Bytes::copy_from_slice(&((n + *timestamp % 100) as f64 / 2.0).to_be_bytes()),
        };
    }
    entry
}

fn any_aggregate() -> impl Strategy<Value = AggregateSpec> {
    let form = prop_oneof![5 => Just(NumberForm::Float), 1 => Just(NumberForm::Integer), 1 => Just(NumberForm::Text)];
    let bucket = proptest::option::weighted(0.7, 1i64..6);
    (form, bucket, any::<bool>()).prop_map(|(form, bucket_micros, by_row)| AggregateSpec {
        form,
        buckets: bucket_micros.map(|length| Buckets::new(Interval::Micros(length), None).unwrap()),
        by_row,
        by_attribute: None,
    })
}

/// O15: a number with surrounding whitespace is numeric both in an unpacked point and in a block.
#[test]
fn numbers_as_text_are_the_same_before_and_after_a_flush() {
    let world = World::rocks();
    let engine = world.engine();
    let mut schema = world::schema();
    schema.families[0].layout = Layout::Series { block_micros: 1_000 };
    engine.set_schema(Arc::new(schema.clone()));
    let text = |n: i64| match n % 8 {
        7 => format!(" {n}.5 "),
        _ => format!("{n}.5"),
    };
    let entries: Vec<RowEntry> = (0..40).map(|n| world::cell("r", 0, "q", n, 1, &text(n))).collect();
    write_engine(engine, &entries).unwrap();
    let count = || {
        let mut found = Aggregates::new(AggregateSpec::default(), &schema, Window::default());
        engine
            .aggregate(&ReadSpec::default(), NOW, &mut found, &|| true)
            .unwrap();
        let groups = found.finish().groups.into_iter();
        groups
            .map(|(_, stats)| (stats.count, stats.non_numeric, stats.sum.unwrap().value()))
            .collect::<Vec<_>>()
    };
    assert_eq!(count(), [(40, 0, Number::Float(800.0))]);
    engine.flush().unwrap();
    world.compact();
    assert_eq!(count(), [(40, 0, Number::Float(800.0))], "after the flush");
}

/// Cancellation must also work when the filter matches nothing.
#[test]
fn long_scans_can_be_cancelled() {
    const STEPS: usize = 20;
    let nothing = ReadSpec {
        filter: ReadFilter {
            value: ValueFilter::Compare(CompareOp::Less, "a".into()),
            ..ReadFilter::default()
        },
        ..ReadSpec::default()
    };
    for world in World::all() {
        let engine = world.engine();
        let rows = (0..200).map(|n| world::cell(&format!("r{n:03}"), 0, "q", 1, 1, "v"));
        write_engine(engine, &rows.collect::<Vec<RowEntry>>()).unwrap();
        engine.flush().unwrap();
        world.compact();
        let calls = AtomicUsize::new(0);
        let should_continue = || calls.fetch_add(1, Ordering::Relaxed) < STEPS;
        assert_eq!(
            engine.digest(
                &RowRange::all(),
                TimestampRange::ALL,
                CommitTs::MAX,
                NOW,
                &should_continue
            ),
            Err(EngineError::Cancelled)
        );
        for spec in [&ReadSpec::default(), &nothing] {
            calls.store(0, Ordering::Relaxed);
            let mut found = Counter::default();
            let ended = engine.aggregate(spec, NOW, &mut found, &should_continue);
            assert_eq!(ended, Err(EngineError::Cancelled));
            assert!(calls.load(Ordering::Relaxed) < 2 * STEPS, "the scan stopped promptly");
        }
        // A read that matches nothing scans everything in its first advance.
        calls.store(0, Ordering::Relaxed);
        let mut cursor = engine
            .read_with(&nothing, NOW, Access::Cancellable(&should_continue))
            .unwrap();
        assert_eq!(cursor.advance(), Err(EngineError::Cancelled));
        assert!(calls.load(Ordering::Relaxed) < 2 * STEPS, "the scan stopped promptly");
    }
}

/// The series iterator passes such rows without returning to the scanner.
#[test]
fn a_read_that_selects_no_column_can_be_cancelled() {
    let mut world = World::series();
    world.set_schema(world::schema());
    let rows = (0..200).map(|n| world::cell(&format!("r{n:03}"), 0, "q", 1, 1, "v"));
    write_engine(world.engine(), &rows.collect::<Vec<RowEntry>>()).unwrap();
    for reverse in [false, true] {
        let mut spec = ReadSpec {
            reverse,
            ..ReadSpec::default()
        };
        spec.filter.qualifier = QualifierFilter::Exact(vec!["absent".into()]);
        let calls = AtomicUsize::new(0);
        let should_continue = || calls.fetch_add(1, Ordering::Relaxed) < 20;
        let mut cursor = world
            .engine()
            .read_with(&spec, NOW, Access::Cancellable(&should_continue))
            .unwrap();
        assert_eq!(cursor.advance(), Err(EngineError::Cancelled));
    }
}

#[test]
fn an_in_memory_read_fails_when_it_needs_the_disk() {
    for mut world in World::all() {
        let on_disk = !matches!(world, World::Memory(..));
        // Write many blocks, because a flush may leave the first one in the cache.
        let value = "v".repeat(3_000);
        let entries: Vec<RowEntry> = (0..60)
            .map(|row| world::cell(&format!("{row:02}"), 0, "q", 1, 1, &value))
            .collect();
        write_engine(world.engine(), &entries).unwrap();
        let mut seen = Vec::new();
        let everything = ReadSpec::default();
        walk(
            &mut *world.engine().read_with(&everything, NOW, Access::InMemory).unwrap(),
            &mut seen,
        )
        .unwrap();
        assert_eq!(seen.len(), 60, "what was just written is in memory");
        world.seal();
        world.engine().flush().unwrap();
        world.crash();
        let cold = walk(
            &mut *world.engine().read_with(&everything, NOW, Access::InMemory).unwrap(),
            &mut Vec::new(),
        );
        assert_eq!(matches!(cold, Err(EngineError::NotInMemory(_))), on_disk, "{cold:?}");
        assert_eq!(
            read_engine(world.engine(), &everything, NOW).unwrap(),
            seen,
            "a normal read succeeds"
        );
    }
}

/// In-memory reads run on async worker threads, so they reject a row with a long history in either direction.
#[test]
fn a_read_in_memory_does_not_walk_a_long_history() {
    let mut world = World::series();
    world.set_schema(world::schema());
    let value = "v".repeat(3_000);
    let entries: Vec<RowEntry> = (0..200)
        .map(|n| world::cell("r", 0, &format!("q{n:03}"), n, n as u64, &value))
        .collect();
    write_engine(world.engine(), &entries).unwrap();
    for reverse in [false, true] {
        let spec = ReadSpec {
            reverse,
            ..ReadSpec::default()
        };
        let mut seen = Vec::new();
        let short = walk(
            &mut *world.engine().read_with(&spec, NOW, Access::InMemory).unwrap(),
            &mut seen,
        );
        assert!(matches!(short, Err(EngineError::NotInMemory(_))), "{short:?}");
        assert_eq!(read_engine(world.engine(), &spec, NOW).unwrap().len(), 200);
    }
}

/// The same holds if the history is deleted and no cell is returned.
#[test]
fn a_read_in_memory_does_not_walk_a_dead_history() {
    let [_, world, _] = World::all();
    let mut entries: Vec<RowEntry> = (0..60_000)
        .map(|n| world::cell("r", 0, "q", n, n as u64, "v"))
        .collect();
    entries.push(world::tombstone("r", OwnedScope::Row, TimestampRange::ALL, 70_000));
    write_engine(world.engine(), &entries).unwrap();
    let mut newest = ReadSpec::row("r".as_bytes());
    newest.filter.latest = Some(1);
    let mut cursor = world.engine().read_with(&newest, NOW, Access::InMemory).unwrap();
    let short = cursor.advance();
    assert!(matches!(short, Err(EngineError::NotInMemory(_))), "{short:?}");
    assert!(read_engine(world.engine(), &newest, NOW).unwrap().is_empty());
}

/// Narrow reads of wide rows must seek: the visited bytes stay far below the row's.
#[test]
fn narrow_reads_do_not_visit_everything() {
    for world in World::all() {
        let mut entries = Vec::new();
        for column in 0..200 {
            for timestamp in 0..100 {
                entries.push(world::cell(
                    "r",
                    0,
                    &format!("q{column:03}"),
                    timestamp,
                    timestamp as u64,
                    "some value",
                ));
            }
        }
        entries.push(world::cell("r", 1, "last", 1, 1, "v"));
        write_engine(world.engine(), &entries).unwrap();
        world.engine().flush().unwrap();
        let visited = |filter: ReadFilter, cells: usize| {
            let spec = ReadSpec {
                filter,
                ..ReadSpec::row(b"r")
            };
            let mut cursor = world.engine().read(&spec, NOW).unwrap();
            let mut found = 0;
            while cursor.advance().unwrap() {
                found += 1;
            }
            assert_eq!(found, cells);
            cursor.visited_bytes()
        };
        let everything = visited(ReadFilter::default(), 20_001);
        let exact = ReadFilter {
            qualifier: QualifierFilter::Exact(vec!["q007".into(), "q150".into()]),
            latest: Some(1),
            ..ReadFilter::default()
        };
        assert!(visited(exact, 2) < everything / 200);
        let latest = ReadFilter {
            latest: Some(1),
            ..ReadFilter::default()
        };
        assert!(visited(latest, 201) < everything / 5);
        let other = ReadFilter {
            families: Some(vec![family(1)]),
            ..ReadFilter::default()
        };
        assert!(visited(other, 1) < everything / 200);
        let early = ReadFilter {
            timestamps: TimestampRange::one(3),
            ..ReadFilter::default()
        };
        assert!(visited(early, 200) < everything / 4);
    }
}

/// Too slow for `./x test` without `--all`.
mod extended {
    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig { cases: 60, failure_persistence: None, ..ProptestConfig::default() })]

        /// Covers both the cell-by-cell path and the columnar fast path.
        #[test]
        fn aggregates_match_the_cells_of_a_read(
            entries in proptest::collection::vec(any_entry(), 0..120),
            cells_only in any::<bool>(),
            as_of in proptest::option::weighted(0.2, 0u64..40),
            flushed in any::<prop::sample::Index>(),
            specs in proptest::collection::vec((any_spec(), any_aggregate(), any::<bool>()), 1..40),
            limits in (proptest::option::weighted(0.2, world::any_limit(0..1)), proptest::option::of(1i64..6)),
        ) {
            let mut schema = world::schema();
            schema.families[0].ttl_micros = limits.1;
            let included = |entry: &&RowEntry| !cells_only || matches!(entry, RowEntry::Cell { .. });
            let entries: Vec<RowEntry> = entries.iter().filter(included).map(with_numbers).chain(limits.0).collect();
            let mut oracle = Oracle::new();
            entries.iter().for_each(|entry| oracle.add(entry.clone()));
            for mut world in World::all() {
                world.set_schema(schema.clone());
                let (before, after) = entries.split_at(flushed.index(entries.len() + 1));
                write_engine(world.engine(), before).unwrap();
                world.engine().flush().unwrap();
                world.compact();
                write_engine(world.engine(), after).unwrap();
                for (spec, aggregate, plain) in &specs {
                    let mut spec = spec.clone();
                    if *plain {
                        // Restrict the filter to what the fast path supports.
                        spec.rows_limit = None;
                        spec.filter = ReadFilter {
                            families: spec.filter.families,
                            qualifier: spec.filter.qualifier,
                            timestamps: spec.filter.timestamps,
                            value: spec.filter.value,
                            ..ReadFilter::default()
                        };
                    }
                    spec.filter.as_of = as_of.map(|n| commit_ts(n).hlc);
                    let new = |window: &Window| Aggregates::new(aggregate.clone(), &schema, window.clone());
                    let (mut expected, mut window) = (new(&Window::default()), Window::default());
                    let cells = oracle.read(&spec, &schema, NOW);
                    for cell in &cells {
                        expected.add(&cell.row, cell.family, &cell.qualifier, cell.timestamp, &cell.value);
                    }
                    let mut counter = Counter::default();
                    world.engine().aggregate(&spec, NOW, &mut counter, &|| true).unwrap();
                    let rows = cells.chunk_by(|a, b| a.row == b.row).count();
                    prop_assert_eq!((counter.rows, counter.cells), (rows as u64, cells.len() as u64), "{:?}", spec);
                    let mut records = RecordCounter::new(new(&Window::default()), Vec::new());
                    world.engine().aggregate(&spec, NOW, &mut records, &|| true).unwrap();
                    let mut distinct = new(&Window::default());
                    let one = Stats { count: 1, ..Stats::default() };
                    for (row, family, at) in BTreeSet::from_iter(cells.iter().map(|c| (&c.row, c.family, c.timestamp))) {
                        distinct.add_stats(row, family, &[], at, &one);
                    }
                    prop_assert_eq!(records.finish().unwrap(), distinct.finish(), "{:?}", spec);
                    let mut counter = Counter::default();
                    match world.engine().aggregate_in_memory(&spec, NOW, &mut counter) {
                        Err(EngineError::NotInMemory(_)) => {}
                        done => prop_assert_eq!(done.ok().map(|()| counter.cells), Some(cells.len() as u64)),
                    }
                    // Room for about six groups, so that most results take several passes. Those need ascending rows.
                    let budget = if spec.reverse { usize::MAX } else { 2_400 };
                    let mut found = Vec::new();
                    loop {
                        let mut pass = new(&window).with_budget(budget);
                        world.engine().aggregate(&spec, NOW, &mut pass, &|| true).unwrap();
                        let pass = pass.finish();
                        found.extend(pass.groups);
                        let Some(end) = pass.end else { break };
                        window.start = end;
                    }
                    let expected = expected.finish().groups;
                    prop_assert_eq!(found.len(), expected.len(), "{:?} of {:?}", aggregate, spec);
                    for (mut found, expected) in found.into_iter().zip(expected) {
                        // The order of addition can change the last bit of a float sum.
                        let sums = [found.1.sum, expected.1.sum].map(|sum| sum.as_ref().map(Sum::value));
                        if let [Some(Number::Float(a)), Some(Number::Float(b))] = sums
                            && (a == b || (a - b).abs() <= b.abs() * 1e-15)
                        {
                            found.1.sum = expected.1.sum;
                        }
                        prop_assert_eq!(found, expected, "{:?} of {:?}", aggregate, spec);
                    }
                }
            }
        }
    }
}
