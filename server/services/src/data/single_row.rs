//! `CheckAndMutate` and `ReadModifyWrite`: atomic single-row operations that the tablet's leader evaluates.
//!
//! Both carry a request ID. If the client sends none, one is generated before the request is forwarded, so that
//! a retry through another node is applied only once.

use crate::context::{ServiceContext, TableView};
use crate::convert::{
    at_most, cells_hash, commit_deadline, filter, mutations, request_id, rmw_rule, row_key, wire_cell,
    wire_written_cell,
};
use crate::data::peer_wait::{PeerWait, confirm};
use crate::data::read::FamilyNames;
use crate::rpc::admission::Admission;
use crate::rpc::call::Call;
use crate::rpc::errors::Failure;
use crate::rpc::forward::{Forwarding, Idempotency, ReplicaChoice, at_leader_of_row, forwarded_request};
use bytes::Bytes;
use prost::Message;
use tidemark_base::{Error, FamilySettings, Reason, WriteKind, limits};
use tidemark_proto::v1;
use tidemark_tablet::{
    CheckAndMutate, MutateIfUnchanged, OwnedCell, ReadModifyWrite, RmwChange, RmwRule, Tablet, Unchanged,
};

/// The request ID makes retries safe, but the outcome of an earlier attempt may still be unknown.
const POLICY: Forwarding = Forwarding {
    idempotency: Idempotency::RequestId,
    replicas: ReplicaChoice::Leader,
    retry_elsewhere: true,
};

/// Handles `CheckAndMutate`.
pub async fn check_and_mutate(
    context: &ServiceContext,
    call: &Call,
    mut request: v1::CheckAndMutateRequest,
) -> Result<v1::CheckAndMutateResponse, Failure> {
    if request.if_unchanged.is_some() {
        // Boxed to keep the future of the other form small.
        return Box::pin(mutate_if_unchanged(context, call, request)).await;
    }
    let bytes = request.encoded_len();
    let budget = context.admission.write(call, bytes)?;
    // This node waits, not the one that the request is forwarded to.
    let wait_ms = request.wait_for_peer_ms.take();
    row_key(&request.row)?;
    let request_id = request_id(&request.request_id)?.unwrap_or_else(|| make_request_id(context));
    request.request_id = request_id.to_vec().into();
    if request.on_match.is_empty() && request.on_mismatch.is_empty() {
        let error = Error::invalid(
            Reason::RequestInvalid,
            "neither on_match nor on_mismatch has a mutation",
        );
        return Err(error.action("use Read to test a row without changing it").into());
    }
    let prepare = |table: &TableView| -> Result<_, Failure> {
        let (name, schema) = (&table.name, &table.schema);
        let operation = CheckAndMutate {
            row: request.row.clone(),
            predicate: filter(request.predicate.as_ref(), schema, name)?,
            on_match: mutations(&request.row, &request.on_match, schema, name)?,
            on_mismatch: mutations(&request.row, &request.on_mismatch, schema, name)?,
            request_id,
            commit_deadline_ms: commit_deadline(request.commit_deadline_ms),
            epoch: request.epoch,
        };
        Ok((table.clone(), operation))
    };
    let (table, operation) = context.with_table(&request.table, prepare).await?;
    let branches = operation.on_match.iter().chain(&operation.on_mismatch);
    let expanded = branches.map(|batch| batch.expanded_bytes()).max().unwrap_or(0);
    let budget = (budget, context.admission.write_expansion(bytes, expanded)?);
    let wait = PeerWait::prepare_conditional(&table, wait_ms, &request.row)?;
    let local = |tablet: Tablet| {
        let operation = operation.clone();
        async move {
            let started_at = context.clock.monotonic();
            context.admission.check_disk()?;
            context
                .admission
                .pace(&context.clock, Admission::write_cost(bytes, expanded))
                .await?;
            tablet.throttle(WriteKind::Conditional).await?;
            for branch in [&operation.on_match, &operation.on_mismatch].into_iter().flatten() {
                tablet.wait_for_timestamps(branch).await;
            }
            let admitted = context.replicator.admit_conditional(&tablet).await?;
            let matched = tablet.check_and_mutate(operation).await?;
            count_write(context, &tablet, started_at);
            context.replicator.check_committed(&tablet, admitted).await?;
            Ok(matched)
        }
    };
    let remote = |mut client: v1::data_client::DataClient<_>, hop| {
        let request = request.clone();
        async move {
            Ok(client
                .check_and_mutate(forwarded_request(context, request, hop))
                .await?
                .into_inner()
                .matched)
        }
    };
    let (matched, redirect) = at_leader_of_row(context, call, table, &request.row, POLICY, local, remote).await?;
    drop(budget);
    let peer = confirm(context, call, wait).await;
    Ok(v1::CheckAndMutateResponse {
        matched,
        redirect,
        peer,
        written: None,
    })
}

/// Handles a `CheckAndMutate` that has `if_unchanged`.
async fn mutate_if_unchanged(
    context: &ServiceContext,
    call: &Call,
    mut request: v1::CheckAndMutateRequest,
) -> Result<v1::CheckAndMutateResponse, Failure> {
    let bytes = request.encoded_len();
    let budget = context.admission.write(call, bytes)?;
    // This node waits, not the one that the request is forwarded to.
    let wait_ms = request.wait_for_peer_ms.take();
    row_key(&request.row)?;
    let request_id = request_id(&request.request_id)?.unwrap_or_else(|| make_request_id(context));
    request.request_id = request_id.to_vec().into();
    let is_alone = request.on_match.is_empty() && request.on_mismatch.is_empty();
    let Some(condition) = request.if_unchanged.as_ref().filter(|_| is_alone) else {
        let message = "if_unchanged cannot be combined with on_match or on_mismatch";
        return Err(Error::invalid(Reason::RequestInvalid, message).into());
    };
    let prepare = |table: &TableView| -> Result<_, Failure> {
        let (name, schema) = (&table.name, &table.schema);
        let operation = MutateIfUnchanged {
            row: request.row.clone(),
            filter: filter(request.predicate.as_ref(), schema, name)?,
            cells_hash: cells_hash(&condition.cells_hash)?,
            mutation: mutations(&request.row, &condition.mutations, schema, name)?,
            request_id,
            commit_deadline_ms: commit_deadline(request.commit_deadline_ms),
            epoch: request.epoch,
        };
        Ok((table.clone(), operation))
    };
    let (table, operation) = context.with_table(&request.table, prepare).await?;
    let expanded = operation.mutation.as_ref().map_or(0, |batch| batch.expanded_bytes());
    let budget = (budget, context.admission.write_expansion(bytes, expanded)?);
    let wait = PeerWait::prepare_conditional(&table, wait_ms, &request.row)?;
    let names = FamilyNames::of(&table.schema);
    let local = |tablet: Tablet| {
        let (operation, names, row) = (operation.clone(), &names, &request.row);
        async move {
            let started_at = context.clock.monotonic();
            context.admission.check_disk()?;
            let cost = Admission::write_cost(bytes, expanded);
            context.admission.pace(&context.clock, cost).await?;
            tablet.throttle(WriteKind::Conditional).await?;
            if let Some(mutation) = &operation.mutation {
                tablet.wait_for_timestamps(mutation).await;
            }
            let admitted = context.replicator.admit_conditional(&tablet).await?;
            let outcome = tablet.mutate_if_unchanged(operation).await?;
            count_write(context, &tablet, started_at);
            context.replicator.check_committed(&tablet, admitted).await?;
            Ok(match outcome {
                Unchanged::Changed => (false, None),
                Unchanged::Confirmed => (true, None),
                Unchanged::Wrote(cells) => (true, Some(wire_row(row, &cells, names, wire_written_cell))),
            })
        }
    };
    let remote = |mut client: v1::data_client::DataClient<_>, hop| {
        let request = request.clone();
        async move {
            let response = client.check_and_mutate(forwarded_request(context, request, hop));
            let response = response.await?.into_inner();
            Ok((response.matched, response.written))
        }
    };
    let ((matched, written), redirect) =
        at_leader_of_row(context, call, table, &request.row, POLICY, local, remote).await?;
    drop(budget);
    let peer = confirm(context, call, wait).await;
    Ok(v1::CheckAndMutateResponse {
        matched,
        redirect,
        peer,
        written,
    })
}

/// Handles `ReadModifyWrite`.
pub async fn read_modify_write(
    context: &ServiceContext,
    call: &Call,
    mut request: v1::ReadModifyWriteRequest,
) -> Result<v1::ReadModifyWriteResponse, Failure> {
    let budget = context.admission.write(call, request.encoded_len())?;
    // This node waits, not the one that the request is forwarded to.
    let wait_ms = request.wait_for_peer_ms.take();
    row_key(&request.row)?;
    let request_id = request_id(&request.request_id)?.unwrap_or_else(|| make_request_id(context));
    request.request_id = request_id.to_vec().into();
    at_most(
        Reason::RequestTooLarge,
        "list of rules",
        request.rules.len(),
        limits::ROW_MUTATIONS_MAX,
    )?;
    if request.rules.is_empty() {
        return Err(Error::invalid(Reason::RequestInvalid, "a read-modify-write needs at least one rule").into());
    }
    let prepare = |table: &TableView| -> Result<_, Failure> {
        let rules = request
            .rules
            .iter()
            .map(|rule| rmw_rule(rule, &table.schema, &table.name));
        let operation = ReadModifyWrite {
            row: request.row.clone(),
            rules: rules.collect::<tidemark_base::Result<_>>()?,
            request_id,
            commit_deadline_ms: commit_deadline(request.commit_deadline_ms),
            epoch: request.epoch,
        };
        Ok((table.clone(), operation))
    };
    let (table, operation) = context.with_table(&request.table, prepare).await?;
    let wait = PeerWait::prepare_conditional(&table, wait_ms, &request.row)?;
    let names = FamilyNames::of(&table.schema);
    let local = |tablet: Tablet| {
        let (operation, names, row) = (operation.clone(), &names, &request.row);
        async move {
            let started_at = context.clock.monotonic();
            context.admission.check_disk()?;
            tablet.throttle(WriteKind::Conditional).await?;
            let admitted = context.replicator.admit_conditional(&tablet).await?;
            // The caller of a typed increment expects its count.
            let is_typed = |rule: &RmwRule| matches!(rule.change, RmwChange::Increment(_));
            let encode = if operation.rules.iter().any(is_typed) {
                wire_cell
            } else {
                wire_written_cell
            };
            let written = tablet.read_modify_write(operation).await?;
            count_write(context, &tablet, started_at);
            context.replicator.check_committed(&tablet, admitted).await?;
            Ok(wire_row(row, &written, names, encode))
        }
    };
    let remote = |mut client: v1::data_client::DataClient<_>, hop| {
        let request = request.clone();
        async move {
            let response = client
                .read_modify_write(forwarded_request(context, request, hop))
                .await?
                .into_inner();
            Ok(response.row.unwrap_or_default())
        }
    };
    let (row, redirect) = at_leader_of_row(context, call, table, &request.row, POLICY, local, remote).await?;
    drop(budget);
    let peer = confirm(context, call, wait).await;
    Ok(v1::ReadModifyWriteResponse {
        row: Some(row),
        redirect,
        peer,
    })
}

type EncodeCell = fn(&FamilySettings, &[u8], i64, &[u8]) -> v1::Cell;

/// Encodes the cells that were written, in the order of a read.
fn wire_row(row: &Bytes, written: &[OwnedCell], names: &FamilyNames, encode: EncodeCell) -> v1::Row {
    let cells = written.iter().filter_map(|cell| {
        let family = names.settings(cell.family)?;
        Some(encode(family, &cell.qualifier, cell.timestamp, &cell.value))
    });
    let mut cells: Vec<v1::Cell> = cells.collect();
    cells.sort_by(|a, b| (&a.family, &a.qualifier, b.timestamp).cmp(&(&b.family, &b.qualifier, a.timestamp)));
    let key = row.clone();
    v1::Row { key, cells }
}

fn make_request_id(context: &ServiceContext) -> [u8; limits::REQUEST_ID_BYTES] {
    let mut request_id = [0; limits::REQUEST_ID_BYTES];
    context.rng_source.fill(&mut request_id);
    request_id
}

fn count_write(context: &ServiceContext, tablet: &Tablet, started_at: std::time::Duration) {
    let (tablet, now) = (tablet.descriptor().tablet, context.clock.monotonic());
    context.activity.written_to_tablet(tablet, 1, started_at, now);
}
