//! Snapshot transfer: copies a checkpoint to another node in checksummed chunks, with one chunk in memory at a time.
//!
//! This module defines the messages and the snapshot directory. `send` and `receive` are the two sides, `reservation`
//! limits concurrent incoming snapshots, and `retention` keeps the log that the receiver needs afterwards.
//!
//! ```text
//! begin := session u64 | sender u64 | vote | state len u32 | applied state | files u32 | file*
//! file  := name len u32 | name | bytes u64
//! chunk := session u64 | sender u64 | file u32 | offset u64 | crc32c u32 | data (the rest)
//! end   := session u64 | sender u64
//! response to begin and chunk := empty; response to end := vote
//! ```
//!
//! File names are relative and consist of plain components, so a sender cannot make the receiver write elsewhere.

pub(crate) mod receive;
pub(crate) mod reservation;
pub(crate) mod retention;
pub(crate) mod send;

use crate::codec;
use crate::log::Vote;
use crate::snapshot::retention::Retention;
use crate::transport::TransportError;
use crate::types::AppliedState;
use bytes::Bytes;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tidemark_base::NodeId;
use tidemark_base::codec::{Malformed, Reader};

/// Maximum number of files in a snapshot.
const FILES_MAX: usize = 100_000;
/// Maximum length of a relative file name, in bytes.
const NAME_BYTES_MAX: usize = 512;

/// Why a transfer failed, on either side.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SnapshotError {
    #[error(transparent)]
    Transport(#[from] TransportError),
    #[error(transparent)]
    Malformed(#[from] Malformed),
    #[error("{0}")]
    Io(String),
    #[error("{0}")]
    Rejected(String),
}

fn io_error(path: &Path, error: io::Error) -> SnapshotError {
    SnapshotError::Io(format!("{}: {error}", path.display()))
}

/// A directory that holds a checkpoint or a received snapshot. It is removed on drop.
#[derive(Debug)]
pub(crate) struct SnapshotDir {
    path: PathBuf,
    retention: Retention,
}

impl SnapshotDir {
    pub(crate) fn new(path: PathBuf) -> SnapshotDir {
        SnapshotDir {
            path,
            retention: Retention::default(),
        }
    }

    /// Tracks whether followers still need the log after this checkpoint.
    pub(crate) fn retention(&self) -> &Retention {
        &self.retention
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }
}

impl Drop for SnapshotDir {
    fn drop(&mut self) {
        match std::fs::remove_dir_all(&self.path) {
            Ok(()) => {}
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => {
                tracing::warn!(path = %self.path.display(), %error, "old snapshot not removed; will retry at restart")
            }
        }
    }
}

/// The snapshot data type given to openraft.
#[derive(Debug, Clone)]
pub(crate) struct SnapshotFiles {
    /// `None` for a metadata-only snapshot.
    pub(crate) dir: Option<Arc<SnapshotDir>>,
    pub(crate) state: AppliedState,
}

/// A file of a snapshot: its relative name and its length.
#[derive(Debug, Clone, PartialEq, Eq)]
struct FileEntry {
    name: String,
    bytes: u64,
}

fn is_safe_name(name: &str) -> bool {
    let plain = |part: &str| {
        !part.is_empty()
            && part != "."
            && part != ".."
            && part
                .bytes()
                .all(|b| b.is_ascii_alphanumeric() || matches!(b, b'.' | b'_' | b'-'))
    };
    name.len() <= NAME_BYTES_MAX && name.split('/').all(plain)
}

/// Identifies the transfer that a message belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct TransferId {
    session: u64,
    sender: NodeId,
}

impl TransferId {
    fn put(&self, out: &mut Vec<u8>) {
        codec::put_u64(out, self.session);
        codec::put_u64(out, self.sender.0);
    }

    fn read(reader: &mut Reader) -> Result<TransferId, Malformed> {
        Ok(TransferId {
            session: reader.u64()?,
            sender: NodeId(reader.u64()?),
        })
    }
}

#[derive(Debug)]
struct Begin {
    id: TransferId,
    vote: Vote,
    state: AppliedState,
    files: Vec<FileEntry>,
}

#[derive(Debug)]
struct Chunk {
    id: TransferId,
    file: u32,
    offset: u64,
    crc: u32,
    data: Bytes,
}

fn encode_begin(id: TransferId, vote: &Vote, state: &AppliedState, files: &[FileEntry]) -> Bytes {
    let mut out = Vec::with_capacity(128 + files.len() * 40);
    id.put(&mut out);
    codec::put_vote(&mut out, vote);
    codec::put_bytes(&mut out, &state.encode());
    codec::put_u32(&mut out, files.len() as u32);
    for file in files {
        codec::put_bytes(&mut out, file.name.as_bytes());
        codec::put_u64(&mut out, file.bytes);
    }
    out.into()
}

fn decode_begin(body: Bytes) -> Result<Begin, Malformed> {
    let mut reader = Reader::new(&body);
    let id = TransferId::read(&mut reader)?;
    let vote = codec::read_vote(&mut reader)?;
    let state = AppliedState::decode(codec::read_bytes(&mut reader)?)?;
    let count = reader.u32()? as usize;
    if count > FILES_MAX || count > reader.remaining() / 12 {
        return Err(Malformed("file count"));
    }
    let mut files = Vec::with_capacity(count);
    for _ in 0..count {
        let name = codec::read_bytes(&mut reader)?;
        let name = std::str::from_utf8(name)
            .map_err(|_| Malformed("file name"))?
            .to_string();
        if !is_safe_name(&name) {
            return Err(Malformed("file name"));
        }
        files.push(FileEntry {
            name,
            bytes: reader.u64()?,
        });
    }
    codec::finish(reader)?;
    Ok(Begin { id, vote, state, files })
}

/// True if the body decodes as a begin or a chunk message. For [`crate::decoders`].
#[cfg(any(test, feature = "testing"))]
pub(crate) fn is_message(body: Bytes) -> bool {
    decode_begin(body.clone()).is_ok() || decode_chunk(body).is_ok()
}

fn encode_chunk(id: TransferId, file: u32, offset: u64, data: &[u8]) -> Bytes {
    let mut out = Vec::with_capacity(32 + data.len());
    id.put(&mut out);
    codec::put_u32(&mut out, file);
    codec::put_u64(&mut out, offset);
    codec::put_u32(&mut out, crc32c::crc32c(data));
    out.extend_from_slice(data);
    out.into()
}

fn decode_chunk(body: Bytes) -> Result<Chunk, Malformed> {
    let mut reader = Reader::new(&body);
    let id = TransferId::read(&mut reader)?;
    let file = reader.u32()?;
    let offset = reader.u64()?;
    let crc = reader.u32()?;
    Ok(Chunk {
        id,
        file,
        offset,
        crc,
        data: body.slice(reader.position()..),
    })
}
