//! The queries in Tidemark's client API. Unlike the other stores' times, these include decoding the answer.

use crate::dataset::{CPU_METRICS, device_of, metric_of};
use crate::query::{Answer, Kind, Query, Reader, Reading};
use anyhow::{Context, Result, bail};
use futures::TryStreamExt;
use std::time::{Duration, Instant};
use tidemark_bench::fleet;
use tidemark_bench::table::FAMILY;
use tidemark_client::{
    AggregateRequest, CompareOp, Filter, Number, Row, RowRange, ScanRequest, Table, TimestampRange, Value,
};
use tokio::runtime::Handle;

pub(super) struct TableReader {
    pub(super) table: Table,
    pub(super) runtime: Handle,
}

impl Reader for TableReader {
    fn ask(&mut self, query: &Query) -> Result<Option<Answer>> {
        let (table, query) = (self.table.clone(), query.clone());
        // A task, as in a service: polling from this thread would add a thread switch to every message.
        let task = self.runtime.spawn(async move {
            let started = Instant::now();
            let readings = answer(&table, &query).await?;
            let elapsed = started.elapsed();
            anyhow::Ok(Some(Answer { readings, elapsed }))
        });
        self.runtime.block_on(task)?
    }
}

async fn answer(table: &Table, query: &Query) -> Result<Vec<Reading>> {
    let mut readings = Vec::new();
    match (query.kind, query.hosts.as_deref()) {
        (Kind::Max(bucket) | Kind::Sum(bucket) | Kind::Mean(bucket), _) => {
            return aggregate(table, query, bucket).await;
        }
        (Kind::Latest, Some(&[host])) => {
            if let Some(row) = table.get_filtered(fleet::row(host), filter(query)).await? {
                push_cells(&mut readings, &row, query.kind)?;
            }
        }
        _ => {
            let mut rows = table.scan(scan(query));
            while let Some(row) = rows.try_next().await? {
                push_cells(&mut readings, &row, query.kind)?;
            }
        }
    }
    Ok(readings)
}

fn filter(query: &Query) -> Filter {
    let mut filter = Filter::new().families([FAMILY]);
    if query.metrics < CPU_METRICS.len() {
        filter = filter.qualifiers(&CPU_METRICS[..query.metrics]);
    }
    let window = query.window.clone();
    match query.kind {
        Kind::Latest => filter.latest(1),
        Kind::LatestAbove(threshold) => filter.latest(1).value(CompareOp::Greater, threshold),
        Kind::Above(threshold) => filter
            .timestamps(TimestampRange::from_micros(window))
            .value(CompareOp::Greater, threshold),
        Kind::Max(_) | Kind::Sum(_) | Kind::Mean(_) | Kind::Raw => {
            filter.timestamps(TimestampRange::from_micros(window))
        }
    }
}

fn scan(query: &Query) -> ScanRequest {
    let rows = match &query.hosts {
        Some(hosts) => ScanRequest::ranges(hosts.iter().map(|host| RowRange::row(fleet::row(*host).as_bytes()))),
        None => ScanRequest::all(),
    };
    rows.filter(filter(query))
}

async fn aggregate(table: &Table, query: &Query, bucket: i64) -> Result<Vec<Reading>> {
    let is_mean = matches!(query.kind, Kind::Mean(_));
    let request = AggregateRequest::of(scan(query)).every(Duration::from_micros(bucket as u64));
    let mut groups = table.aggregate(if is_mean { request.by_row() } else { request });
    let mut readings = Vec::new();
    while let Some(group) = groups.try_next().await? {
        let (host, value) = match query.kind {
            Kind::Mean(_) => (device_of(&group.row), group.stats.mean()),
            Kind::Sum(_) => (None, group.stats.sum.map(|sum| sum.value().to_f64())),
            _ => (None, group.stats.max.map(Number::to_f64)),
        };
        readings.push(Reading {
            host,
            metric: metric_of(&group.qualifier).context("an unknown column")?,
            time: Some(group.bucket.as_micros()),
            value: value.context("a group without numbers")?,
        });
    }
    Ok(readings)
}

fn push_cells(readings: &mut Vec<Reading>, row: &Row, kind: Kind) -> Result<()> {
    let host = device_of(&row.key);
    for column in row.cells.chunk_by(|a, b| a.qualifier == b.qualifier) {
        let metric = metric_of(&column[0].qualifier).context("an unknown column")?;
        for cell in column {
            let Value::Float64(value) = cell.typed() else {
                bail!("not a float: {cell:?}");
            };
            readings.push(Reading {
                host,
                metric,
                time: (kind != Kind::Latest).then_some(cell.timestamp.as_micros()),
                value,
            });
        }
    }
    Ok(())
}
