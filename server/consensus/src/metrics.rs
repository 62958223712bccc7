//! The node's metrics of elections, log retention and snapshot transfers.

use tidemark_runtime::{Counter, Gauge, Metrics};

#[derive(Default)]
pub(crate) struct ConsensusMetrics {
    pub(crate) elections: Counter,
    pub(crate) elections_won: Counter,
    pub(crate) retained_bytes: Gauge,
    pub(crate) retained_memory: Gauge,
    pub(crate) retention_limit: Gauge,
    pub(crate) retention_evictions: Counter,
    pub(crate) sent: TransferMetrics,
    pub(crate) received: TransferMetrics,
    pub(crate) corrupt_snapshots: Counter,
    pub(crate) failed_transfers: Counter,
}

/// The snapshots of one direction.
#[derive(Default)]
pub(crate) struct TransferMetrics {
    pub(crate) bytes: Counter,
    pub(crate) completed: Counter,
}

impl ConsensusMetrics {
    pub(crate) fn new(metrics: &Metrics) -> ConsensusMetrics {
        let gauge = |name, help| metrics.gauge(name, help, &[]).unlabelled();
        let counter = |name, help| metrics.counter(name, help, &[]).unlabelled();
        let transfers = |direction| {
            let counter = |name, help| metrics.counter(name, help, &["direction"]).with(&[direction]);
            TransferMetrics {
                bytes: counter("tidemark_snapshot_bytes", "Bytes of snapshots sent or received."),
                completed: counter("tidemark_snapshots", "Snapshots sent or received, and installed."),
            }
        };
        ConsensusMetrics {
            elections: counter(
                "tidemark_raft_elections",
                "Elections in which a replica of this node was a candidate, including leader transfers.",
            ),
            elections_won: counter(
                "tidemark_raft_elections_won",
                "Times that a replica of this node became the leader.",
            ),
            retained_bytes: gauge(
                "tidemark_raft_log_retained_bytes",
                "Bytes of Raft log retained for absent or lagging replicas.",
            ),
            retained_memory: gauge(
                "tidemark_raft_log_retained_memory_bytes",
                "Estimated memory for the index of the retained Raft log.",
            ),
            retention_limit: gauge(
                "tidemark_raft_log_retention_limit_bytes",
                "Bytes of Raft log that may be retained, given the setting and the free disk space.",
            ),
            retention_evictions: counter(
                "tidemark_raft_log_retention_evictions",
                "Times that a leader stopped retaining its log for a replica, which then needs a snapshot.",
            ),
            sent: transfers("sent"),
            received: transfers("received"),
            corrupt_snapshots: counter(
                "tidemark_snapshots_corrupt",
                "Received snapshots that failed verification and were discarded.",
            ),
            failed_transfers: counter(
                "tidemark_snapshots_failed",
                "Outgoing snapshot transfers that failed or were interrupted after the receiver had accepted them.",
            ),
        }
    }
}
