//! INV-83: a chain of backups gives the tablet's cells, whatever has brought its entries in between.

use super::{EAST, Pair, REGIONS, WEST};
use crate::command::operation::record_backup::{self, BackupRecord};
use crate::tablet::backup::{BackupMark, BackupPageRequest, read_page};
use crate::tests::late::promoted;
use crate::tests::support::shared_schema;
use proptest::prelude::*;
use std::collections::BTreeMap;
use tidemark_base::RowRange;
use tidemark_base::cells::for_each_cell;
use tidemark_records::cold_command::RecordBackup;
use xxhash_rust::xxh3::xxh3_64;

/// What a restore of east's backups gives: the value of each row and timestamp.
#[derive(Default)]
struct Chain {
    cells: BTreeMap<(Vec<u8>, i64), Vec<u8>>,
    mark: Option<BackupMark>,
}

impl Chain {
    /// Takes a backup, compares the chain with the tablet, and returns the number of cells that it has copied.
    fn extend(&mut self, pair: &mut Pair) -> usize {
        let (backup, east) = (pair.next(EAST).hlc.0, &mut pair.sides[EAST]);
        let begins = true;
        east.apply(record_backup::encode(RecordBackup { backup, begins }))
            .unwrap();
        let request = BackupPageRequest {
            rows: RowRange::all(),
            revision: 0,
            backup,
            since: self.mark,
            full: false,
            previous: Some(BackupMark {
                record: BackupRecord { backup, index: 0 },
                now_micros: 0,
            }),
            inside: None,
            as_of: None,
        };
        let page = read_page(&east.engine, shared_schema(east), 0, &request, &|| true).unwrap();
        self.cells.retain(|(row, _), _| {
            let bucket = (xxh3_64(row) % 16_384) as u16;
            !page.replaced_buckets.contains(&bucket) && !page.replaced_ranges.iter().any(|rows| rows.contains(row))
        });
        let mut copied = 0;
        let add = |cell: tidemark_base::cells::PackedCell<'_>| {
            self.cells
                .insert((cell.row.to_vec(), cell.timestamp), cell.value.to_vec());
            copied += 1;
        };
        for_each_cell(&page.cells, add).unwrap();
        self.mark = page.mark;
        let limit = page.schema.families[0].max_versions.unwrap_or(u32::MAX) as usize;
        let mut restored = self.cells.clone();
        restored.retain(|(row, at), _| self.cells.keys().filter(|key| key.0 == *row && key.1 > *at).count() < limit);
        let visible = BTreeMap::from_iter(east.view().into_iter().map(|cell| ((cell.0, cell.3), cell.4)));
        assert_eq!(restored, visible, "INV-83");
        copied
    }
}

fn limited_pair(max_versions: Option<u32>) -> Pair {
    let mut pair = Pair::new();
    for side in [EAST, WEST] {
        pair.alter(side, |schema| schema.families[0].max_versions = max_versions);
    }
    pair.sync(EAST);
    pair
}

#[test]
fn backups_stay_incremental_across_a_failover_and_a_resync() {
    let (mut pair, mut chain) = (limited_pair(Some(100)), Chain::default());
    for row in ["a", "b", "c"] {
        (0..10).for_each(|at| _ = pair.put(EAST, row, at));
    }
    (0..4).for_each(|at| pair.ship(at % 2));
    assert_eq!(chain.extend(&mut pair), 30);
    [EAST, WEST].into_iter().for_each(|side| pair.unlink(side));
    pair.alter(WEST, |schema| promoted(schema, REGIONS[WEST]));
    pair.put(WEST, "a", 10);
    pair.put(EAST, "b", 10);
    pair.delete(EAST, "c", 0, 4);
    pair.collect_garbage(EAST);
    pair.alter(EAST, |schema| promoted(schema, REGIONS[WEST]));
    pair.sync(WEST);
    assert_eq!(
        chain.extend(&mut pair),
        2 + 5,
        "the new cells, and the row with a delete"
    );
    pair.sync(EAST);
    assert_eq!(chain.extend(&mut pair), 0);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 600, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn a_chain_gives_the_visible_cells(
        max_versions in proptest::option::weighted(0.8, 1u32..3),
        steps in proptest::collection::vec((0..20u8, 0..2usize, 0..2usize, 0..4i64), 1..40),
    ) {
        let (mut pair, mut chain, mut is_promoted) = (limited_pair(max_versions), Chain::default(), false);
        for (kind, side, row, at) in steps {
            let is_fenced = is_promoted && side == WEST;
            match kind {
                0..=6 if !is_fenced => _ = pair.put(side, ["a", "b"][row], at),
                7..=9 if !is_fenced => _ = pair.delete(side, ["a", "b"][row], at, at + row as i64),
                10 | 11 => pair.ship(side),
                12 => pair.collect_garbage(side),
                13 => [EAST, WEST].into_iter().for_each(|side| pair.unlink(side)),
                14 => pair.sync(side),
                // East takes over, and west's last writes are late.
                15 if !is_promoted => {
                    pair.alter(EAST, |schema| promoted(schema, REGIONS[EAST]));
                    pair.delete(EAST, "a", at, at);
                    chain.extend(&mut pair);
                    pair.put(WEST, "a", at);
                    pair.alter(WEST, |schema| promoted(schema, REGIONS[EAST]));
                    is_promoted = true;
                }
                16.. => _ = chain.extend(&mut pair),
                _ => {}
            }
        }
        chain.extend(&mut pair);
    }
}
