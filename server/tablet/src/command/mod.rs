//! Commands: the payloads of a tablet's Raft log. See docs/internals/formats/commands.md; each module in [`operation`]
//! documents the body of its command.
//!
//! ```text
//! command := kind u8 | body
//!            1 write · 2 conditional · 4 remote · 5 set schema · 6 closed timestamp
//!            7 acknowledge feed · 8 replay · 9 discard · 11 import · 12 record copy · 13 pin · 14 clear salvage
//!            15 retire · 16 compare · 17 clear late · 18 record backup · 20 load
//! ```
//! Kinds 19 and 10 are prefixes, in that order: see [`expansion`] and [`crate::clock_lead`].
//!
//! Kind numbers never change meaning. A command that does not decode means that the log is corrupt, and stops the
//! replica. It is never skipped, because the replica would then diverge from the others.

pub(crate) mod codec;
pub(crate) mod expansion;
pub(crate) mod operation;
pub(crate) mod response;

use crate::apply::context::ApplyContext;
use crate::apply::state::fault;
use crate::clock_lead;
use crate::command::operation::{
    acknowledge_feed, clear_late, clear_salvage, closed_timestamp, compare, conditional, discard, import, load, pin,
    record_backup, record_copy, remote, replay, retire, set_schema, write,
};
use crate::peer::late;
use bytes::Bytes;
use tidemark_base::codec::{Malformed, Reader};
use tidemark_consensus::StateMachineFault;

/// A decoded command.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Command {
    Write(write::Write),
    Conditional(conditional::Conditional),
    Remote(remote::Remote),
    SetSchema(set_schema::SetSchema),
    ClosedTimestamp(closed_timestamp::ClosedTimestamp),
    AcknowledgeFeed(acknowledge_feed::AcknowledgeFeed),
    Replay(replay::Replay),
    Discard(discard::Discard),
    Import(import::Import),
    RecordCopy(record_copy::RecordCopy),
    RecordBackup(record_backup::RecordBackup),
    Load(load::Load),
    Pin(pin::Pin),
    ClearSalvage,
    ClearLate(u64),
    Retire(retire::Split),
    Compare(compare::Compare),
}

impl Command {
    /// Decodes a complete command. Its packed batches are validated and share the memory of `bytes`.
    pub(crate) fn decode(bytes: &Bytes) -> Result<Command, Malformed> {
        let mut r = Reader::new(clock_lead::split(expansion::strip(bytes))?.1);
        let kind = r.u8()?;
        let command = match kind {
            write::KIND => Command::Write(write::decode(bytes, &mut r)?),
            conditional::KIND => Command::Conditional(conditional::decode(bytes, &mut r)?),
            remote::KIND => Command::Remote(remote::decode(bytes, &mut r)?),
            set_schema::KIND => Command::SetSchema(set_schema::decode(&mut r)?),
            closed_timestamp::KIND => Command::ClosedTimestamp(closed_timestamp::decode(&mut r)?),
            acknowledge_feed::KIND => Command::AcknowledgeFeed(acknowledge_feed::decode(&mut r)?),
            replay::KIND => Command::Replay(replay::decode(&mut r)?),
            discard::KIND => Command::Discard(discard::decode(&mut r)?),
            import::KIND => Command::Import(import::decode(bytes, &mut r)?),
            record_copy::KIND => Command::RecordCopy(record_copy::decode(&mut r)?),
            record_backup::KIND => Command::RecordBackup(record_backup::decode(&mut r)?),
            load::KIND => Command::Load(load::decode(bytes, &mut r)?),
            pin::KIND => Command::Pin(pin::decode(&mut r)?),
            clear_salvage::KIND => Command::ClearSalvage,
            clear_late::KIND => Command::ClearLate(r.u64()?),
            compare::KIND => Command::Compare(compare::decode(&mut r)?),
            retire::KIND => Command::Retire(retire::decode(&mut r)?),
            _ => return Err(Malformed("unknown kind of command")),
        };
        crate::command::codec::expect_end(&r)?;
        Ok(command)
    }

    /// Decodes and applies one command; returns the response.
    pub(crate) fn run(bytes: &Bytes, ctx: &mut ApplyContext<'_>) -> Result<Bytes, StateMachineFault> {
        let command = Command::decode(bytes).map_err(|e| {
            fault(format!(
                "a command in the log does not decode ({}): the log is corrupt",
                e.0
            ))
        })?;
        // INV-58: before the request IDs too, because only the children know whether a retry has been applied.
        if ctx.state.retirement.is_some() {
            return Ok(response::failed(&crate::error::retired()));
        }
        ctx.lead_ms = clock_lead::split(expansion::strip(bytes)).map_or(0, |(lead_ms, _)| lead_ms);
        // With peers, the safe point waits for them, so a write cannot move it.
        let keeps_safe_point = matches!(command, Command::Write(_)) && ctx.state.has_peers();
        let response = match command {
            Command::Write(command) => write::apply(command, ctx),
            Command::Conditional(command) => conditional::apply(command, ctx),
            Command::Remote(command) => remote::apply(command, ctx),
            Command::SetSchema(command) => set_schema::apply(command, ctx),
            Command::ClosedTimestamp(command) => closed_timestamp::apply(command, ctx),
            Command::AcknowledgeFeed(command) => acknowledge_feed::apply(command, ctx),
            Command::Replay(command) => replay::apply(command, ctx),
            Command::Discard(command) => discard::apply(command, ctx),
            Command::Import(command) => import::apply(command, ctx),
            Command::RecordCopy(command) => Ok(record_copy::apply(command, ctx)),
            Command::RecordBackup(backup) => record_backup::apply(backup, ctx),
            Command::Load(command) => load::apply(command, ctx),
            Command::Pin(command) => pin::apply(command, ctx),
            Command::ClearSalvage => Ok(clear_salvage::apply(ctx)),
            Command::ClearLate(expected) => Ok(clear_late::apply(expected, ctx)),
            Command::Compare(_) => Ok(compare::apply(ctx)),
            Command::Retire(split) => Ok(retire::apply(split, ctx)),
        }?;
        late::store(ctx);
        // INV-21: after an entry, never after an engine batch, because replicas form different batches.
        if !keeps_safe_point {
            ctx.state.advance_purge_horizon();
        }
        Ok(response)
    }
}

/// True if applying the command may read from disk. The other commands only write.
pub(crate) fn reads(command: &[u8]) -> bool {
    let command = expansion::strip(command);
    let command = clock_lead::split(command).map_or(command, |(_, command)| command);
    !matches!(
        command.first(),
        Some(&(write::KIND | conditional::KIND | remote::KIND | closed_timestamp::KIND))
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn the_decoder_never_panics(kind in 0u8..11, bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            let mut command = vec![kind];
            command.extend_from_slice(&bytes);
            let _ = Command::decode(&command.into());
        }
    }
}
