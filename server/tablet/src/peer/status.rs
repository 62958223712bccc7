//! The replication state that a tablet publishes after each apply, and the GC safe point derived from it. The shipper,
//! the receiver, lag reporting and garbage collection read it.

use crate::peer::cursor::{StreamId, StreamState};
use crate::sync::state::SyncStatus;
use std::collections::BTreeMap;
use std::sync::Arc;
use tidemark_base::{CommitTs, Hlc, RegionId, RowRange, TableSchema};
use tidemark_runtime::mutant;

/// A healthy link keeps the GC safe point closer than this to the tablet's latest commit timestamp. It is less
/// than the time for which a tablet keeps closing timestamps after its last write.
const GC_HELD_MS: u64 = 1_500;

/// How much of the acknowledged feed is in a peer's quarantine, as the peer last reported. It may have been replayed
/// since, but cannot have grown, because rows enter quarantine only on arrival.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PeerQuarantine {
    /// Number of quarantined row mutations.
    pub rows: u64,
    /// The peer's complete watermark; 0 if unknown.
    pub complete_hlc: Hlc,
}

/// An immutable snapshot of a tablet's replication progress. Hlc values hold milliseconds since the Unix epoch in their
/// upper 48 bits.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReplicationState {
    /// The revision of the schema that had been applied by then; 0 without one.
    pub schema_revision: u64,
    /// The greatest commit epoch that the tablet has seen. While it is above the schema's, client writes are rejected.
    pub greatest_epoch: u32,
    /// For each peer, the epoch before which it and this tablet have all of each other's records.
    pub peer_epochs: BTreeMap<RegionId, u32>,
    /// No row entry from before the schema's epoch has a greater hlc.
    pub older_epochs_hlc: Hlc,
    /// First record in the feed, or the number of the next one while it is empty.
    pub feed_first_seq: u64,
    /// Last record ever written to the feed; below `feed_first_seq` while the feed is empty.
    pub feed_last_seq: u64,
    /// Bytes that the feed holds, before compression.
    pub feed_bytes: u64,
    /// The last feed record with rows or a retention change, or 0. A peer that has acknowledged it has every write.
    pub last_rows_seq: u64,
    /// The greatest commit timestamp of a local row.
    pub last_commit_ts: CommitTs,
    /// The closed timestamp: no further local write will commit in this tablet at or below this hlc.
    pub closed_hlc: Hlc,
    /// The last record that each peer has acknowledged. A peer without an acknowledgement has no entry.
    pub acked: BTreeMap<RegionId, u64>,
    /// The hlc through which each peer has every write made here.
    pub acked_hlc: BTreeMap<RegionId, Hlc>,
    /// How much of the acknowledged data is in each peer's quarantine. It is replicated, so a new leader has it (R23).
    pub acked_quarantine: BTreeMap<RegionId, PeerQuarantine>,
    /// The progress of each incoming stream.
    pub streams: BTreeMap<StreamId, StreamState>,
    /// The greatest hlc of any applied commit timestamp.
    pub hlc_max: Hlc,
    /// Bytes in quarantine, with each entry charged at least 1 KiB.
    pub quarantine_bytes: u64,
    /// Rows ever applied, local and remote.
    pub rows_applied: u64,
    /// Number of stored request IDs.
    pub request_ids: u64,
    /// True if replaying the quarantine has begun and needs another step.
    pub replay_pending: bool,
    /// The first feed record that is meant for each peer.
    pub feed_start: BTreeMap<RegionId, u64>,
    /// Garbage collection may have removed entries at or below this (R12).
    pub purge_horizon: CommitTs,
    /// The horizon that garbage collection uses. It equals `purge_horizon`, or is less while the table keeps history
    /// (R26).
    pub gc_horizon: CommitTs,
    /// No tombstone of a raised TTL has a greater hlc, apart from those that a sync round has swept.
    pub ttl_raised_hlc: Hlc,
    /// Cells in the salvage list.
    pub salvaged_cells: u64,
    /// The size of the list of late writes.
    pub late: crate::LateTotals,
    /// The sync round in progress.
    pub sync: Option<Arc<SyncStatus>>,
    /// The bounds of the change log, once the table has had one.
    pub changes: Option<Arc<crate::ChangeLog>>,
}

impl ReplicationState {
    /// The GC safe point (R12): no row entry with a commit timestamp at or below it can still arrive.
    ///
    /// Without peers, it is the greatest applied hlc. With peers, it is the minimum over all peers of their complete
    /// watermark here and the hlc that they have acknowledged. It is [`CommitTs::MIN`] while a peer's known streams do
    /// not cover `range`, or while any row is in quarantine.
    ///
    /// INV-77: commit timestamps compare by epoch first, so a safe point in the schema's epoch covers all earlier
    /// ones. It has that epoch only once every peer has reached it in both directions, and once its hlc has passed all
    /// earlier entries. No entry at or below the safe point therefore has a greater hlc, and pins, sweeps and the
    /// summary of purged deletes may compare hlcs alone. Until then its epoch is 0.
    pub fn gc_safe_point(&self, schema: &TableSchema, range: &RowRange) -> CommitTs {
        let quarantined = self.streams.values().any(|s| s.quarantined_rows > 0);
        if mutant!(QuarantineNotPinned => false, else quarantined) {
            return CommitTs::MIN;
        }
        let peers = mutant!(CutAsksOnePeer => &schema.peers[..schema.peers.len().min(1)], else &schema.peers[..]);
        let mut hlc = self.hlc_max;
        for peer in peers {
            hlc = hlc.min(self.safe_hlc(*peer, range));
        }
        if hlc == Hlc::MIN {
            return CommitTs::MIN;
        }
        let has_epoch = |peer: &RegionId| self.peer_epochs.get(peer).is_some_and(|epoch| *epoch >= schema.epoch);
        let is_settled = peers.iter().all(has_epoch) && hlc >= self.older_epochs_hlc;
        let is_settled = is_settled || mutant!(SafePointIgnoresEpochs);
        CommitTs {
            epoch: if is_settled { schema.epoch } else { 0 },
            hlc,
            region: RegionId(u16::MAX),
        }
    }

    /// The hlc through which this tablet and `peer` have each other's writes; the minimum if unknown.
    fn safe_hlc(&self, peer: RegionId, range: &RowRange) -> Hlc {
        let acked = self.acked_hlc.get(&peer).copied().unwrap_or(Hlc::MIN);
        self.received_hlc(peer, range).min(acked)
    }

    /// The hlc through which this tablet has the writes of `peer`; the minimum if unknown.
    pub(crate) fn received_hlc(&self, peer: RegionId, range: &RowRange) -> Hlc {
        let streams = self.streams.iter().filter(|(id, _)| id.region == peer);
        let relevant: Vec<&StreamState> = streams.map(|(_, s)| s).filter(|s| s.range.overlaps(range)).collect();
        if !range.is_covered_by(relevant.iter().map(|s| &s.range)) {
            return Hlc::MIN;
        }
        let through = |s: &&StreamState| mutant!(QuarantineNotPinned => s.applied_hlc, else s.complete_hlc);
        relevant.iter().map(through).min().unwrap_or(Hlc::MIN)
    }

    /// The peers that hold the GC safe point back by more than a healthy link does.
    pub fn peers_holding_gc(&self, schema: &TableSchema, range: &RowRange) -> Vec<RegionId> {
        let holds = |peer: &RegionId| self.hlc_max.ms() > self.safe_hlc(*peer, range).ms() + GC_HELD_MS;
        schema.peers.iter().copied().filter(holds).collect()
    }

    /// True if `peer` has acknowledged feed record `seq`, with nothing in quarantine.
    pub(crate) fn is_applied_by(&self, peer: RegionId, seq: u64) -> bool {
        self.acked.get(&peer).is_some_and(|acked| *acked >= seq)
            && self.acked_quarantine.get(&peer).is_none_or(|held| held.rows == 0)
    }

    /// The peer that has acknowledged the least, for which the whole feed is kept.
    pub fn slowest_peer(&self, schema: &TableSchema) -> Option<RegionId> {
        schema.peers.iter().copied().min_by_key(|peer| self.acked.get(peer))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(start: &[u8], end: Option<&[u8]>) -> RowRange {
        RowRange {
            start: start.to_vec().into(),
            end: end.map(|e| e.to_vec().into()),
        }
    }

    fn stream(range: RowRange, complete_hlc: u64) -> StreamState {
        StreamState {
            range,
            contiguous_seq: 1,
            applied_hlc: Hlc(complete_hlc),
            complete_hlc: Hlc(complete_hlc),
            ahead: Vec::new(),
            quarantined_rows: 0,
            rows_applied: 0,
        }
    }

    fn id(region: u16, tablet: u64) -> StreamId {
        StreamId {
            region: RegionId(region),
            tablet,
        }
    }

    #[test]
    fn ranges_cover_only_without_a_gap() {
        let whole = range(b"c", Some(b"p"));
        let (a, b, c) = (range(b"", Some(b"f")), range(b"f", Some(b"m")), range(b"m", None));
        assert!(whole.is_covered_by([&c, &a, &b]));
        assert!(!whole.is_covered_by([&a, &c]));
        assert!(!whole.is_covered_by([&a, &b]));
        assert!(!RowRange::all().is_covered_by([&a, &b]));
        assert!(RowRange::all().is_covered_by([&RowRange::all()]));
    }

    #[test]
    fn the_safe_point_is_below_everything_that_may_still_arrive() {
        let mut schema = TableSchema::new(RegionId(1));
        let mut state = ReplicationState {
            hlc_max: Hlc(100),
            ..ReplicationState::default()
        };
        assert_eq!(state.gc_safe_point(&schema, &RowRange::all()).hlc, Hlc(100));
        schema.peers.push(RegionId(2));
        assert_eq!(state.gc_safe_point(&schema, &RowRange::all()), CommitTs::MIN);
        state.streams.insert(id(2, 5), stream(range(b"", Some(b"m")), 80));
        state.acked_hlc.insert(RegionId(2), Hlc(70));
        assert_eq!(state.gc_safe_point(&schema, &RowRange::all()), CommitTs::MIN);
        assert_eq!(state.gc_safe_point(&schema, &range(b"a", Some(b"b"))).hlc, Hlc(70));
        state.streams.insert(id(2, 6), stream(range(b"m", None), 60));
        assert_eq!(state.gc_safe_point(&schema, &RowRange::all()).hlc, Hlc(60));
        state.streams.get_mut(&id(2, 6)).unwrap().quarantined_rows = 1;
        let pinned = state.gc_safe_point(&schema, &RowRange::all());
        assert_eq!(pinned, CommitTs::MIN, "quarantined rows hold back the safe point");
    }

    #[test]
    fn only_the_absent_peer_is_blamed() {
        let mut schema = TableSchema::new(RegionId(1));
        schema.peers = vec![RegionId(2), RegionId(3)];
        let mut state = ReplicationState {
            hlc_max: Hlc::from_ms(100_000),
            ..ReplicationState::default()
        };
        for (peer, ms) in [(2, 99_000), (3, 40_000)] {
            state.streams.insert(id(peer, 5), stream(RowRange::all(), ms << 16));
            state.acked_hlc.insert(RegionId(peer), Hlc::from_ms(ms));
            state.acked.insert(RegionId(peer), ms);
        }
        assert_eq!(state.peers_holding_gc(&schema, &RowRange::all()), [RegionId(3)]);
        assert_eq!(state.slowest_peer(&schema), Some(RegionId(3)));
    }

    /// Two regions may both have a delete, while the third can still send a put that it covers.
    #[test]
    fn the_safe_point_waits_for_the_slowest_of_two_peers() {
        for slow in [2, 3] {
            let mut schema = TableSchema::new(RegionId(1));
            schema.peers = vec![RegionId(2), RegionId(3)];
            let mut state = ReplicationState {
                hlc_max: Hlc(100),
                ..ReplicationState::default()
            };
            for region in [2, 3] {
                let complete = if region == slow { 40 } else { 90 };
                state.streams.insert(id(region, 5), stream(RowRange::all(), complete));
                state.acked_hlc.insert(RegionId(region), Hlc(95));
            }
            let safe_point = state.gc_safe_point(&schema, &RowRange::all());
            assert_eq!(safe_point.hlc, Hlc(40), "region {slow} may still send newer rows");
        }
    }
}
