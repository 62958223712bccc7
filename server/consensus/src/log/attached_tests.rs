//! INV-132: an entry's files outlive its record, and the record never names a file that is not durable.

use crate::attachments::{Attachment, attach};
use crate::log::conformance_tests::{append, at, entries, waiter};
use crate::log::{FileLog, FileLogOptions, LogDisk, LogError, LogFile, LogStore, SystemDisk};
use crate::types::{Entry, Payload};
use bytes::Bytes;
use parking_lot::Mutex;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};
use tidemark_base::GroupId;

const G: GroupId = GroupId(5);
const FILE_BYTES: u32 = 40_000;

fn file(seed: u64) -> Attachment {
    let word = |n: u32| crc32c::crc32c_append(seed as u32, &n.to_le_bytes()).to_le_bytes();
    Attachment::new((0..FILE_BYTES / 4).flat_map(word).collect())
}

fn entry(index: u64) -> Entry {
    let command = attach(Bytes::from_static(b"c"), &[file(2 * index), file(2 * index + 1)]);
    Entry {
        position: at(1, index),
        payload: Payload::Command(command),
    }
}

fn open(dir: &Path, disk: Arc<dyn LogDisk>) -> Arc<FileLog> {
    let options = FileLogOptions {
        disk,
        cache_bytes: 0,
        ..FileLogOptions::default()
    };
    FileLog::open(dir, options).unwrap()
}

fn files_in(dir: &Path) -> usize {
    let paths = SystemDisk.list(dir).unwrap();
    paths.iter().filter_map(|path| super::file_number(path)).count()
}

/// Holds up or fails the creation of attached files.
#[derive(Default)]
struct GatedDisk {
    fails: Mutex<bool>,
}

impl LogDisk for GatedDisk {
    fn create_dir(&self, path: &Path) -> io::Result<()> {
        SystemDisk.create_dir(path)
    }
    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        SystemDisk.list(dir)
    }
    fn create(&self, path: &Path) -> io::Result<Arc<dyn LogFile>> {
        let created = SystemDisk.create(path);
        if super::file_number(path).is_some() && *self.fails.lock() {
            return Err(io::ErrorKind::StorageFull.into());
        }
        created
    }
    fn open(&self, path: &Path) -> io::Result<Arc<dyn LogFile>> {
        SystemDisk.open(path)
    }
    fn remove(&self, path: &Path) -> io::Result<()> {
        SystemDisk.remove(path)
    }
    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        SystemDisk.sync_dir(dir)
    }
}

#[test]
fn files_stay_out_of_the_segments_and_live_as_long_as_their_entry() {
    let dir = tempfile::tempdir().unwrap();
    let log = open(dir.path(), Arc::new(SystemDisk));
    let written = Vec::from_iter((0..4).map(entry));
    append(&*log, G, written.clone());
    assert!(log.bytes_on_disk() < 1_000, "{} bytes", log.bytes_on_disk());
    let state = log.state(G);
    drop(log);
    fs::write(dir.path().join("file-0000000000000005-0"), "from a crash").unwrap();

    let log = open(dir.path(), Arc::new(SystemDisk));
    assert_eq!((log.state(G), files_in(dir.path())), (state, 8));
    assert!(log.read(G, 0, 9, usize::MAX).unwrap() == written);
    assert_eq!(log.read(G, 0, 9, FILE_BYTES as usize).unwrap().len(), 1);
    log.purge(G, at(1, 0)).unwrap();
    log.truncate_from(G, 3).unwrap();
    append(&*log, G, entries(2, 3..4));
    assert_eq!(files_in(dir.path()), 4);
    drop(log);

    let log = open(dir.path(), Arc::new(SystemDisk));
    assert!(log.read(G, 0, 9, usize::MAX).unwrap() == [&written[1..3], &entries(2, 3..4)[..]].concat());
    let (done, destroyed) = waiter();
    log.destroy(G, done).unwrap();
    destroyed.recv().unwrap().unwrap();
    assert_eq!(files_in(dir.path()), 0);
}

#[test]
fn an_entry_waits_for_its_files_and_other_groups_do_not() {
    let (dir, disk) = (tempfile::tempdir().unwrap(), Arc::new(GatedDisk::default()));
    let log = open(dir.path(), disk.clone());
    let held = disk.fails.lock();
    let ((done, durable), (later_done, later_durable)) = (waiter(), waiter());
    log.append(G, vec![entry(0)], done).unwrap();
    log.append(G, entries(1, 1..2), later_done).unwrap();
    append(&*log, GroupId(6), entries(1, 0..1));
    assert!(durable.try_recv().is_err() && later_durable.try_recv().is_err());
    assert!(log.attached_paths(G, 0).is_empty());
    drop(held);
    later_durable.recv_timeout(Duration::from_secs(20)).unwrap().unwrap();
    assert_eq!(log.attached_paths(G, 0).len(), 2);
}

#[test]
fn files_that_cannot_be_written_go_into_the_record() {
    let (dir, disk) = (tempfile::tempdir().unwrap(), Arc::new(GatedDisk::default()));
    *disk.fails.lock() = true;
    append(&*open(dir.path(), disk), G, vec![entry(0)]);
    assert_eq!(files_in(dir.path()), 0);
    let log = open(dir.path(), Arc::new(SystemDisk));
    assert!(log.read(G, 0, 1, usize::MAX).unwrap() == [entry(0)]);
}

#[test]
fn an_offered_file_is_linked_and_its_damage_fails_only_its_entry() {
    let dir = tempfile::tempdir().unwrap();
    let log = open(dir.path(), Arc::new(SystemDisk));
    let built = dir.path().join("built");
    fs::write(&built, file(0).bytes).unwrap();
    log.offer_file(file(0).hash, Some(&built));
    append(&*log, G, vec![entry(0), entry(1)]);
    assert_eq!(built.metadata().unwrap().nlink(), 2);
    drop(log);
    fs::write(&built, file(7).bytes).unwrap();
    let log = open(dir.path(), Arc::new(SystemDisk));
    assert!(matches!(log.read(G, 0, 1, usize::MAX), Err(LogError::Corrupt { .. })));
    assert!(log.take_damage(G).is_some());
    assert!(log.read(G, 1, 2, usize::MAX).unwrap() == [entry(1)]);
    assert_eq!(log.take_damage(G), None);
}
