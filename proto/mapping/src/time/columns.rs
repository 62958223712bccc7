//! Finds the columns that hold a record's time, by their names or else by their values. If several could, the user
//! must choose: a wrong time cannot be noticed later.

use super::pattern::{Parsed, epoch_nanos, nanos_at};
use super::{TimeUnit, detect, looks_like_time};
use crate::error::{MappingError, Result, excerpt, invalid};
use clap::ValueEnum;
use hashbrown::HashSet;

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
/// Beside a date, these name its time of day. Elsewhere some of them mean other things.
const CLOCK: &[&str] = &[
    "clock",
    "timeofday",
    "localtime",
    "timelocal",
    "heure",
    "hora",
    "ora",
    "tijd",
    "tid",
];
/// A name with one of these words holds no time, although `1.4.12` and `1700000001` look like one.
const NO_TIME: &[&str] = &["version", "firmware", "fw", "software", "revision", "serial"];

/// The sets of columns that make up a time, in order of preference.
const SETS: [&[&[&str]]; 13] = [
    &[WHOLE],
    &[DATE, TIME],
    &[YEAR, MONTH, DAY, TIME],
    &[TIME],
    &[DATE, HOUR, MINUTE, SECOND],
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

/// The sets of positions among `names` that make up a time by their names alone, in order of preference. Those that
/// are a part of another are left out: a date alone would silently drop the time of day.
fn named_time_columns(names: &[String]) -> Vec<Vec<usize>> {
    let simple: Vec<String> = names.iter().map(|name| simplified(name)).collect();
    let positions = |set: &[&[&str]]| {
        let mut found = Vec::new();
        for part in set {
            found.push((0..names.len()).find(|at| part.contains(&simple[*at].as_str()) && !found.contains(at))?);
        }
        Some(found)
    };
    let all: Vec<Vec<usize>> = SETS.into_iter().filter_map(positions).collect();
    let is_part = |set: &[usize]| {
        all.iter()
            .any(|it| it.len() > set.len() && set.iter().all(|at| it.contains(at)))
    };
    all.iter().filter(|set| !is_part(set)).cloned().collect()
}

fn is_date_name(name: &str) -> bool {
    let name = simplified(name);
    [DATE, YEAR, MONTH, DAY]
        .iter()
        .any(|names| names.contains(&name.as_str()))
}

/// Whether a name suggests a time, as `eventTime` and `received_at` do.
fn suggests_time(name: &str) -> bool {
    let simple = simplified(name);
    ["time", "date", "stamp", "epoch", "utc", "seen"]
        .iter()
        .any(|word| simple.contains(word))
        || ["_at", "At", "_ts", "Ts"].iter().any(|end| name.ends_with(end))
        || name.starts_with("ts_")
        || ["t", "at", "dt", "ts", "tst", "created", "received", "when"].contains(&simple.as_str())
        || [DATE, TIME].iter().any(|names| names.contains(&simple.as_str()))
}

/// Whether a column with this name could hold a time, or start one that has several columns.
pub fn may_name_time(name: &str) -> bool {
    suggests_time(name) || is_date_name(name)
}

/// Whether the names alone say which columns hold the time.
pub fn has_time_names(names: &[String]) -> bool {
    !named_time_columns(names).is_empty()
}

/// Whether a column could hold the time in a notation that is not detected.
pub fn may_hold_time(name: &str, values: &[String]) -> bool {
    let has_time_of_day = |text: &String| text.split([' ', 'T', '_']).any(is_time_of_day);
    may_name_time(name) || (holds_times(values) && !denies_time(name)) || values.first().is_some_and(has_time_of_day)
}

fn denies_time(name: &str) -> bool {
    let name = name.to_lowercase();
    NO_TIME.iter().any(|word| name.contains(word)) && !may_name_time(&name)
}

/// Whether text is a date or a time of day in a known format. A register such as `1.8.0` is too short to count.
pub fn is_date_or_time(text: &str) -> bool {
    let may_be_date = (8..64).contains(&text.len()) && text.contains(|c: char| c.is_ascii_digit()) && !is_number(text);
    is_time_of_day(text) || (may_be_date && !matches!(detect::patterns(&[text.to_owned()]), Ok(None)))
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
        let sets = named_time_columns(names);
        let others =
            (0..names.len()).filter(|at| suggests_time(&names[*at]) && !sets.iter().any(|set| set.contains(at)));
        TimeNames {
            is_date_only: sets
                .first()
                .is_some_and(|set| set.iter().all(|at| is_date_name(&names[*at]))),
            others: others.take(OTHERS_MAX).collect(),
            sets,
        }
    }
}

/// The error for several sets of columns that could hold the time. It suggests the first.
pub(crate) fn ambiguous_time(names: &[String], sets: &[Vec<usize>]) -> MappingError {
    let joined = |set: &Vec<usize>| set.iter().map(|at| &names[*at][..]).collect::<Vec<_>>().join(",");
    let choices: Vec<String> = sets.iter().map(joined).collect();
    let listed: Vec<String> = choices.iter().map(|choice| excerpt(choice)).collect();
    let message = format!(
        "the time is ambiguous: it may be in {}; choose with --time-column",
        listed.join(" or ")
    );
    invalid(message).flags(&["--time-column", choices.first().map_or("NAME", String::as_str)])
}

/// The positions of the time's columns among `names`; none if no column holds times. `sample` returns the joined values
/// of some columns.
///
/// # Errors
/// If several columns could hold the time.
pub fn find_time_columns(names: &[String], sample: impl Fn(&[usize]) -> Vec<String>) -> Result<Vec<usize>> {
    let mut named = named_time_columns(names).into_iter();
    let first = named.next().map_or_else(|| find_by_values(names, &sample), Ok)?;
    if first.is_empty() {
        return Ok(first);
    }
    let values = sample(&first);
    // A column such as `Time` may hold only the time of day, with the date under any name.
    if let [clock] = first[..]
        && values.first().is_some_and(|text| is_time_of_day(text))
        && let Some(date) = find_by_values(names, &sample)?.first()
    {
        return Ok(vec![*date, clock]);
    }
    let is_named_date = first.iter().all(|at| is_date_name(&names[*at]));
    // pandas writes a date as its midnight.
    let has_time_of_day = |text: &String| {
        (text.contains(':') && !(is_named_date && text.contains("00:00:00")))
            || (is_number(text) && looks_like_time(text))
    };
    let is_date_only = (first.len() == 1 || is_named_date) && !values.iter().any(has_time_of_day);
    let is_time = holds_times(&values);
    let mut sets = vec![first.clone()];
    sets.extend(named.filter(|set| is_date_only || holds_times(&sample(set))));
    // Beside a date, `time` may be a whole time instead of the time of day.
    if let [_, .., last] = first[..]
        && !is_time
        && holds_times(&sample(&[last]))
    {
        sets.push(vec![last]);
    }
    // A date alone yields to a time under any name.
    for at in (0..names.len()).filter(|at| is_date_only || suggests_time(&names[*at])) {
        if sets.iter().any(|set| set.contains(&at)) {
            continue;
        }
        let other = sample(&[at]);
        if holds_times(&other) && (suggests_time(&names[at]) || !is_unrelated_number(&other, &values)) {
            sets.push(with_time_of_day(at, names.len(), &sample));
        } else if is_date_only && other.first().is_some_and(|text| is_time_of_day(text)) {
            sets.push([&first[..], &[at]].concat());
        }
    }
    match &sets[..] {
        [_] => return Ok(first),
        [_, whole] if whole.starts_with(&first) && whole.last().is_some_and(|at| is_clock_name(&names[*at])) => {
            return Ok(whole.clone());
        }
        _ => {}
    }
    sets.rotate_left(usize::from(is_date_only || !is_time));
    Err(choose_among(names, sets, &sample))
}

fn is_clock_name(name: &str) -> bool {
    CLOCK.contains(&simplified(name).as_str())
}

/// The only column that holds dates, with its times of day.
fn find_by_values(names: &[String], sample: &impl Fn(&[usize]) -> Vec<String>) -> Result<Vec<usize>> {
    let mut sets = Vec::new();
    for at in (0..names.len()).filter(|at| !denies_time(&names[*at])) {
        let values = sample(&[at]);
        if !values.iter().take(10).any(|text| is_number(text)) && holds_times(&values) {
            sets.push(with_time_of_day(at, names.len(), sample));
        }
    }
    if sets.len() > 1 {
        return Err(choose_among(names, sets, sample));
    }
    Ok(sets.pop().unwrap_or_default())
}

/// The column `date`, and the column beside it if that has its times of day. `count` is the number of columns.
fn with_time_of_day(date: usize, count: usize, sample: &impl Fn(&[usize]) -> Vec<String>) -> Vec<usize> {
    let has_times_of_day = |at: usize| at < count && sample(&[at]).first().is_some_and(|text| is_time_of_day(text));
    // In `Start Time,Start Date,End Time,End Date`, the column after a date belongs to the next date.
    let mut start = date;
    while start >= 3 && has_times_of_day(start - 1) && holds_times(&sample(&[start - 2])) {
        start -= 2;
    }
    let is_time_first = start > 0 && has_times_of_day(start - 1) && !(start > 1 && holds_times(&sample(&[start - 2])));
    let beside = if is_time_first { date - 1 } else { date + 1 };
    if has_times_of_day(beside) && holds_times(&sample(&[date, beside])) {
        vec![date, beside]
    } else {
        vec![date]
    }
}

/// The question for several sets of columns. It suggests the set that tells the most records apart, because another
/// one would make readings replace each other, and no set if a record lacks a value there.
fn choose_among(
    names: &[String],
    mut sets: Vec<Vec<usize>>,
    sample: &impl Fn(&[usize]) -> Vec<String>,
) -> MappingError {
    sets.sort_by_cached_key(|set| {
        let values = sample(set);
        let is_date_only = !values.iter().any(|text| text.contains(':') || is_number(text));
        (std::cmp::Reverse(distinct(&values)), is_date_only)
    });
    let error = MappingError {
        is_usage: true,
        ..ambiguous_time(names, &sets)
    };
    let filled = sample(&sets[0]).len();
    if sets.iter().any(|set| sample(set).len() > filled) {
        return error.hint("add --time-column with a column that every record has");
    }
    error
}

fn distinct(values: &[String]) -> usize {
    values.iter().collect::<HashSet<_>>().len()
}

fn is_number(text: &str) -> bool {
    epoch_nanos(text, TimeUnit::S).is_some()
}

/// Whether the first value is a number that, in every unit, is far from the first of `dates`, like a large counter.
fn is_unrelated_number(values: &[String], dates: &[String]) -> bool {
    const NEAR_NANOS: i128 = 7 * 86_400 * 1_000_000_000;
    let (Some(number), Ok(Some(mut patterns))) = (values.first(), detect::patterns(dates)) else {
        return false;
    };
    let Some(Parsed::Local(date)) = dates.first().and_then(|text| patterns.parse(text)) else {
        return false;
    };
    let is_far = |nanos: i128| (nanos - nanos_at(date, 0)).abs() > NEAR_NANOS;
    let mut units = TimeUnit::value_variants().iter();
    detect::compact_format(&[number]).is_none() && units.all(|unit| epoch_nanos(number, *unit).is_some_and(is_far))
}

fn is_time_of_day(text: &str) -> bool {
    let hour_digits = text.bytes().take_while(u8::is_ascii_digit).count();
    let starts_with_hour = matches!(hour_digits, 1 | 2) && text[hour_digits..].starts_with(':');
    starts_with_hour && text.bytes().all(|byte| b"0123456789:. APMapm".contains(&byte))
}

/// Whether the values are dates, or numbers that are plausible times. Their format or unit may still be ambiguous.
fn holds_times(values: &[String]) -> bool {
    let numbers: Vec<&str> = values
        .iter()
        .map(String::as_str)
        .filter(|text| is_number(text))
        .collect();
    if numbers.len() * 2 <= values.len() {
        return !matches!(detect::patterns(values), Ok(None));
    }
    let plausible = numbers.iter().filter(|text| looks_like_time(text));
    plausible.count() * 2 > numbers.len() || detect::compact_format(&numbers).is_some()
}
