//! Sends puts and deletes that do not depend on their row.
//!
//! An unknown outcome is reported as retryable. The client's retry can add a second version or delete once more, as it
//! does on HBase.

use super::context::Context;
use super::encode::{self, now_ms};
use super::row_write::RowWrite;
use crate::catalog::MappedTable;
use crate::exception::{Class, Exception, Result};
use crate::limits::{EXPIRY_MARGINS_MS, WRITER_BATCH_BYTES, WRITER_BATCH_ROWS};
use std::collections::HashMap;
use std::sync::Arc;
use tidemark_client::{ClientError, Reason, RowMutation, Table, WriterOptions};

/// Applies the writes, those of one row in order, and returns a result for each.
pub(super) async fn apply(
    context: Context<'_>,
    mut table: Arc<MappedTable>,
    writes: &[&RowWrite<'_>],
) -> Vec<Result<()>> {
    // The number of expired cells of each write.
    let mut results: Vec<Result<u64>> = Vec::new();
    results.resize(writes.len(), Ok(0));
    let mut pending: Vec<usize> = (0..writes.len()).collect();
    for margin_ms in EXPIRY_MARGINS_MS {
        let expiry_ms = now_ms() + margin_ms;
        let (mut sent, mut mutations) = (Vec::with_capacity(pending.len()), Vec::with_capacity(pending.len()));
        for &at in &pending {
            let encoded = encode::at_once(&table.families, &writes[at].row, writes[at].cells(), expiry_ms);
            results[at] = encoded.map(|encoded| {
                if !encoded.mutation.is_empty() {
                    sent.push(at);
                    mutations.push(encoded.mutation);
                }
                encoded.expired
            });
        }
        let failures = match context.in_time(send(&table.table, mutations)).await {
            Ok(failures) => failures,
            Err(error) => {
                sent.iter().for_each(|at| results[*at] = Err(error.clone()));
                break;
            }
        };
        let mut first_expired = HashMap::new();
        for (position, error) in failures {
            let at = sent[position];
            if error.reason() == Reason::CellExpired {
                first_expired.entry(&writes[at].row).or_insert(at);
                results[at] = Err(still_expired());
            } else {
                results[at] = Err(error.into());
            }
        }
        if first_expired.is_empty() {
            break;
        }
        // The later writes of such a row are repeated too, so that they stay the later ones.
        sent.retain(|at| first_expired.get(&writes[*at].row).is_some_and(|first| at >= first));
        pending = sent;
        // The TTL may have been lowered.
        table = context.gateway.catalog.reload(&table.name).await.unwrap_or(table);
    }
    let expired = results.iter().flatten().sum();
    context.gateway.metrics.expired_cells.inc_by(expired);
    results.into_iter().map(|result| result.map(drop)).collect()
}

/// Returns the exception for a cell that has expired in Tidemark, but not by the gateway's clock. The exception is
/// retryable, because the cell will soon have expired by the gateway's clock too.
pub(super) fn still_expired() -> Exception {
    let message = "a cell has expired in Tidemark, but not by the gateway's clock; check the time synchronization";
    Exception::new(Class::Io, message)
}

/// Returns the positions of the mutations that failed, in ascending order.
async fn send(table: &Table, mut mutations: Vec<RowMutation>) -> Vec<(usize, ClientError)> {
    if mutations.len() <= 1 {
        let Some(mutation) = mutations.pop() else {
            return Vec::new();
        };
        return Vec::from_iter(table.mutate_row(mutation).await.err().map(|error| (0, error)));
    }
    if mutations.iter().all(RowMutation::is_idempotent) && encode::fitting(&mutations) == mutations.len() {
        let results = table.mutate_rows(&mutations).await;
        return results.failures().map(|(at, error)| (at, error.clone())).collect();
    }
    // Only a writer batches deletes and server-assigned timestamps. One that calls shared would mix up their flushes.
    let options = WriterOptions::default()
        .batch_bytes(WRITER_BATCH_BYTES)
        .batch_rows(WRITER_BATCH_ROWS)
        // It ends with the call, which must not wait for a peer.
        .retained_bytes_max(0);
    let writer = table.writer(options);
    let mut tickets = Vec::with_capacity(mutations.len());
    for mutation in mutations {
        tickets.push(writer.write(mutation).await);
    }
    // Its error is also on a ticket.
    let _ = writer.close().await;
    let mut failures = Vec::new();
    for (at, ticket) in tickets.into_iter().enumerate() {
        let written = match ticket {
            Ok(ticket) => ticket.await,
            Err(error) => Err(error),
        };
        failures.extend(written.err().map(|error| (at, error)));
    }
    failures
}
