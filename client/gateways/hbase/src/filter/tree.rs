//! HBase's standard filters, with their state.
//!
//! ```text
//! for each row, unless is_done:
//!   rejects_key                        HBase: filterRowKey
//!   for each cell: code, and then      filterCell
//!     transform or hint                transformCell, getNextCellHint
//!   if judges_rows:                    hasFilterRow
//!     retain, rejects_row              filterRowCells, filterRow
//!   reset
//! ```
//! The two wrappers pass on only some of these calls, as they do in HBase.

use super::budget::Budget;
use super::code::{Code, Hint, cmp_rows};
use super::comparator::Test;
use super::list::List;
use super::rows::{Fuzzy, Prefix, Ranges};
use crate::cell::Cell;
use crate::exception::Result;
use bytes::Bytes;
use std::cmp::Reverse;
use std::collections::BTreeSet;

pub(super) enum Filter {
    All(List),
    Any(List),
    /// An empty list.
    Everything,
    /// `FilterAllFilter`.
    Nothing,
    Skip {
        inner: Box<Filter>,
        is_rejected: bool,
    },
    WhileMatch {
        inner: Box<Filter>,
        is_done: bool,
    },
    Row {
        test: Test,
        is_rejected: bool,
    },
    Family(Test),
    Qualifier(Test),
    Value(Test),
    SingleColumn(SingleColumn),
    ColumnValue {
        column: Column,
        test: Test,
        is_found: bool,
    },
    Dependent(Dependent),
    Prefix(Prefix),
    Ranges(Ranges),
    Fuzzy(Fuzzy),
    Stop {
        last: Bytes,
        reversed: bool,
        is_done: bool,
    },
    Page {
        size: u64,
        rows: u64,
    },
    Random {
        chance: f32,
        is_rejected: bool,
    },
    /// One or more prefixes, sorted.
    ColumnPrefixes(Vec<Bytes>),
    ColumnRange(ColumnRange),
    Pagination(Pagination),
    ColumnCount {
        limit: u64,
        count: u64,
    },
    /// Includes the cells up to the first one, or up to the first with one of these sorted qualifiers.
    FirstKey {
        among: Option<Vec<Bytes>>,
        is_found: bool,
    },
    Timestamps {
        sorted: Vec<i64>,
        can_hint: bool,
    },
    KeyOnly {
        length_as_value: bool,
    },
}

pub(super) struct Column {
    pub(super) family: Bytes,
    pub(super) qualifier: Bytes,
}

/// `SingleColumnValueFilter` and `SingleColumnValueExcludeFilter`.
pub(super) struct SingleColumn {
    pub(super) column: Column,
    pub(super) test: Test,
    pub(super) is_required: bool,
    pub(super) is_latest_only: bool,
    pub(super) excludes_column: bool,
    /// Whether a version has passed, once the column has been found.
    pub(super) has_passed: Option<bool>,
}

/// `DependentColumnFilter`.
pub(super) struct Dependent {
    pub(super) column: Column,
    pub(super) test: Option<Test>,
    pub(super) excludes_column: bool,
    pub(super) timestamps: BTreeSet<i64>,
}

/// `ColumnRangeFilter`.
pub(super) struct ColumnRange {
    pub(super) min: Bytes,
    pub(super) excludes_min: bool,
    /// The exclusive end of the range of qualifiers.
    pub(super) end: Option<Bytes>,
}

/// `ColumnPaginationFilter`, which starts either at an offset or at a qualifier.
pub(super) struct Pagination {
    pub(super) limit: u64,
    pub(super) offset: u64,
    pub(super) start: Bytes,
    pub(super) count: u64,
}

impl Filter {
    /// Whether nothing more can match. Only `ColumnCount` takes that back, when its row ends.
    pub(super) fn is_done(&self) -> bool {
        match self {
            Filter::All(list) => list.filters().any(Filter::is_done),
            Filter::Any(list) => list.filters().all(Filter::is_done),
            Filter::WhileMatch { inner, is_done } => *is_done || inner.is_done(),
            Filter::Prefix(prefix) => prefix.is_done(),
            Filter::Ranges(Ranges { is_done, .. }) | Filter::Fuzzy(Fuzzy { is_done, .. }) => *is_done,
            Filter::Stop { is_done, .. } => *is_done,
            Filter::Page { size, rows } => rows >= size,
            Filter::ColumnCount { limit, count } => count > limit,
            _ => false,
        }
    }

    /// Begins a row, and returns true if the filter rejects the row's key.
    pub(super) fn rejects_key(&mut self, row: &[u8], budget: &mut Budget) -> Result<bool> {
        debug_assert!(!self.is_done(), "a filter that is done cannot begin a row");
        Ok(match self {
            Filter::All(list) => list.all_reject_key(row, budget)?,
            Filter::Any(list) => list.any_reject_key(row, budget)?,
            Filter::WhileMatch { inner, is_done } => set(is_done, inner.rejects_key(row, budget)?),
            Filter::Row { test, is_rejected } => set(is_rejected, !test.passes(row, budget)?),
            Filter::Prefix(prefix) => {
                prefix.begin_row(row);
                prefix.is_done()
            }
            Filter::Ranges(ranges) => {
                ranges.begin_row(row);
                false
            }
            Filter::Stop {
                last,
                reversed,
                is_done,
            } => set(is_done, cmp_rows(row, last, *reversed).is_gt()),
            Filter::Random { chance, is_rejected } => {
                set(is_rejected, chance.is_nan() || rand::random::<f32>() >= *chance)
            }
            _ => false,
        })
    }

    pub(super) fn code(&mut self, cell: &Cell, budget: &mut Budget) -> Result<Code> {
        Ok(match self {
            Filter::All(list) => list.all_code(cell, budget)?,
            Filter::Any(list) => list.any_code(cell, budget)?,
            Filter::Everything | Filter::Page { .. } | Filter::KeyOnly { .. } => Code::Include,
            Filter::Nothing => Code::Skip,
            Filter::Skip {
                inner,
                is_rejected: flag,
            }
            | Filter::WhileMatch { inner, is_done: flag } => {
                let code = inner.code(cell, budget)?;
                *flag |= code != Code::Include;
                code
            }
            Filter::Row { is_rejected, .. } | Filter::Random { is_rejected, .. } => {
                Code::include_if(!*is_rejected, Code::NextFamily)
            }
            Filter::Stop { is_done, .. } => Code::include_if(!*is_done, Code::NextFamily),
            Filter::Family(test) => Code::include_if(test.passes(&cell.family, budget)?, Code::NextFamily),
            Filter::Qualifier(test) => Code::include_if(test.passes(&cell.qualifier, budget)?, Code::Skip),
            Filter::Value(test) => Code::include_if(test.passes(&cell.value, budget)?, Code::Skip),
            Filter::SingleColumn(single) => single.code(cell, budget)?,
            Filter::ColumnValue { column, test, is_found } if column.has(cell) => {
                *is_found = true;
                Code::include_if(test.passes(&cell.value, budget)?, Code::Skip)
            }
            Filter::ColumnValue { is_found: true, .. } => Code::NextFamily,
            Filter::ColumnValue { .. } => Code::NextColumn,
            Filter::Dependent(dependent) => dependent.code(cell, budget)?,
            Filter::Prefix(prefix) => prefix.code(),
            Filter::Ranges(ranges) => ranges.code()?,
            Filter::Fuzzy(fuzzy) => fuzzy.code(&cell.row, budget)?,
            // Like HBase, this tries only the nearest prefix, even if a shorter one would match.
            Filter::ColumnPrefixes(prefixes) => match split_at_qualifier(prefixes, cell) {
                ([.., nearest], _) if cell.qualifier.starts_with(nearest) => Code::Include,
                (_, []) => Code::NextFamily,
                _ => Code::Seek,
            },
            Filter::ColumnRange(range) => range.code(&cell.qualifier),
            Filter::Pagination(pagination) => pagination.code(&cell.qualifier),
            Filter::ColumnCount { limit, count } => {
                *count += 1;
                if count > limit {
                    Code::NextColumn
                } else {
                    Code::IncludeAndNextColumn
                }
            }
            Filter::FirstKey { is_found: true, .. } => Code::NextFamily,
            Filter::FirstKey { among, is_found } => {
                *is_found = (among.as_ref()).is_none_or(|among| among.binary_search(&cell.qualifier).is_ok());
                Code::Include
            }
            Filter::Timestamps { sorted, can_hint } => match sorted.binary_search(&cell.timestamp_ms) {
                Ok(_) => Code::Include,
                Err(0) => Code::NextColumn,
                Err(_) if *can_hint => Code::Seek,
                Err(_) => Code::Skip,
            },
        })
    }

    /// Where to continue after answering [`Code::Seek`] for `cell`.
    pub(super) fn hint(&mut self, cell: &Cell) -> Option<Hint> {
        match self {
            Filter::All(list) => list.all_hint(cell),
            Filter::Any(list) => list.any_hint(cell),
            Filter::Prefix(prefix) => prefix.next_row().map(Hint::Row),
            Filter::Ranges(ranges) => ranges.next_row().map(Hint::Row),
            Filter::Fuzzy(fuzzy) => fuzzy.next_row().map(Hint::Row),
            Filter::ColumnPrefixes(prefixes) => split_at_qualifier(prefixes, cell).1.first().map(Hint::column),
            Filter::ColumnRange(range) => Some(Hint::column(&range.min)),
            Filter::Pagination(pagination) => Some(Hint::column(&pagination.start)),
            Filter::Timestamps { sorted, .. } => {
                let older = &sorted[..sorted.partition_point(|timestamp| *timestamp < cell.timestamp_ms)];
                Some(Hint::Version(cell.qualifier.clone(), Reverse(*older.last()?)))
            }
            _ => None,
        }
    }

    /// Whether an AND list asks it about a cell that another member has excluded, in the hope of a hint.
    pub(super) fn is_hinting(&self) -> bool {
        use Filter::{ColumnPrefixes, ColumnRange, Fuzzy, Prefix, Ranges, Timestamps};
        matches!(
            self,
            Prefix(_) | Ranges(_) | Fuzzy(_) | ColumnPrefixes(_) | ColumnRange(_) | Timestamps { .. }
        )
    }

    /// Changes the cell that it has just included.
    pub(super) fn transform(&self, cell: &mut Cell) {
        match self {
            Filter::All(list) | Filter::Any(list) => {
                let including = list
                    .members
                    .iter()
                    .filter(|member| member.code.is_some_and(Code::includes));
                including.for_each(|member| member.filter.transform(cell));
            }
            Filter::Skip { inner, .. } | Filter::WhileMatch { inner, .. } => inner.transform(cell),
            Filter::KeyOnly { length_as_value: true } => {
                cell.value = Bytes::copy_from_slice(&(cell.value.len() as u32).to_be_bytes());
            }
            Filter::KeyOnly { .. } => cell.value = Bytes::new(),
            _ => {}
        }
    }

    /// Whether it may take back cells at the end of their row.
    pub(super) fn judges_rows(&self) -> bool {
        match self {
            Filter::All(list) | Filter::Any(list) => list.filters().any(Filter::judges_rows),
            Filter::Skip { .. } | Filter::WhileMatch { .. } | Filter::SingleColumn(_) | Filter::Dependent(_) => true,
            Filter::Page { .. } | Filter::Random { .. } | Filter::Nothing => true,
            _ => false,
        }
    }

    /// Removes single cells from a complete row.
    pub(super) fn retain(&self, cells: &mut Vec<Cell>, budget: &mut Budget) -> Result<()> {
        match self {
            Filter::All(list) | Filter::Any(list) => {
                return list.filters().try_for_each(|filter| filter.retain(cells, budget));
            }
            Filter::SingleColumn(single) if single.excludes_column => cells.retain(|cell| !single.column.has(cell)),
            Filter::Dependent(dependent) => cells.retain(|cell| dependent.timestamps.contains(&cell.timestamp_ms)),
            _ => return Ok(()),
        }
        budget.spend(16 * cells.len())
    }

    /// Judges a complete row that has cells. A list stops at the first decisive member, so a later `Page` does not
    /// count the row.
    pub(super) fn rejects_row(&mut self) -> bool {
        match self {
            Filter::All(list) => list.filters_mut().any(Filter::rejects_row),
            Filter::Any(list) => list.filters_mut().all(Filter::rejects_row),
            Filter::Nothing => true,
            Filter::WhileMatch { inner, is_done } => {
                let is_rejected = inner.rejects_row();
                *is_done |= is_rejected;
                is_rejected
            }
            Filter::Skip { is_rejected, .. } | Filter::Row { is_rejected, .. } => *is_rejected,
            Filter::Random { is_rejected, .. } => *is_rejected,
            Filter::SingleColumn(single) => single.has_passed.map_or(single.is_required, |has_passed| !has_passed),
            Filter::Prefix(prefix) => !prefix.is_match,
            Filter::Fuzzy(fuzzy) => fuzzy.is_match == Some(false),
            Filter::Page { size, rows } => {
                *rows += 1;
                rows > size
            }
            _ => false,
        }
    }

    pub(super) fn reset(&mut self) {
        match self {
            Filter::All(list) | Filter::Any(list) => list.reset(),
            Filter::Skip { inner, is_rejected } => {
                inner.reset();
                *is_rejected = false;
            }
            Filter::WhileMatch { inner, .. } => inner.reset(),
            Filter::Row { is_rejected, .. } | Filter::Random { is_rejected, .. } => *is_rejected = false,
            Filter::SingleColumn(single) => single.has_passed = None,
            Filter::ColumnValue { is_found, .. } | Filter::FirstKey { is_found, .. } => *is_found = false,
            Filter::Dependent(dependent) => dependent.timestamps.clear(),
            Filter::Prefix(prefix) => prefix.is_match = false,
            Filter::Fuzzy(fuzzy) => fuzzy.is_match = None,
            Filter::Pagination(Pagination { count, .. }) | Filter::ColumnCount { count, .. } => *count = 0,
            _ => {}
        }
    }

    /// Whether it needs a family to judge a row. It sees the other families only after it has accepted the row.
    pub(super) fn needs_family(&self, family: &[u8]) -> bool {
        match self {
            Filter::All(list) | Filter::Any(list) => list.filters().any(|filter| filter.needs_family(family)),
            Filter::Skip { inner, .. } | Filter::WhileMatch { inner, .. } => inner.needs_family(family),
            Filter::SingleColumn(single) => !single.is_required || single.column.family == family,
            Filter::ColumnValue { column, .. } => column.family == family,
            _ => true,
        }
    }
}

impl Column {
    fn has(&self, cell: &Cell) -> bool {
        self.qualifier == cell.qualifier && self.family == cell.family
    }
}

impl SingleColumn {
    fn code(&mut self, cell: &Cell, budget: &mut Budget) -> Result<Code> {
        let is_decided = self
            .has_passed
            .is_some_and(|has_passed| has_passed || self.is_latest_only);
        if !is_decided && self.column.has(cell) {
            self.has_passed = Some(self.test.passes(&cell.value, budget)?);
        }
        let has_failed = self.is_latest_only && self.has_passed == Some(false);
        Ok(Code::include_if(!has_failed, Code::NextFamily))
    }
}

impl Dependent {
    fn code(&mut self, cell: &Cell, budget: &mut Budget) -> Result<Code> {
        if !self.column.has(cell) {
            return Ok(Code::Include);
        }
        if let Some(test) = &mut self.test
            && !test.passes(&cell.value, budget)?
        {
            return Ok(Code::Skip);
        }
        budget.hold(2 * size_of::<i64>())?;
        self.timestamps.insert(cell.timestamp_ms);
        Ok(Code::include_if(!self.excludes_column, Code::Skip))
    }
}

impl ColumnRange {
    fn code(&self, qualifier: &Bytes) -> Code {
        if *qualifier < self.min {
            Code::Seek
        } else if self.excludes_min && *qualifier == self.min {
            Code::NextColumn
        } else {
            Code::include_if(self.end.as_ref().is_none_or(|end| qualifier < end), Code::NextFamily)
        }
    }
}

impl Pagination {
    fn code(&mut self, qualifier: &Bytes) -> Code {
        if self.count >= self.offset + self.limit {
            return Code::NextFamily;
        }
        if self.count == 0 && *qualifier < self.start {
            return Code::Seek;
        }
        self.count += 1;
        if self.count > self.offset {
            Code::IncludeAndNextColumn
        } else {
            Code::NextColumn
        }
    }
}

/// The prefixes up to the cell's qualifier, and those after it.
fn split_at_qualifier<'a>(prefixes: &'a [Bytes], cell: &Cell) -> (&'a [Bytes], &'a [Bytes]) {
    prefixes.split_at(prefixes.partition_point(|prefix| *prefix <= cell.qualifier))
}

fn set(flag: &mut bool, value: bool) -> bool {
    *flag = value;
    value
}
