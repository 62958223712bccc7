//! Lists the tests that must detect each mutant.
//!
//! Each mutant has at least one entry, cheapest first. Higher layers have their own entry when they can observe the bug
//! the way a user would. `expected` holds parts of the failure message, because a test that fails for another reason
//! has not detected the mutant.

use std::fmt;
use tidemark_runtime::mutants::Mutant;

/// The scope of a detecting test, from cheapest to most expensive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Layer {
    /// Unit and property tests of one component.
    Rules,
    /// Several nodes or regions in one process.
    Groups,
    /// The deterministic simulation of the whole system.
    Simulation,
    /// Real processes on real file systems.
    Servers,
}

impl Layer {
    /// The name used in reports and by `--layer`.
    pub fn name(self) -> &'static str {
        match self {
            Layer::Rules => "rules",
            Layer::Groups => "groups",
            Layer::Simulation => "simulation",
            Layer::Servers => "servers",
        }
    }
}

/// How a piece of evidence is run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Runner {
    /// One unit or integration test.
    Test {
        /// The package.
        package: &'static str,
        /// The integration test target, or `None` for the library.
        target: Option<&'static str>,
        /// The test's full path.
        name: &'static str,
    },
    /// A scenario of the simulation, with one seed after another until it fails.
    Scenario {
        /// Its name.
        name: &'static str,
        /// The first seed.
        first: u64,
        /// The maximum number of seeds.
        count: u64,
    },
    /// A nemesis run.
    Servers {
        /// Its profile.
        profile: &'static str,
        /// Its seed.
        seed: u64,
        /// When the run ends.
        length: Length,
    },
}

/// The length of a nemesis run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Length {
    /// This many faults.
    Steps(u64),
    /// This many minutes.
    Minutes(u64),
}

impl fmt::Display for Length {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Length::Steps(count) => write!(f, "{count} steps"),
            Length::Minutes(minutes) => write!(f, "{minutes} minutes"),
        }
    }
}

/// A test that must detect a mutant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Evidence {
    /// The test's scope.
    pub layer: Layer,
    /// How to run it.
    pub runner: Runner,
    /// The failure message must contain one of these.
    pub expected: &'static [&'static str],
}

impl Runner {
    /// A short description for reports.
    pub fn name(&self) -> String {
        match self {
            Runner::Test { package, target, name } => {
                let package = package.trim_start_matches("tidemark-");
                match target {
                    Some(target) => format!("{package}/{target} {name}"),
                    None => format!("{package} {name}"),
                }
            }
            Runner::Scenario { name, first, count: 1 } => format!("{name}, seed {first}"),
            Runner::Scenario { name, .. } => (*name).to_owned(),
            Runner::Servers { profile, seed, length } => format!("{profile}, seed {seed}, {length}"),
        }
    }
}

const fn rules(package: &'static str, name: &'static str, expected: &'static [&'static str]) -> Evidence {
    let runner = Runner::Test {
        package,
        target: None,
        name,
    };
    Evidence {
        layer: Layer::Rules,
        runner,
        expected,
    }
}

const fn file(
    layer: Layer,
    package: &'static str,
    target: &'static str,
    name: &'static str,
    expected: &'static [&'static str],
) -> Evidence {
    let runner = Runner::Test {
        package,
        target: Some(target),
        name,
    };
    Evidence {
        layer,
        runner,
        expected,
    }
}

/// A named scenario, which forces the situation in which the bug can show.
const fn scenario(name: &'static str, expected: &'static [&'static str]) -> Evidence {
    let runner = Runner::Scenario {
        name,
        first: 1,
        count: SEEDS,
    };
    Evidence {
        layer: Layer::Simulation,
        runner,
        expected,
    }
}

/// A nemesis run.
const fn servers(profile: &'static str, seed: u64, length: Length, expected: &'static [&'static str]) -> Evidence {
    let runner = Runner::Servers { profile, seed, length };
    Evidence {
        layer: Layer::Servers,
        runner,
        expected,
    }
}

/// The most seeds to try, because some symptoms also need a certain timing. A run ends at the first detection.
const SEEDS: u64 = 20;
const CONSENSUS: &str = "tidemark-consensus";
const ENGINE: &str = "tidemark-engine";
const TABLET: &str = "tidemark-tablet";
const CATALOG: &str = "tidemark-catalog";
const REPLICATION: &str = "tidemark-replication";
// Prefixes of the simulation's invariant failures.
const STATE: &str = "equal state at equal position";
const LINEAGE_MODEL: &str = "tests::lineage::streams_survive_splits_on_both_sides";
const CHANGES_MODEL: &str = "tests::changes::a_reader_that_changes_region_gets_every_change_or_a_gap";
const WATERMARK: &str = "watermark truth";
const FEED: &str = "commit timestamps increase";
// Prefix of the history checker's failure.
const ACKNOWLEDGED: &str = "O6 acknowledged: ";

/// The tests that must detect a mutant. The match is exhaustive, so a mutant without one does not compile.
pub fn evidence(mutant: Mutant) -> Vec<Evidence> {
    match mutant {
        Mutant::LogNotSynced
        | Mutant::VoteNotSynced
        | Mutant::FailedSyncTrusted
        | Mutant::TornTailTrusted
        | Mutant::ReadNotConfirmed
        | Mutant::OldLeaderConfirmed
        | Mutant::FreshnessNeverExpires
        | Mutant::FloorIgnored
        | Mutant::AckBeforeQuorum
        | Mutant::FollowerFinishesSplit
        | Mutant::SnapshotWithoutMembership => consensus_tests(mutant),
        Mutant::TieByArrival
        | Mutant::TombstoneDroppedEarly
        | Mutant::CompactionRestamps
        | Mutant::DeleteOvertakesPut
        | Mutant::RowNotNormalised
        | Mutant::DroppedFamilyReturns
        | Mutant::IncrementTwice => storage_tests(mutant),
        Mutant::CursorBeforeApply
        | Mutant::HlcNotMerged
        | Mutant::OriginShippedBack
        | Mutant::QuarantineNotCounted
        | Mutant::RowCutInTheMiddle
        | Mutant::PausedStreamRetried
        | Mutant::QueueStuckOnBadRecord
        | Mutant::RetriesFlood
        | Mutant::QuarantineNotPinned
        | Mutant::FeedTrimmedByFastest => stream_tests(mutant),
        Mutant::StalledAfterSchemaChange
        | Mutant::StuckBehindFilledHole
        | Mutant::LaterDeleteForgotten
        | Mutant::CutAsksOnePeer
        | Mutant::DeleteShippedBack
        | Mutant::FencedWriterAccepted
        | Mutant::RetriedBatchRewritten => multi_region_tests(mutant),
        Mutant::FenceNotCheckedAtApply | Mutant::SafePointIgnoresEpochs | Mutant::RequestIdNotShipped => {
            epoch_tests(mutant)
        }
        Mutant::ResentRowRestamped => resend_tests(),
        Mutant::LimitNotShipped | Mutant::BackfillNotGated | Mutant::HorizonIgnored => retention_tests(mutant),
        Mutant::BootstrapSkipped
        | Mutant::PurgedDeleteForgotten
        | Mutant::RaiseKeptInHistory
        | Mutant::HeldRaiseCopied
        | Mutant::OwedSweepSkipped
        | Mutant::RelayedCellTrusted => sync_tests(mutant),
        Mutant::SealSkipsDirectory
        | Mutant::SealLosesOpenBlock
        | Mutant::UnfinishedSealForgotten
        | Mutant::JournalNotReplayed
        | Mutant::StaleSummaryKept
        | Mutant::DeletedExtremeKept
        | Mutant::HeadSummaryKept
        | Mutant::LatestIgnoresTombstones
        | Mutant::PartitionRecordKept
        | Mutant::PartitionDroppedEarly
        | Mutant::UnflushedTtlTrusted => series_tests(mutant),
        Mutant::LeaseCheckedOnce
        | Mutant::LeaseFromResponse
        | Mutant::GrantWhileClaiming
        | Mutant::ClaimSkipsWait
        | Mutant::LongLeaseNotAwaited
        | Mutant::LeaseIgnoresClaim
        | Mutant::ClaimOverwritten
        | Mutant::PromotionIgnoresWithdrawal
        | Mutant::UnprotectedClaimed
        | Mutant::RestartedStandbyTrusted
        | Mutant::StaleProtectionStored
        | Mutant::StandbyLagIgnored
        | Mutant::StandbyNotReleased
        | Mutant::AbandonedClaimKept
        | Mutant::UnreachableOwnerKeepsTable
        | Mutant::WindowIgnoresEpochs
        | Mutant::WindowStartIgnored
        | Mutant::AsOfIgnoresPeers => witness_and_history_tests(mutant),
        Mutant::FrontierIgnoresPeers | Mutant::TrimmedChangesSkipped => {
            vec![rules(TABLET, CHANGES_MODEL, &["INV-153"])]
        }
        Mutant::SupersededStreamApplied => vec![rules(TABLET, LINEAGE_MODEL, &["INV-59"])],
        Mutant::AncestorDroppedEarly => vec![rules(TABLET, LINEAGE_MODEL, &["INV-59"])],
        Mutant::ExpiredWriteCommitted => vec![file(
            Layer::Groups,
            TABLET,
            "tablets",
            "deadlines::no_write_commits_after_its_deadline",
            &["a write was committed after its deadline"],
        )],
        Mutant::FinalizeIgnoresNodes
        | Mutant::PeerVersionIgnored
        | Mutant::CommandNotGated
        | Mutant::FeedNotGated
        | Mutant::CatalogFieldNotGated
        | Mutant::DirectoryNotRaised => upgrades(mutant),
        Mutant::DeadSegmentKept | Mutant::JournalEntryLeaked => leaks(mutant),
    }
}

/// Mutants in the Raft log, votes, reads and membership.
fn consensus_tests(mutant: Mutant) -> Vec<Evidence> {
    match mutant {
        Mutant::LogNotSynced => vec![
            rules(
                CONSENSUS,
                "log::file_tests::an_entry_completes_only_after_a_sync",
                &["was reported durable without a sync"],
            ),
            // The usual symptom is a gap in the log, where a crash lost a frame that later frames follow.
            scenario(
                "power-loss",
                &[
                    "log corrupt",
                    "the Raft log of this node is gone",
                    "committed on a quorum",
                    "applied <= committed",
                    "O6",
                ],
            ),
            servers("power-loss", 1, Length::Steps(4), &[ACKNOWLEDGED]),
        ],
        Mutant::VoteNotSynced => vec![
            rules(
                CONSENSUS,
                "log::file_tests::a_vote_completes_only_after_a_sync",
                &["was reported durable without a sync"],
            ),
            // Frames written after the lost vote survive, which leaves a gap in the log.
            scenario("power-loss", &["log corrupt", "election safety"]),
        ],
        Mutant::FailedSyncTrusted => vec![
            rules(
                CONSENSUS,
                "log::file_tests::a_failed_sync_poisons_the_store_permanently",
                &["Err(LogError::Poisoned(_))"],
            ),
            scenario("failing-disks", &["log corrupt", "committed on a quorum", "O6"]),
        ],
        Mutant::TornTailTrusted => vec![rules(
            CONSENSUS,
            "log::file_tests::a_write_torn_anywhere_is_truncated",
            &["cut at"],
        )],
        Mutant::ReadNotConfirmed => vec![file(
            Layer::Groups,
            CONSENSUS,
            "groups",
            "cluster::a_partitioned_old_leader_serves_no_linearizable_read",
            &["unwrap_err"],
        )],
        Mutant::OldLeaderConfirmed => vec![rules(
            CONSENSUS,
            "read::vote_check::tests::a_voter_with_a_newer_vote_rejects_the_claim",
            &["an old leadership was confirmed"],
        )],
        Mutant::FreshnessNeverExpires => vec![file(
            Layer::Groups,
            CONSENSUS,
            "groups",
            "freshness::an_isolated_follower_refuses_after_the_bound",
            &["an isolated replica served"],
        )],
        Mutant::FloorIgnored => vec![file(
            Layer::Groups,
            CONSENSUS,
            "groups",
            "moves::a_replica_that_moved_away_and_back_elects_no_stale_voter",
            &["a stale voter was elected"],
        )],
        Mutant::FollowerFinishesSplit => vec![file(
            Layer::Groups,
            TABLET,
            "tablets",
            "split::a_leader_whose_apply_stalls_serves_no_stale_read",
            &["the children may serve while the parent still does"],
        )],
        Mutant::AckBeforeQuorum => vec![
            file(
                Layer::Groups,
                TABLET,
                "tablets",
                "cluster::a_leader_without_a_quorum_acknowledges_no_write",
                &["a write that no quorum has was acknowledged"],
            ),
            scenario("partitions", &["O6", "linearizable"]),
        ],
        Mutant::SnapshotWithoutMembership => vec![file(
            Layer::Groups,
            CONSENSUS,
            "groups",
            "cluster::a_follower_behind_a_purged_log_gets_a_snapshot_with_its_membership",
            &["right: [n1, n2, n3]"],
        )],
        _ => Vec::new(),
    }
}

/// Mutants in conflict resolution, visibility and GC.
fn storage_tests(mutant: Mutant) -> Vec<Evidence> {
    const NEUTRAL: &str = "neutral::extended::schedules_are_neutral_in_memory";
    const SHOWN: &[&str] = &["Test failed: assertion failed: `(left == right)`"];
    match mutant {
        Mutant::TieByArrival => vec![
            file(
                Layer::Rules,
                ENGINE,
                "conformance",
                "ties::the_greater_region_wins_whichever_comes_first",
                &["written in the order [2, 1]"],
            ),
            scenario("split-with-backlog", &["O5 converged"]),
        ],
        Mutant::TombstoneDroppedEarly | Mutant::CompactionRestamps => {
            vec![
                file(Layer::Rules, ENGINE, "conformance", NEUTRAL, SHOWN),
                scenario("split-with-backlog", &[STATE, WATERMARK, "O5", "O6", "O8"]),
            ]
        }
        Mutant::DeleteOvertakesPut => vec![
            rules(
                TABLET,
                "tests::remote::a_delete_hides_an_older_put_that_comes_behind_it",
                &["a put came back that a newer delete covers"],
            ),
            scenario("split-with-backlog", &[STATE, WATERMARK, "O5"]),
        ],
        Mutant::RowNotNormalised => vec![
            rules(
                TABLET,
                "propose::validate::tests::two_values_at_one_coordinate_of_a_row_mutation_become_the_later_one",
                &["one commit timestamp cannot order two values (R5)"],
            ),
            scenario("power-loss", &["two values with the same commit timestamp"]),
        ],
        Mutant::DroppedFamilyReturns => vec![rules(
            CATALOG,
            "operation::tests::a_dropped_family_comes_back_as_another_one",
            &["a name alone is no family"],
        )],
        Mutant::IncrementTwice => vec![
            rules(TABLET, "tests::properties::a_request_id_counts_once", SHOWN),
            file(
                Layer::Groups,
                TABLET,
                "tablets",
                "cluster::conditional_writes_are_decided_once",
                &["each request ID counts once"],
            ),
            // The counter shows a value that no operation wrote. Other findings may precede this one in the report.
            scenario("lost-responses", &[ACKNOWLEDGED, "O6 decided: ", "linearizable: "]),
        ],
        _ => Vec::new(),
    }
}

/// Mutants that each break one condition under which regions converge while TTLs and version limits change.
fn retention_tests(mutant: Mutant) -> Vec<Evidence> {
    match mutant {
        Mutant::LimitNotShipped => vec![rules(
            TABLET,
            "tests::limits::a_peers_limit_is_in_force_until_the_peer_is_removed",
            &["left: ([2, 1], [2])"],
        )],
        Mutant::BackfillNotGated => vec![rules(
            TABLET,
            "tests::limits::backfill_waits_for_the_peers_raise_and_survives_it",
            &["right: Some(BackfillPending)"],
        )],
        Mutant::HorizonIgnored => vec![file(
            Layer::Rules,
            ENGINE,
            "conformance",
            "replay::a_late_delete_makes_room_for_a_cell_beyond_the_limit",
            &["right: [5]"],
        )],
        _ => Vec::new(),
    }
}

/// Mutants in sync rounds.
fn sync_tests(mutant: Mutant) -> Vec<Evidence> {
    const RESYNC: &str = "INV-51 resync";
    match mutant {
        Mutant::BootstrapSkipped => vec![
            file(
                Layer::Groups,
                REPLICATION,
                "regions",
                "copy::a_row_and_a_value_larger_than_an_entry_batch_are_copied",
                &["a complete region lacks cells"],
            ),
            scenario("late-link", &[RESYNC, "O5"]),
        ],
        Mutant::PurgedDeleteForgotten => vec![
            rules(
                TABLET,
                "tests::sync::a_resync_keeps_deletes_merges_new_writes_and_salvages_the_rest",
                &["the visible cells of east and west"],
            ),
            scenario("relink", &[RESYNC]),
        ],
        Mutant::RaiseKeptInHistory => vec![file(
            Layer::Groups,
            REPLICATION,
            "regions",
            "raises::a_ttl_that_was_raised_without_the_link_deletes_nothing",
            &["cells in east with WithoutLink, history: true"],
        )],
        Mutant::HeldRaiseCopied => vec![file(
            Layer::Groups,
            REPLICATION,
            "regions",
            "raises::a_resync_copies_no_raise_that_the_stream_holds_back",
            &["the copy has deleted a cell"],
        )],
        Mutant::RelayedCellTrusted => vec![rules(
            TABLET,
            "tests::sync::a_relayed_cell_is_judged_by_the_history_with_its_writer",
            &["rejected and salvaged"],
        )],
        Mutant::OwedSweepSkipped => vec![rules(
            TABLET,
            "tests::sync::a_first_link_merges_everything_whatever_was_purged",
            &["the visible cells of east and west"],
        )],
        _ => Vec::new(),
    }
}

/// Mutants in replication streams and watermarks.
fn stream_tests(mutant: Mutant) -> Vec<Evidence> {
    const KEPT: &str = "tests::remote::row_entries_keep_their_commit_timestamps_and_stay_out_of_the_feed";
    match mutant {
        Mutant::CursorBeforeApply => vec![
            rules(
                TABLET,
                "tests::remote::a_full_quarantine_parks_the_stream",
                &["a rejected batch does not advance the cursor"],
            ),
            scenario("slow-peer", &[WATERMARK, "O5", "O6"]),
        ],
        Mutant::HlcNotMerged => vec![
            rules(TABLET, KEPT, &["R7"]),
            file(
                Layer::Groups,
                TABLET,
                "tablets",
                "cluster::an_idle_tablet_closes_timestamps_and_applies_remote_rows",
                // The replica's own check notices the clock that stays behind (INV-86).
                &["the group stopped before the proposal completed"],
            ),
        ],
        Mutant::OriginShippedBack => vec![
            rules(TABLET, KEPT, &["only what originated here (R14)"]),
            file(
                Layer::Groups,
                REPLICATION,
                "regions",
                "convergence::three_regions_in_a_mesh_ship_each_write_once_over_each_link",
                &["ships what was written there, once"],
            ),
            scenario("power-loss", &[FEED, "O13"]),
        ],
        Mutant::QuarantineNotCounted => vec![
            rules(
                TABLET,
                "tests::remote::unknown_families_wait_whole_and_hold_the_complete_watermark",
                &["quarantined rows are not complete"],
            ),
            scenario("slow-peer", &[WATERMARK]),
        ],
        Mutant::RowCutInTheMiddle => vec![
            rules(
                TABLET,
                "tests::operations::a_row_mutation_never_spans_feed_records",
                &["a record for each batch"],
            ),
            scenario("power-loss", &[FEED, "O12"]),
        ],
        Mutant::PausedStreamRetried => vec![rules(
            REPLICATION,
            "ship::stream_core::tests::a_paused_stream_retries_nothing_until_it_is_resumed",
            &["sent again while paused"],
        )],
        Mutant::QueueStuckOnBadRecord => vec![file(
            Layer::Groups,
            REPLICATION,
            "regions",
            "receiving::an_unreadable_record_is_quarantined_once_and_the_rest_is_applied",
            &["one of its records is unreadable"],
        )],
        Mutant::RetriesFlood => vec![rules(
            REPLICATION,
            "ship::window::tests::after_a_failure_one_message_at_a_time_goes_until_one_succeeds",
            &["take_retry"],
        )],
        Mutant::QuarantineNotPinned => vec![rules(
            TABLET,
            "peer::status::tests::the_safe_point_is_below_everything_that_may_still_arrive",
            &["quarantined rows hold back the safe point"],
        )],
        Mutant::FeedTrimmedByFastest => vec![rules(
            TABLET,
            "tests::operations::the_feed_is_trimmed_by_the_slowest_peer",
            &["the other peer holds everything"],
        )],
        _ => Vec::new(),
    }
}

/// Mutants that need a third region, a schema change or a replaced peer. Each reproduces a bug of another store and is
/// detected by one unit test.
fn multi_region_tests(mutant: Mutant) -> Vec<Evidence> {
    let (name, expected): (_, &[&str]) = match mutant {
        Mutant::StalledAfterSchemaChange => (
            "tests::remote::unknown_families_wait_whole_and_hold_the_complete_watermark",
            &["adding the family did not replay its rows"],
        ),
        Mutant::StuckBehindFilledHole => (
            "peer::cursor::tests::the_watermark_waits_for_the_hole",
            &["filling the gap advances the watermark"],
        ),
        Mutant::LaterDeleteForgotten => (
            "tests::remote::of_two_deletes_the_later_one_counts_against_a_third_regions_put",
            &["a put came back from between two deletes"],
        ),
        Mutant::CutAsksOnePeer => (
            "peer::status::tests::the_safe_point_waits_for_the_slowest_of_two_peers",
            &["may still send newer rows"],
        ),
        Mutant::DeleteShippedBack => (
            "tests::remote::a_peers_delete_stays_out_of_the_feed",
            &["a peer's delete would go back to it (R14)"],
        ),
        Mutant::FencedWriterAccepted => (
            "tests::operations::a_write_of_another_epoch_is_fenced",
            &["a writer of an older epoch was let in"],
        ),
        Mutant::RetriedBatchRewritten => (
            "tests::batch_request_ids::a_retry_does_not_undo_a_later_write",
            &["the retry was applied again"],
        ),
        _ => return Vec::new(),
    };
    vec![rules(TABLET, name, expected)]
}

fn resend_tests() -> Vec<Evidence> {
    let name = "tests::resend::a_resent_row_undoes_nothing_and_counts_once";
    vec![
        rules(TABLET, name, &["INV-124"]),
        scenario("writer-outlives-owner", &["INV-124"]),
    ]
}

/// Mutants in what a tablet does across a change of the table's owner.
fn epoch_tests(mutant: Mutant) -> Vec<Evidence> {
    let (name, expected): (_, &[&str]) = match mutant {
        Mutant::FenceNotCheckedAtApply => (
            "tests::epochs::a_queued_write_does_not_pass_the_fence",
            &["a write passed the fence"],
        ),
        Mutant::SafePointIgnoresEpochs => (
            "tests::epochs::a_tombstone_outlives_the_old_primarys_backlog",
            &["the old primary's backlog revived a deleted cell"],
        ),
        Mutant::RequestIdNotShipped => (
            "tests::shipped_request_ids::a_retry_in_the_next_owner_returns_the_stored_response",
            &["the retry was applied again"],
        ),
        _ => return Vec::new(),
    };
    vec![rules(TABLET, name, expected)]
}

/// Mutants in automatic failover, and in reads as of a time.
fn witness_and_history_tests(mutant: Mutant) -> Vec<Evidence> {
    const LEASE: &str = "witness::lease::tests::a_lease_lasts_from_its_request_on_either_clock";
    const WAITS: &str = "witness::decide::tests::a_claim_waits_for_every_lease";
    const CLAIMS: &str = "witness::decide::tests::a_standby_claims_only_what_it_may_take_over";
    const RESTARTS: &str = "witness::decide::tests::a_restarted_standby_takes_over_only_while_it_can_prove_the_limit";
    const EDITS: &str = "witness::record::tests::a_claim_ends_the_owners_writes_and_leases";
    const STALE: &str = "witness::record::tests::protection_does_not_follow_its_own_end";
    const WITHDRAWAL: &str = "operation::tests::ownership::a_withdrawn_claim_promotes_nobody";
    const WINDOW: &str = "apply::window::tests::the_horizon_follows_the_window_across_epochs";
    const OUTAGES: &str = "outages::known_outages_end_as_documented";
    let outage = |expected| file(Layer::Groups, REPLICATION, "regions", OUTAGES, expected);
    vec![match mutant {
        Mutant::StandbyNotReleased => outage(&["INV-115"]),
        Mutant::AbandonedClaimKept | Mutant::UnreachableOwnerKeepsTable => outage(&["instead of Writes"]),
        Mutant::LeaseFromResponse => rules(REPLICATION, LEASE, &["the lease outlasts the standby's wait"]),
        Mutant::GrantWhileClaiming => rules(REPLICATION, WAITS, &["a lease was granted after the claim"]),
        Mutant::ClaimSkipsWait => rules(REPLICATION, WAITS, &["promoted during a short lease"]),
        Mutant::LongLeaseNotAwaited => rules(REPLICATION, WAITS, &["promoted during a long lease"]),
        Mutant::UnprotectedClaimed => rules(REPLICATION, CLAIMS, &["an unprotected table was claimed"]),
        Mutant::RestartedStandbyTrusted => rules(REPLICATION, RESTARTS, &["may run on old disks was promoted"]),
        Mutant::LeaseIgnoresClaim => rules(REPLICATION, EDITS, &["a claimed record gave a lease"]),
        Mutant::ClaimOverwritten => rules(REPLICATION, EDITS, &["the owner has overwritten a claim"]),
        Mutant::StaleProtectionStored => rules(REPLICATION, STALE, &["protected after its end"]),
        Mutant::PromotionIgnoresWithdrawal => rules(CATALOG, WITHDRAWAL, &["promoted after its withdrawal"]),
        Mutant::WindowIgnoresEpochs => rules(TABLET, WINDOW, &["an entry in the window may be purged"]),
        Mutant::LeaseCheckedOnce => scenario("owner-stalled", &["INV-113"]),
        Mutant::StandbyLagIgnored => scenario("standby-lagging", &["INV-115"]),
        Mutant::WindowStartIgnored => scenario("owner-killed", &["INV-116"]),
        Mutant::AsOfIgnoresPeers => scenario("link-cut-one-way", &["INV-116"]),
        _ => return Vec::new(),
    }]
}

/// Mutants in the sealing and expiry of series blocks.
fn series_tests(mutant: Mutant) -> Vec<Evidence> {
    const SEAL: &str = "rocks::series::tests::a_seal_encodes_finished_blocks_and_carries_the_current_one";
    const JOURNAL: &str = "rocks::series::head::tests::a_restart_rebuilds_the_head_from_the_journal";
    const RECORD: &str = "rocks::series::head::tests::a_copy_reads_a_partition_only_after_a_change";
    const DELETED: &str = "rocks::series::runs::tests::a_deleted_maximum_leaves_every_summary";
    let mut tests = match mutant {
        Mutant::SealSkipsDirectory => vec![
            rules(ENGINE, SEAL, &["the seal changed the entries"]),
            servers("kill", 1, Length::Steps(1), &[ACKNOWLEDGED]),
        ],
        Mutant::SealLosesOpenBlock => vec![
            rules(ENGINE, SEAL, &["carried and sealed records"]),
            servers("kill", 1, Length::Steps(1), &[ACKNOWLEDGED]),
        ],
        Mutant::UnfinishedSealForgotten => vec![
            rules(
                ENGINE,
                "rocks::series::tests::an_interrupted_seal_loses_and_revives_nothing",
                &["cells after the crash"],
            ),
            servers(
                "power-loss",
                1,
                Length::Steps(4),
                &[ACKNOWLEDGED, "the scrub of telemetry"],
            ),
        ],
        Mutant::JournalNotReplayed => vec![rules(ENGINE, JOURNAL, &["cells after a flush of RocksDB's own"])],
        Mutant::PartitionRecordKept => vec![rules(ENGINE, RECORD, &["a changed partition was passed over"])],
        Mutant::StaleSummaryKept => {
            let test = "rocks::series::runs::tests::an_overwritten_maximum_leaves_the_summary";
            return vec![rules(ENGINE, test, &["a wrong aggregate"])];
        }
        Mutant::DeletedExtremeKept | Mutant::HeadSummaryKept => {
            return vec![rules(ENGINE, DELETED, &["a wrong aggregate"])];
        }
        Mutant::LatestIgnoresTombstones => return vec![rules(ENGINE, DELETED, &["wrong latest values"])],
        Mutant::PartitionDroppedEarly => vec![rules(
            ENGINE,
            "rocks::series::expiry::tests::a_partition_is_dropped_as_files_when_its_last_cell_has_expired_for_every_clock",
            &["a live cell was dropped"],
        )],
        Mutant::UnflushedTtlTrusted => vec![rules(
            ENGINE,
            "rocks::series::expiry::tests::a_changed_ttl_expires_nothing_until_it_is_flushed",
            &["an unflushed TTL took effect"],
        )],
        _ => return Vec::new(),
    };
    let symptoms = &["wrong readings", "the incremental backup lacks", STATE, WATERMARK];
    tests.insert(1, scenario("series-crashes", symptoms));
    tests
}

/// The longevity run of ten minutes that CI makes.
/// Mutants that only the longevity test detects.
fn leaks(mutant: Mutant) -> Vec<Evidence> {
    vec![match mutant {
        // In ten minutes, the leaked files add half to the bytes on disk, but under a tenth to the number of files.
        Mutant::DeadSegmentKept => file(
            Layer::Servers,
            "tidemark-nemesis",
            "profiles",
            "longevity",
            &["level of disk: "],
        ),
        // In ten minutes, this leak adds about the 10 % that the test allows, so only a longer run is sure to see it.
        Mutant::JournalEntryLeaked => servers("longevity", 1, Length::Minutes(15), &["level of memory: "]),
        _ => return Vec::new(),
    }]
}

fn upgrades(mutant: Mutant) -> Vec<Evidence> {
    const UPGRADE: &str = "upgrade::two_regions_upgrade_roll_back_and_finalize_under_load";
    let upgrade = |expected| vec![file(Layer::Servers, "tidemark-integration", "all", UPGRADE, expected)];
    match mutant {
        Mutant::FinalizeIgnoresNodes => vec![rules(
            "tidemark-catalog",
            "operation::tests::versions::a_region_is_finalized_only_if_every_node_supports_the_version",
            &["VERSION_UNSUPPORTED"],
        )],
        Mutant::PeerVersionIgnored => vec![rules(
            "tidemark-catalog",
            "operation::tests::versions::shared_formats_wait_for_every_peer_and_never_go_back",
            &["west has not finalized"],
        )],
        Mutant::CommandNotGated | Mutant::FeedNotGated | Mutant::CatalogFieldNotGated => {
            upgrade(&["VERSION_UNSUPPORTED"])
        }
        Mutant::DirectoryNotRaised => upgrade(&["identity.json has cluster version"]),
        _ => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_mutant_has_a_test_with_an_expected_message() {
        for mutant in Mutant::ALL {
            let all = evidence(mutant);
            assert!(!all.is_empty(), "{}: no test detects it", mutant.name());
            assert!(
                all.iter().all(|e| !e.expected.is_empty()),
                "{}: no expected message",
                mutant.name()
            );
            assert!(
                all.is_sorted_by_key(|e| e.layer),
                "{}: not sorted by layer",
                mutant.name()
            );
        }
    }
}
