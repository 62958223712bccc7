//! The broker, the process under test and the table.

use anyhow::{Context, Result, anyhow, ensure};
use futures::TryStreamExt;
use rdkafka::consumer::{BaseConsumer, CommitMode, Consumer};
use rdkafka::message::OwnedMessage;
use rdkafka::mocking::MockCluster;
use rdkafka::producer::{DefaultProducerContext, FutureProducer, FutureRecord};
use rdkafka::{ClientConfig, Offset, TopicPartitionList};
use rustix::process::{Pid, Signal, kill_process};
use std::ops::Range;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;
use tempfile::NamedTempFile;
use tidemark_client::{Client, ClientOptions, Family, ScanRequest, TableSpec, ValueType};
use tidemark_harness::RegionHandle;
use tidemark_harness::ready::{http_get, wait_for};
use tokio::process::{Child, Command};

pub const TIMEOUT: Duration = Duration::from_secs(120);
pub const TABLE: &str = "telemetry";
pub const TOPIC: &str = "readings";
pub const DEAD_LETTERS: &str = "rejected";
/// The timestamp of every record.
pub const RECORD_MS: i64 = 1_700_000_000_000;
const GROUP: &str = "ingest";
const PARTITIONS: i32 = 2;

pub struct Broker {
    producer: FutureProducer,
    /// Reads the group's offsets without joining it.
    observer: BaseConsumer,
    config: ClientConfig,
    pub cluster: MockCluster<'static, DefaultProducerContext>,
}

impl Broker {
    pub fn start() -> Result<Broker> {
        let cluster = MockCluster::new(1)?;
        cluster.create_topic(TOPIC, PARTITIONS, 1)?;
        cluster.create_topic(DEAD_LETTERS, 1, 1)?;
        let mut config = ClientConfig::new();
        config.set("bootstrap.servers", cluster.bootstrap_servers());
        let producer = config.clone().set("linger.ms", "0").create()?;
        config.set("group.id", GROUP).set("enable.auto.commit", "false");
        Ok(Broker {
            producer,
            observer: config.create()?,
            config,
            cluster,
        })
    }

    pub async fn send(&self, partition: i32, key: &str, value: Option<&str>) -> Result<()> {
        self.send_bytes(partition, key, value.map(str::as_bytes)).await
    }

    pub async fn send_bytes(&self, partition: i32, key: &str, value: Option<&[u8]>) -> Result<()> {
        let record = FutureRecord::<str, [u8]>::to(TOPIC).partition(partition);
        let mut record = record.key(key).timestamp(RECORD_MS);
        record.payload = value;
        self.producer.send(record, TIMEOUT).await.map_err(|(error, _)| error)?;
        Ok(())
    }

    /// Sends one reading for each device.
    pub async fn send_readings(&self, devices: Range<i32>) -> Result<()> {
        for device in devices {
            let (key, value) = (format!("device-{device:03}"), format!(r#"{{"v": {device}}}"#));
            self.send(device % PARTITIONS, &key, Some(&value)).await?;
        }
        Ok(())
    }

    /// The sum of the group's offsets.
    pub fn committed(&self) -> Result<i64> {
        let mut partitions = TopicPartitionList::new();
        partitions.add_partition_range(TOPIC, 0, PARTITIONS - 1);
        let offsets = self.observer.committed_offsets(partitions, TIMEOUT)?.to_topic_map();
        Ok(offsets.values().filter_map(|it| it.to_raw()).map(|it| it.max(0)).sum())
    }

    pub async fn wait_committed(&self, sum: i64) -> Result<()> {
        wait_for("the offsets", TIMEOUT, || async {
            let committed = self.committed()?;
            ensure!(committed == sum, "{committed} messages are committed, not {sum}");
            Ok(Some(()))
        })
        .await
    }

    /// Waits until the local positions in the group's metadata have this sum.
    pub async fn wait_saved(&self, sum: i64) -> Result<()> {
        wait_for("the local positions", TIMEOUT, || async {
            let mut partitions = TopicPartitionList::new();
            partitions.add_partition_range(TOPIC, 0, PARTITIONS - 1);
            let mut saved = 0;
            for commit in self.observer.committed_offsets(partitions, TIMEOUT)?.elements() {
                let metadata: serde_json::Value = serde_json::from_str(commit.metadata())?;
                saved += metadata["local"]["position"]["next"].as_i64().unwrap_or(0);
            }
            ensure!(saved == sum, "{saved} messages are saved, not {sum}");
            Ok(Some(()))
        })
        .await
    }

    pub fn commit(&self, partition: i32, offset: i64) -> Result<()> {
        let mut list = TopicPartitionList::new();
        list.add_partition_offset(TOPIC, partition, Offset::Offset(offset))?;
        Ok(self.observer.commit(&list, CommitMode::Sync)?)
    }

    /// Takes over the group's offsets, like a replica of `source`.
    pub fn replicate_commits(&self, source: &Broker) -> Result<()> {
        let mut partitions = TopicPartitionList::new();
        partitions.add_partition_range(TOPIC, 0, PARTITIONS - 1);
        let mut list = TopicPartitionList::new();
        for commit in source.observer.committed_offsets(partitions, TIMEOUT)?.elements() {
            let mut metadata: serde_json::Value = serde_json::from_str(commit.metadata())?;
            // Each mock has its own IDs, which a replica would share.
            metadata["topic"] = serde_json::json!({"name": TOPIC});
            let mut element = list.add_partition(TOPIC, commit.partition());
            element.set_offset(commit.offset())?;
            element.set_metadata(metadata.to_string());
        }
        Ok(self.observer.commit(&list, CommitMode::Sync)?)
    }

    pub fn dead_letters(&self) -> Result<Vec<OwnedMessage>> {
        let reader: BaseConsumer = self.config.clone().set("group.id", "reader").create()?;
        let (_, end) = reader.fetch_watermarks(DEAD_LETTERS, 0, TIMEOUT)?;
        let mut list = TopicPartitionList::new();
        list.add_partition_offset(DEAD_LETTERS, 0, Offset::Beginning)?;
        reader.assign(&list)?;
        let mut letters = Vec::new();
        for _ in 0..end {
            letters.push(reader.poll(TIMEOUT).context("a dead letter is missing")??.detach());
        }
        Ok(letters)
    }
}

/// A `tidemark-kafka` process. Dropping it kills it, and shows its log if the test has failed.
pub struct Ingest {
    child: Child,
    log: NamedTempFile,
}

impl Ingest {
    pub fn start(broker: &Broker, regions: &[RegionHandle], flags: &[&str]) -> Result<Ingest> {
        let log = NamedTempFile::new()?;
        let mut command = Command::new(env!("CARGO_BIN_EXE_tidemark-kafka"));
        command.env_clear().kill_on_drop(true);
        command.args(["--brokers", &broker.cluster.bootstrap_servers()]);
        command.args(["--group", GROUP, "--table", TABLE]);
        if !flags.contains(&"--topic") {
            command.args(["--topic", TOPIC]);
        }
        // A rebalance of the mock broker takes almost the session timeout.
        command.args(["-X", "session.timeout.ms=4000", "-X", "heartbeat.interval.ms=300"]);
        command
            .args(["--metrics-listen", "127.0.0.1:0", "--record-time"])
            .args(flags);
        for (flag, region) in ["--address", "--region-addresses"].into_iter().zip(regions) {
            command.args([flag, &region.addresses().join(",")]);
        }
        let output = std::fs::File::options().append(true).open(log.path())?;
        let child = command
            .stdin(Stdio::null())
            .stdout(output.try_clone()?)
            .stderr(output)
            .spawn()?;
        Ok(Ingest { child, log })
    }

    pub fn log(&self) -> String {
        std::fs::read_to_string(self.log.path()).unwrap_or_default()
    }

    /// Waits until `tidemark_kafka_NAME` has an acceptable value.
    pub async fn wait_metric(&self, name: &str, accept: impl Fn(i64) -> bool) -> Result<()> {
        let prefix = format!("tidemark_kafka_{name} ");
        wait_for(name, TIMEOUT, || async {
            let log = self.log();
            let address = log.split_once("http://").and_then(|(_, url)| url.split_once('/'));
            let (_, text) = http_get(address.context("no listener")?.0, "/metrics").await?;
            let value = text.lines().find_map(|line| line.strip_prefix(&prefix));
            let value: i64 = value.context("no such metric")?.parse()?;
            ensure!(accept(value), "it is {value}");
            Ok(Some(()))
        })
        .await
    }

    pub async fn stop(mut self) -> Result<()> {
        let pid = self.child.id().and_then(|id| Pid::from_raw(id as i32));
        kill_process(pid.context("the process has ended")?, Signal::TERM)?;
        let status = self.exit().await?;
        ensure!(status.success(), "{status}");
        Ok(())
    }

    pub async fn expect_failure(mut self, cause: &str) -> Result<()> {
        let status = self.exit().await?;
        ensure!(
            status.code() == Some(1) && self.log().contains(cause),
            "{status}, or no {cause:?}"
        );
        Ok(())
    }

    pub async fn exit(&mut self) -> Result<ExitStatus> {
        let exit = tokio::time::timeout(TIMEOUT, self.child.wait()).await;
        Ok(exit.map_err(|_| anyhow!("the process did not exit"))??)
    }
}

impl Drop for Ingest {
    fn drop(&mut self) {
        eprintln!("log of tidemark-kafka:\n{}", self.log());
    }
}

pub async fn connect(region: &RegionHandle) -> Result<Client> {
    let options = ClientOptions::builder().region(&region.name, region.addresses());
    Ok(Client::connect(options.startup_timeout(TIMEOUT).build()?).await?)
}

pub async fn create_table(client: &Client) -> Result<()> {
    let spec = TableSpec::new(TABLE, [Family::typed("m", ValueType::Float64)]);
    client.admin().create_table(spec).await?;
    Ok(())
}

pub async fn rows(client: &Client, prefix: &str) -> Result<Vec<tidemark_client::Row>> {
    Ok(client
        .table(TABLE)
        .scan(ScanRequest::prefix(prefix))
        .try_collect()
        .await?)
}

pub async fn wait_devices(client: &Client, count: usize) -> Result<()> {
    wait_for("the rows", TIMEOUT, || async {
        let found = rows(client, "device-").await?.len();
        ensure!(found == count, "there are {found} rows, not {count}");
        Ok(Some(()))
    })
    .await
}
