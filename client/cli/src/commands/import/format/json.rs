//! One JSON object per line, optionally inside an array: the JSON that `export` writes, and flat objects of readings.

use super::{Format, Opened};
use crate::commands::import::input::{Line, Lines};
use crate::commands::import::options::{ReadOptions, fatal};
use crate::failure::Result;
use crate::output::CELL_COLUMNS;
use tidemark_mapping::json::{Object, Roles};
use tidemark_mapping::record::Record;
use tidemark_mapping::time::{TimeReader, find_time_columns};
use tidemark_mapping::{Template, split_lists};

struct Json {
    roles: Roles,
    /// Whether an array has been opened and not closed.
    is_in_array: bool,
}

/// Whether a file with this first line is JSON.
pub(super) fn is_start(first: &str) -> bool {
    let rest = first.trim().trim_start_matches('[').trim_start();
    rest.starts_with('{') || matches!(rest, "" | "]")
}

/// Removes the syntax of an enclosing array from a line.
fn element<'a>(line: &'a Line, is_in_array: &mut bool) -> &'a str {
    let mut text = line.text.trim();
    if let Some(rest) = text.strip_prefix('[').filter(|_| !*is_in_array && is_start(text)) {
        (text, *is_in_array) = (rest, true);
    }
    if let Some(rest) = text.strip_suffix(']').filter(|_| *is_in_array) {
        (text, *is_in_array) = (rest, false);
    }
    text.trim_end_matches(',').trim()
}

pub(super) fn open(sample: &[Line], stem: Option<&str>, options: &ReadOptions) -> Result<Opened> {
    let mut is_in_array = false;
    let elements = sample.iter().map(|line| (line.number, element(line, &mut is_in_array)));
    let elements: Vec<(u64, &str)> = elements.filter(|(_, text)| !text.is_empty()).collect();
    let objects: Vec<Object> = elements
        .iter()
        .filter_map(|(_, text)| Object::parse(text).ok())
        .collect();
    if let (Some((number, text)), []) = (elements.first(), &objects[..]) {
        Object::parse(text).map_err(|error| error.context(&format!("line {number}")))?;
    }
    let names = objects
        .first()
        .map_or(CELL_COLUMNS.map(str::to_owned).to_vec(), Object::names);
    let values = |names: &[String]| -> Vec<String> {
        let joined = objects.iter().map(|object| object.joined(names).into_owned());
        joined.filter(|text| !text.is_empty()).collect()
    };
    let named = |set: &[usize]| -> Vec<String> { set.iter().map(|at| names[*at].clone()).collect() };
    let time: Vec<String> = match &options.mapping.time_column[..] {
        [] => named(&find_time_columns(&names, |set| values(&named(set)))?),
        lists => split_lists(lists),
    };
    let default = if names.iter().any(|name| name == "row") {
        "{row}"
    } else {
        "{file}"
    };
    Ok(Opened {
        times: TimeReader::detect(&options.mapping, &values(&time))?,
        numbers: options.numbers(),
        selects_columns: false,
        description: format!("JSON, with the time in {}", time.join(" and ")),
        notes: Vec::new(),
        format: Box::new(Json {
            roles: Roles::new(
                &names,
                time,
                Template::new(options.mapping.row.as_deref().unwrap_or(default), stem)?,
                options.literal,
            ),
            is_in_array: false,
        }),
    })
}

impl Format for Json {
    fn next(&mut self, lines: &mut Lines, times: &mut TimeReader, record: &mut Record) -> Result<bool> {
        while let Some(line) = lines.next()? {
            let text = element(&line, &mut self.is_in_array);
            if text.is_empty() || text.starts_with('#') {
                continue;
            }
            record.line = line.number;
            line.check_encoding()?;
            self.roles.fill(&Object::parse(text)?, times, None, record)?;
            return Ok(true);
        }
        match std::mem::take(&mut self.is_in_array) {
            true => Err(fatal("the file ends before its JSON array is closed").hint("check whether it is truncated")),
            false => Ok(false),
        }
    }
}
