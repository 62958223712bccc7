//! The wire format of the Raft messages between two replicas of a group.
//!
//! ```text
//! vote          := term u64 | node u64 | committed u8
//! position?     := 0 u8 | 1 u8 position
//! append        := vote | prev position? | commit position? | count u32 | entry*
//! entry         := position | kind u8 | len u32 | payload       kind: 0 blank, 1 command, 2 membership
//! append ack    := 0 | 2 | 3 vote                               success, conflict, higher vote
//!                                                               bit 7 of the first byte: the follower is behind
//! vote request  := vote | last position? | (0 | 1 vote)         the leader that has asked for a transfer
//! vote response := vote | granted u8 | last position?
//! transfer      := vote | to u64 | last position?
//! transfer ack  := 0 | 1 vote vote | 2 position? position?      success, vote changed, log not flushed
//! ```
//!
//! The other messages are defined in `snapshot`, `group::quiesce`, `group::liveness` and `read::vote_check`. Decoded
//! payloads are slices of the received message, so nothing is copied between the transport and the log.

use crate::adapter::types::{self, LogId, RaftEntry, RaftVote, Types};
use crate::attachments::{self, Attachment};
use crate::codec;
use crate::types::Entry;
use bytes::Bytes;
use openraft::EntryPayload;
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, TransferLeaderError, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use tidemark_base::codec::{Malformed, Reader};

/// Size of the smallest encoded entry: position, kind and length. Bounds the entry count before allocating.
const ENTRY_BYTES_MIN: usize = 24 + 1 + 4;
/// The flag in the first byte of an append ack.
const BEHIND: u8 = 0x80;

fn put_raft_vote(out: &mut Vec<u8>, vote: &RaftVote) {
    codec::put_vote(out, &types::vote(vote));
}

fn read_raft_vote(reader: &mut Reader) -> Result<RaftVote, Malformed> {
    Ok(types::raft_vote(&codec::read_vote(reader)?))
}

fn put_log_id_opt(out: &mut Vec<u8>, log_id: &Option<LogId>) {
    codec::put_position_opt(out, log_id.as_ref().map(types::position).as_ref());
}

fn read_log_id_opt(reader: &mut Reader) -> Result<Option<LogId>, Malformed> {
    let present = codec::read_flag(reader)?;
    Ok(codec::read_position_if(reader, present)?.as_ref().map(types::log_id))
}

fn put_entry(out: &mut Vec<u8>, entry: &RaftEntry) {
    codec::put_position(out, &types::position(&entry.log_id));
    match &entry.payload {
        EntryPayload::Blank => out.extend_from_slice(&[0, 0, 0, 0, 0]),
        EntryPayload::Normal(command) => {
            out.push(1);
            codec::put_bytes(out, &command.0);
        }
        EntryPayload::Membership(membership) => {
            out.push(2);
            codec::put_bytes(out, &types::encode_membership(membership));
        }
    }
}

fn entry_bytes(entry: &RaftEntry) -> usize {
    match &entry.payload {
        EntryPayload::Normal(command) => ENTRY_BYTES_MIN + command.0.len(),
        _ => ENTRY_BYTES_MIN + 128,
    }
}

pub(crate) fn encode_append(request: &AppendEntriesRequest<Types>) -> Bytes {
    let entries: usize = request.entries.iter().map(entry_bytes).sum();
    let mut out = Vec::with_capacity(96 + entries);
    put_raft_vote(&mut out, &request.vote);
    put_log_id_opt(&mut out, &request.prev_log_id);
    put_log_id_opt(&mut out, &request.leader_commit);
    codec::put_u32(
        &mut out,
        u32::try_from(request.entries.len()).expect("append_entries_max bounds it"),
    );
    for entry in &request.entries {
        put_entry(&mut out, entry);
    }
    out.into()
}

pub(crate) fn decode_append(body: Bytes) -> Result<AppendEntriesRequest<Types>, Malformed> {
    let mut reader = Reader::new(&body);
    let vote = read_raft_vote(&mut reader)?;
    let prev_log_id = read_log_id_opt(&mut reader)?;
    let leader_commit = read_log_id_opt(&mut reader)?;
    let count = reader.u32()? as usize;
    if count > reader.remaining() / ENTRY_BYTES_MIN {
        return Err(Malformed("entry count"));
    }
    let mut entries = Vec::with_capacity(count);
    let mut next_index = prev_log_id.map_or(0, |id: LogId| id.index.wrapping_add(1));
    for _ in 0..count {
        let position = codec::read_position(&mut reader)?;
        let code = reader.u8()?;
        let payload = codec::payload_from(code, body.slice_ref(codec::read_bytes(&mut reader)?))?;
        // A gap in the indexes would panic the follower's Raft task, and no valid leader sends one.
        if position.index != next_index {
            return Err(Malformed("entry index"));
        }
        if let crate::Payload::Command(command) = &payload
            && !attachments::detach(command)?.1.iter().all(Attachment::is_intact)
        {
            return Err(Malformed("an attached file does not match its hash"));
        }
        next_index = next_index.wrapping_add(1);
        entries.push(types::raft_entry(Entry { position, payload })?);
    }
    codec::finish(reader)?;
    Ok(AppendEntriesRequest {
        vote,
        prev_log_id,
        entries,
        leader_commit,
    })
}

/// A follower's response to an append. It accepts all entries or none, so the positions follow from the request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AppendAck {
    Success,
    /// The follower's log lacks the request's previous entry.
    Conflict,
    HigherVote(RaftVote),
}

impl AppendAck {
    pub(crate) fn of(result: AppendResult<Types>) -> AppendAck {
        match result {
            Ok(_) => AppendAck::Success,
            Err(AppendError::Conflict { .. }) => AppendAck::Conflict,
            Err(AppendError::HigherVote(vote)) => AppendAck::HigherVote(vote),
        }
    }

    /// What it means as the response to `request`.
    pub(crate) fn into_result(self, request: &AppendEntriesRequest<Types>) -> Result<AppendResult<Types>, Malformed> {
        Ok(match self {
            AppendAck::Success => Ok(request.entries.last().map(|entry| entry.log_id).or(request.prev_log_id)),
            AppendAck::Conflict => Err(AppendError::Conflict {
                log_id: request
                    .prev_log_id
                    .ok_or(Malformed("a conflict without a previous entry"))?,
                hint: None,
            }),
            AppendAck::HigherVote(vote) => Err(AppendError::HigherVote(vote)),
        })
    }
}

pub(crate) fn encode_append_ack(response: &AppendAck) -> Bytes {
    let mut out = Vec::with_capacity(32);
    match response {
        AppendAck::Success => out.push(0),
        AppendAck::Conflict => out.push(2),
        AppendAck::HigherVote(vote) => {
            out.push(3);
            put_raft_vote(&mut out, vote);
        }
    }
    out.into()
}

/// Marks an encoded append ack as that of a follower that is behind; see [`crate::Members::behind`].
pub(crate) fn mark_behind(ack: &[u8]) -> Bytes {
    let mut out = ack.to_vec();
    out[0] |= BEHIND;
    out.into()
}

pub(crate) fn says_behind(ack: &[u8]) -> bool {
    ack.first().is_some_and(|kind| kind & BEHIND != 0)
}

pub(crate) fn decode_append_ack(body: Bytes) -> Result<AppendAck, Malformed> {
    let mut reader = Reader::new(&body);
    let response = match reader.u8()? & !BEHIND {
        0 => AppendAck::Success,
        2 => AppendAck::Conflict,
        3 => AppendAck::HigherVote(read_raft_vote(&mut reader)?),
        _ => return Err(Malformed("append ack")),
    };
    codec::finish(reader)?;
    Ok(response)
}

pub(crate) fn encode_vote_request(request: &VoteRequest<Types>) -> Bytes {
    let mut out = Vec::with_capacity(48);
    put_raft_vote(&mut out, &request.vote);
    put_log_id_opt(&mut out, &request.last_log_id);
    out.push(u8::from(request.leadership_transfer_from.is_some()));
    if let Some(leader) = &request.leadership_transfer_from {
        put_raft_vote(&mut out, leader);
    }
    out.into()
}

pub(crate) fn decode_vote_request(body: Bytes) -> Result<VoteRequest<Types>, Malformed> {
    let mut reader = Reader::new(&body);
    let vote = read_raft_vote(&mut reader)?;
    let last_log_id = read_log_id_opt(&mut reader)?;
    let is_transfer = codec::read_flag(&mut reader)?;
    let leadership_transfer_from = is_transfer.then(|| read_raft_vote(&mut reader)).transpose()?;
    codec::finish(reader)?;
    Ok(VoteRequest {
        vote,
        last_log_id,
        leadership_transfer_from,
    })
}

pub(crate) fn encode_vote_response(response: &VoteResponse<Types>) -> Bytes {
    let mut out = Vec::with_capacity(48);
    put_raft_vote(&mut out, &response.vote);
    out.push(u8::from(response.vote_granted));
    put_log_id_opt(&mut out, &response.last_log_id);
    out.into()
}

pub(crate) fn decode_vote_response(body: Bytes) -> Result<VoteResponse<Types>, Malformed> {
    let mut reader = Reader::new(&body);
    let vote = read_raft_vote(&mut reader)?;
    let vote_granted = codec::read_flag(&mut reader)?;
    let last_log_id = read_log_id_opt(&mut reader)?;
    codec::finish(reader)?;
    Ok(VoteResponse {
        vote,
        vote_granted,
        last_log_id,
    })
}

pub(crate) fn encode_transfer(request: &TransferLeaderRequest<Types>) -> Bytes {
    let mut out = Vec::with_capacity(56);
    put_raft_vote(&mut out, request.from_leader());
    codec::put_u64(&mut out, *request.to_node_id());
    put_log_id_opt(&mut out, &request.last_log_id().copied());
    out.into()
}

pub(crate) fn decode_transfer(body: Bytes) -> Result<TransferLeaderRequest<Types>, Malformed> {
    let mut reader = Reader::new(&body);
    let from = read_raft_vote(&mut reader)?;
    let to = reader.u64()?;
    let last_log_id = read_log_id_opt(&mut reader)?;
    codec::finish(reader)?;
    Ok(TransferLeaderRequest::new(from, to, last_log_id))
}

pub(crate) fn encode_transfer_ack(response: &TransferLeaderResponse<Types>) -> Bytes {
    let mut out = Vec::with_capacity(64);
    match response {
        Ok(()) => out.push(0),
        Err(TransferLeaderError::VoteChanged { expected, actual }) => {
            out.push(1);
            put_raft_vote(&mut out, expected);
            put_raft_vote(&mut out, actual);
        }
        Err(TransferLeaderError::LogNotFlushed { expected, actual }) => {
            out.push(2);
            put_log_id_opt(&mut out, expected);
            put_log_id_opt(&mut out, actual);
        }
    }
    out.into()
}

pub(crate) fn decode_transfer_ack(body: Bytes) -> Result<TransferLeaderResponse<Types>, Malformed> {
    let mut reader = Reader::new(&body);
    let response = match reader.u8()? {
        0 => Ok(()),
        1 => Err(TransferLeaderError::VoteChanged {
            expected: read_raft_vote(&mut reader)?,
            actual: read_raft_vote(&mut reader)?,
        }),
        2 => Err(TransferLeaderError::LogNotFlushed {
            expected: read_log_id_opt(&mut reader)?,
            actual: read_log_id_opt(&mut reader)?,
        }),
        _ => return Err(Malformed("transfer ack")),
    };
    codec::finish(reader)?;
    Ok(response)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{LogPosition, Payload, Vote};
    use proptest::prelude::*;
    use tidemark_base::NodeId;

    fn command(term: u64, index: u64, bytes: &'static [u8]) -> RaftEntry {
        let position = LogPosition {
            term,
            leader: NodeId(3),
            index,
        };
        types::raft_entry(Entry {
            position,
            payload: Payload::Command(Bytes::from_static(bytes)),
        })
        .unwrap()
    }

    #[test]
    fn an_append_has_the_documented_bytes() {
        let request = AppendEntriesRequest {
            vote: types::raft_vote(&Vote {
                term: 2,
                node: NodeId(3),
                committed: true,
            }),
            prev_log_id: None,
            entries: vec![command(2, 0, b"ab")],
            leader_commit: None,
        };
        let mut expected = Vec::new();
        expected.extend_from_slice(&2u64.to_le_bytes());
        expected.extend_from_slice(&3u64.to_le_bytes());
        expected.extend_from_slice(&[1, 0, 0, 1, 0, 0, 0]);
        for value in [2u64, 3, 0] {
            expected.extend_from_slice(&value.to_le_bytes());
        }
        expected.extend_from_slice(&[1, 2, 0, 0, 0, b'a', b'b']);
        assert_eq!(&encode_append(&request)[..], &expected[..]);
        let back = decode_append(expected.into()).unwrap();
        assert_eq!(back.entries, request.entries);
        assert_eq!(back.vote, request.vote);
    }

    #[test]
    fn a_count_beyond_the_message_allocates_nothing() {
        let mut body = encode_append(&AppendEntriesRequest {
            vote: types::raft_vote(&Vote {
                term: 2,
                node: NodeId(3),
                committed: true,
            }),
            prev_log_id: None,
            entries: vec![],
            leader_commit: None,
        })
        .to_vec();
        let len = body.len();
        body[len - 4..].copy_from_slice(&u32::MAX.to_le_bytes());
        assert_eq!(decode_append(body.into()).unwrap_err(), Malformed("entry count"));
    }

    #[test]
    fn a_jump_in_the_indexes_is_rejected() {
        let request = AppendEntriesRequest {
            vote: types::raft_vote(&Vote {
                term: 2,
                node: NodeId(3),
                committed: true,
            }),
            prev_log_id: None,
            entries: vec![command(2, 0, b"a"), command(2, 2, b"b")],
            leader_commit: None,
        };
        assert_eq!(
            decode_append(encode_append(&request)).unwrap_err(),
            Malformed("entry index")
        );
    }

    proptest! {
        #[test]
        fn decoders_never_panic(bytes in proptest::collection::vec(any::<u8>(), 0..300)) {
            let bytes = Bytes::from(bytes);
            let _ = decode_append(bytes.clone());
            let _ = decode_append_ack(bytes.clone());
            let _ = decode_vote_request(bytes.clone());
            let _ = decode_vote_response(bytes.clone());
            let _ = decode_transfer(bytes.clone());
            let _ = decode_transfer_ack(bytes);
        }

        #[test]
        fn a_corrupt_append_never_panics(
            position in 0usize..200,
            bit in 0u8..8,
            payload in proptest::collection::vec(any::<u8>(), 0..100),
        ) {
            let position_of = |index| LogPosition { term: 2, leader: NodeId(3), index };
            let payload = Payload::Command(payload.into());
            let entries = (0..3)
                .map(|index| types::raft_entry(Entry { position: position_of(index), payload: payload.clone() }))
                .map(Result::unwrap)
                .collect();
            let request = AppendEntriesRequest {
                vote: types::raft_vote(&Vote { term: 2, node: NodeId(3), committed: true }),
                prev_log_id: None,
                entries,
                leader_commit: Some(types::log_id(&position_of(1))),
            };
            let mut body = encode_append(&request).to_vec();
            let at = position % body.len();
            body[at] ^= 1 << bit;
            let _ = decode_append(body.into());
        }
    }
}
