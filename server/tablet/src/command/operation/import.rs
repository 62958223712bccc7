//! The import command: stores row entries that keep commit timestamps from the past (R18, R25).
//!
//! ```text
//! import := 0x0b | commit_ts(14) | source | entries slice | salvage slice        both are entry batches
//! source := 0x00 round u64                      copied from a peer
//!         | 0x01 round u64                      tombstones for copied cells that stay deleted
//!         | 0x02 cut(14) | pinned_until u64     a repair
//!         | 0x03 round u64 | 0x04 round u64     like 0x00 and 0x01, for entries that the tablet has had
//! ```
//! The command's own commit timestamp is above all its entries, so later local writes beat them (R7). Entries that
//! originate here go to the feed.

use crate::apply::context::ApplyContext;
use crate::apply::state::fault;
use crate::command::codec::{get_commit_ts, get_entry_batch, put_commit_ts};
use crate::command::response;
use crate::peer::feed::encode_entries;
use crate::peer::late;
use crate::sync::state::{SALVAGE_HASHES_MAX, salvage_key};
use bytes::Bytes;
use tidemark_base::codec::{Malformed, Reader, put_slice};
use tidemark_base::{CommitTs, Error, ErrorKind, Hlc, Reason};
use tidemark_consensus::StateMachineFault;
use tidemark_engine::entry_batch::EntryBatch;
use tidemark_records::change_gap::Cause;
use xxhash_rust::xxh3::xxh3_64;

pub(crate) const KIND: u8 = 11;

/// Where the entries come from, with what must still hold at apply.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Source {
    Copy(Copied),
    Rejection(Copied),
    Repair { cut: CommitTs, pinned_until_hlc: Hlc },
}

/// Describes entries of a sync round.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Copied {
    pub(crate) round: u64,
    /// The leader has found nothing new in the entries, so the change log gets no gap (INV-165).
    pub(crate) is_known: bool,
}

impl Copied {
    pub(crate) fn decode(r: &mut Reader<'_>, is_known: bool) -> Result<Copied, Malformed> {
        let round = r.u64()?;
        Ok(Copied { round, is_known })
    }
}

/// The decoded command.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Import {
    pub(crate) commit_ts: CommitTs,
    pub(crate) source: Source,
    pub(crate) entries: EntryBatch,
    pub(crate) salvage: EntryBatch,
}

pub(crate) fn encode(command: &Import) -> Bytes {
    let mut out = Vec::with_capacity(command.entries.bytes().len() + command.salvage.bytes().len() + 48);
    out.push(KIND);
    put_commit_ts(&mut out, command.commit_ts);
    let (source, cut, word) = match command.source {
        Source::Copy(copied) => (if copied.is_known { 3 } else { 0 }, None, copied.round),
        Source::Rejection(copied) => (if copied.is_known { 4 } else { 1 }, None, copied.round),
        Source::Repair { cut, pinned_until_hlc } => (2, Some(cut), pinned_until_hlc.0),
    };
    out.push(source);
    if let Some(cut) = cut {
        put_commit_ts(&mut out, cut);
    }
    out.extend_from_slice(&word.to_le_bytes());
    put_slice(&mut out, command.entries.bytes());
    put_slice(&mut out, command.salvage.bytes());
    out.into()
}

pub(crate) fn decode(whole: &Bytes, r: &mut Reader<'_>) -> Result<Import, Malformed> {
    Ok(Import {
        commit_ts: get_commit_ts(r)?,
        source: match r.u8()? {
            kind @ (0 | 3) => Source::Copy(Copied::decode(r, kind == 3)?),
            kind @ (1 | 4) => Source::Rejection(Copied::decode(r, kind == 4)?),
            2 => Source::Repair {
                cut: get_commit_ts(r)?,
                pinned_until_hlc: Hlc(r.u64()?),
            },
            _ => return Err(Malformed::NEWER),
        },
        entries: get_entry_batch(whole, r)?,
        salvage: get_entry_batch(whole, r)?,
    })
}

pub(crate) fn apply(command: Import, ctx: &mut ApplyContext<'_>) -> Result<Bytes, StateMachineFault> {
    let admitted = admit(&command, ctx);
    if admitted.is_ok() {
        ctx.settle_before(CommitTs::MIN)?;
    }
    ctx.record_local_commit_ts(command.commit_ts, 1)?;
    if let Err(error) = admitted {
        ctx.feed_closed_timestamp(command.commit_ts);
        return Ok(response::failed(&error));
    }
    ctx.import(&command.entries)?;
    let arrivals = ctx.arrivals_of(&command.entries)?;
    match command.source {
        Source::Copy(_) | Source::Rejection(_) => ctx.note_copied_cells(&arrivals),
        Source::Repair { .. } => ctx.note_repaired_cells(&arrivals),
    }
    let CommitTs { region, hlc, .. } = command.commit_ts;
    match command.source {
        Source::Copy(copied) | Source::Rejection(copied) if copied.is_known => {}
        Source::Copy(_) | Source::Rejection(_) => ctx.log_entries(Cause::Copy, region, hlc, &command.entries)?,
        Source::Repair { .. } => ctx.log_entries(Cause::Repair, region, hlc, &command.entries)?,
    }
    if matches!(command.source, Source::Copy(_)) {
        late::add_copied(ctx, &command.entries)?;
    } else {
        // INV-116: a repair or a rejection changes the past.
        ctx.state.apply_state.forget_before(command.entries.greatest_hlc());
    }
    if matches!(command.source, Source::Copy(_)) || !ctx.state.has_peers() {
        let mut regions = command.entries.greatest_hlc_by_region().map_err(fault)?;
        regions.remove(&command.commit_ts.region);
        ctx.update_sync(|sync| sync.record_copied(regions.into_iter()));
        ctx.feed_closed_timestamp(command.commit_ts);
    } else {
        let commit_ts = ctx.in_current_epoch(command.commit_ts);
        let seq = ctx.append_feed(&encode_entries(commit_ts, &command.entries));
        ctx.state.apply_state.last_rows_seq = seq;
        ctx.update_sync(|sync| sync.last_entries_seq = seq);
    }
    salvage(&command.salvage, ctx)?;
    Ok(response::ok(&[]))
}

/// Rejects entries that could land at or below the purge horizon (R12).
fn admit(command: &Import, ctx: &ApplyContext<'_>) -> Result<(), Error> {
    match command.source {
        Source::Copy(copied) | Source::Rejection(copied) => ctx.state.sync.in_round(copied.round).map(drop),
        // INV-52: a peer's pin lasts until it has every record that was written here before `pinned_until_hlc`.
        Source::Repair { cut, pinned_until_hlc } => {
            if ctx.state.apply_state.purge_horizon < cut && command.commit_ts.hlc < pinned_until_hlc {
                return Ok(());
            }
            let message = "the pin on garbage collection ended before the repair; nothing was written";
            Err(Error::new(ErrorKind::FailedPrecondition, Reason::PinExpired, message))
        }
    }
}

fn salvage(entry_batch: &EntryBatch, ctx: &mut ApplyContext<'_>) -> Result<(), StateMachineFault> {
    let hash = xxh3_64(entry_batch.bytes());
    if entry_batch.is_empty() || ctx.state.sync.salvage.hashes.contains(&hash) {
        return Ok(());
    }
    let mut cells = 0;
    entry_batch.visit_cells(|_| true, |_| cells += 1).map_err(fault)?;
    let key = salvage_key(ctx.state.sync.salvage.next);
    ctx.batch().put_state(&key, entry_batch.bytes());
    ctx.update_sync(|sync| {
        let salvage = &mut sync.salvage;
        (salvage.next, salvage.cells) = (salvage.next + 1, salvage.cells + cells);
        salvage.hashes.insert(0, hash);
        salvage.hashes.truncate(SALVAGE_HASHES_MAX);
    });
    Ok(())
}
