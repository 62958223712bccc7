//! Finds where newly assigned partitions start. Every call blocks.
//!
//! ```text
//! the group's offset, else MirrorMaker's checkpoint, else the oldest message
//!   ─▶ an earlier position, if the partition has lost messages that were read
//!   ─▶ the local position, if its bookmark holds
//!   ─▶ --since, if that is later
//! ```

use super::metadata::{LocalPosition, Metadata, Origin, Position};
use super::probe::{Found, Probe};
use super::trail::Trail;
use super::{Partition, mirror};
use crate::failure::Failure;
use crate::run::Run;
use crate::topics::REQUEST_TIMEOUT;
use futures::future::join_all;
use rdkafka::consumer::{BaseConsumer, Consumer, ConsumerContext};
use rdkafka::error::{KafkaError, KafkaResult};
use rdkafka::{Offset, TopicPartitionList};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tidemark_client::{Reason, Replicated};

/// How long the region of an earlier run has to confirm its bookmark. It may be the one that was lost.
const OTHER_REGION_WAIT: Duration = Duration::from_secs(3);
/// How long the run's own region waits for its peers.
const OWN_REGION_WAIT: Duration = Duration::from_millis(500);
/// Follows the cause when a partition starts from the beginning.
const FROM_OLDEST: &str = "starting at --since, or without it at the oldest message";

/// Where a partition starts.
#[derive(Clone, Debug, Default)]
pub(crate) struct Start {
    /// Every region has the messages before it. Offset 0 stands for the oldest message.
    pub(crate) confirmed: Position,
    pub(crate) local: Option<LocalPosition>,
    pub(crate) trail: Trail,
    /// The group's commit says something else.
    pub(crate) needs_commit: bool,
    /// Whether the start comes from the group. If so, a message that retention has removed since is a loss to report.
    is_exact: bool,
}

impl Start {
    fn moved_to(confirmed: Position) -> Start {
        Start {
            confirmed,
            local: None,
            trail: Trail::default(),
            needs_commit: true,
            is_exact: true,
        }
    }

    /// Moves within the same partition, whose earlier messages stay known.
    fn move_to(&mut self, confirmed: Position) {
        let trail = self.trail.before(confirmed.next);
        *self = Start {
            trail,
            ..Start::moved_to(confirmed)
        };
    }

    pub(crate) fn position(&self) -> Position {
        self.local.as_ref().map_or(self.confirmed, |local| local.position)
    }

    pub(crate) fn offset(&self) -> Offset {
        if self.is_exact {
            Offset::Offset(self.position().next)
        } else {
            Offset::Beginning
        }
    }
}

pub(crate) type Starts = BTreeMap<Partition, Start>;
/// Offsets with their metadata.
pub(super) type Commits = BTreeMap<Partition, (i64, Option<Metadata>)>;

pub(crate) fn find<C: ConsumerContext>(
    run: &Run,
    consumer: &BaseConsumer<C>,
    partitions: &TopicPartitionList,
) -> Result<Starts, Failure> {
    let mut starts = from_commits(run, consumer, partitions).map_err(unreadable)?;
    run.runtime.block_on(check_bookmarks(run, &mut starts))?;
    if let Some(since) = run.arguments.since {
        let offsets = offsets_at(consumer, partitions, since).map_err(unreadable)?;
        for (partition, offset) in offsets {
            if let Some(start) = starts.get_mut(&partition) {
                apply_since(run, &partition, start, offset);
            }
        }
    }
    Ok(starts)
}

pub(crate) fn unreadable(error: KafkaError) -> Failure {
    Failure::Transient(format!(
        "cannot read the group's offsets: {error}; check this client's permissions"
    ))
}

fn from_commits<C: ConsumerContext>(
    run: &Run,
    consumer: &BaseConsumer<C>,
    partitions: &TopicPartitionList,
) -> KafkaResult<Starts> {
    let mut commits = Commits::new();
    let mut starts = Starts::new();
    for found in consumer
        .committed_offsets(partitions.clone(), REQUEST_TIMEOUT)?
        .elements()
    {
        found.error()?;
        let partition = (found.topic().to_owned(), found.partition());
        if let Offset::Offset(offset) = found.offset() {
            commits.insert(partition.clone(), (offset, Metadata::parse(found.metadata())));
        }
        starts.insert(partition, Start::default());
    }
    if let Some((topic, _)) = starts.keys().find(|partition| !commits.contains_key(*partition)) {
        for (partition, checkpoint) in mirror::checkpoints(&run.config, &run.arguments.group, topic)? {
            commits.entry(partition).or_insert(checkpoint);
        }
    }
    let probe = Probe::connect(&run.config)?;
    for (partition, start) in &mut starts {
        match commits.remove(partition) {
            Some((offset, Some(metadata))) => *start = from_metadata(run, &probe, partition, offset, metadata)?,
            Some((offset, None)) => {
                let (topic, number) = partition;
                report_unverified(run, topic, *number, offset);
                *start = Start::moved_to(Position::at(offset));
            }
            None => tracing::info!(
                "the group has no offset for {}/{}; {FROM_OLDEST}",
                partition.0,
                partition.1
            ),
        }
    }
    Ok(starts)
}

fn from_metadata(
    run: &Run,
    probe: &Probe,
    partition: &Partition,
    offset: i64,
    metadata: Metadata,
) -> KafkaResult<Start> {
    let (topic, number) = partition;
    let origin = metadata.origin(offset, &run.topic_ids.identity(topic), &run.destination.history);
    let source = &metadata.topic.name;
    let cause = match origin {
        Origin::Own => return from_own_commit(run, probe, partition, metadata),
        Origin::DeletedTopic => "it belongs to a deleted topic of the same name".to_owned(),
        Origin::OtherTable => format!("the group that read {source} up to there has filled another table"),
        Origin::Copied if !is_exact_copy(probe, partition, metadata.committed)? => {
            // A replica in another cluster has the same offsets, but may be behind.
            if let Some(position) = probe.find_surviving(partition, &metadata.trail)? {
                let cause = format!(
                    "this copy of {source} is behind; reading again from offset {}",
                    position.next
                );
                report_discarded(run, topic, *number, offset, &cause);
                return Ok(Start::moved_to(position));
            }
            format!("it was copied from {source}, which has other messages at these offsets")
        }
        Origin::Moved | Origin::Copied | Origin::Translated => {
            let mut position = Position::at(offset);
            if let (Origin::Copied, Some(last)) = (origin, metadata.committed.last) {
                // The source may have had transaction markers after that message, where the mirror has readings.
                position = Position::after_mark(last);
            }
            let offset = position.next;
            if origin != Origin::Moved {
                tracing::info!("{topic}/{number} mirrors {source}; continuing at offset {offset}");
            } else if offset > metadata.committed.next {
                report_unverified(run, topic, *number, offset);
            }
            if let Some(local) = metadata.local {
                let cause = format!("it belongs to another commit, of {source}; reading again from offset {offset}");
                report_discarded(run, topic, *number, local.position.next, &cause);
            }
            return Ok(Start::moved_to(position));
        }
    };
    report_discarded(run, topic, *number, offset, &format!("{cause}; {FROM_OLDEST}"));
    Ok(Start::default())
}

/// Whether a mirror has the last message before `position` at the same offset. It may have another timestamp.
fn is_exact_copy(probe: &Probe, partition: &Partition, position: Position) -> KafkaResult<bool> {
    match position.last {
        Some(last) => Ok(probe.find(partition, Position::after_mark(last))? == Found::Same),
        None => Ok(position.next == 0),
    }
}

/// INV-186: a position is used only if the partition has not lost the message before it.
fn from_own_commit(run: &Run, probe: &Probe, partition: &Partition, metadata: Metadata) -> KafkaResult<Start> {
    let (topic, number) = partition;
    let mut start = Start {
        confirmed: metadata.committed,
        local: metadata.local,
        trail: metadata.trail,
        needs_commit: false,
        is_exact: true,
    };
    let used = start.position();
    let mut found = probe.find(partition, used)?;
    if found != Found::Other && start.local.is_some() {
        return Ok(start);
    }
    let is_lost = found == Found::Other;
    if start.local.is_some() {
        start.move_to(start.confirmed);
        found = probe.find(partition, start.confirmed)?;
    }
    match (found, start.confirmed.last) {
        (Found::Other, _) => match probe.find_restart(partition, start.confirmed, &start.trail)? {
            Some(position) => start.move_to(position),
            None => start = Start::default(),
        },
        // The offsets after it had transaction markers, and may now have readings.
        (Found::Same, Some((last, _))) => start.confirmed.next = last + 1,
        _ => {}
    }
    if is_lost {
        let cause = format!(
            "the partition no longer has the message before it, as after the promotion of a replica that was behind; \
             reading again from offset {}",
            start.confirmed.next
        );
        report_discarded(run, topic, *number, used.next, &cause);
    }
    Ok(start)
}

/// What the run's region has of a bookmark's writes.
enum Verdict {
    Everywhere,
    Here,
    Unproven(String),
}

/// INV-123: the run's tracker has begun before this, so it notices any later loss.
async fn check_bookmarks(run: &Run, starts: &mut Starts) -> Result<(), Failure> {
    let key = |local: &LocalPosition| (local.region.clone(), local.bookmark.clone());
    let bookmarks: BTreeSet<_> = starts
        .values()
        .filter_map(|start| start.local.as_ref())
        .map(key)
        .collect();
    let verdicts = join_all(bookmarks.iter().map(|(region, bookmark)| judge(run, region, bookmark))).await;
    let verdicts = verdicts.into_iter().collect::<Result<Vec<_>, _>>()?;
    let verdicts: BTreeMap<_, _> = bookmarks.into_iter().zip(verdicts).collect();
    for ((topic, number), start) in starts {
        let Some(local) = start.local.take() else { continue };
        match &verdicts[&key(&local)] {
            Verdict::Everywhere => start.move_to(local.position),
            Verdict::Here => start.local = Some(local),
            Verdict::Unproven(cause) => {
                let cause = format!("{cause}; reading again from offset {}", start.confirmed.next);
                report_discarded(run, topic, *number, local.position.next, &cause);
            }
        }
    }
    Ok(())
}

async fn judge(run: &Run, region: &str, bookmark: &str) -> Result<Verdict, Failure> {
    if region != run.destination.region {
        let answer = run.table.confirm_bookmark(region, bookmark, OTHER_REGION_WAIT);
        let answer = tokio::time::timeout(OTHER_REGION_WAIT, answer).await;
        // That region's peers must include this one.
        let is_peer = run.destination.peers.iter().any(|peer| peer == region);
        return Ok(match answer {
            Ok(Ok(Replicated::Confirmed)) if is_peer => Verdict::Everywhere,
            _ => Verdict::Unproven(format!("only region {region} is known to have come that far")),
        });
    }
    match run.table.confirm_bookmark(region, bookmark, OWN_REGION_WAIT).await {
        Ok(Replicated::Confirmed) => Ok(Verdict::Everywhere),
        Ok(Replicated::Pending(_)) => Ok(Verdict::Here),
        Err(error) if matches!(error.reason(), Reason::OriginRolledBack | Reason::RequestInvalid) => {
            Ok(Verdict::Unproven(error.message().to_owned()))
        }
        Err(error) => Err(error.into()),
    }
}

/// Advances `start` to the offset `since`. The start never moves back, so that a restart with the same flags continues.
fn apply_since(run: &Run, partition: &Partition, start: &mut Start, since: i64) {
    let (topic, number) = partition;
    let next = start.position().next;
    if next > since {
        tracing::warn!(
            "the group has already read {topic}/{number} beyond --since, and continues at offset {next}; to read \
             those messages again, use a new --group"
        );
    } else if next < since {
        if start.is_exact {
            report_discarded(run, topic, *number, next, &format!("--since skips to offset {since}"));
        }
        *start = Start::moved_to(Position::at(since));
    }
}

/// The offset of each partition's first message with at least this timestamp, or else its end.
pub(crate) fn offsets_at<C: ConsumerContext>(
    consumer: &BaseConsumer<C>,
    partitions: &TopicPartitionList,
    time: jiff::Timestamp,
) -> KafkaResult<BTreeMap<Partition, i64>> {
    let mut offsets = BTreeMap::new();
    // The ends come first, so that no message is skipped that arrives between the two requests.
    for wanted in [Offset::End, Offset::Offset(time.as_millisecond())] {
        let mut request = TopicPartitionList::new();
        for partition in partitions.elements() {
            request.add_partition_offset(partition.topic(), partition.partition(), wanted)?;
        }
        for found in consumer.offsets_for_times(request, REQUEST_TIMEOUT)?.elements() {
            found.error()?;
            if let Offset::Offset(offset) = found.offset() {
                offsets.insert((found.topic().to_owned(), found.partition()), offset);
            }
        }
    }
    Ok(offsets)
}

fn report_discarded(run: &Run, topic: &str, number: i32, offset: i64, cause: &str) {
    run.metrics.offset_resets.inc();
    tracing::warn!("discarding offset {offset} of {topic}/{number}: {cause}");
}

/// Such an offset is used: an operator may have moved it on purpose, and nothing tells that from a wrong copy.
fn report_unverified(run: &Run, topic: &str, number: i32, offset: i64) {
    if offset == 0 {
        return;
    }
    run.metrics.offset_resets.inc();
    tracing::warn!(
        "another program has set the offset of {topic}/{number} to {offset}, so the messages before it may not be in \
         the table; continuing there. If it was copied from another topic, read the interval that it may have skipped \
         with a new --group, --since and --until"
    );
}
