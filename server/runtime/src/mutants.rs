//! Mutation testing: deliberate bugs that prove the test suites can detect real ones.
//!
//! Each variant of [`Mutant`] is a bug that a comparable store has had. Production code marks the affected line with
//! [`mutant!`](crate::mutant). `./x mutants` runs the tests with one mutant active at a time and fails unless they
//! fail.
//!
//! Without the `mutants` feature [`is_active`] is the constant `false` and the faulty code is optimised away; with it,
//! a release build does not compile. One build contains all mutants and each run selects one, which avoids compiling
//! the workspace once per mutant.

use strum::VariantArray;

/// A deliberate bug. Its external name is the variant's name in kebab case.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::Display, strum::EnumString, strum::VariantArray)]
#[strum(serialize_all = "kebab-case")]
#[repr(u8)]
pub enum Mutant {
    /// Log entries are reported durable without a sync.
    LogNotSynced = 1,
    /// A vote is reported durable without a sync.
    VoteNotSynced,
    /// The leader acknowledges a write before a quorum has it.
    AckBeforeQuorum,
    /// A read does not confirm that its node still leads.
    ReadNotConfirmed,
    /// A voter that has voted for a newer leader still confirms the old one.
    OldLeaderConfirmed,
    /// A replica that was once up to date serves reads with bounded staleness for ever (INV-130).
    FreshnessNeverExpires,
    /// A replica whose log was reset votes and campaigns as if it had never acknowledged anything (INV-55).
    FloorIgnored,
    /// A follower that has applied the retirement lets the children serve, although the leader has not (INV-58).
    FollowerFinishesSplit,
    /// Of two commit timestamps that differ only in their region, the last to arrive wins.
    TieByArrival,
    /// A tombstone is purged before the GC safe point has passed it (R12).
    TombstoneDroppedEarly,
    /// A stream's cursor advances although the batch's entries were not applied.
    CursorBeforeApply,
    /// Compaction gives a surviving entry a new commit timestamp (R6).
    CompactionRestamps,
    /// A remote entry does not advance the local HLC (R7).
    HlcNotMerged,
    /// Entries received from a peer are written to the feed again (R14).
    OriginShippedBack,
    /// A retried increment is applied again: its request ID is not looked up.
    IncrementTwice,
    /// A failed fsync is retried and then trusted, although the kernel may have dropped the pages.
    FailedSyncTrusted,
    /// A snapshot is installed without the membership that it carries.
    SnapshotWithoutMembership,
    /// The complete-through timestamp advances past quarantined entries (R17).
    QuarantineNotCounted,
    /// A feed batch may end inside a row mutation (R16, O12).
    RowCutInTheMiddle,
    /// A torn record at the end of the log is accepted as complete.
    TornTailTrusted,
    /// A delete that matches nothing is discarded, so an older put that arrives later survives.
    DeleteOvertakesPut,
    /// Two values for one cell in one row mutation both enter the log, with the same commit timestamp (R5).
    RowNotNormalised,
    /// A paused stream keeps retrying failed batches.
    PausedStreamRetried,
    /// A family that is created again gets the id of the dropped one, and its cells.
    DroppedFamilyReturns,
    /// One unreadable record blocks all records behind it (R17).
    QueueStuckOnBadRecord,
    /// After a timeout the whole window is resent immediately.
    RetriesFlood,
    /// Quarantined entries do not hold back the GC safe point, so a tombstone that covers them is purged before they
    /// are released (R12).
    QuarantineNotPinned,
    /// The feed is trimmed by the fastest peer (R13).
    FeedTrimmedByFastest,
    /// Entries quarantined for an unknown family are not retried when the family is created (R17).
    StalledAfterSchemaChange,
    /// A batch buffered behind a sequence gap stays buffered after the gap is filled (R15).
    StuckBehindFilledHole,
    /// A delete of already deleted data is discarded with its greater commit timestamp, so a put that a third region
    /// made between the two deletes reappears (R4).
    LaterDeleteForgotten,
    /// The GC safe point waits only for the first peer: correct for two regions, too high for three (R12).
    CutAsksOnePeer,
    /// Deletes received from a peer are written to the feed again, although its puts are not (R14).
    DeleteShippedBack,
    /// A copy reports its end at once, so the rows that a table had before its link are never shipped (R18).
    BootstrapSkipped,
    /// A write of an older epoch is applied (R20).
    FencedWriterAccepted,
    /// Only the leader checks the table's owner, so a queued write passes the fence (INV-76).
    FenceNotCheckedAtApply,
    /// The GC safe point combines the local epoch with the peers' hlc (INV-77).
    SafePointIgnoresEpochs,
    /// The request ID of a conditional write stays out of the feed, so a retry in the next owner applies it again
    /// (INV-78).
    RequestIdNotShipped,
    /// A resent row gets a new commit timestamp, so it undoes later corrections and deletes (INV-124).
    ResentRowRestamped,
    /// A write that arrives after its commit deadline is committed (INV-22).
    ExpiredWriteCommitted,
    /// A retried batch is written again: its request ID is not looked up (INV-23).
    RetriedBatchRewritten,
    /// A limit entry stays out of the feed, so each region replays with its own limits (R11).
    LimitNotShipped,
    /// Backfill is accepted before the peers have raised their TTL (INV-47).
    BackfillNotGated,
    /// A compaction drops cells above the purge horizon, which a peer's late entry can make visible (INV-14).
    HorizonIgnored,
    /// Copied cells are not judged against the purged deletes, so deleted data returns in a resync (INV-51).
    PurgedDeleteForgotten,
    /// A resync keeps a history window that includes a late raise of a TTL, and so copies its tombstone (INV-97).
    RaiseKeptInHistory,
    /// A copy imports the tombstone of a late raise of a TTL, which the stream has held back (INV-98).
    HeldRaiseCopied,
    /// A replica applies copied entries before its owed sweep, so its own tombstones decide what is visible (INV-48).
    OwedSweepSkipped,
    /// A third region's cell is judged as the sender's own, so a write that never arrived counts as deleted (INV-51).
    RelayedCellTrusted,
    /// A delayed message of a tablet that has split is applied, although its children ship the same records (INV-59).
    SupersededStreamApplied,
    /// The cursor of a tablet that has split is dropped as soon as one child ships (INV-59).
    AncestorDroppedEarly,
    /// A seal writes blocks without their directory entries (INV-68).
    SealSkipsDirectory,
    /// A seal does not carry the unfinished time block over (INV-69).
    SealLosesOpenBlock,
    /// After a crash, an unfinished seal counts as finished (INV-69).
    UnfinishedSealForgotten,
    /// After a restart, the head in memory is not rebuilt from the journal (INV-106).
    JournalNotReplayed,
    /// A block that is added to a partition does not raise the HLC of its record (INV-108).
    PartitionRecordKept,
    /// The summary of a run of rows is kept when one of its cells is overwritten (INV-125).
    StaleSummaryKept,
    /// A summary keeps the minimum or the maximum of a deleted row (INV-125).
    DeletedExtremeKept,
    /// The summary of the head outlives a sweep or an import (INV-159).
    HeadSummaryKept,
    /// A read of latest values takes the newest points of a row although a tombstone hides them (INV-160).
    LatestIgnoresTombstones,
    /// A partition is dropped when its first cell has expired, not its last (INV-70).
    PartitionDroppedEarly,
    /// Partitions expire by a TTL that a crash could still undo (INV-70).
    UnflushedTtlTrusted,
    /// A write needs a lease to begin, but not to be acknowledged (INV-113).
    LeaseCheckedOnce,
    /// A lease lasts from the response, not from the request (INV-113).
    LeaseFromResponse,
    /// A standby that claims the table still grants leases (INV-113).
    GrantWhileClaiming,
    /// A standby takes over without waiting for its leases to end (INV-113).
    ClaimSkipsWait,
    /// A region takes over from an unprotected owner without waiting for its long lease (INV-113).
    LongLeaseNotAwaited,
    /// A record with a claim still gives the owner a lease (INV-113).
    LeaseIgnoresClaim,
    /// The owner's renewal overwrites a claim (INV-114).
    ClaimOverwritten,
    /// A standby is promoted although it has withdrawn its claim (INV-114).
    PromotionIgnoresWithdrawal,
    /// A standby takes over an unprotected table by itself (INV-115).
    UnprotectedClaimed,
    /// A standby that may run on old disks takes over, however many writes it may lack (INV-115).
    RestartedStandbyTrusted,
    /// A delayed write calls a table protected whose tablets may ignore the lag again (INV-115).
    StaleProtectionStored,
    /// A table stays protected, and writes go on, however far the standby lags (INV-115).
    StandbyLagIgnored,
    /// An owner without a witness ignores the lag although the standby may still take over (INV-162).
    StandbyNotReleased,
    /// An owner never replaces the claim of a standby that has died, so the table has no owner.
    AbandonedClaimKept,
    /// An owner that accepts no connections keeps its tables.
    UnreachableOwnerKeepsTable,
    /// The history window is subtracted from the purge horizon whatever its epoch (INV-116).
    WindowIgnoresEpochs,
    /// A read as of a time before the history is served (INV-116).
    WindowStartIgnored,
    /// A read as of a time does not wait for the writes of peers (R26).
    AsOfIgnoresPeers,
    /// The frontier of a change log claims the peers' writes up to the tablet's own clock (INV-153).
    FrontierIgnoresPeers,
    /// A reader that is before the first record of a change log continues there without a gap (INV-153).
    TrimmedChangesSkipped,
    /// A region is finalized although a node runs the old release (INV-118).
    FinalizeIgnoresNodes,
    /// A table uses new formats between regions before its peers have finalized (INV-118).
    PeerVersionIgnored,
    /// A new release proposes its new commands before the region is finalized (INV-118).
    CommandNotGated,
    /// A new kind of feed record waits for its own region, but not for the peer (INV-118).
    FeedNotGated,
    /// A new release stores its new catalog field before the region is finalized (INV-118).
    CatalogFieldNotGated,
    /// A node stores newer data without recording that in its identity file (INV-119).
    DirectoryNotRaised,
    /// The file of a log segment without live entries is never deleted.
    DeadSegmentKept,
    /// A copy of each journal entry stays in memory, where no budget counts it.
    JournalEntryLeaked,
}

impl Mutant {
    /// All mutants, in the order in which `./x mutants` runs them.
    pub const ALL: [Mutant; Mutant::VARIANTS.len()] = *Mutant::VARIANTS.first_chunk().expect("the lengths are equal");

    /// The name on the command line and in `TIDEMARK_MUTANT`, such as `log-not-synced`.
    pub fn name(self) -> String {
        self.to_string()
    }

    /// The mutant with this name.
    pub fn parse(name: &str) -> Option<Mutant> {
        name.parse().ok()
    }
}

/// Marks a place where a [`Mutant`] changes behaviour, like a failpoint. It compiles to nothing without the `mutants`
/// feature. Keep each use on one line, and put longer faulty logic in the crate's own `mutants` module.
///
/// ```
/// # use tidemark_runtime::mutant;
/// # fn sync(offsets: &[u64]) -> Option<u64> {
/// mutant!(LogNotSynced => return None); // a statement
/// let needed = mutant!(FeedTrimmedByFastest => offsets.iter().max(), else offsets.iter().min()); // a value
/// let skip_merge: bool = mutant!(HlcNotMerged); // a condition
/// # needed.copied()
/// # }
/// ```
#[macro_export]
macro_rules! mutant {
    ($name:ident) => {
        $crate::mutants::is_active($crate::mutants::Mutant::$name)
    };
    ($name:ident => $faulty:expr) => {
        if $crate::mutant!($name) {
            $faulty;
        }
    };
    ($name:ident => $faulty:expr, else $correct:expr) => {
        if $crate::mutant!($name) { $faulty } else { $correct }
    };
}

/// Whether this process runs with the given mutant.
#[cfg(not(feature = "mutants"))]
#[inline(always)]
pub const fn is_active(_mutant: Mutant) -> bool {
    false
}

#[cfg(feature = "mutants")]
pub use switch::{is_active, select};

#[cfg(feature = "mutants")]
mod switch {
    use super::Mutant;
    use std::sync::OnceLock;
    use std::sync::atomic::{AtomicU8, Ordering};

    #[cfg(not(debug_assertions))]
    compile_error!("mutants are for test builds only: build without the feature `mutants`");

    /// The environment variable that selects the initial mutant.
    const VARIABLE: &str = "TIDEMARK_MUTANT";

    static SELECTED: OnceLock<AtomicU8> = OnceLock::new();

    fn selected() -> &'static AtomicU8 {
        SELECTED.get_or_init(|| {
            let mutant = std::env::var(VARIABLE)
                .ok()
                .filter(|name| !name.is_empty())
                .map(|name| {
                    // A misspelt name must not silently test the correct code.
                    Mutant::parse(&name).unwrap_or_else(|| panic!("{VARIABLE}: there is no mutant named {name:?}"))
                });
            if let Some(mutant) = mutant {
                tracing::warn!(mutant = %mutant.name(), "this process runs with a mutant");
            }
            AtomicU8::new(mutant.map_or(0, |mutant| mutant as u8))
        })
    }

    /// Whether this process runs with the given mutant.
    pub fn is_active(mutant: Mutant) -> bool {
        selected().load(Ordering::Relaxed) == mutant as u8
    }

    /// Selects this process's mutant; `None` restores the correct behaviour. For in-process clusters.
    pub fn select(mutant: Option<Mutant>) {
        selected().store(mutant.map_or(0, |mutant| mutant as u8), Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_mutant_has_a_unique_name() {
        for mutant in Mutant::ALL {
            assert_eq!(Mutant::parse(&mutant.name()), Some(mutant));
        }
        assert_eq!(Mutant::LogNotSynced.name(), "log-not-synced");
        assert_eq!(Mutant::parse(""), None);
    }

    #[cfg(not(feature = "mutants"))]
    #[test]
    fn no_mutant_is_active_without_the_feature() {
        const _: () = assert!(!is_active(Mutant::LogNotSynced));
    }
}
