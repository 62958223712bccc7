//! Samples a cluster during a fleet run, and judges whether each quantity is level or growing.

use super::timeline::METRICS;
use super::workers::Progress;
use crate::meter::Meter;
use crate::report::Moment;
use crate::table;
use crate::workload::lag;
use anyhow::{Context, Result};
use std::time::Duration;
use tidemark_client::{Client, Timestamp};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

const SCRAPE_TIMEOUT: Duration = Duration::from_secs(5);
const SCRAPE_BYTES_MAX: u64 = 16 << 20;
/// The fewest measurements in each of the two periods that a verdict compares.
const PERIOD_MEASUREMENTS_MIN: usize = 3;

/// Where the measurements come from.
pub(super) struct Monitor<'a> {
    pub(super) client: &'a Client,
    pub(super) table: &'a str,
    pub(super) progress: &'a Progress,
    pub(super) meter: &'a Meter,
    pub(super) admin_addresses: &'a [String],
    pub(super) has_peer: bool,
}

impl Monitor<'_> {
    pub(super) async fn measure(&self) -> Moment {
        let timeline = &self.progress.timeline;
        let seconds = (Timestamp::now().as_micros() - timeline.start) as f64 / 1e6;
        let slots = self.progress.acknowledged();
        let written = slots as f64 / timeline.devices as f64 * timeline.interval as f64 / 1e6;
        let cost = self.meter.cost().ok();
        let disk = table::disk_bytes(self.client, self.table).await.ok();
        let pages = futures::future::try_join_all(self.admin_addresses.iter().map(|address| scrape(address)));
        let pages = pages.await.unwrap_or_default().concat();
        let megabytes = |name: &str| total(&pages, name).map(|bytes| bytes / 1e6);
        Moment {
            seconds,
            samples: self.progress.completed() * METRICS as u64,
            behind_seconds: (seconds - written).max(0.0),
            cpu_seconds: cost.map(|cost| cost.server_cpu_s + cost.client_cpu_s),
            rss_mb: cost
                .map(|cost| cost.server_rss_bytes as f64 / 1e6)
                .filter(|mb| *mb > 0.0),
            disk_mb: disk.map(|bytes| bytes as f64 / 1e6),
            lag_seconds: self.lag_seconds().await,
            compaction_debt_mb: megabytes("tidemark_rocksdb_pending_compaction_bytes"),
            unsealed_mb: megabytes("tidemark_series_head_bytes"),
            seals: total(&pages, "tidemark_series_seals_total"),
        }
    }

    async fn lag_seconds(&self) -> Option<f64> {
        if !self.has_peer {
            return None;
        }
        let admin = self.client.admin().in_region_at(0).ok()?;
        let link = lag::link(&admin, self.table).await.ok()?;
        Some(link.lag_ms as f64 / 1e3)
    }
}

/// A node's metrics page, after its HTTP header.
pub(super) async fn scrape(address: &str) -> Result<String> {
    let request = async {
        let mut stream = TcpStream::connect(address).await?;
        // HTTP/1.0 rules out a chunked response.
        let head = format!("GET /metrics HTTP/1.0\r\nHost: {address}\r\n\r\n");
        stream.write_all(head.as_bytes()).await?;
        let mut page = String::new();
        stream.take(SCRAPE_BYTES_MAX).read_to_string(&mut page).await?;
        anyhow::ensure!(page.split(' ').nth(1) == Some("200"), "the response is not 200 OK");
        anyhow::Ok(page)
    };
    let page = tokio::time::timeout(SCRAPE_TIMEOUT, request).await;
    page.unwrap_or_else(|elapsed| Err(elapsed.into()))
        .with_context(|| format!("cannot read http://{address}/metrics"))
}

/// The sum of a metric over all pages and labels.
fn total(pages: &str, name: &str) -> Option<f64> {
    let lines = pages.lines().filter_map(|line| line.strip_prefix(name));
    let values = lines.filter(|rest| rest.starts_with([' ', '{']));
    let values = values.filter_map(|rest| rest.rsplit(' ').next()?.parse::<f64>().ok());
    values.reduce(|sum, value| sum + value)
}

/// Compares the mean of a quantity in the first and the second half of `moments`. It is `level` if the second is at
/// most `factor` times the first plus `slack`. Means tolerate the sawtooth of compactions and expiry.
pub(super) fn verdict(moments: &[Moment], of: fn(&Moment) -> Option<f64>, factor: f64, slack: f64) -> &'static str {
    let mean = |period: &[Moment]| {
        let values: Vec<f64> = period.iter().filter_map(of).collect();
        // Measurements tend to fail when the cluster is at its worst.
        let is_complete = values.len() * 10 >= period.len() * 9;
        is_complete.then(|| values.iter().sum::<f64>() / values.len() as f64)
    };
    let (first, second) = moments.split_at(moments.len() / 2);
    if first.len() < PERIOD_MEASUREMENTS_MIN {
        return "run too short";
    }
    match (mean(first), mean(second)) {
        (Some(first), Some(second)) if second <= first * factor + slack => "level",
        (Some(_), Some(_)) => "growing",
        _ => "not measured",
    }
}

/// CPU microseconds per sample between the first and the last of `moments`.
pub(super) fn cpu_per_sample(moments: &[Moment]) -> Option<f64> {
    let (first, last) = (moments.first()?, moments.last()?);
    let (seconds, samples) = (last.cpu_seconds? - first.cpu_seconds?, last.samples - first.samples);
    (samples > 0).then(|| seconds * 1e6 / samples as f64)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn judge(count: u32, lag: fn(u32) -> Option<f64>) -> &'static str {
        let moment = |n| Moment {
            lag_seconds: lag(n),
            ..Moment::default()
        };
        let moments: Vec<Moment> = (0..count).map(moment).collect();
        verdict(&moments, |moment| moment.lag_seconds, 1.25, 1.0)
    }

    #[test]
    fn only_a_measured_quantity_that_does_not_grow_is_level() {
        assert_eq!(judge(60, |n| Some(f64::from(n % 7) * 10.0)), "level");
        assert_eq!(judge(60, |n| Some(f64::from(30 + n))), "growing");
        assert_eq!(judge(60, |n| (n < 50).then_some(0.0)), "not measured");
        assert_eq!(judge(5, |_| Some(0.0)), "run too short");
    }

    #[test]
    fn a_metric_is_summed_over_nodes_and_labels() {
        let pages = "# HELP a 9\na 1\na_total 50\na{table=\"x y\"} 2.5\n";
        assert_eq!((total(pages, "a"), total(pages, "b")), (Some(3.5), None));
    }
}
