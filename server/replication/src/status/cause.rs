//! Why a stream does not simply flow, in words for an operator, with the next step (R19).
//!
//! A new cause needs: its words and its action here, and its row in docs/operations/replication.md.

use tidemark_base::{Error, ErrorKind, Reason};

/// See the module.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Cause {
    /// No answer from the peer, or it is not able to serve.
    PeerUnreachable(String),
    /// The peer is reached, and tells us to wait.
    PeerBusy(String),
    /// The peer has no link with us for this table (yet, or any more).
    LinkMissing(String),
    /// The peer has begun to make its link with us and has not finished.
    LinkPreparing(String),
    /// The peer's link is with another table of that name than ours, or the other way round: one was created again.
    OtherTable(String),
    /// Our stamps are too far ahead of the peer's clock (R8).
    ClockQuarantine(String),
    /// The peer's quarantine for the table is full.
    QuarantineFull(String),
    /// Row mutations wait in the peer's quarantine; the rest flows.
    Quarantined(u64),
    /// The peer rejects what we ship, and a repeat will not help.
    Rejected(String),
    /// The tablet has not yet learned that it has this peer.
    SchemaPending,
    /// Records that the peer needs are no longer in the feed.
    FeedTrimmed {
        /// What the peer needs.
        wanted_seq: u64,
        /// What is still there.
        first_seq: u64,
    },
    /// The feed cannot be read.
    FeedUnreadable(String),
    /// The peer says that it has more than was ever written here: this region lost data, or a number is used twice.
    PeerAhead {
        /// What the peer has.
        applied_seq: u64,
        /// What was written.
        last_seq: u64,
    },
    /// The peer no longer has what it acknowledged earlier.
    PeerBehind {
        /// What the peer has.
        applied_seq: u64,
        /// What it had acknowledged.
        acked_seq: u64,
    },
    /// No node reports that it leads the tablet.
    NoLeader,
    /// Switching on was begun and not finished.
    EnableUnfinished,
    /// An operator stopped shipping.
    Paused,
    /// The stream's task has not shown itself for that long.
    Stalled(u64),
}

/// How a stream asks again after a failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pace {
    /// The cause passes within a moment: soon, however often it failed.
    Soon,
    /// The peer has too much to do: not too often, and not so rarely that the pause is what one waits for.
    Gentle,
    /// Ever more rarely, up to the greatest delay.
    Rarer,
}

impl Cause {
    /// Reads the error that a message met.
    pub fn from_error(error: &Error) -> Cause {
        let message = error.to_string();
        match (error.reason(), error.kind()) {
            (Reason::QuarantineFull, _) => Cause::QuarantineFull(message),
            (Reason::PeerClockAhead, _) => Cause::ClockQuarantine(message),
            (Reason::LinkPreparing, _) => Cause::LinkPreparing(message),
            (Reason::LinkStale, _) => Cause::OtherTable(message),
            (Reason::LinkMissing | Reason::PeerNotFound | Reason::PeerMismatch | Reason::TableNotFound, _) => {
                Cause::LinkMissing(message)
            }
            (_, ErrorKind::FailedPrecondition | ErrorKind::NotFound) => Cause::LinkMissing(message),
            (_, ErrorKind::Busy) | (Reason::StreamWindow | Reason::PeerNotLinked, _) => Cause::PeerBusy(message),
            (
                _,
                ErrorKind::Unavailable
                | ErrorKind::NotLeader
                | ErrorKind::UnknownOutcome
                | ErrorKind::DeadlineExceeded
                | ErrorKind::StorageFull,
            ) => Cause::PeerUnreachable(message),
            _ => Cause::Rejected(message),
        }
    }

    /// How soon to ask again what met this error.
    pub fn pace(&self, error: &Error) -> Pace {
        let moment = matches!(error.kind(), ErrorKind::NotLeader | ErrorKind::UnknownOutcome)
            || matches!(
                error.reason(),
                Reason::NoLeader
                    | Reason::LeaderMoved
                    | Reason::TabletStopped
                    | Reason::SchemaPending
                    | Reason::StreamWindow
                    | Reason::PeerNotLinked
            );
        match self {
            Cause::LinkPreparing(_) => Pace::Soon,
            Cause::PeerUnreachable(_) | Cause::PeerBusy(_) if moment => Pace::Soon,
            Cause::PeerBusy(_) => Pace::Gentle,
            _ => Pace::Rarer,
        }
    }

    /// True if a smaller message might have come through. Who has no link, or no room for rows aside, rejects any.
    pub fn may_be_size(&self) -> bool {
        !matches!(
            self,
            Cause::LinkMissing(_)
                | Cause::LinkPreparing(_)
                | Cause::OtherTable(_)
                | Cause::ClockQuarantine(_)
                | Cause::QuarantineFull(_)
        )
    }

    /// True if nothing flows because of it.
    pub fn blocks(&self) -> bool {
        !matches!(
            self,
            Cause::PeerBusy(_) | Cause::Quarantined(_) | Cause::SchemaPending | Cause::PeerBehind { .. }
        )
    }

    /// Why, in a sentence.
    pub fn words(&self, peer: &str) -> String {
        match self {
            Cause::PeerUnreachable(why) => format!("{peer} does not take what is shipped: {why}"),
            Cause::PeerBusy(why) => format!("{peer} asks to wait: {why}"),
            Cause::LinkMissing(why) => format!("{peer} has no link with this region for the table: {why}"),
            Cause::LinkPreparing(why) => format!("{peer} is switching replication on: {why}"),
            Cause::OtherTable(why) => format!("{peer} replicates another table of that name: {why}"),
            Cause::ClockQuarantine(why) => format!("clock quarantine: {peer} rejects stamps from its future: {why}"),
            Cause::QuarantineFull(why) => format!("the quarantine at {peer} is full: {why}"),
            Cause::Quarantined(rows) => format!("{rows} row mutations wait in the quarantine at {peer}"),
            Cause::Rejected(why) => format!("{peer} rejects what is shipped: {why}"),
            Cause::SchemaPending => "the tablet has not yet taken over the schema that names the peer".to_owned(),
            Cause::FeedTrimmed { wanted_seq, first_seq } => {
                format!("{peer} needs feed record {wanted_seq}, but the feed begins at {first_seq}")
            }
            Cause::FeedUnreadable(why) => format!("the feed of this tablet cannot be read: {why}"),
            Cause::PeerAhead { applied_seq, last_seq } => format!(
                "{peer} says that it has record {applied_seq} of this stream, but only {last_seq} were written here"
            ),
            Cause::PeerBehind { applied_seq, acked_seq } => {
                format!("{peer} had acknowledged record {acked_seq} of this stream and now has only {applied_seq}")
            }
            Cause::NoLeader => "no node reports that it leads the tablet".to_owned(),
            Cause::EnableUnfinished => "switching replication on was begun and not finished".to_owned(),
            Cause::Paused => format!("shipping to {peer} was paused by an operator; the feed is kept"),
            Cause::Stalled(ms) => format!("the stream has not shown itself for {ms} ms"),
        }
    }

    /// What to do, in words; empty where waiting is all.
    pub fn action(&self, table: &str, peer: &str) -> String {
        match self {
            Cause::PeerUnreachable(_) => {
                format!("check {peer}'s nodes and the network; shipping resumes by itself, the feed is kept meanwhile")
            }
            Cause::PeerBusy(_) | Cause::SchemaPending => String::new(),
            Cause::OtherTable(_) => format!(
                "one of the two was dropped and created again; in both regions: tidemark replication disable {table} --peer \
                 NAME --local-only; then, with both tables empty, enable again"
            ),
            Cause::LinkPreparing(_) => {
                format!("if it stays, finish it in region {peer}: tidemark replication enable {table} --peer NAME")
            }
            Cause::LinkMissing(_) => format!(
                "if it stays, this link is over: tidemark replication disable {table} --peer {peer} --local-only; then, with both \
                 tables empty: tidemark replication enable {table} --peer {peer}"
            ),
            Cause::ClockQuarantine(_) => {
                format!("set the clocks of both regions right (NTP); the stream to {peer} resumes by itself")
            }
            // Not `table alter --add-family` there: such a family would have other limits than ours, and the regions other contents.
            Cause::QuarantineFull(_) | Cause::Quarantined(_) => format!(
                "give {peer} the families that it lacks: tidemark replication enable {table} --peer {peer}; the rows are then \
                 applied by themselves"
            ),
            Cause::Rejected(_) => format!("compare the releases of both regions; see the log of {peer}'s nodes"),
            Cause::FeedTrimmed { .. } | Cause::PeerBehind { .. } | Cause::PeerAhead { .. } => format!(
                "do not rely on {peer} for this table until it is built anew: disable replication, and see \
                 docs/operations/replication.md"
            ),
            Cause::FeedUnreadable(_) => {
                "check this node's disk and log; hand the tablet to another replica by restarting the node".to_owned()
            }
            Cause::NoLeader => "check that a majority of the tablet's nodes is up: tidemark cluster status".to_owned(),
            Cause::EnableUnfinished => format!(
                "repeat: tidemark replication enable {table} --peer {peer}, or undo: tidemark replication disable \
                 {table} --peer {peer}"
            ),
            Cause::Paused => format!("tidemark replication resume {table} --peer {peer}"),
            Cause::Stalled(_) => "look at the load of the node that leads the tablet".to_owned(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn errors_are_read_by_reason_first() {
        let unavailable = |reason: Reason| Error::unavailable(reason, "m", Duration::from_secs(1));
        assert!(matches!(
            Cause::from_error(&unavailable(Reason::QuarantineFull)),
            Cause::QuarantineFull(_)
        ));
        assert!(matches!(
            Cause::from_error(&unavailable(Reason::StreamWindow)),
            Cause::PeerBusy(_)
        ));
        let down = Cause::from_error(&unavailable(Reason::PeerUnreachable));
        assert!(matches!(down, Cause::PeerUnreachable(_)) && down.blocks());
        let missing = Cause::from_error(&Error::new(ErrorKind::FailedPrecondition, Reason::LinkMissing, "m"));
        assert!(missing.action("t", "west").contains("replication enable t --peer west"));
        assert!(matches!(
            Cause::from_error(&Error::invalid(Reason::ShipBatchCorrupt, "m")),
            Cause::Rejected(_)
        ));
        let stale = Cause::from_error(&Error::new(ErrorKind::FailedPrecondition, Reason::LinkStale, "m"));
        assert!(matches!(stale, Cause::OtherTable(_)) && stale.blocks());
    }

    #[test]
    fn what_passes_within_a_moment_is_asked_for_again_soon() {
        let pace = |kind, reason: Reason| {
            let error = Error::new(kind, reason, "m");
            Cause::from_error(&error).pace(&error)
        };
        for (kind, reason) in [
            (ErrorKind::NotLeader, Reason::NotLeader),
            (ErrorKind::Unavailable, Reason::NoLeader),
            (ErrorKind::UnknownOutcome, Reason::UnknownOutcome),
            (ErrorKind::Unavailable, Reason::PeerNotLinked),
            (ErrorKind::Unavailable, Reason::StreamWindow),
            (ErrorKind::FailedPrecondition, Reason::LinkPreparing),
        ] {
            assert_eq!(pace(kind, reason), Pace::Soon, "{reason}");
        }
        assert_eq!(pace(ErrorKind::Busy, Reason::ReceiverBusy), Pace::Gentle);
        for (kind, reason) in [
            (ErrorKind::Unavailable, Reason::PeerUnreachable),
            (ErrorKind::DeadlineExceeded, Reason::ShipTimeout),
            (ErrorKind::StorageFull, Reason::DiskFull),
            (ErrorKind::FailedPrecondition, Reason::LinkMissing),
            (ErrorKind::FailedPrecondition, Reason::LinkStale),
            (ErrorKind::Unavailable, Reason::QuarantineFull),
        ] {
            assert_eq!(pace(kind, reason), Pace::Rarer, "{reason}");
        }
    }
}
