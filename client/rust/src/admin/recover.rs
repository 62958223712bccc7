//! Unsafe recovery of a region that has lost a majority of some replicas for good.

use super::Admin;
use crate::error::Result;
use crate::rpc::retry::Idempotency;
use crate::rpc::target::Target;
use tidemark_base::RowRange;
use tidemark_proto::v1;

/// What an unsafe recovery changes. It is empty if nothing is left to recover.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Recovery {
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
pub struct RecoveredTablet {
    /// The tablet's ID.
    pub id: u64,
    /// Its table.
    pub table: String,
    /// Its rows.
    pub range: RowRange,
    /// The node from which it continues.
    pub node: u64,
    /// No replica has survived, so all its rows are lost.
    pub is_empty: bool,
}

impl Admin {
    /// What [`Admin::recover`] would do. It changes nothing. An unpinned handle uses the first region.
    pub async fn plan_recovery(&self, lost: &[u64]) -> Result<Recovery> {
        self.send_recover(lost, false).await
    }

    /// Removes the `lost` nodes for good, and lets the catalog and each tablet that has lost its majority continue from
    /// its most recent surviving replica. **Acknowledged writes may be lost.** The lost nodes must be silent, and all
    /// others must respond. After an error, call it again. An unpinned handle uses the first region.
    ///
    /// The result lists what the last attempt did, which after a retry is only the remainder.
    pub async fn recover(&self, lost: &[u64]) -> Result<Recovery> {
        self.send_recover(lost, true).await
    }

    async fn send_recover(&self, lost: &[u64], accept_loss: bool) -> Result<Recovery> {
        let lost = lost.to_vec();
        let request = v1::RecoverRequest { lost, accept_loss };
        let recover = |t: Target, r| async move { Ok(t.cluster().recover(t.request(r)).await?.into_inner()) };
        let idempotency = match accept_loss {
            true => Idempotency::Idempotent,
            false => Idempotency::ReadOnly,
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
            catalog_node: Some(response.catalog_node).filter(|node| *node != 0),
            tablets: response.tablets.into_iter().map(tablet).collect(),
            links: response.links.into_iter().map(|link| (link.table, link.peer)).collect(),
            damaged_tables: response.damaged_tables,
        })
    }
}
