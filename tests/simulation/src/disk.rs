//! An in-memory disk for the Raft log that models the page cache. Written data is readable immediately but durable only
//! after a sync.
//!
//! ```text
//! file contents   durable after the file's sync. A crash keeps some unsynced writes and may tear the last.
//! file names      durable after the directory's sync. A crash undoes a suffix of the unsynced creations and removals,
//!                 because journaling file systems preserve their order.
//! ```

use crate::plan::Failing;
use crate::trace::Trace;
use parking_lot::Mutex;
use rand::RngExt;
use rand_chacha::ChaCha8Rng;
use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tidemark_consensus::{LogDisk, LogFile};

/// The disk's atomic write unit.
const SECTOR_BYTES: usize = 512;
/// Range of sync latencies in microseconds. Writes themselves take no time.
const SYNC_MICROS: Range<u64> = 200..3_000;

/// A simulated disk. Clones share it, and it outlives the node's process.
#[derive(Clone)]
pub struct SimulatedDisk {
    inner: Arc<Mutex<Inner>>,
}

struct Inner {
    owner: String,
    trace: Trace,
    rng: ChaCha8Rng,
    /// Maps each path to its content ID.
    names: BTreeMap<PathBuf, u64>,
    /// Keyed by ID, like inodes, so that an open file survives the removal of its name.
    contents: BTreeMap<u64, Content>,
    contents_ever: u64,
    /// Unsynced directory changes, in order.
    changes: Vec<Change>,
    capacity_bytes: u64,
    slow: bool,
    stalled_until: Duration,
    failing: Option<Failing>,
    /// The content ID and offset at which the next read fails.
    unreadable: Option<(u64, u64)>,
    counts: Counts,
}

/// Counters of the effects of injected faults.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Unsynced writes that a crash dropped whole.
    pub dropped: u64,
    /// Unsynced writes that a crash tore.
    pub torn: u64,
    /// Removed files that a crash brought back.
    pub back: u64,
    /// Operations that failed with an injected EIO.
    pub failed: u64,
    /// Writes that failed for lack of space.
    pub rejected: u64,
    /// Syncs that were slowed down.
    pub slow_syncs: u64,
    /// Bits that were flipped.
    pub flipped: u64,
}

#[derive(Clone, Default)]
struct Content {
    /// The content as reads see it.
    bytes: Vec<u8>,
    /// The content that survives a crash.
    durable: Vec<u8>,
    /// Writes since the last sync.
    unsynced: Vec<(u64, Vec<u8>)>,
    /// The byte range of the last synced write.
    last_synced: Option<Range<u64>>,
}

/// A directory change.
enum Change {
    Made(PathBuf),
    Removed(PathBuf, u64),
}

impl Change {
    fn is_in(&self, dir: &Path) -> bool {
        let (Change::Made(path) | Change::Removed(path, _)) = self;
        path.parent() == Some(dir)
    }
}

impl SimulatedDisk {
    /// An empty disk of that size.
    pub fn new(owner: &str, rng: ChaCha8Rng, capacity_bytes: u64, trace: Trace) -> SimulatedDisk {
        SimulatedDisk {
            inner: Arc::new(Mutex::new(Inner {
                owner: owner.to_owned(),
                trace,
                rng,
                names: BTreeMap::new(),
                contents: BTreeMap::new(),
                contents_ever: 0,
                changes: Vec::new(),
                capacity_bytes,
                slow: false,
                stalled_until: Duration::ZERO,
                failing: None,
                unreadable: None,
                counts: Counts::default(),
            })),
        }
    }

    /// Replaces the files with those of `other`, which has just crashed and so has nothing unsynced.
    pub fn copy_from(&self, other: &SimulatedDisk) {
        let (mut inner, other) = (self.inner.lock(), other.inner.lock());
        // Each node's data directory is named after its owner.
        let moved = |path: &PathBuf| Path::new(&inner.owner).join(path.strip_prefix(&other.owner).unwrap_or(path));
        inner.names = other.names.iter().map(|(path, id)| (moved(path), *id)).collect();
        inner.contents.clone_from(&other.contents);
        inner.contents_ever = inner.contents_ever.max(other.contents_ever);
        inner.changes.clear();
    }

    /// The effects of the faults so far.
    pub fn counts(&self) -> Counts {
        self.inner.lock().counts
    }

    /// Free and used bytes.
    pub fn space(&self) -> (u64, u64) {
        let inner = self.inner.lock();
        let used = inner.used();
        (inner.capacity_bytes.saturating_sub(used), used)
    }

    /// Makes the next such operation fail. A failed write is half applied; a failed sync loses the unsynced data.
    pub fn fail(&self, what: Failing) {
        self.inner.lock().failing = Some(what);
    }

    /// Limits the free space to `bytes`.
    pub fn leave_free(&self, bytes: u64) {
        let mut inner = self.inner.lock();
        inner.capacity_bytes = inner.used().saturating_add(bytes);
    }

    /// Makes syncs a hundred times slower, or restores their latency.
    pub fn set_slow(&self, slow: bool) {
        self.inner.lock().slow = slow;
    }

    /// Lets no further sync complete for this long.
    pub fn stall(&self, time: Duration) {
        self.inner.lock().stalled_until = crate::time::elapsed() + time;
    }

    /// True if a crash would lose something now.
    pub fn has_unsynced(&self) -> bool {
        let inner = self.inner.lock();
        inner.contents.values().any(|content| !content.unsynced.is_empty())
    }

    /// Whether some file has data whose corruption cannot be mistaken for a torn write.
    pub fn has_sealed(&self) -> bool {
        self.inner.lock().sealed().next().is_some()
    }

    /// Flips one durable bit while the node is down. Returns false if there is no suitable data yet.
    pub fn flip_a_bit(&self) -> bool {
        let mut inner = self.inner.lock();
        let inner = &mut *inner;
        // The bit must precede the last write, or recovery would treat it as a torn write.
        let Some((id, last)) = inner.sealed().next() else {
            return false;
        };
        let at = inner.rng.random_range(0..last.start) as usize;
        let bit = 1 << inner.rng.random_range(0..8);
        let Some(content) = inner.contents.get_mut(&id) else {
            return false;
        };
        content.durable[at] ^= bit;
        content.bytes.clone_from(&content.durable);
        inner.counts.flipped += 1;
        true
    }

    /// Makes the first read of a random offset fail with EIO. Opening a log reads all of it, so the read will happen.
    /// Returns false if there is no suitable data yet.
    pub fn fail_a_read(&self) -> bool {
        let mut inner = self.inner.lock();
        let inner = &mut *inner;
        let sealed: Vec<(u64, Range<u64>)> = inner.sealed().collect();
        if sealed.is_empty() {
            return false;
        }
        let (id, last) = &sealed[inner.rng.random_range(0..sealed.len())];
        let at = inner.rng.random_range(0..last.end);
        inner.unreadable = Some((*id, at));
        true
    }

    /// Simulates a process exit without power loss: unsynced data stays readable and is still not durable.
    pub fn exit_process(&self) {
        let mut inner = self.inner.lock();
        (inner.failing, inner.unreadable) = (None, None);
    }

    /// Simulates a power loss: unsynced writes are dropped or torn.
    pub fn crash(&self) {
        let mut inner = self.inner.lock();
        let inner = &mut *inner;
        (inner.failing, inner.unreadable) = (None, None);
        // Often undo all changes, because an early removal is only undone together with every later change.
        let undone_at_least = if inner.rng.random_bool(0.5) {
            inner.changes.len()
        } else {
            0
        };
        let kept = inner.rng.random_range(0..=inner.changes.len() - undone_at_least);
        for undone in inner.changes.split_off(kept).into_iter().rev() {
            match undone {
                Change::Made(path) => drop(inner.names.remove(&path)),
                Change::Removed(path, id) => {
                    inner.names.insert(path, id);
                    inner.counts.back += 1;
                }
            }
        }
        inner.changes.clear();
        let mut old = std::mem::take(&mut inner.contents);
        for id in inner.names.values() {
            if let Some(mut content) = old.remove(id) {
                content.crash(&mut inner.rng, &mut inner.counts);
                inner.contents.insert(*id, content);
            }
        }
        inner.counts.dropped += old.values().map(|gone| gone.unsynced.len() as u64).sum::<u64>();
    }
}

impl Content {
    /// Keeps or drops whole writes in order, until one is torn; the rest are dropped.
    fn crash(&mut self, rng: &mut ChaCha8Rng, counts: &mut Counts) {
        let mut waiting = std::mem::take(&mut self.unsynced).into_iter();
        for (offset, bytes) in waiting.by_ref() {
            match rng.random_range(0..4) {
                0 => put(&mut self.durable, offset, &bytes),
                1 => counts.dropped += 1,
                2 => {
                    let kept = rng.random_range(0..=bytes.len().saturating_sub(1));
                    put(&mut self.durable, offset, &bytes[..kept]);
                    counts.torn += 1;
                    break;
                }
                _ => {
                    put(&mut self.durable, offset, &with_holes(rng, offset, bytes));
                    counts.torn += 1;
                    break;
                }
            }
        }
        counts.dropped += waiting.len() as u64;
        self.bytes.clone_from(&self.durable);
    }
}

/// Zeroes one random sector of a write.
fn with_holes(rng: &mut ChaCha8Rng, offset: u64, mut bytes: Vec<u8>) -> Vec<u8> {
    let first = SECTOR_BYTES - (offset as usize % SECTOR_BYTES);
    let mut starts = vec![0];
    starts.extend((first..bytes.len()).step_by(SECTOR_BYTES));
    let hole = starts[rng.random_range(0..starts.len())];
    let end = starts
        .iter()
        .find(|start| **start > hole)
        .copied()
        .unwrap_or(bytes.len());
    bytes[hole..end].fill(0);
    bytes
}

fn put(content: &mut Vec<u8>, offset: u64, bytes: &[u8]) {
    let end = offset as usize + bytes.len();
    if content.len() < end {
        content.resize(end, 0);
    }
    content[offset as usize..end].copy_from_slice(bytes);
}

impl Inner {
    fn used(&self) -> u64 {
        let named = self.names.values().filter_map(|id| self.contents.get(id));
        named.map(|content| content.bytes.len() as u64).sum()
    }

    fn content(&mut self, id: u64) -> io::Result<&mut Content> {
        self.contents.get_mut(&id).ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    /// The files with at least two synced writes, each with the range of its last one.
    fn sealed(&self) -> impl Iterator<Item = (u64, Range<u64>)> + '_ {
        let last_synced = |id: &u64| Some((*id, self.contents.get(id)?.last_synced.clone()?));
        let all = self.names.values().filter_map(last_synced);
        all.filter(|(_, last)| last.start > 0)
    }

    /// Whether this operation must fail now.
    fn fails(&mut self, what: Failing) -> bool {
        let fails = self.failing == Some(what);
        self.counts.failed += u64::from(fails);
        if fails {
            self.failing = None;
        }
        fails
    }
}

/// The error of a failing device.
fn broken() -> io::Error {
    io::Error::from_raw_os_error(libc::EIO)
}

impl LogDisk for SimulatedDisk {
    fn create_dir(&self, _path: &Path) -> io::Result<()> {
        Ok(())
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        let inner = self.inner.lock();
        let here = inner.names.keys().filter(|path| path.parent() == Some(dir));
        Ok(here.cloned().collect())
    }

    fn create(&self, path: &Path) -> io::Result<Arc<dyn LogFile>> {
        let mut inner = self.inner.lock();
        if inner.names.contains_key(path) {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        inner.contents_ever += 1;
        let content = inner.contents_ever;
        inner.names.insert(path.to_owned(), content);
        inner.contents.insert(content, Content::default());
        inner.changes.push(Change::Made(path.to_owned()));
        let disk = self.clone();
        Ok(Arc::new(SimulatedFile { disk, content }))
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn LogFile>> {
        let content = self.inner.lock().names.get(path).copied();
        let content = content.ok_or(io::ErrorKind::NotFound)?;
        let disk = self.clone();
        Ok(Arc::new(SimulatedFile { disk, content }))
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        let mut inner = self.inner.lock();
        let content = inner.names.remove(path).ok_or(io::ErrorKind::NotFound)?;
        inner.changes.push(Change::Removed(path.to_owned(), content));
        Ok(())
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        let mut inner = self.inner.lock();
        let removed = |change: &Change| matches!(change, Change::Removed(..));
        // Keep failing, because creating the next file would otherwise make the removal durable.
        if inner.failing == Some(Failing::Directory) && inner.changes.iter().any(removed) {
            inner.counts.failed += 1;
            return Err(broken());
        }
        inner.changes.retain(|change| !change.is_in(dir));
        Ok(())
    }

    fn sync_latency(&self) -> Duration {
        let mut inner = self.inner.lock();
        let micros = inner.rng.random_range(SYNC_MICROS);
        let slow = inner.slow;
        inner.counts.slow_syncs += u64::from(slow);
        let stall = inner.stalled_until.saturating_sub(crate::time::elapsed());
        stall + Duration::from_micros(if slow { micros * 100 } else { micros })
    }
}

struct SimulatedFile {
    disk: SimulatedDisk,
    content: u64,
}

impl LogFile for SimulatedFile {
    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let mut inner = self.disk.inner.lock();
        let free = inner.capacity_bytes.saturating_sub(inner.used());
        // Overwriting needs no free space.
        let more = (offset + bytes.len() as u64).saturating_sub(inner.content(self.content)?.bytes.len() as u64);
        if free < more {
            inner.counts.rejected += 1;
            // Write as much as fits, as a file system does.
            let fits = bytes.len() - (more - free) as usize;
            let content = inner.content(self.content)?;
            put(&mut content.bytes, offset, &bytes[..fits]);
            return Err(io::ErrorKind::StorageFull.into());
        }
        inner.trace.event(&inner.owner, bytes);
        let fails = inner.fails(Failing::Write);
        let arrives = if fails { &bytes[..bytes.len() / 2] } else { bytes };
        let content = inner.content(self.content)?;
        put(&mut content.bytes, offset, arrives);
        content.unsynced.push((offset, arrives.to_vec()));
        if fails { Err(broken()) } else { Ok(()) }
    }

    fn read_exact_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        let mut inner = self.disk.inner.lock();
        let end = offset + bytes.len() as u64;
        if let Some((content, at)) = inner.unreadable
            && content == self.content
            && (offset..end).contains(&at)
        {
            inner.unreadable = None;
            inner.counts.failed += 1;
            return Err(broken());
        }
        let content = inner.content(self.content)?;
        let found = content.bytes.get(offset as usize..end as usize);
        bytes.copy_from_slice(found.ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        let mut inner = self.disk.inner.lock();
        let fails = inner.fails(Failing::Sync);
        let content = inner.content(self.content)?;
        let unsynced = std::mem::take(&mut content.unsynced);
        if fails {
            // Like Linux, mark the pages clean: they stay readable but never become durable.
            return Err(broken());
        }
        for (offset, bytes) in unsynced {
            put(&mut content.durable, offset, &bytes);
            content.last_synced = Some(offset..offset + bytes.len() as u64);
        }
        content.durable.truncate(content.bytes.len());
        Ok(())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        let mut inner = self.disk.inner.lock();
        let content = inner.content(self.content)?;
        content.bytes.resize(len as usize, 0);
        content
            .unsynced
            .retain(|(offset, bytes)| offset + bytes.len() as u64 <= len);
        Ok(())
    }

    fn len(&self) -> io::Result<u64> {
        let mut inner = self.disk.inner.lock();
        Ok(inner.content(self.content)?.bytes.len() as u64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn disk(seed: u64, capacity_bytes: u64) -> SimulatedDisk {
        SimulatedDisk::new("n", crate::rng::stream(seed, "disk"), capacity_bytes, Trace::new())
    }

    #[test]
    fn a_crash_keeps_what_was_synced_and_never_more_than_was_written() {
        let (mut kept, mut lost, mut torn) = (0, 0, 0);
        for seed in 0..64 {
            let disk = disk(seed, 1 << 20);
            let path = Path::new("log/a.seg");
            let file = disk.create(path).unwrap();
            disk.sync_dir(Path::new("log")).unwrap();
            file.write_all_at(&[1; 700], 0).unwrap();
            file.sync_data().unwrap();
            assert!(!disk.has_unsynced());
            file.write_all_at(&[2; 1500], 700).unwrap();
            assert!(disk.has_unsynced());
            disk.crash();
            let file = disk.open(path).unwrap();
            let mut all = vec![0; file.len().unwrap() as usize];
            file.read_exact_at(&mut all, 0).unwrap();
            assert_eq!(all[..700], [1; 700]);
            assert!(all[700..].iter().all(|byte| *byte == 2 || *byte == 0));
            match all.len() {
                700 => lost += 1,
                2200 if all[700..].iter().all(|byte| *byte == 2) => kept += 1,
                _ => torn += 1,
            }
        }
        assert!(kept > 0 && lost > 0 && torn > 0, "{kept} {lost} {torn}");
    }

    #[test]
    fn a_removed_file_may_come_back_until_its_directory_is_synced() {
        let (a, b, dir) = (Path::new("log/a.seg"), Path::new("log/b.seg"), Path::new("log"));
        let mut seen = std::collections::BTreeSet::new();
        for seed in 0..64 {
            let disk = disk(seed, 1 << 20);
            for path in [a, b] {
                let file = disk.create(path).unwrap();
                file.write_all_at(&[7; 10], 0).unwrap();
                file.sync_data().unwrap();
            }
            disk.fail(Failing::Directory);
            disk.sync_dir(dir).unwrap();
            let open = disk.open(a).unwrap();
            disk.remove(a).unwrap();
            disk.remove(b).unwrap();
            assert!(disk.list(dir).unwrap().is_empty() && disk.open(a).is_err());
            assert_eq!(open.len().unwrap(), 10, "an open file stays readable");
            disk.sync_dir(dir).unwrap_err();
            disk.sync_dir(dir).unwrap_err();
            disk.crash();
            let left = disk.list(dir).unwrap();
            // Removals persist in order, so the first file never reappears alone.
            assert!(!left.contains(&a.to_owned()) || left.contains(&b.to_owned()));
            assert!(left.iter().all(|path| disk.open(path).unwrap().len().unwrap() == 10));
            assert_eq!(disk.counts().back, left.len() as u64);
            seen.insert(left.len());
            disk.remove(b).ok();
            disk.remove(a).ok();
            disk.sync_dir(dir).unwrap();
            disk.crash();
            assert!(disk.list(dir).unwrap().is_empty(), "now it is durable");
        }
        assert_eq!(seen.len(), 3, "{seen:?}");
    }

    #[test]
    fn a_failed_sync_loses_what_it_was_to_keep_and_a_full_disk_rejects() {
        let disk = disk(1, 1_000);
        let file = disk.create(Path::new("log/a.seg")).unwrap();
        disk.sync_dir(Path::new("log")).unwrap();
        file.write_all_at(&[1; 10], 0).unwrap();
        disk.fail(Failing::Sync);
        assert!(file.sync_data().is_err());
        assert!(file.sync_data().is_ok(), "a retried sync falsely succeeds");
        assert_eq!(file.len().unwrap(), 10);
        disk.crash();
        assert_eq!(file.len().unwrap(), 0);
        disk.fail(Failing::Write);
        assert!(file.write_all_at(&[1; 10], 0).is_err());
        assert_eq!((file.len().unwrap(), disk.counts().failed), (5, 2));
        let error = file.write_all_at(&[1; 2_000], 0).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::StorageFull);
        assert_eq!(disk.counts().rejected, 1);
    }

    /// INV-01: a reopened log relies on nothing that a power loss could still destroy.
    #[test]
    fn what_a_log_finds_when_it_is_opened_is_durable_from_then_on() {
        use std::sync::mpsc;
        use tidemark_base::{GroupId, NodeId};
        use tidemark_consensus::{Entry, FileLog, FileLogOptions, LogPosition, LogStore, Payload};
        let dir = Path::new("log");
        let group = GroupId(5);
        for (seed, failing) in (0..32).flat_map(|seed| [(seed, None), (seed, Some(Failing::Sync))]) {
            let disk = disk(seed, 1 << 20);
            let open = || {
                let disk = Arc::new(disk.clone());
                FileLog::open(
                    dir,
                    FileLogOptions {
                        disk,
                        ..FileLogOptions::default()
                    },
                )
                .unwrap()
            };
            let append = |log: &FileLog, index: u64| {
                let position = LogPosition {
                    term: 1,
                    leader: NodeId(1),
                    index,
                };
                // Larger than a page, so that no later write syncs it as a side effect.
                let payload = Payload::Command(vec![index as u8; 9_000].into());
                let (done, outcome) = mpsc::sync_channel(1);
                let done = Box::new(move |result| drop(done.send(result)));
                log.append(group, vec![Entry { position, payload }], done)?;
                outcome.recv().unwrap()
            };
            let log = open();
            append(&log, 0).unwrap();
            if let Some(failing) = failing {
                disk.fail(failing);
                append(&log, 1).unwrap_err();
            }
            log.close();
            drop(log);
            disk.exit_process();
            let log = open();
            let found = log.state(group).last.unwrap().index;
            assert_eq!(found, u64::from(failing.is_some()), "the page cache shows it");
            // A follower that finds the entry acknowledges it to its leader without writing it again.
            append(&log, found + 1).unwrap();
            log.close();
            drop(log);
            disk.crash();
            assert_eq!(open().state(group).last.unwrap().index, found + 1);
        }
    }

    #[test]
    fn damage_lies_before_the_last_write_and_one_read_fails() {
        let disk = disk(1, 1 << 20);
        let file = disk.create(Path::new("log/a.seg")).unwrap();
        for offset in [0, 100] {
            assert!(!disk.has_sealed() && !disk.flip_a_bit() && !disk.fail_a_read());
            file.write_all_at(&[0; 100], offset).unwrap();
            file.sync_data().unwrap();
        }
        assert!(disk.has_sealed() && disk.fail_a_read());
        let mut all = [0; 200];
        assert_eq!(
            file.read_exact_at(&mut all, 0).unwrap_err().raw_os_error(),
            Some(libc::EIO)
        );
        assert!(disk.flip_a_bit());
        file.read_exact_at(&mut all, 0).unwrap();
        assert_eq!(all.iter().map(|byte| byte.count_ones()).sum::<u32>(), 1);
        assert_eq!(all[100..], [0; 100]);
    }
}
