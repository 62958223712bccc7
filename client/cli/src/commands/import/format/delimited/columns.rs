//! Assigns the columns of a delimited or Parquet file to the time, the row key and the readings.

use super::time_parts;
use crate::commands::import::format::ColumnName;
use crate::commands::import::format::devices::{self, Sampled};
use crate::commands::import::options::{ReadOptions, ask, excerpt};
use crate::failure::{Failure, Result};
use std::collections::HashSet;
use tidemark_base::names::check_name;
use tidemark_mapping::export::{check_not_review_list, exported_column};
use tidemark_mapping::row_key::Template;
use tidemark_mapping::time::{Time, TimeReader, find_time_columns, has_time_names, may_hold_time};

/// How the fields of a record give cells.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Form {
    /// Each field is a column.
    Table,
    /// A wide CSV export: the same, with the family in each name.
    WideExport,
    /// Each record names its column, as in a CSV export with one record per cell.
    Long,
}

/// A field that holds readings.
#[derive(Debug)]
pub(crate) struct ValueColumn {
    pub(crate) at: usize,
    /// The column's family. The name is empty unless `export` wrote the field.
    pub(crate) family: String,
    pub(crate) name: Vec<u8>,
}

/// The role of each field.
#[derive(Debug)]
pub(crate) struct Columns {
    pub(crate) names: Vec<String>,
    /// Empty if the file has no time, like a device registry.
    pub(crate) time: Vec<usize>,
    /// The time of the records that have none.
    default_time: Option<Time>,
    pub(crate) row: Template,
    /// The position of each field of `row`.
    pub(crate) row_fields: Vec<usize>,
    pub(crate) values: Vec<ValueColumn>,
}

impl Columns {
    /// `sample` holds the fields of the first records.
    pub(in crate::commands::import) fn new(
        names: Vec<String>,
        sample: &[Vec<String>],
        form: Form,
        stem: Option<&str>,
        options: &ReadOptions,
    ) -> Result<Columns> {
        if options.mapping.columns.is_empty() {
            check_unique(&names, 0..names.len())?;
        }
        let mut time = find_time(&names, sample, form, options)?;
        time_parts::complete(&mut time, &names, sample, options);
        let template = match (&options.mapping.row, &names[..]) {
            (Some(given), _) => given.as_str(),
            _ if names.iter().any(|name| name == "row") => "{row}",
            // InfluxDB 1 writes this for a query without GROUP BY.
            (None, [name, time, ..]) if name == "name" && time == "time" => "{name}",
            _ => {
                check_no_device(&names, sample, &time, stem)?;
                "{file}"
            }
        };
        let row = Template::new(template, stem)?;
        let row_fields: Vec<usize> = row.fields().map(|name| find(&names, name)).collect::<Result<_>>()?;
        let is_key = |at: &usize| row_fields.contains(at) || (form == Form::WideExport && names[*at] == "row");
        // As with a tag, a part of the row key is also stored if it is renamed.
        let is_renamed = |at: &usize| {
            let mut renames = options.mapping.rename.iter().filter_map(|rule| rule.rsplit_once('='));
            renames.any(|(old, _)| old == names[*at])
        };
        let positions = if form == Form::Long {
            Vec::new()
        } else if options.mapping.columns.is_empty() {
            (0..names.len())
                .filter(|at| is_renamed(at) || !(time.contains(at) || is_key(at)))
                .collect()
        } else {
            find_all(&names, &options.mapping.columns)?
        };
        check_unique(&names, positions.iter().copied())?;
        let mut values = Vec::new();
        for at in positions {
            let (family, name) = if form == Form::WideExport && has_family(&names[at]) {
                exported_column(&names[at], !options.literal)?
            } else {
                ("", names[at].clone().into_bytes())
            };
            let family = family.to_owned();
            values.push(ValueColumn { at, family, name });
        }
        let mut columns = Columns {
            names,
            time,
            default_time: None,
            row,
            row_fields,
            values,
        };
        let default_time = match options.default_time {
            Some(given) => Some(given),
            None if columns.is_registry(sample, options)? => Some(options.started),
            None => None,
        };
        if let Some(time) = default_time {
            columns.default_time = Some(Time::from_nanos(time.as_nanosecond())?);
        }
        Ok(columns)
    }

    /// Whether the file has one record for each device, and no time. Fails if that is not clear.
    fn is_registry(&self, sample: &[Vec<String>], options: &ReadOptions) -> Result<bool> {
        if !options.mapping.time_column.is_empty() || has_time_names(&self.names) {
            return Ok(false);
        }
        let keys: HashSet<String> = joined(sample, &self.row_fields).into_iter().collect();
        let records: HashSet<&Vec<String>> = sample.iter().collect();
        let has_unique_rows = !self.row_fields.is_empty() && keys.len() == records.len();
        if let [date] = self.time[..]
            && keys.len() * 2 > records.len()
            && sample.len() > 1
            && !joined(sample, &[date]).iter().any(|text| text.contains(':'))
        {
            let name = excerpt(&self.names[date]);
            let message = format!("most rows have one record, so {name} may be an attribute instead of the time");
            return Err(Failure::usage(message).hint("name it with --time-column, or add --record-time to store it"));
        }
        if !self.time.is_empty() {
            return Ok(false);
        }
        let may_be_time = |at: usize| may_hold_time(&self.names[at], &joined(sample, &[at]));
        if has_unique_rows && !(0..self.names.len()).any(|at| !self.row_fields.contains(&at) && may_be_time(at)) {
            return Ok(true);
        }
        let message = format!("no time column was found; the columns are {}", self.names.join(", "));
        Err(Failure::usage(message).hint(
            "name it with --time-column NAME, or its parts with --time-column DATE,TIME; if the file has no time, as \
             a device registry, add --record-time",
        ))
    }

    /// Parses the joined fields of a record's time.
    pub(crate) fn read_time(&self, text: &str, times: &mut TimeReader, series: &[&[u8]]) -> Result<Time> {
        match self.default_time {
            Some(time) if text.trim().is_empty() => Ok(time),
            _ => Ok(times.read(text, series)?),
        }
    }

    /// Where the time is, in words.
    pub(crate) fn describe_time(&self) -> String {
        let names: Vec<&str> = self.time.iter().map(|at| self.names[*at].as_str()).collect();
        if names.is_empty() {
            return "without a time".to_owned();
        }
        format!("with the time in {}", names.join(" and "))
    }

    /// What the user should know about a file without a time.
    pub(crate) fn time_note(&self) -> Option<String> {
        if !self.time.is_empty() {
            return None;
        }
        let time = crate::syntax::time::format_time(self.default_time?.micros);
        Some(format!("there is no time column, so all cells get the time {time}"))
    }

    /// The names that flags such as `--exclude` may use.
    pub(crate) fn header(&self) -> Vec<ColumnName> {
        let fields = self.names.iter().map(|name| ColumnName {
            family: String::new(),
            name: name.clone().into_bytes(),
        });
        let exported = self.values.iter().filter(|column| !column.family.is_empty());
        let columns = exported.map(|column| ColumnName {
            family: column.family.clone(),
            name: column.name.clone(),
        });
        fields.chain(columns).collect()
    }
}

/// Whether a name is `FAMILY:QUALIFIER`, unlike `Temp (S/N: 4001)`.
pub(super) fn has_family(name: &str) -> bool {
    name.split_once(':')
        .is_some_and(|(family, _)| check_name("family", family).is_ok())
}

fn find_time(names: &[String], sample: &[Vec<String>], form: Form, options: &ReadOptions) -> Result<Vec<usize>> {
    check_not_review_list(names)?;
    if !options.mapping.time_column.is_empty() {
        find_all(names, &options.mapping.time_column)
    } else if form != Form::Table {
        Ok(vec![find(names, "timestamp")?])
    } else if options.default_time.is_some() && !has_time_names(names) {
        // The dates in such a file are attributes, such as that of the installation.
        Ok(Vec::new())
    } else {
        let time = find_time_columns(names, |set| joined(sample, set))?;
        time_parts::check_no_fraction(&time, names, sample)?;
        Ok(time)
    }
}

fn check_no_device(names: &[String], sample: &[Vec<String>], time: &[usize], stem: Option<&str>) -> Result<()> {
    let mut columns = Vec::new();
    for (at, name) in names.iter().enumerate().filter(|(at, _)| !time.contains(at)) {
        // A zone tells the two passes through a repeated hour apart, and not two devices.
        if time_parts::is_zone_name(name) {
            continue;
        }
        let values = sample.iter().map(|fields| fields.get(at).map_or("", String::as_str));
        let values = values.collect();
        columns.push(Sampled { name, values });
    }
    let times: Vec<String> = sample.iter().map(|fields| join(fields, time)).collect();
    devices::check_none(&columns, &times, stem)
}

fn join(fields: &[String], columns: &[usize]) -> String {
    let parts: Vec<&str> = columns
        .iter()
        .filter_map(|at| Some(fields.get(*at)?.as_str()))
        .collect();
    parts.join(" ").trim().to_owned()
}

/// The values of some columns in each record, joined by spaces.
pub(crate) fn joined(sample: &[Vec<String>], columns: &[usize]) -> Vec<String> {
    let texts = sample.iter().map(|fields| join(fields, columns));
    texts.filter(|text| !text.is_empty()).collect()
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
