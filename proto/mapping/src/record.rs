//! What every format produces: the readings of one row at one time, still as text.

use crate::error::{Result, excerpt, invalid};
use crate::time::Time;
use std::ops::Range;
use tidemark_base::value::ValueType;

/// The end of 1970, in microseconds. A clock that has never been set counts from the start of that year.
const UNSET_MICROS_MAX: i64 = 365 * 86_400 * 1_000_000;
/// The bytes that a record keeps of the names of its null members.
const NULL_NAMES_BYTES_MAX: usize = 16 << 10;

/// How a reading's text is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Notation {
    /// Delimited text, with the file's decimal mark and no escapes.
    Local,
    /// The text has a decimal point and no escapes.
    Plain,
    /// The text is as `export` writes it: strings and untyped values are escaped, unless `--literal` is given.
    Exported {
        /// `--literal`.
        is_literal: bool,
        /// True for a JSON string; CSV does not tell.
        is_string: bool,
    },
    /// The text is written as for `Plain`, and the file states the type. Bytes are escaped.
    Declared(ValueType),
    /// The reading is not a value, but an array of objects that the mapping does not cover.
    Records,
}

impl Notation {
    /// Whether escapes are interpreted.
    pub fn is_escaped(self) -> bool {
        matches!(
            self,
            Notation::Exported { is_literal: false, .. } | Notation::Declared(ValueType::Bytes)
        )
    }
}

/// One value and the column it belongs to.
#[derive(Clone, Copy, Debug)]
pub struct Reading<'a> {
    /// The column's family. The name is empty if the file does not state the family.
    pub family: &'a str,
    /// The qualifier, or `FAMILY:QUALIFIER` if `family` is empty.
    pub name: &'a [u8],
    /// The value.
    pub text: &'a str,
    /// How `text` is written.
    pub notation: Notation,
}

impl Reading<'_> {
    /// The reading's column, as the context of an error.
    pub fn place(&self) -> String {
        format!("column {}", excerpt(&String::from_utf8_lossy(self.name)))
    }
}

/// A parsed record. It is reused, so that reading a file does not allocate for each value.
#[derive(Debug, Default)]
pub struct Record {
    /// The line on which the record starts.
    pub line: u64,
    /// The row key.
    pub row: Vec<u8>,
    /// The time of all readings.
    pub time: Time,
    /// Whether the record has the form of Tidemark's own export, although its notation does not tell.
    pub is_exported: bool,
    spans: Vec<Spans>,
    /// The families and values.
    text: String,
    names: Vec<u8>,
    /// The names that have no value in this record, each followed by a zero byte.
    null_names: Vec<u8>,
}

#[derive(Debug)]
struct Spans {
    family: Range<usize>,
    name: Range<usize>,
    text: Range<usize>,
    notation: Notation,
}

impl Spans {
    #[inline]
    fn reading<'a>(&self, text: &'a str, names: &'a [u8]) -> Reading<'a> {
        Reading {
            family: &text[self.family.clone()],
            name: &names[self.name.clone()],
            text: &text[self.text.clone()],
            notation: self.notation,
        }
    }
}

impl Record {
    /// Removes the row key and the readings.
    pub fn clear(&mut self) {
        self.is_exported = false;
        self.row.clear();
        self.spans.clear();
        self.text.clear();
        self.names.clear();
        self.null_names.clear();
    }

    /// The check of the time that every format shares. It fails for a time in 1970, unless `is_forced`. An export has
    /// timestamps that a table has accepted before, and these need not be times at all.
    pub fn check_time(&self, is_forced: bool) -> Result<()> {
        if self.time.micros >= UNSET_MICROS_MAX || is_forced || self.is_exported {
            return Ok(());
        }
        Err(
            invalid("the time is in 1970, so the clock is not set, or the time is relative or has another unit")
                .hint("if it is right, add --force-time-unit"),
        )
    }

    /// Notes a name without a value, which shows that a rule with this name is not misspelled.
    pub(crate) fn push_null(&mut self, name: &[u8]) {
        if self.null_names.len() + name.len() < NULL_NAMES_BYTES_MAX {
            self.null_names.extend_from_slice(name);
            self.null_names.push(0);
        }
    }

    pub(crate) fn null_names(&self) -> impl Iterator<Item = &[u8]> {
        self.null_names.split(|byte| *byte == 0).filter(|name| !name.is_empty())
    }

    /// Adds a reading.
    #[inline]
    pub fn push(&mut self, family: &str, name: &[u8], text: &str, notation: Notation) {
        let (start, name_start) = (self.text.len(), self.names.len());
        self.text.push_str(family);
        self.text.push_str(text);
        self.names.extend_from_slice(name);
        self.spans.push(Spans {
            family: start..start + family.len(),
            name: name_start..self.names.len(),
            text: start + family.len()..self.text.len(),
            notation,
        });
    }

    /// The readings, in the order in which they were added.
    pub fn readings(&self) -> impl ExactSizeIterator<Item = Reading<'_>> {
        self.spans.iter().map(|spans| spans.reading(&self.text, &self.names))
    }

    /// Exchanges the readings, and nothing else.
    pub(crate) fn swap_readings(&mut self, other: &mut Record) {
        std::mem::swap(&mut self.spans, &mut other.spans);
        std::mem::swap(&mut self.text, &mut other.text);
        std::mem::swap(&mut self.names, &mut other.names);
    }

    pub(crate) fn names_bytes(&self) -> usize {
        self.names.len()
    }

    /// An estimate of the bytes of qualifiers and stored values.
    pub fn size_hint(&self) -> usize {
        self.names.len() + self.text.len().max(8 * self.spans.len())
    }
}
