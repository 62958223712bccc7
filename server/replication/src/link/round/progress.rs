//! Decides what a peer's state means for the round in progress here.

use super::MemberState;
use tidemark_catalog::{FrozenTable, LinkRecord, SyncPhase};

/// Where a peer stands, relative to this region's round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Standing {
    /// The peer has not joined the round.
    Absent,
    /// The peer is in a later round, which this region will be asked to join.
    Superseded,
    /// The peer is in a later round that was planned without this region.
    Diverged,
    /// The peer has expired the link.
    Expired,
    /// The link is gone there or is rolled back, so the peer's copy cannot be counted on.
    Broken,
    /// Not all of the peer's tablets have frozen.
    Freezing,
    /// All its tablets have frozen.
    Frozen(FrozenTable),
    /// The peer has frozen, and has also copied all its entries to this region.
    Copied(FrozenTable),
}

impl Standing {
    /// The standing of `peer`. This region is named `here`, is in the round `round`, and has the live `link` with it.
    pub(crate) fn of(peer: &MemberState, here: &str, round: u64, link: &LinkRecord) -> Standing {
        let theirs = peer.link(here).filter(|theirs| theirs.token == link.token);
        if theirs.is_some_and(LinkRecord::has_given_up) {
            return Standing::Expired;
        }
        let joined = peer
            .table
            .as_ref()
            .and_then(|table| Some((table, table.sync.as_ref()?)));
        let Some((table, record)) = joined.filter(|(_, record)| record.id >= round) else {
            return Standing::Absent;
        };
        if record.id > round {
            return match record.plan.member(here) {
                Some(_) => Standing::Superseded,
                None => Standing::Diverged,
            };
        }
        // INV-49: a peer that has lost the link has ended its round, or counts itself as copied, without this region.
        if link.state().rolled_back().is_some() || !theirs.is_some_and(LinkRecord::is_intact) {
            return Standing::Broken;
        }
        let table = table.id;
        match peer.had_rows.map(|had_rows| FrozenTable { table, had_rows }) {
            None => Standing::Freezing,
            Some(frozen) if record.phase >= SyncPhase::Copied => Standing::Copied(frozen),
            Some(frozen) => Standing::Frozen(frozen),
        }
    }

    /// The peer's table, once it has frozen.
    pub(crate) fn frozen(self) -> Option<FrozenTable> {
        match self {
            Standing::Frozen(table) | Standing::Copied(table) => Some(table),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::link::round::fixture::{link_mut, mesh};
    use serde_json::{from_value, json};
    use tidemark_catalog::RolledBack;

    const ROUND: u64 = 7;

    fn in_round(id: u64, phase: &str, had_rows: Option<bool>) -> Vec<MemberState> {
        let mut members = mesh(2);
        let here = json!({"name": "r0", "region": 1, "cluster_id": "0", "role": "merging"});
        let round = json!({"id": id, "coordinator": 1, "phase": phase, "started_ms": 1, "plan": {"members": [here]}});
        members[1].table.as_mut().unwrap().sync = Some(from_value(round).unwrap());
        members[1].had_rows = had_rows;
        members
    }

    fn standing(members: &[MemberState]) -> Standing {
        Standing::of(&members[1], "r0", ROUND, members[0].link("r1").unwrap())
    }

    #[test]
    fn only_the_same_round_counts() {
        assert_eq!(standing(&mesh(2)), Standing::Absent);
        assert_eq!(standing(&in_round(ROUND - 1, "done", Some(true))), Standing::Absent);
        assert_eq!(standing(&in_round(ROUND + 1, "done", Some(true))), Standing::Superseded);
        assert_eq!(standing(&in_round(ROUND, "freezing", None)), Standing::Freezing);
        let copying = standing(&in_round(ROUND, "copying", Some(true)));
        assert!(matches!(copying, Standing::Frozen(table) if table.had_rows));
        for phase in ["copied", "done"] {
            assert!(matches!(
                standing(&in_round(ROUND, phase, Some(false))),
                Standing::Copied(_)
            ));
        }
    }

    /// INV-49.
    #[test]
    fn a_peer_that_ended_the_round_without_the_link_has_not_copied() {
        let after = |change: &dyn Fn(&mut LinkRecord)| {
            let mut members = in_round(ROUND, "done", Some(true));
            change(link_mut(&mut members, 1, 0));
            standing(&members)
        };
        assert_eq!(after(&|link| link.expired = true), Standing::Expired);
        assert_eq!(after(&|link| link.token += 1), Standing::Broken);
        assert_eq!(
            after(&|link| link.rolled_back = Some(RolledBack::Here)),
            Standing::Broken
        );
        let mut members = in_round(ROUND, "done", Some(true));
        members[1].table.as_mut().unwrap().links.clear();
        assert_eq!(standing(&members), Standing::Broken);
    }
}
