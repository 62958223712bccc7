//! The `ChangeTerm` command: this region's steps in a table's automatic failover (R27).
//!
//! Each step names its term and needs the phase before it, so one that is repeated or delayed has no effect (INV-114).

use super::change_ownership;
use crate::command::CommandOutput;
use crate::families::stamp::Stamp;
use crate::ownership::OwnershipChange;
use crate::protection::{FailoverReport, Protection, TEXT_BYTES_MAX, Term, TermChange, TermId, TermPhase};
use crate::record::TableRecord;
use crate::state::{CatalogState, Outcome};
use tidemark_base::{RegionId, Result, TableId};
use tidemark_runtime::mutant;

/// Applies the change, and increments the schema revision if the tablets are affected.
pub(crate) fn apply(state: &mut CatalogState, id: TableId, change: &TermChange, now: Stamp) -> Result<Outcome> {
    let (view, unchanged) = (&mut state.view, Ok(Outcome::unchanged(CommandOutput::Done)));
    let here = (view.region, &view.region_name[..]);
    let Some(table) = view.tables.get_mut(&id) else {
        return unchanged;
    };
    let (term, cause) = match change {
        TermChange::Open(revision) => (open(table, here).filter(|_| table.revision == *revision).map(Some), ""),
        TermChange::Follow(term) => (may_follow(table, here, term).then(|| Some(term.clone())), ""),
        TermChange::Advance(id, to, cause) => (advance(table, *id, *to).map(Some), &cause[..]),
        TermChange::Explain(cause) => (Some(table.protection.term.clone()), &cause[..]),
        TermChange::Promote(id, report) => return promote(table, here, (*id, report), now),
    };
    let next = term.map(|term| Protection {
        term,
        cause: shortened(cause),
    });
    let Some(next) = next.filter(|next| *next != table.protection) else {
        return unchanged;
    };
    let of_schema = |table: &TableRecord| (table.lease_rule(here.0), table.is_yielding());
    let before = of_schema(table);
    table.protection = next;
    table.revision += u64::from(of_schema(table) != before);
    Ok(Outcome::changed(CommandOutput::Done))
}

/// A cause may come from a peer or from object storage.
fn shortened(cause: &str) -> String {
    let fits = cause
        .char_indices()
        .take_while(|(at, c)| at + c.len_utf8() <= TEXT_BYTES_MAX);
    fits.map(|(_, c)| if c.is_control() { ' ' } else { c }).collect()
}

fn open(table: &TableRecord, here: (RegionId, &str)) -> Option<Term> {
    let (ours, witness) = (table.owner().filter(|ours| ours.owner == here.0)?, table.witness()?);
    let link = table.links.get(witness.partner(here.1)?)?;
    (table.open_term().is_none() && table.failover_obstacle(here).is_none()).then(|| Term {
        id: TermId {
            epoch: ours.epoch,
            token: link.token,
            revision: table.revision + 1,
        },
        phase: TermPhase::Opening,
        standby: link.peer,
        witness: witness.clone(),
    })
}

fn may_follow(table: &TableRecord, here: (RegionId, &str), term: &Term) -> bool {
    let is_standby = table
        .ownership
        .as_ref()
        .is_some_and(|ours| ours.epoch == term.id.epoch && ours.owner != here.0);
    let is_new = table
        .term()
        .is_none_or(|known| known.id < term.id || mutant!(ReleasedTermArmed));
    let is_allowed = match term.phase {
        TermPhase::Armed => table.witness() == Some(&term.witness) && table.failover_obstacle(here).is_none(),
        TermPhase::Closed => term.witness.check().is_ok(),
        _ => false,
    };
    is_standby && term.standby == here.0 && is_new && is_allowed
}

fn advance(table: &TableRecord, id: TermId, to: TermPhase) -> Option<Term> {
    use TermPhase::*;
    let term = table.term().filter(|term| term.id == id)?;
    let phase = match (term.phase, to) {
        // No standby can have accepted it.
        (Opening, Closing) => Closed,
        (Opening, Offered) | (Offered, Open) | (Open, Yielding) | (Yielding, Yielded) | (Armed, Claiming) => to,
        (Offered | Open | Yielding | Yielded, Closing) | (Closing | Armed | Claiming, Closed) => to,
        _ => return None,
    };
    Some(Term { phase, ..term.clone() })
}

fn promote(
    table: &mut TableRecord,
    here: (RegionId, &str),
    (id, report): (TermId, &FailoverReport),
    now: Stamp,
) -> Result<Outcome> {
    let claims = |term: &Term| term.id == id && (term.phase == TermPhase::Claiming || mutant!(PromotionIgnoresRelease));
    let may_promote = table.term().is_some_and(claims) && table.failover_obstacle(here).is_none();
    let Some(ours) = table.ownership.clone().filter(|_| may_promote) else {
        return Ok(Outcome::unchanged(CommandOutput::Done));
    };
    if report.drill {
        // The old owner is well, so max-rpo and the record of the drill stay as they are.
        change_ownership::store(table, change_ownership::promote(&ours, here, now.ms)?);
    } else {
        change_ownership::change(table, here, &OwnershipChange::Failover { epoch: id.epoch }, now)?;
    }
    table.protection = Protection::default();
    if let Some(next) = &mut table.ownership {
        let (from, to, cause) = (ours.owner_name, here.1.to_owned(), shortened(&report.cause));
        next.add_reports([FailoverReport {
            epoch: next.epoch,
            from,
            to,
            cause,
            at_ms: now.ms,
            ..*report
        }]);
    }
    Ok(Outcome::changed(CommandOutput::Done))
}
