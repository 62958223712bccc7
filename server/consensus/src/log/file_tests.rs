//! Tests specific to the on-disk log: torn writes, corruption, failed syncs, a full disk, and segment reclamation.

use super::conformance_tests::{append, at, entries, save_vote, waiter};
use super::{FileLog, FileLogOptions, LogDisk, LogError, LogFile, LogStore, SystemDisk};
use crate::testing::FaultyDisk;
use crate::types::{Entry, LogPosition, Payload, Vote};
use bytes::Bytes;
use std::fs;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tidemark_base::{GroupId, NodeId};

const G: GroupId = GroupId(5);
const VOTE: Vote = Vote {
    term: 3,
    node: NodeId(2),
    committed: true,
};
const TIMEOUT: Duration = Duration::from_secs(20);

fn open(dir: &Path) -> Result<Arc<FileLog>, LogError> {
    FileLog::open(dir, FileLogOptions::default())
}

fn segments(dir: &Path) -> Vec<PathBuf> {
    let mut paths: Vec<PathBuf> = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).collect();
    paths.sort();
    paths
}

fn eventually(what: &str, condition: impl Fn() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !condition() {
        assert!(Instant::now() < deadline, "timed out waiting for {what}");
        std::thread::sleep(Duration::from_millis(2));
    }
}

/// Writes three acknowledged frames: entries 0..3, a vote, entries 3..6.
fn three_frames(dir: &Path) -> PathBuf {
    let log = open(dir).unwrap();
    append(&*log, G, entries(1, 0..3));
    save_vote(&*log, G, VOTE);
    append(&*log, G, entries(1, 3..6));
    log.close();
    segments(dir).remove(0)
}

/// Offset of the last frame of a file.
fn last_frame(bytes: &[u8]) -> usize {
    bytes.windows(4).rposition(|window| window == b"TMFR").unwrap()
}

#[test]
fn files_and_directories_are_private() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("log");
    let segment = three_frames(&path);
    assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o700);
    assert_eq!(fs::metadata(segment).unwrap().permissions().mode() & 0o777, 0o600);
}

#[test]
fn a_write_torn_anywhere_is_truncated() {
    let dir = tempfile::tempdir().unwrap();
    let segment = three_frames(dir.path());
    let whole = fs::read(&segment).unwrap();
    let start = last_frame(&whole);
    for end in start..whole.len() {
        fs::write(&segment, &whole[..end]).unwrap();
        let log = open(dir.path()).unwrap();
        assert_eq!(log.state(G).last, Some(at(1, 2)), "cut at {end}");
        assert_eq!(log.state(G).vote, Some(VOTE));
        append(&*log, G, entries(2, 3..4));
        drop(log);
        let last = open(dir.path()).unwrap().state(G).last;
        assert_eq!(last, Some(at(2, 3)), "append after a torn write, cut at {end}");
    }
}

/// A command that compression halves.
fn noise(bytes: u32) -> Payload {
    let twice = |n: u32| crc32c::crc32c(&(n / 128 * 64 + n % 64).to_le_bytes()).to_le_bytes();
    Payload::Command((0..bytes / 4).flat_map(twice).collect())
}

#[test]
fn an_unwritten_sector_is_a_torn_write() {
    let dir = tempfile::tempdir().unwrap();
    let log = open(dir.path()).unwrap();
    append(&*log, G, entries(1, 0..3));
    let big = Entry {
        position: at(1, 3),
        payload: noise(10_000),
    };
    append(&*log, G, vec![big]);
    drop(log);
    let segment = segments(dir.path()).remove(0);
    let mut bytes = fs::read(&segment).unwrap();
    bytes[2048..2560].fill(0);
    fs::write(&segment, &bytes).unwrap();
    assert_eq!(open(dir.path()).unwrap().state(G).last, Some(at(1, 2)));
}

/// Found by the simulation: the last bytes of a frame were alone in a sector that had not been written.
#[test]
fn a_few_unwritten_bytes_at_the_frame_end_are_a_torn_write() {
    for in_last_sector in [1, 5, 15, 16] {
        for corrupt_before in [false, true] {
            let dir = tempfile::tempdir().unwrap();
            let log = open(dir.path()).unwrap();
            let pad = |index, bytes: usize| Entry {
                position: at(1, index),
                payload: Payload::Command(Bytes::from(vec![7; bytes])),
            };
            append(&*log, G, vec![pad(0, 100)]);
            let segment = segments(dir.path()).remove(0);
            let len = || fs::metadata(&segment).unwrap().len() as usize;
            let start = len();
            append(&*log, G, vec![pad(1, 40), pad(2, 40)]);
            // Two more entries, padded so that the frame ends `in_last_sector` bytes past a sector boundary.
            let (frame, next) = (len() - start, len());
            let end = (next + frame).next_multiple_of(512) + in_last_sector;
            append(&*log, G, vec![pad(3, 40), pad(4, 40 + end - next - frame)]);
            assert_eq!(len() % 512, in_last_sector);
            drop(log);
            let mut bytes = fs::read(&segment).unwrap();
            bytes[end - in_last_sector..].fill(0);
            if corrupt_before {
                bytes[next + 50] ^= 1;
            }
            fs::write(&segment, &bytes).unwrap();
            let opened = FileLog::open(dir.path(), FileLogOptions::default());
            // Sixteen or more zeros count as an unwritten sector, even if something else is corrupt.
            if corrupt_before && in_last_sector < 16 {
                assert!(matches!(opened, Err(LogError::Corrupt { .. })), "{in_last_sector}")
            } else {
                assert_eq!(opened.unwrap().state(G).last, Some(at(1, 2)), "{in_last_sector}")
            }
        }
    }
}

/// Found by the simulation: a frame began in the last bytes of a sector that had not been written.
#[test]
fn a_header_across_a_written_and_an_unwritten_sector_is_a_torn_write() {
    for in_first_sector in [1, 2, 5, 15, 19] {
        for hole_in_first in [true, false] {
            let dir = tempfile::tempdir().unwrap();
            let log = open(dir.path()).unwrap();
            let segment = || segments(dir.path()).remove(0);
            append(&*log, G, entries(1, 0..1));
            let pad = |index, bytes: usize| Entry {
                position: at(1, index),
                payload: Payload::Command(Bytes::from(vec![7; bytes])),
            };
            append(&*log, G, vec![pad(1, 100)]);
            let frame = fs::metadata(segment()).unwrap().len() as usize;
            append(&*log, G, vec![pad(2, 100)]);
            let next = fs::metadata(segment()).unwrap().len() as usize;
            // Pad the next frame so that it ends where the last one must begin.
            let end = (next + next - frame + in_first_sector).next_multiple_of(512) - in_first_sector;
            append(&*log, G, vec![pad(3, 100 + end - (next + next - frame))]);
            let start = fs::metadata(segment()).unwrap().len() as usize;
            assert_eq!(start % 512, 512 - in_first_sector);
            append(&*log, G, vec![pad(4, 2_000)]);
            drop(log);
            let mut bytes = fs::read(segment()).unwrap();
            let boundary = start + in_first_sector;
            let hole = if hole_in_first {
                start..boundary
            } else {
                boundary..boundary + 512
            };
            bytes[hole.clone()].fill(0);
            fs::write(segment(), &bytes).unwrap();
            let opened = open(dir.path()).unwrap_or_else(|error| panic!("{hole:?} of frame {start}: {error}"));
            assert_eq!(opened.state(G).last, Some(at(1, 3)));
        }
    }
}

/// Checks INV-06.
#[test]
fn a_flipped_bit_is_rejected_naming_the_file() {
    let dir = tempfile::tempdir().unwrap();
    let segment = three_frames(dir.path());
    let whole = fs::read(&segment).unwrap();
    // Every byte: the header, the earlier frames, and the last frame, which is complete and was acknowledged too.
    for at in 0..whole.len() {
        let mut corrupt = whole.clone();
        corrupt[at] ^= 0x10;
        fs::write(&segment, &corrupt).unwrap();
        match open(dir.path()) {
            Err(LogError::Corrupt { path, .. }) => assert_eq!(path, segment.display().to_string()),
            // A corrupt length in the last frame's header looks like a short file, but the header checksum detects it.
            other => panic!("byte {at}: {:?}", other.map(|log| log.state(G))),
        }
        assert_eq!(
            fs::read(&segment).unwrap(),
            corrupt,
            "a failed open must not modify the file"
        );
    }
    fs::write(&segment, &whole).unwrap();
    assert_eq!(open(dir.path()).unwrap().state(G).last, Some(at(1, 5)));
}

#[test]
fn a_corrupt_or_missing_older_segment_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let options = FileLogOptions {
        segment_bytes: 200,
        ..FileLogOptions::default()
    };
    let log = FileLog::open(dir.path(), options).unwrap();
    for i in 0..20 {
        append(&*log, G, entries(1, i..i + 1));
    }
    drop(log);
    let paths = segments(dir.path());
    assert!(paths.len() > 4);
    // A short older segment is corrupt, not torn: it was complete when the next one was started.
    let whole = fs::read(&paths[1]).unwrap();
    fs::write(&paths[1], &whole[..whole.len() - 1]).unwrap();
    let error = open(dir.path()).err().unwrap();
    assert!(error.to_string().contains(&paths[1].display().to_string()), "{error}");
    fs::write(&paths[1], &whole).unwrap();
    fs::remove_file(&paths[2]).unwrap();
    let error = open(dir.path()).err().unwrap();
    assert!(error.to_string().contains("missing"), "{error}");
}

#[test]
fn an_interrupted_segment_creation_keeps_the_votes() {
    let dir = tempfile::tempdir().unwrap();
    let options = FileLogOptions {
        segment_bytes: 100,
        ..FileLogOptions::default()
    };
    let log = FileLog::open(dir.path(), options.clone()).unwrap();
    save_vote(&*log, G, VOTE);
    append(&*log, G, entries(1, 0..3));
    append(&*log, G, entries(1, 3..4));
    drop(log);
    let last = segments(dir.path()).pop().unwrap();
    let whole = fs::read(&last).unwrap();
    for keep in [0, 10, 24, 30, whole.len() - 1] {
        fs::write(&last, &whole[..keep]).unwrap();
        let log = FileLog::open(dir.path(), options.clone()).unwrap();
        assert_eq!(log.state(G).vote, Some(VOTE), "kept {keep}");
        assert_eq!(log.state(G).last, Some(at(1, 2)));
        append(&*log, G, entries(1, 3..4));
        log.purge(G, at(1, 3)).unwrap();
        drop(log);
        let log = FileLog::open(dir.path(), options.clone()).unwrap();
        assert_eq!((log.state(G).vote, log.state(G).purged), (Some(VOTE), Some(at(1, 3))));
        drop(log);
        // Recreate the initial state for the next length.
        for path in segments(dir.path()) {
            fs::remove_file(path).unwrap();
        }
        let log = FileLog::open(dir.path(), options.clone()).unwrap();
        save_vote(&*log, G, VOTE);
        append(&*log, G, entries(1, 0..3));
        append(&*log, G, entries(1, 3..4));
    }
}

fn on_faulty(dir: &Path) -> (FaultyDisk, Arc<FileLog>) {
    let disk = FaultyDisk::new();
    let options = FileLogOptions {
        disk: Arc::new(disk.clone()),
        no_space_retry_ms: 5,
        ..FileLogOptions::default()
    };
    (disk, FileLog::open(dir, options).unwrap())
}

/// Checks INV-04 and INV-01: an unsynced write is not reported as durable.
#[test]
fn a_failed_sync_poisons_the_store_permanently() {
    let dir = tempfile::tempdir().unwrap();
    let (disk, log) = on_faulty(dir.path());
    append(&*log, G, entries(1, 0..3));
    disk.fail_next_sync();
    let (done, result) = waiter();
    log.append(G, entries(1, 3..4), done).unwrap();
    assert!(matches!(
        result.recv_timeout(TIMEOUT).unwrap(),
        Err(LogError::Poisoned(_))
    ));
    // The next sync would succeed, but the store must not trust it.
    let syncs = disk.syncs();
    let (done, _) = waiter();
    assert!(matches!(
        log.append(G, entries(1, 4..5), done),
        Err(LogError::Poisoned(_))
    ));
    let (done, _) = waiter();
    assert!(matches!(log.save_vote(G, VOTE, done), Err(LogError::Poisoned(_))));
    assert!(log.poisoned().unwrap().contains("sync"));
    assert_eq!(disk.syncs(), syncs);
    assert_eq!(
        log.read(G, 0, 3, usize::MAX).unwrap(),
        entries(1, 0..3),
        "reads continue"
    );
}

/// Checks INV-01.
#[test]
fn an_entry_completes_only_after_a_sync() {
    let dir = tempfile::tempdir().unwrap();
    let (disk, log) = on_faulty(dir.path());
    for index in 0..3 {
        let before = disk.syncs();
        append(&*log, G, entries(1, index..index + 1));
        assert!(
            disk.syncs() > before,
            "entry {index} was reported durable without a sync"
        );
    }
}

/// Checks INV-01.
#[test]
fn a_vote_completes_only_after_a_sync() {
    let dir = tempfile::tempdir().unwrap();
    let (disk, log) = on_faulty(dir.path());
    for term in 3..6 {
        let before = disk.syncs();
        save_vote(&*log, G, Vote { term, ..VOTE });
        assert!(
            disk.syncs() > before,
            "the vote of term {term} was reported durable without a sync"
        );
    }
}

#[test]
fn a_failed_write_poisons_the_store() {
    let dir = tempfile::tempdir().unwrap();
    let (disk, log) = on_faulty(dir.path());
    append(&*log, G, entries(1, 0..3));
    disk.fail_next_write();
    let (done, result) = waiter();
    log.append(G, entries(1, 3..4), done).unwrap();
    assert!(matches!(
        result.recv_timeout(TIMEOUT).unwrap(),
        Err(LogError::Poisoned(_))
    ));
    assert!(log.poisoned().unwrap().contains("writing"));
}

#[test]
fn a_full_disk_stalls_writes_but_not_reads() {
    let dir = tempfile::tempdir().unwrap();
    let (disk, log) = on_faulty(dir.path());
    append(&*log, G, entries(1, 0..3));
    disk.set_no_space(true);
    let (done, result) = waiter();
    log.append(G, entries(1, 3..4), done).unwrap();
    let (vote_done, vote_result) = waiter();
    log.save_vote(G, VOTE, vote_done).unwrap();
    eventually("the stall to show", || log.stalled_no_space());
    assert!(result.try_recv().is_err(), "nothing is acknowledged");
    assert_eq!(log.read(G, 0, 4, usize::MAX).unwrap().len(), 4);
    disk.set_no_space(false);
    result.recv_timeout(TIMEOUT).unwrap().unwrap();
    vote_result.recv_timeout(TIMEOUT).unwrap().unwrap();
    assert!(!log.stalled_no_space());
    assert!(log.poisoned().is_none());
    drop(log);
    let log = open(dir.path()).unwrap();
    assert_eq!((log.state(G).last, log.state(G).vote), (Some(at(1, 3)), Some(VOTE)));
}

#[test]
fn a_log_without_space_can_be_closed() {
    let dir = tempfile::tempdir().unwrap();
    let (disk, log) = on_faulty(dir.path());
    append(&*log, G, entries(1, 0..3));
    disk.set_no_space(true);
    let (done, result) = waiter();
    log.append(G, entries(1, 3..4), done).unwrap();
    eventually("the stall to show", || log.stalled_no_space());
    log.close();
    assert_eq!(result.recv_timeout(TIMEOUT).unwrap(), Err(LogError::Closed));
    drop(log);
    assert_eq!(open(dir.path()).unwrap().state(G).last, Some(at(1, 2)));
}

/// Checks INV-04. A small frame must not be written after a larger one did not fit: that would leave a gap.
#[test]
fn a_log_closed_on_a_full_disk_has_no_gap() {
    let dir = tempfile::tempdir().unwrap();
    let (disk, log) = on_faulty(dir.path());
    append(&*log, G, entries(1, 0..3));
    disk.set_free_bytes(512);
    let (big_done, big) = waiter();
    log.append(G, vec![kilobyte(1, 3)], big_done).unwrap();
    eventually("the stall to show", || log.stalled_no_space());
    // The writer is retrying the big entry, and this one is queued behind it.
    let (small_done, small) = waiter();
    log.append(G, entries(1, 4..5), small_done).unwrap();
    let (vote_done, vote) = waiter();
    log.save_vote(G, VOTE, vote_done).unwrap();
    log.close();
    for result in [big, small, vote] {
        assert_eq!(result.recv_timeout(TIMEOUT).unwrap(), Err(LogError::Closed));
    }
    drop(log);
    disk.set_no_space(false);
    let log = open(dir.path()).unwrap();
    assert_eq!((log.state(G).last, log.state(G).vote), (Some(at(1, 2)), None));
    append(&*log, G, entries(1, 3..6));
    drop(log);
    let log = open(dir.path()).unwrap();
    assert_eq!(log.read(G, 0, 6, usize::MAX).unwrap(), entries(1, 0..6));
}

fn kilobyte(term: u64, index: u64) -> Entry {
    Entry {
        position: at(term, index),
        payload: Payload::Command(Bytes::from(vec![index as u8; 1024])),
    }
}

#[test]
fn purged_segments_are_removed_and_votes_survive() {
    let dir = tempfile::tempdir().unwrap();
    let options = FileLogOptions {
        segment_bytes: 16 << 10,
        cache_bytes: 8 << 10,
        ..FileLogOptions::default()
    };
    let log = FileLog::open(dir.path(), options).unwrap();
    save_vote(&*log, G, VOTE);
    for i in 0..200 {
        append(&*log, G, vec![kilobyte(1, i)]);
    }
    assert!(log.segments() > 10);
    // Entries evicted from the cache are read from disk.
    assert!(!log.is_cached(G, 0, 10));
    assert_eq!(
        log.read(G, 0, 10, usize::MAX).unwrap(),
        (0..10).map(|i| kilobyte(1, i)).collect::<Vec<_>>()
    );
    assert!(log.is_cached(G, 198, 200));
    log.purge(G, at(1, 190)).unwrap();
    eventually("old segments to be removed", || {
        log.segments() <= 3 && segments(dir.path()).len() as u64 == log.segments()
    });
    drop(log);
    let log = open(dir.path()).unwrap();
    assert_eq!(
        (log.state(G).vote, log.state(G).purged, log.state(G).last),
        (Some(VOTE), Some(at(1, 190)), Some(at(1, 199)))
    );
}

#[test]
fn an_idle_group_does_not_pin_old_segments() {
    let dir = tempfile::tempdir().unwrap();
    let options = FileLogOptions {
        segment_bytes: 16 << 10,
        rewrite_above_bytes: 64 << 10,
        cache_bytes: 0,
        ..FileLogOptions::default()
    };
    let log = FileLog::open(dir.path(), options.clone()).unwrap();
    let idle = GroupId(2);
    append(&*log, idle, (0..3).map(|i| kilobyte(1, i)).collect());
    for i in 0..400 {
        append(&*log, G, vec![kilobyte(1, i)]);
        if i % 10 == 9 {
            log.purge(G, at(1, i)).unwrap();
        }
    }
    eventually("the old segment to be rewritten", || log.bytes_on_disk() < 160 << 10);
    let expected: Vec<Entry> = (0..3).map(|i| kilobyte(1, i)).collect();
    assert_eq!(log.read(idle, 0, 9, usize::MAX).unwrap(), expected);
    drop(log);
    let log = FileLog::open(dir.path(), options).unwrap();
    assert_eq!(log.read(idle, 0, 9, usize::MAX).unwrap(), expected);
    append(&*log, idle, vec![kilobyte(1, 3)]);
    assert_eq!(log.state(idle).last, Some(at(1, 3)));
}

#[test]
fn group_commit_shares_one_sync_among_many_groups() {
    let dir = tempfile::tempdir().unwrap();
    let (disk, log) = on_faulty(dir.path());
    // Stall the writer on its first batch, so that all other appends are queued behind it.
    disk.set_no_space(true);
    let done = Arc::new(AtomicU64::new(0));
    for i in 0..50 {
        for group in 0..64 {
            let done = done.clone();
            let position = LogPosition {
                term: 1,
                leader: NodeId(1),
                index: i,
            };
            let entry = Entry {
                position,
                payload: Payload::Command(Bytes::from_static(b"x")),
            };
            let count = Box::new(move |result: Result<(), LogError>| {
                result.unwrap();
                done.fetch_add(1, Ordering::SeqCst);
            });
            log.append(GroupId(group), vec![entry], count).unwrap();
        }
    }
    disk.set_no_space(false);
    eventually("all appends", || done.load(Ordering::SeqCst) == 50 * 64);
    assert!(log.syncs() <= 2, "{} syncs", log.syncs());
}

/// A disk that fails the n-th read past a segment's header.
struct Unreadable(SystemDisk, u64);

struct UnreadableFile {
    file: Arc<dyn LogFile>,
    fails: u64,
    reads: AtomicU64,
}

impl LogDisk for Unreadable {
    fn create_dir(&self, path: &Path) -> io::Result<()> {
        self.0.create_dir(path)
    }
    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        self.0.list(dir)
    }
    fn create(&self, path: &Path) -> io::Result<Arc<dyn LogFile>> {
        self.0.create(path)
    }
    fn open(&self, path: &Path) -> io::Result<Arc<dyn LogFile>> {
        Ok(Arc::new(UnreadableFile {
            file: self.0.open(path)?,
            fails: self.1,
            reads: AtomicU64::new(0),
        }))
    }
    fn remove(&self, path: &Path) -> io::Result<()> {
        self.0.remove(path)
    }
    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.0.sync_dir(dir)
    }
}

impl LogFile for UnreadableFile {
    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.file.write_all_at(bytes, offset)
    }
    fn read_exact_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        if offset > 0 && self.reads.fetch_add(1, Ordering::Relaxed) == self.fails {
            Err(io::Error::other("injected read failure"))
        } else {
            self.file.read_exact_at(bytes, offset)
        }
    }
    fn sync_data(&self) -> io::Result<()> {
        self.file.sync_data()
    }
    fn set_len(&self, len: u64) -> io::Result<()> {
        self.file.set_len(len)
    }
    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }
}

/// Checks INV-06: a read error is not a torn write, even if the frame contains zeros. A frame that extends beyond the
/// read-ahead window takes a second read.
#[test]
fn a_failed_read_truncates_nothing() {
    for (read, count) in [(0, 2), (1, 1_000)] {
        let dir = tempfile::tempdir().unwrap();
        let log = open(dir.path()).unwrap();
        // Too short to be compressed, so the file has sectors that look unwritten.
        let zeros = |index| Entry {
            position: at(1, index),
            payload: Payload::Command(Bytes::from(vec![0; 2_040])),
        };
        append(&*log, G, (0..count).map(zeros).collect());
        log.close();
        drop(log);
        let segment = segments(dir.path()).remove(0);
        let whole = fs::read(&segment).unwrap();
        let options = FileLogOptions {
            disk: Arc::new(Unreadable(SystemDisk, read)),
            ..FileLogOptions::default()
        };
        assert!(matches!(FileLog::open(dir.path(), options), Err(LogError::Io(_))));
        assert!(fs::read(&segment).unwrap() == whole, "read {read}");
        assert_eq!(open(dir.path()).unwrap().state(G).last, Some(at(1, count - 1)));
    }
}

/// INV-151.
#[tokio::test]
async fn a_rewrite_removes_purged_entries_and_keeps_the_others() {
    let dir = tempfile::tempdir().unwrap();
    let is_on_disk = |text: &[u8]| {
        let has_it = |path: &PathBuf| fs::read(path).unwrap().windows(text.len()).any(|bytes| bytes == text);
        segments(dir.path()).iter().any(has_it)
    };
    let (log, other) = (open(dir.path()).unwrap(), GroupId(6));
    append(&*log, G, entries(4_711, 0..6));
    append(&*log, other, entries(2, 0..3));
    save_vote(&*log, G, VOTE);
    log.purge(G, at(4_711, 3)).unwrap();
    assert!(is_on_disk(b"4711:3"));
    let rewritten = tokio::time::timeout(TIMEOUT, super::rewrite::run(log.clone())).await;
    rewritten.unwrap().unwrap();
    assert!(!is_on_disk(b"4711:3") && is_on_disk(b"4711:4"));
    log.close();
    let log = open(dir.path()).unwrap();
    assert_eq!(log.read(G, 0, 9, usize::MAX).unwrap(), entries(4_711, 4..6));
    assert_eq!(log.read(other, 0, 9, usize::MAX).unwrap(), entries(2, 0..3));
    assert_eq!(log.state(G).vote, Some(VOTE));
}
