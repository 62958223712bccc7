//! Tests entries at one coordinate whose commit timestamps differ only in their region. Regions assign HLC values
//! independently, so they can tie. The winner must not depend on the arrival order (R3).

use crate::world::{NOW, World, commit_ts, family};
use tidemark_base::{CellRef, CommitTs, ReadSpec, RegionId};

fn put(world: &World, region: u16, value: &str) {
    let mut batch = world.engine().write_batch();
    batch.put_cell(CellRef {
        row: b"r",
        family: family(0),
        qualifier: b"q",
        timestamp: NOW,
        commit_ts: CommitTs {
            region: RegionId(region),
            ..commit_ts(1)
        },
        value: value.as_bytes(),
    });
    batch.commit().unwrap();
}

fn value(world: &World) -> String {
    let spec = ReadSpec::default();
    let mut cursor = world.engine().read(&spec, NOW).unwrap();
    assert!(cursor.advance().unwrap());
    let value = String::from_utf8(cursor.cell().value.to_vec()).unwrap();
    assert!(!cursor.advance().unwrap(), "one coordinate, one visible cell");
    value
}

#[test]
fn the_greater_region_wins_whichever_comes_first() {
    for order in [[1, 2], [2, 1]] {
        for world in World::all() {
            for region in order {
                put(&world, region, &format!("of region {region}"));
            }
            assert_eq!(value(&world), "of region 2", "written in the order {order:?}");
            world.engine().flush().unwrap();
            world.compact();
            assert_eq!(
                value(&world),
                "of region 2",
                "compacted, written in the order {order:?}"
            );
        }
    }
}
