//! Table digests, for comparing the contents of two regions: [`Table::digest`].
//!
//! ```text
//! one request for all ranges ── completes ──▶ add to the total
//!                            └─ times out ──▶ split into up to 16 chunks (by tablet, then by key) and recurse
//! ```
//! A digest is a sum over cells, so the chunks' digests add up to the same total wherever the splits are, and two
//! regions may split differently. Chunk sizes are found by trial, because keys do not reveal how much data lies between
//! them.

use crate::error::{ClientError, Result};
use crate::model::filter::{Filter, wire_range};
use crate::model::timestamp::Timestamp;
use crate::rpc::call::Call;
use crate::rpc::retry::Idempotency;
use crate::rpc::target::Target;
use crate::table::Table;
use crate::table::scan::ScanRequest;
use bytes::Bytes;
use futures::TryStreamExt;
use std::time::Duration;
use tidemark_base::{ErrorKind, Reason, RowRange};
use tidemark_proto::v1;

/// The timeout for one chunk, unless half the retry deadline is shorter. Servers stop after a minute.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(20);
/// How many chunks replace one that timed out. A high fan-out wastes little time on further timeouts.
const FAN_OUT: usize = 16;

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
    fn add(&mut self, other: &Digest) {
        let number = u128::from_le_bytes;
        let sum = |a, b| number(a).wrapping_add(number(b)).to_le_bytes();
        self.rows += other.rows;
        self.cells += other.cells;
        self.content_hash = sum(self.content_hash, other.content_hash);
        self.commit_ts_hash = sum(self.commit_ts_hash, other.commit_ts_hash);
    }
}

impl Table {
    /// Computes the digest of the given ranges, or of the whole table if `ranges` is empty.
    ///
    /// `now` is the time at which TTLs are evaluated, and defaults to the local clock. To compare two regions,
    /// pass the same value to both and stop all writers: concurrent writes may or may not be included. If that time is
    /// over 10 s ago and a cell has expired since, the call fails with `TIMESTAMP_INVALID`: pass a later one.
    ///
    /// A large table is read in chunks. The retry deadline applies to each chunk, not to the whole call.
    pub async fn digest(&self, ranges: Vec<RowRange>, now: Option<Timestamp>) -> Result<Digest> {
        self.digest_with_progress(ranges, now, |_| {}).await
    }

    /// Like [`Table::digest`], but calls `progress` with the running total after each chunk.
    pub async fn digest_with_progress(
        &self,
        ranges: Vec<RowRange>,
        now: Option<Timestamp>,
        mut progress: impl FnMut(&Digest),
    ) -> Result<Digest> {
        // Pin the region: a sum of chunks from two regions would describe neither.
        let region = self
            .placement(Idempotency::ReadOnly, self.shared.deadline())
            .await
            .table
            .region;
        let table = Table {
            region: Some(region),
            ..self.clone()
        };
        let now_micros = now.unwrap_or_else(Timestamp::now).as_micros();
        let whole = if ranges.is_empty() {
            ScanRequest::all()
        } else {
            ScanRequest::ranges(ranges)
        };
        whole.check_ranges()?;
        let mut total = Digest::default();
        let mut remaining = vec![whole.ranges];
        while let Some(chunk) = remaining.pop() {
            // A server treats an empty list of ranges as the whole table.
            if chunk.is_empty() {
                continue;
            }
            match table.try_digest(&chunk, now_micros).await? {
                Some(digest) => {
                    total.add(&digest);
                    progress(&total);
                }
                None => remaining.extend(table.split_chunk(&chunk).await?.into_iter().rev()),
            }
        }
        Ok(total)
    }

    /// Requests the digest of one chunk. Returns `None` on timeout.
    async fn try_digest(&self, chunk: &[RowRange], now_micros: i64) -> Result<Option<Digest>> {
        let wire = v1::DigestRequest {
            table: self.name.to_string(),
            ranges: chunk.iter().map(wire_range).collect(),
            now_micros,
            consistency: self.consistency.to_wire(),
        };
        let deadline = self.shared.options.retry.deadline;
        let timeout = CHUNK_TIMEOUT.min(deadline / 2);
        let call = Call {
            timeout: deadline,
            ..self.call(None, Idempotency::ReadOnly)
        };
        let attempt = |target: Target| {
            let request = wire.clone();
            async move {
                let mut data = target.data();
                // Do not send the timeout with the request: the server or transport would report it as an error.
                match tokio::time::timeout(timeout, data.digest(request)).await {
                    Ok(response) => Ok(Some(response?.into_inner())),
                    Err(_) => Ok(None),
                }
            }
        };
        let Some(response) = self.shared.call(call, attempt).await? else {
            return Ok(None);
        };
        Ok(Some(Digest {
            rows: response.rows,
            cells: response.cells,
            content_hash: hash(&response.content_hash)?,
            commit_ts_hash: hash(&response.commit_ts_hash)?,
        }))
    }

    /// Splits a chunk into smaller ones that cover the same rows.
    async fn split_chunk(&self, chunk: &[RowRange]) -> Result<Vec<Vec<RowRange>>> {
        let view = self.try_routing(self.shared.deadline()).await;
        let tablets = view.iter().flat_map(|view| &view.tablets);
        let tablets: Vec<Bytes> = tablets.map(|tablet| tablet.range.start.clone()).collect();
        let mut parts: Vec<RowRange> = chunk.iter().flat_map(|range| split_range(range, &tablets)).collect();
        if let [range] = &parts[..] {
            parts = split_range(range, &self.split_points(range).await?);
            if parts.len() == 1 {
                let message = format!(
                    "timed out reading a range of table {} that has at most one visible row",
                    self.name
                );
                let error = ClientError::new(ErrorKind::DeadlineExceeded, Reason::RpcTimeout, message);
                let action = "retry with a timeout of 40 s, or after deleted and expired cells have been collected";
                return Err(error.with_action(action));
            }
        }
        let size = parts.len().div_ceil(FAN_OUT);
        Ok(parts.chunks(size).map(<[RowRange]>::to_vec).collect())
    }

    /// Split points between the first and last visible rows of the range.
    async fn split_points(&self, range: &RowRange) -> Result<Vec<Bytes>> {
        let mut ends = Vec::new();
        for reverse in [false, true] {
            let one = ScanRequest::range(range.clone()).limit(1).reverse(reverse);
            let mut rows = self.scan(one.filter(Filter::new().latest(1).strip_values()));
            ends.extend(rows.try_next().await?.map(|row| row.key));
        }
        Ok(match &ends[..] {
            [first, last] => keys_between(first, last),
            _ => Vec::new(),
        })
    }
}

/// Splits the range at those of the sorted `keys` that lie inside it.
fn split_range(range: &RowRange, keys: &[Bytes]) -> Vec<RowRange> {
    let mut parts = Vec::new();
    let mut rest = range.clone();
    for key in keys.iter().filter(|key| **key > range.start && range.contains(key)) {
        parts.push(RowRange {
            start: std::mem::replace(&mut rest.start, key.clone()),
            end: Some(key.clone()),
        });
    }
    parts.push(rest);
    parts
}

/// Ascending keys in `(first, last]`, spread evenly over the eight bytes after the common prefix. Returns at least one
/// key if `first < last`.
fn keys_between(first: &Bytes, last: &Bytes) -> Vec<Bytes> {
    let common = first.iter().zip(last).take_while(|(a, b)| a == b).count();
    let number = |key: &Bytes| {
        let mut bytes = [0; 8];
        bytes.iter_mut().zip(&key[common..]).for_each(|(to, from)| *to = *from);
        u64::from_be_bytes(bytes)
    };
    let from = number(first);
    let step = number(last).saturating_sub(from) / FAN_OUT as u64;
    let key = |n: u64| Bytes::from([&first[..common], &(from + n * step).to_be_bytes()].concat());
    let mut keys: Vec<Bytes> = (1..FAN_OUT as u64).map(key).collect();
    keys.retain(|key| first < key && key <= last);
    keys.dedup();
    if keys.is_empty() && first < last {
        keys.push(last.clone());
    }
    keys
}

fn hash(bytes: &[u8]) -> Result<[u8; 16]> {
    bytes.try_into().map_err(|_| {
        let message = format!("the digest has {} bytes, expected 16", bytes.len());
        ClientError::new(ErrorKind::Internal, Reason::MessageMalformed, message)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn split_points_separate_the_first_and_last_row() {
        let pairs = [
            ("device-000000", "device-799999"),
            ("a", "a\0"),
            ("a", "b"),
            ("", "\u{7f}"),
            ("a\u{7f}\u{7f}\u{7f}\u{7f}\u{7f}\u{7f}\u{7f}\u{7f}\u{7f}", "b"),
        ];
        for (first, last) in pairs {
            let keys = keys_between(&first.into(), &last.into());
            assert!(!keys.is_empty() && keys.len() < FAN_OUT, "{first:?} {last:?}");
            assert!(keys.windows(2).all(|pair| pair[0] < pair[1]), "{keys:?}");
            assert!(first.as_bytes() < &keys[0][..] && keys[keys.len() - 1][..] <= *last.as_bytes());
            let parts = split_range(&RowRange::all(), &keys);
            assert_eq!(parts.len(), keys.len() + 1);
            assert_eq!((&parts[0].start[..], &parts[keys.len()].end), (&b""[..], &None));
            let touch = |pair: &[RowRange]| pair[0].end.as_ref() == Some(&pair[1].start);
            assert!(parts.windows(2).all(touch), "{parts:?}");
        }
        assert!(keys_between(&"a".into(), &"a".into()).is_empty());
    }
}
