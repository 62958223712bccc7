//! Checks that the corpus of tests/decoders holds an example for each decoder, produced by the real encoder.

use super::*;
use crate::adapter::network::{Connection, Network};
use crate::adapter::types::{Membership, Types};
use crate::group::liveness::NodeLiveness;
use crate::read::vote_check::{LeaderClaim, Quorum, VoteChecker};
use crate::snapshot::{SnapshotDir, SnapshotFiles};
use crate::transport::wire::AppendAck;
use crate::transport::{MessageKind, RaftMessage, Transport, TransportError};
use crate::types::{Entry, Payload, Vote};
use futures::future::{BoxFuture, FutureExt, ready};
use openraft::raft::{AppendEntriesRequest, TransferLeaderError, TransferLeaderRequest, VoteRequest, VoteResponse};
use openraft::{EmptyNode, RaftNetworkFactory};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::NodeId;

#[path = "../../../tests/decoders/src/corpus.rs"]
mod corpus;

const VOTE: Vote = Vote {
    term: 2,
    node: NodeId(3),
    committed: true,
};
const AT: LogPosition = LogPosition {
    term: 2,
    leader: NodeId(3),
    index: 4,
};

fn membership() -> Bytes {
    let members: BTreeMap<u64, EmptyNode> = (1..=4).map(|node| (node, EmptyNode::default())).collect();
    let voters = vec![BTreeSet::from([1, 2, 3]), BTreeSet::from([2, 3, 4])];
    crate::adapter::types::encode_membership(&Membership::new(voters, members).unwrap())
}

fn applied() -> AppliedState {
    AppliedState {
        position: Some(AT),
        membership: Some((AT, membership())),
    }
}

/// An append with one entry of each kind, or a heartbeat.
fn append(entries: bool) -> AppendEntriesRequest<Types> {
    let payloads = [
        Payload::Blank,
        Payload::Command(Bytes::from_static(b"command")),
        Payload::Membership(membership()),
    ];
    let entry = |(index, payload)| {
        let position = LogPosition { index, ..AT };
        crate::adapter::types::raft_entry(Entry { position, payload }).unwrap()
    };
    AppendEntriesRequest {
        vote: crate::adapter::types::raft_vote(&VOTE),
        prev_log_id: Some(crate::adapter::types::log_id(&AT)),
        entries: (5..).zip(payloads).filter(|_| entries).map(entry).collect(),
        leader_commit: Some(crate::adapter::types::log_id(&AT)),
    }
}

/// Records the messages sent and responds like a healthy follower.
#[derive(Default)]
struct Recorder(Mutex<Vec<(MessageKind, Bytes)>>);

impl Transport for Recorder {
    fn send(&self, _: NodeId, message: RaftMessage, _: Duration) -> BoxFuture<'static, Result<Bytes, TransportError>> {
        let response = match message.kind {
            MessageKind::SnapshotBegin => Bytes::from_static(&[0; 8]),
            MessageKind::SnapshotEnd => Outcome::Installed(VOTE).encode(),
            MessageKind::VoteCheck => Bytes::from_static(&[1]),
            _ => Bytes::new(),
        };
        self.0.lock().push((message.kind, message.body));
        ready(Ok(response)).boxed()
    }
}

async fn connection(transport: Arc<Recorder>) -> Connection {
    let machine = crate::testing::MachineDisk::new().machine();
    let liveness = crate::group::liveness::NodeLiveness::new(NodeId(3), 0);
    let mut network = Network {
        acknowledged: Arc::default(),
        urgency: crate::adapter::commit_notice::Urgency::new(Arc::new(liveness)),
        group: GroupId(7),
        node: NodeId(3),
        transport,
        settings: Arc::default(),
        snapshots: NodeSnapshots::for_tests(Path::new("/dev/null")),
        outgoing: std::sync::Weak::new(),
        log: crate::log::MemoryLog::new(),
        machine: crate::adapter::state_machine::MachineShared::open(GroupId(7), machine).unwrap(),
        needs: Arc::default(),
        vote_pause: Arc::default(),
    };
    network.new_client(1, &EmptyNode::default()).await
}

fn example(target: &'static str, name: &'static str, bytes: impl AsRef<[u8]>) -> corpus::Example {
    (target, name, bytes.as_ref().to_vec())
}

#[tokio::test]
async fn snapshot_messages() {
    let home = tempfile::tempdir().unwrap();
    let files = home.path().join("checkpoint");
    std::fs::create_dir_all(files.join("sub")).unwrap();
    std::fs::write(files.join("CURRENT"), "MANIFEST-000004\n").unwrap();
    std::fs::write(files.join("sub/000012.sst"), "").unwrap();
    let files = SnapshotFiles {
        dir: Some(Arc::new(SnapshotDir::new(files))),
        state: applied(),
    };
    let sent = Arc::new(Recorder::default());
    let connection = connection(sent.clone()).await;
    let transfer = snapshot::send::Transfer::new(connection, VOTE);
    assert_eq!(transfer.offer().await.unwrap(), None, "the response of 0.2.0");
    transfer.send(&files).await.unwrap();
    let sent = sent.0.lock().clone();
    let named = |(kind, body): &(MessageKind, Bytes)| match kind {
        MessageKind::SnapshotOffer => example("raft-snapshot", "offer", body),
        MessageKind::SnapshotBegin => example("raft-snapshot", "begin", body),
        MessageKind::SnapshotChunk => example("raft-snapshot", "chunk-of-a-file", body),
        MessageKind::SnapshotEnd => example("raft-snapshot", "end", body),
        other => panic!("{other:?} is not a snapshot message"),
    };
    let mut examples: Vec<_> = sent.iter().map(named).collect();
    assert_eq!(examples.len(), 4);
    let response = Outcome::Installed(VOTE).encode();
    examples.push(example("raft-snapshot", "end-response", response));
    let response = snapshot::OfferResponse {
        durable_index: 7,
        competing_index: Some(9),
    };
    examples.push(example("raft-snapshot", "offer-response", response.encode()));
    corpus::holds(&examples);
}

#[tokio::test]
async fn vote_check_request() {
    let recorder = Arc::new(Recorder::default());
    let vote_checker = Arc::new(VoteChecker::new(recorder.clone(), Duration::from_secs(10)));
    let claim = LeaderClaim {
        group: GroupId(7),
        term: 3,
        leader: NodeId(1),
    };
    let voters = Quorum {
        others: vec![NodeId(2)],
        needed: 1,
    };
    assert!(vote_checker.check(claim, &voters).await);
    let (_, body) = recorder.0.lock()[0].clone();
    corpus::holds(&[message(8, "vote-check", body)]);
}

/// Prefixes the byte by which `is_kind` selects the decoder.
fn message(kind: u8, name: &'static str, body: Bytes) -> corpus::Example {
    example("raft-wire", name, [&[kind][..], &body].concat())
}

#[test]
fn messages_between_replicas() {
    let vote = crate::adapter::types::raft_vote(&VOTE);
    let last = Some(crate::adapter::types::log_id(&AT));
    let request = VoteRequest {
        vote,
        last_log_id: last,
        leadership_transfer_from: Some(append(false).vote),
    };
    let granted = VoteResponse {
        vote,
        vote_granted: true,
        last_log_id: last,
    };
    let not_flushed = Err(TransferLeaderError::LogNotFlushed {
        expected: last,
        actual: None,
    });
    let heartbeat = NodeLiveness::new(NodeId(3), 9).heartbeat();
    // As `quiesce_followers` builds it: the node and its epoch, then the leader's last heartbeat.
    let quiesce = [&heartbeat[..], &wire::encode_append(&append(false))].concat();
    let rejected = AppendAck::HigherVote(request.vote);
    corpus::holds(&[
        message(0, "append", wire::encode_append(&append(true))),
        message(1, "append-ack", wire::encode_append_ack(&rejected)),
        message(2, "vote-request", wire::encode_vote_request(&request)),
        message(3, "vote-granted", wire::encode_vote_response(&granted)),
        message(
            4,
            "transfer",
            wire::encode_transfer(&TransferLeaderRequest::new(vote, 1, last)),
        ),
        message(5, "transfer-ack", wire::encode_transfer_ack(&not_flushed)),
        message(6, "coalesced-heartbeat", heartbeat),
        message(7, "quiesce", quiesce.into()),
    ]);
}

#[test]
fn stored_state() {
    corpus::holds(&[
        example("raft-state", "applied-joint", applied().encode()),
        example("raft-state", "position", AT.encode()),
        example("raft-state", "membership-joint", membership()),
    ]);
}

#[test]
fn log_records() {
    let group = GroupId(5);
    let mut blank = Vec::new();
    record::put_entry(&mut blank, group, &AT, 0, b"", false);
    let mut all = Vec::new();
    let start = record::begin_frame(&mut all);
    let state = record::StateRecord {
        vote: Some(VOTE),
        purged: Some(AT),
        committed: Some(AT),
        floor: None,
    };
    record::put_state(&mut all, group, &state);
    record::put_entry(&mut all, group, &AT, 1, b"command", false);
    record::put_entry(&mut all, group, &AT, 2, &membership(), true);
    record::put_vote(&mut all, group, &VOTE);
    record::put_truncate(&mut all, group, 4);
    record::put_purge(&mut all, group, &AT);
    record::put_committed(&mut all, group, &AT);
    record::put_destroyed(&mut all, group);
    record::finish_frame(&mut all, start, 9);
    let mut frame = Vec::new();
    let start = record::begin_frame(&mut frame);
    frame.extend_from_slice(&blank);
    record::finish_frame(&mut frame, start, 9);
    let mut reset = Vec::new();
    record::put_reset(&mut reset, group, Some(&AT));
    let floor = Some(AT);
    record::put_state(&mut reset, group, &record::StateRecord { floor, ..state });
    let mut compressed = Vec::new();
    record::put_entry(&mut compressed, group, &AT, 1, &b"command".repeat(400), false);
    corpus::holds(&[
        example(
            "raft-log",
            "compressed-body",
            &compressed[record::RECORD_HEADER_BYTES..],
        ),
        example("raft-log", "records-of-a-reset", &reset),
        example("raft-log", "segment-head", record::encode_segment_header(0x0102)),
        example("raft-log", "frame", frame),
        example("raft-log", "record", &blank),
        example("raft-log", "body", &blank[record::RECORD_HEADER_BYTES..]),
        example("raft-log", "frame-of-all-kinds", &all),
        example("raft-log", "records-of-all-kinds", &all[record::FRAME_HEADER_BYTES..]),
    ]);
}
