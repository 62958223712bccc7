//! The parts of a time that a file states elsewhere: AM or PM, a fraction of a second, and the zone. A time that is
//! read without them looks right and is wrong.

use super::columns::{Columns, joined};
use crate::commands::import::options::{ReadOptions, ask, excerpt};
use crate::failure::{Failure, Result};
use jiff::tz::TimeZone;
use tidemark_mapping::time::TimeReader;

// Names of columns, in lower case and without punctuation.
const FRACTIONS: &str = "ms msec millis millitm millisec millisecond milliseconds usec microsecond microseconds nanos \
                         nanosecond nanoseconds";
const ZONES: &str = "tz timezone zeitzone utcoffset gmtoffset tzoffset timezoneoffset";
/// Several zones share some of these, so they give no suggestion.
const ABBREVIATIONS: &str = "CET CEST MEZ MESZ EET EEST WET WEST BST MSK IST JST KST SGT HKT AEST AEDT ACST AWST NZST \
                             NZDT SAST BRT AST EST EDT CST CDT MST MDT PST PDT AKST AKDT HST";

fn is_named(name: &str, names: &str) -> bool {
    let mut name = name.to_lowercase();
    name.retain(char::is_alphanumeric);
    names.split(' ').any(|other| other == name)
}

pub(super) fn is_zone_name(name: &str) -> bool {
    is_named(name, ZONES)
}

/// Appends a column of AM and PM, and a column of UTC offsets, to the columns of a time that lacks them.
pub(super) fn complete(time: &mut Vec<usize>, names: &[String], sample: &[Vec<String>], options: &ReadOptions) {
    let Some(last) = time.last().copied() else { return };
    let formats = &options.mapping.time_format;
    let allows = |letters: [char; 2]| formats.is_empty() || formats.iter().any(|format| format.ends_with(letters));
    let holds = |at: usize, test: fn(&str) -> bool| {
        let values = joined(sample, &[at]);
        !values.is_empty() && values.iter().all(|value| test(value))
    };
    let texts = joined(sample, time);
    if !texts.iter().all(|text| ends_with_clock(text)) {
        return;
    }
    let others: Vec<usize> = (last + 1..names.len())
        .chain(0..last)
        .filter(|at| !time.contains(at))
        .collect();
    if allows(['p', 'P'])
        && texts.iter().all(|text| is_on_twelve_hour_clock(text))
        && let Some(at) = others.iter().find(|at| holds(**at, is_half_of_day))
    {
        time.push(*at);
    } else if allows(['z', 'z'])
        && let Some(at) = others
            .iter()
            .find(|at| is_zone_name(&names[**at]) && holds(**at, is_offset))
    {
        time.push(*at);
    }
}

fn last_word(text: &str) -> &str {
    text.rsplit([' ', 'T']).next().unwrap_or_default()
}

fn ends_with_clock(text: &str) -> bool {
    let clock = last_word(text);
    clock.contains(':')
        && clock
            .bytes()
            .all(|byte| byte.is_ascii_digit() || matches!(byte, b':' | b'.'))
}

fn is_on_twelve_hour_clock(text: &str) -> bool {
    let hour = last_word(text).split(':').next().unwrap_or_default();
    matches!(hour.parse::<u8>(), Ok(1..=12))
}

fn is_half_of_day(text: &str) -> bool {
    text.eq_ignore_ascii_case("am") || text.eq_ignore_ascii_case("pm")
}

fn is_offset(text: &str) -> bool {
    matches!(
        text.as_bytes(),
        [b'+' | b'-', _, _, b':', _, _] | [b'+' | b'-', b'0' | b'1', _, _, b'0' | b'5']
    )
}

/// Fails if a column beside a detected time may hold its fraction of a second.
pub(super) fn check_no_fraction(time: &[usize], names: &[String], sample: &[Vec<String>]) -> Result<()> {
    for (at, name) in names.iter().enumerate() {
        if time.is_empty() || time.contains(&at) || !is_named(name, FRACTIONS) {
            continue;
        }
        let is_count = |text: &String| text.len() <= 9 && text.bytes().all(|byte| byte.is_ascii_digit());
        if joined(sample, &[at]).iter().all(is_count)
            && !joined(sample, time).iter().any(|it| last_word(it).contains('.'))
        {
            let message = format!("the column {} may be the time's fraction of a second", excerpt(name));
            return Err(Failure::usage(message).hint(
                "if it is, write it into the time, as in 07:00:00.100; if it is a reading, name the time with \
                 --time-column",
            ));
        }
    }
    Ok(())
}

/// The reader of the times. Asks for `--timezone` if they are local, and the file states another zone than UTC: in
/// their header, in a column, or in one of the lines `before` the records.
pub(in crate::commands::import) fn time_reader(
    columns: &Columns,
    sample: &[Vec<String>],
    before: &[String],
    options: &ReadOptions,
) -> Result<TimeReader> {
    let texts = joined(sample, &columns.time);
    let zone_column = (0..columns.names.len()).find(|at| is_zone_name(&columns.names[*at]));
    let mut probe = TimeReader::detect(&options.mapping, &texts)?;
    if texts.first().is_some_and(|first| probe.read(first, &[]).is_ok()) && probe.assumed_utc() {
        for at in &columns.time {
            check_states_no_zone(&columns.names[*at])?;
        }
        for line in before {
            let lower = line.to_lowercase();
            if ["timezone", "time zone", "time_zone", "zeitzone"]
                .iter()
                .any(|word| lower.contains(word))
            {
                check_states_no_zone(line)?;
            }
        }
        if let Some(at) = zone_column {
            let is_utc = |text: &String| matches!(text.as_str(), "UTC" | "GMT" | "Z" | "Etc/UTC" | "0" | "+00:00");
            if !joined(sample, &[at]).iter().all(is_utc) {
                let message = format!("the column {} gives the times a zone", excerpt(&columns.names[at]));
                return Err(Failure::usage(message).hint("name it with --timezone, as in Europe/Berlin or +02:00"));
            }
        }
    }
    let mut times = TimeReader::detect(&options.mapping, &texts)?;
    if zone_column.is_some() {
        // Two records with the same local time may be sorted by that column.
        times.distrust_pairs();
    }
    Ok(times)
}

fn check_states_no_zone(text: &str) -> Result<()> {
    let mut words = text.split(|c: char| !c.is_alphanumeric() && !matches!(c, '/' | '_'));
    let is_zone = |word: &&str| word.contains('/') && *word != "Etc/UTC" && TimeZone::get(word).is_ok();
    let named = words.clone().find(is_zone).map(str::to_owned);
    if let Some(zone) = named.or_else(|| stated_offset(text)) {
        let message = format!("the file puts its times in {zone}; confirm that, or name another zone with --timezone");
        return Err(ask(message, &["--timezone", &zone]));
    }
    match words.find(|word| ABBREVIATIONS.split(' ').any(|known| known == *word)) {
        Some(word) => Err(Failure::usage(format!("the file puts its times in {word}")).hint(
            "add --timezone with a zone such as Europe/Berlin, or with an offset if the clock has no summer time",
        )),
        None => Ok(()),
    }
}

/// The offset after `GMT` or `UTC` in a text, unless it is zero.
fn stated_offset(name: &str) -> Option<String> {
    let (_, rest) = name.split_once("GMT").or_else(|| name.split_once("UTC"))?;
    let (sign, rest) = rest.trim_start().split_at_checked(1)?;
    let digits = rest.split(|c: char| !c.is_ascii_digit() && c != ':').next()?;
    let (hours, minutes) = match digits.split_once(':') {
        Some(parts) => parts,
        None if digits.len() == 4 => digits.split_at(2),
        None => (digits, "0"),
    };
    let hours: u8 = hours.parse().ok()?;
    let minutes: u8 = minutes.parse().ok()?;
    let is_offset = matches!(sign, "+" | "-") && (hours > 0 || minutes > 0);
    is_offset.then(|| format!("{sign}{hours:02}:{minutes:02}"))
}
