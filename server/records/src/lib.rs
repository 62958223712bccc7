//! The cold records that a server stores, generated from proto/tidemark/storage.
//!
//! Protobuf skips fields that it does not know. A replica that did so would apply a command differently from the
//! others, or drop part of a record when it writes it back, so [`decode`] refuses such a record (ADR 71).
//!
//! The modules convert the types of `tidemark-base` that several layers store. That crate cannot do it, because the
//! client depends on it.

pub mod field;
pub mod filter;
pub mod resume;
pub mod schema;

use prost::Message;
use tidemark_base::codec::Malformed;

#[allow(missing_docs, clippy::all, reason = "generated code")]
mod generated {
    include!(concat!(env!("OUT_DIR"), "/tidemark.storage.v1.rs"));
}

pub use generated::{
    Ack, ApplyState, Arrivals, Backups, ChangeGap, ChangeHeader, ChangeLog, ChangeMark, ChangePosition, ChangeToken,
    ColdCommand, CommandError, CommitTs, CopyFilter, CopyProgress, DeleteExtent, Deletes, Discarded, FileCursor,
    GcLedger, HistoryWindow, LateList, NumberResponse, Predicate, QuarantineEntry, RemoteOutcome, ResumeToken,
    RetentionReport, Retirement, RowRange, RowsElsewhere, Salvage, SinceBackup, StreamCursor, SyncState, TableSchema,
    arrivals, backups, change_gap, change_position, cold_command, deletes, gc_ledger, predicate, quarantine_entry,
    resume_token, retention_report, stream_cursor, sync_state, table_schema,
};

/// Why bytes are not a record of this version.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RecordError {
    /// The bytes are not a message of the expected type.
    #[error("the record is damaged: {0}")]
    Damaged(#[from] prost::DecodeError),
    /// The message has more than this version can read.
    #[error("the record has fields that this version does not know; run the version that wrote it")]
    UnknownFields,
}

impl From<RecordError> for Malformed {
    fn from(error: RecordError) -> Malformed {
        match error {
            RecordError::Damaged(_) => Malformed("the record is damaged"),
            RecordError::UnknownFields => Malformed::NEWER,
        }
    }
}

/// Encodes a record. Equal records give equal bytes.
pub fn encode(record: &impl Message) -> Vec<u8> {
    record.encode_to_vec()
}

/// The inverse of [`encode`]. The result shares no memory with `bytes`.
///
/// # Errors
///
/// Fails unless `bytes` is exactly what [`encode`] gives for the result.
pub fn decode<M: Message + Default>(bytes: &[u8]) -> Result<M, RecordError> {
    let record = M::decode(bytes)?;
    if encode(&record) != bytes {
        return Err(RecordError::UnknownFields);
    }
    Ok(record)
}
