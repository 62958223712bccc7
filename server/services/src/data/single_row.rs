//! `CheckAndMutate` and `ReadModifyWrite`: atomic single-row operations that the tablet's leader evaluates.
//!
//! Both carry a request ID. If the client sends none, one is generated before the request is forwarded, so that
//! a retry through another node is applied only once.

use crate::context::{ServiceContext, TableView};
use crate::convert::{at_most, commit_deadline, filter, mutations, request_id, rmw_rule, row_key, wire_cell};
use crate::data::peer_wait::{PeerWait, confirm};
use crate::data::read::FamilyNames;
use crate::rpc::admission::Admission;
use crate::rpc::call::Call;
use crate::rpc::errors::Failure;
use crate::rpc::forward::{Forwarding, Idempotency, ReplicaChoice, at_leader_of_row, forwarded_request};
use prost::Message;
use tidemark_base::{Error, Reason, WriteKind, limits};
use tidemark_proto::v1;
use tidemark_tablet::{CheckAndMutate, ReadModifyWrite, Tablet};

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
    let bytes = request.encoded_len();
    let budget = context.admission.write(bytes)?;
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
            context.admission.check_disk()?;
            context
                .admission
                .pace(&context.clock, Admission::write_cost(bytes, expanded))
                .await?;
            tablet.throttle(WriteKind::Conditional).await?;
            context.replicator.admit_conditional(&tablet).await?;
            tablet.check_and_mutate(operation).await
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
    let (matched, redirect) = at_leader_of_row(context, call, (table, &request.row), POLICY, local, remote).await?;
    drop(budget);
    let peer = confirm(context, call, wait).await;
    Ok(v1::CheckAndMutateResponse {
        matched,
        redirect,
        peer,
    })
}

/// Handles `ReadModifyWrite`.
pub async fn read_modify_write(
    context: &ServiceContext,
    call: &Call,
    mut request: v1::ReadModifyWriteRequest,
) -> Result<v1::ReadModifyWriteResponse, Failure> {
    let budget = context.admission.write(request.encoded_len())?;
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
        let operation = operation.clone();
        let names = &names;
        async move {
            context.admission.check_disk()?;
            tablet.throttle(WriteKind::Conditional).await?;
            context.replicator.admit_conditional(&tablet).await?;
            let written = tablet.read_modify_write(operation).await?;
            let cells = written.into_iter().filter_map(|cell| {
                let family = names.settings(cell.family)?;
                Some(wire_cell(family, &cell.qualifier, cell.timestamp, &cell.value))
            });
            Ok(cells.collect::<Vec<_>>())
        }
    };
    let remote = |mut client: v1::data_client::DataClient<_>, hop| {
        let request = request.clone();
        async move {
            let response = client
                .read_modify_write(forwarded_request(context, request, hop))
                .await?
                .into_inner();
            Ok(response.row.map(|row| row.cells).unwrap_or_default())
        }
    };
    let (mut cells, redirect) = at_leader_of_row(context, call, (table, &request.row), POLICY, local, remote).await?;
    drop(budget);
    let peer = confirm(context, call, wait).await;
    cells.sort_by(|a, b| (&a.family, &a.qualifier).cmp(&(&b.family, &b.qualifier)));
    let key = request.row.clone();
    Ok(v1::ReadModifyWriteResponse {
        row: Some(v1::Row { key, cells }),
        redirect,
        peer,
    })
}

fn make_request_id(context: &ServiceContext) -> [u8; limits::REQUEST_ID_BYTES] {
    let mut request_id = [0; limits::REQUEST_ID_BYTES];
    context.rng_source.fill(&mut request_id);
    request_id
}
