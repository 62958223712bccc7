//! Evaluates a [`RowSelector`], and the attribute by which an aggregate groups its rows.
//!
//! ```text
//! for each batch of rows:
//!   read the attributes       keep the rows that satisfy all conditions
//!   read the recent readings  drop the rows that have one, if the selector asks for silent rows
//!   read the grouping column  remember the group of each row
//!   read the cells            an ordinary read of the remaining rows, which seeks past all others
//! ```
//! Each step reads its own snapshot, and has ended before the next step begins. The first batch is small, because a
//! caller may want only one page.

use crate::api::{Access, CancelCheck, CellCursor, EngineError, RowReader};
use crate::read::digest::aggregate_cursor;
use crate::read::values::AnyOf;
use bytes::Bytes;
use std::sync::Arc;
use tidemark_base::aggregate::{Accumulator, Decoding, Summary, Values};
use tidemark_base::limits::ROW_BYTES_MAX;
use tidemark_base::read::QualifierFilter;
use tidemark_base::rollup::UNGROUPED_ROW;
use tidemark_base::selector::{Attribute, RowSelector, Silence};
use tidemark_base::value::Number;
use tidemark_base::{CellRef, FamilyId, ReadFilter, ReadSpec, RowRange, TableSchema, TimestampRange, ValueType};

/// The size of the first batch. Each further batch is twice as large, up to the maximum.
const BATCH_ROWS_MIN: usize = 16;
/// The most rows in one batch. Their row keys take at most 8 MiB.
const BATCH_ROWS_MAX: usize = 2_048;

/// Some selected rows.
struct Batch {
    /// The ranges of the selected rows, ascending. There may be none.
    ranges: Vec<RowRange>,
    /// The rows that have a value in the grouping column, ascending.
    groups: Vec<RowGroup>,
}

struct RowGroup {
    row: Bytes,
    group: Bytes,
}

/// A read whose rows are chosen batch by batch.
pub(crate) struct SelectedRead<'a> {
    reader: &'a dyn RowReader,
    schema: Option<Arc<TableSchema>>,
    now_micros: i64,
    access: Access<'a>,
    selector: RowSelector,
    /// One for each of the selector's conditions on attributes.
    tests: Vec<AnyOf>,
    /// The read without its selector. Its ranges are the rows that remain, so no range means no row.
    rest: ReadSpec,
    batch_rows: usize,
}

impl<'a> SelectedRead<'a> {
    pub(crate) fn new(
        reader: &'a dyn RowReader,
        schema: Option<Arc<TableSchema>>,
        spec: &ReadSpec,
        now_micros: i64,
        access: Access<'a>,
    ) -> Result<SelectedRead<'a>, EngineError> {
        debug_assert!(spec.is_normalized(), "the ranges overlap or do not ascend");
        if matches!(access, Access::InMemory) {
            return Err(EngineError::NotInMemory("a selector may search many rows".to_owned()));
        }
        let mut rest = spec.clone();
        let selector = std::mem::take(&mut rest.filter.selector);
        if rest.ranges.is_empty() {
            rest.ranges.push(RowRange::all());
        }
        let conditions = selector.attributes.iter();
        let tests = conditions.map(|condition| AnyOf::new(&condition.any_of));
        Ok(SelectedRead {
            reader,
            schema,
            now_micros,
            access,
            tests: tests.collect::<Result<_, _>>()?,
            selector,
            rest,
            batch_rows: BATCH_ROWS_MIN,
        })
    }

    /// The cells of the selected rows.
    pub(crate) fn into_cursor(mut self) -> Result<SelectedCursor<'a>, EngineError> {
        let mut cells = None;
        // The caller already has a part of this row, so it gets the rest even if the row's attributes have changed.
        if let Some((row, position)) = self.rest.resume_after.take() {
            let spec = ReadSpec {
                resume_after: Some((row.clone(), position)),
                ..self.spec_for(vec![RowRange::row(&row)])
            };
            cells = Some(self.reader.read_with(&spec, self.now_micros, self.access)?);
            self.rest.ranges = intersect(&self.rest.ranges, &self.rows_after(&row));
            self.count_row();
        }
        Ok(SelectedCursor {
            is_resumed_row: cells.is_some(),
            read: self,
            cells,
            earlier_bytes: 0,
        })
    }

    /// Adds the cells of the selected rows to `out`, under their groups if `out` groups by an attribute.
    pub(crate) fn aggregate(
        mut self,
        out: &mut dyn Accumulator,
        should_continue: CancelCheck<'_>,
    ) -> Result<(), EngineError> {
        let grouping = out.by_attribute().cloned();
        if self.rest.rows_limit.is_some() {
            assert!(grouping.is_none(), "only a count has a row limit");
            return aggregate_cursor(&mut self.into_cursor()?, out);
        }
        while let Some(first) = self.rest.ranges.first() {
            if grouping.is_none() && out.needs(&first.start).is_none() {
                break;
            }
            let Batch { ranges, groups } = self.next_batch(grouping.as_ref())?;
            if ranges.is_empty() {
                continue;
            }
            let spec = self.spec_for(ranges);
            if grouping.is_some() {
                let mut grouped = Grouped { groups, out };
                self.reader
                    .aggregate(&spec, self.now_micros, &mut grouped, should_continue)?;
            } else {
                self.reader.aggregate(&spec, self.now_micros, out, should_continue)?;
            }
        }
        Ok(())
    }

    /// Takes the next batch out of the remaining rows.
    fn next_batch(&mut self, grouping: Option<&Attribute>) -> Result<Batch, EngineError> {
        debug_assert!(!self.rest.ranges.is_empty(), "no rows remain");
        let mut ranges = self.rest.ranges.clone();
        // The row at which a step has stopped because its list was full. The batch ends there.
        let mut last_row = None;
        if !self.selector.attributes.is_empty() {
            let rows = self.matching_rows(&ranges)?;
            last_row = rows.get(self.batch_rows - 1).cloned();
            ranges = rows.iter().map(|row| RowRange::row(row)).collect();
            ranges.sort_by(|a, b| a.start.cmp(&b.start));
        }
        if let Some(silence) = &self.selector.silence {
            let mut rows = self.reporting_rows(&ranges, silence)?;
            last_row = rows.get(self.batch_rows - 1).cloned().or(last_row);
            rows.sort();
            ranges = without_rows(ranges, &rows);
        }
        let mut groups = Vec::new();
        if let Some(attribute) = grouping {
            if let Some(row) = &last_row {
                ranges = intersect(&ranges, &self.rows_through(row));
            }
            groups = self.groups(&ranges, attribute)?;
            last_row = groups
                .get(self.batch_rows - 1)
                .map(|last| last.row.clone())
                .or(last_row);
        }
        match last_row {
            Some(row) => {
                ranges = intersect(&ranges, &self.rows_through(&row));
                self.rest.ranges = intersect(&self.rest.ranges, &self.rows_after(&row));
            }
            None => self.rest.ranges.clear(),
        }
        self.batch_rows = (2 * self.batch_rows).min(BATCH_ROWS_MAX);
        Ok(Batch { ranges, groups })
    }

    /// The first rows whose attributes satisfy all conditions, in the direction of the read.
    fn matching_rows(&self, ranges: &[RowRange]) -> Result<Vec<Bytes>, EngineError> {
        let conditions = &self.selector.attributes;
        let filter = self.newest_of(conditions.iter().map(|condition| &condition.attribute));
        let mut rows = Vec::new();
        let mut satisfied = 0;
        self.for_each_cell(ranges, filter, |cell, is_row_start| {
            if is_row_start {
                satisfied = 0;
            }
            let Some(family) = self.schema.as_ref().and_then(|schema| schema.family(cell.family)) else {
                return Ok(true);
            };
            for (condition, test) in conditions.iter().zip(&self.tests) {
                let attribute = &condition.attribute;
                let is_compared = attribute.family == cell.family && attribute.qualifier == cell.qualifier;
                if is_compared && test.matches(family, cell.qualifier, cell.value)? {
                    satisfied += 1;
                }
            }
            if satisfied == conditions.len() {
                rows.push(Bytes::copy_from_slice(cell.row));
            }
            Ok(rows.len() < self.batch_rows)
        })?;
        Ok(rows)
    }

    /// The first rows that are not silent, in the direction of the read.
    fn reporting_rows(&self, ranges: &[RowRange], silence: &Silence) -> Result<Vec<Bytes>, EngineError> {
        let filter = ReadFilter {
            families: Some(silence.families.clone()),
            qualifier: QualifierFilter::Any,
            timestamps: TimestampRange {
                from: silence.since_micros,
                to: i64::MAX,
            },
            cells_per_row: Some(1),
            ..self.newest_of([])
        };
        let mut rows = Vec::new();
        self.for_each_cell(ranges, filter, |cell, _| {
            rows.push(Bytes::copy_from_slice(cell.row));
            Ok(rows.len() < self.batch_rows)
        })?;
        Ok(rows)
    }

    /// The first rows that have the attribute, with its value as text.
    fn groups(&self, ranges: &[RowRange], attribute: &Attribute) -> Result<Vec<RowGroup>, EngineError> {
        let Some(family) = self.schema.as_ref().and_then(|schema| schema.family(attribute.family)) else {
            return Ok(Vec::new());
        };
        let column = family.types.column(&attribute.qualifier);
        let mut groups = Vec::new();
        let mut buffer = Vec::new();
        self.for_each_cell(ranges, self.newest_of([attribute]), |cell, _| {
            let (value_type, value) = column.read(cell.value, &mut buffer);
            groups.push(RowGroup {
                row: Bytes::copy_from_slice(cell.row),
                group: group_name(value_type, value),
            });
            Ok(groups.len() < self.batch_rows)
        })?;
        Ok(groups)
    }

    /// A filter for the newest cell of each attribute, in the rows that the read's other row filters select.
    fn newest_of<'c>(&self, attributes: impl IntoIterator<Item = &'c Attribute>) -> ReadFilter {
        let column = |attribute: &Attribute| (attribute.family, attribute.qualifier.clone());
        let columns = Vec::from_iter(attributes.into_iter().map(column));
        let own = &self.rest.filter;
        ReadFilter {
            families: Some(columns.iter().map(|(family, _)| *family).collect()),
            qualifier: QualifierFilter::Columns(columns),
            latest: Some(1),
            row_regex: own.row_regex.clone(),
            row_sample_per_million: own.row_sample_per_million,
            as_of: own.as_of,
            ..ReadFilter::default()
        }
    }

    /// Passes each cell to `each`, and whether the cell is the first of its row, until `each` returns false.
    fn for_each_cell(
        &self,
        ranges: &[RowRange],
        filter: ReadFilter,
        mut each: impl FnMut(CellRef<'_>, bool) -> Result<bool, EngineError>,
    ) -> Result<(), EngineError> {
        // To the engine, no range would mean every row.
        if ranges.is_empty() {
            return Ok(());
        }
        let spec = ReadSpec {
            ranges: ranges.to_vec(),
            reverse: self.rest.reverse,
            filter,
            ..ReadSpec::default()
        };
        let mut cells = self.reader.read_with(&spec, self.now_micros, self.access)?;
        while cells.advance()? && each(cells.cell(), cells.is_row_start())? {}
        Ok(())
    }

    fn spec_for(&self, ranges: Vec<RowRange>) -> ReadSpec {
        ReadSpec {
            ranges,
            reverse: self.rest.reverse,
            filter: self.rest.filter.clone(),
            rows_limit: self.rest.rows_limit,
            resume_after: None,
        }
    }

    /// The rows that follow `row` in the direction of the read.
    fn rows_after(&self, row: &[u8]) -> RowRange {
        let row = RowRange::row(row);
        if self.rest.reverse {
            RowRange {
                start: Bytes::new(),
                end: Some(row.start),
            }
        } else {
            RowRange {
                start: row.end.unwrap_or_default(),
                end: None,
            }
        }
    }

    /// All other rows.
    fn rows_through(&self, row: &[u8]) -> RowRange {
        let RowRange { start, end } = RowRange::row(row);
        if self.rest.reverse {
            RowRange { start, end: None }
        } else {
            let start = Bytes::new();
            RowRange { start, end }
        }
    }

    fn count_row(&mut self) {
        self.rest.rows_limit = self.rest.rows_limit.map(|limit| limit.saturating_sub(1));
    }
}

fn intersect(ranges: &[RowRange], bounds: &RowRange) -> Vec<RowRange> {
    let inside = ranges.iter().map(|range| range.intersect(bounds));
    inside.filter(|range| !range.is_empty()).collect()
}

/// Cuts rows out of ranges. Both lists ascend, and each row lies in a range.
fn without_rows(ranges: Vec<RowRange>, rows: &[Bytes]) -> Vec<RowRange> {
    let mut kept = Vec::new();
    let mut rows = rows.iter().peekable();
    for mut range in ranges {
        while let Some(row) = rows.next_if(|row| range.contains(row)) {
            let after = RowRange::row(row).end.unwrap_or_default();
            let start = std::mem::replace(&mut range.start, after);
            let end = Some(row.clone());
            kept.push(RowRange { start, end });
        }
        kept.push(range);
    }
    kept.retain(|range| !range.is_empty());
    kept
}

/// The name of the group of an attribute's value. A rollup gives its rows the same names.
fn group_name(value_type: ValueType, value: &[u8]) -> Bytes {
    let name = match value_type {
        ValueType::Bytes | ValueType::String => Bytes::copy_from_slice(value),
        ValueType::Bool => (value == [1]).to_string().into(),
        ValueType::Float64 | ValueType::Int64 => match Number::read(value_type, value) {
            Some(Number::Float(number)) => number.to_string().into(),
            Some(Number::Integer(number)) => number.to_string().into(),
            None => Bytes::new(),
        },
    };
    if (1..=ROW_BYTES_MAX).contains(&name.len()) {
        name
    } else {
        Bytes::from_static(UNGROUPED_ROW)
    }
}

/// The cells of a [`SelectedRead`].
pub(crate) struct SelectedCursor<'a> {
    read: SelectedRead<'a>,
    /// The cells of the current batch.
    cells: Option<Box<dyn CellCursor + 'a>>,
    /// The current batch is the resumed row, which has been counted already.
    is_resumed_row: bool,
    /// The bytes that the earlier batches have visited.
    earlier_bytes: u64,
}

impl SelectedCursor<'_> {
    fn cells(&self) -> &dyn CellCursor {
        self.cells.as_deref().expect("the cursor is at a cell")
    }
}

impl CellCursor for SelectedCursor<'_> {
    fn advance(&mut self) -> Result<bool, EngineError> {
        loop {
            if let Some(cells) = &mut self.cells {
                if cells.advance()? {
                    if cells.is_row_start() && !self.is_resumed_row {
                        self.read.count_row();
                    }
                    return Ok(true);
                }
                self.earlier_bytes += cells.visited_bytes();
                self.cells = None;
                self.is_resumed_row = false;
            }
            let read = &mut self.read;
            if read.rest.ranges.is_empty() || read.rest.rows_limit == Some(0) {
                return Ok(false);
            }
            let ranges = read.next_batch(None)?.ranges;
            if !ranges.is_empty() {
                let spec = read.spec_for(ranges);
                self.cells = Some(read.reader.read_with(&spec, read.now_micros, read.access)?);
            }
        }
    }

    fn cell(&self) -> CellRef<'_> {
        self.cells().cell()
    }

    fn is_row_start(&self) -> bool {
        self.cells().is_row_start()
    }

    fn is_restorable(&self) -> bool {
        self.cells().is_restorable()
    }

    fn column_versions(&self) -> u32 {
        self.cells().column_versions()
    }

    fn visited_bytes(&self) -> u64 {
        self.earlier_bytes + self.cells.as_ref().map_or(0, |cells| cells.visited_bytes())
    }
}

/// Passes cells on with the name of their row's group in place of the row.
struct Grouped<'o> {
    groups: Vec<RowGroup>,
    out: &'o mut dyn Accumulator,
}

fn group_of<'g>(groups: &'g [RowGroup], row: &[u8]) -> &'g [u8] {
    match groups.binary_search_by(|known| known.row[..].cmp(row)) {
        Ok(at) => &groups[at].group,
        Err(_) => UNGROUPED_ROW,
    }
}

impl Accumulator for Grouped<'_> {
    fn needs(&self, row: &[u8]) -> Option<TimestampRange> {
        // Later rows may belong to any group, so a group that is not needed must not end the read.
        let needed = self.out.needs(group_of(&self.groups, row));
        Some(needed.unwrap_or(TimestampRange::NONE))
    }

    fn select(&mut self, row: &[u8], family: FamilyId, qualifier: &[u8]) -> Decoding {
        self.out.select(group_of(&self.groups, row), family, qualifier)
    }

    fn add_stored(&mut self, timestamp: i64, value: &[u8]) {
        self.out.add_stored(timestamp, value);
    }

    fn add_decoded(&mut self, timestamps: &[i64], values: Values<'_>) {
        self.out.add_decoded(timestamps, values);
    }

    fn add_summary(&mut self, summary: &Summary) -> bool {
        self.out.add_summary(summary)
    }
}
