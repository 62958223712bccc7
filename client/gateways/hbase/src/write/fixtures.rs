//! Families, cells and messages for the tests of this module. A column is written `family:qualifier`; the row is `r`.

use crate::catalog::MappedFamily;
use crate::cell::{Cell, CellKind, LATEST_TIMESTAMP};
use crate::pb::mutation_proto::{ColumnValue, DeleteType, MutationType, column_value::QualifierValue};
use crate::pb::{self, CompareType};
use bytes::Bytes;
use prost::Message;
use std::time::Duration;
use tidemark_client::{ColumnTypes, ValueType};

pub(super) const NOW: i64 = LATEST_TIMESTAMP;

/// `f` is untyped, `int` holds integers, and the cells of `ttl` last a second.
pub(super) fn families() -> Vec<MappedFamily> {
    let family = |name: &'static str, value_type, ttl| MappedFamily {
        hbase_name: name.into(),
        name: name.to_owned(),
        max_versions: None,
        ttl,
        types: ColumnTypes::all(value_type),
    };
    vec![
        family("f", ValueType::Bytes, None),
        family("int", ValueType::Int64, None),
        family("ttl", ValueType::Bytes, Some(Duration::from_secs(1))),
    ]
}

pub(super) fn put(column: &'static str, timestamp_ms: i64, value: impl AsRef<[u8]>) -> Cell {
    let (family, qualifier) = column.split_once(':').expect("a column has a colon");
    let value = Bytes::copy_from_slice(value.as_ref());
    Cell::put("r".into(), family.into(), qualifier.into(), timestamp_ms, value)
}

pub(super) fn long(column: &'static str, timestamp_ms: i64, value: i64) -> Cell {
    put(column, timestamp_ms, value.to_be_bytes())
}

pub(super) fn marker(kind: CellKind, column: &'static str, timestamp_ms: i64) -> Cell {
    let cell = put(column, timestamp_ms, "");
    Cell { kind, ..cell }
}

pub(super) fn in_row(row: &'static str, cell: Cell) -> Cell {
    let row = row.into();
    Cell { row, ..cell }
}

/// A mutation with its cells in the message.
pub(super) fn proto(kind: MutationType, cells: &[Cell]) -> pb::MutationProto {
    let column = |cell: &Cell| {
        let delete_type = match cell.kind {
            CellKind::Put => None,
            CellKind::DeleteVersion => Some(DeleteType::DeleteOneVersion),
            CellKind::DeleteFamilyVersion => Some(DeleteType::DeleteFamilyVersion),
            CellKind::DeleteColumn => Some(DeleteType::DeleteMultipleVersions),
            CellKind::DeleteFamily => Some(DeleteType::DeleteFamily),
        };
        ColumnValue {
            family: cell.family.clone(),
            qualifier_value: vec![QualifierValue {
                qualifier: Some(cell.qualifier.clone()),
                value: Some(cell.value.clone()),
                timestamp: Some(cell.timestamp_ms.cast_unsigned()),
                delete_type: delete_type.map(i32::from),
                tags: None,
            }],
        }
    };
    pb::MutationProto {
        row: Some(cells.first().map_or("r".into(), |cell| cell.row.clone())),
        mutate_type: Some(kind.into()),
        column_value: cells.iter().map(column).collect(),
        ..pb::MutationProto::default()
    }
}

pub(super) fn comparison(column: &'static str, op: CompareType, operand: &'static str) -> pb::Condition {
    let cell = put(column, 0, operand);
    let comparable = pb::ByteArrayComparable {
        value: Some(cell.value),
    };
    pb::Condition {
        row: cell.row,
        family: Some(cell.family),
        qualifier: Some(cell.qualifier),
        compare_type: Some(op.into()),
        comparator: Some(pb::Comparator {
            name: "org.apache.hadoop.hbase.filter.BinaryComparator".to_owned(),
            serialized_comparator: Some(pb::BinaryComparator { comparable }.encode_to_vec().into()),
        }),
        ..pb::Condition::default()
    }
}
