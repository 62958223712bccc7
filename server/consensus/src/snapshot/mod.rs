//! Snapshot transfer: copies a checkpoint to another node in a pipeline of checksummed chunks.
//!
//! This module defines the messages and the snapshot directory. `send` and `receive` are the two sides, `reservation`
//! limits concurrent incoming snapshots, and `interrupted` keeps a checkpoint so that its transfer can be resumed.
//! `group::install` verifies what was received.
//!
//! ```text
//! offer := session u64 | sender u64 | estimated bytes u64               response: empty
//! begin := session u64 | sender u64 | vote | state len u32 | applied state | files u32 | file*
//!                                                                       response: bytes already received u64
//! file  := name len u32 | name | bytes u64
//! chunk := session u64 | sender u64 | file u32 | offset u64 | crc32c u32 | data (the rest)
//!                                                                       response: empty
//! end   := session u64 | sender u64                                     response: 0 vote | 1 why it is corrupt
//! ```
//!
//! File names are relative and consist of plain components, so a sender cannot make the receiver write elsewhere.

pub(crate) mod interrupted;
pub(crate) mod receive;
pub(crate) mod reservation;
pub(crate) mod send;

use crate::codec;
use crate::metrics::ConsensusMetrics;
use crate::snapshot::reservation::Reservations;
use crate::transport::TransportError;
use crate::types::{AppliedState, Vote};
use bytes::Bytes;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tidemark_base::codec::{Malformed, Reader};
use tidemark_base::{GroupId, NodeId};
use tidemark_runtime::{SharedClock, TokenBucket};

/// Housekeeping rounds (about a minute) for which both sides keep the files of an interrupted transfer.
const KEEP_ROUNDS: u32 = 120;
/// An idle node saves up at most this much of its rate, which makes up for timers that fire late.
const THROTTLE_BURST: Duration = Duration::from_millis(20);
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
    /// The receiver is down or busy, and nothing was copied.
    #[error("{0}")]
    NotAccepted(String),
    #[error("the snapshot is corrupt: {0}")]
    Corrupt(String),
}

/// What the snapshot transfers of a node share.
pub(crate) struct NodeSnapshots {
    root: PathBuf,
    next_id: AtomicU64,
    /// Limits the rate of all outgoing transfers together.
    bucket: tokio::sync::Mutex<TokenBucket>,
    clock: SharedClock,
    pub(crate) reservations: Arc<Reservations>,
    /// The size of each group's last snapshot, if it did not fit on the disk.
    pub(crate) too_large: parking_lot::Mutex<std::collections::BTreeMap<tidemark_base::GroupId, u64>>,
    pub(crate) metrics: Arc<ConsensusMetrics>,
}

impl NodeSnapshots {
    /// `first_id` should be random, so that a restarted node does not reuse the IDs of its transfers. A `rate_bytes` of
    /// 0 means no limit.
    pub(crate) fn new(
        root: PathBuf,
        first_id: u64,
        rate_bytes: u64,
        clock: SharedClock,
        metrics: Arc<ConsensusMetrics>,
    ) -> Arc<Self> {
        let mut bucket = TokenBucket::new(THROTTLE_BURST);
        bucket.set_rate((rate_bytes > 0).then_some(rate_bytes), clock.monotonic());
        Arc::new(NodeSnapshots {
            root,
            next_id: AtomicU64::new(first_id),
            bucket: bucket.into(),
            too_large: parking_lot::Mutex::default(),
            clock,
            reservations: Arc::default(),
            metrics,
        })
    }

    #[cfg(any(test, feature = "testing"))]
    pub(crate) fn for_tests(root: &Path) -> Arc<Self> {
        let clock = tidemark_runtime::ManualClock::new(0).shared();
        NodeSnapshots::new(root.to_path_buf(), 9, 0, clock, Arc::default())
    }

    /// Waits until `bytes` may be sent. Callers take turns, so a cancelled transfer leaves at most one chunk of debt.
    async fn throttle(&self, bytes: u64) {
        let mut bucket = self.bucket.lock().await;
        let delay = bucket.take(bytes, self.clock.monotonic());
        if !delay.is_zero() {
            tokio::time::sleep(delay).await;
        }
    }

    fn next_id(&self) -> u64 {
        self.next_id.fetch_add(1, Ordering::Relaxed)
    }

    /// The groups that have a directory here. Blocks.
    pub(crate) fn groups_on_disk(&self) -> io::Result<Vec<GroupId>> {
        let mut groups = Vec::new();
        for entry in std::fs::read_dir(&self.root)? {
            let name = entry?.file_name();
            let group = name.to_str().and_then(|name| name.split('-').nth(1)?.parse().ok());
            groups.extend(group.map(GroupId));
        }
        Ok(groups)
    }

    /// Names a new directory without creating it.
    fn new_dir(&self, direction: &str, group: GroupId) -> SnapshotDir {
        SnapshotDir::new(self.root.join(format!("{direction}-{}-{}", group.0, self.next_id())))
    }
}

/// Runs disk work on a blocking thread.
pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, SnapshotError> + Send + 'static,
) -> Result<T, SnapshotError> {
    let done = tidemark_runtime::spawn_blocking(work).await;
    done.map_err(|error| SnapshotError::Io(error.to_string()))?
}

fn io_error(path: &Path, error: io::Error) -> SnapshotError {
    SnapshotError::Io(format!("{}: {error}", path.display()))
}

/// A directory that holds a checkpoint or a received snapshot. It is removed on drop.
#[derive(Debug)]
pub(crate) struct SnapshotDir {
    path: PathBuf,
}

impl SnapshotDir {
    pub(crate) fn new(path: PathBuf) -> SnapshotDir {
        SnapshotDir { path }
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }
}

impl Drop for SnapshotDir {
    fn drop(&mut self) {
        let path = std::mem::take(&mut self.path);
        // Deleting gigabytes on an async worker would delay heartbeats.
        match tokio::runtime::Handle::try_current() {
            Ok(_) => drop(tidemark_runtime::spawn_blocking(move || remove_dir(&path))),
            Err(_) => remove_dir(&path),
        }
    }
}

fn remove_dir(path: &Path) {
    if let Err(error) = std::fs::remove_dir_all(path)
        && error.kind() != io::ErrorKind::NotFound
    {
        tracing::warn!(path = %path.display(), %error, "old snapshot not removed; will retry at restart");
    }
}

/// The snapshot data type given to openraft.
#[derive(Debug, Clone)]
pub(crate) struct SnapshotFiles {
    /// `None` for a metadata-only snapshot.
    pub(crate) dir: Option<Arc<SnapshotDir>>,
    pub(crate) state: AppliedState,
}

impl SnapshotFiles {
    /// The index of the last entry that the snapshot contains.
    pub(crate) fn index(&self) -> u64 {
        self.state.position.map_or(0, |position| position.index)
    }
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

/// The response to the end of a transfer.
#[derive(Debug)]
pub(crate) enum Outcome {
    /// The receiver's vote. If it is higher than the sender's, the snapshot was ignored.
    Installed(Vote),
    Corrupt(String),
}

impl Outcome {
    pub(crate) fn encode(&self) -> Bytes {
        let mut out = vec![u8::from(matches!(self, Outcome::Corrupt(_)))];
        match self {
            Outcome::Installed(vote) => codec::put_vote(&mut out, vote),
            Outcome::Corrupt(reason) => out.extend_from_slice(reason.as_bytes()),
        }
        out.into()
    }

    pub(crate) fn decode(body: &[u8]) -> Result<Outcome, Malformed> {
        let mut reader = Reader::new(body);
        if codec::read_flag(&mut reader)? {
            return Ok(Outcome::Corrupt(String::from_utf8_lossy(&body[1..]).into_owned()));
        }
        let vote = codec::read_vote(&mut reader)?;
        codec::finish(reader)?;
        Ok(Outcome::Installed(vote))
    }
}

fn encode_offer(id: TransferId, bytes: u64) -> Bytes {
    let mut out = Vec::with_capacity(24);
    id.put(&mut out);
    codec::put_u64(&mut out, bytes);
    out.into()
}

/// Returns the estimated size.
pub(crate) fn decode_offer(body: &[u8]) -> Result<u64, Malformed> {
    let mut reader = Reader::new(body);
    TransferId::read(&mut reader)?;
    let bytes = reader.u64()?;
    codec::finish(reader)?;
    Ok(bytes)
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
