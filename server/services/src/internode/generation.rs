//! [`Generations`]: recognizes a node that has started from an old copy of its data directory (INV-122, ADR 78).
//!
//! A directory holds a counter, its *generation*. The node raises it on disk, and only then announces it in its
//! requests. So no process starts below what an earlier one has announced, unless the directory was rolled back:
//!
//! ```text
//! n2, process A   generation 5,001   a snapshot is taken
//!                 generation 9,001   n3 sees it, and saves (A, 9,001)
//! n2, process B   starts at 5,001    n3 rejects its requests, and n2 those of n3, however far B counts
//! ```
//! A delayed request of a process that has ended is rejected too, which harms nobody. Active Directory detects a "USN
//! rollback" in a similar way.

use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use tidemark_base::{Error, ErrorKind, NodeId, Reason, Result};
pub use tidemark_proto::internal::Generation;
use tidemark_proto::internal::RequestHeader;
use tokio::sync::Notify;

/// This node's generation, and the latest that it has seen of each other node.
#[derive(Debug, Default)]
pub struct Generations {
    start: u64,
    state: Mutex<State>,
    new_process: Notify,
}

#[derive(Debug, Default)]
struct State {
    own: Generation,
    seen: BTreeMap<NodeId, Generation>,
    had_contact: bool,
}

impl Generations {
    /// Continues from what the directory holds. `own.process` must differ at every start.
    pub fn new(own: Generation, seen: BTreeMap<NodeId, Generation>) -> Generations {
        Generations {
            start: own.number,
            state: Mutex::new(State {
                own,
                seen,
                had_contact: false,
            }),
            new_process: Notify::new(),
        }
    }

    /// Identifies this process among all that have run on the node.
    pub fn process(&self) -> u64 {
        self.state.lock().own.process
    }

    /// This node's number, and what it has seen.
    pub fn current(&self) -> (u64, BTreeMap<NodeId, Generation>) {
        let state = self.state.lock();
        (state.own.number, state.seen.clone())
    }

    /// Announces a number from now on. It must be on disk.
    pub fn announce(&self, number: u64) {
        self.state.lock().own.number = number;
    }

    /// True if a request of another node was accepted since the last call.
    pub fn take_contact(&self) -> bool {
        std::mem::take(&mut self.state.lock().had_contact)
    }

    /// Resolves when another node has started, which should be saved without delay.
    pub async fn node_started(&self) {
        self.new_process.notified().await;
    }

    pub(super) fn forget(&self, removed: &BTreeSet<NodeId>) {
        self.state.lock().seen.retain(|node, _| !removed.contains(node));
    }

    /// A header with only the generations.
    pub(super) fn header(&self, to: NodeId) -> RequestHeader {
        let state = self.state.lock();
        RequestHeader {
            from_generation: Some(state.own),
            from_start_generation: self.start,
            to_generation: state.seen.get(&to).copied(),
            ..RequestHeader::default()
        }
    }

    /// Records the sender's generation, or rejects it with `NODE_ROLLED_BACK`. Ignores a sender that does not
    /// have the `incarnation` of its catalog record.
    pub(super) fn check_sender(&self, header: &RequestHeader, incarnation: &str) -> Result<()> {
        if header.from_incarnation != incarnation {
            return Ok(());
        }
        let Some(sent) = header.from_generation else {
            return Ok(());
        };
        let mut state = self.state.lock();
        let seen = state.seen.entry(NodeId(header.from)).or_default();
        if is_rolled_back(sent.process, header.from_start_generation, *seen) {
            return Err(rolled_back(NodeId(header.from)));
        }
        // The first requests of a process precede its first save.
        if seen.number <= header.from_start_generation && seen.number < sent.number {
            self.new_process.notify_one();
        }
        if seen.number < sent.number {
            *seen = sent;
        }
        state.had_contact = true;
        Ok(())
    }

    /// Fails with `NODE_ROLLED_BACK` if the sender has seen a later state of this node.
    pub(super) fn check_receiver(&self, header: &RequestHeader) -> Result<()> {
        let own = self.state.lock().own;
        // A virtual machine that is restored with its memory keeps its process.
        let is_later = |seen: Generation| own.number < seen.number || is_rolled_back(own.process, self.start, seen);
        match header.to_generation {
            Some(seen) if is_later(seen) => Err(rolled_back(NodeId(header.to))),
            _ => Ok(()),
        }
    }
}

fn is_rolled_back(process: u64, start: u64, seen: Generation) -> bool {
    process != seen.process && start < seen.number
}

/// The error with which such a node exits.
pub fn rolled_back(node: NodeId) -> Error {
    let message = format!(
        "the data directory of {node} is an old copy: another node has seen a later state of it, so it may lack votes \
         and writes that {node} has acknowledged"
    );
    Error::new(ErrorKind::FailedPrecondition, Reason::NodeRolledBack, message).action(format!(
        "mount the current directory if it is intact; otherwise, {}. If the whole region was restored on purpose, \
         stop all its nodes and delete the file GENERATION from each data directory",
        tidemark_catalog::REJOIN_ACTION
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn started(process: u64, number: u64) -> Generations {
        Generations::new(Generation { process, number }, BTreeMap::new())
    }

    /// Every node of these tests has the default ID and an empty incarnation.
    fn request(sender: &Generations) -> RequestHeader {
        sender.header(NodeId(0))
    }

    /// INV-122.
    #[test]
    fn an_old_copy_is_rejected_in_both_directions_however_far_it_counts() {
        let (other, original) = (started(1, 0), started(2, 5));
        original.announce(9);
        other.check_sender(&request(&original), "").unwrap();
        assert!(other.take_contact());
        for start in [0, 5, 8] {
            let copy = started(3, start);
            copy.announce(100);
            for checked in [
                other.check_sender(&request(&copy), ""),
                copy.check_receiver(&request(&other)),
            ] {
                assert_eq!(checked.unwrap_err().reason(), Reason::NodeRolledBack);
            }
        }
        started(2, 5)
            .check_receiver(&request(&other))
            .expect_err("the same process was restored");
        assert!(!other.take_contact());
        other
            .check_sender(&request(&started(4, 9)), "")
            .expect("the current directory is still accepted");
    }

    #[test]
    fn no_order_of_requests_across_restarts_rejects_the_running_process() {
        // The second process has a full disk, and announces nothing new.
        let (mut requests, mut running) = (Vec::new(), Generations::default());
        for (process, start, last) in [(1, 0, 4), (2, 4, 4), (3, 4, 7)] {
            running = started(process, start);
            requests.push(request(&running));
            running.announce(last);
            requests.push(request(&running));
        }
        for order in 0..6usize.pow(4) {
            let other = started(9, 0);
            for at in (0..4).map(|digit| order / 6usize.pow(digit) % 6) {
                assert!(other.check_sender(&requests[at], "").is_ok() || at < 4, "{order}");
                running.check_receiver(&request(&other)).unwrap();
            }
        }
    }
}
