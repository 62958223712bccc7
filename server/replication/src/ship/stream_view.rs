//! The status that a stream task publishes, and its conversion to a [`StreamStatus`].

use crate::ship::stream_core::StreamCore;
use crate::status::cause::Cause;
use crate::status::lag::{Lag, LagState, millis};
use crate::status::leaders::LeaderSample;
use crate::status::report::{StreamState, StreamStatus};
use std::time::Duration;
use tidemark_tablet::{DiskRatios, ReplicationState, Tablet};

/// A stream whose status is older than this is reported as stalled.
const STALLED_MS: u64 = 5_000;

/// A stream's last published status. Ages are computed when it is read, so a stuck task cannot hide a growing lag.
#[derive(Clone, Debug)]
pub struct StreamView {
    /// Table name.
    pub table: String,
    /// Peer name.
    pub peer: String,
    /// Tablet ID.
    pub tablet: u64,
    /// Term of the leader.
    pub term: u64,
    /// Paused by an operator.
    pub paused: bool,
    /// See [`StreamCore::is_idle`].
    pub idle: bool,
    /// Why the stream is blocked or degraded.
    pub cause: Option<Cause>,
    /// The inputs of the lag calculation.
    pub lag_state: LagState,
    /// Last sequence number that the peer has acknowledged.
    pub acked_seq: u64,
    /// Last sequence number in the feed.
    pub last_seq: u64,
    /// The peer has applied all of the tablet's writes before this time; 0 if unknown.
    pub acknowledged_ms: u64,
    /// The peer has responded since the stream started.
    pub has_response: bool,
    /// The disk space of the feed, as of [`StreamView::with_feed`].
    pub feed_bytes: u64,
    /// When the stream last published its status, on the monotonic clock.
    pub updated_at: Duration,
}

impl StreamView {
    /// The view of a stream that has not run yet.
    pub fn new(table: &str, peer: &str, first: &StreamCore, tablet: u64, term: u64, now: Duration) -> StreamView {
        StreamView {
            table: table.to_owned(),
            peer: peer.to_owned(),
            tablet,
            term,
            paused: false,
            idle: false,
            cause: first.cause(),
            lag_state: first.lag_state(),
            acked_seq: first.window().acked_seq(),
            last_seq: first.last_seq(),
            acknowledged_ms: 0,
            has_response: false,
            feed_bytes: 0,
            updated_at: now,
        }
    }

    /// Accounts for records that the tablet has applied since the view was published. The tablet publishes a write
    /// before it acknowledges it, so the result includes every acknowledged write (INV-43).
    pub fn with_feed(self, feed: &ReplicationState, ratios: DiskRatios) -> StreamView {
        StreamView {
            lag_state: self.lag_state.with_feed(feed.last_rows_seq),
            last_seq: self.last_seq.max(feed.feed_last_seq),
            feed_bytes: ratios.feed.disk_bytes(feed.feed_bytes),
            ..self
        }
    }

    /// The stream's tablet, if the peer has acknowledged every write that it began before `leaders` was sampled.
    pub(crate) fn idle_tablet<'a>(&self, leaders: &'a LeaderSample) -> Option<&'a Tablet> {
        let tablet = leaders.confirmed(self.tablet, self.term).filter(|_| self.idle)?;
        (tablet.quiet_feed_end()? <= self.acked_seq).then_some(tablet)
    }

    /// True if the peer has told this stream that it has applied what it acknowledged.
    pub(crate) fn is_confirmed(&self) -> bool {
        self.has_response && self.cause.is_none() && !self.lag_state.unknown
    }

    /// Advances the acknowledged time of an idle stream, which has no recent record to date it by.
    pub(crate) fn with_quiet_time(mut self, leaders: &LeaderSample) -> StreamView {
        if self.is_confirmed() && self.idle_tablet(leaders).is_some() {
            self.acknowledged_ms = self.acknowledged_ms.max(leaders.quiet_through_ms());
        }
        self
    }

    /// The current lag. A stalled stream may have missed writes, so the time since its last update is a bound.
    pub fn lag(&self, now_ms: u64, now: Duration) -> Lag {
        let published = self.lag_state.lag(now_ms, now);
        let stale_ms = millis(now.saturating_sub(self.updated_at));
        if stale_ms <= STALLED_MS {
            return published;
        }
        Lag {
            ms: published.ms.max(stale_ms),
            exact: false,
        }
    }

    /// The current report. `unconfirmed` is how long a quorum has not confirmed this leader.
    pub fn report(&self, now_ms: u64, now: Duration, unconfirmed: Duration, lag_warn_ms: u64) -> StreamStatus {
        let link_age_ms = now_ms.saturating_sub(self.lag_state.linked_at_ms);
        let lag = self.lag(now_ms, now).confirmed(unconfirmed, link_age_ms).rounded_up();
        let stale_ms = millis(now.saturating_sub(self.updated_at));
        let cause = match (self.paused, stale_ms > STALLED_MS) {
            (true, _) => Some(Cause::Paused),
            (false, true) => Some(Cause::Stalled(stale_ms)),
            (false, false) => self
                .cause
                .clone()
                .or((!self.has_response).then_some(Cause::AwaitingResponse)),
        };
        let state = match &cause {
            Some(Cause::Paused) => StreamState::Paused,
            Some(cause) if cause.blocks() => StreamState::Blocked,
            Some(Cause::PeerElecting(_)) => StreamState::Connecting,
            _ if !self.has_response => StreamState::Connecting,
            _ if lag.ms > lag_warn_ms => StreamState::Lagging,
            _ => StreamState::Streaming,
        };
        let message = |cause: &Cause| (cause.message(&self.peer), cause.action(&self.table, &self.peer));
        let (message, action) = cause.as_ref().map(message).unwrap_or_default();
        StreamStatus {
            table: self.table.clone(),
            peer: self.peer.clone(),
            tablet: self.tablet,
            term: self.term,
            state: state.into(),
            cause: message,
            action,
            lag_ms: lag.ms,
            lag_exact: lag.exact && state != StreamState::Connecting,
            acked_in_doubt: self.lag_state.acked_in_doubt,
            broken: cause.as_ref().is_some_and(Cause::breaks_link),
            backlog_records: self.last_seq.saturating_sub(self.acked_seq),
            backlog_bytes: if self.last_seq > self.acked_seq {
                self.feed_bytes
            } else {
                0
            },
            acked_seq: self.acked_seq,
            last_seq: self.last_seq,
            acknowledged_through_micros: (self.acknowledged_ms * 1_000) as i64,
            peer_rows_quarantined: self.lag_state.rows_quarantined,
        }
    }
}
