//! Reads partitions without joining the group or committing: for `--dry-run`, and to find a corrupt batch.

use crate::arguments::Arguments;
use crate::client_log::Log;
use crate::failure::{Failure, Positions, is_corrupt};
use crate::oauth;
use crate::offsets::start::offsets_at;
use crate::reader::MessageReader;
use crate::topics::{self, REQUEST_TIMEOUT};
use anyhow::{Result, anyhow, ensure};
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::error::{KafkaError, KafkaResult};
use rdkafka::{ClientConfig, Message, Offset, TopicPartitionList};
use serde_json::json;
use std::io::Write;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tidemark_base::terminal::printable_json;
use tidemark_client::Value;
use tidemark_mapping::Point;

/// How long to wait for the next message of a partition that has one.
const WAIT: Duration = Duration::from_secs(10);
const TICK: Duration = Duration::from_millis(25);

pub(crate) fn connect(config: &ClientConfig) -> KafkaResult<BaseConsumer<Log>> {
    let mut config = config.clone();
    let consumer = config.set("enable.partition.eof", "true").create_with_context(Log)?;
    oauth::start(&config, &consumer);
    Ok(consumer)
}

/// Returns the entries of `positions` at which the next batch is corrupt. The `rdkafka` crate does not name the
/// partition of an error, so each partition gets a queue of its own. This function blocks.
pub(crate) fn find_corrupt(config: &ClientConfig, positions: &Positions) -> KafkaResult<Positions> {
    let mut config = config.clone();
    let consumer = Arc::new(connect(
        config
            .set("max.partition.fetch.bytes", "1024")
            .set("queued.min.messages", "1"),
    )?);
    let (mut list, mut queues, mut corrupt) = (TopicPartitionList::new(), Vec::new(), Positions::new());
    for (key @ (topic, partition), offset) in positions {
        list.add_partition_offset(topic, *partition, *offset)?;
        queues.extend(
            consumer
                .split_partition_queue(topic, *partition)
                .map(|queue| (key, queue)),
        );
    }
    consumer.assign(&list)?;
    let deadline = Instant::now() + WAIT;
    while !queues.is_empty() && Instant::now() < deadline {
        drop(consumer.poll(TICK));
        queues.retain(|(key, queue)| {
            let Some(first) = queue.poll(Duration::ZERO) else {
                return true;
            };
            if first.is_err_and(|error| is_corrupt(&error)) {
                corrupt.insert((*key).clone(), positions[*key]);
            }
            false
        });
    }
    Ok(corrupt)
}

/// Prints the cells of the group's next messages as JSON lines. Fails if one of them would be a dead letter.
pub(crate) fn dry_run(
    arguments: &Arguments,
    config: &ClientConfig,
    mut reader: MessageReader,
    count: usize,
) -> Result<()> {
    let (consumer, mut list) = (connect(config)?, TopicPartitionList::new());
    for topic in &arguments.topics {
        topics::check(consumer.client(), "--topic", topic).map_err(Failure::into_error)?;
        let metadata = consumer.fetch_metadata(Some(topic), REQUEST_TIMEOUT)?;
        for partition in metadata.topics().iter().flat_map(|topic| topic.partitions()) {
            let start = if arguments.group.is_empty() {
                Offset::Beginning
            } else {
                Offset::Stored
            };
            list.add_partition_offset(topic, partition.id(), start)?;
        }
    }
    if let Some(since) = arguments.since {
        for ((topic, partition), offset) in offsets_at(&consumer, &list, since)? {
            list.set_partition_offset(&topic, partition, Offset::Offset(offset))?;
        }
    }
    consumer.assign(&list)?;
    let (mut unfinished, mut messages, mut rejected, mut out) = (list.count(), 0, 0, std::io::stdout().lock());
    while messages < count && unfinished > 0 {
        let message = match consumer
            .poll(WAIT)
            .ok_or_else(|| anyhow!("Kafka has sent nothing for {WAIT:?}"))?
        {
            Err(KafkaError::PartitionEOF(_)) => {
                unfinished -= 1;
                continue;
            }
            message => message?,
        };
        let place = format!("{}/{}@{}", message.topic(), message.partition(), message.offset());
        let (mut lines, mut causes) = (String::new(), Vec::new());
        let read = reader.read(&message, |result| match result {
            Ok(point) => lines += &cell_lines(&place, &point),
            Err(rejected) => causes.push(format!("rejected: {place}, line {}: {}", rejected.line, rejected.cause)),
        });
        if read.map_err(Failure::into_error)? > 0 {
            eprintln!("skipped: {place} has a routine message or no value");
        }
        out.write_all(printable_json(&lines).as_bytes())?;
        causes.iter().for_each(tidemark_serving::say);
        (messages, rejected) = (messages + 1, rejected + usize::from(!causes.is_empty()));
    }
    ensure!(
        messages > 0,
        "there is no unread message; send one, or omit --group to start at the oldest"
    );
    ensure!(
        rejected == 0,
        "{rejected} of {messages} messages would go to the dead-letter topic; correct the mapping"
    );
    let unmatched: Vec<&str> = reader.mapper.unmatched_names().collect();
    if !unmatched.is_empty() {
        eprintln!("warning: no message matches {}; check the names", unmatched.join(", "));
    }
    let withheld = reader.mapper.withheld();
    if withheld > 0 {
        eprintln!("note: {withheld} values are marked as bad or missing, and would not be stored");
    }
    eprintln!("read {messages} messages; nothing was written or committed");
    Ok(())
}

fn cell_lines(place: &str, point: &Point<'_>) -> String {
    let time = jiff::Timestamp::from_microsecond(point.timestamp);
    let time = time.map_or_else(|_| point.timestamp.to_string(), |time| time.to_string());
    let lines = point.cells.iter().map(|cell| {
        let value = match &cell.value {
            Value::Float64(number) if number.is_finite() => json!(number),
            Value::Int64(number) => json!(number),
            Value::Bool(flag) => json!(flag),
            other => json!(other.to_string()),
        };
        let (place, row) = (json!(place), json!(String::from_utf8_lossy(point.row)));
        let column = json!(format!("{}:{}", cell.family, String::from_utf8_lossy(cell.qualifier)));
        let kind = cell.value.value_type();
        format!(r#"{{"message":{place},"row":{row},"column":{column},"timestamp":"{time}","type":"{kind}","value":{value}}}"#) + "\n"
    });
    lines.collect()
}
