//! The states of a region in a table's automatic failover, and the transitions that the decisions may take.
//!
//! The catalog stores a [`Phase`], and the table's ownership tells whether the region is the owner or the standby. A
//! [`State`] combines the two. docs/design/ownership.md gives the condition of each transition, and a test compares
//! that page with [`TRANSITIONS`].

use tidemark_catalog::Phase;

/// One region's part in the automatic failover of one table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    /// The owner writes under a lease, whatever the lag.
    Unbounded,
    /// The owner's tablets also stop at `max-rpo`, so the witness may call the table protected.
    Bounded,
    /// The owner takes no restricted writes, and ships the last ones before it hands the table over.
    Yielding,
    /// The owner has shipped everything, and lets the standby take over.
    Yielded,
    /// An operator has promoted this region without the witness. It needs no lease until it can get one.
    Forced,
    /// The owner claims its own table, to get past the claim of a standby that has died.
    Reclaiming,
    /// The standby hears a healthy owner, and grants leases.
    Following,
    /// The standby does not hear a healthy owner. It still grants leases.
    Suspecting,
    /// The standby grants no leases, and takes over once the last one has ended.
    Claiming,
    /// The standby takes over as in `Claiming`, but an operator has asked for the failover and has accepted the loss.
    FailingOver,
}

/// A change of state within one epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Transition {
    pub(super) from: State,
    pub(super) to: State,
}

const fn transition(from: State, to: State) -> Transition {
    Transition { from, to }
}

/// Every transition that a region takes by itself. An operator's commands add others, and a new epoch starts in
/// `Unbounded` or `Following`.
pub(super) const TRANSITIONS: &[Transition] = &[
    transition(State::Unbounded, State::Bounded),
    transition(State::Bounded, State::Unbounded),
    transition(State::Bounded, State::Yielding),
    transition(State::Yielding, State::Yielded),
    transition(State::Yielding, State::Bounded),
    transition(State::Yielded, State::Bounded),
    transition(State::Yielding, State::Unbounded),
    transition(State::Yielded, State::Unbounded),
    transition(State::Forced, State::Unbounded),
    transition(State::Unbounded, State::Reclaiming),
    transition(State::Bounded, State::Reclaiming),
    transition(State::Yielding, State::Reclaiming),
    transition(State::Yielded, State::Reclaiming),
    transition(State::Forced, State::Reclaiming),
    transition(State::Following, State::Suspecting),
    transition(State::Suspecting, State::Following),
    transition(State::Suspecting, State::Claiming),
    transition(State::Claiming, State::Suspecting),
    transition(State::FailingOver, State::Following),
];

impl State {
    /// The state of an owner. The catalog treats a phase that only a standby has like `Bounded`.
    pub(super) fn of_owner(phase: Phase) -> State {
        match phase {
            Phase::Idle => State::Unbounded,
            Phase::Bounded | Phase::Suspecting => State::Bounded,
            Phase::Yielding => State::Yielding,
            Phase::Yielded => State::Yielded,
            Phase::Forced => State::Forced,
            Phase::Claiming { .. } => State::Reclaiming,
        }
    }

    /// The state of a standby. A phase that only an owner has grants leases, like `Suspecting`.
    pub(super) fn of_standby(phase: Phase) -> State {
        match phase {
            Phase::Idle => State::Following,
            Phase::Claiming { manual: false } => State::Claiming,
            Phase::Claiming { manual: true } => State::FailingOver,
            Phase::Suspecting | Phase::Bounded | Phase::Yielding | Phase::Yielded | Phase::Forced => State::Suspecting,
        }
    }

    /// The phase that the catalog stores for this state.
    pub(super) fn phase(self) -> Phase {
        match self {
            State::Unbounded | State::Following => Phase::Idle,
            State::Bounded => Phase::Bounded,
            State::Yielding => Phase::Yielding,
            State::Yielded => Phase::Yielded,
            State::Forced => Phase::Forced,
            State::Suspecting => Phase::Suspecting,
            State::Reclaiming | State::Claiming => Phase::Claiming { manual: false },
            State::FailingOver => Phase::Claiming { manual: true },
        }
    }

    /// True if the region is about to start a new epoch through a claim in the witness.
    pub(super) fn is_claiming(self) -> bool {
        self.phase().is_claiming()
    }

    /// True while the owner hands the table over.
    pub(super) fn is_yielding(self) -> bool {
        matches!(self, State::Yielding | State::Yielded)
    }

    pub(super) fn may_become(self, next: State) -> bool {
        TRANSITIONS.contains(&transition(self, next))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    /// Reads the rows of the form "| `From`, `From` | `To` | condition |".
    #[test]
    fn the_design_page_lists_exactly_these_transitions() {
        let page = include_str!("../../../../../docs/design/ownership.md");
        let mut documented = BTreeSet::new();
        let rows = page.lines().skip_while(|line| !line.starts_with("| From | To |"));
        for row in rows.skip(2).take_while(|line| line.starts_with('|')) {
            let row = row.replace('`', "");
            let cells: Vec<&str> = row.split('|').map(str::trim).collect();
            if cells[2] == "a new epoch" {
                continue;
            }
            for from in cells[1].split(", ") {
                documented.insert(format!("{from} -> {}", cells[2]));
            }
        }
        let describe = |transition: &Transition| format!("{:?} -> {:?}", transition.from, transition.to);
        assert_eq!(documented, TRANSITIONS.iter().map(describe).collect());
    }
}
