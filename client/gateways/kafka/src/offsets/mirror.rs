//! What a mirror knows about the offsets of its source. Every call blocks.

use super::Partition;
use super::metadata::Metadata;
use super::probe::TIMED_OUT;
use super::start::Commits;
use crate::client_log::Log;
use crate::peek;
use crate::topics::REQUEST_TIMEOUT;
use bytes::Buf;
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::error::{KafkaError, KafkaResult, RDKafkaErrorCode};
use rdkafka::{ClientConfig, Message, Offset, TopicPartitionList};
use std::time::{Duration, Instant};

/// MirrorMaker 2 names its topics of checkpoints after the source cluster and this.
const CHECKPOINTS_SUFFIX: &str = ".checkpoints.internal";
const LIST_ATTEMPTS: usize = 2;
/// How long to read checkpoints. An older one is safe, and only repeats more messages.
const CHECKPOINTS_TIME_MAX: Duration = Duration::from_secs(60);

/// The group's translated offsets. By default MirrorMaker writes them to a topic (KIP-382), and does not commit them.
/// `topic` is one that the client may read.
pub(super) fn checkpoints(config: &ClientConfig, group: &str, topic: &str) -> KafkaResult<Commits> {
    let consumer = peek::connect(config)?;
    let mut list = TopicPartitionList::new();
    for name in list_topics(topic, |wanted| fetch_names(&consumer, wanted))? {
        if name.ends_with(CHECKPOINTS_SUFFIX) {
            list.add_partition_offset(&name, 0, Offset::Beginning)?;
        }
    }
    let mut commits = Commits::new();
    if list.count() == 0 {
        return Ok(commits);
    }
    consumer.assign(&list)?;
    let mut unfinished = list.count();
    let deadline = Instant::now() + CHECKPOINTS_TIME_MAX;
    while unfinished > 0 && Instant::now() < deadline {
        match consumer.poll(REQUEST_TIMEOUT).ok_or(TIMED_OUT)? {
            Ok(message) => {
                let parts = message.key().zip(message.payload());
                if let Some((partition, offset, metadata)) = parts.and_then(|(key, value)| parse(group, key, value)) {
                    commits.insert(partition, (offset, Some(metadata)));
                }
            }
            Err(KafkaError::PartitionEOF(_)) => unfinished -= 1,
            Err(KafkaError::MessageConsumption(RDKafkaErrorCode::TopicAuthorizationFailed)) => {
                tracing::warn!("this client may not read MirrorMaker's topics *{CHECKPOINTS_SUFFIX}");
                unfinished -= 1;
            }
            Err(error) => return Err(error),
        }
    }
    Ok(commits)
}

/// The names of all topics, or none if the brokers refuse the list. Event Hubs closes the connection if the client's
/// role covers only one event hub. That differs from an outage in that a request for `topic` succeeds in between.
fn list_topics(
    topic: &str,
    mut fetch: impl FnMut(Option<&str>) -> KafkaResult<Vec<String>>,
) -> KafkaResult<Vec<String>> {
    for _ in 0..LIST_ATTEMPTS {
        if let Ok(all) = fetch(None) {
            return Ok(all);
        }
        fetch(Some(topic))?;
    }
    tracing::warn!("the brokers do not list their topics for this client, so MirrorMaker's checkpoints are not used");
    Ok(Vec::new())
}

fn fetch_names(consumer: &BaseConsumer<Log>, topic: Option<&str>) -> KafkaResult<Vec<String>> {
    let metadata = consumer.fetch_metadata(topic, REQUEST_TIMEOUT)?;
    Ok(metadata.topics().iter().map(|it| it.name().to_owned()).collect())
}

/// Decodes a checkpoint of one of our commits in `group`. Numbers are big-endian, and a text has a 16-bit length.
///
/// ```text
/// key   := group | topic | partition i32
/// value := version i16 (0) | offset in the source i64 | offset here i64 | metadata
/// ```
fn parse(group: &str, mut key: &[u8], mut value: &[u8]) -> Option<(Partition, i64, Metadata)> {
    if text(&mut key)? != group || value.try_get_i16().ok()? != 0 {
        return None;
    }
    let partition = (text(&mut key)?.to_owned(), key.try_get_i32().ok()?);
    value.try_get_i64().ok()?;
    let offset = value.try_get_i64().ok().filter(|offset| *offset >= 0)?;
    Some((partition, offset, Metadata::parse(text(&mut value)?)?))
}

fn text<'a>(bytes: &mut &'a [u8]) -> Option<&'a str> {
    let length = usize::from(bytes.try_get_u16().ok()?);
    std::str::from_utf8(bytes.split_off(..length)?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use proptest::sample::Index;

    const KEY: &[u8] = b"\0\x01g\0\x07east.in\0\0\0\x03";
    const METADATA: &[u8] = br#"{"topic":{"name":"in"},"table":"t","committed":{"next":90}}"#;

    fn value() -> Vec<u8> {
        let length = (METADATA.len() as u16).to_be_bytes();
        [
            &[0, 0][..],
            &90i64.to_be_bytes(),
            &40i64.to_be_bytes(),
            &length,
            METADATA,
        ]
        .concat()
    }

    #[test]
    fn a_checkpoint_gives_its_own_group_the_translated_offset() {
        let (partition, offset, _) = parse("g", KEY, &value()).unwrap();
        assert_eq!((partition, offset), (("east.in".to_owned(), 3), 40));
        assert_eq!(parse("other", KEY, &value()), None);
    }

    /// How many topics are found if the requests succeed or fail in this order.
    fn count_topics(successes: &[bool]) -> Option<usize> {
        let mut successes = successes.iter();
        let names = list_topics("in", |_| match successes.next() {
            Some(true) => Ok(vec!["in".to_owned()]),
            _ => Err(TIMED_OUT),
        });
        names.ok().map(|names| names.len())
    }

    #[test]
    fn a_refused_list_of_topics_differs_from_an_outage() {
        assert_eq!(count_topics(&[false, true, false, true]), Some(0));
        assert_eq!(count_topics(&[false, true, true]), Some(1));
        assert_eq!(count_topics(&[false, false]), None);
        assert_eq!(count_topics(&[false, true, false, false]), None);
    }

    proptest! {
        #[test]
        fn a_damaged_checkpoint_causes_no_panic(at: Index, byte: u8) {
            let mut value = value();
            prop_assert_eq!(parse("g", KEY, &value[..at.index(value.len())]), None);
            let mut key = KEY.to_vec();
            *at.get_mut(&mut key) = byte;
            parse("g", &key, &value);
            *at.get_mut(&mut value) = byte;
            parse("g", KEY, &value);
        }
    }
}
