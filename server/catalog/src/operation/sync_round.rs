//! The `JoinRound` and `AdvanceRound` commands: this region's part in a table's sync round (ADR 28).
//!
//! ```text
//! JoinRound             Copy                 Copied            Done
//! ---------> Freezing --------> Copying --------> Copied --------> Done
//! new links: Preparing          Enabled                            no gaps
//! ```
//!
//! Both are idempotent, because any node may drive a round, and resumes it after a crash.

use super::{create_table, put_peer};
use crate::command::{CommandOutput, NewTable, RoundStep};
use crate::copy::{Gap, Membership};
use crate::record::{LinkPhase, LinkRecord, TableRecord};
use crate::round::{FrozenTable, MemberRole, RoundMember, RoundPlan, SyncPhase, SyncRecord};
use crate::state::{CatalogState, Outcome, table_mut};
use std::collections::BTreeMap;
use tidemark_base::{ClusterVersion, Error, ErrorKind, Reason, Result, TableId};

/// The round of a `Command::JoinRound`.
pub(crate) struct Join<'a> {
    table: &'a str,
    round: u64,
    plan: &'a RoundPlan,
    now_ms: u64,
}

impl<'a> Join<'a> {
    pub(crate) fn new(table: &'a str, round: u64, plan: &'a RoundPlan, now_ms: u64) -> Join<'a> {
        Join {
            table,
            round,
            plan,
            now_ms,
        }
    }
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
    table.check_not_restoring()?;
    check_links(table, here, join)?;
    // INV-99: they may have come after the coordinator looked.
    let has_source = (join.plan.members.iter()).any(|member| member.name != here.name && member.found.has_rows);
    let checks_separation = table.versions.shared >= ClusterVersion::CHECKED_MERGES && !join.plan.is_forced;
    let has_old_values =
        (here.found.lost_data && has_source) || (checks_separation && is_separated(table, here, join.plan));
    if table.unchecked_writes && has_old_values {
        return Err(outdated(join, "this region has taken conditional writes meanwhile"));
    }
    adopt_history(table, here, join)?;
    record_gaps(table, here, join.plan);
    adopt_ownership(table, join.plan)?;
    // INV-123: the round may set rows of this copy aside, in case another region has deleted them.
    let prevails = join.plan.resync && SyncRecord::coordinator_of(join.round) == here.region;
    if !prevails {
        table.timeline.end();
    }
    begin(table, here, join);
    let output = CommandOutput::Table(table.id);
    *state = next;
    Ok(Outcome::changed(output))
}

/// True if this region does not own the table, and has removed its link with a member that has rows of the table.
fn is_separated(table: &TableRecord, here: &RoundMember, plan: &RoundPlan) -> bool {
    let has_other_owner = table
        .ownership
        .as_ref()
        .is_some_and(|ours| ours.owner_name != here.name);
    let brings_rows = |member: &&RoundMember| member.found.has_rows && member.found.history == table.history;
    let mut sources = plan.members.iter().filter(brings_rows);
    has_other_owner && sources.any(|member| table.has_unlinked(&member.name))
}

fn create(state: &mut CatalogState, name: &str, new: &NewTable) -> Result<()> {
    new.families.check()?;
    let request = create_table::Request {
        name,
        history: String::new(),
        families: &[],
        split_at: &new.split_at,
        max_future_micros: None,
        precision: None,
        if_not_exists: false,
        is_restore: false,
        settings: Default::default(),
        now: Default::default(),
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

/// INV-87: the coordinator has checked the table that it found, and no other may take the round's history.
fn adopt_history(table: &mut TableRecord, here: &RoundMember, join: &Join<'_>) -> Result<()> {
    let history = &join.plan.history;
    if table.history != *history {
        if !table.history.is_empty() && table.history != here.found.history {
            return Err(outdated(join, "the table was replaced meanwhile"));
        }
        table.history.clone_from(history);
    }
    Ok(())
}

/// Records what the round must bring, from its first instant.
fn record_gaps(table: &mut TableRecord, here: &RoundMember, plan: &RoundPlan) {
    // The coordinator has made sure that the members have what an unlinked region could bring.
    let is_orphan = |peer: &String, gap: Gap| {
        plan.member(peer).is_none() && (gap == Gap::Departed || !table.links.contains_key(peer))
    };
    let (orphans, mut gaps): (BTreeMap<_, _>, BTreeMap<_, _>) = table
        .gaps
        .clone()
        .into_iter()
        .partition(|(peer, gap)| is_orphan(peer, *gap));
    for member in plan.members.iter().filter(|member| member.name != here.name) {
        let (name, found) = (&member.name, &member.found);
        let brings_rows = found.has_rows && !here.kept.contains_key(name);
        let expected = match here.role {
            _ if !brings_rows => None,
            _ if !here.found.has_rows || here.found.lost_data => Some(Gap::Partial),
            _ if table.lacks_data(name) && !gaps.contains_key(name) && !found.lost_data => Some(Gap::Missed),
            MemberRole::Joining => Some(Gap::Merging),
            MemberRole::Merging | MemberRole::Source => None,
        };
        let known = gaps.get(name).into_iter().chain(orphans.values()).copied();
        let known = known.map(|gap| if gap == Gap::RolledBack { Gap::Partial } else { gap });
        gaps.extend(known.chain(expected).max().map(|gap| (name.clone(), gap)));
    }
    table.gaps = gaps;
}

/// INV-79: in the step that creates the links, so that a joining region is never a second primary.
fn adopt_ownership(table: &mut TableRecord, plan: &RoundPlan) -> Result<()> {
    let Some(planned) = &plan.ownership else { return Ok(()) };
    planned.check()?;
    table.ownership = Some(table.ownership.take().unwrap_or_default().merge(planned));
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
    table.unchecked_writes = false;
    table.is_local = false;
    let completed = table.sync.as_ref().map_or(0, |round| round.completed);
    let is_new = |member: &&RoundMember| member.name != here.name && !here.kept.contains_key(&member.name);
    for member in join.plan.members.iter().filter(is_new) {
        let old = table.links.get(&member.name);
        let link = LinkRecord {
            peer: member.region,
            phase: LinkPhase::Preparing,
            paused: false,
            since_ms: join.now_ms,
            linked_at_ms: join.now_ms,
            link: table.revision,
            peer_table: None,
            rolled_back: None,
            token: join.round,
            signing_key: join.plan.signing_key.clone(),
            expired: false,
            expired_by_peer: false,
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
            let here = &state.view.region_name;
            let is_source = round
                .plan
                .member(here)
                .is_some_and(|here| here.role == MemberRole::Source);
            (round.phase, round.frozen) = (SyncPhase::Copying, frozen.clone());
            let gap = match frozen.get(here) {
                Some(ours) if !ours.had_rows => Gap::Partial,
                _ => Gap::Merging,
            };
            for (peer, theirs) in frozen {
                if enable(table, peer, theirs, now_ms) && theirs.had_rows && !is_source {
                    table.raise_gap(peer, gap);
                }
            }
        }
        (SyncPhase::Copying, RoundStep::Copied) => round.phase = SyncPhase::Copied,
        (SyncPhase::Copied, RoundStep::Done) => {
            round.finish();
            table.revision += 1;
            let links = &table.links;
            table
                .gaps
                .retain(|peer, _| !links.get(peer).is_some_and(LinkRecord::is_intact));
        }
        _ => return unchanged,
    }
    Outcome::changed(CommandOutput::Done)
}

/// Enables the link with `peer` if it is new. Returns whether it was.
fn enable(table: &mut TableRecord, peer: &str, theirs: &FrozenTable, now_ms: u64) -> bool {
    let link = table.links.get_mut(peer);
    let Some(link) = link.filter(|link| !link.was_established() && !link.state().is_expired()) else {
        return false;
    };
    link.phase = LinkPhase::Enabled;
    link.since_ms = now_ms;
    link.peer_table = Some(theirs.table);
    table.regions.insert(peer.to_owned(), Membership::Linked);
    true
}
