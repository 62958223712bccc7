//! Infers the families of a new table from its readings.
//!
//! A column has one type, so `--create` reads all records first. Numbers are `float64`, unless the file
//! declares integers or has one that `float64` would round. A column of an export gets a type that exports the
//! same text again. If a file states several types for one column, its family gets automatic types, which keep them.
//!
//! A family of readings gets the layout `series`. A family of attributes gets `cells`, so that writing to it does not
//! make a silent device look alive.

use super::options::{ask, excerpt};
use super::source::Source;
use crate::failure::{Failure, Result};
use crate::output::json_value;
use hashbrown::HashMap;
use std::collections::BTreeMap;
use tidemark_base::limits::{FAMILIES_MAX, TYPE_OVERRIDES_MAX};
use tidemark_base::shell::option;
use tidemark_client::{ColumnTypes, Family, Layout, Value, ValueType};
use tidemark_mapping::export::{spells_value, unescape_field};
use tidemark_mapping::number::{Numbers, has_leading_zero};
use tidemark_mapping::record::{Notation, Reading, Record};
use tidemark_mapping::schema::{DEFAULT_FAMILY, is_not_available, needs_int64, plain_text, split_column};
use tidemark_mapping::time::is_time_part_name;

/// Maximum number of columns per family that are inferred one by one. All others share the family's default type.
const COLUMNS_MAX: usize = 100_000;
/// A column of numbers with at most this many different words is taken to have markers of missing readings.
const MARKERS_MAX: usize = 3;
/// Maximum number of columns that a note names.
const NOTED_COLUMNS_MAX: usize = 10;

/// Parses a value of `--type`.
pub(super) fn type_arg(text: &str) -> std::result::Result<(String, ValueType), String> {
    let parsed = text
        .rsplit_once('=')
        .and_then(|(name, kind)| Some((name.to_owned(), kind.parse().ok()?)));
    parsed.ok_or_else(|| "use COLUMN=TYPE, where TYPE is float64, int64, bool, string or bytes".to_owned())
}

/// What has been seen in one column.
#[derive(Debug, Default)]
struct Evidence {
    /// The type from `--type`.
    given: Option<ValueType>,
    numbers: u64,
    booleans: u64,
    words: u64,
    /// Whether a number is not an `int64`.
    has_floats: bool,
    /// Whether an integer is declared as one, or too large for `float64`.
    wants_int64: bool,
    has_large_integers: bool,
    has_leading_zeros: bool,
    /// Whether delimited text has a version such as `1.10`, which a numeric type would change.
    has_versions: bool,
    /// Whether the file states that a value is a string.
    has_declared_strings: bool,
    /// Whether it states that a value is a bool, or bytes.
    has_declared_bools_or_bytes: bool,
    /// Whether a JSON export has the string that it writes for a number that is not finite.
    has_non_finite: bool,
    /// Whether values come from a CSV export, and whether one of them is an integer.
    is_exported: bool,
    has_exported_integers: bool,
    has_binary: bool,
    /// Whether an export has a text such as `1.10`, which only a column of text leaves unescaped.
    has_spelled_values: bool,
    /// Whether an export states that a value such as `1.10` is a string. A column of floats would show it as 1.1.
    has_numerals_as_strings: bool,
    /// The first different words, up to one more than [`MARKERS_MAX`].
    examples: Vec<String>,
}

/// Whether `export` writes a `float64` as exactly this text.
fn is_exported_float(text: &str) -> bool {
    text.parse()
        .is_ok_and(|number| match json_value(&Value::Float64(number)) {
            serde_json::Value::String(word) => word == text,
            numeral => numeral.to_string().as_bytes() == text.as_bytes(),
        })
}

/// Whether the file states that a value is a string, although it reads as a number.
fn is_numeral_as_string(reading: &Reading<'_>) -> bool {
    let text = match reading.notation {
        // CSV states it by escaping the first character.
        Notation::Exported { is_string, is_literal }
            if is_string || (!is_literal && reading.text.starts_with('\\')) =>
        {
            unescape_field(reading.text).unwrap_or_default()
        }
        Notation::Declared(ValueType::String) => reading.text.as_bytes().to_vec(),
        _ => return false,
    };
    // A JSON export writes the numbers that are not finite as strings.
    str::from_utf8(&text).is_ok_and(|text| text.parse().is_ok_and(f64::is_finite) && !has_leading_zero(text))
}

/// Whether a field of delimited text is a version: by the name of its column, or in a registry by a zero as in `1.10`.
fn is_version(reading: &Reading<'_>, is_undated: bool) -> bool {
    const NAMES: [&str; 6] = [
        "fw",
        "firmware",
        "version",
        "fw_version",
        "firmware_version",
        "firmware version",
    ];
    if reading.notation != Notation::Local {
        return false;
    }
    let name = reading.name.rsplit(|byte| *byte == b':').next().unwrap_or_default();
    let has_zero = is_undated && matches!(reading.text.as_bytes(), [.., b'0'..=b'9', b'.', b'1'..=b'9', b'0']);
    has_zero || NAMES.iter().any(|known| known.as_bytes().eq_ignore_ascii_case(name))
}

/// Whether a word certainly stands for no reading, as `?` and `#DIV/0!` do. `OFF`, `<0.5` and `(3.25)` are readings.
fn is_no_reading(word: &str) -> bool {
    let mut letters = word.to_lowercase();
    letters.retain(char::is_alphanumeric);
    let is_spreadsheet_error = word.starts_with('#') && word.ends_with(['!', '?']);
    is_spreadsheet_error || ["", "na", "nil", "none", "missing", "nodata", "undefined"].contains(&letters.as_str())
}

impl Evidence {
    fn add(&mut self, reading: &Reading<'_>, numbers: &Numbers) -> Result<()> {
        if self.given.is_some() || numbers.is_missing(reading.text) {
            return Ok(());
        }
        let text = plain_text(reading, numbers)?;
        self.has_declared_bools_or_bytes |= reading.notation == Notation::Declared(ValueType::Bool);
        match reading.notation {
            Notation::Exported { is_string, .. } => self.add_exported(reading, is_string),
            Notation::Declared(ValueType::String | ValueType::Float64 | ValueType::Bytes) => self.declare(reading),
            _ if text.parse::<f64>().is_ok() => {
                let is_large = needs_int64(&text);
                self.numbers += 1;
                self.has_floats |= text.parse::<i64>().is_err();
                self.has_large_integers |= is_large;
                self.has_leading_zeros |= has_leading_zero(&text);
                self.wants_int64 |= is_large || reading.notation == Notation::Declared(ValueType::Int64);
            }
            _ if text.eq_ignore_ascii_case("true") || text.eq_ignore_ascii_case("false") => self.booleans += 1,
            _ if is_not_available(&text) => {}
            _ => {
                self.words += 1;
                if self.examples.len() <= MARKERS_MAX && !self.examples.iter().any(|example| *example == text) {
                    self.examples.push(text.into_owned());
                }
            }
        }
        Ok(())
    }

    /// Counts the type that a file states, whatever the value. Decimal numbers count as `float64`.
    fn declare(&mut self, reading: &Reading<'_>) {
        self.has_declared_bools_or_bytes |=
            matches!(reading.notation, Notation::Declared(ValueType::Bool | ValueType::Bytes));
        match reading.notation {
            Notation::Declared(ValueType::String) => (self.words, self.has_declared_strings) = (self.words + 1, true),
            Notation::Declared(ValueType::Bytes) => (self.words, self.has_binary) = (self.words + 1, true),
            Notation::Declared(ValueType::Bool) => self.booleans += 1,
            Notation::Declared(ValueType::Int64) => (self.numbers, self.wants_int64) = (self.numbers + 1, true),
            _ => (self.numbers, self.has_floats) = (self.numbers + 1, true),
        }
    }

    /// An export has no markers, and only one way to write each number and boolean. Everything else is text.
    fn add_exported(&mut self, reading: &Reading<'_>, is_string: bool) {
        let text = reading.text;
        self.is_exported |= !is_string;
        match (is_string, text) {
            (true, "NaN" | "Infinity" | "-Infinity") => self.has_non_finite = true,
            (false, "true" | "false") => self.booleans += 1,
            (false, _) if text.parse::<i64>().map(|number| number.to_string()).as_deref() == Ok(text) => {
                self.numbers += 1;
                (self.wants_int64, self.has_exported_integers) = (true, true);
            }
            (false, _) if is_exported_float(text) => (self.numbers, self.has_floats) = (self.numbers + 1, true),
            _ => {
                self.words += 1;
                self.has_declared_strings |= is_string;
                self.has_spelled_values |= spells_value(text);
                let is_binary = || unescape_field(text).is_ok_and(|bytes| String::from_utf8(bytes).is_err());
                self.has_binary |= reading.notation.is_escaped() && text.contains('\\') && is_binary();
            }
        }
    }

    /// Whether the numbers are codes, such as `0870`, that a numeric type would change. An hour such as `07` is not.
    fn has_codes(&self, name: &str) -> bool {
        self.has_leading_zeros && !is_time_part_name(name)
    }

    /// The column's type if the file states several: the type of highest rank that changes no value.
    fn mixed_type(&self) -> Option<ValueType> {
        let kinds = [self.numbers, self.booleans, self.words]
            .iter()
            .filter(|count| **count > 0)
            .count();
        let is_stated = match self.words {
            0 => self.has_declared_bools_or_bytes || (self.is_exported && !self.has_exported_integers),
            // CSV does not state types, so the majority decides.
            words if self.is_exported && !self.has_declared_strings => {
                !self.has_spelled_values && self.numbers + self.booleans >= words
            }
            _ => self.has_declared_strings || (self.has_declared_bools_or_bytes && self.has_binary),
        };
        (self.given.is_none() && kinds > 1 && is_stated).then_some(match self.numbers {
            0 => ValueType::Bool,
            _ if self.wants_int64 && !self.has_floats => ValueType::Int64,
            _ if self.has_numerals_as_strings => ValueType::String,
            _ => ValueType::Float64,
        })
    }

    /// The column's type, or a question if its values do not agree on one.
    fn value_type(&self, name: &str) -> Result<ValueType> {
        let as_text = format!("{name}=string");
        let others = self.numbers + self.booleans;
        let is_mixed = self.numbers > 0 && self.booleans > 0;
        let ask_for_type = |found: &str| {
            let message = format!("column {} has {found}; choose a type with --type", excerpt(name));
            ask(message, &["--type", &as_text])
        };
        Ok(match self.given {
            Some(given) => given,
            None if self.has_binary => ValueType::Bytes,
            None if self.has_versions => ValueType::String,
            None if self.is_exported && (self.words > 0 || is_mixed) => ValueType::String,
            None if is_mixed || (self.has_declared_strings && others > 0) => {
                return Err(ask_for_type("values of several types"));
            }
            None if self.has_declared_strings || (self.has_non_finite && self.numbers == 0) => ValueType::String,
            None if self.words > 0 && others > 0 && (others >= self.words || self.examples.len() <= MARKERS_MAX) => {
                let examples: Vec<String> = self.examples.iter().map(|example| excerpt(example)).collect();
                let message = format!(
                    "column {} has {}, but also {}",
                    excerpt(name),
                    if self.numbers > 0 { "numbers" } else { "booleans" },
                    examples.join(", ")
                );
                if self.examples.len() <= MARKERS_MAX && self.examples.iter().all(|word| is_no_reading(word)) {
                    let markers: Vec<&str> = self.examples.iter().flat_map(|word| ["--missing", word]).collect();
                    return Err(ask(message, &markers));
                }
                return Err(Failure::usage(message).hint(format!(
                    "describe numbers with --decimal and --thousands, name each marker of a missing reading with \
                     --missing, or keep the column as text with {}",
                    option("--type", &as_text)
                )));
            }
            None if self.words > 0 => ValueType::String,
            None if self.booleans > 0 => ValueType::Bool,
            None if self.has_codes(name) && self.has_floats => return Err(ask_for_type("numbers with leading zeros")),
            None if self.has_codes(name) => ValueType::String,
            None if self.has_exported_integers && (self.has_floats || self.has_non_finite) => {
                return Err(ask_for_type("both integers and other numbers"));
            }
            None if self.has_large_integers && self.has_floats => {
                let message = format!(
                    "neither int64 nor float64 holds all numbers of {} exactly",
                    excerpt(name)
                );
                return Err(ask(message, &["--type", &as_text]));
            }
            None if self.wants_int64 && !self.has_floats && !self.has_non_finite => ValueType::Int64,
            None => ValueType::Float64,
        })
    }
}

#[derive(Default)]
struct FamilyEvidence {
    columns: HashMap<Vec<u8>, Evidence>,
    /// The columns beyond [`COLUMNS_MAX`].
    others: Option<Evidence>,
    /// Whether the family has cells with a time from the file, and cells without.
    has_dated: bool,
    has_undated: bool,
}

impl FamilyEvidence {
    /// The family, with the layout and the type that suit its columns. `is_main` is true for the family of the columns
    /// that name none.
    fn family(&self, name: &str, is_main: bool) -> Result<Family> {
        let is_text = |evidence: &&Evidence| match evidence.given {
            Some(given) => given == ValueType::String,
            None => {
                evidence.words > evidence.numbers + evidence.booleans
                    || evidence.has_leading_zeros
                    || evidence.has_versions
            }
        };
        let texts = self.columns.values().filter(is_text).count();
        let is_mostly_text = texts > 0 && texts * 2 >= self.columns.len();
        let is_registry = self.has_undated && !self.has_dated;
        let is_attributes = match name {
            // Later readings go to this family too.
            DEFAULT_FAMILY => is_registry && is_mostly_text,
            // A file of readings may have more columns of text than of numbers.
            _ if is_main => is_registry || (texts > 0 && texts == self.columns.len()),
            _ => is_registry || is_mostly_text,
        };
        let usual = if is_attributes && is_mostly_text && name != DEFAULT_FAMILY {
            ValueType::String
        } else {
            ValueType::Float64
        };
        let layout = if is_attributes {
            Layout::Cells
        } else {
            Layout::Series { block: None }
        };
        Ok(Family::new(name).layout(layout).types(self.types(name, usual)?))
    }

    /// `usual` is the most likely type of the columns that are added later.
    fn types(&self, family: &str, usual: ValueType) -> Result<ColumnTypes> {
        let columns: BTreeMap<&Vec<u8>, &Evidence> = self.columns.iter().collect();
        let (mut types, mut added) = (Vec::new(), BTreeMap::new());
        for (qualifier, evidence) in columns {
            match evidence.mixed_type() {
                Some(highest) => added.extend([(qualifier.clone().into(), highest.into())]),
                None => types.push((qualifier, evidence.value_type(&String::from_utf8_lossy(qualifier))?)),
            }
        }
        let overrides = |default: &ValueType| types.iter().filter(|(_, other)| other != default).count();
        let defaults = match &self.others {
            Some(others) => vec![others.value_type("*")?],
            None => vec![
                usual,
                ValueType::Float64,
                ValueType::Int64,
                ValueType::String,
                ValueType::Bool,
                ValueType::Bytes,
            ],
        };
        let default = defaults
            .into_iter()
            .find(|default| overrides(default) <= TYPE_OVERRIDES_MAX);
        let default = default.ok_or_else(|| {
            Failure::usage(format!("family {family} has too many columns of different types"))
                .hint("create the table with `tidemark table create`, and import without --create")
        })?;
        types.retain(|(_, other)| *other != default);
        let overrides = types
            .into_iter()
            .map(|(name, kind)| (name.clone().into(), kind))
            .collect();
        Ok(ColumnTypes {
            overrides,
            is_automatic: !added.is_empty(),
            added,
            ..ColumnTypes::all(default)
        })
    }
}

/// Collects evidence about every column.
pub(super) struct Inference<'a> {
    family: Option<&'a str>,
    given: &'a [(String, ValueType)],
    families: BTreeMap<String, FamilyEvidence>,
}

impl<'a> Inference<'a> {
    /// `family` and `given` are the values of `--family` and `--type`.
    pub(super) fn new(family: Option<&'a str>, given: &'a [(String, ValueType)]) -> Inference<'a> {
        Inference {
            family,
            given,
            families: family
                .map(|name| (name.to_owned(), FamilyEvidence::default()))
                .into_iter()
                .collect(),
        }
    }

    /// Adds the columns that a source declares. Returns false if only its records tell.
    pub(super) fn add_declared(&mut self, source: &Source) -> Result<bool> {
        let declared = source.declared();
        for reading in declared.iter().flatten() {
            self.evidence(reading, false)?.declare(reading);
        }
        Ok(declared.is_some())
    }

    /// Reads the rest of a source, unless it declares its columns. Invalid records are left for the import to report.
    pub(super) fn add_source(&mut self, source: &mut Source) -> Result<()> {
        if self.add_declared(source)? {
            return Ok(());
        }
        let mut record = Record::default();
        loop {
            match source.next(&mut record) {
                Ok(true) => self.add(&record, source)?,
                Ok(false) => return Ok(()),
                Err(error) if error.is_rejection() => {}
                Err(error) => return Err(error),
            }
        }
    }

    pub(super) fn add(&mut self, record: &Record, source: &Source) -> Result<()> {
        let numbers = source.numbers();
        for reading in record
            .readings()
            .filter(|reading| reading.notation != Notation::Records)
        {
            let added = self.evidence(&reading, source.is_undated(record)).and_then(|evidence| {
                evidence.has_numerals_as_strings |= record.is_exported && is_numeral_as_string(&reading);
                evidence.has_versions = evidence.has_versions || is_version(&reading, source.is_undated(record));
                evidence.add(&reading, numbers)
            });
            added.map_err(|error| source.locate(error.context(&reading.place()), record.line))?;
        }
        Ok(())
    }

    fn evidence(&mut self, reading: &Reading<'_>, is_undated: bool) -> Result<&mut Evidence> {
        let (family, qualifier) = split_column(reading, self.family.is_some(), |name| self.family == Some(name));
        let name = family.or(self.family).unwrap_or(DEFAULT_FAMILY);
        if !self.families.contains_key(name) && self.families.len() < FAMILIES_MAX {
            self.families.insert(name.to_owned(), FamilyEvidence::default());
        }
        let family = self.families.get_mut(name).ok_or_else(|| {
            ask(
                format!("a table has at most {FAMILIES_MAX} families"),
                &["--family", DEFAULT_FAMILY],
            )
        })?;
        family.has_undated |= is_undated;
        family.has_dated |= !is_undated;
        if family.columns.len() >= COLUMNS_MAX && !family.columns.contains_key(qualifier) {
            return Ok(family.others.get_or_insert_default());
        }
        Ok(family.columns.entry_ref(qualifier).or_insert_with(|| {
            let qualifier = String::from_utf8_lossy(qualifier);
            let given = |column: &str| self.given.iter().rfind(|(other, _)| other == column);
            let given = given(&format!("{name}:{qualifier}"))
                .or(given(&qualifier))
                .or(given("*"));
            Evidence {
                given: given.map(|(_, value_type)| *value_type),
                ..Evidence::default()
            }
        }))
    }

    /// Fails if a `--type` names a column that has no reading, which is probably a typing error.
    pub(super) fn check_given(&self) -> Result<()> {
        let is_seen = |column: &str| {
            self.families.iter().any(|(name, family)| {
                let qualifier = column.strip_prefix(name).and_then(|rest| rest.strip_prefix(':'));
                [Some(column), qualifier]
                    .iter()
                    .flatten()
                    .any(|name| family.columns.contains_key(name.as_bytes()))
            })
        };
        match self.given.iter().find(|(column, _)| column != "*" && !is_seen(column)) {
            Some((column, _)) => Err(Failure::usage(format!("--type names {column}, which has no readings"))
                .hint("list the columns with --dry-run")),
            None => Ok(()),
        }
    }

    /// What the user should know about the inferred types.
    pub(super) fn notes(&self) -> Vec<String> {
        let note = |what: &str, applies: fn(&Evidence, &str) -> bool| {
            let columns = self.families.values().flat_map(|family| &family.columns);
            let mut names: Vec<String> = columns
                .map(|(name, evidence)| (String::from_utf8_lossy(name), evidence))
                .filter(|(name, evidence)| evidence.given.is_none() && applies(evidence, name))
                .map(|(name, _)| excerpt(&name))
                .collect();
            names.sort_unstable();
            if names.len() > NOTED_COLUMNS_MAX {
                let more = names.split_off(NOTED_COLUMNS_MAX).len();
                names.push(format!("and {more} more"));
            }
            (!names.is_empty()).then(|| format!("{what}: {}; --type chooses another type", names.join(", ")))
        };
        let empty = note(
            "columns with only markers of missing readings are float64 and stay empty",
            |evidence, _| evidence.numbers + evidence.booleans + evidence.words == 0 && !evidence.has_non_finite,
        );
        let codes = note("columns of numbers with leading zeros are strings", Evidence::has_codes);
        let versions = note("columns of versions are strings", |evidence, _| {
            evidence.has_versions && evidence.numbers > 0
        });
        empty.into_iter().chain(codes).chain(versions).collect()
    }

    /// The families of a table for the readings.
    pub(super) fn families(&self) -> Result<Vec<Family>> {
        if self.families.is_empty() {
            return Ok(vec![FamilyEvidence::default().family(DEFAULT_FAMILY, true)?]);
        }
        let main = self.family.unwrap_or(DEFAULT_FAMILY);
        let families = self.families.iter();
        families
            .map(|(name, evidence)| evidence.family(name, name == main))
            .collect()
    }
}
