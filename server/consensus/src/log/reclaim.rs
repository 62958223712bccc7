//! Reclaims log space: removes segments without live entries, and rewrites the few that pin the oldest segment.
//!
//! Both run on the writer. Rewritten ("moved") entries are added to ordinary frames, a limited number of bytes at a
//! time.

use super::LogError;
use super::attached::record_payload;
use super::file::GroupLog;
use super::index::Origin;
use super::record;
use super::segment::Segment;
use super::writer::{Writer, Written};
use crate::codec;
use crate::types::Entry;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tidemark_runtime::mutant;

/// Maximum bytes of moved entries per frame while an old segment is being rewritten.
const MOVE_BYTES_MAX: usize = 256 << 10;

/// A live entry of the oldest segment, to be rewritten so that the segment can be removed.
pub(super) struct Moving {
    group: Arc<GroupLog>,
    index: u64,
    /// The number of the segment.
    segment: u64,
}

impl Writer {
    /// Removes segments without live entries, oldest first. Later segments never depend on them, because each starts
    /// with every group's state.
    pub(super) fn remove_dead(&mut self) {
        let mut removed = false;
        while self.segments.len() > 1 && self.segments[0].live() == 0 {
            let oldest = &self.segments[0];
            let deleted = mutant!(DeadSegmentKept => Ok(()), else self.shared.options.disk.remove(&oldest.path));
            if let Err(error) = deleted {
                tracing::warn!(path = %oldest.path.display(), %error, "failed to remove a log segment; will retry");
                break;
            }
            self.shared.bytes_on_disk.fetch_sub(oldest.size(), Ordering::Relaxed);
            self.shared.segments.fetch_sub(1, Ordering::Relaxed);
            self.segments.pop_front();
            removed = true;
        }
        // If a crash undoes the removal, recovery replays the segment and it is removed again.
        if removed && let Err(error) = self.shared.options.disk.sync_dir(&self.shared.dir) {
            tracing::warn!(%error, "failed to sync the removal of log segments");
        }
    }

    /// True if a rewrite of the whole log has begun since the segment was created.
    pub(super) fn must_go(&self, segment: &Segment) -> bool {
        segment.number < self.shared.rewrite_below.load(Ordering::Relaxed)
    }

    /// Schedules a rewrite of the oldest segment when a few live entries (of a lagging or idle group) pin much garbage.
    pub(super) fn plan_move(&mut self) {
        if !self.moving.is_empty() || self.moving_disabled || self.segments.len() < 2 {
            return;
        }
        let sealed = self.segments.iter().take(self.segments.len() - 1);
        let (size, live) = sealed.fold((0, 0), |(size, live), segment| {
            (size + segment.size(), live + segment.live())
        });
        let is_worthwhile =
            self.segments.len() > 2 && size > self.shared.options.rewrite_above_bytes && live <= size / 2;
        if !is_worthwhile && !self.must_go(&self.segments[0]) {
            return;
        }
        let segment = self.segments[0].number;
        for group in self.shared.groups.read().values() {
            for index in group.index.lock().indexes_in(segment) {
                let group = group.clone();
                self.moving.push_back(Moving { group, index, segment });
            }
        }
    }

    pub(super) fn put_moved(&mut self) {
        let mut bytes = 0;
        while bytes < MOVE_BYTES_MAX
            && let Some(moving) = self.moving.pop_front()
        {
            let files = moving.group.index.lock().files.get(&moving.index).cloned();
            let entry = match read_for_move(&moving) {
                Ok(Some(entry)) => entry,
                Ok(None) => continue,
                Err(error) => {
                    tracing::error!(%error, "failed to rewrite an old log segment; its space is not reclaimed");
                    self.moving.clear();
                    self.moving_disabled = true;
                    return;
                }
            };
            let at = self.buffer.len();
            let kind = codec::payload_code(&entry.payload);
            let payload = record_payload(&entry, files.as_deref());
            let len = record::put_entry(&mut self.buffer, moving.group.id, &entry.position, kind, &payload, true);
            bytes += len as usize;
            let Moving { group, index, segment } = moving;
            self.written.push(Written {
                group,
                index,
                origin: Origin::Moved { segment },
                at,
                len,
                payload_bytes: entry.payload.len(),
            });
        }
    }
}

/// Reads the entry to move. Returns `None` if it is no longer live.
fn read_for_move(moving: &Moving) -> Result<Option<Entry>, LogError> {
    let index = moving.group.index.lock();
    let location = index.location(moving.index);
    let location = location.filter(|location| location.segment.number == moving.segment);
    let Some((location, position)) = location.zip(index.position(moving.index)) else {
        return Ok(None);
    };
    if let Some(entry) = index.cached(moving.index) {
        return Ok(Some(entry));
    }
    drop(index);
    location.read(moving.group.id, position).map(Some)
}
