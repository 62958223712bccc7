//! What every format produces: the readings of one row at one time, still as text.

use super::time::Time;
use std::ops::Range;
use tidemark_base::value::ValueType;

/// How a reading's text is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Notation {
    /// Delimited text, with the file's decimal mark. Values of untyped columns may be escaped, unless `--literal`.
    Local { is_literal: bool },
    /// With a decimal point and without escapes.
    Plain,
    /// As `export` writes it: strings and untyped values are escaped, unless `--literal`. `is_string` is true for a
    /// JSON string; CSV does not tell.
    Exported { is_literal: bool, is_string: bool },
    /// Like `Plain`, and the file states the type.
    Declared(ValueType),
}

impl Notation {
    /// Whether this is an export whose escapes are interpreted.
    pub(super) fn is_escaped(self) -> bool {
        matches!(self, Notation::Exported { is_literal: false, .. })
    }
}

/// One value and the column it belongs to.
#[derive(Clone, Copy, Debug)]
pub(super) struct Reading<'a> {
    /// Empty if the file does not state it.
    pub(super) family: &'a str,
    pub(super) name: &'a [u8],
    pub(super) text: &'a str,
    pub(super) notation: Notation,
}

/// A parsed record. It is reused, so that reading a file does not allocate for each value.
#[derive(Debug, Default)]
pub(super) struct Record {
    /// The line on which the record starts.
    pub(super) line: u64,
    pub(super) row: Vec<u8>,
    pub(super) time: Time,
    spans: Vec<Spans>,
    /// The families and values.
    text: String,
    names: Vec<u8>,
}

#[derive(Debug)]
struct Spans {
    family: Range<usize>,
    name: Range<usize>,
    text: Range<usize>,
    notation: Notation,
}

impl Record {
    pub(super) fn clear(&mut self) {
        self.row.clear();
        self.spans.clear();
        self.text.clear();
        self.names.clear();
    }

    pub(super) fn push(&mut self, family: &str, name: &[u8], text: &str, notation: Notation) {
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

    pub(super) fn readings(&self) -> impl ExactSizeIterator<Item = Reading<'_>> {
        self.spans.iter().map(|spans| Reading {
            family: &self.text[spans.family.clone()],
            name: &self.names[spans.name.clone()],
            text: &self.text[spans.text.clone()],
            notation: spans.notation,
        })
    }

    /// Keeps the readings whose column is in `wanted`, as `NAME` or `FAMILY:NAME`.
    pub(super) fn retain(&mut self, wanted: &[String]) {
        self.spans.retain(|spans| {
            let (family, name) = (&self.text[spans.family.clone()], &self.names[spans.name.clone()]);
            wanted.iter().any(|column| {
                let qualifier = column.strip_prefix(family).and_then(|rest| rest.strip_prefix(':'));
                column.as_bytes() == name || qualifier.is_some_and(|qualifier| qualifier.as_bytes() == name)
            })
        });
    }

    /// An estimate of the bytes of qualifiers and stored values.
    pub(super) fn size_hint(&self) -> usize {
        self.names.len() + self.text.len().max(8 * self.spans.len())
    }
}
