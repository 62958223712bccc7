//! `ReadChanges`: follows the change logs of all tablets of a table, and merges them into one stream (ADR 102).
//!
//! ```text
//! each position:   open ──► read ──► read ──► wait ──► read …        `page` runs each step on the tablet's leader
//! the stream:      a checkpoint once all have opened, then their messages, and a checkpoint every second
//! ```
//! Any number of positions may wait, but only a few read at a time, which bounds the memory. A position advances only
//! after its messages have been sent, so a checkpoint never covers more than the client has received.
//!
//! New writes come first (INV-164). Only one position at a time reads a snapshot, and none does while another is behind
//! in its log. Otherwise the snapshots of quiet tablets would leave a busy tablet too small a share of the stream.
//!
//! Each read is a task, so that it finishes and releases the node's memory for reading while the stream waits for its
//! client. A page with a large cell holds one of the slots for those until it has been sent (INV-161).

mod message;
pub(super) mod page;

use crate::context::{ServiceContext, TableView};
use crate::convert::{read_timestamps, row_range};
use crate::data::history::last_hlc_before;
use crate::data::query::{Query, Responses, Selection, Sink};
use crate::rpc::admission::LARGE_MESSAGE_BYTES;
use crate::rpc::call::{Call, DATA_TIMEOUT, STALL_TIMEOUT};
use crate::rpc::errors::Failure;
use bytes::Bytes;
use futures::stream::{FuturesUnordered, StreamExt};
use page::{Page, Step};
use prost::Message;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::{ClusterVersion, CopyUse, Error, ErrorKind, Reason, Result, RowRange};
use tidemark_catalog::TableRecord;
use tidemark_proto::v1::{self, read_changes_request::Start};
use tidemark_tablet::{ChangePosition, ChangeRead, ChangeToken};
use tokio::task::JoinSet;

/// The method's name in metrics.
pub const METHOD: &str = "Data.ReadChanges";

const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(1);
/// The pages that one stream reads or holds at a time.
const READS_MAX: usize = 4;
/// The positions that one stream opens at a time.
const OPENS_MAX: usize = 32;
/// An idle position is confirmed this often, times the number of positions, so that a stream costs at most about 200
/// requests a second.
const WAIT_PER_POSITION: Duration = Duration::from_millis(5);
const WAIT_MIN: Duration = Duration::from_secs(1);
/// The least time between two waits of a position. A busy tablet's changes are then read in batches.
const WAIT_INTERVAL: Duration = Duration::from_millis(10);
/// How long a position waits before it asks again for its turn to read a snapshot.
const TURN_INTERVAL: Duration = Duration::from_millis(100);

/// Handles `ReadChanges`.
pub async fn read_changes(
    context: &ServiceContext,
    call: &Call,
    request: v1::ReadChangesRequest,
) -> std::result::Result<Responses<v1::ReadChangesResponse>, Failure> {
    let selection = Selection {
        table: &request.table,
        ranges: &[],
        filter: None,
        consistency: v1::Consistency::Linearizable.into(),
        now_micros: 0,
    };
    // Also waits for a view in which the log has been turned on.
    context.with_table(&request.table, |table| Ok(check_on(table)?)).await?;
    let query = Query::plan(context, call, selection).await?;
    let positions = start_positions(&request, &query.table)?;
    let work = move |query, out| async move {
        let mut stream = Stream {
            query: &Arc::new(query),
            out: &out,
            heals_gaps: request.heal_gaps,
            progress: BTreeMap::new(),
        };
        stream.open(positions).await?;
        stream.follow().await
    };
    Ok(query.respond(METHOD, v1::ReadChangesResponse::default, work).await)
}

fn record_of(table: &TableView) -> Result<&TableRecord> {
    table.view.table_or_error(&table.name)
}

fn check_on(table: &TableView) -> Result<()> {
    if table.schema.changes_ms.is_some() {
        return Ok(());
    }
    let error = Error::new(
        ErrorKind::FailedPrecondition,
        Reason::ChangesOff,
        "the table keeps no change log",
    );
    let action = format!("turn it on: tidemark table alter {} --changes 6h", table.name);
    Err(error.object(format!("table {}", table.name)).action(action))
}

fn start_positions(request: &v1::ReadChangesRequest, table: &TableView) -> Result<Vec<ChangePosition>> {
    let invalid = |message: String| Error::invalid(Reason::RequestInvalid, message);
    let rows = request.range.as_ref().map_or(Ok(RowRange::all()), row_range)?;
    if rows.is_empty() {
        return Err(invalid("the range of rows is empty".into()).action("its end is exclusive"));
    }
    let token = match &request.start {
        None => return Ok(vec![ChangePosition::at_end(rows, false)]),
        Some(Start::Snapshot(with_snapshot)) => return Ok(vec![ChangePosition::at_end(rows, *with_snapshot)]),
        Some(Start::FromMicros(micros)) => return Ok(vec![ChangePosition::after(rows, last_hlc_before(*micros))]),
        Some(Start::Backfill(timestamps)) => {
            let record = record_of(table)?;
            table
                .view
                .check_shared_version(record, ClusterVersion::BOUNDED_HEALS, "a backfill")?;
            return Ok(vec![ChangePosition::backfill(
                rows,
                read_timestamps(Some(*timestamps))?,
            )]);
        }
        Some(Start::Token(token)) => token,
    };
    if request.range.is_some() {
        return Err(invalid("a token has its own rows".into()).action("leave out the range"));
    }
    let restart = "start without a token; a snapshot brings the rows that the table has now";
    let token = ChangeToken::decode(token)
        .map_err(|error| invalid(format!("this is not the token of a change stream: {}", error.0)).action(restart))?;
    if token.history != record_of(table)?.history {
        let message = "the token is of another table, or of this one before it was created again or restored";
        return Err(invalid(message.into()).action(restart));
    }
    Ok(token.positions)
}

/// What the client has been sent of some rows.
struct Progress {
    position: ChangePosition,
    read_through_micros: i64,
    complete_through_micros: i64,
}

/// Decides which position may read a page of a snapshot. A position is identified by its first row.
#[derive(Default)]
struct SnapshotTurn {
    /// The positions whose last read has ended before the end of their log.
    behind: BTreeSet<Bytes>,
    holder: Option<Bytes>,
}

impl SnapshotTurn {
    /// Returns whether the position's next read may include a page of its snapshot.
    fn take(&mut self, position: &ChangePosition) -> bool {
        // A backfill follows no log, so its tablets can be read at the same time.
        if position.is_backfill() {
            return true;
        }
        let start = &position.rows().start;
        let is_free = self.holder.is_none() && self.behind.iter().all(|behind| behind == start);
        if is_free && position.has_snapshot() {
            self.holder = Some(start.clone());
            return true;
        }
        false
    }

    /// Records the end of a read, and returns whether the position has had the turn.
    fn release(&mut self, position: &ChangePosition, is_behind: bool) -> bool {
        let start = &position.rows().start;
        if is_behind {
            self.behind.insert(start.clone());
        } else {
            self.behind.remove(start);
        }
        self.holder.take_if(|holder| holder == start).is_some() || position.is_backfill()
    }
}

struct Stream<'a> {
    query: &'a Arc<Query>,
    out: &'a Sink<v1::ReadChangesResponse>,
    heals_gaps: bool,
    /// The progress in each range of rows, keyed by the range's first row.
    progress: BTreeMap<Bytes, Progress>,
}

impl Stream<'_> {
    /// Reaches the leader of every position. A client takes the first checkpoint as a sign that the region serves.
    async fn open(&mut self, positions: Vec<ChangePosition>) -> std::result::Result<(), Failure> {
        let table = &self.query.table;
        let mut unopened = VecDeque::new();
        for position in positions {
            let tablets = table.view.overlapping(table.id, position.rows());
            unopened.extend(tablets.into_iter().map(|tablet| position.within(&tablet.range)));
        }
        let mut opening = FuturesUnordered::new();
        loop {
            while opening.len() < OPENS_MAX
                && let Some(position) = unopened.pop_front()
            {
                opening.push(run_step(
                    self.query,
                    position,
                    Step::Wait(Duration::ZERO),
                    Duration::ZERO,
                ));
            }
            let Some(page) = opening.next().await else {
                return self.checkpoint().await;
            };
            let (before, page) = page?;
            unopened.extend(self.advance(&before, &page));
        }
    }

    async fn follow(&mut self) -> std::result::Result<(), Failure> {
        let (query, was_readable) = (self.query, self.is_readable());
        let mut ready = VecDeque::from_iter(self.progress.values().map(|each| each.position.clone()));
        let mut reads = JoinSet::new();
        let mut waits = FuturesUnordered::new();
        let mut checkpoints = tokio::time::interval(CHECKPOINT_INTERVAL);
        checkpoints.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        checkpoints.reset();
        let mut turn = SnapshotTurn::default();
        loop {
            while reads.len() < READS_MAX
                && let Some(position) = ready.pop_front()
            {
                let read = ChangeRead {
                    heals_gaps: self.heals_gaps,
                    is_log_only: !turn.take(&position),
                };
                reads.spawn(read_page(query.clone(), position, Step::Read(read)));
            }
            let mut awaits_turn = false;
            let (before, page) = tokio::select! {
                biased;
                _ = checkpoints.tick() => {
                    if was_readable && !self.is_readable() {
                        let message = "this region's copy of the table is no longer complete";
                        return Err(Error::unavailable(Reason::Interrupted, message, CHECKPOINT_INTERVAL).into());
                    }
                    self.checkpoint().await?;
                    continue;
                }
                Some(page) = waits.next() => page?,
                Some(page) = reads.join_next() => {
                    let failed = |error| Error::internal(format!("a read of changes failed: {error}"));
                    let (before, page) = page.map_err(failed)??;
                    let had_turn = turn.release(&before, page.is_behind);
                    awaits_turn = !had_turn && !page.is_behind && page.position.has_snapshot();
                    (before, page)
                }
            };
            let gap = self.send(&page).await?;
            ready.extend(self.advance(&before, &page));
            if let Some(gap) = gap {
                self.checkpoint().await?;
                return Err(message::gap_error(&gap, &query.table.name).into());
            }
            if page.has_more && awaits_turn {
                waits.push(run_step(
                    query,
                    page.position,
                    Step::Wait(Duration::ZERO),
                    TURN_INTERVAL,
                ));
            } else if page.has_more {
                ready.push_back(page.position);
            } else {
                let timeout = WAIT_MIN.max(WAIT_PER_POSITION * self.progress.len() as u32);
                waits.push(run_step(query, page.position, Step::Wait(timeout), WAIT_INTERVAL));
            }
        }
    }

    /// Sends a page's messages. Returns the gap that ends the stream, if it has one.
    async fn send(&self, page: &Page) -> Result<Option<v1::ChangeGap>> {
        let mut gap = None;
        for encoded in &page.messages {
            let decoded = v1::ReadChangesResponse::decode(encoded.clone());
            let mut message = decoded.map_err(|error| Error::internal(format!("a page of changes: {error}")))?;
            if !self.heals_gaps {
                gap = gap.or(message.gaps.pop());
            }
            self.out.send(message).await?;
        }
        if page.large_slot.is_some() {
            self.out.drain().await?;
        }
        Ok(gap)
    }

    /// Records a page's position. If its tablet has split, returns the old position for the other rows.
    fn advance(&mut self, before: &ChangePosition, page: &Page) -> Option<ChangePosition> {
        let earlier = self.progress.get(&before.rows().start);
        let (read, complete) = earlier.map_or((0, 0), |it| (it.read_through_micros, it.complete_through_micros));
        let mut store = |position: &ChangePosition, read_through_micros, complete_through_micros| {
            let progress = Progress {
                position: position.clone(),
                read_through_micros,
                complete_through_micros,
            };
            self.progress.insert(position.rows().start.clone(), progress);
        };
        let read_through_micros = page.read_through_micros.max(read);
        store(&page.position, read_through_micros, page.complete_through_micros);
        let start = page.position.rows().end.clone()?;
        let rest = before.within(&RowRange { start, end: None });
        if rest.rows().is_empty() {
            return None;
        }
        store(&rest, read, complete);
        Some(rest)
    }

    async fn checkpoint(&self) -> std::result::Result<(), Failure> {
        let (table, all) = (&self.query.table, self.progress.values());
        let token = ChangeToken {
            history: record_of(table)?.history.clone(),
            positions: all.clone().map(|each| each.position.clone()).collect(),
        };
        let least = |time: fn(&Progress) -> i64| all.clone().map(time).min().unwrap_or(0);
        let checkpoint = v1::ChangeCheckpoint {
            token: token.encode(),
            read_through_micros: least(|each| each.read_through_micros),
            complete_through_micros: least(|each| each.complete_through_micros),
            snapshots_pending: all.clone().filter(|each| each.position.has_snapshot()).count() as u32,
            region: table.view.region_name.clone(),
        };
        let message = v1::ReadChangesResponse {
            checkpoint: Some(checkpoint),
            ..v1::ReadChangesResponse::default()
        };
        Ok(self.out.send(message).await?)
    }

    /// A client that can choose should not stay in a region that misses writes (INV-88).
    fn is_readable(&self) -> bool {
        let view = self.query.context.catalog.view();
        let table = view.tables.get(&self.query.table.id);
        table.is_none_or(|table| table.state(view.region).allows(CopyUse::Read))
    }
}

/// Reads a page, and reserves a slot for it if it has a large cell.
async fn read_page(
    query: Arc<Query>,
    position: ChangePosition,
    read: Step,
) -> std::result::Result<(ChangePosition, Page), Failure> {
    let (position, mut page) = run_step(&query, position, read, Duration::ZERO).await?;
    if page.messages.iter().all(|message| message.len() <= LARGE_MESSAGE_BYTES) {
        return Ok((position, page));
    }
    let admission = &query.context.admission;
    if let Ok(slot) = admission.large_page(&query.call.principal, Duration::ZERO).await {
        page.large_slot = Some(slot);
        return Ok((position, page));
    }
    // Any number of streams may wait for a slot, so they must not keep their pages meanwhile.
    drop(page);
    let slot = admission.large_page(&query.call.principal, STALL_TIMEOUT).await?;
    let (position, mut page) = run_step(&query, position, read, Duration::ZERO).await?;
    page.large_slot = Some(slot);
    Ok((position, page))
}

/// Runs one step after `delay`, and returns its page with the position that it started from.
async fn run_step(
    query: &Query,
    position: ChangePosition,
    step: Step,
    delay: Duration,
) -> std::result::Result<(ChangePosition, Page), Failure> {
    if !delay.is_zero() {
        tokio::time::sleep(delay).await;
    }
    let call = query.call.renewed(DATA_TIMEOUT);
    let table = &query.table;
    let page = page::run(&query.context, &call, &table.name, table.id.0, &position, step).await?;
    Ok((position, page))
}
