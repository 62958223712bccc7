//! The cursors of streams whose origin tablet splits (INV-59, ADR 36).
//!
//! ```text
//! origin   parent [a, z)   1 2 3 4 5 retired
//!          left   [a, m)         4 5 6 7 …       each child ships the unacknowledged records again, clipped to its
//!          right  [m, z)         4 5 6 …         rows, and continues the numbering on its own
//! ```
//! The tablets of a table partition its rows, so a stream descends from exactly those whose range contains its own. A
//! new stream starts from a copy of its nearest ancestor's cursor. That cursor must not move afterwards, or both
//! streams would apply the same rows. It holds the watermarks until its descendants have taken over all its rows.

use crate::apply::context::ApplyContext;
use crate::apply::state::{TabletState, cursor_key};
use crate::peer::cursor::{Cursor, StreamId};
use crate::peer::reports;
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::{Error, ErrorKind, Reason, RegionId, RowRange};
use tidemark_runtime::mutant;

impl TabletState {
    pub(crate) fn cursors_of(&self, region: RegionId) -> impl Iterator<Item = (StreamId, &Cursor)> {
        let id = |tablet| StreamId { region, tablet };
        let cursors = self.cursors.range(id(0)..=id(u64::MAX));
        cursors.map(|(stream, cursor)| (*stream, cursor))
    }

    /// The ancestor from which a stream with this range starts.
    fn nearest_ancestor(&self, region: RegionId, range: &RowRange) -> Option<(StreamId, &Cursor)> {
        let ancestors = self.cursors_of(region).filter(|(_, known)| known.range.includes(range));
        ancestors.reduce(|a, b| if a.1.range.includes(&b.1.range) { b } else { a })
    }

    /// The streams whose quarantine may hold rows of `stream`: itself and its ancestors.
    pub(crate) fn quarantines_of(&self, stream: StreamId) -> impl Iterator<Item = StreamId> {
        let range = move |id: StreamId| self.cursors.get(&id).map(|cursor| &cursor.range);
        let is_ancestor = move |id| range(id).zip(range(stream)).is_some_and(|(a, b)| a.includes(b));
        let of_region = self.pins.streams().filter(move |id| id.region == stream.region);
        of_region.filter(move |id| *id == stream || is_ancestor(*id))
    }

    /// The cursor to which a message of `stream` applies. It is not stored yet if the stream is new.
    pub(crate) fn cursor_for(&self, stream: StreamId, range: &RowRange) -> Result<Cursor, Error> {
        for (id, known) in self.cursors_of(stream.region) {
            let (is_wider, is_narrower) = (range.includes(&known.range), known.range.includes(range));
            let straddles = !is_wider && !is_narrower && range.overlaps(&known.range);
            // A tablet keeps its range, and ranges only nest. A restored origin may split differently (INV-46).
            if straddles || (id == stream) != (*range == known.range) {
                let message = format!("the origin's tablets no longer match the stream {id} that it shipped");
                let kind = ErrorKind::FailedPrecondition;
                return Err(Error::new(kind, Reason::OriginRolledBack, message));
            }
            // Only the sender can tell a delayed message from a rollback: its tablet is retired or it is not.
            if is_wider && !is_narrower && !mutant!(SupersededStreamApplied) {
                let message = format!("{stream} has split, and {id} has taken over some of its rows");
                return Err(Error::unavailable(
                    Reason::Superseded,
                    message,
                    Duration::from_millis(100),
                ));
            }
        }
        if let Some(cursor) = self.cursors.get(&stream) {
            return Ok(cursor.clone());
        }
        if let Some((_, ancestor)) = self.nearest_ancestor(stream.region, range) {
            return Ok(ancestor.for_child(range));
        }
        let mut cursor = Cursor::new(range.clone());
        let resent = self.sync.resent.get(&stream.region);
        cursor.resent = resent.filter(|resent| range.contains(&resent.row)).cloned();
        Ok(cursor)
    }
}

/// Stores the cursor of a stream. A new stream also takes over its ancestor's retention report.
pub(crate) fn store_cursor(ctx: &mut ApplyContext<'_>, stream: StreamId, cursor: Cursor) {
    let is_new = !ctx.state.cursors.contains_key(&stream);
    if is_new
        && let Some((ancestor, _)) = ctx.state.nearest_ancestor(stream.region, &cursor.range)
        && let Some(mut report) = ctx.state.reports.get(ancestor).cloned()
    {
        report.rows = report.rows.intersect(&cursor.range);
        ctx.store_report(stream, report);
    }
    ctx.batch().put_state(&cursor_key(stream), &cursor.encode());
    ctx.state.cursors.insert(stream, cursor);
    if is_new {
        drop_ancestor_cursors(ctx);
    }
}

/// Drops each cursor that has nothing in quarantine, and whose rows in this tablet all belong to later streams.
pub(crate) fn drop_ancestor_cursors(ctx: &mut ApplyContext<'_>) {
    while let Some((ancestor, heir)) = find_replaced(ctx.state) {
        let rows = ctx
            .state
            .cursors
            .remove(&ancestor)
            .map_or(0, |cursor| cursor.rows_applied);
        ctx.batch().delete_state(&cursor_key(ancestor));
        Arc::make_mut(&mut ctx.state.reports).remove(ancestor);
        ctx.batch().delete_state(&reports::key(ancestor));
        if let Some(cursor) = ctx.state.cursors.get_mut(&heir) {
            cursor.rows_applied += rows;
            let value = cursor.encode();
            ctx.batch().put_state(&cursor_key(heir), &value);
        }
    }
}

/// A cursor that can be dropped, and the descendant that takes over its row count.
fn find_replaced(state: &TabletState) -> Option<(StreamId, StreamId)> {
    // In this order, the descendants of a stream directly follow it.
    let mut all: Vec<(&StreamId, &Cursor)> = state.cursors.iter().collect();
    all.sort_by_key(|(id, cursor)| {
        let RowRange { start, end } = &cursor.range;
        (id.region, start, std::cmp::Reverse((end.is_none(), end)))
    });
    all.iter().enumerate().find_map(|(at, (id, cursor))| {
        let descendants = all[at + 1..]
            .iter()
            .take_while(|(other, later)| other.region == id.region && cursor.range.includes(&later.range));
        let (heir, _) = descendants.clone().next()?;
        let rows = cursor.range.intersect(&state.range);
        let is_covered = rows.is_covered_by(descendants.map(|(_, later)| &later.range));
        let is_covered = is_covered || mutant!(AncestorDroppedEarly);
        (is_covered && state.pins.oldest_hlc(**id).is_none()).then_some((**id, **heir))
    })
}
