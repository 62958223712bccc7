//! [`Job`]: one leader's access to a rollup and its source.

use crate::takeover::Watermarks;
use bytes::Bytes;
use futures::{Stream, StreamExt};
use std::ops::Range;
use std::time::Duration;
use tidemark_base::aggregate::{Buckets, GroupKey, Stats, unpack_groups};
use tidemark_base::limits::MAX_SKEW_MS;
use tidemark_base::rollup::{Rollup, STATUS_FAMILY, STATUS_ROW, Status};
use tidemark_base::{ClusterVersion, CopyState, CopyUse, Error, ErrorKind, Reason, ReplicationMode, Result, TabletId};
use tidemark_catalog::{CatalogView, EXPIRY_MARGIN_MICROS, Ownership, RollupTables, TableRecord};
use tidemark_proto::replication::ArrivalsRequest;
use tidemark_proto::v1::{self, mutation::Mutation};
use tidemark_replication::Receipt;
use tidemark_services::rpc::call::{Call, DATA_TIMEOUT, QUERY_TIMEOUT};
use tidemark_services::rpc::errors::{from_status, from_wire};
use tidemark_services::{ServiceContext, data};
use tidemark_tablet::Tablet;

/// A write commits within this time of its leader's last confirmation, or never.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(4);
/// After this long, no earlier write can commit any more (INV-137).
pub(crate) const WRITES_ENDED_AFTER: Duration = COMMIT_TIMEOUT.saturating_add(Duration::from_millis(4 * MAX_SKEW_MS));
/// The clock of a tablet's leader differs from this node's clock by less than this.
pub(crate) const CLOCK_MARGIN_MICROS: i64 = 4 * MAX_SKEW_MS as i64 * 1_000;
const WRITE_ATTEMPTS: usize = 4;
/// How long a step waits for the peers to confirm its cells. It covers two round trips to a distant peer.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(2);
/// While the rollup's own table lags by more, a former owner's buckets may still arrive and replace newer ones.
const OWN_LAG_MICROS_MAX: i64 = 60_000_000;

/// What a worker relies on. It is replaced when any of this changes.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Assignment {
    pub(crate) table: String,
    rollup: Rollup,
    /// When the definition was given, in microseconds.
    pub(crate) defined_at: i64,
    /// The rollup's first tablet, and the term in which this node leads it.
    leadership: (TabletId, u64),
    /// See [`Status::run`]. `None` if another region computes the rollup.
    pub(crate) run: Option<String>,
}

#[derive(Clone)]
pub(crate) struct Job {
    pub(crate) context: ServiceContext,
    pub(crate) assignment: Assignment,
    pub(crate) buckets: Buckets,
    tablet: Tablet,
}

/// The first buckets that retention has left whole.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Retention {
    /// In the source, by its TTL.
    pub(crate) source_from: i64,
    /// In the source, by the shorter TTLs that it has had.
    pub(crate) raised_from: i64,
    /// The first bucket that retention has left whole in the rollup.
    pub(crate) kept_from: i64,
}

/// What the source has received since some time.
#[derive(Clone, Debug, Default)]
pub(crate) struct Received {
    /// When the tablets were asked. The reply covers every write that was acknowledged before this time.
    pub(crate) asked_at: i64,
    /// When the tablets had replied.
    pub(crate) at: i64,
    /// No further write gets an arrival time before this time; 0 if a tablet could not promise that.
    pub(crate) closed_until: i64,
    /// By the time `at`, the source had every write that any region committed before this time; 0 if that is unknown.
    pub(crate) complete_until: i64,
    /// The same for the writes of the peers alone, if the source is active-active.
    pub(crate) peers_until: Option<i64>,
    /// The source's tablets keep the record in every region, so the rollup can move without missing a write.
    pub(crate) is_recorded_everywhere: bool,
    pub(crate) writes: Vec<Written>,
}

/// Some buckets that may have received readings.
#[derive(Clone, Debug)]
pub(crate) struct Written {
    /// The buckets. The range is not empty.
    pub(crate) times: Range<i64>,
    /// No such reading has arrived later than this.
    pub(crate) arrived_at: i64,
}

impl Job {
    /// This node's job for the table, if it has one.
    pub(crate) fn of(context: &ServiceContext, view: &CatalogView, table: &TableRecord) -> Option<Job> {
        let rollup = table.rollup.clone()?;
        let first = view.tablets_of(table.id).next()?.id;
        let tablet = context.tablets.get(first).filter(Tablet::is_leader)?;
        let epoch = |table: &TableRecord| table.owner().map_or(0, |ownership| ownership.epoch);
        let source_epoch = view.table(&rollup.source).map_or(0, epoch);
        let link = Receipt::link_of(view, table.id);
        let run = format!("{}/{:x}/{source_epoch:x}/{link:x}", view.region_name, epoch(table));
        let is_elsewhere = matches!(view.rollup_here(table), Ok(None));
        Some(Job {
            context: context.clone(),
            buckets: rollup.buckets().ok()?,
            assignment: Assignment {
                table: table.name.clone(),
                rollup,
                defined_at: table.rollup_stamp.ms as i64 * 1_000,
                leadership: (first, tablet.group().leadership().term),
                run: (!is_elsewhere).then_some(run),
            },
            tablet,
        })
    }

    pub(crate) fn rollup(&self) -> &Rollup {
        &self.assignment.rollup
    }

    pub(crate) fn now(&self) -> i64 {
        self.context.clock.now_micros()
    }

    /// The exclusive end of the bucket that contains this time.
    pub(crate) fn bucket_end(&self, micros: i64) -> i64 {
        self.buckets.containing(micros).to.saturating_add(1)
    }

    /// The start of the bucket that contains `micros`.
    pub(crate) fn bucket_start(&self, micros: i64) -> i64 {
        self.buckets.containing(micros).from
    }

    /// The bucket that contains `micros`.
    pub(crate) fn bucket(&self, micros: i64) -> Range<i64> {
        self.bucket_start(micros)..self.bucket_end(micros)
    }

    /// Fails unless the job is still this node's.
    fn own_table<'a>(&self, view: &'a CatalogView) -> Result<&'a TableRecord> {
        let table = view.table_or_error(&self.assignment.table)?;
        match Job::of(&self.context, view, table) {
            Some(job) if job.assignment == self.assignment => Ok(table),
            _ => Err(moved()),
        }
    }

    /// The rollup's tables in a view. Also fails unless both copies can be read.
    pub(crate) fn tables<'a>(&self, view: &'a CatalogView) -> Result<(&'a TableRecord, RollupTables<'a>)> {
        let table = self.own_table(view)?;
        let tables = view.rollup_here(table)?.ok_or_else(moved)?;
        for copy in [table, tables.source] {
            // It has its own rows. The others arrive like late writes, because no bucket becomes final meanwhile.
            if copy.state(view.region) != CopyState::Merging {
                copy.check((view.region, &view.region_name), CopyUse::Read)?;
            }
        }
        // A peer can change the definition, and so could read all of the source (INV-65).
        let source = &tables.source.name;
        let mut peers = table.known_regions().filter(|peer| view.peers.contains_key(*peer));
        if let Some(peer) = peers.find(|peer| !self.context.replicator.is_granted(peer, source)) {
            let message = format!("region {peer} shares the rollup, and may not replicate its source");
            let action = format!("tidemark access grant replicate --to region:{peer} --table {source}");
            return Err(Error::new(ErrorKind::PermissionDenied, Reason::AccessDenied, message).action(action));
        }
        Ok((table, tables))
    }

    /// Returns the first buckets that retention has left whole as of now, by this node's view of the catalog. Refresh
    /// the view first if it matters.
    pub(crate) fn retention(&self) -> Result<Retention> {
        let view = self.context.catalog.view();
        let (_, tables) = self.tables(&view)?;
        let now = self.now();
        self.context.check_clock()?;
        let first_after = |micros: i64| self.bucket_end(micros.max(0) - 1);
        let first_kept = |ttl: Option<i64>| first_after(ttl.map_or(0, |ttl| now - ttl + EXPIRY_MARGIN_MICROS));
        Ok(Retention {
            source_from: first_kept(tables.source_family.settings.ttl_micros),
            raised_from: first_after(tables.source_family.stamps.expired_until_ms as i64 * 1_000),
            kept_from: first_kept(tables.family.ttl_micros),
        })
    }

    /// The time up to which this region has the writes of all others; 0 if that is unknown.
    pub(crate) async fn received_until(&self) -> Result<i64> {
        let (view, now) = (self.context.catalog.view(), self.now());
        let (table, tables) = self.tables(&view)?;
        if self.watermark(&view, table).await? < now - OWN_LAG_MICROS_MAX {
            return Ok(0);
        }
        Ok(self.watermark(&view, tables.source).await?.min(now))
    }

    /// Asks the source's tablets what has arrived at `since` or later. Returns `None` if the tablets keep no record
    /// of that, because the region has yet to finalize its upgrade.
    pub(crate) async fn received_since(&self, since: i64) -> Result<Option<Received>> {
        let view = self.context.catalog.view();
        let (_, tables) = self.tables(&view)?;
        if view.version < ClusterVersion::ARRIVALS {
            return Ok(None);
        }
        let watermark = self.watermark(&view, tables.source).await?;
        let family = &tables.source_family.settings;
        let asked_at = self.now();
        let close_until = asked_at - CLOCK_MARGIN_MICROS;
        let request = ArrivalsRequest {
            family: family.id.0,
            since_ms: since.max(0).unsigned_abs() / 1_000,
            close_ms: close_until.max(0).unsigned_abs() / 1_000,
        };
        let reply = self.context.replicator.arrivals(&tables.source.name, request).await?;
        let mut closed_until = 0;
        if reply.is_closed {
            closed_until = request.close_ms as i64 * 1_000;
        }
        let mut writes = Vec::new();
        for span in reply.spans {
            // A rollup has no buckets before 1970, and has yet to compute the buckets of the future.
            let start = span.start.max(0);
            let end = span.end.min(asked_at);
            if start < end {
                writes.push(Written {
                    times: self.bucket_start(start)..self.bucket_end(end - 1),
                    arrived_at: span.arrived_ms.saturating_mul(1_000).try_into().unwrap_or(i64::MAX),
                });
            }
        }
        let is_passive = |ownership: &Ownership| ownership.mode == ReplicationMode::ActivePassive;
        let peers_take_writes = !tables.source.owner().is_some_and(is_passive);
        Ok(Some(Received {
            asked_at,
            at: self.now(),
            closed_until,
            complete_until: watermark.min(closed_until),
            peers_until: peers_take_writes.then_some(watermark),
            is_recorded_everywhere: tables.source.versions.shared >= ClusterVersion::ARRIVALS,
            writes,
        }))
    }

    async fn watermark(&self, view: &CatalogView, table: &TableRecord) -> Result<i64> {
        if table.state(view.region) != CopyState::Complete {
            return Ok(0);
        }
        if table.links.is_empty() {
            return Ok(i64::MAX);
        }
        Ok(self.watermarks(&table.name).await?.into_values().min().unwrap_or(0))
    }

    pub(crate) async fn watermarks(&self, table: &str) -> Result<Watermarks> {
        if self.context.catalog.view().table_or_error(table)?.links.is_empty() {
            return Ok(Watermarks::new());
        }
        let links = self.context.replicator.status(Some(table), false).await?.into_iter();
        Ok(links.map(|link| (link.peer, link.complete_through_micros)).collect())
    }

    /// True if the peers have all cells that were written so far.
    pub(crate) async fn is_replicated(&self) -> Result<bool> {
        let view = self.context.catalog.view();
        let (table, _) = self.tables(&view)?;
        if table.links.is_empty() {
            return Ok(true);
        }
        let receipt = Receipt {
            table: table.id,
            epoch: view.schema(table.id).map_or(0, |schema| schema.epoch),
            owner_epoch: 0,
            link: Receipt::link_of(&view, table.id),
            issued_ms: self.context.clock.now_ms(),
            covers_earlier: true,
            ranges: vec![tidemark_base::RowRange::all()],
        };
        let timeout = self.context.catalog.allow_for_delay(CONFIRM_TIMEOUT);
        let pending = self.context.replicator.wait_for_peers(&receipt, timeout).await;
        Ok(pending.is_none())
    }

    fn call(&self, timeout: Duration) -> Call {
        Call::new(&self.context.clock, &Default::default(), timeout)
    }

    /// A request for the totals of each bucket and column of the source.
    pub(crate) fn source_request(&self, times: &Range<i64>) -> v1::AggregateRequest {
        let (rollup, mut request) = (self.rollup(), self.rollup_request(times));
        request.table.clone_from(&rollup.source);
        if !rollup.columns.is_empty() {
            let qualifiers = rollup.columns.clone();
            let filter = Some(v1::qualifier_filter::Filter::Exact(v1::Qualifiers { qualifiers }));
            request.filter.get_or_insert_default().qualifier = Some(v1::QualifierFilter { filter });
        }
        request
    }

    /// Returns a request for the totals of each bucket and column of the rollup's own cells.
    pub(crate) fn rollup_request(&self, times: &Range<i64>) -> v1::AggregateRequest {
        v1::AggregateRequest {
            table: self.assignment.table.clone(),
            filter: Some(v1::Filter {
                families: vec![self.rollup().family.clone()],
                timestamps: Some(wire_times(times)),
                ..Default::default()
            }),
            interval: Some(tidemark_services::convert::aggregate::wire_interval(
                self.rollup().interval,
            )),
            timezone: self.rollup().timezone.clone(),
            packed: true,
            ..Default::default()
        }
    }

    pub(crate) async fn aggregate(&self, request: v1::AggregateRequest) -> Result<Groups> {
        let call = self.call(QUERY_TIMEOUT);
        let messages = Box::pin(data::aggregate::aggregate(&self.context, &call, request)).await;
        Ok(Groups(Some(messages.map_err(|failure| failure.error)?)))
    }

    pub(crate) async fn scan(
        &self,
        request: v1::ScanRequest,
    ) -> Result<impl Stream<Item = Result<v1::ScanResponse>> + Unpin + use<>> {
        let messages = Box::pin(data::scan::scan(&self.context, &self.call(QUERY_TIMEOUT), request)).await;
        let messages = messages.map_err(|failure| failure.error)?;
        Ok(messages.map(|message| message.map_err(|status| from_status(&status).error)))
    }

    pub(crate) async fn status(&self) -> Result<Status> {
        let request = v1::ReadRequest {
            table: self.assignment.table.clone(),
            rows: vec![Bytes::from_static(STATUS_ROW)],
            filter: Some(v1::Filter {
                families: vec![STATUS_FAMILY.to_owned()],
                latest: Some(1),
                ..Default::default()
            }),
            ..Default::default()
        };
        let response = Box::pin(data::read::read(&self.context, &self.call(DATA_TIMEOUT), request)).await;
        let rows = response.map_err(|failure| failure.error)?.rows;
        let cells = rows.iter().flat_map(|row| &row.cells);
        Ok(Status::of_cells(cells.filter_map(|cell| match &cell.data {
            Some(v1::cell::Data::StringValue(text)) => Some((&cell.qualifier[..], text.as_str())),
            _ => None,
        })))
    }

    /// Changes cells of the status row at once. `None` deletes one.
    pub(crate) async fn write_status(&self, cells: impl IntoIterator<Item = (String, Option<String>)>) -> Result<()> {
        let change = |(qualifier, value): (String, Option<String>)| match value {
            Some(text) => put(STATUS_FAMILY, qualifier.into(), None, v1::put::Data::StringValue(text)),
            None => delete(STATUS_FAMILY, qualifier.into(), None),
        };
        let row = v1::RowMutation {
            row: Bytes::from_static(STATUS_ROW),
            mutations: cells.into_iter().map(change).collect(),
            delete_range: None,
        };
        self.write(vec![row]).await
    }

    /// Writes rows of the rollup. Whatever the outcome, none of them commits after it has returned.
    pub(crate) async fn write(&self, rows: Vec<v1::RowMutation>) -> Result<()> {
        let mut attempts = 0;
        loop {
            // INV-137: the deadline counts from before the confirmation, so it precedes a successor's start.
            let deadline_ms = self.context.clock.now_ms() + COMMIT_TIMEOUT.as_millis() as u64;
            self.context.check_clock()?;
            self.tablet.read_index().await?;
            self.own_table(&self.context.catalog.view())?;
            let Err(error) = self.attempt(rows.clone(), deadline_ms).await else {
                return Ok(());
            };
            tokio::time::sleep(WRITES_ENDED_AFTER).await;
            attempts += 1;
            if attempts == WRITE_ATTEMPTS {
                return Err(error);
            }
        }
    }

    async fn attempt(&self, rows: Vec<v1::RowMutation>, commit_deadline_ms: u64) -> Result<()> {
        let request = v1::WriteRequest {
            table: self.assignment.table.clone(),
            rows,
            commit_deadline_ms,
            ..Default::default()
        };
        let call = self.call(DATA_TIMEOUT);
        let writing = tokio::time::timeout(
            DATA_TIMEOUT,
            Box::pin(data::write::write(&self.context, &call, request)),
        );
        let timed_out = |_| tidemark_services::rpc::errors::deadline_exceeded(DATA_TIMEOUT);
        let response = writing.await.map_err(timed_out)?.map_err(|failure| failure.error)?;
        let mut errors = (response.failures.into_iter()).map(|failure| from_wire(&failure.error.unwrap_or_default()));
        // A bucket may reach the end of the rollup's own TTL at any moment.
        errors
            .find(|error| error.reason() != Reason::CellExpired)
            .map_or(Ok(()), Err)
    }
}

/// The result of an aggregation. It is `None` after the last message.
pub(crate) struct Groups(Option<data::query::Responses<v1::AggregateResponse>>);

impl Groups {
    /// Replaces `groups` with the next ones. Returns false at the end.
    pub(crate) async fn next(&mut self, groups: &mut Vec<(GroupKey, Stats)>) -> Result<bool> {
        groups.clear();
        let Some(messages) = &mut self.0 else { return Ok(false) };
        let message = messages.next().await.unwrap_or_else(|| Err(data::query::truncated()));
        let message = message.map_err(|status| from_status(&status).error)?;
        unpack_groups(&message.packed, |key, stats| groups.push((key, stats)))
            .map_err(|error| Error::internal(format!("an aggregate returned {error}")))?;
        if message.complete {
            self.0 = None;
        }
        Ok(true)
    }
}

fn moved() -> Error {
    let message = "the rollup has moved to another node or region";
    Error::new(ErrorKind::Unavailable, Reason::Superseded, message)
}

fn wire_times(times: &Range<i64>) -> v1::TimestampRange {
    v1::TimestampRange {
        start: Some(times.start),
        end: Some(times.end),
        any_year: true,
    }
}

pub(crate) fn put(family: &str, qualifier: Bytes, timestamp: Option<i64>, data: v1::put::Data) -> v1::Mutation {
    let put = v1::Put {
        family: family.to_owned(),
        qualifier,
        timestamp,
        data: Some(data),
    };
    v1::Mutation {
        mutation: Some(Mutation::Put(put)),
    }
}

/// Deletes one cell, or without a timestamp the whole column.
pub(crate) fn delete(family: &str, qualifier: Bytes, timestamp: Option<i64>) -> v1::Mutation {
    let delete = v1::DeleteFromColumn {
        family: family.to_owned(),
        qualifier,
        timestamps: timestamp.map(|at| wire_times(&(at..at + 1))),
    };
    v1::Mutation {
        mutation: Some(Mutation::DeleteFromColumn(delete)),
    }
}
