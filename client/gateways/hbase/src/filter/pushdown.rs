//! [`Pushdown`]: the cells that a read can leave in Tidemark without changing its result.
//!
//! The matcher still applies the whole query, so reading more than this is always correct.

use super::comparator::{Comparator, Test};
use super::query::{ALL_TIME, Columns, Query};
use super::rows::successor;
use super::tree::Filter;
use crate::pb::CompareType;
use bytes::Bytes;
use std::collections::BTreeSet;
use std::ops::Range;
use tidemark_base::RowRange;
use tidemark_client::CompareOp;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Pushdown {
    /// The qualifiers of each family. An empty set means the whole family, and an empty map all families.
    pub(crate) columns: Columns,
    /// A range of qualifiers, in every family.
    pub(crate) qualifiers: RowRange,
    pub(crate) time_ms: Range<i64>,
    /// The newest versions of each column within `time_ms`.
    pub(crate) latest: Option<u32>,
    /// Whether the read needs only the first cell of each row in HBase's order, among the cells that `columns` and
    /// `time_ms` select.
    pub(crate) is_first_cell_only: bool,
    /// The filter accepts no other rows.
    pub(crate) rows: RowRange,
    /// The filter accepts at most this many rows.
    pub(crate) rows_max: u64,
    /// The filter accepts no row that lacks such a cell.
    pub(crate) required_value: Option<RequiredValue>,
    /// The matcher would return all of these cells, unchanged.
    pub(crate) is_complete: bool,
}

/// A cell for which `value op operand` holds, bytewise.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RequiredValue {
    /// The family and the qualifier. `None` is any selected column.
    pub(crate) column: Option<(Bytes, Bytes)>,
    pub(crate) op: CompareOp,
    pub(crate) operand: Bytes,
}

impl Pushdown {
    pub(super) fn new(query: &Query, filter: &Filter) -> Pushdown {
        let mut pushdown = Pushdown {
            columns: query.columns.clone(),
            qualifiers: RowRange::all(),
            time_ms: ALL_TIME,
            latest: None,
            is_first_cell_only: false,
            rows: RowRange::all(),
            rows_max: u64::MAX,
            required_value: None,
            is_complete: false,
        };
        if must_see_all_rows(filter) {
            pushdown.columns.values_mut().for_each(BTreeSet::clear);
            return pushdown;
        }
        let mut times: Vec<&Range<i64>> = query.columns.keys().map(|family| query.time_of(family)).collect();
        if times.is_empty() {
            times.extend(query.family_times.values().chain([&query.time]));
        }
        let (start, end) = (times.iter().map(|time| time.start), times.iter().map(|time| time.end));
        pushdown.time_ms = start.min().unwrap_or(0)..end.max().unwrap_or(i64::MAX);
        let is_time_exact = times.iter().all(|time| **time == pushdown.time_ms);
        // Clients ask for all versions with Java's largest int.
        let is_limited = is_time_exact && query.versions < i32::MAX as u32;
        pushdown.latest = (is_limited && ignores_old_versions(filter)).then_some(query.versions);

        let mut required = Vec::new();
        flatten(filter, &mut required);
        let is_first_key = |filter: &&Filter| matches!(filter, Filter::FirstKey { among: None, .. });
        let keeps_cells = |filter: &&Filter| matches!(filter, Filter::KeyOnly { .. } | Filter::Everything);
        pushdown.is_first_cell_only = (is_time_exact && query.offset == 0)
            && (query.is_existence_only || required.iter().any(is_first_key))
            && required
                .iter()
                .all(|filter| is_first_key(filter) || keeps_cells(filter));
        pushdown.narrow(&required, query.reversed);
        pushdown.required_value = required_value(&required);
        pushdown.is_complete = matches!(filter, Filter::Everything)
            && (is_time_exact && query.offset == 0 && query.limit.is_none() && !query.is_existence_only);
        pushdown
    }

    /// Applies the filters that every cell must pass.
    fn narrow(&mut self, required: &[&Filter], reversed: bool) {
        // A member of an AND list also sees the cells that later members exclude.
        let stateless = required.iter().take_while(|filter| every_leaf(filter, is_stateless));
        for filter in stateless {
            let range = match filter {
                Filter::ColumnRange(range) => RowRange {
                    start: range.min.clone(),
                    end: range.end.clone(),
                },
                Filter::ColumnPrefixes(prefixes) if prefixes.len() == 1 => RowRange::prefix(&prefixes[0]),
                _ => continue,
            };
            self.qualifiers = self.qualifiers.intersect(&range);
        }
        for filter in required {
            let range = match filter {
                Filter::Prefix(prefix) => RowRange::prefix(&prefix.prefix),
                Filter::Ranges(ranges) => ranges.hull(),
                Filter::Row { test, .. } => passing_rows(test),
                Filter::Stop { last, .. } => RowRange {
                    start: if reversed { last.clone() } else { Bytes::new() },
                    end: (!reversed).then(|| successor(last)),
                },
                Filter::Page { size, .. } => {
                    self.rows_max = self.rows_max.min(*size);
                    continue;
                }
                _ => continue,
            };
            self.rows = self.rows.intersect(&range);
        }
    }
}

/// A range with all keys that pass the test.
fn passing_rows(test: &Test) -> RowRange {
    let equal = match &test.comparator {
        Comparator::Binary(key) => RowRange::row(key),
        Comparator::Prefix(prefix) => RowRange::prefix(prefix),
        _ => return RowRange::all(),
    };
    let (start, end) = match test.op {
        CompareType::Less => (Bytes::new(), Some(equal.start)),
        CompareType::LessOrEqual => (Bytes::new(), equal.end),
        CompareType::Equal => (equal.start, equal.end),
        CompareType::GreaterOrEqual => (equal.start, None),
        CompareType::Greater => (equal.end.unwrap_or(equal.start), None),
        CompareType::NotEqual | CompareType::NoOp => (Bytes::new(), None),
    };
    RowRange { start, end }
}

/// The first comparison that a row must pass, if leaving out the other rows changes nothing for the rest.
fn required_value(required: &[&Filter]) -> Option<RequiredValue> {
    // HBase does not judge a row whose only essential cells are excluded, and returns its other families.
    let is_plain = |filter: &&Filter| match filter {
        Filter::SingleColumn(single) => !single.excludes_column,
        _ => is_stateless(filter),
    };
    if !required.iter().all(is_plain) {
        return None;
    }
    // A PageFilter also counts the rows that later members reject.
    let mut uncounted = required.iter().take_while(|it| !matches!(it, Filter::Page { .. }));
    uncounted.find_map(|filter| {
        let (test, column) = match filter {
            Filter::Value(test) => (test, None),
            Filter::SingleColumn(single) if single.is_required => (&single.test, Some(&single.column)),
            _ => return None,
        };
        let Comparator::Binary(operand) = &test.comparator else {
            return None;
        };
        let op = match test.op {
            CompareType::Less => CompareOp::Less,
            CompareType::LessOrEqual => CompareOp::LessOrEqual,
            CompareType::Equal => CompareOp::Equal,
            CompareType::NotEqual => CompareOp::NotEqual,
            CompareType::GreaterOrEqual => CompareOp::GreaterOrEqual,
            CompareType::Greater => CompareOp::Greater,
            CompareType::NoOp => return None,
        };
        let column = column.map(|column| (column.family.clone(), column.qualifier.clone()));
        let operand = operand.clone();
        Some(RequiredValue { column, op, operand })
    })
}

/// Whether a row can affect later rows even though none of its cells is returned.
pub(super) fn must_see_all_rows(filter: &Filter) -> bool {
    match filter {
        Filter::All(list) | Filter::Any(list) => list.filters().any(must_see_all_rows),
        Filter::Skip { inner, .. } => must_see_all_rows(inner),
        Filter::WhileMatch { .. } | Filter::ColumnCount { .. } => true,
        _ => false,
    }
}

/// The members of nested AND lists, in order.
fn flatten<'a>(filter: &'a Filter, required: &mut Vec<&'a Filter>) {
    match filter {
        Filter::All(list) => list.filters().for_each(|member| flatten(member, required)),
        _ => required.push(filter),
    }
}

/// A wrapper counts as a leaf.
fn every_leaf(filter: &Filter, holds: fn(&Filter) -> bool) -> bool {
    match filter {
        Filter::All(list) | Filter::Any(list) => list.filters().all(|member| every_leaf(member, holds)),
        _ => holds(filter),
    }
}

/// Whether its answer for a cell depends only on the row, family and qualifier of that cell.
fn tests_names(filter: &Filter) -> bool {
    use Filter::{ColumnPrefixes, ColumnRange, Everything, Family, Fuzzy, KeyOnly, Page, Prefix, Qualifier};
    use Filter::{Random, Ranges, Row, Stop};
    matches!(filter, Row { .. } | Prefix(_) | Ranges(_) | Fuzzy(_) | Stop { .. })
        || matches!(filter, Family(_) | Qualifier(_) | ColumnPrefixes(_) | ColumnRange(_))
        || matches!(filter, Everything | KeyOnly { .. } | Page { .. } | Random { .. })
}

/// Whether its answer for a cell is independent of the row's other cells.
fn is_stateless(filter: &Filter) -> bool {
    tests_names(filter) || matches!(filter, Filter::Value(_) | Filter::Timestamps { .. })
}

/// HBase counts versions after the filter, so a filter that excludes one version can bring out an older one. These
/// cannot, and they learn nothing from older versions. The two kinds do not mix: `FirstKey` ends a family at its second
/// cell, which is either an older version or the column that `SingleColumn` tests.
fn ignores_old_versions(filter: &Filter) -> bool {
    let is_first_key = |leaf: &Filter| tests_names(leaf) || matches!(leaf, Filter::FirstKey { .. });
    let is_single = |leaf: &Filter| tests_names(leaf) || matches!(leaf, Filter::SingleColumn(it) if it.is_latest_only);
    every_leaf(filter, is_first_key) || every_leaf(filter, is_single)
}
