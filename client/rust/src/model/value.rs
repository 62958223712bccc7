//! Conversions of typed values and column types to and from protobuf.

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

/// The `value_type` and `column_types` of a family. The default types are unspecified, which keeps those of an existing
/// family.
pub(crate) fn wire_types(types: &ColumnTypes) -> (i32, Vec<v1::ColumnType>) {
    let code = |value_type: ValueType| match value_type {
        ValueType::Bytes => v1::ValueType::Bytes,
        ValueType::Float64 => v1::ValueType::Float64,
        ValueType::Int64 => v1::ValueType::Int64,
        ValueType::Bool => v1::ValueType::Bool,
        ValueType::String => v1::ValueType::String,
    };
    if *types == ColumnTypes::default() {
        return (v1::ValueType::Unspecified.into(), Vec::new());
    }
    let columns = types.overrides.iter().map(|(qualifier, value_type)| v1::ColumnType {
        qualifier: qualifier.clone(),
        value_type: code(*value_type).into(),
    });
    (code(types.default).into(), columns.collect())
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
    let columns = family.column_types.iter();
    ColumnTypes {
        default: value_type(family.value_type()),
        overrides: columns
            .map(|column| (column.qualifier.clone(), value_type(column.value_type())))
            .collect(),
    }
}
