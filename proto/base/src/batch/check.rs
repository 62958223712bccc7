//! Limit checks and errors for packed batches, shared by the parser and the builder.

use super::decode::read_mutation;
use super::{MutationRef, Mutations, PointShape, RowRef, SERVER_TIMESTAMP, Summary};
use crate::Reason;
use crate::codec::Malformed;
use crate::error::{Error, Result};
use crate::ids::FamilyId;
use crate::limits;
use crate::range::TimestampRange;
use crate::row_entry::Scope;

/// The last point whose cells were checked. Another with the same columns differs only in its timestamp.
#[derive(Default)]
pub(super) struct CheckedPoint {
    shape: PointShape,
    payload_bytes: usize,
}

/// Checks the rules that the grammar does not express and updates `summary`. Returns whether the row uses
/// [`SERVER_TIMESTAMP`] or [`TimestampRange::THROUGH_SERVER_TIME`].
pub(super) fn check_row(
    row: &RowRef<'_>,
    encoded_bytes: usize,
    summary: &mut Summary,
    last_point: &mut CheckedPoint,
) -> Result<bool> {
    if encoded_bytes > limits::ROW_MUTATION_BYTES_MAX {
        return Err(too_large(
            Reason::RowTooLarge,
            "row mutation",
            encoded_bytes,
            limits::ROW_MUTATION_BYTES_MAX,
        ));
    }
    let RowRef::Mutation { row, mutations } = row else {
        summary.ascending_puts = false;
        summary.expanded_bytes += row_expanded_bytes(row);
        return check_expanded(summary.expanded_bytes).map(|()| false);
    };
    if row.is_empty() {
        return Err(Error::invalid(Reason::RowInvalid, "a row key must not be empty"));
    }
    if mutations.remaining == 0 {
        return Err(malformed(Malformed("a row mutation must have at least one mutation")));
    }
    summary.expanded_bytes += mutations.remaining * key_bytes(row);
    let (point, before) = (mutations.as_point(), summary.expanded_bytes);
    if let Some(point) = point.filter(|point| !last_point.shape.change_to(point)) {
        summary.expanded_bytes += last_point.payload_bytes;
        summary.timestamp_min = summary.timestamp_min.min(point.timestamp);
        summary.timestamp_max = summary.timestamp_max.max(point.timestamp);
        return check_expanded(summary.expanded_bytes).map(|()| false);
    }
    let server_timestamps = check_mutations(mutations, summary)?;
    if point.is_some() {
        last_point.payload_bytes = summary.expanded_bytes - before;
    }
    check_expanded(summary.expanded_bytes).map(|()| server_timestamps)
}

fn check_mutations(mutations: &Mutations<'_>, summary: &mut Summary) -> Result<bool> {
    let mut server_timestamps = false;
    let Mutations {
        mut reader,
        dictionary,
        remaining,
        timestamp: mut last_timestamp,
    } = mutations.clone();
    let mut last: Option<(FamilyId, &[u8], i64)> = None;
    for _ in 0..remaining {
        let mutation = read_mutation(&mut reader, dictionary, &mut last_timestamp).map_err(malformed)?;
        summary.expanded_bytes += payload_bytes(mutation);
        if let MutationRef::Put {
            family,
            qualifier,
            timestamp,
            value,
        } = mutation
        {
            if timestamp < SERVER_TIMESTAMP {
                return Err(
                    Error::invalid(Reason::TimestampInvalid, format!("timestamp {timestamp} is negative"))
                        .action("timestamps are microseconds since 1970, or -1 to let the server assign one"),
                );
            }
            server_timestamps |= timestamp == SERVER_TIMESTAMP;
            summary.eight_byte_values &= value.len() == 8;
            let at = (family, qualifier, timestamp);
            summary.ascending_puts = summary.ascending_puts && last.is_none_or(|last| precedes(last, at));
            if timestamp != SERVER_TIMESTAMP {
                summary.timestamp_min = summary.timestamp_min.min(timestamp);
            }
            summary.timestamp_max = summary.timestamp_max.max(timestamp);
            last = Some(at);
        } else if let MutationRef::Delete { timestamps, .. } = mutation {
            server_timestamps |= timestamps == TimestampRange::THROUGH_SERVER_TIME;
            summary.ascending_puts = false;
        }
    }
    if !reader.is_empty() {
        return Err(malformed(Malformed("bytes after a row's last mutation")));
    }
    Ok(server_timestamps)
}

/// Compares the coordinates of two puts. Qualifiers usually differ in their first byte, which saves a `memcmp` call.
#[inline]
fn precedes(a: (FamilyId, &[u8], i64), b: (FamilyId, &[u8], i64)) -> bool {
    match (a.1.first(), b.1.first()) {
        (Some(first), Some(other)) if a.0 == b.0 && first != other => first < other,
        _ => a < b,
    }
}

/// What each mutation of a row expands to, besides its qualifier and value. Storage escapes zero bytes as two.
#[inline]
pub fn key_bytes(row: &[u8]) -> usize {
    row.len() + row.iter().filter(|byte| **byte == 0).count() + limits::MUTATION_OVERHEAD_BYTES
}

#[inline]
fn payload_bytes(mutation: MutationRef<'_>) -> usize {
    match mutation {
        MutationRef::Put { qualifier, value, .. } => qualifier.len() + value.len(),
        MutationRef::Delete {
            scope: Scope::Column { qualifier, .. },
            ..
        } => qualifier.len(),
        MutationRef::Delete { .. } => 0,
    }
}

/// The expanded size of a row. A put may be encoded in two bytes even with a long row key and qualifier.
pub(super) fn row_expanded_bytes(row: &RowRef<'_>) -> usize {
    match row {
        RowRef::Mutation { row, mutations } => {
            mutations.remaining * key_bytes(row) + mutations.clone().map(payload_bytes).sum::<usize>()
        }
        RowRef::RangeDelete { start, end, .. } => key_bytes(start) + end.map_or(0, <[u8]>::len),
    }
}

pub(super) fn check_expanded(bytes: usize) -> Result<()> {
    let what = "batch (with the row key repeated for each mutation)";
    check_len(Reason::BatchTooLarge, what, bytes, limits::BATCH_EXPANDED_BYTES_MAX)
}

pub(super) fn malformed(error: Malformed) -> Error {
    if error == Malformed::NEWER {
        let message = "the packed batch has a format or a mutation that this release does not know";
        return Error::new(crate::ErrorKind::Unsupported, Reason::Unsupported, message)
            .action("upgrade and finalize the region, or use a client of its release");
    }
    Error::invalid(
        Reason::MessageMalformed,
        format!("the packed batch is malformed: {}", error.0),
    )
}

pub(super) fn too_large(reason: Reason, what: &str, bytes: usize, max: usize) -> Error {
    Error::invalid(reason, format!("a {what} of {bytes} bytes is over the limit of {max}"))
        .action("split it into smaller ones")
}

pub(super) fn check_len(reason: Reason, what: &str, len: usize, max: usize) -> Result<()> {
    if len > max {
        Err(too_large(reason, what, len, max))
    } else {
        Ok(())
    }
}
