//! The JSON form of a scan's position, in a batch's metadata and in a ticket's `after`.

use crate::command::Key;
use serde::{Deserialize, Serialize};
use tidemark_arrow::page::{Position, Stride};
use tidemark_base::{Error, Reason, Result, TableId};

/// See [`Position`].
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct PositionJson {
    row: Key,
    #[serde(skip_serializing_if = "Option::is_none")]
    timestamp: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    column: Option<(String, Key)>,
    /// The span and the last timestamp; only between nodes.
    #[serde(skip_serializing_if = "Option::is_none")]
    stride: Option<(u64, i64)>,
    /// The table's ID; only between nodes, whose views may differ in which table has the name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) table: Option<u64>,
}

impl From<Position> for PositionJson {
    fn from(position: Position) -> PositionJson {
        PositionJson {
            row: Key(position.row),
            timestamp: Some(position.timestamp).filter(|timestamp| *timestamp > i64::MIN),
            column: position.column.map(|(family, qualifier)| (family, Key(qualifier))),
            stride: position.stride.map(|stride| (stride.span, stride.last)),
            table: None,
        }
    }
}

impl From<PositionJson> for Position {
    fn from(json: PositionJson) -> Position {
        Position {
            row: json.row.0,
            timestamp: json.timestamp.unwrap_or(i64::MIN),
            column: json.column.map(|(family, qualifier)| (family, qualifier.0)),
            stride: json.stride.map(|(span, last)| Stride { span, last }),
        }
    }
}

/// The position in a ticket for `table`; without one, the start of the table.
pub(super) fn parse(after: Option<&serde_json::Value>, table: TableId) -> Result<Position> {
    let Some(after) = after.filter(|after| !after.is_null()) else {
        return Ok(Position::row_start(b""));
    };
    let json = PositionJson::deserialize(after).map_err(|e| {
        let message = format!("\"after\" is not a position of a scan: {e}");
        Error::invalid(Reason::RequestInvalid, message).action("pass the app_metadata of the last batch unchanged")
    })?;
    if json.table.is_some_and(|id| id != table.0) {
        let message = "the table was dropped and created again during the scan";
        return Err(Error::invalid(Reason::RequestInvalid, message).action("start the scan again"));
    }
    Ok(json.into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use serde_json::json;

    #[test]
    fn a_position_survives_json_and_anything_else_is_rejected() {
        let within_row = Position {
            row: Bytes::from_static(b"r\xff\0"),
            timestamp: i64::MAX,
            column: Some(("m".to_owned(), Bytes::from_static(b"\xfe"))),
            stride: Some(Stride {
                span: u64::MAX,
                last: 7,
            }),
        };
        for position in [within_row, Position::row_start(b"r\0")] {
            let json = serde_json::to_value(PositionJson::from(position.clone())).unwrap();
            assert_eq!(parse(Some(&json), TableId(1)).unwrap(), position);
        }
        for json in [
            json!({}),
            json!({"row": "r", "bucket": 1}),
            json!({"row": "r", "table": 2}),
        ] {
            let error = parse(Some(&json), TableId(1)).unwrap_err();
            assert_eq!(error.reason(), Reason::RequestInvalid);
        }
    }
}
