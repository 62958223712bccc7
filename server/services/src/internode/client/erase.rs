//! Polls the erasure of another node.

use super::{NodeClients, call_with_timeout};
use crate::convert::erase::progress_from_wire;
use std::time::Duration;
use tidemark_base::{NodeId, Result, TableId};
use tidemark_control::EraseProgress;
use tidemark_proto::{internal as wire, v1};

/// A poll waits for no work. The other nodes abandon the erasure if it takes a minute.
const TIMEOUT: Duration = Duration::from_secs(5);

impl NodeClients {
    /// Calls [`tidemark_control::Eraser::poll`] on `node`.
    pub async fn erase(&self, node: NodeId, table: TableId, erasure: v1::EraseRowsRequest) -> Result<EraseProgress> {
        let request = wire::EraseRequest {
            header: self.header(node),
            table: table.0,
            erasure: Some(erasure),
        };
        let mut client = self.client(node, |channels| channels.bulk.clone())?;
        let response = call_with_timeout(node, TIMEOUT, client.erase(request)).await?;
        Ok(progress_from_wire(response))
    }
}
