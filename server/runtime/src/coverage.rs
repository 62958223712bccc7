//! Coverage marks: counters of rare events that a test run must reach.
//!
//! A run that never produces a torn log tail proves nothing about torn tails. Code marks such events, and the
//! simulation and nemesis runs fail when one was never counted. A mark is one relaxed addition, so servers count them
//! too instead of having a second code path for tests.

use std::sync::atomic::{AtomicU64, Ordering};
use strum::VariantArray;

/// An event that every sufficiently large batch of test runs must contain.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, strum::IntoStaticStr, VariantArray)]
pub enum CoverageMark {
    /// A follower installed a snapshot.
    #[strum(serialize = "snapshot installed")]
    SnapshotInstalled,
    /// A leader lost its leadership with proposals in flight.
    #[strum(serialize = "leader changed under load")]
    LeaderChangedUnderLoad,
    /// A remote row mutation was quarantined.
    #[strum(serialize = "quarantine used")]
    QuarantineUsed,
    /// A conditional write was retried after it had been applied, and got its first response.
    #[strum(serialize = "response repeated")]
    ResponseRepeated,
    /// A former leader rejected a request that only a leader may serve.
    #[strum(serialize = "stale leader rejected")]
    StaleLeaderRejected,
    /// An idle group became quiescent.
    #[strum(serialize = "group quiescent")]
    GroupQuiescent,
    /// Opening a log truncated a torn last frame.
    #[strum(serialize = "tail torn")]
    TailTorn,
    /// A failpoint held a seal half-way, and that state was flushed.
    #[strum(serialize = "seal suspended")]
    SealSuspended,
    /// A tablet was opened with an unfinished seal in its files.
    #[strum(serialize = "unfinished seal found")]
    UnfinishedSealFound,
    /// A partition of sealed blocks was dropped.
    #[strum(serialize = "partition dropped")]
    PartitionDropped,
    /// An aggregate used the summary of a run of rows.
    #[strum(serialize = "summary read")]
    SummaryRead,
}

impl CoverageMark {
    /// All marks.
    pub const ALL: &[CoverageMark] = CoverageMark::VARIANTS;

    /// The name in reports.
    pub fn name(self) -> &'static str {
        self.into()
    }
}

static COUNTS: [AtomicU64; CoverageMark::ALL.len()] = [const { AtomicU64::new(0) }; CoverageMark::ALL.len()];

/// Counts one occurrence of the event.
pub fn mark(mark: CoverageMark) {
    COUNTS[mark as usize].fetch_add(1, Ordering::Relaxed);
}

/// How often the event has occurred in this process.
pub fn count(mark: CoverageMark) -> u64 {
    COUNTS[mark as usize].load(Ordering::Relaxed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn marks_are_counted_separately() {
        let before = count(CoverageMark::TailTorn);
        let others = count(CoverageMark::QuarantineUsed);
        mark(CoverageMark::TailTorn);
        assert_eq!(count(CoverageMark::TailTorn), before + 1);
        assert_eq!(count(CoverageMark::QuarantineUsed), others);
        for (index, mark) in CoverageMark::ALL.iter().enumerate() {
            assert_eq!((*mark as usize, mark.name().is_empty()), (index, false));
        }
    }
}
