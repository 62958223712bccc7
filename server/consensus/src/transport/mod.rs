//! [`Transport`], the request-response interface for Raft messages between nodes, and the message kinds.
//!
//! The implementation owns addresses and connections. Messages between two nodes may be reordered; correctness never
//! depends on their order.

pub(crate) mod wire;

use bytes::Bytes;
use futures::future::BoxFuture;
use std::time::Duration;
use tidemark_base::{GroupId, NodeId};

/// The type of a message. The codes never change meaning.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum MessageKind {
    /// Entries, a heartbeat, or a commit index, from a leader.
    Append = 1,
    /// A candidate requests a vote.
    Vote = 2,
    /// A replica checks whether it would be granted a vote, without changing any term.
    PreVote = 3,
    /// A leader transfers its leadership.
    TransferLeader = 4,
    /// A leader starts a snapshot transfer.
    SnapshotBegin = 5,
    /// A chunk of one snapshot file.
    SnapshotChunk = 6,
    /// All chunks were sent: verify and install the snapshot.
    SnapshotEnd = 7,
    /// A leader requests that a follower quiesce.
    Quiesce = 8,
    /// A quiescent follower has woken and wakes its leader.
    Wake = 9,
    /// A node with leaders reports that it is live. It belongs to no group.
    CoalescedHeartbeat = 10,
    /// Checks the leadership of several groups against the receiver's stored votes. It belongs to no group.
    VoteCheck = 11,
    /// A leader asks whether a follower can receive a snapshot now.
    SnapshotOffer = 12,
    /// A follower asks the leader up to which index all members have the log, or whether it still leads.
    ReplicatedIndex = 13,
    /// A follower asks the leader to confirm its leadership and return the commit index.
    ReadIndex = 14,
}

impl MessageKind {
    /// All kinds, for tests and registries.
    pub const ALL: [MessageKind; 14] = [
        MessageKind::Append,
        MessageKind::Vote,
        MessageKind::PreVote,
        MessageKind::TransferLeader,
        MessageKind::SnapshotBegin,
        MessageKind::SnapshotChunk,
        MessageKind::SnapshotEnd,
        MessageKind::Quiesce,
        MessageKind::Wake,
        MessageKind::CoalescedHeartbeat,
        MessageKind::VoteCheck,
        MessageKind::SnapshotOffer,
        MessageKind::ReplicatedIndex,
        MessageKind::ReadIndex,
    ];

    /// The code on the wire.
    pub fn code(self) -> u8 {
        self as u8
    }

    /// The kind with this code, or `None` for an unknown code.
    pub fn from_code(code: u8) -> Option<MessageKind> {
        Self::ALL.into_iter().find(|kind| kind.code() == code)
    }
}

/// One request between two replicas of a group.
#[derive(Clone, Debug)]
pub struct RaftMessage {
    /// The target group.
    pub group: GroupId,
    /// The type of the body.
    pub kind: MessageKind,
    /// Encoded by this crate. At most about `append_bytes_max` (1 MiB) plus one entry, or one snapshot chunk.
    pub body: Bytes,
}

/// Why a request got no response.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TransportError {
    /// No connection. The sender backs off before it retries.
    #[error("unreachable: {0}")]
    Unreachable(String),
    /// No response in time. The message may or may not have been processed.
    #[error("timed out")]
    Timeout,
    /// The receiver rejected the message: unknown group, malformed body, or a failure in handling it.
    #[error("rejected: {0}")]
    Rejected(String),
}

/// Sends a request to a node and returns its response. Implementations must enforce the timeout.
pub trait Transport: Send + Sync + 'static {
    /// Sends one message. The returned future may be dropped at any time.
    fn send(
        &self,
        target: NodeId,
        message: RaftMessage,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Bytes, TransportError>>;

    /// What slow links or busy nodes currently add to one Raft operation: three of the slowest recent round trips. A
    /// timeout that must stay short on a healthy network adds it (INV-194).
    fn slack(&self) -> Duration {
        Duration::ZERO
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn message_codes_are_stable() {
        let codes: Vec<u8> = MessageKind::ALL.into_iter().map(MessageKind::code).collect();
        assert_eq!(codes, [1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14]);
        assert_eq!(MessageKind::from_code(3), Some(MessageKind::PreVote));
        assert_eq!(MessageKind::from_code(0), None);
        assert_eq!(MessageKind::from_code(15), None);
    }
}
