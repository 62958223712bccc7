//! Turns JSON messages into records, the same for files, Kafka and HTTP.
//!
//! ```text
//! message ─▶ documents ─▶ unwrap ─▶ skip ─▶ decode ─▶ records ─▶ row key, time, column, values
//! payload    document     wrappers  skip    senml     reference  record, roles, quality
//! ```
//! The first line shows the steps, and the second line names the modules that implement them. If a message is an array,
//! each element is a document of its own, and the path `$` refers to that element.

pub(crate) mod document;
mod numbers;
mod quality;
mod record;
pub(crate) mod reference;
mod roles;
mod senml;
mod skip;
pub(crate) mod wrappers;

use self::document::{Document, Kind, NODES_MAX, NodeId};
use self::numbers::{connect_decimals, replaced, sparkplug_integers};
use self::record::RecordReader;
use self::reference::{Expected, Reference, Resolver};
use self::skip::SkipRules;
use self::wrappers::{Archived, connect_payload, embedded, with_decoded};
use crate::envelope::Envelope;
use crate::error::{Result, excerpt, invalid};
use crate::gzip::EXPANDED_BYTES_MAX;
use crate::options::{MessageFormat, Options, Syntax};
use crate::payload::{self, NAMES_BYTES_MAX, VALUES_MAX};
use crate::record::Record;
use crate::row_key::Template;
use crate::time::ReadTime;
use std::ops::ControlFlow::{self, Break, Continue};

/// The memory that one node of a parsed JSON document takes, including spare capacity while the list of nodes grows.
const NODE_BYTES: usize = 160;
/// The additional memory that each node takes if the mapping uses JSONPath.
const PATH_NODE_BYTES: usize = 640;
/// How many wrappers a message may have around it.
const WRAPPERS_MAX: usize = 2;

/// Receives each record of a message. The callback returns `Break` to skip the rest of the message.
pub type EachRecord<'a> = dyn FnMut(&mut Record, Result<()>) -> ControlFlow<()> + 'a;

/// The JSON part of a mapping.
#[derive(Debug)]
pub struct JsonReader {
    skip: SkipRules,
    skipped: u64,
    withheld: u64,
    decode: Vec<Expected>,
    records: Option<Reference>,
    format: Option<MessageFormat>,
    reader: RecordReader,
    record: Record,
    /// How many more bytes of records the current message may produce.
    allowance: usize,
    /// How many more bytes the gzip data inside the current message may expand to. If the value is `None`, the reader
    /// does not expand such data.
    pub(crate) gzip_bytes_left: Option<usize>,
}

impl JsonReader {
    /// Creates a reader. `stem` is `None` for messages, `Some(Some(stem))` for a file, and `Some(None)` for a stream,
    /// which has no file name. The stem is the value of `{file}` in the row template. If `is_literal` is true
    /// (`--literal`), the reader does not interpret the escape sequences in records that Tidemark has exported.
    ///
    /// # Errors
    /// If a template or a path is malformed, or the format would ignore a flag.
    pub fn new(options: &Options, stem: Option<Option<&str>>, is_literal: bool) -> Result<JsonReader> {
        options.check_flags(Syntax::Json)?;
        let row = options.row.as_deref().unwrap_or("{row|#key}");
        let row = stem.map_or_else(|| Template::for_messages(row), |stem| Template::new(row, stem))?;
        Ok(JsonReader {
            skip: SkipRules::new(options)?,
            skipped: 0,
            withheld: 0,
            decode: Expected::list(options, "--decode", &options.decode)?,
            records: options.records.as_deref().map(Reference::parse).transpose()?,
            format: options.message_format,
            reader: RecordReader::new(options, row, is_literal)?,
            record: Record::default(),
            allowance: 0,
            gzip_bytes_left: stem.map(|_| EXPANDED_BYTES_MAX),
        })
    }

    /// How many messages were skipped so far, because `--skip` matches them or they cannot have a reading. Each element
    /// of an array at the top counts as one.
    pub fn skipped(&self) -> u64 {
        self.skipped
    }

    /// How many values were left out so far, because their payload marks them as bad or missing.
    pub fn withheld(&self) -> u64 {
        self.withheld
    }

    /// The paths that no message has matched so far, each with its flag, as in `--decode data`.
    pub fn unmatched(&self) -> impl Iterator<Item = &str> {
        let expected = self.decode.iter().chain(self.reader.expected());
        let paths = expected.filter_map(|it| it.unmatched.as_deref());
        paths.chain(self.reader.unmatched_parts()).chain(self.skip.unmatched())
    }

    /// Skips a message whose body cannot be read, if `--skip` matches its key or headers.
    pub(crate) fn skip_by_envelope(&mut self, envelope: Envelope<'_>) -> bool {
        let is_skipped = self.skip.matches_envelope(envelope);
        self.skipped += u64::from(is_skipped);
        is_skipped
    }

    /// An upper bound of the memory for the documents of a message of this length.
    pub(crate) fn memory_bytes(&self, length: usize) -> usize {
        let has_paths = self.reader.has_paths()
            || self.skip.has_paths()
            || self.records.iter().any(Reference::has_paths)
            || self.decode.iter().any(|it| it.reference.has_paths());
        let node_bytes = NODE_BYTES + if has_paths { PATH_NODE_BYTES } else { 0 };
        let names = (length.saturating_mul(length) / 8).min(NAMES_BYTES_MAX);
        (length / 2).min(NODES_MAX) * node_bytes + 4 * names
    }

    /// Calls `each` for every record of a message, with the error if the record could not be read. The record's `line`
    /// is set even after an error. If `each` returns `Break`, this method stops and returns the line of that record.
    ///
    /// Whatever does not reach `each` is counted as skipped or withheld (INV-183).
    pub fn read(
        &mut self,
        message: &[u8],
        envelope: Envelope<'_>,
        times: &mut dyn ReadTime,
        each: &mut EachRecord<'_>,
    ) -> ControlFlow<u64> {
        // A mapping can copy a large value of the message into every record, which would take quadratic time. The
        // allowance keeps the total size of the records linear in the size of the message.
        self.allowance = 256 * message.len() + 4 * NAMES_BYTES_MAX;
        self.gzip_bytes_left = self.gzip_bytes_left.map(|_| EXPANDED_BYTES_MAX);
        self.read_body(message, envelope, WRAPPERS_MAX, times, each)
    }

    /// Reads a message, or the body in a wrapper.
    fn read_body(
        &mut self,
        body: &[u8],
        envelope: Envelope<'_>,
        wrappers_left: usize,
        times: &mut dyn ReadTime,
        each: &mut EachRecord<'_>,
    ) -> ControlFlow<u64> {
        let mut pack = senml::Pack::default();
        let mut has_document = false;
        let mut read = |reader: &mut JsonReader, line: u64, document: Result<Document<'_>>| {
            // The records in a wrapper have the wrapper's line.
            if wrappers_left == WRAPPERS_MAX {
                reader.record.line = line;
            }
            let read = reader.read_document(document, envelope, &mut pack, wrappers_left, times, each);
            read.map_break(|()| line)
        };
        payload::documents(body, |line, document| {
            has_document = true;
            read(self, line, document)
        })?;
        if has_document {
            Continue(())
        } else if payload::is_empty_array(body) {
            self.skipped += 1;
            Continue(())
        } else {
            read(self, 1, Err(payload::no_cell()))
        }
    }

    fn read_document(
        &mut self,
        document: Result<Document<'_>>,
        envelope: Envelope<'_>,
        pack: &mut senml::Pack,
        wrappers_left: usize,
        times: &mut dyn ReadTime,
        each: &mut EachRecord<'_>,
    ) -> ControlFlow<()> {
        if document.is_err() && self.skip_by_envelope(envelope) {
            return Continue(());
        }
        let read = document.and_then(|document| {
            let archived = Archived::of(&document);
            let inner = archived
                .as_ref()
                .map(|archived| archived.body)
                .or_else(|| connect_payload(&document));
            let Some(inner) = inner.filter(|_| wrappers_left > 0) else {
                return self.read_unwrapped(&document, envelope, pack, times, each);
            };
            let headers = archived.iter().flat_map(|archived| &archived.headers);
            let headers: Vec<(&str, &[u8])> = headers.map(|(name, value)| (*name, &**value)).collect();
            let envelope = archived.as_ref().map_or(envelope, |archived| Envelope {
                time_micros: archived.time_micros,
                key: archived.key.as_deref(),
                headers: &headers,
                has_amqp_headers: false,
            });
            // An event without a body is a tombstone of Kafka.
            let is_tombstone = archived.is_some() && document[inner].kind == Kind::Null;
            if is_tombstone || self.skip.matches_envelope(envelope) {
                self.skipped += 1;
                return Ok(Continue(()));
            }
            let body = match connect_decimals(&document, inner)? {
                decimals if decimals.is_empty() => embedded(&document, inner, &mut self.gzip_bytes_left)?,
                decimals => replaced(&document, inner, decimals).into_bytes().into(),
            };
            let read = self.read_body(&body, envelope, wrappers_left - 1, times, each);
            Ok(read.map_break(drop))
        });
        read.unwrap_or_else(|error| each(&mut self.record, Err(error)))
    }

    fn read_unwrapped(
        &mut self,
        document: &Document<'_>,
        envelope: Envelope<'_>,
        pack: &mut senml::Pack,
        times: &mut dyn ReadTime,
        each: &mut EachRecord<'_>,
    ) -> Result<ControlFlow<()>> {
        let resolver = Resolver::new(document, envelope);
        if self.skip.matches(&resolver) {
            self.skipped += 1;
            return Ok(Continue(()));
        }
        let is_container = matches!(document[0].kind, Kind::Object | Kind::Array);
        let text = if self.format == Some(MessageFormat::Senml) {
            let now_micros = envelope.time_micros.filter(|_| self.reader.uses_record_time);
            match pack.resolve(document, now_micros)? {
                Some(resolved) => resolved,
                None => {
                    self.skipped += 1;
                    return Ok(Continue(()));
                }
            }
        } else if !self.decode.is_empty() && is_container {
            let mut strings = Vec::new();
            for member in &mut self.decode {
                strings.extend(member.all(&resolver, 0)?.iter().copied());
            }
            let decoded = with_decoded(document, strings, &mut self.gzip_bytes_left)?;
            if self.format == Some(MessageFormat::Sparkplug) {
                let decoded = Document::parse(&decoded)?;
                replaced(&decoded, 0, sparkplug_integers(&decoded))
            } else {
                decoded
            }
        } else if self.format == Some(MessageFormat::Sparkplug) && is_container {
            replaced(document, 0, sparkplug_integers(document))
        } else {
            return self.read_records(&resolver, times, each);
        };
        self.read_records(&Resolver::new(&Document::parse(&text)?, envelope), times, each)
    }

    fn read_records(
        &mut self,
        resolver: &Resolver<'_>,
        times: &mut dyn ReadTime,
        each: &mut EachRecord<'_>,
    ) -> Result<ControlFlow<()>> {
        let document = resolver.document;
        let Some(reference) = &self.records else {
            return Ok(self.read_record(resolver, 0, false, times, each));
        };
        let mut records = Vec::new();
        for id in resolver.all(reference, 0)?.iter().copied() {
            let is_object = |id: NodeId| document[id].kind == Kind::Object;
            if document[id].kind == Kind::Array && document.children(id).all(is_object) {
                records.extend(document.children(id))
            } else {
                records.push(id)
            }
            if records.len() > document.len() {
                return Err(invalid(format!(
                    "{} selects the same records repeatedly",
                    excerpt(&reference.text)
                )));
            }
        }
        if records.is_empty() {
            return Err(invalid(format!(
                "the message has no records at {}",
                excerpt(&reference.text)
            )));
        }
        let withheld = quality::withheld(self.format, document, &records);
        let mut records = records.into_iter().zip(withheld);
        Ok(records.try_for_each(|(id, is_withheld)| self.read_record(resolver, id, is_withheld, times, each)))
    }

    fn read_record(
        &mut self,
        resolver: &Resolver<'_>,
        id: NodeId,
        is_withheld: bool,
        times: &mut dyn ReadTime,
        each: &mut EachRecord<'_>,
    ) -> ControlFlow<()> {
        let (node, line) = (&resolver.document[id], self.record.line);
        self.record.clear();
        self.withheld += u64::from(is_withheld);
        if self.allowance == 0 || (is_withheld && !self.reader.selects_status(resolver, id)) {
            return Continue(());
        }
        let mut result = if node.kind != Kind::Object && self.reader.needs_objects() {
            Err(invalid(format!(
                "the record is not a JSON object: {}",
                excerpt(&node.text)
            )))
        } else {
            self.reader.fill(resolver, id, is_withheld, times, &mut self.record)
        };
        if self.format == Some(MessageFormat::Tasmota) {
            quality::label_tasmota_units(resolver.document, &mut self.record);
        }
        self.allowance = self.allowance.saturating_sub(self.record.size_hint());
        if self.allowance == 0 {
            let message = format!(
                "the records repeat too much of the message, so the later ones are not stored; send at most {VALUES_MAX} values at a time"
            );
            result = Err(invalid(message));
        }
        let flow = each(&mut self.record, result);
        // `each` may have replaced the record with another `Record`, and the next record needs the same line.
        self.record.line = line;
        if flow.is_break() { Break(()) } else { Continue(()) }
    }
}
