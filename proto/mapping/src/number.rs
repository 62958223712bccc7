//! Numbers as a file writes them: the decimal mark, thousands separators and markers of missing readings.

use crate::error::{MappingError, Result, ask, excerpt};
use std::borrow::Cow;

/// What spreadsheets and locales write for a minus: the minus sign, the full-width one, hyphens and short dashes.
const MINUS_SIGNS: [char; 6] = ['\u{2212}', '\u{ff0d}', '\u{2010}', '\u{2011}', '\u{2012}', '\u{2013}'];

/// The notation of one file's numbers.
#[derive(Clone, Debug)]
pub struct Numbers {
    decimal: char,
    /// Whether flags state the notation. Otherwise a number that contradicts the detected one is an error.
    is_given: bool,
    thousands: Option<char>,
    missing: Vec<String>,
    /// The markers that are numbers, so that `-200` also matches `-200.0`.
    missing_numbers: Vec<f64>,
}

impl Numbers {
    /// The notation that the flags give, with a decimal point by default.
    pub fn new(missing: &[String], decimal: Option<char>, thousands: Option<char>) -> Numbers {
        let implied = if thousands == Some('.') { ',' } else { '.' };
        let as_number = |marker: &String| with_plain_minus(marker).replace(',', ".").parse().ok();
        Numbers {
            decimal: decimal.unwrap_or(implied),
            is_given: decimal.is_some() || matches!(thousands, Some('.' | ',')),
            thousands,
            missing: missing.to_vec(),
            missing_numbers: missing.iter().filter_map(as_number).collect(),
        }
    }

    /// Detects the decimal mark from some values, unless the flags give it.
    pub fn detect<'a>(self, sample: impl Iterator<Item = &'a str>) -> Result<Numbers> {
        let mut numbers = self;
        if numbers.thousands == Some(numbers.decimal) {
            return Err(MappingError::usage("--decimal and --thousands must differ"));
        }
        if numbers.is_given {
            return Ok(numbers);
        }
        let (mut comma, mut point, mut unclear) = (None, None, None);
        for text in sample.filter(|text| !numbers.is_marker(text)) {
            let text = numbers.ungrouped(text);
            if is_grouped(&text, ',', '.') {
                unclear.get_or_insert(text);
            } else if has_fraction(&text, ',') {
                comma.get_or_insert(text);
            } else if has_fraction(&text, '.') {
                point.get_or_insert(text);
            } else if text.contains(',') && is_grouped(&text, '.', ',') {
                let message = format!("{text} seems to have thousands separators; name them with --thousands");
                return Err(ask(message, &["--thousands", "."]));
            }
        }
        match (comma, point, unclear) {
            (Some(comma), Some(point), _) => {
                let message = format!(
                    "the file has both {comma} and {point}; use --decimal , if the first is a number, or --decimal . \
                     if it is text"
                );
                return Err(ask(message, &["--decimal", ","]));
            }
            (Some(_), None, _) => numbers.decimal = ',',
            (None, point, Some(text)) => return Err(ask_about_comma(&text, point.is_some())),
            (None, _, None) => {}
        }
        Ok(numbers)
    }

    /// Fails if every point in the values may separate thousands, as in `998` and `1.002`, and no flag decides.
    pub fn check_points<'a>(&self, sample: impl Iterator<Item = &'a str>) -> Result<()> {
        if self.is_given || self.has_decimal_comma() {
            return Ok(());
        }
        let mut unclear = None;
        for text in sample.filter(|text| !self.is_marker(text)) {
            let text = self.ungrouped(text);
            if !has_fraction(&text, '.') {
                continue;
            }
            if !is_grouped(&text, '.', ',') {
                return Ok(());
            }
            unclear.get_or_insert(text);
        }
        match unclear {
            Some(text) => Err(
                MappingError::usage(format!("the point in {} is ambiguous", excerpt(&text)))
                    .hint("add --decimal . for a decimal mark, or --thousands . for a separator"),
            ),
            None => Ok(()),
        }
    }

    /// Whether the decimal mark is a comma.
    pub fn has_decimal_comma(&self) -> bool {
        self.decimal == ','
    }

    /// Adds a marker of missing readings.
    pub fn add_marker(&mut self, marker: &str) {
        self.missing.push(marker.to_owned());
    }

    fn is_marker(&self, text: &str) -> bool {
        self.missing.iter().any(|marker| marker == text)
    }

    /// Whether `text` is one of the `--missing` markers.
    #[inline]
    pub fn is_missing(&self, text: &str) -> bool {
        !self.missing.is_empty() && self.matches_marker(text)
    }

    fn matches_marker(&self, text: &str) -> bool {
        let is_missing_number =
            |text: Cow<str>| text.parse().is_ok_and(|number| self.missing_numbers.contains(&number));
        self.is_marker(text) || (!self.missing_numbers.is_empty() && self.normalize(text).is_ok_and(is_missing_number))
    }

    /// The text with an ordinary minus sign, and without the separators that the flags name.
    fn ungrouped<'a>(&self, text: &'a str) -> Cow<'a, str> {
        let text = with_plain_minus(text);
        let fits = |separator: &char| {
            if self.is_given {
                is_grouped(&text, *separator, self.decimal)
            } else {
                is_grouped(&text, *separator, '.') || is_grouped(&text, *separator, ',')
            }
        };
        match self.thousands.filter(fits) {
            Some(separator) => Cow::Owned(text.replace(separator, "")),
            None => text,
        }
    }

    /// Rewrites a number with a decimal point and without separators. Other text is unchanged.
    pub fn normalize<'a>(&self, text: &'a str) -> Result<Cow<'a, str>> {
        let text = self.ungrouped(text);
        if !self.has_decimal_comma() {
            if !self.is_given && text.contains(',') && (has_fraction(&text, ',') || is_grouped(&text, ',', '.')) {
                return Err(ask_about_comma(&text, false));
            }
            return Ok(text);
        }
        if has_fraction(&text, ',') {
            return Ok(Cow::Owned(text.replace(',', ".")));
        }
        if is_grouped(&text, '.', ',') && (text.contains(',') || has_fraction(&text, '.')) {
            let message = format!("{text} has a point in a file with decimal commas; it may separate thousands");
            return Err(ask(message, &["--thousands", "."]));
        }
        if !self.is_given && has_fraction(&text, '.') {
            let message =
                format!("{text} has a decimal point, but earlier numbers have commas; --decimal , reads both");
            return Err(ask(message, &["--decimal", ","]));
        }
        Ok(text)
    }
}

fn ask_about_comma(text: &str, has_points: bool) -> MappingError {
    let message = format!(
        "the comma in {} is ambiguous; use --decimal , for a decimal mark, --thousands , for a separator, or --decimal \
         . for text",
        excerpt(text)
    );
    match (has_fraction(text, ','), is_grouped(text, ',', '.')) {
        // Either flag would be a guess, and the wrong one changes the readings a thousandfold.
        (true, true) if !has_points => MappingError::usage(message).hint("add the flag that fits the file"),
        (true, false) => ask(message, &["--decimal", ","]),
        _ => ask(message, &["--thousands", ","]),
    }
}

/// Rewrites a number that has one of [`MINUS_SIGNS`], or its sign at the end. Other text is unchanged.
#[inline]
fn with_plain_minus(text: &str) -> Cow<'_, str> {
    if text.is_ascii() && !text.ends_with('-') {
        return Cow::Borrowed(text);
    }
    let plain = match text.strip_suffix(['-', '\u{2212}']) {
        Some(digits) => format!("-{digits}"),
        None => text.replace(MINUS_SIGNS, "-"),
    };
    let is_mark = |c: char| matches!(c, '.' | ',' | '\'' | '’') || c.is_whitespace();
    let bare = plain.replace(is_mark, "");
    if bare.contains(|c: char| c.is_ascii_digit()) && bare.parse::<f64>().is_ok() {
        Cow::Owned(plain)
    } else {
        Cow::Borrowed(text)
    }
}

fn is_digits(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}

fn unsigned(text: &str) -> &str {
    text.strip_prefix(['-', '+']).unwrap_or(text)
}

/// Whether `text` is a number with `mark` as its decimal mark.
pub fn has_fraction(text: &str, mark: char) -> bool {
    unsigned(text).split_once(mark).is_some_and(|(whole, rest)| {
        let (fraction, exponent) = rest.split_once(['e', 'E']).unwrap_or((rest, "0"));
        (whole.is_empty() || is_digits(whole)) && is_digits(fraction) && is_digits(unsigned(exponent))
    })
}

/// Whether `text` is a number whose thousands are separated by `separator`.
fn is_grouped(text: &str, separator: char, decimal: char) -> bool {
    let text = unsigned(text);
    let (whole, fraction) = text.split_once(decimal).unwrap_or((text, "0"));
    whole.split_once(separator).is_some_and(|(first, rest)| {
        let is_leading = is_digits(first) && first.len() <= 3 && !first.starts_with('0');
        is_leading && is_digits(fraction) && rest.split(separator).all(|group| group.len() == 3 && is_digits(group))
    })
}

/// Whether `text` is a number with a zero that parsing would drop, as in `0870`.
pub fn has_leading_zero(text: &str) -> bool {
    matches!(unsigned(text).as_bytes(), [b'0', b'0'..=b'9', ..])
}

/// Splits a number of JSON or line protocol from the start of `text`. It may have leading zeros.
#[inline]
pub(crate) fn take_number(text: &str) -> Option<(&str, &str)> {
    let bytes = text.as_bytes();
    let digits = |start: usize| {
        let mut end = start;
        while end < bytes.len() && bytes[end].is_ascii_digit() {
            end += 1;
        }
        (end > start).then_some(end)
    };
    let mut end = digits(usize::from(bytes.first() == Some(&b'-')))?;
    if bytes.get(end) == Some(&b'.') {
        end = digits(end + 1)?;
    }
    if matches!(bytes.get(end), Some(b'e' | b'E')) {
        end = digits(end + 1 + usize::from(matches!(bytes.get(end + 1), Some(b'+' | b'-'))))?;
    }
    Some(text.split_at(end))
}

/// Parses a decimal of at most 15 characters without an exponent, exactly as `str::parse` does: its digits and its
/// power of ten are both exact in an `f64`, so their quotient is rounded correctly.
#[inline]
pub(crate) fn short_decimal(text: &str) -> Option<f64> {
    const POWERS: [f64; 15] = [
        1e0, 1e1, 1e2, 1e3, 1e4, 1e5, 1e6, 1e7, 1e8, 1e9, 1e10, 1e11, 1e12, 1e13, 1e14,
    ];
    let (sign, bytes) = match text.as_bytes() {
        [b'-', rest @ ..] => (-1.0, rest),
        bytes => (1.0, bytes),
    };
    if bytes.len() > POWERS.len() || !bytes.first()?.is_ascii_digit() {
        return None;
    }
    let (mut digits, mut decimals) = (0, None);
    for (at, byte) in bytes.iter().enumerate() {
        match byte {
            b'0'..=b'9' => digits = digits * 10 + i64::from(byte - b'0'),
            b'.' if decimals.is_none() => decimals = Some(bytes.len() - at - 1),
            _ => return None,
        }
    }
    Some(sign * digits as f64 / POWERS[decimals.unwrap_or(0)])
}
