//! The buckets are 10 long.

use super::*;

fn retention(source_from: i64, raised_from: i64) -> Retention {
    Retention {
        source_from,
        raised_from,
        kept_from: 0,
    }
}

/// Complete from 100 to 200, and final up to 170.
fn backfilled() -> Progress {
    backfilled_after(Some(reply(0, None)))
}

/// The same, after this first reply of the source.
fn backfilled_after(received: Option<Received>) -> Progress {
    let mut progress = Progress::resume(Progress::begin("shape".into(), 0, retention(100, 0)), "east", "1", 0);
    progress.expire(retention(100, 0));
    progress.account_for(received);
    assert_eq!(progress.to_add(200, 170), 100..200);
    progress.computed(&(100..200), 170);
    assert_eq!(progress.open(), 170..200);
    progress
}

fn bucket(start: i64, cells: u64, difference: u64) -> Compared {
    Compared {
        times: start..start + 10,
        cells,
        difference: Some(difference),
        is_purged: cells == 0,
        has_gained: false,
    }
}

#[test]
fn a_bucket_is_final_only_after_a_read_that_began_after_its_window() {
    let mut progress = backfilled();
    assert!(progress.to_finalize(170).is_empty());
    assert_eq!(progress.to_finalize(190), 170..190);
    progress.computed(&(180..190), 190);
    assert_eq!(progress.status().final_until, 170, "an earlier bucket is still open");
    progress.computed(&(170..190), 180);
    assert_eq!(progress.status().final_until, 180);
}

/// INV-136
#[test]
fn another_region_trusts_only_the_buckets_that_it_has_confirmed() {
    let mut progress = backfilled();
    let in_west = |progress: &Progress| Progress::resume(progress.status().clone(), "west", "2", 0).to_add(200, 170);
    assert_eq!(in_west(&progress), 100..200);
    progress.confirmed();
    assert_eq!(in_west(&progress), 170..200);
    progress.computed(&(120..130), 0);
    assert_eq!(in_west(&progress), 120..200, "a refresh may not have arrived");
    let restarted = Progress::resume(progress.status().clone(), "east", "1", 0);
    assert!(restarted.to_add(200, 170).is_empty());
}

/// INV-136
#[test]
fn buckets_that_expired_before_they_were_computed_are_not_called_complete() {
    let mut progress = backfilled();
    progress.expire(retention(180, 0));
    assert_eq!((progress.status().complete_from, progress.open()), (100, 180..200));
    progress.expire(retention(250, 0));
    assert_eq!(
        (progress.status().complete_from, progress.to_add(300, 0)),
        (250, 250..300)
    );
    assert_eq!(progress.status().lost, Some(200..250));
}

/// INV-135
#[test]
fn raising_the_ttl_does_not_reopen_buckets_that_have_lost_readings() {
    let mut progress = backfilled();
    progress.expire(retention(0, 150));
    assert_eq!(progress.status().readable_from, 150);
    let mut later = Progress::resume(Progress::begin("shape".into(), 0, retention(0, 150)), "east", "1", 0);
    later.expire(retention(0, 150));
    assert_eq!(later.to_add(200, 0), 0..200, "a new rollup has nothing to lose");
}

/// INV-135
#[test]
fn a_restored_source_does_not_reopen_buckets_that_have_lost_readings() {
    let readable_from = |suspect_until| {
        let mut progress = backfilled();
        progress.replace_source("restored".into(), suspect_until);
        progress.expire(retention(0, 0));
        progress.status().readable_from
    };
    assert_eq!([10, 150].map(readable_from), [100, 150]);
}

#[test]
fn a_large_table_repairs_its_worst_bucket_first_and_admits_the_others() {
    let mut progress = backfilled();
    let large = REPAIR_CELLS;
    progress.compared(1_000, 0, &[]);
    let buckets = [bucket(170, large, 3), bucket(180, large, 0), bucket(190, large, 900)];
    assert_eq!(progress.compared(2_000, 0, &buckets).0.pop(), Some(190..200));
    progress.computed(&(190..200), 0);
    assert_eq!(progress.status().updated_at, 1_000);
    assert_eq!(progress.compared(3_000, 0, &buckets[..2]).0.pop(), Some(170..180));
    assert_eq!(progress.status().updated_at, 1_000);
    progress.computed(&(170..180), 0);
    assert_eq!(progress.status().updated_at, 3_000);
}

#[test]
fn changed_metadata_is_remembered_until_every_open_bucket_is_regrouped() {
    let mut progress = backfilled();
    let buckets = [bucket(170, REPAIR_CELLS, 0), bucket(190, REPAIR_CELLS, 0)];
    assert_eq!(progress.compared(1_000, 7, &buckets).0.pop(), Some(170..180));
    progress.computed(&(170..180), 0);
    assert_eq!(progress.status().groups_hash, 0, "a successor must see the change too");
    assert_eq!(progress.compared(2_000, 7, &buckets).0.pop(), Some(190..200));
    progress.computed(&(190..200), 0);
    assert_eq!(progress.status().groups_hash, 7);
}

#[test]
fn final_buckets_that_differ_are_reported_until_they_are_refreshed() {
    let mut progress = backfilled();
    assert!(!progress.audited(1_000, &[bucket(100, 0, 9), bucket(110, 5, 1)], 130));
    assert_eq!(progress.status().purged, Some(100..110));
    assert!(progress.audited(1_000, &[bucket(130, 5, 2), bucket(140, 5, 0)], 170));
    assert_eq!(progress.status().outdated, Some(110..140));
    progress.refreshed(&(120..130));
    assert_eq!(progress.status().outdated, Some(110..140));
    progress.refreshed(&(100..130));
    assert_eq!(progress.status().outdated, Some(130..140));
    progress.refreshed(&(130..170));
    assert_eq!(progress.status().outdated, None);
}

fn gained(start: i64, cells: u64) -> Compared {
    Compared {
        has_gained: true,
        ..bucket(start, cells, 1)
    }
}

/// A reply at the time `at`, which lists a write that has just arrived for the bucket that begins at `written`.
fn reply(at: i64, written: Option<i64>) -> Received {
    let to_write = |start: i64| Written {
        times: start..start + 10,
        arrived_at: at - 1,
    };
    Received {
        asked_at: at,
        at,
        closed_until: at,
        complete_until: at,
        peers_until: None,
        is_recorded_everywhere: true,
        writes: written.into_iter().map(to_write).collect(),
    }
}

fn restarted(progress: &Progress) -> Progress {
    Progress::resume(progress.status().clone(), "east", "1", 0)
}

/// INV-172
#[test]
fn a_write_to_a_purged_bucket_is_reported_even_if_its_totals_look_the_same() {
    let mut progress = backfilled();
    let purged = |cells| Compared {
        is_purged: true,
        ..bucket(110, cells, 1)
    };
    for cells in [9, 7] {
        progress.audited(1, &[purged(cells)], 170);
        assert_eq!(progress.status().outdated, None);
    }
    progress.account_for(Some(reply(1_000, Some(110))));
    for _ in 0..2 {
        progress.audited(1_000, &[purged(7)], 170);
        assert_eq!(progress.status().outdated, Some(110..120));
    }
}

/// INV-172
#[test]
fn a_final_bucket_with_new_writes_and_the_same_totals_is_compared_by_group() {
    let mut progress = backfilled();
    let unchanged = [bucket(110, 5, 0), bucket(120, 5, 0)];
    progress.account_for(Some(reply(1_000, Some(110))));
    assert!(!progress.audited(1_000, &unchanged, 170));
    assert_eq!(progress.to_raise(9, 99).unwrap().times, 110..120);
    progress.raised(&(110..120), &RangeSet::from_iter(Some(110..120)));

    for progress in [&mut restarted(&progress), &mut progress] {
        for at in [2_000, 3_000] {
            assert!(progress.audited(at, &unchanged, 170));
            assert_eq!(progress.status().outdated, Some(110..120));
        }
    }

    // A second correction undoes the first.
    progress.account_for(Some(reply(4_000, Some(110))));
    assert!(!progress.audited(4_000, &unchanged, 170));
    progress.stored(&(110..120), &RangeSet::new());
    progress.raised(&(110..120), &RangeSet::new());
    assert!(progress.audited(5_000, &[], 170));
    assert_eq!(progress.status().outdated, None);
}

/// INV-172
#[test]
fn an_open_bucket_with_new_writes_and_the_same_totals_is_computed_again() {
    let mut progress = backfilled();
    let unchanged = [bucket(170, 5, 0), bucket(180, 5, 0)];
    progress.compared(500, 0, &unchanged);
    progress.account_for(Some(reply(1_000, Some(180))));
    assert_eq!(progress.compared(1_000, 0, &unchanged).0.pop(), Some(180..190));
    assert_eq!(progress.status().updated_at, 500);
    progress.stored(&(180..190), &RangeSet::new());
    progress.computed(&(180..190), 0);

    // A reply repeats the earlier writes until an audit has followed them.
    let mut repeated = reply(2_000, None);
    repeated.writes = reply(1_000, Some(180)).writes;
    progress.account_for(Some(repeated));
    assert!(progress.compared(2_000, 0, &unchanged).0.is_empty());
}

/// INV-172
#[test]
fn the_next_worker_asks_again_for_the_writes_that_no_audit_has_handled() {
    let seconds = |count: i64| count * 1_000_000;
    let mut progress = backfilled_after(Some(reply(seconds(10), None)));
    let written = reply(seconds(20), Some(110));
    progress.account_for(Some(written.clone()));
    progress.compared(seconds(30), 0, &[]);

    let mut successor = restarted(&progress);
    assert!(successor.to_account_from() <= written.writes[0].arrived_at);
    successor.account_for(Some(written));
    assert!(!successor.audited(seconds(40), &[bucket(110, 5, 0)], 170));
}

/// INV-172
#[test]
fn a_replaced_source_is_compared_by_group_also_after_a_restart() {
    let mut progress = backfilled();
    progress.replace_source("first".into(), 0);
    progress.replace_source("restored".into(), 110);
    assert!(!progress.audited(1_000, &[bucket(110, 5, 0)], 170));
    assert_eq!(progress.status().source_id, "first", "a restart must begin again");
    progress.raised(&(110..120), &RangeSet::new());
    assert!(progress.audited(2_000, &[], 170));
    assert_eq!(progress.status().source_id, "restored");
    let (open, _) = restarted(&progress).compared(3_000, 0, &[bucket(170, 5, 0)]);
    assert_eq!(open.first(), Some(&(170..180)));
}

#[test]
fn a_device_that_moves_back_between_two_comparisons_is_regrouped() {
    let mut progress = backfilled();
    let unchanged = [bucket(170, 5, 0)];
    progress.grouped_by(0);
    assert!(progress.compared(1_000, 0, &unchanged).0.is_empty());
    progress.grouped_by(7);
    assert_eq!(progress.compared(2_000, 0, &unchanged).0.pop(), Some(170..180));
}

#[test]
fn a_bucket_with_a_small_difference_does_not_wait_for_ever() {
    let mut progress = backfilled();
    let buckets = [bucket(170, REPAIR_CELLS, 1), bucket(190, REPAIR_CELLS, 900)];
    progress.compared(500, 0, &[]);
    assert_eq!(progress.compared(1_000, 0, &buckets).0.pop(), Some(190..200));
    progress.computed(&(190..200), 0);
    assert_eq!(progress.compared(2_000, 0, &buckets).0.pop(), Some(170..180));
}

#[test]
fn a_comparison_claims_no_time_whose_writes_may_still_be_in_a_peer() {
    let progress = backfilled();
    let lagging = Received {
        peers_until: Some(700),
        ..reply(1_000, None)
    };
    assert_eq!(progress.claimable_time(&lagging), 700);
    assert_eq!(progress.claimable_time(&reply(1_000, None)), 1_000);
}

/// Compares all buckets at the time `at`, and then asks the source.
fn compare_and_account(progress: &mut Progress, at: i64, complete_until: i64, written: Option<i64>) {
    progress.compared(at, 0, &[]);
    assert!(progress.audited(at, &[], 170));
    progress.account_for(Some(Received {
        complete_until,
        ..reply(at + 1, written)
    }));
}

/// INV-172
#[test]
fn a_reading_is_lost_if_its_bucket_expires_before_a_comparison_has_seen_it() {
    let mut progress = backfilled();
    compare_and_account(&mut progress, 1_000, 1_000, Some(0));
    compare_and_account(&mut progress, 2_000, 1_500, Some(100));
    assert_eq!(progress.status().lost, None);
    compare_and_account(&mut progress, 3_000, 3_000, Some(100));
    assert_eq!(progress.status().accounted_until, 1_500, "a peer lags");
    compare_and_account(&mut progress, 4_000, 4_000, Some(110));
    assert_eq!(progress.status().accounted_until, 3_000);
    progress.expire(retention(120, 0));
    assert_eq!(
        progress.status().lost,
        Some(110..120),
        "an audit has seen the first bucket"
    );
    compare_and_account(&mut progress, 5_000, 5_000, Some(100));
    assert_eq!(progress.status().lost, Some(100..120));
    progress.account_for(None);
    assert_eq!(progress.status().accounted_until, 0, "a region that has not finalized");
}

/// INV-172
#[test]
fn a_stale_open_bucket_holds_the_accounting_back_only_when_it_expires() {
    let mut progress = backfilled();
    compare_and_account(&mut progress, 1_000, 1_000, None);
    for at in [2_000, 3_000] {
        progress.compared(at, 0, &[bucket(170, 5, 1)]);
        progress.audited(at, &[], 170);
        progress.account_for(Some(reply(at, Some(170))));
    }
    assert_eq!(progress.status().accounted_until, 2_000);
    progress.expire(retention(180, 0));
    assert_eq!(progress.status().accounted_until, 1_000);
}

#[test]
fn gained_buckets_are_computed_oldest_first_and_a_refusal_is_not_repeated() {
    let mut progress = backfilled();
    let buckets = [gained(100, 5), gained(110, 5), gained(150, 5)];
    assert!(!progress.audited(1_000, &buckets, 170));
    assert_eq!(progress.status().gained, Some(100..160));
    assert_eq!(progress.to_raise(9, 99).unwrap().times, 100..120);
    progress.raised(&(100..120), &RangeSet::from_iter(Some(110..120)));
    assert_eq!(progress.to_raise(9, 99).unwrap().times, 150..160);
    assert!(progress.status().audited_at < 1_000);
    progress.raised(&(150..160), &RangeSet::new());
    assert!(progress.audited(2_000, &[], 170));
    assert_eq!(progress.status().audited_at, 1_000);
    assert_eq!(progress.status().gained, None);
    assert_eq!(progress.status().outdated, Some(110..120));

    assert!(progress.audited(3_000, &[gained(110, 5)], 170));
    assert_eq!(progress.status().outdated, Some(110..120));
    progress.account_for(Some(reply(4_000, Some(110))));
    assert!(!progress.audited(4_000, &[gained(110, 6)], 170));
}

/// INV-167
#[test]
fn a_hole_outlives_its_readings_until_an_operator_accepts_it() {
    let mut progress = backfilled();
    progress.audited(1_000, &[bucket(100, 5, 1), gained(120, 5)], 170);
    assert!(progress.status().hole().is_some_and(|hole| !hole.is_lost));
    progress.expire(retention(140, 0));
    assert!(progress.audited(2_000, &[], 170));
    assert!(progress.audited(3_000, &[], 170));
    let mut status = progress.status().clone();
    let hole = status.hole().unwrap();
    assert!(hole.is_lost && hole.times == (100..130), "{hole:?}");
    status.accepted = Some(100..110);
    assert_eq!(status.hole().unwrap().times, 110..130);
    status.accepted = status.lost.clone();
    assert_eq!(status.hole(), None);
}

/// INV-172
#[test]
fn buckets_from_before_the_record_are_unverified_until_they_are_refreshed() {
    assert_eq!(backfilled().status().unverified_span(), None);
    let mut progress = backfilled_after(None);
    progress.account_for(Some(Received {
        is_recorded_everywhere: false,
        ..reply(500, None)
    }));
    progress.refreshed(&(100..200));
    assert_eq!(progress.status().unverified_span(), Some(100..200));

    progress.account_for(Some(reply(1_000, None)));
    progress.computed(&(200..210), 170);
    let mut progress = restarted(&progress);
    progress.account_for(Some(reply(2_000, None)));
    progress.refreshed(&(120..210));
    assert_eq!(progress.status().unverified_span(), Some(100..200));
    progress.refreshed(&(100..120));
    assert_eq!(progress.status().unverified_span(), Some(120..200));
    progress.refreshed(&(120..210));
    assert_eq!(progress.status().unverified_span(), None);

    // The rollup is restored in a region that has not finalized.
    progress.account_for(None);
    assert_eq!(progress.status().unverified_span(), Some(100..210));
}

/// INV-172
#[test]
fn unverified_buckets_outlive_their_readings_and_their_acceptance_hides_no_hole() {
    let mut progress = backfilled_after(None);
    assert!(progress.status().acceptance().is_empty());
    progress.replace_source("restored".into(), 0);
    progress.account_for(Some(reply(1_000, None)));
    progress.expire(retention(110, 0));
    progress.refreshed(&(100..200));
    let mut status = progress.status().clone();
    assert_eq!(status.unaccepted_unverified_span(), Some(100..200));
    status.accepted_unverified = status.unverified.clone();
    status.lost = Some(100..110);
    assert_eq!(status.unaccepted_unverified_span(), None);
    assert!(status.hole().is_some());
}

/// INV-172
#[test]
fn a_write_is_not_missed_while_the_progress_of_a_peer_is_unknown() {
    let seconds = |count: i64| count * 1_000_000;
    let unknown = |at, written| Received {
        complete_until: 0,
        ..reply(at, written)
    };
    let mut progress = backfilled();
    assert!(progress.audited(seconds(10), &[], 170));
    progress.account_for(Some(unknown(seconds(20), Some(110))));
    progress.compared(seconds(30), 0, &[]);
    progress.account_for(Some(reply(seconds(40), None)));
    assert!(restarted(&progress).to_account_from() < seconds(20));

    progress.expire(retention(120, 0));
    assert_eq!(progress.status().lost, Some(110..120));
}
