//! Aggregates over a table that has families of both layouts.

use crate::world::{self, NOW, World, write_engine};
use std::sync::Once;
use tidemark_base::ReadSpec;
use tidemark_base::aggregate::Counter;

/// A scanner per row would see the later cells, and would make the scan of a fleet several times slower.
#[test]
fn both_layouts_are_aggregated_from_one_snapshot() {
    let mut world = World::series();
    world.set_schema(world::schema());
    let engine = world.engine();
    let write = |n: u64| {
        let row = |row| [0, 1].map(|family| world::cell(row, family, "q", n as i64, n, "v"));
        write_engine(engine, &["r1", "r2", "r3"].map(row).concat()).unwrap();
    };
    write(1);
    let once = Once::new();
    let write_again = || {
        once.call_once(|| write(2));
        true
    };
    for cells in [6, 12] {
        let mut found = Counter::default();
        engine
            .aggregate(&ReadSpec::default(), NOW, &mut found, &write_again)
            .unwrap();
        assert_eq!((found.rows, found.cells), (3, cells));
    }
}
