//! [`ConsensusSettings`]: Raft timeouts and limits, with their defaults and validation.

use crate::error::ConsensusError;
use std::time::Duration;

/// Timeouts and limits of all groups of a node.
///
/// A follower campaigns `election_timeout_min_ms..election_timeout_max_ms` after its leader has failed. It waits longer
/// for a leader that is only slow (`group::leader_contact`), so the timeouts need not exceed the round trip. For half
/// of the maximum after each heartbeat it rejects vote requests, which keeps a rejoining node from disrupting a healthy
/// leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConsensusSettings {
    /// Milliseconds between a leader's heartbeats, 10..=10,000. Idle cost grows as it shrinks.
    pub heartbeat_ms: u64,
    /// Minimum time without a heartbeat, in milliseconds, before a follower campaigns. If necessary it is raised to
    /// half of the maximum plus 4/3 of a heartbeat interval, to leave time for the votes.
    pub election_timeout_min_ms: u64,
    /// Maximum such time. It must exceed the minimum and three heartbeat intervals.
    pub election_timeout_max_ms: u64,
    /// Maximum number of entries in one append message, 1..=100,000.
    pub append_entries_max: u64,
    /// Maximum bytes of entries in one append message. A larger entry is sent alone.
    pub append_bytes_max: usize,
    /// Milliseconds after which the reply to an append, a heartbeat or a vote counts as lost; at least the heartbeat
    /// interval. It detects no failure, so it far exceeds a slow link's round trip and a disk's latency spikes.
    pub reply_timeout_ms: u64,
    /// Bytes of one snapshot chunk, 4 KiB..=16 MiB.
    pub snapshot_chunk_bytes: usize,
    /// Entries kept in the log below the durable index, so that a slightly lagging follower needs no snapshot.
    pub snapshot_lag_entries: u64,
    /// Bytes kept for the same purpose; the smaller limit applies.
    pub snapshot_lag_bytes: u64,
    /// Bytes of log that all groups together retain beyond that, for absent or lagging members. The spare disk space
    /// limits them too.
    pub retention_bytes_max: u64,
    /// Memory for the index of those entries.
    pub retention_memory_bytes_max: u64,
    /// Bytes per second that all outgoing snapshots share; 0 means no limit.
    pub snapshot_rate_bytes: u64,
    /// Bytes of a group's log above the durable index that trigger a state machine flush.
    pub log_bytes_before_flush: u64,
    /// Entries above the durable index that trigger a flush. A restart replays them at about 40 µs each, however small
    /// they are.
    pub log_entries_before_flush: u64,
    /// Milliseconds that [`crate::Group::propose`] waits for commit and apply before it reports an unknown outcome.
    pub propose_timeout_ms: u64,
    /// Milliseconds that [`crate::Group::read_index`] waits for a quorum and for apply, besides the slack.
    pub read_timeout_ms: u64,
    /// Maximum proposals in flight per group.
    pub proposals_in_flight_max: usize,
    /// Maximum bytes of proposals in flight on this node. One group holds at most half, and less if others hold some
    /// too.
    pub proposal_bytes_in_flight_max: usize,
    /// The expanded size of the entries that all groups apply at a time. A larger entry is applied alone.
    pub apply_bytes_max: usize,
    /// Maximum reads waiting for leader confirmation per group.
    pub read_waiters_max: usize,
    /// Timeout in milliseconds for one snapshot chunk.
    pub snapshot_chunk_timeout_ms: u64,
    /// Timeout in milliseconds for installing a received snapshot. The time to verify it is added.
    pub snapshot_install_timeout_ms: u64,
    /// Milliseconds for which both sides keep the files of an interrupted snapshot transfer, so that it can resume.
    pub snapshot_resume_ms: u64,
    /// Milliseconds between housekeeping rounds, which purge logs, request flushes and expire abandoned snapshots.
    pub housekeeping_ms: u64,
    /// Idle milliseconds after which a group quiesces, rounded up to whole housekeeping rounds; 0 means never.
    pub quiesce_after_ms: u64,
}

impl Default for ConsensusSettings {
    fn default() -> Self {
        ConsensusSettings {
            heartbeat_ms: 150,
            election_timeout_min_ms: 580,
            election_timeout_max_ms: 750,
            append_entries_max: 1024,
            append_bytes_max: 1 << 20,
            reply_timeout_ms: 8_000,
            snapshot_chunk_bytes: 512 << 10,
            snapshot_lag_entries: 8192,
            snapshot_lag_bytes: 16 << 20,
            retention_bytes_max: u64::MAX,
            retention_memory_bytes_max: 512 << 20,
            snapshot_rate_bytes: 128 << 20,
            log_bytes_before_flush: 64 << 20,
            log_entries_before_flush: 10_000,
            propose_timeout_ms: 10_000,
            read_timeout_ms: 2_000,
            proposals_in_flight_max: 4096,
            proposal_bytes_in_flight_max: 256 << 20,
            apply_bytes_max: 256 << 20,
            read_waiters_max: 65_536,
            snapshot_chunk_timeout_ms: 5_000,
            snapshot_install_timeout_ms: 120_000,
            snapshot_resume_ms: 300_000,
            housekeeping_ms: 500,
            quiesce_after_ms: 3_000,
        }
    }
}

impl ConsensusSettings {
    /// How long a follower rejects vote requests after hearing from its leader, at least (INV-193).
    pub(crate) fn lease(&self) -> Duration {
        Duration::from_millis(self.election_timeout_max_ms / 2)
    }

    /// openraft's lease: how long after a quorum's last acknowledgement it accepts proposals.
    pub(crate) fn proposal_lease_ms(&self) -> u64 {
        self.reply_timeout_ms.max(4 * self.election_timeout_max_ms)
    }

    /// The effective minimum and maximum time without a heartbeat before a follower campaigns.
    pub(crate) fn election_timeout_range(&self) -> (Duration, Duration) {
        let lease_ms = self.election_timeout_max_ms / 2;
        let shortest_ms = self
            .election_timeout_min_ms
            .max(lease_ms + self.heartbeat_ms * 4 / 3 + 1)
            .min(2 * lease_ms - 1);
        (Duration::from_millis(shortest_ms), 2 * self.lease())
    }

    /// [`ConsensusSettings::reply_timeout_ms`] as a duration.
    pub(crate) fn reply_timeout(&self) -> Duration {
        Duration::from_millis(self.reply_timeout_ms)
    }

    /// Rejects invalid values and combinations, naming the field.
    pub fn validate(&self) -> Result<(), ConsensusError> {
        let reject = |text: &str| Err(ConsensusError::Settings(text.to_string()));
        if !(10..=10_000).contains(&self.heartbeat_ms) {
            return reject("heartbeat_ms must be 10..=10000");
        }
        if self.election_timeout_max_ms <= 3 * self.heartbeat_ms {
            return reject("election_timeout_max_ms must exceed three times heartbeat_ms");
        }
        if self.election_timeout_max_ms <= self.election_timeout_min_ms {
            return reject("election_timeout_max_ms must exceed election_timeout_min_ms");
        }
        if !(1..=100_000).contains(&self.append_entries_max) || self.append_bytes_max == 0 {
            return reject("append_entries_max must be 1..=100000 and append_bytes_max positive");
        }
        if self.reply_timeout_ms < self.heartbeat_ms {
            return reject("reply_timeout_ms must be at least heartbeat_ms");
        }
        if !(4 << 10..=16 << 20).contains(&self.snapshot_chunk_bytes) {
            return reject("snapshot_chunk_bytes must be 4 KiB..=16 MiB");
        }
        if self.proposals_in_flight_max == 0 || self.proposal_bytes_in_flight_max == 0 || self.read_waiters_max == 0 {
            return reject("in-flight bounds must be positive");
        }
        if self.housekeeping_ms == 0 || self.propose_timeout_ms == 0 || self.read_timeout_ms == 0 {
            return reject("intervals and timeouts must be positive");
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_election_timeout_exceeds_the_lease_by_a_heartbeat() {
        let settings = ConsensusSettings::default();
        settings.validate().unwrap();
        let (shortest, longest) = settings.election_timeout_range();
        assert_eq!((shortest.as_millis(), longest.as_millis()), (580, 750));
        // INV-193: the followers of 0.3.0 promise no more.
        assert_eq!(settings.lease(), Duration::from_millis(375));
        let tight = ConsensusSettings {
            election_timeout_min_ms: 450,
            election_timeout_max_ms: 460,
            ..settings
        };
        tight.validate().unwrap();
        let (shortest, longest) = tight.election_timeout_range();
        assert!(tight.lease() + Duration::from_millis(tight.heartbeat_ms) < shortest && shortest < longest);
        assert!(
            ConsensusSettings {
                election_timeout_max_ms: 450,
                ..tight
            }
            .validate()
            .is_err()
        );
    }
}
