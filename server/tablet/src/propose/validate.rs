//! Request validation on the leader, before proposing: families, timestamps, key range and normal form (R5).
//!
//! It keeps requests that cannot succeed out of the log and gives each invalid row its own error. A schema change can
//! overtake a validated request, so apply repeats the schema-dependent checks and its result is final.

use crate::command::response::Failures;
use crate::conditional::read_modify_write::{RULES_MAX, RmwChange, RmwRule};
use crate::descriptor::TabletDescriptor;
use crate::error::family_not_found;
use crate::peer::quarantine::family_not_live;
use crate::propose::expiry::ExpiryCheck;
use crate::propose::{future, value_types};
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::normalize::normalize;
use tidemark_base::{
    Error, ErrorKind, MutationRef, PackedBatch, Reason, Result, RowRange, RowRef, TableSchema, limits,
};
use tidemark_runtime::mutant;

/// Validates one request against a snapshot of the tablet's schema and clock.
pub(crate) struct Validator<'a> {
    pub(crate) descriptor: &'a TabletDescriptor,
    pub(crate) schema: Arc<TableSchema>,
    pub(crate) now_micros: i64,
    /// Row-range tombstones that the tablet holds.
    pub(crate) range_tombstones: usize,
    pub(crate) expiry: ExpiryCheck,
}

/// The valid rows of a batch, ready to propose, and the errors of the others.
#[derive(Debug)]
pub(crate) struct Validated {
    /// The valid rows, or `None` if there are none. Normalised unless they need server-assigned timestamps.
    pub(crate) batch: Option<PackedBatch>,
    /// Index of each remaining row in the client's batch; `None` = all of them.
    pub(crate) kept: Option<Vec<u32>>,
    /// Rows rejected, by their index in the client's batch, ascending.
    pub(crate) failures: Failures,
}

impl Validator<'_> {
    /// Validates each row of a batch and normalises the valid ones.
    pub(crate) fn validate(&self, batch: &PackedBatch) -> Result<Validated> {
        let mut ranges = self.range_tombstones;
        let mut failures = Failures::new();
        // If the batch summary passes, individual mutations need not be checked.
        let latest = self.now_micros.saturating_add(self.schema.max_future_micros);
        let mutations_pass = batch.timestamp_max() <= latest
            && batch
                .families()
                .iter()
                .all(|family| self.schema.family(*family).is_some());
        let none_expired = self.expiry.passes(&self.schema, batch);
        let none_ahead = future::summary_passes(&self.schema, batch, self.now_micros);
        let values_pass = value_types::summary_passes(&self.schema, batch);
        for (index, row) in batch.rows().enumerate() {
            if !values_pass && let Err(error) = value_types::check_row(&self.schema, &row) {
                failures.push((index as u32, error));
                continue;
            }
            let mut checked = self.check_row(&row, &mut ranges, mutations_pass);
            if checked.is_ok() && !none_ahead {
                checked = future::check_row(&self.schema, &self.descriptor.table_name, &row, self.now_micros);
            }
            if let Err(error) = checked.and_then(|()| if none_expired { Ok(()) } else { self.check_expiry(&row) }) {
                failures.push((index as u32, error));
            }
        }
        if failures.is_empty() {
            return Ok(Validated {
                batch: Some(self.normalized(batch)?),
                kept: None,
                failures,
            });
        }
        let is_valid = |index: usize| failures.binary_search_by_key(&(index as u32), |(row, _)| *row).is_err();
        let kept = (0..batch.rows_len())
            .filter(|i| is_valid(*i))
            .map(|i| i as u32)
            .collect();
        let rest = batch.subset(is_valid);
        Ok(Validated {
            batch: rest.map(|rest| self.normalized(&rest)).transpose()?,
            kept: Some(kept),
            failures,
        })
    }

    /// Normalises a batch (R5). If it needs server-assigned timestamps, the result depends on them, so it is
    /// normalised once they are assigned in log order.
    fn normalized(&self, batch: &PackedBatch) -> Result<PackedBatch> {
        mutant!(RowNotNormalised => return Ok(batch.clone()));
        if batch.has_server_timestamps() {
            return Ok(batch.clone());
        }
        normalize(batch, self.now_micros)
    }

    /// Validates a branch of a check-and-mutate: it must be a single mutation of exactly `row`.
    pub(crate) fn validate_row(&self, row: &[u8], batch: &PackedBatch) -> Result<PackedBatch> {
        let mut rows = batch.rows();
        let one = matches!((rows.next(), rows.next()), (Some(RowRef::Mutation { row: key, .. }), None) if key == row);
        if !one {
            return Err(Error::invalid(
                Reason::RequestInvalid,
                "a conditional write must mutate exactly the row that it checks",
            ));
        }
        let validated = self.validate(batch)?;
        match (validated.batch, validated.failures.into_iter().next()) {
            (Some(batch), None) => Ok(batch),
            (_, Some((_, error))) => Err(error),
            (None, None) => Err(Error::internal("validation neither accepted nor rejected the row")),
        }
    }

    /// Checks the rules of a read-modify-write.
    pub(crate) fn validate_rules(&self, rules: &[RmwRule]) -> Result<()> {
        if rules.is_empty() || rules.len() > RULES_MAX {
            let text = format!("{} rules; an operation must have 1 to {RULES_MAX}", rules.len());
            return Err(Error::invalid(Reason::RequestInvalid, text));
        }
        for rule in rules {
            if self.schema.family(rule.family).is_none() {
                return Err(family_not_found(rule.family));
            }
            if rule.qualifier.len() > limits::QUALIFIER_BYTES_MAX {
                let text = format!("a qualifier of {} bytes", rule.qualifier.len());
                return Err(Error::invalid(Reason::RowTooLarge, text)
                    .action(format!("use at most {} bytes", limits::QUALIFIER_BYTES_MAX)));
            }
            if let RmwChange::Append(bytes) = &rule.change
                && bytes.len() > limits::VALUE_BYTES_MAX
            {
                let text = format!("an appended value of {} bytes", bytes.len());
                return Err(Error::invalid(Reason::RowTooLarge, text)
                    .action(format!("use at most {} bytes", limits::VALUE_BYTES_MAX)));
            }
        }
        Ok(())
    }

    /// Rejects a row key that is empty, too long or outside this tablet's range.
    pub(crate) fn check_key(&self, row: &[u8]) -> Result<()> {
        if row.is_empty() {
            return Err(Error::invalid(Reason::RowInvalid, "a row key must not be empty"));
        }
        if row.len() > limits::ROW_BYTES_MAX {
            return Err(
                Error::invalid(Reason::RowTooLarge, format!("a row key of {} bytes", row.len()))
                    .action(format!("use at most {} bytes", limits::ROW_BYTES_MAX)),
            );
        }
        if self.descriptor.range.contains(row) {
            return Ok(());
        }
        Err(self.row_not_in_tablet())
    }

    /// Validates one row. `mutations_pass` means that all families and timestamps of the batch are known to be valid.
    fn check_row(&self, row: &RowRef<'_>, ranges: &mut usize, mutations_pass: bool) -> Result<()> {
        match row {
            RowRef::Mutation { row, mutations } => {
                self.check_key(row)?;
                if mutations_pass {
                    return Ok(());
                }
                let latest = self.now_micros.saturating_add(self.schema.max_future_micros);
                for mutation in mutations.clone() {
                    if let MutationRef::Put { timestamp, .. } = mutation
                        && timestamp > latest
                    {
                        return Err(timestamp_ahead(timestamp, self));
                    }
                }
            }
            RowRef::RangeDelete { start, end, .. } => {
                let range = RowRange {
                    start: start.to_vec().into(),
                    end: end.map(|e| e.to_vec().into()),
                };
                if range.is_empty() {
                    return Err(Error::invalid(Reason::RequestInvalid, "an empty range deletes nothing"));
                }
                if range.intersect(&self.descriptor.range) != range {
                    return Err(self.row_not_in_tablet());
                }
                *ranges += 1;
                if *ranges > limits::RANGE_TOMBSTONES_MAX {
                    return Err(range_tombstones_full());
                }
            }
        }
        match family_not_live(&self.schema, row) {
            Some(family) => Err(family_not_found(family).object(format!("table {}", self.descriptor.table_name))),
            None => Ok(()),
        }
    }

    fn check_expiry(&self, row: &RowRef<'_>) -> Result<()> {
        let RowRef::Mutation { row, mutations } = row else {
            return Ok(());
        };
        self.expiry
            .check_row(&self.schema, &self.descriptor.table_name, row, mutations.clone())
    }

    fn row_not_in_tablet(&self) -> Error {
        Error::new(
            ErrorKind::FailedPrecondition,
            Reason::RowNotInTablet,
            "the row belongs to another tablet",
        )
        .object(self.descriptor.to_string())
        .action("refresh the table's routing")
    }
}

/// The tablet is at its row-range tombstone limit. The leader checks this before proposing, because the count differs
/// between replicas after garbage collection.
fn range_tombstones_full() -> Error {
    Error::new(
        ErrorKind::FailedPrecondition,
        Reason::RangeTombstonesFull,
        format!(
            "the tablet holds {} row-range deletes, which is the limit",
            limits::RANGE_TOMBSTONES_MAX
        ),
    )
    .action("wait for garbage collection, which the table's history delays, or delete rows one by one")
    .retry_after(Duration::from_secs(30))
}

fn timestamp_ahead(timestamp: i64, validator: &Validator<'_>) -> Error {
    let ahead_ms = timestamp.saturating_sub(validator.now_micros) / 1_000;
    Error::invalid(
        Reason::TimestampInvalid,
        format!("timestamp {timestamp} is {ahead_ms} ms ahead of the server's clock"),
    )
    .object(format!("table {}", validator.descriptor.table_name))
    .action(format!(
        "check the device's clock, and that timestamps are microseconds since 1970; the table's max-future accepts at \
         most {} ms ahead",
        validator.schema.max_future_micros / 1_000
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidemark_base::{BatchBuilder, FamilyId, FamilySettings, RegionId, TableId, TabletId, TimestampRange};

    const NOW: i64 = 1_700_000_000_000_000;

    fn descriptor() -> TabletDescriptor {
        TabletDescriptor {
            tablet: TabletId(2),
            table: TableId(1),
            table_name: "t".to_owned(),
            range: RowRange {
                start: b"b".to_vec().into(),
                end: Some(b"m".to_vec().into()),
            },
        }
    }

    fn schema() -> TableSchema {
        let mut schema = TableSchema::new(RegionId(1));
        schema.families.push(FamilySettings::new("f", 0));
        schema
    }

    fn put(builder: &mut BatchBuilder, row: &[u8], family: FamilyId, timestamp: i64) {
        builder.begin_row(row).unwrap();
        builder.put(family, b"q", timestamp, b"v").unwrap();
        builder.end_row().unwrap();
    }

    #[test]
    fn invalid_rows_fail_individually() {
        let (descriptor, schema) = (descriptor(), schema());
        let validator = Validator {
            descriptor: &descriptor,
            schema: Arc::new(schema.clone()),
            now_micros: NOW,
            range_tombstones: limits::RANGE_TOMBSTONES_MAX,
            expiry: ExpiryCheck {
                now_micros: NOW,
                holdback: Default::default(),
                peers: Arc::default(),
            },
        };
        let family = schema.families[0].id;
        let mut builder = BatchBuilder::new();
        put(&mut builder, b"c", family, NOW + schema.max_future_micros);
        put(&mut builder, b"d", FamilyId(7), 1);
        put(&mut builder, b"e", family, NOW + schema.max_future_micros + 1);
        put(&mut builder, b"z", family, 1);
        builder
            .push_range_delete(&RowRange::row(b"f"), TimestampRange::ALL)
            .unwrap();
        put(&mut builder, b"g", family, tidemark_base::batch::SERVER_TIMESTAMP);
        let validated = validator.validate(&builder.finish().unwrap()).unwrap();
        let reasons: Vec<(u32, Reason)> = validated.failures.iter().map(|(i, e)| (*i, e.reason())).collect();
        assert_eq!(
            reasons,
            [
                (1, Reason::FamilyNotFound),
                (2, Reason::TimestampInvalid),
                (3, Reason::RowNotInTablet),
                (4, Reason::RangeTombstonesFull)
            ]
        );
        assert_eq!(validated.kept, Some(vec![0, 5]));
        let batch = validated.batch.unwrap();
        assert_eq!(batch.rows_len(), 2);
        assert!(batch.has_server_timestamps(), "the proposer assigns them in log order");
    }

    #[test]
    fn the_batch_summary_does_not_change_the_result() {
        let (descriptor, schema) = (descriptor(), schema());
        let validator = Validator {
            descriptor: &descriptor,
            schema: Arc::new(schema.clone()),
            now_micros: NOW,
            range_tombstones: 0,
            expiry: ExpiryCheck {
                now_micros: NOW,
                holdback: Default::default(),
                peers: Arc::default(),
            },
        };
        let family = schema.families[0].id;
        let latest = NOW + schema.max_future_micros;
        for (rows, rejected) in [
            (
                vec![(&b"c"[..], family, latest), (b"z", family, 1)],
                vec![(1, Reason::RowNotInTablet)],
            ),
            (
                vec![(b"c", family, latest + 1), (b"d", family, 1)],
                vec![(0, Reason::TimestampInvalid)],
            ),
            (
                vec![(b"c", family, 1), (b"d", FamilyId(7), 1)],
                vec![(1, Reason::FamilyNotFound)],
            ),
        ] {
            let mut builder = BatchBuilder::new();
            rows.iter()
                .for_each(|(row, family, timestamp)| put(&mut builder, row, *family, *timestamp));
            let built = builder.finish().unwrap();
            let parsed = PackedBatch::parse(built.bytes().clone()).unwrap();
            assert!(parsed.is_ascending_puts() && !built.is_ascending_puts());
            for batch in [built, parsed] {
                let validated = validator.validate(&batch).unwrap();
                let reasons: Vec<(u32, Reason)> = validated.failures.iter().map(|(i, e)| (*i, e.reason())).collect();
                assert_eq!(reasons, rejected);
            }
        }
    }

    #[test]
    fn two_values_at_one_coordinate_of_a_row_mutation_become_the_later_one() {
        let (descriptor, schema) = (descriptor(), schema());
        let validator = Validator {
            descriptor: &descriptor,
            schema: Arc::new(schema.clone()),
            now_micros: NOW,
            range_tombstones: 0,
            expiry: ExpiryCheck {
                now_micros: NOW,
                holdback: Default::default(),
                peers: Arc::default(),
            },
        };
        let mut builder = BatchBuilder::new();
        builder.begin_row(b"c").unwrap();
        for value in [b"first", b"later"] {
            builder.put(schema.families[0].id, b"q", 5, value).unwrap();
        }
        builder.end_row().unwrap();
        let validated = validator.validate(&builder.finish().unwrap()).unwrap().batch.unwrap();
        let Some(RowRef::Mutation { mutations, .. }) = validated.rows().next() else {
            panic!("one row went in");
        };
        let values: Vec<&[u8]> = mutations
            .filter_map(|m| match m {
                MutationRef::Put { value, .. } => Some(value),
                MutationRef::Delete { .. } => None,
            })
            .collect();
        assert_eq!(values, [b"later"], "one commit timestamp cannot order two values (R5)");
    }

    #[test]
    fn a_conditional_write_touches_only_its_row() {
        let (descriptor, schema) = (descriptor(), schema());
        let validator = Validator {
            descriptor: &descriptor,
            schema: Arc::new(schema.clone()),
            now_micros: NOW,
            range_tombstones: 0,
            expiry: ExpiryCheck {
                now_micros: NOW,
                holdback: Default::default(),
                peers: Arc::default(),
            },
        };
        let mut builder = BatchBuilder::new();
        put(&mut builder, b"c", schema.families[0].id, 1);
        let batch = builder.finish().unwrap();
        assert!(validator.validate_row(b"c", &batch).is_ok());
        assert_eq!(
            validator.validate_row(b"d", &batch).unwrap_err().reason(),
            Reason::RequestInvalid
        );
        assert_eq!(
            validator.validate_rules(&[]).unwrap_err().reason(),
            Reason::RequestInvalid
        );
    }
}
