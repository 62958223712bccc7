//! Encodes protobuf mutations as a packed batch. The layers below pass the batch on without encoding it again.

use super::time::checked_range;
use super::value::with_put_value;
use super::{at_most, row_key};
use tidemark_base::batch::SERVER_TIMESTAMP;
use tidemark_base::shell::quote;
use tidemark_base::{
    BatchBuilder, CellsHash, Error, FamilyId, PackedBatch, Reason, Result, RowRange, RowRef, Scope, TableSchema,
    TimestampRange, limits,
};
use tidemark_proto::v1;
use tidemark_tablet::{RmwChange, RmwRule};

/// A protobuf row mutation whose shape has been validated, with the key or range needed to route it.
#[derive(Debug)]
pub enum RowShape<'a> {
    /// Mutations of one row.
    Row {
        /// The row key.
        row: &'a [u8],
        /// The mutations, not yet validated.
        mutations: &'a [v1::Mutation],
    },
    /// A range delete.
    Range {
        /// The rows to delete.
        range: RowRange,
        /// The timestamps to delete.
        timestamps: TimestampRange,
    },
}

impl<'a> RowShape<'a> {
    /// Validates that the message has exactly one of a row and a range.
    pub fn of(row: &'a v1::RowMutation) -> Result<RowShape<'a>> {
        if let Some(delete) = &row.delete_range {
            if !row.row.is_empty() || !row.mutations.is_empty() {
                return Err(Error::invalid(
                    Reason::RowInvalid,
                    "a row mutation must have either a row with mutations or a range to delete, not both",
                ));
            }
            let v1::RowRange { start, end } = delete.range.clone().unwrap_or_default();
            let range = RowRange { start, end };
            if delete.all_rows && range != RowRange::all() {
                let error = Error::invalid(Reason::RowInvalid, "a range delete sets both `range` and `all_rows`");
                return Err(error.action("set only one of them"));
            }
            range.check_delete(delete.all_rows)?;
            // The limit is one byte lower than for a scan, because a batch cannot hold a longer key. Check it now,
            // before any tablet has received its part of the range.
            for key in std::iter::once(&range.start).chain(&range.end) {
                at_most(Reason::RowTooLarge, "row key", key.len(), limits::ROW_BYTES_MAX)?;
            }
            let bounds = checked_range(delete.timestamps)?;
            return Ok(RowShape::Range {
                range,
                timestamps: TimestampRange::for_delete(bounds.start, bounds.end)?,
            });
        }
        row_key(&row.row)?;
        Ok(RowShape::Row {
            row: &row.row,
            mutations: &row.mutations,
        })
    }
}

/// Validates the range deletes of a client's packed batch.
pub fn check_range_deletes(batch: &PackedBatch, all_rows: bool) -> Result<()> {
    if batch.is_ascending_puts() {
        return Ok(());
    }
    for row in batch.rows() {
        if let RowRef::RangeDelete { start, end, .. } = row {
            let (start, end) = (
                batch.bytes().slice_ref(start),
                end.map(|end| batch.bytes().slice_ref(end)),
            );
            RowRange { start, end }.check_delete(all_rows)?;
        }
    }
    Ok(())
}

/// Converts the timestamp range of a delete within a row. An absent range covers all timestamps.
fn timestamps(range: Option<&v1::TimestampRange>) -> Result<TimestampRange> {
    let range = checked_range(range.copied())?;
    TimestampRange::for_delete_in_row(range.start, range.end)
}

/// Appends the mutations of one row to the builder. On error the builder is unchanged.
pub fn encode_row(
    builder: &mut BatchBuilder,
    row: &[u8],
    mutations: &[v1::Mutation],
    schema: &TableSchema,
    table: &str,
) -> Result<()> {
    // Check the names first, so that a rejected row leaves no family in the builder's dictionary.
    for name in mutations.iter().filter_map(family_of) {
        if schema.family_named(name).is_none() {
            return Err(family_not_found(schema, table, name));
        }
    }
    builder.begin_row(row)?;
    for mutation in mutations {
        push(builder, mutation, schema, table)?;
    }
    builder.end_row()
}

/// Encodes the mutations of one row as a batch, or returns `None` if there are none.
pub fn mutations(row: &[u8], list: &[v1::Mutation], schema: &TableSchema, table: &str) -> Result<Option<PackedBatch>> {
    if list.is_empty() {
        return Ok(None);
    }
    let mut builder = BatchBuilder::new();
    encode_row(&mut builder, row, list, schema, table)?;
    Ok(builder.finish())
}

/// Converts the hash of the cells that a client has read.
pub fn cells_hash(bytes: &[u8]) -> Result<CellsHash> {
    let hash = bytes.try_into().map(u128::from_le_bytes);
    let message = || format!("the hash of the cells has {} bytes, not 16", bytes.len());
    hash.map(CellsHash)
        .map_err(|_| Error::invalid(Reason::RequestInvalid, message()))
}

/// Converts one read-modify-write rule.
pub fn rmw_rule(rule: &v1::ReadModifyWriteRule, schema: &TableSchema, table: &str) -> Result<RmwRule> {
    use v1::read_modify_write_rule::Rule;
    at_most(
        Reason::RowTooLarge,
        "qualifier",
        rule.qualifier.len(),
        limits::QUALIFIER_BYTES_MAX,
    )?;
    let change = match &rule.rule {
        Some(Rule::Append(bytes)) => {
            at_most(Reason::RowTooLarge, "value", bytes.len(), limits::VALUE_BYTES_MAX)?;
            RmwChange::Append(bytes.clone())
        }
        Some(Rule::Increment(by)) => RmwChange::Increment(*by),
        Some(Rule::IncrementBinary(by)) => RmwChange::IncrementBinary(*by),
        None => {
            return Err(Error::invalid(
                Reason::RequestInvalid,
                "a rule must specify either append or increment",
            ));
        }
    };
    Ok(RmwRule {
        family: family_id(schema, table, &rule.family)?,
        qualifier: rule.qualifier.clone(),
        change,
    })
}

fn family_id(schema: &TableSchema, table: &str, name: &str) -> Result<FamilyId> {
    let family = schema.family_named(name);
    Ok(family.ok_or_else(|| family_not_found(schema, table, name))?.id)
}

fn family_of(mutation: &v1::Mutation) -> Option<&str> {
    use v1::mutation::Mutation;
    match mutation.mutation.as_ref()? {
        Mutation::Put(put) => Some(&put.family),
        Mutation::DeleteFromColumn(delete) => Some(&delete.family),
        Mutation::DeleteFromFamily(delete) => Some(&delete.family),
        Mutation::DeleteFromRow(_) => None,
    }
}

fn push(builder: &mut BatchBuilder, mutation: &v1::Mutation, schema: &TableSchema, table: &str) -> Result<()> {
    use v1::mutation::Mutation;
    let id = |name: &str| family_id(schema, table, name);
    match &mutation.mutation {
        None => Err(Error::invalid(
            Reason::RowInvalid,
            "a mutation must specify an operation",
        )),
        Some(Mutation::Put(put)) => {
            let timestamp = put.timestamp.unwrap_or(SERVER_TIMESTAMP);
            let family = schema.family_named(&put.family);
            let family = family.ok_or_else(|| family_not_found(schema, table, &put.family))?;
            let column = family.types.column(&put.qualifier);
            with_put_value(put, |given, plain| match column.write(given, plain, &mut Vec::new()) {
                Some(value) => builder.put(family.id, &put.qualifier, timestamp, value),
                None => Err(column.rejection(given, &family.name, &put.qualifier)),
            })
        }
        Some(Mutation::DeleteFromColumn(delete)) => {
            let scope = Scope::Column {
                family: id(&delete.family)?,
                qualifier: &delete.qualifier,
            };
            builder.delete(scope, timestamps(delete.timestamps.as_ref())?)
        }
        Some(Mutation::DeleteFromFamily(delete)) => {
            let scope = Scope::Family {
                family: id(&delete.family)?,
            };
            builder.delete(scope, timestamps(delete.timestamps.as_ref())?)
        }
        Some(Mutation::DeleteFromRow(delete)) => builder.delete(Scope::Row, timestamps(delete.timestamps.as_ref())?),
    }
}

/// Unlike a read, a write may be the first to use a new family.
fn family_not_found(schema: &TableSchema, table: &str, name: &str) -> Error {
    let action = format!(
        "check the name; if the family is new: tidemark table alter {table} --add-family {}",
        quote(name)
    );
    super::family_not_found(schema, table, name).action(action)
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidemark_base::{FamilySettings, MutationRef, RegionId};
    use v1::mutation::Mutation;

    fn schema() -> TableSchema {
        TableSchema {
            families: vec![FamilySettings::new("m", 0)],
            ..TableSchema::new(RegionId(1))
        }
    }

    fn put(family: &str, timestamp: Option<i64>) -> v1::Mutation {
        v1::Mutation {
            mutation: Some(Mutation::Put(v1::Put {
                family: family.into(),
                qualifier: "q".into(),
                timestamp,
                data: Some(v1::put::Data::Value("v".into())),
            })),
        }
    }

    fn delete_row() -> v1::Mutation {
        v1::Mutation {
            mutation: Some(Mutation::DeleteFromRow(v1::DeleteFromRow {
                timestamps: Some(v1::TimestampRange {
                    start: Some(3),
                    end: None,
                    any_year: true,
                }),
            })),
        }
    }

    #[test]
    fn mutations_are_packed_in_order() {
        let list = [put("m", Some(7)), delete_row(), put("m", None)];
        let batch = mutations(b"r", &list, &schema(), "t").unwrap().unwrap();
        let RowRef::Mutation { row, mutations } = batch.rows().next().unwrap() else {
            panic!("a row mutation")
        };
        let family = schema().families[0].id;
        let put = |timestamp| MutationRef::Put {
            family,
            qualifier: b"q",
            timestamp,
            value: b"v",
        };
        let delete = MutationRef::Delete {
            scope: Scope::Row,
            timestamps: TimestampRange { from: 3, to: i64::MAX },
        };
        assert_eq!(row, b"r");
        assert_eq!(mutations.collect::<Vec<_>>(), [put(7), delete, put(SERVER_TIMESTAMP)]);
    }

    #[test]
    fn an_invalid_row_leaves_the_builder_unchanged() {
        let mut builder = BatchBuilder::new();
        encode_row(&mut builder, b"a", &[put("m", None)], &schema(), "t").unwrap();
        let error = encode_row(&mut builder, b"b", &[put("m", None), put("x", None)], &schema(), "t").unwrap_err();
        assert_eq!(error.reason(), Reason::FamilyNotFound);
        assert_eq!(
            encode_row(&mut builder, b"b", &[], &schema(), "t")
                .unwrap_err()
                .reason(),
            Reason::RowInvalid
        );
        assert!(encode_row(&mut builder, b"b", &[v1::Mutation::default()], &schema(), "t").is_err());
        assert!(encode_row(&mut builder, b"b", &[put("m", Some(-2))], &schema(), "t").is_err());
        assert_eq!(builder.finish().unwrap().rows_len(), 1);
    }

    #[test]
    fn a_row_mutation_has_either_a_row_or_a_range() {
        let empty = v1::RowMutation::default();
        assert_eq!(RowShape::of(&empty).unwrap_err().reason(), Reason::RowInvalid);
        let both = v1::RowMutation {
            row: "r".into(),
            mutations: vec![],
            delete_range: Some(v1::RangeDelete::default()),
        };
        assert_eq!(RowShape::of(&both).unwrap_err().reason(), Reason::RowInvalid);
    }

    #[test]
    fn only_all_rows_deletes_the_whole_table() {
        let delete = |start: Option<&'static str>, all_rows| v1::RowMutation {
            delete_range: Some(v1::RangeDelete {
                range: start.map(|start| v1::RowRange {
                    start: start.into(),
                    end: None,
                }),
                timestamps: None,
                all_rows,
            }),
            ..v1::RowMutation::default()
        };
        let reason = |row: v1::RowMutation| RowShape::of(&row).unwrap_err().reason();
        assert_eq!(reason(delete(None, false)), Reason::RequestInvalid);
        assert_eq!(reason(delete(Some(""), false)), Reason::RequestInvalid);
        assert_eq!(reason(delete(Some("r"), true)), Reason::RowInvalid);

        let mut builder = BatchBuilder::new();
        builder
            .push_range_delete(&RowRange::all(), TimestampRange::ALL)
            .unwrap();
        let packed = builder.finish().unwrap();
        assert_eq!(
            check_range_deletes(&packed, false).unwrap_err().reason(),
            Reason::RequestInvalid
        );
        assert!(check_range_deletes(&packed, true).is_ok());

        let whole = delete(None, true);
        assert!(matches!(RowShape::of(&whole).unwrap(), RowShape::Range { range, .. } if range == RowRange::all()));
    }
}
