//! The spans and metrics of requests. The README lists them.

use crate::error::ClientError;
use crate::rpc::retry::Idempotency;
use crate::rpc::shared::Shared;
use crate::rpc::target::Target;
use tracing::Span;
use tracing::field::Empty;

fn operation(idempotency: Idempotency) -> &'static str {
    match idempotency {
        Idempotency::ReadOnly => "read",
        Idempotency::Idempotent | Idempotency::None => "write",
        Idempotency::RequestId => "conditional",
    }
}

/// The span of a call with all its attempts.
pub(super) fn call_span(table: Option<&str>, idempotency: Idempotency) -> Span {
    tracing::debug_span!("tidemark.call", table, operation = operation(idempotency))
}

/// One attempt in progress.
pub(super) struct Observed {
    pub(super) span: Span,
    #[cfg(feature = "metrics")]
    began: tokio::time::Instant,
    #[cfg(feature = "metrics")]
    labels: [(&'static str, metrics::SharedString); 2],
}

impl Observed {
    pub(super) fn begin(shared: &Shared, target: &Target, table: &str, idempotency: Idempotency) -> Observed {
        // Waits for a peer would distort the latency of reads.
        let operation = if target.tablet.is_some() {
            operation(idempotency)
        } else {
            "other"
        };
        let region = shared.regions[target.region].name();
        let node = &*target.address;
        Observed {
            span: tracing::debug_span!(
                "tidemark.attempt",
                table,
                operation,
                region = &*region,
                node,
                error = Empty
            ),
            #[cfg(feature = "metrics")]
            began: tokio::time::Instant::now(),
            #[cfg(feature = "metrics")]
            labels: [("operation", operation.into()), ("region", region.to_string().into())],
        }
    }

    pub(super) fn end(self, error: Option<&ClientError>) {
        let reason = error.map(|error| error.reason().name());
        self.span.record("error", reason);
        #[cfg(feature = "metrics")]
        {
            metrics::histogram!("tidemark_client_attempt_seconds", &self.labels).record(self.began.elapsed());
            if let Some(reason) = reason {
                let [operation, region] = self.labels;
                let labels = [operation, region, ("reason", reason.into())];
                metrics::counter!("tidemark_client_attempt_errors_total", &labels).increment(1);
            }
        }
    }
}
