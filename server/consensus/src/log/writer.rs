//! The log's single writer, which does group commit: all queued operations become one frame, one write and one sync.
//!
//! After the sync it records entry locations, makes votes visible, calls completions in order, and reclaims old
//! segments. It runs as a thread or as a task.
//!
//! A failed sync, or a failed write other than "no space", poisons the store (INV-04). "No space" has a known outcome:
//! the writer truncates the file to the end of the last frame and retries the same frame until it fits, while
//! completions wait. If the store is closed meanwhile, that frame and everything queued behind it fail. A lack of file
//! descriptors is waited out in the same way.

use super::attached::record_payload;
use super::file::{GroupLog, Operation, Queue, Queued, Shared};
use super::index::{Origin, Released};
use super::reclaim::Moving;
use super::record::{self, StateRecord};
use super::segment::{Segment, segment_path};
use super::stored::EntryLocation;
use super::{LogError, LogState};
use crate::codec;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tidemark_base::GroupId;
use tidemark_runtime::fs::{is_no_space, lacks_descriptors};
use tidemark_runtime::mutant;

/// Payload bytes at which a frame is closed. Remaining operations go into the next frame.
const FRAME_BYTES_MAX: usize = 4 << 20;

/// The memory of a cached entry besides its payload: its slot in the index, and its [`Cached`].
const CACHED_ENTRY_BYTES: usize = 160;

/// An entry whose payload is cached.
struct Cached {
    group: Arc<GroupLog>,
    sequence: u64,
    bytes: usize,
}

/// The location of an entry's record in the frame buffer.
pub(super) struct Written {
    pub(super) group: Arc<GroupLog>,
    pub(super) index: u64,
    pub(super) origin: Origin,
    pub(super) at: usize,
    pub(super) len: u32,
    pub(super) payload_bytes: usize,
}

/// The writer's state, owned by its thread or task.
pub(super) struct Writer {
    pub(super) shared: Arc<Shared>,
    /// The log's segments, oldest first. The last one is the active segment.
    pub(super) segments: VecDeque<Arc<Segment>>,
    next_frame: u64,
    cache: VecDeque<Cached>,
    cache_bytes: usize,
    pub(super) moving: VecDeque<Moving>,
    /// A move has failed and was logged. No further moves are attempted.
    pub(super) moving_disabled: bool,
    pub(super) buffer: Vec<u8>,
    pub(super) written: Vec<Written>,
}

/// The writer thread's main loop. It ends when the log is closed and the queue is empty.
///
/// Each operation depends on those queued before it: an entry on its predecessor, a truncation on the entries that it
/// removes. So the first error of any kind fails all later operations, and nothing more is written. Otherwise a store
/// that closes on a full disk could write the rest of its queue after a gap.
pub(super) fn run(mut writer: Writer) {
    let mut healthy = Ok(());
    while let Some(batch) = writer.take() {
        healthy = healthy
            .and_then(|()| writer.shared.check())
            .and_then(|()| writer.write(&batch));
        writer.end(batch, &healthy);
    }
}

/// Runs the writer's loop as a task, for deterministic simulation. The disk sets the delay between a write and its sync
/// ([`super::LogDisk::sync_latency`]), and a crash may occur between the two.
pub(super) async fn run_as_task(mut writer: Writer) {
    let mut healthy = Ok(());
    loop {
        let polled = {
            let shared = writer.shared.clone();
            let mut queue = shared.queue.lock();
            writer.poll(&mut queue)
        };
        let batch = match polled {
            Polled::Batch(batch) => batch,
            Polled::Closed => return,
            Polled::Nothing => {
                writer.shared.wake_task.notified().await;
                continue;
            }
        };
        let ready = healthy.and_then(|()| writer.shared.check());
        healthy = match ready {
            Ok(()) => {
                let frame = writer.encode(&batch);
                writer.write_as_task(frame).await
            }
            Err(error) => Err(error),
        };
        writer.end(batch, &healthy);
    }
}

/// The result of polling the queue.
enum Polled {
    /// Operations to write. An empty batch only moves old entries.
    Batch(Vec<Queued>),
    Nothing,
    Closed,
}

/// Describes the frame in the buffer.
struct Frame {
    /// The frame starts a new segment.
    roll: bool,
    number: u64,
    /// The target segment, once it is open.
    segment: Option<Arc<Segment>>,
}

/// The result of an attempt to write a frame.
enum Put {
    Written(Arc<Segment>),
    /// The disk is full, or the process is out of file descriptors.
    Later,
}

fn reject(batch: Vec<Queued>, error: &LogError) {
    for done in batch.into_iter().filter_map(|queued| queued.done) {
        done(Err(error.clone()));
    }
}

impl Writer {
    pub(super) fn new(shared: Arc<Shared>, segments: VecDeque<Arc<Segment>>, next_frame: u64) -> Writer {
        Writer {
            shared,
            segments,
            next_frame,
            cache: VecDeque::new(),
            cache_bytes: 0,
            moving: VecDeque::new(),
            moving_disabled: false,
            buffer: Vec::new(),
            written: Vec::new(),
        }
    }

    /// Waits for the next batch. Returns `None` when the log is closed and the queue is empty.
    fn take(&mut self) -> Option<Vec<Queued>> {
        let shared = self.shared.clone();
        let mut queue = shared.queue.lock();
        loop {
            match self.poll(&mut queue) {
                Polled::Batch(batch) => return Some(batch),
                Polled::Closed => return None,
                Polled::Nothing => shared.wake.wait(&mut queue),
            }
        }
    }

    fn poll(&mut self, queue: &mut Queue) -> Polled {
        if queue.pending.is_empty() {
            if queue.closed {
                return Polled::Closed;
            }
            if !self.moving.is_empty() && self.shared.poisoned.lock().is_none() {
                return Polled::Batch(Vec::new());
            }
            queue.idle = true;
            return Polled::Nothing;
        }
        let batch = queue.take_ready(FRAME_BYTES_MAX);
        queue.idle = batch.is_empty();
        if queue.idle {
            Polled::Nothing
        } else {
            Polled::Batch(batch)
        }
    }

    fn write(&mut self, batch: &[Queued]) -> Result<(), LogError> {
        let mut frame = self.encode(batch);
        let segment = loop {
            match self.put(&mut frame)? {
                Put::Written(segment) => break segment,
                Put::Later => self.wait_to_retry()?,
            }
        };
        self.commit_frame(&frame, &segment)
    }

    async fn write_as_task(&mut self, mut frame: Frame) -> Result<(), LogError> {
        let segment = loop {
            match self.put(&mut frame)? {
                Put::Written(segment) => break segment,
                Put::Later => self.sleep_to_retry().await?,
            }
        };
        tokio::time::sleep(self.shared.options.disk.sync_latency()).await;
        self.commit_frame(&frame, &segment)
    }

    /// Completes the batch if it is durable, and fails it otherwise.
    fn end(&mut self, batch: Vec<Queued>, healthy: &Result<(), LogError>) {
        match healthy {
            Ok(()) => self.finish(batch),
            Err(error) => reject(batch, error),
        }
    }

    // Frame encoding.

    fn encode(&mut self, batch: &[Queued]) -> Frame {
        self.buffer.clear();
        self.written.clear();
        let roll = self
            .segments
            .back()
            .is_none_or(|current| current.size() >= self.shared.options.segment_bytes || self.must_go(current));
        let number = self
            .segments
            .back()
            .map_or(1, |current| current.number + u64::from(roll));
        if roll {
            self.buffer.extend_from_slice(&record::encode_segment_header(number));
        }
        let start = record::begin_frame(&mut self.buffer);
        if roll {
            self.put_states();
        }
        // Before the operations: replay would restore an entry that follows its group's reset.
        self.put_moved();
        for queued in batch {
            self.put_operation(queued);
        }
        self.put_committed(batch);
        record::finish_frame(&mut self.buffer, start, self.next_frame);
        let current = self.segments.back().cloned();
        Frame {
            roll,
            number,
            segment: current.filter(|_| !roll),
        }
    }

    /// Syncs the written frame and records the locations of its entries.
    fn commit_frame(&mut self, frame: &Frame, segment: &Arc<Segment>) -> Result<(), LogError> {
        let timer = self.shared.options.sync_timer.as_ref();
        let began = timer.map(|(_, _, clock)| clock.monotonic());
        self.sync(segment, frame.roll)?;
        if let Some(((durations, recent, clock), began)) = timer.zip(began) {
            let now = clock.monotonic();
            durations.observe_duration(now.saturating_sub(began));
            recent.record(began, now, false);
        }
        self.next_frame += 1;
        let offset = segment.size();
        let len = self.buffer.len() as u64;
        segment.size.store(offset + len, Ordering::Relaxed);
        self.shared.bytes_on_disk.fetch_add(len, Ordering::Relaxed);
        if frame.roll {
            self.segments.push_back(segment.clone());
            self.shared.segments.fetch_add(1, Ordering::Relaxed);
        }
        self.record_locations(segment, offset);
        Ok(())
    }

    /// Writes every group's state record, so that its vote and positions do not depend on older segments.
    fn put_states(&mut self) {
        let groups: Vec<Arc<GroupLog>> = self.shared.groups.read().values().cloned().collect();
        for group in groups {
            let index = group.index.lock();
            if index.state() == LogState::default() {
                continue;
            }
            let committed = index.committed.filter(|position| index.is_written(position, 0));
            let state = StateRecord {
                vote: index.vote,
                purged: index.purged,
                committed,
                floor: index.floor,
            };
            record::put_state(&mut self.buffer, group.id, &state);
        }
    }

    fn put_operation(&mut self, queued: &Queued) {
        let (group, out) = (queued.group.id, &mut self.buffer);
        match &queued.operation {
            Operation::Append { entries, files } => {
                for (entry, sequence) in entries {
                    let at = out.len();
                    let kind = codec::payload_code(&entry.payload);
                    let payload = record_payload(entry, files.get(&entry.position.index).map(Arc::as_ref));
                    let len = record::put_entry(out, group, &entry.position, kind, &payload, false);
                    self.written.push(Written {
                        group: queued.group.clone(),
                        index: entry.position.index,
                        origin: Origin::Appended { sequence: *sequence },
                        at,
                        len,
                        payload_bytes: entry.payload.len(),
                    });
                }
            }
            Operation::Vote(vote) => record::put_vote(out, group, vote),
            Operation::Truncate { from, .. } => record::put_truncate(out, group, *from),
            Operation::Purge { upto, .. } => record::put_purge(out, group, upto),
            Operation::Reset { floor } => record::put_reset(out, group, floor.as_ref()),
            Operation::Destroy { .. } => record::put_destroyed(out, group),
        }
    }

    /// Committed positions are piggybacked on their group's writes. They never cause a write themselves.
    fn put_committed(&mut self, batch: &[Queued]) {
        let mut last_sequence: BTreeMap<GroupId, (&Arc<GroupLog>, u64)> = BTreeMap::new();
        for queued in batch {
            let (_, sequence) = last_sequence.entry(queued.group.id).or_insert((&queued.group, 0));
            if let Operation::Append { entries, .. } = &queued.operation {
                *sequence = entries.last().map_or(*sequence, |(_, last)| *last);
            }
        }
        for (id, (group, sequence)) in last_sequence {
            let mut index = group.index.lock();
            if !index.committed_dirty {
                continue;
            }
            // The index runs ahead of the disk. If a committed position were written before its entry, it could point,
            // after a crash, at an entry that the pending writes were about to replace.
            if let Some(position) = index.committed
                && index.is_written(&position, sequence)
            {
                index.committed_dirty = false;
                record::put_committed(&mut self.buffer, id, &position);
            }
        }
    }

    // Disk I/O.

    /// Appends the buffer to the frame's segment, creating the file first if necessary.
    fn put(&self, frame: &mut Frame) -> Result<Put, LogError> {
        let segment = match &frame.segment {
            Some(segment) => segment.clone(),
            None => {
                let path = segment_path(&self.shared.dir, frame.number);
                let file = match self.shared.options.disk.create(&path) {
                    Ok(file) => file,
                    Err(error) if is_no_space(&error) => return Ok(self.mark_stalled()),
                    Err(error) if lacks_descriptors(&error) => return Ok(Put::Later),
                    Err(error) => return Err(self.shared.poison(format!("creating {}: {error}", path.display()))),
                };
                frame
                    .segment
                    .insert(Arc::new(Segment::new(frame.number, path, file, 0)))
                    .clone()
            }
        };
        let offset = segment.size();
        match segment.file.write_all_at(&self.buffer, offset) {
            Ok(()) => {}
            Err(error) if is_no_space(&error) => {
                // The partial frame is not part of the log: truncate it, then wait for space.
                if let Err(error) = segment.file.set_len(offset) {
                    let text = format!("truncating {} to {offset}: {error}", segment.path.display());
                    return Err(self.shared.poison(text));
                }
                return Ok(self.mark_stalled());
            }
            Err(error) => {
                let text = format!("writing {} at {offset}: {error}", segment.path.display());
                return Err(self.shared.poison(text));
            }
        }
        if self.shared.stalled.swap(false, Ordering::AcqRel) {
            tracing::warn!(dir = %self.shared.dir.display(), "disk space is available; log writes resumed");
        }
        Ok(Put::Written(segment))
    }

    fn mark_stalled(&self) -> Put {
        if !self.shared.stalled.swap(true, Ordering::AcqRel) {
            tracing::error!(
                dir = %self.shared.dir.display(),
                "no space for the log: writes are stalled until disk space is available"
            );
        }
        Put::Later
    }

    fn wait_to_retry(&self) -> Result<(), LogError> {
        let pause = Duration::from_millis(self.shared.options.no_space_retry_ms);
        let mut queue = self.shared.queue.lock();
        if queue.closed {
            return Err(LogError::Closed);
        }
        self.shared.wake.wait_for(&mut queue, pause);
        Ok(())
    }

    async fn sleep_to_retry(&self) -> Result<(), LogError> {
        let pause = Duration::from_millis(self.shared.options.no_space_retry_ms);
        if self.shared.queue.lock().closed {
            return Err(LogError::Closed);
        }
        tokio::time::sleep(pause).await;
        Ok(())
    }

    /// INV-01, INV-04: the frame becomes durable, or the store is poisoned. After a failed sync the kernel may drop the
    /// dirty pages and report success for the next one, so a retry proves nothing.
    fn sync(&self, segment: &Segment, new: bool) -> Result<(), LogError> {
        mutant!(LogNotSynced => if self.written.iter().any(|one| one.origin.sequence().is_some()) { return Ok(()) });
        mutant!(VoteNotSynced => if self.written.iter().all(|one| one.origin.sequence().is_none()) { return Ok(()) });
        self.shared.syncs.fetch_add(1, Ordering::Relaxed);
        let synced = segment.file.sync_data();
        let synced = mutant!(FailedSyncTrusted => synced.or_else(|_| segment.file.sync_data()), else synced);
        synced.map_err(|error| {
            self.shared
                .poison(format!("syncing {}: {error}", segment.path.display()))
        })?;
        if new { self.sync_dir() } else { Ok(()) }
    }

    fn sync_dir(&self) -> Result<(), LogError> {
        let (disk, dir) = (&self.shared.options.disk, &self.shared.dir);
        loop {
            match disk.sync_dir(dir) {
                Ok(()) => return Ok(()),
                // The directory could not be opened, so no sync has failed.
                Err(error) if lacks_descriptors(&error) => self.wait_to_retry()?,
                Err(error) => {
                    return Err(self
                        .shared
                        .poison(format!("syncing directory {}: {error}", dir.display())));
                }
            }
        }
    }

    // Bookkeeping after the sync.

    fn record_locations(&mut self, segment: &Arc<Segment>, offset: u64) {
        for written in self.written.drain(..) {
            let at = u32::try_from(offset + written.at as u64).expect("segments are far below 4 GiB");
            let location = EntryLocation {
                segment: segment.clone(),
                offset: at,
                len: written.len,
            };
            let mut index = written.group.index.lock();
            let is_live = index.set_location(written.index, written.origin, location);
            drop(index);
            if is_live && let Some(sequence) = written.origin.sequence() {
                let bytes = written.payload_bytes + CACHED_ENTRY_BYTES;
                self.cache_bytes += bytes;
                self.cache.push_back(Cached {
                    group: written.group,
                    sequence,
                    bytes,
                });
            }
        }
    }

    /// Calls the completions of a durable batch in order, then evicts from the cache and reclaims segments.
    fn finish(&mut self, batch: Vec<Queued>) {
        for queued in batch {
            match queued.operation {
                Operation::Append { .. } => {}
                Operation::Vote(vote) => queued.group.index.lock().vote = Some(vote),
                Operation::Truncate { released, .. } | Operation::Purge { released, .. } => self.release(released),
                Operation::Reset { floor } => {
                    let released = queued.group.index.lock().reset(floor);
                    self.release(released);
                }
                Operation::Destroy { released } => {
                    self.release(released);
                    self.remove_group(&queued.group);
                }
            }
            if let Some(done) = queued.done {
                done(Ok(()));
            }
        }
        self.evict();
        self.remove_dead();
        self.plan_move();
    }

    fn release(&self, released: Released) {
        for used in released.segments {
            used.segment.release(used.bytes);
        }
        for files in released.files {
            files.remove(&self.shared);
        }
    }

    fn remove_group(&self, group: &Arc<GroupLog>) {
        let mut groups = self.shared.groups.write();
        if group.index.lock().state() == LogState::default() {
            groups.remove(&group.id);
        }
    }

    fn evict(&mut self) {
        while self.cache_bytes > self.shared.options.cache_bytes
            && let Some(oldest) = self.cache.pop_front()
        {
            self.cache_bytes -= oldest.bytes;
            oldest.group.index.lock().evict_through(oldest.sequence);
        }
    }
}
