//! The health of a region: its problems, each with the next step, and its running operations.

use super::Admin;
use crate::error::Result;
use crate::rpc::retry::Idempotency;
use crate::rpc::target::Target;
use std::fmt;
use tidemark_proto::v1;

/// The result of [`Admin::health`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Health {
    /// The region name.
    pub region: String,
    /// The ID of the node that responded.
    pub node: u64,
    /// The problems, the most severe first.
    pub problems: Vec<Finding>,
    /// Moves, splits, drains and sync rounds in progress. They are not problems.
    pub operations: Vec<Finding>,
    /// The number of nodes.
    pub nodes: u32,
    /// The number of tablets.
    pub tablets: u32,
    /// The replicas that each tablet should have: 3, or 1 in a region of fewer than three nodes.
    pub replication_factor: u32,
}

/// A problem or a running operation. Tablets with the same cause share one.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Finding {
    /// A stable name, such as `NODE_DOWN`. Those of links start with `LINK_`.
    pub kind: String,
    /// What it concerns, such as `n3`, `catalog` or `tablets on n3`.
    pub object: String,
    /// What is wrong, or what is happening.
    pub message: String,
    /// The operator's next step; empty for an operation.
    pub action: String,
    /// The IDs of the tablets concerned.
    pub tablets: Vec<u64>,
}

impl Health {
    /// True if the region has no problem.
    pub fn is_healthy(&self) -> bool {
        self.problems.is_empty()
    }

    /// True if the region is healthy and no operation is running.
    pub fn is_settled(&self) -> bool {
        self.is_healthy() && self.operations.is_empty()
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.kind, self.message)
    }
}

impl Admin {
    /// Checks every node, tablet and link of the region. It needs no quorum. An unpinned handle uses the first region.
    pub async fn health(&self) -> Result<Health> {
        let check = |t: Target, r| async move { Ok(t.cluster().cluster_health(t.request(r)).await?.into_inner()) };
        let request = v1::ClusterHealthRequest {};
        let response = self.pinned().execute(Idempotency::ReadOnly, request, check).await?;
        Ok(Health {
            region: response.region,
            node: response.node,
            problems: response.problems.into_iter().map(Finding::from).collect(),
            operations: response.operations.into_iter().map(Finding::from).collect(),
            nodes: response.nodes,
            tablets: response.tablets,
            replication_factor: response.replication_factor,
        })
    }
}

impl From<v1::Finding> for Finding {
    fn from(finding: v1::Finding) -> Finding {
        Finding {
            kind: finding.kind,
            object: finding.object,
            message: finding.message,
            action: finding.action,
            tablets: finding.tablets,
        }
    }
}
