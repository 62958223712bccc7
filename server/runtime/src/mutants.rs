//! Bugs planted on purpose, so that the tests can prove that they would find the real ones.
//!
//! A checker that has never caught anything proves nothing. Each variant of [`Mutant`] is a mistake that a store like this
//! has made somewhere; the product asks [`is_active`] at the line where it would be made, and `./x mutants` runs the rig
//! with one of them at a time and fails unless the rig fails.
//!
//! Without the feature `mutants` the question is the constant `false` and the mistake is not even compiled; with it
//! a release build is rejected. One build holds them all, and the run chooses: a build for each would compile the
//! workspace once a bug for the same evidence.

/// A mistake that can be planted. The name in the environment is the variant's name in kebab case.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Mutant {
    /// Log entries are reported durable without a sync.
    LogNotSynced = 1,
    /// A vote is reported durable without a sync.
    VoteNotSynced,
    /// The leader answers a write before a quorum has it.
    AckBeforeQuorum,
    /// A read does not confirm that its node still leads.
    ReadNotConfirmed,
    /// A voter that has promised itself to somebody newer tells an old leader that he still leads.
    OldLeaderConfirmed,
    /// Two stamps that differ in their region alone: whichever arrives last wins.
    TieByArrival,
    /// A tombstone goes before the stable cut has passed it (R12).
    TombstoneDroppedEarly,
    /// The cursor of a stream is kept although the facts of the batch were not applied.
    CursorBeforeApply,
    /// A compaction gives a survivor a new stamp (R6).
    CompactionRestamps,
    /// A remote fact does not move the local clock (R7).
    HlcNotMerged,
    /// What came from a peer goes into the feed again (R14).
    OriginShippedBack,
    /// A retried increment is applied again: its token is not looked up.
    IncrementTwice,
    /// A failed sync is tried again and then trusted, although the kernel may have dropped the pages.
    FailedSyncTrusted,
    /// A snapshot is installed without the membership that it carries.
    SnapshotWithoutMembership,
    /// `complete` passes over what stands in quarantine (R17).
    QuarantineNotCounted,
    /// A feed batch may end inside a row mutation (R16, O12).
    RowCutInTheMiddle,
    /// An unfinished record at the log's end is taken for a whole one.
    TornTailTrusted,
    /// A delete that finds nothing yet is forgotten; a put that it overtook comes after it and stays.
    DeleteOvertakesPut,
    /// Two values at one coordinate of one row mutation both get into the log, with one stamp (R5).
    RowNotNormalised,
    /// A paused stream goes on retrying what had failed.
    PausedStreamRetried,
    /// A family that is created again gets the id of the dropped one, and its cells.
    DroppedFamilyReturns,
    /// One record that cannot be read holds up everything behind it (R17).
    QueueStuckOnBadRecord,
    /// After a time-out the whole window goes out again at once.
    RetriesFlood,
    /// What waits in quarantine does not hold the stable cut, so the delete that it needs is gone when it comes out (R12).
    QuarantineNotPinned,
    /// The feed is trimmed by the fastest peer (R13).
    FeedTrimmedByFastest,
    /// What waits for a family is not looked at again when the family comes (R17).
    StalledAfterSchemaChange,
    /// What has waited right behind a hole goes on waiting when the hole is filled (R15).
    StuckBehindFilledHole,
    /// A delete of what is deleted already is forgotten, and its greater stamp with it: what a third region put between the
    /// two deletes comes back (R4).
    LaterDeleteForgotten,
    /// The stable cut waits for the first peer alone: right for two regions, too high for three (R12).
    CutAsksOnePeer,
    /// What a peer has deleted goes into the feed again, although what it has put does not (R14).
    DeleteShippedBack,
    /// Rows that came from a peer do not count when the next one asks for an empty table, and nobody ships them (R18).
    BootstrapSkipped,
    /// A write of an older epoch is applied (R20).
    FencedWriterAccepted,
}

impl Mutant {
    /// All of them, in the order in which `./x mutants` runs them.
    pub const ALL: [Mutant; 32] = [
        Mutant::LogNotSynced,
        Mutant::VoteNotSynced,
        Mutant::AckBeforeQuorum,
        Mutant::ReadNotConfirmed,
        Mutant::OldLeaderConfirmed,
        Mutant::TieByArrival,
        Mutant::TombstoneDroppedEarly,
        Mutant::CursorBeforeApply,
        Mutant::CompactionRestamps,
        Mutant::HlcNotMerged,
        Mutant::OriginShippedBack,
        Mutant::IncrementTwice,
        Mutant::FailedSyncTrusted,
        Mutant::SnapshotWithoutMembership,
        Mutant::QuarantineNotCounted,
        Mutant::RowCutInTheMiddle,
        Mutant::TornTailTrusted,
        Mutant::DeleteOvertakesPut,
        Mutant::RowNotNormalised,
        Mutant::PausedStreamRetried,
        Mutant::DroppedFamilyReturns,
        Mutant::QueueStuckOnBadRecord,
        Mutant::RetriesFlood,
        Mutant::QuarantineNotPinned,
        Mutant::FeedTrimmedByFastest,
        Mutant::StalledAfterSchemaChange,
        Mutant::StuckBehindFilledHole,
        Mutant::LaterDeleteForgotten,
        Mutant::CutAsksOnePeer,
        Mutant::DeleteShippedBack,
        Mutant::BootstrapSkipped,
        Mutant::FencedWriterAccepted,
    ];

    /// The name on the command line and in `TIDEMARK_MUTANT`: `log-not-synced`.
    pub fn name(self) -> String {
        let mut name = String::new();
        for letter in format!("{self:?}").chars() {
            if letter.is_ascii_uppercase() && !name.is_empty() {
                name.push('-');
            }
            name.push(letter.to_ascii_lowercase());
        }
        name
    }

    /// The bug of that name.
    pub fn parse(name: &str) -> Option<Mutant> {
        Mutant::ALL.into_iter().find(|bug| bug.name() == name)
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

/// Whether this process runs with that bug.
#[cfg(not(feature = "mutants"))]
#[inline(always)]
pub const fn is_active(_bug: Mutant) -> bool {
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
    compile_error!("planted bugs belong to test builds: build without the feature `mutants`");

    /// Where a process that was not told otherwise finds the name of its bug.
    const VARIABLE: &str = "TIDEMARK_MUTANT";

    static SELECTED: OnceLock<AtomicU8> = OnceLock::new();

    fn selected() -> &'static AtomicU8 {
        SELECTED.get_or_init(|| {
            let bug = std::env::var(VARIABLE)
                .ok()
                .filter(|name| !name.is_empty())
                .map(|name| {
                    // A mutant that silently runs without its bug would count as caught or missed for no reason.
                    Mutant::parse(&name).unwrap_or_else(|| panic!("{VARIABLE}: there is no bug named {name:?}"))
                });
            if let Some(bug) = bug {
                tracing::warn!(bug = %bug.name(), "this process runs with a planted bug");
            }
            AtomicU8::new(bug.map_or(0, |bug| bug as u8))
        })
    }

    /// Whether this process runs with that bug.
    pub fn is_active(bug: Mutant) -> bool {
        selected().load(Ordering::Relaxed) == bug as u8
    }

    /// Chooses the bug of this process; `None` is the product as it is. For a world inside one process.
    pub fn select(bug: Option<Mutant>) {
        selected().store(bug.map_or(0, |bug| bug as u8), Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_bug_has_a_name_of_its_own() {
        for bug in Mutant::ALL {
            assert_eq!(Mutant::parse(&bug.name()), Some(bug));
        }
        assert_eq!(Mutant::LogNotSynced.name(), "log-not-synced");
        assert_eq!(Mutant::parse(""), None);
    }

    #[cfg(not(feature = "mutants"))]
    #[test]
    fn the_product_has_none() {
        const _: () = assert!(!is_active(Mutant::LogNotSynced));
    }
}
