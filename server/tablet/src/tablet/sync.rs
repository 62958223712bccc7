//! The tablet's API for copies between regions, salvage and repair (ADR 28). Every call is for the leader and is safe
//! to retry.

use super::Tablet;
use super::files::Prepared;
use crate::apply::arrivals::Arrivals;
use crate::command::operation::clear_salvage;
use crate::command::operation::import::{self, Copied, Import, Source};
use crate::command::operation::ingest;
use crate::command::operation::pin::{self, Pin};
use crate::command::operation::record_copy::{self, RecordCopy};
use crate::command::response;
use crate::error;
use crate::peer::late::is_copied_late;
use crate::propose::proposal::{Foreign, Proposal};
use crate::read::spawn_scan;
use crate::state_keys::PREFIX_SALVAGE;
use crate::sync::filter::{CopyFilter, CopyOrigin};
use crate::sync::judge::Judge;
use crate::sync::known::Known;
use bytes::Bytes;
use futures::future::BoxFuture;
use std::sync::Arc;
use tidemark_base::row_entry::RowEntry;
use tidemark_base::{ClusterVersion, CommitTs, Hlc, RegionId, Result, TimestampRange};
use tidemark_engine::entry_batch::EntryBatch;
use tidemark_engine::{CancelCheck, Engine, EngineError, EntryPage, EntrySpec};
use tidemark_records::CopyProgress;
use tidemark_runtime::mutant;

/// How far an entry batch may exceed its size to complete a row. Rows that fit are copied atomically (O12).
const WHOLE_ROW_BYTES: usize = 256 << 10;
/// A page of the salvage list ends once it has this size.
const SALVAGE_PAGE_BYTES: usize = 1 << 20;

/// A part of a tablet's salvage list.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SalvagePage {
    /// The cells.
    pub entry_batches: Vec<EntryBatch>,
    /// Where the next page starts; `None` at the end.
    pub next: Option<Bytes>,
}

impl Tablet {
    /// Describes this tablet to the target of its copy.
    ///
    /// Like the other steps of a copy, it fails with `SYNC_PENDING` if the tablet is not ready for it, and with
    /// `SUPERSEDED` during a later round.
    pub fn copy_origin(&self, round: u64, peer: RegionId) -> Result<CopyOrigin> {
        let (sync, _) = self.shared().sync();
        sync.in_round(round)?;
        Ok(CopyOrigin {
            round,
            region: self.schema().ok_or_else(error::schema_pending)?.region,
            common_hlc: sync.peer(peer).common.hlc(),
            relinked: sync.relinked,
        })
    }

    /// The entries that this tablet needs from `origin`.
    pub async fn copy_filter(&self, origin: CopyOrigin) -> Result<CopyFilter> {
        self.read_index().await?;
        let (sync, purged) = self.shared().sync();
        sync.in_round(origin.round)?;
        let common_hlc = origin.common_hlc.min(sync.peer(origin.region).common.hlc());
        Ok(CopyFilter::new(common_hlc, &purged))
    }

    /// Reads the entries from before the freeze that pass `filter`, from `cursor` on (empty at the start): about
    /// `blocks_bytes` of series blocks, or `bytes_target` of others.
    pub fn read_entries(
        &self,
        round: u64,
        filter: Arc<CopyFilter>,
        cursor: Bytes,
        bytes_target: usize,
        blocks_bytes: usize,
    ) -> BoxFuture<'_, Result<EntryPage>> {
        Box::pin(async move {
            let status = self.shared().sync().0.in_round(round)?.clone();
            self.shared().check_settled(CommitTs::MIN)?;
            let rows = self.descriptor().range.clone();
            let read = move |engine: &dyn Engine, should_continue: CancelCheck<'_>| {
                // A scan would only return what the peer has copied here meanwhile.
                if !status.had_rows || mutant!(BootstrapSkipped) {
                    let limits: Vec<RowEntry> = engine.limits().into_iter().map(RowEntry::Limit).collect();
                    return Ok(EntryPage {
                        entry_batch: EntryBatch::from_entries(&limits),
                        next: None,
                        fraction: 1.0,
                    });
                }
                let spec = EntrySpec {
                    rows,
                    times: TimestampRange::ALL,
                    after_hlc: filter.after_hlc,
                    whole_row: &filter.whole_rows(engine.limits()),
                    through_hlc: status.frozen_hlc,
                    bytes_target,
                    bytes_max: bytes_target + WHOLE_ROW_BYTES,
                    blocks_bytes,
                };
                engine.read_entries(&spec, &cursor, should_continue)
            };
            let page = self.with_engine(read).await?;
            // Garbage collection resumes when the round ends.
            self.shared().sync().0.in_round(round)?;
            Ok(page)
        })
    }

    /// Commits this tablet's part of a validated entry batch. Cells that a purged delete covers stay deleted (INV-51).
    pub fn import(&self, origin: CopyOrigin, entry_batch: EntryBatch) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let round = origin.round;
            let (sync, purged) = self.shared().sync();
            let had_rows = sync.in_round(round)?.had_rows;
            self.shared().check_settled(CommitTs::MIN)?;
            let schema = self.schema().ok_or_else(error::schema_pending)?;
            let entry_batch = entry_batch.clip(&self.descriptor().range);
            if let Some(family) = entry_batch
                .families()
                .into_iter()
                .find(|family| schema.is_unknown(*family))
            {
                return Err(error::sync_pending(format!(
                    "family {family} has not reached the tablet"
                )));
            }
            // A lagging replica lacks cells, and would reject them.
            self.read_index().await?;
            let now_micros = self.now_micros();
            let prepare = move |engine: &dyn Engine, should_continue: CancelCheck<'_>| {
                let judge = Judge {
                    schema: &schema,
                    sync: &sync,
                    purged: &purged,
                    origin,
                    now_micros,
                };
                let rejections = judge.rejections(&entry_batch, engine)?;
                // Apply must see these cells: it lists late writes, and tells backups which rows to replace.
                let common_hlc = sync.synced_with_all(&schema.peers);
                let stays_inline = |row: &[u8], commit_ts: CommitTs| {
                    is_copied_late(&schema, &sync, commit_ts)
                        || (commit_ts.hlc <= common_hlc && purged.has_row_delete_above(row, common_hlc))
                };
                let known = Known {
                    engine,
                    judge: &judge,
                    should_continue,
                };
                let has_readers = schema.changes_ms.is_some() && schema.versions.local >= ClusterVersion::BOUNDED_HEALS;
                let is_known = has_readers && had_rows && known.includes(&entry_batch, &rejections)?;
                let prepared = Prepared::new(engine, &entry_batch, &stays_inline, should_continue)?;
                let arrivals = Arrivals::of_entry_batch(&schema, &entry_batch)
                    .map_err(|error| EngineError::Invalid(format!("invalid entry batch: {error}")))?;
                Ok((Copied { round, is_known }, rejections, prepared, arrivals))
            };
            let (copied, rejections, prepared, arrivals) = self.with_engine(prepare).await?;
            for rejection in rejections {
                self.propose_import(Source::Rejection(copied), rejection.tombstones, rejection.salvage)
                    .await?;
            }
            for entries in prepared.inline {
                self.propose_import(Source::Copy(copied), entries, EntryBatch::default())
                    .await?;
            }
            self.propose_files(ingest::Source::Copy(copied), prepared.files, &arrivals)
                .await
        })
    }

    /// Succeeds once every peer has the tombstones that imports have written here. The round must not end earlier,
    /// or they would arrive below a peer's purge horizon (INV-49).
    pub async fn finish_import(&self, round: u64) -> Result<()> {
        self.read_index().await?;
        let ((sync, _), state) = (self.shared().sync(), self.replication_state());
        sync.in_round(round)?;
        let lacks = |peer: &&RegionId| {
            let acked = state.acked.get(peer).copied().unwrap_or(0);
            sync.last_entries_seq > acked && sync.last_entries_seq >= sync.peer(**peer).feed_start
        };
        match self
            .schema()
            .ok_or_else(error::schema_pending)?
            .peers
            .iter()
            .find(lacks)
        {
            Some(peer) => Err(error::sync_pending(format!("{peer} has not acknowledged the feed"))),
            None => Ok(()),
        }
    }

    /// Stores the progress of the copy to `peer`. It appears in [`crate::ReplicationState::sync`].
    pub async fn record_copy(&self, round: u64, peer: RegionId, progress: CopyProgress) -> Result<()> {
        let command = record_copy::encode(&RecordCopy { round, peer, progress });
        self.propose_and_wait(command.len(), |responder| Proposal::Encoded(command, responder))
            .await
            .map(drop)
    }

    /// Reads about 1 MiB of the salvage list, starting at `from` (empty at the start).
    pub fn salvage(&self, from: Bytes) -> BoxFuture<'_, Result<SalvagePage>> {
        Box::pin(async move {
            self.read_index().await?;
            let read = move |engine: &dyn Engine, _: CancelCheck<'_>| {
                let (mut entry_batches, mut bytes, mut from) = (Vec::new(), 0, from);
                while bytes < SALVAGE_PAGE_BYTES {
                    let Some((key, value)) = engine.state_scan(PREFIX_SALVAGE, &from, 1)?.pop() else {
                        return Ok(SalvagePage {
                            entry_batches,
                            next: None,
                        });
                    };
                    (bytes, from) = (bytes + value.len(), [&key[..], &[0]].concat().into());
                    let entry_batch = EntryBatch::decode(value);
                    entry_batches.push(
                        entry_batch.map_err(|error| EngineError::Inconsistent(format!("salvage list: {}", error.0)))?,
                    );
                }
                let next = Some(from);
                Ok(SalvagePage { entry_batches, next })
            };
            self.with_engine(read).await
        })
    }

    /// Deletes the salvage list. Fails with `OPERATION_OUTDATED` unless it is empty or has `expected` cells, and with
    /// `SYNC_PENDING` during a sync round.
    pub async fn clear_salvage(&self, expected: u64) -> Result<()> {
        let proposal = |responder| Proposal::Encoded(clear_salvage::encode(expected), responder);
        self.propose_and_wait(1, proposal).await.map(drop)
    }

    /// Stops the purge horizon until the GC safe point passes `until_hlc`, for at most a day. Also closes a timestamp
    /// and returns its hlc, which is above the horizon.
    pub async fn pin_purge_horizon(&self, until_hlc: Hlc) -> Result<Hlc> {
        let encode = Box::new(move |commit_ts| pin::encode(Pin { commit_ts, until_hlc }));
        let body = self
            .propose_and_wait(1, |responder| {
                Proposal::Timed(Foreign::default(), encode, Vec::new(), responder)
            })
            .await?;
        response::decode_number(&body).map(Hlc)
    }

    /// Stores and ships entries that are committed at `cut`. Every region must pin its purge horizon below that
    /// until `pinned_until_hlc`. Fails with `PIN_EXPIRED` if it is too late.
    pub async fn repair(&self, entries: EntryBatch, cut: CommitTs, pinned_until_hlc: Hlc) -> Result<()> {
        self.shared().check_settled(CommitTs::MIN)?;
        let source = Source::Repair { cut, pinned_until_hlc };
        self.propose_import(source, entries.clip(&self.descriptor().range), EntryBatch::default())
            .await
    }

    /// Adds the expanded size of a peer's entry batches to `bytes`. Fails if no read would have put that much into one
    /// step.
    pub(super) fn expanded_bytes<'a>(
        &self,
        mut bytes: usize,
        entry_batches: impl Iterator<Item = &'a EntryBatch>,
    ) -> Result<usize> {
        const BYTES_MAX: usize = 8 * tidemark_base::limits::BATCH_EXPANDED_BYTES_MAX;
        let malformed = |cause: &str| tidemark_base::Error::invalid(tidemark_base::Reason::MessageMalformed, cause);
        if let Some(schema) = self.schema() {
            for entry_batch in entry_batches {
                let expanded = entry_batch.expanded_bytes(&schema, BYTES_MAX.saturating_sub(bytes));
                bytes += expanded.map_err(|error| malformed(error.0))?;
            }
        }
        if bytes <= BYTES_MAX {
            Ok(bytes)
        } else {
            Err(malformed(&format!(
                "the peer's entries expand to more than {BYTES_MAX} bytes"
            )))
        }
    }

    async fn propose_import(&self, source: Source, entries: EntryBatch, salvage: EntryBatch) -> Result<()> {
        if entries.is_empty() {
            return Ok(());
        }
        let bytes = entries.bytes().len() + salvage.bytes().len();
        let foreign = Foreign {
            greatest_hlc: entries.greatest_hlc(),
            expanded_bytes: self.expanded_bytes(salvage.bytes().len(), [&entries].into_iter())?,
        };
        let encode = Box::new(move |commit_ts| {
            import::encode(&Import {
                commit_ts,
                source,
                entries,
                salvage,
            })
        });
        self.propose_and_wait(bytes, |responder| {
            Proposal::Timed(foreign, encode, Vec::new(), responder)
        })
        .await
        .map(drop)
    }

    /// Runs `work` on a blocking thread, and cancels it when the future is dropped.
    pub(crate) async fn with_engine<T: Send + 'static>(
        &self,
        work: impl FnOnce(&dyn Engine, CancelCheck<'_>) -> std::result::Result<T, EngineError> + Send + 'static,
    ) -> Result<T> {
        let shared = self.shared().clone();
        let run = move |should_continue: CancelCheck<'_>| {
            let done = shared.engine().and_then(|engine| work(&*engine, should_continue));
            done.map_err(|e| error::engine(&shared.descriptor, e))
        };
        spawn_scan(self.reserve_decoding().await, run).await
    }
}
