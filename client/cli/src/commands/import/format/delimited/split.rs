//! Splits lines into fields, and joins the lines of a record that has a line break in quotes.

use crate::commands::import::delimiter::Delimiter;
use crate::commands::import::input::{LINE_BYTES_MAX, Line, Lines};
use crate::commands::import::options::invalid;
use crate::failure::Result;
use csv_core::{ReadRecordResult, Reader, ReaderBuilder};
use std::borrow::Cow;

/// Replaces delimiters that are not one byte, which is all that the CSV parser supports.
const UNIT_SEPARATOR: u8 = 0x1f;

/// Maximum number of fields in a record. A spreadsheet has at most 16,384 columns.
pub(super) const FIELDS_MAX: usize = 100_000;

/// Parses one record at a time, and holds its fields.
pub(crate) struct Splitter {
    delimiter: Delimiter,
    has_quotes: bool,
    parser: Reader,
    /// The parser's output buffers, and how much of each is filled.
    bytes: Vec<u8>,
    ends: Vec<usize>,
    filled: usize,
    count: usize,
    /// The fields of the complete record, concatenated.
    text: String,
}

pub(super) fn check_width(fields: usize) -> Result<()> {
    if fields <= FIELDS_MAX {
        return Ok(());
    }
    Err(
        invalid(format!("a record has more than the limit of {FIELDS_MAX} fields"))
            .hint("check --delimiter and the file's line breaks, or divide its columns among several files"),
    )
}

impl Splitter {
    pub(crate) fn new(delimiter: Delimiter, has_quotes: bool) -> Splitter {
        let byte = match delimiter {
            Delimiter::Byte(byte) => byte,
            Delimiter::Text(_) | Delimiter::Whitespace => UNIT_SEPARATOR,
        };
        Splitter {
            delimiter,
            has_quotes,
            parser: ReaderBuilder::new().delimiter(byte).quoting(has_quotes).build(),
            bytes: vec![0; 1 << 10],
            ends: vec![0; 64],
            filled: 0,
            count: 0,
            text: String::new(),
        }
    }

    /// The number of fields.
    pub(crate) fn len(&self) -> usize {
        self.count
    }

    /// A field, or an empty string if there is none at that position.
    pub(crate) fn get(&self, at: usize) -> &str {
        if at >= self.count {
            return "";
        }
        let start = at.checked_sub(1).map_or(0, |before| self.ends[before]);
        self.text.get(start..self.ends[at]).unwrap_or_default()
    }

    pub(crate) fn fields(&self) -> impl Iterator<Item = &str> {
        (0..self.count).map(|at| self.get(at))
    }

    /// The trimmed fields of a single line. An open quote ends with the line.
    pub(crate) fn split(&mut self, text: &str) -> Vec<String> {
        self.begin();
        if !self.feed(text, "\n", false) {
            self.feed_bytes(b"\"\n");
        }
        self.fields().map(|field| field.trim().to_owned()).collect()
    }

    /// Parses the record that starts with `first`, which is not blank. If its quote is never closed, the following
    /// lines stay unread, so that they are records of their own.
    pub(crate) fn read(&mut self, first: &Line, lines: &mut Lines) -> Result<()> {
        self.begin();
        if self.feed(&first.text, first.ending, false) {
            check_width(self.count)?;
            return first.check_encoding();
        }
        let mut raw = format!("{}{}", first.text, first.ending);
        let mut more = Vec::new();
        let mut is_complete = false;
        while !is_complete
            && raw.len() + more.len() * size_of::<Line>() <= LINE_BYTES_MAX
            && let Some(line) = lines.next()?
        {
            is_complete = self.feed(&line.text, line.ending, true);
            raw.extend([&line.text, line.ending]);
            more.push(line);
        }
        check_width(self.count)?;
        // The parser is lenient: it would take the opening quote of a later record as the missing closing one.
        let is_quoted = |field: &str| raw.contains(&format!("\"{}\"", field.replace('"', "\"\"")));
        if is_complete
            && self
                .fields()
                .filter(|field| field.contains(['\n', '\r']))
                .all(is_quoted)
        {
            return std::iter::once(first).chain(&more).try_for_each(Line::check_encoding);
        }
        lines.unread(more);
        Err(invalid("a quote opens in this line and is never closed")
            .hint("close the quote, or use --no-quotes if quotes are ordinary characters in this file"))
    }

    fn begin(&mut self) {
        self.parser.reset();
        (self.filled, self.count) = (0, 0);
        // The parser ignores an empty line, and then no longer strips a byte order mark from a row key.
        self.feed_bytes(b"\n");
    }

    /// Parses one more line. Returns whether the record is complete.
    fn feed(&mut self, text: &str, ending: &str, is_in_quotes: bool) -> bool {
        let text = self.with_byte_delimiters(text, is_in_quotes);
        let ending = if ending.is_empty() { "\n" } else { ending };
        self.feed_bytes(text.as_bytes()) || self.feed_bytes(ending.as_bytes())
    }

    fn feed_bytes(&mut self, mut input: &[u8]) -> bool {
        // To the parser, empty input is the end of the file.
        while !input.is_empty() {
            let (bytes, ends) = (&mut self.bytes[self.filled..], &mut self.ends[self.count..]);
            let (result, read, written, ended) = self.parser.read_record(input, bytes, ends);
            input = &input[read..];
            self.filled += written;
            self.count += ended;
            match result {
                ReadRecordResult::InputEmpty => {}
                ReadRecordResult::OutputFull => self.bytes.resize(self.bytes.len() * 2, 0),
                ReadRecordResult::OutputEndsFull if self.count <= FIELDS_MAX => {
                    self.ends.resize(self.ends.len() * 2, 0)
                }
                // The fields so far are enough for `check_width` to refuse the record.
                ReadRecordResult::OutputEndsFull | ReadRecordResult::Record | ReadRecordResult::End => {
                    self.text.clear();
                    self.text.push_str(&String::from_utf8_lossy(&self.bytes[..self.filled]));
                    return true;
                }
            }
        }
        false
    }

    fn with_byte_delimiters<'a>(&self, text: &'a str, mut is_in_quotes: bool) -> Cow<'a, str> {
        if matches!(self.delimiter, Delimiter::Byte(_)) {
            return Cow::Borrowed(text);
        }
        let mut out = String::with_capacity(text.len());
        let mut rest = text;
        while let Some(next) = rest.chars().next() {
            let after = match &self.delimiter {
                _ if is_in_quotes => None,
                Delimiter::Text(delimiter) => rest.strip_prefix(delimiter.as_str()),
                _ => matches!(next, ' ' | '\t').then(|| rest.trim_start_matches([' ', '\t'])),
            };
            match after {
                Some(after) if self.delimiter == Delimiter::Whitespace && (out.is_empty() || after.is_empty()) => {}
                Some(_) => out.push(char::from(UNIT_SEPARATOR)),
                None => {
                    // A quote inside an unquoted field, as in 5", is an ordinary character.
                    let may_open = out.is_empty() || out.ends_with([char::from(UNIT_SEPARATOR), '"']);
                    is_in_quotes ^= next == '"' && self.has_quotes && (is_in_quotes || may_open);
                    out.push(next);
                }
            }
            rest = after.unwrap_or(&rest[next.len_utf8()..]);
        }
        Cow::Owned(out)
    }
}
