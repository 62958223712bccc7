//! Server-side aggregation of numeric cells: [`Table::aggregate`].

use crate::error::Result;
use crate::model::filter::wire_range;
use crate::rpc::call::Call;
use crate::rpc::retry::Idempotency;
use crate::rpc::target::Target;
use crate::table::Table;
use crate::table::scan::{Consistency, ScanRequest};
use bytes::Bytes;
use std::time::Duration;
use tidemark_base::aggregate::{NumberForm, Stats};
use tidemark_proto::v1;

/// The cells to aggregate and how to group them, for [`Table::aggregate`].
#[derive(Clone, Debug)]
pub struct AggregateRequest {
    scan: ScanRequest,
    form: NumberForm,
    bucket: Option<Duration>,
    by_row: bool,
}

impl AggregateRequest {
    /// Aggregates the cells that this scan would return. The scan's row limit and direction are ignored.
    pub fn of(scan: ScanRequest) -> AggregateRequest {
        AggregateRequest {
            scan,
            form: NumberForm::default(),
            bucket: None,
            by_row: false,
        }
    }

    /// Sets how values are parsed as numbers. The default is 8-byte big-endian floats.
    pub fn numbers(mut self, form: NumberForm) -> AggregateRequest {
        self.form = form;
        self
    }

    /// Groups by time buckets of this length (at least one microsecond), aligned to the Unix epoch.
    pub fn every(mut self, bucket: Duration) -> AggregateRequest {
        self.bucket = Some(bucket);
        self
    }

    /// Groups by row instead of aggregating across rows.
    pub fn by_row(mut self) -> AggregateRequest {
        self.by_row = true;
        self
    }
}

/// The statistics of one column in one time bucket.
#[derive(Clone, Debug, PartialEq)]
pub struct AggregateGroup {
    /// The row key. Empty unless the request groups by row.
    pub row: Bytes,
    /// The family name.
    pub family: String,
    /// The column qualifier.
    pub qualifier: Bytes,
    /// The start of the bucket in microseconds since the Unix epoch, or 0 if the request has no buckets.
    pub bucket: i64,
    /// Count, sum, minimum, maximum and mean.
    pub stats: Stats,
}

impl Table {
    /// Computes statistics on the servers. Returns at most 100,000 groups, sorted by row, family, qualifier and bucket.
    ///
    /// Each family of a row is read atomically, but different families may be read at different times. A single attempt
    /// may run until the retry deadline.
    pub async fn aggregate(&self, request: AggregateRequest) -> Result<Vec<AggregateGroup>> {
        let scan = request.scan;
        scan.check_ranges()?;
        if scan.ranges.is_empty() {
            return Ok(Vec::new());
        }
        let bucket = request
            .bucket
            .map(|length| i64::try_from(length.as_micros()).unwrap_or(i64::MAX));
        let wire = v1::AggregateRequest {
            table: self.name.to_string(),
            ranges: scan.ranges.iter().map(wire_range).collect(),
            filter: Some(scan.filter.to_wire()),
            format: match request.form {
                NumberForm::Float => v1::NumberFormat::Float,
                NumberForm::Integer => v1::NumberFormat::Integer,
                NumberForm::Text => v1::NumberFormat::Text,
            } as i32,
            bucket_micros: bucket.map_or(0, |length| length.max(1)),
            by_row: request.by_row,
            now_micros: 0,
            consistency: match scan.consistency {
                Consistency::Linearizable => v1::Consistency::Linearizable,
                Consistency::Local => v1::Consistency::Local,
            } as i32,
        };
        let call = Call {
            timeout: self.shared.options.retry.deadline,
            ..self.call(None, Idempotency::ReadOnly)
        };
        let attempt = |target: Target| {
            let request = wire.clone();
            async move { Ok(target.data().aggregate(target.request(request)).await?.into_inner()) }
        };
        let response = self.shared.call(call, attempt).await?;
        Ok(response.groups.into_iter().map(group).collect())
    }
}

fn group(group: v1::AggregateGroup) -> AggregateGroup {
    AggregateGroup {
        stats: Stats {
            count: group.count,
            sum: group.sum,
            min: group.min.unwrap_or(f64::INFINITY),
            max: group.max.unwrap_or(f64::NEG_INFINITY),
            others: group.non_numeric,
        },
        row: group.row,
        family: group.family,
        qualifier: group.qualifier,
        bucket: group.bucket,
    }
}
