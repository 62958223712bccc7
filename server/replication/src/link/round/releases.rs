//! Refuses the sync rounds that are unsafe while the regions run different releases.
//!
//! Release 0.2.0 has bugs that delete cells or undo increments in a round. Some of the bugs are in the region that
//! plans the round, and one is in a region that receives a copy. An upgraded region takes no part in such a round.

use super::MemberState;
use super::plan::Survey;
use tidemark_base::{ClusterVersion, Error, ErrorKind, Reason, Result};
use tidemark_catalog::RoundPlan;

/// INV-118: every member must be able to read what the table has written anywhere. `versions` are the members'.
pub(super) fn check_versions(table: &str, members: &[MemberState], versions: &[ClusterVersion]) -> Result<()> {
    let copies = members.iter().filter_map(|member| member.table.as_ref());
    let needed = copies.map(|copy| copy.versions.shared).max().unwrap_or_default();
    let Some((member, version)) = members.iter().zip(versions).find(|(_, version)| **version < needed) else {
        return Ok(());
    };
    let name = &member.name;
    let message = format!("table {table} has data of {needed}, and region {name} has {version}");
    let action = format!("upgrade {name}, run there: tidemark cluster finalize; then repeat this command");
    Err(Error::new(ErrorKind::FailedPrecondition, Reason::VersionUnsupported, message).action(action))
}

/// INV-97, INV-99: the region `here` does not merge its rows by a plan of an earlier release. Such a plan may still
/// fill an empty copy.
pub(super) fn check_planner(plan: &RoundPlan, here: &str, caller: &str, table: &str) -> Result<()> {
    let has_rows = plan.member(here).is_some_and(|member| member.found.has_rows);
    if !has_rows || !plan.is_from_earlier_release() {
        return Ok(());
    }
    let message = format!(
        "{caller} has planned the merge of table {table} with release 0.2.0, whose bugs could delete cells of {here}"
    );
    let action = format!(
        "upgrade every node of {caller}, and repeat the command there. You need not finalize. Until then the \
         sync round stays open, and cannot end by itself"
    );
    Err(unsupported(message).action(action))
}

/// INV-98: a region of release 0.2.0 may hold back a peer's late raise in the stream, but it accepts the same raise in
/// a copy. If the round replaces the link, the sender purges the raise before the copy, so only a kept link is unsafe.
pub(super) fn check_kept_links(survey: &Survey, plan: &RoundPlan) -> Result<()> {
    for receiver in survey.members.iter().filter(|member| may_run_earlier_release(member)) {
        let keeps_link = |sender: &&MemberState| {
            let planned = plan.member(&sender.name);
            planned.is_some_and(|planned| planned.kept.contains_key(&receiver.name))
        };
        let mut senders = survey.members.iter().filter(keeps_link);
        let Some(sender) = senders.find(|sender| sender.may_have_raise()) else {
            continue;
        };
        let table = &survey.table;
        let old = &receiver.name;
        let message = format!(
            "{} may have raised a TTL or a version limit of table {table} recently, and {old} may run release 0.2.0, \
             in which a copy of that raise could delete cells",
            sender.name
        );
        let action = format!("upgrade every node of {old}, and repeat this command; you need not finalize");
        return Err(unsupported(message).action(action));
    }
    Ok(())
}

/// True unless the member has finalized the upgrade, or its tablets have responded as only upgraded tablets do.
pub(super) fn may_run_earlier_release(member: &MemberState) -> bool {
    let Some(table) = &member.table else { return false };
    table.versions.local < ClusterVersion::REPORTED_RAISES && member.has_raise.is_none()
}

fn unsupported(message: String) -> Error {
    Error::new(ErrorKind::FailedPrecondition, Reason::VersionUnsupported, message)
}

#[cfg(test)]
mod tests {
    use super::super::fixture::mesh;
    use super::*;
    use std::collections::BTreeSet;
    use tidemark_catalog::SigningKey;

    fn resync_of(members: Vec<MemberState>) -> Survey {
        Survey {
            table: "t".into(),
            members,
            resync: true,
        }
    }

    #[test]
    fn a_plan_of_an_earlier_release_may_only_fill_an_empty_copy() {
        let mut plan = resync_of(mesh(2)).plan(&BTreeSet::new());
        let is_joined = |plan: &RoundPlan| check_planner(plan, "r1", "r0", "t").is_ok();
        plan.signing_key = Some(SigningKey::random());
        assert!(is_joined(&plan));
        plan.signing_key = serde_json::from_value("3f".repeat(32).into()).unwrap();
        assert!(!is_joined(&plan));
        plan.members[1].found.has_rows = false;
        assert!(is_joined(&plan));
    }

    #[test]
    fn a_raise_is_not_copied_over_a_kept_link_to_an_earlier_release() {
        let mut survey = resync_of(mesh(2));
        let is_planned = |survey: &Survey| check_kept_links(survey, &survey.plan(&BTreeSet::new())).is_ok();
        survey.members[1].has_raise = None;
        assert!(is_planned(&survey));
        survey.members[0].has_raise = Some(true);
        assert!(!is_planned(&survey));
        check_kept_links(&survey, &survey.plan(&["r1".to_owned()].into())).unwrap();
        survey.members[1].has_raise = Some(false);
        assert!(is_planned(&survey));
    }
}
