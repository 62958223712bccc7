//! The replicated state of sync rounds, and its transitions when links and rounds come and go.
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
//!
//! ```text
//! 'y'  sync state := 0x01 | sweep id u64, 0 = none | sweep horizon(14) | pinned_until_hlc u64 | last_entries_seq u64
//!                    | relinked u8 | intact u8 | was_in_step u8 | salvage | n varint, n x peer
//!                    | round u8 (0, 1) | [round]
//!      salvage    := first u64 | next u64 | cells u64 | n varint, n x hash u64
//!      peer       := region u16 | common u64 | received u64 | copied_hlc u64 | feed_start u64
//!      common     := 0 nothing | hlc | u64::MAX in step
//!      received   := 0 no link | 1 nothing | hlc
//!      round      := id u64 | frozen_hlc u64 | had_rows u8 | n varint, n x (region u16 | progress)
//!      progress   := cursor slice | bytes u64 | fraction_ppm u32 | done u8
//! 'p'  the deletes that were at or below the purge horizon at a freeze (sync/deletes.rs)
//! 'x'  the ranges of the other deletes;  'x' | bucket u16 be: the extent of one of their buckets
//! 'v' | number u64 be    an entry batch of salvaged cells
//! ```

use crate::apply::context::ApplyContext;
use crate::apply::state::TabletState;
use crate::command::codec::{expect_end, get_commit_ts, put_commit_ts};
use crate::state_keys::{PREFIX_RECENT, PREFIX_SALVAGE};
use crate::sync::deletes::{Deletes, Extent, Part};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::sync::Arc;
use tidemark_base::codec::{Malformed, Reader, put_slice, put_varint};
use tidemark_base::{CommitTs, Error, ErrorKind, Hlc, Reason, RegionId, TableSchema};
use tidemark_engine::WriteBatch;

/// How many salvaged entry batches are remembered, so that a retried import does not list their cells twice.
pub(crate) const SALVAGE_HASHES_MAX: usize = 64;
/// A cursor holds a row key and a qualifier, both escaped.
pub(crate) const CURSOR_BYTES_MAX: usize = 256 << 10;

/// How far a tablet has copied its entries to one peer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CopyProgress {
    /// Where the read resumes; empty at the start.
    pub cursor: Bytes,
    /// Bytes sent.
    pub bytes: u64,
    /// The share of the tablet that has been scanned, in millionths.
    pub fraction_ppm: u32,
    /// The peer has every entry, and its own peers have the tombstones that it wrote for them.
    pub done: bool,
}

impl CopyProgress {
    pub(crate) fn put(&self, out: &mut Vec<u8>) {
        put_slice(out, &self.cursor);
        out.extend_from_slice(&self.bytes.to_le_bytes());
        out.extend_from_slice(&self.fraction_ppm.to_le_bytes());
        out.push(u8::from(self.done));
    }

    pub(crate) fn read(r: &mut Reader<'_>) -> Result<CopyProgress, Malformed> {
        Ok(CopyProgress {
            cursor: Bytes::copy_from_slice(r.slice(CURSOR_BYTES_MAX, "copy cursor too long")?),
            bytes: r.u64()?,
            fraction_ppm: r.u32()?,
            done: r.u8()? != 0,
        })
    }
}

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
    fn through(hlc: Hlc) -> Received {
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
    /// The greatest hlc of its cells in the copies so far.
    pub(crate) copied_hlc: Hlc,
    /// The first feed record that is meant for the peer. The copy covers earlier ones.
    pub(crate) feed_start: u64,
}

/// The salvage list: entry batches `first..next`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Salvage {
    pub(crate) first: u64,
    pub(crate) next: u64,
    pub(crate) cells: u64,
    /// The hashes of the latest entry batches.
    pub(crate) hashes: Vec<u64>,
}

pub(crate) fn salvage_key(number: u64) -> Vec<u8> {
    [PREFIX_SALVAGE, &number.to_be_bytes()].concat()
}

/// The state record `'y'`.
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
    intact: bool,
    /// Every link of the tablet was intact when the round began, and still is.
    pub(crate) was_in_step: bool,
    pub(crate) salvage: Salvage,
    pub(crate) peers: BTreeMap<RegionId, PeerHistory>,
    pub(crate) round: Option<Arc<SyncStatus>>,
}

impl SyncState {
    /// The sweep, unless the purge horizon has reached it again: no entry that needs it can arrive then.
    pub(crate) fn owed_sweep(&self, purge_horizon: CommitTs) -> Option<Sweep> {
        self.sweep.filter(|sweep| sweep.horizon > purge_horizon)
    }

    pub(crate) fn peer(&self, peer: RegionId) -> PeerHistory {
        self.peers.get(&peer).copied().unwrap_or_default()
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
        let mut out = vec![1];
        let words = |out: &mut Vec<u8>, words: &[u64]| out.extend(words.iter().flat_map(|word| word.to_le_bytes()));
        words(&mut out, &[self.sweep.map_or(0, |sweep| sweep.id)]);
        put_commit_ts(&mut out, self.sweep.map_or(CommitTs::MIN, |sweep| sweep.horizon));
        words(&mut out, &[self.pinned_until_hlc.0, self.last_entries_seq]);
        out.extend([self.relinked, self.intact, self.was_in_step].map(u8::from));
        words(&mut out, &[self.salvage.first, self.salvage.next, self.salvage.cells]);
        put_varint(&mut out, self.salvage.hashes.len() as u64);
        words(&mut out, &self.salvage.hashes);
        put_varint(&mut out, self.peers.len() as u64);
        for (region, peer) in &self.peers {
            out.extend_from_slice(&region.0.to_le_bytes());
            words(&mut out, &[peer.common.hlc().0, peer.received.hlc().0]);
            words(&mut out, &[peer.copied_hlc.0, peer.feed_start]);
        }
        out.push(u8::from(self.round.is_some()));
        if let Some(status) = &self.round {
            words(&mut out, &[status.round, status.frozen_hlc.0]);
            out.push(u8::from(status.had_rows));
            put_varint(&mut out, status.copies.len() as u64);
            for (region, progress) in &status.copies {
                out.extend_from_slice(&region.0.to_le_bytes());
                progress.put(&mut out);
            }
        }
        out
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<SyncState, Malformed> {
        let r = &mut Reader::new(bytes);
        if r.u8()? != 1 {
            return Err(Malformed("not a sync state of format 1"));
        }
        let (id, horizon) = (r.u64()?, get_commit_ts(r)?);
        let mut state = SyncState {
            sweep: (id != 0).then_some(Sweep { id, horizon }),
            pinned_until_hlc: Hlc(r.u64()?),
            last_entries_seq: r.u64()?,
            relinked: r.u8()? != 0,
            intact: r.u8()? != 0,
            was_in_step: r.u8()? != 0,
            ..SyncState::default()
        };
        (state.salvage.first, state.salvage.next, state.salvage.cells) = (r.u64()?, r.u64()?, r.u64()?);
        for _ in 0..r.length(SALVAGE_HASHES_MAX, "too many salvage hashes")? {
            state.salvage.hashes.push(r.u64()?);
        }
        for _ in 0..r.length(usize::from(u16::MAX), "too many peers")? {
            let history = state.peers.entry(RegionId(r.u16()?)).or_default();
            (history.common, history.received) = (Agreement::through(Hlc(r.u64()?)), Received::through(Hlc(r.u64()?)));
            (history.copied_hlc, history.feed_start) = (Hlc(r.u64()?), r.u64()?);
        }
        if r.u8()? != 0 {
            let (round, frozen_hlc) = (r.u64()?, r.u64()?);
            let (had_rows, mut copies) = (r.u8()? != 0, BTreeMap::new());
            for _ in 0..r.length(usize::from(u16::MAX), "too many copies")? {
                copies.insert(RegionId(r.u16()?), CopyProgress::read(r)?);
            }
            state.round = Some(Arc::new(SyncStatus {
                round,
                frozen_hlc: Hlc(frozen_hlc),
                had_rows,
                copies,
            }));
        }
        expect_end(r)?;
        Ok(state)
    }
}

/// Writes one part of the summary of recent deletes.
pub(crate) fn store_recent(batch: &mut dyn WriteBatch, recent: &Deletes, part: Part) {
    let mut value = Vec::new();
    let Part::Bucket(bucket) = part else {
        recent.put_ranges(&mut value);
        return batch.put_state(PREFIX_RECENT, &value);
    };
    let key = [PREFIX_RECENT, &bucket.to_be_bytes()].concat();
    match recent.buckets.get(&bucket) {
        Some(extent) => {
            extent.put(&mut value);
            batch.put_state(&key, &value);
        }
        None => batch.delete_state(&key),
    }
}

/// The inverse of [`store_recent`].
pub(crate) fn load_recent(recent: &mut Deletes, key: &[u8], value: &[u8]) -> Result<(), Malformed> {
    let r = &mut Reader::new(value);
    match key.get(PREFIX_RECENT.len()..).unwrap_or_default() {
        [] => recent.read_ranges(r)?,
        &[high, low] => _ = recent.buckets.insert(u16::from_be_bytes([high, low]), Extent::read(r)?),
        _ => return Err(Malformed("the key of a bucket of deletes has the wrong length")),
    }
    expect_end(r)
}

/// Follows a schema change. Call it while the cursors of removed links still exist, and before the change's own feed
/// record.
pub(crate) fn change_schema(ctx: &mut ApplyContext<'_>, old: &TableSchema, new: &TableSchema) {
    let mut sync = SyncState::clone(&ctx.state.sync);
    let horizon = ctx.state.apply_state.purge_horizon;
    let is_replaced = |peer: &&RegionId| new.link(**peer) != old.link(**peer);
    for peer in old.peers.iter().filter(is_replaced) {
        // A third region may hold writes that the removed peer lost in a rollback, at any time below our watermark.
        let common = if old.peers.len() > 1 {
            Agreement::Nothing
        } else {
            Agreement::through(horizon.hlc)
        };
        sync.diverge_above(&old.peers, common);
        record_received(&mut sync, ctx.state, *peer);
        // An idle link may end before any record has arrived. The next one is not a first link all the same.
        let history = sync.peers.entry(*peer).or_default();
        history.received = history.received.max(Received::Nothing);
        sync.relinked = true;
    }
    let round = |schema: &TableSchema| schema.sync.map(|round| round.id);
    if new.has_new_link(old) || round(new).is_some() && round(new) != round(old) {
        freeze(&mut sync, ctx, old, new);
    } else if new.sync.is_none() && sync.round.take().is_some() && sync.intact {
        for peer in &new.peers {
            sync.peers.entry(*peer).or_default().common = Agreement::InStep;
        }
    }
    for peer in new.peers.iter().filter(is_replaced) {
        sync.peers.entry(*peer).or_default().feed_start = ctx.state.apply_state.feed_next;
    }
    // No repair can arrive any more, and an idle tablet would never pass the end of the pin.
    if new.peers.is_empty() {
        sync.pinned_until_hlc = Hlc::MIN;
    }
    if sync != *ctx.state.sync {
        ctx.update_sync(|state| *state = sync);
    }
}

fn record_received(sync: &mut SyncState, state: &TabletState, peer: RegionId) {
    let cursors = state.cursors.iter().filter(|(stream, _)| stream.region == peer);
    let received = cursors
        .map(|(_, cursor)| cursor.greatest_hlc())
        .fold(Hlc::MIN, Hlc::max);
    let history = sync.peers.entry(peer).or_default();
    history.received = history.received.max(Received::through(received));
}

/// Prepares the tablet for entries of any age (R18).
fn freeze(sync: &mut SyncState, ctx: &mut ApplyContext<'_>, old: &TableSchema, schema: &TableSchema) {
    let horizon = std::mem::replace(&mut ctx.state.apply_state.purge_horizon, CommitTs::MIN);
    let was_in_step = match sync.round {
        None => schema
            .peers
            .iter()
            .all(|peer| sync.peer(*peer).common == Agreement::InStep),
        Some(_) => sync.was_in_step && !schema.has_new_link(old),
    };
    // A round that replaces an unfinished one continues from the same history.
    if sync.round.is_none() {
        sync.relinked = !sync.peers.is_empty();
        sync.diverge_above(&schema.peers, Agreement::through(horizon.hlc));
        for peer in &old.peers {
            record_received(sync, ctx.state, *peer);
        }
        for history in sync.peers.values_mut() {
            history.received = history.received.max(Received::through(history.copied_hlc));
        }
    }
    // The round may bring in old entries that absent regions lack.
    let absent = sync.peers.keys().filter(|peer| !schema.peers.contains(peer));
    sync.diverge_above(&absent.copied().collect::<Vec<_>>(), Agreement::Nothing);
    (sync.intact, sync.was_in_step) = (true, was_in_step);
    sync.round = schema.sync.map(|round| {
        Arc::new(SyncStatus {
            round: round.id,
            frozen_hlc: ctx.state.apply_state.hlc_max,
            had_rows: ctx.state.apply_state.rows_applied > 0,
            copies: BTreeMap::new(),
        })
    });
    if horizon == CommitTs::MIN {
        return;
    }
    ctx.mark_purged(horizon.hlc);
    // Without tombstones and limits, GC drops only overwritten cells, which no arrival can reveal.
    if !ctx.state.purged_deletes.is_empty() {
        sync.sweep = Some(Sweep {
            id: schema.revision,
            horizon: sync.sweep.map_or(horizon, |owed| owed.horizon.max(horizon)),
        });
    }
}
