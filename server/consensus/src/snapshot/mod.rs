//! Snapshot transfer: copies a checkpoint to another node in a pipeline of checksummed chunks.
//!
//! This module defines the messages and the snapshot directory. `send` and `receive` are the two sides. `outgoing`
//! owns a replica's running transfers, `incoming` keeps the received files across a restart, and `reservation` limits
//! concurrent incoming snapshots. `group::install` verifies what was received.
//!
//! A transfer belongs to its checkpoint, not to a term (ADR 105). The files of two replicas differ, so a new leader
//! could only start again from the first byte. Instead, the former leader finishes the transfer, and the new leader
//! continues with the log after the checkpoint.
//!
//! ```text
//! offer := session u64 | sender u64 | estimated bytes u64
//!                                           response: durable index u64 | competing index u64; empty from 0.2.0
//! begin := session u64 | sender u64 | vote | state len u32 | applied state | files u32 | file*
//!                                                                       response: bytes already received u64
//! file  := name len u32 | name | bytes u64
//! chunk := session u64 | sender u64 | file u32 | offset u64 | crc32c u32 | data (the rest)
//!                                                                       response: empty
//! end   := session u64 | sender u64                                     response: 0 vote | 1 why it is corrupt
//! ```
//!
//! File names are relative and consist of plain components, so a sender cannot make the receiver write elsewhere.

mod incoming;
pub(crate) mod outgoing;
pub(crate) mod receive;
pub(crate) mod reservation;
pub(crate) mod send;

use crate::codec;
use crate::metrics::ConsensusMetrics;
use crate::settings::ConsensusSettings;
use crate::snapshot::incoming::Parked;
use crate::snapshot::reservation::Reservations;
use crate::transport::TransportError;
use crate::types::{AppliedState, Vote};
use bytes::Bytes;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tidemark_base::codec::{Malformed, Reader};
use tidemark_base::{GroupId, NodeId};
use tidemark_runtime::{SharedClock, TokenBucket};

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
    settings: Arc<ConsensusSettings>,
    /// The incoming transfers of the groups that are not running.
    pub(crate) parked: Parked,
    pub(crate) reservations: Arc<Reservations>,
    /// The size of each group's last snapshot, if it did not fit on the disk.
    pub(crate) too_large: parking_lot::Mutex<std::collections::BTreeMap<tidemark_base::GroupId, u64>>,
    pub(crate) metrics: Arc<ConsensusMetrics>,
}

impl NodeSnapshots {
    /// `first_id` should be random, so that a restarted node does not reuse the IDs of its transfers.
    pub(crate) fn new(
        root: PathBuf,
        first_id: u64,
        settings: Arc<ConsensusSettings>,
        clock: SharedClock,
        metrics: Arc<ConsensusMetrics>,
    ) -> Arc<Self> {
        let rate_bytes = settings.snapshot_rate_bytes;
        let mut bucket = TokenBucket::new(THROTTLE_BURST);
        bucket.set_rate((rate_bytes > 0).then_some(rate_bytes), clock.monotonic());
        Arc::new(NodeSnapshots {
            root,
            next_id: AtomicU64::new(first_id),
            bucket: bucket.into(),
            too_large: parking_lot::Mutex::default(),
            clock,
            settings,
            parked: Parked::default(),
            reservations: Arc::default(),
            metrics,
        })
    }

    #[cfg(any(test, feature = "testing"))]
    pub(crate) fn for_tests(root: &Path) -> Arc<Self> {
        let clock = tidemark_runtime::ManualClock::new(0).shared();
        NodeSnapshots::new(root.to_path_buf(), 9, Arc::default(), clock, Arc::default())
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

    /// Creates the snapshot directory. Of what an earlier process has left there, it parks the incoming transfers that
    /// can continue, and removes the rest. Blocks.
    pub(crate) fn recover(&self) -> Result<(), SnapshotError> {
        incoming::make_dir(&self.root)?;
        let failed = |error| io_error(&self.root, error);
        for entry in std::fs::read_dir(&self.root).map_err(failed)? {
            let path = entry.map_err(failed)?.path();
            let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
            if name.starts_with("out-") {
                remove_dir(&path);
            } else if name.starts_with("in-") {
                match group_of_dir(name) {
                    Some(group) => self.parked.load(group, path),
                    None => remove_dir(&path),
                }
            }
        }
        Ok(())
    }

    /// Counts one housekeeping round.
    pub(crate) fn count_round(&self) {
        self.reservations.count_round();
        self.parked.count_round(&self.settings);
    }

    /// The groups that have a directory here. Blocks.
    pub(crate) fn groups_on_disk(&self) -> io::Result<Vec<GroupId>> {
        let mut groups = Vec::new();
        for entry in std::fs::read_dir(&self.root)? {
            groups.extend(entry?.file_name().to_str().and_then(group_of_dir));
        }
        Ok(groups)
    }

    /// Names a new directory without creating it.
    fn new_path(&self, direction: &str, group: GroupId) -> PathBuf {
        self.root.join(format!("{direction}-{}-{}", group.0, self.next_id()))
    }
}

fn group_of_dir(name: &str) -> Option<GroupId> {
    name.split('-').nth(1)?.parse().ok().map(GroupId)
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

/// A directory that holds a checkpoint or a received snapshot. It is removed on drop, unless it is parked.
#[derive(Debug)]
pub(crate) struct SnapshotDir {
    root: PathBuf,
    /// The snapshot's files: `root` itself, or a directory in it.
    files: PathBuf,
    is_parked: AtomicBool,
}

impl SnapshotDir {
    pub(crate) fn new(path: PathBuf) -> SnapshotDir {
        SnapshotDir {
            files: path.clone(),
            root: path,
            is_parked: AtomicBool::new(false),
        }
    }

    /// The directory of the snapshot's files.
    pub(crate) fn path(&self) -> &Path {
        &self.files
    }
}

impl Drop for SnapshotDir {
    fn drop(&mut self) {
        if *self.is_parked.get_mut() {
            return;
        }
        let path = std::mem::take(&mut self.root);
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
    /// The receiver's vote. A receiver of 0.2.0 has ignored the snapshot if that vote is higher than the sender's.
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

#[derive(Debug)]
pub(crate) struct Offer {
    id: TransferId,
    estimated_bytes: u64,
}

pub(crate) fn decode_offer(body: &[u8]) -> Result<Offer, Malformed> {
    let mut reader = Reader::new(body);
    let id = TransferId::read(&mut reader)?;
    let estimated_bytes = reader.u64()?;
    codec::finish(reader)?;
    Ok(Offer { id, estimated_bytes })
}

/// What the receiver of an offer already has, or is about to have.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct OfferResponse {
    /// The index up to which its state machine is durable; 0 if it is empty.
    pub(crate) durable_index: u64,
    /// The index of a snapshot that it is receiving from another replica, or installing.
    pub(crate) competing_index: Option<u64>,
}

impl OfferResponse {
    pub(crate) fn encode(&self) -> Bytes {
        let mut out = Vec::with_capacity(16);
        codec::put_u64(&mut out, self.durable_index);
        codec::put_u64(&mut out, self.competing_index.unwrap_or(0));
        out.into()
    }

    /// Returns `None` for the empty response of 0.2.0, which installs only the snapshots of its current leader.
    pub(crate) fn decode(body: &[u8]) -> Result<Option<OfferResponse>, Malformed> {
        if body.is_empty() {
            return Ok(None);
        }
        let mut reader = Reader::new(body);
        let durable_index = reader.u64()?;
        let competing_index = Some(reader.u64()?).filter(|index| *index > 0);
        Ok(Some(OfferResponse {
            durable_index,
            competing_index,
        }))
    }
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
