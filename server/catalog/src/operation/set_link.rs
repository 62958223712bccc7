//! The `SetLink` command: the state machine of a table's replication link with a peer.
//!
//! ```text
//! (none) --Prepare--> Preparing --Enable--> Enabled      Pause, Resume: on both      Remove: back to none
//! ```
//!
//! Every transition is idempotent, because enabling replication spans two regions and is rerun after a crash. A link is
//! bound to one table id at the peer; a table re-created there needs a new link.

use crate::command::{CommandOutput, LinkChange};
use crate::record::{LinkRecord, LinkState, TableRecord};
use crate::round::SyncPhase;
use crate::state::{CatalogState, Outcome, table_mut};
use tidemark_base::{Error, ErrorKind, Reason, Result};

/// Applies the transition, and increments the schema revision if the table's peers change.
pub(crate) fn apply(
    state: &mut CatalogState,
    table: &str,
    peer: &str,
    change: LinkChange,
    now_ms: u64,
) -> Result<Outcome> {
    let region = match change {
        LinkChange::Prepare => Some(state.view.peer_or_error(peer)?.region),
        _ => None,
    };
    let record = table_mut(state, table)?;
    let unknown = || {
        Error::new(
            ErrorKind::NotFound,
            Reason::LinkNotFound,
            format!("table {table} is not replicated with peer {peer}"),
        )
        .object(format!("table {table}"))
        .action(format!("enable it: tidemark replication enable {table} --peer {peer}"))
    };
    let link = record.links.get_mut(peer);
    let changed = match (change, region, link) {
        (LinkChange::Prepare, Some(region), None) => {
            record.revision += 1;
            let link = LinkRecord {
                peer: region,
                state: LinkState::Preparing,
                paused: false,
                since_ms: now_ms,
                linked_at_ms: now_ms,
                link: record.revision,
                peer_table: None,
                rolled_back: None,
                token: 0,
                expired: false,
                expired_by_peer: false,
                incomplete: false,
                backlog_budget: None,
                copy_rate: None,
            };
            record.links.insert(peer.to_owned(), link);
            true
        }
        (LinkChange::Prepare, _, _) => false,
        (LinkChange::Enable { peer_table }, _, Some(link)) => {
            let enables = link.state != LinkState::Enabled;
            if !enables && link.peer_table != Some(peer_table) {
                let message = format!("table {table} is linked with another table of that name at peer {peer}");
                return Err(Error::new(ErrorKind::FailedPrecondition, Reason::LinkStale, message)
                    .object(format!("table {table}"))
                    .action(format!(
                        "remove the old link: tidemark replication disable {table} --peer {peer} --local-only"
                    )));
            }
            if enables {
                (link.state, link.since_ms, link.peer_table) = (LinkState::Enabled, now_ms, Some(peer_table));
            }
            enables
        }
        (LinkChange::Enable { .. }, _, None) => {
            let message = format!("the link of table {table} with peer {peer} is not prepared");
            return Err(
                Error::new(ErrorKind::FailedPrecondition, Reason::LinkNotPrepared, message)
                    .object(format!("table {table}"))
                    .action(format!(
                        "run the command again: tidemark replication enable {table} --peer {peer}"
                    )),
            );
        }
        (LinkChange::Pause | LinkChange::Resume, _, link) => {
            let link = link.ok_or_else(unknown)?;
            let paused = change == LinkChange::Pause;
            let differs = link.paused != paused;
            if differs {
                (link.paused, link.since_ms) = (paused, now_ms);
            }
            differs
        }
        (LinkChange::MarkRolledBack { link: number, side }, _, link) => {
            let unmarked = link.filter(|link| link.link == number && link.rolled_back.is_none());
            unmarked.map(|link| link.rolled_back = Some(side)).is_some()
        }
        (LinkChange::Expire { link }, ..) => expire(record, peer, link, false),
        (LinkChange::MarkIncomplete { link }, ..) => expire(record, peer, link, true),
        (LinkChange::SetBacklogBudget(bytes), _, link) => {
            std::mem::replace(&mut link.ok_or_else(unknown)?.backlog_budget, bytes) != bytes
        }
        (LinkChange::SetCopyRate(rate), _, link) => {
            std::mem::replace(&mut link.ok_or_else(unknown)?.copy_rate, rate) != rate
        }
        (LinkChange::Remove, _, Some(_)) => {
            if record.links.remove(peer).is_some_and(|link| !link.expired) {
                on_link_ended(record, peer);
            }
            true
        }
        (LinkChange::Remove, _, None) => false,
    };
    Ok(Outcome {
        changed,
        output: CommandOutput::Done,
    })
}

/// Expires the link with that ID. Returns whether anything changed.
pub(super) fn expire(table: &mut TableRecord, peer: &str, number: u64, by_peer: bool) -> bool {
    let Some(link) = table.links.get_mut(peer).filter(|link| link.link == number) else {
        return false;
    };
    let becomes_incomplete = by_peer && !std::mem::replace(&mut link.incomplete, true);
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
        round.phase = SyncPhase::Done;
        round.departed.clear();
    } else {
        round.departed.push(peer.to_owned());
    }
}
