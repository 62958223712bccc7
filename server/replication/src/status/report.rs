//! Status reports: those that nodes exchange, and the merged ones that operators see. They are never persisted, so
//! their JSON form may change between releases.
//!
//! Lag is never underestimated (R23, INV-43). Where it is unknown, a report carries an upper bound and marks it as
//! inexact (see [`crate::status::lag`]). A node reports only the streams that it runs; [`crate::status`] shows the
//! others as BLOCKED.

use crate::status::watermark::Watermark;
use serde::{Deserialize, Serialize};
use std::fmt;
use tidemark_base::{Error, Reason, Result};

/// All of something, in parts per million.
pub const WHOLE_PPM: u32 = 1_000_000;

/// The state of a stream or link (R19), ordered by severity.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum StreamState {
    /// Records are being shipped, or there are none to ship.
    Streaming,
    /// Records are being shipped, but the lag exceeds the warning threshold.
    Lagging,
    /// The sync round that created the link has not ended, so one side may lack the other's older rows.
    Bootstrapping,
    /// The peer has not responded since the stream started, so what it has is unconfirmed.
    Connecting,
    /// An operator paused shipping; the feed is retained.
    Paused,
    /// Nothing can be shipped; the report gives the cause and the next step.
    Blocked,
    /// The link has given up its feed; only a resync restores it.
    Expired,
}

impl StreamState {
    /// The display name.
    pub fn name(self) -> &'static str {
        match self {
            StreamState::Streaming => "STREAMING",
            StreamState::Lagging => "LAGGING",
            StreamState::Connecting => "CONNECTING",
            StreamState::Paused => "PAUSED",
            StreamState::Blocked => "BLOCKED",
            StreamState::Bootstrapping => "BOOTSTRAPPING",
            StreamState::Expired => "EXPIRED",
        }
    }
}

impl fmt::Display for StreamState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// One stream that this node ships: a tablet that it leads, to one peer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StreamReport {
    /// Table name.
    pub table: String,
    /// Peer name.
    pub peer: String,
    /// Tablet ID, which identifies the stream.
    pub tablet: u64,
    /// The term in which this node leads the tablet. The report with the later term wins.
    pub term: u64,
    /// State.
    pub state: StreamState,
    /// Why the stream is blocked or degraded; empty if it is healthy.
    pub cause: String,
    /// The operator's next step; empty if none is needed.
    pub action: String,
    /// Age of the oldest write that the peer has not applied; 0 if there is none. Milliseconds.
    pub lag_ms: u64,
    /// False if `lag_ms` is only an upper bound.
    pub lag_exact: bool,
    /// The peer may have lost writes that it acknowledged, so no earlier lag is a bound.
    pub acked_in_doubt: bool,
    /// The cause [breaks the link](crate::status::cause::Cause::breaks_link).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub broken: bool,
    /// Feed records that the peer has not acknowledged.
    pub backlog_records: u64,
    /// Bytes of feed retained for the slowest peer: an upper bound of this peer's backlog.
    pub backlog_bytes: u64,
    /// Every record up to here is applied at the peer.
    pub acked_seq: u64,
    /// Last record in the feed.
    pub last_seq: u64,
    /// The peer has applied all of this tablet's writes before this time, in microseconds on the local clock.
    pub acknowledged_micros: i64,
    /// Row mutations that the peer holds in quarantine.
    pub rows_quarantined: u64,
}

/// One link's counters on this node since process start.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkCounters {
    /// Table name.
    pub table: String,
    /// Peer name.
    pub peer: String,
    /// Row mutations whose records the peer acknowledged, each counted once per leader that shipped it.
    pub rows_shipped: u64,
    /// Compressed bytes sent, including retries.
    pub bytes_shipped: u64,
    /// Retries of messages.
    pub messages_resent: u64,
    /// Messages from the peer that had already been applied, in whole or in part.
    pub duplicates: u64,
    /// Messages from the peer that were applied.
    pub messages_received: u64,
}

/// The watermarks of one tablet led by this node, for the writes of one peer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IncomingReport {
    /// Table name.
    pub table: String,
    /// Peer name.
    pub peer: String,
    /// Local tablet ID.
    pub tablet: u64,
    /// Term in which this node leads it.
    pub term: u64,
    /// True if the peer's known streams cover all rows of the tablet; otherwise the watermarks are not known (0).
    pub covered: bool,
    /// Applied through this HLC time of the peer, possibly with gaps.
    pub applied_hlc: u64,
    /// Applied through this HLC time without gaps.
    pub complete_hlc: u64,
    /// Row mutations in quarantine.
    pub rows_quarantined: u64,
    /// Row mutations applied.
    pub rows_applied: u64,
}

/// The recovery point objective (RPO) of one incoming stream, from the last message that this node received.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RpoReport {
    /// Table name.
    pub table: String,
    /// Peer name.
    pub peer: String,
    /// The stream: a tablet of the peer.
    pub tablet: u64,
    /// First row of that tablet.
    pub start: Vec<u8>,
    /// Exclusive end row; `None` for the last tablet.
    pub end: Option<Vec<u8>>,
    /// The lag that the peer reported, plus the time since, in milliseconds.
    pub rpo_ms: u64,
    /// False if `rpo_ms` is only an upper bound.
    pub rpo_exact: bool,
    /// The stream's earlier writes are applied or quarantined.
    pub applied: Watermark,
    /// Like `applied`, but none of them is quarantined.
    pub complete: Watermark,
}

/// The copy of one tablet led by this node to one peer, in an unfinished sync round.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyReport {
    /// Table name.
    pub table: String,
    /// Peer name.
    pub peer: String,
    /// Tablet ID.
    pub tablet: u64,
    /// Term in which this node leads it.
    pub term: u64,
    /// The sync round.
    pub round: u64,
    /// The tablet's approximate stored size, which weights its progress.
    pub size_bytes: u64,
    /// Compressed bytes that the peer has acknowledged.
    pub bytes_sent: u64,
    /// The part of the tablet that was sent or skipped.
    pub fraction_ppm: u32,
    /// The peer has everything.
    pub done: bool,
    /// The estimated time until this node has sent all its tablets over the link.
    pub seconds_left: Option<u64>,
    /// What holds up the copy; empty if nothing does.
    pub cause: String,
    /// The cause may not clear by itself.
    pub failing: bool,
    /// The operator's next step; empty if none is needed.
    pub action: String,
}

/// The salvage list and the late writes of one tablet led by this node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SalvageReport {
    /// Tablet ID.
    pub tablet: u64,
    /// Cells in the salvage list.
    pub cells: u64,
    /// Late mutations, listed or not.
    #[serde(default)]
    pub late: u64,
}

/// The feed that one node's replicas, leaders and followers, keep for a link.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BacklogReport {
    /// Table name.
    pub table: String,
    /// Peer name.
    pub peer: String,
    /// Its size before compression.
    pub bytes: u64,
    /// The size beyond which the node expires the link; `None` until the node has measured its disk.
    pub budget_bytes: Option<u64>,
    /// Seconds until it does, at the current growth; `None` if the backlog is not growing.
    pub seconds_left: Option<u64>,
}

/// A snapshot of one node's replication state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeReport {
    /// Node ID.
    pub node: u64,
    /// Streams that it ships.
    pub streams: Vec<StreamReport>,
    /// Counters per link.
    pub links: Vec<LinkCounters>,
    /// Watermarks of the tablets that it leads.
    pub incoming: Vec<IncomingReport>,
    /// RPO of the streams that it has received messages from.
    pub rpo: Vec<RpoReport>,
    /// Copies of the tablets that it leads.
    pub copies: Vec<CopyReport>,
    /// Their salvage lists and late writes, unless they have neither.
    pub salvage: Vec<SalvageReport>,
    /// Backlogs of the links that have not expired.
    pub backlogs: Vec<BacklogReport>,
    /// The linked tablets that it leads and can write to now.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub writable: Vec<u64>,
    /// The linked tablets that a quorum has confirmed it to lead, whether or not it can write.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub led: Vec<u64>,
}

impl NodeReport {
    /// Encodes the report as JSON, for nodes of the same release.
    pub fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("a report has string keys and plain numbers only")
    }

    /// The inverse of [`NodeReport::encode`]; unknown fields are ignored, missing ones are an error.
    pub fn decode(bytes: &[u8]) -> Result<NodeReport> {
        serde_json::from_slice(bytes).map_err(|error| {
            Error::invalid(
                Reason::MessageMalformed,
                format!("malformed replication report: {error}"),
            )
        })
    }
}

/// The outgoing direction of a link.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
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
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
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
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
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
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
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
    fn a_report_round_trips() {
        let report = NodeReport {
            node: 3,
            streams: vec![StreamReport {
                table: "telemetry".into(),
                peer: "west".into(),
                tablet: 7,
                term: 2,
                state: StreamState::Lagging,
                cause: "c".into(),
                action: "a".into(),
                lag_ms: u64::MAX,
                lag_exact: true,
                acked_in_doubt: false,
                broken: false,
                backlog_records: 1,
                backlog_bytes: 2,
                acked_seq: 3,
                last_seq: 4,
                acknowledged_micros: -1,
                rows_quarantined: 0,
            }],
            rpo: vec![RpoReport {
                table: "telemetry".into(),
                peer: "west".into(),
                tablet: 9,
                start: vec![0, 255],
                end: None,
                rpo_ms: 5,
                rpo_exact: false,
                applied: Watermark {
                    seq: 4,
                    origin_ms: 7,
                    receiver_ms: 6,
                },
                complete: Watermark::default(),
            }],
            ..NodeReport::default()
        };
        assert_eq!(NodeReport::decode(&report.encode()).unwrap(), report);
        assert!(NodeReport::decode(b"{").is_err());
        assert_eq!(serde_json::to_string(&StreamState::Blocked).unwrap(), "\"BLOCKED\"");
    }
}
