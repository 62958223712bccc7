//! Status reports: those that nodes exchange (report.proto), and the merged ones that operators see.
//!
//! Lag is never underestimated (R23, INV-43). Where it is unknown, a report carries an upper bound and marks it as
//! inexact (see [`crate::status::lag`]). A node reports only the streams that it runs; [`crate::status`] shows the
//! others as BLOCKED.

pub use tidemark_proto::replication::{
    BacklogReport, CopyReport, IncomingReport, LinkCounters, NodeReport, RpoReport, SalvageReport, StreamReport,
    StreamState,
};

/// All of something, in parts per million.
pub const WHOLE_PPM: u32 = 1_000_000;

/// The outgoing direction of a link.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OutgoingReport {
    /// Age of the oldest write of this region that the peer has not applied (R23).
    pub lag_ms: u64,
    /// False if any stream's lag is inexact, which makes `lag_ms` an upper bound.
    pub lag_exact: bool,
    /// Feed records that the peer has not acknowledged.
    pub backlog_records: u64,
    /// Bytes of feed retained: an upper bound of the peer's backlog.
    pub backlog_bytes: u64,
    /// Bytes of backlog on the node that is closest to its budget.
    pub backlog_node_bytes: u64,
    /// That node's budget; `None` if it is unknown, or the link has expired.
    pub backlog_budget_bytes: Option<u64>,
    /// Seconds until the link expires at the current growth; `None` if the backlog is not growing.
    pub backlog_seconds_left: Option<u64>,
    /// Row mutations shipped since the nodes started.
    pub rows_shipped: u64,
    /// Compressed bytes sent since the nodes started.
    pub bytes_shipped: u64,
    /// The peer has applied all local writes before this time, in microseconds on the local clock; 0 if unknown.
    pub acknowledged_micros: i64,
    /// Row mutations that the peer holds in quarantine.
    pub rows_quarantined: u64,
}

/// The incoming direction of a link.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct IncomingTotals {
    /// Recovery point objective: the age of the oldest write that would be lost if the peer failed now. It is the
    /// peer's last reported lag plus the time since.
    pub rpo_ms: u64,
    /// False if `rpo_ms` is an upper bound: the known streams do not cover the table, or the peer's lag was inexact.
    pub rpo_exact: bool,
    /// The peer's writes before this time are applied, possibly with gaps, in microseconds on either region's clock; 0
    /// if unknown.
    pub applied_micros: i64,
    /// Like `applied_micros`, but without gaps.
    pub complete_micros: i64,
    /// Row mutations in quarantine here.
    pub rows_quarantined: u64,
    /// Row mutations applied here.
    pub rows_applied: u64,
    /// Messages that had already been applied, in whole or in part.
    pub duplicates: u64,
}

/// The progress of an unfinished sync round, seen from one link.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SyncReport {
    /// The round's phase in this region.
    pub phase: String,
    /// Compressed bytes of this region's copy that the peer has acknowledged.
    pub bytes_sent: u64,
    /// The part of the data that was sent or skipped, weighted by tablet size, in the direction that is further behind.
    pub fraction_ppm: u32,
    /// The estimated time until both directions are done; `None` if unknown.
    pub seconds_left: Option<u64>,
    /// What the round is waiting for, with the progress of the peer's copy. Never empty.
    pub waiting_for: Vec<String>,
}

/// The status of one table and peer, in both directions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LinkReport {
    /// Table name.
    pub table: String,
    /// Peer name.
    pub peer: String,
    /// The worst state of its streams.
    pub state: StreamState,
    /// Why the link is blocked or degraded; empty if it is healthy.
    pub cause: String,
    /// The operator's next step; empty if none is needed.
    pub action: String,
    /// Problems that do not stop the link, with their remedies; empty if there are none.
    pub warning: String,
    /// The table's unfinished sync round.
    pub sync: Option<SyncReport>,
    /// Cells in this region's salvage list of the table.
    pub salvaged_cells: u64,
    /// This region lacks data of the peer that the feed will not bring.
    pub incomplete: bool,
    /// The link needs a resync if its cause persists.
    pub broken: bool,
    /// The lag in either direction is beyond the table's `max-rpo`, or may be.
    pub rpo_exceeded: bool,
    /// The schema changes that one side has and the other lacks, each with the region that lacks it (INV-53).
    pub schema_pending: Vec<String>,
    /// To the peer.
    pub outgoing: OutgoingReport,
    /// From the peer.
    pub incoming: IncomingTotals,
    /// Per-tablet status, if requested.
    pub streams: Vec<StreamReport>,
}

impl LinkReport {
    /// Appends a warning.
    pub fn warn(&mut self, warning: &str) {
        if !self.warning.is_empty() {
            self.warning.push_str("; ");
        }
        self.warning.push_str(warning);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unknown_state_is_blocked() {
        let stream = StreamReport {
            state: 99,
            ..StreamReport::default()
        };
        assert_eq!(stream.state(), StreamState::Blocked);
    }
}
