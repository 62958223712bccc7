//! Where replicas are and where they are going: tablet records, their operations, and the states of nodes.
//!
//! The serde attributes define the stored format; see the `codec` module before changing a name.

use crate::serde_adapter;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use tidemark_base::{NodeId, RowRange, TableId, TabletId};

/// What the operator wants of a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NodeState {
    /// The node holds its share of the replicas.
    #[default]
    Active,
    /// The node's replicas move to other nodes.
    Draining,
    /// The node's replicas move as in `Draining`, and the node is removed permanently once it holds none.
    Decommissioning,
}

/// Whether a node responds, as the catalog's leader has recorded it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NodeLiveness {
    /// The node responds.
    #[default]
    Live,
    /// The node has been silent for a few seconds. It keeps its replicas and gets no new ones.
    Down,
    /// The node has been silent for `cluster.dead_node_timeout`, or another node has its address. Its replicas are
    /// replaced.
    Dead,
}

/// A change of a node's record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NodeChange {
    /// Rejected if the node's replicas cannot move (`NO_QUORUM`, `LIMIT_REACHED`).
    SetState(NodeState),
    /// Records an observation.
    SetLiveness(NodeLiveness),
    /// Records how many replicas the node can run.
    SetReplicasMax(usize),
    /// Removes a decommissioning node permanently. Rejected while it hosts a replica.
    Remove,
}

/// How a replica without any state starts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Origin {
    /// The tablet's `replicas` are still those that it was created with, and initialize its Raft group.
    #[default]
    Founded,
    /// The replica starts as a clone of this parent if the node has the parent. Otherwise the replica waits for a
    /// leader.
    Split(#[serde(with = "serde_adapter")] TabletId),
    /// The replica waits for a leader.
    Moved,
}

/// A change of a tablet that is in progress.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Operation {
    /// The voters become `target`.
    Move {
        /// The new replicas; the first is the preferred leader.
        #[serde(with = "serde_adapter")]
        target: Vec<NodeId>,
        /// Nodes of earlier targets. They may have become members, so they keep their replicas until the end.
        #[serde(default, skip_serializing_if = "Vec::is_empty", with = "serde_adapter")]
        abandoned: Vec<NodeId>,
    },
    /// A damaged replica may discard its state and fetch it from the leader.
    Reseed {
        /// The replica's node.
        #[serde(with = "serde_adapter")]
        node: NodeId,
    },
    /// The tablet is replaced by two. It cannot be cancelled, because the tablet may already be retired.
    Split {
        /// The first row of `right`.
        #[serde(with = "serde_adapter")]
        at: Bytes,
        /// The child with the rows before `at`.
        #[serde(with = "serde_adapter")]
        left: TabletId,
        /// The child with the other rows.
        #[serde(with = "serde_adapter")]
        right: TabletId,
    },
}

/// A change of a tablet's record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TabletChange {
    /// Begins a move to these replicas, or gives a move or reseed this new target.
    Move(#[serde(with = "serde_adapter")] Vec<NodeId>),
    /// Begins the reseeding of this node's replica.
    Reseed(#[serde(with = "serde_adapter")] NodeId),
    /// Begins a split.
    Split {
        /// A row inside the tablet, other than its first.
        #[serde(with = "serde_adapter")]
        at: Bytes,
        /// Rejected (`LIMIT_REACHED`) if the table would have more tablets than this, running splits included.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        tablets_max: Option<usize>,
    },
    /// Records that the operation has taken effect in the tablet's Raft group.
    Finish,
    /// Makes this replica the preferred leader.
    PreferLeader(#[serde(with = "serde_adapter")] NodeId),
    /// Removes a retired tablet.
    Forget,
}

/// One tablet: a key range of a table and where its replicas are.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TabletRecord {
    /// The tablet's id, which is also its Raft group id. Starts at 2; never reused.
    pub id: TabletId,
    /// The table.
    pub table: TableId,
    /// The tablet's rows. The tablets of a table cover every row exactly once.
    pub range: RowRange,
    /// The tablet's voters as of the last finished move. The first is the preferred leader.
    pub replicas: Vec<NodeId>,
    /// Increases with each change of this record. A change that was planned for another revision is rejected.
    pub revision: u64,
    /// How a new replica starts.
    pub origin: Origin,
    /// The change in progress. A retired tablet keeps its split.
    pub operation: Option<Operation>,
}

impl TabletRecord {
    /// A new tablet whose replicas found its Raft group.
    pub fn new(id: TabletId, table: TableId, range: RowRange, replicas: Vec<NodeId>) -> TabletRecord {
        TabletRecord {
            id,
            table,
            range,
            replicas,
            revision: 0,
            origin: Origin::Founded,
            operation: None,
        }
    }

    /// The replicas once the current move has finished.
    pub fn target(&self) -> &[NodeId] {
        match &self.operation {
            Some(Operation::Move { target, .. }) => target,
            _ => &self.replicas,
        }
    }

    /// The nodes that run a replica, any of which may be the leader.
    pub fn hosts(&self) -> BTreeSet<NodeId> {
        self.host_lists().into_iter().flatten().copied().collect()
    }

    /// True if `node` is one of [`TabletRecord::hosts`].
    pub fn is_on(&self, node: NodeId) -> bool {
        self.host_lists().iter().any(|nodes| nodes.contains(&node))
    }

    fn host_lists(&self) -> [&[NodeId]; 3] {
        match &self.operation {
            Some(Operation::Move { target, abandoned }) => [&self.replicas, target, abandoned],
            _ => [&self.replicas, &[], &[]],
        }
    }

    /// The records of the two children, if the tablet is splitting or retired.
    pub fn children(&self) -> Option<[TabletRecord; 2]> {
        let Some(Operation::Split { at, left, right }) = &self.operation else {
            return None;
        };
        let child = |id, start: &Bytes, end: Option<Bytes>| {
            let start = start.clone();
            TabletRecord {
                origin: Origin::Split(self.id),
                ..TabletRecord::new(id, self.table, RowRange { start, end }, self.replicas.clone())
            }
        };
        Some([
            child(*left, &self.range.start, Some(at.clone())),
            child(*right, at, self.range.end.clone()),
        ])
    }
}
