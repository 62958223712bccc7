//! Row selectors and groups by attribute, on a fleet that is large enough for many batches of rows.

use crate::world::{self, NOW, World, family, read_engine, write_engine};
use bytes::Bytes;
use std::collections::BTreeMap;
use tidemark_base::aggregate::{AggregateSpec, Aggregates, RecordCounter, Window};
use tidemark_base::read::{CompareOp, ValueFilter};
use tidemark_base::row_entry::{OwnedScope, RowEntry};
use tidemark_base::selector::{Attribute, AttributeCondition, RowSelector, Silence};
use tidemark_base::{ReadSpec, TimestampRange};
use tidemark_oracle::Oracle;

const DEVICES: i64 = 300;
const READINGS: usize = 0;
const ATTRIBUTES: usize = 1;

/// Some devices have moved, some have no site, some are silent, some have never reported, and some are deleted.
fn fleet() -> Vec<RowEntry> {
    let mut entries = Vec::new();
    for device in 0..DEVICES {
        let row = format!("d{device:03}");
        if device % 11 != 0 {
            entries.push(world::cell(&row, ATTRIBUTES, "site", 1, 1, &format!("s{}", device % 4)));
        }
        if device % 7 == 0 {
            entries.push(world::cell(&row, ATTRIBUTES, "site", 2, 2, "s1"));
        }
        entries.push(world::cell(
            &row,
            ATTRIBUTES,
            "model",
            3,
            3,
            &format!("m{}", device % 3),
        ));
        for timestamp in 0..device % 5 {
            entries.push(world::cell(&row, READINGS, "v", timestamp, 4, "1"));
            entries.push(world::cell(&row, READINGS, "w", timestamp, 4, "2"));
        }
        if device % 13 == 0 {
            entries.push(world::tombstone(&row, OwnedScope::Row, TimestampRange::ALL, 5));
        }
    }
    entries
}

fn attribute(name: &'static str) -> Attribute {
    Attribute {
        family: family(ATTRIBUTES),
        qualifier: name.into(),
    }
}

fn is_one_of(name: &'static str, values: &[&'static str]) -> AttributeCondition {
    let equals = |value: &&'static str| ValueFilter::Compare(CompareOp::Equal, (*value).into());
    AttributeCondition {
        attribute: attribute(name),
        any_of: values.iter().map(equals).collect(),
    }
}

/// Each combination of conditions and silence, including none.
fn selectors() -> Vec<RowSelector> {
    let silence = Silence {
        families: vec![family(READINGS)],
        since_micros: 2,
    };
    let mut selectors = Vec::new();
    for attributes in [
        Vec::new(),
        vec![is_one_of("site", &["s1"])],
        vec![
            is_one_of("site", &["s0", "s1", "s2"]),
            is_one_of("model", &["m0", "m2"]),
        ],
    ] {
        for silence in [None, Some(silence.clone())] {
            let attributes = attributes.clone();
            selectors.push(RowSelector { attributes, silence });
        }
    }
    selectors
}

/// Calls `check` for each kind of engine, with an oracle that has the same cells.
fn with_fleet(check: impl Fn(&World, &Oracle)) {
    let entries = fleet();
    let mut oracle = Oracle::new();
    entries.iter().for_each(|entry| oracle.add(entry.clone()));
    for world in World::all() {
        write_engine(world.engine(), &entries).unwrap();
        world.engine().flush().unwrap();
        check(&world, &oracle);
    }
}

#[test]
fn selected_rows_match_the_oracle_in_both_directions_and_with_a_limit() {
    with_fleet(|world, oracle| {
        for selector in selectors() {
            for reverse in [false, true] {
                for rows_limit in [None, Some(16), Some(17), Some(50)] {
                    let mut spec = ReadSpec {
                        reverse,
                        rows_limit,
                        ..ReadSpec::default()
                    };
                    spec.filter.selector = selector.clone();
                    let expected = oracle.read(&spec, &world::schema(), NOW);
                    assert!(!expected.is_empty());
                    assert_eq!(read_engine(world.engine(), &spec, NOW).unwrap(), expected, "{spec:?}");
                }
            }
        }
    });
}

/// The number of cells of `v` for each site. A device that has moved counts for its newest site.
fn expected_counts(oracle: &Oracle, spec: &ReadSpec) -> BTreeMap<Bytes, u64> {
    let mut sites = BTreeMap::new();
    // The newest version of a column comes first.
    for cell in oracle.visible(&world::schema(), NOW) {
        if cell.qualifier == "site" {
            sites.entry(cell.row).or_insert(cell.value);
        }
    }
    let mut counts = BTreeMap::new();
    for cell in oracle.read(spec, &world::schema(), NOW) {
        if cell.qualifier == "v" {
            let site = sites.get(&cell.row).cloned().unwrap_or("(none)".into());
            *counts.entry(site).or_default() += 1;
        }
    }
    counts
}

#[test]
fn an_aggregate_groups_each_device_under_its_newest_site() {
    with_fleet(|world, oracle| {
        for selector in selectors() {
            let mut spec = ReadSpec::default();
            spec.filter.families = Some(vec![family(READINGS)]);
            spec.filter.selector = selector;
            let by_site = AggregateSpec {
                by_attribute: Some(attribute("site")),
                ..AggregateSpec::default()
            };
            let mut found = BTreeMap::new();
            let mut window = Window::default();
            // The budget holds only a few groups, so that the result takes several passes.
            loop {
                let mut pass = Aggregates::new(by_site.clone(), &world::schema(), window).with_budget(1_600);
                world.engine().aggregate(&spec, NOW, &mut pass, &|| true).unwrap();
                let pass = pass.finish();
                for (key, stats) in pass.groups.into_iter().filter(|(key, _)| key.qualifier == "v") {
                    assert_eq!(found.insert(key.row, stats.count + stats.non_numeric), None);
                }
                let Some(start) = pass.end else { break };
                window = Window { start, end: None };
            }
            assert_eq!(found, expected_counts(oracle, &spec), "{spec:?}");
        }
    });
}

#[test]
fn one_read_counts_the_records_and_the_values_of_a_column() {
    with_fleet(|world, oracle| {
        let mut spec = ReadSpec::default();
        spec.filter.families = Some(vec![family(READINGS)]);
        let groups = Aggregates::new(AggregateSpec::default(), &world::schema(), Window::default());
        let mut counter = RecordCounter::new(groups, vec!["v".into()]);
        world.engine().aggregate(&spec, NOW, &mut counter, &|| true).unwrap();
        let groups = counter.finish().unwrap().groups.into_iter();
        let found = Vec::from_iter(groups.map(|(key, stats)| (key.qualifier, stats.count + stats.non_numeric)));
        let readings: u64 = expected_counts(oracle, &spec).values().sum();
        assert_eq!(found, [(Bytes::new(), readings), ("v".into(), readings)]);
    });
}
