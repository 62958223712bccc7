//! Table digests, for comparing the contents of two regions: [`Table::digest`].
//!
//! A digest is a sum over cells. The server streams the digests of consecutive rows, and they add up to the same total
//! wherever the tablets split and wherever an interrupted stream resumes.

use crate::error::{ClientError, Result};
use crate::model::filter::wire_range;
use crate::model::timestamp::Timestamp;
use crate::rpc::retry::Idempotency;
use crate::rpc::target::Target;
use crate::table::Table;
use crate::table::query::{Query, QueryRequest};
use crate::table::scan::ScanRequest;
use bytes::Bytes;
use tidemark_base::{ErrorKind, Reason, RowRange};
use tidemark_proto::v1;
use tonic::{Response, Status, Streaming};

/// An order-independent digest of a table's visible cells. Equal hashes mean equal contents.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct Digest {
    /// The number of rows.
    pub rows: u64,
    /// The number of cells.
    pub cells: u64,
    /// A hash of the cells as readers see them.
    pub content_hash: [u8; 16],
    /// A hash of the cells and their commit timestamps. It matches in two regions only if the same write won every
    /// conflict.
    pub commit_ts_hash: [u8; 16],
}

impl Digest {
    /// Adds the digest of a disjoint set of rows.
    fn add(&mut self, part: &v1::DigestResponse) -> Result<()> {
        let number = u128::from_le_bytes;
        let sum = |a, b| number(a).wrapping_add(number(b)).to_le_bytes();
        self.rows += part.rows;
        self.cells += part.cells;
        self.content_hash = sum(self.content_hash, hash(&part.content_hash)?);
        self.commit_ts_hash = sum(self.commit_ts_hash, hash(&part.commit_ts_hash)?);
        Ok(())
    }
}

impl Table {
    /// Computes the digest of the given ranges, or of the whole table if `ranges` is empty.
    ///
    /// `now` is the time at which TTLs are evaluated, and defaults to the local clock. To compare two regions,
    /// pass the same value to both and stop all writers: concurrent writes may or may not be included. If that time is
    /// over 10 s ago and a cell has expired since, the call fails with `TIMESTAMP_INVALID`: pass a later one.
    ///
    /// It may take longer than the retry deadline, and resumes at the first unfinished tablet if it is interrupted.
    /// Dropping the future stops the servers' work.
    pub async fn digest(&self, ranges: Vec<RowRange>, now: Option<Timestamp>) -> Result<Digest> {
        self.digest_with_progress(ranges, now, |_| {}).await
    }

    /// Computes the digest like [`Table::digest`], and calls `progress` with the running total as tablets finish.
    pub async fn digest_with_progress(
        &self,
        ranges: Vec<RowRange>,
        now: Option<Timestamp>,
        mut progress: impl FnMut(&Digest),
    ) -> Result<Digest> {
        // Pin the region: a sum of parts from two regions would describe neither.
        let region = self
            .placement(Idempotency::ReadOnly, self.shared.deadline())
            .await
            .table
            .region;
        let table = Table {
            region: Some(region),
            ..self.clone()
        };
        let whole = if ranges.is_empty() {
            ScanRequest::all()
        } else {
            ScanRequest::ranges(ranges)
        };
        let request = v1::DigestRequest {
            table: self.name.to_string(),
            ranges: whole.ranges.iter().map(wire_range).collect(),
            now_micros: now.unwrap_or_else(Timestamp::now).as_micros(),
            consistency: self.consistency.to_wire(),
            start_at: Bytes::new(),
        };
        let mut query = Query::new(&table, &whole, request);
        let (mut total, mut reached) = (Digest::default(), Bytes::new());
        while let Some(part) = query.next().await? {
            // Otherwise the same rows would be added again and again.
            if !part.complete && part.resume_at <= reached {
                let message = "the server's digest does not advance; use a client of the server's release";
                return Err(ClientError::new(ErrorKind::Internal, Reason::MessageMalformed, message));
            }
            reached.clone_from(&part.resume_at);
            total.add(&part)?;
            progress(&total);
        }
        Ok(total)
    }
}

impl QueryRequest for v1::DigestRequest {
    type Message = v1::DigestResponse;

    async fn send(&self, target: &Target) -> std::result::Result<Response<Streaming<Self::Message>>, Status> {
        target.data().digest_ranges(self.clone()).await
    }

    fn advance(&mut self, message: &Self::Message) -> bool {
        self.start_at.clone_from(&message.resume_at);
        message.complete
    }
}

fn hash(bytes: &[u8]) -> Result<[u8; 16]> {
    bytes.try_into().map_err(|_| {
        let message = format!("the digest has {} bytes, expected 16", bytes.len());
        ClientError::new(ErrorKind::Internal, Reason::MessageMalformed, message)
    })
}
