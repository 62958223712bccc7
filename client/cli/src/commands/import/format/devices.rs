//! Refuses to name the row after the file if a column looks like a device: the readings of all devices would merge.

use crate::commands::import::options::{ask, excerpt};
use crate::failure::{Failure, Result};
use std::collections::{HashMap, HashSet};
use std::hash::Hash;

// Names, in lower case and without punctuation.
const DEVICES: &str = "device sensor station meter machine asset host node serial tag equipment logger gateway mac \
                       imei eui deveui ean mpan topic entity thing vehicle turbine inverter uuid gerät zähler";
/// These name a device only if their value changes within the file.
const PLACES: &str = "name site location room plant building source channel anlage messstelle messpunkt fqn";
const ID_SUFFIXES: [&str; 8] = ["id", "name", "no", "nr", "number", "key", "code", "address"];
/// A column of more consecutive integers than this numbers the records.
const COUNTER_RECORDS_MIN: usize = 10;
/// A file with this many records may go on after its sample.
const LONG_FILE_RECORDS_MIN: usize = 1_000;

/// One column of the first records.
pub(super) struct Sampled<'a> {
    pub(super) name: &'a str,
    /// A value for each record, which may be empty.
    pub(super) values: Vec<&'a str>,
}

/// Fails if one of `columns` looks like a device. `times` has the time of each record, and `stem` is the file's name.
pub(super) fn check_none(columns: &[Sampled<'_>], times: &[String], stem: Option<&str>) -> Result<()> {
    // A device needs readings beside it.
    if columns.len() < 2 {
        return Ok(());
    }
    let has_shared_times = times.iter().any(|time| !time.is_empty()) && repeats(times);
    let mut candidates = Vec::new();
    let mut keys = Vec::new();
    for column in columns.iter().filter(|column| column.has_labels(stem)) {
        if column.is_named_like_a_device() || column.has_numbered_labels() || column.takes_turns() {
            candidates.push(column);
        } else if has_shared_times && (column.has_text() || repeats(&column.values)) && column.separates(times) {
            keys.push(column);
        }
    }
    if candidates.is_empty() {
        candidates = keys;
    }
    let Some(first) = candidates.first() else {
        return Ok(());
    };
    let keeps_all = |key: &&&Sampled<'_>| {
        key.is_certainly_a_label() && key.separates(times) && candidates.iter().all(|other| key.determines(other))
    };
    let key = candidates.iter().take(8).find(keeps_all);
    let message = format!(
        "the column {} looks like a device, but all records would go into one row; give a template with --row, or \
         --row '{{file}}' if the file has one device",
        excerpt(key.unwrap_or(first).name)
    );
    Err(match key {
        Some(key) => ask(message, &["--row", &format!("{{{}}}", key.name)]),
        None => Failure::usage(message).hint("name all columns that tell the records apart, as in --row '{site}/{id}'"),
    })
}

/// Whether the average value occurs at least twice.
fn repeats<T: Eq + Hash>(values: &[T]) -> bool {
    values.iter().collect::<HashSet<_>>().len() * 2 <= values.len()
}

impl Sampled<'_> {
    fn filled(&self) -> impl Iterator<Item = &str> {
        self.values.iter().copied().filter(|value| !value.is_empty())
    }

    fn has_text(&self) -> bool {
        self.filled().any(|value| value.parse::<f64>().is_err())
    }

    /// Whether the value changes, or may change later: a file that is sorted by device starts with only one.
    fn may_vary(&self) -> bool {
        let first = self.filled().next();
        self.values.len() >= LONG_FILE_RECORDS_MIN || self.filled().any(|value| Some(value) != first)
    }

    /// Whether the values could name devices other than the file's: they are no measurements, and no record numbers.
    fn has_labels(&self, stem: Option<&str>) -> bool {
        let is_measurement = |value: &str| {
            let is_fraction = value.contains(['.', ',']) && value.replace(',', ".").parse::<f64>().is_ok();
            is_fraction || value.eq_ignore_ascii_case("true") || value.eq_ignore_ascii_case("false")
        };
        let counts_on = |pair: &[&str]| match (pair[0].parse::<u64>(), pair[1].parse::<u64>()) {
            (Ok(before), Ok(after)) => before.abs_diff(after) == 1,
            _ => false,
        };
        let is_counter = self.values.len() > COUNTER_RECORDS_MIN
            && self.values.windows(2).all(counts_on)
            && self.values[0] != self.values[2]
            && !self.is_named(DEVICES);
        self.filled().any(|value| Some(value) != stem) && !self.filled().any(is_measurement) && !is_counter
    }

    /// Whether the name is one of `words`, alone or with one of [`ID_SUFFIXES`].
    fn is_named(&self, words: &str) -> bool {
        let mut name = self.name.to_lowercase();
        name.retain(char::is_alphanumeric);
        let mut rests = words.split(' ').filter_map(|word| name.strip_prefix(word));
        rests.any(|rest| rest.is_empty() || ID_SUFFIXES.contains(&rest))
    }

    fn is_named_id(&self) -> bool {
        // Not `HUMID` or `grid`.
        let is_upper_case = self
            .name
            .strip_suffix("ID")
            .is_some_and(|rest| !rest.ends_with(char::is_uppercase));
        self.name == "id" || is_upper_case || ["_id", " id", "-id", "Id"].iter().any(|end| self.name.ends_with(end))
    }

    fn is_named_like_a_device(&self) -> bool {
        self.is_named(DEVICES) || self.is_named_id() || (self.is_named(PLACES) && self.may_vary())
    }

    /// Whether the values are like `pump-1` and `pump-2`. An error code such as `E42` is not.
    fn has_numbered_labels(&self) -> bool {
        let first = self.filled().next().unwrap_or_default();
        let prefix = first.trim_end_matches(|c: char| c.is_ascii_digit());
        let is_numbered = |value: &str| {
            let number = value.strip_prefix(prefix);
            number.is_some_and(|number| !number.is_empty() && number.bytes().all(|byte| byte.is_ascii_digit()))
        };
        let is_word = prefix.starts_with(char::is_alphabetic) && prefix.len() >= 2;
        is_word && self.may_vary() && self.filled().all(is_numbered)
    }

    /// Whether some words follow each other in a fixed cycle, as the devices of a poller do.
    fn takes_turns(&self) -> bool {
        let Some(position) = self.values.iter().skip(1).position(|value| *value == self.values[0]) else {
            return false;
        };
        let cycle = position + 1;
        let mut pairs = self.values.iter().zip(&self.values[cycle..]);
        let is_cycle = cycle > 1 && self.values.len() >= 2 * cycle && pairs.all(|(value, later)| value == later);
        is_cycle && self.has_text() && !self.values.contains(&"")
    }

    /// Whether a template can name the column, and no reading is lost in the key. Integers in `meter` may be readings.
    fn is_certainly_a_label(&self) -> bool {
        let is_plain = self.name != "file" && !self.name.contains(['{', '}', '|', '\'', '$', '@', '#']);
        let name = self.name.to_lowercase();
        let is_identifier = self.is_named_id()
            || name.starts_with("serial")
            || (self.is_named(DEVICES) && ID_SUFFIXES.iter().any(|end| name.ends_with(end)));
        is_plain && (is_identifier || self.has_text())
    }

    /// Whether every record has a value, and no two records have the same value and time.
    fn separates(&self, times: &[String]) -> bool {
        let mut seen = HashSet::new();
        let mut pairs = self.values.iter().zip(times);
        pairs.all(|pair| !pair.0.is_empty() && seen.insert(pair))
    }

    /// Whether records with the same value also agree in `other`.
    fn determines(&self, other: &Sampled<'_>) -> bool {
        let mut seen = HashMap::new();
        let mut pairs = self.values.iter().zip(&other.values);
        pairs.all(|(own, theirs)| *seen.entry(own).or_insert(theirs) == theirs)
    }
}
