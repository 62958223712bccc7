//! Unsafe recovery of a region that has lost a majority of some replicas for good.

use super::Admin;
use crate::error::Result;
use crate::rpc::retry::Idempotency;
use crate::rpc::target::Target;
use tidemark_base::RowRange;
use tidemark_proto::v1;

/// What an unsafe recovery changes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Recovery {
    /// The nodes that are removed for good.
    pub lost: Vec<u64>,
    /// The nodes whose replicas were compared.
    pub survivors: Vec<u64>,
    /// The node from which the catalog continues, if it has lost its majority. Recent schema changes may be lost.
    pub catalog_node: Option<u64>,
    /// The tablets that have lost their majority. Their latest writes may be lost.
    pub tablets: Vec<RecoveredTablet>,
    /// The table and peer of each link that is blocked until a resync.
    pub links: Vec<(String, String)>,
    /// The tables with a tablet that stays unavailable, because every remaining replica is too damaged to start.
    pub damaged_tables: Vec<String>,
}

/// A tablet that continues from one replica.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RecoveredTablet {
    /// The tablet's ID.
    pub id: u64,
    /// The table that the tablet belongs to.
    pub table: String,
    /// The tablet's row range.
    pub range: RowRange,
    /// The node from which it continues.
    pub node: u64,
    /// No replica has survived, so all its rows are lost.
    pub is_empty: bool,
}

impl Admin {
    /// What [`Admin::recover`] would do. It changes nothing. An unpinned handle uses the first region.
    pub async fn plan_recovery(&self, lost: &[u64]) -> Result<Recovery> {
        self.send_recover(lost, None).await
    }

    /// Carries out a plan from [`Admin::plan_recovery`]: removes the lost nodes for good, and lets the catalog and each
    /// tablet that has lost its majority continue from its most recent surviving replica. **Acknowledged writes may be
    /// lost.** The lost nodes must be silent, and all others must respond. After an error, plan and call it again. It
    /// stops with `RECOVERY_REJECTED` before any step that the plan lacks. An unpinned handle uses the first region.
    ///
    /// The result lists what the last attempt did, which after a retry is only the remainder.
    pub async fn recover(&self, plan: &Recovery) -> Result<Recovery> {
        self.send_recover(&plan.lost, Some(wire_plan(plan))).await
    }

    async fn send_recover(&self, lost: &[u64], confirmed: Option<v1::RecoverResponse>) -> Result<Recovery> {
        let accept_loss = confirmed.is_some();
        // Not the addresses that the nodes have reported: those of a copy are the original's (INV-45).
        let seeds = &self.shared.regions[self.region.unwrap_or(0)].seeds;
        let request = v1::RecoverRequest {
            lost: lost.to_vec(),
            confirmed,
            addresses: seeds.iter().map(ToString::to_string).collect(),
        };
        let recover = |t: Target, r| async move { Ok(t.cluster().recover(t.request(r)).await?.into_inner()) };
        let idempotency = if accept_loss {
            Idempotency::Idempotent
        } else {
            Idempotency::ReadOnly
        };
        let response = self.pinned().execute(idempotency, request, recover).await?;
        let tablet = |tablet: v1::RecoveredTablet| {
            let v1::RowRange { start, end } = tablet.range.unwrap_or_default();
            RecoveredTablet {
                id: tablet.tablet,
                table: tablet.table,
                range: RowRange { start, end },
                node: tablet.node,
                is_empty: tablet.empty,
            }
        };
        Ok(Recovery {
            lost: lost.to_vec(),
            survivors: response.survivors,
            catalog_node: Some(response.catalog_node).filter(|node| *node != 0),
            tablets: response.tablets.into_iter().map(tablet).collect(),
            links: response.links.into_iter().map(|link| (link.table, link.peer)).collect(),
            damaged_tables: response.damaged_tables,
        })
    }
}

fn wire_plan(plan: &Recovery) -> v1::RecoverResponse {
    let tablet = |tablet: RecoveredTablet| v1::RecoveredTablet {
        tablet: tablet.id,
        table: tablet.table,
        range: Some(v1::RowRange {
            start: tablet.range.start,
            end: tablet.range.end,
        }),
        node: tablet.node,
        empty: tablet.is_empty,
    };
    let link = |(table, peer)| v1::RolledBackLink { table, peer };
    v1::RecoverResponse {
        catalog_node: plan.catalog_node.unwrap_or(0),
        tablets: plan.tablets.iter().cloned().map(tablet).collect(),
        links: plan.links.iter().cloned().map(link).collect(),
        damaged_tables: plan.damaged_tables.clone(),
        survivors: plan.survivors.clone(),
    }
}
