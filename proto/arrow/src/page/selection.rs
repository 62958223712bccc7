//! What a scan reads: its columns, timestamps and conditions, checked against the table's schema.

use super::Position;
use crate::layout::{self, Column, Families, Form, RowType};
use arrow_schema::SchemaRef;
use bytes::Bytes;
use tidemark_base::read::{QualifierFilter, ValueFilter};
use tidemark_base::value::{Number, column_name, excerpt};
use tidemark_base::{
    Error, FamilyId, FamilySettings, ReadFilter, ReadSpec, Reason, Result, RowRange, TableSchema, TimestampRange,
    ValueType,
};

/// A comparison that records must satisfy.
#[derive(Clone, Debug)]
pub struct Condition {
    /// In the wide form, the column to compare; a record without it does not match. `None` in the long form, where the
    /// condition applies to each cell.
    pub column: Option<Column>,
    /// The comparison, with the meaning that it has in a cell scan. Regular expressions are not supported.
    pub filter: ValueFilter,
}

impl Condition {
    /// Compares a stored value. Fails with `TYPE_MISMATCH` if an untyped value must be a number and is not.
    #[inline]
    pub(super) fn holds(&self, value_type: ValueType, stored: &[u8]) -> Result<bool> {
        if !self.filter.applies_to(value_type) {
            return Ok(false);
        }
        Ok(match &self.filter {
            ValueFilter::Any => true,
            ValueFilter::Regex(_) => false,
            ValueFilter::Compare(op, operand) => op.holds(Some(stored.cmp(&operand[..]))),
            ValueFilter::Number(op, operand) => {
                let number = Number::read(value_type, stored).ok_or_else(|| not_a_number(stored))?;
                op.holds(number.compare(*operand))
            }
            ValueFilter::Both(tests) => {
                let number = Number::read(value_type, stored).ok_or_else(|| not_a_number(stored))?;
                tests.iter().all(|(op, operand)| op.holds(number.compare(*operand)))
            }
            ValueFilter::Bool(op, operand) => {
                let operand: &[u8] = match (value_type, *operand) {
                    (ValueType::Bool, true) => &[1],
                    (ValueType::Bool, false) => &[0],
                    (_, true) => b"true",
                    (_, false) => b"false",
                };
                op.holds(Some(stored.cmp(operand)))
            }
        })
    }

    /// Fails if the compared column is unlikely to have cells at the same timestamps as the returned columns. For
    /// example, a device writes its location once and its temperature every second. A condition on the location would
    /// keep only the temperature that has the location's timestamp, and that result would look like a real answer.
    fn check_alignment(&self, table: &TableSchema, request: &Request) -> Result<()> {
        let Some((column, family)) = self
            .column
            .as_ref()
            .and_then(|it| Some((it, table.family_named(&it.family)?)))
        else {
            return Ok(());
        };
        // The column probably describes the row, and is rarely written, if its family limits the versions, or if the
        // column is not numeric and its family has no series blocks.
        let is_metadata =
            family.max_versions.is_some() || family.layout.block_micros().is_none() && !column.value_type.is_numeric();
        let differs = |other: &Column| {
            other.family != column.family || (request.latest.is_some() && other.qualifier != column.qualifier)
        };
        let is_aligned = request.form == Form::State || !request.columns.iter().any(differs);
        if is_aligned || !(is_metadata || request.latest.is_some()) {
            return Ok(());
        }
        let name = column_name(&column.family, &column.qualifier);
        let message =
            format!("a condition on {name} would keep only the readings that have the same timestamp as its cell");
        let action = format!(
            "to select the rows whose newest {name} matches, pass the condition as `attributes`, or use the form state"
        );
        Err(Error::invalid(Reason::FilterInvalid, message).action(action))
    }

    fn check(&self, form: Form) -> Result<()> {
        let invalid =
            |message: String, action: &str| Err(Error::invalid(Reason::FilterInvalid, message).action(action));
        match (form, &self.column) {
            _ if matches!(self.filter, ValueFilter::Regex(_)) => {
                invalid("a condition cannot be a regular expression".into(), "use a comparison")
            }
            (Form::Wide | Form::State, None) => {
                invalid("a condition has no column".into(), "name the column to compare")
            }
            (Form::Long, Some(_)) => invalid(
                "a condition of the long form applies to every cell, so it cannot name a column".into(),
                "select the column with `columns`, or use the wide form",
            ),
            (Form::Wide | Form::State, Some(column)) if !self.filter.applies_to(column.value_type) => invalid(
                format!(
                    "column {} has type {}, but the condition's value does not",
                    column_name(&column.family, &column.qualifier),
                    column.value_type
                ),
                "compare it with a value of its type",
            ),
            _ => Ok(()),
        }
    }
}

#[cold]
fn not_a_number(stored: &[u8]) -> Error {
    let value = excerpt(stored);
    let message = format!("a condition compares numbers, but an untyped column holds \"{value}\"");
    Error::invalid(Reason::TypeMismatch, message).action("compare with text, or select only numeric columns")
}

/// The input of [`Selection::new`].
#[derive(Clone, Debug)]
pub struct Request {
    /// The columns. In the wide form, they are the fields, in this order.
    pub columns: Vec<Column>,
    /// In the long form, the scan reads these families whole, in addition to `columns`. In the wide form, the scan
    /// returns a record for the row and timestamp of each cell in these families, even if the cell's column is not in
    /// `columns`.
    pub families: Vec<String>,
    /// The shape of the records.
    pub form: Form,
    /// The type of the row field.
    pub row_type: RowType,
    /// The timestamps.
    pub timestamps: TimestampRange,
    /// All of these must hold.
    pub conditions: Vec<Condition>,
    /// If set, only the rows whose key matches this regular expression are selected. If the expression is invalid,
    /// the read fails.
    pub row_regex: Option<String>,
    /// If set, only this many of each column's newest versions are selected. The conditions apply to those versions.
    pub latest: Option<u32>,
}

/// A column that is returned or compared.
#[derive(Debug)]
pub(super) struct Source {
    /// An index into [`Selection::families`].
    pub(super) family: usize,
    pub(super) qualifier: Bytes,
    pub(super) value_type: ValueType,
    /// True if `value_type` differs from the column's current type. Such a source supplies a field like `co2#string`,
    /// which has the column's values of another type.
    is_other: bool,
    /// An index into the returned columns; `None` if the column is only compared.
    pub(super) field: Option<usize>,
}

/// A valid request.
#[derive(Debug)]
pub struct Selection {
    pub(super) form: Form,
    pub(super) row_type: RowType,
    pub(super) timestamps: TimestampRange,
    /// The families that are read, in name order.
    pub(super) families: Vec<FamilySettings>,
    /// The named columns, ordered by family and qualifier.
    pub(super) sources: Vec<Source>,
    /// The indexes into `families` of the [`Request::families`], in which every cell produces a record. The list is
    /// empty in the long form.
    pub(super) recorded: Vec<usize>,
    /// The conditions. A condition that names a column is paired with that column's index into `sources`.
    pub(super) conditions: Vec<(Option<usize>, Condition)>,
    row_regex: Option<String>,
    pub(super) latest: Option<u32>,
    schema: SchemaRef,
}

impl Selection {
    /// Checks a request. Fails with `FAMILY_NOT_FOUND`, with `TYPE_MISMATCH` if a column now has another type, with
    /// `FILTER_INVALID` if a condition does not fit the form or its column, and as [`layout::wide_schema`] does.
    pub fn new(table: &TableSchema, request: Request) -> Result<Selection> {
        let (form, known) = (request.form, Families::of(table));
        assert!(
            form != Form::State || request.latest == Some(1),
            "a state is made of the latest values"
        );
        request.conditions.iter().try_for_each(|c| c.check(form))?;
        let compared = request.conditions.iter().filter_map(|c| c.column.as_ref());
        let columns: Vec<&Column> = request.columns.iter().chain(compared).collect();
        columns.iter().try_for_each(|column| check_type(&known, column))?;
        request.families.iter().try_for_each(|f| known.types(f).map(drop))?;

        request
            .conditions
            .iter()
            .try_for_each(|c| c.check_alignment(table, &request))?;

        let is_whole = |family: &String| request.families.contains(family);
        let is_read = |family: &&FamilySettings| {
            is_whole(&family.name) || columns.iter().any(|column| column.family == family.name)
        };
        let mut families: Vec<FamilySettings> = table.families.iter().filter(is_read).cloned().collect();
        families.sort_by(|a, b| a.name.cmp(&b.name));
        let family_of = |column: &Column| families.partition_point(|family| family.name < column.family);
        let source = |(at, column): (usize, &&Column)| Source {
            family: family_of(column),
            qualifier: column.qualifier.clone(),
            value_type: column.value_type,
            is_other: known
                .types(&column.family)
                .is_ok_and(|it| it.of(&column.qualifier) != column.value_type),
            field: (at < request.columns.len()).then_some(at),
        };
        let mut sources: Vec<Source> = columns.iter().enumerate().map(source).collect();
        // In the long form, a column needs no source if the scan reads its whole family.
        sources.retain(|source| form != Form::Long || !is_whole(&families[source.family].name));
        let recorded = (0..families.len()).filter(|at| form != Form::Long && is_whole(&families[*at].name));
        // The sort is stable, so a column that is both returned and compared keeps its field.
        sources.sort_by(|a, b| a.order().cmp(&b.order()));
        sources.dedup_by(|a, b| a.order() == b.order());
        let source_of = |column: &Column| {
            let key = (family_of(column), &column.qualifier[..]);
            let first = sources.partition_point(|source| source.key() < key);
            // A column has one source for each requested type, and those sources are adjacent.
            let type_differs = |source: &&Source| source.value_type != column.value_type;
            first + sources[first..].iter().take_while(type_differs).count()
        };
        let conditions = request.conditions.iter();
        let conditions = conditions.map(|c| (c.column.as_ref().map(source_of), c.clone()));
        Ok(Selection {
            schema: match form {
                Form::Wide => layout::wide_schema(request.row_type, &request.columns)?,
                Form::State => layout::state_schema(request.row_type, &request.columns)?,
                Form::Long => layout::long_schema(request.row_type),
            },
            form,
            row_type: request.row_type,
            timestamps: request.timestamps,
            conditions: conditions.collect(),
            row_regex: request.row_regex.clone(),
            latest: request.latest,
            recorded: recorded.collect(),
            families,
            sources,
        })
    }

    /// The schema of the batches.
    pub fn schema(&self) -> SchemaRef {
        self.schema.clone()
    }

    /// The families that are read. If there are none, the scan has no records.
    pub fn family_ids(&self) -> Vec<FamilyId> {
        self.families.iter().map(|family| family.id).collect()
    }

    /// Returns the read for the page that begins at `start`. If `ranges` is empty, the read selects no rows.
    pub fn read_spec(&self, ranges: &[RowRange], start: &Position) -> ReadSpec {
        let rows = start.rows();
        let ranges = ranges.iter().map(|range| range.intersect(&rows));
        let mut ranges: Vec<RowRange> = ranges.filter(|range| !range.is_empty()).collect();
        debug_assert!(
            ranges.is_sorted_by(|a, b| a.end.as_ref().is_some_and(|end| *end <= b.start)),
            "the ranges ascend and do not overlap"
        );
        if ranges.is_empty() {
            // The engine reads every row if the list is empty, so the list gets one range that contains no key.
            ranges.push(RowRange {
                start: Bytes::new(),
                end: Some(Bytes::new()),
            });
        }
        let column = |source: &Source| (self.families[source.family].id, source.qualifier.clone());
        let filter = ReadFilter {
            families: Some(self.family_ids()),
            qualifier: if self.sources.is_empty() || !self.recorded.is_empty() {
                QualifierFilter::Any
            } else {
                QualifierFilter::Columns(self.sources.iter().map(column).collect())
            },
            timestamps: start.window(self.timestamps),
            value: self.engine_filter(),
            row_regex: self.row_regex.clone(),
            latest: self.latest,
            ..ReadFilter::default()
        };
        ReadSpec {
            ranges,
            filter,
            ..ReadSpec::default()
        }
    }

    /// Returns a filter with which the engine can skip blocks. The engine applies the filter to every column that it
    /// reads, so the first condition is usable only in the long form, or if the scan reads a single column.
    fn engine_filter(&self) -> ValueFilter {
        let applies_to_all = self.form == Form::Long || (self.sources.len() == 1 && self.recorded.is_empty());
        let first = self.conditions.first().map(|(_, condition)| condition);
        let usable = first.filter(|_| applies_to_all);
        usable.map_or(ValueFilter::Any, |condition| condition.filter.clone())
    }

    /// True if a cell of the long form satisfies all conditions.
    pub(super) fn keeps(&self, column: (usize, &[u8]), value_type: ValueType, stored: &[u8]) -> Result<bool> {
        for (_, condition) in &self.conditions {
            // If an untyped column has been given a type, a value that does not fit the encoding is still read as
            // bytes. `holds` must not parse such a value as text, so the value can match only a comparison of bytes.
            let is_misfit = value_type == ValueType::Bytes
                && !matches!(condition.filter, ValueFilter::Compare(..))
                && self.families[column.0].types.column(column.1).is_encoded();
            if is_misfit || !condition.holds(value_type, stored)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Fails unless the row field can hold the key.
    pub(super) fn check_row(&self, row: &[u8]) -> Result<()> {
        match self.row_type {
            RowType::String => layout::row_text(row).map(drop),
            RowType::Binary => Ok(()),
        }
    }
}

impl Source {
    pub(super) fn key(&self) -> (usize, &[u8]) {
        (self.family, &self.qualifier[..])
    }

    fn order(&self) -> impl Ord {
        (self.key(), self.is_other, self.value_type as u8)
    }
}

fn check_type(families: &Families, column: &Column) -> Result<()> {
    let current = families.types(&column.family)?.of(&column.qualifier);
    if current == column.value_type || column.is_other() {
        return Ok(());
    }
    let (name, planned) = (column_name(&column.family, &column.qualifier), column.value_type);
    let message = format!("column {name} has type {current}, but had type {planned} when the scan was planned");
    Err(Error::invalid(Reason::TypeMismatch, message).action("start the scan again"))
}
