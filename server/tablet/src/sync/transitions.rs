//! How the sync state changes when links and rounds come and go.

use crate::apply::context::ApplyContext;
use crate::apply::state::TabletState;
use crate::sync::state::{Agreement, Received, Sweep, SyncState, SyncStatus};
use std::collections::BTreeMap;
use std::sync::Arc;
use tidemark_base::{CommitTs, Hlc, RegionId, TableSchema};

/// Follows a schema change before the change takes effect. At that point the cursors of removed links still exist, and
/// the feed does not have the change's own record.
pub(crate) fn change_schema(ctx: &mut ApplyContext<'_>, old: &TableSchema, new: &TableSchema) {
    ctx.assert_schema_is(old);
    ctx.note_received_writes(old);
    let mut sync = SyncState::clone(&ctx.state.sync);
    let horizon = ctx.state.apply_state.purge_horizon;
    let is_replaced = |peer: &&RegionId| new.link(**peer) != old.link(**peer);
    for peer in old.peers.iter().filter(is_replaced) {
        // A third region may hold writes that the removed peer lost in a rollback, at any time below our watermark.
        let common = if old.peers.len() > 1 {
            Agreement::Nothing
        } else {
            Agreement::through(horizon.hlc)
        };
        sync.diverge_above(&old.peers, common);
        record_received(&mut sync, ctx.state, *peer);
        // An idle link may end before any record has arrived. The next one is not a first link all the same.
        let history = sync.peers.entry(*peer).or_default();
        history.received = history.received.max(Received::Nothing);
        sync.relinked = true;
        sync.resent.remove(peer);
    }
    let round = |schema: &TableSchema| schema.sync.map(|round| round.id);
    if new.has_new_link(old) || round(new).is_some() && round(new) != round(old) {
        freeze(&mut sync, ctx, old, new);
    } else if new.sync.is_none() && sync.round.take().is_some() && sync.intact {
        for peer in &new.peers {
            let history = sync.peers.entry(*peer).or_default();
            history.common = Agreement::InStep;
            history.discarded_ms = None;
        }
    }
    for peer in new.peers.iter().filter(is_replaced) {
        sync.peers.entry(*peer).or_default().feed_start = ctx.state.apply_state.feed_next;
    }
    // No repair can arrive any more, and an idle tablet would never pass the end of the pin.
    if new.peers.is_empty() {
        sync.pinned_until_hlc = Hlc::MIN;
    }
    if sync != *ctx.state.sync {
        ctx.update_sync(|state| *state = sync);
    }
}

fn record_received(sync: &mut SyncState, state: &TabletState, peer: RegionId) {
    let cursors = state.cursors.iter().filter(|(stream, _)| stream.region == peer);
    let received = cursors
        .map(|(_, cursor)| cursor.greatest_hlc())
        .fold(Hlc::MIN, Hlc::max);
    let history = sync.peers.entry(peer).or_default();
    history.received = history.received.max(Received::through(received));
}

/// Prepares the tablet for entries of any age (R18).
fn freeze(sync: &mut SyncState, ctx: &mut ApplyContext<'_>, old: &TableSchema, schema: &TableSchema) {
    let gc_horizon = ctx.state.apply_state.gc_horizon();
    let horizon = std::mem::replace(&mut ctx.state.apply_state.purge_horizon, CommitTs::MIN);
    let mut swept = horizon;
    if schema.sync.is_some_and(|round| round.keeps_history) {
        // INV-141: the deletes in the window are not purged yet, and apply as if the link had never broken.
        swept = gc_horizon;
        ctx.state.apply_state.freeze_window();
    } else if schema.history_ms.is_some() {
        // A delete that was made while the tables were apart is not meant for the peer's cells, so it counts as purged.
        ctx.state.apply_state.start_window(Hlc::MIN);
    }
    let was_in_step = match sync.round {
        None => schema
            .peers
            .iter()
            .all(|peer| sync.peer(*peer).common == Agreement::InStep),
        Some(_) => sync.was_in_step && !schema.has_new_link(old),
    };
    // A round that replaces an unfinished one continues from the same history.
    if sync.round.is_none() {
        sync.relinked = !sync.peers.is_empty();
        sync.diverge_above(&schema.peers, Agreement::through(horizon.hlc));
        for peer in &old.peers {
            record_received(sync, ctx.state, *peer);
        }
        for history in sync.peers.values_mut() {
            history.received = history.received.max(Received::through(history.copied_hlc));
        }
    }
    // The round may bring in old entries that absent regions lack.
    let absent = sync.peers.keys().filter(|peer| !schema.peers.contains(peer));
    sync.diverge_above(&absent.copied().collect::<Vec<_>>(), Agreement::Nothing);
    (sync.intact, sync.was_in_step) = (true, was_in_step);
    sync.round = schema.sync.map(|round| {
        Arc::new(SyncStatus {
            round: round.id,
            frozen_hlc: ctx.state.apply_state.hlc_max,
            had_rows: ctx.state.apply_state.rows_applied > 0,
            copies: BTreeMap::new(),
        })
    });
    if swept == CommitTs::MIN {
        return;
    }
    ctx.mark_purged(swept.hlc);
    // Without tombstones and limits, GC drops only overwritten cells, which no arrival can reveal.
    if !ctx.state.purged_deletes.is_empty() {
        sync.sweep = Some(Sweep {
            id: schema.revision,
            horizon: sync.sweep.map_or(swept, |owed| owed.horizon.max(swept)),
        });
    }
}
