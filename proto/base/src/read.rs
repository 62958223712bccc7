//! Read specifications and filters, which are pushed down to the engine.
//!
//! Rows are selected by ranges, row regex, row sample and [`RowSelector`]. Their cells are then filtered in a fixed
//! order: families, qualifiers, visibility (R4, R10, R11), timestamp range, latest N per column, value, cells per row,
//! strip values. The row limit counts rows that have at least one cell left.

use crate::Reason;
use crate::error::{Error, Result};
use crate::hlc::Hlc;
use crate::ids::FamilyId;
use crate::limits;
use crate::range::{RowRange, TimestampRange};
use crate::resume::CellPosition;
use crate::selector::RowSelector;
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
        /// The exclusive end of the range, or `None` if the range is unbounded.
        end: Option<Bytes>,
    },
    /// Qualifiers that fully match the regular expression (on raw bytes).
    Regex(String),
    /// The listed columns, at most [`limits::READ_RANGES_MAX`], and every column of the families that are not listed.
    Columns(Vec<(FamilyId, Bytes)>),
}

/// How a value is compared. The discriminant is its number in proto/tidemark/storage/v1/read.proto.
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
    /// Values for which `value op operand` holds, compared numerically. A value of an untyped column must be decimal
    /// text, or the read fails.
    Number(CompareOp, Number),
    /// Numbers for which both comparisons hold, such as those of a range.
    Both([(CompareOp, Number); 2]),
    /// A comparison for bool columns. String and untyped columns are compared with the text `true` or `false`.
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
            ValueFilter::Number(..) | ValueFilter::Both(_) => column.is_numeric() || column == ValueType::Bytes,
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
    /// Rows whose attributes or silence satisfy some conditions.
    pub selector: RowSelector,
    /// Maximum number of cells per row.
    pub cells_per_row: Option<u32>,
    /// Return empty values, for counting and existence checks.
    pub strip_values: bool,
    /// Ignore the entries with a greater hlc, whatever their epoch (R26).
    pub as_of: Option<Hlc>,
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
            selector: RowSelector::default(),
            cells_per_row: None,
            strip_values: false,
            as_of: None,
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

    /// True if the ranges ascend and do not overlap, as they do after [`ReadSpec::normalize`].
    pub fn is_normalized(&self) -> bool {
        self.ranges
            .is_sorted_by(|a, b| a.end.as_ref().is_some_and(|end| *end <= b.start))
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
