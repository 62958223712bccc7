//! Sends a signed commit to the other regions.

use crate::error::{ClientError, Result};
use crate::rpc::call::Call;
use crate::rpc::retry::Idempotency;
use crate::rpc::target::Target;
use crate::table::Table;
use bytes::Bytes;
use futures::future::join_all;
use tidemark_base::{ErrorKind, PackedBatch, Reason};
use tidemark_proto::v1;
use tokio::time::Instant;

pub(super) enum Delivered {
    /// Some region has the rows, and no region that works has failed to take them.
    Stored,
    /// No region will take them.
    Refused(ClientError),
    /// Another attempt may succeed.
    Later,
}

/// Goes to all regions that work, because any of them may become the owner, and none relays a peer's rows (R14).
pub(super) async fn deliver(table: &Table, origin: usize, commit: &v1::SignedCommit) -> Delivered {
    if commit.signatures.is_empty() {
        let message =
            "they cannot be resent, because the link had expired or was new, or they were retried across a split";
        return Delivered::Refused(ClientError::new(
            ErrorKind::FailedPrecondition,
            Reason::LinkBroken,
            message,
        ));
    }
    let shared = &table.shared;
    let others = (0..shared.regions.len()).filter(|region| *region != origin);
    let (failing, working): (Vec<_>, Vec<_>) =
        others.partition(|region| shared.read_failover(|failover, _| failover.is_failing(*region)));
    let mut delivered = Delivered::Later;
    // A failing region may still serve the tablets of these rows.
    for regions in [working, failing] {
        let results = join_all(regions.into_iter().map(|region| deliver_to(table, region, commit))).await;
        if results.iter().any(|result| result.as_ref().is_err_and(may_pass)) {
            return Delivered::Later;
        }
        for result in results {
            match result {
                Ok(()) => return Delivered::Stored,
                Err(error) => delivered = Delivered::Refused(error),
            }
        }
    }
    delivered
}

fn may_pass(error: &ClientError) -> bool {
    use ErrorKind::{DeadlineExceeded, StorageFull, UnknownOutcome};
    error.kind().is_retryable()
        || matches!(error.kind(), UnknownOutcome | DeadlineExceeded | StorageFull)
        || error.reason() == Reason::PeerClockAhead
}

async fn deliver_to(table: &Table, region: usize, commit: &v1::SignedCommit) -> Result<()> {
    let batch = PackedBatch::parse(commit.packed.clone())?;
    let mut next_row = batch.rows().map(|row| row.key()).min().map(Bytes::copy_from_slice);
    while let Some(row) = next_row {
        let request = &v1::ResendRequest {
            table: table.name.to_string(),
            commit: Some(commit.clone()),
            row,
        };
        let attempt = |target: Target| async move {
            Ok(target
                .data()
                .resend(target.request(request.clone()))
                .await?
                .into_inner())
        };
        let call = Call {
            region: Some(region),
            deadline: Instant::now() + table.shared.options.request_timeout,
            ..table.call(Some(&request.row[..]), Idempotency::Idempotent)
        };
        next_row = table.shared.call(call, attempt).await?.next_row;
    }
    Ok(())
}
