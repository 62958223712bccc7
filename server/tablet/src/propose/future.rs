//! Keeps timestamps from the future out of the families with a version limit (R8).
//!
//! **INV-176** Such a family stores no put whose timestamp is ahead of the leader's clock. That put would count as the
//! newest version, so the later writes of its column would be acknowledged and evicted at once (R11).
//!
//! No two clocks agree exactly, so a request first waits for timestamps that are up to a second ahead. Merely accepting
//! them would lose the writes of that second. Giving them the leader's time would turn a retry into a newer write.
//!
//! A table whose `max_future` is a day or more expects future timestamps: it holds forecasts, or follows HBase's rules.

use std::time::Duration;
use tidemark_base::duration::format_duration;
use tidemark_base::{Error, FamilySettings, MutationRef, PackedBatch, Reason, Result, RowRef, TableSchema};

/// The longest that a request waits for the clock to reach its timestamps.
const WAIT_MICROS_MAX: i64 = 1_000_000;
/// The least `max_future` of a table that expects future timestamps.
const EXPECTED_FROM_MICROS: i64 = 24 * 3_600_000_000;

/// True if the batch's summary shows that every row passes.
pub(crate) fn summary_passes(schema: &TableSchema, batch: &PackedBatch, now_micros: i64) -> bool {
    let mut families = batch.families().iter().filter_map(|family| schema.family(*family));
    batch.timestamp_max() <= now_micros
        || schema.max_future_micros >= EXPECTED_FROM_MICROS
        || families.all(|family| family.max_versions.is_none())
}

/// How long the batch should wait before it is validated.
pub(crate) fn delay(schema: &TableSchema, batch: &PackedBatch, now_micros: i64) -> Duration {
    if summary_passes(schema, batch, now_micros) {
        return Duration::ZERO;
    }
    let mut longest_micros = 0;
    for row in batch.rows() {
        for put in puts_ahead(schema, &row, now_micros) {
            if put.ahead_micros <= WAIT_MICROS_MAX {
                longest_micros = longest_micros.max(put.ahead_micros);
            }
        }
    }
    Duration::from_micros(longest_micros.unsigned_abs())
}

/// Checks a row of a batch whose summary has not passed.
pub(crate) fn check_row(schema: &TableSchema, table: &str, row: &RowRef<'_>, now_micros: i64) -> Result<()> {
    let Some(put) = puts_ahead(schema, row, now_micros).into_iter().next() else {
        return Ok(());
    };
    let message = format!(
        "a timestamp in family {} is {} ms ahead of the server's clock; with the family's version limit, that cell \
         would evict the later writes of its column",
        put.family.name,
        put.ahead_micros / 1_000
    );
    let action = format!(
        "correct the device's clock, or let the server assign the timestamp; if future timestamps are intended: \
         tidemark table alter {table} --max-future {}",
        format_duration(EXPECTED_FROM_MICROS)
    );
    Err(Error::invalid(Reason::TimestampInvalid, message)
        .object(format!("table {table}"))
        .action(action))
}

/// A put from the future into a family with a version limit.
struct PutAhead<'a> {
    family: &'a FamilySettings,
    ahead_micros: i64,
}

fn puts_ahead<'a>(schema: &'a TableSchema, row: &RowRef<'_>, now_micros: i64) -> Vec<PutAhead<'a>> {
    let mut puts = Vec::new();
    let RowRef::Mutation { mutations, .. } = row else {
        return puts;
    };
    for mutation in mutations.clone() {
        if let MutationRef::Put { family, timestamp, .. } = mutation
            && timestamp > now_micros
            && let Some(family) = schema.family(family)
            && family.max_versions.is_some()
        {
            let ahead_micros = timestamp.saturating_sub(now_micros);
            puts.push(PutAhead { family, ahead_micros });
        }
    }
    puts
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidemark_base::{BatchBuilder, RegionId};

    const NOW: i64 = 1_700_000_000_000_000;

    fn schema(max_future_micros: i64) -> TableSchema {
        let mut schema = TableSchema::new(RegionId(1));
        schema.max_future_micros = max_future_micros;
        schema.families = vec![FamilySettings::new("readings", 0), FamilySettings::new("state", 0)];
        schema.families[1].max_versions = Some(1);
        schema
    }

    /// One row for each put, given by its family and by how far it is ahead.
    fn batch(puts: &[(&str, i64)]) -> PackedBatch {
        let mut builder = BatchBuilder::new();
        for (family, ahead_micros) in puts {
            let family = FamilySettings::new(family, 0).id;
            builder.begin_row(b"pump").unwrap();
            builder.put(family, b"q", NOW + ahead_micros, b"v").unwrap();
            builder.end_row().unwrap();
        }
        // Only a parsed batch, as a node gets it, knows its greatest timestamp.
        PackedBatch::parse(builder.finish().unwrap().bytes().clone()).unwrap()
    }

    /// INV-176.
    #[test]
    fn a_put_into_a_limited_family_is_waited_for_or_refused() {
        let schema = schema(600_000_000);
        let batch = batch(&[
            ("state", 0),
            ("state", 1),
            ("state", 400_000),
            ("state", WAIT_MICROS_MAX + 1),
            ("readings", 900_000),
        ]);
        let accepted_at = |now_micros| {
            let rows = batch.rows();
            Vec::from_iter(rows.map(|row| check_row(&schema, "t", &row, now_micros).is_ok()))
        };
        assert!(!summary_passes(&schema, &batch, NOW));
        assert_eq!(accepted_at(NOW), [true, false, false, false, true]);
        assert_eq!(delay(&schema, &batch, NOW), Duration::from_millis(400));
        assert_eq!(accepted_at(NOW + 400_000), [true, true, true, false, true]);
    }

    #[test]
    fn other_batches_are_neither_delayed_nor_examined() {
        for (max_future_micros, put) in [
            (600_000_000, ("readings", 500_000)),
            (600_000_000, ("state", 0)),
            (EXPECTED_FROM_MICROS, ("state", 500_000)),
        ] {
            let (schema, batch) = (schema(max_future_micros), batch(&[put]));
            assert!(summary_passes(&schema, &batch, NOW), "{put:?}");
            assert_eq!(delay(&schema, &batch, NOW), Duration::ZERO);
        }
    }
}
