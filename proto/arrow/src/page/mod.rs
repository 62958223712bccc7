//! Turns the cells of a read into record batches, one page of bounded size at a time (INV-84).
//!
//! A [`PageBuilder`] is an [`Accumulator`], so the engine hands it whole decoded columns. They arrive in any order
//! within a row, whereas records ascend by time, so a row is buffered until it ends.
//!
//! ```text
//! short rows   a page takes whole rows until it is full
//! long row     once it exceeds the buffer, its values are dropped, and only its size and time span are measured;
//!              the following pages each read one time window of that row, sized by the page before
//! ```
//! A long row is thus visited about twice, whatever its length.

mod long;
mod output;
mod position;
mod selection;
mod wide;

pub use position::{Position, Stride};
pub use selection::{Condition, Request, Selection};

use crate::layout::Form;
use arrow_array::RecordBatch;
use output::Output;
use std::cell::Cell;
use std::sync::Arc;
use tidemark_base::aggregate::{Accumulator, Decoding, Summary, Values};
use tidemark_base::column_types::ColumnType;
use tidemark_base::value::excerpt;
use tidemark_base::{Error, FamilyId, Reason, Result, TimestampRange, ValueType};

/// The most bytes of one wide record.
const RECORD_BYTES_MAX: usize = 16 << 20;
/// A page ends after reading this many times its size, so that a selective filter still reports progress.
const WORK_FACTOR: usize = 8;

/// The sizes of pages, in bytes. They affect cost, never results.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// The most in an encoded batch, unless it has only one record.
    pub batch_bytes: usize,
    /// A page that has this much takes no further row.
    pub page_bytes: usize,
    /// The most that is buffered or returned of one row in one page.
    pub row_bytes: usize,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits {
            batch_bytes: 2 << 20,
            page_bytes: 4 << 20,
            row_bytes: 16 << 20,
        }
    }
}

/// Records in ascending order.
#[derive(Debug)]
pub struct Batch {
    /// The records; at least one.
    pub records: RecordBatch,
    /// Where a scan continues after them. It has no stride, so it stays valid however the data changes.
    pub next: Position,
}

/// The result of one read.
#[derive(Debug)]
pub struct Page {
    /// The records, possibly none.
    pub batches: Vec<Batch>,
    /// Where the next page starts; `None` if the ranges that were read have no more records.
    pub next: Option<Position>,
}

/// Buffers the cells of one row and writes them as records.
trait Collector: Send {
    /// Selects a column, by the index of its family in the selection. Returns the type of its first field, or `None` if
    /// it is not needed.
    fn select(&mut self, family: usize, qualifier: &[u8]) -> Option<ValueType>;
    /// Adds a value in the plain form of its type. Returns false if no field has that type.
    fn add(&mut self, timestamp: i64, value_type: ValueType, stored: &[u8]) -> Result<bool>;
    /// Writes the buffered cells. Returns where to continue if only some of them fit in the page.
    fn write(&mut self, row: &[u8], out: &mut Output) -> Result<Option<Position>>;
    /// Empties the buffer.
    fn clear(&mut self);

    /// Adds cells of a column that is not needed, whose timestamps make records all the same.
    fn add_unread(&mut self, _timestamps: &[i64]) {}

    /// The size of the buffered cells, if it keeps only some of those that it is given.
    fn kept_bytes(&self) -> Option<usize> {
        None
    }

    /// Adds numbers, whose timestamps increase.
    fn add_numbers(&mut self, timestamps: &[i64], values: Values<'_>) -> Result<()> {
        let mut add = |at: &i64, value_type, word: [u8; 8]| self.add(*at, value_type, &word).map(drop);
        match values {
            Values::Floats(values) => (timestamps.iter().zip(values))
                .try_for_each(|(at, value)| add(at, ValueType::Float64, value.to_be_bytes())),
            Values::Integers(values) => (timestamps.iter().zip(values))
                .try_for_each(|(at, value)| add(at, ValueType::Int64, value.to_be_bytes())),
            Values::Decimals(_) | Values::Skipped => Err(unexpected_decoding()),
        }
    }
}

fn unexpected_decoding() -> Error {
    Error::internal("a column was not decoded as its type requires")
}

/// The size and time span of the cells of the current row.
#[derive(Clone, Copy)]
struct Extent {
    bytes: usize,
    first: i64,
    last: i64,
}

impl Extent {
    const EMPTY: Extent = Extent {
        bytes: 0,
        first: i64::MAX,
        last: i64::MIN,
    };
}

/// Builds one page from the cells that [`Selection::read_spec`] selects for the same position.
pub struct PageBuilder {
    selection: Arc<Selection>,
    start: Position,
    window: TimestampRange,
    limits: Limits,
    /// Above this size, the current row is only measured.
    buffer_bytes: usize,
    collector: Box<dyn Collector>,
    out: Output,
    /// The key of the current row, which is empty before the first row.
    row: Vec<u8>,
    extent: Extent,
    /// The type of the selected column and the cost of each of its cells, if it is needed.
    column: Option<(ColumnType, usize)>,
    /// True if only the timestamps of the selected column are needed.
    is_unread: bool,
    /// The index of its family in the selection, and its qualifier.
    column_name: (usize, Vec<u8>),
    /// The bytes of the finished rows, before filtering.
    work_bytes: usize,
    /// True once a row was declined because the page is full.
    has_declined: Cell<bool>,
    /// The position at which the page has ended within a row, or the error with which the page has failed.
    end: Option<Result<Position>>,
}

impl PageBuilder {
    /// A page that begins at `start`.
    pub fn new(selection: Arc<Selection>, start: Position, limits: Limits) -> PageBuilder {
        let window = start.window(selection.timestamps);
        let shared = selection.clone();
        // One timestamp cannot be divided into time windows.
        let (collector, buffer_bytes): (Box<dyn Collector>, usize) = match (selection.form, start.is_instant(window)) {
            (Form::Wide | Form::State, false) => {
                (Box::new(wide::Wide::new(shared, limits.row_bytes)), limits.row_bytes)
            }
            (Form::Wide | Form::State, true) => (Box::new(wide::Wide::new(shared, limits.row_bytes)), RECORD_BYTES_MAX),
            (Form::Long, false) => (Box::new(long::Long::new(shared)), limits.row_bytes),
            (Form::Long, true) => {
                let columns = long::LeastColumns::new(shared, &start, limits.row_bytes);
                (Box::new(columns), usize::MAX)
            }
        };
        PageBuilder {
            out: Output::new(selection.schema(), limits.batch_bytes),
            selection,
            start,
            window,
            limits,
            buffer_bytes,
            collector,
            row: Vec::new(),
            extent: Extent::EMPTY,
            column: None,
            is_unread: false,
            column_name: (0, Vec::new()),
            work_bytes: 0,
            has_declined: Cell::new(false),
            end: None,
        }
    }

    /// The page. Fails if a row key does not have the row type, a record is too large, or a condition compares a
    /// number with text that is not one.
    pub fn finish(mut self) -> Result<Page> {
        self.finish_row();
        let next = match self.end.take().transpose()? {
            Some(end) => Some(end),
            None if self.start.is_within_row() => {
                let bytes = self.work_bytes.max(self.out.total_bytes());
                let fill = bytes as f64 / self.window_bytes();
                Some(self.start.after_window(self.window, self.selection.timestamps, fill))
            }
            None => self.has_declined.get().then(|| Position::after_row(&self.row)),
        };
        let after_records = match &next {
            Some(next) => next.without_stride(),
            None => Position::after_row(&self.row),
        };
        let batches = self.out.finish(after_records)?;
        Ok(Page { batches, next })
    }

    /// About the size that the page will have.
    pub fn bytes(&self) -> usize {
        let buffered = if self.is_measuring() { 0 } else { self.extent.bytes };
        self.out.total_bytes() + self.collector.kept_bytes().unwrap_or(buffered)
    }

    /// The size that a time window should have. The margin absorbs changes in density.
    fn window_bytes(&self) -> f64 {
        self.limits.row_bytes.max(1) as f64 * 2.0 / 3.0
    }

    fn is_measuring(&self) -> bool {
        self.extent.bytes > self.buffer_bytes
    }

    fn is_full(&self) -> bool {
        self.is_measuring()
            || self.out.total_bytes() + self.extent.bytes > self.limits.page_bytes
            || self.work_bytes / WORK_FACTOR > self.limits.page_bytes
    }

    fn finish_row(&mut self) {
        if self.end.is_none() && self.extent.bytes > 0 {
            let rest = if self.is_measuring() {
                self.first_window().map(Some)
            } else {
                self.collector.write(&self.row, &mut self.out)
            };
            self.end = rest.transpose().map(|rest| Ok(rest?.continuing(&self.start)));
        }
        self.collector.clear();
        self.work_bytes += self.extent.bytes;
        self.extent = Extent::EMPTY;
    }

    /// The first window of a row that did not fit. It is at most half of what was read, so the retries end.
    fn first_window(&self) -> Result<Position> {
        let Extent { bytes, first, last } = self.extent;
        // Each window would have newest versions of its own.
        if self.selection.latest.is_some() {
            let message = format!(
                "the newest versions of row \"{}\" are too many for one page",
                excerpt(&self.row)
            );
            return Err(Error::invalid(Reason::RowTooLarge, message).action("use a smaller latest, or a time range"));
        }
        if self.start.is_instant(self.window) {
            let (row, limit) = (excerpt(&self.row), RECORD_BYTES_MAX >> 20);
            let message = format!("the record of row \"{row}\" at timestamp {first} is larger than {limit} MiB");
            return Err(Error::invalid(Reason::RowTooLarge, message).action("use the long form, or fewer columns"));
        }
        let length = last.abs_diff(first);
        let fitting = (length as f64 * self.window_bytes() / bytes as f64) as u64;
        let span = fitting.min(length / 2).max(1);
        Ok(Position {
            stride: Some(Stride { span, last }),
            ..Position::at(&self.row, first)
        })
    }

    /// Accounts for cells. Returns true if they must be buffered.
    fn admit(&mut self, bytes: usize, first: i64, last: i64) -> bool {
        self.extent = Extent {
            bytes: self.extent.bytes + bytes,
            first: self.extent.first.min(first),
            last: self.extent.last.max(last),
        };
        !self.is_measuring()
    }

    fn add_unread(&mut self, timestamps: &[i64]) {
        if let (true, Some(first), Some(last)) = (self.is_unread, timestamps.first(), timestamps.last())
            && self.admit(size_of_val(timestamps), *first, *last)
        {
            self.collector.add_unread(timestamps);
        }
    }

    /// Adds a value that does not have its column's type. Unless the schema announces that type, a wide record has no
    /// field for it, and the reader could not know that it is missing.
    #[cold]
    fn add_other(&mut self, column: ColumnType, timestamp: i64, own: ValueType, value: &[u8]) -> Result<()> {
        let is_announced = self.selection.form == Form::Long || column.other_types().any(|other| other == own);
        if own.accepts(value) && (self.collector.add(timestamp, own, value)? || is_announced) {
            return Ok(());
        }
        let (family, qualifier) = &self.column_name;
        Err(column.unexpected(own, &self.row, &self.selection.families[*family].name, qualifier))
    }

    fn record(&mut self, outcome: Result<()>) {
        if let Err(error) = outcome {
            self.end = Some(Err(error));
            self.column = None;
        }
    }
}

impl Accumulator for PageBuilder {
    fn needs(&self, row: &[u8]) -> Option<TimestampRange> {
        // The engine may ask again in the middle of a row, which must then be completed.
        if self.end.is_some() || (self.row != row && self.is_full()) {
            self.has_declined.set(true);
            return None;
        }
        Some(self.window)
    }

    fn select(&mut self, row: &[u8], family: FamilyId, qualifier: &[u8]) -> Decoding {
        if self.row != row {
            self.finish_row();
            row.clone_into(&mut self.row);
        }
        (self.column, self.is_unread) = (None, false);
        let index = self.selection.families.iter().position(|known| known.id == family);
        let Some(family) = index.filter(|_| self.end.is_none()) else {
            return Decoding::Skip;
        };
        let cell_bytes = match self.selection.form {
            Form::Wide | Form::State => wide::CELL_BYTES,
            Form::Long => long::record_bytes(row, &self.selection.families[family].name, qualifier),
        };
        let value_type = self.collector.select(family, qualifier);
        let column = self.selection.families[family].types.column(qualifier);
        self.column = value_type.map(|_| (column, cell_bytes));
        self.is_unread = value_type.is_none() && self.selection.recorded.contains(&family);
        self.column_name.0 = family;
        qualifier.clone_into(&mut self.column_name.1);
        match value_type {
            Some(selected) if !column.is_plain() || selected != column.current => Decoding::String,
            // Their sizes count even while the row is only measured.
            Some(ValueType::String | ValueType::Bytes) => Decoding::String,
            None => Decoding::Skip,
            Some(_) if self.is_measuring() => Decoding::Skip,
            Some(ValueType::Float64) => Decoding::Float,
            Some(ValueType::Int64) => Decoding::Integer,
            Some(ValueType::Bool) => Decoding::Bool,
        }
    }

    fn add_stored(&mut self, timestamp: i64, value: &[u8]) {
        let Some((column, cell_bytes)) = self.column else {
            return self.add_unread(&[timestamp]);
        };
        let mut buffer = Vec::new();
        let (value_type, value) = column.read(value, &mut buffer);
        let value_bytes = if value_type.is_numeric() { 0 } else { value.len() };
        if self.admit(cell_bytes + value_bytes, timestamp, timestamp) {
            let outcome = if value_type == column.current && value_type.accepts(value) {
                self.collector.add(timestamp, value_type, value).map(drop)
            } else {
                self.add_other(column, timestamp, value_type, value)
            };
            self.record(outcome);
        }
    }

    fn add_decoded(&mut self, timestamps: &[i64], values: Values<'_>) {
        self.add_unread(timestamps);
        if let (Some((_, cell_bytes)), Some(first), Some(last)) = (self.column, timestamps.first(), timestamps.last())
            && self.admit(cell_bytes * timestamps.len(), *first, *last)
        {
            let outcome = self.collector.add_numbers(timestamps, values);
            self.record(outcome);
        }
    }

    fn add_summary(&mut self, _: &Summary) -> bool {
        false
    }
}
