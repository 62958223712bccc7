//! Turns one JSON record into a [`Record`]: its row key, its time and its readings.

use super::document::{Document, Kind, NodeId};
use super::quality::is_status;
use super::reference::{Expected, Found, Reference, Resolver};
use super::roles::Roles;
use crate::error::{MappingError, Result, excerpt, invalid};
use crate::export::{CELL_COLUMNS, exported_column, exported_name, unescape_field};
use crate::options::Options;
use crate::payload::{NAMES_BYTES_MAX, VALUES_MAX, too_many};
use crate::record::{Notation, Record};
use crate::row_key::{Template, push_tags};
use crate::schema::DEFAULT_ONLY;
use crate::time::{ReadTime, Time};
use std::borrow::Cow;
use tidemark_base::limits::ROW_BYTES_MAX;
use tidemark_base::shell::option;
use tidemark_base::value::ValueType;

/// A template with its parsed references.
#[derive(Debug)]
struct Pattern {
    template: Template,
    references: Vec<Reference>,
}

impl Pattern {
    fn new(template: Template) -> Result<Pattern> {
        let references = template.fields().map(Reference::parse).collect::<Result<_>>()?;
        Ok(Pattern { template, references })
    }
}

/// The part of a mapping that concerns one record.
#[derive(Debug)]
pub(super) struct RecordReader {
    row: Pattern,
    /// The references to the record's time. The list is empty if the time is found by its name.
    time: Vec<Expected>,
    column: Option<Pattern>,
    /// The references to the record's values. An empty list means the whole record.
    values: Vec<Expected>,
    pub(super) uses_record_time: bool,
    /// `--literal`.
    is_literal: bool,
    roles: Roles,
    /// The nodes that are used for the row key, the time or the column, and are therefore not readings.
    used: Vec<NodeId>,
    name: Vec<u8>,
}

impl RecordReader {
    pub(super) fn new(options: &Options, row: Template, is_literal: bool) -> Result<RecordReader> {
        let column = options.column.as_deref().map(Template::for_messages).transpose()?;
        let column = column.map(|column| column.watched(options, "--column", options.column.as_deref()));
        Ok(RecordReader {
            row: Pattern::new(row.watched_as_row(options))?,
            time: Expected::list(options, "--time-column", &options.time_column)?,
            column: column.map(Pattern::new).transpose()?,
            values: Expected::list(options, "--values", &options.values)?,
            uses_record_time: options.record_time,
            is_literal,
            roles: Roles::default(),
            used: Vec::new(),
            name: Vec::new(),
        })
    }

    pub(super) fn has_paths(&self) -> bool {
        let columns = self.column.iter().flat_map(|column| &column.references);
        let mut all = self
            .row
            .references
            .iter()
            .chain(self.expected().map(|expected| &expected.reference))
            .chain(columns);
        all.any(Reference::has_paths)
    }

    pub(super) fn expected(&self) -> impl Iterator<Item = &Expected> {
        self.time.iter().chain(&self.values)
    }

    /// The optional parts of the templates that no record has had so far.
    pub(super) fn unmatched_parts(&self) -> impl Iterator<Item = &str> {
        let patterns = std::iter::once(&self.row).chain(&self.column);
        patterns.flat_map(|pattern| pattern.template.unmatched())
    }

    /// Whether the mapping selects the status of the record at `id`.
    pub(super) fn selects_status(&mut self, resolver: &Resolver<'_>, id: NodeId) -> bool {
        self.select(resolver, id, true).is_ok_and(|nodes| !nodes.is_empty())
    }

    /// The nodes that `--values` selects. Of a record whose value is withheld, that is at most the status.
    fn select(&mut self, resolver: &Resolver<'_>, id: NodeId, is_withheld: bool) -> Result<Vec<NodeId>> {
        let mut selected = Vec::new();
        for value in &mut self.values {
            selected.extend(value.all(resolver, id)?.iter().take(VALUES_MAX + 1).copied());
        }
        if is_withheld {
            selected.retain(|node| is_status(&resolver.document[*node].name));
        }
        Ok(selected)
    }

    /// Whether only objects can be records.
    pub(super) fn needs_objects(&self) -> bool {
        self.values.is_empty() && self.column.is_none()
    }

    /// Puts the record at `id` into the empty `record`.
    pub(super) fn fill(
        &mut self,
        resolver: &Resolver<'_>,
        id: NodeId,
        is_withheld: bool,
        times: &mut dyn ReadTime,
        record: &mut Record,
    ) -> Result<()> {
        let document = resolver.document;
        self.used.clear();
        self.name.clear();
        self.roles.update(document, id);
        let is_export = self.roles.is_export && self.needs_objects();
        let is_escaped = is_export && !self.is_literal;
        render(&self.row, resolver, id, is_escaped, &mut self.used, &mut record.row)
            .map_err(|error| error.context("the row key"))?;
        if is_export {
            return self.fill_export(resolver, id, times, record);
        }
        if let Some(column) = &self.column {
            render(column, resolver, id, false, &mut self.used, &mut self.name)
                .map_err(|error| error.context("the column"))?;
        }
        self.set_time(resolver, id, times, record)?;
        let selected = self.select(resolver, id, is_withheld)?;
        let mut readings = Readings {
            document,
            used: &self.used,
            name: &mut self.name,
            is_flat: self.column.is_none() && self.values.is_empty(),
            record,
        };
        if self.values.is_empty() {
            return readings.add(id, true);
        }
        let prefix = readings.name.len();
        if selected.is_empty() {
            let names: Vec<String> = self.values.iter().map(|value| excerpt(&value.reference.text)).collect();
            return Err(invalid(format!("the record has no value at {}", names.join(" or "))));
        }
        let is_only = prefix > 0 && self.values.len() == 1 && selected.len() == 1;
        for node in selected {
            readings.name.truncate(prefix);
            // The members of an object are named without it, and a single value gets the column's name.
            if document[node].kind != Kind::Object && !is_only {
                readings.append_name(node);
            }
            readings.add(node, true)?;
        }
        Ok(())
    }

    fn set_time(
        &mut self,
        resolver: &Resolver<'_>,
        id: NodeId,
        times: &mut dyn ReadTime,
        record: &mut Record,
    ) -> Result<()> {
        let text = self.time_text(resolver, id)?;
        let of_envelope = resolver.envelope.time_micros.filter(|_| self.uses_record_time);
        record.time = match text.or(of_envelope.map(Err)) {
            Some(Ok(text)) => times.read(&text, &[&record.row[..], &self.name[..]])?,
            Some(Err(micros)) => Time::from_nanos(i128::from(micros) * 1_000)?,
            None if resolver.envelope.time_micros.is_some() => {
                let message = "the record has no time; name it with --time-column, or use the message's timestamp";
                return Err(invalid(message).flags(&["--record-time"]));
            }
            None => return Err(self.without_time(resolver.document, id)),
        };
        Ok(())
    }

    /// The error for a record without a time, with its most likely remedy.
    fn without_time(&self, document: &Document<'_>, id: NodeId) -> MappingError {
        let holds_records = |member: &NodeId| {
            let first = document.children(*member).next();
            document[*member].kind == Kind::Array && first.is_some_and(|first| document[first].kind == Kind::Object)
        };
        let error = invalid("the record has no time");
        if let Some(member) = document.children(id).find(holds_records) {
            let flag = option("--records", &document[member].name);
            error.hint(format!(
                "if its readings are in an array of objects, add {flag}; or name it with --time-column"
            ))
        } else if let Some(flag) = self.time.iter().find_map(|part| part.unmatched.as_deref()) {
            error.hint(format!("{flag} matches nothing; correct that name"))
        } else {
            error.hint("name it with --time-column")
        }
    }

    /// The record's time as text, or else as the microseconds of `#time`.
    fn time_text<'a>(
        &mut self,
        resolver: &Resolver<'a>,
        id: NodeId,
    ) -> Result<Option<std::result::Result<Cow<'a, str>, i64>>> {
        let (document, mut text) = (resolver.document, None::<Cow<'a, str>>);
        let mut append = |part: Cow<'a, str>| {
            text = Some(
                text.take()
                    .map_or(part.clone(), |start| format!("{start} {part}").into()),
            );
        };
        for part in &mut self.time {
            let found = resolver.one(&part.reference, id)?;
            if found.is_some() {
                part.unmatched = None;
            }
            match found {
                Some(Found::Node(node)) => {
                    self.used.push(node);
                    append(Cow::Borrowed(&document[node].text));
                }
                Some(Found::Text(bytes)) => append(String::from_utf8_lossy(&bytes).into_owned().into()),
                Some(Found::Time(micros)) => return Ok(Some(Err(micros))),
                // The other parts alone would be another time.
                None => return Ok(None),
            }
        }
        if self.time.is_empty() {
            let mut own = self.roles.time(document, id)?.peekable();
            let enclosing = (id > 0 && own.peek().is_none())
                .then(|| resolver.enclosing_time(id))
                .transpose()?;
            for node in own.chain(enclosing.iter().flat_map(|nodes| nodes.iter().copied())) {
                if document[node].kind == Kind::Null {
                    return Ok(None);
                }
                self.used.push(node);
                append(Cow::Borrowed(&document[node].text));
            }
        }
        Ok(text.map(Ok))
    }

    fn fill_export(
        &mut self,
        resolver: &Resolver<'_>,
        id: NodeId,
        times: &mut dyn ReadTime,
        record: &mut Record,
    ) -> Result<()> {
        record.is_exported = true;
        let (document, is_literal) = (resolver.document, self.is_literal);
        let notation = |id: NodeId| match document[id].kind {
            Kind::String => Notation::Exported {
                is_literal,
                is_string: true,
            },
            // An export writes a `float64` with a fraction or an exponent.
            Kind::Plain if document[id].text.parse::<i64>().is_ok() => Notation::Declared(ValueType::Int64),
            _ => Notation::Plain,
        };
        if !self.roles.is_long {
            self.set_time(resolver, id, times, record)?;
            for member in document
                .children(id)
                .skip(2)
                .filter(|id| document[*id].kind != Kind::Null)
            {
                let (family, qualifier) = exported_column(&document[member].name, !is_literal)?;
                record.push(family, &qualifier, &document[member].text, notation(member));
            }
            return Ok(());
        }
        let [_, Some(family), Some(qualifier), Some(time), Some(value)] =
            CELL_COLUMNS.map(|name| document.member(id, name))
        else {
            return Err(invalid(format!(
                "a cell has exactly the members {}",
                CELL_COLUMNS.join(", ")
            )));
        };
        let (family, name) = (
            &*document[family].text,
            exported_name(&document[qualifier].text, !is_literal)?,
        );
        record.time = times.read(&document[time].text, &[&record.row, family.as_bytes(), &name])?;
        record.push(family, &name, &document[value].text, notation(value));
        Ok(())
    }
}

/// Appends a template's text to `out`. An object is written like the tags of line protocol.
fn render(
    pattern: &Pattern,
    resolver: &Resolver<'_>,
    id: NodeId,
    is_escaped: bool,
    used: &mut Vec<NodeId>,
    out: &mut Vec<u8>,
) -> Result<()> {
    let document = resolver.document;
    let mut references = pattern.references.iter();
    pattern.template.render_into(out, absent, |name, out| {
        let found = references
            .next()
            .map(|reference| resolver.one(reference, id))
            .transpose()?
            .flatten();
        let node = match found {
            Some(Found::Node(node)) => node,
            Some(Found::Text(text)) => {
                out.extend_from_slice(&text[..text.len().min(ROW_BYTES_MAX + 1)]);
                return Ok(true);
            }
            Some(Found::Time(_)) | None => return Ok(false),
        };
        used.push(node);
        match (document[node].kind, &*document[node].text) {
            (_, text) if text.len() > 4 * ROW_BYTES_MAX => return Err(invalid(format!("{{{name}}} is too long"))),
            (Kind::Array, _) => {
                return Err(invalid(format!("{{{name}}} is an array")).hint(format!("use {{{name}.0}}")));
            }
            (Kind::Object, _) => {
                let tags = document
                    .children(node)
                    .map(|tag| &document[tag])
                    .filter(|tag| tag.kind != Kind::Null);
                push_tags(out, &mut tags.map(|tag| (&*tag.name, &*tag.text)).collect::<Vec<_>>());
            }
            (_, "") => return Ok(false),
            (_, text) if is_escaped => out.extend(unescape_field(text)?),
            (_, text) => out.extend_from_slice(text.as_bytes()),
        }
        Ok(true)
    })
}

fn absent(name: &str) -> MappingError {
    let error = invalid(format!("the record has no value for {{{name}}}"));
    match name {
        "key" => error.hint("the message's key is {#key}"),
        _ if name.contains("#key") => error.hint("if messages have no key, choose members with --row"),
        _ => error,
    }
}

/// Flattens values into the readings of a record.
struct Readings<'a> {
    document: &'a Document<'a>,
    used: &'a [NodeId],
    /// The column of the current node.
    name: &'a mut Vec<u8>,
    /// Whether a member at the top may name its family, as in `meta:site`.
    is_flat: bool,
    record: &'a mut Record,
}

impl Readings<'_> {
    fn append(&mut self, part: &str) {
        if !self.name.is_empty() {
            self.name.push(b'.');
        }
        self.name.extend_from_slice(part.as_bytes());
    }

    /// Appends the name of a selected value: that of its member, followed by its positions in arrays.
    fn append_name(&mut self, id: NodeId) {
        match self.document.parent(id) {
            Some(_) if self.document.is_member(id) => self.append(&self.document[id].name),
            Some(array) => {
                self.append_name(array);
                let position = self
                    .document
                    .children(array)
                    .take(VALUES_MAX)
                    .take_while(|other| *other != id)
                    .count();
                self.append(&position.to_string());
            }
            None => {}
        }
    }

    /// Adds a node under the current name. `is_top` is true for the record and for a selected value.
    fn add(&mut self, id: NodeId, is_top: bool) -> Result<()> {
        let (document, length) = (self.document, self.name.len());
        let is_object = |id: NodeId| document[id].kind == Kind::Object;
        let notation = match document[id].kind {
            Kind::Plain => Notation::Plain,
            Kind::String => Notation::Declared(ValueType::String),
            // Null, or an empty object or array.
            _ if document.children(id).next().is_none() => {
                self.record.push_null(self.name);
                return Ok(());
            }
            Kind::Array if document.children(id).any(is_object) => return self.push("", Notation::Records, false),
            kind => {
                for (position, child) in document
                    .children(id)
                    .enumerate()
                    .filter(|(_, id)| !self.used.contains(id))
                {
                    match kind {
                        Kind::Object => self.append(&document[child].name),
                        _ => self.append(&position.to_string()),
                    }
                    match document[child].kind {
                        Kind::Plain => self.push(&document[child].text, Notation::Plain, is_top)?,
                        Kind::String => {
                            self.push(&document[child].text, Notation::Declared(ValueType::String), is_top)?
                        }
                        _ => self.add(child, false)?,
                    }
                    self.name.truncate(length);
                }
                return Ok(());
            }
        };
        self.push(&document[id].text, notation, false)
    }

    #[inline]
    fn push(&mut self, text: &str, notation: Notation, is_top: bool) -> Result<()> {
        if self.record.readings().len() == VALUES_MAX {
            return Err(too_many("members"));
        }
        // Every reading repeats the names of the objects around it.
        if self.record.names_bytes() + self.name.len() > NAMES_BYTES_MAX + self.document[0].text.len() {
            return Err(invalid("the flattened names of the record are too long"));
        }
        let is_literal = !(is_top && self.is_flat) && self.name.contains(&b':');
        self.record
            .push(if is_literal { DEFAULT_ONLY } else { "" }, self.name, text, notation);
        Ok(())
    }
}
