//! Checks the tablet's state after each applied entry, also in release builds (INV-86).
//!
//! A violation stops the replica before the entry's batch is committed. Going on could trim records that a peer lacks,
//! or purge tombstones that are still needed, and neither can be undone.

use crate::apply::state::{ApplyState, TabletState, fault};
use tidemark_consensus::StateMachineFault;
use tidemark_engine::Engine;

/// The positions of a tablet between two entries.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Positions {
    index: Option<u64>,
    revision: u64,
    epoch: u32,
    /// The last feed record that any peer has acknowledged.
    acked_seq: u64,
    apply: ApplyState,
    is_retired: bool,
}

impl Positions {
    pub(crate) fn of(state: &TabletState) -> Positions {
        Positions {
            index: state.applied.position.map(|position| position.index),
            revision: state.schema.as_ref().map_or(0, |schema| schema.revision),
            epoch: state.epoch(),
            acked_seq: state.acks.values().map(|ack| ack.seq).max().unwrap_or(0),
            apply: state.apply_state,
            is_retired: state.retirement.is_some(),
        }
    }

    /// Fails unless one entry can lead from `before` to these positions.
    pub(crate) fn check_follows(&self, before: &Positions) -> Result<(), StateMachineFault> {
        let (old, new) = (&before.apply, &self.apply);
        // A schema that starts a sync round resets the horizon.
        let keeps_horizon = new.purge_horizon >= old.purge_horizon || self.revision > before.revision;
        let rules = [
            (self.index > before.index, "the applied index did not advance"),
            (self.revision >= before.revision, "the schema revision decreased"),
            (self.epoch >= before.epoch, "the epoch decreased"),
            (new.hlc_max >= old.hlc_max, "the log clock decreased"),
            (new.closed_hlc >= old.closed_hlc, "the closed timestamp decreased"),
            (new.closed_hlc <= new.hlc_max, "the closed timestamp is in the future"),
            (new.feed_first >= old.feed_first, "the feed's start decreased"),
            (new.feed_next >= old.feed_next, "the feed's end decreased"),
            (new.feed_first <= new.feed_next, "the feed starts after its end"),
            (new.last_rows_seq < new.feed_next, "a write is beyond the feed"),
            (self.acked_seq < new.feed_next, "an acknowledgement is beyond the feed"),
            (
                new.rows_applied >= old.rows_applied,
                "the count of applied rows decreased",
            ),
            (
                new.last_commit_ts >= old.last_commit_ts,
                "the last local write moved back",
            ),
            (
                new.last_commit_ts.hlc <= new.closed_hlc,
                "a local write is not closed (INV-20)",
            ),
            (
                new.last_commit_ts.epoch <= self.epoch,
                "a local write is of a later epoch (INV-76)",
            ),
            (
                new.entries.hlc <= new.hlc_max,
                "an entry is ahead of the log clock (R7)",
            ),
            (
                !before.is_retired || (self.is_retired && new == old),
                "a retired tablet changed (INV-58)",
            ),
            (keeps_horizon, "the purge horizon decreased"),
            (
                new.purge_horizon.hlc <= new.hlc_max,
                "the purge horizon is in the future",
            ),
        ];
        match rules.into_iter().find(|(holds, _)| !holds) {
            Some((_, what)) => Err(fault(format!("INV-86: {what}: from {before:?} to {self:?}"))),
            None => Ok(()),
        }
    }
}

/// Fails unless the engine holds the feed that the state describes, and no received stream has lost its place. These
/// checks take a lock or a pass over the streams, so they follow a batch of entries.
pub(crate) fn check_stored(state: &TabletState, engine: &dyn Engine) -> Result<(), StateMachineFault> {
    let ApplyState {
        feed_first, feed_next, ..
    } = state.apply_state;
    let (stored, expected) = (engine.feed_bounds().map_err(fault)?, feed_first..feed_next);
    if stored.map_or(!expected.is_empty(), |(first, last)| (first..last + 1) != expected) {
        return Err(fault(format!(
            "INV-86: the feed is {stored:?}, but should be {expected:?}"
        )));
    }
    match state.cursors.iter().find(|(_, cursor)| !cursor.is_consistent()) {
        Some((stream, cursor)) => Err(fault(format!("INV-86: stream {stream:?} is at {cursor:?}"))),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::apply::machine::apply_entries;
    use tidemark_base::{CommitTs, Hlc, NodeId, RowRange};
    use tidemark_consensus::{ApplyError, Entry, LogPosition, Payload};
    use tidemark_engine::MemoryEngine;

    /// INV-86.
    #[test]
    fn each_violation_is_named() {
        let horizon = CommitTs {
            hlc: Hlc(5),
            ..CommitTs::MIN
        };
        let before = Positions {
            index: Some(1),
            revision: 1,
            epoch: 1,
            acked_seq: 5,
            is_retired: false,
            apply: ApplyState {
                hlc_max: Hlc(9),
                last_commit_ts: horizon,
                closed_hlc: Hlc(5),
                feed_first: 5,
                feed_next: 9,
                last_rows_seq: 5,
                rows_applied: 1,
                purge_horizon: horizon,
                since_backup: crate::apply::since_backup::SinceBackup::NONE,
                entries: Default::default(),
                window: None,
                evicted_period: None,
            },
        };
        let valid = Positions {
            index: Some(2),
            ..before
        };
        valid.check_follows(&before).unwrap();
        let rejects = |what: &str, change: fn(&mut Positions)| {
            let mut after = valid;
            change(&mut after);
            let message = after.check_follows(&before).expect_err(what).0;
            assert!(message.contains(what), "{message}");
        };
        rejects("index did not advance", |p| p.index = Some(1));
        rejects("revision decreased", |p| p.revision = 0);
        rejects("epoch decreased", |p| p.epoch = 0);
        rejects("clock decreased", |p| p.apply.hlc_max = Hlc(8));
        rejects("timestamp decreased", |p| p.apply.closed_hlc = Hlc(4));
        rejects("timestamp is in the future", |p| p.apply.closed_hlc = Hlc(10));
        rejects("start decreased", |p| p.apply.feed_first = 4);
        rejects("end decreased", |p| p.apply.feed_next = 8);
        rejects("starts after", |p| p.apply.feed_first = 10);
        rejects("write is beyond", |p| p.apply.last_rows_seq = 9);
        rejects("acknowledgement is beyond", |p| p.acked_seq = 9);
        rejects("horizon decreased", |p| p.apply.purge_horizon.hlc = Hlc(4));
        rejects("horizon is in the future", |p| p.apply.purge_horizon.hlc = Hlc(10));
    }

    #[test]
    fn an_invalid_state_is_not_committed() {
        let engine = MemoryEngine::new();
        let load = || TabletState::load(&engine, RowRange::all()).unwrap();
        let (stored, mut state) = (load(), load());
        state.apply_state.feed_first = 9;
        let entry = Entry {
            position: LogPosition {
                term: 1,
                leader: NodeId(1),
                index: 1,
            },
            payload: Payload::Blank,
        };
        let applied = apply_entries(&mut state, &engine, Default::default(), vec![entry]);
        assert!(matches!(applied, Err(ApplyError::Fault(_))));
        assert_eq!(load(), stored);
    }
}
