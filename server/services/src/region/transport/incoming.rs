//! The receiving side of `Region.Ship`: acknowledges and reassembles the chunks of a batch.

use crate::rpc::call::{RpcResult, STALL_TIMEOUT};
use crate::rpc::errors::from_status;
use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{Stream, StreamExt};
use tidemark_base::{Error, ErrorKind, Reason, Result};
use tidemark_proto::region::{ShipChunk, ShipReply, ShipRequest, ShipResponse};
use tidemark_replication::settings::SHIP_BATCH_BYTES_MAX;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

/// Replies that may wait to be written.
const REPLIES_MAX: usize = 16;

type Reply = std::result::Result<ShipReply, Status>;

/// The response stream of `Region.Ship`.
pub(in crate::region) type Replies = BoxStream<'static, Reply>;

/// Runs `work` as part of the response stream, so that it is cancelled with the call. Its result is the last reply.
pub(in crate::region) fn respond<F>(
    chunks: impl Stream<Item = std::result::Result<ShipChunk, Status>> + Send + 'static,
    work: impl FnOnce(Incoming) -> F,
) -> Replies
where
    F: Future<Output = RpcResult<ShipResponse>> + Send + 'static,
{
    let (replies, queued) = mpsc::channel(REPLIES_MAX);
    let work = work(Incoming {
        chunks: chunks.boxed(),
        replies: replies.clone(),
        total_bytes: 0,
        first: Bytes::new(),
    });
    let work = stream::once(async move {
        let last = work.await.map(|response| ShipReply {
            response: Some(response.into_inner()),
        });
        drop(replies.send(last).await);
    });
    let work = work.filter_map(|()| std::future::ready(None));
    stream::select(ReceiverStream::new(queued), work).boxed()
}

/// A batch that is arriving. Read the header first, so that a batch can be rejected before it has crossed the link.
pub(in crate::region) struct Incoming {
    chunks: BoxStream<'static, std::result::Result<ShipChunk, Status>>,
    replies: mpsc::Sender<Reply>,
    total_bytes: usize,
    /// The data of the first chunk.
    first: Bytes,
}

impl Incoming {
    /// Reads the first chunk and returns its header.
    pub(in crate::region) async fn header(&mut self) -> Result<ShipRequest> {
        let chunk = self.next().await?.unwrap_or_default();
        let header = chunk.header.ok_or_else(|| corrupt("the first chunk has no header"))?;
        if header.records_bytes > SHIP_BATCH_BYTES_MAX as u64 {
            let message = format!(
                "a ship batch of {} bytes exceeds the limit of {SHIP_BATCH_BYTES_MAX}",
                header.records_bytes
            );
            return Err(Error::invalid(Reason::RequestTooLarge, message));
        }
        // Memory is reserved by the uncompressed size, and a batch that does not shrink is sent uncompressed.
        if chunk.total_bytes > header.records_bytes || chunk.data.len() as u64 > chunk.total_bytes {
            return Err(corrupt("it is longer than declared"));
        }
        (self.total_bytes, self.first) = (chunk.total_bytes as usize, chunk.data);
        // Rejecting an unfinished request resets its stream, and HTTP/2 closes a connection after many resets.
        if self.first.len() == self.total_bytes {
            self.end().await?;
        }
        Ok(header)
    }

    /// Acknowledges the first chunk, receives the others and returns the records.
    pub(in crate::region) async fn records(mut self) -> Result<Bytes> {
        self.acknowledge().await?;
        if self.first.len() == self.total_bytes {
            return Ok(self.first);
        }
        let mut records = Vec::with_capacity(self.total_bytes);
        records.extend_from_slice(&self.first);
        while records.len() < self.total_bytes {
            let chunk = self.next().await?.ok_or_else(disconnected)?;
            if chunk.data.is_empty() || records.len() + chunk.data.len() > self.total_bytes {
                return Err(corrupt("a chunk is empty or exceeds the declared length"));
            }
            records.extend_from_slice(&chunk.data);
            self.acknowledge().await?;
        }
        self.end().await?;
        Ok(records.into())
    }

    async fn next(&mut self) -> Result<Option<ShipChunk>> {
        let Ok(chunk) = tokio::time::timeout(STALL_TIMEOUT, self.chunks.next()).await else {
            let message = format!("no data of the batch arrived for {} s", STALL_TIMEOUT.as_secs());
            return Err(Error::new(ErrorKind::DeadlineExceeded, Reason::Interrupted, message));
        };
        chunk.transpose().map_err(|status| from_status(&status).error)
    }

    async fn end(&mut self) -> Result<()> {
        match self.next().await? {
            Some(_) => Err(corrupt("it is longer than declared")),
            None => Ok(()),
        }
    }

    async fn acknowledge(&mut self) -> Result<()> {
        let sent = self.replies.send(Ok(ShipReply::default())).await;
        sent.map_err(|_| disconnected())
    }
}

fn corrupt(why: &str) -> Error {
    Error::invalid(Reason::MessageMalformed, format!("corrupt ship batch: {why}"))
}

fn disconnected() -> Error {
    let message = "the sender stopped before the end of the batch";
    Error::new(ErrorKind::Unavailable, Reason::ConnectionLost, message)
}
