//! The acknowledged rows that no peer is known to have. It has no clock or I/O.
//!
//! Batches are numbered by the count of rows up to their end. A *cut* is such a number: the receipts that were taken
//! with it cover a region's batches up to there.

use crate::error::ClientError;
use crate::model::mutation::RowMutation;
use crate::rpc::routing::RoutingView;
use crate::table::peer_wait::Receipts;
use std::collections::BTreeMap;
use std::sync::Arc;
use tidemark_base::PackedBatch;
use tidemark_proto::v1;

/// The memory of a batch beside its rows.
const OVERHEAD_BYTES: usize = 384;

/// Rows as one tablet has committed them.
#[derive(Clone, Debug)]
pub(super) struct Committed {
    pub(super) commit: v1::SignedCommit,
    pub(super) rows: u64,
    /// Has the region, and the names of the families.
    pub(super) view: Arc<RoutingView>,
    /// Why the other regions have not taken it, if trying again cannot help.
    pub(super) refusal: Option<ClientError>,
}

impl Committed {
    pub(super) fn bytes(&self) -> usize {
        self.commit.packed.len() + OVERHEAD_BYTES
    }
}

/// Acknowledged rows that the writer has given up.
#[derive(Debug)]
pub(crate) struct Lost {
    pub(crate) error: ClientError,
    pub(crate) rows: u64,
    /// `None` for rows that did not fit in memory.
    pub(super) batch: Option<Committed>,
}

impl Lost {
    pub(crate) fn mutations(&self) -> Vec<RowMutation> {
        let Some(batch) = &self.batch else { return Vec::new() };
        let packed = PackedBatch::parse(batch.commit.packed.clone());
        let rows = packed.iter().flat_map(PackedBatch::rows);
        rows.filter_map(|row| RowMutation::decode(row, &batch.view.families))
            .collect()
    }
}

/// The rows at risk in one region.
#[derive(Debug, Default)]
struct Region {
    batches: BTreeMap<u64, Committed>,
    /// The receipts of the batches after `cut`.
    receipts: Receipts,
    cut: u64,
    /// The rows that were dropped for lack of room.
    dropped: u64,
    dropped_after_cut: u64,
}

#[derive(Debug, Default)]
pub(super) struct Retained {
    regions: Vec<Region>,
    last_number: u64,
    pub(super) rows: u64,
    pub(super) bytes: usize,
    pub(super) rows_resent: u64,
    /// The writer's task takes these before it accepts more writes, which bounds them.
    pub(super) lost: Vec<Lost>,
}

impl Retained {
    pub(super) fn new(regions: usize) -> Retained {
        Retained {
            regions: (0..regions).map(|_| Region::default()).collect(),
            ..Retained::default()
        }
    }

    pub(super) fn push(&mut self, batch: Committed, status: Option<&v1::PeerStatus>) {
        self.last_number += batch.rows;
        self.rows += batch.rows;
        self.bytes += batch.bytes();
        let region = &mut self.regions[batch.view.region];
        region.receipts.record(batch.view.region, status);
        region.batches.insert(self.last_number, batch);
    }

    /// Drops batches until the rest fits. Those of the region that is written to go first, because it still has them.
    /// Of those, the oldest go: they are shipped first, and a put must not outlast its correction.
    pub(super) fn shrink_to(&mut self, bytes_max: usize, written: usize) {
        while self.bytes > bytes_max
            && let Some(number) = self.regions[written].batches.keys().next().copied()
        {
            let rows = self.remove(written, number).map_or(0, |batch| batch.rows);
            let region = &mut self.regions[written];
            region.dropped += rows;
            if number > region.cut {
                region.dropped_after_cut += rows;
            }
        }
    }

    pub(super) fn rows_dropped(&self) -> u64 {
        self.regions.iter().map(|region| region.dropped).sum()
    }

    pub(super) fn is_at_risk(&self, region: usize) -> bool {
        !self.regions[region].batches.is_empty() || self.regions[region].dropped > 0
    }

    /// Moves the region's cut to the end, and returns the receipts since the previous one.
    pub(super) fn cut(&mut self, region: usize) -> Receipts {
        let region = &mut self.regions[region];
        region.cut = self.last_number;
        region.dropped_after_cut = 0;
        std::mem::take(&mut region.receipts)
    }

    /// Whether nothing up to the cut is at risk any more.
    pub(super) fn is_settled(&self, region: usize) -> bool {
        let region = &self.regions[region];
        region.batches.range(..=region.cut).next().is_none() && region.dropped == region.dropped_after_cut
    }

    /// Removes the batches up to the cut that `select` accepts. Also forgets the dropped rows, and returns their count.
    pub(super) fn release(&mut self, at: usize, select: fn(&Committed) -> bool) -> (Vec<Committed>, u64) {
        let region = &mut self.regions[at];
        let dropped = region.dropped - region.dropped_after_cut;
        region.dropped -= dropped;
        let selected = region.batches.range(..=region.cut).filter(|(_, batch)| select(batch));
        let numbers: Vec<u64> = selected.map(|(number, _)| *number).collect();
        let batches = numbers.into_iter().filter_map(|number| self.remove(at, number));
        (batches.collect(), dropped)
    }

    /// The batches up to the cut that have not been refused, newest first, so that no reader sees a corrected value.
    pub(super) fn to_resend(&self, region: usize) -> Vec<u64> {
        let region = &self.regions[region];
        let batches = region.batches.range(..=region.cut).rev();
        batches
            .filter(|(_, batch)| batch.refusal.is_none())
            .map(|(number, _)| *number)
            .collect()
    }

    pub(super) fn get(&mut self, region: usize, number: u64) -> Option<&mut Committed> {
        self.regions[region].batches.get_mut(&number)
    }

    pub(super) fn remove(&mut self, region: usize, number: u64) -> Option<Committed> {
        let batch = self.regions[region].batches.remove(&number)?;
        self.rows -= batch.rows;
        self.bytes -= batch.bytes();
        Some(batch)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::writer::batcher_tests::view;

    fn push(retained: &mut Retained, region: usize, rows: u64) {
        let batch = Committed {
            commit: v1::SignedCommit::default(),
            rows,
            view: view(region, 1, &[""]),
            refusal: None,
        };
        retained.push(batch, None);
        retained.shrink_to(2 * OVERHEAD_BYTES, region);
    }

    #[test]
    fn a_confirmation_covers_only_the_rows_before_its_cut() {
        let mut retained = Retained::new(2);
        push(&mut retained, 0, 1);
        retained.cut(0);
        for rows in [10, 100, 1_000] {
            push(&mut retained, 0, rows);
        }
        assert_eq!((retained.rows, retained.rows_dropped()), (1_100, 11));
        assert!(!retained.is_settled(0));
        retained.release(0, |_| true);
        assert_eq!((retained.rows, retained.rows_dropped()), (1_100, 10));
        assert!(retained.is_settled(0));
        retained.cut(0);
        retained.release(0, |_| true);
        assert!(!retained.is_at_risk(0) && retained.bytes == 0);
    }

    #[test]
    fn writes_to_the_survivor_do_not_displace_the_rows_of_a_lost_region() {
        let mut retained = Retained::new(2);
        for (region, rows) in [(0, 1), (0, 10), (1, 100)] {
            push(&mut retained, region, rows);
        }
        assert_eq!((retained.rows, retained.rows_dropped()), (11, 100));
    }
}
