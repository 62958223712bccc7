//! `Scan`: reads the tablets that overlap the ranges one at a time and returns their cells as one stream.
//!
//! ```text
//! segments:   one per tablet, in the scan's direction; a tablet that has split is replaced by its children
//! local:      read index -> a blocking thread reads the engine -> a short channel -> the stream
//! inline:     with a small row limit, first an attempt to read one short message from memory, without that thread
//! remote:     the same Scan with `tablet` and the token set, sent to the leader -> its messages are relayed
//! keepalive:  a segment that produces nothing for 500 ms sends an empty message with the last resume token
//! ```
//! Each tablet is read from its own snapshot. The stream ends early if the client disconnects, if the client does not
//! read for a minute (or for a second, while other scans wait for memory), or on the first error. The error is always
//! delivered as the last message, however late the client reads it, and the client can resume with the last token
//! (ADR 27).

use crate::context::{ServiceContext, has_split};
use crate::data::history::prepare_read;
use crate::data::query::{Part, PartQueue, Query, Selection};
use crate::data::read::{FamilyNames, blocking};
use crate::data::scan_message::Assembler;
use crate::data::scan_position::{ScanPosition, TabletRead};
use crate::data::scan_sink::{ClientSink, MESSAGES_BUFFERED, Message, relay};
use crate::rpc::admission::Permit;
use crate::rpc::call::{Call, DATA_TIMEOUT, spawn_stream, start_stream};
use crate::rpc::damage::await_successor;
use crate::rpc::errors::{Failure, from_status};
use crate::rpc::forward::{Forwarding, ReplicaChoice, at_leader, forwarded_request};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::{Error, ErrorKind, NodeId, ReadSpec, Reason, Result, TabletId};
use tidemark_proto::v1;
use tidemark_runtime::SharedClock;
use tidemark_runtime::blocking::{BlockingSender, blocking_channel};
use tidemark_tablet::{Access, Tablet};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

/// The greatest row limit of a scan that is first tried inline.
const INLINE_ROWS_MAX: u64 = 1_024;
/// With more cells, it restarts on a blocking thread.
const INLINE_CELLS_MAX: usize = 2_048;

/// Handles `Scan`: validates the request, opens the first tablet and spawns a task for the rest.
pub async fn scan(
    context: &ServiceContext,
    call: &Call,
    request: v1::ScanRequest,
) -> std::result::Result<ReceiverStream<Message>, Failure> {
    let mut scan = Scan::plan(context, call, request).await?;
    // Open the first tablet before the stream starts, so that the most common errors are returned as a plain status.
    let first = scan.open_next(call).await?;
    // One extra slot is reserved for the final status.
    let (sender, receiver) = mpsc::channel(MESSAGES_BUFFERED + 1);
    let (admission, is_small, errors) = (context.admission.clone(), scan.is_small(), sender.clone());
    let work = async move {
        let out = ClientSink::new(
            sender,
            scan.request.resume_token.clone(),
            admission,
            scan.query.call.principal.clone(),
        );
        let outcome = scan.run(first, out).await;
        if let Err(failure) = &outcome {
            tracing::debug!(error = %failure.error, "scan ended");
        }
        outcome
    };
    if is_small {
        start_stream("scan", errors, &receiver, work).await;
    } else {
        spawn_stream("scan", errors, work);
    }
    Ok(ReceiverStream::new(receiver))
}

/// Where a segment is read.
enum Source {
    Local(Tablet),
    Remote(Box<Streaming<v1::ScanResponse>>, Option<v1::Redirect>),
}

/// A segment that is ready to be read.
struct OpenSegment {
    segment: Part,
    read: TabletRead,
    source: Source,
    permit: Arc<Permit>,
}

struct Scan {
    query: Query,
    request: v1::ScanRequest,
    /// The filter, direction and limit. Each segment has its own ranges.
    spec: ReadSpec,
    segments: PartQueue,
    /// The replicas that have failed this scan with `REPLICA_DAMAGED`.
    damaged: BTreeSet<(TabletId, NodeId)>,
    /// The position at the start of the current segment. `request` has the same token.
    position: ScanPosition,
}

impl Scan {
    async fn plan(
        context: &ServiceContext,
        call: &Call,
        request: v1::ScanRequest,
    ) -> std::result::Result<Scan, Failure> {
        let selection = Selection {
            table: &request.table,
            ranges: &request.ranges,
            filter: request.filter.as_ref(),
            consistency: request.consistency,
            now_micros: 0,
        };
        let only = (request.tablet != 0).then_some(TabletId(request.tablet));
        let mut query = Query::plan_for(context, call, selection, only).await?;
        // The filter and the parts are moved, because a copy would add to the cost of every short scan.
        let spec = ReadSpec {
            filter: std::mem::take(&mut query.filter),
            reverse: request.reverse,
            rows_limit: (request.rows_limit > 0).then_some(request.rows_limit),
            ..ReadSpec::default()
        };
        Ok(Scan {
            position: ScanPosition::of(&request)?,
            segments: PartQueue::new(std::mem::take(&mut query.parts), request.reverse),
            damaged: BTreeSet::new(),
            query,
            request,
            spec,
        })
    }

    async fn run(&mut self, first: Option<OpenSegment>, mut out: ClientSink) -> std::result::Result<(), Failure> {
        let mut next = first;
        while let Some(OpenSegment {
            segment,
            read,
            source,
            permit,
        }) = next
        {
            let node = match &source {
                Source::Remote(_, Some(redirect)) => NodeId(redirect.node),
                _ => self.query.context.identity.node,
            };
            let outcome = match source {
                Source::Local(tablet) => self
                    .read_local(tablet, read, permit, &mut out)
                    .await
                    .map_err(Failure::from),
                Source::Remote(stream, redirect) => {
                    // Release the permit after this segment: finding the next tablet's leader may take a while.
                    let _permit = permit;
                    relay_remote(*stream, redirect, &mut out).await
                }
            };
            if let Err(failure) = outcome {
                let has_successor = self.has_successor(&segment, node, &failure.error).await?;
                // The rest of a row must come from the same snapshot, so only the client can resume inside one.
                if !has_successor || out.row_continues {
                    return Err(failure);
                }
                self.segments.put_back(segment);
            }
            out.release_slot();
            self.position.advance(&out.token)?;
            self.request.resume_token = out.token.clone();
            next = self.open_next(&self.query.call.renewed(DATA_TIMEOUT)).await?;
        }
        Ok(())
    }

    /// True if a segment that failed on `node` can continue elsewhere: on the tablet's children, or on the replica that
    /// takes over from a damaged one.
    async fn has_successor(&mut self, segment: &Part, node: NodeId, error: &Error) -> Result<bool> {
        let Query {
            context, call, table, ..
        } = &self.query;
        if has_split(&context.catalog.view(), table.id, segment.tablet.id) {
            return Ok(is_replica_failure(error));
        }
        let is_damaged = error.reason() == Reason::ReplicaDamaged && !call.forwarded;
        if !is_damaged || !self.damaged.insert((segment.tablet.id, node)) {
            return Ok(false);
        }
        let call = call.renewed(DATA_TIMEOUT);
        await_successor(context, &call, &segment.tablet, node, error.clone()).await?;
        Ok(true)
    }

    /// Opens the next segment that has something left to read.
    async fn open_next(&mut self, call: &Call) -> std::result::Result<Option<OpenSegment>, Failure> {
        while let Some(segment) = self.segments.pop() {
            let Some(read) = self.position.remaining(&self.spec, &segment.ranges) else {
                continue;
            };
            match self.open(&segment, read, call).await {
                Ok(open) => return Ok(Some(open)),
                Err(failure) => self.segments.follow_split(&self.query, &segment, failure)?,
            }
        }
        Ok(None)
    }

    /// Finds the replica that serves a segment and, for a linearizable scan, waits for its read index. The scan permit
    /// is acquired only afterwards.
    async fn open(&self, segment: &Part, read: TabletRead, call: &Call) -> std::result::Result<OpenSegment, Failure> {
        let context = &self.query.context;
        // A local read would choose the damaged replica again, until the node has reported it.
        let replicas = if self.damaged.contains(&(segment.tablet.id, context.identity.node)) {
            ReplicaChoice::Leader
        } else {
            self.query.replicas
        };
        let as_of = self.spec.filter.as_of;
        let local = |replica: Tablet| async move {
            prepare_read(context, call, &replica, replicas, as_of).await?;
            Ok(Source::Local(replica))
        };
        let remote = |mut client: v1::data_client::DataClient<_>, hop| {
            let request = v1::ScanRequest {
                tablet: segment.tablet.id.0,
                ..self.request.clone()
            };
            async move {
                let stream = client
                    .scan(forwarded_request(context, request, hop))
                    .await?
                    .into_inner();
                Ok(Source::Remote(Box::new(stream), None))
            }
        };
        let policy = Forwarding::read(replicas);
        let (source, redirect) = at_leader(context, call, &segment.tablet, policy, local, remote).await?;
        let source = match source {
            Source::Remote(stream, _) => Source::Remote(stream, redirect),
            local_source => local_source,
        };
        let permit = self.query.permit().await?;
        Ok(OpenSegment {
            segment: segment.clone(),
            read,
            source,
            permit,
        })
    }

    fn is_small(&self) -> bool {
        (1..=INLINE_ROWS_MAX).contains(&self.request.rows_limit)
    }

    fn assembler(&self, tablet: &Tablet, read: &TabletRead) -> Assembler {
        let names = FamilyNames::of(tablet.schema().as_deref().unwrap_or(&self.query.table.schema));
        Assembler::new(self.request.packed, names, self.position.request, read)
    }

    /// All cells of a segment, if they are few and in memory. The blocking read reports any error of the engine.
    fn read_inline(&self, tablet: &Tablet, read: &TabletRead) -> Result<Option<Assembler>> {
        let store = tablet.store()?;
        let Ok(mut cursor) = store.read(&read.spec, tablet.now_micros(), Access::InMemory) else {
            return Ok(None);
        };
        tablet.check_history(read.spec.filter.as_of)?;
        let mut assembler = self.assembler(tablet, read);
        for _ in 0..=INLINE_CELLS_MAX {
            let full_message = match cursor.advance() {
                Ok(true) => assembler.push(&cursor.cell(), cursor.column_versions(), Duration::ZERO),
                Ok(false) => return Ok(Some(assembler)),
                Err(_) => break,
            };
            if full_message.is_some() {
                break;
            }
        }
        Ok(None)
    }

    /// Reads a segment inline, or else on a blocking thread.
    async fn read_local(
        &self,
        tablet: Tablet,
        read: TabletRead,
        permit: Arc<Permit>,
        out: &mut ClientSink,
    ) -> Result<()> {
        let inline_reads = &self.query.context.inline_reads;
        if self.is_small()
            && let Some(mut assembler) = inline_reads.attempt_scan(|| self.read_inline(&tablet, &read))?
        {
            return match assembler.finish() {
                Some(message) => out.send(message).await,
                None => Ok(()),
            };
        }
        let mut slot = None;
        if tablet.reads_need_memory() {
            slot = Some(
                self.query
                    .context
                    .admission
                    .decoding
                    .scan(&self.query.call.principal)
                    .await?,
            );
            out.is_decoding = true;
        }
        let (sender, receiver) = blocking_channel(2);
        let row_continues = read.spec.resume_after.is_some();
        let reader = Reader {
            assembler: self.assembler(&tablet, &read),
            spec: read.spec,
            clock: self.query.context.clock.clone(),
            tablet,
        };
        let reading = tokio::spawn(blocking(move || {
            // The thread holds the permit and the slot until it finishes, even if the client has disconnected.
            let _held = (permit, slot);
            reader.run(&sender)
        }));
        relay(receiver, row_continues, out).await?;
        reading
            .await
            .map_err(|error| Error::internal(format!("a scan failed on its blocking thread: {error}")))?
    }
}

/// Relays a segment's messages from another node.
async fn relay_remote(
    mut stream: Streaming<v1::ScanResponse>,
    mut redirect: Option<v1::Redirect>,
    out: &mut ClientSink,
) -> std::result::Result<(), Failure> {
    while let Some(mut message) = stream.message().await.map_err(|status| remote_failure(&status))? {
        message.redirect = redirect.take();
        out.send(message).await?;
    }
    Ok(())
}

/// True if the replica that was being read has stopped or become unreachable.
fn is_replica_failure(error: &Error) -> bool {
    error.kind() == ErrorKind::Unavailable && error.reason() != Reason::ClientStalled
}

/// Converts the failure of a remote segment. A scan has no side effects, so an unknown outcome becomes retryable.
fn remote_failure(status: &Status) -> Failure {
    let failure = from_status(status);
    match failure.error.kind() {
        ErrorKind::UnknownOutcome => {
            let message = format!("lost the connection to a tablet's leader: {}", failure.error.message());
            Error::unavailable(Reason::Interrupted, message, Duration::from_millis(100))
                .action("repeat the request with the last resume token")
                .into()
        }
        _ => failure,
    }
}

/// Reads one segment from the engine on a blocking thread.
struct Reader {
    tablet: Tablet,
    spec: ReadSpec,
    assembler: Assembler,
    clock: SharedClock,
}

impl Reader {
    fn run(mut self, out: &BlockingSender<v1::ScanResponse>) -> Result<()> {
        let store = self.tablet.store()?;
        let yielder = tidemark_runtime::Yielder::for_scan();
        let keep_reading = || {
            yielder.yield_if_due();
            !out.is_closed()
        };
        let mut cursor = store.read(&self.spec, self.tablet.now_micros(), Access::Cancellable(&keep_reading))?;
        self.tablet.check_history(self.spec.filter.as_of)?;
        let mut now = self.clock.monotonic();
        while cursor.advance()? {
            // The engine calls `keep_reading` only between runs, which can be thousands of cells.
            yielder.yield_if_due();
            // Only the start of a row can close a message by age, and reading the clock costs as much as a cell.
            if cursor.is_row_start() {
                now = self.clock.monotonic();
            }
            if let Some(message) = self.assembler.push(&cursor.cell(), cursor.column_versions(), now) {
                self.check_later_snapshots()?;
                if out.send(message).is_err() {
                    return Ok(());
                }
            }
        }
        self.check_later_snapshots()?;
        if let Some(message) = self.assembler.finish() {
            // The send fails only if the client is gone.
            let _ = out.send(message);
        }
        Ok(())
    }

    /// A read with a row selector takes further snapshots as it goes on, and GC may have removed history before those.
    fn check_later_snapshots(&self) -> Result<()> {
        if self.spec.filter.selector.selects_all() {
            return Ok(());
        }
        self.tablet.check_history(self.spec.filter.as_of)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_interrupted_scan_may_be_resumed() {
        let failure = remote_failure(&Status::unavailable("reset"));
        assert_eq!(
            (failure.error.kind(), failure.error.reason()),
            (ErrorKind::Unavailable, Reason::Interrupted)
        );
    }
}
