//! Decides which region owns a table after a sync round (R20). A round keeps the owner that the table has.

use super::MemberState;
use super::plan::Survey;
use tidemark_base::{RegionId, ReplicationMode, Result};
use tidemark_catalog::Ownership;

fn ownership_of(member: &MemberState) -> Option<&Ownership> {
    member.table.as_ref()?.ownership.as_ref()
}

fn has_links(member: &MemberState) -> bool {
    member.table.as_ref().is_some_and(|table| !table.links.is_empty())
}

pub(super) fn merged<'a>(members: impl Iterator<Item = &'a MemberState>) -> Option<Ownership> {
    let all = members.filter_map(ownership_of).map(Ownership::shared);
    all.reduce(|one, other| one.merge(&other).shared())
}

impl Survey {
    /// The ownership for the plan. `mode` applies only if no member has a link; otherwise it needs a switchover.
    pub(crate) fn ownership(&self, mode: Option<ReplicationMode>) -> Result<Ownership> {
        let here = self.coordinator();
        let (by, latest) = (RegionId(here.region), merged(self.members.iter()).unwrap_or_default());
        let mode = mode.filter(|_| !self.members.iter().any(has_links));
        let current = self.incumbent();
        // INV-90: a primary that takes part stays one, whichever region enables the link.
        let is_primary = |current: &Ownership| {
            let owner = self.member(&current.owner_name);
            current.mode == ReplicationMode::ActivePassive
                && owner.is_some_and(|owner| owner.history() == self.history())
        };
        let kept = current.as_ref().filter(|current| {
            (mode != Some(ReplicationMode::ActivePassive) || is_primary(current)) && self.keeps(current)
        });
        // A rebuilt region may have another ID.
        let owner = match kept.map(|kept| (kept, self.member(&kept.owner_name))) {
            Some((_, Some(member))) => (RegionId(member.region), &member.name[..]),
            Some((kept, None)) => (kept.owner, &kept.owner_name[..]),
            None => (by, &here.name[..]),
        };
        let mode = mode
            .or(current.as_ref().map(|current| current.mode))
            .unwrap_or_default();
        if (latest.mode, latest.owner, &latest.owner_name[..]) == (mode, owner.0, owner.1) {
            Ok(latest)
        } else {
            // Tables with separate histories continue above both.
            Ok(latest.next(by, mode, owner, false)?.shared())
        }
    }

    /// The ownership of the regions that the others join: the coordinator and its peers, or else those with links,
    /// or else those with the round's history.
    fn incumbent(&self) -> Option<Ownership> {
        let (here, all) = (self.coordinator(), || self.members.iter());
        let is_peer = |other: &MemberState| here.link(&other.name).is_some() || other.link(&here.name).is_some();
        if has_links(here) || all().any(is_peer) {
            return merged(all().filter(|member| member.history() == here.history() || is_peer(member)));
        }
        merged(all().filter(|member| has_links(member)))
            .or_else(|| merged(all().filter(|member| member.history() == self.history())))
            .or_else(|| merged(all()))
    }

    /// A home region that has left the table is replaced. A primary is replaced only by a failover.
    fn keeps(&self, current: &Ownership) -> bool {
        let name = &current.owner_name;
        current.mode == ReplicationMode::ActivePassive
            || self
                .members
                .iter()
                .any(|member| member.name == *name || member.link(name).is_some())
    }
}

#[cfg(test)]
mod tests {
    use super::super::fixture::{link, mesh, table_mut, unlinked};
    use super::*;
    use ReplicationMode::{ActiveActive, ActivePassive};

    /// Region `owner` is the primary after `steps` epochs.
    fn primary(owner: usize, steps: u32) -> Ownership {
        let epoch = (steps << 16) + owner as u32 + 1;
        Ownership {
            mode: ActivePassive,
            owner: RegionId(owner as u16 + 1),
            owner_name: format!("r{owner}"),
            epoch,
            commit_epoch: epoch,
            ..Ownership::default()
        }
    }

    fn plan(mut members: Vec<MemberState>, known: &[Option<Ownership>], mode: Option<ReplicationMode>) -> Ownership {
        for (member, ownership) in members.iter_mut().zip(known) {
            member.table.as_mut().unwrap().ownership.clone_from(ownership);
        }
        let survey = Survey {
            table: "t".into(),
            members,
            resync: false,
        };
        survey.ownership(mode).unwrap()
    }

    #[test]
    fn the_first_round_makes_the_coordinator_the_owner() {
        assert_eq!(plan(unlinked(2), &[], Some(ActivePassive)), primary(0, 1));
        let home = Ownership {
            mode: ActiveActive,
            commit_epoch: 0,
            ..primary(0, 1)
        };
        assert_eq!(plan(unlinked(2), &[], None), home);
    }

    #[test]
    fn a_joining_coordinator_does_not_take_the_table() {
        let mut members = unlinked(3);
        link(&mut members, 1, 2, 7);
        table_mut(&mut members, 0).history = "other".into();
        let known = [None, Some(primary(2, 4)), Some(primary(2, 4))];
        assert_eq!(plan(members.clone(), &known, Some(ActivePassive)), primary(2, 4));

        let known = [Some(primary(0, 9)), Some(primary(2, 4)), Some(primary(2, 4))];
        let planned = plan(members, &known, None);
        assert_eq!(planned.owner_name, "r2");
        assert!(known.iter().flatten().all(|known| planned.supersedes(known)));
    }

    #[test]
    fn a_coordinator_that_has_missed_a_failover_learns_of_it() {
        assert_eq!(
            plan(mesh(2), &[Some(primary(0, 1)), Some(primary(1, 3))], None),
            primary(1, 3)
        );
    }

    #[test]
    fn a_wiped_owner_stays_the_owner() {
        assert_eq!(plan(mesh(2), &[Some(primary(1, 1)), None], None), primary(1, 1));
    }

    /// INV-90.
    #[test]
    fn a_deposed_primary_does_not_take_the_table_back_by_enabling_the_link() {
        for mode in [None, Some(ActivePassive)] {
            assert_eq!(
                plan(unlinked(2), &[Some(primary(0, 1)), Some(primary(1, 3))], mode),
                primary(1, 3)
            );
        }
    }
}
