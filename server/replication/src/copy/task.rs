//! The copy of one tablet to one peer.
//!
//! One entry batch is in flight at a time, so the peer applies them in order, and a tombstone never arrives after a
//! cell that it covers. The next entry batch is read meanwhile. A failed attempt releases its slot and its memory, and
//! the next one starts after the last acknowledged entry batch.

use super::pacing::{EntryBatchSize, Setback, Speedometer};
use super::{CopyScope, ShipCopy, compute, corrupt_entry_batch};
use crate::batch::compress;
use crate::call::{PeerCall, call_peer};
use crate::protocol::{PeerLink, RegionIdentity};
use crate::settings::ReplicationSettings;
use crate::status::report::WHOLE_PPM;
use bytes::Bytes;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::backoff::with_jitter;
use tidemark_base::{Error, ErrorKind, RegionId};
use tidemark_proto::replication::FilterResponse;
use tidemark_runtime::{ByteBudget, Counter, Permit, RngSource, SharedClock, TokenBucket};
use tidemark_tablet::{CopyFilter, CopyProgress, Tablet};
use tokio::sync::Semaphore;

/// Tablets that a node copies over one link at a time. More would only spread the target's memtables thinner.
const TABLETS_PER_LINK: usize = 3;
/// Tablets that were empty at the freeze have their own slots: they need round trips rather than bandwidth, and must
/// finish before they fill up with the peer's rows.
const EMPTY_TABLETS_PER_LINK: usize = 32;
/// An entry batch may exceed its size by one value of 8 MiB and its key.
const ENTRY_BATCH_EXCESS_BYTES: usize = 9 << 20;
/// Less is copied too quickly for its progress to matter, and a flush of each small tablet would delay the writes.
const FLUSH_BYTES_MIN: u64 = 4 << 20;
/// How often an entry batch is resent to a busy peer before its memory is released.
const BUSY_RESENDS_MAX: u32 = 5;
/// An idle copy saves up at most this much of its rate.
const THROTTLE_BURST: Duration = Duration::from_millis(250);
/// How often a throttled copy checks whether the rate has changed.
const THROTTLE_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// What the copies of one link share on one node.
pub(super) struct LinkShare {
    slots: Semaphore,
    empty_slots: Semaphore,
    /// Makes throttled copies take turns.
    turn: tokio::sync::Mutex<()>,
    pub(super) bucket: Mutex<TokenBucket>,
    entry_batch_size: Mutex<EntryBatchSize>,
    pub(super) speed: Mutex<Speedometer>,
}

impl LinkShare {
    pub(super) fn new(settings: &ReplicationSettings, now: Duration) -> LinkShare {
        LinkShare {
            slots: Semaphore::new(TABLETS_PER_LINK),
            empty_slots: Semaphore::new(EMPTY_TABLETS_PER_LINK),
            turn: tokio::sync::Mutex::default(),
            bucket: Mutex::new(TokenBucket::new(THROTTLE_BURST)),
            entry_batch_size: Mutex::new(EntryBatchSize::new(settings.copy_entry_batch_bytes_max)),
            speed: Mutex::new(Speedometer::new(now)),
        }
    }
}

/// A copy's state in memory, which is ahead of what the tablet has recorded.
pub(super) struct CopyState {
    /// The copy's progress through the last acknowledged entry batch.
    pub(super) progress: CopyProgress,
    /// What has ended the last attempt, if nothing has moved since.
    pub(super) setback: Option<Setback>,
    /// The peer has acknowledged the last entry batch.
    sent_all: bool,
    advanced_at: Duration,
    failures: u32,
    recorded_at: Duration,
}

impl CopyState {
    pub(super) fn new(progress: CopyProgress, now: Duration) -> CopyState {
        CopyState {
            progress,
            setback: None,
            sent_all: false,
            advanced_at: now,
            failures: 0,
            recorded_at: now,
        }
    }
}

/// An entry batch that is ready to be sent.
struct Piece {
    /// `None` if the scan found nothing that the peer needs.
    message: Option<ShipCopy>,
    next: Option<Bytes>,
    fraction_ppm: u32,
    memory: Permit,
}

pub(super) struct CopyTask {
    pub(super) tablet: Tablet,
    pub(super) had_rows: bool,
    pub(super) from: RegionIdentity,
    pub(super) peer: RegionId,
    /// Without the tablet's claims, which each attempt adds.
    pub(super) scope: CopyScope,
    pub(super) link: Arc<dyn PeerLink>,
    pub(super) share: Arc<LinkShare>,
    /// Limits the scans of all copies on the node.
    pub(super) scans: Arc<Semaphore>,
    pub(super) memory: ByteBudget,
    pub(super) state: Arc<Mutex<CopyState>>,
    pub(super) sent_bytes: Counter,
    pub(super) settings: Arc<ReplicationSettings>,
    pub(super) clock: SharedClock,
    pub(super) rng_source: RngSource,
}

impl CopyTask {
    /// Returns when the copy is done. The copier cancels it when it is no longer wanted.
    pub(super) async fn run(self) {
        while let Err(setback) = self.attempt().await {
            let (table, tablet) = (&self.scope.table, self.tablet.descriptor().tablet);
            let delay = {
                let mut state = self.state.lock();
                if !setback.is_wait() && state.setback.as_ref().is_none_or(Setback::is_wait) {
                    tracing::warn!(table, %tablet, peer = %self.peer, ?setback, "a copy failed and will be retried");
                }
                state.failures = state.failures.saturating_add(1);
                let stuck_for = self.clock.monotonic().saturating_sub(state.advanced_at);
                let delay = setback.retry_delay(state.failures, stuck_for, &self.settings);
                state.setback = Some(setback);
                delay
            };
            tokio::time::sleep(with_jitter(delay, self.rng_source.fraction())).await;
        }
    }

    async fn attempt(&self) -> Result<(), Setback> {
        let origin = self.tablet.copy_origin(self.scope.round, self.peer);
        let origin = origin.map_err(Setback::Here)?;
        let scope = CopyScope {
            common_hlc: origin.common_hlc.0,
            relinked: origin.relinked,
            ..self.scope.clone()
        };
        if !self.state.lock().sent_all {
            self.send_all(&scope).await?;
        }
        call_peer::<()>(&*self.link, self.from.clone(), PeerCall::FinishCopy(scope))
            .await
            .map_err(Setback::Peer)?;
        let mut progress = self.state.lock().progress.clone();
        progress.done = true;
        self.record(progress).await
    }

    async fn send_all(&self, scope: &CopyScope) -> Result<(), Setback> {
        let slots = if self.had_rows {
            &self.share.slots
        } else {
            &self.share.empty_slots
        };
        // A copy that is queued behind others is not failing, whatever ended its last attempt.
        let _slot = match slots.try_acquire() {
            Ok(slot) => Ok(slot),
            Err(_) => {
                self.state.lock().setback = None;
                slots.acquire().await
            }
        };
        let filter = Arc::new(self.fetch_filter(scope).await.map_err(Setback::Peer)?);
        // The engine estimates progress from its files, so the estimate is poor while much is in the memtable.
        if self.had_rows && self.tablet.unflushed_bytes() > (self.tablet.disk_bytes() / 4).max(FLUSH_BYTES_MIN) {
            self.tablet.flush().await.map_err(Setback::Here)?;
        }
        let cursor = self.state.lock().progress.cursor.clone();
        let mut ready = self.read_piece(scope, &filter, Some(cursor)).await?;
        while let Some(piece) = ready {
            let next = self.read_piece(scope, &filter, piece.next.clone());
            ((), ready) = futures::future::try_join(self.deliver(piece), next).await?;
        }
        Ok(())
    }

    async fn fetch_filter(&self, scope: &CopyScope) -> Result<CopyFilter, Error> {
        let call = PeerCall::CopyFilter(scope.clone());
        let response: FilterResponse = call_peer(&*self.link, self.from.clone(), call).await?;
        CopyFilter::decode(&response.filter).map_err(corrupt_entry_batch)
    }

    /// Reads and compresses the entry batch at `cursor`. Returns `None` after the end.
    async fn read_piece(
        &self,
        scope: &CopyScope,
        filter: &Arc<CopyFilter>,
        cursor: Option<Bytes>,
    ) -> Result<Option<Piece>, Setback> {
        let Some(cursor) = cursor else { return Ok(None) };
        let rate = self.share.bucket.lock().rate();
        let blocks_bytes = self.share.entry_batch_size.lock().next(rate);
        let bytes_target = blocks_bytes.min(self.settings.copy_entry_batch_bytes_max);
        let memory = self.memory.acquire(blocks_bytes + ENTRY_BATCH_EXCESS_BYTES).await;
        let mut memory = memory.map_err(|error| Setback::Here(Error::internal(error.to_string())))?;
        let _scan = self.scans.acquire().await;
        let page = self
            .tablet
            .read_entries(scope.round, filter.clone(), cursor, bytes_target, blocks_bytes)
            .await;
        let page = page.map_err(Setback::Here)?;
        let mut message = None;
        if !page.entry_batch.is_empty() {
            let bytes = page.entry_batch.bytes().clone();
            let chunk_bytes = bytes.len();
            let compressed = compute(chunk_bytes, move |_| compress(bytes.to_vec())).await;
            let (codec, entry_batch) = compressed.map_err(Setback::Here)?;
            message = Some(ShipCopy {
                from: self.from.clone(),
                tablet: self.tablet.descriptor().tablet,
                scope: scope.clone(),
                codec,
                entry_batch,
                chunk_bytes: chunk_bytes as u64,
            });
        }
        // The compressor's buffer has the uncompressed size.
        memory.shrink_to(message.as_ref().map_or(0, |message| message.chunk_bytes as usize));
        let fraction_ppm = match page.next {
            Some(_) => (f64::from(page.fraction) * f64::from(WHOLE_PPM)) as u32,
            None => WHOLE_PPM,
        };
        Ok(Some(Piece {
            message,
            next: page.next,
            fraction_ppm: fraction_ppm.min(WHOLE_PPM),
            memory,
        }))
    }

    /// Sends an entry batch, and moves the cursor past it.
    async fn deliver(&self, piece: Piece) -> Result<(), Setback> {
        let bytes = piece.message.as_ref().map_or(0, |message| message.entry_batch.len());
        if let Some(message) = piece.message {
            self.send(message).await.map_err(Setback::Peer)?;
        }
        drop(piece.memory);
        let (now, size) = (self.clock.monotonic(), weight(&self.tablet, self.had_rows));
        let due = {
            let mut state = self.state.lock();
            let gained_ppm = piece.fraction_ppm.saturating_sub(state.progress.fraction_ppm);
            self.share.speed.lock().add(share_of(size, gained_ppm), now);
            state.progress.fraction_ppm += gained_ppm;
            state.progress.bytes += bytes as u64;
            (state.setback, state.failures, state.advanced_at) = (None, 0, now);
            match piece.next {
                Some(cursor) => state.progress.cursor = cursor,
                None => state.sent_all = true,
            }
            let interval = Duration::from_millis(self.settings.copy_record_interval_ms);
            (now.saturating_sub(state.recorded_at) >= interval).then(|| state.progress.clone())
        };
        match due {
            Some(progress) => self.record(progress).await,
            None => Ok(()),
        }
    }

    async fn send(&self, message: ShipCopy) -> Result<(), Error> {
        let mut resends = 0;
        loop {
            self.throttle(message.entry_batch.len()).await;
            self.sent_bytes.add(message.entry_batch.len() as u64);
            let sent_at = self.clock.monotonic();
            let response = self.link.ship_copy(message.clone(), self.settings.ship_timeout()).await;
            let took = self.clock.monotonic().saturating_sub(sent_at);
            self.share.entry_batch_size.lock().on_response(took, response.is_ok());
            match response {
                Err(error) if error.kind() == ErrorKind::Busy && resends < BUSY_RESENDS_MAX => {
                    self.state.lock().setback = Some(Setback::Peer(error));
                }
                response => return response,
            }
            resends += 1;
            let delay = self.settings.retry_delay(resends);
            tokio::time::sleep(with_jitter(delay, self.rng_source.fraction())).await;
        }
    }

    async fn throttle(&self, bytes: usize) {
        let _turn = self.share.turn.lock().await;
        loop {
            let taken = self.share.bucket.lock().try_take(bytes as u64, self.clock.monotonic());
            let Err(delay) = taken else { return };
            tokio::time::sleep(delay.clamp(Duration::from_millis(1), THROTTLE_POLL_INTERVAL)).await;
        }
    }

    async fn record(&self, progress: CopyProgress) -> Result<(), Setback> {
        let recorded = self.tablet.record_copy(self.scope.round, self.peer, progress).await;
        recorded.map_err(Setback::Here)?;
        self.state.lock().recorded_at = self.clock.monotonic();
        Ok(())
    }
}

/// The tablet's share of the work, in stored bytes. What an empty tablet has imported since the freeze does not count.
pub(super) fn weight(tablet: &Tablet, had_rows: bool) -> u64 {
    if had_rows {
        (tablet.disk_bytes() + tablet.unflushed_bytes()).max(u64::from(WHOLE_PPM))
    } else {
        1
    }
}

/// `ppm` millionths of `bytes`.
pub(super) fn share_of(bytes: u64, ppm: u32) -> u64 {
    (u128::from(bytes) * u128::from(ppm) / u128::from(WHOLE_PPM)) as u64
}
