//! Detects the shape of delimited text: its delimiter, its header, and where its records start.
//!
//! The end of the sample shows what a record looks like: how many fields it has, and which of them hold numbers or
//! times. The first line that looks the same is the first record, and the header is among the lines before it.

use super::split::{FIELDS_MAX, Splitter, check_width};
use crate::commands::import::delimiter::Delimiter;
use crate::commands::import::input::Line;
use crate::commands::import::options::ReadOptions;
use crate::failure::{Failure, Result};
use tidemark_mapping::number::has_fraction;
use tidemark_mapping::time::{is_date_or_time, is_time_name, may_name_time};

/// The candidate delimiters, in order of preference. Commas come last, because they also occur inside numbers.
const DELIMITERS: [Delimiter; 4] = [
    Delimiter::Byte(b'\t'),
    Delimiter::Byte(b';'),
    Delimiter::Byte(b'|'),
    Delimiter::Byte(b','),
];
/// Maximum number of lines that show what a record looks like.
const PROFILE_LINES: usize = 200;
/// Maximum number of lines after the header that are taken for units.
const UNIT_LINES_MAX: usize = 4;

/// The layout of a delimited file.
#[derive(Debug)]
pub(super) struct Shape {
    pub(super) delimiter: Delimiter,
    /// The header's line number and fields.
    pub(super) header: Option<(u64, Vec<String>)>,
    /// The usual number of fields in a record.
    pub(super) width: usize,
    /// The records start after this line.
    pub(super) body_after: u64,
}

/// What a record looks like with one delimiter.
struct Profile {
    width: usize,
    /// The width without trailing fields that are always empty.
    used_width: usize,
    /// The columns that hold numbers or times.
    value_columns: Vec<usize>,
    /// Those of them that hold dates or times of day.
    time_columns: Vec<usize>,
    /// Whether at least half of the lines have this width.
    is_regular: bool,
    /// Whether fields have commas, and all of them could be decimal marks.
    has_decimal_commas: bool,
}

/// Whether a field looks like a number, date or time, as opposed to a name or unit.
fn is_value(field: &str) -> bool {
    let digits = field.bytes().filter(u8::is_ascii_digit).count();
    digits > field.chars().filter(|c| c.is_alphabetic()).count()
}

/// Whether a field looks like a date or a time of day in any format. So do names such as `1.8.0` and `21-TT-1001`.
fn is_time(field: &str) -> bool {
    is_value(field) && (field.contains(':') || field.matches(['-', '/', '.']).count() >= 2)
}

impl Profile {
    fn new(lines: &[&Line], splitter: &mut Splitter) -> Profile {
        let may_be_record = |line: &&&Line| !line.text.starts_with('#') && line.text.contains(char::is_numeric);
        let mut body: Vec<&&Line> = lines.iter().filter(may_be_record).collect();
        if body.is_empty() {
            body.extend(lines.last());
        }
        let tail = &body[body.len() - body.len().div_ceil(2).min(PROFILE_LINES)..];
        let mut records: Vec<Vec<String>> = tail.iter().map(|line| splitter.split(&line.text)).collect();
        let first_width = lines.first().map_or(0, |line| splitter.split(&line.text).len());
        let frequency = |width: &usize| records.iter().filter(|fields| fields.len() == *width).count();
        let widths = records.iter().map(Vec::len);
        let width = widths.max_by_key(|width| (frequency(width), *width == first_width, *width));
        let width = width.unwrap_or(0);
        records.retain(|fields| fields.len() == width);
        let count = |at: usize, test: fn(&str) -> bool| records.iter().filter(|fields| test(&fields[at])).count();
        let is_used = |at: &usize| count(*at, |field| !field.is_empty()) > 0;
        let with_commas = || records.iter().flatten().filter(|field| field.contains(','));
        Profile {
            has_decimal_commas: with_commas().next().is_some() && with_commas().all(|field| has_fraction(field, ',')),
            width,
            used_width: (0..width).rfind(is_used).map_or(0, |at| at + 1),
            value_columns: (0..width)
                .filter(|at| count(*at, is_value) * 2 >= records.len())
                .collect(),
            time_columns: (0..width)
                .filter(|at| count(*at, is_time) * 2 > records.len())
                .collect(),
            is_regular: width >= 2 && records.len() * 2 >= tail.len(),
        }
    }

    fn is_record(&self, fields: &[String]) -> bool {
        if fields.len() != self.width || self.names_time(fields) {
            return false;
        }
        let values = || self.value_columns.iter().map(|at| fields[*at].as_str());
        let filled = values().filter(|field| !field.is_empty()).count();
        let count = values().filter(|field| is_value(field)).count();
        let starts_with_value = values().next().is_some_and(is_value);
        starts_with_value && (count * 2 > filled || values().any(is_time))
    }

    fn fits_header(&self, fields: &[String]) -> bool {
        let named = fields.iter().rposition(|name| !name.is_empty()).map_or(0, |at| at + 1);
        named <= self.width && self.used_width <= fields.len()
    }

    /// Whether a line has a time: in a known format, or in any format where the records have theirs.
    fn has_time(&self, fields: &[String]) -> bool {
        let mut own = self.time_columns.iter().filter_map(|at| fields.get(*at));
        own.any(|field| is_time(field)) || fields.iter().any(|field| is_time(field) && is_date_or_time(field))
    }

    /// Whether the fields name a time column. `Date,2024-01-05` in a preamble does not.
    fn names_time(&self, fields: &[String]) -> bool {
        fields.iter().any(|field| is_time_name(field)) && !self.has_time(fields)
    }

    /// Whether a line without values is certainly no record. In a device registry it may be one.
    fn needs_values(&self, header: &[String]) -> bool {
        self.value_columns.len() >= 2 && (self.value_columns[0] == 0 || header.iter().any(|name| may_name_time(name)))
    }
}

/// A shape for one delimiter, and how well it fits.
struct Candidate {
    shape: Shape,
    /// Higher is better.
    rank: (bool, bool, bool),
    /// Whether text precedes the first record, although no header was found in it.
    has_unexplained_lines: bool,
    /// Whether the records have the same number of fields, and so has the header if there is one.
    is_consistent: bool,
    has_decimal_commas: bool,
}

/// Chooses between whitespace and the best other delimiter. Names and times contain spaces, so whitespace often seems
/// to fit a file that has a real delimiter.
fn choose(spaces: Candidate, other: Candidate) -> Result<Candidate> {
    let header = |candidate: &Candidate| candidate.shape.header.as_ref().map(|(number, _)| *number);
    let is_same_header = header(&spaces) == header(&other);
    let is_rival = other.is_consistent && (is_same_header || header(&other).is_some());
    let may_be_decimal = spaces.has_decimal_commas && other.shape.delimiter == Delimiter::Byte(b',');
    let is_better = spaces.rank > other.rank;
    match (is_same_header, may_be_decimal) {
        _ if spaces.rank < other.rank => Ok(other),
        _ if !is_rival => Ok(if is_better { spaces } else { other }),
        (true, false) => Ok(other),
        (false, _) if !is_better => Ok(other),
        // The other header is a line of the preamble.
        (false, true) => Ok(spaces),
        (true, true) | (false, false) => {
            let delimiter = other.shape.delimiter.to_string();
            let flag = tidemark_base::shell::option("--delimiter", delimiter.trim_matches('\''));
            Err(
                Failure::usage(format!("both {delimiter} and whitespace could be the delimiter"))
                    .hint(format!("add {flag} or --delimiter whitespace")),
            )
        }
    }
}

fn candidate(lines: &[&Line], delimiter: Delimiter, options: &ReadOptions) -> Candidate {
    let mut splitter = Splitter::new(delimiter.clone(), !options.no_quotes);
    let profile = Profile::new(lines, &mut splitter);
    let mut before: Vec<(&Line, Vec<String>)> = Vec::new();
    for line in lines {
        // A header is often written as a comment.
        let uncommented = line.text.strip_prefix('#');
        let mut fields = splitter.split(&line.text);
        if uncommented.is_none() && profile.is_record(&fields) {
            break;
        }
        if let Some(text) = uncommented.filter(|_| fields.len() > profile.width || fields[0] != "#") {
            fields = splitter.split(text);
        }
        before.push((line, fields));
    }
    let score = |(at, (line, fields)): &(usize, &(&Line, Vec<String>))| {
        let (fits, is_named) = (profile.fits_header(fields), profile.names_time(fields));
        let names = fields.iter().filter(|name| !name.is_empty() && !is_value(name)).count();
        let is_comment = line.text.starts_with('#');
        (
            fits && is_named,
            fits && !is_comment,
            is_named,
            fits,
            // If the records are all text too, the header is the first line that fits.
            if profile.value_columns.is_empty() { 0 } else { names },
            std::cmp::Reverse(*at),
        )
    };
    let header = match options.skip_lines {
        _ if options.no_header => None,
        Some(_) => before.iter().enumerate().next(),
        None => {
            let may_be_header = |(_, (line, fields)): &(usize, &(&Line, Vec<String>))| {
                let is_comment = line.text.starts_with('#');
                let is_named = profile.names_time(fields) && fields.len() >= 2 && !is_comment;
                let is_prose = is_comment && delimiter == Delimiter::Whitespace && !profile.names_time(fields);
                is_named || (profile.fits_header(fields) && !is_prose && !profile.has_time(fields))
            };
            before.iter().enumerate().filter(may_be_header).max_by_key(score)
        }
    };
    let is_prose = |(_, fields): &&(&Line, Vec<String>)| !fields.iter().any(|field| is_time(field));
    let body_after = match (header, options.skip_after_header) {
        (Some((_, (line, _))), Some(count)) => line.number.saturating_add(count),
        (Some((at, (line, names))), None) => {
            let has_no_values = |(_, fields): &&(&Line, Vec<String>)| !fields.iter().any(|field| is_value(field));
            let units = before[at + 1..].iter().take(UNIT_LINES_MAX).take_while(has_no_values);
            let last = units.last().filter(|_| profile.needs_values(names));
            last.map_or(line.number, |(line, _)| line.number)
        }
        (None, _) if options.skip_lines.is_some() || options.no_header => options.skip_lines.unwrap_or(0),
        (None, _) => before
            .iter()
            .take_while(is_prose)
            .last()
            .map_or(0, |(line, _)| line.number),
    };
    let names = header
        .map(|(_, (_, fields))| &fields[..])
        .filter(|names| names.len() >= 2);
    let is_named = names.is_some_and(|names| {
        profile.names_time(names) && (delimiter != Delimiter::Whitespace || profile.fits_header(names))
    });
    Candidate {
        is_consistent: profile.is_regular && header.is_none_or(|(_, (_, fields))| profile.fits_header(fields)),
        has_decimal_commas: profile.has_decimal_commas,
        rank: (
            is_named && profile.is_regular,
            is_named || (profile.is_regular && names.is_some_and(|names| profile.fits_header(names))),
            profile.is_regular,
        ),
        has_unexplained_lines: header.is_none()
            && before
                .iter()
                .any(|(line, _)| line.number <= body_after && !line.text.starts_with('#')),
        shape: Shape {
            delimiter,
            header: header.map(|(_, (line, fields))| (line.number, fields.clone())),
            width: profile.width,
            body_after,
        },
    }
}

/// Refuses a line that plainly has too many fields, before each delimiter is tried on its megabytes.
fn check_unquoted_width(line: &Line) -> Result<()> {
    let bytes = line.text.as_bytes();
    if bytes.len() < FIELDS_MAX || bytes.contains(&b'"') {
        return Ok(());
    }
    for delimiter in DELIMITERS {
        if let Delimiter::Byte(byte) = delimiter {
            check_width(memchr::memchr_iter(byte, bytes).take(FIELDS_MAX).count() + 1)?;
        }
    }
    Ok(())
}

/// Detects whatever the flags leave open. `sample` starts after `--skip-lines`.
pub(super) fn detect(sample: &[Line], options: &ReadOptions) -> Result<Shape> {
    // A header that is a comment stays, so that --comment '#' does not hide it.
    let is_comment = |line: &Line| {
        let rest = options
            .comment
            .as_deref()
            .and_then(|prefix| line.text.strip_prefix(prefix));
        rest.is_some() && (options.skip_lines.is_some() || !line.text.starts_with('#'))
    };
    let lines: Vec<&Line> = sample
        .iter()
        .filter(|line| !line.is_blank() && !is_comment(line))
        .collect();
    if options.delimiter.is_none() {
        for line in &lines {
            check_unquoted_width(line).map_err(|error| error.context(&format!("line {}", line.number)))?;
        }
    }
    let delimiters = options
        .delimiter
        .clone()
        .map_or(DELIMITERS.to_vec(), |given| vec![given]);
    let occurs = |delimiter: &Delimiter| match delimiter {
        Delimiter::Byte(byte) => lines.iter().any(|line| line.text.as_bytes().contains(byte)),
        _ => true,
    };
    // Of equal elements, `max_by_key` returns the last.
    let candidates = delimiters.into_iter().rev().filter(occurs);
    let best = candidates
        .map(|delimiter| candidate(&lines, delimiter, options))
        .max_by_key(|candidate| candidate.rank);
    let spaces = options
        .delimiter
        .is_none()
        .then(|| candidate(&lines, Delimiter::Whitespace, options));
    let best = match (spaces, best) {
        (Some(spaces), Some(other)) => Some(choose(spaces, other)?),
        (spaces, other) => spaces.or(other),
    };
    let best = best
        .filter(|best| best.rank != (false, false, false) || options.delimiter.is_some())
        .ok_or_else(|| {
            Failure::usage("the lines have no common delimiter").hint(
                "give it with --delimiter, the length of a preamble with --skip-lines, or another --format; remove \
                 long text after the records, such as a signature",
            )
        })?;
    let header_width = best.shape.header.as_ref().map_or(0, |(_, names)| names.len());
    check_width(best.shape.width.max(header_width))?;
    if best.has_unexplained_lines {
        let Shape { body_after, width, .. } = best.shape;
        let message =
            format!("the records after line {body_after} have {width} fields, but no line before them names that many");
        return Err(Failure::usage(message).hint(format!(
            "if the lines before them hold no readings, add --skip-lines {body_after} --no-header, and name the \
             columns with --names"
        )));
    }
    Ok(best.shape)
}
