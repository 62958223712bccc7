//! Assigns the columns of a delimited or Parquet file to the time, the row key and the readings.

use crate::commands::import::options::{ReadOptions, ask, excerpt};
use crate::failure::{Failure, Result};
use std::collections::HashSet;
use tidemark_mapping::export::{check_not_review_list, exported_column};
use tidemark_mapping::row_key::Template;
use tidemark_mapping::time::find_time_columns;

/// A field that holds readings.
#[derive(Debug)]
pub(crate) struct ValueColumn {
    pub(crate) at: usize,
    /// The column's family. The name is empty unless the file is an export.
    pub(crate) family: String,
    pub(crate) name: Vec<u8>,
}

/// The role of each field.
#[derive(Debug)]
pub(crate) struct Columns {
    pub(crate) names: Vec<String>,
    pub(crate) time: Vec<usize>,
    pub(crate) row: Template,
    /// The position of each field of `row`.
    pub(crate) row_fields: Vec<usize>,
    pub(crate) values: Vec<ValueColumn>,
    /// Whether each record names its column, as in an export with one record per cell.
    pub(crate) is_long: bool,
}

impl Columns {
    /// `sample` holds the fields of the first records.
    pub(in crate::commands::import) fn new(
        names: Vec<String>,
        sample: &[Vec<String>],
        is_export: bool,
        stem: Option<&str>,
        options: &ReadOptions,
    ) -> Result<Columns> {
        let chosen = find_all(&names, &options.mapping.columns);
        if options.mapping.columns.is_empty() {
            check_unique(&names, 0..names.len())?;
        }
        let exported_time = names.iter().position(|name| is_export && name == "timestamp");
        let time = if !options.mapping.time_column.is_empty() {
            find_all(&names, &options.mapping.time_column)?
        } else if let Some(at) = exported_time {
            vec![at]
        } else {
            check_not_review_list(&names)?;
            find_time_columns(&names, |set| joined(sample, set))?
        };
        let default = match &names[..] {
            _ if names.iter().any(|name| name == "row") => "{row}",
            // InfluxDB 1 writes this for a query without GROUP BY.
            [name, time, ..] if name == "name" && time == "time" => "{name}",
            _ => "{file}",
        };
        let row = Template::new(options.mapping.row.as_deref().unwrap_or(default), stem)?;
        let row_fields: Vec<usize> = row.fields().map(|name| find(&names, name)).collect::<Result<_>>()?;
        let is_long = super::is_long(&names);
        let is_reading = |at: &usize| !(time.contains(at) || row_fields.contains(at) || (is_export && *at == 0));
        let positions = if is_long {
            Vec::new()
        } else if options.mapping.columns.is_empty() {
            (0..names.len()).filter(is_reading).collect()
        } else {
            chosen?
        };
        check_unique(&names, positions.iter().copied())?;
        let column = |at: usize| {
            let (family, name) = if is_export {
                exported_column(&names[at], !options.literal)?
            } else {
                ("", names[at].clone().into_bytes())
            };
            let family = family.to_owned();
            Ok(ValueColumn { at, family, name })
        };
        Ok(Columns {
            values: positions.into_iter().map(column).collect::<Result<_>>()?,
            names,
            time,
            row,
            row_fields,
            is_long,
        })
    }
}

/// The values of some columns in each record, joined by spaces.
pub(crate) fn joined(sample: &[Vec<String>], columns: &[usize]) -> Vec<String> {
    let join = |fields: &Vec<String>| {
        let parts: Vec<&str> = columns
            .iter()
            .filter_map(|at| Some(fields.get(*at)?.as_str()))
            .collect();
        parts.join(" ").trim().to_owned()
    };
    sample.iter().map(join).filter(|text| !text.is_empty()).collect()
}

/// Finds a column by its name, or else by its position from 1.
fn find(names: &[String], name: &str) -> Result<usize> {
    let position = name.parse().ok().filter(|at| (1..=names.len()).contains(at));
    let mut matches = (0..names.len()).filter(|at| names[*at] == name);
    match (matches.next(), matches.next(), position) {
        (Some(first), Some(second), _) => check_unique(names, [first, second].into_iter()).map(|()| first),
        (Some(at), None, _) => Ok(at),
        (None, _, Some(position)) => Ok(position - 1),
        (None, _, None) => Err(Failure::usage(format!(
            "there is no column {}; the columns are {}",
            excerpt(name),
            names.join(", ")
        ))
        .hint("use one of them; if they are wrong, check --skip-lines and --delimiter")),
    }
}

/// Finds the columns of comma-separated lists. A name that itself contains a comma is not split.
fn find_all(names: &[String], lists: &[String]) -> Result<Vec<usize>> {
    let wanted = lists.iter().flat_map(|list| {
        if names.contains(list) {
            vec![list.as_str()]
        } else {
            list.split(',').collect()
        }
    });
    wanted.map(|name| find(names, name)).collect()
}

fn check_unique(names: &[String], mut positions: impl Iterator<Item = usize>) -> Result<()> {
    let mut seen = HashSet::new();
    let Some(repeated) = positions.find(|at| !seen.insert(&names[*at])) else {
        return Ok(());
    };
    let mut seen = HashSet::new();
    let renamed = names.iter().enumerate().map(|(at, name)| {
        if seen.insert(name) {
            name.replace(',', " ")
        } else {
            format!("{}_{}", name.replace(',', " "), at + 1)
        }
    });
    let message = format!(
        "two columns are named {}; rename them with --names",
        excerpt(&names[repeated])
    );
    Err(ask(message, &["--names", &renamed.collect::<Vec<_>>().join(",")]))
}
