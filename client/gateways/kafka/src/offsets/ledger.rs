//! Decides which offsets may be committed (INV-85). It has no clock or I/O.
//!
//! ```text
//! begin ─▶ writing ─ end_oldest ─▶ durable ─ begin_wait ─▶ waiting ─ end_wait(true) ─▶ confirmed ─▶ commit
//!                                     ▲                       │
//!                                     └─── end_wait(false) ───┘
//! ```
//! Only `writing` has an entry per chunk. The other stages have one per partition, so an outage of the peer takes no
//! memory.

use super::metadata::Position;
use std::collections::{BTreeMap, VecDeque};

/// Consecutive messages of one partition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Span {
    end: Position,
    /// Offsets have gaps, so they do not give this number.
    messages: u64,
}

/// How far some messages reach in each topic and partition.
#[derive(Debug, Default)]
pub(crate) struct Offsets(BTreeMap<String, BTreeMap<i32, Span>>);

impl Offsets {
    /// Adds the next message of a partition.
    pub(crate) fn add(&mut self, topic: &str, partition: i32, end: Position) {
        self.extend(topic, partition, Span { end, messages: 1 });
    }

    /// Moves a partition on to `next`, past offsets that have no message.
    pub(crate) fn skip_to(&mut self, topic: &str, partition: i32, next: i64) {
        let end = Position::at(next);
        self.extend(topic, partition, Span { end, messages: 0 });
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.spans().next().is_none()
    }

    /// The topics and partitions, each with the position after its messages.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&str, i32, Position)> {
        self.spans().map(|(topic, at, span)| (topic, at, span.end))
    }

    pub(crate) fn messages(&self) -> u64 {
        self.spans().map(|(_, _, span)| span.messages).sum()
    }

    fn spans(&self) -> impl Iterator<Item = (&str, i32, Span)> {
        let topics = self.0.iter();
        topics.flat_map(|(topic, spans)| spans.iter().map(move |(at, span)| (topic.as_str(), *at, *span)))
    }

    fn extend(&mut self, topic: &str, partition: i32, later: Span) {
        let spans = match self.0.get_mut(topic) {
            Some(spans) => spans,
            None => self.0.entry(topic.to_owned()).or_default(),
        };
        let span = spans.entry(partition).or_default();
        span.end.advance(later.end);
        span.messages += later.messages;
    }

    fn append(&mut self, later: &Offsets) {
        for (topic, partition, span) in later.spans() {
            self.extend(topic, partition, span);
        }
    }
}

/// The messages that have been read and not committed.
#[derive(Debug, Default)]
pub(crate) struct Ledger {
    /// Chunks with incomplete writes or dead letters, oldest first.
    writing: VecDeque<Offsets>,
    /// Durable in one region.
    durable: Offsets,
    /// Durable before the current wait for the peers began.
    waiting: Offsets,
    confirmed: Offsets,
}

impl Ledger {
    /// Records a chunk whose writes have been started.
    pub(crate) fn begin(&mut self, chunk: Offsets) {
        self.writing.push_back(chunk);
    }

    /// Records that the oldest chunk has been written and its dead letters have been delivered. Returns it.
    pub(crate) fn end_oldest(&mut self) -> Offsets {
        let chunk = self.writing.pop_front().unwrap_or_default();
        self.durable.append(&chunk);
        chunk
    }

    /// Takes over the messages of a newly assigned partition that an earlier run has made durable.
    pub(crate) fn resume(&mut self, topic: &str, partition: i32, end: Position, messages: u64) {
        self.durable.extend(topic, partition, Span { end, messages });
    }

    /// Begins a wait for the peers, which replaces any earlier one. Returns whether there is anything to wait for.
    pub(crate) fn begin_wait(&mut self) -> bool {
        self.waiting.append(&std::mem::take(&mut self.durable));
        !self.waiting.is_empty()
    }

    /// Ends the wait.
    pub(crate) fn end_wait(&mut self, is_confirmed: bool) {
        // INV-85: messages that became durable during the wait are not covered by it.
        let mut waited = std::mem::take(&mut self.waiting);
        if is_confirmed {
            self.confirmed.append(&waited);
        } else {
            waited.append(&self.durable);
            self.durable = waited;
        }
    }

    /// The offsets that may be committed.
    pub(crate) fn confirmed(&self) -> &Offsets {
        &self.confirmed
    }

    /// Records that those offsets have been committed.
    pub(crate) fn committed(&mut self) {
        self.confirmed = Offsets::default();
    }

    /// Forgets a partition, so that no later commit sets back its next owner.
    pub(crate) fn revoke(&mut self, topic: &str, partition: i32) {
        let stages = [&mut self.durable, &mut self.waiting, &mut self.confirmed];
        for offsets in self.writing.iter_mut().chain(stages) {
            if let Some(spans) = offsets.0.get_mut(topic) {
                spans.remove(&partition);
            }
        }
    }

    /// The number of messages in all stages.
    pub(crate) fn uncommitted(&self) -> u64 {
        let stages = [&self.durable, &self.waiting, &self.confirmed];
        self.writing.iter().chain(stages).map(Offsets::messages).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[derive(Clone, Debug)]
    enum Step {
        /// A chunk with a message of each of these partitions.
        Read(Vec<usize>),
        Written,
        BeginWait,
        EndWait(bool),
        Commit,
        Revoke(usize),
    }

    fn step() -> impl Strategy<Value = Step> {
        prop_oneof![
            3 => prop::collection::vec(0..3usize, 1..5).prop_map(Step::Read),
            3 => Just(Step::Written),
            2 => Just(Step::BeginWait),
            2 => any::<bool>().prop_map(Step::EndWait),
            2 => Just(Step::Commit),
            1 => (0..3usize).prop_map(Step::Revoke),
        ]
    }

    #[derive(Clone, Copy, Debug, PartialEq)]
    enum State {
        InChunk(usize),
        Durable,
        Awaited,
        InPeer,
    }

    /// Follows every message on its own. Its position in its partition's list is its offset.
    #[derive(Default)]
    struct Model {
        ledger: Ledger,
        partitions: [Vec<State>; 3],
        committed: [usize; 3],
        chunks_read: usize,
        chunks_written: usize,
    }

    impl Model {
        fn change(&mut self, from: State, to: State) {
            let states = self.partitions.iter_mut().flatten();
            states.filter(|state| **state == from).for_each(|state| *state = to);
        }

        fn apply(&mut self, step: Step) {
            match step {
                Step::Read(partitions) => {
                    let mut chunk = Offsets::default();
                    for at in partitions {
                        chunk.add("t", at as i32, Position::at(self.partitions[at].len() as i64 + 1));
                        self.partitions[at].push(State::InChunk(self.chunks_read));
                    }
                    self.ledger.begin(chunk);
                    self.chunks_read += 1;
                }
                Step::Written if self.chunks_written == self.chunks_read => {}
                Step::Written => {
                    self.ledger.end_oldest();
                    self.change(State::InChunk(self.chunks_written), State::Durable);
                    self.chunks_written += 1;
                }
                Step::BeginWait => {
                    self.ledger.begin_wait();
                    self.change(State::Durable, State::Awaited);
                }
                Step::EndWait(is_confirmed) => {
                    self.ledger.end_wait(is_confirmed);
                    self.change(
                        State::Awaited,
                        if is_confirmed { State::InPeer } else { State::Durable },
                    );
                }
                Step::Commit => {
                    for (_, at, offset) in self.ledger.confirmed().iter() {
                        self.committed[at as usize] = offset.next as usize;
                    }
                    self.ledger.committed();
                    let in_peer = |states: &Vec<State>| states.iter().take_while(|it| **it == State::InPeer).count();
                    assert_eq!(self.committed, self.partitions.each_ref().map(in_peer));
                }
                // The partition comes back, and is read again from its committed offset.
                Step::Revoke(at) => {
                    self.ledger.revoke("t", at as i32);
                    self.partitions[at].truncate(self.committed[at]);
                }
            }
        }
    }

    proptest! {
        /// INV-85
        #[test]
        fn exactly_what_the_peer_has_is_committed(steps in prop::collection::vec(step(), 0..80)) {
            let mut model = Model::default();
            for step in steps {
                model.apply(step);
                let read: usize = model.partitions.iter().map(Vec::len).sum();
                let committed: usize = model.committed.iter().sum();
                prop_assert_eq!(model.ledger.uncommitted() as usize, read - committed);
            }
        }
    }

    /// INV-85
    #[test]
    fn skipped_offsets_wait_for_the_messages_before_them() {
        let (mut ledger, mut message, mut marker) = (Ledger::default(), Offsets::default(), Offsets::default());
        message.add("t", 0, Position::at(1));
        marker.skip_to("t", 0, 4);
        ledger.begin(message);
        ledger.begin(marker);
        assert!(!ledger.begin_wait());
        for next in [1, 4] {
            ledger.end_oldest();
            assert!(ledger.begin_wait() && ledger.confirmed().is_empty());
            ledger.end_wait(true);
            assert_eq!(
                ledger.confirmed().iter().collect::<Vec<_>>(),
                [("t", 0, Position::at(next))]
            );
            ledger.committed();
        }
    }

    #[test]
    fn topics_are_separate_and_offsets_may_start_again() {
        let mut offsets = Offsets::default();
        for (topic, offset) in [("a", 900), ("b", 7), ("a", 0)] {
            offsets.add(topic, 0, Position::at(offset + 1));
        }
        assert_eq!(
            offsets.iter().collect::<Vec<_>>(),
            [("a", 0, Position::at(1)), ("b", 0, Position::at(8))]
        );
    }
}
