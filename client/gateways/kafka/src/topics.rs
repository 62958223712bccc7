//! Whether a topic exists, and whether it is still the one that an offset belongs to (ADR 57).
//!
//! A topic that is deleted and created again keeps its name, and librdkafka reads on at the old offset. Only its ID
//! tells the two apart, so every commit carries that ID in its metadata.

use crate::failure::Failure;
use crate::offsets::metadata::TopicIdentity;
use parking_lot::Mutex;
use rdkafka::ClientContext;
use rdkafka::client::Client;
use rdkafka::error::RDKafkaErrorCode;
use std::collections::BTreeMap;
use std::time::Duration;

/// How long to wait for a topic's metadata or the group's offsets.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// What a broker without topic IDs reports.
const NO_ID: &str = "AAAAAAAAAAAAAAAAAAAAAA";

/// Checks that a topic exists and is visible to the client. `flag` is the one that names it. Blocks.
pub(crate) fn check<C: ClientContext>(client: &Client<C>, flag: &str, topic: &str) -> Result<(), Failure> {
    count_partitions(client, flag, topic).map(drop)
}

/// Checks the topic like [`check`], and returns the number of the topic's partitions.
pub(crate) fn count_partitions<C: ClientContext>(
    client: &Client<C>,
    flag: &str,
    topic: &str,
) -> Result<usize, Failure> {
    use RDKafkaErrorCode::{InvalidTopic, TopicAuthorizationFailed, UnknownTopicOrPartition};
    let metadata = client.fetch_metadata(Some(topic), REQUEST_TIMEOUT).map_err(|error| {
        Failure::Transient(format!(
            "Kafka does not respond for {flag} {topic}: {error}; check the brokers' addresses and the TLS and SASL \
             properties"
        ))
    })?;
    let error = metadata.topics().iter().find_map(|topic| topic.error());
    match error.map(RDKafkaErrorCode::from) {
        None => Ok(metadata.topics().iter().map(|topic| topic.partitions().len()).sum()),
        Some(error @ (InvalidTopic | TopicAuthorizationFailed | UnknownTopicOrPartition)) => {
            Err(Failure::Setup(format!(
                "cannot use the topic {topic}: {error}; correct {flag}, or create the topic and give this client \
                 access to it"
            )))
        }
        Some(error) => Err(Failure::Transient(format!("the topic {topic} is not ready: {error}"))),
    }
}

/// The last known ID of each topic, and of their cluster.
#[derive(Default)]
pub(crate) struct TopicIds {
    cluster: Mutex<Option<String>>,
    topics: Mutex<BTreeMap<String, String>>,
}

impl TopicIds {
    /// Takes a line of librdkafka's `metadata` log, because the `rdkafka` crate has no call that returns an ID. The
    /// line is queued before any message that is fetched with the ID. Returns the topic if it has been replaced.
    pub(crate) fn observe<'a>(&self, line: &'a str) -> Option<&'a str> {
        let (topic, ids) = line.split_once("Topic ")?.1.split_once(" changed id from ")?;
        let (_, id) = ids.split_once(" to ").filter(|(_, id)| *id != NO_ID)?;
        let earlier = self.topics.lock().insert(topic.to_owned(), id.to_owned())?;
        (earlier != id).then_some(topic)
    }

    /// Call it once the client has had a response.
    pub(crate) fn observe_cluster<C: ClientContext>(&self, client: &Client<C>) {
        *self.cluster.lock() = client.fetch_cluster_id(REQUEST_TIMEOUT);
    }

    pub(crate) fn identity(&self, topic: &str) -> TopicIdentity {
        TopicIdentity {
            cluster: self.cluster.lock().clone(),
            name: topic.to_owned(),
            id: self.topics.lock().get(topic).cloned(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line(topic: &str, id: &str) -> String {
        format!("[thrd:main]: Topic {topic} changed id from {NO_ID} to {id}")
    }

    #[test]
    fn only_another_id_is_a_replacement() {
        let ids = TopicIds::default();
        for (topic, id) in [("a", "one"), ("b", "two"), ("a", "one"), ("a", NO_ID)] {
            assert_eq!(ids.observe(&line(topic, id)), None);
        }
        assert_eq!(ids.observe("[thrd:main]: Topic a with 1 partitions"), None);
        assert_eq!(ids.observe(&line("a", "three")), Some("a"));
    }
}
