//! Methods of the status reports, which the server, the client and the CLI all use as they are generated.

use crate::v1::{
    ClusterHealthResponse, Finding, LinkStatus, ListNodesResponse, NodeLiveness, NodePlacement, NodeState, StreamState,
    TableDrStatus, TabletStatus, VerifyTotals,
};
use std::fmt;
use std::time::Duration;

impl LinkStatus {
    /// Whether records flow to the peer: the link is streaming or lagging.
    pub fn is_shipping(&self) -> bool {
        matches!(self.state(), StreamState::Streaming | StreamState::Lagging)
    }

    /// Whether the link is shipping and its lag is at most `lag_max`.
    ///
    /// A link never counts as caught up while it is paused or blocked, before the peer has responded (`CONNECTING`), or
    /// while rows wait in the peer's quarantine, a sync round is unfinished, a schema change is pending or this
    /// region's copy is incomplete. Otherwise an inexact lag is an upper bound, so it is safe to compare.
    pub fn has_caught_up(&self, lag_max: Duration) -> bool {
        let is_whole = self.sync.is_none() && !self.incomplete && self.schema_pending.is_empty();
        let is_recent = u128::from(self.lag_ms) <= lag_max.as_millis();
        self.is_shipping() && is_whole && self.peer_rows_quarantined == 0 && is_recent
    }

    /// Appends a warning.
    pub fn warn(&mut self, warning: &str) {
        if !self.warning.is_empty() {
            self.warning.push_str("; ");
        }
        self.warning.push_str(warning);
    }
}

impl TableDrStatus {
    /// Whether there is a region that can take over, and a failover to any of them is safe.
    pub fn is_safe(&self) -> bool {
        !self.candidates.is_empty() && self.candidates.iter().all(|candidate| candidate.safe)
    }
}

impl ClusterHealthResponse {
    /// True if the region has no problem.
    pub fn is_healthy(&self) -> bool {
        self.problems.is_empty()
    }

    /// True if the region is healthy and no operation is running.
    pub fn is_settled(&self) -> bool {
        self.is_healthy() && self.operations.is_empty()
    }
}

impl ListNodesResponse {
    /// The node with this ID, unless it is unknown or removed.
    pub fn node(&self, id: u64) -> Option<&NodePlacement> {
        self.nodes.iter().find(|placement| placement.node == id)
    }
}

impl TabletStatus {
    /// Whether `row` is in the tablet's range.
    pub fn contains(&self, row: &[u8]) -> bool {
        &self.start[..] <= row && self.end.as_deref().is_none_or(|end| row < end)
    }
}

impl VerifyTotals {
    /// The number of differing cells.
    pub fn differing(&self) -> u64 {
        let kinds = [self.changed, self.missing, self.extra, self.rewritten];
        kinds.into_iter().fold(0, u64::saturating_add)
    }
}

impl Finding {
    /// False for a problem that does not make it riskier to restart a node or to run a drill. Such a problem must not
    /// hold up maintenance, because the maintenance may be what resolves it.
    pub fn blocks_maintenance(&self) -> bool {
        !matches!(
            self.kind.as_str(),
            "CREDENTIAL_EXPIRING" | "BUDGET_SHORT" | "ROLLUP_INCOMPLETE" | "COLUMN_TYPES_SCARCE" | "TABLE_UNREPLICATED"
        )
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.kind, self.message)
    }
}

impl fmt::Display for StreamState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str_name().trim_start_matches("STREAM_STATE_"))
    }
}

impl fmt::Display for NodeState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.as_str_name().trim_start_matches("NODE_STATE_").to_lowercase())
    }
}

impl fmt::Display for NodeLiveness {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.as_str_name().trim_start_matches("NODE_LIVENESS_").to_lowercase())
    }
}

/// Serializes a field of the enum `E`, which prost stores as a number. A value of a later release is unspecified.
#[cfg(feature = "serde")]
pub(crate) fn by_name<E, S>(number: &i32, serializer: S) -> Result<S::Ok, S::Error>
where
    E: TryFrom<i32> + Default + serde::Serialize,
    S: serde::Serializer,
{
    E::try_from(*number).unwrap_or_default().serialize(serializer)
}
