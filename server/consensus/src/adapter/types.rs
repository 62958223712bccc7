//! openraft's type configuration, and conversions between its types and this crate's.
//!
//! Node IDs are plain `u64`s, nodes have no metadata (addresses belong to the layer above), and commands and responses
//! are opaque bytes. The leader ID includes the node, so two leaders with the same term number are distinguishable.
//!
//! A membership is stored and sent as:
//!
//! ```text
//! membership := version u8 = 1 | configs u8 | (voters u32 | node u64 ...) per config | members u32 | node u64 ...
//! ```
//!
//! IDs are ascending. A joint configuration has two configs. Members are the voters and the learners.

use crate::codec;
use crate::error::ConsensusError;
use crate::group::admission::Admitted;
use crate::types::{Entry, LogPosition, Payload, Vote};
use bytes::Bytes;
use openraft::impls::{BoxedErrorSource, InlineBatch, leader_id_adv};
use openraft::vote::RaftLeaderId;
use openraft::{EmptyNode, EntryPayload, OptionalSend, RaftTypeConfig};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use tidemark_base::NodeId;
use tidemark_base::codec::{Malformed, Reader};
use tokio::sync::oneshot;

/// The type configuration of every group.
#[derive(Debug, Clone, Copy, Default, Eq, PartialEq, Ord, PartialOrd)]
pub(crate) struct Types;

pub(crate) type LeaderId = leader_id_adv::LeaderId<u64, u64>;
pub(crate) type RaftVote = openraft::Vote<LeaderId>;
pub(crate) type LogId = openraft::LogId<LeaderId>;
pub(crate) type Membership = openraft::Membership<u64, EmptyNode>;
pub(crate) type StoredMembership = openraft::StoredMembership<LeaderId, Membership>;
pub(crate) type RaftPayload = EntryPayload<OpaqueBytes, Membership>;
pub(crate) type RaftEntry = openraft::Entry<LeaderId, RaftPayload>;
pub(crate) type SnapshotMeta = openraft::SnapshotMeta<LeaderId, Membership>;

impl RaftTypeConfig for Types {
    type D = OpaqueBytes;
    type R = OpaqueBytes;
    type NodeId = u64;
    type Node = EmptyNode;
    type Term = u64;
    type LeaderId = LeaderId;
    type Vote = RaftVote;
    type Membership = Membership;
    type MembershipEdit = openraft::ChangeMembers<u64, EmptyNode>;
    type Payload = RaftPayload;
    type Entry = RaftEntry;
    type AsyncRuntime = openraft::impls::TokioRuntime;
    type Responder<T>
        = Reply<T>
    where
        T: OptionalSend + 'static;
    type Batch<T>
        = InlineBatch<T>
    where
        T: OptionalSend + 'static;
    type ErrorSource = BoxedErrorSource;
}

/// A command or a response, opaque to this crate.
#[derive(Clone, PartialEq, Eq, Default)]
pub(crate) struct OpaqueBytes(pub(crate) Bytes);

impl fmt::Debug for OpaqueBytes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.0.len())
    }
}

impl fmt::Display for OpaqueBytes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.0.len())
    }
}

/// Delivers a proposal's result and owns its admission permit. The permit is released when openraft drops the proposal,
/// not when the caller times out, so a leader without a quorum cannot accumulate unbounded proposals.
pub(crate) struct Reply<T> {
    sender: oneshot::Sender<T>,
    _admitted: Option<Admitted>,
}

impl<T> Reply<T> {
    pub(crate) fn new(admitted: Option<Admitted>) -> (Reply<T>, oneshot::Receiver<T>) {
        let (sender, receiver) = oneshot::channel();
        (
            Reply {
                sender,
                _admitted: admitted,
            },
            receiver,
        )
    }
}

impl<T: OptionalSend + 'static> openraft::raft::responder::Responder<Types, T> for Reply<T> {
    fn on_complete(self, result: T) {
        // The caller may have stopped waiting.
        let _ = self.sender.send(result);
    }
}

pub(crate) fn log_id(position: &LogPosition) -> LogId {
    LogId::new(LeaderId::new(position.term, position.leader.0), position.index)
}

pub(crate) fn position(log_id: &LogId) -> LogPosition {
    LogPosition {
        term: log_id.leader_id.term,
        leader: NodeId(log_id.leader_id.node_id),
        index: log_id.index,
    }
}

pub(crate) fn raft_vote(vote: &Vote) -> RaftVote {
    RaftVote {
        leader_id: LeaderId::new(vote.term, vote.node.0),
        committed: vote.committed,
    }
}

pub(crate) fn vote(vote: &RaftVote) -> Vote {
    Vote {
        term: vote.leader_id.term,
        node: NodeId(vote.leader_id.node_id),
        committed: vote.committed,
    }
}

pub(crate) fn entry(entry: RaftEntry) -> Entry {
    let position = position(&entry.log_id);
    let payload = match entry.payload {
        EntryPayload::Blank => Payload::Blank,
        EntryPayload::Normal(command) => Payload::Command(command.0),
        EntryPayload::Membership(membership) => Payload::Membership(encode_membership(&membership)),
    };
    Entry { position, payload }
}

pub(crate) fn raft_entry(entry: Entry) -> Result<RaftEntry, Malformed> {
    let payload = match entry.payload {
        Payload::Blank => EntryPayload::Blank,
        Payload::Command(bytes) => EntryPayload::Normal(OpaqueBytes(bytes)),
        Payload::Membership(bytes) => EntryPayload::Membership(decode_membership(bytes)?),
    };
    Ok(RaftEntry {
        log_id: log_id(&entry.position),
        payload,
    })
}

pub(crate) fn stored_membership(state: &Option<(LogPosition, Bytes)>) -> Result<StoredMembership, Malformed> {
    match state {
        Some((position, bytes)) => Ok(StoredMembership::new(
            Some(log_id(position)),
            decode_membership(bytes.clone())?,
        )),
        None => Ok(StoredMembership::default()),
    }
}

const MEMBERSHIP_VERSION: u8 = 1;
/// Sanity limit for the decoder, far above any real group size.
const MEMBERS_MAX: u32 = 1000;

pub(crate) fn encode_membership(membership: &Membership) -> Bytes {
    let configs = membership.get_joint_config();
    let mut out = vec![
        MEMBERSHIP_VERSION,
        u8::try_from(configs.len()).expect("a change has at most two configs"),
    ];
    for voters in configs {
        put_ids(&mut out, voters.iter().copied());
    }
    put_ids(&mut out, membership.nodes().map(|(id, _)| *id));
    out.into()
}

fn put_ids(out: &mut Vec<u8>, ids: impl Iterator<Item = u64>) {
    let ids: Vec<u64> = ids.collect();
    codec::put_u32(out, u32::try_from(ids.len()).expect("a group has few members"));
    for id in ids {
        codec::put_u64(out, id);
    }
}

pub(crate) fn decode_membership(bytes: Bytes) -> Result<Membership, Malformed> {
    let mut reader = Reader::new(&bytes);
    if reader.u8()? != MEMBERSHIP_VERSION {
        return Err(Malformed::NEWER);
    }
    let configs = reader.u8()?;
    if configs > 2 {
        return Err(Malformed("membership configs"));
    }
    let mut joint = Vec::with_capacity(usize::from(configs));
    for _ in 0..configs {
        joint.push(read_ids(&mut reader)?);
    }
    let members: BTreeMap<u64, EmptyNode> = read_ids(&mut reader)?
        .into_iter()
        .map(|id| (id, EmptyNode::default()))
        .collect();
    codec::finish(reader)?;
    Membership::new(joint, members).map_err(|_| Malformed("membership without its voters"))
}

fn read_ids(reader: &mut Reader) -> Result<BTreeSet<u64>, Malformed> {
    let count = reader.u32()?;
    if count > MEMBERS_MAX {
        return Err(Malformed("membership ids"));
    }
    let mut ids = BTreeSet::new();
    for _ in 0..count {
        ids.insert(reader.u64()?);
    }
    Ok(ids)
}

/// Derives openraft's configuration from the settings.
pub(crate) fn config(settings: &crate::ConsensusSettings) -> Result<openraft::Config, ConsensusError> {
    let config = openraft::Config {
        cluster_name: "tidemark".to_string(),
        heartbeat_interval: settings.heartbeat_ms,
        // With its timers off, these only set its lease; see `group::leader_contact`.
        election_timeout_min: settings.proposal_lease_ms() - 1,
        election_timeout_max: settings.proposal_lease_ms(),
        max_payload_entries: settings.append_entries_max,
        install_snapshot_timeout: settings.snapshot_install_timeout_ms,
        // Snapshots are metadata only; checkpoints are created when a follower needs one. Housekeeping decides what to
        // purge from the durable index (INV-05), never this policy.
        snapshot_policy: openraft::SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX,
        enable_pre_vote: Some(true),
        // The host starts the elections and requests the heartbeats; see `group::timers`.
        enable_elect: false,
        enable_tick: false,
        // After a restart the state machine is behind the log, so a former leader must win a new election.
        enable_leader_restore: Some(false),
        // See `group::log_reversion`. Without this, a follower's faulty disk panics the leader's task in builds with
        // assertions. In other builds the leader keeps counting entries that the follower has lost.
        allow_log_reversion: Some(true),
        backoff: Some("50ms, 100ms, 200ms, ...400ms".to_string()),
        // While a follower's apply is paused on a full disk, each commit queues a command. If the channel filled up,
        // openraft's task would block: it would stop responding and could not be shut down. Unused capacity costs
        // nothing.
        state_machine_channel_size: Some(1 << 24),
        ..Default::default()
    };
    config
        .validate()
        .map_err(|error| ConsensusError::Settings(error.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_membership_has_the_documented_bytes() {
        let membership = Membership::new_with_defaults(vec![BTreeSet::from([1, 2])], [7]);
        let bytes = encode_membership(&membership);
        let mut expected = vec![1, 1, 2, 0, 0, 0];
        expected.extend_from_slice(&1u64.to_le_bytes());
        expected.extend_from_slice(&2u64.to_le_bytes());
        expected.extend_from_slice(&[3, 0, 0, 0]);
        for id in [1u64, 2, 7] {
            expected.extend_from_slice(&id.to_le_bytes());
        }
        assert_eq!(&bytes[..], &expected[..]);
        assert_eq!(decode_membership(bytes).unwrap(), membership);
    }

    proptest::proptest! {
        #[test]
        fn the_decoder_never_panics(bytes in proptest::collection::vec(proptest::prelude::any::<u8>(), 0..100)) {
            let _ = decode_membership(bytes.into());
        }
    }
}
