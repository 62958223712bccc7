//! The metrics, and the listener that serves them. docs/guides/kafka.md lists them.

use crate::offsets::Partition;
use anyhow::Context;
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;
use tokio::task::JoinSet;

const CONNECTIONS_MAX: usize = 16;
const REQUEST_BYTES_MAX: u64 = 16 << 10;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause after a connection could not be accepted, which usually means that there are too many open files.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);
const CONTENT_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// See [`Metrics::encode`] for their meanings.
#[derive(Default)]
pub(crate) struct Metrics {
    pub(crate) messages: Counter,
    pub(crate) cells: Counter,
    pub(crate) dead_letters: Counter,
    pub(crate) skipped: Counter,
    pub(crate) withheld: Counter,
    pub(crate) rewinds: Counter,
    pub(crate) offset_resets: Counter,
    pub(crate) uncommitted: Gauge,
    pub(crate) lag: Gauge,
    pub(crate) partitions: Gauge,
    pub(crate) corrupt_partitions: Gauge,
    pub(crate) unmatched_columns: Gauge,
    progress_at: Mutex<Option<Instant>>,
    /// When the process last knew its partitions.
    assigned_at: Mutex<Option<Instant>>,
    /// When each of them last had a message written, or had none left. Runs that keep failing do not reset it.
    flowed_at: Mutex<BTreeMap<Partition, Instant>>,
}

impl Metrics {
    /// Records that offsets have been committed, or that there is nothing to read or commit.
    pub(crate) fn record_progress(&self) {
        // The progress of the other partitions must not hide one that is stalled.
        if self.corrupt_partitions.get() == 0 {
            *self.progress_at.lock() = Some(Instant::now());
        }
    }

    /// Records the partitions that this process has now.
    pub(crate) fn record_assignment<'a>(&self, partitions: impl Iterator<Item = &'a Partition>) {
        let now = Instant::now();
        *self.assigned_at.lock() = Some(now);
        let mut flowed_at = self.flowed_at.lock();
        let earlier = std::mem::take(&mut *flowed_at);
        flowed_at.extend(partitions.map(|it| (it.clone(), earlier.get(it).copied().unwrap_or(now))));
    }

    /// Records that a message of the partition has been written, or that none is left.
    pub(crate) fn record_flow(&self, partition: &Partition) {
        if let Some(at) = self.flowed_at.lock().get_mut(partition) {
            *at = Instant::now();
        }
    }

    pub(crate) fn encode(&self) -> Result<String, std::fmt::Error> {
        // Computed here, so that they grow while the polling thread is blocked.
        let stalled = seconds_since(*self.progress_at.lock());
        let assigned_at = *self.assigned_at.lock();
        let stopped = seconds_since(self.flowed_at.lock().values().copied().chain(assigned_at).min());
        let mut registry = Registry::with_prefix("tidemark_kafka");
        for (name, help, counter) in [
            ("messages", "Messages read, including replays", &self.messages),
            ("cells", "Cells written, including replays", &self.cells),
            (
                "dead_letters",
                "Messages sent to the dead-letter topic",
                &self.dead_letters,
            ),
            ("skipped_messages", "Routine messages and tombstones", &self.skipped),
            ("withheld_values", "Values marked as bad or missing", &self.withheld),
            ("rewinds", "Returns to the last commit", &self.rewinds),
            (
                "offset_resets",
                "Offsets discarded, or set by others",
                &self.offset_resets,
            ),
        ] {
            registry.register(name, help, counter.clone());
        }
        for (name, help, gauge) in [
            (
                "uncommitted_messages",
                "Messages read and not committed",
                &self.uncommitted,
            ),
            ("lag_messages", "Messages not read yet", &self.lag),
            ("partitions", "Partitions assigned to this process", &self.partitions),
            (
                "corrupt_partitions",
                "Partitions that are paused at a corrupt batch",
                &self.corrupt_partitions,
            ),
            (
                "unmatched_columns",
                "Names in the mapping's flags that no message has had",
                &self.unmatched_columns,
            ),
            (
                "stalled_seconds",
                "Time since the last commit, or since nothing was left to do",
                &stalled,
            ),
            (
                "stopped_seconds",
                "Longest time without a write, of the partitions that may have messages",
                &stopped,
            ),
        ] {
            registry.register(name, help, gauge.clone());
        }
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &registry)?;
        Ok(text)
    }
}

fn seconds_since(moment: Option<Instant>) -> Gauge {
    let gauge = Gauge::default();
    gauge.set(moment.map_or(0, |at| at.elapsed().as_secs() as i64));
    gauge
}

/// Returns the current text of `/metrics`.
type Encode = Arc<dyn Fn() -> Result<String, std::fmt::Error> + Send + Sync>;

/// Serves `GET /metrics` in the background, one request per connection.
pub(crate) fn listen(runtime: &Runtime, address: &str, encode: Encode) -> anyhow::Result<()> {
    let listener = runtime.block_on(TcpListener::bind(address));
    let listener = listener.with_context(|| format!("cannot listen on {address}; change --metrics-listen"))?;
    tracing::info!("serving http://{}/metrics", listener.local_addr()?);
    runtime.spawn(serve(listener, encode));
    Ok(())
}

async fn serve(listener: TcpListener, encode: Encode) {
    let mut connections = JoinSet::new();
    loop {
        if connections.len() >= CONNECTIONS_MAX {
            connections.join_next().await;
        }
        match listener.accept().await {
            Ok((stream, _)) => {
                connections.spawn(tokio::time::timeout(REQUEST_TIMEOUT, respond(stream, encode.clone())));
            }
            Err(_) => tokio::time::sleep(ACCEPT_BACKOFF).await,
        }
    }
}

async fn respond(mut stream: TcpStream, encode: Encode) -> io::Result<()> {
    let (reader, mut writer) = stream.split();
    let mut lines = BufReader::new(reader.take(REQUEST_BYTES_MAX)).lines();
    let request = lines.next_line().await?.unwrap_or_default();
    while lines.next_line().await?.is_some_and(|header| !header.is_empty()) {}
    let (status, content_type, body) = if request.split([' ', '?']).take(2).eq(["GET", "/metrics"]) {
        ("200 OK", CONTENT_TYPE, encode().map_err(io::Error::other)?)
    } else {
        ("404 Not Found", "text/plain", "use GET /metrics\n".to_owned())
    };
    let length = body.len();
    let headers = format!("Content-Type: {content_type}\r\nContent-Length: {length}\r\nConnection: close\r\n");
    let response = format!("HTTP/1.1 {status}\r\n{headers}\r\n{body}");
    writer.write_all(response.as_bytes()).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_alerts_use_only_metrics_that_exist() {
        let alerts = include_str!("../../../../server/deploy/monitoring/alerts.yml");
        let text = Metrics::default().encode().unwrap();
        let words = alerts.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
        let names: Vec<&str> = words.filter(|word| word.starts_with("tidemark_kafka_")).collect();
        assert!(!names.is_empty());
        for name in names {
            assert!(text.contains(&format!("\n{name} ")), "{name}");
        }
    }

    #[test]
    fn every_metric_is_documented() {
        let guide = include_str!("../../../../docs/guides/kafka.md");
        let text = Metrics::default().encode().unwrap();
        for sample in text.lines().filter(|line| !line.starts_with('#')) {
            let name = sample.split(' ').next().unwrap();
            assert!(guide.contains(&format!("`{name}`")), "{name}");
        }
    }
}
