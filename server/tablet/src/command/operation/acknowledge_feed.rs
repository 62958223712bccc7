//! The acknowledge-feed command: records that a peer has every feed record up to `seq`, and trims the records that all
//! peers have (R13).
//!
//! Some acknowledged rows may be in the peer's quarantine. The command records that too, so a new leader can report the
//! lag before it hears from the peer (R23). An acknowledgement for any link but the current one is rejected (INV-42).

use crate::apply::context::ApplyContext;
use crate::apply::state::{Ack, ack_key, fault};
use crate::command::{cold, response};
use crate::peer::feed::FeedEntry;
use crate::peer::status::PeerQuarantine;
use bytes::Bytes;
use tidemark_base::codec::Malformed;
use tidemark_base::{CommitTs, Error, ErrorKind, Hlc, Reason, RegionId, TableSchema};
use tidemark_consensus::StateMachineFault;
use tidemark_records::cold_command::{self, Operation};
use tidemark_records::field;
use tidemark_runtime::mutant;

/// The decoded command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct AcknowledgeFeed {
    pub(crate) peer: RegionId,
    pub(crate) link: u64,
    pub(crate) seq: u64,
    pub(crate) quarantine: PeerQuarantine,
}

pub(crate) fn encode(command: &AcknowledgeFeed) -> Bytes {
    cold::encode(Operation::AcknowledgeFeed(cold_command::AcknowledgeFeed {
        peer: command.peer.0.into(),
        link: command.link,
        seq: command.seq,
        quarantined_rows: command.quarantine.rows,
        complete_hlc: command.quarantine.complete_hlc.0,
    }))
}

pub(crate) fn decode(record: cold_command::AcknowledgeFeed) -> Result<AcknowledgeFeed, Malformed> {
    Ok(AcknowledgeFeed {
        peer: field::region(record.peer)?,
        link: record.link,
        seq: record.seq,
        quarantine: PeerQuarantine {
            rows: record.quarantined_rows,
            complete_hlc: Hlc(record.complete_hlc),
        },
    })
}

pub(crate) fn apply(command: AcknowledgeFeed, ctx: &mut ApplyContext<'_>) -> Result<Bytes, StateMachineFault> {
    let AcknowledgeFeed {
        peer,
        link,
        seq,
        quarantine,
    } = command;
    let Some(schema) = ctx.state.schema.clone().filter(|s| s.link(peer) == Some(link)) else {
        let message = format!("{peer} is not a peer of this table over link {link}");
        return Ok(reject(Reason::PeerNotFound, message));
    };
    let last = ctx.state.apply_state.feed_next - 1;
    if seq > last {
        return Ok(reject(
            Reason::LinkBroken,
            format!("record {seq} was never written; the last is {last}"),
        ));
    }
    let known = ctx.state.acks.get(&peer).copied().unwrap_or_default();
    if seq <= known.seq {
        return Ok(response::ok(&[]));
    }
    ctx.commit()?;
    let (epoch, hlc) = closed_after(ctx, seq)?.map_or((known.epoch, known.hlc), |closed| (closed.epoch, closed.hlc));
    let ack = Ack {
        seq,
        hlc,
        epoch,
        quarantine,
    };
    ctx.batch().put_state(&ack_key(peer), &ack.encode());
    ctx.state.acks.insert(peer, ack);
    trim(ctx, &schema);
    Ok(response::ok(&[]))
}

/// The commit timestamp through which a peer is complete once it has record `seq`. `None` if it has been trimmed.
fn closed_after(ctx: &ApplyContext<'_>, seq: u64) -> Result<Option<CommitTs>, StateMachineFault> {
    let records = ctx.engine.feed(seq, 1).map_err(fault)?;
    let record = records.first().filter(|r| r.seq == seq);
    let decoded = record.map(|r| FeedEntry::decode(&r.bytes)).transpose();
    // A corrupt record is shipped as unreadable. Its closed timestamp is unknown, so the GC safe point does not
    // advance.
    Ok(decoded.unwrap_or_default().map(|entry| entry.last_commit_ts()))
}

/// Trims the records that every peer has acknowledged. A new peer retains the feed from the start of its link.
pub(crate) fn trim(ctx: &mut ApplyContext<'_>, schema: &TableSchema) {
    let (acks, sync) = (&ctx.state.acks, &ctx.state.sync);
    let first_needed = |peer: &RegionId| acks.get(peer).map_or(sync.peer(*peer).feed_start, |ack| ack.seq + 1);
    let each = schema.peers.iter().map(first_needed);
    let needed = mutant!(FeedTrimmedByFastest => each.max(), else each.min());
    let needed = needed.unwrap_or(ctx.state.apply_state.feed_next);
    if needed > ctx.state.apply_state.feed_first {
        ctx.state.apply_state.feed_first = needed;
        ctx.batch().trim_feed(needed);
    }
}

fn reject(reason: Reason, message: String) -> Bytes {
    response::failed(&Error::new(ErrorKind::FailedPrecondition, reason, message))
}
