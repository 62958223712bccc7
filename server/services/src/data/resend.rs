//! `sign_commits` and `Resend`: a client carries committed rows to a peer that their region cannot reach (ADR 82).
//!
//! ```text
//! signature := HMAC-SHA256(the link's key, first commit_ts(14) | packed batch)
//! ```
//! Without it, any writer could store a cell that no feed has, or a second value at one commit timestamp (R5).

use crate::context::{ServiceContext, TableView};
use crate::rpc::call::Call;
use crate::rpc::errors::Failure;
use crate::rpc::forward::{Forwarding, Idempotency, ReplicaChoice, at_leader_of_row, forwarded_request};
use aws_lc_rs::{constant_time, hmac};
use bytes::Bytes;
use prost::Message;
use tidemark_base::{CommitTs, Error, ErrorKind, PackedBatch, Reason, RowRef};
use tidemark_catalog::LinkRecord;
use tidemark_proto::v1;
use tidemark_tablet::{Tablet, WriteOutcome};

/// An expired link counts: its rows cannot be resent, but their writer must know that they are at risk.
pub(super) fn has_links(table: &TableView) -> bool {
    table
        .view
        .table_by_id(table.id)
        .is_some_and(|record| !record.links.is_empty())
}

/// The rows that a write has stored, signed for each link whose feed has them. `table` is from before the write.
pub(super) fn sign(table: &TableView, outcome: &WriteOutcome) -> Option<v1::SignedCommit> {
    let stored = outcome.stored.as_ref()?;
    let mut commit = v1::SignedCommit {
        packed: stored.bytes().clone(),
        ..v1::SignedCommit::default()
    };
    let has_only_rows = stored.is_ascending_puts() || stored.rows().all(|row| matches!(row, RowRef::Mutation { .. }));
    if has_only_rows && let Some(first) = outcome.stored_at {
        commit.commit_ts = Bytes::copy_from_slice(&first.encode());
        commit.signatures = links(table).filter_map(|link| signature(link, &commit)).collect();
    }
    Some(commit)
}

/// A link that is blocked by a rollback counts: its peer may have lost the very rows that a client resends.
fn links(table: &TableView) -> impl Iterator<Item = &LinkRecord> {
    let live = table
        .view
        .table_by_id(table.id)
        .into_iter()
        .flat_map(|record| record.live_links());
    live.map(|(_, link)| link).filter(|link| link.was_established())
}

fn signature(link: &LinkRecord, commit: &v1::SignedCommit) -> Option<Bytes> {
    let key = hmac::Key::new(hmac::HMAC_SHA256, link.signing_key.as_ref()?.as_bytes());
    let mut context = hmac::Context::with_key(&key);
    context.update(&commit.commit_ts);
    context.update(&commit.packed);
    Some(Bytes::copy_from_slice(context.sign().as_ref()))
}

/// The ID of the link for which the commit was signed, and its first commit timestamp.
fn verify(table: &TableView, commit: &v1::SignedCommit) -> Option<(u64, CommitTs)> {
    let first = CommitTs::decode(commit.commit_ts[..].try_into().ok()?);
    let link = links(table).find(|link| link.peer == first.region)?;
    let expected = signature(link, commit)?;
    let is_valid = |given: &Bytes| constant_time::verify_slices_are_equal(given, &expected).is_ok();
    commit.signatures.iter().any(is_valid).then_some((link.link, first))
}

/// Handles `Resend`.
pub(super) async fn resend(
    context: &ServiceContext,
    call: &Call,
    request: v1::ResendRequest,
) -> Result<v1::ResendResponse, Failure> {
    let bytes = request.encoded_len();
    let _budget = context.admission.write(call, bytes)?;
    let commit = request.commit.clone().unwrap_or_default();
    let mut table = context.with_table(&request.table, |table| Ok(table.clone())).await?;
    let mut verified = verify(&table, &commit);
    // The client gives these rows up after a refusal, so it must not come from a stale catalog.
    if verified.is_none() && context.refresh_catalog(table.view.revision).await? {
        table = context.with_table(&request.table, |table| Ok(table.clone())).await?;
        verified = verify(&table, &commit);
    }
    let (link, first) = verified.ok_or_else(|| not_signed(&table.name))?;
    let batch = &PackedBatch::parse(commit.packed)?;
    let _expansion = context.admission.write_expansion(bytes, batch.expanded_bytes())?;
    let request = &request;
    let local = |replica: Tablet| async move {
        context.admission.check_disk()?;
        replica.apply_resent(link, first, batch).await?;
        let end = replica.descriptor().range.end.as_deref();
        let next_row = end.and_then(|end| batch.rows().map(|row| row.key()).filter(|key| *key >= end).min());
        Ok(v1::ResendResponse {
            next_row: next_row.map(Bytes::copy_from_slice),
        })
    };
    let remote = |mut client: v1::data_client::DataClient<_>, hop| async move {
        let request = forwarded_request(context, request.clone(), hop);
        Ok(client.resend(request).await?.into_inner())
    };
    // As with a write, the client repeats a request whose outcome is unknown.
    let policy = Forwarding {
        idempotency: Idempotency::None,
        replicas: ReplicaChoice::Leader,
        retry_elsewhere: true,
    };
    let (response, _) = at_leader_of_row(context, call, table, &request.row[..], policy, local, remote).await?;
    Ok(response)
}

fn not_signed(table: &str) -> Error {
    let message = "the rows are not signed for a current link of the table";
    Error::new(ErrorKind::FailedPrecondition, Reason::LinkBroken, message)
        .object(format!("table {table}"))
        .action("write them again as new rows, unless they have been corrected or deleted since")
}
