//! Where ingest starts and ends: on mirrors, between two times, and behind an open transaction.

use super::broker::{Broker, Record, Topic};
use super::ingester::Ingester;
use super::{Cells, Fixture, START_MS, readings};
use anyhow::{Result, ensure};
use rdkafka::TopicPartitionList;
use rdkafka::producer::{FutureProducer, Producer};
use tidemark_harness::ready::wait_for;
use tidemark_integration::cluster::TIMEOUT;

/// Runs an ingester until the group `t` has committed all of `topic`. Returns how many messages it has read, and how
/// many offsets it has discarded.
async fn ingest(broker: &Broker, topic: &Topic, arguments: &str) -> Result<(f64, f64)> {
    let mut ingester = Ingester::start(&format!("{arguments} --topic {}", topic.name))?;
    broker.wait_committed("t", topic).await?;
    let counts = (
        ingester.metric("messages_total").await?,
        ingester.metric("offset_resets_total").await?,
    );
    ingester.stop().await?;
    Ok(counts)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ingest_continues_at_the_checkpoint_of_mirror_maker() -> Result<()> {
    let fixture = Fixture::start().await?;
    let west = &fixture.broker;
    let east = Broker::start().await?;
    let arguments = fixture.create_table("t", &east.address()).await?;
    let topic = east.create_topic("readings", 1).await?;
    let producer = east.producer("none")?;
    let mut expected = Cells::new();
    // The mirror never gets these, so an offset that is not translated would skip messages.
    topic.produce(&producer, readings(0..50, &mut Cells::new())).await?;
    east.truncate(&topic).await?;
    topic.produce(&producer, readings(0..20_000, &mut expected)).await?;
    ingest(&east, &topic, &arguments).await?;
    topic
        .produce(&producer, readings(20_000..20_100, &mut expected))
        .await?;

    let mirror_maker = west.mirror(&east)?;
    let mirror = Topic {
        name: "east.readings".to_owned(),
        partitions: 1,
    };
    wait_for("the mirror", 3 * TIMEOUT, || async {
        Ok((west.end_offsets(&mirror)? == [20_100]).then_some(()))
    })
    .await?;
    west.wait_checkpoints(19_000).await?;
    let arguments = arguments.replace(&east.address(), &west.address());
    drop((mirror_maker, producer, east));

    let (read, discarded) = ingest(west, &mirror, &arguments).await?;
    ensure!(
        read < 1_100.0 && discarded == 0.0,
        "{read} messages, {discarded} discarded offsets"
    );
    fixture.expect_cells("t", &expected).await
}

/// INV-85
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_copied_offset_is_used_only_where_the_messages_match() -> Result<()> {
    let fixture = Fixture::start().await?;
    let broker = &fixture.broker;
    let arguments = fixture.create_table("t", &broker.address()).await?;
    let source = broker.create_topic("readings", 1).await?;
    let producer = broker.producer("none")?;
    let mut expected = Cells::new();
    source.produce(&producer, readings(0..100, &mut expected)).await?;
    ingest(broker, &source, &arguments).await?;
    let original = broker.last_commit("t", &source)?;

    for (name, numbers, counts) in [("equal", 0..110, (10.0, 0.0)), ("shifted", 50..200, (150.0, 1.0))] {
        let mirror = broker.create_topic(name, 1).await?;
        mirror.produce(&producer, readings(numbers, &mut expected)).await?;
        let mut copy = TopicPartitionList::new();
        copy.add_partition(name, 0)
            .set_metadata(original.elements()[0].metadata());
        copy.set_all_offsets(original.elements()[0].offset())?;
        broker.commit("t", &copy)?;
        assert_eq!(ingest(broker, &mirror, &arguments).await?, counts, "{name}");
        fixture.expect_cells("t", &expected).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_interval_is_replayed_and_the_group_can_continue_after_it() -> Result<()> {
    let fixture = Fixture::start().await?;
    let broker = &fixture.broker;
    let topic = broker.create_topic("readings", 1).await?;
    broker.create_topic("empty", 1).await?;
    let mut records: Vec<Record> = readings(0..11_000, &mut Cells::new());
    for (seconds, record) in (0..).zip(&mut records) {
        record.timestamp = Some(START_MS + seconds * 1_000);
    }
    records[120].timestamp = Some(START_MS + 86_400_000);
    records[130].timestamp = Some(1);
    // This one is of the first interval, and over 10,000 messages late.
    records[10_500].timestamp = Some(START_MS + 150_000);
    topic.produce(&broker.producer("none")?, records).await?;

    // The times are those of the messages 100, 160 and 10,900. Only after the first end are there many more.
    let arguments = fixture.create_table("t", &broker.address()).await? + " --topic empty --since 2023-11-14T22:15:00Z";
    let mut expected = Cells::new();
    for (until, end) in [("2023-11-14T22:16:00Z", 160), ("2023-11-15T01:15:00Z", 10_900)] {
        let mut replay = Ingester::start(&format!("{arguments} --topic readings --until {until}"))?;
        ensure!(replay.exit().await?.success());
        readings(100..end, &mut expected);
        if end < 10_500 {
            readings(10_500..10_501, &mut expected);
        }
        fixture.expect_cells("t", &expected).await?;
    }
    assert_eq!(ingest(broker, &topic, &arguments).await?, (100.0, 0.0));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_open_transaction_is_reported_while_other_partitions_flow() -> Result<()> {
    let fixture = Fixture::start().await?;
    let broker = &fixture.broker;
    let blocked = broker.create_topic("blocked", 1).await?;
    let busy = broker.create_topic("busy", 1).await?;
    let producer = broker.producer("none")?;
    let mut config = broker.config();
    let hung: FutureProducer = config
        .set("transactional.id", "hung")
        .set("transaction.timeout.ms", "900000")
        .create()?;
    hung.init_transactions(TIMEOUT)?;
    hung.begin_transaction()?;
    blocked.produce(&hung, readings(0..1, &mut Cells::new())).await?;
    blocked
        .produce(&producer, readings(0..1_000, &mut Cells::new()))
        .await?;

    let arguments = fixture.create_table("t", &broker.address()).await? + " --topic blocked --topic busy";
    let mut ingester = Ingester::start(&arguments)?;
    ingester.wait_metric("lag_messages", 1_000).await?;
    wait_for("the stop to show", TIMEOUT, || async {
        busy.produce(&producer, readings(0..1, &mut Cells::new())).await?;
        Ok((ingester.metric("stopped_seconds").await? > 8.0).then_some(()))
    })
    .await?;
    hung.abort_transaction(TIMEOUT)?;
    wait_for("the stop to end", TIMEOUT, || async {
        Ok((ingester.metric("stopped_seconds").await? < 4.0).then_some(()))
    })
    .await?;
    ingester.stop().await
}
