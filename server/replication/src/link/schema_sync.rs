//! Pushes a table's schema to all its tablets and waits for them, for admin commands that change a link.
//!
//! The background delivery of schemas is in `tidemark-control`.

use crate::call::across_splits;
use crate::link::admin::LinkAdmin;
use futures::future::join_all;
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::{Error, ErrorKind, Reason, Result, TableId};
use tidemark_catalog::CatalogView;
use tidemark_runtime::staggered;

/// Delay between two attempts at one tablet.
const RETRY_DELAY: Duration = Duration::from_millis(100);

impl LinkAdmin {
    /// Sends the catalog's current schema of a table to the leader of each of its tablets, and returns once all have
    /// applied it. Retries transient errors until `timeout`.
    pub(crate) async fn push_schema(&self, table: TableId, timeout: Duration) -> Result<()> {
        across_splits(&self.catalog, |view| self.push_schema_of(view, table, timeout)).await
    }

    async fn push_schema_of(&self, view: Arc<CatalogView>, table: TableId, timeout: Duration) -> Result<()> {
        let schema = view.schema(table).ok_or_else(|| {
            Error::new(
                ErrorKind::NotFound,
                Reason::TableNotFound,
                "the table was dropped concurrently",
            )
        })?;
        let all = view.tablets_of(table).map(|tablet| {
            let (tablet, schema) = (tablet.id, schema.clone());
            async move {
                let deadline = self.clock.monotonic() + timeout;
                loop {
                    let Err(error) = self.tablets.set_schema(tablet, schema.clone()).await else {
                        return Ok(());
                    };
                    // Setting a schema is idempotent, so an unknown outcome can be retried.
                    let is_transient = error.kind().is_retryable()
                        || matches!(error.kind(), ErrorKind::UnknownOutcome | ErrorKind::DeadlineExceeded);
                    if !is_transient || error.reason() == Reason::TabletSplit || self.clock.monotonic() >= deadline {
                        return Err(error.object(tablet.to_string()));
                    }
                    tokio::time::sleep(self.rng_source.jitter(RETRY_DELAY)).await;
                }
            }
        });
        let all = all.enumerate().map(|(at, push)| staggered(at, push));
        let errors = join_all(all).await.into_iter().filter_map(Result::err);
        // Prefer a definite rejection over another tablet's timeout.
        errors
            .min_by_key(|error| error.kind().is_retryable())
            .map_or(Ok(()), Err)
    }
}
