//! Whether leaderships still stand, asked for all groups of a pair of nodes at once.
//!
//! A linearizable read must know that nobody else led when it arrived. Raft's usual proof is a round of heartbeats, and each
//! of them goes through the group's own task on both sides. But a quorum's votes prove the same, and a node has all of them in its log
//! store: so one small message asks a neighbour about every group with readers, and is answered without waking any group.
//!
//! ```text
//! group 7 ─┐                                  ┌─ look up each vote in the log store
//! group 9 ─┼─ Confirm(7 n1 t3, 9 n1 t8) ────► │
//! group 12 ┘◄───── yes yes no ────────────────┘
//!   while it is on its way, further questions gather for the next one
//! ```
//! At first as many neighbours are asked as must say yes, those that were prompt last time; when that does not do, the others too.
//!
//! **INV-08** A replica says yes only while its last vote, on disk, is that very leadership's. To lead in a later one a node needs
//! the votes of a quorum, each on disk before it is given. So if a quorum says yes to a question asked after a read arrived,
//! nobody else had led, and acknowledged anything, by then. No clock and no lease comes into it.
//!
//! Anything else than enough yeses (a node of a release that does not know the question, one that has not met the leader yet, one
//! that is away, a change of members under way) proves nothing: then the caller asks the long way, by heartbeats, which also
//! teaches those who do not know.

use crate::codec::{self, Malformed, Reader};
use crate::log::LogStore;
use crate::transport::{MessageKind, RaftMessage, Transport};
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::{GroupId, NodeId};
use tidemark_runtime::mutants::{Mutant, is_active};
use tokio::sync::oneshot;

/// `group u64 | term u64 | leader u64`
const QUESTION_BYTES: usize = 24;
const YES: u8 = 1;
const NO: u8 = 0;

/// Does that node still lead that group in that term?
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Question {
    pub(crate) group: GroupId,
    pub(crate) term: u64,
    pub(crate) leader: NodeId,
}

/// Who must say so.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Voters {
    /// All but the one that asks.
    pub(crate) others: Vec<NodeId>,
    /// How many of them must say yes.
    pub(crate) needed: usize,
}

/// Asks for all groups of a node.
pub(crate) struct Confirmer {
    pub(crate) transport: Arc<dyn Transport>,
    /// A neighbour that has not answered by then is asked the long way.
    pub(crate) timeout: Duration,
    lines: Mutex<BTreeMap<NodeId, Line>>,
}

/// Questions to one neighbour.
#[derive(Default)]
struct Line {
    /// A message is on its way; what comes now goes with the next.
    busy: bool,
    /// It has not answered lately: until it is tried again, whoever asks learns at once that it does not.
    away: bool,
    /// Its last answer was late, or none: it is asked only when others do not do.
    doubtful: bool,
    /// One a group: a newer question takes the place of one that nobody waits for any more.
    waiting: Waiting,
}

type Waiting = BTreeMap<GroupId, (Question, Arc<Count>)>;

/// The answers to one question.
struct Count(Mutex<Counting>);

struct Counting {
    needed: usize,
    outstanding: usize,
    /// Told when it is decided.
    done: Option<oneshot::Sender<bool>>,
    /// Told when somebody has not said yes: others must be asked.
    doubt: Option<oneshot::Sender<()>>,
}

impl Count {
    fn take(&self, yes: bool) {
        let mut counting = self.0.lock();
        counting.outstanding -= 1;
        counting.needed -= usize::from(yes && counting.needed > 0);
        let stands = counting.needed == 0;
        if (stands || counting.needed > counting.outstanding)
            && let Some(done) = counting.done.take()
        {
            // Who asked may have given up.
            let _ = done.send(stands);
        }
        if !yes && let Some(doubt) = counting.doubt.take() {
            let _ = doubt.send(());
        }
    }
}

impl Confirmer {
    pub(crate) fn new(transport: Arc<dyn Transport>, timeout: Duration) -> Confirmer {
        Confirmer {
            transport,
            timeout,
            lines: Mutex::default(),
        }
    }

    /// True if enough voters say, after this call, that the leadership stands. False proves nothing.
    pub(crate) async fn stands(self: &Arc<Self>, question: Question, voters: &Voters) -> bool {
        if voters.needed == 0 {
            return true;
        }
        let (done, mut answer) = oneshot::channel();
        let (doubt, doubted) = oneshot::channel();
        let count = Arc::new(Count(Mutex::new(Counting {
            needed: voters.needed,
            outstanding: voters.others.len(),
            done: Some(done),
            doubt: Some(doubt),
        })));
        let nodes = self.likeliest_first(&voters.others);
        let (first, others) = nodes.split_at(voters.needed.min(nodes.len()));
        first.iter().for_each(|node| self.ask(*node, question, &count));
        tokio::select! {
            stands = &mut answer => return stands.unwrap_or(false),
            _ = doubted => {}
            () = tokio::time::sleep(self.prompt()) => {}
        }
        // A late yes of the first still counts.
        others.iter().for_each(|node| self.ask(*node, question, &count));
        let decided = tokio::time::timeout(self.timeout / 5, answer).await;
        matches!(decided, Ok(Ok(true)))
    }

    /// A neighbour that needs longer is not asked first.
    fn prompt(&self) -> Duration {
        self.timeout / 30
    }

    fn likeliest_first(&self, voters: &[NodeId]) -> Vec<NodeId> {
        let lines = self.lines.lock();
        let mut nodes = voters.to_vec();
        nodes.sort_by_key(|node| lines.get(node).is_some_and(|line| line.doubtful));
        nodes
    }

    fn ask(self: &Arc<Self>, node: NodeId, question: Question, count: &Arc<Count>) {
        let (unanswered, start) = {
            let mut lines = self.lines.lock();
            let line = lines.entry(node).or_default();
            match line.away {
                true => (Some(count.clone()), false),
                false => {
                    let replaced = line.waiting.insert(question.group, (question, count.clone()));
                    (
                        replaced.map(|(_, count)| count),
                        !std::mem::replace(&mut line.busy, true),
                    )
                }
            }
        };
        if let Some(count) = unanswered {
            count.take(false);
        }
        if start {
            tokio::spawn(self.clone().carry(node));
        }
    }

    /// Carries questions to one neighbour, one message at a time, until there are none.
    async fn carry(self: Arc<Self>, node: NodeId) {
        loop {
            let Some(asked) = self.next(node) else { return };
            let questions = asked.values().map(|(question, _)| *question);
            let message = RaftMessage {
                group: GroupId(0),
                kind: MessageKind::Confirm,
                body: encode(questions),
            };
            let mut sending = self.transport.send(node, message, self.timeout);
            let prompt = tokio::time::timeout(self.prompt(), &mut sending).await;
            self.note(node, prompt.is_err());
            let answered = match prompt {
                Ok(answered) => Ok(answered),
                Err(_) => tokio::time::timeout(self.timeout * 2, sending).await,
            };
            // An answer of another length is no answer.
            let answers = answered.ok().and_then(Result::ok).filter(|a| a.len() == asked.len());
            for (at, (_, count)) in asked.values().enumerate() {
                count.take(answers.as_ref().is_some_and(|answers| answers[at] == YES));
            }
            if answers.is_none() {
                self.leave_alone(node).await;
            }
        }
    }

    /// What has gathered for a neighbour; none, and the line is free, if nothing has.
    fn next(&self, node: NodeId) -> Option<Waiting> {
        let mut lines = self.lines.lock();
        let line = lines.entry(node).or_default();
        line.busy = !line.waiting.is_empty();
        line.busy.then(|| std::mem::take(&mut line.waiting))
    }

    fn note(&self, node: NodeId, doubtful: bool) {
        self.lines.lock().entry(node).or_default().doubtful = doubtful;
    }

    /// For a moment nobody waits for a neighbour that does not answer.
    async fn leave_alone(&self, node: NodeId) {
        let gathered = {
            let mut lines = self.lines.lock();
            let line = lines.entry(node).or_default();
            (line.away, line.doubtful) = (true, true);
            std::mem::take(&mut line.waiting)
        };
        for (_, count) in gathered.values() {
            count.take(false);
        }
        tokio::time::sleep(self.timeout / 2).await;
        self.lines.lock().entry(node).or_default().away = false;
    }
}

fn encode(questions: impl Iterator<Item = Question>) -> Bytes {
    let mut out = Vec::with_capacity(questions.size_hint().0 * QUESTION_BYTES);
    for question in questions {
        codec::put_u64(&mut out, question.group.0);
        codec::put_u64(&mut out, question.term);
        codec::put_u64(&mut out, question.leader.0);
    }
    out.into()
}

/// True if this node's replica has promised itself to that leadership and to nobody since (INV-08).
pub(crate) fn holds(log: &dyn LogStore, question: &Question) -> bool {
    // Planted: whoever asks is told what he hopes for.
    if is_active(Mutant::OldLeaderConfirmed) {
        return true;
    }
    // The log store shows a vote when it is on disk, and before anybody is told of it.
    let vote = log.state(question.group).vote;
    vote.is_some_and(|vote| (vote.term, vote.node) == (question.term, question.leader))
}

/// Answers a neighbour's questions: a byte each.
pub(crate) fn answer(log: &dyn LogStore, body: Bytes) -> Result<Bytes, Malformed> {
    let mut answers = Vec::with_capacity(body.len() / QUESTION_BYTES);
    let mut reader = Reader::new(body);
    while reader.remaining() > 0 {
        let question = Question {
            group: GroupId(reader.u64("group asked about")?),
            term: reader.u64("term asked about")?,
            leader: NodeId(reader.u64("leader asked about")?),
        };
        answers.push(if holds(log, &question) { YES } else { NO });
    }
    Ok(answers.into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::{MemoryLog, Vote};
    use crate::transport::TransportError;
    use futures::future::BoxFuture;

    fn question(group: u64, term: u64, leader: u64) -> Question {
        Question {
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
    fn questions_have_the_documented_bytes() {
        let mut expected = Vec::new();
        for value in [7u64, 3, 1, 9, 8, 1] {
            expected.extend_from_slice(&value.to_le_bytes());
        }
        let body = encode([question(7, 3, 1), question(9, 8, 1)].into_iter());
        assert_eq!(&body[..], &expected[..]);
    }

    /// INV-08
    #[test]
    fn a_voter_that_has_promised_itself_to_somebody_newer_says_no() {
        let log = log_with(&[(7, 3, 1), (9, 8, 1), (9, 9, 2)]);
        let asked = [
            question(7, 3, 1),
            question(9, 8, 1),
            question(9, 9, 2),
            question(7, 2, 1),
            question(7, 3, 2),
            question(8, 1, 1),
        ];
        let answers = answer(&*log, encode(asked.into_iter())).unwrap();
        assert_eq!(
            &answers[..],
            [YES, NO, YES, NO, NO, NO],
            "an old leadership was confirmed"
        );
        assert!(answer(&*log, Bytes::from_static(&[0; 25])).is_err());
    }

    /// Answers as its nodes' logs do; those without one are away.
    struct Neighbours(BTreeMap<NodeId, Arc<MemoryLog>>);

    impl Transport for Neighbours {
        fn send(
            &self,
            target: NodeId,
            message: RaftMessage,
            _: Duration,
        ) -> BoxFuture<'static, Result<Bytes, TransportError>> {
            let answered = match self.0.get(&target) {
                Some(log) => answer(&**log, message.body).map_err(|error| TransportError::Rejected(error.to_string())),
                None => Err(TransportError::Unreachable("away".to_string())),
            };
            Box::pin(async { answered })
        }
    }

    #[tokio::test]
    async fn a_quorum_must_say_yes() {
        let neighbours = [(2, log_with(&[(7, 3, 1)])), (3, log_with(&[(7, 4, 3)]))];
        let logs = neighbours.into_iter().map(|(node, log)| (NodeId(node), log)).collect();
        let confirmer = Arc::new(Confirmer::new(Arc::new(Neighbours(logs)), Duration::from_secs(1)));
        let ask = async |others: &[u64], needed| {
            let others = others.iter().map(|node| NodeId(*node)).collect();
            confirmer.stands(question(7, 3, 1), &Voters { others, needed }).await
        };
        assert!(ask(&[2, 3], 1).await);
        assert!(ask(&[2, 4], 1).await);
        // Node 4 is away, and known to be.
        assert!(ask(&[2, 4], 1).await);
        assert!(ask(&[], 0).await);
        assert!(!ask(&[2, 3], 2).await);
        assert!(!ask(&[3, 4], 1).await);
        assert!(!ask(&[2], 2).await);
        assert!(confirmer.lines.lock().values().all(|line| line.waiting.is_empty()));
    }

    /// What the tests below give a neighbour for its answer.
    const LIMIT: Duration = Duration::from_secs(30);

    /// Nodes that say yes to everything, each after its time.
    struct Slow {
        answer_after: BTreeMap<NodeId, Duration>,
        asked: Mutex<Vec<NodeId>>,
    }

    impl Transport for Slow {
        fn send(
            &self,
            target: NodeId,
            message: RaftMessage,
            timeout: Duration,
        ) -> BoxFuture<'static, Result<Bytes, TransportError>> {
            self.asked.lock().push(target);
            let answering = tokio::time::sleep(self.answer_after[&target]);
            let answers = Bytes::from(vec![YES; message.body.len() / QUESTION_BYTES]);
            Box::pin(async move {
                match tokio::time::timeout(timeout, answering).await {
                    Ok(()) => Ok(answers),
                    Err(_) => Err(TransportError::Timeout),
                }
            })
        }
    }

    /// Nodes 2 and 3, one of which must say yes.
    fn two_neighbours(answer_after: [Duration; 2]) -> (Arc<Slow>, Arc<Confirmer>, Voters) {
        let others = vec![NodeId(2), NodeId(3)];
        let slow = Arc::new(Slow {
            answer_after: others.iter().copied().zip(answer_after).collect(),
            asked: Mutex::default(),
        });
        let confirmer = Arc::new(Confirmer::new(slow.clone(), LIMIT));
        (slow, confirmer, Voters { others, needed: 1 })
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_neighbour_is_not_asked_first_again() {
        let (slow, confirmer, voters) = two_neighbours([LIMIT / 10, Duration::ZERO]);
        for _ in 0..2 {
            assert!(confirmer.stands(question(7, 3, 1), &voters).await);
            // Meanwhile the slow one says yes, too, which does not make it prompt.
            tokio::time::sleep(LIMIT).await;
        }
        assert_eq!(*slow.asked.lock(), [2, 3, 3].map(NodeId));
    }

    #[tokio::test(start_paused = true)]
    async fn silent_neighbours_are_given_up_long_before_their_limit() {
        let (slow, confirmer, voters) = two_neighbours([2 * LIMIT; 2]);
        let asking = confirmer.stands(question(7, 3, 1), &voters);
        assert_eq!(tokio::time::timeout(LIMIT / 2, asking).await, Ok(false));
        assert_eq!(*slow.asked.lock(), [2, 3].map(NodeId));
    }
}
