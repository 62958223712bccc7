//! Refuses a merge that could undo increments or locks (INV-99).
//!
//! In a merge, the last writer of each cell wins. If one copy has incremented an old value of a counter, that result
//! can replace all increments of the other copy. A copy has old values in two cases: its region has started from old
//! disks, or the copy was separated from the table's owner.

use super::owner::merged;
use super::plan::{Survey, predates_link};
use super::{MemberState, resync_action};
use tidemark_base::{ClusterVersion, Reason, ReplicationMode, Result};
use tidemark_catalog::{Membership, SyncRecord, TableRecord};

impl Survey {
    /// Rejects the round if `member` may have taken conditional writes on old disks.
    pub(super) fn check_old_disks(&self, member: &MemberState, other: &MemberState) -> Result<()> {
        let Some(ours) = member.table.as_ref().filter(|_| other.may_have_rows()) else {
            return Ok(());
        };
        // A table records its conditional writes only once it has had a link.
        let predates_record = ours.regions.is_empty() && member.may_have_rows() && predates_link(member, other);
        if !(ours.unchecked_writes || predates_record) || !self.has_lost_data(member) {
            return Ok(());
        }
        let table = &self.table;
        let stale = &member.name;
        let good = &other.name;
        let message = format!(
            "region {stale} may have taken conditional writes after it was rolled back; a merge could undo confirmed \
             increments and locks of {good}"
        );
        let action = format!(
            "set its copy aside, with the writes that only it has: run in region {stale}: tidemark replication disable \
             {table} --peer {good} --local-only (and for its other peers), then tidemark table rename {table} \
             {table}-{stale}; to rebuild it, {}",
            resync_action(table, good, stale)
        );
        Err(self.rejection(Reason::TableMismatch, message).action(action))
    }

    /// Rejects the round if a member may have taken conditional writes while it was separated from another member.
    pub(super) fn check_separations(&self) -> Result<()> {
        let Some((writer, other)) = self.pairs().find(|(member, other)| has_diverged(member, other)) else {
            return Ok(());
        };
        let table = &self.table;
        let message = format!(
            "region {} may have taken conditional writes, and its copy has been separated from the copy in {}; a \
             merge could undo increments and locks of either region",
            writer.name, other.name
        );
        let here = &self.coordinator().name;
        let peer = if writer.name == *here {
            &other.name
        } else {
            &writer.name
        };
        let action = format!(
            "stop the conditional writes, and save the counters and locks of both regions; then run in region {here}: \
             tidemark replication enable {table} --peer {peer} --force; then write the correct values again"
        );
        Err(self.rejection(Reason::TableMismatch, message).action(action))
    }
}

/// True if conditional writes of `member` could rest on older values than `other` has.
fn has_diverged(member: &MemberState, other: &MemberState) -> bool {
    let (Some(ours), Some(theirs)) = (&member.table, &other.table) else {
        return false;
    };
    if ours.history != theirs.history || !member.may_have_rows() || !other.may_have_rows() {
        return false;
    }
    let Some(latest) = merged([member, other].into_iter()) else {
        return false;
    };
    if is_owner(ours, &member.name) && latest.owner_name == member.name {
        // The owner's values are current, unless the other region has ended a round that the owner has never seen.
        let completed = theirs.sync.as_ref().map_or(0, |round| round.completed);
        return ours.unchecked_writes && completed > member.round_id();
    }
    if ours.regions.get(&other.name) != Some(&Membership::Linked) {
        return may_have_written_alone(ours, &member.name);
    }
    // A failover has replaced this member. In an active-passive table, the epochs turn its writes into late writes.
    ours.unchecked_writes && theirs.has_unlinked(&member.name) && latest.mode == ReplicationMode::ActiveActive
}

fn is_owner(table: &TableRecord, region: &str) -> bool {
    table.ownership.as_ref().is_some_and(|ours| ours.owner_name == region)
}

/// True if the copy in `region` has a record of conditional writes, or if that record cannot be trusted.
fn may_have_written_alone(table: &TableRecord, region: &str) -> bool {
    // A copy without an owner can take its first conditional write after the round was planned. The catalog refuses to
    // join the round in that case, but only once the upgrade has been finalized.
    if table.owner().is_none() && table.versions.shared < ClusterVersion::CHECKED_MERGES {
        return true;
    }
    // The acknowledgement of any remaining peer clears the record.
    let is_owner_of_others = is_owner(table, region) && table.live_links().next().is_some();
    // Release 0.2.0 clears the record when it starts a round, even if no other member ever joins that round.
    let has_not_copied = |round: &SyncRecord| round.plan.is_from_earlier_release() && round.frozen.is_empty();
    table.unchecked_writes || is_owner_of_others || table.sync.as_ref().is_some_and(has_not_copied)
}

#[cfg(test)]
mod tests {
    use super::super::fixture::{finish_round, link, table_mut, unlinked};
    use super::*;
    use ReplicationMode::{ActiveActive, ActivePassive};
    use tidemark_base::RegionId;
    use tidemark_catalog::{Ownership, SyncPhase};

    /// Returns three members that were once linked. Member 0 is the owner.
    fn after_disable(mode: ReplicationMode) -> Vec<MemberState> {
        let mut members = unlinked(3);
        let ownership = Ownership::default().next(RegionId(1), mode, (RegionId(1), "r0"), false);
        for at in 0..3 {
            let table = table_mut(&mut members, at);
            table.ownership = Some(ownership.clone().unwrap());
            table.versions.shared = ClusterVersion::CHECKED_MERGES;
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
        survey
            .check_separations()
            .is_err_and(|error| error.message().contains(&expected))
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
    fn a_copy_without_an_owner_is_not_merged_before_the_upgrade_is_finalized() {
        for (mode, is_refused) in [(ActiveActive, true), (ActivePassive, false)] {
            let mut members = after_disable(mode);
            table_mut(&mut members, 1).versions.shared = ClusterVersion::CHANGES;
            assert_eq!(refuses(&members, 1), is_refused, "{mode:?}");
        }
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
        assert!(refuses(&members, 1), "the round was cancelled");
        table_mut(&mut members, 1).sync.as_mut().unwrap().phase = SyncPhase::Freezing;
        assert!(refuses(&members, 1));
    }

    /// Member 1 has continued as the owner, and has given its rows to member 2.
    #[test]
    fn a_new_region_does_not_hide_the_separation() {
        let mut members = after_disable(ActiveActive);
        promote_member_1(&mut members);
        table_mut(&mut members, 2).ownership = table_mut(&mut members, 1).ownership.clone();
        members.remove(1);
        table_mut(&mut members, 0).regions.remove("r2");
        table_mut(&mut members, 1).regions.remove("r0");
        table_mut(&mut members, 0).unchecked_writes = true;
        assert!(refuses(&members, 0));
    }
}
