//! Converts Avro files and messages to JSON, which a mapping then turns into cells (ADR 70).
//!
//! | Avro | JSON |
//! |---|---|
//! | a union | its value, without the name of the branch |
//! | `decimal`, `float` | a number with the digits that were meant |
//! | timestamps and dates | ISO 8601 |
//! | `bytes`, `fixed` | a string: the text if it is UTF-8, and otherwise Base64 |
//!
//! **Must not depend on:** the mapping, or where the bytes come from.

mod json;
#[cfg(test)]
mod tests;

use apache_avro::reader::datum::GenericDatumReader;
use apache_avro::{Reader, Schema};
use json::Writer;
use std::cell::Cell;
use std::io::{self, Cursor, Read};
use std::rc::Rc;

/// What an Avro object container file starts with.
pub const FILE_MAGIC: &[u8] = b"Obj\x01";
/// The most that one length in the data may make the library allocate. It bounds a block of a file.
const ALLOCATION_BYTES_MAX: usize = 128 << 20;

/// Why a schema or data cannot be read.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct AvroError(String);

fn failed(error: impl std::fmt::Display) -> AvroError {
    AvroError(format!("{error:.300}", error = error.to_string()))
}

/// The schema with which messages were written.
#[derive(Debug)]
pub struct MessageSchema {
    /// The schemas that it refers to, and then itself.
    schemas: Vec<Schema>,
    writer: Writer,
}

impl MessageSchema {
    /// Parses a schema. `references` define the names that it uses, each after those that it uses itself.
    ///
    /// # Errors
    /// If one of them is not a valid schema.
    pub fn new(schema: &str, references: &[String]) -> Result<MessageSchema, AvroError> {
        apache_avro::util::max_allocation_bytes(ALLOCATION_BYTES_MAX);
        let (schema, mut schemas) = Schema::parse_str_with_list(schema, references).map_err(failed)?;
        schemas.push(schema);
        let writer = Writer::new(&schemas)?;
        Ok(MessageSchema { schemas, writer })
    }

    /// Converts a message that is exactly one value, without a prefix.
    ///
    /// # Errors
    /// If it does not fit the schema. Avro has no checksum, so only its length and its structure tell.
    pub fn to_json(&self, message: &[u8]) -> Result<Vec<u8>, AvroError> {
        let schema = self.schemas.last().expect("the list ends with the schema itself");
        let reader = GenericDatumReader::builder(schema).writer_schemata(self.schemas.iter().collect());
        let reader = reader.and_then(|reader| reader.build()).map_err(failed)?;
        let mut input = Input::new(message);
        let value = reader.read_value(&mut input).map_err(failed)?;
        // The library reads some values past the end as null.
        if input.has_ended.get() {
            return Err(failed("the message ends within a value"));
        }
        if !input.bytes.is_empty() {
            return Err(failed(format!("{} bytes are left after the value", input.bytes.len())));
        }
        let mut json = Vec::new();
        self.writer.write(&mut json, &value, schema).map_err(failed)?;
        Ok(json)
    }
}

/// Bytes that tell whether a read has met their end.
struct Input<R> {
    bytes: R,
    has_ended: Rc<Cell<bool>>,
}

impl<R> Input<R> {
    fn new(bytes: R) -> Input<R> {
        let has_ended = Rc::default();
        Input { bytes, has_ended }
    }
}

impl<R: Read> Read for Input<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.bytes.read(buffer)?;
        self.has_ended.set(length == 0 && !buffer.is_empty());
        Ok(length)
    }
}

/// The records of an object container file as text, one line of JSON for each. A read fails if the file is damaged.
pub struct JsonLines<R> {
    records: Reader<'static, Input<io::BufReader<R>>>,
    has_ended: Rc<Cell<bool>>,
    writer: Writer,
    line: Cursor<Vec<u8>>,
}

impl<R: Read> JsonLines<R> {
    /// Reads the header.
    ///
    /// # Errors
    /// If it is damaged, or names a codec other than null, deflate and snappy.
    pub fn new(file: R) -> Result<JsonLines<R>, AvroError> {
        apache_avro::util::max_allocation_bytes(ALLOCATION_BYTES_MAX);
        let input = Input::new(io::BufReader::new(file));
        let has_ended = input.has_ended.clone();
        let records = Reader::new(input).map_err(failed)?;
        Ok(JsonLines {
            writer: Writer::new(std::slice::from_ref(records.writer_schema()))?,
            records,
            has_ended,
            line: Cursor::default(),
        })
    }
}

impl<R: Read> Read for JsonLines<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        // The library stops at a block without records, although more may follow.
        while self.line.position() == self.line.get_ref().len() as u64 && !self.has_ended.get() {
            let Some(value) = self.records.next() else { continue };
            let value = value.map_err(|error| {
                self.has_ended.set(true);
                io::Error::other(format!("the Avro data is damaged or truncated: {}", failed(error)))
            })?;
            self.line.set_position(0);
            self.line.get_mut().clear();
            self.writer
                .write(self.line.get_mut(), &value, self.records.writer_schema())?;
            self.line.get_mut().push(b'\n');
        }
        self.line.read(buffer)
    }
}
