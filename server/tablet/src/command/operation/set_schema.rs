//! The set-schema command: installs a new schema revision (families, limits and peers) on every replica.
//!
//! ```text
//! set schema := 0x05 | require_empty u8 (0, 1) | schema slice
//! ```
//! An older or equal revision is ignored, so the command is idempotent. With `require_empty`, a schema that adds a peer
//! is rejected once any row has been written: earlier rows are not in the feed, so the peer would never receive them.
//! The check runs at apply, so no write can race with it. It uses a row counter, because stored data differs between
//! replicas after garbage collection.
//!
//! Removing a peer deletes all state of its link: its acknowledgement, stream cursors and quarantined rows. A later
//! link with the same region starts from scratch. Links are compared by ID, so a tablet that missed the revision in
//! between still removes the old link and requires an empty table for the new one (INV-42).
//!
//! A family's limit history is the tablet's own, not the catalog's:
//! ```text
//! catalog    limit 1 ───────| raised to 3, for commit timestamps after now + 10 s
//! tablet     limit 1 ───────────────────────────────| applies the change: replicas may purge by limit 1 until here
//! ```
//! A tablet applies a change late if it had no leader, or if it rejected the schema because of a new peer. If the old
//! limit ended when it did in the catalog, a replica that has compacted would permanently lack versions that another
//! returns. The leader therefore writes the tablet's history into the schema before proposing it, and apply stores the
//! schema unchanged. Replicas then reach the same state even if they run different releases (INV-21).

use crate::apply::context::ApplyContext;
use crate::apply::state::{ApplyState, KEY_SCHEMA, ack_key, cursor_key};
use crate::command::operation::{acknowledge_feed, drain};
use crate::command::response;
use crate::peer::cursor::StreamId;
use crate::peer::quarantine;
use bytes::Bytes;
use std::sync::Arc;
use tidemark_base::codec::{Malformed, Reader, put_slice};
use tidemark_base::{CommitTs, Error, ErrorKind, Reason, RegionId, TableSchema};
use tidemark_consensus::StateMachineFault;
use tidemark_runtime::mutant;

pub(crate) const KIND: u8 = 5;
/// Maximum size of an encoded schema: 64 families with names and limits (20 KiB), 65,535 peers (128 KiB) and 4,096
/// dropped families (16 KiB).
const SCHEMA_BYTES_MAX: usize = 256 << 10;

/// The decoded command.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct SetSchema {
    pub(crate) require_empty: bool,
    pub(crate) schema: TableSchema,
}

pub(crate) fn encode(schema: &TableSchema, require_empty: bool) -> Bytes {
    let mut out = vec![KIND, u8::from(require_empty)];
    put_slice(&mut out, &schema.encode());
    out.into()
}

pub(crate) fn decode(r: &mut Reader<'_>) -> Result<SetSchema, Malformed> {
    Ok(SetSchema {
        require_empty: r.u8()? != 0,
        schema: TableSchema::decode(r.slice(SCHEMA_BYTES_MAX, "schema too long")?)?,
    })
}

pub(crate) fn apply(command: SetSchema, ctx: &mut ApplyContext<'_>) -> Result<Bytes, StateMachineFault> {
    let before = ctx.state.schema.clone();
    if before
        .as_ref()
        .is_some_and(|old| command.schema.revision <= old.revision)
    {
        return Ok(response::ok(&[]));
    }
    let old = before.unwrap_or_else(|| Arc::new(TableSchema::new(command.schema.region)));
    let schema = Arc::new(command.schema);
    let adds_peer = schema.has_new_link(&old);
    let ApplyState {
        rows_applied,
        last_commit_ts,
        ..
    } = ctx.state.apply_state;
    let holds_rows = mutant!(BootstrapSkipped => last_commit_ts > CommitTs::MIN, else rows_applied > 0);
    if command.require_empty && adds_peer && holds_rows {
        let error = Error::new(
            ErrorKind::FailedPrecondition,
            Reason::TableNotEmpty,
            "rows were written to the table before replication was enabled",
        );
        let error = error.action("create a new table, enable replication on it, then write");
        return Ok(response::failed(&error));
    }
    ctx.commit()?;
    ctx.batch().put_state(KEY_SCHEMA, &schema.encode());
    ctx.state.schema = Some(schema.clone());
    ctx.engine.set_schema(schema.clone());
    for peer in old.peers.iter().filter(|p| schema.link(**p) != old.link(**p)) {
        remove_peer(ctx, *peer);
    }
    acknowledge_feed::trim(ctx, &schema);
    mutant!(StalledAfterSchemaChange => return Ok(response::ok(&[])));
    drain::begin(ctx)?;
    Ok(response::ok(&[]))
}

fn remove_peer(ctx: &mut ApplyContext<'_>, peer: RegionId) {
    ctx.state.acks.remove(&peer);
    ctx.batch().delete_state(&ack_key(peer));
    let streams = ctx.state.cursors.keys().filter(|stream| stream.region == peer);
    let streams: Vec<StreamId> = streams.copied().collect();
    for stream in streams {
        ctx.state.cursors.remove(&stream);
        ctx.batch().delete_state(&cursor_key(stream));
    }
    for (stream, seq) in ctx.state.pins.of_region(peer) {
        ctx.state.pins.remove(stream, seq);
        ctx.batch().delete_state(&quarantine::key(stream, seq));
    }
}
