//! The floors of a fast, a wide, a sparse and a late device, each in a family with the default layout.
//!
//! Decoding has no counter, so two of them compare CPU. Their bounds are far above the noise.

use crate::cluster::{Cluster, Setup, client_runtime};
use crate::counters::{Counters, Metrics, blocks_read};
use crate::live::{DAY, MINUTE, TABLE, this_hour};
use crate::measurements::Run;
use crate::table::{Row, required};
use anyhow::{Result, ensure};
use futures::TryStreamExt;
use std::ops::Range;
use std::time::{Duration, Instant};
use tidemark_bench::fleet::{HOUR, SECOND};
use tidemark_bench::rng::SplitMix64;
use tidemark_bench::table::FAMILY;
use tidemark_client::{Filter, RowMutation, RowRange, ScanRequest, Table, Timestamp, TimestampRange};
use tokio::runtime::Runtime;

const MEMORY_MIB: u32 = 512;
const TTL: &str = ",ttl=30d";
const GC_TIMEOUT: Duration = Duration::from_secs(15);
const CELLS_PER_WRITE: usize = 30_000;
/// A read is repeated for this long, because CPU time has a resolution of 10 ms.
const REPEAT_LENGTH: Duration = Duration::from_secs(1);

impl Run<'_> {
    pub(crate) fn fast_device(&self) -> Result<Vec<Row>> {
        let mut node = Node::start(&self.setup.with_defaults(), TTL)?;
        let start = today() - DAY;
        node.write(&keys("begun", 1), 3, start..start + 30 * SECOND, SECOND / 500)?;
        node.write(&keys("full", 1), 3, start..start + HOUR, SECOND / 500)?;
        node.restart()?;
        let second = Filter::new().timestamps(TimestampRange::from_micros(start + 10 * SECOND..start + 11 * SECOND));
        let read = |prefix: &str| node.scan(prefix, &second, 1_500);
        let begun = node.cpu_ms(|| read("begun"))?;
        let full = node.cpu_ms(|| read("full"))?;
        std::thread::scope(|scope| {
            let readers: Vec<_> = (0..8).map(|_| scope.spawn(|| read("full"))).collect();
            let join = |reader: std::thread::ScopedJoinHandle<'_, Result<()>>| {
                reader.join().map_err(|_| anyhow::anyhow!("a reader panicked"))?
            };
            readers.into_iter().try_for_each(join)
        })?;
        let peak = (node.cluster.rss_bytes_max()? >> 20) as f64;
        let cpu = "server CPU ms for one second at 500 Hz, of a full hour against a begun one";
        let memory = "peak RSS in MiB with eight such readers, against node.memory";
        Ok(vec![
            Row::new(cpu, full, begun, required(10.0, 2.0)),
            Row::new(memory, peak, f64::from(MEMORY_MIB), required(1.25, 1.0)),
        ])
    }

    pub(crate) fn wide_device(&self) -> Result<Vec<Row>> {
        let mut node = Node::start(&self.setup.with_defaults(), TTL)?;
        let days = today() - 3 * DAY..today() - DAY;
        let month = today() - 29 * DAY..days.end;
        node.write(&keys("old", 1), 2_000, month, HOUR)?;
        node.write(&keys("young", 1), 2_000, days.clone(), HOUR)?;
        node.write(&keys("wide", 1), 2_000, days.clone(), 15 * MINUTE)?;
        node.write(&keys("narrow", 100), 20, days, 15 * MINUTE)?;
        node.restart()?;
        let latest =
            |prefix: &str| blocks_read(&[&node.cluster], || node.scan(prefix, &Filter::new().latest(1), 2_000));
        let young = latest("young")?;
        let old = latest("old")?;
        let scan = |prefix: &str| node.cpu_ms(|| node.scan(prefix, &Filter::new(), 2_000 * 2 * 96));
        let cpu = "server CPU ms to scan a row of 2000 columns, against 100 rows of 20";
        let blocks = "blocks read for the latest values of 2000 columns, after 28 days against 2";
        Ok(vec![
            Row::new(cpu, scan("wide")?, scan("narrow")?, required(3.0, 1.5)),
            Row::new(blocks, old, young, required(4.0, 1.5)),
        ])
    }

    pub(crate) fn sparse_device(&self) -> Result<Vec<Row>> {
        const DAYS: i64 = 3_650;
        let mut node = Node::start(&self.setup.with_defaults().with("storage.gc_interval = \"3s\""), "")?;
        node.write(&keys("meter", 4), 1, today() - DAYS * DAY..today(), DAY)?;
        // The files take their final form in the garbage collections, which need new writes.
        for second in 0..2 {
            node.cluster.wait_until_idle()?;
            let collections =
                || anyhow::Ok(Metrics::of(&node.cluster)?.sum("tidemark_tablet_garbage_collections_total"));
            let before = collections()?;
            let now = this_hour() + second * SECOND;
            node.write(&keys("new", 1), 1, now..now + 1, 1)?;
            let started = Instant::now();
            while collections()? == before && started.elapsed() < GC_TIMEOUT {
                std::thread::sleep(Duration::from_millis(500));
            }
        }
        node.restart()?;
        node.scan("meter", &Filter::new(), 4 * DAYS as usize)?;
        let files = node.cluster.table_files()? as f64;
        let name = "files for ten years of daily readings, against the days";
        Ok(vec![Row::new(name, files, DAYS as f64, required(0.05, 0.01))])
    }

    pub(crate) fn late_device(&self) -> Result<Vec<Row>> {
        let mut node = Node::start(&self.setup.with_defaults(), TTL)?;
        node.cluster.create_dir("chain")?;
        // The backlog itself takes two lookups per partition. A full backup of a small fleet would take few more.
        let punctual = keys("device", 600);
        let month = today() - 29 * DAY..today() - DAY;
        let back_up = |node: &mut Node| {
            node.restart()?;
            let backup = || node.cluster.run(&format!("backup create {TABLE} --to chain"));
            blocks_read(&[&node.cluster], backup)
        };
        node.write(&punctual, 2, month.clone(), 15 * MINUTE)?;
        let full = back_up(&mut node)?;
        node.write(&keys("device-075-offline", 1), 2, month.clone(), 15 * MINUTE)?;
        node.write(&punctual, 2, month.end..month.end + 5 * HOUR, 15 * MINUTE)?;
        let name = "blocks read by an incremental backup after one device's backlog, against a full one";
        Ok(vec![Row::new(name, back_up(&mut node)?, full, required(0.2, 0.05))])
    }
}

struct Node {
    table: Table,
    runtime: Runtime,
    cluster: Cluster,
}

impl Node {
    /// Starts a node with a table whose family has `attributes` besides its type.
    fn start(setup: &Setup, attributes: &str) -> Result<Node> {
        let cluster = setup.single().with_memory(&format!("{MEMORY_MIB}MiB")).start()?;
        cluster.create_table(TABLE, &format!("--family {FAMILY}:type=float64{attributes}"))?;
        let runtime = client_runtime()?;
        let client = cluster.connect(&runtime, |options| options.request_timeout(Duration::from_secs(60)))?;
        Ok(Node {
            table: client.table(TABLE),
            runtime,
            cluster,
        })
    }

    /// Writes a point of each row at every `interval` of `times`, in time order.
    fn write(&self, rows: &[String], columns: usize, times: Range<i64>, interval: i64) -> Result<()> {
        let names: Vec<String> = (0..columns).map(|column| format!("c{column:04}")).collect();
        let times: Vec<i64> = times.step_by(interval as usize).collect();
        let mut rng = SplitMix64::at(&[4]);
        for times in times.chunks(CELLS_PER_WRITE.div_ceil(rows.len() * columns)) {
            let mut mutations = Vec::new();
            for row in rows {
                let mut mutation = RowMutation::new(row);
                for (time, name) in times
                    .iter()
                    .flat_map(|time| names.iter().map(move |name| (*time, name)))
                {
                    let value = (2_000 + rng.below(200)) as f64 / 100.0;
                    mutation = mutation.put(FAMILY, name, Timestamp::from_micros(time), value);
                }
                mutations.push(mutation);
            }
            self.runtime
                .block_on(self.table.mutate_rows(&mutations))
                .into_result()?;
        }
        Ok(())
    }

    /// Lets the node seal, and flushes its memtables, whose reads are not counted.
    fn restart(&mut self) -> Result<()> {
        self.cluster.wait_until_idle()?;
        self.cluster.restart()?;
        self.cluster.wait_until_idle()
    }

    /// Scans the rows with a prefix, and fails unless they have `cells` cells.
    fn scan(&self, prefix: &str, filter: &Filter, cells: usize) -> Result<()> {
        let request = ScanRequest::range(RowRange::prefix(prefix.as_bytes())).filter(filter.clone());
        let count = |sum, row: tidemark_client::Row| async move { Ok(sum + row.cells.len()) };
        let found = self
            .runtime
            .block_on(async { self.table.scan(request).try_fold(0, count).await })?;
        ensure!(
            found == cells,
            "a scan of {prefix} returned {found} cells instead of {cells}"
        );
        Ok(())
    }

    /// The server's CPU milliseconds for one `read`.
    fn cpu_ms(&self, read: impl Fn() -> Result<()>) -> Result<f64> {
        let started = Instant::now();
        let mut reads = 0.0;
        let cost = Counters::during(&self.cluster, || {
            while started.elapsed() < REPEAT_LENGTH {
                read()?;
                reads += 1.0;
            }
            Ok(())
        })?;
        Ok(cost.cpu_seconds * 1e3 / reads)
    }
}

fn today() -> i64 {
    this_hour() / DAY * DAY
}

fn keys(prefix: &str, count: usize) -> Vec<String> {
    (0..count).map(|number| format!("{prefix}-{number:03}")).collect()
}
