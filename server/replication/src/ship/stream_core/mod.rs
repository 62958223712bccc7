//! The state machine of one stream: decides what to send, read, peek and persist next.
//!
//! It is synchronous, has one owner and reads no clock, so tests drive it with lists of events. [`crate::ship::stream`]
//! executes its steps. The `state` module lists the states, and `lag` derives the lag from them.
//!
//! ```text
//! next(now) -> Send     retry a message whose backoff has expired
//!            | Read     read the next batch from the feed      (window open, records available, linger over)
//!            | Peek     find the age of the oldest unread row  (when reading is paused or failing)
//!            | Ack      persist the acknowledged position
//!            | Wait     until an event or the given time
//! events: on_feed_end, on_read_*, on_response, on_send_failed, on_peek_*, on_ack_done, set_paused, set_schema_known
//! ```
//! Congestion control: a failure reduces the window to one message and halves the batch size, unless the error is
//! unrelated to size. Each fast response doubles the batch size or, once that is at its maximum, the window. This
//! limits the work that a struggling peer or an unstable link loses with each failure. The transport paces the bytes.

mod lag;
mod state;

use crate::protocol::{Ship, Shipped};
use crate::settings::{ReplicationSettings, SHIP_BYTES_MIN};
use crate::ship::window::{Advance, Message, Window};
use crate::status::cause::{BackoffKind, Cause, ELECTION_GRACE};
use crate::status::lag::OldestWrite;
use state::{
    Ack, AckState, Contact, Feed, FoundRow, History, Link, Mode, Peek, PeekState, Peer, PeerClock, Probe, Quarantine,
    Reader, Unread,
};
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::{Error, Hlc};
use tidemark_runtime::mutant;
use tidemark_tablet::PeerQuarantine;

/// After this many consecutive failures the window is discarded and re-read one message at a time. This frees the
/// memory held for an unreachable peer.
const FAILURES_BEFORE_RESET: u32 = 3;
/// Minimum interval between peeks.
const PEEK_INTERVAL: Duration = Duration::from_millis(500);

/// What to do next.
#[derive(Debug)]
pub enum Step {
    /// Retry this message.
    Send(Box<Ship>),
    /// Read a batch from the feed.
    Read {
        /// First sequence number to read.
        from_seq: u64,
        /// This is the peer's first batch, so a feed that starts later is not a gap.
        fresh: bool,
        /// Approximate size limit.
        bytes_max: usize,
    },
    /// Find the oldest unread row mutation.
    Peek {
        /// First sequence number to scan.
        from_seq: u64,
    },
    /// Persist the acknowledged position and the state of the peer's quarantine in the tablet.
    Ack(u64, PeerQuarantine),
    /// Wait for an event, or until the given time.
    Wait(Option<Duration>),
}

/// The persisted state from which a stream starts.
#[derive(Clone, Copy, Debug, Default)]
pub struct StreamStart {
    /// The peer's acknowledged position; `None` if it has acknowledged nothing yet.
    pub acked_seq: Option<u64>,
    /// HLC time of that position.
    pub acked_hlc: Hlc,
    /// The peer's quarantine, as reported when the position was persisted.
    pub quarantine: PeerQuarantine,
    /// When the link was created, on the local clock. No unshipped write is older.
    pub linked_at_ms: u64,
}

/// The end of the feed, as published by the tablet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FeedEnd {
    /// Sequence number of the last record.
    pub last_seq: u64,
    /// Sequence number of the last record that carries rows; 0 if none.
    pub last_rows_seq: u64,
    /// The peer's acknowledged position, as persisted by the tablet.
    pub persisted_seq: Option<u64>,
}

/// The state machine of one stream.
#[derive(Debug)]
pub struct StreamCore {
    settings: Arc<ReplicationSettings>,
    window: Window,
    link: Link,
    mode: Mode,
    feed: Feed,
    reader: Reader,
    unread: Unread,
    peek: Peek,
    ack: Ack,
    peer: Peer,
    quarantine: Quarantine,
    /// A caller waits for the records through this one, so they neither linger nor wait for the acknowledgement
    /// interval.
    expedited_seq: u64,
    read_retry_at: Option<Duration>,
    failures: u32,
    /// Why the latest read or message failed. A later success clears it.
    cause: Option<Cause>,
    set_back: lag::SetBack,
    linked_at_ms: u64,
}

impl StreamCore {
    /// Creates a stream that continues after the persisted position.
    pub fn new(settings: Arc<ReplicationSettings>, start: StreamStart, now: Duration) -> StreamCore {
        let acked = start.acked_seq.unwrap_or(0);
        let history = match start.acked_seq {
            Some(_) => History::Acknowledged,
            None => History::Fresh,
        };
        let holds = start.quarantine.rows > 0;
        StreamCore {
            window: Window::new(acked, start.acked_hlc, settings.ship_window),
            link: Link::AwaitingSchema,
            mode: Mode::Running,
            feed: Feed {
                last_seq: acked,
                last_rows_seq: 0,
                seen_at: None,
            },
            reader: Reader {
                running_from_seq: None,
                through_hlc: start.acked_hlc,
                through_ms: 0,
                batch_bytes: settings.ship_bytes_max,
                linger: settings.ship_linger(),
                linger_until: Duration::ZERO,
            },
            unread: Unread::Nothing,
            peek: Peek::default(),
            ack: Ack {
                state: AckState::Idle,
                persisted_seq: acked,
                ended_at: now,
                stretch: 1,
            },
            peer: Peer {
                history,
                probe: Probe::Probing,
                contact: Contact::Healthy,
                clock: None,
                discarded: None,
            },
            quarantine: Quarantine {
                held: start.quarantine,
                through_seq: if holds { acked } else { 0 },
                complete_ms: 0,
            },
            expedited_seq: 0,
            read_retry_at: None,
            failures: 0,
            cause: None,
            set_back: lag::SetBack::default(),
            linked_at_ms: start.linked_at_ms,
            settings,
        }
    }

    /// Returns the next step. Every step except `Wait` is marked as started, and the caller must report its outcome.
    pub fn next(&mut self, now: Duration) -> Step {
        if let Some(seq) = self.ack_due(now) {
            self.ack.state = AckState::Running;
            return Step::Ack(seq, self.quarantine.held);
        }
        let may_retry = mutant!(PausedStreamRetried => self.paused() || self.may_ship(), else self.may_ship());
        if may_retry && let Some(ship) = self.window.take_retry(now) {
            return Step::Send(Box::new(ship));
        }
        if self.may_ship() {
            if self.may_read(now) {
                let from_seq = self.window.next_seq();
                self.reader.running_from_seq = Some(from_seq);
                return Step::Read {
                    from_seq,
                    fresh: self.peer.history == History::Fresh && from_seq == 1,
                    bytes_max: self.reader.batch_bytes,
                };
            }
        } else if self.window.has_only_retries() && !mutant!(PausedStreamRetried) {
            // These messages will not be retried, and other streams need their memory.
            self.reset_window();
        }
        if self.peek_due(now) {
            self.peek.state = PeekState::Running { started_at: now };
            let from_seq = self.peek.from_seq.max(self.window.next_seq());
            return Step::Peek { from_seq };
        }
        Step::Wait(self.wake_at(now))
    }

    fn may_ship(&self) -> bool {
        matches!(self.link, Link::Open) && self.mode == Mode::Running
    }

    fn has_capacity(&self) -> bool {
        self.window.has_capacity() && (self.peer.probe == Probe::Matched || self.window.is_empty())
    }

    fn may_read(&self, now: Duration) -> bool {
        self.reader.running_from_seq.is_none()
            && self.window.next_seq() <= self.feed.last_seq
            && self.has_capacity()
            && (self.reader.linger_until <= now || self.window.next_seq() <= self.expedited_seq)
            && self.read_retry_at.is_none_or(|at| at <= now)
    }

    fn next_ack_at(&self) -> Duration {
        self.ack.ended_at + self.settings.ack_interval() * self.ack.stretch
    }

    fn ack_due(&self, now: Duration) -> Option<u64> {
        let acked = self.window.acked_seq();
        let advanced = acked.saturating_sub(self.ack.persisted_seq);
        let is_awaited = self.ack.persisted_seq < self.expedited_seq && self.ack.state != AckState::Failed;
        let due = is_awaited || advanced >= self.settings.ack_records || now >= self.next_ack_at();
        (advanced > 0 && self.ack.state != AckState::Running && due).then_some(acked)
    }

    /// A peek is needed only if the unread rows will not be read soon; a read finds their age too.
    fn peek_due(&self, now: Duration) -> bool {
        let unread = self.rows_unread();
        let dated = self.window.oldest_rows().is_some() || self.peek_found().is_some();
        let soon = self.may_ship() && self.has_capacity() && self.read_retry_at.is_none();
        let may_start = match self.peek.state {
            PeekState::NotStarted => true,
            PeekState::Running { .. } => false,
            PeekState::Ended { started_at } => now >= started_at + PEEK_INTERVAL,
        };
        let further = self.peek.from_seq.max(self.window.next_seq()) <= self.feed.last_rows_seq;
        unread && !dated && !soon && may_start && further
    }

    fn peek_found(&self) -> Option<OldestWrite> {
        let found = self.peek.found?;
        (found.seq >= self.window.next_seq()).then_some(found.oldest)
    }

    fn wake_at(&self, now: Duration) -> Option<Duration> {
        let mut moments = Vec::with_capacity(4);
        if self.window.acked_seq() > self.ack.persisted_seq && self.ack.state != AckState::Running {
            moments.push(self.next_ack_at());
        }
        if self.may_ship() {
            moments.extend(self.window.earliest_retry());
            if self.window.next_seq() <= self.feed.last_seq
                && self.has_capacity()
                && self.reader.running_from_seq.is_none()
            {
                moments.push(
                    self.read_retry_at
                        .map_or(self.reader.linger_until, |at| at.max(self.reader.linger_until)),
                );
            }
        }
        moments.into_iter().filter(|at| *at > now).min()
    }

    /// True if the persisted position is ahead of this stream's. A predecessor persisted it late, and the feed may be
    /// trimmed up to it.
    pub fn is_outdated(&self) -> bool {
        self.ack.persisted_seq > self.window.acked_seq()
    }

    /// Records the end of the feed, which the caller has read at `now` or later.
    pub fn on_feed_end(&mut self, end: FeedEnd, now: Duration) {
        self.feed.last_seq = self.feed.last_seq.max(end.last_seq);
        self.feed.last_rows_seq = self.feed.last_rows_seq.max(end.last_rows_seq);
        self.ack.persisted_seq = self.ack.persisted_seq.max(end.persisted_seq.unwrap_or(0));
        self.update_unread(now);
        self.feed.seen_at = Some(now);
    }

    /// Called when a read returns. Gives the first sequence number of its batch, or `None` if the read is obsolete and
    /// must be discarded.
    ///
    /// INV-44: a read may wait long for memory. Meanwhile the window can be reset. Sent under the new next sequence
    /// number, the batch would claim records that it lacks, and the peer would never receive them.
    pub fn on_read_returned(&mut self) -> Option<u64> {
        let next_seq = self.window.next_seq();
        self.reader.running_from_seq = self
            .reader
            .running_from_seq
            .filter(|from_seq| *from_seq == next_seq && self.may_ship());
        self.reader.running_from_seq
    }

    /// Adds a newly read batch to the window and returns the message to send, with its lag set. `full` means that the
    /// feed probably has more.
    pub fn on_read_batch(&mut self, mut message: Message, full: bool, now_ms: u64, now: Duration) -> Ship {
        self.reader.running_from_seq = None;
        self.read_retry_at = None;
        self.reader.linger_until = if full { Duration::ZERO } else { now + self.reader.linger };
        if matches!(self.cause, Some(Cause::FeedUnreadable(_))) {
            self.cause = None;
        }
        // A record that the origin cannot decode has no time.
        if message.oldest_rows_ms == Some(0) {
            message.oldest_rows_ms = Some(self.unread_from_ms());
        }
        // Keep the time when re-read rows were first seen. After a backward clock jump they would otherwise look new.
        let covers = message.ship.first_seq..=message.ship.last_seq;
        if let Some(found) = self.peek.found
            && covers.contains(&found.seq)
        {
            message.seen_at = message.seen_at.min(found.oldest.seen_at);
        }
        let closed_hlc = message.closed_hlc;
        let closed_ms = message.closed_ms;
        let first_seq = message.ship.first_seq;
        let mut ship = message.ship.clone();
        // A read sees committed records slightly before the tablet publishes them.
        self.feed.last_seq = self.feed.last_seq.max(ship.last_seq);
        self.window.push(message);
        self.advance_read_position(closed_hlc, closed_ms, now);
        self.set_lag(&mut ship, now_ms, now);
        debug_assert_eq!(ship.first_seq, first_seq, "the message sent is the one that was read");
        ship
    }

    /// The read found no records.
    pub fn on_read_empty(&mut self, now: Duration) {
        self.reader.running_from_seq = None;
        self.read_retry_at = Some(now + self.settings.ship_linger().max(Duration::from_millis(10)));
    }

    /// The read failed. It is retried after a delay.
    pub fn on_read_failed(&mut self, why: String, now: Duration) {
        self.reader.running_from_seq = None;
        self.read_retry_at = Some(now + Duration::from_millis(self.settings.retry_delay_max_ms));
        self.cause = Some(Cause::FeedUnreadable(why));
    }

    /// The feed was trimmed past records that the peer needs. Halts the stream.
    pub fn on_feed_trimmed(&mut self, first_seq: u64) {
        self.reader.running_from_seq = None;
        let needed_seq = self.window.next_seq();
        self.halt(Cause::FeedTrimmed { needed_seq, first_seq });
    }

    /// Stops shipping for good. The lag is unknown from then on.
    pub fn halt(&mut self, cause: Cause) {
        self.link = Link::Halted(cause);
    }

    /// Handles the peer's response to the message that starts at `first_seq`.
    pub fn on_response(&mut self, first_seq: u64, response: &Shipped, now: Duration) -> Advance {
        if response.applied_seq > self.feed.last_seq {
            // This leader is deposed, or this region was rolled back. The response acknowledges nothing either way.
            let why = format!(
                "it has record {}, but the feed here ends at {}",
                response.applied_seq, self.feed.last_seq
            );
            self.on_send_failed(
                first_seq,
                Cause::Rejected(why),
                now + self.settings.retry_delay(self.failures + 1),
            );
            return Advance::default();
        }
        self.failures = 0;
        self.peer.contact = Contact::Healthy;
        self.peer.clock = Some(PeerClock {
            responded_at_ms: response.responded_at_ms,
            received_at: now,
        });
        self.grow_after_fast_response(first_seq, now);
        self.update_quarantine(first_seq, response);
        self.update_discarded(first_seq, response);
        self.cause = None;
        let sent = self.window.message(first_seq);
        if sent.is_some_and(|(message, _)| response.applied_seq <= message.ship.last_seq) {
            self.peer.probe = Probe::Matched;
        }
        let advance = self.window.succeeded(first_seq);
        if self.window.acked_seq() > 0 {
            self.peer.history = History::Acknowledged;
        }
        self.update_unread(now);
        advance
    }

    /// After a fast response, doubles the batch size or else the window.
    fn grow_after_fast_response(&mut self, first_seq: u64, now: Duration) {
        let soon = self.settings.fast_response_threshold();
        let sent_at = self.window.sent_at(first_seq);
        if sent_at.is_none_or(|at| now.saturating_sub(at) > soon) {
            return;
        }
        let bytes_max = self.settings.ship_bytes_max;
        if self.reader.batch_bytes < bytes_max {
            self.reader.batch_bytes = (self.reader.batch_bytes * 2).min(bytes_max);
        } else {
            self.window.widen()
        }
    }

    /// Handles a failed message, or one with an unknown outcome. It is retried at `retry_at`, which includes jitter.
    pub fn on_send_failed(&mut self, first_seq: u64, cause: Cause, retry_at: Duration) {
        let sent_at = self.window.sent_at(first_seq).unwrap_or(retry_at);
        let failing_since = self.peer.contact.fail(&cause, sent_at);
        let cause = match cause {
            Cause::PeerElecting(why) if retry_at >= failing_since + ELECTION_GRACE => Cause::PeerLeaderless(why),
            other => other,
        };
        let may_be_size_related = cause.may_be_size_related();
        self.cause = Some(cause);
        if !self.window.failed(first_seq, retry_at) {
            return;
        }
        // Messages that were in flight together count as one failure.
        if self.window.in_flight() > 0 {
            return;
        }
        self.failures = self.failures.saturating_add(1);
        if may_be_size_related {
            self.reader.batch_bytes = (self.reader.batch_bytes / 2).max(SHIP_BYTES_MIN);
        }
        let corrupt = matches!(self.cause, Some(Cause::Rejected(_)));
        if corrupt || self.failures >= FAILURES_BEFORE_RESET {
            self.reset_window();
            self.read_retry_at = Some(retry_at);
        }
    }

    /// Discards the unacknowledged messages and frees their memory. They will be read again.
    fn reset_window(&mut self) {
        // The discarded rows are still unapplied, so remember their age.
        if let Some(oldest) = self.window.oldest_rows() {
            let seq = self.window.acked_seq() + 1;
            self.peek.found = Some(FoundRow { seq, oldest });
        }
        self.window.restart();
        // The next batch may end earlier than the discarded ones, leaving older rows unread (INV-43).
        self.reader.through_hlc = self.window.acked_hlc();
        self.reader.through_ms = self.window.acked_ms();
    }

    /// Maps an error to a cause and a retry delay, before jitter.
    ///
    /// Only unreachable peers and permanent rejections back off exponentially. Transient errors (a leader change, a
    /// link being enabled) are always retried soon, because the delay adds to the lag and to the data lost if this
    /// region fails (R23).
    pub fn classify_error(&self, error: &Error) -> (Cause, Duration) {
        let cause = Cause::from_error(error);
        let delay = self.settings.retry_delay(self.failures + 1);
        let delay = match cause.backoff(error) {
            BackoffKind::Short => delay.min(self.settings.transient_retry_delay_max()),
            BackoffKind::Moderate => delay.min(self.settings.busy_retry_delay_max()),
            BackoffKind::Exponential => delay,
        };
        (cause, delay.max(error.delay().unwrap_or_default()))
    }

    /// Handles a peek that found the oldest unread row mutation, or none through `to_seq`.
    pub fn on_peek_done(&mut self, found: Option<(u64, u64)>, to_seq: u64, now: Duration) {
        self.peek.end();
        match found {
            Some((seq, ms)) => {
                let seen_at = self.unread.oldest().map_or(now, |unread| unread.seen_at);
                // An unreadable record has no time.
                let written_ms = Some(if ms == 0 { self.unread_from_ms() } else { ms });
                let oldest = OldestWrite { written_ms, seen_at };
                self.peek.found = Some(FoundRow { seq, oldest });
            }
            None => self.peek.from_seq = self.peek.from_seq.max(to_seq + 1),
        }
    }

    /// Handles a failed peek. The age of the unread rows stays unknown.
    pub fn on_peek_failed(&mut self) {
        self.peek.end();
    }

    /// Handles the outcome of [`Step::Ack`]. After a failure, even an expedited one waits for the interval.
    pub fn on_ack_done(&mut self, written: Option<u64>, now: Duration) {
        self.ack.state = match written {
            Some(_) => AckState::Idle,
            None => AckState::Failed,
        };
        self.ack.ended_at = now;
        self.ack.persisted_seq = self.ack.persisted_seq.max(written.unwrap_or(0));
    }

    /// Sets the delay after a partial batch, and the factor for the acknowledgement interval.
    pub fn set_pace(&mut self, linger: Duration, stretch: u32) {
        self.reader.linger = linger;
        self.ack.stretch = stretch;
    }

    /// Sets the last record that a caller waits for; see [`tidemark_tablet::Tablet::expedite`].
    pub fn set_expedited(&mut self, seq: u64) {
        self.expedited_seq = seq;
    }

    /// Pauses or resumes shipping.
    pub fn set_paused(&mut self, paused: bool) {
        if self.paused() && !paused {
            self.window.retry_now();
            self.read_retry_at = None;
        }
        self.mode = if paused { Mode::Paused } else { Mode::Running };
    }

    /// Sets whether the tablet's applied schema names the peer. Nothing is shipped until it does.
    pub fn set_schema_known(&mut self, is_known: bool) {
        match self.link {
            Link::Halted(_) => {}
            _ if is_known => self.link = Link::Open,
            _ => self.link = Link::AwaitingSchema,
        }
    }

    /// True if the stream may ship, but the peer has acknowledged the whole feed.
    pub fn is_idle(&self) -> bool {
        self.may_ship() && self.window.acked_seq() >= self.feed.last_seq
    }

    /// True while the stream is paused.
    pub fn paused(&self) -> bool {
        self.mode == Mode::Paused
    }

    /// The window of in-flight messages.
    pub fn window(&self) -> &Window {
        &self.window
    }

    /// The last known sequence number of the feed.
    pub fn last_seq(&self) -> u64 {
        self.feed.last_seq
    }

    /// Why the stream is blocked or degraded, if it is.
    pub fn cause(&self) -> Option<Cause> {
        let rows = self.quarantine.held.rows;
        let quarantined = (rows > 0).then_some(Cause::Quarantined(rows));
        match &self.link {
            Link::Halted(cause) => Some(cause.clone()),
            Link::AwaitingSchema => Some(Cause::SchemaPending),
            Link::Open => self.cause.clone().or(quarantined),
        }
    }
}

#[cfg(test)]
mod tests;
