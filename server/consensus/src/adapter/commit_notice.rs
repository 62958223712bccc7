//! Omits the messages that only announce a commit index, in groups that are written often.
//!
//! After each commit openraft sends every follower an append without entries, which doubles the messages per entry. The
//! next append or heartbeat carries the same index, so the follower applies at most a heartbeat interval later. The
//! request is dropped, never answered in the follower's name: an answer would renew the leader's lease.

use crate::adapter::types::Types;
use crate::group::liveness::NodeLiveness;
use openraft::EntryPayload;
use openraft::raft::AppendEntriesRequest;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// A group is written often if its appends are closer than this (about a second). Urgency lasts as long.
const RECENT_TICKS: u64 = 20;

/// Whether a group has recently proposed a command that its followers should apply without delay.
pub(crate) struct Urgency {
    ticks: Arc<NodeLiveness>,
    until: AtomicU64,
}

impl Urgency {
    pub(crate) fn new(ticks: Arc<NodeLiveness>) -> Arc<Urgency> {
        let until = AtomicU64::new(0);
        Arc::new(Urgency { ticks, until })
    }

    pub(crate) fn raise(&self) {
        self.until.store(self.ticks.now() + RECENT_TICKS, Ordering::SeqCst);
    }

    fn is_raised(&self) -> bool {
        self.ticks.now() < self.until.load(Ordering::SeqCst)
    }
}

/// Filters one stream of appends, in which each request follows the acknowledgement of the previous one.
pub(super) struct NoticeFilter {
    urgency: Arc<Urgency>,
    last_entries_at: Option<u64>,
    /// False until the stream has carried entries: openraft waits for the response to a probe or a heartbeat.
    may_omit: bool,
}

impl NoticeFilter {
    pub(super) fn new(urgency: Arc<Urgency>) -> NoticeFilter {
        NoticeFilter {
            urgency,
            last_entries_at: None,
            may_omit: false,
        }
    }

    /// True if the request must be sent.
    pub(super) fn admit(&mut self, request: &AppendEntriesRequest<Types>) -> bool {
        if request.entries.is_empty() {
            return !self.may_omit || self.urgency.is_raised();
        }
        let now = self.urgency.ticks.now();
        let previous = self.last_entries_at.replace(now);
        let mut payloads = request.entries.iter().map(|entry| &entry.payload);
        self.may_omit = previous.is_some_and(|at| now - at < RECENT_TICKS)
            && payloads.all(|payload| matches!(payload, EntryPayload::Normal(_)));
        true
    }
}
