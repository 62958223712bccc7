//! Families are returned in name order, and a read that resumes after any cell returns exactly the rest (ADR 27).

use crate::reads::any_spec;
use crate::world::{self, NOW, World, any_entry, read_engine, write_engine};
use proptest::prelude::*;
use tidemark_base::resume::{CellPosition, ResumeToken};
use tidemark_base::{ReadSpec, RowRange, TableSchema};
use tidemark_engine::Engine;
use tidemark_oracle::Oracle;

/// The token after each cell of a read.
fn tokens(engine: &dyn Engine, spec: &ReadSpec, schema: &TableSchema) -> Vec<ResumeToken> {
    let mut cursor = engine.read(spec, NOW).unwrap();
    let (mut tokens, mut rows, mut cells) = (Vec::new(), 0, 0);
    while cursor.advance().unwrap() {
        if cursor.is_row_start() {
            (rows, cells) = (rows + 1, 0);
        }
        cells += 1;
        let cell = cursor.cell();
        tokens.push(ResumeToken {
            request: 0,
            rows,
            row: cell.row.to_vec().into(),
            inside: Some(CellPosition {
                family: schema.family(cell.family).unwrap().name.clone(),
                qualifier: cell.qualifier.to_vec().into(),
                timestamp: cell.timestamp,
                versions: cursor.column_versions(),
                cells,
            }),
        });
    }
    tokens
}

fn resumed(spec: &ReadSpec, token: ResumeToken) -> ReadSpec {
    let mut spec = spec.clone();
    if spec.ranges.is_empty() {
        spec.ranges.push(RowRange::all());
    }
    let rest = token.remaining(spec.reverse);
    spec.ranges.iter_mut().for_each(|range| *range = range.intersect(&rest));
    spec.normalize().unwrap();
    spec.rows_limit = spec.rows_limit.map(|limit| limit - (token.rows - 1));
    spec.resume_after = token.inside.map(|cell| (token.row, cell));
    spec
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 30, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn a_resumed_read_returns_the_rest_in_every_order_of_names(
        entries in proptest::collection::vec(any_entry(), 0..120),
        limits in proptest::collection::vec(world::any_limit(0..1), 0..3),
        specs in proptest::collection::vec(any_spec(), 1..20),
        names in Just(vec!["a", "aa", "c", "cc"]).prop_shuffle(),
    ) {
        let mut schema = world::schema();
        schema.families = (0..3).map(world::new_family).collect();
        for (family, name) in schema.families.iter_mut().zip(names) {
            // `world::with_series` recognises this family by its name.
            if family.name != world::FAMILIES[1] {
                family.name = name.to_owned();
            }
        }
        let entries = [limits, entries].concat();
        let mut oracle = Oracle::new();
        entries.iter().for_each(|entry| oracle.add(entry.clone()));
        for mut world in World::all() {
            world.set_schema(schema.clone());
            write_engine(world.engine(), &entries).unwrap();
            for spec in specs.iter().chain([&ReadSpec::default()]) {
                let all = oracle.read(spec, &schema, NOW);
                prop_assert_eq!(&read_engine(world.engine(), spec, NOW).unwrap(), &all, "{:?}", spec);
                for (at, token) in tokens(world.engine(), spec, &schema).into_iter().enumerate() {
                    let spec = resumed(spec, token);
                    let mut cursor = world.engine().read(&spec, NOW).unwrap();
                    let mut rest = Vec::new();
                    while cursor.advance().unwrap() {
                        rest.push(world::visible(&cursor.cell()));
                    }
                    prop_assert_eq!(&rest[..], &all[at + 1..], "{:?}", spec);
                }
            }
        }
    }
}
