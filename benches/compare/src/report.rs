//! The results of a comparison, as a text table and as JSON.

use crate::run::{Options, median};
use crate::stores::StoreInfo;
use serde::Serialize;
use tidemark_bench::fleet::Fleet;

/// The measurements of one run of one store.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Figures {
    /// Acknowledged samples per second.
    pub samples_per_s: f64,
    /// CPU of client and servers during the load.
    pub cpu_us_per_sample: f64,
    /// The client's share of that: generator, encoding and protocol.
    pub client_cpu_us_per_sample: f64,
    /// Additional CPU for flushing and compacting; `None` if the store was restarted for that.
    pub settle_cpu_us_per_sample: Option<f64>,
    /// Disk usage of one copy after settling, without the log.
    pub bytes_per_sample: f64,
    /// Log size of one copy after settling, if separable. It does not grow with the data.
    pub log_mb: f64,
    /// Median batch latency.
    pub batch_p50_ms: f64,
    /// 99th percentile of batch latency.
    pub batch_p99_ms: f64,
    /// Sum of the peak resident memory of the store's processes.
    pub rss_mb: f64,
}

impl Figures {
    /// A one-line summary.
    pub fn line(&self) -> String {
        format!(
            "{:.0} samples/s, {:.2} µs CPU and {:.2} bytes per sample, p99 {:.1} ms, {:.0} MB",
            self.samples_per_s, self.cpu_us_per_sample, self.bytes_per_sample, self.batch_p99_ms, self.rss_mb
        )
    }
}

/// The results of one store.
#[derive(Clone, Debug, Serialize)]
pub struct Row {
    /// Its name.
    pub store: String,
    /// Its version and configuration.
    pub about: Option<StoreInfo>,
    /// The median of each figure.
    pub median: Option<Figures>,
    /// Each run.
    pub runs: Vec<Figures>,
    /// Why it was skipped in some or all runs.
    pub skipped: Option<String>,
}

/// The results of all stores.
#[derive(Clone, Debug, Serialize)]
pub struct Report {
    /// What was loaded.
    pub fleet: Fleet,
    /// Points per batch.
    pub batch: u64,
    /// Concurrent clients.
    pub clients: u64,
    /// Runs.
    pub runs: u64,
    /// Idle-priority busy loops during the load.
    pub spinners: usize,
    /// True if this program and Tidemark were compiled without optimisation.
    pub debug_build: bool,
    /// One row per store.
    pub stores: Vec<Row>,
}

impl Report {
    /// An empty report.
    pub fn new(fleet: &Fleet, options: &Options, spinners: usize) -> Report {
        Report {
            fleet: fleet.clone(),
            batch: options.batch,
            clients: options.clients,
            runs: options.runs,
            spinners,
            debug_build: cfg!(debug_assertions),
            stores: Vec::new(),
        }
    }

    fn row(&mut self, store: &str) -> &mut Row {
        let at = self
            .stores
            .iter()
            .position(|row| row.store == store)
            .unwrap_or_else(|| {
                self.stores.push(Row {
                    store: store.to_owned(),
                    about: None,
                    median: None,
                    runs: Vec::new(),
                    skipped: None,
                });
                self.stores.len() - 1
            });
        &mut self.stores[at]
    }

    /// Adds one run of a store.
    pub fn add(&mut self, store: &str, info: StoreInfo, figures: Figures) {
        let row = self.row(store);
        row.about = Some(info);
        row.runs.push(figures);
        row.median = median(row);
    }

    /// Marks a store as skipped.
    pub fn skip(&mut self, store: &str, reason: String) {
        self.row(store).skipped = Some(reason);
    }

    /// Renders the report as text.
    pub fn text(&self) -> String {
        let mut table = comfy_table::Table::new();
        table.load_preset(comfy_table::presets::NOTHING);
        table.set_header([
            "store",
            "samples/s",
            "CPU µs",
            "client",
            "settle",
            "bytes",
            "log MB",
            "p50 ms",
            "p99 ms",
            "RSS MB",
            "copies",
            "durability",
        ]);
        for row in &self.stores {
            let (Some(m), Some(info)) = (&row.median, &row.about) else {
                continue;
            };
            table.add_row([
                row.store.clone(),
                format!("{:.0}", m.samples_per_s),
                format!("{:.2}", m.cpu_us_per_sample),
                format!("{:.2}", m.client_cpu_us_per_sample),
                m.settle_cpu_us_per_sample
                    .map_or("?".to_owned(), |cpu| format!("{cpu:.2}")),
                format!("{:.2}", m.bytes_per_sample),
                format!("{:.0}", m.log_mb),
                format!("{:.1}", m.batch_p50_ms),
                format!("{:.1}", m.batch_p99_ms),
                format!("{:.0}", m.rss_mb),
                info.copies.to_string(),
                info.durability.to_owned(),
            ]);
        }
        let fleet = &self.fleet;
        let mut text = format!(
            "{} devices x {} points x {} metrics = {} samples; batches of {} points, {} clients; median of {} runs, \
             {} spinners{}\n\n{table}\n\n",
            fleet.devices,
            fleet.points,
            fleet.metrics,
            fleet.samples(),
            self.batch,
            self.clients,
            self.runs,
            self.spinners,
            if self.debug_build {
                "; A DEBUG BUILD of Tidemark and of the client"
            } else {
                ""
            }
        );
        text += "CPU: client and servers during the load, per sample; client: the client's share of it.\n\
                 settle: extra CPU to flush and compact, or ? if the store was restarted for that.\n\
                 bytes: one copy per sample after settling, without the log, which does not grow with the data.\n\n";
        for row in &self.stores {
            if let Some(info) = &row.about {
                text += &format!("{} {}: {}\n", row.store, info.version, info.how);
            }
        }
        for row in &self.stores {
            if let Some(reason) = &row.skipped {
                text += &format!("*** SKIPPED: {}: {reason}\n", row.store);
            }
        }
        text
    }
}
