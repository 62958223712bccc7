//! Decides whether a tablet takes a client write (R20, ADR 50).
//!
//! INV-76: a client write is applied only if the schema at its place in the log allows it, and only in that schema's
//! epoch. The leader checks before it proposes, to keep hopeless writes out of the log. Apply checks again, because a
//! schema can overtake a queued write. Every error here means that the write had no effect.

use std::time::Duration;
use tidemark_base::schema::epoch_number;
use tidemark_base::{Error, ErrorKind, Reason, ReplicationMode, Result, TableSchema, WriteKind, Writer};
use tidemark_runtime::mutant;

/// Retries add to the pause of a switchover, so the delay is short.
const RETRY_DELAY: Duration = Duration::from_millis(15);

/// The leader's check. `peer_epoch` is the greatest commit epoch received from a peer, and `request_epoch` the latest
/// ownership epoch that the client has seen.
pub(crate) fn admit(schema: &TableSchema, peer_epoch: u32, kind: WriteKind, request_epoch: u32) -> Result<()> {
    let restricted = schema.writer.as_ref().filter(|writer| writer.mode.restricts(kind));
    if let Some(writer) = restricted.filter(|writer| request_epoch > writer.epoch) {
        return Err(epoch_ahead("the client", request_epoch, writer.epoch));
    }
    check_writer(schema, peer_epoch, kind)
}

/// The check at apply, for a write whose commit timestamp has `commit_epoch`.
pub(crate) fn check_apply(schema: &TableSchema, peer_epoch: u32, kind: WriteKind, commit_epoch: u32) -> Result<()> {
    mutant!(FenceNotCheckedAtApply => Ok(()), else check_writer(schema, peer_epoch, kind))?;
    if commit_epoch != schema.epoch && !mutant!(FencedWriterAccepted) {
        return Err(fenced("the table's epoch changed while the write was queued"));
    }
    Ok(())
}

fn check_writer(schema: &TableSchema, peer_epoch: u32, kind: WriteKind) -> Result<()> {
    // O8: the write would be ordered below cells that this tablet already serves. The schema's owner is outdated too.
    if peer_epoch > schema.epoch {
        return Err(epoch_ahead("a peer", peer_epoch, schema.epoch));
    }
    match schema.writer.as_ref().filter(|_| !schema.allows(kind)) {
        None => Ok(()),
        Some(writer) if writer.owner == schema.region => Err(fenced("a switchover of the table is in progress")),
        Some(writer) => Err(not_owner(writer)),
    }
}

fn not_owner(writer: &Writer) -> Error {
    let owner = &writer.owner_name;
    let (reason, message) = match writer.mode {
        ReplicationMode::ActivePassive => (
            Reason::NotPrimary,
            format!("this region is a standby of the table; its owner is region {owner}"),
        ),
        ReplicationMode::ActiveActive => (
            Reason::NotHome,
            format!("conditional writes of the table run only in its owner, region {owner}"),
        ),
    };
    Error::new(ErrorKind::FailedPrecondition, reason, message)
        .object(format!("region {owner}"))
        .action(format!(
            "write to region {owner}, or give the client the addresses of both regions"
        ))
}

fn fenced(cause: &str) -> Error {
    let message = format!("{cause}; nothing was written");
    Error::unavailable(Reason::WritesFenced, message, RETRY_DELAY)
}

fn epoch_ahead(source: &str, seen: u32, known: u32) -> Error {
    let message = format!(
        "{source} has seen a change of the table's owner (epoch {}) that this tablet has not (epoch {}); nothing was \
         written",
        epoch_number(seen),
        epoch_number(known)
    );
    Error::unavailable(Reason::WritesFenced, message, RETRY_DELAY)
        .action("retry; if the error persists: tidemark dr status")
}
