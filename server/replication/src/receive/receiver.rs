//! Handles a peer's [`Ship`] message: validates it, partitions it by local tablet, and applies each part.
//!
//! ```text
//! Ship -> registered peer, enabled link, same token?        else FAILED_PRECONDITION (INV-42)
//!      -> memory budget available?                          else BUSY with a retry delay
//!      -> the records arrive; the checks above need only the header, so a rejection wastes no bandwidth
//!      -> decompress (bounded), decode, verify checksums
//!      -> commit timestamps within the clock offset?        else clock_quarantine; nothing is applied (R8)
//!      -> drops, TTLs and version limits agreed?            else BUSY; nothing is applied (INV-98)
//!      -> partition -> each tablet's leader, concurrently, waiting out leader changes and splits
//!      -> all committed?                                    else the first error; a retry skips applied parts (R16)
//! ```
//! The response is sent only after every tablet has committed its part, so the origin never trims a record that a
//! tablet still needs.

use crate::batch::{corrupt, decode_batch, decompress};
use crate::call::{across_leader_changes, across_splits};
use crate::grants::Grants;
use crate::link::admin::LinkAdmin;
use crate::link::rollback::check_not_rolled_back;
use crate::memory::BatchMemory;
use crate::peer_check::check_peer;
use crate::protocol::{RegionIdentity, Ship, Shipped, TabletAccess};
use crate::receive::partition::{Decoded, ShipBatch, decode_records, partition_batch};
use crate::receive::retention;
use crate::settings::ReplicationSettings;
use crate::status::lag::millis_up;
use crate::status::metrics::ReplicationMetrics;
use crate::status::report::RpoReport;
use crate::status::watermark::{self, Watermark};
use futures::future::join_all;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::codec::Malformed;
use tidemark_base::limits::MAX_OFFSET_MS;
use tidemark_base::version::newer_data;
use tidemark_base::{Error, ErrorKind, Hlc, Reason, Result, RowRange, TableId, TabletId};
use tidemark_catalog::{Catalog, CatalogView, LinkRecord, LinkState, TableRecord};
use tidemark_proto::replication::{Heartbeat, HeartbeatResponse, IdleStream};
use tidemark_runtime::mutant;
use tidemark_runtime::{Permit, SharedClock};
use tidemark_tablet::FeedEntry;
use tidemark_tablet::{RemoteBatch, RemoteOutcome, StreamId};

/// Minimum charge of a message against the memory budget, which therefore also limits concurrency.
const SHIP_COST_BYTES_MIN: u64 = 64 << 10;
/// Retry delay returned when the memory budget is exhausted.
const BUSY_DELAY: Duration = Duration::from_millis(200);
/// A lag that arrives later than this after it was measured counts as an upper bound. Either the message was delayed,
/// or the response from which the sender estimated our clock was, and the receiver cannot tell which.
const EXACT_LAG_TRANSIT_MS_MAX: u64 = 2_000;
/// Maximum streams tracked per link: the most tablets of a table, and all their ancestors.
const TRACKED_STREAMS_MAX: usize = 2 * tidemark_catalog::limits::TABLETS_MAX;

struct ReportedLag {
    range: RowRange,
    last_seq: u64,
    lag_ms: u64,
    lag_exact: bool,
    at: Duration,
    /// See [`RpoReport::applied`].
    applied: Watermark,
    /// See [`RpoReport::complete`].
    complete: Watermark,
}

/// Identifies a link. Lag reported over an earlier link, or for an earlier table of the same name, does not apply to
/// the current link.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct LinkKey {
    table: TableId,
    peer: String,
    number: u64,
}

impl LinkKey {
    fn new(table: &TableRecord, peer: &str, link: &LinkRecord) -> LinkKey {
        LinkKey {
            table: table.id,
            peer: peer.to_owned(),
            number: link.link,
        }
    }
}

/// Applies batches from all peers, and tracks the lag that each stream reports.
pub(crate) struct Receiver {
    catalog: Catalog,
    tablets: Arc<dyn TabletAccess>,
    clock: SharedClock,
    admin: Arc<LinkAdmin>,
    metrics: Arc<ReplicationMetrics>,
    memory: BatchMemory,
    reported: Mutex<BTreeMap<LinkKey, BTreeMap<u64, ReportedLag>>>,
}

impl Receiver {
    pub(crate) fn new(
        admin: Arc<LinkAdmin>,
        metrics: Arc<ReplicationMetrics>,
        settings: &ReplicationSettings,
    ) -> Receiver {
        Receiver {
            catalog: admin.catalog.clone(),
            tablets: admin.tablets.clone(),
            clock: admin.clock.clone(),
            admin,
            metrics,
            memory: BatchMemory::new(settings.receive_memory_bytes_max),
            reported: Mutex::default(),
        }
    }

    /// Validates a message's header and reserves its memory. Does not look at the records.
    pub(crate) fn admit(&self, header: &Ship) -> Result<Permit> {
        validate(&self.catalog.view(), header)?;
        self.reserve(header)
    }

    /// Applies an admitted message. Validates it again, because the catalog may have changed during the transfer.
    pub(crate) async fn on_ship(&self, ship: Ship, _memory: Permit) -> Result<Shipped> {
        across_splits(&self.catalog, |view| self.deliver(view, &ship)).await
    }

    async fn deliver(&self, view: Arc<CatalogView>, ship: &Ship) -> Result<Shipped> {
        let (link, tablets) = validate(&view, ship)?;
        let link_number = link.number;
        self.record_lag(link.clone(), ship);
        let shipped = unpack(ship, link_number).await?;
        mutant!(QueueStuckOnBadRecord => crate::mutants::reject_unreadable(&shipped)?);
        if let Some(cause) = self.check_clock_offset(shipped.decoded.hlc_max) {
            return Ok(Shipped {
                clock_quarantine: true,
                cause,
                ..Shipped::default()
            });
        }
        retention::check(&self.admin, ship, &shipped.decoded).await?;
        let closed_ms = shipped.decoded.closed_ms;
        let batches = partition_batch(shipped, &tablets);
        let outcomes = join_all(batches.into_iter().map(|(tablet, batch)| self.apply(tablet, batch))).await;
        let outcomes: Vec<RemoteOutcome> = outcomes.into_iter().collect::<Result<_>>()?;
        self.record_progress(&link, ship, closed_ms, &outcomes);
        let duplicate = outcomes.iter().any(|outcome| outcome.duplicate);
        self.metrics.record_received(&ship.table, &ship.from.name, duplicate);
        let rows_quarantined = outcomes.iter().map(|outcome| outcome.rows_quarantined_now).sum();
        Ok(Shipped {
            applied_seq: outcomes.iter().map(|outcome| outcome.contiguous_seq).min().unwrap_or(0),
            rows_quarantined,
            // INV-40: the slowest tablet determines the watermark.
            complete_hlc: outcomes
                .iter()
                .map(|outcome| outcome.complete_hlc)
                .min()
                .unwrap_or(Hlc::MIN),
            clock_quarantine: false,
            cause: match rows_quarantined {
                0 => String::new(),
                rows => format!("{rows} row mutations of this stream are quarantined"),
            },
            responded_at_ms: self.clock.now_ms(),
            // INV-82: from the tablets, because this node's catalog may be behind their schemas.
            late_below: outcomes.iter().map(|outcome| outcome.late_below).max().unwrap_or(0),
            promoted: outcomes.iter().map(|outcome| outcome.promoted).max().unwrap_or(0),
            discarded_ms: outcomes.iter().filter_map(|outcome| outcome.discarded_ms).max(),
        })
    }

    /// Applies one tablet's part. Applying is idempotent (R16), so it can be retried at the next leader.
    async fn apply(&self, tablet: TabletId, batch: RemoteBatch) -> Result<RemoteOutcome> {
        let command = batch.encode();
        let response =
            across_leader_changes(&self.clock, || self.tablets.apply_remote(tablet, command.clone())).await?;
        RemoteOutcome::decode(&response).map_err(|error| Error::internal(format!("malformed tablet response: {error}")))
    }

    fn reserve(&self, ship: &Ship) -> Result<Permit> {
        let cost = ship.records_bytes.max(SHIP_COST_BYTES_MIN);
        let permit = usize::try_from(cost)
            .ok()
            .and_then(|cost| self.memory.for_table(ship.to_table).try_acquire(cost));
        permit.ok_or_else(|| {
            Error::new(
                ErrorKind::Busy,
                Reason::NodeBusy,
                "this node's memory budget for incoming replication is exhausted",
            )
            .retry_after(BUSY_DELAY)
        })
    }

    fn check_clock_offset(&self, hlc_max: Hlc) -> Option<String> {
        let ahead_ms = hlc_max.ms().saturating_sub(self.clock.now_ms());
        (ahead_ms > MAX_OFFSET_MS).then(|| {
            format!("a commit timestamp is {ahead_ms} ms ahead of the receiver's clock (limit {MAX_OFFSET_MS} ms)")
        })
    }

    /// Records the lag that the origin reports, from which the RPO is computed, even if the message is then rejected.
    fn record_lag(&self, link: LinkKey, ship: &Ship) {
        // INV-43: a stream without a response yet (after a leader change, say) cannot date its lag, and on a slow link
        // the value may be old. Keep using the previous report plus elapsed time, or else the age of the link.
        if ship.lag_at_ms == 0 {
            return;
        }
        // INV-43: writes made while the message was in flight are missing too. Both times are on the local clock.
        let transit_ms = self.clock.now_ms().saturating_sub(ship.lag_at_ms);
        let mut all = self.reported.lock();
        let streams = all.entry(link).or_default();
        let known = streams.get(&ship.tablet.0);
        let reported = ReportedLag {
            range: ship.range.clone(),
            last_seq: ship.last_seq,
            lag_ms: ship.lag_ms.saturating_add(transit_ms),
            lag_exact: ship.lag_exact && transit_ms <= EXACT_LAG_TRANSIT_MS_MAX,
            at: self.clock.monotonic(),
            applied: known.map(|known| known.applied).unwrap_or_default(),
            complete: known.map(|known| known.complete).unwrap_or_default(),
        };
        // A reordered message describes an earlier state and must not lower the RPO.
        let reordered = known.is_some_and(|known| known.last_seq > reported.last_seq);
        if !reordered && (streams.len() < TRACKED_STREAMS_MAX || streams.contains_key(&ship.tablet.0)) {
            streams.insert(ship.tablet.0, reported);
        }
    }

    /// Advances the stream's watermarks to `closed_ms`, when the message's last record was written, if no earlier
    /// record is missing.
    fn record_progress(&self, link: &LinkKey, ship: &Ship, closed_ms: u64, outcomes: &[RemoteOutcome]) {
        let mut all = self.reported.lock();
        let Some(stream) = all.get_mut(link).and_then(|streams| streams.get_mut(&ship.tablet.0)) else {
            return;
        };
        if outcomes.iter().all(|outcome| outcome.contiguous_seq >= ship.last_seq) {
            let now_ms = self.clock.now_ms();
            let with_lag = |lag_ms| watermark::of_message(ship.last_seq, closed_ms, lag_ms, ship.lag_at_ms, now_ms);
            stream.applied = watermark::merge(stream.applied, with_lag(ship.unacked_lag_ms));
            if outcomes.iter().all(|outcome| outcome.rows_quarantined_now == 0) {
                stream.complete = watermark::merge(stream.complete, with_lag(ship.lag_ms));
            }
        }
    }

    /// Advances the RPO and the watermarks of the peer's idle streams.
    pub(crate) fn on_heartbeat(
        &self,
        from: &RegionIdentity,
        grants: &Grants,
        heartbeat: &Heartbeat,
    ) -> Result<HeartbeatResponse> {
        let view = self.catalog.view();
        check_peer(&view, from)?;
        let (now_ms, now) = (self.clock.now_ms(), self.clock.monotonic());
        let transit_ms = now_ms.saturating_sub(heartbeat.at_ms);
        let mut all = self.reported.lock();
        let mut extend = |idle: &IdleStream| {
            let table = view.table_by_id(TableId(idle.table))?;
            let link = table
                .links
                .get(&from.name)
                .filter(|_| grants.allow(&from.name, &table.name))?;
            let is_open = matches!(link.state(), LinkState::Enabled | LinkState::Paused);
            let streams = all.get_mut(&LinkKey::new(table, &from.name, link))?;
            let stream = streams.get_mut(&idle.tablet)?;
            // INV-43: the sender's word that this region has the records does not count. It may have lost them.
            if !is_open || link.token != idle.token || stream.complete.seq < idle.last_seq {
                return None;
            }
            if heartbeat.at_ms > 0 && stream.complete.seq == idle.last_seq {
                stream.lag_ms = transit_ms;
                (stream.lag_exact, stream.at) = (transit_ms <= EXACT_LAG_TRANSIT_MS_MAX, now);
                let quiet = watermark::of_message(idle.last_seq, idle.through_ms, 0, heartbeat.at_ms, now_ms);
                stream.applied = watermark::merge(stream.applied, quiet);
                stream.complete = watermark::merge(stream.complete, quiet);
            }
            Some(idle.tablet)
        };
        Ok(HeartbeatResponse {
            responded_at_ms: now_ms,
            known: heartbeat.streams.iter().filter_map(&mut extend).collect(),
        })
    }

    /// Returns the current RPO of every stream, and drops the entries of links that no longer exist.
    pub(crate) fn rpo_reports(&self) -> Vec<RpoReport> {
        let view = self.catalog.view();
        let now = self.clock.monotonic();
        let mut all = self.reported.lock();
        all.retain(|key, _| linked_table(&view, key).is_some());
        let reports = all.iter().flat_map(|(key, streams)| {
            let table = linked_table(&view, key)
                .map(|table| table.name.clone())
                .unwrap_or_default();
            streams.iter().map(move |(tablet, reported)| RpoReport {
                table: table.clone(),
                peer: key.peer.clone(),
                tablet: *tablet,
                start: reported.range.start.clone(),
                end: reported.range.end.clone(),
                rpo_ms: reported
                    .lag_ms
                    .saturating_add(millis_up(now.saturating_sub(reported.at))),
                rpo_exact: reported.lag_exact,
                applied: reported.applied,
                complete: reported.complete,
            })
        });
        reports.collect()
    }
}

/// The link's table, if the link still exists.
fn linked_table<'a>(view: &'a CatalogView, key: &LinkKey) -> Option<&'a TableRecord> {
    let table = view.table_by_id(key.table)?;
    let link = table.links.get(&key.peer)?;
    (link.link == key.number).then_some(table)
}

/// Validates the sender, link and header. Returns the link and the overlapping tablets in key order.
fn validate(view: &CatalogView, ship: &Ship) -> Result<(LinkKey, Vec<(TabletId, RowRange)>)> {
    check_peer(view, &ship.from)?;
    let missing = |why: String| {
        Error::new(ErrorKind::FailedPrecondition, Reason::LinkMissing, why)
            .object(format!("table {}", ship.table))
            .action(format!(
                "if this persists, run in region {}: tidemark replication disable {} --peer {} --local-only",
                ship.from.name, ship.table, view.region_name
            ))
    };
    let table = view
        .table(&ship.table)
        .ok_or_else(|| missing(format!("region {} has no such table", view.region_name)))?;
    let link = table.links.get(&ship.from.name).ok_or_else(|| {
        missing(format!(
            "region {} does not replicate the table with the sender",
            view.region_name
        ))
    })?;
    if link.peer != ship.from.region {
        return Err(missing(format!(
            "region {}'s link is with {}",
            view.region_name, link.peer
        )));
    }
    check_current(view, link, ship)?;
    if !link.was_established() {
        let why = format!("region {} has not finished enabling replication", view.region_name);
        return Err(Error::new(ErrorKind::FailedPrecondition, Reason::LinkNotReady, why)
            .object(format!("table {}", ship.table)));
    }
    check_table_ids(view, table, link, ship)?;
    check_not_rolled_back(view, link, &ship.from.name)?;
    if ship.first_seq == 0 || ship.first_seq > ship.last_seq || ship.range.is_empty() {
        return Err(corrupt("empty sequence range or row range"));
    }
    let tablets: Vec<(TabletId, RowRange)> = view
        .overlapping(table.id, &ship.range)
        .into_iter()
        .map(|tablet| (tablet.id, tablet.range.clone()))
        .collect();
    if tablets.is_empty() {
        Err(Error::internal("a table's tablets do not cover every row"))
    } else {
        Ok((LinkKey::new(table, &ship.from.name, link), tablets))
    }
}

/// INV-42: rejects a message of an earlier link, and any message once the link has expired.
fn check_current(view: &CatalogView, link: &LinkRecord, ship: &Ship) -> Result<()> {
    let why = match (link.token == ship.token, link.state().is_expired()) {
        (true, false) => return Ok(()),
        (true, true) => "the link has expired",
        (false, _) => "the message belongs to another link than the one",
    };
    let message = format!("{why} in region {}", view.region_name);
    Err(Error::new(ErrorKind::FailedPrecondition, Reason::LinkBroken, message).object(format!("table {}", ship.table)))
}

/// INV-42: table names are matched only when the link is created. Rejects a message from or for an earlier table of the
/// same name, such as one that was in flight while the table was recreated.
fn check_table_ids(view: &CatalogView, table: &TableRecord, link: &LinkRecord, ship: &Ship) -> Result<()> {
    if ship.to_table == table.id && link.peer_table == Some(ship.from_table) {
        return Ok(());
    }
    let (here, there) = (&view.region_name, &ship.from.name);
    let linked = link.peer_table.map_or("none".to_owned(), |table| table.to_string());
    let why = format!(
        "the message is from {} in region {there} to {} in region {here}, but the link joins {linked} and {}",
        ship.from_table, ship.to_table, table.id
    );
    Err(Error::new(ErrorKind::FailedPrecondition, Reason::LinkBroken, why).object(format!("table {}", ship.table)))
}

/// Decompresses and decodes a message's batch, on a blocking thread if it is large.
async fn unpack(ship: &Ship, link: u64) -> Result<ShipBatch> {
    let (codec, records, declared) = (ship.codec, ship.records.clone(), ship.records_bytes);
    let job = move || {
        let encoded = decompress(codec, &records, declared)?;
        let records = decode_batch(&encoded).map_err(|error| match error {
            Malformed::NEWER => newer_data("the ship batch has a format that this release does not know"),
            error => corrupt(&error.to_string()),
        })?;
        let bounds = records.first().map(|r| r.seq).zip(records.last().map(|r| r.seq));
        // Sequence numbers increase strictly, so the count matches the range only if there is no gap.
        let bounds = bounds.filter(|(first, last)| last - first < records.len() as u64);
        let decoded = decode_records(records.clone());
        for (record, decoded) in records.iter().zip(&decoded.records) {
            // INV-119: the origin could read it, so it is not damaged. Once acknowledged, it would never be sent again.
            if matches!(decoded, Decoded::Unreadable(_))
                && record.unreadable.is_none()
                && let Err(Malformed(why)) = FeedEntry::decode(&record.body)
            {
                return Err(newer_data(format!(
                    "feed record {} is from a newer release: {why}",
                    record.seq
                )));
            }
        }
        Ok::<_, Error>((decoded, bounds))
    };
    let (decoded, bounds) = if ship.records_bytes > SHIP_COST_BYTES_MIN {
        tidemark_runtime::spawn_blocking(job)
            .await
            .map_err(|error| Error::internal(format!("decoding task failed: {error}")))??
    } else {
        job()?
    };
    if decoded.coalescible_len() < decoded.records.len() {
        let message = "the records of a ship batch expand to more than can be applied at once";
        return Err(Error::invalid(Reason::RequestTooLarge, message));
    }
    // INV-44: only the start of a stream may precede the first record. Any other gap would be marked as applied and
    // never shipped again.
    let covered = |first: u64| ship.first_seq == first || (ship.first_seq == 1 && first > 1);
    if !bounds.is_some_and(|(first, last)| covered(first) && last == ship.last_seq) {
        return Err(corrupt("the records do not match the header's sequence range"));
    }
    Ok(ShipBatch {
        stream: StreamId {
            region: ship.from.region,
            tablet: ship.tablet.0,
        },
        link,
        range: ship.range.clone(),
        first_seq: ship.first_seq,
        last_seq: ship.last_seq,
        acked_seq: ship.acked_seq,
        prev_hlc: ship.prev_hlc,
        decoded,
    })
}
