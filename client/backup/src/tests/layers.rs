//! INV-83: loading the layers of a chain gives the table's latest state.

use super::*;
use crate::batch::Sink;
use crate::counts::expected;
use crate::layers::{Layers, Wanted};
use crate::page::bucket_of;
use proptest::collection::btree_set;
use tidemark_base::blocks::for_each_block;
use tidemark_base::cells::for_each_cell;
use tidemark_client::LoadBatch;

/// Stores batches as a server does. A family's ID is its position.
#[derive(Default)]
struct Server {
    cells: BTreeMap<Coordinate, (u16, u8)>,
    /// It fails after this many batches.
    batches_left: usize,
}

impl Sink for Server {
    async fn load(&mut self, batch: LoadBatch) -> Result<()> {
        let failed = || crate::BackupError::rejected("interrupted", "");
        self.batches_left = self.batches_left.checked_sub(1).ok_or_else(failed)?;
        let mut put = |row: &[u8], family: FamilyId, qualifier, timestamp, value| {
            assert!(batch.rows.contains(row));
            let key = (row[0], family.0 as usize, qualifier, Reverse(timestamp));
            let stored = self.cells.entry(key).or_default();
            *stored = (batch.layer, value).max(*stored);
        };
        for_each_cell(&batch.cells, |cell| {
            put(cell.row, cell.family, 0, cell.timestamp, cell.value[0])
        })
        .unwrap();
        for_each_block(&batch.blocks, |block| {
            for cell in block
                .data
                .chunks(2)
                .filter(|cell| block.timestamps.contains(cell[0].into()))
            {
                put(block.row, block.family, 1, cell[0].into(), cell[1]);
            }
        })
        .unwrap();
        Ok(())
    }
}

fn evict(table: &mut Cells) {
    let mut versions = BTreeMap::new();
    table.retain(|key, _| {
        let count = versions.entry((key.0, key.1, key.2)).or_insert(0);
        *count += 1;
        key.1 != LIMITED || *count <= 2
    });
}

/// A put of (row, family, qualifier, timestamp, value). A value below 20 deletes the coordinate instead.
type Change = (u8, usize, u8, i64, u8);
/// The changes before a run, the borders of its pieces, two bits for each piece that decide whether it is copied in
/// full, and the number of pieces after which the run is interrupted if it has more.
type Round = (Vec<Change>, BTreeSet<u8>, u8, usize);

/// A table that knows in which run each cell was written and each row had a delete.
#[derive(Default)]
struct Model {
    cells: Cells,
    written: BTreeMap<Coordinate, u64>,
    deleted: BTreeMap<u8, u64>,
}

impl Model {
    fn apply(&mut self, changes: &[Change], run: u64) {
        for &(row, family, qualifier, timestamp, value) in changes {
            let key = (row, family, qualifier, Reverse(timestamp));
            if value < 20 {
                self.cells.remove(&key);
                self.deleted.insert(row, run);
            } else {
                self.cells.insert(key, value);
                self.written.insert(key, run);
                evict(&mut self.cells);
            }
        }
    }

    fn read_page(&self, rows: RowRange, since: Option<u64>) -> (Replaced, Contents) {
        let deleted = self
            .deleted
            .iter()
            .filter(|(_, run)| since.is_some_and(|since| **run > since));
        let (even, odd): (Vec<u8>, Vec<u8>) = deleted.map(|(row, _)| *row).partition(|row| row & 1 == 0);
        let replaced = Replaced {
            ranges: even.iter().map(|row| RowRange::row(&[*row])).collect(),
            buckets: Vec::from_iter(odd.iter().map(|row| bucket_of(&[*row])).collect::<BTreeSet<_>>()),
        };
        let mut cells = self.cells.clone();
        cells.retain(|key, _| replaced.contains(&[key.0]) || Some(self.written[key]) > since);
        cells.retain(|key, _| rows.contains(&[key.0]));
        let is_full = since.is_none();
        (replaced, Contents { rows, is_full, cells })
    }
}

/// Returns the chain, newest first. A mark is the number of its run.
async fn back_up(store: &Store, table: &mut Model, rounds: Vec<Round>) -> Vec<Manifest> {
    let (mut chain, mut interrupted, runs) = (Vec::<Manifest>::new(), Vec::new(), rounds.len() as u64);
    'runs: for (run, (changes, borders, full_bits, pieces_max)) in (1..).zip(rounds) {
        table.apply(&changes, run);
        let mut next = manifest(run as i64, &[]);
        let id = next.id.clone();
        let mut writer = PartWriter::new(store, &id, 0, 1);
        writer.adopt(&interrupted).await.unwrap();
        for (at, mut rest) in ranges(&borders).into_iter().enumerate() {
            if at == pieces_max && run < runs {
                interrupted.insert(0, id.clone());
                continue 'runs;
            }
            while !rest.is_empty() {
                let adopted = crate::manifest::Span::find(&writer.index.spans, &rest);
                let found = adopted.or_else(|| chain.first().map(|base| base.mark(&rest)));
                let (rows, mark) = found.unwrap_or((rest.clone(), None));
                let since = mark.map(|mark| mark.0[0]).filter(|_| (full_bits >> (2 * at)) & 3 != 3);
                let (replaced, contents) = table.read_page(rows.clone(), since);
                write_piece(&mut writer, &replaced, contents, run).await;
                let Some(end) = rows.end else { break };
                rest.start = end;
            }
        }
        finish_part(&mut next, writer, RowRange::all()).await;
        chain.insert(0, next);
        for id in interrupted.drain(..) {
            store.delete_all(&id).await.unwrap();
        }
    }
    chain
}

async fn restore_equals_the_table(rounds: Vec<Round>, tablets: BTreeSet<u8>, from: i64, first_batches: usize) {
    let (store, mut table) = (memory(), Model::default());
    let chain = back_up(&store, &mut table, rounds).await;
    let wanted = Wanted {
        families: chain[0].families.iter().zip((0..).map(FamilyId)).collect(),
        timestamps: TimestampRange { from, to: i64::MAX },
    };
    let mut server = Server::default();
    for rows in ranges(&tablets) {
        let layers = Layers::open(&store, &chain, &rows).await.unwrap();
        server.batches_left = first_batches;
        let _ = layers.load(&wanted, None, &mut server).await;
        let last = server.cells.keys().map(|key| [key.0]).rfind(|row| rows.contains(row));
        server.batches_left = usize::MAX;
        layers
            .load(&wanted, last.as_ref().map(|row| &row[..]), &mut server)
            .await
            .unwrap();
    }
    let is_live = |key: &Coordinate| key.1 < EXPIRING || (key.1 == EXPIRING && key.3.0 > EXPIRED_THROUGH);
    table.cells.retain(|key, _| is_live(key) && key.3.0 >= from);
    // INV-134: after each day, the table is complete from the end of the next one on.
    for (before, loaded_from) in [(6, 4), (4, 2), (2, 0)] {
        for rows in ranges(&tablets) {
            let layers = Layers::open(&store, &chain, &rows).await.unwrap();
            layers.load_day(&wanted, before, &mut server).await.unwrap();
        }
        let mut restored: Cells = server.cells.iter().map(|(key, (_, value))| (*key, *value)).collect();
        evict(&mut restored);
        let is_loaded = |(key, _): &(&Coordinate, &u8)| key.3.0 >= loaded_from;
        assert!(
            restored
                .iter()
                .filter(is_loaded)
                .eq(table.cells.iter().filter(is_loaded)),
            "{restored:?}"
        );
    }
}

proptest! {
    #[test]
    fn a_chain_loads_as_the_latest_state_although_backups_and_the_restore_are_interrupted(
        rounds in vec(
            (
                vec((0..8u8, 0..4usize, 0..2u8, 0..5i64, any::<u8>()), 0..60),
                btree_set(1..8u8, 0..4),
                any::<u8>(),
                1..4usize,
            ),
            1..7,
        ),
        tablets in btree_set(1..8u8, 0..3),
        from in -2..3i64,
        first_batches in 0..8usize,
    ) {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        runtime.block_on(restore_equals_the_table(rounds, tablets, from, first_batches));
    }
}

#[tokio::test]
async fn a_restore_reads_no_page_outside_its_rows_or_before_its_last_step() {
    let (store, mut table) = (memory(), Model::default());
    let changes = (0..3)
        .flat_map(|row| [(row, 0, 0, 1, 99), (row, 0, 0, 4, 99)])
        .collect();
    let chain = back_up(&store, &mut table, vec![(changes, [1, 2].into(), 0, 9)]).await;
    store.delete(&chain[0].id, vec![OBJECT.to_owned()]).await.unwrap();
    let wanted = Wanted {
        families: vec![(&chain[0].families[0], FamilyId(0))],
        timestamps: TimestampRange { from: 0, to: 3 },
    };
    for (rows, last, expected) in [
        (RowRange::row(&[1]), None, &[1][..]),
        (RowRange::all(), Some(&[1][..]), &[1, 2]),
    ] {
        let mut server = Server {
            batches_left: 9,
            ..Server::default()
        };
        let layers = Layers::open(&store, &chain, &rows).await.unwrap();
        layers.load(&wanted, last, &mut server).await.unwrap();
        assert!(
            server
                .cells
                .into_keys()
                .eq(expected.iter().map(|row| (*row, 0, 0, Reverse(1))))
        );
    }
}

#[tokio::test]
async fn the_blocks_of_a_row_that_is_read_again_are_not_restored() {
    let (store, mut backup) = (memory(), manifest(1, &[]));
    let id = backup.id.clone();
    let mut writer = PartWriter::new(&store, &id, 0, u64::MAX);
    let [first, second] = ranges(&[1].into()).try_into().unwrap();
    let cell = |row, timestamp| ((row, 0, 1, Reverse(timestamp)), 99);
    write_piece(
        &mut writer,
        &Replaced::default(),
        Contents::full(first, [cell(0, 1)].into()),
        1,
    )
    .await;
    writer.push_blocks(&page(&[cell(1, 0)]).1, |_| 2).await.unwrap();
    writer.forget_blocks_from(&second.start).await.unwrap();
    write_piece(
        &mut writer,
        &Replaced::default(),
        Contents::full(second, [cell(1, 1)].into()),
        1,
    )
    .await;
    finish_part(&mut backup, writer, RowRange::all()).await;
    let wanted = Wanted {
        families: vec![(&backup.families[0], FamilyId(0))],
        timestamps: TimestampRange::ALL,
    };
    let mut server = Server {
        batches_left: 9,
        ..Server::default()
    };
    let layers = Layers::open(&store, std::slice::from_ref(&backup), &RowRange::all())
        .await
        .unwrap();
    layers.load_day(&wanted, 2, &mut server).await.unwrap();
    assert!(server.cells.into_keys().eq([cell(0, 1).0, cell(1, 1).0]));
}

#[test]
fn only_the_counts_that_a_restore_covers_are_checked() {
    let mut pieces: Vec<Piece> = ranges(&(1..4).collect())
        .into_iter()
        .map(|rows| piece(rows, false))
        .collect();
    pieces[3].count.from = 7;
    let counts = |rows: &RowRange, from, to| {
        let counts = expected(&pieces, rows, TimestampRange { from, to });
        Vec::from_iter(counts.into_iter().map(|(_, count)| count.cells))
    };
    let (all, cut) = (
        RowRange::all(),
        RowRange {
            start: vec![1, 0].into(),
            end: None,
        },
    );
    assert_eq!(counts(&all, i64::MIN, i64::MAX), [3, 1]);
    assert_eq!(counts(&cut, i64::MIN, i64::MAX), [1, 1]);
    assert_eq!(counts(&all, 7, i64::MAX), [1]);
    assert!(counts(&all, 8, i64::MAX).is_empty() && counts(&all, i64::MIN, 9).is_empty());
    for is_lower_bound in [false, true] {
        let count = Count {
            is_lower_bound,
            ..pieces[0].count
        };
        assert_eq!(
            [0, 1, 2].map(|found| count.check(&all, found).is_none()),
            [false, true, is_lower_bound]
        );
    }
}
