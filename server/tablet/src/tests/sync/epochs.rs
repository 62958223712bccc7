//! Sync rounds after a failover: the old primary's writes have a lower epoch, and may have a later hlc.

use super::{EAST, Pair, REGIONS, WEST};
use crate::tests::late::promoted;
use std::collections::BTreeSet;

/// Makes west the primary, as `side` knows it.
fn promote_west(pair: &mut Pair, side: usize) {
    pair.alter(side, |schema| promoted(schema, REGIONS[WEST]));
}

/// INV-51, INV-81.
#[test]
fn a_resync_orders_the_old_primary_below_the_new_one() {
    for coordinator in [EAST, WEST] {
        let mut pair = Pair::new();
        pair.sync(EAST);
        pair.put(EAST, "a", 1);
        for side in [EAST, WEST, EAST, WEST] {
            pair.ship(side);
        }
        pair.unlink(EAST);
        pair.unlink(WEST);
        promote_west(&mut pair, WEST);
        pair.delete(WEST, "b", 0, 9);
        let new = pair.put(WEST, "c", 1);
        let (deleted, merged) = (pair.put(EAST, "b", 1), pair.put(EAST, "d", 1));
        pair.delete(EAST, "a", 0, 9);
        pair.delete(EAST, "c", 0, 9);
        pair.collect_garbage(EAST);
        pair.collect_garbage(WEST);
        promote_west(&mut pair, EAST);

        pair.sync(coordinator);
        pair.assert_visible(&[new, merged]);
        assert_eq!(pair.salvaged(WEST), BTreeSet::from([deleted]));
        assert_eq!(pair.salvaged(EAST), BTreeSet::new());
        let listed = [EAST, WEST].map(|side| pair.sides[side].state.late.totals.listed);
        assert_eq!(listed, [0, 2]);
    }
}

/// INV-48: the row is below the horizon although its hlc is above it.
#[test]
fn a_row_of_an_earlier_epoch_waits_for_the_owed_sweep() {
    for collects in [false, true] {
        let mut pair = Pair::new();
        promote_west(&mut pair, WEST);
        pair.delete(WEST, "a", 0, 9);
        if collects {
            pair.collect_garbage(WEST);
        }
        pair.freeze(EAST);
        let step = pair.put(EAST, "a", 1);
        pair.ship(EAST);
        assert_eq!(pair.visible(WEST), BTreeSet::from([step]));
    }
}
