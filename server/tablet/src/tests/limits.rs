//! Limits that change: what a replica may have dropped by the old ones stays hidden on all of them, however late the tablet
//! hears of the change (INV-10, INV-21).

use super::support::*;
use crate::command::operation::set_schema;
use tidemark_base::{BatchBuilder, PackedBatch, TableSchema};

const SECOND: i64 = 1_000_000;

/// A version of one column.
fn timestamp(micros: i64) -> PackedBatch {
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
    /// As the catalog has it.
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
        pair.hear();
        pair
    }

    fn both(&mut self, mut apply: impl FnMut(&mut Replica)) {
        for replica in [&mut self.whole, &mut self.compacted] {
            apply(replica);
        }
    }

    fn write(&mut self, step: u64, micros: i64) {
        self.both(|replica| assert!(replica.write(step, timestamp(micros)).is_empty()));
    }

    /// The tablet gets the catalog's schema, as its leader proposes it.
    fn hear(&mut self) {
        let mut schema = self.schema.clone();
        let state = &self.whole.state;
        if let Some(applied) = &state.schema {
            set_schema::keep_history(&mut schema, applied, state.marks.hlc_max, self.wall);
        }
        self.both(|replica| replica.set_schema(schema.clone()));
    }

    fn shown(&self) -> Vec<i64> {
        let shown = timestamps(&self.whole);
        assert_eq!(timestamps(&self.compacted), shown, "replicas answer alike");
        shown
    }
}

#[test]
fn a_raised_version_limit_ends_where_the_tablet_hears_of_it() {
    let mut schema = schema(1, &[], &["f"]);
    schema.families[0].max_versions = Some(1);
    let mut pair = Pair::new(schema);
    for step in 1..=4 {
        pair.write(step, NOW + step as i64);
    }
    pair.compacted.engine.compact(NOW).unwrap();

    // For the catalog the old limit ended with the second write.
    pair.schema.revision = 2;
    pair.schema.families[0].set_max_versions(Some(3), commit_ts(2).hlc);
    pair.hear();
    assert_eq!(pair.shown(), [4]);
    pair.write(5, NOW + 5);
    assert_eq!(pair.shown(), [5, 4], "the new limit holds from here on");

    // The next revision comes with the catalog's history again.
    pair.schema.revision = 3;
    pair.schema.max_future_micros += 1;
    pair.hear();
    assert_eq!(pair.shown(), [5, 4]);
    pair.both(Replica::crash);
    assert_eq!(pair.shown(), [5, 4]);
    assert_eq!(pair.whole.content().states, pair.compacted.content().states);
}

#[test]
fn a_tablet_that_hears_in_time_takes_the_catalogs_word() {
    let mut pair = Pair::new(schema(1, &[], &["f"]));
    pair.write(1, NOW);
    for (revision, limit) in [(2, Some(2)), (3, Some(1)), (4, Some(5)), (5, None)] {
        pair.schema.revision = revision;
        pair.schema.families[0].set_max_versions(limit, commit_ts(10_000 + revision).hlc);
        pair.schema.families[0].set_ttl(limit.map(|n| i64::from(n) * 60 * SECOND), NOW);
        pair.hear();
        assert_eq!(*shared_schema(&pair.whole), pair.schema);
    }
}

#[test]
fn what_expired_before_the_tablet_heard_of_a_raised_ttl_stays_expired() {
    let mut schema = schema(1, &[], &["f"]);
    schema.families[0].ttl_micros = Some(60 * SECOND);
    let mut pair = Pair::new(schema);
    pair.write(1, NOW - 50 * SECOND);
    pair.write(30_000, NOW);
    pair.compacted.engine.compact(NOW + 30 * SECOND).unwrap();

    pair.schema.revision = 2;
    pair.schema.families[0].set_ttl(Some(600 * SECOND), NOW);
    pair.hear();
    assert_eq!(pair.shown(), [0]);
}

#[test]
fn a_raised_ttl_hides_nothing_that_the_clock_has_not_reached() {
    let mut schema = schema(1, &[], &["f"]);
    schema.families[0].ttl_micros = Some(600 * SECOND);
    let mut pair = Pair::new(schema);
    // The clocks ran an hour ahead and were set right; stamps go on from there.
    pair.write(3_600_000, NOW);
    pair.wall = NOW + SECOND;

    pair.schema.revision = 2;
    pair.schema.families[0].set_ttl(Some(86_400 * SECOND), pair.wall);
    pair.hear();
    pair.write(3_600_001, NOW + SECOND);
    assert_eq!(pair.shown(), [SECOND, 0]);
}

/// INV-21: who replays an entry that its neighbours applied with an earlier release must store what they have stored.
#[test]
fn apply_takes_a_schema_as_it_stands_in_the_log() {
    let mut earlier = schema(1, &[], &["f"]);
    earlier.families[0].max_versions = Some(1);
    earlier.families[0].ttl_micros = Some(SECOND);
    let mut replica = Replica::new();
    replica.set_schema(earlier.clone());
    replica.write(60_000, timestamp(NOW));

    let mut later = earlier;
    later.revision = 2;
    later.families[0].set_max_versions(Some(3), commit_ts(1).hlc);
    later.families[0].set_ttl(None, NOW);
    replica.set_schema(later.clone());
    assert_eq!(*shared_schema(&replica), later);
}
