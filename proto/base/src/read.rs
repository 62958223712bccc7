//! Read specifications and filters, which are pushed down to the engine.
//!
//! Rows are selected by ranges, row regex and row sample. Their cells are then filtered in a fixed order: families,
//! qualifiers, visibility (R4, R10, R11), timestamp range, latest N per column, value, cells per row, strip values. The
//! row limit counts rows that have at least one cell left.

use crate::Reason;
use crate::codec::{put_slice, put_varint};
use crate::error::{Error, Result};
use crate::ids::FamilyId;
use crate::limits;
use crate::range::{RowRange, TimestampRange};
use crate::resume::CellPosition;
use crate::value::{Number, ValueType};
use bytes::Bytes;
use std::cmp::Ordering;

/// Selects cells by qualifier.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub enum QualifierFilter {
    /// Every qualifier.
    #[default]
    Any,
    /// The listed qualifiers, at most [`limits::READ_RANGES_MAX`].
    Exact(Vec<Bytes>),
    /// Qualifiers with this prefix.
    Prefix(Bytes),
    /// Qualifiers in `[start, end)`.
    Range {
        /// First qualifier.
        start: Bytes,
        /// Exclusive end; `None` = unbounded.
        end: Option<Bytes>,
    },
    /// Qualifiers that fully match the regular expression (on raw bytes).
    Regex(String),
    /// The listed columns, at most [`limits::READ_RANGES_MAX`], and every column of the families that are not listed.
    Columns(Vec<(FamilyId, Bytes)>),
}

/// How a value is compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub enum CompareOp {
    Equal,
    NotEqual,
    Less,
    LessOrEqual,
    Greater,
    GreaterOrEqual,
}

impl CompareOp {
    /// Whether the comparison holds for a value that is in this order to the operand. `None` is unordered, like NaN.
    pub fn holds(self, order: Option<Ordering>) -> bool {
        let Some(order) = order else {
            return self == CompareOp::NotEqual;
        };
        match self {
            CompareOp::Equal => order.is_eq(),
            CompareOp::NotEqual => order.is_ne(),
            CompareOp::Less => order.is_lt(),
            CompareOp::LessOrEqual => order.is_le(),
            CompareOp::Greater => order.is_gt(),
            CompareOp::GreaterOrEqual => order.is_ge(),
        }
    }
}

/// Selects cells by value. Only columns that it [applies to](ValueFilter::applies_to) can match.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub enum ValueFilter {
    /// Every value.
    #[default]
    Any,
    /// Values for which `value op operand` holds, compared lexicographically.
    Compare(CompareOp, Bytes),
    /// The same, compared numerically. A value of an untyped column must be decimal text, or the read fails.
    Number(CompareOp, Number),
    /// The same for bool columns. String and untyped columns are compared with the text `true` or `false`.
    Bool(CompareOp, bool),
    /// Values that fully match the regular expression (on raw bytes).
    Regex(String),
}

impl ValueFilter {
    /// True if values of this type can match.
    pub fn applies_to(&self, column: ValueType) -> bool {
        match self {
            ValueFilter::Any => true,
            ValueFilter::Compare(..) | ValueFilter::Regex(_) => column.is_bytewise(),
            ValueFilter::Number(..) => column.is_numeric() || column == ValueType::Bytes,
            ValueFilter::Bool(..) => !column.is_numeric(),
        }
    }
}

/// Selects the cells that a read returns from its rows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReadFilter {
    /// Families; `None` = all.
    pub families: Option<Vec<FamilyId>>,
    /// Qualifiers.
    pub qualifier: QualifierFilter,
    /// Timestamps, inclusive at both ends.
    pub timestamps: TimestampRange,
    /// The newest N versions of each column within `timestamps`.
    pub latest: Option<u32>,
    /// Values; applied after `latest`.
    pub value: ValueFilter,
    /// Rows whose key fully matches the regular expression (on raw bytes).
    pub row_regex: Option<String>,
    /// A deterministic sample: rows whose key hashes into this many of a million buckets.
    pub row_sample_per_million: Option<u32>,
    /// Maximum number of cells per row.
    pub cells_per_row: Option<u32>,
    /// Return empty values, for counting and existence checks.
    pub strip_values: bool,
}

impl Default for ReadFilter {
    fn default() -> ReadFilter {
        ReadFilter {
            families: None,
            qualifier: QualifierFilter::Any,
            timestamps: TimestampRange::ALL,
            latest: None,
            value: ValueFilter::Any,
            row_regex: None,
            row_sample_per_million: None,
            cells_per_row: None,
            strip_values: false,
        }
    }
}

/// A read of one or more row ranges. A row's cells are ordered by family name, qualifier and descending timestamp.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct ReadSpec {
    /// Ranges in ascending order, not overlapping; empty = every row.
    pub ranges: Vec<RowRange>,
    /// Rows in descending order. Cells inside a row keep their order.
    pub reverse: bool,
    /// The cells to return.
    pub filter: ReadFilter,
    /// Maximum number of rows.
    pub rows_limit: Option<u64>,
    /// The first row of the ranges, and the cell after which to continue it. That row counts towards `rows_limit`.
    pub resume_after: Option<(Bytes, CellPosition)>,
}

impl ReadSpec {
    /// Reads every cell of one row.
    pub fn row(row: &[u8]) -> ReadSpec {
        ReadSpec {
            ranges: vec![RowRange::row(row)],
            ..ReadSpec::default()
        }
    }

    /// Sorts the ranges, merges overlapping ones and drops empty ones, as [`ReadSpec::ranges`] requires. If all ranges
    /// are empty, one empty range is kept, because an empty list means every row.
    pub fn normalize(&mut self) -> Result<()> {
        if self.ranges.len() > limits::READ_RANGES_MAX {
            return Err(Error::invalid(
                Reason::RequestTooLarge,
                format!("{} row ranges in one read", self.ranges.len()),
            )
            .action(format!("request at most {} at a time", limits::READ_RANGES_MAX)));
        }
        if self.ranges.is_empty() {
            return Ok(());
        }
        let mut ranges = std::mem::take(&mut self.ranges);
        ranges.retain(|r| !r.is_empty());
        ranges.sort_by(|a, b| a.start.cmp(&b.start));
        for range in ranges {
            match self.ranges.last_mut() {
                Some(last) if last.end.as_ref().is_none_or(|end| *end >= range.start) => {
                    if let Some(end) = &last.end {
                        last.end = range.end.map(|e| e.max(end.clone()));
                    }
                }
                _ => self.ranges.push(range),
            }
        }
        if self.ranges.is_empty() {
            self.ranges.push(RowRange {
                start: Bytes::new(),
                end: Some(Bytes::new()),
            });
        }
        Ok(())
    }
}

impl ReadFilter {
    /// Appends bytes that no other filter has. Their hash identifies a conditional write among its retries.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&[b'F', 1]);
        out.push(u8::from(self.families.is_some()));
        if let Some(families) = &self.families {
            put_varint(out, families.len() as u64);
            families.iter().for_each(|f| out.extend_from_slice(&f.0.to_le_bytes()));
        }
        encode_qualifier(out, &self.qualifier);
        out.extend_from_slice(&self.timestamps.from.to_le_bytes());
        out.extend_from_slice(&self.timestamps.to.to_le_bytes());
        put_option(out, self.latest);
        match &self.value {
            ValueFilter::Any => out.push(0),
            ValueFilter::Compare(op, operand) => {
                out.extend_from_slice(&[1, *op as u8]);
                put_slice(out, operand);
            }
            ValueFilter::Number(op, Number::Integer(operand)) => {
                out.extend_from_slice(&[3, *op as u8]);
                out.extend_from_slice(&operand.to_le_bytes());
            }
            ValueFilter::Number(op, Number::Float(operand)) => {
                out.extend_from_slice(&[4, *op as u8]);
                out.extend_from_slice(&operand.to_le_bytes());
            }
            ValueFilter::Bool(op, operand) => out.extend_from_slice(&[5, *op as u8, u8::from(*operand)]),
            ValueFilter::Regex(source) => {
                out.push(2);
                put_slice(out, source.as_bytes());
            }
        }
        out.push(u8::from(self.row_regex.is_some()));
        if let Some(source) = &self.row_regex {
            put_slice(out, source.as_bytes());
        }
        put_option(out, self.row_sample_per_million);
        put_option(out, self.cells_per_row);
        out.push(u8::from(self.strip_values));
    }
}

fn encode_qualifier(out: &mut Vec<u8>, filter: &QualifierFilter) {
    match filter {
        QualifierFilter::Any => out.push(0),
        QualifierFilter::Exact(list) => {
            out.push(1);
            put_varint(out, list.len() as u64);
            list.iter().for_each(|q| put_slice(out, q));
        }
        QualifierFilter::Prefix(prefix) => {
            out.push(2);
            put_slice(out, prefix);
        }
        QualifierFilter::Range { start, end } => {
            out.push(3);
            put_slice(out, start);
            out.push(u8::from(end.is_some()));
            if let Some(end) = end {
                put_slice(out, end);
            }
        }
        QualifierFilter::Regex(source) => {
            out.push(4);
            put_slice(out, source.as_bytes());
        }
        QualifierFilter::Columns(list) => {
            out.push(5);
            put_varint(out, list.len() as u64);
            for (family, qualifier) in list {
                out.extend_from_slice(&family.0.to_le_bytes());
                put_slice(out, qualifier);
            }
        }
    }
}

fn put_option(out: &mut Vec<u8>, value: Option<u32>) {
    out.push(u8::from(value.is_some()));
    if let Some(value) = value {
        out.extend_from_slice(&value.to_le_bytes());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_sorted_and_joined() {
        let range = |a: &str, b: &str| RowRange {
            start: a.to_owned().into(),
            end: Some(b.to_owned().into()),
        };
        let mut spec = ReadSpec {
            ranges: vec![range("m", "p"), range("a", "c"), range("b", "d"), range("z", "z")],
            ..Default::default()
        };
        spec.normalize().unwrap();
        assert_eq!(spec.ranges, vec![range("a", "d"), range("m", "p")]);
        let mut none = ReadSpec {
            ranges: vec![range("z", "z")],
            ..Default::default()
        };
        none.normalize().unwrap();
        assert!(none.ranges.len() == 1 && none.ranges[0].is_empty());
    }
}
