//! [`Table::digest`]: is the content of two regions equal?
//!
//! ```text
//! all ranges, one request ── in time ──▶ their sum
//!                         └─ too long ─▶ up to 16 pieces: by tablets, one tablet by keys; each piece in the same way
//! ```
//! A digest is a sum over cells, so those of pieces add up to that of the whole, wherever the cuts are: two regions may cut
//! differently. What takes too long is found by trying, because keys do not say how much lies between them.

use crate::call::{Call, Safety};
use crate::client::Target;
use crate::error::{ClientError, Result};
use crate::filter::{Filter, wire_range};
use crate::scan::ScanRequest;
use crate::table::Table;
use bytes::Bytes;
use futures::TryStreamExt;
use std::time::Duration;
use tidemark_base::{ErrorKind, Reason, RowRange};
use tidemark_proto::v1;

/// How long a piece may take, or half of the retry deadline if that is less. Servers give up after a minute.
const PIECE_WITHIN: Duration = Duration::from_secs(20);
/// Pieces that one which took too long is cut into: many, so that little of the time is spent in vain.
const PIECES: usize = 16;

/// A digest of a table's visible cells, independent of their order: equal hashes, equal content.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Digest {
    /// Rows.
    pub rows: u64,
    /// Cells.
    pub cells: u64,
    /// Over the cells as readers see them.
    pub content_hash: [u8; 16],
    /// Over the cells with their stamps: equal in two regions only if every winner is the same write.
    pub commit_ts_hash: [u8; 16],
}

impl Digest {
    /// Of other rows.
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
    /// A digest of ranges, or of the whole table if there are none. `now_micros` decides what has expired: give the
    /// same to both regions that are compared; `None` = this machine's clock.
    ///
    /// A large table is read piece by piece, which takes as long as it takes; the retry deadline counts for each piece. What is
    /// written meanwhile is in it or not: stop the writers if two regions are to be equal.
    pub async fn digest(&self, ranges: Vec<RowRange>, now_micros: Option<i64>) -> Result<Digest> {
        self.digest_by_pieces(ranges, now_micros, |_| {}).await
    }

    /// The same; `seen` is told the sum so far after each piece.
    pub async fn digest_by_pieces(
        &self,
        ranges: Vec<RowRange>,
        now_micros: Option<i64>,
        mut seen: impl FnMut(&Digest),
    ) -> Result<Digest> {
        // Pieces of two regions would add up to the digest of neither.
        let region = self.region.unwrap_or_else(|| self.shared.active());
        let table = Table {
            region: Some(region),
            ..self.clone()
        };
        let now_micros = now_micros.unwrap_or_else(crate::now_micros);
        let whole = match ranges.is_empty() {
            true => vec![RowRange::all()],
            false => ScanRequest::ranges(ranges).ranges,
        };
        let mut total = Digest::default();
        let mut left = vec![whole];
        while let Some(piece) = left.pop() {
            // To a server no range is every row.
            if piece.is_empty() {
                continue;
            }
            match table.digest_in_time(&piece, now_micros).await? {
                Some(digest) => {
                    total.add(&digest);
                    seen(&total);
                }
                None => left.extend(table.smaller(&piece).await?.into_iter().rev()),
            }
        }
        Ok(total)
    }

    /// One request; `None` if it takes too long.
    async fn digest_in_time(&self, piece: &[RowRange], now_micros: i64) -> Result<Option<Digest>> {
        let wire = v1::DigestRequest {
            table: self.name.to_string(),
            ranges: piece.iter().map(wire_range).collect(),
            now_micros,
        };
        let deadline = self.shared.options.retry.deadline;
        let within = PIECE_WITHIN.min(deadline / 2);
        let call = Call {
            timeout: deadline,
            ..self.call(None, Safety::Read)
        };
        let attempt = |target: Target| {
            let request = wire.clone();
            async move {
                let mut data = target.data();
                // No time limit in the request itself: if the server or the transport noticed first, it would be an error.
                match tokio::time::timeout(within, data.digest(request)).await {
                    Ok(answer) => Ok(Some(answer?.into_inner())),
                    Err(_) => Ok(None),
                }
            }
        };
        let Some(answer) = self.shared.call(call, attempt).await? else {
            return Ok(None);
        };
        Ok(Some(Digest {
            rows: answer.rows,
            cells: answer.cells,
            content_hash: hash(&answer.content_hash)?,
            commit_ts_hash: hash(&answer.commit_ts_hash)?,
        }))
    }

    /// The same rows in smaller pieces.
    async fn smaller(&self, piece: &[RowRange]) -> Result<Vec<Vec<RowRange>>> {
        let view = self.known_view(self.shared.deadline()).await;
        let tablets = view.iter().flat_map(|view| &view.tablets);
        let tablets: Vec<Bytes> = tablets.map(|tablet| tablet.range.start.clone()).collect();
        let mut parts: Vec<RowRange> = piece.iter().flat_map(|range| cut(range, &tablets)).collect();
        if let [range] = &parts[..] {
            parts = cut(range, &self.keys_within(range).await?);
            if parts.len() == 1 {
                let message = format!(
                    "a part of table {} with one visible row or none takes too long to read",
                    self.name
                );
                let error = ClientError::new(ErrorKind::DeadlineExceeded, Reason::DigestTooSlow, message);
                return Err(error.action_is("repeat it with a time limit of 40 s, or later, when deleted and expired cells there have been collected"));
            }
        }
        let size = parts.len().div_ceil(PIECES);
        Ok(parts.chunks(size).map(<[RowRange]>::to_vec).collect())
    }

    /// Keys that cut the rows which readers see in the range.
    async fn keys_within(&self, range: &RowRange) -> Result<Vec<Bytes>> {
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

/// The range, cut at those of the ascending keys that lie in it.
fn cut(range: &RowRange, keys: &[Bytes]) -> Vec<RowRange> {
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

/// Keys after `first` and up to `last`, ascending, evenly spread over the eight bytes from where the two differ; at least one if
/// they do.
fn keys_between(first: &Bytes, last: &Bytes) -> Vec<Bytes> {
    let common = first.iter().zip(last).take_while(|(a, b)| a == b).count();
    let number = |key: &Bytes| {
        let mut bytes = [0; 8];
        bytes.iter_mut().zip(&key[common..]).for_each(|(to, from)| *to = *from);
        u64::from_be_bytes(bytes)
    };
    let from = number(first);
    let step = number(last).saturating_sub(from) / PIECES as u64;
    let key = |n: u64| Bytes::from([&first[..common], &(from + n * step).to_be_bytes()].concat());
    let mut keys: Vec<Bytes> = (1..PIECES as u64).map(key).collect();
    keys.retain(|key| first < key && key <= last);
    keys.dedup();
    if keys.is_empty() && first < last {
        keys.push(last.clone());
    }
    keys
}

fn hash(bytes: &[u8]) -> Result<[u8; 16]> {
    bytes.try_into().map_err(|_| {
        let message = format!("a digest of {} bytes instead of 16", bytes.len());
        ClientError::new(ErrorKind::Internal, Reason::DigestMalformed, message)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_between_two_rows_cut_them_apart() {
        let pairs = [
            ("device-000000", "device-799999"),
            ("a", "a\0"),
            ("a", "b"),
            ("", "\u{7f}"),
            ("a\u{7f}\u{7f}\u{7f}\u{7f}\u{7f}\u{7f}\u{7f}\u{7f}\u{7f}", "b"),
        ];
        for (first, last) in pairs {
            let keys = keys_between(&first.into(), &last.into());
            assert!(!keys.is_empty() && keys.len() < PIECES, "{first:?} {last:?}");
            assert!(keys.windows(2).all(|pair| pair[0] < pair[1]), "{keys:?}");
            assert!(first.as_bytes() < &keys[0][..] && keys[keys.len() - 1][..] <= *last.as_bytes());
            let parts = cut(&RowRange::all(), &keys);
            assert_eq!(parts.len(), keys.len() + 1);
            assert_eq!((&parts[0].start[..], &parts[keys.len()].end), (&b""[..], &None));
            let touch = |pair: &[RowRange]| pair[0].end.as_ref() == Some(&pair[1].start);
            assert!(parts.windows(2).all(touch), "{parts:?}");
        }
        assert!(keys_between(&"a".into(), &"a".into()).is_empty());
    }
}
