//! Converts and validates the row selector of a filter, and the attribute by which an aggregate groups.

use super::filter::{comparison, invalid, qualifier_bytes};
use super::time::read_timestamps;
use super::{at_most, family_not_found};
use tidemark_base::column_types::ColumnType;
use tidemark_base::limits::{SELECTOR_COMPARISONS_MAX, SELECTOR_CONDITIONS_MAX};
use tidemark_base::read::ValueFilter;
use tidemark_base::selector::{Attribute, AttributeCondition, RowSelector, Silence};
use tidemark_base::value::{Number, column_name};
use tidemark_base::{Error, FamilySettings, Reason, Result, TableSchema, Value, ValueType};
use tidemark_proto::v1;

pub(super) fn selector(filter: &v1::Filter, schema: &TableSchema, table: &str) -> Result<RowSelector> {
    let conditions = &filter.attributes;
    let comparisons = conditions.iter().map(|condition| condition.any_of.len()).sum();
    let reason = Reason::FilterInvalid;
    at_most(reason, "list of attributes", conditions.len(), SELECTOR_CONDITIONS_MAX)?;
    at_most(
        reason,
        "list of attribute values",
        comparisons,
        SELECTOR_COMPARISONS_MAX,
    )?;
    let attributes = conditions.iter().map(|wire| condition(wire, schema, table));
    let silence = filter.silent.as_ref().map(|wire| silence(wire, schema, table));
    Ok(RowSelector {
        attributes: attributes.collect::<Result<_>>()?,
        silence: silence.transpose()?,
    })
}

/// Resolves the column of an attribute.
pub fn attribute(column: &v1::Column, schema: &TableSchema, table: &str) -> Result<Attribute> {
    Ok(Attribute {
        family: family(&column.family, schema, table)?.id,
        qualifier: qualifier_bytes(&column.qualifier)?,
    })
}

fn family<'s>(name: &str, schema: &'s TableSchema, table: &str) -> Result<&'s FamilySettings> {
    let family = schema.family_named(name);
    family.ok_or_else(|| family_not_found(schema, table, name))
}

fn condition(wire: &v1::AttributeCondition, schema: &TableSchema, table: &str) -> Result<AttributeCondition> {
    let Some(column) = wire.column.as_ref().filter(|_| !wire.any_of.is_empty()) else {
        let error = invalid("a condition on an attribute needs a column and at least one value");
        return Err(error.action("give both, or omit the condition"));
    };
    let column_type = family(&column.family, schema, table)?.types.column(&column.qualifier);
    let name = column_name(&column.family, &column.qualifier);
    let mut any_of = Vec::new();
    for compare in &wire.any_of {
        any_of.push(typed(comparison(compare)?, column_type).map_err(|error| error.object(format!("column {name}")))?);
    }
    Ok(AttributeCondition {
        attribute: attribute(column, schema, table)?,
        any_of,
    })
}

/// Gives a comparison the type of its column. Text is parsed, so that a command line need not know the type.
fn typed(filter: ValueFilter, column: ColumnType) -> Result<ValueFilter> {
    if filter.applies_to(column.current) {
        return Ok(filter);
    }
    let ValueFilter::Compare(op, operand) = filter else {
        let message = format!(
            "the attribute has type {}, but the condition's value does not",
            column.current
        );
        let action = match column.current {
            ValueType::String => "pass the value as text, such as \"2\"",
            _ => "pass a value of the attribute's type",
        };
        return Err(Error::invalid(Reason::TypeMismatch, message).action(action));
    };
    Ok(match column.current.parse(&String::from_utf8_lossy(&operand))? {
        Value::Float64(number) => ValueFilter::Number(op, Number::Float(number)),
        Value::Int64(number) => ValueFilter::Number(op, Number::from(number)),
        Value::Bool(flag) => ValueFilter::Bool(op, flag),
        Value::String(_) | Value::Bytes(_) => ValueFilter::Compare(op, operand),
    })
}

fn silence(wire: &v1::Silence, schema: &TableSchema, table: &str) -> Result<Silence> {
    let mut families = Vec::new();
    if wire.family.is_empty() {
        let series = schema
            .families
            .iter()
            .filter(|family| family.layout.block_micros().is_some());
        families.extend(series.map(|family| family.id));
    } else {
        families.push(family(&wire.family, schema, table)?.id);
    }
    if families.is_empty() {
        let error = invalid(format!(
            "table {table} has no series family, so every row would be silent"
        ));
        return Err(error.action("name the family that holds the readings"));
    }
    // A time in seconds would find no silent row, so the unit is checked like that of a time range.
    let since = v1::TimestampRange {
        start: Some(wire.since_micros),
        end: None,
        any_year: false,
    };
    Ok(Silence {
        families,
        since_micros: read_timestamps(Some(since))?.from,
    })
}
