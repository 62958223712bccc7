//! Error types of the public API. Each variant calls for a different reaction from the caller.

use crate::log::LogError;
use tidemark_base::{GroupId, NodeId};

/// An error from opening the host, or from starting, stopping or reconfiguring a group.
#[derive(Debug, Clone, thiserror::Error)]
pub enum ConsensusError {
    /// The settings are invalid.
    #[error("consensus settings: {0}")]
    Settings(String),
    /// The log store failed or rejected the operation.
    #[error(transparent)]
    Log(#[from] LogError),
    /// The replica has stopped, on request or after a local fault.
    #[error("group stopped: {0}")]
    Stopped(String),
    /// The disk is too full to replay the log. Retry when space is available.
    #[error("disk full: {0}")]
    NoSpace(String),
    /// The node already runs this group.
    #[error("{0} is already running on this node")]
    AlreadyRunning(GroupId),
    /// Send the request to the leader instead.
    #[error("not the leader{}", leader.map(|l| format!("; the leader is {l}")).unwrap_or_default())]
    NotLeader {
        /// The leader, if known.
        leader: Option<NodeId>,
    },
    /// The group cannot do this now, for example during another membership change. Retry later.
    #[error("rejected: {0}")]
    Rejected(String),
    /// The operation did not complete, or did not become visible, in time.
    #[error("timed out: {0}")]
    Timeout(String),
    /// The snapshot directory could not be prepared.
    #[error("{0}")]
    Io(String),
}

/// Why a proposal has no result.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// Nothing was proposed. Send the command to the leader.
    #[error("not the leader{}", leader.map(|l| format!("; the leader is {l}")).unwrap_or_default())]
    NotLeader {
        /// The leader, if known.
        leader: Option<NodeId>,
    },
    /// Nothing was proposed: too much is in flight, or the log's disk is full. Retry with backoff.
    #[error("busy: too many proposals in flight, or the log's disk is full")]
    Busy,
    /// The command may or may not take effect, now or later: leadership was lost or the proposal timed out.
    #[error("outcome unknown: {0}")]
    Unknown(String),
    /// Nothing was proposed: the replica has stopped.
    #[error("group stopped: {0}")]
    Stopped(String),
}

/// Why this replica cannot serve a linearizable read.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// Send the read to the leader.
    #[error("not the leader{}", leader.map(|l| format!("; the leader is {l}")).unwrap_or_default())]
    NotLeader {
        /// The leader, if known.
        leader: Option<NodeId>,
    },
    /// No quorum confirmed the leader in time, or too many reads are waiting. Retry.
    #[error("unavailable: {0}")]
    Unavailable(String),
    /// The replica has stopped.
    #[error("group stopped: {0}")]
    Stopped(String),
}

/// Why a message from another node was rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum HandleError {
    /// The group is not running on this node.
    #[error("{0} is not running on this node")]
    UnknownGroup(GroupId),
    /// The body does not decode as its message kind.
    #[error("malformed message: {0}")]
    Malformed(String),
    /// The replica could not process the message.
    #[error("failed: {0}")]
    Failed(String),
}
