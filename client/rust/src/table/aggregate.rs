//! Server-side aggregation: [`Table::aggregate`].

use crate::error::{ClientError, Result};
use crate::model::filter::{wire_column, wire_range};
use crate::model::timestamp::Timestamp;
use crate::rpc::target::Target;
use crate::table::Table;
use crate::table::query::{Query, QueryRequest};
use crate::table::scan::ScanRequest;
use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{Stream, TryStreamExt};
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;
use tidemark_base::aggregate::{Interval, NumberForm, Stats, unpack_groups};
use tidemark_base::{ErrorKind, Reason};
use tidemark_proto::v1;
use tonic::{Response, Status, Streaming};

/// The cells to aggregate and how to group them, for [`Table::aggregate`].
#[derive(Clone, Debug)]
pub struct AggregateRequest {
    scan: ScanRequest,
    form: NumberForm,
    interval: Option<Interval>,
    timezone: String,
    by_row: bool,
    by_attribute: Option<v1::Column>,
    count_records: bool,
    with_statistics: Vec<Bytes>,
}

impl AggregateRequest {
    /// Aggregates the cells that this scan would return. The scan's row limit and direction are ignored.
    pub fn of(scan: ScanRequest) -> AggregateRequest {
        AggregateRequest {
            scan,
            form: NumberForm::default(),
            interval: None,
            timezone: String::new(),
            by_row: false,
            by_attribute: None,
            count_records: false,
            with_statistics: Vec::new(),
        }
    }

    /// Sets how untyped columns are read as numbers. The default is decimal text.
    pub fn numbers(mut self, form: NumberForm) -> AggregateRequest {
        self.form = form;
        self
    }

    /// Groups by time buckets of a fixed length, which must be at least one microsecond.
    pub fn every(self, length: Duration) -> AggregateRequest {
        self.interval(Interval::Micros(i64::try_from(length.as_micros()).unwrap_or(i64::MAX)))
    }

    /// Groups by time buckets, which may be calendar days, weeks or months.
    pub fn interval(mut self, interval: Interval) -> AggregateRequest {
        self.interval = Some(interval);
        self
    }

    /// Sets the time zone of the buckets: an IANA name (`Europe/Paris`) or an offset (`+05:30`). The default is UTC.
    pub fn timezone(mut self, name: impl Into<String>) -> AggregateRequest {
        self.timezone = name.into();
        self
    }

    /// Groups by row instead of aggregating across rows.
    pub fn by_row(mut self) -> AggregateRequest {
        self.by_row = true;
        self
    }

    /// Groups the rows by the newest value of a column, such as `meta:site`. [`AggregateGroup::row`] is then that value
    /// as text, or `(none)`. A device that has moved counts for its present site, with all of its readings.
    pub fn by_attribute(mut self, family: impl Into<String>, qualifier: impl AsRef<[u8]>) -> AggregateRequest {
        self.by_attribute = Some(wire_column(family, qualifier));
        self
    }

    /// Counts the timestamps at which a row has a selected cell in a family. Each family then has one column, with an
    /// empty qualifier and only a count.
    pub fn count_records(mut self) -> AggregateRequest {
        self.count_records = true;
        self
    }

    /// Counts the records like [`AggregateRequest::count_records`], and also computes the statistics of these
    /// qualifiers from the same snapshot. No qualifier may be empty.
    pub fn count_records_with(mut self, qualifiers: impl IntoIterator<Item = Bytes>) -> AggregateRequest {
        self.with_statistics = qualifiers.into_iter().collect();
        self.count_records()
    }

    fn to_wire(&self, table: &Table) -> v1::AggregateRequest {
        use v1::aggregate_request::Interval as Wire;
        v1::AggregateRequest {
            table: table.name.to_string(),
            ranges: self.scan.ranges.iter().map(wire_range).collect(),
            filter: Some(self.scan.filter.to_wire()),
            format: match self.form {
                NumberForm::Text => v1::NumberFormat::Text,
                NumberForm::Float => v1::NumberFormat::Float,
                NumberForm::Integer => v1::NumberFormat::Integer,
            } as i32,
            interval: self.interval.map(|interval| match interval {
                Interval::Micros(micros) => Wire::BucketMicros(micros),
                Interval::Days(days) => Wire::BucketDays(days),
                Interval::Weeks(weeks) => Wire::BucketWeeks(weeks),
                Interval::Months(months) => Wire::BucketMonths(months),
            }),
            timezone: self.timezone.clone(),
            by_row: self.by_row,
            by_attribute: self.by_attribute.clone(),
            count_records: self.count_records,
            with_statistics: self.with_statistics.clone(),
            consistency: table.wire_consistency(&self.scan),
            packed: true,
            ..v1::AggregateRequest::default()
        }
    }
}

/// The statistics of one column in one time bucket.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct AggregateGroup {
    /// The row key, or the value of the attribute. Empty if the request groups by neither.
    pub row: Bytes,
    /// The family name.
    pub family: String,
    /// The column qualifier.
    pub qualifier: Bytes,
    /// The start of the bucket, or the Unix epoch if the request has no buckets.
    pub bucket: Timestamp,
    /// Count, sum, minimum, maximum, mean, first and last value.
    pub stats: Stats,
}

/// A stream of groups, sorted by row, bucket, family and qualifier. It ends after the first error, and the result is
/// complete if it ends without one. An interrupted stream resumes at the next group. Dropping it stops the servers'
/// work.
pub struct Aggregation(BoxStream<'static, Result<AggregateGroup>>);

impl Stream for Aggregation {
    type Item = Result<AggregateGroup>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.0.as_mut().poll_next(cx)
    }
}

impl std::fmt::Debug for Aggregation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Aggregation")
    }
}

impl Table {
    /// Computes statistics on the servers and streams the groups. It may take longer than the retry deadline.
    ///
    /// An aggregation is not a snapshot: concurrent writes may or may not be included.
    pub fn aggregate(&self, request: AggregateRequest) -> Aggregation {
        let query = Query::new(self, &request.scan, request.to_wire(self));
        let messages = stream::try_unfold(query, |mut query| async move {
            let groups = query.next().await?.map(|message| groups(&message.packed)).transpose()?;
            Ok::<_, ClientError>(groups.map(|groups| (stream::iter(groups.into_iter().map(Ok)), query)))
        });
        Aggregation(Box::pin(messages.try_flatten()))
    }
}

impl QueryRequest for v1::AggregateRequest {
    type Message = v1::AggregateResponse;

    async fn send(&self, target: &Target) -> std::result::Result<Response<Streaming<Self::Message>>, Status> {
        target.data().aggregate(self.clone()).await
    }

    fn advance(&mut self, message: &Self::Message) -> bool {
        if message.resume_at.is_some() {
            self.start_at.clone_from(&message.resume_at);
            self.now_micros = message.now_micros;
        }
        message.complete
    }
}

fn groups(packed: &[u8]) -> Result<Vec<AggregateGroup>> {
    let mut groups = Vec::new();
    let unpacked = unpack_groups(packed, |key, stats| {
        groups.push(AggregateGroup {
            row: key.row,
            family: String::from(&*key.family),
            qualifier: key.qualifier,
            bucket: Timestamp::from_micros(key.bucket),
            stats,
        });
    });
    unpacked.map_err(|e| ClientError::new(ErrorKind::Corruption, Reason::MessageMalformed, e.to_string()))?;
    Ok(groups)
}
