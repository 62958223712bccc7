//! The rules of a mapping that go by a reading's name: `--columns`, `--exclude`, `--unquote` and `--rename`. All of
//! them see the name before it is renamed.

use crate::error::{MappingError, Result, excerpt};
use crate::options::{Options, split_lists};
use crate::record::{Notation, Reading, Record};
use crate::schema::DEFAULT_ONLY;
use tidemark_base::names::check_name;
use tidemark_base::value::ValueType;

/// Selects and renames readings. It tracks the names that match nothing, since a misspelled one discards readings or
/// stores them in the wrong place.
#[derive(Debug, Default)]
pub struct ColumnRules {
    selected: Vec<String>,
    excluded: Vec<String>,
    unquoted: Vec<String>,
    renames: Vec<Rename>,
    /// The names that have matched nothing so far, each after its flag.
    unmatched: Vec<(String, Name)>,
    /// Reused for the result.
    spare: Record,
}

/// A name in a rule.
#[derive(Debug)]
enum Name {
    Pattern(String),
    Renamed(Rename),
}

/// `OLD=FAMILY:NEW`.
#[derive(Clone, Debug)]
struct Rename {
    /// The text before and after the `*`, if there is one.
    old: (String, Option<String>),
    family: String,
    new: String,
}

impl Rename {
    fn parse(text: &str) -> Result<Rename> {
        let parts = text
            .rsplit_once('=')
            .filter(|(old, new)| !old.is_empty() && !new.is_empty() && old.matches('*').count() < 2);
        let (old, new) = parts.ok_or_else(|| {
            MappingError::usage(format!("--rename {} is not valid", excerpt(text)))
                .hint("write OLD=NEW or OLD=FAMILY:NEW, with at most one * in OLD")
        })?;
        let in_family = new
            .split_once(':')
            .filter(|(family, _)| check_name("family", family).is_ok());
        let (family, new) = in_family.unwrap_or(("", new));
        Ok(Rename {
            old: old
                .split_once('*')
                .map_or((old.to_owned(), None), |(start, end)| (start.into(), Some(end.into()))),
            family: family.to_owned(),
            new: new.to_owned(),
        })
    }

    /// The new name, if the rule applies. `FAMILY:` keeps the name.
    fn apply(&self, name: &[u8]) -> Option<Vec<u8>> {
        let rest = name.strip_prefix(self.old.0.as_bytes())?;
        let (matched, nested) = match &self.old.1 {
            Some(end) => (rest.strip_suffix(end.as_bytes())?, &[][..]),
            None => (
                &[][..],
                Some(rest).filter(|rest| rest.is_empty() || rest.starts_with(b"."))?,
            ),
        };
        Some(match self.new.split_once('*') {
            _ if self.new.is_empty() => name.to_vec(),
            Some((start, end)) => [start.as_bytes(), matched, end.as_bytes(), nested].concat(),
            None => [self.new.as_bytes(), nested].concat(),
        })
    }
}

impl ColumnRules {
    /// `selects` is false if the format applies `--columns` itself.
    ///
    /// # Errors
    /// If a rename is malformed.
    pub fn new(options: &Options, selects: bool) -> Result<ColumnRules> {
        let mut rules = ColumnRules {
            excluded: split_lists(&options.exclude),
            unquoted: split_lists(&options.unquote),
            ..ColumnRules::default()
        };
        if selects {
            rules.selected = split_lists(&options.columns);
        }
        let lists = [
            ("--columns", &rules.selected),
            ("--exclude", &rules.excluded),
            ("--unquote", &rules.unquoted),
        ];
        for (flag, patterns) in lists {
            for pattern in patterns {
                if let Some(label) = options.expected(flag, pattern) {
                    rules.unmatched.push((label, Name::Pattern(pattern.clone())));
                }
            }
        }
        for text in &options.rename {
            let rename = Rename::parse(text)?;
            if let Some(label) = options.expected("--rename", text) {
                rules.unmatched.push((label, Name::Renamed(rename.clone())));
            }
            rules.renames.push(rename);
        }
        Ok(rules)
    }

    /// Whether every record stays as it is.
    pub fn is_empty(&self) -> bool {
        self.selected.is_empty() && self.excluded.is_empty() && self.unquoted.is_empty() && self.renames.is_empty()
    }

    /// Changes the readings of a record.
    pub fn apply(&mut self, record: &mut Record) {
        if self.is_empty() {
            return;
        }
        let mut result = std::mem::take(&mut self.spare);
        result.clear();
        for name in record.null_names() {
            self.mention(name);
        }
        for reading in record.readings() {
            let is_selected = self.selects(&reading);
            self.note(&reading, is_selected);
            if !is_selected {
                continue;
            }
            let is_unquoted = reading.notation == Notation::Declared(ValueType::String)
                && self.unquoted.iter().any(|pattern| matches(pattern, &reading));
            let notation = if is_unquoted { Notation::Plain } else { reading.notation };
            match (self.renames.iter()).find_map(|rename| Some((&rename.family[..], rename.apply(reading.name)?))) {
                Some(("", name)) if reading.family.is_empty() && name.contains(&b':') => {
                    result.push(DEFAULT_ONLY, &name, reading.text, notation)
                }
                Some(("", name)) => result.push(reading.family, &name, reading.text, notation),
                Some((family, name)) => result.push(family, &name, reading.text, notation),
                None => result.push(reading.family, reading.name, reading.text, notation),
            }
        }
        record.swap_readings(&mut result);
        self.spare = result;
    }

    fn selects(&self, reading: &Reading<'_>) -> bool {
        (self.selected.is_empty() || self.selected.iter().any(|pattern| matches(pattern, reading)))
            && !self.excluded.iter().any(|pattern| matches(pattern, reading))
    }

    /// Notes that the input has a column of this name, even if it has no reading.
    pub fn mention(&mut self, name: &[u8]) {
        let reading = Reading {
            family: "",
            name,
            text: "",
            notation: Notation::Plain,
        };
        self.note(&reading, true);
    }

    fn note(&mut self, reading: &Reading<'_>, is_selected: bool) {
        self.unmatched.retain(|(_, name)| match name {
            Name::Pattern(pattern) => !matches(pattern, reading),
            Name::Renamed(rename) => !is_selected || rename.apply(reading.name).is_none(),
        });
    }

    /// The names that have matched nothing so far, each with its flag, as in `--exclude debug`.
    pub fn unmatched(&self) -> impl Iterator<Item = &str> {
        self.unmatched.iter().map(|(label, _)| label.as_str())
    }
}

/// Whether `pattern`, which may start with `FAMILY:`, matches the reading's name or that of an object around it.
fn matches(pattern: &str, reading: &Reading<'_>) -> bool {
    let qualifier = pattern
        .strip_prefix(reading.family)
        .and_then(|rest| rest.strip_prefix(':'));
    glob(pattern, reading.name) || qualifier.is_some_and(|qualifier| glob(qualifier, reading.name))
}

fn glob(pattern: &str, name: &[u8]) -> bool {
    glob_until(pattern, name, |rest| rest.first().is_none_or(|next| *next == b'.'))
}

/// Whether `pattern`, in which `*` is any text, matches the start of `name`, and `is_end` accepts the rest.
pub(crate) fn glob_until(pattern: &str, name: &[u8], is_end: impl Fn(&[u8]) -> bool + Copy) -> bool {
    let mut parts = pattern.split('*').map(str::as_bytes);
    let Some(mut rest) = parts.next().and_then(|first| name.strip_prefix(first)) else {
        return false;
    };
    let Some(last) = parts.next_back() else {
        return is_end(rest);
    };
    for part in parts {
        let Some(at) = memchr::memmem::find(rest, part) else {
            return false;
        };
        rest = &rest[at + part.len()..];
    }
    (0..=rest.len()).any(|at| rest[at..].strip_prefix(last).is_some_and(is_end))
}
