//! The parts of [`super::StreamCore`]'s state. Each enum changes independently of the others.
//!
//! ```text
//! Link        AwaitingSchema <──> Open, and either of them ──> Halted
//! Mode        Running <──> Paused
//! History     Fresh ──> Acknowledged
//! Probe       Probing ──> Matched
//! Contact     Healthy ──> Failing ──> Unlinked; a response leads back to Healthy
//! AckState    Idle or Failed ──> Running ──> Idle or Failed
//! PeekState   NotStarted ──> Running <──> Ended
//! ```

use crate::status::cause::Cause;
use crate::status::lag::OldestWrite;
use std::time::Duration;
use tidemark_base::Hlc;
use tidemark_tablet::PeerQuarantine;

/// Whether the link lets the stream ship.
#[derive(Debug)]
pub(super) enum Link {
    /// The tablet's applied schema does not name the peer.
    AwaitingSchema,
    /// The stream ships unless it is paused.
    Open,
    /// The stream has met a failure that retrying cannot fix. It never leaves this state.
    Halted(Cause),
}

/// What the operator has asked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mode {
    Running,
    Paused,
}

/// What the stream knows about the end of the feed.
#[derive(Debug)]
pub(super) struct Feed {
    /// The last record in the feed.
    pub(super) last_seq: u64,
    /// The last record that carries rows.
    pub(super) last_rows_seq: u64,
    /// When the stream last looked at the end of the feed.
    pub(super) seen_at: Option<Duration>,
}

/// The progress and the pace of reading the feed.
#[derive(Debug)]
pub(super) struct Reader {
    /// The first sequence number of the read in progress.
    pub(super) running_from_seq: Option<u64>,
    /// The HLC time through which the feed has been read.
    pub(super) through_hlc: Hlc,
    /// When the last record that was read was written; 0 if this stream has read none.
    pub(super) through_ms: u64,
    /// The current limit on the size of a batch.
    pub(super) batch_bytes: usize,
    /// The delay after a partial batch; see [`crate::ship::pace`].
    pub(super) linger: Duration,
    /// When the current delay ends.
    pub(super) linger_until: Duration,
}

/// What the stream knows about the age of the rows that it has not read yet.
#[derive(Clone, Copy, Debug)]
pub(super) enum Unread {
    /// The stream has read every row.
    Nothing,
    /// The stream saw the rows appear, or has read the record before them.
    Dated(OldestWrite),
    /// The rows predate this stream, so the value is only a bound on their age.
    Undated(OldestWrite),
}

impl Unread {
    /// Returns the bound on the age of the unread rows, if there are any.
    pub(super) fn oldest(self) -> Option<OldestWrite> {
        match self {
            Unread::Nothing => None,
            Unread::Dated(oldest) | Unread::Undated(oldest) => Some(oldest),
        }
    }
}

/// The search for the oldest unread row, which dates the lag while the stream cannot read.
#[derive(Debug, Default)]
pub(super) struct Peek {
    pub(super) state: PeekState,
    /// Where the next peek starts: earlier records have no rows or are already accounted for.
    pub(super) from_seq: u64,
    pub(super) found: Option<FoundRow>,
}

/// The progress of the latest peek.
#[derive(Clone, Copy, Debug, Default)]
pub(super) enum PeekState {
    #[default]
    NotStarted,
    Running {
        started_at: Duration,
    },
    Ended {
        started_at: Duration,
    },
}

impl Peek {
    /// Records that the running peek has succeeded or failed.
    pub(super) fn end(&mut self) {
        if let PeekState::Running { started_at } = self.state {
            self.state = PeekState::Ended { started_at };
        }
    }
}

/// The oldest row that a peek has found, or that a reset of the window has discarded.
#[derive(Clone, Copy, Debug)]
pub(super) struct FoundRow {
    pub(super) seq: u64,
    pub(super) oldest: OldestWrite,
}

/// The persisting of the peer's acknowledged position in the tablet.
#[derive(Debug)]
pub(super) struct Ack {
    pub(super) state: AckState,
    /// The position that the tablet has persisted.
    pub(super) persisted_seq: u64,
    /// When the last attempt ended, or else when the stream started.
    pub(super) ended_at: Duration,
    /// The factor for the acknowledgement interval.
    pub(super) stretch: u32,
}

/// The progress of the latest attempt to persist the position.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AckState {
    Idle,
    Running,
    /// The attempt has failed, so a waiting caller does not bring the next attempt forward.
    Failed,
}

/// What the peer's responses and failures have shown.
#[derive(Debug)]
pub(super) struct Peer {
    pub(super) history: History,
    pub(super) probe: Probe,
    pub(super) contact: Contact,
    /// This is `None` until the peer has responded.
    pub(super) clock: Option<PeerClock>,
    pub(super) discarded: Option<Discarded>,
}

/// Whether the peer has ever acknowledged a record, to this stream or to a predecessor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum History {
    /// The peer has acknowledged nothing, so a feed that starts late has no gap.
    Fresh,
    Acknowledged,
}

/// Whether the stream has ruled out that the peer is ahead of it (INV-46).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Probe {
    /// Only one message is in flight. A later message could move the peer's cursor past the evidence of a rollback.
    Probing,
    /// A response has shown that the peer has nothing beyond what this stream sent.
    Matched,
}

/// What has happened to the messages since the peer's last response.
#[derive(Clone, Copy, Debug)]
pub(super) enum Contact {
    /// No message has failed.
    Healthy,
    /// Messages have failed. The stream sent the first of them at `since`.
    Failing { since: Duration },
    /// In one of those failures, the peer did not recognize the link. The peer may have lost the table.
    Unlinked { since: Duration },
}

impl Contact {
    /// Records the failure of a message. Returns when the stream sent the first message that failed.
    pub(super) fn fail(&mut self, cause: &Cause, sent_at: Duration) -> Duration {
        let since = match *self {
            Contact::Healthy => sent_at,
            Contact::Failing { since } | Contact::Unlinked { since } => since,
        };
        if self.is_unlinked() || matches!(cause, Cause::LinkMissing(_) | Cause::TableMismatch(_)) {
            *self = Contact::Unlinked { since };
        } else {
            *self = Contact::Failing { since };
        }
        since
    }

    pub(super) fn is_unlinked(self) -> bool {
        matches!(self, Contact::Unlinked { .. })
    }
}

/// The peer's clock in its last response.
#[derive(Clone, Copy, Debug)]
pub(super) struct PeerClock {
    pub(super) responded_at_ms: u64,
    /// When the response arrived, on the local monotonic clock.
    pub(super) received_at: Duration,
}

/// The peer's report that it may have discarded acknowledged rows.
#[derive(Clone, Copy, Debug)]
pub(super) struct Discarded {
    /// See [`crate::protocol::Shipped::discarded_ms`].
    pub(super) through_ms: u64,
    /// The end of the feed when a response last had such a report.
    pub(super) feed_seq: u64,
}

/// What the stream knows about its rows in the peer's quarantine.
#[derive(Debug)]
pub(super) struct Quarantine {
    pub(super) held: PeerQuarantine,
    /// Records through this one may be quarantined. A response that covers them all replaces `held`.
    pub(super) through_seq: u64,
    /// When the last record was written that the peer acknowledged with an empty quarantine; 0 if unknown.
    pub(super) complete_ms: u64,
}
