//! The results of a comparison, as text tables and as JSON.

use crate::dataset::{Dataset, Shape};
use crate::options::Options;
use crate::query::Outcome;
use crate::statistics::median;
use crate::stores::StoreInfo;
use serde::{Deserialize, Serialize};

/// The store against which the others' query times are summarized.
const BASELINE: &str = "victoria-metrics";

/// The measurements of one load.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct Figures {
    /// Acknowledged samples per second.
    pub samples_per_s: f64,
    /// CPU of client and servers, from the first batch until the store is idle.
    pub cpu_us_per_sample: f64,
    /// The client's share of that: generator, encoding and protocol.
    pub client_cpu_us_per_sample: f64,
    /// The share that was used after the last acknowledgement.
    pub background_cpu_us_per_sample: f64,
    /// Disk usage of one copy after settling, without the log.
    pub bytes_per_sample: f64,
    /// Log size of one copy after settling, if separable. It does not grow with the data.
    pub log_mb: f64,
    /// Median batch latency.
    pub batch_p50_ms: f64,
    /// 99th percentile of batch latency.
    pub batch_p99_ms: f64,
    /// Sum of the peak resident memory of the store's processes, before the queries.
    pub rss_mb: f64,
}

/// Selects one of the figures.
pub type Figure = fn(&Figures) -> f64;

const INGEST_COLUMNS: [(&str, Figure); 9] = [
    ("samples/s", |f| f.samples_per_s),
    ("CPU µs", |f| f.cpu_us_per_sample),
    ("client", |f| f.client_cpu_us_per_sample),
    ("background", |f| f.background_cpu_us_per_sample),
    ("bytes", |f| f.bytes_per_sample),
    ("log MB", |f| f.log_mb),
    ("p50 ms", |f| f.batch_p50_ms),
    ("p99 ms", |f| f.batch_p99_ms),
    ("RSS MB", |f| f.rss_mb),
];

/// One run of one store.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Run {
    /// The load.
    pub ingest: Figures,
    /// In the order of [`Report::queries`].
    pub queries: Vec<Outcome>,
    /// The servers' CPU per query, in the same order; empty unless the shape is `fleet`.
    #[serde(default)]
    pub query_cpu_ms: Vec<Option<f64>>,
}

/// The results of one store.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Row {
    /// Its name.
    pub store: String,
    /// Its version and configuration.
    pub about: Option<StoreInfo>,
    /// Each completed run.
    pub runs: Vec<Run>,
    /// Why it could not be started. It takes no part in later runs.
    pub skipped: Option<String>,
    /// Why a run failed after the store had started. It takes no part in later runs.
    pub failed: Option<String>,
}

impl Row {
    /// The median of a figure over the runs.
    pub fn figure(&self, figure: Figure) -> Option<f64> {
        median(self.runs.iter().map(|run| figure(&run.ingest)).collect())
    }

    /// The median time of a query over the runs; `None` unless every run answered it correctly.
    pub fn query_ms(&self, query: usize) -> Option<f64> {
        let times = self.runs.iter().map(|run| match run.queries.get(query) {
            Some(Outcome::MedianMs(ms)) => Some(*ms),
            _ => None,
        });
        median(times.collect::<Option<_>>()?)
    }

    /// The median of the servers' CPU for a query over the runs; `None` unless every run has measured it.
    pub fn query_cpu_ms(&self, query: usize) -> Option<f64> {
        let times = self.runs.iter().map(|run| *run.query_cpu_ms.get(query)?);
        median(times.collect::<Option<_>>()?)
    }

    /// One line on the latest run.
    pub fn progress(&self) -> String {
        match (self.skipped.as_ref().or(self.failed.as_ref()), self.runs.last()) {
            (None, Some(Run { ingest, .. })) => format!(
                "{:.0} samples/s, {:.2} µs CPU and {:.2} bytes per sample, p99 {:.1} ms, {:.0} MB",
                ingest.samples_per_s,
                ingest.cpu_us_per_sample,
                ingest.bytes_per_sample,
                ingest.batch_p99_ms,
                ingest.rss_mb
            ),
            (reason, _) => format!("*** NO RESULT: {}", reason.map_or("not run", String::as_str)),
        }
    }
}

/// The results of all stores.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Report {
    /// What was loaded.
    pub dataset: Dataset,
    /// Points per batch.
    pub batch: u64,
    /// Concurrent clients.
    pub clients: u64,
    /// Runs.
    pub runs: u64,
    /// The `node.memory` setting of each Tidemark node.
    pub node_memory: String,
    /// The cores that clients and servers shared.
    pub cores: usize,
    /// Idle-priority busy loops during the measurements.
    pub spinners: usize,
    /// True if this program and Tidemark were compiled without optimisation.
    pub debug_build: bool,
    /// The names of the queries; empty if the shape has none.
    pub queries: Vec<String>,
    /// One row per store.
    pub stores: Vec<Row>,
}

impl Report {
    /// A report without runs.
    pub fn new(options: &Options, queries: Vec<String>, spinners: usize) -> Report {
        let row = |store| Row {
            store,
            ..Row::default()
        };
        Report {
            dataset: options.dataset(),
            batch: options.batch,
            clients: options.clients,
            runs: options.runs,
            node_memory: options.node_memory.clone(),
            cores: std::thread::available_parallelism().map_or(1, usize::from),
            spinners,
            debug_build: cfg!(debug_assertions),
            queries,
            stores: options.names().into_iter().map(row).collect(),
        }
    }

    /// Every failed run, failed query and wrong answer. A store that cannot be started is not a failure.
    pub fn failures(&self) -> Vec<String> {
        let mut failures = Vec::new();
        for row in &self.stores {
            failures.extend(row.failed.iter().map(|reason| format!("{}: {reason}", row.store)));
            for (name, outcome) in row.runs.iter().flat_map(|run| self.queries.iter().zip(&run.queries)) {
                if let Outcome::Failed(reason) = outcome {
                    failures.push(format!("{}: {name}: {reason}", row.store));
                }
            }
        }
        failures
    }

    /// The geometric mean of a store's query times relative to VictoriaMetrics', and the number of queries that both
    /// answered.
    pub fn relative_query_time(&self, row: &Row) -> Option<(f64, usize)> {
        let baseline = self.stores.iter().find(|row| row.store == BASELINE)?;
        let log_ratio = |query| Some((row.query_ms(query)? / baseline.query_ms(query)?).ln());
        let logs: Vec<f64> = (0..self.queries.len()).filter_map(log_ratio).collect();
        (!logs.is_empty()).then(|| ((logs.iter().sum::<f64>() / logs.len() as f64).exp(), logs.len()))
    }

    /// Renders the report as text.
    pub fn text(&self) -> String {
        let dataset = &self.dataset;
        let mut text = format!(
            "{}: {} devices x {} points x {} metrics = {} samples; batches of {} points, {} clients; median of {} \
             runs; {} cores, {} spinners; {} per Tidemark node\n",
            dataset.shape.name(),
            dataset.devices,
            dataset.points,
            dataset.metrics,
            dataset.samples(),
            self.batch,
            self.clients,
            self.runs,
            self.cores,
            self.spinners,
            self.node_memory,
        );
        if self.debug_build {
            text += "*** A DEBUG BUILD of Tidemark and of the client\n";
        }
        text += &format!("\n{}\n\n", self.ingest_table());
        text += "CPU: client and servers until the store is idle, per sample; client: the client's share of it;\n\
                 background: the share after the last acknowledgement.\n\
                 bytes: one copy per sample after a forced flush, without the log.\n\n";
        if !self.queries.is_empty() {
            text += &format!("{}\n\n", self.query_table());
            if dataset.shape == Shape::Fleet {
                text += &format!("{}\n\n", self.query_cpu_table());
            }
            text += "One client, no result caches, while writes arrive at their real rate.\n\
                     Each answer is checked against the generated data.\n\
                     Tidemark's times include decoding in the client; the others end with the last byte.\n\n";
        }
        for row in &self.stores {
            if let Some(info) = &row.about {
                text += &format!("{} {}: {}\n", row.store, info.version, info.how);
            }
            if let Some(reason) = &row.skipped {
                text += &format!("*** SKIPPED: {}: {reason}\n", row.store);
            }
        }
        for failure in self.failures() {
            text += &format!("*** FAILED: {failure}\n");
        }
        text
    }

    /// The stores that completed a run.
    pub fn measured(&self) -> impl Iterator<Item = (&Row, &StoreInfo)> {
        let rows = self.stores.iter().filter(|row| !row.runs.is_empty());
        rows.filter_map(|row| Some((row, row.about.as_ref()?)))
    }

    fn ingest_table(&self) -> comfy_table::Table {
        let figures = INGEST_COLUMNS.map(|(name, _)| name);
        let mut table = table(["store"].into_iter().chain(figures).chain(["copies", "durability"]));
        for (row, info) in self.measured() {
            let mut cells = vec![row.store.clone()];
            cells.extend(INGEST_COLUMNS.map(|(_, figure)| number(row.figure(figure))));
            cells.extend([info.copies.to_string(), info.durability.to_owned()]);
            table.add_row(cells);
        }
        table
    }

    fn query_table(&self) -> comfy_table::Table {
        let stores = self.measured().map(|(row, _)| row.store.as_str());
        let mut table = table(["live query, median ms"].into_iter().chain(stores));
        for (query, name) in self.queries.iter().enumerate() {
            let times = self.measured().map(|(row, _)| number(row.query_ms(query)));
            table.add_row([name.clone()].into_iter().chain(times));
        }
        let means = self.measured().map(|(row, _)| match self.relative_query_time(row) {
            Some((ratio, queries)) => format!("{ratio:.2}x over {queries}"),
            None => number(None),
        });
        table.add_row([format!("geometric mean against {BASELINE}")].into_iter().chain(means));
        table
    }

    fn query_cpu_table(&self) -> comfy_table::Table {
        let stores = self.measured().map(|(row, _)| row.store.as_str());
        let mut table = table(["live query, server CPU ms"].into_iter().chain(stores));
        for (query, name) in self.queries.iter().enumerate() {
            let times = self.measured().map(|(row, _)| number(row.query_cpu_ms(query)));
            table.add_row([name.clone()].into_iter().chain(times));
        }
        table
    }
}

fn table<'a>(header: impl Iterator<Item = &'a str>) -> comfy_table::Table {
    let mut table = comfy_table::Table::new();
    table.load_preset(comfy_table::presets::NOTHING);
    table.set_header(header);
    table
}

/// A number with fewer decimals the larger it is, or a dash.
pub fn number(value: Option<f64>) -> String {
    match value {
        Some(value) if value >= 100.0 => format!("{value:.0}"),
        Some(value) if value >= 10.0 => format!("{value:.1}"),
        Some(value) => format!("{value:.2}"),
        None => "-".to_owned(),
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use clap::Parser;

    /// Tidemark takes 2x and 8x the time of VictoriaMetrics, which cannot express the third query.
    pub(crate) fn example() -> Report {
        let options = Options::parse_from(["compare", "--store", "tidemark,victoria-metrics"]);
        let mut report = Report::new(&options, vec!["a".into(), "b".into(), "c < d".into()], 0);
        report.debug_build = false;
        let ms = Outcome::MedianMs;
        let outcomes = [[ms(2.0), ms(80.0), ms(5.0)], [ms(1.0), ms(10.0), Outcome::Unsupported]];
        for (row, queries) in report.stores.iter_mut().zip(outcomes) {
            row.about = Some(StoreInfo {
                version: "1.2.3".to_owned(),
                copies: 1,
                is_synced: true,
                durability: "fsync",
                how: "",
            });
            row.runs.push(Run {
                ingest: Figures::default(),
                queries: queries.to_vec(),
                query_cpu_ms: Vec::new(),
            });
        }
        report
    }

    #[test]
    fn the_geometric_mean_covers_the_queries_that_both_always_answered() {
        let mut report = example();
        assert!(report.text().contains("4.00x over 2"), "{}", report.text());
        assert!(report.failures().is_empty());
        let mut second = report.stores[0].runs[0].clone();
        second.queries[1] = Outcome::Failed("wrong".to_owned());
        report.stores[0].runs.push(second);
        assert!(report.text().contains("2.00x over 1"), "{}", report.text());
        assert_eq!(report.failures(), ["tidemark: b: wrong"]);
    }
}
