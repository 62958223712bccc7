//! What becomes of good and bad messages in one region.

use crate::fixture::{Broker, DEAD_LETTERS, Ingest, RECORD_MS, TOPIC, connect, create_table, rows, wait_devices};
use anyhow::{Context, Result, ensure};
use rdkafka::Message;
use rdkafka::message::{Headers, OwnedMessage};
use rdkafka::types::{RDKafkaApiKey, RDKafkaRespErr};
use std::io::Write;
use tidemark_client::Value;
use tidemark_harness::{World, WorldOptions};

const LOCAL: [&str; 4] = ["--commit", "local", "--dead-letter-topic", DEAD_LETTERS];

fn header(message: &OwnedMessage, name: &str) -> String {
    let mut headers = message.headers().into_iter().flat_map(Headers::iter);
    let value = headers.find(|header| header.key == name).and_then(|it| it.value);
    String::from_utf8_lossy(value.unwrap_or_default()).into_owned()
}

/// INV-85
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_committed_message_is_stored_or_a_dead_letter() -> Result<()> {
    let (world, broker) = (World::start(WorldOptions::one(1)).await?, Broker::start()?);
    let client = connect(&world.regions[0]).await?;
    create_table(&client).await?;
    let large = "x".repeat(30_000);
    let messages = [
        Some(r#"{"v": 1}"#),
        Some("not JSON"),
        None,
        Some(r#"{"v": 2}"#),
        Some(r#"{"time": "2200-01-01T00:00:00Z", "v": 3}"#),
        Some(r#"{"time": "2020-01-01T00:00:00Z", "v": 4, "w": "text"}"#),
        Some(large.as_str()),
    ];
    for message in messages {
        broker.send(0, "pump", message).await?;
    }

    // While dead letters fail, nothing after the first bad message is committed.
    let denied = [RDKafkaRespErr::RD_KAFKA_RESP_ERR_POLICY_VIOLATION; 1_000];
    broker.cluster.request_errors(RDKafkaApiKey::Produce, &denied);
    let flags = [&LOCAL[..], &["-X", "message.max.bytes=20000"]].concat();
    let ingest = Ingest::start(&broker, &world.regions, &flags)?;
    ingest.wait_metric("rewinds_total", |rewinds| rewinds > 0).await?;
    ensure!(broker.committed()? <= 1);
    broker.cluster.clear_request_errors(RDKafkaApiKey::Produce);
    broker.wait_committed(7).await?;
    ingest.stop().await?;

    let stored = rows(&client, "").await?;
    let cells = stored.iter().flat_map(|row| &row.cells);
    let cells: Vec<_> = cells.map(|cell| (cell.timestamp.as_micros(), cell.typed())).collect();
    let expected = [
        (RECORD_MS * 1_000, Value::from(2.0)),
        (1_577_836_800_000_000, Value::from(4.0)),
    ];
    ensure!(cells == expected, "{cells:?}");

    let letters = broker.dead_letters()?;
    let offset = |letter: &OwnedMessage| header(letter, "tidemark.offset");
    let offsets: std::collections::BTreeSet<String> = letters.iter().map(offset).collect();
    ensure!(offsets.iter().eq(["1", "4", "5", "6"]), "{offsets:?}");
    let letter = |at: &str| letters.iter().find(|it| offset(it) == at).context("no letter");
    let malformed = letter("1")?;
    ensure!(malformed.payload() == Some(b"not JSON".as_slice()) && malformed.key() == Some(b"pump".as_slice()));
    ensure!(header(malformed, "tidemark.topic") == TOPIC);
    ensure!(header(letter("4")?, "tidemark.cause").contains("TIMESTAMP_INVALID"));
    ensure!(letter("6")?.payload().is_none() && !header(letter("6")?, "tidemark.omitted").is_empty());
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dead_letters_on_other_brokers_are_new_and_replay_at_the_original_time() -> Result<()> {
    let (world, source, other) = (
        World::start(WorldOptions::one(1)).await?,
        Broker::start()?,
        Broker::start()?,
    );
    let client = connect(&world.regions[0]).await?;
    create_table(&client).await?;
    source.send(0, "device-1", Some(r#"{"v": 1}"#)).await?;
    let (address, started_ms) = (
        other.cluster.bootstrap_servers(),
        jiff::Timestamp::now().as_millisecond(),
    );
    let flags = [
        &LOCAL[..],
        &["--row", "{misspelled}", "--dead-letter-brokers", &address],
    ]
    .concat();
    let ingest = Ingest::start(&source, &world.regions, &flags)?;
    source.wait_committed(1).await?;
    ingest.stop().await?;
    let letters = other.dead_letters()?;
    ensure!(source.dead_letters()?.is_empty() && letters.len() == 1);
    ensure!(letters[0].timestamp().to_millis() >= Some(started_ms));

    let replay = Ingest::start(&other, &world.regions, &["--commit", "local", "--topic", DEAD_LETTERS])?;
    wait_devices(&client, 1).await?;
    ensure!(rows(&client, "").await?[0].cells[0].timestamp.as_micros() == RECORD_MS * 1_000);
    replay.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gzip_is_stored_and_routine_messages_are_counted() -> Result<()> {
    let (world, broker) = (World::start(WorldOptions::one(1)).await?, Broker::start()?);
    let client = connect(&world.regions[0]).await?;
    create_table(&client).await?;
    let gzip = |bytes: &[u8]| {
        let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::default());
        encoder.write_all(bytes).and_then(|()| encoder.finish())
    };
    let bomb = gzip(&[b' '; 1 << 16])?.repeat(1 << 10);
    for body in [gzip(br#"{"v": 1}"#)?, gzip(br#"{"type": "ping"}"#)?, bomb] {
        broker.send_bytes(0, "device-1", Some(&body)).await?;
    }
    let ingest = Ingest::start(
        &broker,
        &world.regions,
        &[&LOCAL[..], &["--skip", "type=ping"]].concat(),
    )?;
    broker.wait_committed(3).await?;
    ingest.wait_metric("skipped_messages_total", |count| count == 1).await?;
    wait_devices(&client, 1).await?;
    let letters = broker.dead_letters()?;
    ensure!(letters.len() == 1 && header(&letters[0], "tidemark.cause").contains("more than 32 MiB"));
    ingest.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wrong_setup_or_a_bad_message_without_a_topic_stops_the_process() -> Result<()> {
    let (world, broker) = (World::start(WorldOptions::one(1)).await?, Broker::start()?);
    let start = |flags: &[&str]| Ingest::start(&broker, &world.regions, flags);
    start(&LOCAL)?.expect_failure("TABLE_NOT_FOUND").await?;
    create_table(&connect(&world.regions[0]).await?).await?;
    start(&[])?.expect_failure("use --commit local").await?;
    broker.send(1, "pump", Some("not JSON")).await?;
    let cause = "offset 0 of topic readings, partition 1";
    start(&["--commit", "local"])?.expect_failure(cause).await?;
    ensure!(broker.committed()? == 0);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ingest_outlasts_a_missing_offset_a_rebalance_and_a_dropped_table() -> Result<()> {
    let (world, broker) = (World::start(WorldOptions::one(1)).await?, Broker::start()?);
    let client = connect(&world.regions[0]).await?;
    create_table(&client).await?;
    broker.send_readings(0..10).await?;
    broker.commit(0, 1_000)?;
    let first = Ingest::start(&broker, &world.regions, &LOCAL)?;
    // The offset is reported as set by hand, and then as missing.
    first.wait_metric("offset_resets_total", |resets| resets > 1).await?;
    ensure!(first.log().contains("another program has set the offset"));
    broker.wait_committed(10).await?;
    wait_devices(&client, 10).await?;
    // An idle process commits nothing, and must not count as stalled.
    first.wait_metric("stalled_seconds", |seconds| seconds > 0).await?;
    first.wait_metric("stalled_seconds", |seconds| seconds == 0).await?;

    let second = Ingest::start(&broker, &world.regions, &LOCAL)?;
    broker.send_readings(10..20).await?;
    second.wait_metric("partitions", |count| count == 1).await?;
    broker.send_readings(20..30).await?;
    second.wait_metric("cells_total", |cells| cells > 0).await?;
    broker.wait_committed(30).await?;
    wait_devices(&client, 30).await?;
    drop(second);

    client.admin().drop_table(crate::fixture::TABLE).await?;
    broker.send_readings(30..40).await?;
    first.wait_metric("rewinds_total", |rewinds| rewinds > 0).await?;
    first.wait_metric("stalled_seconds", |seconds| seconds > 0).await?;
    ensure!(broker.committed()? == 30);
    create_table(&client).await?;
    broker.wait_committed(40).await?;
    wait_devices(&connect(&world.regions[0]).await?, 10).await?;
    ensure!(broker.dead_letters()?.is_empty());
    first.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_selected_column_is_reported_until_a_message_has_it() -> Result<()> {
    let (world, broker) = (World::start(WorldOptions::one(1)).await?, Broker::start()?);
    create_table(&connect(&world.regions[0]).await?).await?;
    broker.send(0, "pump", Some(r#"{"v": 1}"#)).await?;
    let ingest = Ingest::start(&broker, &world.regions, &["--commit", "local", "--columns", "v,rare"])?;
    ingest.wait_metric("unmatched_columns", |names| names == 1).await?;
    ensure!(ingest.log().contains("matches --columns rare;"), "{}", ingest.log());
    broker.send(0, "pump", Some(r#"{"v": 1, "rare": 2}"#)).await?;
    ingest.wait_metric("unmatched_columns", |names| names == 0).await?;
    ingest.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dry_run_shows_the_next_cells_and_changes_nothing() -> Result<()> {
    let (world, broker) = (World::start(WorldOptions::one(1)).await?, Broker::start()?);
    let client = connect(&world.regions[0]).await?;
    create_table(&client).await?;
    for message in [r#"{"old": 1}"#, r#"{"a": {"b": 2}}"#, r#"{"on": true}"#] {
        broker.send(0, "pump", Some(message)).await?;
    }
    broker.commit(0, 1)?;
    let mut first = Ingest::start(&broker, &world.regions, &["--dry-run", "1"])?;
    ensure!(first.exit().await?.success());
    ensure!(first.log().contains(r#""row":"pump","column":"m:a.b""#) && !first.log().contains("m:old"));
    let all = Ingest::start(&broker, &world.regions, &["--dry-run"])?;
    all.expect_failure("type.on=bool").await?;
    ensure!(broker.committed()? == 1 && rows(&client, "").await?.is_empty());
    Ok(())
}
