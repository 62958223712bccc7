//! The ingest command: adds the files of series blocks that are attached to its entry (ADR 90).
//!
//! ```text
//! ingest := 0x16 | commit_ts(14) | source | n varint, n x family u32 | n varint, n x commit_ts(14) | [arrivals]
//! source := 0x00                 loaded from a backup
//!         | 0x01 round u64       copied from a peer
//!         | 0x02 round u64       the same, for blocks that the tablet has had
//! arrivals := slice              an `Arrivals` record, unless it is empty; since cluster version 3
//! ```
//! It has the effect of a load or an import of the same blocks. Apply does not read them, so the command lists their
//! families, the least and the greatest commit timestamp of each epoch and region, and the age of their cells.

use crate::apply::arrivals::Arrivals;
use crate::apply::context::ApplyContext;
use crate::command::codec::{get_commit_ts, put_commit_ts};
use crate::command::operation::import::Copied;
use crate::command::operation::load;
use crate::command::response;
use crate::error;
use crate::peer::late;
use bytes::Bytes;
use tidemark_base::codec::{Malformed, Reader, put_slice, put_varint};
use tidemark_base::{CommitTs, Error, FamilyId, TimestampRange, limits};
use tidemark_consensus::StateMachineFault;
use tidemark_consensus::attachments::Attachment;
use tidemark_records::change_gap::Cause;

pub(crate) const KIND: u8 = 22;

/// Where the blocks come from.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Source {
    Backup,
    Copy(Copied),
}

/// The decoded command.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Ingest {
    pub(crate) commit_ts: CommitTs,
    pub(crate) source: Source,
    pub(crate) families: Vec<FamilyId>,
    pub(crate) bounds: Vec<CommitTs>,
    pub(crate) arrivals: Arrivals,
}

pub(crate) fn encode(command: &Ingest) -> Bytes {
    let mut out = vec![KIND];
    put_commit_ts(&mut out, command.commit_ts);
    match command.source {
        Source::Backup => out.push(0),
        Source::Copy(copied) => {
            out.push(if copied.is_known { 2 } else { 1 });
            out.extend_from_slice(&copied.round.to_le_bytes());
        }
    }
    put_varint(&mut out, command.families.len() as u64);
    out.extend(command.families.iter().flat_map(|family| family.0.to_le_bytes()));
    put_varint(&mut out, command.bounds.len() as u64);
    for bound in &command.bounds {
        put_commit_ts(&mut out, *bound);
    }
    if !command.arrivals.is_empty() {
        put_slice(&mut out, &command.arrivals.encode());
    }
    out.into()
}

pub(crate) fn decode(r: &mut Reader<'_>) -> Result<Ingest, Malformed> {
    let commit_ts = get_commit_ts(r)?;
    let source = match r.u8()? {
        0 => Source::Backup,
        kind @ (1 | 2) => Source::Copy(Copied::decode(r, kind == 2)?),
        _ => return Err(Malformed::NEWER),
    };
    let families = (0..r.length(limits::FAMILIES_MAX, "too many families")?).map(|_| r.u32().map(FamilyId));
    let families = families.collect::<Result<_, _>>()?;
    let bounds = (0..r.length(r.remaining(), "too many bounds")?).map(|_| get_commit_ts(r));
    let bounds = bounds.collect::<Result<_, _>>()?;
    let mut arrivals = Arrivals::default();
    if !r.is_empty() {
        arrivals = Arrivals::decode(r.slice(r.remaining(), "the record of arrivals is too long")?)?;
        if arrivals.is_empty() {
            return Err(Malformed("the record of arrivals is empty"));
        }
    }
    Ok(Ingest {
        commit_ts,
        source,
        families,
        bounds,
        arrivals,
    })
}

pub(crate) fn apply(
    command: Ingest,
    files: &[Attachment],
    ctx: &mut ApplyContext<'_>,
) -> Result<Bytes, StateMachineFault> {
    let admitted = admit(&command, ctx);
    if admitted.is_ok() {
        ctx.ingest(files)?;
    }
    ctx.record_local_commit_ts(command.commit_ts, 1)?;
    ctx.feed_closed_timestamp(command.commit_ts);
    if let Err(error) = admitted {
        return Ok(response::failed(&error));
    }
    for &bound in &command.bounds {
        ctx.state.note_cells(bound);
        // As for an import, any of the cells may be of an earlier epoch.
        ctx.state.record_entry(CommitTs {
            hlc: bound.hlc,
            ..CommitTs::MIN
        });
    }
    ctx.state.apply_state.rows_applied += 1;
    ctx.note_copied_cells(&command.arrivals);
    let CommitTs { region, hlc, .. } = command.commit_ts;
    match command.source {
        Source::Backup => ctx.log_gap(Cause::Restore, region, hlc, TimestampRange::ALL),
        Source::Copy(copied) if copied.is_known => {}
        Source::Copy(_) => ctx.log_gap(Cause::Copy, region, hlc, TimestampRange::ALL),
    }
    match command.source {
        Source::Backup => ctx.state.apply_state.forget_before(command.commit_ts.hlc),
        Source::Copy(_) => {
            let of_peers = command
                .bounds
                .iter()
                .filter(|bound| bound.region != command.commit_ts.region);
            ctx.update_sync(|sync| sync.record_copied(of_peers.map(|bound| (bound.region, bound.hlc))));
        }
    }
    Ok(response::ok(&[]))
}

/// The leader has checked all this, but the tablet may have changed since. A retry builds other files.
fn admit(command: &Ingest, ctx: &ApplyContext<'_>) -> Result<(), Error> {
    let schema = ctx.schema()?;
    if command.families.iter().any(|family| schema.family(*family).is_none()) {
        return Err(error::schema_pending());
    }
    let Source::Copy(copied) = command.source else {
        return load::admit(ctx.state);
    };
    let sync = &ctx.state.sync;
    sync.in_round(copied.round)?;
    if command
        .bounds
        .iter()
        .any(|bound| late::is_copied_late(&schema, sync, *bound))
    {
        return Err(error::sync_pending("the files have late writes, which must be listed"));
    }
    Ok(())
}
