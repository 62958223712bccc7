//! The encoding of apply responses. They are bytes because they pass through the consensus layer and, for operations
//! with a request ID, are stored in the state.
//!
//! ```text
//! response := 0x00 | body | 0x01 | error
//! write    := batches varint, n x (failures varint, n x (row varint, error), stored_at commit_ts(14))
//! matched  := u8
//! cells    := varint n, n x (family u32, qualifier slice, timestamp i64, value slice)
//! guarded  := nothing (changed) | 0x01 (applied without a mutation) | cells     mutate-if-unchanged
//! error    := CommandError slice
//! ```
//! `CommandError` and the bodies of cold commands are declared in proto/tidemark/storage/v1/commands.proto. Other
//! operations have an empty body, or document theirs in their own module.

use crate::command::codec::{expect_end, get_commit_ts, put_commit_ts, truncate};
use bytes::Bytes;
use std::time::Duration;
use tidemark_base::codec::{Malformed, Reader, put_slice, put_varint};
use tidemark_base::{CommitTs, Error, ErrorKind, FamilyId, Reason, Result, limits};
use tidemark_records::{CommandError, NumberResponse};

/// A cell that a conditional write has written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OwnedCell {
    /// Family.
    pub family: FamilyId,
    /// Qualifier.
    pub qualifier: Bytes,
    /// Timestamp in microseconds.
    pub timestamp: i64,
    /// Value.
    pub value: Bytes,
}

/// The result of a mutate-if-unchanged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Unchanged {
    /// Nothing was written, and the request ID is still unused.
    Changed,
    /// The first request with this ID had no mutation.
    Confirmed,
    /// The first request with this ID was applied. These are its puts.
    Wrote(Vec<OwnedCell>),
}

/// The rejected rows of one batch: row index and error.
pub(crate) type Failures = Vec<(u32, Error)>;

/// What apply has done with one batch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct BatchOutcome {
    pub(crate) failures: Failures,
    /// The first row's commit timestamp, if the rows have consecutive commit timestamps. `None` is encoded as the
    /// minimum.
    pub(crate) stored_at: Option<CommitTs>,
}

pub(crate) fn ok(body: &[u8]) -> Bytes {
    let mut out = Vec::with_capacity(body.len() + 1);
    out.push(0);
    out.extend_from_slice(body);
    out.into()
}

/// A successful response with one number.
pub(crate) fn number(value: u64) -> Bytes {
    ok(&tidemark_records::encode(&NumberResponse { value }))
}

pub(crate) fn failed(error: &Error) -> Bytes {
    let mut out = vec![1];
    put_error(&mut out, error);
    out.into()
}

/// Returns the body of a successful response, or the error of a failed one.
pub(crate) fn body(response: &Bytes) -> Result<Bytes> {
    let mut r = Reader::new(response);
    match r.u8() {
        Ok(0) => Ok(response.slice(1..)),
        Ok(1) => Err(get_error(&mut r).unwrap_or_else(decode_error)),
        _ => Err(decode_error(Malformed("unknown kind of response"))),
    }
}

/// The internal error for an apply response that does not decode.
pub(crate) fn decode_error(error: Malformed) -> Error {
    Error::internal(format!("cannot decode the apply response: {}", error.0))
}

/// The value in the body of a [`number`].
pub(crate) fn decode_number(body: &[u8]) -> Result<u64> {
    let response: NumberResponse = tidemark_records::decode(body).map_err(|error| decode_error(error.into()))?;
    Ok(response.value)
}

pub(crate) fn encode_write(batches: &[BatchOutcome]) -> Vec<u8> {
    let mut out = Vec::new();
    put_varint(&mut out, batches.len() as u64);
    for BatchOutcome { failures, stored_at } in batches {
        put_varint(&mut out, failures.len() as u64);
        for (row, error) in failures {
            put_varint(&mut out, u64::from(*row));
            put_error(&mut out, error);
        }
        put_commit_ts(&mut out, stored_at.unwrap_or(CommitTs::MIN));
    }
    out
}

pub(crate) fn decode_write(body: &[u8]) -> std::result::Result<Vec<BatchOutcome>, Malformed> {
    let mut r = Reader::new(body);
    let mut batches = Vec::new();
    for _ in 0..r.length(body.len(), "too many batches")? {
        let mut failures = Vec::new();
        for _ in 0..r.length(limits::BATCH_ROWS_MAX, "too many failures")? {
            let row = r.length(limits::BATCH_ROWS_MAX, "row index too large")?;
            failures.push((row as u32, get_error(&mut r)?));
        }
        let stored_at = Some(get_commit_ts(&mut r)?).filter(|first| *first != CommitTs::MIN);
        batches.push(BatchOutcome { failures, stored_at });
    }
    expect_end(&r)?;
    Ok(batches)
}

pub(crate) fn encode_cells(cells: &[OwnedCell]) -> Vec<u8> {
    let mut out = Vec::new();
    put_varint(&mut out, cells.len() as u64);
    for cell in cells {
        out.extend_from_slice(&cell.family.0.to_le_bytes());
        put_slice(&mut out, &cell.qualifier);
        out.extend_from_slice(&cell.timestamp.to_le_bytes());
        put_slice(&mut out, &cell.value);
    }
    out
}

pub(crate) fn decode_cells(body: &Bytes) -> std::result::Result<Vec<OwnedCell>, Malformed> {
    let mut r = Reader::new(body);
    let mut cells = Vec::new();
    for _ in 0..r.length(limits::ROW_MUTATIONS_MAX, "too many cells")? {
        cells.push(OwnedCell {
            family: FamilyId(r.u32()?),
            qualifier: body.slice_ref(r.slice(limits::QUALIFIER_BYTES_MAX, "qualifier too long")?),
            timestamp: r.i64()?,
            value: body.slice_ref(r.slice(limits::VALUE_BYTES_MAX, "value too long")?),
        });
    }
    expect_end(&r)?;
    Ok(cells)
}

/// A list of one cell is longer than its count, so the forms cannot be confused.
pub(crate) fn decode_unchanged(body: &Bytes) -> std::result::Result<Unchanged, Malformed> {
    match body[..] {
        [] => Ok(Unchanged::Changed),
        [1] => Ok(Unchanged::Confirmed),
        _ => decode_cells(body).map(Unchanged::Wrote),
    }
}

fn put_error(out: &mut Vec<u8>, error: &Error) {
    let record = CommandError {
        kind: error.kind().name().to_owned(),
        reason: error.reason().name().to_owned(),
        object: truncate(error.object_name()).to_owned(),
        message: truncate(error.message()).to_owned(),
        action: truncate(error.next_action()).to_owned(),
        retry_after_ms: error
            .delay()
            .map(|delay| u64::try_from(delay.as_millis()).unwrap_or(u64::MAX)),
    };
    put_slice(out, &tidemark_records::encode(&record));
}

fn get_error(r: &mut Reader<'_>) -> std::result::Result<Error, Malformed> {
    let record: CommandError = tidemark_records::decode(r.slice(r.remaining(), "error too long")?)?;
    let kind = ErrorKind::from_name(&record.kind).ok_or(Malformed("unknown kind of error"))?;
    let error = Error::new(kind, Reason::from_name(&record.reason), record.message);
    let error = error.object(record.object).action(record.action);
    Ok(match record.retry_after_ms {
        Some(ms) => error.retry_after(Duration::from_millis(ms)),
        None => error,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn responses_round_trip() {
        let failures = vec![
            BatchOutcome {
                failures: vec![],
                stored_at: Some(CommitTs::MAX),
            },
            BatchOutcome {
                failures: vec![(3, Error::invalid(Reason::FamilyNotFound, "no such family"))],
                stored_at: None,
            },
        ];
        let response = ok(&encode_write(&failures));
        assert_eq!(decode_write(&body(&response).unwrap()).unwrap(), failures);
        let cells = vec![OwnedCell {
            family: FamilyId(7),
            qualifier: Bytes::from_static(b"q"),
            timestamp: -5,
            value: Bytes::from_static(b"v"),
        }];
        assert_eq!(decode_cells(&body(&ok(&encode_cells(&cells))).unwrap()).unwrap(), cells);
        assert_eq!(decode_number(&body(&number(258)).unwrap()), Ok(258));
        let error = Error::unavailable(Reason::TabletBehind, "too far ahead", Duration::from_millis(50))
            .object("stream r2/tablet-7")
            .action("wait");
        assert_eq!(body(&failed(&error)).unwrap_err(), error);
        assert_eq!(body(&Bytes::new()).unwrap_err().reason(), Reason::Internal);
    }

    proptest! {
        #[test]
        fn the_decoders_never_panic(bytes in proptest::collection::vec(any::<u8>(), 0..100)) {
            let bytes = Bytes::from(bytes);
            let _ = body(&bytes);
            let _ = decode_write(&bytes);
            let _ = decode_cells(&bytes);
        }
    }
}
