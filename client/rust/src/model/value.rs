//! Conversions of typed values and column types to and from protobuf.

use tidemark_base::column_types::{AddedType, Encoding};
use tidemark_base::{ColumnTypes, Value, ValueType};
use tidemark_proto::v1;

pub(crate) fn wire_put(value: Value) -> v1::put::Data {
    use v1::put::Data;
    match value {
        Value::Bytes(bytes) => Data::Value(bytes),
        Value::Float64(number) => Data::Float64Value(number),
        Value::Int64(number) => Data::Int64Value(number),
        Value::Bool(flag) => Data::BoolValue(flag),
        Value::String(text) => Data::StringValue(text),
    }
}

pub(crate) fn wire_operand(value: Value) -> v1::compare::Data {
    use v1::compare::Data;
    match value {
        Value::Bytes(bytes) => Data::Operand(bytes),
        Value::Float64(number) => Data::Float64Operand(number),
        Value::Int64(number) => Data::Int64Operand(number),
        Value::Bool(flag) => Data::BoolOperand(flag),
        Value::String(text) => Data::StringOperand(text),
    }
}

pub(crate) fn cell_value(data: Option<v1::cell::Data>) -> Value {
    use v1::cell::Data;
    match data {
        None => Value::Bytes(bytes::Bytes::new()),
        Some(Data::Value(bytes)) => Value::Bytes(bytes),
        Some(Data::Float64Value(number)) => Value::Float64(number),
        Some(Data::Int64Value(number)) => Value::Int64(number),
        Some(Data::BoolValue(flag)) => Value::Bool(flag),
        Some(Data::StringValue(text)) => Value::String(text),
    }
}

#[cfg(feature = "admin")]
fn wire_type(value_type: ValueType) -> i32 {
    i32::from(match value_type {
        ValueType::Bytes => v1::ValueType::Bytes,
        ValueType::Float64 => v1::ValueType::Float64,
        ValueType::Int64 => v1::ValueType::Int64,
        ValueType::Bool => v1::ValueType::Bool,
        ValueType::String => v1::ValueType::String,
    })
}

#[cfg(feature = "admin")]
pub(crate) fn wire_column(qualifier: bytes::Bytes, added: AddedType) -> v1::ColumnType {
    v1::ColumnType {
        qualifier,
        value_type: wire_type(added.value_type),
        encoding: added.encoding as i32,
        other_types: added.others.iter().map(wire_type).collect(),
        is_inferred: added.changes == 0,
    }
}

/// A family with nothing but these types. Those of an untyped family are unspecified.
#[cfg(feature = "admin")]
pub(crate) fn wire_types(types: ColumnTypes) -> v1::Family {
    v1::Family {
        value_type: if types.is_typed() { wire_type(types.default) } else { 0 },
        column_types: (types.overrides.into_iter())
            .map(|(qualifier, initial)| wire_column(qualifier, initial.into()))
            .collect(),
        added_types: (types.added.into_iter())
            .map(|(qualifier, added)| wire_column(qualifier, added))
            .collect(),
        auto_types: types.is_automatic,
        is_default: types.is_default_family,
        ..v1::Family::default()
    }
}

/// A family's types. Values of a type that this release does not know are read as bytes.
pub(crate) fn column_types(family: &v1::Family) -> ColumnTypes {
    let value_type = |code: v1::ValueType| match code {
        v1::ValueType::Unspecified | v1::ValueType::Bytes => ValueType::Bytes,
        v1::ValueType::Float64 => ValueType::Float64,
        v1::ValueType::Int64 => ValueType::Int64,
        v1::ValueType::Bool => ValueType::Bool,
        v1::ValueType::String => ValueType::String,
    };
    let column = |column: &v1::ColumnType| (column.qualifier.clone(), value_type(column.value_type()));
    let added = |column: &v1::ColumnType| {
        let encoding = u8::try_from(column.encoding).ok().and_then(Encoding::from_repr)?;
        let added = AddedType {
            value_type: value_type(column.value_type()),
            encoding,
            others: column.other_types().map(value_type).collect(),
            changes: u32::from(!column.is_inferred),
        };
        Some((column.qualifier.clone(), added))
    };
    ColumnTypes {
        default: value_type(family.value_type()),
        overrides: family.column_types.iter().map(column).collect(),
        added: family.added_types.iter().filter_map(added).collect(),
        is_automatic: family.auto_types,
        is_default_family: family.is_default,
    }
}
