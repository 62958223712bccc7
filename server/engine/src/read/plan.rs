//! Compiles a read filter into a plan: sorted families, compiled regular expressions and seek hints.

use crate::api::error::EngineError;
use crate::read::pattern::Pattern;
use crate::read::values::Values;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tidemark_base::codec::compare_names;
use tidemark_base::range::prefix_end;
use tidemark_base::read::{QualifierFilter, ReadFilter};
use tidemark_base::{FamilyId, FamilySettings, Hlc, TableSchema, TimestampRange};
use xxhash_rust::xxh3::xxh3_64;

/// A compiled [`ReadFilter`], with the schema's families that it selects.
pub(crate) struct Plan {
    /// Selected families in key order.
    pub(crate) families: Vec<FamilySettings>,
    /// Indexes into `families` in name order, which is the order of results.
    pub(crate) by_name: Vec<usize>,
    pub(crate) qualifiers: Qualifiers,
    pub(crate) timestamps: TimestampRange,
    pub(crate) latest: Option<u32>,
    pub(crate) values: Values,
    row_regex: Option<Pattern>,
    row_sample_per_million: Option<u32>,
    pub(crate) cells_per_row: Option<u32>,
    pub(crate) strip_values: bool,
    /// Entries with a greater hlc are ignored.
    pub(crate) as_of: Hlc,
}

/// The qualifier filter.
#[derive(Clone)]
pub(crate) enum Qualifiers {
    Any,
    /// Selects exactly these qualifiers, which are sorted and deduplicated.
    Exact(Vec<Bytes>),
    /// `[start, end)`. Prefix filters compile to this too.
    Range {
        start: Bytes,
        end: Option<Bytes>,
    },
    Regex(Arc<Pattern>),
    /// Selects qualifiers like `Exact`, but per family. Other families are read whole.
    Columns(BTreeMap<FamilyId, Vec<Bytes>>),
}

/// What the scanner does with a column.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Column<'a> {
    /// Read it.
    Selected,
    /// Skip to this greater qualifier.
    SkipTo(&'a [u8]),
    /// Skip this column.
    Next,
    /// Skip the rest of the family.
    Done,
}

impl Plan {
    /// Compiles a filter. Fails with [`EngineError::Pattern`] if a regular expression is malformed or too large.
    pub(crate) fn new(filter: &ReadFilter, schema: Option<&TableSchema>) -> Result<Plan, EngineError> {
        assert!(filter.selector.selects_all(), "a SelectedRead must take the selector");
        let selected = |id: FamilyId| filter.families.as_ref().is_none_or(|list| list.contains(&id));
        let mut families: Vec<FamilySettings> = schema
            .map(|schema| schema.families.iter().filter(|f| selected(f.id)).cloned().collect())
            .unwrap_or_default();
        families.sort_by_key(|f| f.id);
        let mut by_name: Vec<usize> = (0..families.len()).collect();
        by_name.sort_by_key(|at| &families[*at].name);
        Ok(Plan {
            families,
            by_name,
            qualifiers: Qualifiers::new(&filter.qualifier)?,
            timestamps: filter.timestamps,
            latest: filter.latest,
            values: Values::new(&filter.value)?,
            row_regex: filter.row_regex.as_deref().map(Pattern::new).transpose()?,
            row_sample_per_million: filter.row_sample_per_million,
            cells_per_row: filter.cells_per_row,
            strip_values: filter.strip_values,
            as_of: filter.as_of.unwrap_or(Hlc::MAX),
        })
    }

    /// True if the row passes the row filters.
    pub(crate) fn matches_row(&self, row: &[u8]) -> Result<bool, EngineError> {
        let is_sampled = self.row_sample_per_million.is_none_or(|n| in_sample(row, n));
        match &self.row_regex {
            Some(pattern) if is_sampled => pattern.is_match(row),
            _ => Ok(is_sampled),
        }
    }

    /// True if a cell's row and value do not decide whether it matches.
    pub(crate) fn ignores_rows_and_values(&self) -> bool {
        self.row_regex.is_none() && self.row_sample_per_million.is_none() && self.values.is_any()
    }

    /// True if no cell can match.
    pub(crate) fn matches_nothing(&self) -> bool {
        self.families.is_empty() || self.latest == Some(0) || self.cells_per_row == Some(0)
    }
}

impl Qualifiers {
    fn new(filter: &QualifierFilter) -> Result<Qualifiers, EngineError> {
        Ok(match filter {
            QualifierFilter::Any => Qualifiers::Any,
            QualifierFilter::Exact(list) => {
                let mut list = list.clone();
                list.sort();
                list.dedup();
                Qualifiers::Exact(list)
            }
            QualifierFilter::Prefix(prefix) => Qualifiers::Range {
                start: prefix.clone(),
                end: prefix_end(prefix).map(Bytes::from),
            },
            QualifierFilter::Range { start, end } => Qualifiers::Range {
                start: start.clone(),
                end: end.clone(),
            },
            QualifierFilter::Regex(source) => Qualifiers::Regex(Arc::new(Pattern::new(source)?)),
            QualifierFilter::Columns(list) => {
                let mut families: BTreeMap<FamilyId, Vec<Bytes>> = BTreeMap::new();
                for (family, qualifier) in list.iter().collect::<BTreeSet<_>>() {
                    families.entry(*family).or_default().push(qualifier.clone());
                }
                Qualifiers::Columns(families)
            }
        })
    }

    /// The only qualifiers of a family that can match, if the filter names them.
    pub(crate) fn named(&self, family: FamilyId) -> Option<&[Bytes]> {
        match self {
            Qualifiers::Exact(list) => Some(&list[..]),
            Qualifiers::Columns(families) => families.get(&family).map(|list| &list[..]),
            Qualifiers::Any | Qualifiers::Range { .. } | Qualifiers::Regex(_) => None,
        }
    }

    /// Decides what to do with a column.
    pub(crate) fn check(&self, family: FamilyId, qualifier: &[u8]) -> Result<Column<'_>, EngineError> {
        Ok(match self {
            Qualifiers::Any => Column::Selected,
            Qualifiers::Exact(list) => check_list(list, qualifier),
            Qualifiers::Columns(families) => {
                let list = families.get(&family);
                list.map_or(Column::Selected, |list| check_list(list, qualifier))
            }
            Qualifiers::Range { start, end } => {
                if qualifier < &start[..] {
                    Column::SkipTo(start)
                } else if end.as_ref().is_some_and(|end| qualifier >= &end[..]) {
                    Column::Done
                } else {
                    Column::Selected
                }
            }
            Qualifiers::Regex(regex) if regex.is_match(qualifier)? => Column::Selected,
            Qualifiers::Regex(_) => Column::Next,
        })
    }

    /// False if a column need not be loaded. If the check fails, so will the one that decides on the column's cells.
    pub(crate) fn may_select(&self, family: FamilyId, qualifier: &[u8]) -> bool {
        !self
            .check(family, qualifier)
            .is_ok_and(|column| column != Column::Selected)
    }
}

fn check_list<'a>(sorted: &'a [Bytes], qualifier: &[u8]) -> Column<'a> {
    match sorted.binary_search_by(|q| compare_names(q, qualifier)) {
        Ok(_) => Column::Selected,
        Err(at) => sorted.get(at).map_or(Column::Done, |next| Column::SkipTo(next)),
    }
}

/// True if the row belongs to a sample of `per_million` rows in a million. Depends only on the row key.
pub fn in_sample(row: &[u8], per_million: u32) -> bool {
    xxh3_64(row) % 1_000_000 < u64::from(per_million)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exact_and_range_qualifiers_give_seek_hints() {
        let exact = Qualifiers::new(&QualifierFilter::Exact(vec!["m".into(), "b".into()])).unwrap();
        assert_eq!(exact.check(FamilyId(1), b"a").unwrap(), Column::SkipTo(b"b"));
        assert_eq!(exact.check(FamilyId(1), b"b").unwrap(), Column::Selected);
        assert_eq!(exact.check(FamilyId(1), b"c").unwrap(), Column::SkipTo(b"m"));
        assert_eq!(exact.check(FamilyId(1), b"n").unwrap(), Column::Done);
        let prefix = Qualifiers::new(&QualifierFilter::Prefix("ab".into())).unwrap();
        assert_eq!(prefix.check(FamilyId(1), b"aa").unwrap(), Column::SkipTo(b"ab"));
        assert_eq!(prefix.check(FamilyId(1), b"abz").unwrap(), Column::Selected);
        assert_eq!(prefix.check(FamilyId(1), b"ac").unwrap(), Column::Done);
    }
}
