//! The set-schema command: installs a new schema revision (families, limits and peers) on every replica.
//!
//! An older or equal revision is ignored, so the command is idempotent. A new peer or sync round freezes garbage
//! collection (`sync/transitions.rs`).
//!
//! The stored schema keeps the tablet's epoch if that is greater than its own (`apply/epochs.rs`).
//!
//! Removing a peer deletes all state of its link: acknowledgement, cursors, reports and quarantined rows. A later
//! link with the same region starts from scratch. Links are compared by ID, so a tablet that missed the revision in
//! between still removes the old link (INV-42).
//!
//! **Retention** (INV-25). Garbage collection may have removed whatever the old settings hid, so a change is recorded
//! in row entries over the tablet's range, which peers receive through the feed (`peer/retention.rs`):
//!
//! | Change | Entry |
//! |---|---|
//! | a version limit is set, changed or removed | a limit entry |
//! | a TTL is raised or removed | a tombstone for the timestamps that have expired |
//! | a peer with another version limit is removed | a limit entry, so that the local setting is in force |
//!
//! These need the leader's time. A leader whose clock is not trusted proposes the schema without one, and apply
//! rejects it if it changes retention. Schema delivery then retries.

use crate::apply::context::ApplyContext;
use crate::apply::log_clock::evaluation_micros;
use crate::apply::state::{TabletState, ack_key, cursor_key};
use crate::command::operation::{acknowledge_feed, replay};
use crate::command::{cold, response};
use crate::peer::cursor::StreamId;
use crate::peer::retention::{FamilyRetention, RetentionChange, RetentionReport};
use crate::peer::{quarantine, reports};
use crate::state_keys::KEY_SCHEMA;
use crate::{error, sync};
use bytes::Bytes;
use std::sync::Arc;
use tidemark_base::codec::Malformed;
use tidemark_base::{ClusterVersion, CommitTs, FamilyId, Hlc, RegionId, TableSchema, VersionLimit};
use tidemark_consensus::StateMachineFault;
use tidemark_records::cold_command::{self, Operation};
use tidemark_runtime::mutant;

/// When a schema change takes effect.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct ChangeTime {
    pub(crate) commit_ts: CommitTs,
    /// The leader's time for physical expiry, which an unconfirmed clock step does not advance (INV-24).
    pub(crate) expiry_micros: i64,
}

/// The decoded command.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct SetSchema {
    /// `None` if the leader's clock is not trusted.
    pub(crate) time: Option<ChangeTime>,
    pub(crate) schema: TableSchema,
}

pub(crate) fn encode(schema: &TableSchema, time: Option<ChangeTime>) -> Bytes {
    cold::encode(Operation::SetSchema(cold_command::SetSchema {
        schema: tidemark_records::schema::encode(schema).into(),
        commit_ts: time.map(|time| time.commit_ts.into()),
        expiry_micros: time.map_or(0, |time| time.expiry_micros),
    }))
}

pub(crate) fn decode(record: cold_command::SetSchema) -> Result<SetSchema, Malformed> {
    let commit_ts = record.commit_ts.map(CommitTs::try_from).transpose()?;
    Ok(SetSchema {
        time: commit_ts.map(|commit_ts| ChangeTime {
            commit_ts,
            expiry_micros: record.expiry_micros,
        }),
        schema: tidemark_records::schema::decode(&record.schema)?,
    })
}

pub(crate) fn apply(mut command: SetSchema, ctx: &mut ApplyContext<'_>) -> Result<Bytes, StateMachineFault> {
    let before = ctx.state.schema.clone();
    if before
        .as_ref()
        .is_some_and(|old| command.schema.revision <= old.revision)
    {
        return Ok(response::ok(&[]));
    }
    let is_first = before.is_none();
    let old = before.unwrap_or_else(|| Arc::new(TableSchema::new(command.schema.region)));
    command.schema.epoch = ctx.state.epoch_under(&command.schema);
    if let Some(time) = &mut command.time {
        time.commit_ts.epoch = command.schema.epoch;
    }
    let schema = Arc::new(command.schema);
    let effects = Effects::of(ctx.state, &old, &schema);
    ctx.commit()?;
    let change = if is_first && schema.peers.is_empty() {
        // Nothing precedes these entries and no peer waits for them, so they need no clock.
        Some(effects.at(before_all_writes(&schema), ctx.state, &schema))
    } else if effects.is_empty() {
        None
    } else {
        let Some(time) = command.time else {
            let error = error::clock_skew("a change of retention or of peers needs the time");
            return Ok(response::failed(&error));
        };
        Some(effects.at(time, ctx.state, &schema))
    };
    if let Some(change) = &change {
        ctx.commit_retention(change)?;
        if change.report.commit_ts.hlc > Hlc::MIN {
            ctx.record_local_commit_ts(change.report.commit_ts, 1)?;
        }
    }
    if schema.epoch > old.epoch {
        let entries = &mut ctx.state.apply_state.entries;
        entries.older_hlc = entries.hlc;
    }
    // A new table was empty before its creation, so an undo of the last hour works in its first minutes too.
    let is_new = is_first && schema.peers.is_empty() && schema.versions.local >= ClusterVersion::SAFE_DEFAULTS;
    match (old.history_ms, schema.history_ms) {
        (None, Some(_)) if is_new => ctx.state.apply_state.start_window(Hlc::MIN),
        (None, Some(_)) => ctx
            .state
            .apply_state
            .start_window(command.time.map_or(Hlc::MIN, |time| time.commit_ts.hlc)),
        (_, None) => ctx.state.apply_state.window = None,
        (Some(_), Some(_)) => {}
    }
    ctx.switch_change_log(&old, &schema);
    sync::transitions::change_schema(ctx, &old, &schema);
    ctx.batch()
        .put_state(KEY_SCHEMA, &tidemark_records::schema::encode(&schema));
    ctx.state.schema = Some(schema.clone());
    ctx.engine.set_schema(schema.clone());
    for peer in removed_peers(&old, &schema) {
        remove_peer(ctx, peer);
    }
    for &peer in &schema.peers {
        ctx.store_report(reports::assumed(peer), ctx.state.reports.assumption(peer, &schema));
    }
    acknowledge_feed::trim(ctx, &schema);
    if let Some(change) = change {
        ctx.feed_retention(&change);
    }
    mutant!(StalledAfterSchemaChange => return Ok(response::ok(&[])));
    replay::begin(ctx)?;
    Ok(response::ok(&[]))
}

/// What a schema change means for retention.
#[derive(Default)]
struct Effects {
    /// The families that need a limit entry, with their limit.
    limits: Vec<(FamilyId, Option<u32>)>,
    /// The families that need a tombstone, with their old TTL.
    raised: Vec<(FamilyId, i64)>,
    /// True if a peer lacks some of the new settings.
    report: bool,
}

impl Effects {
    fn of(state: &TabletState, old: &TableSchema, new: &TableSchema) -> Effects {
        let removed: Vec<RegionId> = removed_peers(old, new).collect();
        // A peer's rows may be on their way to a tablet that has none.
        let may_have_rows = state.apply_state.rows_applied > 0 || removed.len() < old.peers.len();
        let mut effects = Effects {
            report: new.has_new_link(old),
            ..Effects::default()
        };
        for now in new.families.iter().map(FamilyRetention::of) {
            let before = old.family(now.family).map(FamilyRetention::of);
            effects.report |= before != Some(now) && !new.peers.is_empty();
            let overridden = removed.iter().any(|peer| state.reports.has_other_limit(*peer, &now));
            if overridden || now.max_versions != before.and_then(|before| before.max_versions) {
                effects.limits.push((now.family, now.max_versions));
            }
            if let Some(ttl) = before.and_then(|before| before.ttl_micros)
                && now.ttl_micros.is_none_or(|new_ttl| new_ttl > ttl)
                && may_have_rows
            {
                effects.raised.push((now.family, ttl));
            }
        }
        effects
    }

    fn is_empty(&self) -> bool {
        self.limits.is_empty() && self.raised.is_empty() && !self.report
    }

    fn at(&self, time: ChangeTime, state: &TabletState, schema: &TableSchema) -> RetentionChange {
        let commit_ts = time.commit_ts;
        // Replicas purge by the earlier of log time and their clock (`apply/log_clock.rs`). After clocks ran ahead, the
        // commit timestamp alone would delete cells that have not expired.
        let now_micros = time.expiry_micros.min(evaluation_micros(commit_ts));
        let expired = self
            .raised
            .iter()
            .map(|&(family, ttl)| (family, now_micros.saturating_sub(ttl)));
        let limits = self.limits.iter().map(|&(family, max_versions)| VersionLimit {
            rows: state.range.clone(),
            family,
            max_versions,
            commit_ts,
        });
        RetentionChange {
            report: RetentionReport {
                commit_ts,
                rows: state.range.clone(),
                families: schema.families.iter().map(FamilyRetention::of).collect(),
            },
            expired: expired.filter(|(_, through)| *through >= 0).collect(),
            limits: limits.collect(),
        }
    }
}

fn before_all_writes(schema: &TableSchema) -> ChangeTime {
    ChangeTime {
        commit_ts: CommitTs {
            region: schema.region,
            ..CommitTs::MIN
        },
        expiry_micros: 0,
    }
}

/// The peers whose link has been removed or replaced.
fn removed_peers(old: &TableSchema, new: &TableSchema) -> impl Iterator<Item = RegionId> {
    old.peers
        .iter()
        .copied()
        .filter(|peer| new.link(*peer) != old.link(*peer))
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
    for stream in Arc::make_mut(&mut ctx.state.reports).remove_peer(peer) {
        ctx.batch().delete_state(&reports::key(stream));
    }
    for (stream, seq) in ctx.state.pins.of_region(peer) {
        ctx.state.pins.remove(stream, seq);
        ctx.batch().delete_state(&quarantine::key(stream, seq));
    }
}
