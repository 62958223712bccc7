//! The queries in QuestDB's SQL, over HTTP.

use crate::dataset::{CPU_METRICS, device_of, metric_of};
use crate::http_client::Connection;
use crate::query::{Answer, Kind, Query, Reader, Reading};
use anyhow::{Context, Result};
use jiff::Timestamp;
use serde::Deserialize;
use serde_json::Value;
use tidemark_bench::fleet::{self, SECOND};

pub(super) struct SqlReader(pub(super) Connection);

impl Reader for SqlReader {
    fn ask(&mut self, query: &Query) -> Result<Option<Answer>> {
        let (body, elapsed) = self.0.timed_get("/exec", &[("query", sql(query)?)])?;
        let readings = parse(&body)?;
        Ok(Some(Answer { readings, elapsed }))
    }
}

/// The terms of the `WHERE` clause. `device` is the column of the hosts.
pub(super) fn conditions(query: &Query, device: &str) -> Result<Vec<String>> {
    let mut conditions = Vec::new();
    if let Some(hosts) = &query.hosts {
        let names: Vec<String> = hosts.iter().map(|host| format!("'{}'", fleet::row(*host))).collect();
        conditions.push(format!("{device} IN ({})", names.join(", ")));
    }
    if query.kind != Kind::Latest {
        let start = Timestamp::from_microsecond(query.window.start)?;
        let end = Timestamp::from_microsecond(query.window.end)?;
        conditions.push(format!("timestamp >= '{start}' AND timestamp < '{end}'"));
    }
    if let Kind::Above(threshold) = query.kind {
        conditions.push(format!("{} > {threshold:?}", CPU_METRICS[0]));
    }
    Ok(conditions)
}

fn sql(query: &Query) -> Result<String> {
    let (metrics, conditions) = (&CPU_METRICS[..query.metrics], conditions(query, "device")?);
    let from = if conditions.is_empty() {
        "FROM m".to_owned()
    } else {
        format!("FROM m WHERE {}", conditions.join(" AND "))
    };
    let sampled = |keys: &str, function: &str, bucket: i64| {
        let columns: Vec<String> = metrics.iter().map(|m| format!("{function}({m}) {m}")).collect();
        let minutes = bucket / (60 * SECOND);
        format!("SELECT {keys}, {} {from} SAMPLE BY {minutes}m", columns.join(", "))
    };
    let columns = metrics.join(", ");
    Ok(match query.kind {
        Kind::Max(bucket) => sampled("timestamp", "max", bucket),
        Kind::Sum(bucket) => sampled("timestamp", "sum", bucket),
        Kind::Mean(bucket) => sampled("timestamp, device", "avg", bucket),
        Kind::Latest => format!("SELECT device, {columns} {from} LATEST ON timestamp PARTITION BY device"),
        Kind::LatestAbove(_) => unreachable!("QuestDB does not run the fleet shape"),
        Kind::Above(_) | Kind::Raw => format!("SELECT timestamp, device, {columns} {from}"),
    })
}

/// Parses rows in which the timestamp and the device, if present, precede the metrics.
fn parse(body: &[u8]) -> Result<Vec<Reading>> {
    #[derive(Deserialize)]
    struct Response {
        columns: Vec<Column>,
        dataset: Vec<Vec<Value>>,
    }
    #[derive(Deserialize)]
    struct Column {
        name: String,
    }
    let response: Response = serde_json::from_slice(body)?;
    let mut readings = Vec::new();
    for row in &response.dataset {
        let (mut host, mut time) = (None, None);
        for (column, value) in response.columns.iter().zip(row) {
            match (column.name.as_str(), value) {
                ("device", Value::String(text)) => host = device_of(text.as_bytes()),
                ("timestamp", Value::String(text)) => time = Some(text.parse::<Timestamp>()?.as_microsecond()),
                (name, _) => readings.push(Reading {
                    host,
                    metric: metric_of(name.as_bytes()).with_context(|| format!("unknown column {name}"))?,
                    time,
                    value: value.as_f64().with_context(|| format!("not a number: {value}"))?,
                }),
            }
        }
    }
    Ok(readings)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mean_is_sampled_by_device() {
        let query = Query {
            kind: Kind::Mean(60 * SECOND),
            metrics: 1,
            hosts: None,
            window: 0..120 * SECOND,
        };
        assert_eq!(
            sql(&query).unwrap(),
            "SELECT timestamp, device, avg(usage_user) usage_user FROM m \
             WHERE timestamp >= '1970-01-01T00:00:00Z' AND timestamp < '1970-01-01T00:02:00Z' SAMPLE BY 1m"
        );
        let body = br#"{"columns":[{"name":"timestamp"},{"name":"device"},{"name":"usage_user"}],
            "dataset":[["1970-01-01T00:01:00.000000Z","device-0000007",2.5]]}"#;
        let reading = Reading {
            host: Some(7),
            metric: 0,
            time: Some(60 * SECOND),
            value: 2.5,
        };
        assert_eq!(parse(body).unwrap(), [reading]);
    }
}
