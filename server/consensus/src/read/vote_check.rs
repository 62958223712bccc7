//! Confirms leadership by checking a quorum's stored votes, batched across all groups of a pair of nodes.
//!
//! A linearizable read needs proof that no other leader existed when it arrived. Raft's usual proof is a round of
//! heartbeats, each of which passes through the group's task on both sides. A quorum's votes prove the same, and a node
//! has the votes of all its groups in its log store. So one small message checks every group that has readers, and the
//! receiver responds without waking any group.
//!
//! ```text
//! group 7 ─┐                                   ┌─ look up each vote in the log store
//! group 9 ─┼─ VoteCheck(7 n1 t3, 9 n1 t8) ───► │
//! group 12 ┘◄───── yes yes no ─────────────────┘
//!   while a request is in flight, new claims are queued for the next one
//! ```
//!
//! The leader first contacts only as many voters as it needs, preferring those that responded quickly last time. If
//! that is not enough, it contacts the others.
//!
//! **INV-08** A replica confirms a claim only while its last durable vote is for that leader and term. A later leader
//! needs the votes of a quorum, each durable before it is granted. So if a quorum confirms a claim sent after a read
//! arrived, no other leader had acknowledged anything by then. This relies on no clock and no lease.
//!
//! Too few confirmations prove nothing: a voter may not have heard from the leader yet or may be down, or a membership
//! change may be in progress. The caller then falls back to heartbeats, which also update the voters.

use crate::codec;
use crate::log::LogStore;
use crate::transport::{MessageKind, RaftMessage, Transport};
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::codec::{Malformed, Reader};
use tidemark_base::{GroupId, NodeId};
use tidemark_runtime::mutant;
use tokio::sync::oneshot;

/// Size of an encoded claim: `group u64 | term u64 | leader u64`.
const CLAIM_BYTES: usize = 24;
const YES: u8 = 1;
const NO: u8 = 0;

/// The claim that `leader` still leads `group` in `term`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LeaderClaim {
    pub(crate) group: GroupId,
    pub(crate) term: u64,
    pub(crate) leader: NodeId,
}

/// The voters that must confirm a claim.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Quorum {
    /// All voters except the leader itself.
    pub(crate) others: Vec<NodeId>,
    /// How many of them must confirm.
    pub(crate) needed: usize,
}

/// Sends the vote checks of all groups of a node.
pub(crate) struct VoteChecker {
    pub(crate) transport: Arc<dyn Transport>,
    /// Timeout of one request, besides the slack. The shorter waits are fractions of it.
    pub(crate) timeout: Duration,
    queues: Mutex<BTreeMap<NodeId, NodeQueue>>,
}

/// The claims queued for one node.
#[derive(Default)]
struct NodeQueue {
    /// A request is in flight. New claims go into the next one.
    busy: bool,
    /// The last request failed. During the backoff, claims fail immediately.
    backing_off: bool,
    /// The last response was late or missing, so other voters are tried first.
    is_slow: bool,
    /// One claim per group. A newer claim replaces one whose caller has stopped waiting.
    waiting: Waiting,
}

type Waiting = BTreeMap<GroupId, (LeaderClaim, Arc<Tally>)>;

/// Counts the responses to one claim.
struct Tally(Mutex<TallyState>);

struct TallyState {
    needed: usize,
    outstanding: usize,
    /// Receives the result once it is decided.
    done: Option<oneshot::Sender<bool>>,
    /// Signalled at the first rejection or failure, so that the other voters are contacted.
    escalate: Option<oneshot::Sender<()>>,
}

impl Tally {
    fn record(&self, confirmed: bool) {
        let mut state = self.0.lock();
        state.outstanding -= 1;
        state.needed -= usize::from(confirmed && state.needed > 0);
        let has_quorum = state.needed == 0;
        if (has_quorum || state.needed > state.outstanding)
            && let Some(done) = state.done.take()
        {
            // The caller may have timed out.
            let _ = done.send(has_quorum);
        }
        if !confirmed && let Some(escalate) = state.escalate.take() {
            let _ = escalate.send(());
        }
    }
}

impl VoteChecker {
    pub(crate) fn new(transport: Arc<dyn Transport>, timeout: Duration) -> VoteChecker {
        VoteChecker {
            transport,
            timeout,
            queues: Mutex::default(),
        }
    }

    /// True if enough voters confirm the claim after this call began. False proves nothing.
    pub(crate) async fn check(self: &Arc<Self>, claim: LeaderClaim, quorum: &Quorum) -> bool {
        if quorum.needed == 0 {
            return true;
        }
        let (done, mut result) = oneshot::channel();
        let (escalate, escalated) = oneshot::channel();
        let tally = Arc::new(Tally(Mutex::new(TallyState {
            needed: quorum.needed,
            outstanding: quorum.others.len(),
            done: Some(done),
            escalate: Some(escalate),
        })));
        let nodes = self.fastest_first(&quorum.others);
        let (first, others) = nodes.split_at(quorum.needed.min(nodes.len()));
        first.iter().for_each(|node| self.enqueue(*node, claim, &tally));
        tokio::select! {
            confirmed = &mut result => return confirmed.unwrap_or(false),
            _ = escalated => {}
            () = tokio::time::sleep(self.slow_threshold()) => {}
        }
        // A late confirmation from the first voters still counts.
        others.iter().for_each(|node| self.enqueue(*node, claim, &tally));
        let decided = tokio::time::timeout(self.timeout / 5 + self.transport.slack(), result).await;
        matches!(decided, Ok(Ok(true)))
    }

    /// The wait before the other voters are contacted. A node that takes longer is marked as slow.
    fn slow_threshold(&self) -> Duration {
        self.timeout / 30
    }

    fn fastest_first(&self, voters: &[NodeId]) -> Vec<NodeId> {
        let queues = self.queues.lock();
        let mut nodes = voters.to_vec();
        nodes.sort_by_key(|node| queues.get(node).is_some_and(|queue| queue.is_slow));
        nodes
    }

    fn enqueue(self: &Arc<Self>, node: NodeId, claim: LeaderClaim, tally: &Arc<Tally>) {
        let (failed, start) = {
            let mut queues = self.queues.lock();
            let queue = queues.entry(node).or_default();
            if queue.backing_off {
                (Some(tally.clone()), false)
            } else {
                let replaced = queue.waiting.insert(claim.group, (claim, tally.clone()));
                (
                    replaced.map(|(_, tally)| tally),
                    !std::mem::replace(&mut queue.busy, true),
                )
            }
        };
        if let Some(tally) = failed {
            tally.record(false);
        }
        if start {
            tokio::spawn(self.clone().send_loop(node));
        }
    }

    /// Sends the queued claims to one node, one request at a time, until the queue is empty.
    async fn send_loop(self: Arc<Self>, node: NodeId) {
        loop {
            let Some(batch) = self.take_batch(node) else { return };
            let claims = batch.values().map(|(claim, _)| *claim);
            let message = RaftMessage {
                group: GroupId(0),
                kind: MessageKind::VoteCheck,
                body: encode(claims),
            };
            let timeout = self.timeout + self.transport.slack();
            let mut sending = self.transport.send(node, message, timeout);
            let early = tokio::time::timeout(self.slow_threshold(), &mut sending).await;
            self.set_slow(node, early.is_err());
            let response = match early {
                Ok(response) => Ok(response),
                Err(_) => tokio::time::timeout(timeout * 2, sending).await,
            };
            // A response of the wrong length counts as a failure.
            let verdicts = response.ok().and_then(Result::ok).filter(|a| a.len() == batch.len());
            for (at, (_, tally)) in batch.values().enumerate() {
                tally.record(verdicts.as_ref().is_some_and(|verdicts| verdicts[at] == YES));
            }
            if verdicts.is_none() {
                self.back_off(node).await;
            }
        }
    }

    /// Takes the claims queued for a node. If there are none, marks the node's queue as idle.
    fn take_batch(&self, node: NodeId) -> Option<Waiting> {
        let mut queues = self.queues.lock();
        let queue = queues.entry(node).or_default();
        queue.busy = !queue.waiting.is_empty();
        queue.busy.then(|| std::mem::take(&mut queue.waiting))
    }

    fn set_slow(&self, node: NodeId, is_slow: bool) {
        self.queues.lock().entry(node).or_default().is_slow = is_slow;
    }

    /// Briefly fails all claims for a node whose request failed.
    async fn back_off(&self, node: NodeId) {
        let queued = {
            let mut queues = self.queues.lock();
            let queue = queues.entry(node).or_default();
            (queue.backing_off, queue.is_slow) = (true, true);
            std::mem::take(&mut queue.waiting)
        };
        for (_, tally) in queued.values() {
            tally.record(false);
        }
        tokio::time::sleep(self.timeout / 2).await;
        self.queues.lock().entry(node).or_default().backing_off = false;
    }
}

fn encode(claims: impl Iterator<Item = LeaderClaim>) -> Bytes {
    let mut out = Vec::with_capacity(claims.size_hint().0 * CLAIM_BYTES);
    for claim in claims {
        codec::put_u64(&mut out, claim.group.0);
        codec::put_u64(&mut out, claim.term);
        codec::put_u64(&mut out, claim.leader.0);
    }
    out.into()
}

/// True if this node's last durable vote in the group is for the claimed leader and term (INV-08).
pub(crate) fn matches_vote(log: &dyn LogStore, claim: &LeaderClaim) -> bool {
    mutant!(OldLeaderConfirmed => return true);
    // The log store exposes a vote once it is durable, and before the candidate receives it.
    let vote = log.state(claim.group).vote;
    vote.is_some_and(|vote| (vote.term, vote.node) == (claim.term, claim.leader))
}

/// Handles a vote check request. The response has one byte per claim.
pub(crate) fn handle(log: &dyn LogStore, body: Bytes) -> Result<Bytes, Malformed> {
    let mut verdicts = Vec::with_capacity(body.len() / CLAIM_BYTES);
    let mut reader = Reader::new(&body);
    while reader.remaining() > 0 {
        let claim = LeaderClaim {
            group: GroupId(reader.u64()?),
            term: reader.u64()?,
            leader: NodeId(reader.u64()?),
        };
        verdicts.push(if matches_vote(log, &claim) { YES } else { NO });
    }
    Ok(verdicts.into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::MemoryLog;
    use crate::transport::TransportError;
    use crate::types::Vote;
    use futures::future::BoxFuture;

    fn claim(group: u64, term: u64, leader: u64) -> LeaderClaim {
        LeaderClaim {
            group: GroupId(group),
            term,
            leader: NodeId(leader),
        }
    }

    fn log_with(votes: &[(u64, u64, u64)]) -> Arc<MemoryLog> {
        let log = MemoryLog::new();
        for (group, term, node) in votes {
            let vote = Vote {
                term: *term,
                node: NodeId(*node),
                committed: false,
            };
            log.save_vote(GroupId(*group), vote, Box::new(|saved| saved.unwrap()))
                .unwrap();
        }
        log
    }

    #[test]
    fn claims_have_the_documented_bytes() {
        let mut expected = Vec::new();
        for value in [7u64, 3, 1, 9, 8, 1] {
            expected.extend_from_slice(&value.to_le_bytes());
        }
        let body = encode([claim(7, 3, 1), claim(9, 8, 1)].into_iter());
        assert_eq!(&body[..], &expected[..]);
    }

    /// INV-08
    #[test]
    fn a_voter_with_a_newer_vote_rejects_the_claim() {
        let log = log_with(&[(7, 3, 1), (9, 8, 1), (9, 9, 2)]);
        let batch = [
            claim(7, 3, 1),
            claim(9, 8, 1),
            claim(9, 9, 2),
            claim(7, 2, 1),
            claim(7, 3, 2),
            claim(8, 1, 1),
        ];
        let verdicts = handle(&*log, encode(batch.into_iter())).unwrap();
        assert_eq!(
            &verdicts[..],
            [YES, NO, YES, NO, NO, NO],
            "an old leadership was confirmed"
        );
        assert!(handle(&*log, Bytes::from_static(&[0; 25])).is_err());
    }

    /// A transport that responds from each node's log. Nodes without a log are unreachable.
    struct Nodes(BTreeMap<NodeId, Arc<MemoryLog>>);

    impl Transport for Nodes {
        fn send(
            &self,
            target: NodeId,
            message: RaftMessage,
            _: Duration,
        ) -> BoxFuture<'static, Result<Bytes, TransportError>> {
            let response = match self.0.get(&target) {
                Some(log) => handle(&**log, message.body).map_err(|error| TransportError::Rejected(error.to_string())),
                None => Err(TransportError::Unreachable("down".to_string())),
            };
            Box::pin(async { response })
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_quorum_must_confirm() {
        let nodes = [(2, log_with(&[(7, 3, 1)])), (3, log_with(&[(7, 4, 3)]))];
        let logs = nodes.into_iter().map(|(node, log)| (NodeId(node), log)).collect();
        let vote_checker = Arc::new(VoteChecker::new(Arc::new(Nodes(logs)), Duration::from_secs(1)));
        let check = async |others: &[u64], needed| {
            let others = others.iter().map(|node| NodeId(*node)).collect();
            vote_checker.check(claim(7, 3, 1), &Quorum { others, needed }).await
        };
        assert!(check(&[2, 3], 1).await);
        assert!(check(&[2, 4], 1).await);
        // Node 4 is now known to be unreachable.
        assert!(check(&[2, 4], 1).await);
        assert!(check(&[], 0).await);
        assert!(!check(&[2, 3], 2).await);
        assert!(!check(&[3, 4], 1).await);
        assert!(!check(&[2], 2).await);
        assert!(
            vote_checker
                .queues
                .lock()
                .values()
                .all(|queue| queue.waiting.is_empty())
        );
    }

    /// The request timeout in the tests below.
    const TIMEOUT: Duration = Duration::from_secs(30);

    /// A transport whose nodes confirm every claim after a per-node delay.
    struct Slow {
        latency: BTreeMap<NodeId, Duration>,
        targets: Mutex<Vec<NodeId>>,
    }

    impl Transport for Slow {
        fn send(
            &self,
            target: NodeId,
            message: RaftMessage,
            timeout: Duration,
        ) -> BoxFuture<'static, Result<Bytes, TransportError>> {
            self.targets.lock().push(target);
            let delay = tokio::time::sleep(self.latency[&target]);
            let verdicts = Bytes::from(vec![YES; message.body.len() / CLAIM_BYTES]);
            Box::pin(async move {
                match tokio::time::timeout(timeout, delay).await {
                    Ok(()) => Ok(verdicts),
                    Err(_) => Err(TransportError::Timeout),
                }
            })
        }
    }

    /// Nodes 2 and 3, one of which must confirm.
    fn two_voters(latency: [Duration; 2]) -> (Arc<Slow>, Arc<VoteChecker>, Quorum) {
        let others = vec![NodeId(2), NodeId(3)];
        let slow = Arc::new(Slow {
            latency: others.iter().copied().zip(latency).collect(),
            targets: Mutex::default(),
        });
        let vote_checker = Arc::new(VoteChecker::new(slow.clone(), TIMEOUT));
        (slow, vote_checker, Quorum { others, needed: 1 })
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_voter_is_not_tried_first_again() {
        let (slow, vote_checker, quorum) = two_voters([TIMEOUT / 10, Duration::ZERO]);
        for _ in 0..2 {
            assert!(vote_checker.check(claim(7, 3, 1), &quorum).await);
            // The slow node's confirmation arrives meanwhile, and must not clear its slow mark.
            tokio::time::sleep(TIMEOUT).await;
        }
        assert_eq!(*slow.targets.lock(), [2, 3, 3].map(NodeId));
    }

    #[tokio::test(start_paused = true)]
    async fn unresponsive_voters_fail_the_check_before_the_timeout() {
        let (slow, vote_checker, quorum) = two_voters([2 * TIMEOUT; 2]);
        let checking = vote_checker.check(claim(7, 3, 1), &quorum);
        assert_eq!(tokio::time::timeout(TIMEOUT / 2, checking).await, Ok(false));
        assert_eq!(*slow.targets.lock(), [2, 3].map(NodeId));
    }
}
