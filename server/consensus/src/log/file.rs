//! [`FileLog`], the on-disk log store: segment files shared by all groups and written with group commit.
//!
//! ```text
//! append ──> the group's index (readable now) ──> queue ──┐
//! save_vote ────────────────────────────────────> queue ──┤     one writer:
//! purge, truncate ──> the group's index ────────> queue ──┴──>  drain the queue -> one frame -> one write ->
//!                                                               one sync -> locations into the indexes -> completions
//! ```
//!
//! All queued operations share one sync, whichever Raft group they belong to. The appenders' permits bound the queue
//! ([`LogStore::admission`]). See `record` for the format and `recovery` for what a crash may leave behind.

use super::attached::{self, FileSet, Job};
use super::disk::{LogDisk, SystemDisk};
use super::index::{GroupIndex, Released};
use super::recovery;
use super::stored::EntryLocation;
use super::writer::{self, Writer};
use super::{ADMISSION_KIB_MAX, Completion, LogError, LogState, LogStore, Rewrite};
use crate::attachments;
use crate::types::{Entry, LogPosition, LogSize, Payload, Vote};
use bytes::Bytes;
use parking_lot::{Condvar, Mutex, RwLock};
use std::collections::{BTreeMap, VecDeque};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{self, SyncSender};
use std::thread::JoinHandle;
use tidemark_base::GroupId;
use tidemark_runtime::recent::RecentDurations;
use tidemark_runtime::{Histogram, SharedClock};
use tokio::sync::{Notify, Semaphore};

/// Offsets are 32 bits, and a segment may exceed its size by one frame.
const SEGMENT_BYTES_MAX: u64 = 1 << 30;

/// The entries whose files wait to be written. The records of further ones hold their files.
const FILE_JOBS_MAX: usize = 4_096;

/// Options of a [`FileLog`].
#[derive(Clone)]
pub struct FileLogOptions {
    /// Size in bytes at which a new segment file is started, at most 1 GiB. Space is reclaimed in whole segments.
    pub segment_bytes: u64,
    /// Bytes of recent entries cached for replication and apply, over all groups.
    pub cache_bytes: usize,
    /// Bytes of entries that may be queued for the writer, at least 32 MiB. Appenders wait when the queue is full.
    pub queue_bytes: usize,
    /// Total bytes of sealed segments above which the oldest is rewritten, if at most half of those bytes are live.
    pub rewrite_above_bytes: u64,
    /// Milliseconds between retries while the disk is full.
    pub no_space_retry_ms: u64,
    /// The file system; replaced in tests.
    pub disk: Arc<dyn LogDisk>,
    /// How the writer runs.
    pub writer: LogWriter,
    /// Records the duration of each sync, measured with this clock.
    pub sync_timer: Option<(Histogram, RecentDurations, SharedClock)>,
}

/// How the log's writer runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogWriter {
    /// On a dedicated thread, because syncs block.
    Thread,
    /// The writer runs as a task of the runtime that opens the log, which makes the write order deterministic. Use this
    /// for disks that do not block.
    Task,
}

impl Default for FileLogOptions {
    fn default() -> Self {
        FileLogOptions {
            segment_bytes: 64 << 20,
            cache_bytes: 64 << 20,
            queue_bytes: 64 << 20,
            rewrite_above_bytes: 128 << 20,
            no_space_retry_ms: 200,
            disk: Arc::new(SystemDisk),
            writer: LogWriter::Thread,
            sync_timer: None,
        }
    }
}

/// One group's ID and in-memory index.
#[derive(Debug)]
pub(crate) struct GroupLog {
    pub(crate) id: GroupId,
    pub(crate) index: Mutex<GroupIndex>,
}

/// An operation queued for the writer.
pub(crate) enum Operation {
    /// Entries that are already in the group's index, with their sequence numbers.
    Append {
        entries: Vec<(Entry, u64)>,
        /// The attached files, keyed by the index of their entry.
        files: BTreeMap<u64, Arc<FileSet>>,
    },
    Vote(Vote),
    Truncate {
        from: u64,
        released: Released,
    },
    Purge {
        upto: LogPosition,
        released: Released,
    },
    /// Resets the group's log. The reset changes the index only once it is durable, because a new segment's state
    /// records must not anticipate it.
    Reset {
        floor: Option<LogPosition>,
    },
    Destroy {
        released: Released,
    },
}

pub(crate) struct Queued {
    pub(crate) group: Arc<GroupLog>,
    pub(crate) operation: Operation,
    pub(crate) done: Option<Completion>,
}

#[derive(Default)]
pub(crate) struct Queue {
    pub(crate) pending: VecDeque<Queued>,
    pub(crate) closed: bool,
    /// The writer is asleep and must be woken after an enqueue.
    pub(crate) idle: bool,
}

impl Queue {
    /// Removes operations with about `bytes_max` of payload. Leaves those of a group from the first one whose files are
    /// being written.
    pub(super) fn take_ready(&mut self, bytes_max: usize) -> Vec<Queued> {
        let (mut ready, mut held) = (Vec::new(), Vec::<Queued>::new());
        let mut bytes = 0;
        while bytes < bytes_max
            && let Some(queued) = self.pending.pop_front()
        {
            let mut must_wait = held.iter().any(|earlier| earlier.group.id == queued.group.id);
            if let Operation::Append { entries, files } = &queued.operation {
                must_wait |= files.values().any(|files| files.is_being_written());
                if !must_wait {
                    bytes += entries.iter().map(|(entry, _)| entry.payload.len()).sum::<usize>();
                }
            }
            if must_wait {
                held.push(queued);
            } else {
                ready.push(queued);
            }
        }
        for queued in held.into_iter().rev() {
            self.pending.push_front(queued);
        }
        ready
    }
}

/// State shared by the callers and the writer.
pub(crate) struct Shared {
    pub(crate) dir: PathBuf,
    pub(crate) options: FileLogOptions,
    pub(crate) groups: RwLock<BTreeMap<GroupId, Arc<GroupLog>>>,
    pub(crate) queue: Mutex<Queue>,
    /// Wakes a writer thread.
    pub(crate) wake: Condvar,
    /// Wakes a writer task.
    pub(crate) wake_task: Notify,
    pub(crate) admission: Arc<Semaphore>,
    pub(crate) sequence: AtomicU64,
    appended_bytes: AtomicU64,
    pub(crate) poisoned: Mutex<Option<String>>,
    pub(crate) stalled: AtomicBool,
    pub(crate) bytes_on_disk: AtomicU64,
    pub(crate) segments: AtomicU64,
    pub(crate) syncs: AtomicU64,
    /// The number of the next entry's attached files.
    pub(super) next_files: AtomicU64,
    /// The segments with lower numbers are to be removed, however much of them is live.
    pub(super) rewrite_below: AtomicU64,
    /// See [`LogStore::offer_file`].
    pub(crate) offered: Mutex<BTreeMap<u128, PathBuf>>,
    /// See [`LogStore::take_damage`].
    damage: Mutex<BTreeMap<GroupId, String>>,
}

impl Shared {
    pub(super) fn wake_writer(&self, queue: &mut Queue) {
        if std::mem::take(&mut queue.idle) {
            match self.options.writer {
                LogWriter::Thread => drop(self.wake.notify_one()),
                LogWriter::Task => self.wake_task.notify_one(),
            }
        }
    }

    pub(crate) fn poison(&self, reason: String) -> LogError {
        tracing::error!(dir = %self.dir.display(), %reason, "the log store is poisoned: this node must restart");
        LogError::Poisoned(self.poisoned.lock().get_or_insert(reason).clone())
    }

    pub(crate) fn check(&self) -> Result<(), LogError> {
        match &*self.poisoned.lock() {
            Some(reason) => Err(LogError::Poisoned(reason.clone())),
            None => Ok(()),
        }
    }
}

/// The on-disk [`LogStore`]: checksummed segment files shared by all groups, written with group commit.
///
/// Dropping the last handle writes the queued operations and stops the writer.
pub struct FileLog {
    shared: Arc<Shared>,
    threads: Mutex<Vec<JoinHandle<()>>>,
    /// Reaches the file thread. The appenders' permits bound the bytes in its queue.
    file_jobs: Mutex<Option<SyncSender<Job>>>,
}

impl FileLog {
    /// Opens or creates the log in `dir`, which the caller must have locked. Reads every segment and truncates a torn
    /// last frame. Any other corruption is a [`LogError::Corrupt`] that names the file and the offset.
    pub fn open(dir: &Path, options: FileLogOptions) -> Result<Arc<FileLog>, LogError> {
        if options.segment_bytes > SEGMENT_BYTES_MAX {
            return Err(LogError::Io(format!(
                "segment_bytes must be at most {SEGMENT_BYTES_MAX}"
            )));
        }
        let queue_kib = (options.queue_bytes / 1024).max(ADMISSION_KIB_MAX as usize);
        let recovered = recovery::recover(dir, &options)?;
        let live_files = recovered.groups.values().flat_map(|index| index.files.values());
        let next_files = attached::remove_orphans(&*options.disk, dir, live_files);
        let next_files = next_files.map_err(|error| LogError::Io(format!("{}: {error}", dir.display())))?;
        let groups = recovered.groups.into_iter().map(|(id, index)| {
            (
                id,
                Arc::new(GroupLog {
                    id,
                    index: Mutex::new(index),
                }),
            )
        });
        let shared = Arc::new(Shared {
            dir: dir.to_path_buf(),
            groups: RwLock::new(groups.collect()),
            queue: Mutex::new(Queue::default()),
            wake: Condvar::new(),
            wake_task: Notify::new(),
            admission: Arc::new(Semaphore::new(queue_kib)),
            sequence: AtomicU64::new(1),
            appended_bytes: AtomicU64::new(0),
            poisoned: Mutex::new(None),
            stalled: AtomicBool::new(false),
            bytes_on_disk: AtomicU64::new(recovered.segments.iter().map(|segment| segment.size()).sum()),
            segments: AtomicU64::new(recovered.segments.len() as u64),
            syncs: AtomicU64::new(0),
            next_files: AtomicU64::new(next_files),
            rewrite_below: AtomicU64::new(0),
            offered: Mutex::default(),
            damage: Mutex::default(),
            options,
        });
        let writer = Writer::new(shared.clone(), recovered.segments, recovered.next_frame);
        let (threads, file_jobs) = match shared.options.writer {
            LogWriter::Thread => {
                let ((sender, jobs), shared) = (mpsc::sync_channel(FILE_JOBS_MAX), shared.clone());
                let threads = vec![
                    start_thread("tidemark-files", move || attached::run(&shared, jobs))?,
                    start_thread("tidemark-log", move || writer::run(writer))?,
                ];
                (threads, Some(sender))
            }
            LogWriter::Task => {
                tokio::spawn(writer::run_as_task(writer));
                (Vec::new(), None)
            }
        };
        Ok(Arc::new(FileLog {
            shared,
            threads: Mutex::new(threads),
            file_jobs: Mutex::new(file_jobs),
        }))
    }

    /// True while writes are stalled on a full disk. Reads continue.
    pub fn stalled_no_space(&self) -> bool {
        self.shared.stalled.load(Ordering::Acquire)
    }

    /// The number of syncs begun, while the writer has work and is not waiting for space. If it stays the same, the
    /// disk hangs or no file can be opened.
    pub fn progress(&self) -> Option<u64> {
        let is_busy = !self.shared.queue.lock().idle && !self.stalled_no_space();
        is_busy.then(|| self.syncs())
    }

    /// The reason why the store is poisoned, if it is.
    pub fn poisoned(&self) -> Option<String> {
        self.shared.poisoned.lock().clone()
    }

    /// Total size of the segment files in bytes.
    pub fn bytes_on_disk(&self) -> u64 {
        self.shared.bytes_on_disk.load(Ordering::Relaxed)
    }

    /// Number of segment files.
    pub fn segments(&self) -> u64 {
        self.shared.segments.load(Ordering::Relaxed)
    }

    /// What has been appended since the log was opened.
    pub fn appended(&self) -> LogSize {
        LogSize {
            entries: self.shared.sequence.load(Ordering::Relaxed) - 1,
            payload_bytes: self.shared.appended_bytes.load(Ordering::Relaxed),
        }
    }

    /// Number of syncs so far. Compared with the number of entries, it shows how well group commit batches.
    pub fn syncs(&self) -> u64 {
        self.shared.syncs.load(Ordering::Relaxed)
    }

    /// Writes the queued operations and stops the writer. Later operations fail with [`LogError::Closed`]. Blocks until
    /// a writer thread has ended; a writer task ends asynchronously.
    pub fn close(&self) {
        {
            let mut queue = self.shared.queue.lock();
            queue.closed = true;
            self.shared.wake.notify_all();
            self.shared.wake_task.notify_one();
        }
        self.file_jobs.lock().take();
        for thread in self.threads.lock().drain(..) {
            if thread.join().is_err() {
                self.shared.poison("the log writer panicked".to_string());
            }
        }
    }

    /// Starts to write the files that are attached to an entry, if it has any.
    fn store_files(&self, entry: &Entry) -> Option<Arc<FileSet>> {
        let Payload::Command(command) = &entry.payload else {
            return None;
        };
        let (_, files) = attachments::detach(command).ok()?;
        if files.is_empty() {
            return None;
        }
        let set = FileSet::unwritten(self.shared.next_files.fetch_add(1, Ordering::Relaxed), files.len());
        match self.shared.options.writer {
            LogWriter::Thread => self.file_jobs.lock().as_ref()?.try_send((set.clone(), files)).ok()?,
            LogWriter::Task => set.store(&self.shared, &files),
        }
        Some(set)
    }

    fn group(&self, id: GroupId) -> Option<Arc<GroupLog>> {
        self.shared.groups.read().get(&id).cloned()
    }

    fn group_or_new(&self, id: GroupId) -> Arc<GroupLog> {
        if let Some(group) = self.group(id) {
            return group;
        }
        let mut groups = self.shared.groups.write();
        groups
            .entry(id)
            .or_insert_with(|| {
                Arc::new(GroupLog {
                    id,
                    index: Mutex::default(),
                })
            })
            .clone()
    }

    /// Updates the index and enqueues the operation atomically, so that both see the same order (INV-03).
    fn submit(
        &self,
        id: GroupId,
        done: Option<Completion>,
        change: impl FnOnce(&mut GroupIndex) -> Result<Operation, LogError>,
    ) -> Result<(), LogError> {
        self.shared.check()?;
        let group = self.group_or_new(id);
        let mut index = group.index.lock();
        let mut queue = self.shared.queue.lock();
        if queue.closed {
            return Err(LogError::Closed);
        }
        let operation = change(&mut index)?;
        queue.pending.push_back(Queued {
            group: group.clone(),
            operation,
            done,
        });
        self.shared.wake_writer(&mut queue);
        Ok(())
    }
}

fn start_thread(name: &str, run: impl FnOnce() + Send + 'static) -> Result<JoinHandle<()>, LogError> {
    let started = std::thread::Builder::new().name(name.to_owned()).spawn(run);
    started.map_err(|error| LogError::Io(format!("starting the thread {name}: {error}")))
}

impl Drop for FileLog {
    fn drop(&mut self) {
        self.close();
    }
}

/// Where to read an entry from. Copied from the index under its lock, and used after releasing it.
enum Source {
    Memory(Entry),
    Disk {
        location: EntryLocation,
        position: LogPosition,
        files: Option<Arc<FileSet>>,
    },
}

impl FileLog {
    fn sources(&self, group: &GroupLog, from: u64, to: u64, bytes_max: usize) -> Vec<Source> {
        let index = group.index.lock();
        let Some(last) = index.last() else { return Vec::new() };
        let from = from.max(index.purged.map_or(0, |purged| purged.index + 1));
        let mut sources = Vec::new();
        let mut bytes = 0usize;
        for at in from..to.min(last.index + 1) {
            let source = if let Some(entry) = index.cached(at) {
                bytes += entry.payload.len();
                Source::Memory(entry)
            } else if let Some(stored) = index.stored(at) {
                bytes += stored.payload_len as usize;
                Source::Disk {
                    location: stored.location,
                    position: LogPosition {
                        term: stored.term,
                        leader: stored.leader,
                        index: at,
                    },
                    files: index.files.get(&at).filter(|files| files.is_stored()).cloned(),
                }
            } else {
                continue;
            };
            if bytes > bytes_max && !sources.is_empty() {
                break;
            }
            sources.push(source);
        }
        sources
    }
}

impl LogStore for FileLog {
    fn groups(&self) -> Vec<GroupId> {
        let groups = self.shared.groups.read();
        let held = |group: &&Arc<GroupLog>| group.index.lock().state() != LogState::default();
        groups.values().filter(held).map(|group| group.id).collect()
    }

    fn state(&self, group: GroupId) -> LogState {
        self.group(group)
            .map(|group| group.index.lock().state())
            .unwrap_or_default()
    }

    fn position(&self, group: GroupId, index: u64) -> Option<LogPosition> {
        self.group(group)?.index.lock().position(index)
    }

    fn append(&self, group: GroupId, entries: Vec<Entry>, done: Completion) -> Result<(), LogError> {
        let first_sequence = self.shared.sequence.fetch_add(entries.len() as u64, Ordering::Relaxed);
        let payload_bytes: usize = entries.iter().map(|entry| entry.payload.len()).sum();
        self.shared
            .appended_bytes
            .fetch_add(payload_bytes as u64, Ordering::Relaxed);
        let store = |entry: &Entry| Some((entry.position.index, self.store_files(entry)?));
        let files: BTreeMap<u64, Arc<FileSet>> = entries.iter().filter_map(store).collect();
        self.submit(group, Some(done), |index| {
            if let Some(first) = entries.first() {
                index.check_follows(group, first.position.index)?;
            }
            if let Some(pair) = entries
                .windows(2)
                .find(|pair| pair[1].position.index != pair[0].position.index + 1)
            {
                let (last, next) = (pair[0].position.index, pair[1].position.index);
                return Err(LogError::Gap {
                    group,
                    index: next,
                    last: Some(last),
                });
            }
            let entries: Vec<(Entry, u64)> = entries.into_iter().zip(first_sequence..).collect();
            for (entry, sequence) in &entries {
                index.push(entry, *sequence);
            }
            index.files.extend(files.clone());
            Ok(Operation::Append { entries, files })
        })
    }

    fn save_vote(&self, group: GroupId, vote: Vote, done: Completion) -> Result<(), LogError> {
        self.submit(group, Some(done), |_| Ok(Operation::Vote(vote)))
    }

    fn save_committed(&self, group: GroupId, committed: LogPosition) -> Result<(), LogError> {
        self.shared.check()?;
        let group = self.group_or_new(group);
        let mut index = group.index.lock();
        index.committed = Some(committed);
        index.committed_dirty = true;
        Ok(())
    }

    fn truncate_from(&self, group: GroupId, from: u64) -> Result<(), LogError> {
        self.submit(group, None, |index| {
            Ok(Operation::Truncate {
                from,
                released: index.truncate_from(from),
            })
        })
    }

    fn purge(&self, group: GroupId, upto: LogPosition) -> Result<(), LogError> {
        self.submit(group, None, |index| {
            Ok(Operation::Purge {
                upto,
                released: index.purge(upto),
            })
        })
    }

    fn reset(&self, group: GroupId, done: Completion) -> Result<(), LogError> {
        self.submit(group, Some(done), |index| {
            // Otherwise the hint would be written after the reset.
            index.committed_dirty = false;
            let floor = index.next_floor();
            Ok(Operation::Reset { floor })
        })
    }

    fn destroy(&self, group: GroupId, done: Completion) -> Result<(), LogError> {
        self.submit(group, Some(done), |index| {
            Ok(Operation::Destroy {
                released: index.clear(),
            })
        })
    }

    fn read(&self, group: GroupId, from: u64, to: u64, bytes_max: usize) -> Result<Vec<Entry>, LogError> {
        let Some(group) = self.group(group) else {
            return Ok(Vec::new());
        };
        let mut entries = Vec::new();
        for source in self.sources(&group, from, to, bytes_max) {
            let (entry, files) = match source {
                Source::Memory(entry) => (entry, None),
                Source::Disk {
                    location,
                    position,
                    files,
                } => (location.read(group.id, position)?, files),
            };
            let Some(files) = files else {
                entries.push(entry);
                continue;
            };
            let position = entry.position;
            match files.read(&self.shared, entry) {
                // A purge or a truncation has removed the files meanwhile.
                Err(_) if group.index.lock().position(position.index) != Some(position) => {
                    return self.read(group.id, from, to, bytes_max);
                }
                Err(error @ LogError::Corrupt { .. }) => {
                    self.shared.damage.lock().insert(group.id, error.to_string());
                    return Err(error);
                }
                entry => entries.push(entry?),
            }
        }
        Ok(entries)
    }

    fn offer_file(&self, hash: u128, path: Option<&Path>) {
        let mut offered = self.shared.offered.lock();
        match path {
            Some(path) => offered.insert(hash, path.to_owned()),
            None => offered.remove(&hash),
        };
    }

    fn take_damage(&self, group: GroupId) -> Option<String> {
        self.shared.damage.lock().remove(&group)
    }

    fn attached_paths(&self, group: GroupId, index: u64) -> Vec<PathBuf> {
        let Some(group) = self.group(group) else {
            return Vec::new();
        };
        match group.index.lock().files.get(&index) {
            Some(files) if files.is_stored() => files.paths(&self.shared.dir),
            _ => Vec::new(),
        }
    }

    fn is_cached(&self, group: GroupId, from: u64, to: u64) -> bool {
        let Some(group) = self.group(group) else { return true };
        from >= to || group.index.lock().is_cached_from(from)
    }

    fn tail_start(&self, group: GroupId, upto: u64, entries_max: u64, bytes_max: u64) -> u64 {
        self.group(group)
            .map_or(0, |group| group.index.lock().tail_start(upto, entries_max, bytes_max))
    }

    fn wait_durable(&self, group: GroupId, done: Completion) -> Result<(), LogError> {
        self.shared.check()?;
        let is_durable = self
            .group(group)
            .is_none_or(|group| group.index.lock().last_is_written());
        if is_durable {
            done(Ok(()));
            return Ok(());
        }
        // An empty append completes after the pending ones (INV-03).
        self.append(group, Vec::new(), done)
    }

    fn bytes_after(&self, group: GroupId, index: u64) -> u64 {
        self.group(group)
            .map_or(0, |group| group.index.lock().bytes_after(index))
    }

    fn begin_rewrite(&self) -> Result<Rewrite, LogError> {
        self.shared.begin_rewrite()
    }

    fn left_by(&self, rewrite: Rewrite) -> Result<Option<PathBuf>, LogError> {
        self.shared.left_by(rewrite)
    }

    fn admission(&self) -> &Arc<Semaphore> {
        &self.shared.admission
    }

    fn stalled_no_space(&self) -> bool {
        FileLog::stalled_no_space(self)
    }

    fn poisoned(&self) -> Option<String> {
        FileLog::poisoned(self)
    }
}

/// The payload of an entry as bytes.
pub(crate) fn payload_bytes(entry: &Entry) -> &[u8] {
    match &entry.payload {
        crate::Payload::Blank => &[],
        crate::Payload::Command(bytes) | crate::Payload::Membership(bytes) => bytes as &Bytes,
    }
}
