//! Reads of a region that may lack writes: how the caller accepts them, and how the caller can tell.

use super::Table;
use crate::error::Result;
use crate::failover::freshness::Freshness;
use crate::rpc::retry::Idempotency;
use crate::rpc::shared::CachedStaleness;
use crate::rpc::stale_responses::StaleResponses;
use crate::rpc::target::Target;
use std::time::Duration;
use tidemark_proto::v1;
use tokio::time::Instant;
use tonic::Response;

/// The servers update their own knowledge this often.
const CACHE_AGE_MAX: Duration = Duration::from_secs(1);

impl Table {
    /// Returns a handle whose reads a region does not refuse because its copy is stale or incomplete. See
    /// [`ClientOptionsBuilder::allow_stale`](crate::ClientOptionsBuilder::allow_stale), which applies to all handles.
    ///
    /// Unlike that option, this does not let a handle fail over to an incomplete copy. [Pin](Table::in_region) the
    /// handle to read such a copy.
    pub fn allow_stale(&self) -> Table {
        Table {
            allows_stale: true,
            ..self.clone()
        }
    }

    /// Counts the responses to this client's reads of the table that came from a stale or incomplete copy. It sends no
    /// request. If the counts are the same before and after a read, the copy was current by its node's knowledge.
    ///
    /// ```no_run
    /// # async fn example(table: tidemark_client::Table) -> Result<(), tidemark_client::ClientError> {
    /// let before = table.stale_responses();
    /// let row = table.get("pump-17").await?;
    /// if table.stale_responses() != before {
    ///     println!("{row:?} may be out of date");
    /// }
    /// # Ok(()) }
    /// ```
    pub fn stale_responses(&self) -> StaleResponses {
        self.shared.stale_counts.of(&self.name)
    }

    /// Records what the response to a read says about the copy, and returns its content.
    pub(super) fn unwrap_read<T>(&self, response: Response<T>) -> T {
        self.shared.stale_counts.record(&self.name, response.metadata());
        response.into_inner()
    }

    /// True if reads go to a region that may lack writes of its peers now: the region's copy is incomplete, or the
    /// region has not caught up since an outage, or it has been behind a peer or without contact for longer than the
    /// table's `max-rpo`. A client uses such a region only if no better one responds. To judge a read that has
    /// happened, use [`Table::stale_responses`].
    ///
    /// A client with several regions answers from its probes. A client with one region, or a pinned handle, asks one
    /// node at most once a second. A node of 0.2.0 always reports `false`.
    pub async fn is_stale(&self) -> Result<bool> {
        let shared = &self.shared;
        if self.region.is_none() && shared.regions.len() > 1 {
            // The routing waits until the client has looked for a better region.
            self.node_count().await?;
            let placement = self.placement(Idempotency::ReadOnly, shared.deadline()).await;
            let region = placement.table.region;
            return Ok(shared.read_failover(|failover, now| {
                failover.is_incomplete(region, &self.name) || failover.staleness(region, &self.name, now).is_stale()
            }));
        }
        let cache = shared.cached_staleness(self.region.unwrap_or(0), &self.name);
        let asked_at = Instant::now();
        if let Some(cached) = cache.lock().as_mut() {
            if asked_at < cached.asked_at + CACHE_AGE_MAX {
                return Ok(cached.is_stale);
            }
            // Concurrent callers use the former answer, so that only this one sends a request.
            cached.asked_at = asked_at;
        }
        let is_stale = self.ask_whether_stale().await?;
        *cache.lock() = Some(CachedStaleness { is_stale, asked_at });
        Ok(is_stale)
    }

    async fn ask_whether_stale(&self) -> Result<bool> {
        let attempt = |target: Target| async move {
            let request = target.request(v1::ProbeRequest {
                tables: vec![self.name.to_string()],
                wait_ms: 0,
            });
            let response = target.cluster().probe(request).await?.into_inner();
            let freshness = Freshness::of(&response.region, &Vec::from_iter(&response.tables));
            let is_incomplete = response.tables.iter().any(|table| table.incomplete);
            Ok(is_incomplete || freshness.is_some_and(|freshness| freshness.staleness(&[]).is_stale()))
        };
        self.shared.call(self.call(None, Idempotency::ReadOnly), attempt).await
    }
}
