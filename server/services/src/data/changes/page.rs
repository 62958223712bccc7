//! `ReadChangesPage`: one read or wait of a change stream, on the leader of the tablet in which its position starts.

use super::{check_on, message, record_of};
use crate::context::{ServiceContext, TableView};
use crate::data::backup_page::table_with_id;
use crate::rpc::admission::{Permit, ScanPermit};
use crate::rpc::call::Call;
use crate::rpc::errors::Failure;
use crate::rpc::forward::{Forwarding, ReplicaChoice, at_leader_of_row, forwarded_request};
use bytes::Bytes;
use std::time::Duration;
use tidemark_base::{ClusterVersion, CopyUse, Error, Hlc, Reason, Result};
use tidemark_proto::v1;
use tidemark_tablet::{ChangePage, ChangePosition, ChangeRead, Tablet};

/// The longest wait. It leaves most of the request's timeout for finding the leader.
const WAIT_MAX: Duration = Duration::from_secs(10);
/// A tablet gets a schema a moment after the catalog, so a new log is waited for.
const BEHIND_RETRIES: u32 = 20;
const BEHIND_PAUSE: Duration = Duration::from_millis(100);

#[derive(Clone, Copy)]
pub(super) enum Step {
    /// Waits at most this long until there is something to read.
    Wait(Duration),
    Read(ChangeRead),
}

/// A [`v1::ReadChangesPageResponse`] with its position decoded.
pub(super) struct Page {
    pub(super) messages: Vec<Bytes>,
    pub(super) position: ChangePosition,
    pub(super) read_through_micros: i64,
    pub(super) complete_through_micros: i64,
    pub(super) has_more: bool,
    pub(super) is_behind: bool,
    /// The memory of a page that has a large cell.
    pub(super) large_slot: Option<Permit>,
}

/// Runs a step for this node's stream.
pub(super) async fn run(
    context: &ServiceContext,
    call: &Call,
    table: &str,
    table_id: u64,
    position: &ChangePosition,
    mut step: Step,
) -> std::result::Result<Page, Failure> {
    // Each wait can occupy a stream to another node, which forwarded writes need too. Without a slot, it polls.
    let slot = context.admission.change_waits.try_acquire();
    if let (Step::Wait(timeout), Err(_)) = (step, &slot) {
        tokio::time::sleep(timeout.min(WAIT_MAX)).await;
        step = Step::Wait(Duration::ZERO);
    }
    let mut request = v1::ReadChangesPageRequest {
        table: table.to_owned(),
        table_id,
        position: position.encode(),
        ..v1::ReadChangesPageRequest::default()
    };
    match step {
        Step::Wait(timeout) => request.wait_ms = Some(timeout.min(WAIT_MAX).as_millis() as u32),
        Step::Read(read) => {
            request.heal_gaps = read.heals_gaps;
            // INV-118: a node of 0.2.0 refuses this field.
            request.log_only = read.is_log_only && context.catalog.view().version >= ClusterVersion::BOUNDED_HEALS;
        }
    }
    let response = read_changes_page(context, call, request).await?;
    Ok(Page {
        messages: response.messages,
        position: position_of(&response.position)?,
        read_through_micros: response.read_through_micros,
        complete_through_micros: response.complete_through_micros,
        has_more: response.has_more,
        is_behind: response.is_behind,
        large_slot: None,
    })
}

/// Handles `ReadChangesPage`.
pub(crate) async fn read_changes_page(
    context: &ServiceContext,
    call: &Call,
    request: v1::ReadChangesPageRequest,
) -> std::result::Result<v1::ReadChangesPageResponse, Failure> {
    let position = position_of(&request.position)?;
    let table = table_with_id(context, &request.table, request.table_id).await?;
    if !call.forwarded {
        check_on(&table)?;
    }
    let request = &request;
    let position = &position;
    let view = &table;
    let local = |replica: Tablet| async move {
        for _ in 0..BEHIND_RETRIES {
            match run_here(context, call, view, &replica, position, request).await {
                Err(error) if matches!(error.reason(), Reason::TabletBehind | Reason::Interrupted) => {
                    tokio::time::sleep(BEHIND_PAUSE).await
                }
                outcome => return outcome,
            }
        }
        run_here(context, call, view, &replica, position, request).await
    };
    let remote = |mut client: v1::data_client::DataClient<_>, hop| async move {
        let request = forwarded_request(context, request.clone(), hop);
        Ok(client.read_changes_page(request).await?.into_inner())
    };
    let policy = Forwarding::read(ReplicaChoice::Leader);
    let first_row = &position.rows().start[..];
    let (response, _) = at_leader_of_row(context, call, table.clone(), first_row, policy, local, remote).await?;
    Ok(response)
}

async fn run_here(
    context: &ServiceContext,
    call: &Call,
    table: &TableView,
    replica: &Tablet,
    position: &ChangePosition,
    request: &v1::ReadChangesPageRequest,
) -> Result<v1::ReadChangesPageResponse> {
    if let Some(wait_ms) = request.wait_ms {
        let timeout = WAIT_MAX.min(Duration::from_millis(wait_ms.into()));
        let page = replica.await_changes(position, timeout).await?;
        return Ok(response(&page, Vec::new()));
    }
    let _permit = ScanPermit::default().take(&context.admission, &call.principal).await?;
    let read = ChangeRead {
        heals_gaps: request.heal_gaps,
        is_log_only: request.log_only,
    };
    let page = replica.read_changes(position, read).await?;
    // INV-153: the snapshot of a copy that lacks even its own writes would be incomplete.
    if page.snapshot.is_some() {
        let here = (table.view.region, &table.view.region_name[..]);
        record_of(table)?.check(here, CopyUse::ChangeSchema)?;
    }
    // The tablet may know a family that this node's catalog does not have yet, and the reverse.
    let schema = replica.schema().unwrap_or_else(|| table.schema.clone());
    // The page has passed these changes, so the reader's position must stay before it.
    if !request.heal_gaps
        && let Some(gap) = message::dropped_family_gap(&page, &schema)
    {
        return Err(message::gap_error(&gap, &table.name));
    }
    let now_micros = replica.now_micros();
    let encode = move || Ok(response(&page, message::encode(&page, &schema, now_micros)?));
    let encoded = tidemark_runtime::spawn_blocking(encode).await;
    encoded.map_err(|error| Error::internal(format!("encoding changes panicked: {error}")))?
}

fn response(page: &ChangePage, messages: Vec<Bytes>) -> v1::ReadChangesPageResponse {
    let micros = |hlc: Hlc| hlc.ms() as i64 * 1_000;
    v1::ReadChangesPageResponse {
        messages,
        position: page.position.encode(),
        read_through_micros: micros(page.read_through),
        complete_through_micros: micros(page.complete_through),
        has_more: page.has_more,
        is_behind: page.is_behind,
    }
}

fn position_of(bytes: &[u8]) -> Result<ChangePosition> {
    let invalid = |why| Error::invalid(Reason::RequestInvalid, format!("the position is malformed: {why}"));
    ChangePosition::decode(bytes).map_err(|error| invalid(error.0))
}
