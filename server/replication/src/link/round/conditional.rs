//! Refuses a merge that could undo increments or locks (INV-99).
//!
//! In a merge, the last writer of each cell wins. If one copy has incremented an old value of a counter, that result
//! can replace all increments of the other copy. A copy has old values in two cases: its region has started from old
//! disks, or the copy was separated from the table's owner.

use super::owner::merged;
use super::plan::{Survey, predates_link};
use super::{MemberState, resync_action};
use tidemark_base::{Error, Reason, ReplicationMode, Result};
use tidemark_catalog::{SyncRecord, TableRecord};

impl Survey {
    /// Rejects the round if conditional writes of `member` could replace those of `other`.
    pub(super) fn check_mergeable(&self, member: &MemberState, other: &MemberState) -> Result<()> {
        let (Some(ours), Some(theirs)) = (&member.table, &other.table) else {
            return Ok(());
        };
        if !other.may_have_rows() {
            return Ok(());
        }
        // A table from before its first link has kept no record.
        let predates_record = ours.regions.is_empty() && member.may_have_rows() && predates_link(member, other);
        if (ours.unchecked_writes || predates_record) && self.has_lost_data(member) {
            return Err(self.rolled_back(&member.name, &other.name));
        }
        if ours.history != theirs.history {
            return Ok(());
        }
        let Some(latest) = merged([member, other].into_iter()) else {
            return Ok(());
        };
        let is_unsafe = if is_owner(ours, &member.name) && latest.owner_name == member.name {
            // An owner has the current values, unless a whole round has taken place without the owner.
            let completed = theirs.sync.as_ref().map_or(0, |round| round.completed);
            ours.unchecked_writes && completed > member.round_id()
        } else if ours.has_unlinked(&other.name) {
            may_have_written_alone(ours, &member.name)
        } else {
            // In an active-passive table, the epochs turn the writes of a replaced owner into late writes.
            ours.unchecked_writes && theirs.has_unlinked(&member.name) && latest.mode == ReplicationMode::ActiveActive
        };
        if is_unsafe {
            return Err(self.separated(&member.name, &other.name));
        }
        Ok(())
    }

    fn rolled_back(&self, stale: &str, good: &str) -> Error {
        let table = &self.table;
        let message = format!(
            "region {stale} may have taken conditional writes after it was rolled back; a merge could undo confirmed \
             increments and locks of {good}"
        );
        let action = format!(
            "set its copy aside, with the writes that only it has: {}; to rebuild it, {}",
            set_aside_action(table, stale, good),
            resync_action(table, good, stale)
        );
        self.rejection(Reason::TableMismatch, message).action(action)
    }

    /// Either copy may have the counters that the application needs, so the operator chooses.
    fn separated(&self, writer: &str, other: &str) -> Error {
        let table = &self.table;
        let message = format!(
            "region {writer} may have taken conditional writes while it was not linked with {other}; a merge could \
             undo increments and locks of either region"
        );
        let action = format!(
            "choose one copy, and set the other copy aside. To keep the copy of {other}, {}; then {}. To keep the \
             copy of {writer}, swap the two regions in these commands",
            set_aside_action(table, writer, other),
            resync_action(table, other, writer)
        );
        self.rejection(Reason::TableMismatch, message).action(action)
    }
}

fn is_owner(table: &TableRecord, region: &str) -> bool {
    table.ownership.as_ref().is_some_and(|ours| ours.owner_name == region)
}

/// True if the copy in `region` may have taken conditional writes since it removed a link.
fn may_have_written_alone(table: &TableRecord, region: &str) -> bool {
    // Two events clear the record of such writes: the acknowledgement of a remaining peer, and the start of a round.
    // Release 0.2.0 starts a round without this check, and an upgraded member then refuses to join that round.
    let is_owner_of_others = is_owner(table, region) && table.live_links().next().is_some();
    let is_refused = |round: &SyncRecord| round.plan.is_from_earlier_release() && round.frozen.is_empty();
    table.unchecked_writes || is_owner_of_others || table.unfinished_round().is_some_and(is_refused)
}

fn set_aside_action(table: &str, region: &str, peer: &str) -> String {
    format!(
        "run in region {region}: tidemark replication disable {table} --peer {peer} --local-only (and for its other \
         peers), then tidemark table rename {table} {table}-{region}"
    )
}

#[cfg(test)]
mod tests {
    use super::super::fixture::{finish_round, link, table_mut, unlinked};
    use super::*;
    use ReplicationMode::{ActiveActive, ActivePassive};
    use tidemark_base::RegionId;
    use tidemark_catalog::{Membership, Ownership, SyncPhase};

    /// Returns three members that were once linked. Member 0 is the owner.
    fn after_disable(mode: ReplicationMode) -> Vec<MemberState> {
        let mut members = unlinked(3);
        let ownership = Ownership::default().next(RegionId(1), mode, (RegionId(1), "r0"), false);
        for at in 0..3 {
            let table = table_mut(&mut members, at);
            table.ownership = Some(ownership.clone().unwrap());
            for peer in (0..3).filter(|peer| *peer != at) {
                table.regions.insert(format!("r{peer}"), Membership::Left);
            }
        }
        members
    }

    fn promote_member_1(members: &mut [MemberState]) {
        let ours = table_mut(members, 1).ownership.as_mut().unwrap();
        *ours = ours.next(RegionId(2), ours.mode, (RegionId(2), "r1"), true).unwrap();
    }

    /// True if the round is refused because of the conditional writes of member `at`.
    fn refuses(members: &[MemberState], at: usize) -> bool {
        let survey = Survey {
            table: "t".into(),
            members: members.to_vec(),
            resync: false,
        };
        let expected = format!("region r{at} may have taken conditional writes");
        survey.check().is_err_and(|error| error.message().contains(&expected))
    }

    #[test]
    fn only_the_owner_may_take_conditional_writes_while_the_link_is_disabled() {
        let mut members = after_disable(ActiveActive);
        table_mut(&mut members, 0).unchecked_writes = true;
        assert!(!refuses(&members, 0) && !refuses(&members, 1));
        table_mut(&mut members, 1).unchecked_writes = true;
        assert!(refuses(&members, 1));
    }

    #[test]
    fn a_failover_decides_whose_conditional_writes_count() {
        for mode in [ActiveActive, ActivePassive] {
            let mut members = after_disable(mode);
            promote_member_1(&mut members);
            table_mut(&mut members, 1).unchecked_writes = true;
            assert!(!refuses(&members, 0) && !refuses(&members, 1));
            table_mut(&mut members, 0).unchecked_writes = true;
            assert!(refuses(&members, 0));
        }
    }

    #[test]
    fn the_acknowledgement_of_a_third_region_does_not_allow_the_merge() {
        let mut members = after_disable(ActiveActive);
        link(&mut members, 0, 2, 7);
        assert!(!refuses(&members, 0));
        promote_member_1(&mut members);
        assert!(refuses(&members, 0));
    }

    /// The owner's disks are from the first of two periods without a link.
    #[test]
    fn an_owner_that_has_forgotten_a_round_is_not_merged() {
        let mut members = after_disable(ActiveActive);
        link(&mut members, 0, 1, 7);
        finish_round(&mut members, 1, 0, 9);
        for at in 0..2 {
            let table = table_mut(&mut members, at);
            table.links.clear();
            table.regions.insert(format!("r{}", 1 - at), Membership::Left);
        }
        assert!(!refuses(&members, 0));
        table_mut(&mut members, 0).unchecked_writes = true;
        assert!(refuses(&members, 0));
    }

    #[test]
    fn a_round_of_an_earlier_release_does_not_hide_the_writes() {
        let mut members = after_disable(ActiveActive);
        link(&mut members, 0, 1, 7);
        finish_round(&mut members, 1, 0, 9);
        table_mut(&mut members, 0).links.clear();
        let coordinator = table_mut(&mut members, 1);
        coordinator.regions.insert("r0".into(), Membership::Left);
        coordinator.sync.as_mut().unwrap().phase = SyncPhase::Freezing;
        assert!(refuses(&members, 1));
    }
}
