//! Changing TTLs and version limits: cells that any replica may have purged under the old limits stay hidden on all
//! replicas, however late the tablet applies the change (INV-10, INV-21).

use super::support::*;
use crate::command::operation::set_schema;
use tidemark_base::{BatchBuilder, PackedBatch, TableSchema};

const SECOND: i64 = 1_000_000;

/// A put to the test column at the given timestamp.
fn put_at(micros: i64) -> PackedBatch {
    let mut builder = BatchBuilder::new();
    builder.begin_row(b"a").unwrap();
    builder.put(family("f"), b"q", micros, b"v").unwrap();
    builder.end_row().unwrap();
    builder.finish().unwrap()
}

fn timestamps(replica: &Replica) -> Vec<i64> {
    replica
        .view()
        .into_iter()
        .map(|(.., timestamp, _)| timestamp - NOW)
        .collect()
}

/// Two replicas of one tablet. Only one of them ever compacts.
struct Pair {
    whole: Replica,
    compacted: Replica,
    /// The catalog's schema.
    schema: TableSchema,
    /// The leader's clock.
    wall: i64,
}

impl Pair {
    fn new(schema: TableSchema) -> Pair {
        let mut pair = Pair {
            whole: Replica::new(),
            compacted: Replica::new(),
            schema,
            wall: NOW + 60 * SECOND,
        };
        pair.apply_schema();
        pair
    }

    fn both(&mut self, mut apply: impl FnMut(&mut Replica)) {
        for replica in [&mut self.whole, &mut self.compacted] {
            apply(replica);
        }
    }

    fn write(&mut self, step: u64, micros: i64) {
        self.both(|replica| assert!(replica.write(step, put_at(micros)).is_empty()));
    }

    /// Delivers the catalog's schema to both replicas, as the leader would propose it.
    fn apply_schema(&mut self) {
        let mut schema = self.schema.clone();
        let state = &self.whole.state;
        if let Some(applied) = &state.schema {
            set_schema::merge_limit_history(&mut schema, applied, state.apply_state.hlc_max, self.wall);
        }
        self.both(|replica| replica.set_schema(schema.clone()));
    }

    fn shown(&self) -> Vec<i64> {
        let shown = timestamps(&self.whole);
        assert_eq!(timestamps(&self.compacted), shown, "replicas return the same cells");
        shown
    }
}

#[test]
fn an_old_version_limit_lasts_until_the_tablet_applies_the_change() {
    let mut schema = schema(1, &[], &["f"]);
    schema.families[0].max_versions = Some(1);
    let mut pair = Pair::new(schema);
    for step in 1..=4 {
        pair.write(step, NOW + step as i64);
    }
    pair.compacted.engine.compact(NOW).unwrap();

    // In the catalog, the old limit ended with the second write.
    pair.schema.revision = 2;
    pair.schema.families[0].set_max_versions(Some(3), commit_ts(2).hlc);
    pair.apply_schema();
    assert_eq!(pair.shown(), [4]);
    pair.write(5, NOW + 5);
    assert_eq!(pair.shown(), [5, 4], "the new limit holds from here on");

    // The next revision carries the catalog's history again.
    pair.schema.revision = 3;
    pair.schema.max_future_micros += 1;
    pair.apply_schema();
    assert_eq!(pair.shown(), [5, 4]);
    pair.both(Replica::crash);
    assert_eq!(pair.shown(), [5, 4]);
    assert_eq!(pair.whole.content().states, pair.compacted.content().states);
}

#[test]
fn a_timely_change_keeps_the_catalogs_history() {
    let mut pair = Pair::new(schema(1, &[], &["f"]));
    pair.write(1, NOW);
    for (revision, limit) in [(2, Some(2)), (3, Some(1)), (4, Some(5)), (5, None)] {
        pair.schema.revision = revision;
        pair.schema.families[0].set_max_versions(limit, commit_ts(10_000 + revision).hlc);
        pair.schema.families[0].set_ttl(limit.map(|n| i64::from(n) * 60 * SECOND), NOW);
        pair.apply_schema();
        assert_eq!(*shared_schema(&pair.whole), pair.schema);
    }
}

#[test]
fn cells_expired_before_a_raised_ttl_is_applied_stay_expired() {
    let mut schema = schema(1, &[], &["f"]);
    schema.families[0].ttl_micros = Some(60 * SECOND);
    let mut pair = Pair::new(schema);
    pair.write(1, NOW - 50 * SECOND);
    pair.write(30_000, NOW);
    pair.compacted.engine.compact(NOW + 30 * SECOND).unwrap();

    pair.schema.revision = 2;
    pair.schema.families[0].set_ttl(Some(600 * SECOND), NOW);
    pair.apply_schema();
    assert_eq!(pair.shown(), [0]);
}

#[test]
fn a_raised_ttl_hides_nothing_that_the_clock_has_not_reached() {
    let mut schema = schema(1, &[], &["f"]);
    schema.families[0].ttl_micros = Some(600 * SECOND);
    let mut pair = Pair::new(schema);
    // The clocks ran an hour ahead and were corrected. Commit timestamps continue from the later time.
    pair.write(3_600_000, NOW);
    pair.wall = NOW + SECOND;

    pair.schema.revision = 2;
    pair.schema.families[0].set_ttl(Some(86_400 * SECOND), pair.wall);
    pair.apply_schema();
    pair.write(3_600_001, NOW + SECOND);
    assert_eq!(pair.shown(), [SECOND, 0]);
}

/// INV-21: apply stores a schema unchanged, so replicas on different releases reach the same state.
#[test]
fn apply_stores_a_schema_unchanged() {
    let mut earlier = schema(1, &[], &["f"]);
    earlier.families[0].max_versions = Some(1);
    earlier.families[0].ttl_micros = Some(SECOND);
    let mut replica = Replica::new();
    replica.set_schema(earlier.clone());
    replica.write(60_000, put_at(NOW));

    let mut later = earlier;
    later.revision = 2;
    later.families[0].set_max_versions(Some(3), commit_ts(1).hlc);
    later.families[0].set_ttl(None, NOW);
    replica.set_schema(later.clone());
    assert_eq!(*shared_schema(&replica), later);
}
