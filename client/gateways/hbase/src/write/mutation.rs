//! One Put, Delete, Increment or Append, with its cells from the message or from the cell block.

use super::encode::{self, row_marker};
use crate::catalog::MappedFamily;
use crate::cell::{Cell, CellKind, LATEST_TIMESTAMP};
use crate::exception::{Exception, Result};
use crate::pb::{self, mutation_proto::DeleteType, mutation_proto::MutationType};
use bytes::Bytes;
use std::borrow::Cow;
use tidemark_client::{Timestamp, TimestampRange};

pub(super) struct Mutation<'a> {
    pub(super) kind: MutationType,
    pub(super) row: Bytes,
    /// The mutation's cells. The cells of an increment or append hold the amounts or suffixes, and are sorted.
    pub(super) cells: Cow<'a, [Cell]>,
    /// The versions that an increment or append can build on.
    pub(super) time_range: TimeRange,
    pub(super) returns_results: bool,
    pub(super) nonce: Option<u64>,
}

/// The milliseconds from `from` up to but excluding `to`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct TimeRange {
    from: i64,
    to: i64,
}

/// The cells of a request that no part of it has claimed yet.
pub(super) struct Block<'a>(pub(super) &'a [Cell]);

impl<'a> Mutation<'a> {
    /// `cells` is its share of the cell block. The durability is not looked at: every write is durable.
    pub(super) fn new(proto: &pb::MutationProto, cells: &'a [Cell]) -> Result<Mutation<'a>> {
        let kind = proto.mutate_type.and_then(|code| MutationType::try_from(code).ok());
        let kind = kind.ok_or_else(|| Exception::invalid("the mutation has no known type"))?;
        let row = proto.row.as_ref().or(cells.first().map(|cell| &cell.row));
        let Some(row) = row.filter(|row| !row.is_empty()).cloned() else {
            return Err(Exception::invalid("the mutation has no row key"));
        };
        let mut cells = match (cells, &proto.column_value[..]) {
            ([], _) => Cow::Owned(cells_in_message(proto, kind, &row)?),
            (cells, []) => Cow::Borrowed(cells),
            _ => {
                return Err(Exception::invalid(
                    "the mutation has cells in its message and in the cell block",
                ));
            }
        };
        if cells.iter().any(|cell| cell.row != row || cell.family.is_empty()) {
            return Err(Exception::invalid(
                "a cell of the mutation has another row or no family",
            ));
        }
        match kind {
            MutationType::Delete if cells.is_empty() => {
                cells = Cow::Owned(vec![row_marker(
                    row.clone(),
                    timestamp_or(proto.timestamp, LATEST_TIMESTAMP),
                )]);
            }
            MutationType::Increment | MutationType::Append => {
                if cells.iter().any(|cell| cell.kind != CellKind::Put) {
                    return Err(Exception::invalid("an increment or append contains a delete marker"));
                }
                cells.to_mut().sort_by(Cell::cmp_in_row);
            }
            MutationType::Put | MutationType::Delete => {}
        }
        Ok(Mutation {
            kind,
            row,
            cells,
            time_range: TimeRange::new(proto.time_range.as_ref())?,
            returns_results: returns_results(&proto.attribute)?,
            nonce: proto.nonce.filter(|nonce| *nonce != 0),
        })
    }

    pub(super) fn check(&self, families: &[MappedFamily]) -> Result<()> {
        self.cells.iter().try_for_each(|cell| encode::check(families, cell))
    }

    /// Whether it is an increment or an append.
    pub(super) fn is_delta(&self) -> bool {
        matches!(self.kind, MutationType::Increment | MutationType::Append)
    }

    /// Whether `cell`, which is one of its own, deletes whichever version is the newest.
    pub(super) fn deletes_newest(&self, cell: &Cell) -> bool {
        let is_marker = cell.kind == CellKind::DeleteVersion && cell.timestamp_ms == LATEST_TIMESTAMP;
        is_marker && self.kind == MutationType::Delete
    }
}

impl TimeRange {
    pub(super) const ALL: TimeRange = TimeRange { from: 0, to: i64::MAX };

    pub(super) fn new(range: Option<&pb::TimeRange>) -> Result<TimeRange> {
        let from = timestamp_or(range.and_then(|range| range.from), 0);
        let to = timestamp_or(range.and_then(|range| range.to), i64::MAX);
        if from < 0 || to < from {
            return Err(Exception::invalid(format!("the time range [{from}, {to}) is invalid")));
        }
        Ok(TimeRange { from, to })
    }

    /// The first of a column's versions that is in the range.
    pub(super) fn newest(self, versions: &[Cell]) -> Option<&Cell> {
        versions
            .iter()
            .find(|cell| (self.from..self.to).contains(&cell.timestamp_ms))
    }

    pub(super) fn to_tidemark(self) -> TimestampRange {
        if self == TimeRange::ALL {
            return TimestampRange::ALL;
        }
        (Timestamp::from_millis(self.from)..Timestamp::from_millis(self.to)).into()
    }
}

impl<'a> Block<'a> {
    /// The next `count` cells.
    pub(super) fn take(&mut self, count: Option<i32>) -> Result<&'a [Cell]> {
        let count = usize::try_from(count.unwrap_or(0)).map_err(|_| miscounted())?;
        let (taken, rest) = self.0.split_at_checked(count).ok_or_else(miscounted)?;
        self.0 = rest;
        Ok(taken)
    }

    /// Fails if cells are left.
    pub(super) fn finish(self) -> Result<()> {
        self.0.is_empty().then_some(()).ok_or_else(miscounted)
    }
}

/// The versions of one column among the sorted cells of a row, newest first.
pub(super) fn versions<'a>(row: &'a [Cell], family: &Bytes, qualifier: &Bytes) -> &'a [Cell] {
    let start = row.partition_point(|cell| (&cell.family, &cell.qualifier) < (family, qualifier));
    let end = row.partition_point(|cell| (&cell.family, &cell.qualifier) <= (family, qualifier));
    row.get(start..end).unwrap_or_default()
}

fn miscounted() -> Exception {
    Exception::invalid("the cell counts of the request do not match its cell block")
}

/// The wire type is unsigned, but holds a Java long.
fn timestamp_or(timestamp: Option<u64>, default: i64) -> i64 {
    timestamp.map_or(default, u64::cast_signed)
}

fn cells_in_message(proto: &pb::MutationProto, kind: MutationType, row: &Bytes) -> Result<Vec<Cell>> {
    let default_ms = match kind {
        MutationType::Put => timestamp_or(proto.timestamp, LATEST_TIMESTAMP),
        _ => LATEST_TIMESTAMP,
    };
    let mut cells = Vec::new();
    for column in &proto.column_value {
        for entry in &column.qualifier_value {
            let kind = match entry.delete_type.map(DeleteType::try_from) {
                None if kind == MutationType::Delete => CellKind::DeleteVersion,
                None if entry.value.is_some() => CellKind::Put,
                None => return Err(Exception::invalid("a cell of the mutation has no value")),
                Some(Ok(DeleteType::DeleteOneVersion)) => CellKind::DeleteVersion,
                Some(Ok(DeleteType::DeleteMultipleVersions)) => CellKind::DeleteColumn,
                Some(Ok(DeleteType::DeleteFamily)) => CellKind::DeleteFamily,
                Some(Ok(DeleteType::DeleteFamilyVersion)) => CellKind::DeleteFamilyVersion,
                Some(Err(_)) => return Err(Exception::invalid("a cell of the mutation has an unknown delete type")),
            };
            cells.push(Cell {
                row: row.clone(),
                family: column.family.clone(),
                qualifier: entry.qualifier.clone().unwrap_or_default(),
                timestamp_ms: timestamp_or(entry.timestamp, default_ms),
                kind,
                value: entry.value.clone().unwrap_or_default(),
                tags: entry.tags.clone().unwrap_or_default(),
            });
        }
    }
    Ok(cells)
}

/// Returns whether the client wants the mutation's results, and refuses the attributes of unsupported features. Any
/// other attribute only has a meaning for coprocessors, logs or HBase's own replication.
fn returns_results(attributes: &[pb::NameBytesPair]) -> Result<bool> {
    let mut returns_results = true;
    for attribute in attributes {
        let value = attribute.value.as_deref().unwrap_or_default();
        match attribute.name.as_str() {
            "_rr_" => returns_results = value != [0],
            "_ttl" if value != i64::MAX.to_be_bytes() => return Err(Exception::unsupported("cell TTLs")),
            "VISIBILITY" => return Err(Exception::unsupported("visibility labels")),
            "acl" => return Err(Exception::unsupported("cell ACLs")),
            _ => {}
        }
    }
    Ok(returns_results)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::write::fixtures::{NOW, marker, proto, put};

    #[test]
    fn only_a_put_passes_its_timestamp_on_to_its_cells() {
        for (kind, expected) in [(MutationType::Put, 7), (MutationType::Append, NOW)] {
            let mut proto = proto(kind, &[put("f:a", 1, "x")]);
            proto.timestamp = Some(7);
            proto.column_value[0].qualifier_value[0].timestamp = None;
            assert_eq!(
                Mutation::new(&proto, &[]).unwrap().cells[..],
                [put("f:a", expected, "x")]
            );
        }
    }

    #[test]
    fn only_a_delete_without_cells_deletes_the_row() {
        let mut delete = proto(MutationType::Delete, &[]);
        delete.timestamp = Some(7);
        assert_eq!(
            Mutation::new(&delete, &[]).unwrap().cells[..],
            [row_marker("r".into(), 7)]
        );
        assert!(Mutation::new(&delete, &[marker(CellKind::DeleteFamily, ":", 7)]).is_err());
    }

    #[test]
    fn unsupported_attributes_are_refused() {
        let with = |name: &str, value: &[u8]| {
            let mut proto = proto(MutationType::Append, &[]);
            let (name, value) = (name.to_owned(), Some(Bytes::copy_from_slice(value)));
            proto.attribute.push(pb::NameBytesPair { name, value });
            Mutation::new(&proto, &[]).ok().map(|mutation| mutation.returns_results)
        };
        for name in ["_ttl", "VISIBILITY", "acl"] {
            assert_eq!(with(name, &5i64.to_be_bytes()), None);
        }
        assert_eq!(with("_ttl", &i64::MAX.to_be_bytes()), Some(true));
        assert_eq!(with("_rr_", &[0]), Some(false));
        assert_eq!(with("_rr_", &[0xff]), Some(true));
    }
}
