//! Runs `tidemark-kafka` against a real broker: security, compression, rebalances, transactions and dead letters.

pub mod broker;
pub mod ingester;
mod positions;
mod publish;

use anyhow::{Context, Result, ensure};
use broker::{Broker, PASSWORD, Record, USER};
use ingester::Ingester;
use rdkafka::message::{Headers, Message, OwnedMessage};
use rdkafka::producer::{FutureProducer, Producer};
use rustix::process::Signal;
use std::collections::BTreeMap;
use std::ops::Range;
use tidemark_harness::ready::wait_for;
use tidemark_integration::cluster::{TIMEOUT, TestCluster};
use tidemark_integration::scan;

/// A time in 2023, in milliseconds since 1970.
const START_MS: i64 = 1_700_000_000_000;
const DEVICES: i64 = 24;

/// Values by row, qualifier and timestamp in milliseconds.
type Cells = BTreeMap<(String, String, i64), i64>;

/// A broker and one region.
struct Fixture {
    broker: Broker,
    cluster: TestCluster,
}

impl Fixture {
    async fn start() -> Result<Fixture> {
        Ok(Fixture {
            broker: Broker::start().await?,
            cluster: TestCluster::one(1, "").await?,
        })
    }

    /// Creates a table of integers. Returns the arguments that ingest line protocol into it, in a group of its name.
    async fn create_table(&self, name: &str, brokers: &str) -> Result<String> {
        let create = ["table", "create", name, "--family", "m:type=int64", "--split-at", "d2"];
        self.cluster.cli(0)?.ok(&create).await?;
        let address = self.cluster.world.regions[0].addresses().join(",");
        Ok(format!(
            "--brokers {brokers} --group {name} --address {address} --table {name} --format line-protocol \
             --commit local"
        ))
    }

    async fn expect_cells(&self, table: &str, expected: &Cells) -> Result<()> {
        let mut found = Cells::new();
        for ((row, _, qualifier, micros), value) in scan::cells(&self.cluster.clients[0].table(table)).await? {
            let (row, qualifier) = (String::from_utf8(row.to_vec())?, String::from_utf8(qualifier.to_vec())?);
            found.insert(
                (row, qualifier, micros / 1_000),
                i64::from_be_bytes(value[..].try_into()?),
            );
        }
        ensure!(
            found == *expected,
            "{table} has {} cells of {}; missing or different: {:?}",
            found.len(),
            expected.len(),
            expected.iter().find(|(cell, value)| found.get(*cell) != Some(*value))
        );
        Ok(())
    }
}

/// Messages with the given numbers, whose cells are added to `expected`. Each writes a new cell, which reveals a loss,
/// and overwrites its device's `latest`, which reveals a change of order.
fn readings(numbers: Range<i64>, expected: &mut Cells) -> Vec<Record> {
    let mut records = Vec::new();
    for n in numbers {
        let (device, time) = (format!("d{}", n % DEVICES), START_MS + n);
        expected.insert((device.clone(), "n".into(), time), n);
        expected.insert((device.clone(), "latest".into(), START_MS), n);
        let lines = format!("{device} n={n}i {time}000000\n{device} latest={n}i {START_MS}000000\n");
        records.push(Record::new(device, lines));
    }
    records
}

/// The value of a header, as text.
pub fn header(message: &OwnedMessage, name: &str) -> Result<String> {
    let headers = message.headers().context("the message has no headers")?;
    let value = headers
        .iter()
        .find(|header| header.key == name)
        .and_then(|header| header.value);
    Ok(String::from_utf8(
        value.with_context(|| format!("no header {name}"))?.to_vec(),
    )?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_example_of_the_ingest_guide_works() -> Result<()> {
    let guide = include_str!("../../../../docs/guides/ingest.md");
    let example = |start: &str| {
        let block = guide.split("```").find_map(|block| block.strip_prefix(start));
        block.with_context(|| format!("the guide has no block {start:?}"))
    };
    let Fixture { broker, cluster } = &Fixture::start().await?;
    let create: Vec<&str> = example("sh\ntidemark ")?.split_whitespace().collect();
    cluster.cli(0)?.ok(&create).await?;
    broker.create_topic("rejected", 1).await?;
    let topic = broker.create_topic("readings", 1).await?;
    topic
        .produce(&broker.producer("none")?, [Record::new("key", example("json\n")?)])
        .await?;

    let arguments = example("sh\ntidemark-kafka ")?
        .replace(['\\', '\''], "")
        .replace("127.0.0.1:9092", &broker.address())
        .replace("127.0.0.1:7311", &cluster.world.regions[0].addresses().join(","));
    let mut ingester = Ingester::start(&arguments)?;
    broker.wait_committed("tidemark", &topic).await?;
    ingester.stop().await?;
    let cells = scan::cells(&cluster.clients[0].table("pumps")).await?;
    ensure!(cells.len() == 2, "{cells:?}");
    for ((row, _, _, micros), _) in cells {
        ensure!(row[..] == *b"pump-7" && micros == 1_772_366_400_000_000);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn compressed_topics_are_read_with_tls_and_sasl() -> Result<()> {
    let fixture = Fixture::start().await?;
    let broker = &fixture.broker;
    let dead = broker.create_topic("dead", 1).await?;
    let (mut topics, mut expected) = (Vec::new(), Cells::new());
    for (n, codec) in (0..).zip(["none", "gzip", "snappy", "lz4", "zstd"]) {
        let topic = broker.create_topic(codec, 1).await?;
        // There is no order between topics, so each has its own devices.
        let mut cells = Cells::new();
        let mut records = readings(0..500, &mut cells);
        records.retain(|record| record.key[1..].parse::<i64>().is_ok_and(|device| device % 5 == n));
        records.push(Record::new("d0", "malformed"));
        topic.produce(&broker.producer(codec)?, records).await?;
        topics.push(topic);
        expected = cells;
    }
    let names: Vec<&str> = topics.iter().map(|topic| topic.name.as_str()).collect();
    let subscription = format!("--topic {} --dead-letter-topic dead", names.join(" --topic "));

    for (table, mechanism) in [("plain", "PLAIN"), ("scram", "SCRAM-SHA-512")] {
        let file = fixture.cluster.world.root().join("kafka.properties");
        let arguments = fixture.create_table(table, &broker.secure_address()).await?;
        let arguments = format!(
            "{arguments} {subscription} -X security.protocol=SASL_SSL -X sasl.mechanism={mechanism} \
             -X ssl.ca.location={} --kafka-config {}",
            broker.ca().display(),
            file.display()
        );
        let start = |password: &str| {
            std::fs::write(&file, format!("sasl.username={USER}\nsasl.password={password}\n"))?;
            Ingester::start(&arguments)
        };

        let rejected = start("wrong-horse")?;
        let is_reported = || async { Ok(rejected.log().to_lowercase().contains("authentication").then_some(())) };
        wait_for("the wrong password to be reported", TIMEOUT, is_reported).await?;
        ensure!(!rejected.log().contains("wrong-horse"), "the password is in the log");
        drop(rejected);

        let mut ingester = start(PASSWORD)?;
        for topic in &topics {
            broker.wait_committed(table, topic).await?;
        }
        ingester.stop().await?;
        fixture.expect_cells(table, &expected).await?;
    }
    ensure!(
        broker.read(&dead)?.len() >= 2 * topics.len(),
        "dead letters are missing"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_join_die_and_leave_without_loss_or_reordering() -> Result<()> {
    let fixture = Fixture::start().await?;
    let broker = &fixture.broker;
    let (topic, producer) = (broker.create_topic("readings", 6).await?, broker.producer("lz4")?);
    let arguments = fixture.create_table("t", &broker.address()).await? + " --topic readings";
    let (mut expected, mut produced) = (Cells::new(), 0);
    let mut produce = async |count: i64| {
        produced += count;
        topic
            .produce(&producer, readings(produced - count..produced, &mut expected))
            .await
    };

    let mut member = Ingester::start(&arguments)?;
    produce(1_000).await?;
    broker.wait_committed("t", &topic).await?;
    for is_killed in [true, false] {
        // Messages keep arriving, so that partitions move while they have uncommitted ones.
        let joined = Ingester::start(&arguments)?;
        let deadline = std::time::Instant::now() + TIMEOUT;
        while !joined
            .metric("messages_total")
            .await
            .is_ok_and(|messages| messages > 0.0)
        {
            ensure!(
                std::time::Instant::now() < deadline,
                "the new member received no message"
            );
            produce(DEVICES).await?;
        }
        produce(5_000).await?;
        if is_killed {
            member.kill().await?;
        } else {
            member.stop().await?;
        }
        produce(1_000).await?;
        broker.wait_committed("t", &topic).await?;
        member = joined;
    }
    member.stop().await?;
    fixture.expect_cells("t", &expected).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bad_messages_are_dead_lettered_and_a_replay_changes_nothing() -> Result<()> {
    let fixture = Fixture::start().await?;
    let broker = &fixture.broker;
    let (topic, dead) = (
        broker.create_topic("readings", 1).await?,
        broker.create_topic("dead", 1).await?,
    );
    let values: [&[u8]; 5] = [b"a n=1i", b"\xff\xfe", b"b n=\"text\"", b"c n=3i\nc n=", b"d n=4i"];
    let records = (START_MS..).zip(values).map(|(time, value)| Record {
        timestamp: Some(time),
        ..Record::new("key", value)
    });
    topic.produce(&broker.producer("none")?, records).await?;
    // A line without a time has that of its Kafka record.
    let cells = [("a", 0, 1), ("c", 3, 3), ("d", 4, 4)];
    let expected = Cells::from(cells.map(|(row, offset, n)| ((row.to_owned(), "n".to_owned(), START_MS + offset), n)));

    let arguments = fixture.create_table("t", &broker.address()).await?
        + " --topic readings --dead-letter-topic dead --record-time";
    let mut ingester = Ingester::start(&arguments)?;
    broker.wait_committed("t", &topic).await?;
    ingester.wait_metric("dead_letters_total", 3).await?;
    ingester.stop().await?;
    fixture.expect_cells("t", &expected).await?;
    let mut offsets = Vec::new();
    for letter in broker.read(&dead)? {
        let offset: usize = header(&letter, "tidemark.offset")?.parse()?;
        ensure!(
            letter.payload() == Some(values[offset]) && letter.key() == Some(b"key".as_slice()),
            "{letter:?}"
        );
        ensure!(
            header(&letter, "tidemark.timestamp")? == (START_MS + offset as i64).to_string(),
            "{letter:?}"
        );
        ensure!(header(&letter, "tidemark.topic")? == "readings" && header(&letter, "tidemark.partition")? == "0");
        ensure!(!header(&letter, "tidemark.cause")?.is_empty());
        offsets.push(offset);
    }
    offsets.sort_unstable();
    offsets.dedup();
    ensure!(offsets == [1, 2, 3], "dead letters for the offsets {offsets:?}");

    let mut replay = Ingester::start(&arguments.replace("--group t", "--group replay"))?;
    broker.wait_committed("replay", &topic).await?;
    replay.stop().await?;
    fixture.expect_cells("t", &expected).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn aborted_transactions_are_skipped_and_removed_messages_are_reported() -> Result<()> {
    let fixture = Fixture::start().await?;
    let broker = &fixture.broker;
    let (topic, producer) = (broker.create_topic("readings", 1).await?, broker.producer("none")?);
    let mut expected = Cells::new();
    let transactional: FutureProducer = broker.config().set("transactional.id", "sensors").create()?;
    transactional.init_transactions(TIMEOUT)?;
    transactional.begin_transaction()?;
    topic.produce(&transactional, readings(0..50, &mut expected)).await?;
    transactional.commit_transaction(TIMEOUT)?;
    transactional.begin_transaction()?;
    topic
        .produce(&transactional, readings(50..100, &mut Cells::new()))
        .await?;
    transactional.abort_transaction(TIMEOUT)?;
    // The marker that ends a transaction has an offset but is never delivered.
    wait_for("both markers", TIMEOUT, || async {
        Ok((broker.end_offsets(&topic)? == [102]).then_some(()))
    })
    .await?;

    let arguments = fixture.create_table("t", &broker.address()).await? + " --topic readings";
    let mut ingester = Ingester::start(&arguments)?;
    broker.wait_committed("t", &topic).await?;
    ensure!(
        ingester.metric("offset_resets_total").await? == 0.0,
        "a new group has lost nothing"
    );
    ingester.stop().await?;
    fixture.expect_cells("t", &expected).await?;

    broker.truncate(&topic).await?;
    let mut ingester = Ingester::start(&arguments)?;
    transactional.begin_transaction()?;
    topic
        .produce(&transactional, readings(100..101, &mut Cells::new()))
        .await?;
    transactional.abort_transaction(TIMEOUT)?;
    wait_for("the third marker", TIMEOUT, || async {
        Ok((broker.end_offsets(&topic)? == [104]).then_some(()))
    })
    .await?;
    broker.wait_committed("t", &topic).await?;
    ensure!(
        ingester.metric("offset_resets_total").await? == 0.0,
        "only read messages were removed"
    );
    ingester.stop().await?;

    topic.produce(&producer, readings(101..110, &mut Cells::new())).await?;
    broker.truncate(&topic).await?;
    topic.produce(&producer, readings(110..120, &mut expected)).await?;
    let mut ingester = Ingester::start(&arguments)?;
    broker.wait_committed("t", &topic).await?;
    ingester.wait_metric("offset_resets_total", 1).await?;
    ensure!(ingester.log().contains("retention"), "the loss is not in the log");
    ingester.stop().await?;
    fixture.expect_cells("t", &expected).await
}

/// INV-85
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn topics_that_are_missing_recreated_or_extended_lose_nothing() -> Result<()> {
    let fixture = Fixture::start().await?;
    let broker = &fixture.broker;
    let arguments = fixture.create_table("t", &broker.address()).await? + " --topic readings";
    let mut early = Ingester::start(&arguments)?;
    ensure!(early.exit().await?.code() == Some(1) && early.log().contains("correct --topic"));

    let (mut topic, mut expected) = (broker.create_topic("readings", 1).await?, Cells::new());
    topic
        .produce(&broker.producer("none")?, readings(0..10, &mut expected))
        .await?;
    let mut ingester = Ingester::start(&arguments)?;
    broker.wait_committed("t", &topic).await?;

    // The pause lets the new topic grow past the old offset, which is then not out of range.
    ingester.signal(Signal::STOP)?;
    broker.recreate_topic(&topic).await?;
    topic
        .produce(&broker.producer("none")?, readings(10..35, &mut expected))
        .await?;
    ingester.signal(Signal::CONT)?;
    broker.wait_committed("t", &topic).await?;
    fixture.expect_cells("t", &expected).await?;
    ingester.wait_metric("offset_resets_total", 1).await?;
    ensure!(ingester.log().contains("created again") && !ingester.log().contains("METADATA"));
    ingester.stop().await?;

    // The last commit of a process arrives after the topic has been replaced.
    let late = broker.last_commit("t", &topic)?;
    broker.recreate_topic(&topic).await?;
    topic
        .produce(&broker.producer("none")?, readings(35..75, &mut expected))
        .await?;
    broker.commit("t", &late)?;
    let mut ingester = Ingester::start(&arguments)?;
    broker.wait_committed("t", &topic).await?;
    fixture.expect_cells("t", &expected).await?;

    broker.add_partition(&mut topic).await?;
    topic
        .produce(&broker.producer("none")?, readings(75..150, &mut expected))
        .await?;
    ensure!(broker.end_offsets(&topic)?[1] > 0, "the new partition is empty");
    broker.wait_committed("t", &topic).await?;
    ingester.stop().await?;
    fixture.expect_cells("t", &expected).await?;

    // An offset of the same topic is used.
    let mut ingester = Ingester::start(&arguments)?;
    topic
        .produce(&broker.producer("none")?, readings(150..151, &mut expected))
        .await?;
    broker.wait_committed("t", &topic).await?;
    ensure!(
        ingester.metric("messages_total").await? == 1.0,
        "messages were read again"
    );
    ingester.stop().await
}

/// INV-85
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_corrupt_batch_stops_only_its_partition() -> Result<()> {
    let fixture = Fixture::start().await?;
    let broker = &fixture.broker;
    let (topic, producer) = (broker.create_topic("readings", 1).await?, broker.producer("none")?);
    let mut expected = Cells::new();
    topic.produce(&producer, readings(0..10, &mut expected)).await?;
    topic.produce(&producer, readings(10..11, &mut Cells::new())).await?;
    broker.corrupt_last_batch(&topic)?;
    topic.produce(&producer, readings(11..20, &mut Cells::new())).await?;

    let arguments = fixture.create_table("t", &broker.address()).await? + " --topic readings --topic intact";
    let intact = broker.create_topic("intact", 1).await?;
    let mut ingester = Ingester::start(&arguments)?;
    ingester.wait_metric("corrupt_partitions", 1).await?;
    intact.produce(&producer, readings(20..30, &mut expected)).await?;
    broker.wait_committed("t", &intact).await?;
    ingester.kill().await?;
    ensure!(broker.committed("t", &topic)?[0] <= 10);
    fixture.expect_cells("t", &expected).await
}
