//! Writes an Avro value as JSON. It follows the schema too, because only that has the scale of a decimal.

use crate::{AvroError, failed};
use apache_avro::schema::{Name, ResolvedSchema};
use apache_avro::types::Value;
use apache_avro::{BigDecimal, Schema};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use jiff::Timestamp;
use jiff::tz::Offset;
use std::collections::{BTreeMap, HashMap};
use std::io::{self, Write};

const NANOS_PER_DAY: i128 = 86_400 * 1_000_000_000;
/// Formatting a longer decimal would take quadratic time.
const DECIMAL_BYTES_MAX: usize = 64;

/// Knows the named types of some schemas.
#[derive(Debug)]
pub(crate) struct Writer {
    names: HashMap<Name, Schema>,
    /// Whether the values are events of Event Hubs Capture.
    is_capture: bool,
}

impl Writer {
    pub(crate) fn new(schemas: &[Schema]) -> Result<Writer, AvroError> {
        let resolved = ResolvedSchema::new_with_schemata(schemas.iter().collect()).map_err(failed)?;
        let names = resolved.get_names().iter();
        Ok(Writer {
            names: names
                .map(|(name, schema)| (Name::clone(name), Schema::clone(schema)))
                .collect(),
            is_capture: schemas.last().is_some_and(is_capture),
        })
    }

    pub(crate) fn write(&self, out: &mut Vec<u8>, value: &Value, schema: &Schema) -> io::Result<()> {
        match (value, schema) {
            (_, Schema::Ref { name }) => self.write(out, value, self.names.get(name).ok_or_else(mismatch)?),
            // A property may be text or bytes, and Base64 alone would pass for text.
            (Value::Union(_, value), Schema::Union(union))
                if self.is_capture
                    && matches!(**value, Value::Bytes(_))
                    && union.variants().iter().any(|variant| matches!(variant, Schema::String)) =>
            {
                out.extend_from_slice(br#"{"bytes":"#);
                scalar(out, value)?;
                out.write_all(b"}")
            }
            (Value::Union(branch, value), Schema::Union(union)) => {
                self.write(out, value, union.variants().get(*branch as usize).ok_or_else(mismatch)?)
            }
            (Value::Record(fields), Schema::Record(record)) => {
                let members = fields.iter().zip(&record.fields);
                self.list(
                    out,
                    *b"{}",
                    members.map(|((name, value), field)| (Some(name), value, &field.schema)),
                )
            }
            (Value::Map(members), Schema::Map(map)) => {
                let sorted: BTreeMap<&String, &Value> = members.iter().collect();
                self.list(
                    out,
                    *b"{}",
                    sorted.into_iter().map(|(name, value)| (Some(name), value, &*map.types)),
                )
            }
            (Value::Array(values), Schema::Array(array)) => {
                self.list(out, *b"[]", values.iter().map(|value| (None, value, &*array.items)))
            }
            (Value::Decimal(decimal), Schema::Decimal(schema)) => {
                let is_short = Vec::try_from(decimal).is_ok_and(|bytes: Vec<u8>| bytes.len() <= DECIMAL_BYTES_MAX);
                let scale = u8::try_from(schema.scale)
                    .ok()
                    .filter(|_| is_short)
                    .ok_or_else(mismatch)?;
                write!(
                    out,
                    "{}",
                    BigDecimal::new(decimal.clone().into(), scale.into()).to_plain_string()
                )
            }
            _ => scalar(out, value),
        }
    }

    fn list<'a>(
        &self,
        out: &mut Vec<u8>,
        [open, close]: [u8; 2],
        items: impl Iterator<Item = (Option<&'a String>, &'a Value, &'a Schema)>,
    ) -> io::Result<()> {
        out.push(open);
        for (at, (name, value, schema)) in items.enumerate() {
            out.extend((at > 0).then_some(b','));
            if let Some(name) = name {
                string(out, name)?;
                out.push(b':');
            }
            self.write(out, value, schema)?;
        }
        out.push(close);
        Ok(())
    }
}

fn is_capture(schema: &Schema) -> bool {
    matches!(schema, Schema::Record(record) if record.fields.iter().any(|field| field.name == "SystemProperties"))
}

fn mismatch() -> io::Error {
    io::Error::other("a value does not fit its schema, or has a type that is not supported")
}

fn string(out: &mut Vec<u8>, text: &str) -> io::Result<()> {
    Ok(serde_json::to_writer(out, text)?)
}

fn scalar(out: &mut Vec<u8>, value: &Value) -> io::Result<()> {
    let instant =
        |count: &i64, nanos: i128| Timestamp::from_nanosecond(i128::from(*count) * nanos).map_err(io::Error::other);
    let local = |count, nanos| instant(count, nanos).map(|time| Offset::UTC.to_datetime(time));
    match value {
        Value::Null => write!(out, "null"),
        Value::Boolean(flag) => write!(out, "{flag}"),
        Value::Int(number) | Value::TimeMillis(number) => write!(out, "{number}"),
        Value::Long(number) | Value::TimeMicros(number) => write!(out, "{number}"),
        Value::Float(number) if number.is_infinite() => scalar(out, &Value::Double((*number).into())),
        Value::Double(number) if number.is_infinite() => {
            write!(out, "{}Infinity", if *number < 0.0 { "-" } else { "" })
        }
        Value::Float(number) => write!(out, "{number:?}"),
        Value::Double(number) => write!(out, "{number:?}"),
        Value::BigDecimal(number) if number.digits() <= 2 * DECIMAL_BYTES_MAX as u64 => write!(out, "{number}"),
        Value::String(text) | Value::Enum(_, text) => string(out, text),
        Value::Bytes(bytes) | Value::Fixed(_, bytes) => string(out, &STANDARD.encode(bytes)),
        Value::Uuid(id) => write!(out, "\"{id}\""),
        Value::Date(days) => write!(out, "\"{}\"", local(&i64::from(*days), NANOS_PER_DAY)?.date()),
        Value::TimestampMillis(count) => write!(out, "\"{}\"", instant(count, 1_000_000)?),
        Value::TimestampMicros(count) => write!(out, "\"{}\"", instant(count, 1_000)?),
        Value::TimestampNanos(count) => write!(out, "\"{}\"", instant(count, 1)?),
        Value::LocalTimestampMillis(count) => write!(out, "\"{}\"", local(count, 1_000_000)?),
        Value::LocalTimestampMicros(count) => write!(out, "\"{}\"", local(count, 1_000)?),
        Value::LocalTimestampNanos(count) => write!(out, "\"{}\"", local(count, 1)?),
        Value::Duration(span) => {
            let (months, days, millis) = (
                u32::from(span.months()),
                u32::from(span.days()),
                u32::from(span.millis()),
            );
            write!(out, r#"{{"months":{months},"days":{days},"milliseconds":{millis}}}"#)
        }
        _ => Err(mismatch()),
    }
}
