//! The `JoinRound` and `AdvanceRound` commands: this region's part in a table's sync round (ADR 28).
//!
//! ```text
//! JoinRound             Copy                 Copied            Done
//! ---------> Freezing --------> Copying --------> Copied --------> Done
//! new links: Preparing          Enabled                            no longer incomplete
//! ```
//!
//! Both are idempotent, because any node may drive a round, and resumes it after a crash.

use super::{create_table, put_peer};
use crate::command::{CommandOutput, NewTable, RoundStep};
use crate::record::{LinkRecord, LinkState, RolledBack, TableRecord};
use crate::round::{FrozenTable, MemberRole, RoundMember, RoundPlan, SyncPhase, SyncRecord};
use crate::state::{CatalogState, Outcome, table_mut};
use std::collections::BTreeMap;
use tidemark_base::{Error, ErrorKind, Reason, Result, TableId};

/// The round of a `Command::JoinRound`.
pub(crate) struct Join<'a> {
    pub(crate) table: &'a str,
    pub(crate) round: u64,
    pub(crate) plan: &'a RoundPlan,
    pub(crate) now_ms: u64,
}

/// Creates the table, binds the peers and replaces the links in one step, so that no client sees an empty table that
/// looks complete.
pub(crate) fn join(state: &mut CatalogState, join: &Join<'_>, new: Option<&NewTable>) -> Result<Outcome> {
    if let Some(table) = state.view.table(join.table)
        && table.has_joined(join.round)?
    {
        return Ok(Outcome::unchanged(CommandOutput::Table(table.id)));
    }
    let view = &state.view;
    let here = join.plan.member(&view.region_name);
    let here = here.filter(|here| here.region == view.region && Some(&here.cluster_id) == view.cluster_id.as_ref());
    let here = here.ok_or_else(|| outdated(join, "this cluster is not among its members"))?;
    // A rejected command must change nothing.
    let mut next = state.clone();
    for member in join.plan.members.iter().filter(|member| member.name != here.name) {
        put_peer::bind(&mut next, member, join.plan.resync)?;
    }
    if let (None, Some(new)) = (next.view.table(join.table), new) {
        create(&mut next, join.table, new)?;
    }
    let table = table_mut(&mut next, join.table)?;
    check_links(table, here, join)?;
    adopt_ownership(table, here, join.plan)?;
    table.history.clone_from(&join.plan.history);
    begin(table, here, join);
    let output = CommandOutput::Table(table.id);
    *state = next;
    Ok(Outcome::changed(output))
}

fn create(state: &mut CatalogState, name: &str, new: &NewTable) -> Result<()> {
    new.families.check()?;
    let request = create_table::Request {
        name,
        history: String::new(),
        families: &[],
        split_at: &new.split_at,
        max_future_micros: None,
        if_not_exists: false,
    };
    create_table::apply(state, &request)?;
    state.view.index();
    new.families.clone().store(table_mut(state, name)?);
    Ok(())
}

/// Rejects a plan that was made before the table's links changed.
fn check_links(table: &TableRecord, here: &RoundMember, join: &Join<'_>) -> Result<()> {
    // INV-49: a region outside the round would miss what this one imports.
    if let Some((peer, _)) = table.live_links().find(|(peer, _)| join.plan.member(peer).is_none()) {
        return Err(outdated(join, &format!("it leaves out {peer}")));
    }
    let is_gone = |(peer, token): &(&String, &u64)| table.links.get(*peer).is_none_or(|link| link.token != **token);
    let mut kept = here.kept.iter().filter(|(peer, _)| join.plan.member(peer).is_some());
    match kept.find(is_gone) {
        Some((peer, _)) => Err(outdated(join, &format!("the link with {peer} has changed"))),
        None => Ok(()),
    }
}

/// INV-79: in the step that creates the links, so that a joining region is never a second primary.
fn adopt_ownership(table: &mut TableRecord, here: &RoundMember, plan: &RoundPlan) -> Result<()> {
    let Some(planned) = &plan.ownership else { return Ok(()) };
    planned.check()?;
    let mut merged = table.ownership.take().unwrap_or_default().merge(planned);
    merged.restoring |= planned.restoring && planned.owner == here.region && merged.owner == here.region;
    table.ownership = Some(merged);
    Ok(())
}

fn outdated(join: &Join<'_>, why: &str) -> Error {
    let message = format!("the plan of the sync round is outdated: {why}");
    Error::new(ErrorKind::FailedPrecondition, Reason::SyncOutdated, message)
        .object(format!("table {}", join.table))
        .action("run the command again")
}

fn begin(table: &mut TableRecord, here: &RoundMember, join: &Join<'_>) {
    table.revision += 1;
    let earlier = table.sync.take();
    let completed = earlier.as_ref().map_or(0, |round| round.completed);
    let mut assumed = earlier.map(|round| round.assumed).unwrap_or_default();
    assumed.retain(|peer| table.links.get(peer).is_some_and(|link| !link.expired));
    // A rebuilt primary has nothing that its standbys could lack.
    let rebuilds_owner = join.plan.ownership.as_ref().is_some_and(|planned| planned.restoring);
    let is_new = |member: &&RoundMember| member.name != here.name && !here.kept.contains_key(&member.name);
    for member in join.plan.members.iter().filter(is_new) {
        let old = table.links.get(&member.name);
        let lacks_data = old.is_some_and(|old| {
            old.incomplete || old.rolled_back == Some(RolledBack::Here) || (table.lacks_data(old) && !rebuilds_owner)
        });
        let assumes = !lacks_data && here.role == MemberRole::Joining;
        if assumes {
            assumed.push(member.name.clone());
        }
        let link = LinkRecord {
            peer: member.region,
            state: LinkState::Preparing,
            paused: false,
            since_ms: join.now_ms,
            linked_at_ms: join.now_ms,
            link: table.revision,
            peer_table: None,
            rolled_back: None,
            token: join.round,
            expired: false,
            expired_by_peer: false,
            incomplete: lacks_data || assumes,
            backlog_budget: old.and_then(|old| old.backlog_budget),
            copy_rate: old.and_then(|old| old.copy_rate),
        };
        table.links.insert(member.name.clone(), link);
    }
    table.sync = Some(SyncRecord {
        id: join.round,
        coordinator: SyncRecord::coordinator_of(join.round),
        phase: SyncPhase::Freezing,
        started_ms: join.now_ms,
        completed,
        plan: join.plan.clone(),
        frozen: BTreeMap::new(),
        assumed,
        departed: Vec::new(),
    });
}

/// Moves the round to the next phase. No effect on another round, or out of order.
pub(crate) fn advance(state: &mut CatalogState, table: TableId, id: u64, step: &RoundStep, now_ms: u64) -> Outcome {
    let unchanged = Outcome::unchanged(CommandOutput::Done);
    let Some(table) = state.view.tables.get_mut(&table) else {
        return unchanged;
    };
    let Some(round) = table.sync.as_mut().filter(|round| round.id == id) else {
        return unchanged;
    };
    match (round.phase, step) {
        (SyncPhase::Freezing, RoundStep::Copy(frozen)) => {
            let role = round.plan.member(&state.view.region_name).map(|here| here.role);
            for (peer, link) in &mut table.links {
                if let (Some(theirs), LinkState::Preparing, false) = (frozen.get(peer), link.state, link.expired) {
                    enable(link, theirs, role, round.assumed.contains(peer), now_ms);
                }
            }
            round.assumed.clear();
            (round.phase, round.frozen) = (SyncPhase::Copying, frozen.clone());
        }
        (SyncPhase::Copying, RoundStep::Copied) => round.phase = SyncPhase::Copied,
        (SyncPhase::Copied, RoundStep::Done) => {
            round.finish();
            table.revision += 1;
            let is_intact = |link: &&mut LinkRecord| !link.expired && link.rolled_back.is_none();
            for link in table.links.values_mut().filter(is_intact) {
                link.incomplete = false;
            }
            let is_incomplete = table.is_incomplete();
            if let Some(ownership) = &mut table.ownership {
                ownership.restoring &= is_incomplete;
            }
        }
        _ => return unchanged,
    }
    Outcome::changed(CommandOutput::Done)
}

fn enable(link: &mut LinkRecord, theirs: &FrozenTable, role: Option<MemberRole>, assumed: bool, now_ms: u64) {
    (link.state, link.since_ms, link.peer_table) = (LinkState::Enabled, now_ms, Some(theirs.table));
    let awaits_rows = theirs.had_rows && role != Some(MemberRole::Source);
    link.incomplete = awaits_rows || (link.incomplete && !assumed);
}
