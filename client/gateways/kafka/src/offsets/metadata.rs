//! The metadata of a commit, and what it says about the offset that it is found with. MirrorMaker copies it unchanged.

use super::trail::{Mark, Trail};
use rdkafka::Message;
use serde::{Deserialize, Serialize};

/// A place in a partition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Position {
    /// The offset to read next.
    pub(crate) next: i64,
    /// The offset and the CRC-32C of the last message before it, if that is known.
    pub(crate) last: Option<Mark>,
    /// That message's timestamp, if it is known. It tells the messages of a device that repeats its value apart.
    pub(crate) time_ms: Option<i64>,
}

impl Position {
    pub(crate) fn at(next: i64) -> Position {
        Position {
            next,
            ..Position::default()
        }
    }

    pub(crate) fn after_mark(mark: Mark) -> Position {
        Position {
            next: mark.0 + 1,
            last: Some(mark),
            time_ms: None,
        }
    }

    pub(crate) fn after(message: &impl Message) -> Position {
        let of_key = crc32c::crc32c(message.key().unwrap_or_default());
        let checksum = crc32c::crc32c_append(of_key, message.payload().unwrap_or_default());
        Position {
            next: message.offset() + 1,
            last: Some((message.offset(), checksum)),
            time_ms: message.timestamp().to_millis(),
        }
    }

    /// Whether `message` is the last one before this position.
    pub(crate) fn ends_with(&self, message: &impl Message) -> bool {
        let found = Position::after(message);
        found.last == self.last && (self.time_ms.is_none() || found.time_ms == self.time_ms)
    }

    /// Moves to `later`, whose offset is lower if the partition was reset.
    pub(crate) fn advance(&mut self, later: Position) {
        match later.last {
            Some(_) => *self = later,
            None => self.next = later.next,
        }
    }
}

/// What identifies a topic. Some brokers report no IDs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TopicIdentity {
    pub(crate) cluster: Option<String>,
    pub(crate) name: String,
    pub(crate) id: Option<String>,
}

/// How far one region has a partition, beyond the committed offset.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LocalPosition {
    pub(crate) position: Position,
    pub(crate) region: String,
    pub(crate) bookmark: String,
}

/// Stored as JSON.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Metadata {
    pub(crate) topic: TopicIdentity,
    /// The history of the table, which is the same in all its regions.
    pub(crate) table: String,
    pub(crate) committed: Position,
    pub(crate) local: Option<LocalPosition>,
    /// Messages before `committed`.
    #[serde(default)]
    pub(crate) trail: Trail,
}

/// Where an offset comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    /// We committed it for this topic.
    Own,
    /// Someone has changed it, and kept the metadata.
    Moved,
    /// The offset belongs to a deleted topic of the same name.
    DeletedTopic,
    /// The offset was mirrored from a group of the same name that fills another table.
    OtherTable,
    /// A mirror has translated it.
    Translated,
    /// The offset belongs to another topic, so it is right only if both topics have their messages at the same offsets.
    Copied,
}

impl Metadata {
    /// `None` if another program has made the commit.
    pub(crate) fn parse(text: &str) -> Option<Metadata> {
        serde_json::from_str(text).ok()
    }

    pub(crate) fn encode(&self) -> String {
        serde_json::to_string(self).expect("metadata is text and numbers")
    }

    /// Judges the `offset` that was found with this metadata for `topic`, whose messages go to `table`.
    pub(crate) fn origin(&self, offset: i64, topic: &TopicIdentity, table: &str) -> Origin {
        let differ = |a: &Option<String>, b: &Option<String>| a.is_some() && b.is_some() && a != b;
        let is_mirror = self.topic.name != topic.name || differ(&self.topic.cluster, &topic.cluster);
        let is_unchanged = offset == self.committed.next;
        match (is_mirror, is_unchanged) {
            (true, _) if self.table != table => Origin::OtherTable,
            (true, true) => Origin::Copied,
            (true, false) => Origin::Translated,
            (false, _) if differ(&self.topic.id, &topic.id) => Origin::DeletedTopic,
            (false, true) => Origin::Own,
            (false, false) => Origin::Moved,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn topic(cluster: &str, name: &str, id: Option<&str>) -> TopicIdentity {
        TopicIdentity {
            cluster: Some(cluster.to_owned()),
            name: name.to_owned(),
            id: id.map(str::to_owned),
        }
    }

    /// INV-85
    #[test]
    fn a_mirror_is_told_from_a_topic_that_was_created_again() {
        let metadata = Metadata {
            topic: topic("east", "in", Some("one")),
            table: "t".to_owned(),
            committed: Position::at(10),
            local: None,
            trail: Trail::default(),
        };
        let metadata = Metadata::parse(&metadata.encode()).unwrap();
        for (offset, topic, table, origin) in [
            (10, topic("east", "in", Some("one")), "t", Origin::Own),
            (10, topic("east", "in", None), "t", Origin::Own),
            (3, topic("east", "in", Some("one")), "t", Origin::Moved),
            (10, topic("east", "in", Some("two")), "t", Origin::DeletedTopic),
            (3, topic("west", "in", Some("two")), "t", Origin::Translated),
            (3, topic("east", "east.in", Some("two")), "t", Origin::Translated),
            (10, topic("west", "in", None), "t", Origin::Copied),
            (3, topic("west", "east.in", Some("two")), "u", Origin::OtherTable),
        ] {
            assert_eq!(metadata.origin(offset, &topic, table), origin, "{topic:?}");
        }
        assert_eq!(Metadata::parse(""), None);
    }

    #[test]
    fn a_commit_of_release_0_3_still_names_its_message() {
        let time = rdkafka::Timestamp::CreateTime(5);
        let message =
            rdkafka::message::OwnedMessage::new(Some(b"123456789".to_vec()), None, "in".into(), time, 0, 9, None);
        let text = r#"{"topic":{"name":"in"},"table":"t","committed":{"next":10,"last":[9,3808858755]},"local":null}"#;
        let committed = Metadata::parse(text).unwrap().committed;
        assert!(committed.ends_with(&message));
        let earlier = Position {
            time_ms: Some(4),
            ..committed
        };
        assert!(!earlier.ends_with(&message));
    }

    #[test]
    fn a_large_commit_fits_into_the_metadata_of_event_hubs() {
        let mut trail = Trail::default();
        for offset in 0..100 {
            trail.add(((1 << 40) + offset, u32::MAX));
        }
        trail.time_ms = Some(1 << 41);
        let position = Position {
            time_ms: trail.time_ms,
            ..Position::after_mark((1 << 41, u32::MAX))
        };
        let metadata = Metadata {
            topic: topic(&"c".repeat(75), &"n".repeat(100), Some(&"i".repeat(22))),
            table: "t".repeat(32),
            committed: position,
            local: Some(LocalPosition {
                position,
                region: "r".repeat(20),
                bookmark: "b".repeat(128),
            }),
            trail: trail.before(position.next),
        };
        assert!(metadata.encode().len() <= 1_024, "{}", metadata.encode().len());
    }
}
