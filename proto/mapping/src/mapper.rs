//! Maps messages to cells, each message on its own.

use crate::collisions::Collisions;
use crate::column_cache::ColumnCache;
use crate::column_rules::ColumnRules;
use crate::envelope::Envelope;
use crate::error::{MappingError, Result, excerpt, invalid};
use crate::gzip::EXPANDED_BYTES_MAX;
use crate::json::JsonReader;
use crate::line_protocol::{ParsedPoint, PointReader};
use crate::number::Numbers;
use crate::options::{MessageFormat, Options, Syntax};
use crate::payload;
use crate::record::{Reading, Record};
use crate::row_key::Template;
use crate::schema::{Cell, Schema};
use crate::time::{Time, TimeReader};
use std::ops::ControlFlow;
use tidemark_base::limits::ROW_BYTES_MAX;
use tidemark_base::value::ColumnTypes;

/// The most memory that the points of one message may take. A long key repeats in each, so the message's size alone
/// is no useful bound.
const MESSAGE_BYTES_MAX: usize = 64 << 20;
/// The memory of a point that is waiting to be written, beyond its row key and its cells.
const POINT_BYTES: usize = 256;
/// The memory of a cell beyond its contents, which is mostly its entry in [`Collisions`].
const CELL_BYTES: usize = 96;
/// The memory of a value in all stages of mapping and packing together, beyond its text.
const VALUE_BYTES: usize = 400;
/// How often the text of a record is copied in those stages.
const TEXT_COPIES: usize = 6;

/// The cells of one row at one time.
#[derive(Clone, Copy, Debug)]
pub struct Point<'a> {
    /// The line of the payload on which the record starts, counted from 1.
    pub line: u64,
    /// The row key: not empty, and within the server's limit.
    pub row: &'a [u8],
    /// Microseconds since 1970, not negative.
    pub timestamp: i64,
    /// The point's cells, of which there is at least one. The cells may belong to several families.
    pub cells: &'a [Cell<'a>],
}

impl Point<'_> {
    fn memory_bytes(&self) -> usize {
        let contents = |cell: &Cell<'_>| cell.family.len() + cell.qualifier.len() + cell.value.with_stored(<[u8]>::len);
        POINT_BYTES + self.row.len() + self.cells.iter().map(|cell| CELL_BYTES + contents(cell)).sum::<usize>()
    }
}

/// A record that cannot be stored, in whole or in part.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rejected {
    /// The line of the payload on which the record starts, counted from 1.
    pub line: u64,
    /// What is wrong with it.
    pub cause: String,
}

/// Maps messages to the cells of one table. The result for a message depends on other messages only through the types
/// of new columns, so a replay gives the same cells.
#[derive(Debug)]
pub struct Mapper {
    parser: Parser,
    times: TimeReader,
    rules: ColumnRules,
    converter: Converter,
    uses_record_time: bool,
    allows_empty: bool,
    /// The records that were skipped because they have no cell.
    empty_records: u64,
}

#[derive(Debug)]
enum Parser {
    Json(Box<JsonReader>),
    LineProtocol(PointReader, Box<Record>),
}

impl Mapper {
    /// `families` are the names and types of the table's families. The format is JSON unless `options` has another.
    ///
    /// # Errors
    /// If the mapping is malformed or has a flag that the format would ignore, if the table lacks the given family, or
    /// if none is given and the table has no default family.
    pub fn new(options: &Options, families: Vec<(String, ColumnTypes)>) -> Result<Mapper> {
        let schema = Schema::new(families, options.family.as_deref(), false);
        schema.family(None)?;
        let is_line_protocol = options.message_format == Some(MessageFormat::LineProtocol);
        let parser = if is_line_protocol {
            options.check_flags(Syntax::LineProtocol)?;
            let row = options.row.as_deref().map(Template::for_messages).transpose()?;
            Parser::LineProtocol(PointReader::new(row, options), Box::default())
        } else {
            Parser::Json(Box::new(JsonReader::new(options, None, false)?))
        };
        Ok(Mapper {
            parser,
            times: TimeReader::stateless(options, is_line_protocol),
            rules: ColumnRules::new(options, true)?,
            converter: Converter {
                schema,
                numbers: Numbers::new(&options.missing, None, None),
                cache: ColumnCache::default(),
                cells: Vec::new(),
                collisions: Collisions::default(),
                is_time_forced: options.force_time_unit,
                separates_families: is_line_protocol && !options.rename.is_empty(),
                marked_missing: 0,
                empty_records: 0,
            },
            uses_record_time: options.record_time,
            allows_empty: false,
            empty_records: 0,
        })
    }

    /// Accepts a message of line protocol that gives no cell, as InfluxDB's API does.
    pub fn allow_empty(&mut self) {
        self.allows_empty = true;
    }

    /// Takes the current types of the same families, in the same order.
    pub fn set_families(&mut self, families: Vec<(String, ColumnTypes)>) {
        self.converter.schema.set_families(families);
        self.converter.cache = ColumnCache::default();
    }

    /// Whether a time without a zone has been read as UTC for lack of `--timezone`.
    pub fn assumed_utc(&self) -> bool {
        self.times.assumed_utc()
    }

    /// The names in the mapping that no message has matched so far, each with its flag, as in `--exclude debug`.
    pub fn unmatched_names(&self) -> impl Iterator<Item = &str> {
        let own: Vec<&str> = match &self.parser {
            Parser::Json(reader) => reader.unmatched().collect(),
            Parser::LineProtocol(reader, _) => reader.unmatched().collect(),
        };
        own.into_iter().chain(self.rules.unmatched())
    }

    /// How many messages and records were skipped so far, because `--skip` matches them or they have no value to
    /// store. Each element of an array at the top counts as a message.
    pub fn skipped(&self) -> u64 {
        self.empty_records + self.json().map_or(0, JsonReader::skipped)
    }

    /// How many values were left out so far, because their payload or `--missing` marks them as bad or missing.
    pub fn withheld(&self) -> u64 {
        self.converter.marked_missing + self.json().map_or(0, JsonReader::withheld)
    }

    fn json(&self) -> Option<&JsonReader> {
        match &self.parser {
            Parser::Json(reader) => Some(reader),
            Parser::LineProtocol(..) => None,
        }
    }

    /// Skips a message whose body cannot be read, if `--skip` matches its key or headers.
    pub fn skip_by_envelope(&mut self, envelope: Envelope<'_>) -> bool {
        match &mut self.parser {
            Parser::Json(reader) => reader.skip_by_envelope(envelope),
            Parser::LineProtocol(..) => false,
        }
    }

    /// Calls `each` for the records of a message, in order.
    ///
    /// As in an import, a rejected reading does not affect the others of its record: `each` then gets a point with the
    /// valid ones, followed by one rejection. A record that gives neither is counted, but a message whose values are
    /// all null or not selected is rejected (INV-183). A reading that replaces another of the message is both stored
    /// and reported.
    ///
    /// Once the points of a message take 64 MiB, its remaining records get a single rejection.
    pub fn map(
        &mut self,
        payload: &[u8],
        envelope: Envelope<'_>,
        mut each: impl FnMut(std::result::Result<Point<'_>, Rejected>),
    ) {
        // Only here, because the budget of `map_within` follows from the payload's length.
        if let Parser::Json(reader) = &mut self.parser {
            reader.gzip_bytes_left = Some(EXPANDED_BYTES_MAX);
        }
        let held = std::cell::Cell::new(0);
        let admit = |_| held.get() < MESSAGE_BYTES_MAX;
        let mapped = self.run(payload, envelope, payload.len(), admit, |result| {
            held.set(held.get() + result.as_ref().map_or(0, Point::memory_bytes));
            each(result);
        });
        if let ControlFlow::Break(line) = mapped {
            let limit = MESSAGE_BYTES_MAX >> 20;
            let cause = format!(
                "the message's cells take more than {limit} MiB, so this record and the later ones are not stored; \
                 send smaller messages"
            );
            each(Err(Rejected { line, cause }));
        }
    }

    /// Maps like [`Mapper::map`], for a caller with a memory budget of its own. Before each record, `admit` gets the
    /// total of bytes that mapping may use until the next call, apart from what `each` keeps. If `admit` returns false,
    /// mapping breaks with the record's line.
    pub fn map_within(
        &mut self,
        payload: &[u8],
        envelope: Envelope<'_>,
        admit: impl FnMut(usize) -> bool,
        each: impl FnMut(std::result::Result<Point<'_>, Rejected>),
    ) -> ControlFlow<u64> {
        let document_bytes = match self.parser {
            Parser::Json(_) => payload::longest_document(payload),
            Parser::LineProtocol(..) => 0,
        };
        self.run(payload, envelope, document_bytes, admit, each)
    }

    /// No JSON document in the payload is longer than `document_bytes`.
    fn run(
        &mut self,
        payload: &[u8],
        envelope: Envelope<'_>,
        document_bytes: usize,
        mut admit: impl FnMut(usize) -> bool,
        mut each: impl FnMut(std::result::Result<Point<'_>, Rejected>),
    ) -> ControlFlow<u64> {
        let counted = self.skipped() + self.withheld();
        let Mapper {
            parser,
            times,
            rules,
            converter,
            uses_record_time,
            ..
        } = self;
        converter.collisions.clear();
        converter.empty_records = 0;
        let has_result = std::cell::Cell::new(false);
        let mut each = |result: std::result::Result<Point<'_>, Rejected>| {
            has_result.set(true);
            each(result);
        };
        let held = std::cell::Cell::new(converter.memory_bytes());
        let mut admit = |length: usize, more: usize| {
            // The shortest value is `a=1,`.
            let values = (length / 4).min(payload::VALUES_MAX);
            admit(values * VALUE_BYTES + length * TEXT_COPIES + more + held.get())
        };
        match parser {
            Parser::Json(reader) => {
                let documents = reader.memory_bytes(document_bytes);
                if !admit(document_bytes, documents) {
                    return ControlFlow::Break(1);
                }
                reader.read(payload, envelope, times, &mut |record, result| {
                    if !admit(document_bytes, documents) {
                        return ControlFlow::Break(());
                    }
                    rules.apply(record);
                    converter.report(record, result.map(|()| record.readings()), &mut each);
                    held.set(converter.memory_bytes());
                    ControlFlow::Continue(())
                })?;
            }
            Parser::LineProtocol(reader, record) => payload::points(
                payload,
                |length| admit(length, 0),
                |line, point| {
                    record.clear();
                    record.line = line;
                    let time = || record_time(envelope, *uses_record_time);
                    if rules.is_empty() {
                        let located = point
                            .and_then(|point| reader.locate(point, envelope, times, time, record).map(|()| &*point));
                        converter.report(record, located.map(ParsedPoint::readings), &mut each);
                    } else {
                        let filled = point.and_then(|point| reader.fill(point, envelope, times, time, record));
                        rules.apply(record);
                        converter.report(record, filled.map(|()| record.readings()), &mut each);
                    }
                    held.set(converter.memory_bytes());
                },
            )?,
        }
        if has_result.get() || self.allows_empty || self.skipped() + self.withheld() > counted {
            self.empty_records += self.converter.empty_records;
        } else if !self.skip_by_envelope(envelope) {
            let cause = payload::no_cell().message;
            each(Err(Rejected { line: 1, cause }));
        }
        ControlFlow::Continue(())
    }
}

/// The time of a point that has none.
fn record_time(envelope: Envelope<'_>, is_allowed: bool) -> Result<Time> {
    match envelope.time_micros {
        Some(micros) if is_allowed => Time::from_nanos(i128::from(micros) * 1_000),
        Some(_) => Err(invalid("the point has no timestamp; it can get the message's").flags(&["--record-time"])),
        None => Err(invalid("the point has no timestamp")),
    }
}

/// Turns records into points.
#[derive(Debug)]
struct Converter {
    schema: Schema,
    numbers: Numbers,
    cache: ColumnCache,
    /// A vector that is always empty, and only keeps the memory for a point's cells.
    cells: Vec<Cell<'static>>,
    collisions: Collisions,
    is_time_forced: bool,
    /// Whether each family of a record gets its own point. A family with a version limit refuses the time of a clock
    /// that is slightly ahead, and a stored tag must not take the line's readings with it.
    separates_families: bool,
    /// The values that `--missing` has matched so far.
    marked_missing: u64,
    /// The records of the current message that had no value to store, to reject or to count.
    empty_records: u64,
}

impl Converter {
    /// The memory that grows from record to record.
    fn memory_bytes(&self) -> usize {
        self.collisions.memory_bytes() + self.cache.memory_bytes()
    }

    /// Calls `each` with the point and the rejection of readings that have the line, row key and time of `record`.
    fn report<'a>(
        &mut self,
        record: &Record,
        readings: Result<impl Iterator<Item = Reading<'a>>>,
        each: &mut impl FnMut(std::result::Result<Point<'_>, Rejected>),
    ) {
        if let Err(error) = readings.and_then(|readings| self.convert(record, readings, |point| each(Ok(point)))) {
            each(Err(Rejected {
                line: record.line,
                cause: error.to_string(),
            }));
        }
    }

    /// Passes the valid readings to `emit`, if there are any. Fails if there are others.
    fn convert<'a>(
        &mut self,
        record: &Record,
        readings: impl Iterator<Item = Reading<'a>>,
        mut emit: impl FnMut(Point<'_>),
    ) -> Result<()> {
        record.check_time(self.is_time_forced)?;
        if !(1..=ROW_BYTES_MAX).contains(&record.row.len()) {
            let length = record.row.len();
            return Err(invalid(format!(
                "the row key has {length} bytes, but must have 1 to {ROW_BYTES_MAX}"
            )));
        }
        let mut cells: Vec<Cell<'_>> = std::mem::take(&mut self.cells);
        let (mut first_error, mut errors): (Option<MappingError>, usize) = (None, 0);
        let marked_missing = self.marked_missing;
        for reading in readings {
            let column = || self.cache.column(&self.schema, &reading);
            let error = match self.schema.cell_in(column, &reading, &self.numbers) {
                Ok(Some(cell)) => {
                    cells.push(cell);
                    continue;
                }
                Ok(None) if self.numbers.is_missing(reading.text) => {
                    self.marked_missing += 1;
                    continue;
                }
                // An import counts markers such as `NA` in its summary. Here they would vanish.
                Ok(None) => {
                    let message = format!("TYPE_MISMATCH: {} is not a number or a boolean", excerpt(reading.text));
                    invalid(message)
                        .flags(&["--missing", reading.text])
                        .context(&reading.place())
                }
                Err(error) => error,
            };
            first_error.get_or_insert(error);
            errors += 1;
        }
        let replacing = self.collisions.add(&record.row, record.time, &cells);
        first_error = first_error.or_else(|| replacing.first().map(|at| replaces(&cells[*at])));
        errors += replacing.len();
        if cells.is_empty() && errors == 0 && self.marked_missing == marked_missing {
            self.empty_records += 1;
        }
        for cells in cells.chunk_by(|a, b| !self.separates_families || a.family_index == b.family_index) {
            emit(Point {
                line: record.line,
                row: &record.row,
                timestamp: record.time.micros,
                cells,
            });
        }
        // Collecting in place ends the borrows and keeps the allocation.
        self.cells = cells.into_iter().map_while(|_| None).collect();
        first_error.map_or(Ok(()), |mut error| {
            if errors > 1 {
                error.message += &format!(" (and {} more)", errors - 1);
            }
            Err(error)
        })
    }
}

fn replaces(cell: &Cell<'_>) -> MappingError {
    invalid("the value replaces another reading of the message with the same row and microsecond")
        .hint("tell them apart with --row, --column or --time-column")
        .context(&format!("column {}", excerpt(&String::from_utf8_lossy(cell.qualifier))))
}
