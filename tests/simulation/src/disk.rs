//! The files of a node's Raft log in memory, with an explicit unsynced buffer: what was written is readable at once and
//! durable only after a sync. A crash keeps what was synced, and of the rest a prefix, a torn piece, or nothing.
//!
//! ```text
//! bytes of a file    durable by the file's sync; before it, a crash leaves whole writes in order, then perhaps a piece of one
//! names of files     durable by the directory's sync; before it, a crash undoes the last so many changes: a file that was made
//!                    is gone, one that was removed is back. File systems with a journal keep the order of such changes.
//! ```

use crate::plan::Failing;
use crate::trace::Trace;
use parking_lot::Mutex;
use rand::Rng;
use rand_chacha::ChaCha8Rng;
use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tidemark_consensus::{LogDisk, LogFile};

/// The unit in which a disk writes at least.
const SECTOR_BYTES: usize = 512;
/// A sync takes so long, microseconds: from … to below. Writes take no time of their own: whoever writes waits for the sync.
const SYNC_MICROS: Range<u64> = 200..3_000;

/// A disk. Clones are one disk; it outlives the node that uses it.
#[derive(Clone)]
pub struct SimulatedDisk {
    inner: Arc<Mutex<Inner>>,
}

struct Inner {
    owner: String,
    trace: Trace,
    rng: ChaCha8Rng,
    /// Which content a name stands for.
    names: BTreeMap<PathBuf, u64>,
    /// By number, so that an open file is what it was whatever becomes of its name.
    contents: BTreeMap<u64, Content>,
    contents_ever: u64,
    /// Changes of names that no sync has made durable, in order.
    changes: Vec<Change>,
    capacity_bytes: u64,
    slow: bool,
    failing: Option<Failing>,
    /// The next read over this place of that content fails.
    unreadable: Option<(u64, u64)>,
    counts: Counts,
}

/// What came of the disk's faults.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Unsynced writes that a crash dropped whole.
    pub dropped: u64,
    /// Unsynced writes of which a crash left a piece.
    pub torn: u64,
    /// Removed files that a crash brought back.
    pub back: u64,
    /// Operations that failed with EIO on command.
    pub failed: u64,
    /// Writes that found no room.
    pub rejected: u64,
    /// Syncs that took long on command.
    pub slow_syncs: u64,
    /// Bits that were flipped on command.
    pub flipped: u64,
}

#[derive(Default)]
struct Content {
    /// What is read.
    bytes: Vec<u8>,
    /// What survives.
    durable: Vec<u8>,
    /// Writes since the last sync.
    unsynced: Vec<(u64, Vec<u8>)>,
    /// Where the last write lies that was synced: whole, and not to be taken for an interrupted one.
    last_synced: Option<Range<u64>>,
}

/// Of a directory.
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
                failing: None,
                unreadable: None,
                counts: Counts::default(),
            })),
        }
    }

    /// What its faults have done.
    pub fn counts(&self) -> Counts {
        self.inner.lock().counts
    }

    /// Free and used bytes.
    pub fn space(&self) -> (u64, u64) {
        let inner = self.inner.lock();
        let used = inner.used();
        (inner.capacity_bytes.saturating_sub(used), used)
    }

    /// That fails next, until a crash. Of a write a piece arrives; what a sync was to make durable is lost.
    pub fn fail(&self, what: Failing) {
        self.inner.lock().failing = Some(what);
    }

    /// Leaves so much room from now on; the whole disk again with `u64::MAX`.
    pub fn leave_free(&self, bytes: u64) {
        let mut inner = self.inner.lock();
        inner.capacity_bytes = inner.used().saturating_add(bytes);
    }

    /// From now on syncs take a hundred times as long, or as long as ever.
    pub fn be_slow(&self, slow: bool) {
        self.inner.lock().slow = slow;
    }

    /// True if a crash would lose something now.
    pub fn has_unsynced(&self) -> bool {
        let inner = self.inner.lock();
        inner.contents.values().any(|content| !content.unsynced.is_empty())
    }

    /// True if there is something to damage that nobody can take for an interrupted write.
    pub fn has_sealed(&self) -> bool {
        self.inner.lock().sealed().next().is_some()
    }

    /// Flips a bit of what is durable, while nobody runs; false if there is nothing yet.
    pub fn flip_a_bit(&self) -> bool {
        let mut inner = self.inner.lock();
        let inner = &mut *inner;
        // Before the last write, or it would pass for an interrupted one.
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

    /// Fails one read with EIO: the first over some place of some file. Whoever opens a log reads all of it. False if there is
    /// nothing yet.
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

    /// The process that used it is gone, and the machine lives: what was not synced can be read, and is as little durable as before.
    pub fn let_go(&self) {
        let mut inner = self.inner.lock();
        (inner.failing, inner.unreadable) = (None, None);
    }

    /// The power goes: what was not synced is dropped, or torn.
    pub fn crash(&self) {
        let mut inner = self.inner.lock();
        let inner = &mut *inner;
        (inner.failing, inner.unreadable) = (None, None);
        // Often all of them: a removal is undone only with everything behind it.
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
    /// Whole writes in order, then perhaps a piece of one, then nothing.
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

/// Some sectors of a write did not arrive and read as zeros; the last one is among them often enough.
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

    /// Files with at least two synced writes, and where the last of them lies.
    fn sealed(&self) -> impl Iterator<Item = (u64, Range<u64>)> + '_ {
        let last_synced = |id: &u64| Some((*id, self.contents.get(id)?.last_synced.clone()?));
        let all = self.names.values().filter_map(last_synced);
        all.filter(|(_, last)| last.start > 0)
    }

    /// True if that is to fail now.
    fn fails(&mut self, what: Failing) -> bool {
        let fails = self.failing == Some(what);
        self.counts.failed += u64::from(fails);
        if fails {
            self.failing = None;
        }
        fails
    }
}

/// What a device that does not do its work is reported as.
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
        // Not any more at all: the next file that is made would make the removal durable.
        if inner.failing == Some(Failing::Directory) && inner.changes.iter().any(removed) {
            inner.counts.failed += 1;
            return Err(broken());
        }
        inner.changes.retain(|change| !change.is_in(dir));
        Ok(())
    }

    fn sync_takes(&self) -> Duration {
        let mut inner = self.inner.lock();
        let micros = inner.rng.random_range(SYNC_MICROS);
        let slow = inner.slow;
        inner.counts.slow_syncs += u64::from(slow);
        Duration::from_micros(if slow { micros * 100 } else { micros })
    }
}

struct SimulatedFile {
    disk: SimulatedDisk,
    content: u64,
}

impl LogFile for SimulatedFile {
    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let mut inner = self.disk.inner.lock();
        let room = inner.capacity_bytes.saturating_sub(inner.used());
        // What is written over needs none.
        let more = (offset + bytes.len() as u64).saturating_sub(inner.content(self.content)?.bytes.len() as u64);
        if room < more {
            inner.counts.rejected += 1;
            // As much as fits is written, as a file system does.
            let fits = bytes.len() - (more - room) as usize;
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
            // The kernel drops the pages: still readable, never durable.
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
        SimulatedDisk::new("n", crate::chance::stream(seed, "disk"), capacity_bytes, Trace::new())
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
            assert_eq!(open.len().unwrap(), 10, "who has it open goes on");
            disk.sync_dir(dir).unwrap_err();
            disk.sync_dir(dir).unwrap_err();
            disk.crash();
            let left = disk.list(dir).unwrap();
            // In the order in which they were removed: never the first alone.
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
        assert!(file.sync_data().is_ok(), "only once: who asks again is told a lie");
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

    /// INV-01: a log that is opened again counts on nothing that a loss of power would take.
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
                // More than a page, so that no later write takes it along.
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
            disk.let_go();
            let log = open();
            let found = log.state(group).last.unwrap().index;
            assert_eq!(found, u64::from(failing.is_some()), "the page cache shows it");
            // Whoever has it tells its leader so, without any write.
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
