//! A mapping: the flags that `tidemark import` and `tidemark-kafka` share, which are also the keys of a mapping file
//! and the parameters of an HTTP write.

use crate::error::{MappingError, Result, excerpt};
use crate::json::reference::is_path;
use crate::time::{TimeUnit, zone_arg};
use clap::{Args, ValueEnum};
use jiff::tz::TimeZone;
use serde::de::Error;
use serde::{Deserialize, Deserializer};
use std::path::Path;

macro_rules! shipped {
    ($($name:literal),*) => { [$(($name, include_str!(concat!("../mappings/", $name, ".toml")))),*] };
}

/// The mappings that are built in: their names and their files.
pub const SHIPPED: [(&str, &str); 15] = shipped![
    "chirpstack",
    "debezium",
    "event-hubs-capture",
    "iot-hub",
    "kafka-connect",
    "opc-publisher",
    "senml",
    "sparkplug-b",
    "tasmota",
    "telegraf",
    "telegraf-json",
    "the-things-network",
    "thingsboard",
    "thingsboard-gateway",
    "zigbee2mqtt"
];

/// The format of messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum MessageFormat {
    /// A JSON object, an array of objects, or one object per line
    Json,
    /// InfluxDB line protocol
    LineProtocol,
    /// JSON whose base fields are resolved first. It is only useful with the rest of the mapping `senml`.
    #[value(skip)]
    Senml,
    /// JSON in which signed integers may be in the unsigned fields of Sparkplug B's Protobuf schema.
    #[value(skip)]
    Sparkplug,
    /// JSON whose records are values of OPC UA, each with a status.
    #[value(skip)]
    OpcUa,
    /// JSON that states the units of its readings as Tasmota does.
    #[value(skip)]
    Tasmota,
}

/// The syntax of an input, which decides the flags that apply to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Syntax {
    /// JSON, and Avro, which is read as JSON.
    Json,
    /// InfluxDB line protocol.
    LineProtocol,
    /// The CSV that InfluxDB exports.
    InfluxCsv,
    /// Other delimited text.
    Delimited,
    /// Parquet.
    Parquet,
}

/// How records become cells.
#[derive(Clone, Debug, Default, Args, Deserialize)]
#[group(skip)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub struct Options {
    /// A TOML file with these flags as keys, or one of: chirpstack, debezium, event-hubs-capture, iot-hub,
    /// kafka-connect, opc-publisher, senml, sparkplug-b, tasmota, telegraf, telegraf-json, the-things-network,
    /// thingsboard, thingsboard-gateway, zigbee2mqtt. Flags override it
    #[arg(long, value_name = "NAME|FILE", help_heading = "Messages")]
    #[serde(skip)]
    pub mapping: Option<String>,
    /// The format that a mapping file states.
    #[arg(skip)]
    #[serde(rename = "format")]
    pub message_format: Option<MessageFormat>,
    /// Whether a mapping file forbids that the name of an imported file stands for `#key`.
    #[arg(skip)]
    pub needs_key: bool,
    /// Whether a mapping file states that times without an offset are local, so that they need `--timezone`.
    #[arg(skip)]
    pub local_times: bool,
    /// The names that a shipped mapping has given. It covers many senders, so they need not match anything.
    #[arg(skip)]
    #[serde(skip)]
    pub optional_names: Vec<String>,
    /// Skip and count routine JSON messages, as in 'type=ping', '#key=*/status' or 'uptime and !data'; repeatable
    #[arg(long, value_name = "RULE", help_heading = "Messages")]
    #[serde(deserialize_with = "list")]
    pub skip: Vec<String>,
    /// Members that hold JSON as text or in Base64, which is used in their place
    #[arg(long, value_name = "PATH", help_heading = "Messages")]
    #[serde(deserialize_with = "list")]
    pub decode: Vec<String>,
    /// Where the records of a JSON message are, such as readings or '$.devices.*' [default: the message]
    #[arg(long, value_name = "PATH", help_heading = "Messages")]
    pub records: Option<String>,
    /// Comma-separated paths of a JSON record's readings; objects are flattened [default: the record]
    #[arg(long, value_name = "PATH", help_heading = "Messages")]
    #[serde(deserialize_with = "list")]
    pub values: Vec<String>,
    /// Template for the column of a JSON record's value, such as '{name}'
    #[arg(long, value_name = "TEMPLATE", help_heading = "Messages")]
    pub column: Option<String>,

    /// Column or path that holds the time; in delimited text also its position. Several, such as Date,Time, are joined
    /// with spaces [default: detected]
    #[arg(long, value_name = "NAME", help_heading = "Times")]
    #[serde(deserialize_with = "list")]
    pub time_column: Vec<String>,
    /// Give a record without a time that of its message: Kafka's timestamp, or the time of its arrival
    #[arg(long, help_heading = "Times")]
    #[serde(deserialize_with = "switch")]
    pub record_time: bool,
    /// Format in strftime syntax, such as '%d/%m/%Y %H:%M'; repeat it for alternatives. Or spreadsheet, for
    /// serial dates such as 46095.25 [default: ISO 8601; detected in files]
    #[arg(long, value_name = "FORMAT", conflicts_with = "time_unit", help_heading = "Times")]
    #[serde(deserialize_with = "list")]
    pub time_format: Vec<String>,
    /// Unit of times that are numbers since 1970 [default: none; ns for InfluxDB's formats]
    #[arg(long, visible_alias = "precision", value_enum, help_heading = "Times")]
    pub time_unit: Option<TimeUnit>,
    /// Accept implausible times, such as those in 1970
    #[arg(long, help_heading = "Times")]
    #[serde(deserialize_with = "switch")]
    pub force_time_unit: bool,
    /// Zone of times that have none, such as Europe/Berlin or +05:30 [default: UTC]
    #[arg(long, value_name = "ZONE", value_parser = zone_arg, allow_hyphen_values = true, help_heading = "Times")]
    #[serde(deserialize_with = "zone")]
    pub timezone: Option<TimeZone>,

    /// Row key template: {NAME} is the value of a column, tag or path, {file} is an imported file's name without its
    /// extension, and {#key} and {#header.NAME} are from a Kafka record. {'/'?NAME} is a slash and the value, or
    /// nothing if there is none [default: {row} if that column exists, the series key for InfluxDB's formats, otherwise
    /// {file} or {#key}]
    #[arg(long, value_name = "TEMPLATE", help_heading = "Rows and values")]
    pub row: Option<String>,
    /// Family for columns that do not name one [default: the table's default family; m with import --create]
    #[arg(long, help_heading = "Rows and values")]
    pub family: Option<String>,
    /// Store only these comma-separated columns
    #[arg(long, value_name = "NAME", help_heading = "Rows and values")]
    #[serde(deserialize_with = "list")]
    pub columns: Vec<String>,
    /// Do not store these comma-separated columns, nor those nested in them; * is any text
    #[arg(long, value_name = "NAME", help_heading = "Rows and values")]
    #[serde(deserialize_with = "list")]
    pub exclude: Vec<String>,
    /// Store a column under another name or in another family, as in temp=temperature or 'info.*=meta:*', or store a
    /// tag of line protocol, as in site=meta:site; repeatable
    #[arg(long, value_name = "OLD=NEW", help_heading = "Rows and values")]
    #[serde(deserialize_with = "list")]
    pub rename: Vec<String>,
    /// Read quoted text in these comma-separated columns as numbers or booleans; * is any text
    #[arg(long, value_name = "NAME", help_heading = "Rows and values")]
    #[serde(deserialize_with = "list")]
    pub unquote: Vec<String>,
    /// Value that marks a missing reading, such as -999; repeatable
    #[arg(
        long,
        value_name = "TEXT",
        allow_hyphen_values = true,
        help_heading = "Rows and values"
    )]
    #[serde(deserialize_with = "list")]
    pub missing: Vec<String>,
}

impl Options {
    /// These options, completed by those of `--mapping`. Blocks to read its file.
    ///
    /// # Errors
    /// If that is neither a shipped mapping nor a valid file.
    pub fn with_mapping(self) -> Result<Options> {
        let Some(name) = &self.mapping else { return Ok(self) };
        let base = Options::shipped(name).unwrap_or_else(|| Options::from_file(Path::new(name)));
        Ok(self.over(base?))
    }

    /// The shipped mapping of this name, if there is one.
    pub fn shipped(name: &str) -> Option<Result<Options>> {
        let (_, text) = SHIPPED.iter().find(|(shipped, _)| *shipped == name)?;
        Some(Options::from_toml(text).map(|mut options| {
            options.optional_names = [
                &options.values[..],
                &options.time_column[..],
                &options.exclude[..],
                &options.skip[..],
                options.row.as_slice(),
                options.column.as_slice(),
            ]
            .concat();
            options
        }))
    }

    /// Reads a mapping file. Blocks.
    ///
    /// # Errors
    /// If it cannot be read, or has an unknown key or an invalid value.
    pub fn from_file(path: &Path) -> Result<Options> {
        let place = format!("the mapping {}", path.file_name().unwrap_or_default().display());
        let text = std::fs::read_to_string(path).map_err(|error| {
            let names: Vec<&str> = SHIPPED.iter().map(|(name, _)| *name).collect();
            MappingError::usage(format!("cannot read {place}: {error}"))
                .hint(format!("give a file, or one of: {}", names.join(", ")))
        })?;
        Options::from_toml(&text).map_err(|error| error.context(&place))
    }

    pub(crate) fn from_toml(text: &str) -> Result<Options> {
        let options = toml::from_str::<Options>(text);
        options
            .map_err(|error| MappingError::usage(error.to_string().trim_end()))?
            .checked()
    }

    /// Takes the names and values of HTTP parameters. A name may be repeated like its flag.
    ///
    /// # Errors
    /// For an unknown name or an invalid value, and for paths that could take more than linear time.
    pub fn from_parameters(parameters: impl Iterator<Item = (String, String)>) -> Result<Options> {
        const PARTS_MAX: usize = 64;
        let (mut table, mut parts) = (toml::Table::new(), 0);
        for (name, value) in parameters {
            // A path also starts after the text of an optional part, and in each condition of `skip`.
            let separated = value.replace("'?", "'{").replace(" and ", "{").replace('!', "{");
            parts += pieces(&separated).count() + value.matches('*').count();
            let is_costly = |piece: &str| is_path(piece.trim()) && (piece.contains("..") || piece.contains(['?', ',']));
            if parts > PARTS_MAX || pieces(&value).chain(pieces(&separated)).any(is_costly) {
                return Err(
                    MappingError::usage(format!("the parameter {} is too complex", excerpt(&name)))
                        .hint("use filters, unions, `..` and long lists only in a mapping file on the server"),
                );
            }
            let name = name.replace('_', "-");
            let value = match table.remove(&name) {
                None => value.into(),
                Some(toml::Value::Array(earlier)) => [earlier, vec![value.into()]].concat().into(),
                Some(first) => vec![first, value.into()].into(),
            };
            table.insert(name, value);
        }
        Options::deserialize(table)
            .map_err(|error| MappingError::usage(error.to_string().trim_end().replace('\n', " ")))?
            .checked()
    }

    /// These options, with those of `base` where they have none. Skip rules, exclusions, renames and markers add up.
    pub fn over(self, base: Options) -> Options {
        let or = |ours: Vec<String>, theirs| if ours.is_empty() { theirs } else { ours };
        let has_notation = self.time_unit.is_some() || !self.time_format.is_empty();
        Options {
            mapping: None,
            message_format: match (self.message_format, base.message_format) {
                // `--format json` must not turn off what a mapping knows about its kind of JSON.
                (Some(MessageFormat::Json), Some(kind)) if kind != MessageFormat::LineProtocol => Some(kind),
                (ours, theirs) => ours.or(theirs),
            },
            needs_key: self.needs_key || base.needs_key,
            local_times: self.local_times || base.local_times,
            optional_names: [self.optional_names, base.optional_names].concat(),
            skip: [self.skip, base.skip].concat(),
            decode: or(self.decode, base.decode),
            records: self.records.or(base.records),
            values: or(self.values, base.values),
            column: self.column.or(base.column),
            time_column: or(self.time_column, base.time_column),
            record_time: self.record_time || base.record_time,
            time_format: if has_notation {
                self.time_format
            } else {
                base.time_format
            },
            time_unit: if has_notation { self.time_unit } else { base.time_unit },
            force_time_unit: self.force_time_unit || base.force_time_unit,
            timezone: self.timezone.or(base.timezone),
            row: self.row.or(base.row),
            family: self.family.or(base.family),
            columns: or(self.columns, base.columns),
            exclude: [self.exclude, base.exclude].concat(),
            rename: [self.rename, base.rename].concat(),
            unquote: [self.unquote, base.unquote].concat(),
            missing: [self.missing, base.missing].concat(),
        }
    }

    /// Whether the mapping has flags that only JSON can use.
    pub fn needs_json(&self) -> bool {
        self.check_flags(Syntax::Parquet).is_err()
    }

    /// Fails if the mapping has a flag that an input of this syntax would ignore.
    ///
    /// # Errors
    /// As described.
    pub fn check_flags(&self, syntax: Syntax) -> Result<()> {
        let is_json = syntax == Syntax::Json;
        let is_senml = is_json && self.message_format == Some(MessageFormat::Senml);
        let is_points = syntax == Syntax::LineProtocol;
        // Each flag, whether it is given, and whether it applies.
        let flags = [
            ("--records", self.records.is_some(), is_json && !is_senml),
            ("--decode", !self.decode.is_empty(), is_json && !is_senml),
            ("--values", !self.values.is_empty(), is_json),
            ("--column", self.column.is_some(), is_json),
            ("--skip", !self.skip.is_empty(), is_json),
            ("--time-column", !self.time_column.is_empty(), !is_points),
            ("--time-format", !self.time_format.is_empty(), !is_points && !is_senml),
            ("--timezone", self.timezone.is_some(), !is_points && !is_senml),
            ("--unquote", !self.unquote.is_empty(), syntax != Syntax::Delimited),
        ];
        for (flag, is_given, applies) in flags {
            if is_given && !applies {
                let name = match syntax {
                    Syntax::Json => "SenML",
                    Syntax::LineProtocol => "line protocol",
                    Syntax::InfluxCsv => "InfluxDB's CSV",
                    Syntax::Delimited => "delimited text",
                    Syntax::Parquet => "Parquet",
                };
                let hint = match flag {
                    "--values" | "--column" => "omit it, or choose columns with --columns",
                    _ => "omit it",
                };
                return Err(MappingError::usage(format!("the mapping's {flag} does not apply to {name}")).hint(hint));
            }
        }
        Ok(())
    }

    /// `FLAG NAME`, as a message shows a name that has matched nothing, or `None` if the name need not match.
    pub(crate) fn expected(&self, flag: &str, name: &str) -> Option<String> {
        let is_optional = self.optional_names.iter().any(|other| other == name);
        (!is_optional).then(|| format!("{flag} {name}"))
    }

    /// Flags exclude each other on the command line, but a file or a request can have both.
    fn checked(self) -> Result<Options> {
        if self.time_unit.is_some() && !self.time_format.is_empty() {
            return Err(MappingError::usage("time-unit and time-format exclude each other").hint("omit one of them"));
        }
        Ok(self)
    }
}

/// The references in the value of a parameter, and the text between them.
fn pieces(value: &str) -> impl Iterator<Item = &str> {
    let lists = value.split(['{', '}']).flat_map(|it| split_outside_brackets(it, ','));
    lists.flat_map(|it| split_outside_brackets(it, '|'))
}

fn list<'de, D: Deserializer<'de>>(deserializer: D) -> std::result::Result<Vec<String>, D::Error> {
    let text = |value: toml::Value| match value {
        toml::Value::String(text) => Ok(text),
        toml::Value::Integer(_) | toml::Value::Float(_) => Ok(value.to_string()),
        _ => Err(D::Error::custom("expected a string or an array of strings")),
    };
    match toml::Value::deserialize(deserializer)? {
        toml::Value::Array(values) => values.into_iter().map(text).collect(),
        value => Ok(vec![text(value)?]),
    }
}

fn switch<'de, D: Deserializer<'de>>(deserializer: D) -> std::result::Result<bool, D::Error> {
    let value = toml::Value::deserialize(deserializer)?;
    let switch = value.as_bool().or_else(|| value.as_str()?.parse().ok());
    switch.ok_or_else(|| D::Error::custom("expected true or false"))
}

fn zone<'de, D: Deserializer<'de>>(deserializer: D) -> std::result::Result<Option<TimeZone>, D::Error> {
    zone_arg(&String::deserialize(deserializer)?)
        .map(Some)
        .map_err(D::Error::custom)
}

/// Splits at each `separator` that is not within the brackets of a JSONPath.
pub(crate) fn split_outside_brackets(text: &str, separator: char) -> Vec<&str> {
    let (mut parts, mut start, mut depth) = (Vec::new(), 0, 0usize);
    for (at, character) in text.char_indices() {
        let is_in_path = || {
            depth > 0
                || text[start..at]
                    .rsplit('|')
                    .next()
                    .is_some_and(|part| part.trim_start().starts_with(['$', '@']))
        };
        match character {
            '[' if is_in_path() => depth += 1,
            ']' => depth = depth.saturating_sub(1),
            _ if character == separator && depth == 0 => {
                parts.push(&text[start..at]);
                start = at + 1;
            }
            _ => {}
        }
    }
    parts.push(&text[start..]);
    parts
}

/// The names in repeated, comma-separated arguments.
pub fn split_lists(lists: &[String]) -> Vec<String> {
    let names = lists.iter().flat_map(|list| split_outside_brackets(list, ','));
    names.map(str::to_owned).collect()
}
