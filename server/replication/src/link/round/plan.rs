//! Plans a sync round from what its members say about themselves: which links stay, and who counts as incomplete.

use super::{MemberState, resync_action};
use std::collections::BTreeSet;
use tidemark_base::{Error, ErrorKind, Reason, RegionId, Result};
use tidemark_catalog::{
    FoundCopy, Gap, LinkRecord, MemberRole, Membership, RolledBack, RoundMember, RoundPlan, SyncRecord, TableRecord,
};

/// The states of all regions of a table.
pub(crate) struct Survey {
    pub(crate) table: String,
    /// The coordinator first.
    pub(crate) members: Vec<MemberState>,
    /// True for `resync`, false for `enable`.
    pub(crate) resync: bool,
}

impl Survey {
    pub(crate) fn coordinator(&self) -> &MemberState {
        &self.members[0]
    }

    pub(crate) fn others(&self) -> &[MemberState] {
        &self.members[1..]
    }

    pub(super) fn member(&self, name: &str) -> Option<&MemberState> {
        self.members.iter().find(|member| member.name == name)
    }

    /// Every ordered pair of members.
    pub(super) fn pairs(&self) -> impl Iterator<Item = (&MemberState, &MemberState)> {
        let all = self.members.iter();
        let pairs = all.flat_map(|one| self.members.iter().map(move |other| (one, other)));
        pairs.filter(|(one, other)| one.name != other.name)
    }

    /// Rejects a round that cannot work, or that was requested with the wrong command or in the wrong region.
    pub(crate) fn check(&self) -> Result<()> {
        let mut tables = self.members.iter().filter_map(|member| member.table.as_ref());
        tables.try_for_each(TableRecord::check_not_restoring)?;
        self.pairs()
            .try_for_each(|(at, other)| self.check_remembers_rebuild(at, other))?;
        self.pairs()
            .try_for_each(|(at, other)| self.check_registered(at, other))?;
        self.pairs()
            .try_for_each(|(one, other)| self.check_history(one, other))?;
        self.check_source()?;
        self.pairs()
            .try_for_each(|(one, other)| self.check_old_disks(one, other))?;
        if !self.resync {
            return self.pairs().try_for_each(|(one, other)| self.check_intact(one, other));
        }
        let here = self.coordinator();
        let is_ahead = |other: &&MemberState| self.lacks_data(here, other) && !self.lacks_data(other, here);
        let Some(good) = self.others().iter().find(is_ahead) else {
            return Ok(());
        };
        let message = format!(
            "region {} lacks data that {} has; a resync must run in the region whose data is complete",
            here.name, good.name
        );
        let action = resync_action(&self.table, &good.name, &here.name);
        Err(self.rejection(Reason::WouldLoseData, message).action(action))
    }

    fn check_registered(&self, at: &MemberState, other: &MemberState) -> Result<()> {
        let (table, name) = (&self.table, &other.name);
        let why = match at.peer(name) {
            None => "has not registered",
            Some(_) if knows_as_another_cluster(at, other) && self.resync => return Ok(()),
            Some(_) if knows_as_another_cluster(at, other) && at.link(name).is_some() => {
                let message = format!(
                    "region {} replicates {table} with an earlier cluster of {name}",
                    at.name
                );
                let action = resync_action(table, &at.name, name);
                return Err(self.rejection(Reason::PeerNotFound, message).action(action));
            }
            Some(peer) if knows_as_another_cluster(at, other) || peer.region.0 != other.region => {
                "knows another cluster or region ID under the name"
            }
            Some(_) => return Ok(()),
        };
        let message = format!("all regions of a table must be linked, but {} {why} {name}", at.name);
        let action = format!("run in region {}: {}", at.name, other.peer_add_command());
        Err(self.rejection(Reason::PeerNotFound, message).action(action))
    }

    /// `enable` treats all members alike, so it must not merge a region that is known to be behind.
    fn check_intact(&self, one: &MemberState, other: &MemberState) -> Result<()> {
        let gap = one.table.as_ref().and_then(|table| table.gaps.get(&other.name));
        if gap == Some(&Gap::RolledBack) {
            let action = resync_action(&self.table, &other.name, &one.name);
            let message = format!("region {} was rolled back", one.name);
            return Err(self.rejection(Reason::LinkBroken, message).action(action));
        }
        // A link that the peer has removed expires, but the two copies merge as after any `disable`.
        let is_removed = |link: &LinkRecord| link.state().rolled_back().is_none() && other.link(&one.name).is_none();
        let Some(link) = one
            .link(&other.name)
            .filter(|link| !link.is_intact() && !is_removed(link))
        else {
            return Ok(());
        };
        let is_expired = link.state().is_expired();
        let what = if is_expired { "has expired" } else { "was rolled back" };
        let message = format!("the link between {} and {} {what}", one.name, other.name);
        let (good, behind) = if self.lacks_data(one, other) && !(is_expired && self.is_primary(one)) {
            (other, one)
        } else {
            (one, other)
        };
        let action = resync_action(&self.table, &good.name, &behind.name);
        Err(self.rejection(Reason::LinkBroken, message).action(action))
    }

    pub(super) fn rejection(&self, reason: Reason, message: String) -> Error {
        Error::new(ErrorKind::FailedPrecondition, reason, message).object(format!("table {}", self.table))
    }

    /// True if some member knows `member` as another cluster.
    pub(crate) fn is_rebuilt(&self, member: &MemberState) -> bool {
        self.members.iter().any(|at| knows_as_another_cluster(at, member))
    }

    /// True if `member` is known to lack data that `other` has had.
    fn lacks_data(&self, member: &MemberState, other: &MemberState) -> bool {
        let Some(table) = member.table.as_ref().filter(|_| !self.has_forgotten(member, other)) else {
            return true;
        };
        if self.is_rebuilt(member) {
            return true;
        }
        match (member.link(&other.name), other.link(&member.name)) {
            // The marks of the earlier link are obsolete.
            (Some(ours), Some(theirs)) if ours.token != theirs.token => ours.token < theirs.token,
            (ours, theirs) => {
                table.gaps.get(&other.name).is_some_and(|gap| *gap != Gap::Departed)
                    || theirs
                        .is_some_and(|link| link.has_given_up() || link.state().rolled_back() == Some(RolledBack::Peer))
                    || (ours.map_or(theirs.is_some(), |link| link.state().is_expired()) && self.is_primary(other))
            }
        }
    }

    /// True if `other` has replicated the table with `member`, which no longer has that copy.
    fn has_forgotten(&self, member: &MemberState, other: &MemberState) -> bool {
        let knows = |table: &TableRecord| table.known_regions().any(|known| *known == other.name);
        let was_linked = other
            .table
            .as_ref()
            .is_some_and(|table| table.regions.contains_key(&member.name));
        was_linked && other.history() == self.history() && !member.table.as_ref().is_some_and(knows)
    }

    /// True if the coordinator's drops and limits may delete cells of `member` (INV-97): the coordinator is the latest
    /// primary, or the member has lost its own history.
    pub(crate) fn is_overruled(&self, member: &MemberState) -> bool {
        self.is_primary(self.coordinator()) || self.is_rolled_back(member) || self.is_rebuilt(member)
    }

    /// True if `member` is an intact primary, and no member knows of a successor.
    fn is_primary(&self, member: &MemberState) -> bool {
        let epoch = |member: &MemberState| Some(member.table.as_ref()?.ownership.as_ref()?.epoch);
        member.table.as_ref().and_then(TableRecord::primary) == Some(RegionId(member.region))
            && self.members.iter().all(|other| epoch(other) <= epoch(member))
            && !self.is_rolled_back(member)
            && !self.is_rebuilt(member)
    }

    /// True if `member` runs on old disks, whether or not a link has noticed it.
    pub(super) fn has_lost_data(&self, member: &MemberState) -> bool {
        // Both regions have removed this link. Apart from old disks, only an interrupted `disable` leaves it behind.
        let has_ended_link = |other: &MemberState| {
            let membership = other.table.as_ref().and_then(|table| table.regions.get(&member.name));
            member
                .link(&other.name)
                .is_some_and(|link| link.token <= other.round_id())
                && membership == Some(&Membership::Left)
        };
        let mut others = self.members.iter();
        self.is_rolled_back(member)
            || others
                .any(|other| self.has_forgotten(member, other) || has_ended_link(other) || predates_link(member, other))
    }

    /// A rollback affects all links of a region, although one of them may not have noticed yet.
    fn is_rolled_back(&self, member: &MemberState) -> bool {
        let is_marked =
            |link: Option<&LinkRecord>, side| link.is_some_and(|link| link.state().rolled_back() == Some(side));
        let mut gaps = member.table.iter().flat_map(|table| table.gaps.values());
        gaps.any(|gap| *gap == Gap::RolledBack)
            || self.members.iter().any(|other| {
                is_marked(member.link(&other.name), RolledBack::Here)
                    || is_marked(other.link(&member.name), RolledBack::Peer)
            })
    }

    /// The token of the link between two members, if it is healthy on both sides.
    pub(crate) fn healthy_token(&self, one: &MemberState, other: &MemberState) -> Option<u64> {
        let (ours, theirs) = (one.link(&other.name)?, other.link(&one.name)?);
        let is_damaged = |member| self.is_rebuilt(member) || self.is_rolled_back(member);
        let is_healthy = ours.token == theirs.token && ours.is_intact() && theirs.is_intact();
        (is_healthy && !is_damaged(one) && !is_damaged(other)).then_some(ours.token)
    }

    /// True if every pair of members has a healthy link.
    pub(crate) fn is_full_mesh(&self) -> bool {
        self.pairs()
            .all(|(one, other)| self.healthy_token(one, other).is_some())
    }

    /// The ID of a round that supersedes those of all members.
    pub(crate) fn round_id(&self) -> u64 {
        let latest = self.members.iter().map(MemberState::round_id).max().unwrap_or(0);
        SyncRecord::next_id(latest, RegionId(self.coordinator().region))
    }

    /// The plan. The members in `unlinking` give up all their links first.
    pub(crate) fn plan(&self, unlinking: &BTreeSet<String>) -> RoundPlan {
        let member = |member: &MemberState| {
            let kept = |other: &MemberState| {
                let is_unlinked = unlinking.contains(&member.name) || unlinking.contains(&other.name);
                let token = self.healthy_token(member, other).filter(|_| !is_unlinked)?;
                Some((other.name.clone(), token))
            };
            RoundMember {
                name: member.name.clone(),
                region: RegionId(member.region),
                cluster_id: member.cluster_id.clone(),
                role: self.role(member),
                found: FoundCopy {
                    history: member.history().to_owned(),
                    has_rows: member.may_have_rows(),
                    lost_data: self.has_lost_data(member),
                },
                unlinks_first: unlinking.contains(&member.name),
                kept: self.members.iter().filter_map(kept).collect(),
            }
        };
        RoundPlan {
            keeps_history: self.has_one_window(),
            history: self.history().to_owned(),
            signing_key: None,
            is_forced: false,
            resync: self.resync,
            request: None,
            ownership: None,
            members: self.members.iter().map(member).collect(),
        }
    }

    /// True if this is a resync, and the table has a history window of the same length in all regions with rows.
    fn has_one_window(&self) -> bool {
        let length = |member: &MemberState| member.table.as_ref().map_or(0, |table| table.history_micros);
        let length_here = length(self.coordinator());
        let has_same_window = |member: &MemberState| length(member) == length_here || !member.may_have_rows();
        self.resync && length_here > 0 && self.members.iter().all(has_same_window)
    }

    fn role(&self, member: &MemberState) -> MemberRole {
        let here = self.coordinator();
        let is_coordinator = member.name == here.name;
        let is_good = || {
            let mut others = self.members.iter().filter(|other| other.name != member.name);
            self.healthy_token(here, member).is_some() && !others.any(|other| self.lacks_data(member, other))
        };
        if self.resync && (is_coordinator || is_good()) {
            MemberRole::Source
        } else if !self.resync && (is_coordinator || member.live_peers().next().is_some()) {
            MemberRole::Merging
        } else {
            MemberRole::Joining
        }
    }
}

/// True if `other` has an established link with this copy, from a sync round that `member` has never seen.
pub(super) fn predates_link(member: &MemberState, other: &MemberState) -> bool {
    let own_token = member.link(&other.name).map_or(0, |link| link.token);
    let last_seen = member.round_id().max(own_token);
    let is_unseen = |link: &LinkRecord| link.was_established() && link.token > last_seen;
    member.history() == other.history() && other.link(&member.name).is_some_and(is_unseen)
}

pub(super) fn knows_as_another_cluster(at: &MemberState, other: &MemberState) -> bool {
    let bound = at.peer(&other.name).and_then(|peer| peer.cluster_id.as_ref());
    bound.is_some_and(|bound| *bound != other.cluster_id)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::link::round::fixture::{finish_round, link, link_mut, mesh, table_mut, unlinked};
    use MemberRole::{Joining, Merging, Source};

    fn survey(members: &[MemberState], resync: bool) -> Survey {
        let (table, members) = ("t".to_owned(), members.to_vec());
        Survey { table, members, resync }
    }

    /// Each member's role and the number of links that it keeps.
    fn planned(members: &[MemberState], resync: bool) -> Vec<(MemberRole, usize)> {
        let survey = survey(members, resync);
        survey.check().unwrap();
        let members = survey.plan(&BTreeSet::new()).members;
        members.iter().map(|member| (member.role, member.kept.len())).collect()
    }

    fn rejected(members: &[MemberState], resync: bool) -> (Reason, String) {
        let error = survey(members, resync).check().unwrap_err();
        (error.reason(), error.next_action().to_owned())
    }

    fn reversed(members: &[MemberState]) -> Vec<MemberState> {
        members.iter().rev().cloned().collect()
    }

    /// INV-99.
    #[test]
    fn a_link_that_both_regions_had_removed_reveals_old_disks() {
        let mut members = mesh(2);
        // The fixture's regions have seen no later round.
        link_mut(&mut members, 1, 0).token = 0;
        let intact = table_mut(&mut members, 0);
        intact.links.clear();
        intact.regions.insert("r1".into(), Membership::Left);
        let plan = survey(&members, false).plan(&BTreeSet::new());
        assert!(!plan.members[0].found.lost_data && plan.members[1].found.lost_data);
        table_mut(&mut members, 1).unchecked_writes = true;
        assert_eq!(rejected(&members, false).0, Reason::TableMismatch);
    }

    /// INV-99.
    #[test]
    fn disks_from_a_time_without_the_link_are_not_merged() {
        let mut members = mesh(2);
        let restored = table_mut(&mut members, 1);
        restored.links.clear();
        restored.regions.clear();
        assert_eq!(rejected(&members, true).0, Reason::TableMismatch);
        table_mut(&mut members, 1).regions.insert("r0".into(), Membership::Left);
        survey(&members, true).check().unwrap();
        table_mut(&mut members, 1).unchecked_writes = true;
        assert_eq!(rejected(&members, true).0, Reason::TableMismatch);
    }

    /// INV-99.
    #[test]
    fn disks_from_before_a_peers_rebuild_are_not_merged() {
        let mut members = mesh(2);
        members[0].peers[0].cluster_id = Some("lost".into());
        finish_round(&mut members, 1, 0, 9);
        assert_eq!(rejected(&members, true).0, Reason::WouldLoseData);
        for membership in [Membership::Abandoned(9), Membership::Left] {
            let rebuilt = table_mut(&mut members, 1);
            rebuilt.links.clear();
            rebuilt.regions.insert("r0".into(), membership);
            assert_eq!(rejected(&members, true).0, Reason::WouldLoseData);
        }
        members[1].table = None;
        survey(&members, true).check().unwrap();
    }

    /// INV-99.
    #[test]
    fn disks_with_an_earlier_link_are_not_merged_after_conditional_writes() {
        let mut members = mesh(2);
        finish_round(&mut members, 0, 1, 9);
        survey(&members, true).check().unwrap();
        table_mut(&mut members, 1).unchecked_writes = true;
        assert_eq!(rejected(&members, true).0, Reason::TableMismatch);
    }

    #[test]
    fn a_third_region_joins_and_the_first_link_stays() {
        let mut members = unlinked(3);
        link(&mut members, 0, 1, 7);
        assert!(!survey(&members, false).is_full_mesh() && survey(&mesh(3), false).is_full_mesh());
        assert_eq!(planned(&members, false), [(Merging, 1), (Merging, 1), (Joining, 0)]);
        // Run in the new region, the command must not make the old ones look incomplete.
        let expected = [(Merging, 0), (Merging, 1), (Merging, 1)];
        assert_eq!(planned(&reversed(&members), false), expected);
        members[1].peers.retain(|peer| peer.name != "r2");
        let action = "run in region r1: tidemark peer add r2 --region-id 3 --addresses r2:1";
        assert_eq!(rejected(&members, false), (Reason::PeerNotFound, action.into()));
    }

    #[test]
    fn an_expired_link_needs_a_resync_in_the_region_that_expired_it() {
        let mut members = mesh(2);
        link_mut(&mut members, 0, 1).expired = true;
        let action = resync_action("t", "r0", "r1");
        for _ in ["before the peer knows", "afterwards"] {
            assert_eq!(rejected(&members, false), (Reason::LinkBroken, action.clone()));
            assert_eq!(rejected(&reversed(&members), false).1, action);
            let wrong = (Reason::WouldLoseData, action.clone());
            assert_eq!(rejected(&reversed(&members), true), wrong);
            assert_eq!(planned(&members, true), [(Source, 0), (Joining, 0)]);
            let theirs = link_mut(&mut members, 1, 0);
            (theirs.expired, theirs.expired_by_peer) = (true, true);
            table_mut(&mut members, 1).gaps.insert("r0".into(), Gap::Missed);
        }
        // Both gave up on their own.
        link_mut(&mut members, 1, 0).expired_by_peer = false;
        assert_eq!(planned(&reversed(&members), true), [(Source, 0), (Joining, 0)]);
    }

    #[test]
    fn a_promoted_primary_may_resync_a_link_that_the_deposed_one_has_expired() {
        let mode = tidemark_base::ReplicationMode::ActivePassive;
        let first = tidemark_catalog::Ownership::default();
        let first = first.next(RegionId(1), mode, (RegionId(1), "r0"), false).unwrap();
        let second = first.next(RegionId(2), mode, (RegionId(2), "r1"), true).unwrap();
        let mut members = mesh(2);
        link_mut(&mut members, 0, 1).expired = true;
        // The deposed primary does not know yet.
        members[0].table.as_mut().unwrap().ownership = Some(first);
        members[1].table.as_mut().unwrap().ownership = Some(second);
        assert_eq!(planned(&reversed(&members), true), [(Source, 0), (Joining, 0)]);
        for members in [members.clone(), reversed(&members)] {
            assert_eq!(rejected(&members, false).1, resync_action("t", "r1", "r0"));
        }
        link_mut(&mut members, 0, 1).rolled_back = Some(RolledBack::Peer);
        assert_eq!(rejected(&reversed(&members), true).0, Reason::WouldLoseData);
    }

    #[test]
    fn a_rolled_back_region_loses_all_its_links() {
        let mut members = mesh(3);
        link_mut(&mut members, 1, 2).rolled_back = Some(RolledBack::Peer);
        assert_eq!(planned(&members, true), [(Source, 1), (Source, 1), (Joining, 0)]);
        assert_eq!(rejected(&reversed(&members), true).0, Reason::WouldLoseData);
    }

    #[test]
    fn the_marks_of_a_restored_earlier_link_do_not_count() {
        let mut members = mesh(2);
        let restored = link_mut(&mut members, 1, 0);
        (restored.token, restored.expired) = (restored.token - 1, true);
        assert_eq!(planned(&members, true), [(Source, 0), (Joining, 0)]);
        assert_eq!(rejected(&reversed(&members), true).0, Reason::WouldLoseData);
    }

    #[test]
    fn only_a_resync_accepts_a_rebuilt_region() {
        let mut members = mesh(3);
        (members[2].cluster_id, members[2].region, members[2].table) = ("new".into(), 9, None);
        // It was still copying from the lost cluster.
        table_mut(&mut members, 0).gaps.insert("r2".into(), Gap::Partial);
        assert_eq!(planned(&members, true), [(Source, 1), (Source, 1), (Joining, 0)]);
        let expected = (Reason::PeerNotFound, resync_action("t", "r0", "r2"));
        assert_eq!(rejected(&members, false), expected);
    }

    #[test]
    fn a_resync_keeps_healthy_links_unless_a_member_must_unlink() {
        let survey = survey(&mesh(3), true);
        assert_eq!(planned(&survey.members, true), [(Source, 2); 3]);
        let plan = survey.plan(&["r2".to_owned()].into());
        let kept: Vec<usize> = plan.members.iter().map(|member| member.kept.len()).collect();
        assert_eq!(kept, [1, 1, 0]);
    }
}
