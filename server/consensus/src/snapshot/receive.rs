//! The receiving side of a snapshot transfer: accepts offers, and writes and syncs the files.
//!
//! A group has one incoming transfer at a time, in a directory of its own. Chunks arrive in any order and are written
//! concurrently. A `begin` for the same files resumes the transfer, and any other replaces it.

use crate::adapter::types::{self, RaftVote};
use crate::codec;
use crate::snapshot::reservation::Reservation;
use crate::snapshot::{
    Begin, Chunk, KEEP_ROUNDS, NodeSnapshots, SnapshotDir, SnapshotError, SnapshotFiles, TransferId, decode_begin,
    decode_chunk, decode_offer, io_error, remove_dir,
};
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tidemark_base::codec::Reader;
use tidemark_base::{GroupId, NodeId};

/// A snapshot up to this size needs no reservation. It is cheap, and the node's other groups may depend on it.
const SMALL_BYTES_MAX: u64 = 4 << 20;
/// Housekeeping rounds without a message (about 10 s) after which a reservation is released for other groups.
const RESERVATION_ROUNDS: u32 = 20;
/// A file is synced at this interval. Syncing gigabytes at the end would stall the syncs of the Raft log.
const SYNC_BYTES: u64 = 4 << 20;
/// Maximum number of chunks that have overtaken a missing one.
const AHEAD_CHUNKS_MAX: usize = 1_024;

/// A group's incoming transfer, if any. Its methods block on the disk.
pub(crate) struct Receiver {
    group: GroupId,
    node: Arc<NodeSnapshots>,
    /// `None` for a small snapshot.
    reservation: Option<Reservation>,
    /// Housekeeping rounds since the last accepted message.
    idle: u32,
    current: Option<Incoming>,
}

struct Incoming {
    begin: Begin,
    dir: Arc<SnapshotDir>,
    /// The offset of each file in the concatenation of all files.
    starts: Vec<u64>,
    bytes: u64,
    /// The concatenation is complete up to this offset.
    written: u64,
    /// The start and end of each chunk written after a gap.
    ahead: BTreeMap<u64, u64>,
}

/// A complete snapshot that is not yet synced or verified.
pub(crate) struct Received {
    pub(crate) sender: NodeId,
    pub(crate) vote: RaftVote,
    pub(crate) files: SnapshotFiles,
    pub(crate) bytes: u64,
    /// Held until the snapshot is installed, which is expensive too.
    _reservation: Option<Reservation>,
}

impl Receiver {
    pub(crate) fn new(group: GroupId, node: Arc<NodeSnapshots>) -> Receiver {
        Receiver {
            group,
            node,
            reservation: None,
            idle: 0,
            current: None,
        }
    }

    /// Accepts a transfer if the node has the space and is not receiving too many others.
    pub(crate) fn offer(&mut self, body: Bytes) -> Result<(), SnapshotError> {
        let bytes = decode_offer(&body)?;
        // Every attempt competes for a reservation again, so that one that always fails cannot starve the others.
        self.reservation = None;
        let written = self.current.as_ref().map_or(0, |incoming| incoming.written);
        self.check_space(bytes.saturating_sub(written))?;
        if bytes > SMALL_BYTES_MAX {
            self.reservation = Some(self.node.reservations.reserve(self.group).ok_or_else(busy)?);
        }
        self.idle = 0;
        Ok(())
    }

    /// Starts or resumes a transfer. Returns the number of bytes that need not be sent again.
    pub(crate) fn begin(&mut self, body: Bytes) -> Result<u64, SnapshotError> {
        let begin = decode_begin(body)?;
        // The sender was deposed and applied a successor's entries before it created the checkpoint. openraft would
        // panic.
        let leader = (begin.vote.term, begin.vote.node);
        if begin.state.position.is_some_and(|at| (at.term, at.leader) > leader) {
            return Err(rejected("the snapshot is newer than its sender's term"));
        }
        self.idle = 0;
        if let Some(incoming) = &mut self.current
            && incoming.is_resumed_by(&begin)
        {
            incoming.begin = begin;
            incoming.ahead.clear();
            return Ok(incoming.written);
        }
        self.current = None;
        let mut starts = Vec::with_capacity(begin.files.len());
        let mut bytes = 0u64;
        for file in &begin.files {
            starts.push(bytes);
            bytes = bytes.saturating_add(file.bytes);
        }
        self.check_space(bytes)?;
        let dir = self.node.new_dir("in", self.group);
        create_files(dir.path(), &begin)?;
        self.current = Some(Incoming {
            begin,
            dir: Arc::new(dir),
            starts,
            bytes,
            written: 0,
            ahead: BTreeMap::new(),
        });
        Ok(0)
    }

    /// A snapshot that does not fit would fill the disk, fail, and be sent again.
    fn check_space(&self, bytes: u64) -> Result<(), SnapshotError> {
        let Some(free) = free_bytes(&self.node.root).filter(|free| bytes > *free) else {
            self.node.too_large.lock().remove(&self.group);
            return Ok(());
        };
        self.node.too_large.lock().insert(self.group, bytes);
        let message = format!("a snapshot of {bytes} bytes does not fit: {free} are free");
        Err(rejected(&message))
    }

    fn incoming(&mut self, id: TransferId) -> Result<&mut Incoming, SnapshotError> {
        let incoming = self.current.as_mut().filter(|incoming| incoming.begin.id == id);
        incoming.ok_or_else(|| rejected("no such transfer"))
    }

    pub(crate) fn end(&mut self, body: Bytes) -> Result<Received, SnapshotError> {
        let mut reader = Reader::new(&body);
        let id = TransferId::read(&mut reader)?;
        codec::finish(reader)?;
        let Incoming { written, bytes, .. } = *self.incoming(id)?;
        let complete = self.current.take_if(|_| written == bytes);
        let incoming = complete.ok_or_else(|| rejected(&format!("received only {written} of {bytes} bytes")))?;
        Ok(Received {
            sender: id.sender,
            vote: types::raft_vote(&incoming.begin.vote),
            files: SnapshotFiles {
                dir: Some(incoming.dir),
                state: incoming.begin.state,
            },
            bytes,
            _reservation: self.reservation.take(),
        })
    }

    /// Drops the transfer because the group is stopping.
    pub(crate) fn abandon(&mut self) {
        (self.current, self.reservation) = (None, None);
    }

    /// Counts a housekeeping round, and gives up on a silent sender.
    pub(crate) fn count_round(&mut self) {
        self.idle = self.idle.saturating_add(1);
        if self.idle > RESERVATION_ROUNDS {
            self.reservation = None;
        }
        if self.idle > KEEP_ROUNDS {
            self.current = None;
        }
    }
}

/// Writes a chunk. The receiver is unlocked meanwhile, so that a sync does not hold up the other chunks.
pub(crate) fn write_chunk(receiver: &Mutex<Receiver>, body: Bytes) -> Result<(), SnapshotError> {
    let chunk = decode_chunk(body)?;
    if crc32c::crc32c(&chunk.data) != chunk.crc {
        return Err(rejected("chunk checksum mismatch"));
    }
    let (path, start) = receiver.lock().incoming(chunk.id)?.locate(&chunk)?;
    let len = chunk.data.len() as u64;
    let write = || {
        let file = File::options().write(true).open(&path)?;
        file.write_all_at(&chunk.data, chunk.offset)?;
        if start / SYNC_BYTES == (start + len) / SYNC_BYTES {
            Ok(())
        } else {
            file.sync_data()
        }
    };
    let written = write().map_err(|error| io_error(&path, error));
    let mut receiver = receiver.lock();
    receiver.incoming(chunk.id)?.record(start, start + len);
    if written.is_err() {
        // A failed sync may have lost earlier chunks, and a full disk needs the space back.
        receiver.abandon();
        return written;
    }
    receiver.idle = 0;
    receiver.node.metrics.received.bytes.add(len);
    Ok(())
}

impl Incoming {
    /// A false match is harmless: the mixed files fail verification and are discarded.
    fn is_resumed_by(&self, begin: &Begin) -> bool {
        let own = &self.begin;
        own.id.sender == begin.id.sender && own.state == begin.state && own.files == begin.files
    }

    /// The chunk's file, and its offset in the concatenation.
    fn locate(&self, chunk: &Chunk) -> Result<(PathBuf, u64), SnapshotError> {
        let number = chunk.file as usize;
        let end = chunk.offset.saturating_add(chunk.data.len() as u64);
        let file = self.begin.files.get(number).filter(|file| end <= file.bytes);
        let file = file.ok_or_else(|| rejected("the chunk is outside the snapshot"))?;
        if self.ahead.len() >= AHEAD_CHUNKS_MAX {
            return Err(rejected("too many chunks out of order"));
        }
        Ok((self.dir.path().join(&file.name), self.starts[number] + chunk.offset))
    }

    fn record(&mut self, start: u64, end: u64) {
        self.ahead.insert(start, end);
        while let Some(first) = self.ahead.first_entry().filter(|first| *first.key() <= self.written) {
            self.written = self.written.max(first.remove());
        }
    }
}

impl Received {
    /// Makes every file and its name durable.
    pub(crate) fn sync(&self) -> Result<(), SnapshotError> {
        let Some(root) = &self.files.dir else { return Ok(()) };
        let sync = |path: &Path| {
            let synced = File::open(path).and_then(|file| file.sync_all());
            synced.map_err(|e| io_error(path, e))
        };
        let mut waiting = vec![root.path().to_path_buf()];
        while let Some(path) = waiting.pop() {
            if path.is_dir() {
                for entry in fs::read_dir(&path).map_err(|e| io_error(&path, e))? {
                    waiting.push(entry.map_err(|e| io_error(&path, e))?.path());
                }
            }
            sync(&path)?;
        }
        root.path().parent().map_or(Ok(()), sync)
    }
}

fn create_files(dir: &Path, begin: &Begin) -> Result<(), SnapshotError> {
    make_dir(dir)?;
    for file in &begin.files {
        if let Some((parent, _)) = file.name.rsplit_once('/') {
            make_dir(&dir.join(parent))?;
        }
        let path = dir.join(&file.name);
        let created = File::options().write(true).create_new(true).mode(0o600).open(&path);
        created.map_err(|error| io_error(&path, error))?;
    }
    Ok(())
}

/// Creates the snapshot directory and removes the `in-*` and `out-*` directories left by an earlier process.
pub(crate) fn prepare_root(root: &Path) -> Result<(), String> {
    make_dir(root).map_err(|error| error.to_string())?;
    let describe = |error: io::Error| format!("{}: {error}", root.display());
    for entry in fs::read_dir(root).map_err(describe)? {
        let entry = entry.map_err(describe)?;
        let name = entry.file_name();
        let name = name.to_string_lossy();
        if name.starts_with("in-") || name.starts_with("out-") {
            remove_dir(&entry.path());
        }
    }
    Ok(())
}

fn rejected(reason: &str) -> SnapshotError {
    SnapshotError::Rejected(reason.to_owned())
}

fn busy() -> SnapshotError {
    rejected("too many incoming snapshots on this node; retry later")
}

/// Free bytes on the file system of `root`, if known.
fn free_bytes(root: &Path) -> Option<u64> {
    let stat = rustix::fs::statvfs(root).ok()?;
    Some(stat.f_bavail.saturating_mul(stat.f_frsize))
}

fn make_dir(path: &Path) -> Result<(), SnapshotError> {
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(path)
        .map_err(|error| io_error(path, error))
}

#[cfg(test)]
#[path = "receive_tests.rs"]
mod tests;
