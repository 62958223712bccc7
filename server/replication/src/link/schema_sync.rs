//! Pushes a table's schema to all its tablets and waits for them, for admin commands that change a link.
//!
//! The background delivery of schemas is in `tidemark-control`.

use crate::protocol::TabletAccess;
use futures::future::join_all;
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::{Error, ErrorKind, Reason, Result, TableId};
use tidemark_catalog::Catalog;
use tidemark_runtime::{RngSource, SharedClock};

/// Delay between two attempts at one tablet.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Sends the catalog's current schema of a table to the leader of each of its tablets, and returns the number of
/// tablets once all have applied it. Retries transient errors until `timeout`.
pub(crate) async fn push_schema(
    catalog: &Catalog,
    tablets: &Arc<dyn TabletAccess>,
    clock: &SharedClock,
    rng_source: &RngSource,
    table: TableId,
    timeout: Duration,
) -> Result<usize> {
    let view = catalog.view();
    let schema = view.schema(table).ok_or_else(|| {
        Error::new(
            ErrorKind::NotFound,
            Reason::TableNotFound,
            "the table was dropped concurrently",
        )
    })?;
    let deadline = clock.monotonic() + timeout;
    let all = view.tablets_of(table).map(|tablet| {
        let (tablet, schema) = (tablet.id, schema.clone());
        async move {
            loop {
                let Err(error) = tablets.set_schema(tablet, schema.clone()).await else {
                    return Ok(());
                };
                // Setting a schema is idempotent, so an unknown outcome can be retried.
                let is_transient = error.kind().is_retryable()
                    || matches!(error.kind(), ErrorKind::UnknownOutcome | ErrorKind::DeadlineExceeded);
                if !is_transient || clock.monotonic() >= deadline {
                    return Err(error.object(tablet.to_string()));
                }
                tokio::time::sleep(rng_source.jitter(RETRY_DELAY)).await;
            }
        }
    });
    let outcomes: Vec<Result<()>> = join_all(all).await;
    let count = outcomes.len();
    // Prefer a definite rejection over another tablet's timeout.
    let mut errors: Vec<Error> = outcomes.into_iter().filter_map(Result::err).collect();
    errors.sort_by_key(|error| error.kind().is_retryable());
    match errors.into_iter().next() {
        Some(error) => Err(error),
        None => Ok(count),
    }
}
