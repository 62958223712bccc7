//! What `Aggregate`, `Count` and Arrow Flight share: reducing cells on each tablet's replica, and a response stream
//! with keepalives.
//!
//! The work is one future. It is dropped when the caller disconnects or the deadline passes, which cancels the local
//! scans and resets the streams from other nodes, so that those stop too.

use crate::context::{ServiceContext, TableView};
use crate::convert::{read_filter, row_ranges};
use crate::data::read::replica_choice;
use crate::rpc::admission::ScanPermit;
use crate::rpc::call::{Call, STALL_TIMEOUT, start_stream};
use crate::rpc::errors::Failure;
use crate::rpc::forward::ReplicaChoice;
use std::time::Duration;
use tidemark_base::aggregate::Accumulator;
use tidemark_base::{Error, ErrorKind, ReadFilter, ReadSpec, Reason, Result, RowRange};
use tidemark_catalog::TabletRecord;
use tidemark_proto::v1;
use tidemark_tablet::Tablet;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

/// Number of messages buffered for the caller.
const MESSAGES_BUFFERED: usize = 2;
/// How often an empty message is sent while the work continues.
const KEEPALIVE_INTERVAL: Duration = Duration::from_millis(500);

/// A stream of responses.
pub type Responses<T> = ReceiverStream<std::result::Result<T, Status>>;

/// The fields of a request that select cells.
pub struct Selection<'a> {
    /// The table's name.
    pub table: &'a str,
    /// Empty selects all rows.
    pub ranges: &'a [v1::RowRange],
    /// `None` selects all cells.
    pub filter: Option<&'a v1::Filter>,
    /// A [`v1::Consistency`].
    pub consistency: i32,
    /// Cells that will have expired at this time are omitted too.
    pub now_micros: i64,
}

/// One tablet and its part of the requested ranges.
#[derive(Clone)]
pub struct Part {
    /// The tablet.
    pub tablet: TabletRecord,
    /// In key order, disjoint and not empty.
    pub ranges: Vec<RowRange>,
}

impl Part {
    /// The parts of the same ranges in a later view, in key order.
    pub fn divide(&self, table: &TableView) -> Vec<Part> {
        let tablets = table.view.overlapping(table.id, &self.tablet.range).into_iter();
        tablets
            .filter_map(|tablet| Part::of(tablet, &self.ranges, &tablet.range))
            .collect()
    }

    /// The part of `ranges` that lies in `rows`, if any.
    pub fn of(tablet: &TabletRecord, ranges: &[RowRange], rows: &RowRange) -> Option<Part> {
        let ranges = clip(ranges, rows);
        (!ranges.is_empty()).then(|| Part {
            tablet: tablet.clone(),
            ranges,
        })
    }
}

/// The parts of normalised ranges that lie in `rows`. It searches, because thousands of ranges meet thousands of
/// tablets.
pub(crate) fn clip(ranges: &[RowRange], rows: &RowRange) -> Vec<RowRange> {
    let before = ranges.partition_point(|range| range.end.as_ref().is_some_and(|end| *end <= rows.start));
    let starts_inside = |range: &&RowRange| rows.end.as_ref().is_none_or(|end| range.start < *end);
    let parts = ranges[before..]
        .iter()
        .take_while(starts_inside)
        .map(|range| range.intersect(rows));
    parts.filter(|range| !range.is_empty()).collect()
}

/// A validated request.
pub struct Query {
    /// The node's dependencies.
    pub context: ServiceContext,
    /// The request's deadline.
    pub call: Call,
    /// The table when the request began.
    pub table: TableView,
    /// Selects the cells.
    pub filter: ReadFilter,
    /// In key order.
    pub parts: Vec<Part>,
    /// Which replicas may be read.
    pub replicas: ReplicaChoice,
    /// The earliest time at which a tablet evaluates TTLs.
    pub now_micros: i64,
    permit: ScanPermit,
}

impl Query {
    /// Validates a selection and divides it among the tablets.
    pub async fn plan(
        context: &ServiceContext,
        call: &Call,
        selection: Selection<'_>,
    ) -> std::result::Result<Query, Failure> {
        let replicas = replica_choice(selection.consistency)?;
        let mut spec = ReadSpec {
            ranges: row_ranges(selection.ranges)?,
            ..ReadSpec::default()
        };
        spec.normalize()?;
        if spec.ranges.is_empty() {
            spec.ranges.push(RowRange::all());
        }
        let prepare = |table: &TableView| {
            let part = |tablet: &TabletRecord| Part::of(tablet, &spec.ranges, &tablet.range);
            Ok(Query {
                context: context.clone(),
                call: call.clone(),
                table: table.clone(),
                filter: read_filter(selection.filter, &table.schema, &table.name)?,
                parts: table.view.tablets_of(table.id).filter_map(part).collect(),
                replicas,
                now_micros: selection.now_micros.max(context.clock.now_micros()),
                permit: ScanPermit::default(),
            })
        };
        context.with_table(selection.table, prepare).await
    }

    /// The parts that replace `part`, in key order, if `failure` says that its tablet has split.
    pub fn after_split(&self, part: &Part, failure: Failure) -> std::result::Result<Vec<Part>, Failure> {
        let table = self
            .context
            .after_split(&self.call, &self.table, part.tablet.id, failure)?;
        Ok(part.divide(&table))
    }

    /// Adds the cells of a local replica to an accumulator from `new`.
    pub async fn reduce<A>(&self, replica: Tablet, spec: ReadSpec, new: impl Fn() -> A) -> Result<A>
    where
        A: Accumulator + Send + 'static,
    {
        if self.replicas == ReplicaChoice::Leader {
            self.context.read_index_waiters.confirm(&replica).await?;
        }
        let permit = self.permit.take(&self.context.admission, &self.call.principal).await?;
        // INV-105: a request can run for a day.
        let now_micros = self.now_micros.max(replica.now_micros());
        replica.aggregate(spec, now_micros, new, permit).await
    }

    /// Starts `work` and returns its messages, with one from `keepalive` twice a second.
    pub async fn respond<T, F>(
        self,
        method: &'static str,
        keepalive: impl Fn() -> T + Send + 'static,
        work: impl FnOnce(Query, Sink<T>) -> F,
    ) -> Responses<T>
    where
        T: Send + 'static,
        F: Future<Output = std::result::Result<(), Failure>> + Send + 'static,
    {
        // One extra slot is reserved for the final status.
        let (sender, receiver) = mpsc::channel(MESSAGES_BUFFERED + 1);
        let remaining = self.call.remaining();
        let work = work(self, Sink(sender.clone()));
        start_stream(method, sender.clone(), &receiver, async move {
            tokio::select! {
                biased;
                outcome = work => outcome,
                () = sender.closed() => Ok(()),
                () = tokio::time::sleep(remaining) => Err(timed_out(remaining).into()),
                () = send_keepalives(&sender, keepalive) => Ok(()),
            }
        })
        .await;
        ReceiverStream::new(receiver)
    }
}

/// Sends keepalives until the caller disconnects. A full buffer needs none.
async fn send_keepalives<T>(sender: &mpsc::Sender<std::result::Result<T, Status>>, keepalive: impl Fn() -> T) {
    while !sender.is_closed() {
        tokio::time::sleep(KEEPALIVE_INTERVAL).await;
        let _ = sender.try_send(Ok(keepalive()));
    }
}

/// Sends messages to the caller.
pub struct Sink<T>(mpsc::Sender<std::result::Result<T, Status>>);

impl<T> Sink<T> {
    /// Fails with `CLIENT_STALLED` if the caller has disconnected, or reads nothing for a minute.
    pub async fn send(&self, message: T) -> Result<()> {
        self.0
            .send_timeout(Ok(message), STALL_TIMEOUT)
            .await
            .map_err(|_| stalled())
    }

    /// Waits until no message is buffered. Fails like [`Sink::send`].
    pub async fn drain(&self) -> Result<()> {
        let room = tokio::time::timeout(STALL_TIMEOUT, self.0.reserve_many(MESSAGES_BUFFERED)).await;
        room.ok().and_then(|room| room.ok()).map(drop).ok_or_else(stalled)
    }
}

fn stalled() -> Error {
    let message = "the client disconnected or did not read for too long";
    Error::unavailable(Reason::ClientStalled, message, Duration::from_millis(100)).action("resume the request")
}

/// The status for another node's stream that ended before its last message. It counts as a lost connection.
pub fn truncated() -> Status {
    Status::unavailable("the stream ended before its last message")
}

fn timed_out(after: Duration) -> Error {
    let message = format!("the request timed out on the server after {} ms", after.as_millis());
    Error::new(ErrorKind::DeadlineExceeded, Reason::DeadlineExceeded, message)
        .action("use a longer deadline, or select fewer rows or a shorter time range")
}
