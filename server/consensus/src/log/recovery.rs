//! Crash recovery: replays the segments at open, rebuilds each group's index, and truncates a torn tail.
//!
//! A frame is written only after the previous one was synced. So a crash can leave only the last frame of the last
//! segment incomplete, and that frame was never acknowledged. It is truncated if it looks like a torn write: the file
//! ends inside it, or one of its sectors was never written and reads as zeros. Any other invalid frame is corruption of
//! acknowledged data. The open then fails with the file and the offset (INV-06), because dropping the frame silently
//! could lose an acknowledged entry or a vote.
//!
//! For the same reason, only the last frame can be complete but not durable: the process died between its write and its
//! sync, or the sync failed. The page cache still serves it, and a later sync skips pages whose writeback failed (which
//! is how PostgreSQL lost data until 2018). So recovery rewrites and syncs that frame before it is used.

use super::LogError;
use super::attached::FileSet;
use super::disk::LogFile;
use super::file::FileLogOptions;
use super::index::GroupIndex;
use super::record::{self, FRAME_HEADER_BYTES, Record, SEGMENT_HEADER_BYTES};
use super::segment::{Segment, segment_number};
use super::stored::{EntryLocation, StoredEntries, StoredEntry};
use crate::types::{Entry, LogPosition, Vote};
use bytes::Bytes;
use std::collections::{BTreeMap, VecDeque};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tidemark_base::GroupId;
use tidemark_base::codec::Malformed;
use tidemark_runtime::mutant;
use tidemark_runtime::{CoverageMark, mark};

/// The smallest unit that a disk writes.
const SECTOR_BYTES: u64 = 512;
/// A log that was retained for hours takes minutes to read, so recovery reports after this many segments.
const PROGRESS_SEGMENTS: usize = 100;

/// The result of recovery.
pub(super) struct Recovered {
    pub(super) groups: BTreeMap<GroupId, GroupIndex>,
    pub(super) segments: VecDeque<Arc<Segment>>,
    pub(super) next_frame: u64,
}

/// One group's state during replay. Entries may have gaps until the end, because moved entries appear out of order.
#[derive(Default)]
struct Replay {
    vote: Option<Vote>,
    purged: Option<LogPosition>,
    committed: Option<LogPosition>,
    floor: Option<LogPosition>,
    entries: StoredEntries,
    /// The files attached to the last entry at each index. That entry may have been removed since.
    files: BTreeMap<u64, Arc<FileSet>>,
}

fn io_error(path: &Path, error: std::io::Error) -> LogError {
    LogError::Io(format!("{}: {error}", path.display()))
}

/// Replays the whole log.
pub(super) fn recover(dir: &Path, options: &FileLogOptions) -> Result<Recovered, LogError> {
    options.disk.create_dir(dir).map_err(|error| io_error(dir, error))?;
    let mut paths: Vec<(u64, PathBuf)> = options
        .disk
        .list(dir)
        .map_err(|error| io_error(dir, error))?
        .into_iter()
        .filter_map(|path| Some((segment_number(&path)?, path)))
        .collect();
    paths.sort();
    if let Some(pair) = paths.windows(2).find(|pair| pair[1].0 != pair[0].0 + 1) {
        let path = pair[1].1.display().to_string();
        let detail = format!("the preceding segment {} is missing", pair[0].0 + 1);
        return Err(LogError::Corrupt {
            path,
            offset: 0,
            detail,
        });
    }
    let mut groups = BTreeMap::new();
    let mut segments = VecDeque::new();
    let mut next_frame = None;
    let count = paths.len();
    for (at, (number, path)) in paths.into_iter().enumerate() {
        let last = at + 1 == count;
        if (at + 1).is_multiple_of(PROGRESS_SEGMENTS) {
            tracing::info!(segment = at + 1, of = count, "reading the Raft log");
        }
        let file = options.disk.open(&path).map_err(|error| io_error(&path, error))?;
        let size = file.len().map_err(|error| io_error(&path, error))?;
        let segment = Arc::new(Segment::new(number, path, file, size));
        let (frames, last_write) = read_segment(&segment, last, &mut next_frame, &mut groups)?;
        if frames == 0 && last {
            // The segment's creation was interrupted. Remove it, so that the next segment starts with every group's
            // state.
            options
                .disk
                .remove(&segment.path)
                .map_err(|error| io_error(&segment.path, error))?;
            options.disk.sync_dir(dir).map_err(|error| io_error(dir, error))?;
        } else {
            if last {
                rewrite_tail(&segment, last_write)?;
                options.disk.sync_dir(dir).map_err(|error| io_error(dir, error))?;
            }
            segments.push_back(segment);
        }
    }
    let groups = groups
        .into_iter()
        .map(|(id, replay)| Ok((id, finish(id, replay, dir)?)))
        .collect::<Result<_, _>>()?;
    Ok(Recovered {
        groups,
        segments,
        next_frame: next_frame.unwrap_or(1),
    })
}

/// Replays one segment and truncates a torn last frame. Returns the number of frames and the offset of the last write.
fn read_segment(
    segment: &Arc<Segment>,
    last: bool,
    next_frame: &mut Option<u64>,
    groups: &mut BTreeMap<GroupId, Replay>,
) -> Result<(u64, u64), LogError> {
    let size = segment.size();
    match read_header(segment, size)? {
        Header::Good => {}
        Header::Torn if last => return Ok((0, 0)),
        Header::Torn => return Err(segment.corrupt(0, "incomplete segment header")),
    }
    let mut at = SEGMENT_HEADER_BYTES as u64;
    let mut frames = 0;
    let mut last_write = 0;
    let mut window = Window::new(segment, size);
    while at < size {
        let expected = *next_frame;
        match read_frame(&mut window, at, expected) {
            Ok((sequence, records, end)) => {
                for (offset, len, record) in records {
                    replay(segment, offset, len, record, groups);
                }
                *next_frame = Some(sequence + 1);
                // The first frame was written together with the segment header.
                last_write = if frames > 0 { at } else { 0 };
                frames += 1;
                at = end;
            }
            // A read error implies neither corruption nor a torn write.
            Err(Unreadable::Io(error)) => return Err(error),
            Err(Unreadable::Newer) => return Err(newer(segment)),
            Err(Unreadable::Corrupt(detail)) => {
                if !last || !is_torn(segment, at, size)? {
                    return Err(segment.corrupt(at, detail));
                }
                tracing::warn!(path = %segment.path.display(), offset = at, "truncating a torn write at the log's end");
                mark(CoverageMark::TailTorn);
                truncate(segment, at)?;
                break;
            }
        }
    }
    Ok((frames, last_write))
}

/// Rewrites and syncs the segment from offset `from`, in case the page cache holds unsynced data. The bytes are
/// unchanged, so an interruption is harmless.
fn rewrite_tail(segment: &Segment, from: u64) -> Result<(), LogError> {
    let mut bytes = vec![0; usize::try_from(segment.size() - from).expect("segments are far below 4 GiB")];
    read_at(segment, &mut bytes, from)?;
    let file: &dyn LogFile = &*segment.file;
    file.write_all_at(&bytes, from)
        .and_then(|()| file.sync_data())
        .map_err(|error| io_error(&segment.path, error))
}

enum Header {
    Good,
    Torn,
}

fn read_header(segment: &Segment, size: u64) -> Result<Header, LogError> {
    if size < SEGMENT_HEADER_BYTES as u64 {
        return Ok(Header::Torn);
    }
    let mut header = [0; SEGMENT_HEADER_BYTES];
    read_at(segment, &mut header, 0)?;
    if header.iter().all(|byte| *byte == 0) {
        return Ok(Header::Torn);
    }
    match record::decode_segment_header(&header) {
        Ok(number) if number == segment.number => Ok(Header::Good),
        Ok(number) => Err(segment.corrupt(0, format!("the header names segment {number}"))),
        Err(Malformed::NEWER) => Err(newer(segment)),
        Err(error) => Err(segment.corrupt(0, error.to_string())),
    }
}

fn newer(segment: &Segment) -> LogError {
    LogError::Newer(segment.path.display().to_string())
}

fn read_at(segment: &Segment, bytes: &mut [u8], at: u64) -> Result<(), LogError> {
    segment
        .file
        .read_exact_at(bytes, at)
        .map_err(|error| io_error(&segment.path, error))
}

fn truncate(segment: &Segment, at: u64) -> Result<(), LogError> {
    let file: &dyn LogFile = &*segment.file;
    file.set_len(at)
        .and_then(|()| file.sync_data())
        .map_err(|error| io_error(&segment.path, error))?;
    segment.size.store(at, Ordering::Relaxed);
    Ok(())
}

/// A frame's sequence number, its records with their offsets and lengths, and its end offset.
type Frame = (u64, Vec<(u64, u32, Record)>, u64);

/// A read-ahead buffer over a segment. Most frames are small, and one read per frame would dominate recovery time.
struct Window<'a> {
    segment: &'a Segment,
    size: u64,
    start: u64,
    bytes: Bytes,
}

/// Size of one read, unless a frame is larger.
const WINDOW_BYTES: u64 = 1 << 20;

impl<'a> Window<'a> {
    fn new(segment: &'a Segment, size: u64) -> Window<'a> {
        Window {
            segment,
            size,
            start: 0,
            bytes: Bytes::new(),
        }
    }

    /// Returns `len` bytes at offset `at`.
    fn get(&mut self, at: u64, len: u64) -> Result<Bytes, LogError> {
        debug_assert!(at + len <= self.size, "the bytes are not within the file");
        let held = self.start..self.start + self.bytes.len() as u64;
        if at < held.start || at + len > held.end {
            let whole = len.max(WINDOW_BYTES.min(self.size - at));
            let mut bytes = vec![0; whole as usize];
            read_at(self.segment, &mut bytes, at)?;
            self.start = at;
            self.bytes = bytes.into();
        }
        let from = (at - self.start) as usize;
        Ok(self.bytes.slice(from..from + len as usize))
    }
}

/// Why a frame could not be read.
enum Unreadable {
    /// The read failed.
    Io(LogError),
    /// A record with a valid checksum is of an unknown kind.
    Newer,
    /// The bytes are invalid.
    Corrupt(String),
}

impl From<String> for Unreadable {
    fn from(detail: String) -> Unreadable {
        Unreadable::Corrupt(detail)
    }
}

impl From<LogError> for Unreadable {
    fn from(error: LogError) -> Unreadable {
        Unreadable::Io(error)
    }
}

/// Reads and validates the whole frame at `at`, before any of it is replayed.
fn read_frame(window: &mut Window<'_>, at: u64, expected: Option<u64>) -> Result<Frame, Unreadable> {
    let size = window.size;
    if size - at < FRAME_HEADER_BYTES as u64 {
        return Err("the file ends within a frame header".to_string().into());
    }
    let header = window.get(at, FRAME_HEADER_BYTES as u64)?;
    let (bytes, sequence) = record::decode_frame_header(&header).map_err(|error| error.to_string())?;
    if expected.is_some_and(|expected| expected != sequence) {
        return Err(format!("found frame {sequence}, expected frame {}", expected.unwrap_or(0)).into());
    }
    let start = at + FRAME_HEADER_BYTES as u64;
    let bytes = mutant!(TornTailTrusted => u64::from(bytes).min(size - start) as u32, else bytes);
    // Check the length before allocating.
    if u64::from(bytes) > size - start {
        return Err("the file ends within a frame".to_string().into());
    }
    let mut rest = window.get(start, u64::from(bytes))?;
    let end = start + u64::from(bytes);
    let mut records = Vec::new();
    while !rest.is_empty() {
        let offset = end - rest.len() as u64;
        let before = rest.len();
        let record = record::decode(&mut rest).map_err(|error| match error {
            Malformed::NEWER => Unreadable::Newer,
            error => Unreadable::Corrupt(format!("record at {offset}: {error}")),
        })?;
        records.push((offset, (before - rest.len()) as u32, record));
    }
    Ok((sequence, records, end))
}

/// True if the invalid frame at `at` is a torn last write: no valid frame follows it, and it is either cut short by the
/// end of the file or has an unwritten sector.
fn is_torn(segment: &Segment, at: u64, size: u64) -> Result<bool, LogError> {
    // Bounded, because a segment ends soon after `segment_bytes`.
    let mut tail = vec![0; usize::try_from(size - at).expect("segments are far below 4 GiB")];
    read_at(segment, &mut tail, at)?;
    let header = record::decode_frame_header(&tail).ok();
    let (search_from, frame) = match header {
        Some((bytes, _)) => {
            let end = FRAME_HEADER_BYTES as u64 + u64::from(bytes);
            if end > tail.len() as u64 {
                return Ok(true);
            }
            (end as usize, &tail[..end as usize])
        }
        None => (1, &tail[..header_sectors_end(at).min(tail.len())]),
    };
    // A later frame proves that this one was synced.
    let mut from = search_from;
    while let Some(found) = record::find_frame_magic(&tail, from) {
        if record::decode_frame_header(&tail[found..]).is_ok() {
            return Ok(false);
        }
        from = found + 1;
    }
    Ok(frame.len() < FRAME_HEADER_BYTES
        || begins_unwritten(frame, at)
        || has_unwritten_sector(frame, at)
        || (header.is_some() && ends_unwritten(frame, at)))
}

/// Distance from `at` to the end of the sectors that hold the header of a frame starting there.
fn header_sectors_end(at: u64) -> usize {
    let end = (at + FRAME_HEADER_BYTES as u64).next_multiple_of(SECTOR_BYTES);
    (end - at) as usize
}

/// True if the frame's part of its first sector is all zeros. Any number of zeros suffices, because a frame starts with
/// a nonzero magic.
fn begins_unwritten(frame: &[u8], at: u64) -> bool {
    let first = (SECTOR_BYTES - at % SECTOR_BYTES).min(frame.len() as u64) as usize;
    frame[..first].iter().all(|byte| *byte == 0)
}

/// True if the frame ends with a few zeros that are alone in their sector, and all records before the last are valid.
/// The zeros alone are too few to be told apart from a value that ends in zeros.
fn ends_unwritten(frame: &[u8], at: u64) -> bool {
    let last = ((at + frame.len() as u64) % SECTOR_BYTES) as usize;
    if last == 0
        || last >= frame.len() - FRAME_HEADER_BYTES
        || frame[frame.len() - last..].iter().any(|byte| *byte != 0)
    {
        return false;
    }
    let mut rest = Bytes::copy_from_slice(&frame[FRAME_HEADER_BYTES..]);
    while !rest.is_empty() && record::decode(&mut rest).is_ok() {}
    if rest.is_empty() {
        return false;
    }
    // The last record must extend to the end of the frame, unless its header was in that sector too.
    record::declared_len(&rest) == Some(rest.len()) || rest.len() < last + record::RECORD_HEADER_BYTES
}

/// True if `bytes`, located at file offset `at`, cover at least 16 bytes of some sector and are all zeros there.
fn has_unwritten_sector(bytes: &[u8], at: u64) -> bool {
    let first = (SECTOR_BYTES - at % SECTOR_BYTES).min(bytes.len() as u64) as usize;
    let (header, rest) = bytes.split_at(first);
    let zeros = |chunk: &[u8]| chunk.len() >= 16 && chunk.iter().all(|byte| *byte == 0);
    zeros(header) || rest.chunks(SECTOR_BYTES as usize).any(zeros)
}

fn replay(segment: &Arc<Segment>, offset: u64, len: u32, record: Record, groups: &mut BTreeMap<GroupId, Replay>) {
    match record {
        Record::Entry { group, entry, moved } => {
            let location = EntryLocation {
                segment: segment.clone(),
                offset: offset as u32,
                len,
            };
            replay_entry(groups.entry(group).or_default(), &entry, moved, location);
        }
        Record::Vote { group, vote } => groups.entry(group).or_default().vote = Some(vote),
        Record::Truncate { group, from } => drop(groups.entry(group).or_default().entries.remove_from(from)),
        Record::Purge { group, upto } => groups.entry(group).or_default().purge(upto),
        Record::Reset { group, floor } => {
            let replay = groups.entry(group).or_default();
            *replay = Replay {
                vote: replay.vote.map(Vote::uncommitted),
                floor,
                ..Replay::default()
            };
        }
        Record::Destroyed { group } => drop(groups.remove(&group)),
        Record::Committed { group, position } => groups.entry(group).or_default().committed = Some(position),
        Record::State { group, state } => {
            let replay = groups.entry(group).or_default();
            replay.vote = state.vote.or(replay.vote);
            replay.committed = state.committed.or(replay.committed);
            replay.floor = state.floor.max(replay.floor);
            if let Some(upto) = state.purged {
                replay.purge(upto);
            }
        }
    }
}

impl Replay {
    fn purge(&mut self, upto: LogPosition) {
        if self.purged.is_none_or(|purged| purged.index < upto.index) {
            self.entries.remove_before(upto.index.saturating_add(1));
            self.purged = Some(upto);
        }
    }
}

fn replay_entry(replay: &mut Replay, entry: &Entry, moved: bool, location: EntryLocation) {
    let index = entry.position.index;
    if replay.purged.is_some_and(|purged| index <= purged.index) {
        return;
    }
    if !moved {
        // An append replaces the entries from its index on. Usually there are none, and checking is cheaper than
        // splitting the map.
        if replay.entries.last_index().is_some_and(|last| last >= index) {
            replay.entries.remove_from(index);
        }
    } else if replay
        .entries
        .get(index)
        .is_some_and(|stored| stored.term != entry.position.term)
    {
        return;
    }
    let payload_len = match FileSet::named_by(&entry.payload) {
        Some((files, bytes)) => {
            replay.files.insert(index, files);
            bytes
        }
        None => {
            replay.files.remove(&index);
            entry.payload.len()
        }
    };
    let stored = StoredEntry {
        term: entry.position.term,
        leader: entry.position.leader,
        payload_len: payload_len as u32,
        location,
    };
    replay.entries.insert(index, stored);
}

/// Checks that the replayed entries have no gaps and builds the index. It caches nothing, because most entries are
/// never read again.
fn finish(id: GroupId, mut replay: Replay, dir: &Path) -> Result<GroupIndex, LogError> {
    if let Some(gap) = replay.entries.first_gap(replay.purged.map(|purged| purged.index + 1)) {
        return Err(LogError::Corrupt {
            path: dir.display().to_string(),
            offset: 0,
            detail: format!("{id}: entries {} to {} are missing", gap.start, gap.end - 1),
        });
    }
    for used in replay.entries.segment_uses() {
        used.segment.add_live(used.bytes);
    }
    replay.files.retain(|at, _| replay.entries.get(*at).is_some());
    let mut index = GroupIndex::recovered(replay.purged, replay.entries);
    index.vote = replay.vote;
    index.floor = replay.floor;
    index.files = replay.files;
    // The committed position is only a hint. Discard it unless the entries confirm it.
    index.committed = replay.committed.filter(|position| {
        index.position(position.index) == Some(*position) || index.purged.is_some_and(|p| p.index >= position.index)
    });
    Ok(index)
}
