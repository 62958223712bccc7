//! The receiving side of a copy. Any node checks the peer's messages and passes them on to the overlapping tablets.
//!
//! ```text
//! ShipCopy -> registered peer, same round, link token and table IDs?    else SYNC_PENDING or FAILED_PRECONDITION
//!          -> memory available?                                         else BUSY
//!          -> decompress, validate every block                          else MESSAGE_MALFORMED
//!          -> commit timestamps within the clock offset?                else PEER_CLOCK_AHEAD (R8)
//!          -> no tombstone of a TTL that was raised late?               else BUSY (INV-98)
//!          -> clip -> each tablet's leader                              BUSY during a write stall
//! ```
//! The entry batch is validated once, here, because an invalid block would fail the commit on every replica.

use super::{CopyScope, ShipCopy, compute, corrupt_entry_batch, source_rows};
use crate::batch::decompress;
use crate::call::{FromReply, TabletCall, TabletReply, across_splits, call_tablet};
use crate::link::rollback::check_not_rolled_back;
use crate::peer_check::check_peer;
use crate::protocol::{RegionIdentity, TabletAccess};
use crate::receive::retention::Raise;
use crate::ship::shipper::ShipperDeps;
use crate::status::metrics::ReplicationMetrics;
use bytes::Bytes;
use futures::future::try_join_all;
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::limits::MAX_OFFSET_MS;
use tidemark_base::{Error, ErrorKind, Hlc, Reason, RegionId, Result, RowRange, TableId, TabletId};
use tidemark_catalog::{Catalog, CatalogView, SyncPhase};
use tidemark_proto::replication::{FilterResponse, TabletCopyRequest};
use tidemark_runtime::{ByteBudget, Permit, SharedClock, mutant};
use tidemark_tablet::{CopyFilter, CopyOrigin, EntryBatch, Tablet};
use tokio::sync::Semaphore;

/// Minimum charge of an entry batch, which therefore also limits their number.
const ENTRY_BATCH_COST_BYTES_MIN: usize = 256 << 10;
/// Entry batches that a node validates at a time. Each occupies a core.
const VALIDATIONS_MAX: usize = 2;
/// Tablets that one message addresses at a time.
const TABLET_CALLS_MAX: usize = 16;
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// A tablet counts as serving writes for this long after the last one.
const SERVING_MS: u64 = 1_000;
/// The longest pause after an import.
const PAUSE_MAX: Duration = Duration::from_secs(1);

type Target = (TabletId, RowRange);

/// An entry batch that has been validated and divided among the tablets.
struct Unpacked {
    greatest_hlc: Hlc,
    raises: Vec<Raise>,
    parts: Vec<(TabletId, EntryBatch)>,
}

fn tablet_request(from: &RegionIdentity, scope: &CopyScope, entry_batch: Bytes) -> TabletCopyRequest {
    TabletCopyRequest {
        round: scope.round,
        region: from.region.0.into(),
        common_hlc: scope.common_hlc,
        relinked: scope.relinked,
        entry_batch,
    }
}

fn origin_of(request: &TabletCopyRequest) -> CopyOrigin {
    CopyOrigin {
        round: request.round,
        region: RegionId(request.region as u16),
        common_hlc: Hlc(request.common_hlc),
        relinked: request.relinked,
    }
}

/// Handles the copy messages of all peers.
pub(crate) struct CopyTarget {
    catalog: Catalog,
    tablets: Arc<dyn TabletAccess>,
    clock: SharedClock,
    metrics: Arc<ReplicationMetrics>,
    memory: ByteBudget,
    validations: Semaphore,
}

impl CopyTarget {
    pub(crate) fn new(deps: &ShipperDeps) -> CopyTarget {
        CopyTarget {
            catalog: deps.catalog.clone(),
            tablets: deps.tablets.clone(),
            clock: deps.clock.clone(),
            metrics: deps.metrics.clone(),
            memory: ByteBudget::new(deps.settings.copy_memory_bytes_max),
            validations: Semaphore::new(VALIDATIONS_MAX),
        }
    }

    /// Serves [`crate::PeerCall::CopyFilter`].
    pub(crate) async fn on_filter(&self, from: &RegionIdentity, scope: &CopyScope) -> Result<FilterResponse> {
        across_splits(&self.catalog, |view| self.merge_filters(view, from, scope)).await
    }

    async fn merge_filters(
        &self,
        view: Arc<CatalogView>,
        from: &RegionIdentity,
        scope: &CopyScope,
    ) -> Result<FilterResponse> {
        let request = tablet_request(from, scope, Bytes::new());
        let mut merged: Option<CopyFilter> = None;
        for group in targets(&view, from, scope)?.chunks(TABLET_CALLS_MAX) {
            let ask =
                |(tablet, _): &Target| self.call::<FilterResponse>(*tablet, TabletCall::CopyFilter(request.clone()));
            for response in try_join_all(group.iter().map(ask)).await? {
                let filter = CopyFilter::decode(&response.filter).map_err(corrupt_entry_batch)?;
                match &mut merged {
                    Some(merged) => merged.merge(filter),
                    None => merged = Some(filter),
                }
            }
        }
        let filter = merged.map(|filter| filter.encode()).unwrap_or_default();
        Ok(FilterResponse { filter })
    }

    /// Serves [`crate::PeerCall::FinishCopy`].
    pub(crate) async fn on_finish(&self, from: &RegionIdentity, scope: &CopyScope) -> Result<()> {
        across_splits(&self.catalog, |view| self.finish(view, from, scope)).await
    }

    async fn finish(&self, view: Arc<CatalogView>, from: &RegionIdentity, scope: &CopyScope) -> Result<()> {
        let request = tablet_request(from, scope, Bytes::new());
        for group in targets(&view, from, scope)?.chunks(TABLET_CALLS_MAX) {
            let finish = |(tablet, _): &Target| self.call::<()>(*tablet, TabletCall::FinishImport(request.clone()));
            try_join_all(group.iter().map(finish)).await?;
        }
        Ok(())
    }

    /// Validates a message's header and reserves its memory. Does not look at the entry batch.
    pub(crate) fn admit(&self, header: &ShipCopy) -> Result<Permit> {
        targets(&self.catalog.view(), &header.from, &header.scope)?;
        // The entry batch, and its parts in the requests to the tablets.
        let cost = usize::try_from(header.chunk_bytes.saturating_mul(2)).unwrap_or(usize::MAX);
        let permit = self
            .memory
            .try_acquire(cost.clamp(ENTRY_BATCH_COST_BYTES_MIN, self.memory.capacity()));
        permit.ok_or_else(|| busy("this node's memory budget for incoming copies is exhausted"))
    }

    /// Imports an admitted entry batch. Returns when every affected tablet has committed its part.
    pub(crate) async fn on_entry_batch(&self, message: ShipCopy, _memory: Permit) -> Result<()> {
        across_splits(&self.catalog, |view| self.import(view, &message)).await
    }

    async fn import(&self, view: Arc<CatalogView>, message: &ShipCopy) -> Result<()> {
        let ShipCopy { from, scope, .. } = message;
        // The catalog may have changed during the transfer.
        let tablets = targets(&view, from, scope)?;
        let (codec, packed, declared) = (message.codec, message.entry_batch.clone(), message.chunk_bytes);
        let unpack = move |pause: &dyn Fn()| {
            let bytes = decompress(codec, &packed, declared).map_err(|error| corrupt_entry_batch(error.message()))?;
            let entry_batch = EntryBatch::decode(bytes).map_err(corrupt_entry_batch)?;
            entry_batch.validate_with(pause).map_err(corrupt_entry_batch)?;
            let mut unpacked = Unpacked {
                greatest_hlc: entry_batch.greatest_hlc(),
                raises: Vec::new(),
                parts: Vec::new(),
            };
            entry_batch.visit_tombstones(|tombstone| unpacked.raises.extend(Raise::of(tombstone)));
            partition(&entry_batch, &tablets, &mut unpacked.parts);
            Ok::<_, Error>(unpacked)
        };
        let validation = self.validations.acquire().await;
        let unpacked = compute(declared as usize, unpack).await??;
        drop(validation);
        self.check_clock_offset(unpacked.greatest_hlc)?;
        let table = view.table_or_error(&scope.table)?;
        for raise in &unpacked.raises {
            mutant!(HeldRaiseCopied => break);
            raise.check(table, &view.region_name, &from.name, self.clock.now_micros())?;
        }
        for group in unpacked.parts.chunks(TABLET_CALLS_MAX) {
            let mut imports = Vec::new();
            for (tablet, part) in group {
                let request = tablet_request(from, scope, part.bytes().clone());
                imports.push(self.call::<()>(*tablet, TabletCall::Import(request)));
            }
            try_join_all(imports).await?;
        }
        let bytes = message.entry_batch.len() as u64;
        self.metrics.record_copy_received(&scope.table, &from.name, bytes);
        Ok(())
    }

    async fn call<R: FromReply<TabletReply>>(&self, tablet: TabletId, call: TabletCall) -> Result<R> {
        call_tablet(&*self.tablets, &self.clock, tablet, call).await
    }

    fn check_clock_offset(&self, greatest_hlc: Hlc) -> Result<()> {
        let ahead_ms = greatest_hlc.ms().saturating_sub(self.clock.now_ms());
        if ahead_ms <= MAX_OFFSET_MS {
            return Ok(());
        }
        let message =
            format!("a commit timestamp is {ahead_ms} ms ahead of the receiver's clock (limit {MAX_OFFSET_MS} ms)");
        Err(Error::unavailable(Reason::PeerClockAhead, message, RETRY_DELAY))
    }
}

/// Checks the sender, the round and the link. Returns the overlapping tablets in key order, each with the rows that it
/// shares with the source tablet.
fn targets(view: &CatalogView, from: &RegionIdentity, scope: &CopyScope) -> Result<Vec<Target>> {
    check_peer(view, from)?;
    let (here, object) = (&view.region_name, format!("table {}", scope.table));
    let rejected = |reason, why: &str| {
        Error::new(ErrorKind::FailedPrecondition, reason, format!("region {here} {why}")).object(&object)
    };
    let pending = || {
        let message = "the region has not started copying yet";
        Error::unavailable(Reason::SyncPending, message, RETRY_DELAY).object(&object)
    };
    let table = view.table(&scope.table);
    let table = table.ok_or_else(|| rejected(Reason::LinkMissing, "has no such table"))?;
    if table.id != TableId(scope.to_table) {
        return Err(rejected(Reason::LinkBroken, "has another table of this name"));
    }
    let round = table.sync.as_ref().filter(|round| round.id >= scope.round);
    let round = round.ok_or_else(pending)?;
    if round.id > scope.round {
        return Err(rejected(Reason::Superseded, "has joined a later sync round"));
    }
    let link = table.links.get(&from.name).filter(|link| !link.state().is_expired());
    let link = link.ok_or_else(|| rejected(Reason::LinkMissing, "has no live link with the sender"))?;
    if !link.was_established() || round.phase == SyncPhase::Freezing {
        return Err(pending());
    }
    if (link.peer, link.token, link.peer_table) != (from.region, scope.token, Some(TableId(scope.from_table))) {
        return Err(rejected(Reason::LinkBroken, "has another link with the sender"));
    }
    if round.phase == SyncPhase::Done {
        return Err(rejected(Reason::Superseded, "has ended the sync round"));
    }
    check_not_rolled_back(view, link, &from.name)?;
    let rows = source_rows(scope);
    let tablets = view.overlapping(table.id, &rows);
    if rows.is_empty() || tablets.is_empty() {
        return Err(corrupt_entry_batch("its row range is empty"));
    }
    let shared = tablets.iter().map(|tablet| (tablet.id, tablet.range.intersect(&rows)));
    Ok(shared.collect())
}

/// Appends each tablet's part, unless it is empty. It bisects, because an entry batch usually falls into one of many
/// tablets.
fn partition(entry_batch: &EntryBatch, tablets: &[Target], parts: &mut Vec<(TabletId, EntryBatch)>) {
    let (Some((tablet, first)), Some((_, last))) = (tablets.first(), tablets.last()) else {
        return;
    };
    let part = entry_batch.clip(&RowRange {
        start: first.start.clone(),
        end: last.end.clone(),
    });
    match tablets.split_at(tablets.len() / 2) {
        _ if part.is_empty() => {}
        ([], _) => parts.push((*tablet, part)),
        (left, right) => {
            partition(&part, left, parts);
            partition(&part, right, parts);
        }
    }
}

fn busy(message: &str) -> Error {
    Error::new(ErrorKind::Busy, Reason::NodeBusy, message).retry_after(RETRY_DELAY)
}

/// Serves [`TabletCall::CopyFilter`].
pub(crate) async fn serve_filter(tablet: &Tablet, request: TabletCopyRequest) -> Result<FilterResponse> {
    let filter = tablet.copy_filter(origin_of(&request)).await?.encode();
    Ok(FilterResponse { filter })
}

/// Serves [`TabletCall::Import`]. Client writes come first: they share the tablet's log and memtable with imports.
pub(crate) async fn serve_import(tablet: &Tablet, request: TabletCopyRequest) -> Result<()> {
    if tablet.store().is_ok_and(|store| store.is_write_stalled()) {
        return Err(busy("a tablet is waiting for compactions"));
    }
    let (origin, started_micros) = (origin_of(&request), tablet.now_micros());
    let entry_batch = EntryBatch::decode(request.entry_batch).map_err(corrupt_entry_batch)?;
    tablet.import(origin, entry_batch).await?;
    let now_micros = tablet.now_micros();
    let written_ms = tablet.replication_state().last_commit_ts.hlc.ms();
    if written_ms + SERVING_MS > (now_micros / 1_000) as u64 {
        // The sender waits for the response, so its copy occupies a serving tablet at most half of the time.
        let took = Duration::from_micros(u64::try_from(now_micros - started_micros).unwrap_or(0));
        tokio::time::sleep(took.min(PAUSE_MAX)).await;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidemark_base::row_entry::RowEntry;
    use tidemark_base::{CommitTs, FamilyId};

    #[test]
    fn each_tablet_gets_its_own_rows_and_none_outside_the_source_tablet() {
        let cell = |row: &'static str| RowEntry::Cell {
            row: row.into(),
            family: FamilyId::derive("m", 0),
            qualifier: Bytes::new(),
            timestamp: 1,
            commit_ts: CommitTs {
                epoch: 0,
                hlc: Hlc(7),
                region: RegionId(1),
            },
            value: Bytes::new(),
        };
        let bounds = ["b", "d", "f", "h", "j", "l"];
        let target = |at: usize| {
            let (start, end) = (bounds[at].into(), Some(bounds[at + 1].into()));
            (TabletId(at as u64), RowRange { start, end })
        };
        let tablets: Vec<Target> = (0..5).map(target).collect();
        let mut parts = Vec::new();
        let entry_batch = EntryBatch::from_entries(&["a", "b", "c", "h", "k", "l"].map(cell));
        partition(&entry_batch, &tablets, &mut parts);
        let parts: Vec<_> = parts.iter().map(|(id, part)| (id.0, part.entries().unwrap())).collect();
        let expected = [
            (0, vec![cell("b"), cell("c")]),
            (3, vec![cell("h")]),
            (4, vec![cell("k")]),
        ];
        assert_eq!(parts, expected);
    }
}
