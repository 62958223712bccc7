//! [`Command`]: the JSON that selects cells, in a descriptor and in a ticket.
//!
//! A ticket is a command that names its columns and is limited to a tablet's key range. It names no tablet, node or
//! table ID, so it remains valid after splits and leader changes, and in a peer region. It has no time for TTLs
//! either: at an earlier time than the request's, it would return whichever expired cells GC has not removed yet.

#[cfg(test)]
mod tests;
mod values;

pub use crate::selector::AttributeCondition;
pub use values::{Key, KeyType, Op, Operand, Time};

use arrow_flight::FlightDescriptor;
use arrow_flight::flight_descriptor::DescriptorType;
use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tidemark_arrow::layout::{Form, ROW, RowType, TIMESTAMP};
use tidemark_base::limits::READ_RANGES_MAX;
use tidemark_base::read::ValueFilter;
use tidemark_base::value::Number;
use tidemark_base::{Error, Reason, Result, RowRange};
use tidemark_proto::v1;
use tidemark_services::convert::{row_key, row_range, wire_range};
use tidemark_services::data::query::{Query, Selection};
use tidemark_services::rpc::call::Call;
use tidemark_services::{Failure, ServiceContext};

/// The size limit of a command. Parsed JSON takes many times the memory of its text.
pub const COMMAND_BYTES_MAX: usize = 4 << 20;
/// The size limit of the parsed command, as [`parsed_bytes`] estimates it. 10,000 binary row keys fit.
const PARSED_BYTES_MAX: usize = 12 << 20;
/// The size limit of the parsed `after`, which stays in memory for as long as the stream runs.
const AFTER_BYTES_MAX: usize = 8 << 10;
/// The most entries of `where`, each of which is evaluated for every record.
const CONDITIONS_MAX: usize = 256;
/// Twelve tablets then give 3,000 tickets.
const PARTS_PER_TABLET_MAX: u32 = 256;

/// What to read. docs/reference/flight.md describes the keys.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Command {
    /// The table's name.
    pub table: String,
    /// Selects only the rows that begin with this prefix.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prefix: Option<Key>,
    /// The first row.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub start: Option<Key>,
    /// The row after the last. An empty key is the end of the table.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub end: Option<Key>,
    /// Selects only these rows.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rows: Option<Vec<Key>>,
    /// Selects only the rows whose whole key matches this regular expression.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub row_regex: Option<String>,
    /// Selects only the rows whose newest values satisfy all of these conditions.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub attributes: Vec<AttributeCondition>,
    /// Selects only the rows that have no reading at or after this time.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub silent_since: Option<Time>,
    /// The family of those readings. By default, they are those of all series families.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub silent_in: Option<String>,
    /// Into how many tickets each tablet is divided at most. A ticket does not have it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub parts_per_tablet: Option<u32>,
    /// Selects at most this many rows that have a selected cell. A ticket has the bounds of those rows instead.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub limit: Option<u64>,
    /// The rows descend. The records of each row still ascend.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub reverse: bool,
    /// Selects at most this many versions of each column, the newest within the time range.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub latest: Option<u32>,
    /// The first timestamp.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub since: Option<Time>,
    /// The timestamp after the last.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub until: Option<Time>,
    /// The read sees only the puts and deletes that were committed before this time.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub as_of: Option<Time>,
    /// The family of bare qualifiers. Other families are then read only if they are named.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub family: Option<String>,
    /// Columns, by field name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub columns: Option<Vec<String>>,
    /// Whole families, in addition to `columns`. Without either, all visible families are read.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub families: Option<Vec<String>>,
    /// In the wide form, a family of which every cell makes a record, whichever columns are selected.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub records_of: Option<String>,
    /// Conditions that must all hold.
    #[serde(rename = "where", default, skip_serializing_if = "Vec::is_empty")]
    pub conditions: Vec<Condition>,
    /// The shape of the records.
    #[serde(default, with = "values::FormName")]
    pub form: Form,
    /// The type of the row field. Without it, the first keys decide. A ticket has it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub row_type: Option<KeyType>,
    /// Which replicas may be read.
    #[serde(default)]
    pub consistency: Consistency,
    /// Returns statistics instead of cells.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub aggregate: Option<Aggregate>,
    /// The types of `columns` when the ticket was issued, one letter each. Empty in the ticket of an aggregate.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub types: Option<String>,
    /// The metadata of the batch after which to resume.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub after: Option<serde_json::Value>,
}

/// A comparison of values with an operand.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Condition {
    /// The column to compare in the wide form. Otherwise every cell is compared.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub column: Option<String>,
    /// The operator.
    pub op: Op,
    /// The right-hand side.
    pub value: Operand,
}

impl Condition {
    /// The comparison.
    pub fn filter(&self) -> ValueFilter {
        let op = self.op.into();
        match &self.value {
            Operand::Bool(flag) => ValueFilter::Bool(op, *flag),
            Operand::Integer(number) => ValueFilter::Number(op, Number::from(*number)),
            Operand::Float(number) => ValueFilter::Number(op, Number::Float(*number)),
            Operand::Bytes(Key(bytes)) => ValueFilter::Compare(op, bytes.clone()),
        }
    }
}

/// Which replicas may be read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Consistency {
    /// Only leaders are read. They have every acknowledged write.
    #[default]
    Leader,
    /// Any replica that is at most 5 s behind.
    Bounded,
    /// Any replica.
    Local,
}

impl From<Consistency> for v1::Consistency {
    fn from(consistency: Consistency) -> v1::Consistency {
        match consistency {
            Consistency::Leader => v1::Consistency::Linearizable,
            Consistency::Bounded => v1::Consistency::Bounded,
            Consistency::Local => v1::Consistency::Local,
        }
    }
}

/// How to group cells, and what to compute for each group.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Aggregate {
    /// The length of a time bucket, such as `1h`; `None` is a single bucket.
    pub every: Option<String>,
    /// The time zone of the buckets; `None` is UTC.
    pub timezone: Option<String>,
    /// Whether each row has its own groups.
    pub by_row: bool,
    /// Groups the rows by the newest value of this `FAMILY:QUALIFIER`. It overrides `by_row`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub by: Option<String>,
    /// One field each.
    pub functions: Vec<Function>,
}

impl Default for Aggregate {
    fn default() -> Aggregate {
        use Function::{Count, First, Last, Max, Mean, Min, Sum};
        Aggregate {
            every: None,
            timezone: None,
            by_row: true,
            by: None,
            functions: vec![Count, Sum, Mean, Min, Max, First, Last],
        }
    }
}

/// A statistic of a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[allow(missing_docs)]
pub enum Function {
    Count,
    Sum,
    Mean,
    Min,
    Max,
    First,
    Last,
    #[serde(rename = "non_numeric")]
    NonNumeric,
}

impl Command {
    /// Selects a whole table.
    pub fn table(name: &str) -> Command {
        Command {
            table: name.to_owned(),
            ..Command::default()
        }
    }

    /// Parses a command or a ticket. Fails with `REQUEST_INVALID` or `REQUEST_TOO_LARGE`.
    pub fn parse(json: &[u8]) -> Result<Command> {
        let mut command: Command = parse_json("command", json)?;
        if command.form == Form::State && (*command.latest.get_or_insert(1) != 1 || command.aggregate.is_some()) {
            let error = invalid("the form state has only the newest value of each column");
            return Err(error.action("omit \"latest\" and \"aggregate\", or use the wide form"));
        }
        if command.form == Form::State && (command.since.is_some() || command.until.is_some()) {
            let error = invalid("the form state takes no time range, because that would hide the older attributes");
            return Err(error.action("use \"silent_since\", \"as_of\", or the wide form with \"latest\""));
        }
        if command.silent_in.is_some() && command.silent_since.is_none() {
            return Err(invalid("\"silent_in\" has no effect by itself").action("add \"silent_since\""));
        }
        if command
            .parts_per_tablet
            .is_some_and(|parts| !(1..=PARTS_PER_TABLET_MAX).contains(&parts))
        {
            let action = format!("give a number from 1 to {PARTS_PER_TABLET_MAX}");
            return Err(invalid("\"parts_per_tablet\" is out of range").action(action));
        }
        if command
            .after
            .as_ref()
            .is_some_and(|after| parsed_bytes(after.to_string().as_bytes()) > AFTER_BYTES_MAX)
        {
            let error = Error::invalid(Reason::RequestInvalid, "\"after\" is not a position");
            return Err(error.action("pass the app_metadata of the last batch unchanged"));
        }
        if command.conditions.len() > CONDITIONS_MAX {
            let message = format!("\"where\" has more than {CONDITIONS_MAX} conditions");
            return Err(Error::invalid(Reason::FilterInvalid, message).action("apply the others in the client"));
        }
        if command.aggregate.is_some() && (command.limit.is_some() || command.reverse) {
            return Err(
                invalid("an aggregate has no limit or reverse").action("select rows with prefix, start and end")
            );
        }
        if command.records_of.is_some() && (command.aggregate.is_some() || command.form != Form::Wide) {
            return Err(invalid("\"records_of\" is only for a scan in the wide form").action("omit it"));
        }
        if command.limit == Some(0) {
            return Err(invalid("the limit is 0").action("give at least 1, or omit it"));
        }
        let is_key = |condition: &Condition| matches!(condition.column.as_deref(), Some(ROW | TIMESTAMP));
        if command.conditions.iter().any(is_key) {
            let action = "use prefix, start, end, rows, since or until; name such a column as FAMILY:QUALIFIER";
            return Err(invalid("\"where\" cannot compare row or timestamp").action(action));
        }
        Ok(command)
    }

    /// The command of a descriptor, whose path may name a whole table instead.
    pub(crate) fn of(descriptor: &FlightDescriptor) -> Result<Command> {
        match (descriptor.r#type(), &descriptor.path[..]) {
            (DescriptorType::Cmd, _) => Command::parse(&descriptor.cmd),
            (DescriptorType::Path, [table]) => Ok(Command::table(table)),
            _ => Err(invalid("the descriptor is neither a command nor a path of one element")
                .action("use the path [TABLE], or a JSON command such as {\"table\": \"TABLE\"}")),
        }
    }

    /// The type of the row field, once the command is resolved.
    pub(crate) fn row_type(&self) -> RowType {
        self.row_type.map(|it| it.0).unwrap_or_default()
    }

    /// The inverse of [`Command::parse`].
    pub fn to_json(&self) -> Result<Bytes> {
        let json = serde_json::to_vec(self).map_err(|e| Error::internal(format!("cannot encode a ticket: {e}")))?;
        Ok(json.into())
    }

    /// The intersection of `prefix`, `start` and `end`.
    fn bounds(&self) -> Result<RowRange> {
        let bounds = row_range(&v1::RowRange {
            start: self.start.clone().unwrap_or_default().0,
            end: self.end.clone().map(|key| key.0),
        })?;
        Ok(bounds.intersect(&RowRange::prefix(&self.prefix.clone().unwrap_or_default().0)))
    }

    /// The selected rows. The list is never empty, because that would select all rows.
    pub(crate) fn ranges(&self) -> Result<Vec<v1::RowRange>> {
        let bounds = self.bounds()?;
        let mut ranges = Vec::new();
        match &self.rows {
            None => ranges.extend((!bounds.is_empty()).then(|| wire_range(&bounds))),
            Some(rows) if rows.len() > READ_RANGES_MAX => {
                let message = format!("\"rows\" has more than {READ_RANGES_MAX} keys");
                return Err(
                    Error::invalid(Reason::RequestTooLarge, message).action("use a prefix, or several requests")
                );
            }
            Some(rows) => {
                for Key(row) in rows {
                    row_key(row)?;
                    ranges.extend(bounds.contains(row).then(|| wire_range(&RowRange::row(row))));
                }
            }
        }
        if ranges.is_empty() {
            let start = Bytes::from_static(&[0]);
            let end = Some(start.clone());
            ranges.push(v1::RowRange { start, end });
        }
        Ok(ranges)
    }

    /// Returns the same command for those of its rows that are also in `range`.
    pub(crate) fn within(&self, range: &RowRange) -> Result<Command> {
        let bounds = self.bounds()?.intersect(range);
        let inside = |rows: &Vec<Key>| rows.iter().filter(|row| bounds.contains(&row.0)).cloned().collect();
        Ok(Command {
            rows: self.rows.as_ref().map(inside),
            prefix: None,
            parts_per_tablet: None,
            start: Some(Key(bounds.start.clone())),
            // Inverted bounds would be rejected.
            end: bounds.end.map(|end| Key(end.max(bounds.start))),
            ..self.clone()
        })
    }

    /// A filter with everything but the columns and the conditions.
    pub(crate) fn base_filter(&self) -> Result<v1::Filter> {
        let silent = self.silent_since.map(|since| v1::Silence {
            since_micros: since.0,
            family: self.silent_in.clone().unwrap_or_default(),
        });
        Ok(v1::Filter {
            attributes: self
                .attributes
                .iter()
                .map(AttributeCondition::to_wire)
                .collect::<Result<_>>()?,
            silent,
            row_regex: self.row_regex.clone().unwrap_or_default(),
            latest: self.latest,
            as_of_micros: self.as_of.map(|time| time.0),
            timestamps: Some(v1::TimestampRange {
                start: self.since.map(|time| time.0),
                end: self.until.map(|time| time.0),
                any_year: true,
            }),
            ..v1::Filter::default()
        })
    }

    /// Plans the read of the selected rows and timestamps, in all columns.
    pub(crate) async fn query(&self, context: &ServiceContext, call: &Call) -> std::result::Result<Query, Failure> {
        let ranges = self.ranges()?;
        let filter = self.base_filter()?;
        let selection = Selection {
            table: &self.table,
            ranges: &ranges,
            filter: Some(&filter),
            consistency: v1::Consistency::from(self.consistency).into(),
            now_micros: 0,
        };
        Query::plan(context, call, selection).await
    }
}

/// The table that a command names, if it is valid so far.
pub(crate) fn table_of(json: &[u8]) -> Option<String> {
    #[derive(Deserialize)]
    struct Named {
        table: String,
    }
    let named = (json.len() <= COMMAND_BYTES_MAX).then(|| serde_json::from_slice::<Named>(json));
    Some(named?.ok()?.table)
}

/// An upper bound on the memory of parsed JSON, without the text of its strings. An object of five bytes can take 640.
fn parsed_bytes(json: &[u8]) -> usize {
    let (mut bytes, mut in_string, mut is_escaped) = (0, false, false);
    for byte in json {
        match (in_string, byte) {
            (true, _) if is_escaped => is_escaped = false,
            (true, b'\\') => is_escaped = true,
            (_, b'"') => in_string = !in_string,
            (false, b'{') => bytes += 640,
            (false, b'[' | b',') => bytes += 128,
            _ => {}
        }
    }
    bytes
}

/// Parses at most [`COMMAND_BYTES_MAX`] of JSON. `what` is the noun for the error.
pub(crate) fn parse_json<T: DeserializeOwned>(what: &str, json: &[u8]) -> Result<T> {
    if json.len() > COMMAND_BYTES_MAX || parsed_bytes(json) > PARSED_BYTES_MAX {
        let (text, parsed) = (COMMAND_BYTES_MAX >> 20, PARSED_BYTES_MAX >> 20);
        let message = format!("the {what} is larger than {text} MiB, or would take more than {parsed} MiB once parsed");
        return Err(Error::invalid(Reason::RequestTooLarge, message).action("name fewer rows or columns at a time"));
    }
    serde_json::from_slice(json).map_err(|e| {
        invalid(format!("the {what} is invalid: {e}")).action("correct its JSON: docs/reference/flight.md")
    })
}

/// A `REQUEST_INVALID` error.
pub(crate) fn invalid(message: impl Into<String>) -> Error {
    Error::invalid(Reason::RequestInvalid, message)
}
