//! The files of an incoming snapshot, and the record from which its transfer continues after a restart.
//!
//! ```text
//! in-GROUP-ID/files/     the snapshot's files, which the state machine takes over
//! in-GROUP-ID/transfer   synced bytes u64 | the `begin` message
//! ```
//!
//! INV-156: `synced bytes` is raised only after that prefix of the concatenated files has been synced. The record
//! itself needs no sync, because an older value only repeats some chunks.

use crate::settings::ConsensusSettings;
use crate::snapshot::{Begin, Chunk, SnapshotDir, SnapshotError, TransferId, decode_begin, io_error};
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tidemark_base::GroupId;

const RECORD_FILE: &str = "transfer";
/// The files are synced at least this often. Syncing gigabytes at the end would stall the syncs of the Raft log.
const SYNC_BYTES_MAX: u64 = 4 << 20;
const SYNC_BYTES_MIN: u64 = 256 << 10;
/// Within those limits, a crash of the receiver repeats at most one such part of the transfer.
const SYNC_PARTS: u64 = 64;
/// Maximum number of chunks that have overtaken a missing one.
const AHEAD_CHUNKS_MAX: usize = 1_024;

/// A snapshot of which a part or all has arrived. Offsets refer to the concatenation of its files.
pub(super) struct Incoming {
    pub(super) begin: Begin,
    pub(super) dir: Arc<SnapshotDir>,
    pub(super) bytes: u64,
    /// The files are complete up to this offset.
    pub(super) written: u64,
    /// The time since the sender's last message, counted in housekeeping rounds.
    pub(super) idle: Duration,
    /// An earlier process has left the files, and the sender has not asked yet where to continue.
    awaits_begin: bool,
    /// The offset of each file.
    starts: Vec<u64>,
    /// The start and end of each chunk written after a gap.
    ahead: BTreeMap<u64, u64>,
    /// The files are durable up to this offset.
    synced: u64,
    /// The end of the last [`PendingSync`] that was handed out.
    sync_requested: u64,
}

/// A sync that the caller runs without holding the receiver's lock.
pub(super) struct PendingSync {
    files: Vec<PathBuf>,
    record: PathBuf,
    through: u64,
}

/// Where a chunk belongs.
pub(super) struct ChunkPlace {
    pub(super) path: PathBuf,
    pub(super) start: u64,
}

impl Incoming {
    fn new(begin: Begin, dir: SnapshotDir, synced: u64) -> Incoming {
        let mut starts = Vec::with_capacity(begin.files.len());
        let mut bytes = 0u64;
        for file in &begin.files {
            starts.push(bytes);
            bytes = bytes.saturating_add(file.bytes);
        }
        Incoming {
            begin,
            dir: Arc::new(dir),
            bytes,
            written: synced,
            idle: Duration::ZERO,
            awaits_begin: false,
            starts,
            ahead: BTreeMap::new(),
            synced,
            sync_requested: synced,
        }
    }

    /// Creates the empty files and the record. `message` is the encoded form of `begin`.
    pub(super) fn create(root: PathBuf, begin: Begin, message: &[u8]) -> Result<Incoming, SnapshotError> {
        let dir = incoming_dir(root);
        make_dir(dir.path())?;
        for file in &begin.files {
            if let Some((parent, _)) = file.name.rsplit_once('/') {
                make_dir(&dir.path().join(parent))?;
            }
            create_file(&dir.path().join(&file.name), &[])?;
        }
        let record = [&0u64.to_le_bytes(), message].concat();
        create_file(&dir.root.join(RECORD_FILE), &record)?;
        Ok(Incoming::new(begin, dir, 0))
    }

    /// Reads what an earlier process has left. If that is incomplete, it is removed.
    fn load(root: PathBuf) -> Option<Incoming> {
        let dir = incoming_dir(root);
        let record = fs::read(dir.root.join(RECORD_FILE)).ok()?;
        let (synced, message) = record.split_first_chunk()?;
        let begin = decode_begin(Bytes::copy_from_slice(message)).ok()?;
        let mut incoming = Incoming::new(begin, dir, u64::from_le_bytes(*synced));
        incoming.awaits_begin = true;
        for (file, start) in incoming.begin.files.iter().zip(&incoming.starts) {
            let found = fs::metadata(incoming.dir.path().join(&file.name)).ok()?;
            if found.len() < incoming.synced.saturating_sub(*start).min(file.bytes) {
                return None;
            }
        }
        (incoming.synced <= incoming.bytes).then_some(incoming)
    }

    /// The index of the last entry that the snapshot contains.
    pub(super) fn index(&self) -> u64 {
        self.begin.state.position.map_or(0, |position| position.index)
    }

    /// True if the messages with this ID continue the transfer. A sender may not notice a quick restart of this node.
    /// Its chunks would then follow a gap, and would all have to be sent again.
    pub(super) fn accepts(&self, id: TransferId) -> bool {
        self.begin.id == id && !self.awaits_begin
    }

    /// A false match is harmless: the mixed files fail verification and are discarded.
    pub(super) fn is_resumed_by(&self, begin: &Begin) -> bool {
        let own = &self.begin;
        own.id.sender == begin.id.sender && own.state == begin.state && own.files == begin.files
    }

    /// Continues under the session of `begin`. The sender repeats everything after the first gap.
    pub(super) fn resume(&mut self, begin: Begin) {
        self.begin = begin;
        self.awaits_begin = false;
        self.ahead.clear();
        self.idle = Duration::ZERO;
    }

    /// Counts a housekeeping round. Returns true if the sender has been silent for so long that it has given up.
    pub(super) fn count_round(&mut self, settings: &ConsensusSettings) -> bool {
        self.idle += Duration::from_millis(settings.housekeeping_ms);
        self.idle > Duration::from_millis(settings.snapshot_resume_ms)
    }

    pub(super) fn locate(&self, chunk: &Chunk) -> Result<ChunkPlace, SnapshotError> {
        let rejected = |reason: &str| SnapshotError::Rejected(reason.to_owned());
        let number = chunk.file as usize;
        let end = chunk.offset.saturating_add(chunk.data.len() as u64);
        let file = self.begin.files.get(number).filter(|file| end <= file.bytes);
        let file = file.ok_or_else(|| rejected("the chunk is outside the snapshot"))?;
        if self.ahead.len() >= AHEAD_CHUNKS_MAX {
            return Err(rejected("too many chunks out of order"));
        }
        Ok(ChunkPlace {
            path: self.dir.path().join(&file.name),
            start: self.starts[number] + chunk.offset,
        })
    }

    /// Records a chunk that has been written. Returns a sync if one is due.
    pub(super) fn record(&mut self, start: u64, end: u64) -> Option<PendingSync> {
        self.idle = Duration::ZERO;
        self.ahead.insert(start, end);
        while let Some(first) = self.ahead.first_entry().filter(|first| *first.key() <= self.written) {
            self.written = self.written.max(first.remove());
        }
        let interval = (self.bytes / SYNC_PARTS).clamp(SYNC_BYTES_MIN, SYNC_BYTES_MAX);
        if self.written - self.sync_requested < interval {
            return None;
        }
        self.sync_requested = self.written;
        // An earlier sync may still be running, so this one covers its files too.
        let first = self.starts.partition_point(|start| *start <= self.synced) - 1;
        let end = self.starts.partition_point(|start| *start < self.written);
        let files = self.begin.files[first..end].iter();
        Some(PendingSync {
            files: files.map(|file| self.dir.path().join(&file.name)).collect(),
            record: self.dir.root.join(RECORD_FILE),
            through: self.written,
        })
    }

    pub(super) fn record_sync(&mut self, through: u64) {
        self.synced = self.synced.max(through);
    }
}

impl PendingSync {
    /// Syncs the files, updates the record, and returns the offset up to which the files are now durable. Blocks.
    pub(super) fn run(self) -> Result<u64, SnapshotError> {
        for path in &self.files {
            let synced = File::open(path).and_then(|file| file.sync_data());
            synced.map_err(|error| io_error(path, error))?;
        }
        write_at(&self.record, &self.through.to_le_bytes(), 0)?;
        Ok(self.through)
    }
}

/// The incoming transfers of the groups that are not running. Their files survive the end of the process.
#[derive(Default)]
pub(crate) struct Parked(Mutex<BTreeMap<GroupId, Incoming>>);

impl Parked {
    /// Parks the transfer that an earlier process has left in `root`. Blocks.
    pub(super) fn load(&self, group: GroupId, root: PathBuf) {
        let Some(found) = Incoming::load(root) else { return };
        // The process may have ended before it had removed a transfer that a later one had replaced.
        let other = self.take(group).filter(|other| other.index() > found.index());
        self.put(group, other.unwrap_or(found));
    }

    pub(super) fn put(&self, group: GroupId, incoming: Incoming) {
        self.discard(group);
        incoming.dir.is_parked.store(true, Ordering::Relaxed);
        self.0.lock().insert(group, incoming);
    }

    pub(super) fn take(&self, group: GroupId) -> Option<Incoming> {
        let incoming = self.0.lock().remove(&group)?;
        incoming.dir.is_parked.store(false, Ordering::Relaxed);
        Some(incoming)
    }

    /// Removes the group's transfer and its files.
    pub(crate) fn discard(&self, group: GroupId) {
        drop(self.take(group));
    }

    pub(super) fn count_round(&self, settings: &ConsensusSettings) {
        self.0.lock().retain(|_, incoming| {
            let is_expired = incoming.count_round(settings);
            incoming.dir.is_parked.store(!is_expired, Ordering::Relaxed);
            !is_expired
        });
    }
}

fn incoming_dir(root: PathBuf) -> SnapshotDir {
    SnapshotDir {
        files: root.join("files"),
        root,
        is_parked: AtomicBool::new(false),
    }
}

pub(super) fn write_at(path: &Path, data: &[u8], offset: u64) -> Result<(), SnapshotError> {
    let opened = File::options().write(true).open(path);
    let written = opened.and_then(|file| file.write_all_at(data, offset));
    written.map_err(|error| io_error(path, error))
}

fn create_file(path: &Path, content: &[u8]) -> Result<(), SnapshotError> {
    let created = File::options().write(true).create_new(true).mode(0o600).open(path);
    let written = created.and_then(|file| file.write_all_at(content, 0));
    written.map_err(|error| io_error(path, error))
}

pub(super) fn make_dir(path: &Path) -> Result<(), SnapshotError> {
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(path)
        .map_err(|error| io_error(path, error))
}
