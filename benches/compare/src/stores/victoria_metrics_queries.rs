//! The queries in MetricsQL, with VictoriaMetrics' result cache off.
//!
//! A rollup at time `t` covers `(t - width, t]`, so each bucket is evaluated at its last millisecond.

use crate::dataset::{CPU_METRICS, device_of, metric_of};
use crate::http_client::Connection;
use crate::query::{Answer, Kind, Query, Reader, Reading};
use anyhow::{Context, Result};
use serde::Deserialize;
use tidemark_bench::fleet::{self, SECOND};

const MILLISECOND: i64 = 1_000;

pub(super) struct MetricsQlReader(pub(super) Connection);

impl Reader for MetricsQlReader {
    fn ask(&mut self, query: &Query) -> Result<Option<Answer>> {
        let Some((path, parameters)) = request(query) else {
            return Ok(None);
        };
        let (body, elapsed) = self.0.timed_get(path, &parameters)?;
        let readings = match query.kind {
            Kind::Raw => parse_export(&body)?,
            kind => parse_result(&body, kind)?,
        };
        Ok(Some(Answer { readings, elapsed }))
    }
}

/// The path and parameters. MetricsQL cannot return raw samples that are filtered by value.
fn request(query: &Query) -> Option<(&'static str, Vec<(&'static str, String)>)> {
    let seconds = |micros: i64| format!("{}.{:03}", micros / SECOND, micros % SECOND / MILLISECOND);
    let (start, last) = (query.window.start, seconds(query.window.end - MILLISECOND));
    let series = selector(query);
    let over = |function: &str, width: i64| format!("{function}({series}[{}s])", width / SECOND);
    let no_cache = ("nocache", "1".to_owned());
    let (text, bucket) = match query.kind {
        Kind::Max(bucket) => (format!("max({}) by (__name__)", over("max_over_time", bucket)), bucket),
        Kind::Sum(bucket) => {
            let sums = over("sum_over_time", bucket);
            (format!("sum({sums} keep_metric_names) by (__name__)"), bucket)
        }
        Kind::Mean(bucket) => (over("avg_over_time", bucket), bucket),
        Kind::Above(_) => return None,
        Kind::Latest | Kind::LatestAbove(_) => {
            let mut text = over("last_over_time", query.window.end - start);
            if let Kind::LatestAbove(threshold) = query.kind {
                text = format!("{text} > {threshold}");
            }
            return Some(("/api/v1/query", vec![("query", text), ("time", last), no_cache]));
        }
        Kind::Raw => {
            let parameters = vec![("match[]", series), ("start", seconds(start)), ("end", last)];
            return Some(("/api/v1/export", parameters));
        }
    };
    let parameters = vec![
        ("query", text),
        ("start", seconds(start + bucket - MILLISECOND)),
        ("end", last),
        ("step", seconds(bucket)),
        no_cache,
    ];
    Some(("/api/v1/query_range", parameters))
}

fn selector(query: &Query) -> String {
    let matcher = |label: &str, values: Vec<String>| {
        let operator = if values.len() == 1 { "=" } else { "=~" };
        format!("{label}{operator}\"{}\"", values.join("|"))
    };
    let names = CPU_METRICS[..query.metrics].iter().map(|name| format!("m_{name}"));
    let mut matchers = vec![matcher("__name__", names.collect())];
    if let Some(hosts) = &query.hosts {
        matchers.push(matcher("device", hosts.iter().map(|host| fleet::row(*host)).collect()));
    }
    format!("{{{}}}", matchers.join(","))
}

#[derive(Deserialize)]
struct Labels {
    #[serde(rename = "__name__")]
    name: String,
    device: Option<String>,
}

impl Labels {
    fn reading(&self, time: Option<i64>, value: f64) -> Result<Reading> {
        let metric = self.name.strip_prefix("m_").and_then(|name| metric_of(name.as_bytes()));
        Ok(Reading {
            host: self.device.as_ref().and_then(|device| device_of(device.as_bytes())),
            metric: metric.with_context(|| format!("unknown metric {}", self.name))?,
            time,
            value,
        })
    }
}

fn parse_result(body: &[u8], kind: Kind) -> Result<Vec<Reading>> {
    #[derive(Deserialize)]
    struct Response {
        data: Data,
    }
    #[derive(Deserialize)]
    struct Data {
        result: Vec<Series>,
    }
    #[derive(Deserialize)]
    struct Series {
        metric: Labels,
        value: Option<(f64, String)>,
        #[serde(default)]
        values: Vec<(f64, String)>,
    }
    let mut readings = Vec::new();
    for series in serde_json::from_slice::<Response>(body)?.data.result {
        for (seconds, value) in series.values.iter().chain(&series.value) {
            let end = (seconds * 1e3).round() as i64 * MILLISECOND + MILLISECOND;
            let time = match kind {
                Kind::Max(bucket) | Kind::Sum(bucket) | Kind::Mean(bucket) => Some(end - bucket),
                _ => None,
            };
            readings.push(series.metric.reading(time, value.parse()?)?);
        }
    }
    Ok(readings)
}

fn parse_export(body: &[u8]) -> Result<Vec<Reading>> {
    #[derive(Deserialize)]
    struct Line {
        metric: Labels,
        values: Vec<f64>,
        timestamps: Vec<i64>,
    }
    let mut readings = Vec::new();
    for line in serde_json::Deserializer::from_slice(body).into_iter::<Line>() {
        let line = line?;
        for (milliseconds, value) in line.timestamps.iter().zip(line.values) {
            readings.push(line.metric.reading(Some(milliseconds * MILLISECOND), value)?);
        }
    }
    Ok(readings)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bucket_is_evaluated_at_its_last_millisecond() {
        let query = Query {
            kind: Kind::Max(60 * SECOND),
            metrics: 2,
            hosts: Some(vec![7]),
            window: 600 * SECOND..720 * SECOND,
        };
        let (_, parameters) = request(&query).unwrap();
        let values: Vec<&str> = parameters.iter().map(|(_, value)| value.as_str()).collect();
        let series = r#"{__name__=~"m_usage_user|m_usage_system",device="device-0000007"}"#;
        let text = format!("max(max_over_time({series}[60s])) by (__name__)");
        assert_eq!(values, [text.as_str(), "659.999", "719.999", "60.000", "1"]);
        let body = br#"{"data":{"result":[{"metric":{"__name__":"m_usage_system"},"values":[[659.999,"4"]]}]}}"#;
        let reading = Reading {
            host: None,
            metric: 1,
            time: Some(600 * SECOND),
            value: 4.0,
        };
        assert_eq!(parse_result(body, query.kind).unwrap(), [reading]);
    }
}
