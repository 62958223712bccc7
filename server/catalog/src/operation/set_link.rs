//! The `SetLink` command: changes or removes a table's link with a peer. Only a sync round creates one.
//!
//! Every change is idempotent.

use crate::command::{CommandOutput, LinkChange};
use crate::copy::{Gap, Membership};
use crate::record::{RolledBack, TableRecord};
use crate::state::{CatalogState, Outcome, table_mut};
use std::mem::replace;
use tidemark_base::{Error, ErrorKind, Reason, RegionId, ReplicationMode, Result};

/// Applies the change, and increments the schema revision if the table's peers change.
pub(crate) fn apply(
    state: &mut CatalogState,
    table: &str,
    peer: &str,
    change: LinkChange,
    now_ms: u64,
) -> Result<Outcome> {
    let (here, region_name) = (state.view.region, state.view.region_name.clone());
    let record = table_mut(state, table)?;
    let link = record.links.get_mut(peer).ok_or_else(|| {
        let message = format!("table {table} is not replicated with peer {peer}");
        Error::new(ErrorKind::NotFound, Reason::NotReplicated, message)
            .object(format!("table {table}"))
            .action(format!("enable it: tidemark replication enable {table} --peer {peer}"))
    });
    let changed = match change {
        LinkChange::Pause | LinkChange::Resume => {
            let (link, paused) = (link?, change == LinkChange::Pause);
            let differs = link.paused != paused;
            if differs {
                (link.paused, link.since_ms) = (paused, now_ms);
            }
            differs
        }
        LinkChange::MarkRolledBack { link: number, side } => match link {
            Ok(link) if link.link == number && link.rolled_back.is_none() => {
                link.rolled_back = Some(side);
                if side == RolledBack::Here {
                    record.raise_gap(peer, Gap::RolledBack);
                    record.timeline.end();
                }
                true
            }
            _ => false,
        },
        LinkChange::Expire { link } => expire(record, peer, link, false),
        LinkChange::MarkIncomplete { link } => expire(record, peer, link, true),
        LinkChange::MarkDiscarded => {
            link?;
            mark_discarded(record, peer)?
        }
        LinkChange::SetUncheckedWrites(value) => replace(&mut record.unchecked_writes, value) != value,
        LinkChange::SetBacklogBudget(bytes) => replace(&mut link?.backlog_budget, bytes) != bytes,
        LinkChange::SetCopyRate(rate) => replace(&mut link?.copy_rate, rate) != rate,
        LinkChange::Remove | LinkChange::Abandon => {
            let removed = remove(record, here, peer, change == LinkChange::Remove);
            forget_foreign_witness(record, &region_name) || removed
        }
    };
    let output = CommandOutput::Done;
    Ok(Outcome { changed, output })
}

/// INV-88: the end of a running round would clear the gap, although its copy lacks the rows written since it began.
fn mark_discarded(table: &mut TableRecord, peer: &str) -> Result<bool> {
    if table.unfinished_round().is_none() {
        return Ok(table.raise_gap(peer, Gap::Missed));
    }
    let name = &table.name;
    let message = "quarantined rows cannot be discarded while the table is being copied";
    Err(Error::new(ErrorKind::FailedPrecondition, Reason::LinkNotReady, message)
        .object(format!("table {name}"))
        .action(format!(
            "retry when the copy has ended: tidemark replication status {name}"
        )))
}

/// Removes the link. What the copy lacks stays recorded, unless nobody expects it here any more (INV-88).
fn remove(table: &mut TableRecord, here: RegionId, peer: &str, is_agreed: bool) -> bool {
    let Some(link) = table.links.remove(peer) else {
        let membership = table.regions.get_mut(peer).filter(|_| is_agreed);
        return membership.is_some_and(|membership| replace(membership, Membership::Left) != Membership::Left);
    };
    if let Some(membership) = table.regions.get_mut(peer) {
        *membership = if is_agreed {
            Membership::Left
        } else {
            Membership::Abandoned(link.token)
        };
    }
    let is_given_up = match table.gaps.get(peer) {
        Some(Gap::Merging | Gap::Accepted) => true,
        Some(Gap::Missed) => table.primary() == Some(here),
        _ => false,
    };
    if is_given_up {
        table.gaps.remove(peer);
    }
    if link.state().is_expired() && !is_given_up {
        // An expired link has kept the home region in force.
        table.revision += u64::from(table.owner().is_none());
    } else {
        on_link_ended(table, peer)
    }
    true
}

/// A third region without links has no part in the witness, which would keep the table's owner in force here.
fn forget_foreign_witness(table: &mut TableRecord, here: &str) -> bool {
    let is_foreign = table.witness().is_some_and(|witness| witness.partner(here).is_none());
    if is_foreign
        && table.links.is_empty()
        && let Some(ours) = &mut table.ownership
    {
        ours.witness = None;
        table.revision += 1;
        return true;
    }
    false
}

/// Expires the link with that ID. Returns whether anything changed.
pub(super) fn expire(table: &mut TableRecord, peer: &str, number: u64, by_peer: bool) -> bool {
    let Some(link) = table.links.get_mut(peer).filter(|link| link.link == number) else {
        return false;
    };
    let was_live = !replace(&mut link.expired, true);
    if was_live {
        link.expired_by_peer = by_peer;
        on_link_ended(table, peer);
    }
    (by_peer && table.raise_gap(peer, Gap::Missed)) || was_live
}

/// Updates the schema, the gaps and the round after a link has expired or was removed.
fn on_link_ended(table: &mut TableRecord, peer: &str) {
    table.revision += 1;
    if table.live_links().next().is_none() {
        table.gaps.retain(|_, gap| *gap != Gap::Departed);
        if let Some(round) = &mut table.sync {
            round.finish();
        }
        return;
    }
    let is_mere_standby = table.ownership.as_ref().is_some_and(|ours| {
        ours.mode == ReplicationMode::ActivePassive && ours.owner_name != peer && !ours.former_owners.contains(peer)
    });
    // During a round, a standby sends its rows too.
    if !is_mere_standby || table.unfinished_round().is_some() {
        table.gaps.entry(peer.to_owned()).or_insert(Gap::Departed);
    }
}
