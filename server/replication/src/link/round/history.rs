//! Decides whether the members' tables may become one, and which history they continue (INV-87).
//!
//! A restore or a reload gives old cells new commit timestamps. Merged with the original, they would overwrite later
//! corrections and revive deleted rows. So tables of different histories are merged only if one has never had a row,
//! or if nothing suggests that they hold the same data, as with the first link of two new tables.

use super::MemberState;
use super::plan::{Survey, knows_as_another_cluster};
use std::time::Duration;
use tidemark_base::{Error, Reason, Result};
use tidemark_catalog::{Gap, TableRecord};

impl Survey {
    /// The history of the table after the round: that of a member with rows, preferably one that is replicated already.
    pub(super) fn history(&self) -> &str {
        let rank = |member: &&MemberState| {
            let is_replicated = member.table.as_ref().map(|table| !table.regions.is_empty());
            (member.may_have_rows(), is_replicated)
        };
        // Of equal members, the last one wins, which is the coordinator here.
        self.members
            .iter()
            .rev()
            .max_by_key(rank)
            .map_or("", MemberState::history)
    }

    /// Rejects the round if `other`'s table may be a copy or a successor of `one`'s.
    pub(super) fn check_history(&self, one: &MemberState, other: &MemberState) -> Result<()> {
        let (Some(original), Some(newcomer)) = (&one.table, &other.table) else {
            return Ok(());
        };
        if original.history == newcomer.history || !one.may_have_rows() || !other.may_have_rows() {
            return Ok(());
        }
        let commit_epoch = |table: &TableRecord| table.ownership.as_ref().map_or(0, |ours| ours.commit_epoch);
        let (table, first, second) = (&self.table, &one.name, &other.name);
        let why = if original.regions.contains_key(second) {
            format!("is not the one that {first} has replicated with it")
        } else if newcomer.regions.contains_key(first) {
            // The reverse pair names the right region.
            return Ok(());
        } else if newcomer.renamed && (newcomer.regions.is_empty() || !original.renamed) {
            "was restored or renamed".to_owned()
        } else if commit_epoch(newcomer) < commit_epoch(original) {
            format!("has an earlier epoch, so its writes would lose to all those of {first}")
        } else {
            return Ok(());
        };
        if one.has_rows.is_none() || other.has_rows.is_none() {
            let message = format!("it is unknown whether table {table} has rows in both {first} and {second}");
            let error = Error::unavailable(Reason::SyncPending, message, Duration::from_secs(1));
            return Err(error.action("check both regions: tidemark cluster health"));
        }
        let message = format!(
            "table {table} in {second} {why}, and both have rows; a merge could overwrite newer cells and revive \
             deleted ones"
        );
        let unlink = |peer: &String| format!("tidemark replication disable {table} --peer {peer} --local-only, then ");
        let action = format!(
            "to keep the data of {first}, run in region {second}: {}tidemark table rename {table} {table}-{second}; to \
             keep that of {second}, disable its replication in {first} and rename it there; then run this command in \
             the region that has the table",
            String::from_iter(newcomer.links.keys().map(unlink))
        );
        Err(self.rejection(Reason::TableMismatch, message).action(action))
    }

    /// INV-99: rejects a round with a region whose disks are older than the rebuild of `other`. It would take the only
    /// complete copy for a new one, and decide on its own old data.
    pub(super) fn check_remembers_rebuild(&self, at: &MemberState, other: &MemberState) -> Result<()> {
        let Some(rebuilt) = other.table.as_ref().filter(|table| table.unfinished_round().is_none()) else {
            return Ok(());
        };
        // The operator may have removed the link since, because it was broken.
        let was_linked_later = rebuilt.regions.contains_key(&at.name) && other.round_id() > at.round_id();
        let has_forgotten = knows_as_another_cluster(at, other) && !knows_as_another_cluster(other, at);
        if !(was_linked_later && has_forgotten) {
            return Ok(());
        }
        let (stale, good) = (&at.name, &other.name);
        let message = format!(
            "region {stale} has started from disks that are older than the rebuild of {good}; a merge could undo \
             confirmed writes of {good}"
        );
        let action = format!(
            "export what only {stale} has, and stop it; if {good} names {stale} as the owner, run in region {good}: \
             tidemark dr failover --all; deploy {stale} with empty disks, and run in region {good}: tidemark dr \
             failback --all"
        );
        Err(self.rejection(Reason::WouldLoseData, message).action(action))
    }

    /// Rejects a round that would call an incomplete copy complete, because the region with the data takes no part.
    pub(super) fn check_source(&self) -> Result<()> {
        let lacking = |member: &MemberState| {
            let table = member.table.as_ref()?;
            let is_absent = |peer: &String| !table.links.contains_key(peer) && self.member(peer).is_none();
            let mut gaps = table.gaps.iter();
            let is_lacking = gaps.any(|(peer, gap)| *gap != Gap::Departed && is_absent(peer));
            is_lacking.then(|| (member.name.clone(), table.remedy(&member.name)))
        };
        let is_whole = |member: &MemberState| {
            member.history() == self.history() && member.may_have_rows() && lacking(member).is_none()
        };
        match self.members.iter().find_map(lacking) {
            Some((region, remedy)) if !self.members.iter().any(is_whole) => {
                let message = format!("the copy in {region} is incomplete, and no region of this round has the rest");
                Err(self.rejection(Reason::CopyIncomplete, message).action(remedy))
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::fixture::{table_mut, unlinked};
    use super::*;
    use tidemark_catalog::Membership;

    /// Checks a round of two unlinked tables with different histories from both sides. Returns the history, or the
    /// advice.
    fn merge(prepare: impl Fn(&mut [MemberState])) -> [std::result::Result<String, String>; 2] {
        let mut members = unlinked(2);
        (0..2).for_each(|at| table_mut(&mut members, at).history = format!("h{at}"));
        prepare(&mut members);
        [members.clone(), members.into_iter().rev().collect()].map(|members| {
            let (table, resync) = ("t".to_owned(), false);
            let survey = Survey { table, members, resync };
            let checked = survey.check().map_err(|error| error.next_action().to_owned());
            checked.map(|()| survey.history().to_owned())
        })
    }

    /// INV-87.
    #[test]
    fn a_successor_with_rows_is_never_merged_with_the_original() {
        assert_eq!(merge(|_| {}), [Ok("h0".into()), Ok("h1".into())]);
        let recreated =
            |members: &mut [MemberState]| _ = table_mut(members, 0).regions.insert("r1".into(), Membership::Left);
        let restored = |members: &mut [MemberState]| table_mut(members, 1).renamed = true;
        for successor in [recreated, restored] as [fn(&mut [MemberState]); 2] {
            for result in merge(successor) {
                assert!(
                    result
                        .unwrap_err()
                        .contains("run in region r1: tidemark table rename t t-r1")
                );
            }
            for (empty, kept) in [(1, "h0"), (0, "h1")] {
                let results = merge(|members| {
                    successor(members);
                    members[empty].has_rows = Some(false);
                });
                assert_eq!(results, [Ok(kept.into()), Ok(kept.into())]);
            }
        }
    }

    /// INV-88.
    #[test]
    fn a_partial_copy_is_completed_only_by_a_complete_one() {
        let results = |has_source: bool| {
            merge(|members| {
                table_mut(members, 0).gaps.insert("lost".into(), Gap::Partial);
                table_mut(members, 1).history = "h0".into();
                members[1].has_rows = Some(has_source);
            })
        };
        assert!(results(true).iter().all(std::result::Result::is_ok));
        assert!(
            results(false)
                .iter()
                .all(|result| result.as_ref().is_err_and(|next| next.contains("--force")))
        );
    }
}
