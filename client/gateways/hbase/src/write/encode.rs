//! Checks HBase's cells, and turns them into Tidemark's row mutations.

use crate::catalog::MappedFamily;
use crate::cell::{Cell, CellKind, LATEST_TIMESTAMP};
use crate::exception::{Class, Exception, Result};
use bytes::Bytes;
use std::collections::HashSet;
use tidemark_base::limits::{BATCH_ROWS_MAX, QUALIFIER_BYTES_MAX, ROW_BYTES_MAX, VALUE_BYTES_MAX};
use tidemark_base::limits::{MUTATION_OVERHEAD_BYTES, ROW_MUTATION_BYTES_MAX};
use tidemark_base::value::excerpt;
use tidemark_client::{RowMutation, SERVER_TIMESTAMP, Timestamp, TimestampRange};

/// The last millisecond whose end is a number of microseconds.
const TIMESTAMP_MS_MAX: i64 = i64::MAX / 1_000 - 2;

/// A row mutation, which is empty if no cell has an effect.
pub(super) struct Encoded {
    pub(super) mutation: RowMutation,
    /// The puts that were dropped. HBase accepts an expired cell, whereas Tidemark would reject the row.
    pub(super) expired: u64,
}

/// The gateway's time.
pub(super) fn now_ms() -> i64 {
    Timestamp::now().as_micros() / 1_000
}

/// The marker for a delete of the whole row: that of a family without a name, which no request may contain.
pub(super) fn row_marker(row: Bytes, timestamp_ms: i64) -> Cell {
    Cell {
        kind: CellKind::DeleteFamily,
        ..Cell::put(row, Bytes::new(), Bytes::new(), timestamp_ms, Bytes::new())
    }
}

pub(super) fn find_family<'a>(families: &'a [MappedFamily], name: &[u8]) -> Result<&'a MappedFamily> {
    let family = families.iter().find(|family| family.hbase_name == name);
    family.ok_or_else(|| {
        let message = format!("Column family {} does not exist in the table", excerpt(name));
        Exception::new(Class::NoSuchColumnFamily, message)
    })
}

/// Fails if Tidemark cannot hold the cell. Only the leader can tell whether a timestamp is too far ahead.
pub(crate) fn check(families: &[MappedFamily], cell: &Cell) -> Result<()> {
    let sizes = [
        ("row key", cell.row.len(), ROW_BYTES_MAX),
        ("qualifier", cell.qualifier.len(), QUALIFIER_BYTES_MAX),
        ("value", cell.value.len(), VALUE_BYTES_MAX),
    ];
    if let Some((part, size, max)) = sizes.into_iter().find(|(_, size, max)| size > max) {
        let message = format!("a {part} with size {size} exceeds limit of {max} bytes in Tidemark");
        return Err(Exception::invalid(message));
    }
    if !cell.tags.is_empty() {
        return Err(Exception::unsupported("cell tags (TTLs, visibility labels and ACLs)"));
    }
    let (timestamp, is_put) = (cell.timestamp_ms, cell.kind == CellKind::Put);
    if timestamp < 0 || (is_put && timestamp > TIMESTAMP_MS_MAX && timestamp != LATEST_TIMESTAMP) {
        let message = format!("timestamp {timestamp} is out of range: Tidemark expects milliseconds since 1970");
        return Err(Exception::new(Class::FailedSanityCheck, message));
    }
    if cell.kind == CellKind::DeleteFamily && cell.family.is_empty() {
        return Ok(());
    }
    let family = find_family(families, &cell.family)?;
    if is_put && family.types.is_typed() {
        family.to_value(&cell.qualifier, cell.value.clone())?;
    }
    Ok(())
}

/// Encodes checked cells, so that a marker deletes the puts before it and not those after it. Puts that have expired
/// at `expiry_ms` are dropped.
pub(super) fn in_order<'a>(
    families: &[MappedFamily],
    row: &[u8],
    cells: impl Iterator<Item = &'a Cell> + Clone,
    expiry_ms: i64,
) -> Result<Encoded> {
    let add = |(count, bytes), cell: &Cell| (count + 1, bytes + cell.qualifier.len() + cell.value.len());
    let (count, bytes) = cells.clone().fold((0, 0), add);
    let (mut mutation, mut expired) = (RowMutation::with_capacity(row, count, bytes), 0);
    for cell in cells {
        if cell.kind != CellKind::Put {
            mutation = delete(families, mutation, cell)?;
            continue;
        }
        let family = find_family(families, &cell.family)?;
        let timestamp = match cell.timestamp_ms {
            LATEST_TIMESTAMP => SERVER_TIMESTAMP,
            ms if has_expired(family, ms, expiry_ms) => {
                expired += 1;
                continue;
            }
            ms => Timestamp::from_millis(ms),
        };
        let value = family.to_value(&cell.qualifier, cell.value.clone())?;
        mutation = mutation.put(&family.name, &cell.qualifier, timestamp, value);
    }
    Ok(Encoded { mutation, expired })
}

/// Encodes cells that HBase would write in one step. There they share one "now", and a marker masks the puts that it
/// covers whatever their order. So a put after a delete of its row is lost, unless it has a later timestamp.
pub(super) fn at_once<'a>(
    families: &[MappedFamily],
    row: &[u8],
    cells: impl Iterator<Item = &'a Cell> + Clone,
    expiry_ms: i64,
) -> Result<Encoded> {
    let markers = cells.clone().filter(|cell| cell.kind != CellKind::Put);
    if markers.clone().next().is_none() {
        return in_order(families, row, cells, expiry_ms);
    }
    let at_now = markers.clone().filter(|cell| cell.timestamp_ms == LATEST_TIMESTAMP);
    let masked: HashSet<(&[u8], Option<&[u8]>)> = at_now
        .filter_map(|cell| match cell.kind {
            CellKind::DeleteVersion => Some((&cell.family[..], Some(&cell.qualifier[..]))),
            CellKind::DeleteFamilyVersion => Some((&cell.family[..], None)),
            _ => None,
        })
        .collect();
    let puts = cells.filter(|cell| {
        let is_masked = |qualifier| masked.contains(&(&cell.family[..], qualifier));
        let is_at_now = cell.timestamp_ms == LATEST_TIMESTAMP;
        cell.kind == CellKind::Put && !(is_at_now && (is_masked(None) || is_masked(Some(&cell.qualifier[..]))))
    });
    in_order(families, row, puts.chain(markers), expiry_ms)
}

/// How many of the mutations, from the first, certainly fit into one request of `mutate_rows`.
pub(super) fn fitting(mutations: &[RowMutation]) -> usize {
    let mut bytes = 0;
    let fits = |mutation: &&RowMutation| {
        bytes += mutation.bytes_len() + mutation.len() * (mutation.row().len() + MUTATION_OVERHEAD_BYTES);
        bytes <= ROW_MUTATION_BYTES_MAX
    };
    mutations.iter().take(BATCH_ROWS_MAX).take_while(fits).count()
}

fn has_expired(family: &MappedFamily, timestamp_ms: i64, expiry_ms: i64) -> bool {
    let age_ms = u128::try_from(expiry_ms.saturating_sub(timestamp_ms));
    family
        .ttl
        .is_some_and(|ttl| age_ms.is_ok_and(|age_ms| age_ms >= ttl.as_millis()))
}

/// A millisecond stands for all its microseconds, since other clients may have written finer timestamps.
fn delete(families: &[MappedFamily], mutation: RowMutation, marker: &Cell) -> Result<RowMutation> {
    let is_one_version = matches!(marker.kind, CellKind::DeleteVersion | CellKind::DeleteFamilyVersion);
    let timestamps = match marker.timestamp_ms {
        // No stored cell has this timestamp. If it means "now", `at_once` has dropped the puts that it masks.
        ms if is_one_version && ms > TIMESTAMP_MS_MAX => return Ok(mutation),
        ms if is_one_version => (Timestamp::from_millis(ms)..Timestamp::from_millis(ms + 1)).into(),
        LATEST_TIMESTAMP => TimestampRange::THROUGH_SERVER_TIME,
        ms if ms > TIMESTAMP_MS_MAX => TimestampRange::ALL,
        ms => (..Timestamp::from_millis(ms + 1)).into(),
    };
    if marker.family.is_empty() {
        return Ok(mutation.delete_row(timestamps));
    }
    let family = &find_family(families, &marker.family)?.name;
    Ok(match marker.kind {
        CellKind::DeleteFamily | CellKind::DeleteFamilyVersion => mutation.delete_family(family, timestamps),
        _ => mutation.delete_column_timestamps(family, &marker.qualifier, timestamps),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::write::fixtures::{NOW, families, marker, put};
    use CellKind::{DeleteColumn, DeleteFamily, DeleteFamilyVersion, DeleteVersion};

    fn encoded(cells: &[Cell]) -> RowMutation {
        at_once(&families(), b"r", cells.iter(), 0).unwrap().mutation
    }

    #[test]
    fn deletes_include_the_whole_millisecond_of_their_bound() {
        let cells = [
            marker(DeleteVersion, "f:a", 5),
            marker(DeleteColumn, "f:b", 5),
            marker(DeleteFamilyVersion, "f:", 6),
            marker(DeleteFamily, "f:", NOW),
            marker(DeleteColumn, "f:c", NOW - 1),
            marker(DeleteVersion, "f:d", NOW - 1),
            row_marker("r".into(), 0),
        ];
        let expected = RowMutation::new("r")
            .delete_column_timestamps("f", "a", TimestampRange::from_micros(5_000..=5_999))
            .delete_column_timestamps("f", "b", TimestampRange::from_micros(..=5_999))
            .delete_family("f", TimestampRange::from_micros(6_000..=6_999))
            .delete_family("f", TimestampRange::THROUGH_SERVER_TIME)
            .delete_column("f", "c")
            .delete_row(TimestampRange::from_micros(..=999));
        assert_eq!(encoded(&cells), expected);
    }

    #[test]
    fn a_marker_masks_the_puts_of_its_step_in_either_order() {
        let written = RowMutation::new("r").put("f", "a", SERVER_TIMESTAMP, Bytes::from("1"));
        let cells = [row_marker("r".into(), NOW), put("f:a", NOW, "1")];
        let expected = written.clone().delete_row(TimestampRange::THROUGH_SERVER_TIME);
        assert_eq!(encoded(&cells), expected);
        let cells = [
            marker(DeleteVersion, "f:b", NOW),
            put("f:b", NOW, "2"),
            put("f:a", NOW, "1"),
        ];
        assert_eq!(encoded(&cells), written);
        assert!(encoded(&[put("f:a", NOW, "1"), marker(DeleteFamilyVersion, "f:", NOW)]).is_empty());
    }

    #[test]
    fn only_expired_puts_are_dropped() {
        let cells = [
            put("ttl:a", 4_000, ""),
            put("ttl:b", 4_001, ""),
            put("ttl:c", NOW, ""),
            put("f:a", 0, ""),
        ];
        let encoded = in_order(&families(), b"r", cells.iter(), 5_000).unwrap();
        assert_eq!((encoded.mutation.len(), encoded.expired), (3, 1));
    }

    #[test]
    fn what_tidemark_cannot_hold_is_refused() {
        let class = |cell: Cell| check(&families(), &cell).err().map(|error| error.class);
        let valid = || put("f:a", 1, "1");
        let (row, tags) = (Bytes::from(vec![1; ROW_BYTES_MAX + 1]), Bytes::from("t"));
        assert_eq!(
            class(Cell {
                row: row.slice(1..),
                ..valid()
            }),
            None
        );
        assert_eq!(class(Cell { row, ..valid() }), Some(Class::DoNotRetry));
        assert_eq!(class(Cell { tags, ..valid() }), Some(Class::DoNotRetry));
        assert_eq!(class(put("f:a", -1, "")), Some(Class::FailedSanityCheck));
        assert_eq!(class(put("f:a", NOW - 1, "")), Some(Class::FailedSanityCheck));
        assert_eq!(class(put("other:a", 1, "")), Some(Class::NoSuchColumnFamily));
        assert_eq!(class(put("int:a", 1, "12345678")), None);
        assert!(class(put("int:a", 1, "1234")).is_some_and(|class| !class.is_retryable()));
    }
}
