//! The `SetLink` command: changes or removes a table's link with a peer. Only a sync round creates one.
//!
//! Every change is idempotent.

use crate::command::{CommandOutput, LinkChange};
use crate::record::TableRecord;
use crate::state::{CatalogState, Outcome, table_mut};
use std::mem::replace;
use tidemark_base::{Error, ErrorKind, Reason, Result};

/// Applies the change, and increments the schema revision if the table's peers change.
pub(crate) fn apply(
    state: &mut CatalogState,
    table: &str,
    peer: &str,
    change: LinkChange,
    now_ms: u64,
) -> Result<Outcome> {
    let record = table_mut(state, table)?;
    let link = record.links.get_mut(peer).ok_or_else(|| {
        let message = format!("table {table} is not replicated with peer {peer}");
        Error::new(ErrorKind::NotFound, Reason::LinkNotFound, message)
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
                true
            }
            _ => false,
        },
        LinkChange::Expire { link } => expire(record, peer, link, false),
        LinkChange::MarkIncomplete { link } => expire(record, peer, link, true),
        LinkChange::SetBacklogBudget(bytes) => replace(&mut link?.backlog_budget, bytes) != bytes,
        LinkChange::SetCopyRate(rate) => replace(&mut link?.copy_rate, rate) != rate,
        LinkChange::Remove => {
            let removed = record.links.remove(peer);
            if removed.as_ref().is_some_and(|link| !link.expired) {
                on_link_ended(record, peer);
            } else if removed.is_some() && record.owner().is_none() {
                // An expired link has kept the home region in force.
                record.revision += 1;
            }
            removed.is_some()
        }
    };
    let output = CommandOutput::Done;
    Ok(Outcome { changed, output })
}

/// Expires the link with that ID. Returns whether anything changed.
pub(super) fn expire(table: &mut TableRecord, peer: &str, number: u64, by_peer: bool) -> bool {
    let Some(link) = table.links.get_mut(peer).filter(|link| link.link == number) else {
        return false;
    };
    let becomes_incomplete = by_peer && !replace(&mut link.incomplete, true);
    if link.expired {
        return becomes_incomplete;
    }
    (link.expired, link.expired_by_peer) = (true, by_peer);
    on_link_ended(table, peer);
    true
}

/// Updates the schema and the round after a live link has expired or was removed.
fn on_link_ended(table: &mut TableRecord, peer: &str) {
    table.revision += 1;
    let is_alone = table.live_links().next().is_none();
    let Some(round) = &mut table.sync else { return };
    if is_alone {
        round.finish();
        round.departed.clear();
    } else {
        round.departed.push(peer.to_owned());
    }
}
