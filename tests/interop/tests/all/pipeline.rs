//! The whole pipeline: sensor readings pass from Kafka into two regions, and the active one is destroyed while it holds
//! readings that it has not shipped. Spark and DuckDB must then find every reading in the survivor (INV-85).

mod azurite;
mod disaster;
mod sensors;

use crate::kafka::broker::{Broker, Topic};
use crate::kafka::header;
use crate::kafka::ingester::Ingester;
use crate::report;
use anyhow::{Context, Result, ensure};
use rdkafka::message::Message;
use sensors::Stage;
use std::collections::BTreeSet;
use std::path::Path;
use tidemark_client::{ScanRequest, StreamState};
use tidemark_harness::ready::wait_for;
use tidemark_integration::cluster::{TABLE, TIMEOUT, TestCluster};
use tokio::process::Command;

const EAST: usize = 0;
const WEST: usize = 1;
const GROUP: &str = "tidemark";

struct Pipeline {
    broker: Broker,
    readings: Topic,
    dead_letters: Topic,
    cluster: TestCluster,
}

impl Pipeline {
    async fn start(mode: &str) -> Result<Pipeline> {
        let broker = Broker::start().await?;
        let pipeline = Pipeline {
            readings: broker.create_topic("readings", 4).await?,
            dead_letters: broker.create_topic("dead-letters", 1).await?,
            broker,
            cluster: TestCluster::two(3).await?,
        };
        pipeline.cluster.add_peers().await?;
        let settings = "--family m:type=float64,layout=series --split-at ec2_d --split-at o --if-not-exists";
        pipeline.run(EAST, &format!("table create {TABLE} {settings}")).await?;
        pipeline
            .run(EAST, &format!("replication enable {TABLE} --mode {mode}"))
            .await?;
        pipeline.cluster.wait_caught_up().await?;
        Ok(pipeline)
    }

    /// Repeats a `tidemark` command until it succeeds, because a busy machine may make it time out.
    async fn run(&self, region: usize, line: &str) -> Result<()> {
        let (cli, arguments) = (self.cluster.cli(region)?, line.split(' ').collect::<Vec<_>>());
        wait_for(line, TIMEOUT, || async { cli.ok(&arguments).await.map(|_| Some(())) }).await
    }

    fn addresses(&self, region: usize) -> String {
        self.cluster.world.regions[region].addresses().join(",")
    }

    fn start_ingester(&self) -> Result<Ingester> {
        let (brokers, east, west) = (self.broker.address(), self.addresses(EAST), self.addresses(WEST));
        Ingester::start(&format!(
            "--brokers {brokers} --topic readings --group {GROUP} --dead-letter-topic dead-letters \
             --address {east} --region-addresses {west} --expect-region east,west \
             --table {TABLE} --format json --row {{sensor}} --time-column timestamp"
        ))
    }

    async fn produce(&self, stage: &Stage) -> Result<()> {
        let producer = self.broker.producer("zstd")?;
        self.readings.produce(&producer, stage.records.iter().cloned()).await
    }

    async fn wait_cells(&self, region: usize, expected: u64) -> Result<()> {
        let what = format!("{} to have {expected} cells", self.cluster.world.regions[region].name);
        wait_for(&what, TIMEOUT, || async {
            let cells = self.cluster.table(region).count(ScanRequest::all()).await?.cells;
            ensure!(cells == expected, "it has {cells}");
            Ok(Some(()))
        })
        .await
    }

    /// Stops shipping, and ingests `stage` into east alone. Returns an ingester whose position is after it.
    async fn ingest_unshipped(&self, mut ingester: Ingester, stage: &Stage) -> Result<Ingester> {
        let committed = self.broker.committed(GROUP, &self.readings)?;
        self.run(EAST, &format!("replication pause {TABLE}")).await?;
        wait_for("the link to pause", TIMEOUT, || async {
            Ok((self.cluster.link(EAST).await?.state() == StreamState::Paused).then_some(()))
        })
        .await?;
        self.produce(stage).await?;
        self.wait_cells(EAST, stage.cells).await?;
        // An ingester that stops commits all that it considers safe, so no wait for its commit interval is needed.
        ingester.stop().await?;
        let after = self.broker.committed(GROUP, &self.readings)?;
        ensure!(
            after == committed,
            "offsets that west lacks were committed: {after:?}, before {committed:?}"
        );
        let ingester = self.start_ingester()?;
        ingester
            .wait_metric("uncommitted_messages", stage.records.len())
            .await?;
        Ok(ingester)
    }

    fn destroy_east(&mut self) -> Result<()> {
        let east = &mut self.cluster.world.regions[EAST];
        east.kill_all()?;
        east.nodes.iter().try_for_each(|node| node.wipe())
    }

    /// Follows docs/runbooks/region-down.md#rebuild-the-region.
    async fn rebuild_east(&mut self) -> Result<()> {
        self.cluster.world.start_all().await?;
        self.run(EAST, &format!("peer add west --addresses {}", self.addresses(WEST)))
            .await?;
        self.run(WEST, &format!("replication resync {TABLE} --peer east --yes"))
            .await
    }

    /// Compares Spark's and DuckDB's hourly aggregates of west with those of the files, and returns the summary.
    async fn compare_aggregates(&self, sensors: &Path) -> Result<String> {
        let python = std::env::var_os("TIDEMARK_TEST_PYTHON");
        let python = python.context("TIDEMARK_TEST_PYTHON is not set; use ./x interop")?;
        let mut command = Command::new(&python);
        command.arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/all/pipeline/compare.py"));
        command
            .arg(self.addresses(WEST))
            .arg(TABLE)
            .arg(sensors.canonicalize()?);
        command.env("PYSPARK_PYTHON", &python).env("no_proxy", "*");
        command.current_dir(self.cluster.world.root()).kill_on_drop(true);
        let output = tokio::time::timeout(5 * TIMEOUT, command.output()).await??;
        let (stdout, stderr) = (
            String::from_utf8(output.stdout)?,
            String::from_utf8_lossy(&output.stderr),
        );
        ensure!(
            output.status.success(),
            "compare.py: {}\n{stdout}\n{stderr}",
            output.status
        );
        Ok(stdout)
    }

    /// The dead-letter topic must have every malformed message, perhaps repeatedly, and nothing else.
    fn expect_dead_letters(&self, stages: &[Stage]) -> Result<usize> {
        let expected: BTreeSet<Vec<u8>> = stages.iter().flat_map(|stage| stage.malformed.clone()).collect();
        let mut found = BTreeSet::new();
        for letter in self.broker.read(&self.dead_letters)? {
            let (value, cause) = (letter.payload().unwrap_or_default(), header(&letter, "tidemark.cause")?);
            ensure!(
                expected.contains(value),
                "{} was rejected: {cause}",
                value.escape_ascii()
            );
            found.insert(value.to_vec());
        }
        ensure!(found == expected, "{} dead letters of {}", found.len(), expected.len());
        Ok(found.len())
    }
}

async fn destroy_the_active_region(mode: &str) -> Result<()> {
    let mut pipeline = Pipeline::start(mode).await?;
    let sensors = sensors::directory(pipeline.cluster.world.root())?;
    let stages = sensors::stages(&sensors, [35, 50, 100])?;
    let [shipped, unshipped, rest] = &stages;
    let messages: usize = stages.iter().map(|stage| stage.records.len()).sum();
    report(&format!("\n  {mode}: {} readings in {messages} messages", rest.cells))?;

    let ingester = pipeline.start_ingester()?;
    pipeline.produce(shipped).await?;
    pipeline.broker.wait_committed(GROUP, &pipeline.readings).await?;
    let mut ingester = pipeline.ingest_unshipped(ingester, unshipped).await?;
    pipeline.wait_cells(WEST, shipped.cells).await?;
    let lost = unshipped.cells - shipped.cells;
    ensure!(lost > 0, "the files are too short to leave readings unshipped");
    pipeline.destroy_east()?;
    report(&format!(
        "  destroyed east and its disks, with {lost} readings that west did not have"
    ))?;

    pipeline.produce(rest).await?;
    if mode == "active-passive" {
        pipeline.run(WEST, &format!("dr failover {TABLE} --yes")).await?;
    }
    pipeline.wait_cells(WEST, rest.cells).await?;
    ingester.wait_metric("rewinds_total", 1).await?;
    report(&format!(
        "  the ingester rewound, and west has all {} readings",
        rest.cells
    ))?;
    for line in pipeline.compare_aggregates(&sensors).await?.lines() {
        report(&format!("  {line}"))?;
    }

    pipeline.rebuild_east().await?;
    pipeline.broker.wait_committed(GROUP, &pipeline.readings).await?;
    ingester.stop().await?;
    let malformed = pipeline.expect_dead_letters(&stages)?;
    report(&format!(
        "  rebuilt east; all offsets are committed, and all {malformed} malformed messages are dead letters"
    ))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_reading_is_lost_with_the_active_region() -> Result<()> {
    destroy_the_active_region("active-active").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_reading_is_lost_with_the_primary() -> Result<()> {
    destroy_the_active_region("active-passive").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ingest_resumes_without_an_operator() -> Result<()> {
    let mut pipeline = Pipeline::start("active-passive").await?;
    let root = pipeline.cluster.world.root().to_owned();
    let [before, during, rest] = &sensors::stages(&sensors::directory(&root)?, [35, 50, 100])?;
    let mut ingester = pipeline.start_ingester()?;
    pipeline.produce(before).await?;
    pipeline
        .run(EAST, &format!("dr witness {TABLE} --at {}/witness", root.display()))
        .await?;
    pipeline.produce(during).await?;
    pipeline.destroy_east()?;
    let destroyed = std::time::Instant::now();
    pipeline.produce(rest).await?;
    pipeline.wait_cells(WEST, rest.cells).await?;
    report(&format!(
        "\n  west had all {} readings {:.1?} after east was destroyed",
        rest.cells,
        destroyed.elapsed()
    ))?;
    pipeline.rebuild_east().await?;
    ensure!(pipeline.cluster.wait_protected().await? == WEST);
    pipeline.broker.wait_committed(GROUP, &pipeline.readings).await?;
    ingester.stop().await.map(drop)
}
