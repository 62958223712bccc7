//! Tests of the conditions under which a small tablet's GC is due.

use super::*;
use tidemark_base::{CommitTs, FamilySettings, Hlc, RegionId};

fn commit_ts(hlc: u64) -> CommitTs {
    CommitTs {
        hlc: Hlc(hlc),
        ..CommitTs::MIN
    }
}

fn input(hlc: u64, now_micros: i64, entries_written: u64) -> TriggerInput {
    TriggerInput {
        safe_point: GcSafePoint {
            purge_horizon: commit_ts(hlc),
            now_micros,
        },
        schema: Some(Arc::new(TableSchema::new(RegionId(1)))),
        entries_written,
    }
}

#[test]
fn gc_is_due_only_if_it_can_drop_something() {
    assert!(LastGc::Unknown.is_due(&input(0, 0, 0)), "no GC has finished");
    let mut stats = GcStats {
        first_expiry_micros: Some(900),
        ..GcStats::default()
    };
    stats.record_recent(commit_ts(50));
    let last = LastGc::done(input(40, 100, 7), stats, false);
    assert!(!last.is_due(&input(40, 100, 7)));
    assert!(!last.is_due(&input(49, 899, 7)), "no garbage was passed");
    assert!(!last.is_due(&input(0, 100, 7)), "the safe point moved backwards");
    assert!(last.is_due(&input(50, 100, 7)), "the horizon reached an entry");
    assert!(last.is_due(&input(40, 900, 7)), "a cell expired");
    assert!(last.is_due(&input(40, 100, 8)), "an entry was written");
    let mut altered = input(40, 100, 7);
    Arc::make_mut(altered.schema.as_mut().unwrap()).revision += 1;
    assert!(last.is_due(&altered), "the schema changed");
    let edited = LastGc::done(input(40, 100, 7), GcStats::default(), true);
    assert!(edited.is_due(&input(40, 100, 7)), "deleted entries still occupy files");
}

#[test]
fn a_tablet_with_many_entries_is_large_however_well_they_compress() {
    let holding = |entries| {
        let stats = GcStats {
            entries,
            ..GcStats::default()
        };
        LastGc::done(input(0, 0, 0), stats, false)
    };
    assert!(LastGc::Unknown.is_small(SMALL_BYTES - 1) && !LastGc::Unknown.is_small(SMALL_BYTES));
    assert!(holding(SMALL_ENTRIES - 1).is_small(1) && !holding(SMALL_ENTRIES).is_small(1));
}

#[test]
fn expired_cells_wait_for_a_fraction_of_their_ttl() {
    const TTL: i64 = 16_000_000_000;
    let mut family = FamilySettings::new("f", 0);
    family.ttl_micros = Some(TTL);
    let due_at = |timestamp, now_micros| {
        let mut stats = GcStats::default();
        stats.record_cell(&family, timestamp, now_micros);
        stats.first_expiry_micros.unwrap()
    };
    let expires_at = due_at(0, 0);
    assert!(expires_at >= TTL, "not before it is expired");
    assert_eq!(due_at(0, expires_at - 1), expires_at - 1 + TTL / 16);
}
