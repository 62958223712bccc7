//! Finds the columns that hold a record's time, by their names or else by their values.

use super::TimeUnit;
use super::detect;
use super::pattern::epoch_nanos;
use crate::error::{MappingError, Result, ask};

// Names, in lower case and without punctuation or a remark in brackets.
const WHOLE: &[&str] = &["timestamp", "datetime", "timestamputc", "datetimeutc", "timeutc"];
const DATE: &[&str] = &["date", "datum", "yyyymmdd"];
const TIME: &[&str] = &["time", "zeit", "uhrzeit"];
const EPOCH: &[&str] = &["ts", "epoch", "unixtime"];
const YEAR: &[&str] = &["year", "yyyy", "yy", "yr"];
const MONTH: &[&str] = &["month", "mm", "mo", "mon"];
const DAY: &[&str] = &["day", "dd", "dy"];
const HOUR: &[&str] = &["hour", "hh", "hr"];
// Not `min`, which is as often a minimum.
const MINUTE: &[&str] = &["minute", "mm", "mn"];
const SECOND: &[&str] = &["second", "ss", "sec"];

/// The sets of columns that make up a time, in order of preference.
const SETS: [&[&[&str]]; 12] = [
    &[WHOLE],
    &[DATE, TIME],
    &[YEAR, MONTH, DAY, TIME],
    &[TIME],
    &[DATE, HOUR, MINUTE],
    &[DATE, HOUR],
    &[YEAR, MONTH, DAY, HOUR, MINUTE, SECOND],
    &[YEAR, MONTH, DAY, HOUR, MINUTE],
    &[YEAR, MONTH, DAY, HOUR],
    &[DATE],
    &[YEAR, MONTH, DAY],
    &[EPOCH],
];

fn simplified(name: &str) -> String {
    let name = name.split(['(', '[']).next().unwrap_or_default();
    let letters = name.chars().filter(|c| c.is_alphanumeric());
    letters.flat_map(char::to_lowercase).collect()
}

/// Whether a line with this field is likely to be the header.
pub fn is_time_name(name: &str) -> bool {
    let name = simplified(name);
    [WHOLE, DATE, TIME, &YEAR[..3]]
        .iter()
        .any(|names| names.contains(&name.as_str()))
}

/// Whether a column with this name holds a part of a date or time.
pub fn is_time_part_name(name: &str) -> bool {
    let name = simplified(name);
    [TIME, YEAR, MONTH, DAY, HOUR, MINUTE, SECOND, &["min", "hhmm", "doy"]]
        .iter()
        .any(|names| names.contains(&name.as_str()))
}

/// The sets of positions among `names` that make up a time by their names alone, in order of preference.
fn named_time_columns(names: &[String]) -> Vec<Vec<usize>> {
    let simple: Vec<String> = names.iter().map(|name| simplified(name)).collect();
    let positions = |set: &[&[&str]]| {
        let mut found = Vec::new();
        for part in set {
            found.push((0..names.len()).find(|at| part.contains(&simple[*at].as_str()) && !found.contains(at))?);
        }
        Some(found)
    };
    SETS.into_iter().filter_map(positions).collect()
}

/// What the names of an object's members say about its time.
#[derive(Debug, Default)]
pub(crate) struct TimeNames {
    /// The sets of positions that make up a time, except for those that are a part of another.
    pub(crate) sets: Vec<Vec<usize>>,
    /// The first set has no time of day.
    pub(crate) is_date_only: bool,
    /// The first few other members whose name suggests a time, such as `eventTime` or `received_at`.
    pub(crate) others: Vec<usize>,
}

impl TimeNames {
    pub(crate) fn of(names: &[String]) -> TimeNames {
        const OTHERS_MAX: usize = 64;
        let all = named_time_columns(names);
        let is_part = |set: &Vec<usize>| {
            all.iter()
                .any(|it| it.len() > set.len() && set.iter().all(|at| it.contains(at)))
        };
        let sets: Vec<Vec<usize>> = all.iter().filter(|set| !is_part(set)).cloned().collect();
        let is_date = |at: &usize| {
            [DATE, YEAR, MONTH, DAY]
                .concat()
                .contains(&simplified(&names[*at]).as_str())
        };
        let suggests_time = |name: &str| {
            let simple = simplified(name);
            ["time", "date", "stamp", "epoch", "utc", "seen"]
                .iter()
                .any(|word| simple.contains(word))
                || ["_at", "At", "_ts", "Ts"].iter().any(|end| name.ends_with(end))
                || name.starts_with("ts_")
                || matches!(
                    &simple[..],
                    "t" | "at" | "dt" | "ts" | "tst" | "created" | "received" | "when"
                )
        };
        let others =
            (0..names.len()).filter(|at| suggests_time(&names[*at]) && !sets.iter().any(|set| set.contains(at)));
        TimeNames {
            is_date_only: sets.first().is_some_and(|set| set.iter().all(is_date)),
            others: others.take(OTHERS_MAX).collect(),
            sets,
        }
    }
}

/// The positions of the time's columns among `names`. `sample` returns the joined values of some columns.
pub fn find_time_columns(names: &[String], sample: impl Fn(&[usize]) -> Vec<String>) -> Result<Vec<usize>> {
    // Ambiguous times are still times.
    let are_times = |values: &[String]| !matches!(detect::patterns(values), Ok(None));
    let are_dates = |at: &usize| {
        let values = sample(&[*at]);
        values
            .iter()
            .take(10)
            .all(|text| epoch_nanos(text, TimeUnit::S).is_none())
            && are_times(&values)
    };
    let named: Vec<Vec<usize>> = named_time_columns(names);
    // Falling back from a date and a time to the date alone would silently drop the time of day.
    let mut usable = named.iter().enumerate().filter(|(rank, set)| {
        let is_part = |better: &Vec<usize>| better.len() > set.len() && better.starts_with(set);
        !named[..*rank].iter().any(is_part)
    });
    let chosen = usable.find(|(_, set)| are_times(&sample(set))).map(|(_, set)| set);
    if let Some(set) = chosen.or(named.first()) {
        return Ok(set.clone());
    }
    let dated: Vec<usize> = (0..names.len()).filter(are_dates).collect();
    let is_time_of_day = |text: &String| text.contains(':') && text.bytes().all(|b| b"0123456789:. APM".contains(&b));
    let has_time_of_day = |at: usize| at < names.len() && sample(&[at]).first().is_some_and(is_time_of_day);
    match dated[..] {
        [at] if has_time_of_day(at + 1) && are_times(&sample(&[at, at + 1])) => Ok(vec![at, at + 1]),
        [at] => Ok(vec![at]),
        [first, ..] => {
            let listed: Vec<&str> = dated.iter().map(|at| names[*at].as_str()).collect();
            let message = format!(
                "several columns hold times: {}; choose with --time-column",
                listed.join(", ")
            );
            Err(ask(message, &["--time-column", &names[first]]))
        }
        [] => Err(MappingError::usage(format!(
            "no time column was found; the columns are {}",
            names.join(", ")
        ))
        .hint("name it with --time-column NAME, or its parts with --time-column DATE,TIME")),
    }
}
