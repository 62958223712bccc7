//! Set schema: families, peers, epoch, as this tablet's replicas apply them from here on.
//!
//! ```text
//! set schema := 0x05 | require_empty u8 (0, 1) | schema slice
//! ```
//! An older or equal revision changes nothing and is no error, so that it may be sent again. `require_empty` rejects to add
//! a peer once any row was ever written: what was written before is not in the feed, so the peer would never get it. It is
//! decided here, in the log, so that no write slips in between; by a count of rows, because what garbage collection has left
//! differs between replicas.
//!
//! A peer that leaves takes all of the link with it: what it acknowledged, how far its streams came, and its rows that wait
//! in quarantine. A later link with the same region begins anew, and its watermarks wait for nothing of this one. It is
//! known by its number, so that a tablet that missed the schema between the two forgets the earlier one all the same, and
//! asks for an empty table as if the peer had just come (INV-42).
//!
//! What a family's earlier limits hide is told by the tablet's own history, not by the catalog's:
//! ```text
//! catalog    limit 1 ───────| raised to 3, for stamps behind now + 10 s
//! tablet     limit 1 ───────────────────────────────| hears of it: its replicas may have dropped by limit 1 until here
//! ```
//! A tablet hears of a change late where nobody led it, or where the schema was rejected for a peer. Had the old limit ended for it
//! when it did in the catalog, a replica that has compacted would lack versions for ever that another one shows. The leader writes
//! that history into the schema before it proposes it, and apply stores what it is given: replicas of two releases, or one that
//! replays with a newer one, come to the same state (INV-21).

use crate::apply::context::Step;
use crate::apply::log_clock::log_micros;
use crate::apply::state::{KEY_SCHEMA, ack_key, cursor_key};
use crate::command::operation::{acknowledge_feed, drain};
use crate::command::response;
use crate::peer::cursor::StreamId;
use crate::peer::quarantine;
use bytes::Bytes;
use std::sync::Arc;
use tidemark_base::codec::{Malformed, Reader, put_slice};
use tidemark_base::{CommitTs, Error, ErrorKind, Reason, RegionId, TableSchema, limits};
use tidemark_consensus::StateMachineFault;
use tidemark_runtime::mutants::{Mutant, is_active};

pub(crate) const KIND: u8 = 5;
/// Bytes of an encoded schema: 64 families with names and limits (20 KiB), 65,535 peers (128 KiB), 4,096 dropped families
/// (16 KiB).
const SCHEMA_BYTES_MAX: usize = 256 << 10;
/// How long expired cells are kept at least, for readers whose clocks are behind.
const OFFSET_MICROS: i64 = (limits::MAX_OFFSET_MS * 1_000) as i64;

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

pub(crate) fn apply(command: SetSchema, step: &mut Step<'_>) -> Result<Bytes, StateMachineFault> {
    let before = step.state.schema.clone();
    if before
        .as_ref()
        .is_some_and(|old| command.schema.revision <= old.revision)
    {
        return Ok(response::ok(&[]));
    }
    let old = before.unwrap_or_else(|| Arc::new(TableSchema::new(command.schema.region)));
    let schema = Arc::new(command.schema);
    let adds_peer = schema.has_new_link(&old);
    // Planted: what came from a peer is taken for what every peer has.
    let holds_rows = match is_active(Mutant::BootstrapSkipped) {
        true => step.state.marks.last_commit_ts > CommitTs::MIN,
        false => step.state.marks.row_entries > 0,
    };
    if command.require_empty && adds_peer && holds_rows {
        let error = Error::new(
            ErrorKind::FailedPrecondition,
            Reason::TableNotEmpty,
            "rows were written to the table before replication was enabled",
        );
        let error = error.action("create a new table, enable replication on it, then write");
        return Ok(response::failed(&error));
    }
    step.commit()?;
    step.batch().put_state(KEY_SCHEMA, &schema.encode());
    step.state.schema = Some(schema.clone());
    step.engine.set_schema(schema.clone());
    for peer in old.peers.iter().filter(|p| schema.link(**p) != old.link(**p)) {
        forget_peer(step, *peer);
    }
    acknowledge_feed::trim(step, &schema);
    // Planted: what waits is looked at when it comes, and never again.
    if !is_active(Mutant::StalledAfterSchemaChange) {
        drain::begin(step)?;
    }
    Ok(response::ok(&[]))
}

/// INV-10: each limit that this tablet has gone by (`old`, as applied) ends behind every stamp that may stand before the schema in
/// the log, if the catalog has not let it last longer; and what an earlier revision has noted stays, whatever the catalog says of those
/// days. `hlc_last` is the last stamp that the leader gave or saw: more than is applied, because of what is on its way.
///
/// What a TTL has hidden ends by the time that replicas compact by: that of the log, but none that their clocks have not reached
/// (`time.rs`). Where clocks once ran an hour ahead, the log's alone would hide what is written in the hour after they were set right.
pub(crate) fn keep_history(schema: &mut TableSchema, old: &TableSchema, hlc_last: u64, now_micros: i64) {
    let expired_at = log_micros(hlc_last).min(now_micros).saturating_sub(OFFSET_MICROS);
    for family in &mut schema.families {
        // Of a family that is new here nothing can have been dropped.
        let Some(before) = old.family(family.id) else { continue };
        let mut here = before.clone();
        let until = family.previous_limits.last().map_or(0, |past| past.until);
        here.set_max_versions(family.max_versions, until.max(hlc_last));
        here.set_ttl(family.ttl_micros, expired_at);
        family.previous_limits = here.previous_limits;
        family.expiry_floor = family.expiry_floor.max(here.expiry_floor);
    }
}

fn forget_peer(step: &mut Step<'_>, peer: RegionId) {
    step.state.acks.remove(&peer);
    step.batch().delete_state(&ack_key(peer));
    let streams = step.state.cursors.keys().filter(|stream| stream.region == peer);
    let streams: Vec<StreamId> = streams.copied().collect();
    for stream in streams {
        step.state.cursors.remove(&stream);
        step.batch().delete_state(&cursor_key(stream));
    }
    for (stream, seq) in step.state.pins.of_region(peer) {
        step.state.pins.remove(stream, seq);
        step.batch().delete_state(&quarantine::key(stream, seq));
    }
}
