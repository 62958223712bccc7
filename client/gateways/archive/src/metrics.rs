//! The metrics, and the listener that serves them. docs/guides/archive.md lists them.
//!
//! The lags come from the archive's last commit and are computed for each scrape, so they grow whatever has stalled.

use crate::arguments::Source;
use crate::delta::{Progress, Version};
use crate::error::{ArchiveError, Result};
use crate::limits::{STALLED_INTERVALS, STALLED_MIN};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::Duration;
use tidemark_client::Timestamp;
use tidemark_serving::{HTTP_CONNECTIONS_MAX, Listener, Pages, bind};
use tokio_util::sync::CancellationToken;

/// See [`Metrics::encode`] for their meanings.
#[derive(Default)]
pub struct Metrics {
    /// The changes that have been read, whether or not they are committed. Only a backfill reports this number.
    pub received: Counter,
    pub records: Counter,
    pub bytes: Counter,
    pub commits: Counter,
    pub conflicts: Counter,
    pub failures: Counter,
    pub gaps: Counter,
    pub unlinked_regions: Gauge,
    pub uncovered_ranges: Gauge,
    pub backfill_pending: Gauge,
    snapshots_pending: Gauge,
    permanent_gap_seconds: Gauge,
    /// 0 while it is unknown.
    read_through_micros: AtomicI64,
    complete_through_micros: AtomicI64,
    /// The newest transaction ID of this process's job, and when the process has first seen that ID.
    transaction: AtomicI64,
    advanced_at_micros: AtomicI64,
}

impl Metrics {
    /// Whether the setup has proved to work: this process has committed, or has read until another one did.
    pub fn has_started(&self) -> bool {
        self.commits.get() + self.conflicts.get() > 0
    }

    /// Records what the archive has, whichever archiver has committed it.
    pub fn record(&self, version: &Version) {
        let Some(progress) = &version.progress else { return };
        let transaction = version.transaction.unwrap_or(0);
        if self.transaction.swap(transaction, Ordering::Relaxed) != transaction {
            self.advanced_at_micros
                .store(Timestamp::now().as_micros(), Ordering::Relaxed);
        }
        self.snapshots_pending.set(progress.snapshots_pending.into());
        self.record_gap(progress);
        self.read_through_micros
            .store(progress.read_through_micros, Ordering::Relaxed);
        self.complete_through_micros
            .store(progress.complete_through_micros, Ordering::Relaxed);
    }

    /// Keeps the time of the last permanent gap that the archiver or the backfill has found.
    pub fn record_gap(&self, progress: &Progress) {
        if let Some(gap) = &progress.permanent_gap {
            let seconds = &self.permanent_gap_seconds;
            seconds.set(seconds.get().max(gap.found_micros / 1_000_000));
        }
    }

    pub fn serve(self: Arc<Self>, address: SocketAddr, source: &Source, stop: CancellationToken) -> Result<()> {
        let refused = |error| format!("cannot listen on {address}: {error}; change --metrics-listen");
        let listener = Listener {
            name: "metrics",
            sockets: vec![bind(address).map_err(|error| ArchiveError::Refused(refused(error)))?],
            connections_max: HTTP_CONNECTIONS_MAX,
            open: Gauge::default(),
            refused: Counter::default(),
        };
        self.advanced_at_micros
            .store(Timestamp::now().as_micros(), Ordering::Relaxed);
        let stalled_after = STALLED_MIN.max(source.interval * STALLED_INTERVALS);
        let table = source.table.clone();
        let rows = source.rows.name();
        let metrics = self.clone();
        let pages = Arc::new(Pages {
            metrics: Box::new(move || metrics.encode(&table, rows.as_deref())),
            problem: Box::new(move || self.problem(stalled_after)),
            problem_is_unhealthy: true,
            stop: stop.clone(),
        });
        tokio::spawn(listener.serve(stop, move |socket, _| pages.clone().serve(socket)));
        Ok(())
    }

    fn problem(&self, stalled_after: Duration) -> Option<String> {
        let seconds = age(&self.advanced_at_micros).get();
        let is_stalled = seconds > stalled_after.as_secs_f64();
        is_stalled.then(|| format!("the archive has had no commit for {seconds:.0} s; the log has the cause"))
    }

    fn encode(&self, table: &str, rows: Option<&str>) -> std::result::Result<String, std::fmt::Error> {
        let mut labels = vec![("table".into(), table.to_owned().into())];
        labels.extend(rows.map(|rows| ("rows".into(), rows.to_owned().into())));
        let mut registry = Registry::with_prefix_and_labels("tidemark_archive", labels.into_iter());
        let help = "The age of the oldest change that the region has applied and the archive may lack";
        registry.register("lag_seconds", help, age(&self.read_through_micros));
        let help = "The same for the changes of all linked regions";
        registry.register("complete_lag_seconds", help, age(&self.complete_through_micros));
        let help = "Row ranges whose snapshot the archive does not have completely";
        registry.register("snapshots_pending", help, self.snapshots_pending.clone());
        let help = "1 until a backfill has archived the cells from before the archive began";
        registry.register("backfill_pending", help, self.backfill_pending.clone());
        let help = "When a gap was last found that no snapshot replaces; 0 if never";
        registry.register(
            "permanent_gap_timestamp_seconds",
            help,
            self.permanent_gap_seconds.clone(),
        );
        let help = "Regions whose copy of the table lacks a link to another";
        registry.register("unlinked_regions", help, self.unlinked_regions.clone());
        let help = "Ranges of the table that have rows, and that no archiver follows";
        registry.register("uncovered_ranges", help, self.uncovered_ranges.clone());
        for (name, help, counter) in [
            ("records", "Records that this process has committed", &self.records),
            ("written_bytes", "The bytes of their files", &self.bytes),
            ("commits", "Commits of this process", &self.commits),
            (
                "conflicts",
                "Commits in which another archiver was first",
                &self.conflicts,
            ),
            ("failures", "Failures of Tidemark or the store", &self.failures),
            ("gaps", "Gaps in the change log, which snapshots heal", &self.gaps),
        ] {
            registry.register(name, help, counter.clone());
        }
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &registry)?;
        Ok(text)
    }
}

/// An unknown time counts from 1970, so that it cannot pass for a small lag.
fn age(micros: &AtomicI64) -> Gauge<f64, AtomicU64> {
    let gauge = Gauge::<f64, AtomicU64>::default();
    gauge.set(
        Timestamp::now()
            .as_micros()
            .saturating_sub(micros.load(Ordering::Relaxed))
            .max(0) as f64
            / 1e6,
    );
    gauge
}
