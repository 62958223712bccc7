//! Reads cells for the console through `Scan` and `Aggregate`. Every response is bounded, whatever the row holds.

use super::Console;
use super::text::{escape, excerpt, unescape};
use futures::StreamExt;
use serde_json::{Value, json};
use std::ops::Range;
use std::time::Duration;
use tidemark_base::{Error, Reason, Result, RowRange};
use tidemark_proto::v1;
use tidemark_services::convert::{row_key, wire_range};
use tidemark_services::data::{aggregate, scan};
use tidemark_services::readable::{Extent, Stale, admit};
use tidemark_services::rpc::call::Call;
use tidemark_services::rpc::errors::from_status;
use tokio::sync::SemaphorePermit;
use tonic::Status;
use tonic::metadata::MetadataMap;

const READ_TIMEOUT: Duration = Duration::from_secs(10);

/// Row keys in a response.
const ROWS_MAX: usize = 50;

/// Columns in a response.
const COLUMNS_MAX: usize = 100;

/// Buckets in a plot, not counting a partial one.
const BUCKETS_MAX: i64 = 400;

impl Console {
    /// The first row keys that start with `prefix`.
    pub async fn rows(&self, table: &str, prefix: &str) -> Result<Value> {
        let request = v1::ScanRequest {
            table: table.to_owned(),
            ranges: vec![wire_range(&RowRange::prefix(&unescape(prefix)?))],
            filter: Some(v1::Filter {
                cells_per_row: Some(1),
                strip_values: true,
                ..Default::default()
            }),
            rows_limit: ROWS_MAX as u64 + 1,
            ..Default::default()
        };
        let stale = self.admit(table, Extent::ManyRows).await?;
        let keys = self.scan(request, |key, _| Value::from(escape(key))).await?;
        Ok(json!({"stale": stale, "more": keys.len() > ROWS_MAX, "rows": &keys[..keys.len().min(ROWS_MAX)]}))
    }

    /// The newest cell of each of the first columns of a row. `columns` is a prefix of their qualifiers, which may
    /// follow `FAMILY:`.
    pub async fn row(&self, table: &str, row: &str, columns: &str) -> Result<Value> {
        let request = v1::ScanRequest {
            table: table.to_owned(),
            ranges: vec![single_row(row)?],
            filter: Some(v1::Filter {
                latest: Some(1),
                cells_per_row: Some(COLUMNS_MAX as u32 + 1),
                ..column_filter(columns)?
            }),
            ..Default::default()
        };
        let stale = self.admit(table, Extent::NamedRows).await?;
        let cells = self.scan(request, |_, one| cell(one)).await?;
        let shown = &cells[..cells.len().min(COLUMNS_MAX)];
        Ok(json!({"stale": stale, "more": cells.len() > COLUMNS_MAX, "cells": shown}))
    }

    /// The minimum, mean and maximum of a column per time bucket. `time` is in microseconds since the Unix epoch.
    pub async fn readings(&self, table: &str, row: &str, column: (&str, &str), time: Range<i64>) -> Result<Value> {
        let bucket_micros = bucket_micros(&time)?;
        let request = v1::AggregateRequest {
            table: table.to_owned(),
            ranges: vec![single_row(row)?],
            filter: Some(v1::Filter {
                columns: vec![v1::Column {
                    family: column.0.to_owned(),
                    qualifier: unescape(column.1)?.into(),
                }],
                timestamps: Some(v1::TimestampRange {
                    start: Some(time.start),
                    end: Some(time.end),
                    any_year: true,
                }),
                ..Default::default()
            }),
            interval: Some(v1::aggregate_request::Interval::BucketMicros(bucket_micros)),
            ..Default::default()
        };
        let stale = self.admit(table, Extent::NamedRows).await?;
        let (_permit, call) = self.start_read().await?;
        let responses = aggregate::aggregate(&self.context, &call, request).await;
        let (mut responses, mut buckets) = (responses.map_err(|failure| failure.error)?, Vec::new());
        while let Some(response) = responses.next().await {
            buckets.extend(response.map_err(error)?.groups.iter().map(bucket));
        }
        Ok(json!({"stale": stale, "bucket_micros": bucket_micros, "buckets": buckets}))
    }

    /// Applies the rules of a client's read, and returns why the result may lack writes.
    async fn admit(&self, table: &str, extent: Extent) -> Result<Option<&'static str>> {
        let headers = MetadataMap::new();
        let call = Call::new(&self.context.clock, &headers, READ_TIMEOUT);
        let admitted = admit(&self.context, &call, &headers, table, extent).await;
        Ok(admitted.map_err(|failure| failure.error)?.map(Stale::name))
    }

    /// Encodes each cell as it arrives, so that large values do not accumulate.
    async fn scan(&self, request: v1::ScanRequest, encode: fn(&[u8], &v1::Cell) -> Value) -> Result<Vec<Value>> {
        let (_permit, call) = self.start_read().await?;
        let responses = scan::scan(&self.context, &call, request).await;
        let (mut responses, mut encoded) = (responses.map_err(|failure| failure.error)?, Vec::new());
        while let Some(response) = responses.next().await {
            for row in response.map_err(error)?.rows {
                encoded.extend(row.cells.iter().map(|cell| encode(&row.key, cell)));
            }
        }
        Ok(encoded)
    }

    async fn start_read(&self) -> Result<(SemaphorePermit<'_>, Call)> {
        let permit = self.reads.acquire().await;
        let permit = permit.map_err(|_| Error::internal("the console's semaphore is closed"))?;
        Ok((
            permit,
            Call::new(&self.context.clock, &MetadataMap::new(), READ_TIMEOUT),
        ))
    }
}

fn error(status: Status) -> Error {
    from_status(&status).error
}

fn single_row(row: &str) -> Result<v1::RowRange> {
    let key = unescape(row)?;
    row_key(&key)?;
    Ok(v1::RowRange {
        end: Some([&key[..], &[0]].concat().into()),
        start: key.into(),
    })
}

fn column_filter(columns: &str) -> Result<v1::Filter> {
    let mut filter = v1::Filter::default();
    let mut prefix = columns;
    if let Some((family, rest)) = columns.split_once(':') {
        filter.families.push(family.to_owned());
        prefix = rest;
    }
    if !prefix.is_empty() {
        filter.qualifier = Some(v1::QualifierFilter {
            filter: Some(v1::qualifier_filter::Filter::Prefix(unescape(prefix)?.into())),
        });
    }
    Ok(filter)
}

/// The shortest round length that divides `time` into at most [`BUCKETS_MAX`] buckets.
fn bucket_micros(time: &Range<i64>) -> Result<i64> {
    const ROUND_SECONDS: [i64; 14] = [1, 2, 5, 10, 30, 60, 120, 300, 600, 1_800, 3_600, 7_200, 21_600, 86_400];
    let span = time.end.checked_sub(time.start).filter(|span| *span > 0);
    let span = span.ok_or_else(|| Error::invalid(Reason::RequestInvalid, "the time range is empty or too long"))?;
    let least = (span - 1) / BUCKETS_MAX + 1;
    let mut round = ROUND_SECONDS.iter().map(|seconds| seconds * 1_000_000);
    Ok(round.find(|micros| *micros >= least).unwrap_or(least))
}

/// Values are text, because JSON numbers hold neither every int64 nor NaN.
fn cell(cell: &v1::Cell) -> Value {
    use v1::cell::Data;
    let (value_type, value) = match &cell.data {
        Some(Data::Float64Value(number)) => ("float64", format!("{number:?}")),
        Some(Data::Int64Value(number)) => ("int64", number.to_string()),
        Some(Data::BoolValue(flag)) => ("bool", flag.to_string()),
        Some(Data::StringValue(text)) => ("string", excerpt(text.as_bytes())),
        Some(Data::Value(bytes)) => ("bytes", excerpt(bytes)),
        None => ("bytes", String::new()),
    };
    json!({
        "family": cell.family,
        "qualifier": escape(&cell.qualifier),
        "micros": cell.timestamp,
        "type": value_type,
        "value": value,
    })
}

/// A statistic is null if the bucket has no numbers, or if it is not finite. The times of the oldest and the newest
/// reading are null if the bucket has neither numbers nor strings.
fn bucket(group: &v1::AggregateGroup) -> Value {
    let value = |number: &Option<v1::Number>| number.as_ref().map(|number| number.value);
    json!({
        "micros": group.bucket,
        "first_micros": group.first.as_ref().map(|sample| sample.timestamp),
        "last_micros": group.last.as_ref().map(|sample| sample.timestamp),
        "cells": group.count + group.nan + group.non_numeric,
        "min": value(&group.min),
        "max": value(&group.max),
        "mean": value(&group.sum).map(|sum| sum / group.count as f64),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_time_range_has_a_bounded_number_of_buckets() {
        assert_eq!(bucket_micros(&(0..30 * 86_400_000_000)).unwrap(), 7_200_000_000);
        for span in [1, 400_000_000, 400_000_001, 1 << 50, i64::MAX] {
            assert!(span / bucket_micros(&(0..span)).unwrap() <= BUCKETS_MAX, "{span}");
        }
        assert!(bucket_micros(&(5..5)).is_err());
        assert!(bucket_micros(&(i64::MIN..i64::MAX)).is_err());
    }
}
