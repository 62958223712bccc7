//! Public data types: log positions, votes, entries, applied state, roles and group status.
//!
//! None of them depends on openraft. Positions and applied states have a compact binary encoding, which state machines
//! store verbatim next to their own data:
//!
//! ```text
//! position      := term u64 | leader u64 | index u64                          24 bytes, little endian
//! applied state := version u8 = 1 | flags u8 | [position] | [position | len u32 | membership bytes]
//!                  flags bit 0: something was applied; bit 1: a membership is known
//! ```

use crate::codec;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::fmt;
use tidemark_base::codec::{Malformed, Reader};
use tidemark_base::{GroupId, NodeId};

/// The position of an entry in its group's log.
///
/// The derived order (term, leader, index) is the one by which Raft compares logs. It includes the leader because two
/// nodes may lead in the same term number when elections collide, and the entries of only one can be committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LogPosition {
    /// Term in which the entry was proposed.
    pub term: u64,
    /// Node that proposed it.
    pub leader: NodeId,
    /// Index in the log, consecutive from 0 (the group's first membership).
    pub index: u64,
}

impl LogPosition {
    /// Length of the encoding in bytes.
    pub const ENCODED_LEN: usize = 24;

    /// Encodes the position as `term u64 | leader u64 | index u64`, little endian.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(Self::ENCODED_LEN);
        codec::put_position(&mut out, self);
        out
    }

    /// Decodes exactly one position.
    pub fn decode(bytes: &[u8]) -> Result<LogPosition, Malformed> {
        let mut reader = Reader::new(bytes);
        let position = codec::read_position(&mut reader)?;
        codec::finish(reader)?;
        Ok(position)
    }
}

impl fmt::Display for LogPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}/{}", self.term, self.leader, self.index)
    }
}

/// A replica's persistent Raft vote: its term and the node that it voted for or follows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Vote {
    /// The term.
    pub term: u64,
    /// The candidate voted for, or the leader.
    pub node: NodeId,
    /// A quorum granted the vote, so `node` is the leader.
    pub committed: bool,
}

impl Vote {
    /// Returns the same vote without the claim that `node` leads.
    pub(crate) fn uncommitted(self) -> Vote {
        Vote {
            committed: false,
            ..self
        }
    }
}

/// The content of an entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Payload {
    /// Proposed by a new leader to commit the entries of earlier terms.
    Blank,
    /// Opaque bytes of the layer above.
    Command(Bytes),
    /// The group's members, encoded by this crate. The state machine stores the last one verbatim.
    Membership(Bytes),
}

impl Payload {
    /// Length of the payload in bytes, without headers.
    pub fn len(&self) -> usize {
        match self {
            Payload::Blank => 0,
            Payload::Command(bytes) | Payload::Membership(bytes) => bytes.len(),
        }
    }

    /// True for a blank entry or an empty command.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

/// One entry of a group's log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The entry's position in the log.
    pub position: LogPosition,
    /// The entry's content.
    pub payload: Payload,
}

/// A state machine's last applied entry and last applied membership.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AppliedState {
    /// The last entry whose effect is part of the state; `None` in a new replica.
    pub position: Option<LogPosition>,
    /// The last membership applied, verbatim, with the position of its entry.
    pub membership: Option<(LogPosition, Bytes)>,
}

const APPLIED_STATE_VERSION: u8 = 1;

impl AppliedState {
    /// Encodes the state as a version byte, a flags byte, and the fields that are present.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = vec![APPLIED_STATE_VERSION];
        out.push(u8::from(self.position.is_some()) | u8::from(self.membership.is_some()) << 1);
        if let Some(position) = &self.position {
            codec::put_position(&mut out, position);
        }
        if let Some((position, bytes)) = &self.membership {
            codec::put_position(&mut out, position);
            codec::put_bytes(&mut out, bytes);
        }
        out
    }

    /// Decodes exactly one applied state.
    pub fn decode(bytes: &[u8]) -> Result<AppliedState, Malformed> {
        let mut reader = Reader::new(bytes);
        if reader.u8()? != APPLIED_STATE_VERSION {
            return Err(Malformed::NEWER);
        }
        let flags = reader.u8()?;
        if flags > 3 {
            return Err(Malformed("applied state flags"));
        }
        let position = codec::read_position_if(&mut reader, flags & 1 != 0)?;
        let membership = match codec::read_position_if(&mut reader, flags & 2 != 0)? {
            Some(position) => Some((position, Bytes::copy_from_slice(codec::read_bytes(&mut reader)?))),
            None => None,
        };
        codec::finish(reader)?;
        Ok(AppliedState { position, membership })
    }
}

/// A proposal that was committed and applied on the leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Proposed {
    /// Where it was committed.
    pub position: LogPosition,
    /// The state machine's response.
    pub response: Bytes,
}

/// A replica's current Raft role.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// Proposes and replicates.
    Leader,
    /// Votes and follows.
    Follower,
    /// Requests votes.
    Candidate,
    /// Replicates without voting. Also a replica that is not a member yet.
    Learner,
}

/// A point-in-time view of a replica, for routing, placement, health checks and inspection. An index is `None` if there
/// is no such entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupStatus {
    /// The group.
    pub group: GroupId,
    /// This node.
    pub node: NodeId,
    /// This replica's role.
    pub role: Role,
    /// The leader as known to this replica.
    pub leader: Option<NodeId>,
    /// This node is the leader and has applied every entry of earlier terms (its own blank entry is applied). Only then
    /// may it assign commit timestamps, which must exceed those of all earlier writes.
    pub leader_ready: bool,
    /// The current term.
    pub term: u64,
    /// Last entry in the log, flushed or not.
    pub last_index: Option<u64>,
    /// Last entry known to be committed.
    pub committed_index: Option<u64>,
    /// Last entry applied by the state machine.
    pub applied_index: Option<u64>,
    /// Last entry that survives without the log.
    pub durable_index: Option<u64>,
    /// Last entry that a snapshot could replace.
    pub snapshot_index: Option<u64>,
    /// Last entry removed from the log.
    pub purged_index: Option<u64>,
    /// The voting members, ascending. During a membership change, the union of the old and new voters.
    pub voters: Vec<NodeId>,
    /// The non-voting members, ascending.
    pub learners: Vec<NodeId>,
    /// The reason why this replica stopped unexpectedly, which needs an operator's attention. Its role is then
    /// [`Role::Learner`]. The group can be stopped and restarted in the same process.
    pub fault: Option<String>,
    /// On the leader, the match index of each other member. Empty on other replicas.
    pub matched: BTreeMap<NodeId, u64>,
}

/// An amount of Raft log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogSize {
    /// The number of entries.
    pub entries: u64,
    /// The bytes of their payloads.
    pub payload_bytes: u64,
}

impl LogSize {
    /// The approximate size of an entry's record on disk, without its payload.
    const RECORD_HEADER_BYTES: u64 = 48;

    /// The approximate size of the entries on disk.
    pub fn disk_bytes(&self) -> u64 {
        self.payload_bytes + self.entries * LogSize::RECORD_HEADER_BYTES
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(term: u64, leader: u64, index: u64) -> LogPosition {
        LogPosition {
            term,
            leader: NodeId(leader),
            index,
        }
    }

    #[test]
    fn the_applied_state_has_the_documented_bytes() {
        let state = AppliedState {
            position: Some(at(2, 3, 9)),
            membership: Some((at(1, 3, 0), Bytes::from_static(b"m"))),
        };
        let mut expected = vec![1, 3];
        for value in [2u64, 3, 9, 1, 3, 0] {
            expected.extend_from_slice(&value.to_le_bytes());
        }
        expected.extend_from_slice(&[1, 0, 0, 0, b'm']);
        assert_eq!(state.encode(), expected);
        assert_eq!(AppliedState::decode(&expected).unwrap(), state);
        assert_eq!(LogPosition::decode(&at(2, 3, 9).encode()).unwrap(), at(2, 3, 9));
    }

    #[test]
    fn positions_order_by_term_then_leader_then_index() {
        assert!(at(1, 9, 9) < at(2, 1, 1));
        assert!(at(2, 1, 9) < at(2, 2, 1));
        assert!(at(2, 2, 1) < at(2, 2, 2));
    }

    proptest::proptest! {
        #[test]
        fn decoders_never_panic(bytes in proptest::collection::vec(proptest::prelude::any::<u8>(), 0..200)) {
            let _ = AppliedState::decode(&bytes);
            let _ = LogPosition::decode(&bytes);
        }
    }
}
