//! Chooses the format of times from a sample, or asks if the sample allows several readings.

use super::pattern::{Parsed, Patterns, SPREADSHEET, epoch_nanos, parse_serial};
use super::{TimeUnit, ask_for_unit};
use crate::error::{MappingError, Result, ask, excerpt};
use tidemark_base::shell::quote;

/// The formats of dates that are detected besides ISO 8601.
const DATES: [&str; 27] = [
    "%Y/%m/%d",
    "%Y.%m.%d",
    "%Y %m %d",
    "%Y%m%d",
    "%d/%m/%Y",
    "%m/%d/%Y",
    "%d.%m.%Y",
    "%m.%d.%Y",
    "%d-%m-%Y",
    "%m-%d-%Y",
    "%d/%m/%y",
    "%m/%d/%y",
    "%y/%m/%d",
    "%d.%m.%y",
    "%m.%d.%y",
    "%y.%m.%d",
    "%d-%m-%y",
    "%m-%d-%y",
    "%y-%m-%d",
    "%d-%b-%Y",
    "%d-%b-%y",
    "%y-%b-%d",
    "%d/%b/%Y",
    "%d %b %Y",
    "%b %d %Y",
    "%b %d, %Y",
    "%Y-%b-%d",
];
/// Dates and times that look like numbers, by their length.
const COMPACT: [(usize, &str); 4] = [
    (8, "%Y%m%d"),
    (10, "%Y%m%d%H"),
    (12, "%Y%m%d%H%M"),
    (14, "%Y%m%d%H%M%S"),
];
/// A format is tried on the whole sample only if it matches one of this many times spread over it.
const PROBES: usize = 8;

/// How one format of dates fits the sample.
struct Fit {
    patterns: Patterns,
    /// For each time of the sample, whether it parses.
    matches: Vec<bool>,
    /// The complete formats that matched.
    used: Vec<String>,
}

impl Fit {
    fn new(mut patterns: Patterns, sample: &[String]) -> Fit {
        let (mut matches, mut used) = (Vec::new(), Vec::new());
        for text in sample {
            let is_match = patterns.parse(text).is_some();
            matches.push(is_match);
            if is_match && !used.iter().any(|format| format == patterns.first()) {
                used.push(patterns.first().to_owned());
            }
        }
        Fit {
            patterns,
            matches,
            used,
        }
    }

    /// Whether this format reads every time that `other` reads.
    fn covers(&self, other: &Fit) -> bool {
        self.matches
            .iter()
            .zip(&other.matches)
            .all(|(own, other)| *own || !other)
    }

    fn flags(&self) -> Vec<&str> {
        self.used.iter().flat_map(|format| ["--time-format", format]).collect()
    }
}

/// The formats of the times in `sample`, or `None` if they are not times. A few bad records do not prevent detection.
/// Fails with a question if the times are ambiguous.
pub(super) fn patterns(sample: &[String]) -> Result<Option<Patterns>> {
    let is_number = |text: &&String| epoch_nanos(text, TimeUnit::S).is_some();
    let numbers: Vec<&str> = sample.iter().filter(is_number).map(String::as_str).collect();
    let mut serials = sample.iter().filter(|text| is_serial_date(text));
    if serials.clone().count() * 2 > sample.len()
        && let Some(first) = serials.next()
    {
        let message = format!("the time {first} looks like a spreadsheet's count of days; confirm that");
        return Err(ask(message, &["--time-format", SPREADSHEET]));
    }
    if numbers.len() * 2 > sample.len() {
        return Err(ask_about_numbers(&numbers));
    }
    let step = sample.len().div_ceil(PROBES).max(1);
    let probes = || sample.iter().step_by(step).filter(|text| !is_number(text));
    let is_possible = |patterns: &mut Patterns| probes().any(|text| patterns.parse(text).is_some());
    let mut iso = Patterns::iso();
    if is_possible(&mut iso) {
        return Ok(Some(iso));
    }
    let mut fits = Vec::new();
    for mut patterns in DATES.map(Patterns::of_date) {
        if is_possible(&mut patterns) {
            fits.push(Fit::new(patterns, sample));
        }
    }
    let is_beaten = |fit: &Fit| fits.iter().any(|other| other.covers(fit) && !fit.covers(other));
    let best: Vec<&Fit> = fits.iter().filter(|fit| !is_beaten(fit)).collect();
    match best[..] {
        [] => Ok(None),
        [only] => Ok(Some(only.patterns.clone())),
        _ => {
            let shown = |fit: &&Fit| fit.flags().into_iter().map(quote).collect::<Vec<_>>().join(" ");
            let choices: Vec<String> = best.iter().map(shown).collect();
            let message = format!(
                "the order of day and month in times such as {} is ambiguous",
                excerpt(&sample[0])
            );
            Err(MappingError::usage(message).hint(format!("add {}", choices.join(" or "))))
        }
    }
}

fn is_serial_date(text: &str) -> bool {
    let has_five_digits = text.bytes().take_while(u8::is_ascii_digit).count() == 5;
    let has_part_of_day = text.contains(" 0.") || text.contains(" 0,");
    (has_five_digits || has_part_of_day) && parse_serial(text).is_some_and(|local| (1980..2100).contains(&local.year()))
}

/// The format in which all these numbers are dates, if there is one.
pub(super) fn compact_format(numbers: &[&str]) -> Option<&'static str> {
    let fits = |(length, format): &(usize, &str)| {
        let mut patterns = Patterns::given(&[(*format).to_owned()]);
        numbers.iter().all(|text| {
            let parsed = patterns.parse(text).filter(|_| text.len() == *length);
            matches!(parsed, Some(Parsed::Local(local)) if (1900..2100).contains(&local.year()))
        })
    };
    COMPACT.into_iter().find(fits).map(|(_, format)| format)
}

fn ask_about_numbers(numbers: &[&str]) -> MappingError {
    let first = numbers[0];
    if let Some(format) = compact_format(numbers) {
        let message = format!(
            "the time {first} is a bare number; use --time-format if it is a date, or --time-unit if it counts from \
             1970"
        );
        return ask(message, &["--time-format", format]);
    }
    ask_for_unit(first)
}
