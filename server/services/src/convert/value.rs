//! Converts typed values and column types, and checks them against the schema (ADR 24).

use bytes::Bytes;
use std::collections::BTreeMap;
use tidemark_base::column_types::{AddedType, Encoding, TypeSet};
use tidemark_base::read::{QualifierFilter, ValueFilter};
use tidemark_base::value::excerpt;
use tidemark_base::{ColumnTypes, Error, FamilySettings, ReadFilter, Reason, Result, TableSchema, ValueType};
use tidemark_proto::v1;

/// Calls `use_value` with the type and the stored form of a put's value.
pub(super) fn with_put_value<T>(put: &v1::Put, use_value: impl FnOnce(ValueType, &[u8]) -> T) -> T {
    use v1::put::Data;
    match &put.data {
        None => use_value(ValueType::Bytes, &[]),
        Some(Data::Value(bytes)) => use_value(ValueType::Bytes, bytes),
        Some(Data::Float64Value(number)) => use_value(ValueType::Float64, &number.to_be_bytes()),
        Some(Data::Int64Value(number)) => use_value(ValueType::Int64, &number.to_be_bytes()),
        Some(Data::BoolValue(flag)) => use_value(ValueType::Bool, &[u8::from(*flag)]),
        Some(Data::StringValue(text)) => use_value(ValueType::String, text.as_bytes()),
    }
}

/// Encodes a cell with the field for its column's type. A number or bool that was stripped is empty bytes.
pub fn wire_cell(family: &FamilySettings, qualifier: &[u8], timestamp: i64, value: &[u8]) -> v1::Cell {
    use v1::cell::Data;
    let mut buffer = Vec::new();
    let (value_type, value) = family.types.column(qualifier).read(value, &mut buffer);
    let typed = match value_type {
        ValueType::Bytes => None,
        ValueType::Float64 => value.try_into().ok().map(f64::from_be_bytes).map(Data::Float64Value),
        ValueType::Int64 => value.try_into().ok().map(i64::from_be_bytes).map(Data::Int64Value),
        ValueType::Bool => value.first().map(|flag| Data::BoolValue(*flag != 0)),
        ValueType::String => String::from_utf8(value.to_vec()).ok().map(Data::StringValue),
    };
    v1::Cell {
        family: family.name.clone(),
        qualifier: Bytes::copy_from_slice(qualifier),
        timestamp,
        data: Some(typed.unwrap_or_else(|| Data::Value(Bytes::copy_from_slice(value)))),
    }
}

/// Converts the result of an increment or an append like [`wire_cell`]. HBase's clients need the bytes that were
/// stored, so those are sent if the column's encoding would change them.
pub fn wire_written_cell(family: &FamilySettings, qualifier: &[u8], timestamp: i64, value: &[u8]) -> v1::Cell {
    let (column, mut cell) = (
        family.types.column(qualifier),
        wire_cell(family, qualifier, timestamp, value),
    );
    if column.is_encoded() && column.read(value, &mut Vec::new()).1 != value {
        cell.data = Some(v1::cell::Data::Value(Bytes::copy_from_slice(value)));
    }
    cell
}

/// Rejects a value filter that none of the selected columns can match. An empty result would look like an answer.
pub(super) fn check_value_filter(filter: &ReadFilter, schema: &TableSchema) -> Result<()> {
    let (operand, expected) = match filter.value {
        ValueFilter::Any => return Ok(()),
        ValueFilter::Number(..) | ValueFilter::Both(_) => ("a number", "float64, int64 or untyped"),
        ValueFilter::Bool(..) => ("a bool", "bool, string or untyped"),
        ValueFilter::Compare(..) => ("text or bytes", "string or untyped"),
        ValueFilter::Regex(_) => ("a regular expression", "string or untyped"),
    };
    let is_selected = |family: &&FamilySettings| filter.families.as_ref().is_none_or(|ids| ids.contains(&family.id));
    let applies = |family: &FamilySettings, qualifier: &[u8]| {
        let column = family.types.column(qualifier);
        let stored = column.is_encoded().then_some(ValueType::Bytes);
        let mut types = column.other_types().chain(stored).chain([column.current]);
        types.any(|value_type| filter.value.applies_to(value_type))
    };
    let can_match = |family: &FamilySettings| match &filter.qualifier {
        QualifierFilter::Exact(list) => list.iter().any(|qualifier| applies(family, qualifier)),
        QualifierFilter::Columns(list) if list.iter().any(|(id, _)| *id == family.id) => {
            let mut listed = list.iter().filter(|(id, _)| *id == family.id);
            listed.any(|(_, qualifier)| applies(family, qualifier))
        }
        _ => family.types.used().any(|column| filter.value.applies_to(column)),
    };
    if schema.families.iter().filter(is_selected).any(can_match) {
        return Ok(());
    }
    let message = format!("the value filter has {operand}, but no selected column is {expected}");
    let action = "use an operand of the type that `tidemark table describe` shows (--value-text for text like \"5\")";
    Err(Error::invalid(Reason::TypeMismatch, message).action(action))
}

/// The code of a type in the public API.
pub(super) fn wire_type(value_type: ValueType) -> i32 {
    i32::from(match value_type {
        ValueType::Bytes => v1::ValueType::Bytes,
        ValueType::Float64 => v1::ValueType::Float64,
        ValueType::Int64 => v1::ValueType::Int64,
        ValueType::Bool => v1::ValueType::Bool,
        ValueType::String => v1::ValueType::String,
    })
}

/// Encodes a column with its initial type.
pub(super) fn wire_column(qualifier: &Bytes, value_type: ValueType) -> v1::ColumnType {
    v1::ColumnType {
        qualifier: qualifier.clone(),
        value_type: wire_type(value_type),
        ..v1::ColumnType::default()
    }
}

/// Encodes a column with its added type.
pub(super) fn wire_added(qualifier: &Bytes, added: &AddedType) -> v1::ColumnType {
    v1::ColumnType {
        encoding: added.encoding as i32,
        other_types: added.others.iter().map(wire_type).collect(),
        is_inferred: added.changes == 0,
        ..wire_column(qualifier, added.value_type)
    }
}

fn value_type(code: i32) -> Result<ValueType> {
    match v1::ValueType::try_from(code) {
        Ok(v1::ValueType::Unspecified | v1::ValueType::Bytes) => Ok(ValueType::Bytes),
        Ok(v1::ValueType::Float64) => Ok(ValueType::Float64),
        Ok(v1::ValueType::Int64) => Ok(ValueType::Int64),
        Ok(v1::ValueType::Bool) => Ok(ValueType::Bool),
        Ok(v1::ValueType::String) => Ok(ValueType::String),
        Err(_) => Err(
            Error::invalid(Reason::SchemaInvalid, format!("unknown value type {code}"))
                .action("use float64, int64, bool, string or bytes"),
        ),
    }
}

/// The requested types. `None` leaves a new family untyped.
pub(super) fn requested_types(family: &v1::Family) -> Result<Option<ColumnTypes>> {
    let initial = requested_columns(&family.column_types)?;
    if initial.values().any(|column| column.encoding != Encoding::Plain) {
        let error = Error::invalid(Reason::SchemaInvalid, "an initial type cannot have an encoding");
        return Err(error.action("leave the column untyped, and list it in added_types"));
    }
    let types = ColumnTypes {
        default: value_type(family.value_type)?,
        overrides: initial.into_iter().map(|(name, own)| (name, own.value_type)).collect(),
        added: requested_columns(&family.added_types)?,
        is_automatic: family.auto_types,
        is_default_family: family.is_default,
    };
    let is_given = family.value_type != v1::ValueType::Unspecified as i32 || types != ColumnTypes::default();
    Ok(is_given.then_some(types))
}

pub(super) fn requested_columns(columns: &[v1::ColumnType]) -> Result<BTreeMap<Bytes, AddedType>> {
    let mut types = BTreeMap::new();
    for column in columns {
        if types
            .insert(column.qualifier.clone(), requested_column(column)?)
            .is_some()
        {
            let message = format!("the type of column {} is given twice", excerpt(&column.qualifier));
            return Err(Error::invalid(Reason::SchemaInvalid, message).action("name each column once"));
        }
    }
    Ok(types)
}

fn requested_column(column: &v1::ColumnType) -> Result<AddedType> {
    let others = column.other_types.iter().map(|code| value_type(*code));
    let plain = AddedType::from(value_type(column.value_type)?).also(others.collect::<Result<TypeSet>>()?.iter());
    let encoding = u8::try_from(column.encoding).ok().and_then(Encoding::from_repr);
    let changes = u32::from(!column.is_inferred);
    let added = encoding.map(|encoding| AddedType {
        encoding,
        changes,
        ..plain
    });
    added.filter(|added| added.is_consistent()).ok_or_else(|| {
        let message = format!(
            "the encoding of column {} does not suit its type",
            excerpt(&column.qualifier)
        );
        Error::invalid(Reason::SchemaInvalid, message)
            .action("use float64 with floats and decimals, int64 with integers")
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidemark_base::RegionId;
    use tidemark_base::read::CompareOp;
    use tidemark_base::value::Number;

    fn family() -> FamilySettings {
        FamilySettings::typed(
            "m",
            0,
            ColumnTypes::all(ValueType::Float64).with("state", ValueType::String),
        )
    }

    #[test]
    fn a_cell_uses_the_field_of_its_type() {
        use v1::cell::Data;
        let data = |qualifier: &[u8], value: &[u8]| wire_cell(&family(), qualifier, 1, value).data.unwrap();
        assert_eq!(data(b"t", &1.5f64.to_be_bytes()), Data::Float64Value(1.5));
        assert_eq!(data(b"state", b"eight by"), Data::StringValue("eight by".into()));
        assert_eq!(data(b"t", b""), Data::Value(Bytes::new()));
    }

    #[test]
    fn a_put_must_use_a_field_that_fits_its_column() {
        use v1::put::Data;
        let mut schema = TableSchema::new(RegionId(1));
        schema.families = vec![family()];
        let rejection = |qualifier: &'static str, data| {
            let put = v1::Put {
                family: "m".into(),
                qualifier: qualifier.into(),
                timestamp: Some(1),
                data,
            };
            let list = [v1::Mutation {
                mutation: Some(v1::mutation::Mutation::Put(put)),
            }];
            crate::convert::mutations(b"r", &list, &schema, "t")
                .err()
                .map(|error| error.reason())
        };
        assert_eq!(rejection("t", Some(Data::Float64Value(1.5))), None);
        assert_eq!(rejection("t", Some(Data::Int64Value(2))), None);
        assert_eq!(rejection("state", Some(Data::StringValue("on".into()))), None);
        for data in [
            None,
            Some(Data::Value("21.50000".into())),
            Some(Data::Int64Value(i64::MAX)),
        ] {
            assert_eq!(rejection("t", data), Some(Reason::TypeMismatch));
        }
    }

    #[test]
    fn a_value_filter_that_cannot_match_is_rejected() {
        let mut schema = TableSchema::new(RegionId(1));
        schema.families = vec![family()];
        let passes = |value: &ValueFilter, column: Option<&'static str>| {
            let filter = ReadFilter {
                value: value.clone(),
                qualifier: column.map_or(QualifierFilter::Any, |q| QualifierFilter::Exact(vec![q.into()])),
                ..ReadFilter::default()
            };
            check_value_filter(&filter, &schema).is_ok()
        };
        let columns = [None, Some("t"), Some("state")];
        let number = ValueFilter::Number(CompareOp::Less, Number::Integer(1));
        assert_eq!(columns.map(|column| passes(&number, column)), [true, true, false]);
        let text = ValueFilter::Compare(CompareOp::Less, "1".into());
        assert_eq!(columns.map(|column| passes(&text, column)), [true, false, true]);
    }
}
