//! `Scan`: reads the tablets that overlap the ranges one at a time and returns their cells as one stream.
//!
//! ```text
//! segments:   one per tablet, in the scan's direction
//! local:      read index -> a blocking thread reads the engine -> a short channel -> the stream
//! remote:     the same Scan with `tablet` set, sent to the leader -> its messages are relayed
//! keepalive:  a segment that produces nothing for 500 ms sends an empty message with the resume key
//! ```
//! Each tablet is read from its own snapshot. The stream ends early if the client disconnects, if the client does not
//! read for a minute, or on the first error. The error is always delivered as the last message, however late the client
//! reads it, and the client can resume after the last complete row.

use crate::context::{ServiceContext, TableView};
use crate::convert::{filter, row_ranges};
use crate::data::read::{FamilyNames, blocking, replica_choice};
use crate::data::scan_message::{Assembler, RowCounter};
use crate::rpc::admission::{Permit, ScanPermit};
use crate::rpc::call::{Call, DATA_TIMEOUT, STALL_TIMEOUT, spawn_stream};
use crate::rpc::errors::{Failure, from_status};
use crate::rpc::forward::{Forwarding, ReplicaChoice, at_leader, forwarded_request};
use bytes::Bytes;
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::{Error, ErrorKind, ReadSpec, Reason, Result, RowRange, TabletId};
use tidemark_proto::v1;
use tidemark_runtime::SharedClock;
use tidemark_runtime::blocking::{BlockingSender, blocking_channel};
use tidemark_tablet::Tablet;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

/// Number of messages buffered between the reader and the client, about 256 KiB each.
const MESSAGES_BUFFERED: usize = 4;
/// An empty message is sent after this long without a message.
const KEEPALIVE_INTERVAL: Duration = Duration::from_millis(500);

type Message = std::result::Result<v1::ScanResponse, Status>;

/// Handles `Scan`: validates the request, opens the first tablet and spawns a task for the rest.
pub async fn scan(
    context: &ServiceContext,
    call: &Call,
    request: v1::ScanRequest,
) -> std::result::Result<ReceiverStream<Message>, Failure> {
    let mut scan = Scan::plan(context.clone(), call.clone(), request).await?;
    // Open the first tablet before the stream starts, so that the most common errors are returned as a plain status.
    let first = match scan.segments.next() {
        Some(segment) => Some(scan.open(segment, call).await?),
        None => None,
    };
    // One extra slot is reserved for the final status.
    let (sender, receiver) = mpsc::channel(MESSAGES_BUFFERED + 1);
    spawn_stream("scan", sender.clone(), async move {
        let outcome = scan.run(first, ClientSink::new(sender)).await;
        if let Err(failure) = &outcome {
            tracing::debug!(error = %failure.error, "scan ended");
        }
        outcome
    });
    Ok(ReceiverStream::new(receiver))
}

/// One tablet's part of a scan.
#[derive(Clone, Debug)]
struct Segment {
    tablet: TabletId,
    ranges: Vec<RowRange>,
}

/// Where a segment is read.
enum Source {
    Local(Tablet),
    Remote(Box<Streaming<v1::ScanResponse>>, Option<v1::Redirect>),
}

/// A segment that is ready to be read.
struct OpenSegment {
    segment: Segment,
    source: Source,
    permit: Arc<Permit>,
}

struct Scan {
    context: ServiceContext,
    call: Call,
    request: v1::ScanRequest,
    table: TableView,
    spec: ReadSpec,
    replicas: ReplicaChoice,
    segments: std::vec::IntoIter<Segment>,
    permit: ScanPermit,
    /// Rows remaining under the request's limit.
    remaining: Option<u64>,
}

impl Scan {
    async fn plan(context: ServiceContext, call: Call, request: v1::ScanRequest) -> std::result::Result<Scan, Failure> {
        let replicas = replica_choice(request.consistency)?;
        let mut spec = ReadSpec {
            ranges: row_ranges(&request.ranges)?,
            reverse: request.reverse,
            ..ReadSpec::default()
        };
        spec.normalize()?;
        let prepare = |table: &TableView| -> std::result::Result<_, Failure> {
            let filter = filter(request.filter.as_ref(), &table.schema, &table.name)?;
            Ok((table.clone(), filter, segments(table, &spec, request.tablet)?))
        };
        let (table, filter, segments) = context.with_table(&request.table, prepare).await?;
        spec.filter = filter;
        Ok(Scan {
            remaining: (request.rows_limit > 0).then_some(request.rows_limit),
            segments: segments.into_iter(),
            context,
            call,
            request,
            table,
            spec,
            replicas,
            permit: ScanPermit::default(),
        })
    }

    async fn run(&mut self, first: Option<OpenSegment>, mut out: ClientSink) -> std::result::Result<(), Failure> {
        let mut next = first;
        while let Some(OpenSegment {
            segment,
            source,
            permit,
        }) = next
        {
            let rows = match source {
                Source::Local(tablet) => self.read_local(tablet, &segment, permit, &mut out).await?,
                Source::Remote(stream, redirect) => {
                    // Release the permit after this segment: finding the next tablet's leader may take a while.
                    let _permit = permit;
                    self.read_remote(*stream, redirect, &mut out).await?
                }
            };
            if let Some(remaining) = &mut self.remaining {
                *remaining = remaining.saturating_sub(rows);
                if *remaining == 0 {
                    return Ok(());
                }
            }
            next = match self.segments.next() {
                Some(segment) => {
                    let call = self.call.renewed(DATA_TIMEOUT);
                    Some(self.open(segment, &call).await?)
                }
                None => None,
            };
        }
        Ok(())
    }

    /// Finds the replica that serves a segment and, for a linearizable scan, waits for its read index. The scan permit
    /// is acquired only afterwards.
    async fn open(&self, segment: Segment, call: &Call) -> std::result::Result<OpenSegment, Failure> {
        let record = self.table.view.tablets.get(&segment.tablet);
        let record = record.ok_or_else(|| Error::internal("the tablet is missing from the catalog view"))?;
        let (replicas, read_index_waiters) = (self.replicas, &self.context.read_index_waiters);
        let local = |replica: Tablet| async move {
            if replicas == ReplicaChoice::Leader {
                read_index_waiters.confirm(&replica).await?;
            }
            Ok(Source::Local(replica))
        };
        let remote = |mut client: v1::data_client::DataClient<_>, timeout| {
            let request = v1::ScanRequest {
                ranges: segment.ranges.iter().map(crate::convert::wire_range).collect(),
                rows_limit: self.remaining.unwrap_or(0),
                tablet: segment.tablet.0,
                ..self.request.clone()
            };
            async move {
                let stream = client
                    .scan(forwarded_request(&self.context, request, timeout))
                    .await?
                    .into_inner();
                Ok(Source::Remote(Box::new(stream), None))
            }
        };
        let policy = Forwarding::read(replicas);
        let (source, redirect) = at_leader(&self.context, call, record, policy, local, remote).await?;
        let source = match source {
            Source::Remote(stream, _) => Source::Remote(stream, redirect),
            local_source => local_source,
        };
        let permit = self.permit.take(&self.context.admission).await?;
        Ok(OpenSegment {
            segment,
            source,
            permit,
        })
    }

    /// Reads a segment on a blocking thread and returns its row count.
    async fn read_local(
        &self,
        tablet: Tablet,
        segment: &Segment,
        permit: Arc<Permit>,
        out: &mut ClientSink,
    ) -> std::result::Result<u64, Failure> {
        let (sender, receiver) = blocking_channel(2);
        let reader = Reader {
            spec: ReadSpec {
                ranges: segment.ranges.clone(),
                rows_limit: self.remaining,
                ..self.spec.clone()
            },
            names: FamilyNames::of(tablet.schema().as_deref().unwrap_or(&self.table.schema)),
            packed: self.request.packed,
            clock: self.context.clock.clone(),
            tablet,
        };
        let reading = tokio::spawn(blocking(move || {
            // The thread holds the permit until it finishes, even if the client has disconnected.
            let _permit = permit;
            reader.run(&sender)
        }));
        relay(receiver, out).await?;
        let rows = reading
            .await
            .map_err(|error| Error::internal(format!("a scan failed on its blocking thread: {error}")))?;
        Ok(rows?)
    }

    /// Relays a segment's messages from another node. Returns its row count if the scan has a row limit.
    async fn read_remote(
        &self,
        mut stream: Streaming<v1::ScanResponse>,
        mut redirect: Option<v1::Redirect>,
        out: &mut ClientSink,
    ) -> std::result::Result<u64, Failure> {
        let mut counter = RowCounter::default();
        loop {
            let message = stream.message().await.map_err(|status| remote_failure(&status))?;
            let Some(mut message) = message else {
                return Ok(counter.rows());
            };
            if self.remaining.is_some() {
                counter.add(&message);
            }
            message.redirect = redirect.take();
            out.send(message).await?;
        }
    }
}

/// The tablets that a scan visits, in scan order, each with its part of the ranges.
fn segments(table: &TableView, spec: &ReadSpec, only: u64) -> std::result::Result<Vec<Segment>, Failure> {
    let mut segments = Vec::new();
    let mut known = only == 0;
    for tablet in table
        .view
        .tablets_of(table.id)
        .filter(|tablet| only == 0 || tablet.id.0 == only)
    {
        known = true;
        let ranges = clip(&spec.ranges, &tablet.range);
        if !ranges.is_empty() {
            segments.push(Segment {
                tablet: tablet.id,
                ranges,
            });
        }
    }
    if !known {
        let message = format!("table {} has no tablet {only}", table.name);
        let error = Error::new(ErrorKind::NotFound, Reason::TabletNotFound, message);
        return Err(error.action("refresh the table's routing, or omit the tablet").into());
    }
    if spec.reverse {
        segments.reverse();
    }
    Ok(segments)
}

/// Clips normalised ranges to a tablet's range. An empty list means all rows.
fn clip(ranges: &[RowRange], tablet: &RowRange) -> Vec<RowRange> {
    if ranges.is_empty() {
        return vec![tablet.clone()];
    }
    let parts = ranges.iter().map(|range| range.intersect(tablet));
    parts.filter(|range| !range.is_empty()).collect()
}

/// Sends messages to the client and carries the resume key across tablets.
struct ClientSink {
    client: mpsc::Sender<Message>,
    /// The last complete row sent, from any tablet. Each tablet starts with an empty resume key, and resuming from that
    /// would repeat the earlier tablets or, in a reverse scan, skip the remaining ones.
    resume_after: Bytes,
}

impl ClientSink {
    fn new(client: mpsc::Sender<Message>) -> ClientSink {
        let resume_after = Bytes::new();
        ClientSink { client, resume_after }
    }

    async fn send(&mut self, mut message: v1::ScanResponse) -> Result<()> {
        match message.resume_after.is_empty() {
            true => message.resume_after.clone_from(&self.resume_after),
            false => self.resume_after.clone_from(&message.resume_after),
        }
        self.client.send_timeout(Ok(message), STALL_TIMEOUT).await.map_err(|_| {
            Error::unavailable(
                Reason::ScanStalled,
                "the client disconnected or did not read for too long",
                Duration::from_millis(100),
            )
            .action("resume the scan after the last complete row")
        })
    }
}

/// Relays the reader's messages and sends keepalives while it produces none. A keepalive repeats the position of the
/// previous message, so an incomplete row stays incomplete.
async fn relay(mut receiver: mpsc::Receiver<v1::ScanResponse>, out: &mut ClientSink) -> Result<()> {
    let mut keepalive = v1::ScanResponse::default();
    loop {
        match tokio::time::timeout(KEEPALIVE_INTERVAL, receiver.recv()).await {
            Ok(Some(message)) => {
                keepalive.row_continues = message.row_continues;
                out.send(message).await?;
            }
            Ok(None) => return Ok(()),
            Err(_) => out.send(keepalive.clone()).await?,
        }
    }
}

/// Converts the failure of a remote segment. A scan has no side effects, so an unknown outcome becomes retryable.
fn remote_failure(status: &Status) -> Failure {
    let failure = from_status(status);
    match failure.error.kind() {
        ErrorKind::UnknownOutcome => {
            let message = format!("lost the connection to a tablet's leader: {}", failure.error.message());
            Error::unavailable(Reason::ScanInterrupted, message, Duration::from_millis(100))
                .action("resume the scan after the last complete row")
                .into()
        }
        _ => failure,
    }
}

/// Reads one segment from the engine on a blocking thread.
struct Reader {
    tablet: Tablet,
    spec: ReadSpec,
    names: FamilyNames,
    packed: bool,
    clock: SharedClock,
}

impl Reader {
    fn run(self, out: &BlockingSender<v1::ScanResponse>) -> Result<u64> {
        let engine = self.tablet.engine().map_err(tidemark_tablet::engine_error)?;
        let error = tidemark_tablet::engine_error;
        let keep_reading = || !out.is_closed();
        let mut cursor = engine
            .read_cancellable(&self.spec, self.tablet.now_micros(), &keep_reading)
            .map_err(error)?;
        let mut assembler = Assembler::new(self.packed, self.names);
        while cursor.advance().map_err(error)? {
            let start = cursor.is_row_start();
            let message = assembler.push(&cursor.cell(), start, self.clock.monotonic());
            if let Some(message) = message
                && out.send(message).is_err()
            {
                return Ok(assembler.rows());
            }
        }
        if let Some(message) = assembler.finish() {
            // The send fails only if the client is gone.
            let _ = out.send(message);
        }
        Ok(assembler.rows())
    }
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
        assert_eq!(clip(&[], &tablet), vec![tablet.clone()]);
        let ranges = [range("a", Some("c")), range("d", Some("g")), range("o", None)];
        assert_eq!(
            clip(&ranges, &tablet),
            vec![range("f", Some("g")), range("o", Some("p"))]
        );
        assert!(clip(&[range("", Some(""))], &tablet).is_empty());
    }

    #[tokio::test]
    async fn a_keepalive_preserves_the_scan_position() {
        let (reader, receiver) = mpsc::channel(1);
        let (out, mut client) = mpsc::channel(MESSAGES_BUFFERED);
        let relaying = tokio::spawn(async move { relay(receiver, &mut ClientSink::new(out)).await });
        for row_continues in [true, false] {
            let message = v1::ScanResponse {
                packed: "cells".into(),
                row_continues,
                resume_after: "a".into(),
                ..v1::ScanResponse::default()
            };
            reader.send(message.clone()).await.unwrap();
            assert_eq!(client.recv().await.unwrap().unwrap(), message);
            let keepalive = v1::ScanResponse {
                packed: Bytes::new(),
                ..message
            };
            assert_eq!(client.recv().await.unwrap().unwrap(), keepalive);
        }
        drop(reader);
        relaying.await.unwrap().unwrap();
    }

    #[test]
    fn an_interrupted_scan_may_be_resumed() {
        let failure = remote_failure(&Status::unavailable("reset"));
        assert_eq!(
            (failure.error.kind(), failure.error.reason()),
            (ErrorKind::Unavailable, Reason::ScanInterrupted)
        );
    }
}
