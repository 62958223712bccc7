//! The JSON record of a [`Change`], which docs/guides/changes.md documents. Consumers depend on it, so only add fields.
//!
//! `hlc` and `snapshot` are decimal strings: they exceed 2^53, and many parsers would round them.

use crate::model::change::{Change, Operation};
use crate::model::timestamp::Timestamp;
use crate::model::timestamp_range::TimestampRange;
use serde::ser::{Serialize, SerializeMap, Serializer};
use tidemark_base::escape::escape;
use tidemark_base::value::Value;

impl Change {
    /// The record that `tidemark changes` prints. To write it as text, serialize the change itself, which is faster
    /// and keeps the order of the fields.
    pub fn to_json(&self) -> serde_json::Value {
        serde_json::to_value(self).expect("a record has only string keys")
    }
}

impl Serialize for Change {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut record = serializer.serialize_map(None)?;
        record.serialize_entry("operation", name_of(&self.operation))?;
        record.serialize_entry("row", &escape(&self.row))?;
        match &self.operation {
            Operation::Put(cell) => {
                record.serialize_entry("family", &*cell.family)?;
                record.serialize_entry("qualifier", &escape(&cell.qualifier))?;
                record.serialize_entry("timestamp", &time_text(cell.timestamp))?;
                add_value(&mut record, &cell.typed())?;
            }
            Operation::Delete {
                family,
                qualifier,
                timestamps,
            } => {
                record.serialize_entry("family", &family.as_deref())?;
                record.serialize_entry("qualifier", &qualifier.as_deref().map(escape))?;
                add_timestamps(&mut record, timestamps)?;
            }
            Operation::DeleteRange { end, timestamps } => {
                record.serialize_entry("end_row", &end.as_deref().map(escape))?;
                add_timestamps(&mut record, timestamps)?;
            }
            Operation::SnapshotEnd {
                end,
                family,
                timestamps,
            } => {
                record.serialize_entry("end_row", &end.as_deref().map(escape))?;
                record.serialize_entry("family", &**family)?;
                add_timestamps(&mut record, timestamps)?;
            }
        }
        let committed = Timestamp::from_millis(self.commit.hlc.ms() as i64);
        record.serialize_entry("committed", &time_text(committed))?;
        record.serialize_entry("epoch", &self.commit.epoch)?;
        record.serialize_entry("hlc", &self.commit.hlc.0.to_string())?;
        record.serialize_entry("origin", &self.commit.region.0)?;
        if self.snapshot != 0 {
            record.serialize_entry("snapshot", &self.snapshot.to_string())?;
        }
        record.end()
    }
}

fn name_of(operation: &Operation) -> &'static str {
    match operation {
        Operation::Put(_) => "put",
        Operation::Delete { .. } => "delete",
        Operation::DeleteRange { .. } => "delete_range",
        Operation::SnapshotEnd { .. } => "snapshot_end",
    }
}

/// The type tells bytes from a string, and the float NaN from the text "NaN".
fn add_value<M: SerializeMap>(record: &mut M, value: &Value) -> Result<(), M::Error> {
    record.serialize_entry("type", &format_args!("{}", value.value_type()))?;
    match value {
        Value::Bytes(bytes) => record.serialize_entry("value", &escape(bytes)),
        Value::String(text) => record.serialize_entry("value", &escape(text.as_bytes())),
        Value::Float64(number) if number.is_finite() => record.serialize_entry("value", number),
        Value::Float64(_) => record.serialize_entry("value", &value.to_string()),
        Value::Int64(number) => record.serialize_entry("value", number),
        Value::Bool(flag) => record.serialize_entry("value", flag),
    }
}

fn add_timestamps<M: SerializeMap>(record: &mut M, timestamps: &TimestampRange) -> Result<(), M::Error> {
    record.serialize_entry("since", &timestamps.start.map(time_text))?;
    record.serialize_entry("until", &timestamps.end.map(time_text))
}

/// RFC 3339, or the CLI's form of a Unix time if the calendar does not reach that far.
fn time_text(time: Timestamp) -> String {
    time.to_rfc3339().unwrap_or_else(|_| format!("@{time}us"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::row::Cell;
    use serde_json::json;
    use tidemark_base::{CommitTs, Hlc, RegionId};

    const NOON: Timestamp = Timestamp::from_secs(1_772_366_400);

    fn change(operation: Operation) -> Change {
        Change {
            row: "device-17".into(),
            commit: CommitTs {
                epoch: 0,
                hlc: Hlc::from_ms(1_772_366_400_250) + 1,
                region: RegionId(1),
            },
            snapshot: 0,
            operation,
        }
    }

    fn put(value: impl Into<Value>) -> Change {
        change(Operation::Put(Cell::new("m", "temperature", NOON, value)))
    }

    #[test]
    fn a_put_is_the_example_of_the_guide() {
        let expected = concat!(
            r#"{"operation":"put","row":"device-17","family":"m","qualifier":"temperature","#,
            r#""timestamp":"2026-03-01T12:00:00Z","type":"float64","value":21.5,"#,
            r#""committed":"2026-03-01T12:00:00.25Z","epoch":0,"hlc":"116153804406784001","origin":1}"#
        );
        assert_eq!(serde_json::to_string(&put(21.5)).unwrap(), expected);
    }

    #[test]
    fn values_that_look_alike_differ_in_their_type() {
        for (value, expected) in [
            (Value::Float64(f64::NAN), json!(["float64", "NaN"])),
            (Value::String("NaN".into()), json!(["string", "NaN"])),
            (Value::Bytes(vec![b'a', 0xff].into()), json!(["bytes", "a\\xff"])),
            (Value::Int64(i64::MAX), json!(["int64", i64::MAX])),
            (Value::Bool(true), json!(["bool", true])),
        ] {
            let record = put(value).to_json();
            assert_eq!(json!([record["type"], record["value"]]), expected);
        }
    }

    #[test]
    fn open_bounds_are_null_and_distant_ones_are_kept() {
        let timestamps = (..Timestamp::from_micros(i64::MAX)).into();
        let record = change(Operation::DeleteRange { end: None, timestamps }).to_json();
        let bounds = json!([record["end_row"], record["since"], record["until"]]);
        assert_eq!(bounds, json!([null, null, "@9223372036854775807us"]));
    }
}
