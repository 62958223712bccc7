//! The discard command: deletes quarantine entries at an operator's request. The origin never resends the rows, and the
//! complete watermark no longer waits for them. Until a sync round has restored them, every response to the origin has
//! their time, so that it does not confirm them (INV-82).
//!
//! The entries are resolved at apply. An entry that has been replayed in the meantime is ignored, so the command is
//! idempotent.

use crate::apply::context::ApplyContext;
use crate::apply::state::TabletState;
use crate::command::{cold, response};
use crate::peer::cursor::StreamId;
use crate::peer::lineage;
use crate::peer::quarantine::{self, Discarded};
use crate::sync::state::Agreement;
use bytes::Bytes;
use tidemark_base::codec::Malformed;
use tidemark_base::{Hlc, RegionId, TimestampRange, limits};
use tidemark_consensus::StateMachineFault;
use tidemark_records::change_gap::Cause;
use tidemark_records::cold_command::{self, Operation, discard::EntryId};
use tidemark_records::field;

/// Maximum number of entries in one command.
pub(crate) const ENTRIES_MAX: usize = 1_000;

/// The decoded command.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Discard {
    pub(crate) region: RegionId,
    pub(crate) entry_ids: Vec<(StreamId, u64)>,
}

pub(crate) fn encode(region: RegionId, entry_ids: &[(StreamId, u64)]) -> Bytes {
    let entry_ids = entry_ids.iter().map(|&(stream, seq)| EntryId {
        region: stream.region.0.into(),
        tablet: stream.tablet,
        seq,
    });
    cold::encode(Operation::Discard(cold_command::Discard {
        region: region.0.into(),
        entry_ids: entry_ids.collect(),
    }))
}

pub(crate) fn decode(record: cold_command::Discard) -> Result<Discard, Malformed> {
    field::ensure(record.entry_ids.len() <= ENTRIES_MAX, "too many quarantine entries")?;
    let mut entry_ids = Vec::new();
    for EntryId { region, tablet, seq } in record.entry_ids {
        let region = field::region(region)?;
        entry_ids.push((StreamId { region, tablet }, seq));
    }
    let region = field::region(record.region)?;
    Ok(Discard { region, entry_ids })
}

pub(crate) fn apply(command: Discard, ctx: &mut ApplyContext<'_>) -> Result<Bytes, StateMachineFault> {
    let Discard { region, entry_ids } = command;
    let mut discarded = Discarded::default();
    let mut discarded_ms = ctx.state.sync.peer(region).discarded_ms;
    for (stream, seq) in entry_ids.into_iter().filter(|(stream, _)| stream.region == region) {
        discarded_ms = discarded_ms.max(newest_hlc(ctx.state, stream, seq).map(Hlc::ms));
        if let Some((rows, bytes)) = ctx.state.pins.remove(stream, seq) {
            ctx.batch().delete_state(&quarantine::key(stream, seq));
            discarded.entries += 1;
            discarded.rows += rows;
            discarded.bytes += bytes;
        }
    }
    lineage::drop_ancestor_cursors(ctx);
    // The peers have rows that this tablet will now never get, so the next copy must not skip old entries.
    if let Some(schema) = ctx.state.schema.clone().filter(|_| discarded.entries > 0) {
        ctx.log_gap(
            Cause::Discard,
            region,
            ctx.state.apply_state.hlc_max,
            TimestampRange::ALL,
        );
        let horizon = ctx.state.apply_state.purge_horizon;
        ctx.update_sync(|sync| {
            sync.diverge_above(&schema.peers, Agreement::through(horizon.hlc));
            sync.peers.entry(region).or_default().discarded_ms = discarded_ms;
        });
    }
    Ok(response::ok(&tidemark_records::encode(&discarded)))
}

/// An upper bound for the hlcs in a quarantine entry, if it exists.
fn newest_hlc(state: &TabletState, stream: StreamId, seq: u64) -> Option<Hlc> {
    let oldest = state.pins.pin_hlc(stream, seq)?;
    let newest = match state.cursors.get(&stream) {
        Some(cursor) if seq > cursor.unreadable_seq => Some(oldest + limits::BATCH_ROWS_MAX as u64),
        // Only a later record dates an unreadable one.
        Some(cursor) => cursor.known_records().map(|(_, hlc)| hlc).min(),
        None => None,
    };
    Some(newest.unwrap_or(Hlc::MAX))
}

pub(crate) fn decode_response(body: &[u8]) -> Result<Discarded, Malformed> {
    Ok(tidemark_records::decode(body)?)
}
