//! The driver of reads over key ranges: `Scan`, `Aggregate`, `Count`, `DigestRanges` and Arrow Flight.
//!
//! ```text
//! Query::plan     validates the request and divides its ranges into one part per tablet
//! PartQueue       hands out the parts in order; the part of a tablet that has split is replaced by its children's
//! Walk            reads a few parts at a time, and yields a part's result only once it is whole
//! Query::respond  streams the messages, with keepalives
//! ```
//! A part that fails contributes nothing, so each row counts once however often its tablet splits or changes leader.
//!
//! The work is one future. It is dropped when the caller disconnects or the deadline passes, which cancels the local
//! scans and resets the streams from other nodes, so that those stop too.

use crate::context::{ServiceContext, TableView};
use crate::convert::{read_filter, row_ranges};
use crate::data::history::prepare_read;
use crate::data::read::replica_choice;
use crate::rpc::admission::{Permit, ScanPermit};
use crate::rpc::call::{Call, STALL_TIMEOUT, start_stream};
use crate::rpc::decoding::Slot;
use crate::rpc::errors::Failure;
use crate::rpc::forward::{Forwarding, Hop, ReplicaChoice, at_leader, tablet_split};
use bytes::Bytes;
use futures::future::{Join, Ready, join, ready};
use futures::stream::{FuturesUnordered, StreamExt};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::aggregate::Accumulator;
use tidemark_base::limits::{AGGREGATE_TABLETS_MAX, AGGREGATE_TABLETS_PER_NODE};
use tidemark_base::{Error, ErrorKind, NodeId, ReadFilter, ReadSpec, Reason, Result, RowRange, TabletId};
use tidemark_catalog::TabletRecord;
use tidemark_proto::v1::{self, data_client::DataClient};
use tidemark_tablet::Tablet;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Status, Streaming};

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
    /// The row ranges to read. An empty list selects all rows.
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
fn clip(ranges: &[RowRange], rows: &RowRange) -> Vec<RowRange> {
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
    /// The query's parts, in key order.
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
        Query::plan_for(context, call, selection, None).await
    }

    /// Plans a query like [`Query::plan`], but leaves out all tablets except `only`, if that is set.
    pub(super) async fn plan_for(
        context: &ServiceContext,
        call: &Call,
        selection: Selection<'_>,
        only: Option<TabletId>,
    ) -> std::result::Result<Query, Failure> {
        let replicas = replica_choice(selection.consistency)?;
        let mut spec = ReadSpec {
            ranges: row_ranges(selection.ranges)?,
            ..ReadSpec::default()
        };
        spec.normalize()?;
        let all = [RowRange::all()];
        let ranges = if spec.ranges.is_empty() {
            &all[..]
        } else {
            &spec.ranges[..]
        };
        let prepare = |table: &TableView| {
            let filter = read_filter(selection.filter, &table.schema, &table.name)?;
            let part = |tablet: &TabletRecord| Part::of(tablet, ranges, &tablet.range);
            let parts = match only {
                Some(id) => Vec::from_iter(part(tablet_of(table, id)?)),
                None => table.view.tablets_of(table.id).filter_map(part).collect(),
            };
            Ok(Query {
                context: context.clone(),
                call: call.clone(),
                table: table.clone(),
                replicas: replicas.for_filter(&filter),
                filter,
                parts,
                now_micros: selection.now_micros.max(context.clock.now_micros()),
                permit: ScanPermit::default(),
            })
        };
        context.with_table(selection.table, prepare).await
    }

    /// The number of parts to read at a time.
    pub(super) fn concurrency(&self) -> usize {
        concurrency(&self.parts, self.replicas, self.context.identity.node)
    }

    /// Reads a part on a replica that the consistency level allows. See [`at_leader`] for `local` and `remote`.
    pub(super) async fn read_part<T: Send, LF, RF>(
        &self,
        part: &Part,
        local: impl Fn(Tablet) -> LF + Sync,
        remote: impl Fn(DataClient<Channel>, Hop) -> RF + Sync,
    ) -> std::result::Result<T, Failure>
    where
        LF: Future<Output = Result<T>> + Send,
        RF: Future<Output = std::result::Result<T, Status>> + Send,
    {
        let policy = Forwarding::read(self.replicas);
        let (result, _) = at_leader(&self.context, &self.call, &part.tablet, policy, local, remote).await?;
        Ok(result)
    }

    /// Waits until a local replica may be read: for its read index if necessary, and only then for the scan permit.
    pub(super) async fn admit(&self, replica: &Tablet) -> Result<Arc<Permit>> {
        prepare_read(&self.context, &self.call, replica, self.replicas, self.filter.as_of).await?;
        self.permit().await
    }

    /// The scan permit, which the parts that are being read share.
    pub(super) async fn permit(&self) -> Result<Arc<Permit>> {
        self.permit.take(&self.context.admission, &self.call.principal).await
    }

    /// Adds the cells of a local replica to an accumulator from `new`.
    pub async fn reduce<A>(&self, replica: Tablet, mut spec: ReadSpec, new: impl Fn() -> A) -> Result<A>
    where
        A: Accumulator + Send + 'static,
    {
        let permit = self.admit(&replica).await?;
        // Callers build filters of their own, but the time and the selector are those of the query.
        spec.filter.as_of = self.filter.as_of;
        spec.filter.selector = self.filter.selector.clone();
        // INV-105: a request can run for a day.
        let now_micros = self.now_micros.max(replica.now_micros());
        if let Some(out) = replica.aggregate_in_memory(&mut spec, now_micros, new())? {
            return Ok(out);
        }
        let start = |slot| replica.aggregate(spec.clone(), now_micros, new(), (permit.clone(), slot));
        self.decode(&replica, start).await
    }

    /// Runs a read of a local replica within the node's memory for decoding (INV-131). It may be started twice.
    pub(super) async fn decode<T, F: Future<Output = Result<T>>>(
        &self,
        replica: &Tablet,
        start: impl Fn(Slot) -> F,
    ) -> Result<T> {
        if !replica.reads_need_memory() {
            return Box::pin(start(Slot::default())).await;
        }
        let decoding = &self.context.admission.decoding;
        // Boxed to keep the future of an inline read small.
        Box::pin(decoding.run(&self.call.principal, start)).await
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

/// A few parts for each node that is expected to serve one: the tablet's preferred leader, or `own` if it may.
fn concurrency(parts: &[Part], replicas: ReplicaChoice, own: NodeId) -> usize {
    let server = |part: &Part| {
        if replicas != ReplicaChoice::Leader && part.tablet.is_on(own) {
            Some(own)
        } else {
            part.tablet.replicas.first().copied()
        }
    };
    let nodes: BTreeSet<NodeId> = parts.iter().filter_map(server).collect();
    (nodes.len().max(1) * AGGREGATE_TABLETS_PER_NODE).min(AGGREGATE_TABLETS_MAX)
}

/// The tablet that a request names.
fn tablet_of(table: &TableView, id: TabletId) -> Result<&TabletRecord> {
    if table.view.retired.contains_key(&id) {
        return Err(tablet_split(id));
    }
    let found = table.view.tablets_of(table.id).find(|tablet| tablet.id == id);
    found.ok_or_else(|| {
        let message = format!("table {} has no tablet {}", table.name, id.0);
        Error::new(ErrorKind::NotFound, Reason::TabletNotFound, message)
            .action("refresh the table's routing, or omit the tablet")
    })
}

/// The parts that remain to be read.
pub(super) struct PartQueue {
    /// The next one is at the front, or with `reverse` at the back.
    parts: VecDeque<Part>,
    reverse: bool,
}

impl PartQueue {
    /// With `reverse`, the last part is read first.
    pub(super) fn new(parts: Vec<Part>, reverse: bool) -> PartQueue {
        debug_assert!(
            parts.is_sorted_by(|a, b| a.tablet.range.start <= b.tablet.range.start),
            "the parts are in key order"
        );
        let parts = parts.into();
        PartQueue { parts, reverse }
    }

    pub(super) fn pop(&mut self) -> Option<Part> {
        if self.reverse {
            self.parts.pop_back()
        } else {
            self.parts.pop_front()
        }
    }

    /// Makes `part` the next one.
    pub(super) fn put_back(&mut self, part: Part) {
        if self.reverse {
            self.parts.push_back(part);
        } else {
            self.parts.push_front(part);
        }
    }

    /// Continues with the children of `part` if `failure` says that its tablet has split. Otherwise returns `failure`.
    pub(super) fn follow_split(
        &mut self,
        query: &Query,
        part: &Part,
        failure: Failure,
    ) -> std::result::Result<(), Failure> {
        let table = query
            .context
            .after_split(&query.call, &query.table, part.tablet.id, failure)?;
        let mut children = table.view.overlapping(table.id, &part.tablet.range);
        if !self.reverse {
            children.reverse();
        }
        children
            .into_iter()
            .filter_map(|child| Part::of(child, &part.ranges, &child.range))
            .for_each(|child| self.put_back(child));
        Ok(())
    }
}

/// Reads all parts of a query, a few at a time. `F` reads one part.
pub(super) struct Walk<'a, F: Future> {
    query: &'a Query,
    waiting: PartQueue,
    concurrency: usize,
    /// The parts of `reads`.
    started: BTreeMap<TabletId, Part>,
    reads: FuturesUnordered<Join<Ready<TabletId>, F>>,
}

impl<'a, T, F: Future<Output = std::result::Result<T, Failure>>> Walk<'a, F> {
    /// Starts the parts in key order, or with `reverse` in descending order.
    pub(super) fn new(query: &'a Query, concurrency: usize, reverse: bool) -> Self {
        Walk {
            query,
            waiting: PartQueue::new(query.parts.clone(), reverse),
            concurrency,
            started: BTreeMap::new(),
            reads: FuturesUnordered::new(),
        }
    }

    /// The next part to finish, with its result. `start` begins to read a part, or returns `None` to skip it. It is
    /// passed to each call so that it can depend on the results so far.
    pub(super) async fn next(
        &mut self,
        mut start: impl FnMut(&Part) -> Option<F>,
    ) -> std::result::Result<Option<(Part, T)>, Failure> {
        loop {
            while self.reads.len() < self.concurrency
                && let Some(part) = self.waiting.pop()
            {
                if let Some(read) = start(&part) {
                    self.reads.push(join(ready(part.tablet.id), read));
                    self.started.insert(part.tablet.id, part);
                }
            }
            let Some((tablet, outcome)) = self.reads.next().await else {
                return Ok(None);
            };
            let part = self.started.remove(&tablet).expect("each read has its part");
            match outcome {
                Ok(result) => return Ok(Some((part, result))),
                Err(failure) => self.waiting.follow_split(self.query, &part, failure)?,
            }
        }
    }

    /// The least row of the tablets whose results are still to come.
    pub(super) fn first_unfinished_row(&self) -> Option<Bytes> {
        let parts = self.started.values().chain(&self.waiting.parts);
        parts.map(|part| &part.tablet.range.start).min().cloned()
    }
}

/// Reads another node's response, until `add` returns true for the message that completes it.
pub(super) async fn receive<T>(
    mut messages: Streaming<T>,
    mut add: impl FnMut(T) -> std::result::Result<bool, Status>,
) -> std::result::Result<(), Status> {
    loop {
        let message = messages.message().await?.ok_or_else(truncated)?;
        if add(message)? {
            // Dropping an open stream would reset it, and the server limits resets.
            let _ = messages.message().await;
            return Ok(());
        }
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

#[cfg(test)]
mod tests {
    use super::*;

    fn range(start: &str, end: Option<&str>) -> RowRange {
        RowRange {
            start: start.to_owned().into(),
            end: end.map(|end| end.to_owned().into()),
        }
    }

    #[test]
    fn ranges_are_clipped_to_the_tablet() {
        let tablet = range("f", Some("p"));
        let ranges = [range("a", Some("c")), range("d", Some("g")), range("o", None)];
        assert_eq!(
            clip(&ranges, &tablet),
            vec![range("f", Some("g")), range("o", Some("p"))]
        );
        assert!(clip(&[range("", Some(""))], &tablet).is_empty());
    }

    #[test]
    fn concurrency_grows_with_the_nodes_that_serve() {
        let parts = |nodes: u64| {
            let part = |id: u64| {
                let replicas = (id..id + 3).map(|node| NodeId(node % nodes)).collect();
                let tablet = TabletRecord::new(TabletId(id), tidemark_base::TableId(1), RowRange::all(), replicas);
                let ranges = Vec::new();
                Part { tablet, ranges }
            };
            (0..100).map(part).collect::<Vec<_>>()
        };
        let at_leaders = |nodes| concurrency(&parts(nodes), ReplicaChoice::Leader, NodeId(0));
        assert_eq!([1, 3, 9, 50].map(at_leaders), [4, 12, 36, 64]);
        assert_eq!(concurrency(&parts(3), ReplicaChoice::Fresh, NodeId(0)), 4);
    }
}
