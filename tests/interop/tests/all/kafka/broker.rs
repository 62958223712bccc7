//! A real Kafka broker in KRaft mode, and the client calls that the checks need.
//!
//! Some calls block. The tests await them on their main thread, which runs no other task.

use anyhow::{Context, Result, anyhow, bail, ensure};
use rdkafka::admin::{AdminClient, AdminOptions, NewPartitions, NewTopic, TopicReplication};
use rdkafka::client::DefaultClientContext;
use rdkafka::consumer::{BaseConsumer, CommitMode, Consumer};
use rdkafka::message::{Message, OwnedMessage};
use rdkafka::producer::{FutureProducer, FutureRecord};
use rdkafka::{ClientConfig, Offset, TopicPartitionList};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use tempfile::TempDir;
use tidemark_harness::LoopbackNet;
use tidemark_harness::ready::wait_for;
use tidemark_integration::cluster::TIMEOUT;
use tidemark_tls::{Authority, Identity, Role};
use tokio::process::{Child, Command};

/// The SASL user, for both PLAIN and SCRAM-SHA-512.
pub const USER: &str = "ingest";
/// That user's password.
pub const PASSWORD: &str = "correct-horse";

/// The variables that name the directories with the jars.
const BROKER_JARS: &str = "TIDEMARK_TEST_KAFKA";
const MIRROR_MAKER_JARS: &str = "TIDEMARK_TEST_MIRROR_MAKER";
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Messages in flight, fewer than librdkafka's queue holds.
const PRODUCE_WINDOW: usize = 20_000;

/// A message to produce. Messages with equal keys go to the same partition.
#[derive(Clone, Debug)]
pub struct Record {
    pub key: String,
    pub value: Vec<u8>,
    /// Milliseconds since 1970. Defaults to the producer's clock.
    pub timestamp: Option<i64>,
}

impl Record {
    pub fn new(key: impl Into<String>, value: impl Into<Vec<u8>>) -> Record {
        Record {
            key: key.into(),
            value: value.into(),
            timestamp: None,
        }
    }
}

/// A running broker. Dropping it kills the process and removes its data.
pub struct Broker {
    _process: Child,
    dir: TempDir,
    net: LoopbackNet,
}

impl Broker {
    /// Starts a broker from the jars in `TIDEMARK_TEST_KAFKA`, and waits until it serves.
    pub async fn start() -> Result<Broker> {
        let (dir, net) = (tempfile::tempdir()?, LoopbackNet::claim()?);
        let settings = include_str!("broker.properties").replace("{ip}", &net.ip(1));
        let settings = settings.replace("{user}", USER).replace("{password}", PASSWORD);
        fs::write(dir.path().join("server.properties"), settings)?;
        issue_certificate(dir.path(), net.ip(1))?;

        // Any 16 bytes in Base64 that no other broker has.
        let cluster_id = format!("{:A<22}", net.ip(1).replace('.', "x"));
        let mut format = java(dir.path(), BROKER_JARS, "kafka.tools.StorageTool")?;
        format.args([
            "format",
            "--config",
            "server.properties",
            "--cluster-id",
            &cluster_id,
            "--add-scram",
        ]);
        format.arg(format!("SCRAM-SHA-512=[name={USER},password={PASSWORD}]"));
        let formatted = tokio::time::timeout(TIMEOUT, format.output())
            .await?
            .context("cannot run java")?;
        ensure!(
            formatted.status.success(),
            "cannot format the broker's storage: {formatted:?}"
        );

        let log = dir.path().join("log");
        let mut server = java(dir.path(), BROKER_JARS, "kafka.Kafka")?;
        server
            .arg("server.properties")
            .stdout(Stdio::null())
            .stderr(File::create(&log)?);
        let broker = Broker {
            _process: server.spawn()?,
            dir,
            net,
        };
        let ready = wait_for("the broker to start", TIMEOUT, || async {
            tokio::net::TcpStream::connect(broker.address()).await?;
            let metadata = broker.consumer("probe")?.fetch_metadata(None, REQUEST_TIMEOUT)?;
            Ok((!metadata.brokers().is_empty()).then_some(()))
        });
        ready
            .await
            .with_context(|| fs::read_to_string(&log).unwrap_or_default())?;
        Ok(broker)
    }

    /// Starts MirrorMaker 2, which copies each topic of `source` to `east.NAME` here until the result is dropped. Its
    /// settings are the defaults, apart from single replicas and shorter intervals.
    pub fn mirror(&self, source: &Broker) -> Result<Child> {
        let settings = include_str!("mirror.properties").replace("{east}", &source.address());
        fs::write(
            self.dir.path().join("mirror.properties"),
            settings.replace("{west}", &self.address()),
        )?;
        let mut mirror = java(
            self.dir.path(),
            MIRROR_MAKER_JARS,
            "org.apache.kafka.connect.mirror.MirrorMaker",
        )?;
        mirror
            .args(["mirror.properties", "--clusters", "west"])
            .stdout(Stdio::null());
        Ok(mirror
            .stderr(File::create(self.dir.path().join("mirror.log"))?)
            .spawn()?)
    }

    /// Waits until the translated offsets in MirrorMaker's latest checkpoints add up to more than `minimum`.
    pub async fn wait_checkpoints(&self, minimum: i64) -> Result<()> {
        let topic = Topic {
            name: "east.checkpoints.internal".to_owned(),
            partitions: 1,
        };
        wait_for("recent checkpoints", 3 * TIMEOUT, || async {
            let mut latest = BTreeMap::new();
            for checkpoint in self.read(&topic)? {
                let offset = i64::from_be_bytes(checkpoint.payload().context("no value")?[10..18].try_into()?);
                latest.insert(checkpoint.key().map(<[u8]>::to_vec), offset);
            }
            let sum: i64 = latest.values().sum();
            ensure!(sum > minimum, "they add up to {sum}");
            Ok(Some(()))
        })
        .await
    }

    /// The listener without TLS or authentication.
    pub fn address(&self) -> String {
        format!("{}:9092", self.net.ip(1))
    }

    /// The listener that requires TLS and SASL.
    pub fn secure_address(&self) -> String {
        format!("{}:9093", self.net.ip(1))
    }

    /// The CA of the broker's certificate.
    pub fn ca(&self) -> PathBuf {
        self.dir.path().join("ca.crt")
    }

    /// The settings of a client of the plaintext listener.
    pub fn config(&self) -> ClientConfig {
        let mut config = ClientConfig::new();
        config.set("bootstrap.servers", self.address());
        config
    }

    /// A consumer that can read the offsets of `group`. It never joins the group.
    fn consumer(&self, group: &str) -> Result<BaseConsumer> {
        Ok(self
            .config()
            .set("group.id", group)
            .set("enable.auto.commit", "false")
            .create()?)
    }

    /// Creates a topic and waits until its partitions serve.
    pub async fn create_topic(&self, name: &str, partitions: i32) -> Result<Topic> {
        let admin: AdminClient<DefaultClientContext> = self.config().create()?;
        let new = NewTopic::new(name, partitions, TopicReplication::Fixed(1));
        for result in admin.create_topics([&new], &AdminOptions::new()).await? {
            result.map_err(|(name, code)| anyhow!("cannot create the topic {name}: {code}"))?;
        }
        let topic = Topic {
            name: name.to_owned(),
            partitions,
        };
        wait_for("the topic to serve", TIMEOUT, || async {
            self.end_offsets(&topic).map(Some)
        })
        .await?;
        Ok(topic)
    }

    /// Deletes a topic and creates it again.
    pub async fn recreate_topic(&self, topic: &Topic) -> Result<()> {
        let admin: AdminClient<DefaultClientContext> = self.config().create()?;
        for result in admin.delete_topics(&[&topic.name], &AdminOptions::new()).await? {
            result.map_err(|(name, code)| anyhow!("cannot delete the topic {name}: {code}"))?;
        }
        self.create_topic(&topic.name, topic.partitions).await?;
        wait_for("the topic to be empty", TIMEOUT, || async {
            Ok(self.end_offsets(topic)?.iter().all(|end| *end == 0).then_some(()))
        })
        .await
    }

    /// Adds a partition and waits until it serves.
    pub async fn add_partition(&self, topic: &mut Topic) -> Result<()> {
        let admin: AdminClient<DefaultClientContext> = self.config().create()?;
        topic.partitions += 1;
        let new = NewPartitions::new(&topic.name, usize::try_from(topic.partitions)?);
        for result in admin.create_partitions([&new], &AdminOptions::new()).await? {
            result.map_err(|(name, code)| anyhow!("cannot add a partition to {name}: {code}"))?;
        }
        wait_for("the partition to serve", TIMEOUT, || async {
            self.end_offsets(topic).map(|_| Some(()))
        })
        .await
    }

    /// The committed offsets with their metadata.
    pub fn last_commit(&self, group: &str, topic: &Topic) -> Result<TopicPartitionList> {
        Ok(self
            .consumer(group)?
            .committed_offsets(topic.at(Offset::Invalid)?, REQUEST_TIMEOUT)?)
    }

    /// Changes the last byte of partition 0 on disk, so that its last batch has a wrong checksum.
    pub fn corrupt_last_batch(&self, topic: &Topic) -> Result<()> {
        let path = self.dir.path().join(format!("data/{}-0/{:020}.log", topic.name, 0));
        let mut bytes = fs::read(&path)?;
        *bytes.last_mut().context("the partition is empty")? ^= 1;
        Ok(fs::write(path, bytes)?)
    }

    /// Commits for a group that has no members.
    pub fn commit(&self, group: &str, offsets: &TopicPartitionList) -> Result<()> {
        Ok(self.consumer(group)?.commit(offsets, CommitMode::Sync)?)
    }

    /// A producer that keeps the order of each partition. `compression` is a value of `compression.type`.
    pub fn producer(&self, compression: &str) -> Result<FutureProducer> {
        let mut config = self.config();
        config
            .set("enable.idempotence", "true")
            .set("compression.type", compression);
        Ok(config.create()?)
    }

    /// The offset after the last message, by partition.
    pub fn end_offsets(&self, topic: &Topic) -> Result<Vec<i64>> {
        let consumer = self.consumer("probe")?;
        let end = |partition| Ok(consumer.fetch_watermarks(&topic.name, partition, REQUEST_TIMEOUT)?.1);
        (0..topic.partitions).map(end).collect()
    }

    /// The committed offsets by partition, with 0 where there is none.
    pub fn committed(&self, group: &str, topic: &Topic) -> Result<Vec<i64>> {
        committed(&self.consumer(group)?, topic)
    }

    /// Waits until `group` has committed every message that the topic has now.
    pub async fn wait_committed(&self, group: &str, topic: &Topic) -> Result<()> {
        let (consumer, end) = (self.consumer(group)?, self.end_offsets(topic)?);
        wait_for(&format!("{group} to commit all of {}", topic.name), TIMEOUT, || async {
            let committed = committed(&consumer, topic)?;
            ensure!(committed == end, "the offsets are {committed:?}, not {end:?}");
            Ok(Some(()))
        })
        .await
    }

    /// Removes all messages of a topic, as retention would.
    pub async fn truncate(&self, topic: &Topic) -> Result<()> {
        let admin: AdminClient<DefaultClientContext> = self.config().create()?;
        let truncated = admin
            .delete_records(&topic.at(Offset::End)?, &AdminOptions::new())
            .await?;
        for partition in truncated.elements() {
            partition.error()?;
        }
        Ok(())
    }

    /// All messages of a topic that has no transactions.
    pub fn read(&self, topic: &Topic) -> Result<Vec<OwnedMessage>> {
        let consumer = self.consumer("reader")?;
        consumer.assign(&topic.at(Offset::Beginning)?)?;
        let count: i64 = self.end_offsets(topic)?.iter().sum();
        let next = |_| Ok(consumer.poll(TIMEOUT).context("no message arrived")??.detach());
        (0..count).map(next).collect()
    }
}

/// A topic that exists.
pub struct Topic {
    pub name: String,
    pub partitions: i32,
}

impl Topic {
    /// Produces the records in order, and waits until the broker has them.
    pub async fn produce(&self, producer: &FutureProducer, records: impl IntoIterator<Item = Record>) -> Result<()> {
        let mut records = records.into_iter().peekable();
        while records.peek().is_some() {
            let mut deliveries = Vec::new();
            for record in records.by_ref().take(PRODUCE_WINDOW) {
                let mut message = FutureRecord::to(&self.name).key(&record.key).payload(&record.value);
                message.timestamp = record.timestamp;
                deliveries.push(producer.send_result(message).map_err(|(error, _)| error)?);
            }
            for delivery in deliveries {
                if let Err((error, _)) = delivery.await? {
                    bail!("cannot produce to {}: {error}", self.name);
                }
            }
        }
        Ok(())
    }

    fn at(&self, offset: Offset) -> Result<TopicPartitionList> {
        let mut list = TopicPartitionList::new();
        for partition in 0..self.partitions {
            list.add_partition_offset(&self.name, partition, offset)?;
        }
        Ok(list)
    }
}

fn committed(consumer: &BaseConsumer, topic: &Topic) -> Result<Vec<i64>> {
    let list = consumer.committed_offsets(topic.at(Offset::Invalid)?, REQUEST_TIMEOUT)?;
    let mut offsets = vec![0; list.count()];
    for element in list.elements() {
        element.error()?;
        if let Offset::Offset(offset) = element.offset() {
            offsets[usize::try_from(element.partition())?] = offset;
        }
    }
    Ok(offsets)
}

fn issue_certificate(dir: &Path, ip: String) -> Result<()> {
    let authority = Authority::create("kafka", 2)?;
    let identity = Identity {
        cluster: "kafka".into(),
        role: Role::Node,
        name: "broker".into(),
    };
    authority.save(dir)?;
    authority.issue(&identity, &[ip], 1)?.save(dir, "broker")?;
    let keystore = [fs::read(dir.join("broker.key"))?, fs::read(dir.join("broker.crt"))?];
    Ok(fs::write(dir.join("broker.pem"), keystore.concat())?)
}

fn java(dir: &Path, variable: &str, class: &str) -> Result<Command> {
    let jars = std::env::var_os(variable).with_context(|| format!("{variable} is not set; use ./x interop"))?;
    let mut command = Command::new("java");
    // The broker lives for a minute, which does not repay the optimizing compiler.
    command.args(["-Xmx512m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1"]);
    command.args(["-Dorg.slf4j.simpleLogger.defaultLogLevel=warn", "-cp"]);
    command.arg(Path::new(&jars).join("*")).arg(class);
    command.current_dir(dir).stdin(Stdio::null()).kill_on_drop(true);
    Ok(command)
}
