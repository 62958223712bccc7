//! Prints status reports. Their fields come from the protobuf messages, so a new one appears without a change here.

use crate::syntax::time::format_time;
use serde::Serialize;
use serde_json::{Map, Value, json};
use std::collections::BTreeSet;

/// The named fields of one output record.
#[derive(Debug, Default)]
pub(crate) struct Record(Map<String, Value>);

impl Record {
    /// The fields of a message. A time `NAME_micros` becomes the text `NAME`, which is null for 0.
    pub(crate) fn of(message: &impl Serialize) -> Record {
        let Value::Object(fields) = json!(message) else {
            return Record::default();
        };
        let fields = fields
            .into_iter()
            .map(|(name, value)| match name.strip_suffix("_micros") {
                Some(time) => {
                    let micros = value.as_i64().filter(|micros| *micros != 0);
                    (time.to_owned(), Value::from(micros.map(format_time)))
                }
                None => (name, value),
            });
        Record(fields.collect())
    }

    /// Adds or replaces a field.
    pub(crate) fn with(mut self, name: &str, value: impl Into<Value>) -> Record {
        self.0.insert(name.to_owned(), value.into());
        self
    }

    /// Adds the fields of a part of the message under a prefix. They are null if the part is absent.
    pub(crate) fn with_part<T: Serialize + Default>(mut self, prefix: &str, part: Option<&T>) -> Record {
        let fields = part.map_or_else(|| Record::of(&T::default()), Record::of);
        for (name, value) in fields.0 {
            let value = if part.is_some() { value } else { Value::Null };
            self.0.insert(format!("{prefix}{name}"), value);
        }
        self
    }

    /// Rounds the fractional numbers to two decimals.
    pub(crate) fn rounded(mut self) -> Record {
        for value in self.0.values_mut().filter(|value| value.is_f64()) {
            *value = value.as_f64().map(|number| (number * 100.0).round() / 100.0).into();
        }
        self
    }

    /// Removes a field.
    pub(crate) fn without(mut self, name: &str) -> Record {
        self.0.remove(name);
        self
    }

    /// Gives a field another name.
    pub(crate) fn renamed(mut self, from: &str, to: &str) -> Record {
        let value = self.0.remove(from);
        self.with(to, value)
    }

    /// The values of these fields, in order.
    pub(crate) fn values(mut self, names: &[&str]) -> Vec<Value> {
        names.iter().map(|name| Value::from(self.0.remove(*name))).collect()
    }
}

/// The names of the records' fields that are not in `shown`, in alphabetical order.
pub(super) fn other_fields(records: &[Record], shown: &[&str]) -> BTreeSet<String> {
    let names = records.iter().flat_map(|record| record.0.keys());
    names.filter(|name| !shown.contains(&name.as_str())).cloned().collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidemark_client::{NodeLiveness, NodePlacement, NodeState, SyncStatus};

    #[test]
    fn states_are_names_and_an_absent_part_is_null() {
        let node = NodePlacement {
            node: 4,
            state: NodeState::Draining.into(),
            liveness: NodeLiveness::Live.into(),
            ..NodePlacement::default()
        };
        let records = [Record::of(&node).with_part("copy_", None::<&SyncStatus>)];
        let others = other_fields(&records, &["node"]);
        assert!(others.contains("zone") && others.contains("copy_bytes_sent") && !others.contains("node"));
        let [record] = records;
        let values = record.values(&["node", "state", "liveness", "copy_bytes_sent"]);
        assert_eq!(json!(values), json!([4, "draining", "live", null]));
    }
}
