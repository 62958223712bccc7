//! Finds a reading's column in the table, and converts its text to a value of the column's type.

use crate::error::{MappingError, NextStep, Result, ask, excerpt, invalid};
use crate::export::unescape_field;
use crate::number::{Numbers, has_leading_zero, short_decimal};
use crate::record::{Notation, Reading};
use std::borrow::Cow;
use tidemark_base::column_types::{ColumnType, default_family};
use tidemark_base::limits::{QUALIFIER_BYTES_MAX, VALUE_BYTES_MAX};
use tidemark_base::names::check_name;
use tidemark_base::shell::option;
use tidemark_base::value::{ColumnTypes, Value, ValueType, retype_command};

/// The family that `--create` uses without `--family`.
pub const DEFAULT_FAMILY: &str = "m";
/// A reading with this family belongs to the default family, even though the reading's name has a colon.
pub(crate) const DEFAULT_ONLY: &str = ":";
/// The texts that mean "no reading" in a column of numbers or booleans. In other columns and in exports they are
/// ordinary text. They are also ordinary text if they are quoted and the column keeps odd values.
const NOT_AVAILABLE: [&str; 4] = ["NA", "N/A", "#N/A", "NULL"];

/// A reading that is ready to be written.
#[derive(Clone, Debug, PartialEq)]
pub struct Cell<'a> {
    /// A family of the table.
    pub family: &'a str,
    /// The family's position among those that the [`Schema`] was made of.
    pub family_index: usize,
    /// The column within the family.
    pub qualifier: &'a [u8],
    /// A value that the column takes.
    pub value: Value,
}

/// Where the readings of one name go.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Column {
    family_index: usize,
    /// Where the qualifier starts in the reading's name.
    qualifier_start: usize,
    types: ColumnType,
}

/// The families of the table.
#[derive(Debug)]
pub struct Schema {
    families: Vec<(String, ColumnTypes)>,
    /// `--family`.
    given: Option<String>,
    /// The family of columns that name none.
    default: Option<String>,
}

/// The family that a reading names, if any, and its qualifier. With `--family`, a name with a colon is split only if
/// `is_family` accepts its prefix, because instruments use colons too.
pub fn split_column<'a>(
    reading: &Reading<'a>,
    has_default: bool,
    is_family: impl Fn(&str) -> bool,
) -> (Option<&'a str>, &'a [u8]) {
    if !reading.family.is_empty() {
        return (
            Some(reading.family).filter(|family| *family != DEFAULT_ONLY),
            reading.name,
        );
    }
    let colon = reading.name.iter().position(|byte| *byte == b':');
    // In `Unnamed: 0` and `Temperature:` the colon is punctuation.
    let colon = colon.filter(|at| reading.name.get(at + 1).is_some_and(|next| *next != b' '));
    let prefix = colon.and_then(|at| std::str::from_utf8(&reading.name[..at]).ok());
    match prefix.filter(|name| is_family(name) || (!has_default && check_name("family", name).is_ok())) {
        Some(family) => (Some(family), &reading.name[family.len() + 1..]),
        None => (None, reading.name),
    }
}

impl Schema {
    /// `given` is `--family`, and `is_created` is true with `--create`.
    pub fn new(families: Vec<(String, ColumnTypes)>, given: Option<&str>, is_created: bool) -> Schema {
        let default = default_family(families.iter().map(|(name, types)| (&name[..], types)));
        let default = default.or(is_created.then_some(DEFAULT_FAMILY));
        Schema {
            default: given.or(default).map(str::to_owned),
            given: given.map(str::to_owned),
            families,
        }
    }

    pub(crate) fn set_families(&mut self, families: Vec<(String, ColumnTypes)>) {
        self.families = families;
    }

    /// The name and types of a family, or of the default family for `None`. Fails if the table has no such family.
    pub fn family(&self, name: Option<&str>) -> Result<&(String, ColumnTypes)> {
        Ok(&self.families[self.family_index(name)?])
    }

    fn family_index(&self, name: Option<&str>) -> Result<usize> {
        let names = || self.families.iter().map(|(name, _)| name.as_str());
        let name =
            name.or(self.default.as_deref())
                .ok_or_else(|| match names().find(|name| !name.starts_with('_')) {
                    Some(first) => ask(
                        "the table has several families, and none is the default; choose one with --family",
                        &["--family", first],
                    ),
                    None => MappingError::usage("the table has only internal families")
                        .hint("add one with `tidemark table alter --add-family`"),
                })?;
        names().position(|other| other == name).ok_or_else(|| {
            let names = names().collect::<Vec<_>>().join(", ");
            invalid(format!("the table has no family {}, only {names}", excerpt(name)))
                .hint("choose one with --family, or add it with `tidemark table alter --add-family`")
        })
    }

    /// Converts a reading. Returns `None` if it is marked as missing.
    pub fn cell<'a>(&'a self, reading: &Reading<'a>, numbers: &Numbers) -> Result<Option<Cell<'a>>> {
        self.cell_in(|| self.column(reading), reading, numbers)
    }

    /// Finds a reading's column, which depends only on the reading's family and name.
    pub(crate) fn column(&self, reading: &Reading<'_>) -> Result<Column> {
        let is_family = |name: &str| self.families.iter().any(|(other, _)| other == name);
        let (family, qualifier) = split_column(reading, self.given.is_some(), is_family);
        let family_index = self.family_index(family)?;
        Ok(Column {
            family_index,
            qualifier_start: reading.name.len() - qualifier.len(),
            types: self.families[family_index].1.column(qualifier),
        })
    }

    /// Converts a reading from an export, like [`Schema::cell`]. A value that its column cannot hold keeps its type, if
    /// the column had that type earlier.
    pub fn exported_cell<'a>(&'a self, reading: &Reading<'a>, numbers: &Numbers) -> Result<Option<Cell<'a>>> {
        let converted = self.cell(reading, numbers);
        // An export writes no bool as 0 or 1.
        let is_number_as_bool =
            |cell: &Cell<'_>| matches!(cell.value, Value::Bool(_)) && own_type(reading, numbers) != ValueType::Bool;
        if converted
            .as_ref()
            .is_ok_and(|cell| !cell.as_ref().is_some_and(is_number_as_bool))
        {
            return converted;
        }
        let Ok(column) = self.column(reading) else {
            return converted;
        };
        let own = match reading.notation {
            Notation::Declared(declared) => declared,
            _ => own_type(reading, numbers),
        };
        let former = column.types.former_types();
        // Text does not tell an integer from a float.
        let candidates = [own, ValueType::Int64, ValueType::String];
        for value_type in candidates.into_iter().filter(|it| former.contains(*it)) {
            let column = Column {
                types: value_type.into(),
                ..column
            };
            if let Ok(cell) = self.cell_in(|| Ok(column), reading, numbers) {
                return Ok(cell);
            }
        }
        converted
    }

    /// Converts a reading like [`Schema::cell`], for a caller that may remember the column. A missing reading needs no
    /// column.
    #[inline]
    pub(crate) fn cell_in<'a>(
        &'a self,
        column: impl FnOnce() -> Result<Column>,
        reading: &Reading<'a>,
        numbers: &Numbers,
    ) -> Result<Option<Cell<'a>>> {
        if numbers.is_missing(reading.text) {
            return Ok(None);
        }
        let in_place = |error: MappingError| error.context(&reading.place());
        let Column {
            family_index,
            qualifier_start,
            types,
        } = column().map_err(in_place)?;
        let (qualifier, family) = (&reading.name[qualifier_start..], &self.families[family_index].0);
        let value_type = target_type(reading, types, numbers);
        let value = match plain_number(reading, value_type) {
            Some(number) => number,
            None => match value_or_own(reading, (types, value_type), numbers)
                .map_err(|error| in_place(advise(error, reading, family, qualifier)))?
            {
                Some(value) => value,
                None => return Ok(None),
            },
        };
        // The server would reject the reading's neighbors with it.
        if qualifier.len() > QUALIFIER_BYTES_MAX || value.with_stored(<[u8]>::len) > VALUE_BYTES_MAX {
            let (name, value) = (QUALIFIER_BYTES_MAX >> 10, VALUE_BYTES_MAX >> 20);
            return Err(in_place(invalid(format!(
                "the name exceeds {name} KiB, or the value {value} MiB"
            ))));
        }
        Ok(Some(Cell {
            family,
            family_index,
            qualifier,
            value,
        }))
    }
}

/// Whether `text` means "no reading" in every column of numbers or booleans.
pub fn is_not_available(text: &str) -> bool {
    NOT_AVAILABLE.iter().any(|marker| marker.eq_ignore_ascii_case(text))
}

/// The reading's text, with a decimal point if it is a number.
pub fn plain_text<'a>(reading: &Reading<'a>, numbers: &Numbers) -> Result<Cow<'a, str>> {
    match reading.notation {
        Notation::Local => numbers.normalize(reading.text),
        _ => Ok(Cow::Borrowed(reading.text)),
    }
}

/// Whether `text` is an integer that `float64` would round.
pub fn needs_int64(text: &str) -> bool {
    text.len() > 15 && text.len() <= 20 && text.parse::<i128>().is_ok_and(|exact| exact as f64 as i128 != exact)
}

/// The type that a reading has by itself.
fn own_type(reading: &Reading<'_>, numbers: &Numbers) -> ValueType {
    let text = plain_text(reading, numbers).unwrap_or(Cow::Borrowed(reading.text));
    match reading.notation {
        Notation::Exported { .. } if matches!(reading.text, "NaN" | "Infinity" | "-Infinity") => ValueType::Float64,
        Notation::Exported { is_literal: false, .. } if is_binary(reading.text) => ValueType::Bytes,
        Notation::Exported { is_string: true, .. } => ValueType::String,
        // Only text holds an integer beyond `int64`.
        Notation::Plain | Notation::Declared(ValueType::Int64)
            if needs_int64(&text) && text.parse::<i64>().is_err() =>
        {
            ValueType::String
        }
        Notation::Declared(ValueType::Int64) if !needs_int64(&text) => ValueType::Float64,
        Notation::Declared(declared) => declared,
        _ if needs_int64(&text) => ValueType::Int64,
        _ if text.parse::<f64>().is_ok() && !has_leading_zero(&text) => ValueType::Float64,
        _ if ValueType::Bool.parse(&text).is_ok() => ValueType::Bool,
        // A marker says nothing about the type, and is skipped as a number.
        _ if is_not_available(&text) && !matches!(reading.notation, Notation::Exported { .. }) => ValueType::Float64,
        _ => ValueType::String,
    }
}

/// The type that a reading is converted to.
#[inline]
fn target_type(reading: &Reading<'_>, column: ColumnType, numbers: &Numbers) -> ValueType {
    let is_exported_text = matches!(reading.notation, Notation::Exported { is_string: true, .. });
    let has_type = is_exported_text || matches!(reading.notation, Notation::Plain | Notation::Declared(_));
    if column.takes_any && reading.notation == Notation::Declared(ValueType::String) {
        return ValueType::String;
    }
    if column.is_encoded() {
        // An export has the bytes that do not fit the encoding as such, or as text.
        let may_be_bytes = matches!(
            reading.notation,
            Notation::Exported { .. } | Notation::Declared(ValueType::Bytes)
        );
        let is_bytes = may_be_bytes && own_type(reading, numbers).is_bytewise();
        return if is_bytes { ValueType::Bytes } else { column.current };
    }
    let may_differ = match column.current {
        ValueType::String if column.takes_any => has_type || column.is_inferred,
        ValueType::String => has_type && !is_exported_text,
        // For a sender that states its types, 1 is not true.
        ValueType::Bool => has_type && column.takes_any,
        ValueType::Float64 | ValueType::Int64 if !column.takes_any => false,
        // No number is exported with a leading zero.
        ValueType::Float64 | ValueType::Int64 => {
            is_exported_text || (reading.notation.is_escaped() && has_leading_zero(reading.text))
        }
        ValueType::Bytes => column.takes_any && column.is_inferred,
    };
    if !(column.is_open || may_differ) {
        return column.current;
    }
    match own_type(reading, numbers) {
        ValueType::Float64 | ValueType::Int64
            if column.is_open && column.current == ValueType::Int64 && reading.text.parse::<i64>().is_ok() =>
        {
            ValueType::Int64
        }
        own if column.is_open => own,
        _ if is_not_available(reading.text) && !is_exported_text => column.current,
        own if !has_type && !is_canonical(reading.text, own) => column.current,
        own if column.takes_any => own,
        own => column.type_for(own, &[]),
    }
}

/// Whether a value of this type would show this text again: 21.5 and 7, but not the version 1.10.
fn is_canonical(text: &str, value_type: ValueType) -> bool {
    let is_shown = |value_type: ValueType| value_type.parse(text).is_ok_and(|value| value.to_string() == text);
    is_shown(value_type) || is_shown(ValueType::Int64)
}

/// Whether escaped text stands for bytes that are not UTF-8.
fn is_binary(text: &str) -> bool {
    text.contains('\\') && unescape_field(text).is_ok_and(|bytes| std::str::from_utf8(&bytes).is_err())
}

/// Converts a reading like [`value`]. A reading that cannot be converted keeps its own type, if the column takes that
/// type.
fn value_or_own(reading: &Reading<'_>, target: (ColumnType, ValueType), numbers: &Numbers) -> Result<Option<Value>> {
    let (column, value_type) = target;
    match value(reading, value_type, numbers) {
        Err(error) if column.takes_any && error.message.starts_with("TYPE_MISMATCH") => {
            value(reading, own_type(reading, numbers), numbers).or_else(|_| value(reading, ValueType::String, numbers))
        }
        converted => converted,
    }
}

/// Says how a value that does not have its column's type can be stored.
#[cold]
fn advise(error: MappingError, reading: &Reading<'_>, family: &str, qualifier: &[u8]) -> MappingError {
    let own = own_type(reading, &Numbers::new(&[], None, None));
    let retype = format!("if the column is new, run: {}", retype_command(family, qualifier, own));
    let is_quoted = reading.notation == Notation::Declared(ValueType::String);
    match &error.next {
        _ if !error.message.starts_with("TYPE_MISMATCH") => error,
        _ if is_quoted && (reading.text.parse::<f64>().is_ok() || ValueType::Bool.parse(reading.text).is_ok()) => {
            let unquote = option("--unquote", &String::from_utf8_lossy(reading.name));
            error.hint(format!("it is quoted; to convert it, add {unquote}; {retype}"))
        }
        Some(NextStep::Hint(hint)) => {
            let hint = format!("{hint}; {retype}");
            error.hint(hint)
        }
        _ => error.hint(retype),
    }
}

/// A shortcut for the most common reading: an ordinary number for a numeric column. [`value`] decides the others.
#[inline]
fn plain_number(reading: &Reading<'_>, value_type: ValueType) -> Option<Value> {
    let may_round = match reading.notation {
        Notation::Declared(ValueType::Float64) => true,
        Notation::Plain | Notation::Declared(ValueType::Int64) => false,
        _ => return None,
    };
    let text = reading.text;
    match value_type {
        ValueType::Int64 => text.parse().ok().map(Value::Int64),
        ValueType::Float64 if may_round || !needs_int64(text) => {
            let long = || text.parse().ok().filter(|number: &f64| number.is_normal());
            short_decimal(text).or_else(long).map(Value::Float64)
        }
        _ => None,
    }
}

fn value(reading: &Reading<'_>, value_type: ValueType, numbers: &Numbers) -> Result<Option<Value>> {
    if reading.notation == Notation::Records {
        let name = String::from_utf8_lossy(reading.name);
        return Err(invalid("the value is an array of objects").hint(format!(
            "store them with {}, or leave them out with {}",
            option("--records", &name),
            option("--exclude", &name)
        )));
    }
    let is_quoted = reading.notation == Notation::Declared(ValueType::String);
    if is_quoted && !value_type.is_bytewise() && !is_not_available(reading.text) {
        return Err(mismatch(reading.text, value_type));
    }
    let is_escaped = reading.notation.is_escaped();
    let is_exported = matches!(reading.notation, Notation::Exported { .. });
    let text = match value_type {
        ValueType::Bytes if is_escaped => {
            return Ok(Some(Value::Bytes(unescape_field(reading.text)?.into())));
        }
        ValueType::String if is_escaped => Cow::Owned(
            String::from_utf8(unescape_field(reading.text)?).map_err(|_| mismatch(reading.text, value_type))?,
        ),
        ValueType::String => Cow::Borrowed(reading.text),
        _ => plain_text(reading, numbers)?,
    };
    let text = match (value_type, &*text) {
        (ValueType::Bool, "1" | "t" | "T") => "true",
        (ValueType::Bool, "0" | "f" | "F") => "false",
        (ValueType::Int64, text) => match text.split_once('.') {
            Some((whole, fraction)) if fraction.bytes().all(|digit| digit == b'0') => whole,
            _ => text,
        },
        (ValueType::Float64, text) if needs_int64(text) && reading.notation != Notation::Declared(value_type) => {
            return Err(
                invalid(format!("TYPE_MISMATCH: float64 would round the integer {text}"))
                    .hint("import it into a column of type int64 or string"),
            );
        }
        (_, text) => text,
    };
    match value_type.parse(text) {
        Ok(value) => Ok(Some(value)),
        Err(_) if !is_exported && is_not_available(text) => Ok(None),
        Err(_) => Err(mismatch(reading.text, value_type)),
    }
}

fn mismatch(text: &str, value_type: ValueType) -> MappingError {
    let error = invalid(format!(
        "TYPE_MISMATCH: {} is not a value of type {value_type}",
        excerpt(text)
    ));
    if text.len() <= 12 && text.parse::<f64>().is_err() && ValueType::Bool.parse(text).is_err() {
        error.hint(format!(
            "if it marks a missing reading, add {}",
            option("--missing", text)
        ))
    } else {
        error
    }
}
