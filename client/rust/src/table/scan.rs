//! [`ScanRequest`]: the rows and cells that a scan, count or aggregation reads.

use crate::error::Result;
use crate::model::filter::Filter;
use bytes::Bytes;
use tidemark_base::RowRange;
use tidemark_proto::v1;

/// The consistency level of a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum Consistency {
    /// Sees every write that was acknowledged before the read of each tablet began. The default.
    #[default]
    Linearizable,
    /// Reads any replica that has every write acknowledged more than 5 s ago, usually without a message between nodes.
    /// For dashboards. A read as of a time is linearizable instead.
    Bounded,
    /// Reads what any one replica has applied, which may be stale. It needs no quorum.
    Local,
}

impl Consistency {
    /// The value of a request's field.
    pub(crate) fn to_wire(self) -> i32 {
        match self {
            Consistency::Linearizable => v1::Consistency::Linearizable.into(),
            Consistency::Bounded => v1::Consistency::Bounded.into(),
            Consistency::Local => v1::Consistency::Local.into(),
        }
    }
}

/// The rows and cells to scan, for [`Table::scan`](crate::Table::scan).
#[derive(Clone, Debug)]
pub struct ScanRequest {
    pub(crate) ranges: Vec<RowRange>,
    /// The error of an inverted range, which the builder cannot return. `ranges` is then empty.
    range_error: Option<tidemark_base::Error>,
    pub(crate) filter: Filter,
    pub(crate) limit: u64,
    pub(crate) reverse: bool,
    /// `None` selects the table handle's.
    pub(crate) consistency: Option<Consistency>,
    pub(crate) failover: bool,
    pub(crate) resume_token: Bytes,
}

impl ScanRequest {
    /// Scans the whole table.
    pub fn all() -> ScanRequest {
        ScanRequest::ranges([RowRange::all()])
    }

    /// Scans the rows whose key starts with `prefix`.
    pub fn prefix(prefix: impl AsRef<[u8]>) -> ScanRequest {
        ScanRequest::ranges([RowRange::prefix(prefix.as_ref())])
    }

    /// Scans one key range.
    pub fn range(range: RowRange) -> ScanRequest {
        ScanRequest::ranges([range])
    }

    /// Scans the union of up to 10,000 ranges, in key order. An empty list matches no rows. An empty end key means the
    /// end of the table. If a range is inverted, the request fails with `REQUEST_INVALID`.
    pub fn ranges(ranges: impl IntoIterator<Item = RowRange>) -> ScanRequest {
        let ranges: tidemark_base::Result<Vec<RowRange>> = ranges.into_iter().map(|range| range.for_read()).collect();
        ScanRequest {
            range_error: ranges.as_ref().err().cloned(),
            ranges: sort_and_merge(ranges.unwrap_or_default()),
            filter: Filter::new(),
            limit: 0,
            reverse: false,
            consistency: None,
            failover: false,
            resume_token: Bytes::new(),
        }
    }

    /// Sets the server-side filter.
    pub fn filter(mut self, filter: Filter) -> ScanRequest {
        self.filter = filter;
        self
    }

    /// Limits the number of rows. 0, the default, means no limit.
    pub fn limit(mut self, rows: u64) -> ScanRequest {
        self.limit = rows;
        self
    }

    /// Scans in descending key order.
    pub fn reverse(mut self, reverse: bool) -> ScanRequest {
        self.reverse = reverse;
        self
    }

    /// Sets the consistency level, in place of the table handle's.
    pub fn consistency(mut self, consistency: Consistency) -> ScanRequest {
        self.consistency = Some(consistency);
        self
    }

    /// Allows a scan that has already received data to continue in another region after a failover. Off by default,
    /// because the other region may lag, and the result would mix two states of the table.
    pub fn failover(mut self, failover: bool) -> ScanRequest {
        self.failover = failover;
        self
    }

    /// Continues an earlier scan from a [`RowChunk::resume_token`](crate::RowChunk::resume_token), for example in
    /// another process. The table, ranges, filter, limit and direction must be the same, or the scan fails with
    /// `REQUEST_INVALID`. [`Table::scan`](crate::Table::scan) returns an interrupted row from its start. Counts
    /// and aggregations ignore the token.
    pub fn resume(mut self, token: impl Into<Bytes>) -> ScanRequest {
        self.resume_token = token.into();
        self
    }

    /// Fails if `ranges` is empty because a range was inverted.
    pub(crate) fn check_ranges(&self) -> Result<()> {
        self.range_error.clone().map_or(Ok(()), |error| Err(error.into()))
    }
}

/// Sorts the ranges and merges those that overlap, so that no row is returned twice.
fn sort_and_merge(mut ranges: Vec<RowRange>) -> Vec<RowRange> {
    ranges.retain(|range| !range.is_empty());
    ranges.sort_by(|a, b| a.start.cmp(&b.start));
    let mut merged: Vec<RowRange> = Vec::with_capacity(ranges.len());
    for range in ranges {
        match merged.last_mut() {
            Some(last) if last.end.as_ref().is_none_or(|end| *end >= range.start) => {
                last.end = match (last.end.take(), range.end) {
                    (Some(a), Some(b)) => Some(a.max(b)),
                    _ => None,
                };
            }
            _ => merged.push(range),
        }
    }
    merged
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_sorted_and_merged() {
        let range = |start: &str, end: Option<&str>| RowRange {
            start: start.to_owned().into(),
            end: end.map(|e| e.to_owned().into()),
        };
        let request = ScanRequest::ranges([
            range("m", Some("p")),
            range("a", Some("c")),
            range("b", Some("d")),
            range("x", Some("x")),
            range("o", None),
            range("q", Some("r")),
        ]);
        assert_eq!(request.ranges, [range("a", Some("d")), range("m", None)]);
    }
}
