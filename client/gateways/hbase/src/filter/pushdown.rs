//! [`Pushdown`]: the cells that a read can leave in Tidemark without changing its result.
//!
//! The matcher still applies the whole query, so reading more than this is always correct.

use super::query::{ALL_TIME, Columns, Query};
use super::rows::successor;
use super::tree::Filter;
use bytes::Bytes;
use std::collections::BTreeSet;
use std::ops::Range;
use tidemark_base::RowRange;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Pushdown {
    /// The qualifiers of each family. An empty set means the whole family, and an empty map all families.
    pub(crate) columns: Columns,
    /// A range of qualifiers, in every family.
    pub(crate) qualifiers: RowRange,
    pub(crate) time_ms: Range<i64>,
    /// The newest versions of each column within `time_ms`.
    pub(crate) latest: Option<u32>,
    /// Of the cells that `columns` and `time_ms` select, only the first of each row in HBase's order is needed.
    pub(crate) is_first_cell_only: bool,
    /// The filter accepts no other rows.
    pub(crate) rows: RowRange,
    /// The filter accepts at most this many rows.
    pub(crate) rows_max: u64,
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
        pushdown.latest = (is_limited && every_leaf(filter, ignores_old_versions)).then_some(query.versions);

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
/// cannot, and they learn nothing from older versions.
fn ignores_old_versions(filter: &Filter) -> bool {
    match filter {
        Filter::FirstKey { .. } => true,
        Filter::SingleColumn(single) => single.is_latest_only,
        _ => tests_names(filter),
    }
}
