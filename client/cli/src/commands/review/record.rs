//! The kinds of the review list, their columns, and the output record of an entry.

use crate::output::{OutputFormat, SALVAGE_COLUMNS, json_value};
use crate::syntax::bytes::escape;
use crate::syntax::time::{format_duration, format_time};
use clap::ValueEnum;
use serde_json::Value;
use std::time::Duration;
use tidemark_client::{Cell, LateDelete, ReviewContent, ReviewEntry, ReviewKind};

const QUARANTINE_COLUMNS: [&str; 8] = [
    "id",
    "origin",
    "tablet",
    "committed",
    "age_ms",
    "rows",
    "bytes",
    "sample_rows",
];
pub(crate) const LATE_COLUMNS: [&str; 10] = [
    "origin",
    "committed",
    "operation",
    "row",
    "family",
    "qualifier",
    "timestamp",
    "value",
    "visible",
    "scope",
];
/// The fields that the column `entry` combines, in a table that has no room for the columns of all kinds.
const ENTRY_FIELDS: [&str; 9] = [
    "id",
    "sample_rows",
    "operation",
    "row",
    "family",
    "qualifier",
    "timestamp",
    "value",
    "scope",
];

/// The value of `--kind`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Kind {
    /// Rows of a peer that cannot be applied yet
    Quarantine,
    /// Writes of the old owner that arrived after a failover
    Late,
    /// Cells that a resync kept out of the table, because they may have been deleted
    Salvage,
}

impl Kind {
    pub(super) fn name(self) -> &'static str {
        match self {
            Kind::Quarantine => "quarantine",
            Kind::Late => "late",
            Kind::Salvage => "salvage",
        }
    }
}

impl From<Kind> for ReviewKind {
    fn from(kind: Kind) -> ReviewKind {
        match kind {
            Kind::Quarantine => ReviewKind::Quarantine,
            Kind::Late => ReviewKind::Late,
            Kind::Salvage => ReviewKind::Salvage,
        }
    }
}

/// The columns of `list`: the kind, the data of the listed kinds, why an entry is there and what to do.
pub(super) fn list_columns(kind: Option<Kind>, format: OutputFormat) -> Vec<&'static str> {
    let is_table = format == OutputFormat::Table;
    let mut columns = vec!["kind"];
    match kind {
        Some(Kind::Quarantine) => columns.extend(QUARANTINE_COLUMNS),
        Some(Kind::Late) => columns.extend(LATE_COLUMNS),
        Some(Kind::Salvage) => columns.extend(SALVAGE_COLUMNS),
        None if is_table => columns.extend(["origin", "committed", "entry"]),
        None => {
            columns.extend(LATE_COLUMNS);
            columns.extend(QUARANTINE_COLUMNS.iter().filter(|name| !LATE_COLUMNS.contains(*name)));
        }
    }
    columns.extend(["cause", "action"]);
    let readable = |name: &'static str| if is_table && name == "age_ms" { "age" } else { name };
    columns.into_iter().map(readable).collect()
}

/// The columns of `export`. Salvaged cells have those that `import` reads, and late writes those that `dr failback`
/// saves.
pub(super) fn export_columns(kind: Option<Kind>, format: OutputFormat) -> Vec<&'static str> {
    match kind {
        Some(Kind::Late) => LATE_COLUMNS.to_vec(),
        Some(Kind::Salvage) => SALVAGE_COLUMNS.to_vec(),
        Some(Kind::Quarantine) | None => list_columns(kind, format),
    }
}

/// The entry's values for `columns`; null for a column of another kind.
pub(crate) fn record(entry: ReviewEntry, columns: &[&str]) -> Vec<Value> {
    let fields = fields(entry);
    let field = |column: &str| {
        let found = fields.iter().find(|(name, _)| *name == column);
        found.map_or(Value::Null, |(_, value)| value.clone())
    };
    let value = |column: &&str| match *column {
        "entry" => Value::from_iter(ENTRY_FIELDS.into_iter().map(&field).filter(|value| !value.is_null())),
        other => field(other),
    };
    columns.iter().map(value).collect()
}

fn fields(entry: ReviewEntry) -> Vec<(&'static str, Value)> {
    let committed = (entry.committed_micros != 0).then(|| format_time(entry.committed_micros));
    let mut fields = vec![
        ("origin", entry.origin.as_str().into()),
        ("committed", Value::from(committed)),
    ];
    match entry.kind() {
        ReviewKind::Unspecified => {}
        ReviewKind::Quarantine => fields.push(("kind", Kind::Quarantine.name().into())),
        ReviewKind::Late => fields.extend([
            ("kind", Value::from(Kind::Late.name())),
            ("cause", "arrived after a failover; applied below newer writes".into()),
            ("action", "to make it win, write it again; then clear the list".into()),
        ]),
        ReviewKind::Salvage => fields.extend([
            ("kind", Value::from(Kind::Salvage.name())),
            ("cause", "may have been deleted; kept out of the table".into()),
            (
                "action",
                "to restore it, export this kind and import it; then clear the list".into(),
            ),
        ]),
    }
    let is_late = entry.kind() == ReviewKind::Late;
    match entry.content {
        None => {}
        Some(ReviewContent::Quarantined(held)) => fields.extend([
            ("id", Value::from(held.id)),
            ("tablet", held.tablet.into()),
            ("age_ms", held.age_ms.into()),
            ("age", format_duration(Duration::from_secs(held.age_ms / 1_000)).into()),
            ("rows", held.rows.into()),
            ("bytes", held.bytes.into()),
            (
                "sample_rows",
                Value::from_iter(held.sample_rows.iter().map(|row| escape(row))),
            ),
            ("cause", held.cause.into()),
            ("action", held.action.into()),
        ]),
        Some(ReviewContent::Cell(cell)) => {
            let cell = Cell::from(cell);
            fields.extend([
                ("operation", Value::from("put")),
                ("row", escape(&entry.row).into()),
                ("family", (*cell.family).into()),
                ("qualifier", escape(&cell.qualifier).into()),
                ("timestamp", format_time(cell.timestamp.as_micros()).into()),
                ("value", json_value(&cell.typed())),
                ("visible", is_late.then_some(entry.visible).into()),
            ]);
        }
        Some(ReviewContent::Delete(delete)) => fields.extend([
            ("operation", Value::from(operation(&delete))),
            ("row", escape(&entry.row).into()),
            ("scope", scope(&delete).into()),
            ("family", delete.family.into()),
            ("qualifier", delete.qualifier.as_deref().map(escape).into()),
        ]),
    }
    fields
}

fn operation(delete: &LateDelete) -> &'static str {
    match (&delete.family, &delete.qualifier) {
        _ if delete.is_range => "delete-range",
        (None, _) => "delete-row",
        (_, None) => "delete-family",
        _ => "delete-column",
    }
}

/// The end of a range delete, and the timestamps of a delete unless it covers all.
fn scope(delete: &LateDelete) -> Option<String> {
    let rows = delete.is_range.then(|| match &delete.end_row {
        Some(end) => format!("rows before {}", escape(end)),
        None => "rows to the end of the table".to_owned(),
    });
    let from = delete.start_micros.map(|start| format!("from {}", format_time(start)));
    let until = delete.end_micros.map(|end| format!("until {}", format_time(end)));
    let limits: Vec<String> = [rows, from, until].into_iter().flatten().collect();
    (!limits.is_empty()).then(|| limits.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn range_delete() -> ReviewEntry {
        ReviewEntry {
            kind: ReviewKind::Late.into(),
            origin: "east".into(),
            committed_micros: 2_000_000,
            row: "a".into(),
            content: Some(ReviewContent::Delete(LateDelete {
                is_range: true,
                end_row: Some("m".into()),
                end_micros: Some(1_000_000),
                ..LateDelete::default()
            })),
            visible: false,
        }
    }

    #[test]
    fn a_delete_shows_its_scope() {
        let (time, scope) = ("1970-01-01T00:00:02Z", "rows before m, until 1970-01-01T00:00:01Z");
        let expected = json!(["east", time, "delete-range", "a", null, null, null, null, null, scope]);
        assert_eq!(Value::from(record(range_delete(), &LATE_COLUMNS)), expected);
        assert_eq!(
            record(range_delete(), &["entry"]),
            [json!(["delete-range", "a", scope])]
        );
    }

    #[test]
    fn every_listing_says_the_kind_the_cause_and_the_action() {
        for format in [OutputFormat::Table, OutputFormat::Jsonl] {
            for kind in [None, Some(Kind::Late)] {
                let columns = list_columns(kind, format);
                let values = record(range_delete(), &columns);
                assert!(columns.starts_with(&["kind"]) && columns.ends_with(&["cause", "action"]));
                assert_eq!(values[0], "late");
                assert!(values[values.len() - 2..].iter().all(Value::is_string), "{values:?}");
            }
        }
    }
}
