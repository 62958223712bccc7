//! Encodes a writer's batches, and sends each row to its region.

use super::resend::Resender;
use crate::error::{ClientError, Delivery, Failure};
use crate::failover::weights::mix;
use crate::rpc::call::no_tablet;
use crate::rpc::outbox::Outbox;
use crate::rpc::placement::{Placement, Route};
use crate::rpc::retry::{Idempotency, suggests_stale_routing};
use crate::table::peer_wait::Receipts;
use crate::table::{Sending, Table, encode_failure, write};
use crate::writer::pending::{Batch, BatchResult, PendingWrite, RequestId};
use futures::StreamExt;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::{BatchBuilder, PackedBatch};
use tokio::sync::mpsc;
use tokio::time::Instant;

/// What the batches of one [`send_all`] share.
struct Transport {
    outbox: Outbox,
    resender: Arc<Resender>,
}

/// A batch in its wire format.
pub(super) struct Encoded {
    /// `None` if no row could be encoded.
    packed: Option<PackedBatch>,
    /// The indexes of the rows in `packed`.
    sent: Vec<usize>,
    /// For each row of the batch, why it could not be encoded.
    outcomes: Vec<Option<Failure>>,
    /// The request ID to send. `None` if a row is missing, because a server would skip that row's retry.
    pub(super) sent_request_id: Option<RequestId>,
}

pub(super) fn encode(table: &str, batch: &Batch) -> Encoded {
    let mut builder = BatchBuilder::default();
    let mut outcomes = Vec::with_capacity(batch.rows.len());
    let mut sent = Vec::with_capacity(batch.rows.len());
    for (at, pending) in batch.rows.iter().enumerate() {
        let encoded = pending.mutation.encode(&batch.view.families, &mut builder);
        if encoded.is_ok() {
            sent.push(at);
        }
        outcomes.push(encoded.err().map(|error| encode_failure(table, error)));
    }
    Encoded {
        packed: builder.finish(),
        sent_request_id: (sent.len() == batch.rows.len()).then_some(batch.request_id),
        sent,
        outcomes,
    }
}

/// Sends batches with about one request per node, and reports each one as soon as it completes.
pub(super) async fn send_all(
    table: Table,
    resender: Arc<Resender>,
    batches: Vec<Batch>,
    wants_receipts: bool,
    completions: mpsc::Sender<(BatchResult, Receipts)>,
) {
    let transport = Transport {
        outbox: Outbox::default(),
        resender,
    };
    let placement = table.placement(Idempotency::Idempotent, table.shared.deadline()).await;
    let send_one = |batch: Batch| {
        let (table, transport, placement) = (&table, &transport, &placement);
        async move {
            if !wants_receipts {
                return (
                    send_batch(table, transport, placement, batch).await,
                    Receipts::default(),
                );
            }
            let table = table.collecting_receipts();
            let result = send_batch(&table, transport, placement, batch).await;
            (result, table.take_receipts())
        }
    };
    let mut sends: FuturesUnordered<_> = batches.into_iter().map(send_one).collect();
    let report = async {
        while let Some(result) = sends.next().await {
            // The writer's task may have stopped.
            let _ = completions.send(result).await;
        }
    };
    transport.outbox.run(report).await;
}

/// Writes with the name of the region that acknowledged them, or their failure.
type Outcomes = Vec<(PendingWrite, std::result::Result<Arc<str>, Failure>)>;

/// Sends each row of a batch to its region. With weights, that divides the batch.
async fn send_batch(table: &Table, transport: &Transport, placement: &Placement, batch: Batch) -> BatchResult {
    let mut result = BatchResult {
        region: batch.view.region,
        tablet_id: batch.view.tablets[batch.tablet].id,
        revision: batch.view.revision,
        request_id: batch.request_id,
        rows: Vec::new(),
    };
    if !placement.is_weighted() {
        result.rows = send_to_region(table, transport, placement.table, batch).await;
        return result;
    }
    let mut parts: BTreeMap<usize, (Route, Batch)> = BTreeMap::new();
    for pending in batch.rows {
        let route = placement.of_row(pending.mutation.row());
        let part = || Batch {
            view: batch.view.clone(),
            tablet: batch.tablet,
            request_id: part_request_id(result.request_id, placement, route.region),
            rows: Vec::new(),
        };
        let (_, part) = parts.entry(route.region).or_insert_with(|| (route, part()));
        part.rows.push(pending);
    }
    let mut sends = Vec::new();
    for (route, part) in parts.into_values() {
        sends.push(send_to_region(table, transport, route, part));
    }
    result.rows = join_all(sends).await.into_iter().flatten().collect();
    result
}

/// The request ID of one region's part of a batch. It changes with the placement: a server skips all rows in the key
/// interval of a request ID that it knows, which would include rows that have since moved to it.
fn part_request_id(mut request_id: RequestId, placement: &Placement, region: usize) -> RequestId {
    let salt = mix(placement.fingerprint() ^ region as u64).to_le_bytes();
    request_id.iter_mut().zip(salt).for_each(|(byte, salt)| *byte ^= salt);
    request_id
}

/// Sends a batch to the route's region. If it was formed for another region, it is divided by this one's tablets.
async fn send_to_region(table: &Table, transport: &Transport, route: Route, batch: Batch) -> Outcomes {
    if route.region == batch.view.region {
        return send(table, transport, route, batch).await;
    }
    let shared = &table.shared;
    let deadline = batch.rows.iter().map(|pending| pending.deadline).max();
    let deadline = deadline.unwrap_or_else(Instant::now);
    let view = shared.request_routing(route, &table.name, Idempotency::Idempotent, None, deadline);
    let fail = |rows: Vec<PendingWrite>, failure: Failure| -> Outcomes {
        rows.into_iter()
            .map(|pending| (pending, Err(failure.clone())))
            .collect()
    };
    let view = match view.await {
        Ok(view) => view,
        Err(failure) => return fail(batch.rows, failure),
    };
    let tablets = batch.rows.iter().map(|pending| view.tablet_of(pending.mutation.row()));
    let Some(tablets) = tablets.collect::<Option<Vec<usize>>>() else {
        shared.mark_stale(route.region, &table.name, view.revision);
        return fail(batch.rows, no_tablet(&table.name));
    };
    let mut parts: BTreeMap<usize, Vec<PendingWrite>> = BTreeMap::new();
    for (tablet, pending) in tablets.into_iter().zip(batch.rows) {
        parts.entry(tablet).or_default().push(pending);
    }
    let mut sends = Vec::new();
    for (tablet, rows) in parts {
        let (view, request_id) = (view.clone(), batch.request_id);
        sends.push(send(
            table,
            transport,
            route,
            Batch {
                view,
                tablet,
                request_id,
                rows,
            },
        ));
    }
    let outcomes: Outcomes = join_all(sends).await.into_iter().flatten().collect();
    // The batcher refreshes only its own view.
    if outcomes
        .iter()
        .any(|(_, outcome)| outcome.as_ref().is_err_and(suggests_stale_routing))
    {
        shared.mark_stale(route.region, &table.name, view.revision);
    }
    outcomes
}

/// Encodes and sends one batch, and maps the response to per-row outcomes.
async fn send(table: &Table, transport: &Transport, route: Route, batch: Batch) -> Outcomes {
    let Encoded {
        packed,
        sent,
        mut outcomes,
        sent_request_id,
    } = encode(&table.name, &batch);
    let Batch { view, tablet, rows, .. } = batch;
    let (region, tablet_id) = (view.region, view.tablets[tablet].id);
    let name = table.shared.regions[region].name();
    if let Some(packed) = packed {
        // The request may run until the latest deadline of its rows.
        let last = rows.iter().map(|pending| pending.deadline).max();
        let remaining = last.map_or(Duration::ZERO, |last| last.saturating_duration_since(Instant::now()));
        let timeout = table.shared.options.request_timeout.min(remaining);
        let response = match table
            .shared
            .target_of(region, Some(view.clone()), Some(tablet), timeout)
        {
            Ok(mut target) => {
                target.epoch = route.epoch;
                let rpc = write(
                    &target,
                    Sending::Batch(&transport.outbox, sent_request_id),
                    table,
                    tablet_id,
                    &packed,
                );
                let is_idempotent = sent.iter().all(|at| rows[*at].mutation.is_idempotent());
                let idempotency = if is_idempotent {
                    Idempotency::Idempotent
                } else {
                    Idempotency::None
                };
                table.shared.run_rpc(&target, route, idempotency, rpc).await
            }
            Err(failure) => Err(failure),
        };
        match response {
            Ok(response) => {
                transport.resender.retain(&view, &packed, &response);
                for failure in response.failures {
                    let at = sent.get(failure.index as usize);
                    if let (Some(at), Some(error)) = (at, failure.error) {
                        outcomes[*at] = Some(table.shared.follow_owner(&table.name, route, row_failure(error, &name)));
                    }
                }
            }
            Err(failure) => {
                for at in sent {
                    outcomes[at] = Some(failure.clone());
                }
            }
        }
    }
    let outcome =
        |(pending, failure): (PendingWrite, Option<Failure>)| (pending, failure.map_or(Ok(name.clone()), Err));
    rows.into_iter().zip(outcomes).map(outcome).collect()
}

fn row_failure(error: tidemark_proto::v1::Error, region: &str) -> Failure {
    Failure {
        error: ClientError::from_wire(error).at(region, ""),
        delivery: Delivery::Responded,
        leader: None,
    }
}
