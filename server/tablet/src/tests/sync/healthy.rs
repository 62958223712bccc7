//! A round over intact links has nothing to salvage (INV-51).

use super::*;

#[test]
fn a_cell_that_only_one_side_has_purged_yet_is_not_salvaged() {
    for writer in [EAST, WEST] {
        let mut pair = Pair::new();
        pair.sync(EAST);
        pair.put(writer, "a", 1);
        let newer = pair.put(writer, "a", 2);
        pair.ship(writer);
        pair.alter(EAST, |schema| schema.families[0].max_versions = Some(1));
        let id = pair.step + 1;
        let round = |coordinator| {
            Some(SyncRound {
                id,
                coordinator,
                keeps_history: false,
            })
        };
        // West freezes first and keeps the evicted cell. East's horizon still passes it.
        pair.alter(WEST, |schema| schema.sync = round(false));
        (0..6).for_each(|at| pair.ship(at % 2));
        pair.alter(EAST, |schema| schema.sync = round(true));
        pair.finish(id, WEST);
        pair.assert_visible(&[newer]);
        assert_eq!(
            [pair.salvaged(EAST), pair.salvaged(WEST)],
            [BTreeSet::new(), BTreeSet::new()]
        );
    }
}
