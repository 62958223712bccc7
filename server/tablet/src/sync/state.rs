//! The replicated state of sync rounds.
//!
//! A round can bring back a cell whose tombstone has been purged here. To tell it from a cell that never arrived, a
//! tablet keeps a [`PeerHistory`] of each region. For example, a tablet in east keeps this of its only peer, west:
//!
//! ```text
//! event                                                               common       received
//! there has been no link                                              Nothing      NoLink
//! the first round ends                                                InStep       NoLink
//! the link ends; the purge horizon is 60, west's last write was 90    Through(60)  Through(90)
//! east deletes a row, purges the tombstone, and is linked again       Through(60)  Through(90)
//! the second round ends                                               InStep       Through(90)
//! ```
//! In the second round, west copies three cells that it has written to that row. East had the one with hlc 50, so it
//! stays deleted. East may have had the one with hlc 80, so it stays deleted and is salvaged. East never had the one
//! with hlc 95, so it is kept, unless east started the resync or the write is late (sync/judge.rs).

use crate::peer::cursor::ResentRow;
use crate::state_keys::PREFIX_SALVAGE;
use std::collections::BTreeMap;
use std::sync::Arc;
use tidemark_base::codec::Malformed;
use tidemark_base::{CommitTs, Error, ErrorKind, Hlc, Reason, RegionId};
use tidemark_records::field::{ensure, region};
use tidemark_records::{self as records, CopyProgress, Salvage, sync_state};

/// How many salvaged entry batches are remembered, so that a retried import does not list their cells twice.
pub(crate) const SALVAGE_HASHES_MAX: usize = 64;
/// A cursor holds a row key and a qualifier, both escaped.
pub(crate) const CURSOR_BYTES_MAX: usize = 256 << 10;

/// A tablet's progress in the current sync round.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SyncStatus {
    /// The round's ID.
    pub round: u64,
    /// The greatest hlc in the tablet when it froze. Later writes reach the peers through the feeds.
    pub frozen_hlc: Hlc,
    /// The tablet had held a row by then.
    pub had_rows: bool,
    /// The copy to each peer; absent until it has recorded progress.
    pub copies: BTreeMap<RegionId, CopyProgress>,
}

impl SyncStatus {
    fn to_record(&self) -> sync_state::Round {
        sync_state::Round {
            id: self.round,
            frozen_hlc: self.frozen_hlc.0,
            had_rows: self.had_rows,
            copies: self
                .copies
                .iter()
                .map(|(id, copy)| (id.0.into(), copy.clone()))
                .collect(),
        }
    }

    fn from_record(record: sync_state::Round) -> Result<SyncStatus, Malformed> {
        let mut copies = BTreeMap::new();
        for (id, copy) in record.copies {
            ensure(copy.cursor.len() <= CURSOR_BYTES_MAX, "copy cursor too long")?;
            copies.insert(region(id)?, copy);
        }
        Ok(SyncStatus {
            round: record.id,
            frozen_hlc: Hlc(record.frozen_hlc),
            had_rows: record.had_rows,
            copies,
        })
    }
}

/// A sweep that every replica must run before it applies an entry at or below its horizon (INV-48).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Sweep {
    /// The schema revision of the freeze.
    pub(crate) id: u64,
    pub(crate) horizon: CommitTs,
}

/// The entries that a tablet is known to have had in common with a peer, ordered from the fewest to the most.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Agreement {
    #[default]
    Nothing,
    /// The tablet has had all of the peer's entries through this hlc, and has gained no others that old.
    Through(Hlc),
    /// The link is intact, so the purge horizon is the bound.
    InStep,
}

impl Agreement {
    pub(crate) fn through(hlc: Hlc) -> Agreement {
        match hlc {
            Hlc::MIN => Agreement::Nothing,
            Hlc::MAX => Agreement::InStep,
            hlc => Agreement::Through(hlc),
        }
    }

    /// The inverse of [`Agreement::through`].
    pub(crate) fn hlc(self) -> Hlc {
        match self {
            Agreement::Nothing => Hlc::MIN,
            Agreement::Through(hlc) => hlc,
            Agreement::InStep => Hlc::MAX,
        }
    }
}

/// The writes of a region that may have arrived before the round, ordered from the fewest to the most.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Received {
    /// None, and no link with the region has ended.
    #[default]
    NoLink,
    /// None, although a link has ended.
    Nothing,
    /// None above this hlc.
    Through(Hlc),
}

impl Received {
    pub(super) fn through(hlc: Hlc) -> Received {
        match hlc {
            Hlc::MIN => Received::NoLink,
            Hlc(1) => Received::Nothing,
            hlc => Received::Through(hlc),
        }
    }

    /// The inverse of [`Received::through`].
    fn hlc(self) -> Hlc {
        match self {
            Received::NoLink => Hlc::MIN,
            Received::Nothing => Hlc(1),
            Received::Through(hlc) => hlc,
        }
    }

    /// Whether the region's write at `hlc` may have arrived.
    pub(crate) fn may_include(self, hlc: Hlc) -> bool {
        hlc <= self.hlc()
    }
}

/// What a tablet remembers of a present or former peer, or of a region whose cells a peer has copied here.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct PeerHistory {
    pub(crate) common: Agreement,
    pub(crate) received: Received,
    /// The greatest hlc of its cells that copies and clients have brought so far.
    pub(crate) copied_hlc: Hlc,
    /// The first feed record that is meant for the peer. The copy covers earlier ones.
    pub(crate) feed_start: u64,
    /// Rows that it had committed through this time were discarded from quarantine, and no round has restored them.
    pub(crate) discarded_ms: Option<u64>,
}

impl PeerHistory {
    /// No write of the region has arrived with a greater hlc, except over a link that still exists.
    pub(crate) fn greatest_received(&self) -> Hlc {
        self.received.hlc().max(self.copied_hlc)
    }
}

pub(crate) fn salvage_key(number: u64) -> Vec<u8> {
    [PREFIX_SALVAGE, &number.to_be_bytes()].concat()
}

/// What a tablet remembers of its links and sync rounds.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct SyncState {
    pub(crate) sweep: Option<Sweep>,
    /// The purge horizon does not move while the GC safe point is below this.
    pub(crate) pinned_until_hlc: Hlc,
    /// The last feed record that carries entries with old commit timestamps.
    pub(crate) last_entries_seq: u64,
    /// The tablet had a link before the round.
    pub(crate) relinked: bool,
    /// No link was removed during the round, so all members end with the same entries.
    pub(super) intact: bool,
    /// Every link of the tablet was intact when the round began, and still is.
    pub(crate) was_in_step: bool,
    pub(crate) salvage: Salvage,
    pub(crate) peers: BTreeMap<RegionId, PeerHistory>,
    pub(crate) round: Option<Arc<SyncStatus>>,
    /// Each peer's newest resent row that had no cursor. The first cursor for that row takes it over (INV-46).
    pub(crate) resent: BTreeMap<RegionId, ResentRow>,
}

impl SyncState {
    /// The sweep, unless the purge horizon has reached it again: no entry that needs it can arrive then.
    pub(crate) fn owed_sweep(&self, purge_horizon: CommitTs) -> Option<Sweep> {
        self.sweep.filter(|sweep| sweep.horizon > purge_horizon)
    }

    pub(crate) fn peer(&self, peer: RegionId) -> PeerHistory {
        self.peers.get(&peer).copied().unwrap_or_default()
    }

    /// The tablet has had the entries of all these peers through this hlc.
    pub(crate) fn synced_with_all(&self, peers: &[RegionId]) -> Hlc {
        let common = peers.iter().map(|peer| self.peer(*peer).common.hlc());
        common.min().unwrap_or(Hlc::MAX)
    }

    /// The status of `round`. Fails with `SYNC_PENDING` before it and `SUPERSEDED` during a later one.
    pub(crate) fn in_round(&self, round: u64) -> Result<&Arc<SyncStatus>, Error> {
        match &self.round {
            Some(status) if status.round == round => Ok(status),
            Some(status) if status.round > round => Err(Error::new(
                ErrorKind::FailedPrecondition,
                Reason::Superseded,
                "a later sync round has replaced this one",
            )),
            _ => Err(crate::error::sync_pending("the tablet is not in this sync round")),
        }
    }

    /// Records that the peers may hold entries beyond `common` that this tablet will never get from their feeds.
    pub(crate) fn diverge_above(&mut self, peers: &[RegionId], common: Agreement) {
        for peer in peers {
            let history = self.peers.entry(*peer).or_default();
            history.common = history.common.min(common);
        }
        (self.intact, self.was_in_step) = (false, false);
    }

    /// Records the newest cell of each region in a copied entry batch.
    pub(crate) fn record_copied(&mut self, regions: impl Iterator<Item = (RegionId, Hlc)>) {
        for (region, hlc) in regions {
            let history = self.peers.entry(region).or_default();
            history.copied_hlc = history.copied_hlc.max(hlc);
        }
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let peer = |history: &PeerHistory| sync_state::Peer {
            common: history.common.hlc().0,
            received: history.received.hlc().0,
            copied_hlc: history.copied_hlc.0,
            feed_start: history.feed_start,
            discarded_ms: history.discarded_ms,
        };
        records::encode(&records::SyncState {
            sweep: self.sweep.map(|Sweep { id, horizon }| sync_state::Sweep {
                id,
                horizon: horizon.into(),
            }),
            pinned_until_hlc: self.pinned_until_hlc.0,
            last_entries_seq: self.last_entries_seq,
            relinked: self.relinked,
            intact: self.intact,
            was_in_step: self.was_in_step,
            salvage: self.salvage.clone(),
            peers: self
                .peers
                .iter()
                .map(|(id, history)| (id.0.into(), peer(history)))
                .collect(),
            round: self.round.as_deref().map(SyncStatus::to_record),
            resent: self.resent.iter().map(|(id, row)| (id.0.into(), row.into())).collect(),
        })
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<SyncState, Malformed> {
        let record: records::SyncState = records::decode(bytes)?;
        ensure(
            record.salvage.hashes.len() <= SALVAGE_HASHES_MAX,
            "too many salvage hashes",
        )?;
        let mut peers = BTreeMap::new();
        for (id, peer) in record.peers {
            let history = PeerHistory {
                common: Agreement::through(Hlc(peer.common)),
                received: Received::through(Hlc(peer.received)),
                copied_hlc: Hlc(peer.copied_hlc),
                feed_start: peer.feed_start,
                discarded_ms: peer.discarded_ms,
            };
            peers.insert(region(id)?, history);
        }
        let mut resent = BTreeMap::new();
        for (id, row) in record.resent {
            resent.insert(region(id)?, row.into());
        }
        let sweep =
            |sync_state::Sweep { id, horizon }| CommitTs::try_from(horizon).map(|horizon| Sweep { id, horizon });
        Ok(SyncState {
            sweep: record.sweep.map(sweep).transpose()?,
            pinned_until_hlc: Hlc(record.pinned_until_hlc),
            last_entries_seq: record.last_entries_seq,
            relinked: record.relinked,
            intact: record.intact,
            was_in_step: record.was_in_step,
            salvage: record.salvage,
            peers,
            round: record.round.map(SyncStatus::from_record).transpose()?.map(Arc::new),
            resent,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_sync_state_round_trips() {
        let history = PeerHistory {
            common: Agreement::InStep,
            received: Received::Through(Hlc(5)),
            copied_hlc: Hlc(6),
            feed_start: 7,
            discarded_ms: Some(12),
        };
        let copy = CopyProgress {
            cursor: "row".into(),
            bytes: 8,
            fraction_ppm: 9,
            done: true,
        };
        // Protobuf omits a map's value if it is the default.
        let (west, north) = (RegionId(2), RegionId(3));
        let state = SyncState {
            sweep: Some(Sweep {
                id: 1,
                horizon: CommitTs::MAX,
            }),
            pinned_until_hlc: Hlc(2),
            last_entries_seq: 3,
            relinked: true,
            intact: false,
            was_in_step: true,
            salvage: Salvage {
                next: 1,
                cells: 2,
                hashes: vec![4],
                ..Salvage::default()
            },
            peers: [(west, history), (north, PeerHistory::default())].into(),
            round: Some(Arc::new(SyncStatus {
                round: 10,
                frozen_hlc: Hlc(11),
                had_rows: true,
                copies: [(west, copy), (north, CopyProgress::default())].into(),
            })),
            resent: [(
                west,
                ResentRow {
                    row: "row".into(),
                    hlc: Hlc(13),
                },
            )]
            .into(),
        };
        for state in [state, SyncState::default()] {
            assert_eq!(SyncState::decode(&state.encode()).unwrap(), state);
        }
    }
}
