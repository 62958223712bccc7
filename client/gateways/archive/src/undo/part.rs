//! One record of an archived delete. A delete has several if it names several columns, or families with different TTLs.

use crate::record::{DELETE, Record, ValueRef};
use bytes::Bytes;
use tidemark_client::{CommitTs, Filter, RowRange, TimestampRange};

/// The parts of one delete sort next to each other.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Part {
    pub commit: CommitTs,
    pub operation: &'static str,
    pub row: Bytes,
    pub end_row: Option<Bytes>,
    pub family: Option<String>,
    pub qualifier: Option<Bytes>,
    pub since: Option<i64>,
    pub until: Option<i64>,
    pub after_hlc: Option<i64>,
    pub snapshot: u64,
}

impl Part {
    pub fn new(record: &Record) -> Part {
        Part {
            commit: record.commit,
            operation: record.operation,
            row: Bytes::copy_from_slice(record.row),
            end_row: record.end_row.map(Bytes::copy_from_slice),
            family: record.family.map(str::to_owned),
            qualifier: record.qualifier.map(Bytes::copy_from_slice),
            since: record.since,
            until: record.until,
            after_hlc: match record.value {
                ValueRef::Int64(hlc) => Some(hlc),
                _ => None,
            },
            snapshot: record.snapshot,
        }
    }

    pub fn record(&self) -> Record<'_> {
        Record {
            operation: self.operation,
            row: &self.row,
            family: self.family.as_deref(),
            qualifier: self.qualifier.as_deref(),
            timestamp: None,
            value: self.after_hlc.map_or(ValueRef::None, ValueRef::Int64),
            end_row: self.end_row.as_deref(),
            since: self.since,
            until: self.until,
            commit: self.commit,
            snapshot: self.snapshot,
        }
    }

    pub fn is_of_same_delete(&self, other: &Part) -> bool {
        self.commit == other.commit && self.rows() == other.rows()
    }

    /// Ignores `since`, which follows the time of the delete.
    pub fn has_scope_of(&self, other: &Part) -> bool {
        let has_columns = self.family == other.family && self.qualifier == other.qualifier;
        has_columns && self.rows() == other.rows() && self.until == other.until
    }

    pub fn rows(&self) -> RowRange {
        if self.operation == DELETE {
            return RowRange::row(&self.row);
        }
        RowRange {
            start: self.row.clone(),
            end: self.end_row.clone(),
        }
    }
}

/// Selects at least the cells of these parts, from the timestamp `since` on.
pub fn filter_of(parts: &[Part], since: i64) -> Filter {
    let mut families: Vec<&String> = Vec::new();
    let mut columns: Vec<(&String, &Bytes)> = Vec::new();
    let mut start = i64::MAX;
    let mut end = 0;
    for part in parts {
        families.extend(part.family.as_ref());
        columns.extend(part.family.as_ref().zip(part.qualifier.as_ref()));
        start = start.min(part.since.unwrap_or(0));
        end = end.max(part.until.unwrap_or(i64::MAX));
    }
    let mut filter = Filter::new();
    if columns.len() == parts.len() {
        columns.dedup();
        filter = filter.columns(columns);
    } else if families.len() == parts.len() {
        families.dedup();
        filter = filter.families(families);
    }
    let start = start.max(since);
    if end == i64::MAX {
        return filter.timestamps(TimestampRange::from_micros(start..));
    }
    filter.timestamps(TimestampRange::from_micros(start..end))
}
