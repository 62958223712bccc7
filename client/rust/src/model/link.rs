//! The status of a replication link, which `Admin` reports and failback waits for.

use std::time::Duration;
use tidemark_proto::v1;

/// The status of a replication link (one table and one peer) in both directions, as seen by this region.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct LinkStatus {
    /// The table name.
    pub table: String,
    /// The peer region's name.
    pub peer: String,
    /// The link state, such as `STREAMING`, `LAGGING`, `CONNECTING`, `PAUSED` or `BLOCKED`.
    pub state: String,
    /// Why the link is in this state.
    pub cause: String,
    /// The suggested operator action.
    pub action: String,
    /// A problem that does not stop the link, such as an incomplete mesh, with its remedy. Empty if there is none.
    pub warning: String,
    /// The schema changes that one side of the link has and the other lacks, such as `add-family events in west`.
    pub schema_pending: Vec<String>,
    /// How far the peer's clock is ahead of this region's, in milliseconds; `None` while the peer is unreachable.
    pub clock_offset_ms: Option<i64>,
    /// Replication lag: the age in milliseconds of the oldest local write that the peer has not applied (R23).
    pub lag_ms: u64,
    /// Whether `lag_ms` is exact. If false, it is an upper bound.
    pub lag_exact: bool,
    /// Feed records that the peer has not applied yet.
    pub backlog_records: u64,
    /// The size of those records.
    pub backlog_bytes: u64,
    /// Bytes of backlog on the node that is closest to its budget.
    pub backlog_node_bytes: u64,
    /// That node's budget. Past it, the link expires.
    pub backlog_budget_bytes: Option<u64>,
    /// Seconds until the link expires at the current growth; `None` if the backlog is not growing.
    pub backlog_seconds_left: Option<u64>,
    /// Row mutations shipped since the node started.
    pub rows_shipped: u64,
    /// Bytes shipped since the node started.
    pub bytes_shipped: u64,
    /// The peer has applied all local writes before this time, in microseconds by this region's clock.
    pub acknowledged_micros: i64,
    /// Row mutations of this region that wait in the peer's quarantine.
    pub peer_rows_quarantined: u64,
    /// Recovery point: how many milliseconds of the peer's writes would be missing here if the peer were lost now.
    pub rpo_ms: u64,
    /// Whether `rpo_ms` is exact. If false, it is an upper bound.
    pub rpo_exact: bool,
    /// The peer's writes before this time are applied here, possibly with gaps. In microseconds by either clock.
    pub applied_micros: i64,
    /// Like `applied_micros`, but without gaps.
    pub complete_micros: i64,
    /// Row mutations from the peer that are quarantined here because they cannot be applied yet.
    pub rows_quarantined: u64,
    /// Row mutations from the peer applied here since the node started.
    pub rows_applied: u64,
    /// The status of each tablet's stream, if requested.
    pub streams: Vec<StreamStatus>,
    /// The table's unfinished sync round, if there is one.
    pub sync: Option<SyncStatus>,
    /// The number of cells in this region's salvage list of the table; see `Admin::read_salvage`.
    pub salvaged_cells: u64,
    /// Whether this region lacks data of the peer: during a copy, or after an expiry or a rollback.
    pub incomplete: bool,
    /// Whether the link needs a resync if its `cause` persists.
    pub broken: bool,
}

impl LinkStatus {
    /// Whether the link is shipping and its lag is at most `lag_max`.
    ///
    /// A link never counts as caught up while it is paused or blocked, before the peer has responded (`CONNECTING`), or
    /// while rows wait in the peer's quarantine, a sync round is unfinished, a schema change is pending or this
    /// region's copy is incomplete. Otherwise an inexact lag is an upper bound, so it is safe to compare.
    pub fn has_caught_up(&self, lag_max: Duration) -> bool {
        let ships = matches!(self.state.as_str(), "STREAMING" | "LAGGING");
        let is_whole = self.sync.is_none() && !self.incomplete && self.schema_pending.is_empty();
        ships && is_whole && self.peer_rows_quarantined == 0 && u128::from(self.lag_ms) <= lag_max.as_millis()
    }
}

/// The status of one tablet's replication stream to one peer.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct StreamStatus {
    /// The tablet ID.
    pub tablet: u64,
    /// As in [`LinkStatus::state`].
    pub state: String,
    /// As in [`LinkStatus::lag_ms`].
    pub lag_ms: u64,
    /// As in [`LinkStatus::lag_exact`].
    pub lag_exact: bool,
    /// As in [`LinkStatus::backlog_records`].
    pub backlog_records: u64,
    /// As in [`LinkStatus::backlog_bytes`].
    pub backlog_bytes: u64,
    /// Why the stream is in this state.
    pub cause: String,
}

/// The progress of an unfinished sync round on one link.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct SyncStatus {
    /// `FREEZING` (the tablets prepare), `COPYING` (this region sends) or `COPIED` (it waits for the other regions).
    pub phase: String,
    /// What this region has sent to the peer in this round.
    pub bytes_sent: u64,
    /// The estimated share of the data that is copied in the direction that is further behind, in parts per million.
    pub fraction_ppm: u32,
    /// The estimated time until both directions are done, if known.
    pub seconds_left: Option<u64>,
    /// What the round is waiting for.
    pub waiting_for: Vec<String>,
}

impl From<v1::LinkStatus> for LinkStatus {
    fn from(link: v1::LinkStatus) -> LinkStatus {
        let outgoing = link.outgoing.unwrap_or_default();
        let incoming = link.incoming.unwrap_or_default();
        LinkStatus {
            table: link.table,
            peer: link.peer,
            state: link.state,
            cause: link.cause,
            action: link.action,
            warning: link.warning,
            schema_pending: link.schema_pending,
            clock_offset_ms: link.clock_offset_ms,
            lag_ms: outgoing.lag_ms,
            lag_exact: outgoing.lag_exact,
            backlog_records: outgoing.backlog_records,
            backlog_bytes: outgoing.backlog_bytes,
            backlog_node_bytes: outgoing.backlog_node_bytes,
            backlog_budget_bytes: outgoing.backlog_budget_bytes,
            backlog_seconds_left: outgoing.backlog_seconds_left,
            rows_shipped: outgoing.rows_shipped,
            bytes_shipped: outgoing.bytes_shipped,
            acknowledged_micros: outgoing.acknowledged_through_micros,
            peer_rows_quarantined: outgoing.rows_quarantined,
            rpo_ms: incoming.rpo_ms,
            rpo_exact: incoming.rpo_exact,
            applied_micros: incoming.applied_through_micros,
            complete_micros: incoming.complete_through_micros,
            rows_quarantined: incoming.rows_quarantined,
            rows_applied: incoming.rows_applied,
            streams: link.streams.into_iter().map(StreamStatus::from).collect(),
            sync: link.sync.map(SyncStatus::from),
            salvaged_cells: link.salvaged_cells,
            incomplete: link.incomplete,
            broken: link.broken,
        }
    }
}

impl From<v1::SyncStatus> for SyncStatus {
    fn from(sync: v1::SyncStatus) -> SyncStatus {
        SyncStatus {
            phase: sync.phase,
            bytes_sent: sync.bytes_sent,
            fraction_ppm: sync.fraction_ppm,
            seconds_left: sync.seconds_left,
            waiting_for: sync.waiting_for,
        }
    }
}

impl From<v1::StreamStatus> for StreamStatus {
    fn from(stream: v1::StreamStatus) -> StreamStatus {
        StreamStatus {
            tablet: stream.tablet,
            state: stream.state,
            lag_ms: stream.lag_ms,
            lag_exact: stream.lag_exact,
            backlog_records: stream.backlog_records,
            backlog_bytes: stream.backlog_bytes,
            cause: stream.cause,
        }
    }
}
