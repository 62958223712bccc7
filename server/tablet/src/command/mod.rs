//! Commands: the payloads of a tablet's Raft log. See docs/internals/formats/commands.md.
//!
//! ```text
//! command := kind u8 | body
//!            1 write · 2 conditional · 3 cold · 4 remote · 11 import · 20 load · 21 resend · 22 ingest
//! ```
//! A command that carries rows has a hand-written body, documented in its module in [`operation`], so that apply shares
//! the memory of the log entry. All other commands are protobuf messages of kind 3: see [`cold`].
//!
//! Kinds 19 and 10 are prefixes, in that order: see [`expansion`] and [`crate::clock_lead`]. The header of
//! [`attachments`] goes before both.
//!
//! Kind numbers never change meaning. A command that does not decode stops the replica. It is never skipped,
//! because the replica would then diverge from the others.

pub(crate) mod codec;
pub(crate) mod cold;
pub(crate) mod expansion;
pub(crate) mod operation;
pub(crate) mod response;

use crate::apply::context::ApplyContext;
use crate::apply::state::fault;
use crate::clock_lead;
use crate::command::operation::{
    acknowledge_feed, clear_late, clear_salvage, closed_timestamp, compare, conditional, discard, import, ingest, load,
    pin, record_backup, record_copy, remote, replay, resend, retire, set_schema, trim_changes, write,
};
use crate::peer::late;
use crate::retirement::Split;
use bytes::Bytes;
use tidemark_base::CommitTs;
use tidemark_base::codec::{Malformed, Reader};
use tidemark_consensus::{StateMachineFault, attachments};
use tidemark_records::cold_command::{Operation, RecordBackup, Replay, TrimChanges};

/// A decoded command.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Command {
    Write(write::Write),
    Conditional(conditional::Conditional),
    Remote(remote::Remote),
    SetSchema(set_schema::SetSchema),
    ClosedTimestamp(CommitTs),
    AcknowledgeFeed(acknowledge_feed::AcknowledgeFeed),
    Replay(Replay),
    Discard(discard::Discard),
    Import(import::Import),
    RecordCopy(record_copy::RecordCopy),
    RecordBackup(RecordBackup),
    Load(load::Load),
    Ingest(ingest::Ingest),
    Resend(resend::Resend),
    Pin(pin::Pin),
    ClearSalvage(u64),
    ClearLate(u64),
    Retire(Split),
    Compare(compare::Compare),
    TrimChanges(TrimChanges),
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
            import::KIND => Command::Import(import::decode(bytes, &mut r)?),
            load::KIND => Command::Load(load::decode(bytes, &mut r)?),
            ingest::KIND => Command::Ingest(ingest::decode(&mut r)?),
            resend::KIND => Command::Resend(resend::decode(bytes, &mut r)?),
            cold::KIND => Command::from_cold(cold::decode(&mut r)?)?,
            _ => return Err(Malformed::NEWER),
        };
        crate::command::codec::expect_end(&r)?;
        Ok(command)
    }

    fn from_cold(operation: Operation) -> Result<Command, Malformed> {
        Ok(match operation {
            Operation::SetSchema(record) => Command::SetSchema(set_schema::decode(record)?),
            Operation::ClosedTimestamp(record) => Command::ClosedTimestamp(record.try_into()?),
            Operation::AcknowledgeFeed(record) => Command::AcknowledgeFeed(acknowledge_feed::decode(record)?),
            Operation::Replay(record) => Command::Replay(record),
            Operation::Discard(record) => Command::Discard(discard::decode(record)?),
            Operation::RecordCopy(record) => Command::RecordCopy(record_copy::decode(record)?),
            Operation::RecordBackup(record) => Command::RecordBackup(record),
            Operation::Pin(record) => Command::Pin(pin::decode(record)?),
            Operation::ClearSalvage(record) => Command::ClearSalvage(record.expected),
            Operation::ClearLate(record) => Command::ClearLate(record.expected),
            Operation::Retire(record) => Command::Retire(Split::from_record(record)?),
            Operation::Compare(record) => Command::Compare(compare::decode(record)?),
            Operation::TrimChanges(record) => Command::TrimChanges(record),
        })
    }

    /// Decodes and applies one command; returns the response.
    pub(crate) fn run(entry: &Bytes, ctx: &mut ApplyContext<'_>) -> Result<Bytes, StateMachineFault> {
        let undecodable = |e| match e {
            Malformed::NEWER => crate::apply::state::newer("a command in the log"),
            Malformed(why) => fault(format!(
                "a command in the log does not decode ({why}): the log is corrupt"
            )),
        };
        let (bytes, files) = attachments::detach(entry).map_err(undecodable)?;
        let command = Command::decode(&bytes).map_err(undecodable)?;
        // INV-58: before the request IDs too, because only the children know whether a retry has been applied.
        if ctx.state.retirement.is_some() {
            return Ok(response::failed(&crate::error::retired()));
        }
        ctx.lead_ms = clock_lead::split(expansion::strip(&bytes)).map_or(0, |(lead_ms, _)| lead_ms);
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
            Command::Ingest(command) => ingest::apply(command, &files, ctx),
            Command::Resend(command) => resend::apply(command, ctx),
            Command::Pin(command) => pin::apply(command, ctx),
            Command::ClearSalvage(expected) => Ok(clear_salvage::apply(expected, ctx)),
            Command::ClearLate(expected) => Ok(clear_late::apply(expected, ctx)),
            Command::Compare(_) => Ok(compare::apply(ctx)),
            Command::Retire(split) => Ok(retire::apply(split, ctx)),
            Command::TrimChanges(command) => Ok(trim_changes::apply(command, ctx)),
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
    match command.first() {
        Some(&(write::KIND | conditional::KIND | remote::KIND)) => false,
        _ => !matches!(cold::operation(command), Some(Operation::ClosedTimestamp(_))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn the_decoder_never_panics(kind in 0u8..23, bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            let mut command = vec![kind];
            command.extend_from_slice(&bytes);
            let _ = Command::decode(&command.into());
        }
    }
}
