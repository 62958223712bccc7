//! Checks on the leader that every value has a stored form that its column can hold (INV-33).
//!
//! Apply does not repeat the check: a family's initial types never change, and its ID depends on them.

use tidemark_base::value::column_name;
use tidemark_base::{Error, MutationRef, PackedBatch, Reason, Result, RowRef, TableSchema, ValueType};

/// True if the batch's summary shows that all values are valid. This covers untyped and all-numeric ingest.
pub(super) fn summary_passes(schema: &TableSchema, batch: &PackedBatch) -> bool {
    let passes =
        |column: ValueType| column == ValueType::Bytes || (column.is_numeric() && batch.has_eight_byte_values());
    let mut families = batch.families().iter().filter_map(|id| schema.family(*id));
    families.all(|family| passes(family.types.default) && family.types.overrides.values().copied().all(passes))
}

/// Checks each put of a row. Unknown families are left to the caller.
pub(super) fn check_row(schema: &TableSchema, row: &RowRef<'_>) -> Result<()> {
    let RowRef::Mutation { mutations, .. } = row else {
        return Ok(());
    };
    for mutation in mutations.clone() {
        if let MutationRef::Put {
            family,
            qualifier,
            value,
            ..
        } = mutation
            && let Some(family) = schema.family(family)
            && let column = family.types.initial(qualifier)
            && !column.accepts(value)
        {
            let name = column_name(&family.name, qualifier);
            let message = format!(
                "a value of {} bytes is not a valid {}, the type of column {name}",
                value.len(),
                family.types.of(qualifier)
            );
            return Err(Error::invalid(Reason::TypeMismatch, message)
                .object(format!("column {name}"))
                .action("encode numbers as 8 big-endian bytes, bools as one byte 0 or 1, and strings as UTF-8"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidemark_base::{BatchBuilder, ColumnTypes, FamilySettings, RegionId};

    /// Whether the summary passes, and whether the row does.
    fn check(types: &ColumnTypes, qualifier: &str, value: &[u8]) -> (bool, bool) {
        let mut schema = TableSchema::new(RegionId(1));
        schema.families = vec![FamilySettings::typed("m", 0, types.clone())];
        let mut builder = BatchBuilder::new();
        builder.begin_row(b"r").unwrap();
        builder.put(schema.families[0].id, b"a", 1, &[0; 8]).unwrap();
        builder
            .put(schema.families[0].id, qualifier.as_bytes(), 2, value)
            .unwrap();
        builder.end_row().unwrap();
        let batch = PackedBatch::parse(builder.finish().unwrap().bytes().clone()).unwrap();
        let row = batch.rows().next().unwrap();
        (summary_passes(&schema, &batch), check_row(&schema, &row).is_ok())
    }

    #[test]
    fn values_must_have_the_stored_form_of_their_column() {
        let floats = ColumnTypes::all(ValueType::Float64);
        assert_eq!(check(&ColumnTypes::default(), "t", b"21.5"), (true, true));
        assert_eq!(check(&floats, "t", &[0xff; 8]), (true, true));
        assert_eq!(check(&floats, "t", b"21.5"), (false, false));
        let mixed = floats.with("on", ValueType::Bool).with("state", ValueType::String);
        assert_eq!(check(&mixed, "on", &[1]), (false, true));
        assert_eq!(check(&mixed, "on", &[2]), (false, false));
        assert_eq!(check(&mixed, "state", b"idle"), (false, true));
        assert_eq!(check(&mixed, "state", &[0xff; 8]), (false, false));
    }
}
