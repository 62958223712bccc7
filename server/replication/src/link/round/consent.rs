//! Decides what an `enable` would do for good, which the operator must confirm (INV-179).
//!
//! A link that only fills empty copies keeps the history window, as the resync of a rebuilt region does. So the usual
//! first link needs no question, and nothing has to search a day of writes for replaced cells.

use super::MemberState;
use super::plan::Survey;
use std::time::Duration;
use tidemark_base::duration::format_duration;
use tidemark_base::{Error, Reason, Result};
use tidemark_catalog::{RoundMember, RoundPlan};

/// Two members that have rows, and that the round gives a new link.
pub(super) fn merged_copies(plan: &RoundPlan) -> Option<[&RoundMember; 2]> {
    let with_rows = plan.members.iter().filter(|member| member.found.has_rows);
    for one in with_rows.clone() {
        for other in with_rows.clone() {
            if one.name != other.name && !one.kept.contains_key(&other.name) {
                return Some([one, other]);
            }
        }
    }
    None
}

/// True if a round that is planned again would do more than the operator has accepted with the `earlier` plan.
pub(super) fn exceeds(plan: &RoundPlan, earlier: &RoundPlan) -> bool {
    let is_new_merge = merged_copies(plan).is_some() && merged_copies(earlier).is_none();
    !plan.resync && (is_new_merge || (earlier.keeps_history && !plan.keeps_history))
}

fn window_micros(member: &MemberState) -> i64 {
    member.table.as_ref().map_or(0, |table| table.history_micros)
}

impl Survey {
    /// True if the copies with rows can keep their history in an `enable`. After the round, the table's window has the
    /// length `merged_micros`.
    pub(super) fn may_keep_history(&self, plan: &RoundPlan, merged_micros: i64) -> bool {
        let mut with_rows = self.members.iter().filter(|member| member.may_have_rows()).peekable();
        let have_windows = with_rows.peek().is_some() && with_rows.all(|member| window_micros(member) > 0);
        have_windows && merged_micros > 0 && merged_copies(plan).is_none()
    }

    /// What the planned `enable` merges or ends. `cause` says why a window that could have stayed starts again.
    pub(super) fn consequences(&self, plan: &RoundPlan, merged_micros: i64, cause: Option<&str>) -> Vec<String> {
        let table = &self.table;
        let mut lines = Vec::new();
        if let Some([one, other]) = merged_copies(plan) {
            lines.push(format!(
                "{} and {} both have rows of {table}: each region gets the rows of the other, whose cells can replace \
                 its own",
                one.name, other.name
            ));
        }
        for member in self.members.iter().filter(|member| member.may_have_rows()) {
            let name = &member.name;
            let micros = window_micros(member);
            if micros > 0 && !plan.keeps_history {
                let because = cause.map(|cause| format!(", because {cause}")).unwrap_or_default();
                lines.push(format!(
                    "the history window in {name} ends{because}: earlier deletes and writes can no longer be undone"
                ));
            } else if merged_micros < micros {
                lines.push(format!(
                    "the history window in {name} shrinks from {} to {}, which another region has set",
                    format_duration(micros),
                    format_duration(merged_micros)
                ));
            }
        }
        lines
    }

    /// Fails if there are `consequences` of a link with `peer`.
    pub(crate) fn check_no_consequences(&self, peer: &str, consequences: &[String]) -> Result<()> {
        if consequences.is_empty() {
            return Ok(());
        }
        let table = &self.table;
        // A slow tablet of an empty copy must not cause a question.
        let is_unknown = |member: &&MemberState| member.table.is_some() && member.has_rows.is_none();
        if let Some(silent) = self.members.iter().find(is_unknown) {
            let name = &silent.name;
            let message = format!("it is unknown whether table {table} has rows in {name}");
            let error = Error::unavailable(Reason::SyncPending, message, Duration::from_secs(1));
            return Err(error.action(format!("run in region {name}: tidemark cluster health")));
        }
        let message = format!("the link needs a confirmation: {}", consequences.join("; "));
        let action = format!(
            "if a copy is not needed, drop it first; to link the tables as they are, run in region {}: tidemark \
             replication enable {table} --peer {peer} --yes",
            self.coordinator().name
        );
        Err(self.rejection(Reason::WouldLoseData, message).action(action))
    }
}

#[cfg(test)]
mod tests {
    use super::super::fixture::{link, table_mut, unlinked};
    use super::*;
    use std::collections::BTreeSet;

    const DAY: i64 = 86_400_000_000;

    /// Regions with a window of a day, of which the first `with_rows` have rows.
    fn survey(regions: usize, with_rows: usize) -> Survey {
        let mut members = unlinked(regions);
        for at in 0..regions {
            table_mut(&mut members, at).history_micros = DAY;
            members[at].has_rows = Some(at < with_rows);
        }
        Survey {
            table: "t".into(),
            members,
            resync: false,
        }
    }

    fn plan(survey: &Survey, merged_micros: i64) -> RoundPlan {
        let mut plan = survey.plan(&BTreeSet::new());
        plan.keeps_history = survey.may_keep_history(&plan, merged_micros);
        plan
    }

    fn consequences(survey: &Survey, merged_micros: i64) -> Vec<String> {
        survey.consequences(&plan(survey, merged_micros), merged_micros, None)
    }

    /// INV-179.
    #[test]
    fn only_a_merge_or_a_loss_of_history_needs_a_confirmation() {
        assert_eq!(consequences(&survey(2, 0), 0), [""; 0]);
        assert_eq!(consequences(&survey(2, 1), DAY), [""; 0]);
        assert_eq!(consequences(&survey(2, 1), 2 * DAY), [""; 0]);
        assert!(consequences(&survey(2, 1), DAY / 24)[0].contains("in r0 shrinks from 1d to 1h"));
        assert!(consequences(&survey(2, 1), 0)[0].contains("in r0 ends"));

        let mut third = survey(3, 2);
        let merged = consequences(&third, DAY);
        assert!(merged.len() == 3 && merged[0].starts_with("r0 and r1 both have rows"));
        link(&mut third.members, 0, 1, 7);
        assert_eq!(consequences(&third, DAY), [""; 0]);
        third.members[2].has_rows = Some(true);
        assert!(consequences(&third, DAY)[0].starts_with("r0 and r2 both have rows"));
    }

    #[test]
    fn a_silent_tablet_causes_a_retry_instead_of_a_question() {
        let mut survey = survey(2, 2);
        let lines = consequences(&survey, DAY);
        let reason = |survey: &Survey| survey.check_no_consequences("r1", &lines).unwrap_err().reason();
        assert_eq!(reason(&survey), Reason::WouldLoseData);
        survey.members[1].has_rows = None;
        assert_eq!(reason(&survey), Reason::SyncPending);
    }

    /// INV-179.
    #[test]
    fn a_round_that_is_planned_again_does_not_become_a_merge() {
        let filling = plan(&survey(2, 1), DAY);
        let merging = plan(&survey(2, 2), DAY);
        assert!(exceeds(&merging, &filling));
        assert!(exceeds(&plan(&survey(2, 1), 0), &filling));
        assert!(!exceeds(&filling, &filling) && !exceeds(&merging, &merging) && !exceeds(&filling, &merging));
    }
}
