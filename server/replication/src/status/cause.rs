//! The reasons why a stream is blocked or degraded, each with a message and a next step for the operator (R19).
//!
//! When you add a cause, also document it in docs/runbooks/link-blocked.md.

use crate::link::location::MOVE_ACTION;
use std::time::Duration;
use tidemark_base::{Error, ErrorKind, Reason};
use tidemark_catalog::{LinkRecord, LinkState, RolledBack, TableRecord};

/// How long a tablet of either region may lack a leader before its stream is BLOCKED instead of CONNECTING. An election
/// takes about a second, and several on a busy machine.
pub const ELECTION_GRACE: Duration = Duration::from_secs(10);

/// Why a stream is blocked or degraded. String payloads hold the underlying error.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Cause {
    /// The peer does not respond or is unavailable.
    PeerUnreachable(String),
    /// The peer responds, but one of its tablets is changing its leader.
    PeerElecting(String),
    /// The peer has been electing for [`ELECTION_GRACE`].
    PeerLeaderless(String),
    /// The TLS handshake fails, and no other address of the peer responds.
    TlsFailed(String),
    /// The peer is applying backpressure.
    PeerBusy(String),
    /// One of the regions refuses the other's certificate, or has not granted it the table (INV-65).
    Denied {
        /// What was refused, and in which region.
        message: String,
        /// How to allow it.
        action: String,
    },
    /// The peer holds the stream back, because a change of retention has not reached both regions in time (INV-98).
    RetentionDiffers {
        /// The difference.
        message: String,
        /// How to resolve it.
        action: String,
    },
    /// The peer has no link with this region for the table.
    LinkMissing(String),
    /// The peer has not finished enabling its side of the link.
    LinkPreparing(String),
    /// The peer has another link or another table of the same name, or has expired the link.
    TableMismatch(String),
    /// Local commit timestamps are too far ahead of the peer's clock (R8).
    ClockQuarantine(String),
    /// The peer's quarantine for the table is full.
    QuarantineFull(String),
    /// This many row mutations are in the peer's quarantine. Other rows are still applied.
    Quarantined(u64),
    /// The peer's release cannot read the batch (INV-119).
    PeerTooOld(String),
    /// The peer rejects the batch, and resending it will not help.
    Rejected(String),
    /// The tablet has not yet applied the schema that names the peer.
    SchemaPending,
    /// The peer has not responded since the stream started.
    AwaitingResponse,
    /// The peer did not respond when it was asked for its families.
    FamiliesUnconfirmed,
    /// Records that the peer needs are no longer in the feed.
    FeedTrimmed {
        /// The next record that the peer needs.
        needed_seq: u64,
        /// The first record in the feed.
        first_seq: u64,
    },
    /// The feed cannot be read.
    FeedUnreadable(String),
    /// One side has lost data that the other has seen (INV-46).
    RolledBack {
        /// The region that was rolled back.
        region: String,
        /// The other region of the link.
        intact: String,
    },
    /// The link has given up its backlog (INV-54).
    Expired {
        /// The region whose backlog was too large.
        region: String,
        /// The region that the backlog was for.
        behind: String,
        /// True if `behind` is the table's primary. The resync should run there, so that its data prevails.
        behind_is_primary: bool,
    },
    /// The node that leads the tablet may belong to a copy of the cluster (INV-45).
    Moved(String),
    /// No node reports that it leads the tablet.
    NoLeader,
    /// The link is still PREPARING in this region.
    EnableUnfinished,
    /// An operator paused shipping.
    Paused,
    /// The stream's task has not updated its status for this many milliseconds.
    Stalled(u64),
}

/// The retry policy after a failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BackoffKind {
    /// For transient errors: the delay stays short, however often the message fails.
    Short,
    /// For a busy peer: long enough to relieve it, short enough not to dominate the lag.
    Moderate,
    /// The delay doubles up to the configured maximum.
    Exponential,
}

impl Cause {
    /// The cause of a link between the regions `here` and `peer` on which `side` was rolled back.
    pub fn rolled_back(side: RolledBack, here: &str, peer: &str) -> Cause {
        let (region, intact) = match side {
            RolledBack::Here => (here.to_owned(), peer.to_owned()),
            RolledBack::Peer => (peer.to_owned(), here.to_owned()),
        };
        Cause::RolledBack { region, intact }
    }

    /// The cause of an expired link between the regions `here` and `peer`.
    pub fn expired(table: &TableRecord, link: &LinkRecord, here: &str, peer: &str) -> Cause {
        let (region, behind) = if matches!(link.state(), LinkState::Expired { by_peer: true, .. }) {
            (peer, here)
        } else {
            (here, peer)
        };
        // A link without a peer table may lead to a rebuilt primary, which has nothing.
        let owner = table
            .owner()
            .filter(|_| table.primary().is_some() && link.peer_table.is_some());
        Cause::Expired {
            region: region.to_owned(),
            behind: behind.to_owned(),
            behind_is_primary: owner.is_some_and(|owner| owner.owner_name == behind),
        }
    }

    /// Classifies the error of a failed message.
    pub fn from_error(error: &Error) -> Cause {
        let message = error.to_string();
        match (error.reason(), error.kind()) {
            (Reason::TlsFailed, _) => Cause::TlsFailed(message),
            (_, ErrorKind::PermissionDenied | ErrorKind::Unauthenticated) => Cause::Denied {
                message: format!("{}: {}", error.reason(), error.message()),
                action: error.next_action().to_owned(),
            },
            (Reason::TableMismatch, ErrorKind::Busy) => Cause::RetentionDiffers {
                message: error.message().to_owned(),
                action: error.next_action().to_owned(),
            },
            (_, ErrorKind::Unsupported) => Cause::PeerTooOld(format!("{}: {}", error.reason(), error.message())),
            (Reason::QuarantineFull, _) => Cause::QuarantineFull(message),
            (Reason::PeerClockAhead, _) => Cause::ClockQuarantine(message),
            (Reason::LinkNotReady, _) => Cause::LinkPreparing(message),
            (Reason::LinkBroken, _) => Cause::TableMismatch(message),
            (Reason::LinkMissing | Reason::PeerNotFound | Reason::TableNotFound, _) => Cause::LinkMissing(message),
            (_, ErrorKind::FailedPrecondition | ErrorKind::NotFound) => Cause::LinkMissing(message),
            (_, ErrorKind::Busy) | (Reason::TabletBehind | Reason::TabletSplit, _) => Cause::PeerBusy(message),
            (Reason::ConnectionLost, _) => Cause::PeerUnreachable(message),
            (_, ErrorKind::NotLeader | ErrorKind::UnknownOutcome) | (Reason::NoLeader | Reason::ReplicaStopped, _) => {
                Cause::PeerElecting(message)
            }
            (_, ErrorKind::Unavailable | ErrorKind::DeadlineExceeded | ErrorKind::StorageFull) => {
                Cause::PeerUnreachable(message)
            }
            _ => Cause::Rejected(message),
        }
    }

    /// The retry policy for `error`, from which this cause was derived.
    pub fn backoff(&self, error: &Error) -> BackoffKind {
        let is_transient = matches!(
            error.reason(),
            Reason::ConnectionLost | Reason::NoLeader | Reason::TabletSplit | Reason::TabletBehind
        );
        match self {
            Cause::LinkPreparing(_) | Cause::PeerElecting(_) => BackoffKind::Short,
            Cause::PeerUnreachable(_) | Cause::PeerBusy(_) if is_transient => BackoffKind::Short,
            Cause::PeerBusy(_) | Cause::RetentionDiffers { .. } => BackoffKind::Moderate,
            _ => BackoffKind::Exponential,
        }
    }

    /// True if a smaller message might have succeeded. A missing link or a full quarantine rejects any size.
    pub fn may_be_size_related(&self) -> bool {
        !matches!(
            self,
            Cause::LinkMissing(_)
                | Cause::Denied { .. }
                | Cause::RetentionDiffers { .. }
                | Cause::LinkPreparing(_)
                | Cause::TableMismatch(_)
                | Cause::ClockQuarantine(_)
                | Cause::TlsFailed(_)
                | Cause::QuarantineFull(_)
        )
    }

    /// True if the cause stops all shipping.
    pub fn blocks(&self) -> bool {
        !matches!(
            self,
            Cause::PeerBusy(_)
                | Cause::PeerElecting(_)
                | Cause::LinkPreparing(_)
                | Cause::Quarantined(_)
                | Cause::AwaitingResponse
                | Cause::FamiliesUnconfirmed
                | Cause::SchemaPending
        )
    }

    /// True if only a resync helps, unless the cause is a passing effect of a change of the link.
    pub fn breaks_link(&self) -> bool {
        matches!(
            self,
            Cause::LinkMissing(_)
                | Cause::TableMismatch(_)
                | Cause::FeedTrimmed { .. }
                | Cause::RolledBack { .. }
                | Cause::Expired { .. }
        )
    }

    /// Describes the cause for an operator.
    pub fn message(&self, peer: &str) -> String {
        match self {
            Cause::PeerUnreachable(why) => format!("{peer} is unreachable or unavailable: {why}"),
            Cause::PeerElecting(why) => format!("a tablet in {peer} is changing its leader: {why}"),
            Cause::PeerLeaderless(why) => {
                let seconds = ELECTION_GRACE.as_secs();
                format!("no leader in {peer} has accepted a batch for over {seconds} s: {why}")
            }
            Cause::TlsFailed(why) => format!("there is no secure connection to {peer}: {why}"),
            Cause::Denied { message, .. } => format!("replication with {peer} is not allowed: {message}"),
            Cause::RetentionDiffers { message, .. } => format!("{peer} holds the stream back: {message}"),
            Cause::PeerBusy(why) => format!("{peer} is busy: {why}"),
            Cause::LinkMissing(why) => format!("{peer} has no link with this region for the table: {why}"),
            Cause::LinkPreparing(why) => format!("{peer} is still enabling replication: {why}"),
            Cause::TableMismatch(why) => {
                format!("the link with {peer} is no longer the one that {peer} has: {why}")
            }
            Cause::ClockQuarantine(why) => format!(
                "clock quarantine: {peer} rejected a batch whose timestamps exceed the maximum clock offset: {why}"
            ),
            Cause::QuarantineFull(why) => format!("the quarantine at {peer} is full: {why}"),
            Cause::Quarantined(rows) => format!("{rows} row mutations of one tablet are in quarantine at {peer}"),
            Cause::PeerTooOld(why) => format!("{peer} runs an older release: {why}"),
            Cause::Rejected(why) => format!("{peer} rejected a batch: {why}"),
            Cause::AwaitingResponse => format!("{peer} has not responded since the stream started"),
            Cause::FamiliesUnconfirmed => format!("{peer} has not confirmed that it has the table's families"),
            Cause::SchemaPending => format!("the tablet has not yet applied the schema that links it to {peer}"),
            Cause::FeedTrimmed { needed_seq, first_seq } => {
                format!("{peer} needs feed record {needed_seq}, but the feed was trimmed and starts at {first_seq}")
            }
            Cause::FeedUnreadable(why) => format!("the feed of this tablet cannot be read: {why}"),
            Cause::RolledBack { region, intact } => {
                format!("{region} was rolled back: it has lost data that it had exchanged with {intact}")
            }
            Cause::Expired { region, behind, .. } => format!(
                "{region} dropped its backlog for {behind}, which exceeded its budget or nearly filled a disk, or \
                 {behind} was rebuilt; neither region ships to the other"
            ),
            Cause::Moved(why) => format!("the link is held: {why}"),
            Cause::NoLeader => "no reachable node leads the tablet".to_owned(),
            Cause::EnableUnfinished => "not all regions of the table have joined its sync round yet".to_owned(),
            Cause::Paused => format!("an operator paused shipping to {peer}; writes are retained in the feed"),
            Cause::Stalled(ms) => format!("the stream is stalled: no status update for {ms} ms"),
        }
    }

    /// The operator's next step; empty if the cause clears by itself.
    pub fn action(&self, table: &str, peer: &str) -> String {
        match self {
            Cause::PeerUnreachable(_) => format!(
                "check the network and {peer}'s nodes; writes are retained and shipping resumes automatically; if \
                 {peer} was rebuilt with empty disks: tidemark replication resync {table} --peer {peer}"
            ),
            Cause::TlsFailed(_) => format!(
                "check the certificates and CA files here and in {peer} with tidemark cert show; writes are retained \
                 and shipping resumes automatically"
            ),
            Cause::Denied { action, .. } => format!("{action}; writes are retained and shipping resumes automatically"),
            Cause::RetentionDiffers { action, .. } => action.clone(),
            Cause::PeerBusy(_) | Cause::PeerElecting(_) | Cause::SchemaPending => String::new(),
            Cause::PeerLeaderless(_) => format!(
                "run in region {peer}: tidemark cluster health; writes are retained and shipping resumes automatically"
            ),
            Cause::AwaitingResponse | Cause::FamiliesUnconfirmed => {
                format!("if this persists, check the network, {peer}'s nodes and this region: tidemark cluster status")
            }
            Cause::TableMismatch(_) => format!(
                "if this persists, run in the region that has all the data: tidemark replication resync {table} --peer \
                 NAME --yes"
            ),
            Cause::LinkPreparing(_) => {
                format!("if this persists, run in region {peer}: tidemark replication status {table}")
            }
            Cause::LinkMissing(_) => format!(
                "if this persists, restore the link: tidemark replication resync {table} --peer {peer} --yes; or \
                 remove it: tidemark replication disable {table} --peer {peer} --local-only"
            ),
            Cause::ClockQuarantine(_) => {
                format!("synchronize the clocks of both regions (NTP); shipping to {peer} resumes automatically")
            }
            Cause::QuarantineFull(_) | Cause::Quarantined(_) => format!(
                "the rows are applied automatically when their family reaches {peer}; if this persists, resolve the \
                 warning of this link, or run in region {peer}: tidemark review list {table} --kind quarantine"
            ),
            Cause::PeerTooOld(_) => {
                format!("upgrade and finalize {peer}; writes are retained and shipping resumes automatically")
            }
            Cause::Rejected(_) => format!("check {peer}'s node logs, and that both regions run compatible releases"),
            Cause::RolledBack { region, intact } => format!(
                "move the clients of {table} to {intact}, and run in region {intact}: tidemark replication resync \
                 {table} --peer {region} --yes"
            ),
            Cause::Expired {
                region,
                behind,
                behind_is_primary,
            } => {
                let (at, other) = if *behind_is_primary {
                    (behind, region)
                } else {
                    (region, behind)
                };
                format!("when both regions are up, run in {at}: tidemark replication resync {table} --peer {other}")
            }
            Cause::Moved(_) => MOVE_ACTION.to_owned(),
            Cause::FeedTrimmed { .. } => format!(
                "do not rely on {peer}'s copy of this table; replace the link: tidemark replication disable {table} \
                 --peer {peer}, then tidemark replication resync {table} --peer {peer} --yes"
            ),
            Cause::FeedUnreadable(_) => {
                "check the leader node's disk and log; restart that node to transfer leadership".to_owned()
            }
            Cause::NoLeader => "check that a majority of the tablet's nodes is up: tidemark cluster status".to_owned(),
            Cause::EnableUnfinished => format!(
                "if this persists, check that all regions of the table are up; to cancel: tidemark replication disable \
                 {table} --peer {peer}"
            ),
            Cause::Paused => format!("tidemark replication resume {table} --peer {peer}"),
            Cause::Stalled(_) => "check the load on the node that leads the tablet".to_owned(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_are_classified_by_reason_first() {
        let unavailable = |reason: Reason| Error::unavailable(reason, "m", Duration::from_secs(1));
        assert!(matches!(
            Cause::from_error(&unavailable(Reason::QuarantineFull)),
            Cause::QuarantineFull(_)
        ));
        assert!(matches!(
            Cause::from_error(&unavailable(Reason::TabletBehind)),
            Cause::PeerBusy(_)
        ));
        let down = Cause::from_error(&unavailable(Reason::PeerUnreachable));
        assert!(matches!(down, Cause::PeerUnreachable(_)) && down.blocks());
        let reset = Cause::from_error(&Error::new(ErrorKind::UnknownOutcome, Reason::ConnectionLost, "m"));
        assert!(reset.blocks() && reset.action("t", "west").contains("check the network"));
        let missing = Cause::from_error(&Error::new(ErrorKind::FailedPrecondition, Reason::LinkMissing, "m"));
        assert!(missing.action("t", "west").contains("replication resync t --peer west"));
        assert!(matches!(
            Cause::from_error(&Error::invalid(Reason::MessageMalformed, "m")),
            Cause::Rejected(_)
        ));
        let stale = Cause::from_error(&Error::new(ErrorKind::FailedPrecondition, Reason::LinkBroken, "m"));
        assert!(matches!(stale, Cause::TableMismatch(_)) && stale.blocks());
    }

    #[test]
    fn transient_errors_get_a_short_backoff() {
        let backoff = |kind, reason: Reason| {
            let error = Error::new(kind, reason, "m");
            Cause::from_error(&error).backoff(&error)
        };
        for (kind, reason) in [
            (ErrorKind::NotLeader, Reason::NotLeader),
            (ErrorKind::Unavailable, Reason::NoLeader),
            (ErrorKind::UnknownOutcome, Reason::UnknownOutcome),
            (ErrorKind::UnknownOutcome, Reason::ConnectionLost),
            (ErrorKind::Unavailable, Reason::ReplicaStopped),
            (ErrorKind::Unavailable, Reason::TabletBehind),
            (ErrorKind::FailedPrecondition, Reason::LinkNotReady),
        ] {
            assert_eq!(backoff(kind, reason), BackoffKind::Short, "{reason}");
        }
        assert_eq!(backoff(ErrorKind::Busy, Reason::NodeBusy), BackoffKind::Moderate);
        for (kind, reason) in [
            (ErrorKind::Unavailable, Reason::PeerUnreachable),
            (ErrorKind::DeadlineExceeded, Reason::Interrupted),
            (ErrorKind::StorageFull, Reason::DiskFull),
            (ErrorKind::FailedPrecondition, Reason::LinkMissing),
            (ErrorKind::FailedPrecondition, Reason::LinkBroken),
            (ErrorKind::Unavailable, Reason::QuarantineFull),
        ] {
            assert_eq!(backoff(kind, reason), BackoffKind::Exponential, "{reason}");
        }
    }
}
