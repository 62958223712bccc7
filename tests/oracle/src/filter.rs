//! Applies read filters in their defined order.
//!
//! Rows are selected by range, regex, sample and selector. Each row's cells are then filtered by family, qualifier,
//! timestamp, latest N per column, value and cells per row. Finally values are stripped, and the row limit counts rows
//! that still have a cell.

use crate::VisibleCell;
use bytes::Bytes;
use regex::bytes::RegexBuilder;
use std::cmp::Ordering;
use tidemark_base::read::{CompareOp, QualifierFilter, ReadFilter, ValueFilter};
use tidemark_base::selector::{AttributeCondition, RowSelector};
use tidemark_base::value::Number;
use tidemark_base::{FamilyId, ReadSpec, RowRange, TableSchema, ValueType};

/// Filters rows given in ascending order, and returns the remaining cells.
pub(crate) fn read(
    spec: &ReadSpec,
    schema: &TableSchema,
    mut rows: Vec<(Bytes, Vec<VisibleCell>)>,
) -> Vec<VisibleCell> {
    rows.retain(|(row, cells)| wants_row(spec, row) && is_selected(&spec.filter.selector, schema, cells));
    let mut rows: Vec<Vec<VisibleCell>> = rows
        .into_iter()
        .map(|(_, cells)| of_row(&spec.filter, schema, cells))
        .collect();
    rows.retain(|cells| !cells.is_empty());
    if spec.reverse {
        rows.reverse();
    }
    if let Some(limit) = spec.rows_limit {
        rows.truncate(usize::try_from(limit).unwrap_or(usize::MAX));
    }
    rows.concat()
}

/// `[start, end)`, an absent end is unbounded.
pub(crate) fn in_range(range: &RowRange, row: &[u8]) -> bool {
    let below = range.end.as_ref().is_none_or(|end| *row < end[..]);
    range.start[..] <= *row && below
}

fn wants_row(spec: &ReadSpec, row: &[u8]) -> bool {
    let filter = &spec.filter;
    let chosen = spec.ranges.is_empty() || spec.ranges.iter().any(|range| in_range(range, row));
    let sampled = match filter.row_sample_per_million {
        Some(n) => xxhash_rust::xxh3::xxh3_64(row) % 1_000_000 < u64::from(n),
        None => true,
    };
    chosen && sampled && filter.row_regex.as_ref().is_none_or(|source| matches(source, row))
}

/// Whether the selector selects the row that has these visible cells.
fn is_selected(selector: &RowSelector, schema: &TableSchema, cells: &[VisibleCell]) -> bool {
    let has_reported = selector.silence.as_ref().is_some_and(|silence| {
        let mut readings = cells.iter().filter(|cell| silence.families.contains(&cell.family));
        readings.any(|cell| cell.timestamp >= silence.since_micros)
    });
    let mut conditions = selector.attributes.iter();
    !has_reported && conditions.all(|condition| holds(condition, schema, cells))
}

fn holds(condition: &AttributeCondition, schema: &TableSchema, cells: &[VisibleCell]) -> bool {
    let attribute = &condition.attribute;
    let versions = cells
        .iter()
        .filter(|cell| cell.family == attribute.family && cell.qualifier == attribute.qualifier);
    let Some(newest) = versions.max_by_key(|cell| cell.timestamp) else {
        return false;
    };
    let column = schema
        .family(newest.family)
        .map(|family| family.types.of(&newest.qualifier));
    let mut comparisons = condition.any_of.iter();
    comparisons.any(|comparison| wants_value(comparison, column.unwrap_or_default(), &newest.value))
}

/// Matches the entire input, with `.` matching any byte. An invalid regex matches nothing; the engines' rejection of it
/// is tested elsewhere.
fn matches(source: &str, bytes: &[u8]) -> bool {
    let whole = format!(r"\A(?:{source})\z");
    let regex = RegexBuilder::new(&whole)
        .unicode(false)
        .dot_matches_new_line(true)
        .build();
    regex.is_ok_and(|regex| regex.is_match(bytes))
}

fn of_row(filter: &ReadFilter, schema: &TableSchema, mut cells: Vec<VisibleCell>) -> Vec<VisibleCell> {
    cells.retain(|cell| {
        filter
            .families
            .as_ref()
            .is_none_or(|families| families.contains(&cell.family))
    });
    cells.retain(|cell| wants_qualifier(&filter.qualifier, cell.family, &cell.qualifier));
    cells.retain(|cell| filter.timestamps.from <= cell.timestamp && cell.timestamp <= filter.timestamps.to);
    if let Some(n) = filter.latest {
        let all = cells.clone();
        cells.retain(|cell| {
            let newer = all.iter().filter(|other| {
                (other.family, &other.qualifier) == (cell.family, &cell.qualifier) && other.timestamp > cell.timestamp
            });
            newer.count() < n as usize
        });
    }
    cells.retain(|cell| {
        let column = schema
            .family(cell.family)
            .map(|family| family.types.of(&cell.qualifier));
        wants_value(&filter.value, column.unwrap_or_default(), &cell.value)
    });
    if let Some(n) = filter.cells_per_row {
        cells.truncate(n as usize);
    }
    if filter.strip_values {
        cells.iter_mut().for_each(|cell| cell.value = Bytes::new());
    }
    cells
}

fn wants_qualifier(filter: &QualifierFilter, family: FamilyId, qualifier: &Bytes) -> bool {
    match filter {
        QualifierFilter::Any => true,
        QualifierFilter::Exact(list) => list.contains(qualifier),
        QualifierFilter::Prefix(prefix) => qualifier.starts_with(prefix),
        QualifierFilter::Range { start, end: None } => qualifier >= start,
        QualifierFilter::Range { start, end: Some(end) } => qualifier >= start && qualifier < end,
        QualifierFilter::Regex(source) => matches(source, qualifier),
        QualifierFilter::Columns(list) => {
            list.contains(&(family, qualifier.clone())) || list.iter().all(|(listed, _)| *listed != family)
        }
    }
}

fn wants_value(filter: &ValueFilter, column: ValueType, value: &[u8]) -> bool {
    let is_text = matches!(column, ValueType::Bytes | ValueType::String);
    let (op, order) = match filter {
        ValueFilter::Any => return true,
        ValueFilter::Regex(source) => return is_text && matches(source, value),
        ValueFilter::Compare(op, operand) if is_text => (op, Some(value.cmp(&operand[..]))),
        ValueFilter::Bool(op, operand) if is_text => (op, Some(value.cmp(operand.to_string().as_bytes()))),
        ValueFilter::Bool(op, operand) if column == ValueType::Bool => (op, Some((value == [1]).cmp(operand))),
        ValueFilter::Number(op, operand) => match Number::read(column, value) {
            Some(number) => (op, number.compare(*operand)),
            None => return false,
        },
        ValueFilter::Both(tests) => {
            return (tests.iter()).all(|(op, operand)| wants_value(&ValueFilter::Number(*op, *operand), column, value));
        }
        ValueFilter::Compare(..) | ValueFilter::Bool(..) => return false,
    };
    match op {
        CompareOp::Equal => order == Some(Ordering::Equal),
        CompareOp::NotEqual => order != Some(Ordering::Equal),
        CompareOp::Less => order == Some(Ordering::Less),
        CompareOp::LessOrEqual => matches!(order, Some(Ordering::Less | Ordering::Equal)),
        CompareOp::Greater => order == Some(Ordering::Greater),
        CompareOp::GreaterOrEqual => matches!(order, Some(Ordering::Greater | Ordering::Equal)),
    }
}
