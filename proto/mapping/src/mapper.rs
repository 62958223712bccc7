//! Maps messages to cells, each message on its own.

use crate::column_cache::ColumnCache;
use crate::column_filter::ColumnFilter;
use crate::error::{MappingError, Result, excerpt, invalid};
use crate::json::{Object, Roles};
use crate::line_protocol::{ParsedPoint, PointReader};
use crate::number::Numbers;
use crate::options::{Options, split_lists};
use crate::payload;
use crate::record::{Reading, Record};
use crate::row_key::Template;
use crate::schema::{Cell, Schema};
use crate::time::{Time, TimeReader, named_time_columns};
use clap::ValueEnum;
use hashbrown::HashMap;
use std::ops::ControlFlow;
use tidemark_base::limits::ROW_BYTES_MAX;
use tidemark_base::value::ColumnTypes;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// The most memory that the points of one message may take. A long key repeats in each, so the message's size alone
/// is no useful bound.
const MESSAGE_BYTES_MAX: usize = 64 << 20;
/// The memory of a point that is waiting to be written, beyond its row key and its cells.
const POINT_BYTES: usize = 256;
/// The memory of a cell beyond its contents, which is mostly its entry in [`Converter::untimed`] while that grows.
const CELL_BYTES: usize = 96;
/// The memory of a value in all stages of mapping and packing together, beyond its text.
const VALUE_BYTES: usize = 400;
/// How often the text of a record is copied in those stages.
const TEXT_COPIES: usize = 6;

/// The format of messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum MessageFormat {
    /// A JSON object, an array of objects, or one object per line
    Json,
    /// InfluxDB line protocol
    LineProtocol,
}

/// What the transport knows about a message.
#[derive(Clone, Copy, Debug, Default)]
pub struct Defaults<'a> {
    /// The timestamp of records that have none, in microseconds since 1970. Without it they are rejected.
    pub time_micros: Option<i64>,
    /// The value of `{key}` in the row key.
    pub key: Option<&'a [u8]>,
}

/// The cells of one row at one time.
#[derive(Clone, Copy, Debug)]
pub struct Point<'a> {
    /// The line of the payload on which the record starts, counted from 1.
    pub line: u64,
    /// The row key: not empty, and within the server's limit.
    pub row: &'a [u8],
    /// Microseconds since 1970, not negative.
    pub timestamp: i64,
    /// At least one cell. They may belong to several families.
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

/// Maps messages to the cells of one table. The result for a message never depends on other messages, so a replay
/// gives the same cells.
#[derive(Debug)]
pub struct Mapper {
    parser: Parser,
    times: TimeReader,
    converter: Converter,
    record: Record,
}

#[derive(Debug)]
enum Parser {
    Json(Box<ObjectReader>),
    LineProtocol(PointReader),
}

impl Mapper {
    /// `families` are the names and types of the table's families.
    ///
    /// # Errors
    /// If the row template is malformed, if the table lacks the given family, or if none is given and the table does
    /// not have exactly one, apart from those that start with `_`.
    pub fn new(format: MessageFormat, options: &Options, families: Vec<(String, ColumnTypes)>) -> Result<Mapper> {
        let schema = Schema::new(families, options.family.as_deref(), false);
        schema.family(None)?;
        let row = options.row.as_deref().map(Template::for_messages).transpose()?;
        Ok(Mapper {
            parser: match format {
                MessageFormat::Json => Parser::Json(Box::new(ObjectReader {
                    row,
                    time: split_lists(&options.time_column),
                    latest: None,
                })),
                MessageFormat::LineProtocol => Parser::LineProtocol(PointReader::new(row)),
            },
            times: TimeReader::stateless(options, format == MessageFormat::LineProtocol),
            converter: Converter {
                schema,
                numbers: Numbers::new(&options.missing, None, None),
                columns: ColumnFilter::new(&options.columns),
                cache: ColumnCache::default(),
                cells: Vec::new(),
                untimed: HashMap::new(),
            },
            record: Record::default(),
        })
    }

    /// The names in `--columns` that no message has had a reading for.
    pub fn unmatched_columns(&self) -> impl Iterator<Item = &str> {
        self.converter.columns.unmatched()
    }

    /// Calls `each` for the records of a message, in order.
    ///
    /// As in an import, a rejected reading does not affect the others of its record: `each` then gets a point with the
    /// valid ones, followed by one rejection. A record whose readings are all null, missing or not selected gives
    /// neither.
    ///
    /// Once the points of a message take 64 MiB, its remaining records get a single rejection.
    pub fn map(
        &mut self,
        payload: &[u8],
        defaults: Defaults<'_>,
        mut each: impl FnMut(std::result::Result<Point<'_>, Rejected>),
    ) {
        let held = std::cell::Cell::new(0);
        let admit = |_| held.get() < MESSAGE_BYTES_MAX;
        let mapped = self.map_within(payload, defaults, admit, |result| {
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

    /// Like [`Mapper::map`], for a caller with a memory budget of its own. Before each record, `admit` gets the total
    /// of bytes that mapping may use until the next call, apart from what `each` keeps. If it returns false, mapping
    /// breaks with the record's line.
    pub fn map_within(
        &mut self,
        payload: &[u8],
        defaults: Defaults<'_>,
        mut admit: impl FnMut(usize) -> bool,
        mut each: impl FnMut(std::result::Result<Point<'_>, Rejected>),
    ) -> ControlFlow<u64> {
        let Mapper {
            parser,
            times,
            converter,
            record,
        } = self;
        record.message_key.clear();
        record.message_key.extend_from_slice(defaults.key.unwrap_or_default());
        // Clearing takes time in proportion to the capacity.
        converter.untimed.clear();
        converter.untimed.shrink_to(256);
        let default_time = defaults.time_micros.filter(|micros| *micros >= 0);
        let default_time = default_time.map(|micros| Time { micros, nanos: 0 });
        let held = std::cell::Cell::new(converter.memory_bytes());
        let mut admit = |length: usize| {
            // The shortest value is `a=1,`.
            let values = (length / 4).min(payload::VALUES_MAX);
            admit(values * VALUE_BYTES + length * TEXT_COPIES + held.get())
        };
        match parser {
            Parser::Json(reader) => payload::objects(payload, |line, object| {
                if !admit(payload.len()) {
                    return ControlFlow::Break(line);
                }
                record.clear();
                record.line = line;
                let filled =
                    object.and_then(|object| reader.roles(&object)?.fill(&object, times, default_time, record));
                converter.report(record, filled.map(|()| record.readings()), &mut each);
                held.set(converter.memory_bytes());
                ControlFlow::Continue(())
            }),
            Parser::LineProtocol(reader) => payload::points(payload, admit, |line, point| {
                record.clear();
                record.line = line;
                let time = || default_time.ok_or_else(|| invalid("the point has no timestamp"));
                let located = point.and_then(|point| reader.locate(point, times, time, record).map(|()| &*point));
                converter.report(record, located.map(ParsedPoint::readings), &mut each);
                held.set(converter.memory_bytes());
            }),
        }
    }
}

/// Assigns roles to the members of each object, by their names alone.
#[derive(Debug)]
struct ObjectReader {
    /// `--row`.
    row: Option<Template>,
    /// `--time-column`.
    time: Vec<String>,
    /// The names of the latest object and their roles, since consecutive objects mostly have the same.
    latest: Option<(Vec<String>, Roles)>,
}

impl ObjectReader {
    fn roles(&mut self, object: &Object<'_>) -> Result<&Roles> {
        let latest = match self.latest.take() {
            Some(latest) if object.has_names(&latest.0) => latest,
            _ => {
                let names = object.names();
                let roles = self.assign(&names)?;
                (names, roles)
            }
        };
        Ok(&self.latest.insert(latest).1)
    }

    fn assign(&self, names: &[String]) -> Result<Roles> {
        let row = match &self.row {
            Some(row) => row.clone(),
            None if names.iter().any(|name| name == "row") => Template::for_messages("{row}")?,
            None => Template::for_messages("{key}")?,
        };
        let mut time = self.time.clone();
        if time.is_empty()
            && let Some(set) = named_time_columns(names).first()
        {
            time.extend(set.iter().map(|at| names[*at].clone()));
        }
        Ok(Roles::new(names, time, row, false))
    }
}

/// Turns records into points.
#[derive(Debug)]
struct Converter {
    schema: Schema,
    numbers: Numbers,
    columns: ColumnFilter,
    cache: ColumnCache,
    /// Always empty. It keeps the memory for a point's cells.
    cells: Vec<Cell<'static>>,
    /// The hashes of the message's values that have the default time, by two hashes of their row and column.
    untimed: HashMap<[u64; 2], u64>,
}

impl Converter {
    /// The memory that grows from record to record.
    fn memory_bytes(&self) -> usize {
        self.untimed.len() * CELL_BYTES + self.cache.memory_bytes()
    }

    /// Calls `each` with the point and the rejection of readings that have the line, row key and time of `record`.
    fn report<'a>(
        &mut self,
        record: &Record,
        readings: Result<impl Iterator<Item = Reading<'a>>>,
        each: &mut impl FnMut(std::result::Result<Point<'_>, Rejected>),
    ) {
        if let Err(error) = readings.and_then(|readings| self.convert(record, readings, |point| each(Ok(point)))) {
            // The next step is omitted: it names flags, which the sender of a message does not have.
            each(Err(Rejected {
                line: record.line,
                cause: error.message,
            }));
        }
    }

    /// Passes the valid readings to `emit`, if there are any. Fails if there are others.
    fn convert<'a>(
        &mut self,
        record: &Record,
        readings: impl Iterator<Item = Reading<'a>>,
        emit: impl FnOnce(Point<'_>),
    ) -> Result<()> {
        if !(1..=ROW_BYTES_MAX).contains(&record.row.len()) {
            let length = record.row.len();
            return Err(invalid(format!(
                "the row key has {length} bytes, but must have 1 to {ROW_BYTES_MAX}"
            )));
        }
        let mut cells: Vec<Cell<'_>> = std::mem::take(&mut self.cells);
        let (mut first_error, mut errors): (Option<MappingError>, usize) = (None, 0);
        for reading in readings.filter(|reading| self.columns.selects(reading)) {
            let column = || self.cache.column(&self.schema, &reading);
            let error = match self.schema.cell_in(column, &reading, &self.numbers) {
                Ok(Some(cell)) if record.has_default_time && collides(&mut self.untimed, &record.row, &cell) => {
                    invalid("the message has an earlier, different value for this row, and neither has a time")
                        .context(&reading.place())
                }
                Ok(Some(cell)) => {
                    cells.push(cell);
                    continue;
                }
                Ok(None) if self.numbers.is_missing(reading.text) => continue,
                // An import counts markers such as `NA` in its summary. Here they would vanish.
                Ok(None) => {
                    let message = format!("TYPE_MISMATCH: {} is not a number or a boolean", excerpt(reading.text));
                    invalid(message).context(&reading.place())
                }
                Err(error) => error,
            };
            first_error.get_or_insert(error);
            errors += 1;
        }
        if !cells.is_empty() {
            emit(Point {
                line: record.line,
                row: &record.row,
                timestamp: record.time.micros,
                cells: &cells,
            });
        }
        // Collecting in place ends the borrows and keeps the allocation.
        self.cells = cells.into_iter().map_while(|_| None).collect();
        match first_error {
            None => Ok(()),
            Some(error) if errors == 1 => Err(error),
            Some(error) => Err(invalid(format!("{} (and {} more)", error.message, errors - 1))),
        }
    }
}

/// Whether `untimed` has another value for the cell. If it has none, it gets this one.
fn collides(untimed: &mut HashMap<[u64; 2], u64>, row: &[u8], cell: &Cell<'_>) -> bool {
    let parts = [row, cell.family.as_bytes(), cell.qualifier];
    let place = [1, 2].map(|seed| parts.iter().fold(seed, |hash, part| xxh3_64_with_seed(part, hash)));
    let value = cell.value.with_stored(xxh3_64);
    *untimed.entry(place).or_insert(value) != value
}
