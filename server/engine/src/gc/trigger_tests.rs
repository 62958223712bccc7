//! Tests of the conditions under which a GC is due.

use super::*;
use tidemark_base::{FamilySettings, RegionId};

fn commit_ts(hlc: u64) -> CommitTs {
    CommitTs {
        epoch: 0,
        hlc,
        region: RegionId(1),
    }
}

fn safe_point(hlc: u64, now_micros: i64) -> GcSafePoint {
    GcSafePoint {
        purge_horizon: commit_ts(hlc),
        now_micros,
    }
}

fn schema() -> Arc<TableSchema> {
    let mut schema = TableSchema::new(RegionId(1));
    schema.families.push(FamilySettings::new("f", 0));
    Arc::new(schema)
}

/// The trigger input for a tablet of `disk_bytes`.
fn trigger_input(
    safe_point: GcSafePoint,
    schema: &Arc<TableSchema>,
    entries_written: u64,
    disk_bytes: u64,
) -> TriggerInput<'_> {
    TriggerInput {
        safe_point,
        schema: Some(schema),
        entries_written,
        disk_bytes,
        range_tombstones: 0,
        persisted: None,
    }
}

#[test]
fn gc_is_due_only_if_it_can_drop_something() {
    let schema = schema();
    let mut last = LastGc::default();
    assert!(
        last.is_due(trigger_input(safe_point(0, 0), &schema, 0, 0)),
        "no GC has run yet"
    );
    let stats = GcStats {
        first_tombstone: Some(commit_ts(50)),
        first_expiry_micros: Some(900),
        ..GcStats::default()
    };
    last.record(safe_point(40, 100), Some(schema.clone()), 7, stats, false);
    assert!(!last.is_due(trigger_input(safe_point(40, 100), &schema, 7, 0)));
    assert!(
        !last.is_due(trigger_input(safe_point(49, 899), &schema, 7, 0)),
        "time and safe point advanced without passing any garbage"
    );
    assert!(
        !last.is_due(trigger_input(safe_point(0, 100), &schema, 7, 0)),
        "the safe point moved backwards"
    );
    assert!(
        last.is_due(trigger_input(safe_point(50, 100), &schema, 7, 0)),
        "the tombstone can be dropped"
    );
    assert!(
        last.is_due(trigger_input(safe_point(40, 900), &schema, 7, 0)),
        "a cell expired"
    );
    assert!(
        last.is_due(trigger_input(safe_point(40, 100), &schema, 8, 0)),
        "an entry was written"
    );
    let mut other = (*schema).clone();
    other.revision += 1;
    assert!(
        last.is_due(trigger_input(safe_point(40, 100), &Arc::new(other), 7, 0)),
        "the schema changed"
    );
    last.record(safe_point(40, 100), Some(schema.clone()), 7, GcStats::default(), true);
    assert!(
        last.is_due(trigger_input(safe_point(40, 100), &schema, 7, 0)),
        "the deleted entries still occupy files"
    );
    last.record(safe_point(40, 100), Some(schema.clone()), 7, GcStats::default(), false);
    last.mark_failed();
    assert!(last.is_due(trigger_input(safe_point(40, 100), &schema, 7, 0)));
}

#[test]
fn a_large_tablet_is_not_rewritten_for_a_few_cells() {
    const ENTRIES: usize = 1 << 30;
    let schema = schema();
    let stats = GcStats {
        entries: ENTRIES as u64,
        ..GcStats::default()
    };
    let mut last = LastGc::default();
    last.record(safe_point(40, 100), Some(schema.clone()), 7, stats, false);
    let later = |waited| safe_point(40, 100 + waited);
    let is_due = |entries, tombstones, waited| {
        last.is_due(trigger_input(
            later(waited),
            &schema,
            7 + weight(entries, tombstones),
            u64::MAX,
        ))
    };
    assert!(!is_due(ENTRIES / 16 - 1, 0, 0));
    assert!(is_due(ENTRIES / 16, 0, 0), "a sixteenth may be garbage");
    assert!(!is_due(1, 1, DEFERRAL_MICROS - 1), "a recent delete is deferred");
    assert!(is_due(1, 1, DEFERRAL_MICROS), "something was deleted a day ago");
    assert!(
        !stats.is_significant(1_000),
        "a few edits by the last GC do not count either"
    );
    let deleted = trigger_input(later(0), &schema, 7 + weight(0, 1), u64::MAX);
    let many = limits::RANGE_TOMBSTONES_GC_THRESHOLD + 1;
    assert!(
        last.is_due(TriggerInput {
            range_tombstones: many,
            ..deleted
        }),
        "range tombstones are close to their limit"
    );
    last.record(safe_point(40, 100), Some(schema.clone()), 7, stats, true);
    assert!(
        !last.is_due(trigger_input(later(0), &schema, 7, u64::MAX)),
        "the tablet was just rewritten"
    );
    assert!(last.is_due(trigger_input(later(DEFERRAL_MICROS), &schema, 7, u64::MAX)));
}

/// Otherwise a restarted node would rewrite all its tablets within an hour, and a rolling upgrade all nodes'.
#[test]
fn a_large_tablet_is_not_rewritten_because_it_was_opened() {
    let schema = schema();
    let last = LastGc::default();
    let persisted = PersistedGc {
        now_micros: 100,
        revision: schema.revision,
    };
    assert_eq!(PersistedGc::decode(&persisted.encode()), Some(persisted));
    let opened = |waited, disk_bytes| TriggerInput {
        persisted: Some(persisted),
        ..trigger_input(safe_point(40, 100 + waited), &schema, 0, disk_bytes)
    };
    assert!(!last.is_due(opened(DEFERRAL_MICROS - 1, SMALL_BYTES)));
    assert!(
        last.is_due(opened(DEFERRAL_MICROS, SMALL_BYTES)),
        "a day later, regardless of restarts"
    );
    assert!(last.is_due(opened(0, SMALL_BYTES - 1)), "a small tablet");
    let mut other = (*schema).clone();
    other.revision += 1;
    let other = Arc::new(other);
    let altered = TriggerInput {
        schema: Some(&other),
        ..opened(0, SMALL_BYTES)
    };
    assert!(last.is_due(altered), "the schema changed");
    assert!(
        last.is_due(trigger_input(safe_point(40, 100), &schema, 0, SMALL_BYTES)),
        "never collected"
    );
}

#[test]
fn a_few_short_lived_cells_do_not_rewrite_a_large_tablet() {
    const HOUR: i64 = 3_600_000_000;
    const DAY: i64 = 24 * HOUR;
    const ENTRIES: i64 = 1 << 20;
    let family = |name, ttl| {
        let mut family = FamilySettings::new(name, 0);
        family.ttl_micros = Some(ttl);
        family
    };
    let (readings, alarms) = (family("m", 30 * DAY), family("alarms", HOUR / 60));
    let mut stats = GcStats {
        entries: ENTRIES as u64,
        ..GcStats::default()
    };
    (1..ENTRIES).for_each(|n| stats.record_cell(&readings, -(n * 30 * DAY / ENTRIES), 0));
    (0..ENTRIES / 100).for_each(|_| stats.record_cell(&alarms, 0, 0));
    let schema = schema();
    let mut last = LastGc::default();
    last.record(safe_point(40, 0), Some(schema.clone()), 7, stats, false);
    let is_due = |now| last.is_due(trigger_input(safe_point(40, now), &schema, 7, 0));
    assert!(!is_due(2 * HOUR), "one cell of a hundred expired");
    assert!(is_due(4 * DAY), "more than 1/16 expired");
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

/// The last GC could not drop what these cells overwrite.
#[test]
fn gc_is_due_when_the_horizon_reaches_recent_cells() {
    let (schema, mut stats, mut last) = (schema(), GcStats::default(), LastGc::default());
    stats.record_recent_cell(commit_ts(60));
    last.record(safe_point(40, 0), Some(schema.clone()), 0, stats, false);
    assert!(!last.is_due(trigger_input(safe_point(59, 0), &schema, 0, 0)));
    assert!(last.is_due(trigger_input(safe_point(60, 0), &schema, 0, 0)));
}
