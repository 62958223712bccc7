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
    let mut progress = Progress::resume(Progress::begin("shape".into(), 0, retention(100, 0)), "east", "1", 0);
    progress.expire(retention(100, 0));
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

/// INV-167
#[test]
fn a_reading_that_a_purged_bucket_gains_is_reported() {
    let mut progress = backfilled();
    let start = progress.status().readable_from + 10;
    let purged = |cells| Compared {
        is_purged: true,
        ..bucket(start, cells, 1)
    };
    for cells in [9, 7, 7] {
        progress.audited(1, &[purged(cells)], i64::MAX);
        assert_eq!(progress.status().outdated, None);
    }
    for _ in 0..2 {
        progress.audited(1, &[purged(8)], i64::MAX);
        assert_eq!(progress.status().outdated, Some(start..start + 10));
    }
}

/// Compares all buckets at the time `at`, and then asks the source.
fn compare_and_account(progress: &mut Progress, at: i64, complete_until: i64, oldest_bucket: Option<i64>) {
    progress.compared(at, 0, &[]);
    assert!(progress.audited(at, &[], 170));
    progress.account_for(Some(Received {
        at: at + 1,
        complete_until,
        oldest_bucket,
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
    progress.expire(retention(120, 0));
    compare_and_account(&mut progress, 4_000, 4_000, Some(110));
    assert_eq!(progress.status().lost, Some(110..120));
    assert_eq!(progress.status().accounted_until, 3_000);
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
        progress.account_for(Some(Received {
            at,
            complete_until: at,
            oldest_bucket: Some(170),
        }));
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
    progress.raised(&(100..120), &[110].into());
    assert_eq!(progress.to_raise(9, 99).unwrap().times, 150..160);
    assert!(progress.status().audited_at < 1_000);
    progress.raised(&(150..160), &[].into());
    assert!(progress.audited(2_000, &[], 170));
    assert_eq!(progress.status().audited_at, 1_000);
    assert_eq!(progress.status().gained, None);
    assert_eq!(progress.status().outdated, Some(110..120));

    assert!(progress.audited(3_000, &[gained(110, 5)], 170));
    assert_eq!(progress.status().outdated, Some(110..120));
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
