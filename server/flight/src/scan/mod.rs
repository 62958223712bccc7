//! `DoGet` of cells: a sequence of pages, each read by one tablet's replica (INV-84).
//!
//! ```text
//! position -> the tablet that holds it now -> one page, built locally or by the leader -> its batches, next position
//! ```
//! Only the position connects two pages, so a split or a leader change repeats at most one page, before any of it is
//! sent. No thread or snapshot is held while the caller reads.

mod forward;
mod memory;
mod position;

use crate::columns::{families, named, whole_families};
use crate::command::{Command, Key};
use crate::keys;
use crate::stream::{self, Batches, encode};
use arrow_array::RecordBatch;
use arrow_flight::FlightData;
use arrow_schema::SchemaRef;
use bytes::Bytes;
use memory::PageMemory;
use position::PositionJson;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;
use tidemark_arrow::layout::Form;
use tidemark_arrow::page::{Condition, PageBuilder, Position, Request, Selection};
use tidemark_base::{Error, ErrorKind, Reason, Result, RowRange, TimestampRange};
use tidemark_catalog::TabletRecord;
use tidemark_services::context::TableView;
use tidemark_services::data::query::{Query, Responses};
use tidemark_services::rpc::call::Call;
use tidemark_services::rpc::forward::{Forwarding, at_leader_on_channel};
use tidemark_services::{Failure, ServiceContext};
use tidemark_tablet::Tablet;
use tonic::transport::Channel;

/// How long a page is retried after its first failure. It covers an election, and leaves time to try another region.
const RETRY_MAX: Duration = Duration::from_secs(8);
/// How many keys a reversed scan looks up at a time.
const REVERSED_ROWS: u64 = 256;
/// The pause before a retry.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// The schema of a command whose columns are resolved. Fails if the command does not fit the table.
pub(crate) fn schema(table: &TableView, command: &Command) -> Result<SchemaRef> {
    Ok(selection(table, command)?.schema())
}

fn selection(table: &TableView, command: &Command) -> Result<Selection> {
    let families = families(table, command)?;
    let mut conditions = Vec::new();
    for condition in &command.conditions {
        let column = condition.column.as_deref().map(|name| families.resolve(name, None));
        conditions.push(Condition {
            column: column.transpose()?,
            filter: condition.filter(),
        });
    }
    let mut whole = whole_families(&families, command);
    whole.extend(command.records_of.clone());
    let request = Request {
        columns: named(&families, command)?,
        families: whole,
        form: command.form,
        row_type: command.row_type(),
        timestamps: TimestampRange::for_read(command.since.map(|time| time.0), command.until.map(|time| time.0))?,
        conditions,
        row_regex: command.row_regex.clone().filter(|regex| !regex.is_empty()),
        latest: command.latest,
    };
    Selection::new(&table.schema, request)
}

/// Streams the records of a command whose columns are resolved. A forwarded request gets one page.
pub(crate) async fn do_get(
    context: &ServiceContext,
    call: &Call,
    mut command: Command,
) -> std::result::Result<Responses<FlightData>, Failure> {
    // This also brings the catalog view up to date if it lacks a family.
    let check = |table: &TableView| schema(table, &command).map_err(Failure::from);
    context.with_table(&command.table, check).await?;
    let query = command.query(context, call).await?;
    let selection = Arc::new(selection(&query.table, &command)?);
    let after = command.after.take();
    let start = position::parse(after.as_ref(), query.table.id)?;
    // Other nodes must read the same families.
    if command.form == Form::Long {
        command.families = Some(whole_families(&families(&query.table, &command)?, &command));
    }
    let (schema, is_resumed) = (selection.schema(), after.as_ref().is_some_and(|after| !after.is_null()));
    let scan = move |query: Query| Scan {
        ranges: query.parts.iter().flat_map(|part| part.ranges.clone()).collect(),
        query,
        command,
        selection,
        was_large: AtomicBool::new(false),
    };
    if call.forwarded {
        let work = move |query, out| forward::serve(scan(query), start, out);
        return Ok(query.respond(stream::DO_GET, FlightData::default, work).await);
    }
    let run = move |query, out| async move {
        let scan = scan(query);
        if scan.command.reverse {
            scan.run_reversed(is_resumed.then_some(start), &out).await
        } else {
            scan.run(start, &out).await
        }
    };
    Ok(stream::respond(query, schema, after, run).await)
}

/// The messages of a page.
#[derive(Default)]
struct EncodedPage {
    batches: Vec<FlightData>,
    /// Where the next page starts; `None` if no rows remain.
    next: Option<Position>,
    memory: PageMemory,
}

impl EncodedPage {
    fn new(batches: Vec<FlightData>, next: Option<Position>, mut memory: PageMemory) -> EncodedPage {
        memory.shrink_to(batches.iter().map(|batch| batch.data_body.len()).sum());
        EncodedPage { batches, next, memory }
    }
}

struct Scan {
    query: Query,
    /// The scan's command, with `after` removed.
    command: Command,
    selection: Arc<Selection>,
    /// The selected rows, in key order.
    ranges: Vec<RowRange>,
    /// The last page that was read needed a slot for large cells.
    was_large: AtomicBool,
}

impl Scan {
    /// Reads the rows one by one, from the last. A position is within a row, or else just after the row that ended.
    async fn run_reversed(mut self, after: Option<Position>, out: &Batches) -> std::result::Result<(), Failure> {
        let mut rest = self.command.clone();
        if let Some(after) = after {
            let row = match after.timestamp {
                i64::MIN => after.row.slice(..after.row.len().saturating_sub(1)),
                _ => after.row.clone(),
            };
            if !self.ranges.iter().any(|range| range.contains(&row)) {
                let error = Error::invalid(Reason::RequestInvalid, "\"after\" is not a position of this scan");
                return Err(error.action("pass the app_metadata of the last batch unchanged").into());
            }
            self.run_row(&row, after, out).await?;
            rest.end = Some(Key(row));
        }
        loop {
            let mut rows = Vec::new();
            let (context, call) = (&self.query.context, &self.query.call);
            keys::for_each(context, call, &rest, &[], REVERSED_ROWS, |row| rows.push(row)).await?;
            let Some(last) = rows.last().cloned() else {
                return Ok(());
            };
            for row in rows {
                self.run_row(&row, Position::row_start(&row), out).await?;
            }
            rest.end = Some(Key(last));
        }
    }

    async fn run_row(&mut self, row: &Bytes, start: Position, out: &Batches) -> std::result::Result<(), Failure> {
        // A leader on another node gets the command.
        (self.ranges, self.command.rows) = (vec![RowRange::row(row)], Some(vec![Key(row.clone())]));
        self.run(start, out).await
    }

    async fn run(&self, start: Position, out: &Batches) -> std::result::Result<(), Failure> {
        let mut page = self.page_with_retries(start).await?;
        loop {
            let EncodedPage {
                mut batches,
                next,
                memory,
            } = page;
            let Some(next) = next else {
                return send(out, batches, memory).await;
            };
            if batches.is_empty() {
                // A caller that resumes need not search the same rows again.
                let empty = RecordBatch::new_empty(self.selection.schema());
                batches.push(encode(&empty, &PositionJson::from(next.without_stride()))?);
            }
            if memory.is_large() {
                send(out, batches, memory).await?;
                page = self.page_with_retries(next).await?;
                continue;
            }
            // The page is delivered even if the next one fails, so that every attempt of the caller makes progress.
            let mut reading = std::pin::pin!(self.page_with_retries(next));
            let mut sending = std::pin::pin!(send(out, batches, memory));
            page = tokio::select! {
                biased;
                sent = &mut sending => {
                    sent?;
                    reading.await?
                }
                read = &mut reading => {
                    sending.await?;
                    read?
                }
            };
        }
    }

    async fn page_with_retries(&self, start: Position) -> std::result::Result<EncodedPage, Failure> {
        let (clock, mut failed_at) = (&self.query.context.clock, None);
        loop {
            let failure = match self.page(start.clone()).await {
                Ok(page) => return Ok(page),
                Err(failure) => failure,
            };
            let (kind, now) = (failure.error.kind(), clock.monotonic());
            let is_transient = kind.is_retryable() || kind == ErrorKind::UnknownOutcome;
            if !is_transient || now >= *failed_at.get_or_insert(now) + RETRY_MAX {
                return Err(failure);
            }
            // The cause tells the caller more than a timeout would.
            if self.query.call.remaining() < 2 * RETRY_PAUSE {
                return Err(failure);
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    /// The first position from `start` on that is in a selected row.
    fn first_selected(&self, start: Position) -> Option<Position> {
        let has_ended = |range: &RowRange| range.end.as_ref().is_some_and(|end| *end <= start.row);
        let range = self.ranges.get(self.ranges.partition_point(has_ended))?;
        Some(if range.start <= start.row {
            start
        } else {
            Position::row_start(&range.start)
        })
    }

    /// Reads one page from the tablet that holds `start` in the current catalog view.
    async fn page(&self, start: Position) -> std::result::Result<EncodedPage, Failure> {
        let has_columns = !self.selection.family_ids().is_empty();
        let Some(start) = self.first_selected(start).filter(|_| has_columns) else {
            return Ok(EncodedPage::default());
        };
        let (query, start) = (&self.query, &start);
        let view = query.context.catalog.view();
        let tablet = view.route(query.table.id, &start.row).ok_or_else(|| self.dropped())?;
        let local = |replica: Tablet| self.read(replica, tablet, start);
        let remote = |channel: Channel, hop| forward::request(self, tablet, start, channel, hop);
        let policy = Forwarding::read(query.replicas);
        let served = at_leader_on_channel(&query.context, &query.call, tablet, policy, local, remote).await;
        self.check_families()?;
        let (page, _) = served?;
        let after_tablet = || tablet.range.end.as_deref().map(Position::row_start);
        let next = page.next.or_else(after_tablet);
        Ok(EncodedPage {
            next: next.and_then(|next| self.first_selected(next)),
            ..page
        })
    }

    /// Builds a page from a local replica. It has no next position at the end of the tablet.
    async fn read(&self, replica: Tablet, tablet: &TabletRecord, start: &Position) -> Result<EncodedPage> {
        let ranges: Vec<RowRange> = self.ranges.iter().map(|range| range.intersect(&tablet.range)).collect();
        let spec = self.selection.read_spec(&ranges, start);
        let mut memory = PageMemory::reserve(self).await?;
        let new = || PageBuilder::new(self.selection.clone(), start.clone(), memory.limits());
        let builder = self.query.reduce(replica, spec, new).await?;
        memory.cover(self, builder.bytes()).await?;
        let encoded = tidemark_runtime::spawn_blocking(move || encode_page(builder, memory)).await;
        encoded.map_err(|error| Error::internal(format!("cannot build a page of the scan: {error}")))?
    }

    /// Fails if the table or a selected family was dropped. A replica would return nothing for it, without an error.
    fn check_families(&self) -> Result<()> {
        let table = &self.query.table;
        let schema = self.query.context.catalog.view().schema(table.id);
        let schema = schema.ok_or_else(|| self.dropped())?;
        if self
            .selection
            .family_ids()
            .iter()
            .all(|id| schema.family(*id).is_some())
        {
            return Ok(());
        }
        let message = format!("a family of table {} was dropped during the scan", table.name);
        Err(Error::invalid(Reason::FamilyNotFound, message).action("start the scan again"))
    }

    fn dropped(&self) -> Error {
        let message = format!("table {} was dropped during the scan", self.query.table.name);
        Error::new(ErrorKind::NotFound, Reason::TableNotFound, message).action("list the tables: tidemark table list")
    }
}

fn encode_page(builder: PageBuilder, memory: PageMemory) -> Result<EncodedPage> {
    let page = builder.finish()?;
    let batches = page.batches.into_iter();
    let batches = batches.map(|batch| encode(&batch.records, &PositionJson::from(batch.next)));
    Ok(EncodedPage::new(batches.collect::<Result<_>>()?, page.next, memory))
}

async fn send(out: &Batches, batches: Vec<FlightData>, memory: PageMemory) -> std::result::Result<(), Failure> {
    for batch in batches {
        out.send_encoded(batch).await?;
    }
    if memory.is_large() {
        out.drain().await?;
    }
    Ok(())
}
