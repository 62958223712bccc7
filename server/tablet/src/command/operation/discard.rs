//! The discard command: deletes quarantine entries at an operator's request. The rows are deliberately lost in this
//! region: the origin never resends them, and the complete watermark no longer waits for them.
//!
//! ```text
//! discard  := 0x09 | region u16 | entries varint n, n x (stream id(10) | seq u64)      n = 0: all of that region
//! response := entries u64 | rows u64 | bytes u64
//! ```
//! The entries are resolved at apply. An entry that has been replayed in the meantime is ignored, so the command is
//! idempotent.

use crate::apply::context::ApplyContext;
use crate::command::response;
use crate::peer::cursor::StreamId;
use crate::peer::lineage;
use crate::peer::quarantine::{self, Discarded};
use crate::sync::state::Agreement;
use bytes::Bytes;
use tidemark_base::RegionId;
use tidemark_base::codec::{Malformed, Reader, put_varint};
use tidemark_consensus::StateMachineFault;

pub(crate) const KIND: u8 = 9;
/// Maximum number of entries in one command.
pub(crate) const ENTRIES_MAX: usize = 1_000;

/// The decoded command.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Discard {
    pub(crate) region: RegionId,
    /// The entries to discard; empty means all entries from `region`.
    pub(crate) entry_ids: Vec<(StreamId, u64)>,
}

pub(crate) fn encode(region: RegionId, entry_ids: &[(StreamId, u64)]) -> Bytes {
    let mut out = vec![KIND];
    out.extend_from_slice(&region.0.to_le_bytes());
    put_varint(&mut out, entry_ids.len() as u64);
    for (stream, seq) in entry_ids {
        out.extend_from_slice(&stream.encode());
        out.extend_from_slice(&seq.to_le_bytes());
    }
    out.into()
}

pub(crate) fn decode(r: &mut Reader<'_>) -> Result<Discard, Malformed> {
    let region = RegionId(r.u16()?);
    let count = r.length(ENTRIES_MAX, "too many quarantine entries")?;
    let mut entry_ids = Vec::new();
    for _ in 0..count {
        entry_ids.push((StreamId::read(r)?, r.u64()?));
    }
    Ok(Discard { region, entry_ids })
}

pub(crate) fn apply(command: Discard, ctx: &mut ApplyContext<'_>) -> Result<Bytes, StateMachineFault> {
    let entry_ids = if command.entry_ids.is_empty() {
        ctx.state.pins.of_region(command.region)
    } else {
        command.entry_ids
    };
    let mut discarded = Discarded::default();
    for (stream, seq) in entry_ids
        .into_iter()
        .filter(|(stream, _)| stream.region == command.region)
    {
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
        let horizon = ctx.state.apply_state.purge_horizon;
        ctx.update_sync(|sync| sync.diverge_above(&schema.peers, Agreement::through(horizon.hlc)));
    }
    Ok(response::ok(&encode_response(discarded)))
}

fn encode_response(discarded: Discarded) -> Vec<u8> {
    let numbers = [discarded.entries, discarded.rows, discarded.bytes];
    numbers.iter().flat_map(|n| n.to_le_bytes()).collect()
}

pub(crate) fn decode_response(body: &[u8]) -> Result<Discarded, Malformed> {
    let mut r = Reader::new(body);
    let discarded = Discarded {
        entries: r.u64()?,
        rows: r.u64()?,
        bytes: r.u64()?,
    };
    crate::command::codec::expect_end(&r)?;
    Ok(discarded)
}
