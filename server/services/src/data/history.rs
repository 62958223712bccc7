//! Reads as of a time, and `Undo` (R26).

use crate::context::{ServiceContext, TableView};
use crate::convert::{read_filter, row_ranges};
use crate::rpc::admission::{Admission, ScanPermit};
use crate::rpc::call::Call;
use crate::rpc::errors::Failure;
use crate::rpc::forward::{Forwarding, ReplicaChoice, at_leader_of_row, forwarded_request};
use std::time::Duration;
use tidemark_base::resume::ResumeToken;
use tidemark_base::{Error, Hlc, ReadFilter, Reason, Result, RowRange, WriteKind};
use tidemark_catalog::Command;
use tidemark_proto::v1;
use tidemark_records::resume;
use tidemark_replication::Receipt;
use tidemark_tablet::{Tablet, UndoPage, UndoRequest, Undone};

/// How long a read waits for the writes of peers.
const ARRIVAL_TIMEOUT: Duration = Duration::from_secs(4);
/// How far the time of a read may be ahead of this node's clock. The read waits for it.
const AHEAD_MS_MAX: u64 = 1_000;
/// After its first page, an undo stops if it may lack a peer's corrections of more than this long.
const PEER_LAG_MS_MAX: u64 = 5_000;
/// How long the last page of an undo waits until the peers have all its cells.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a request waits until the catalog has its hold.
const HOLD_TIMEOUT: Duration = Duration::from_secs(2);
/// What a restored cell counts for in the node's write rate, in bytes.
const CELL_COST: usize = 32;

/// The first hlc of the millisecond that contains this time.
fn first_hlc_at(micros: i64) -> Hlc {
    Hlc::from_ms((micros.max(0).unsigned_abs() / 1_000).min(Hlc::MAX.ms()))
}

/// The greatest hlc that a read as of this time sees.
pub(crate) fn last_hlc_before(micros: i64) -> Hlc {
    first_hlc_at(micros).previous()
}

/// The whole milliseconds that contain the commits of `rows` consecutive rows.
pub(super) fn commit_interval(first: Hlc, rows: usize) -> v1::TimestampRange {
    let last = Hlc(first.0.saturating_add(rows as u64));
    v1::TimestampRange {
        start: Some(first.ms() as i64 * 1_000),
        end: Some((last.ms() as i64 + 1) * 1_000),
        any_year: false,
    }
}

/// Waits until a local replica may serve a read: for its read index, and for all writes up to `as_of`.
pub(super) async fn prepare_read(
    context: &ServiceContext,
    call: &Call,
    replica: &Tablet,
    replicas: ReplicaChoice,
    as_of: Option<Hlc>,
) -> Result<()> {
    if replicas == ReplicaChoice::Leader {
        context.read_index_waiters.confirm(replica).await?;
    }
    let Some(hlc) = as_of else { return Ok(()) };
    check_time(context, replica, hlc)?;
    // Boxed to keep the future of every other read small.
    Box::pin(hold_history(context, replica, hlc)).await;
    if replicas == ReplicaChoice::Leader {
        Box::pin(await_writes(
            context,
            call,
            replica,
            hlc,
            "read without them: --consistency local",
        ))
        .await?;
    }
    Ok(())
}

fn check_time(context: &ServiceContext, replica: &Tablet, hlc: Hlc) -> Result<()> {
    let now_ms = context.clock.now_ms().max(replica.replication_state().hlc_max.ms());
    if hlc.ms() > now_ms + AHEAD_MS_MAX {
        let message = format!("the time is {} ms ahead of the server's clock", hlc.ms() - now_ms);
        return Err(
            Error::invalid(Reason::TimestampInvalid, message).action("choose a time in the past, and check its zone")
        );
    }
    replica.check_history(Some(hlc))
}

/// INV-140: keeps the window of all the table's tablets from passing `hlc`, for the requests that follow this one.
async fn hold_history(context: &ServiceContext, replica: &Tablet, hlc: Hlc) {
    let (table, as_of_ms) = (replica.descriptor().table, hlc.ms());
    let is_needed = || {
        let view = context.catalog.view();
        let record = view.tables.get(&table);
        record.is_some_and(|record| record.needs_hold(as_of_ms, context.clock.now_ms()))
    };
    if !is_needed() {
        return;
    }
    let holding = async {
        let _turn = context.changing_catalog.lock().await;
        if is_needed() {
            context
                .catalog
                .execute(Command::HoldHistory { table, as_of_ms })
                .await?;
        }
        Ok::<_, Error>(())
    };
    // This request is exact either way, and the next one tries again.
    let timeout = context.catalog.allow_for_delay(HOLD_TIMEOUT);
    if !matches!(tokio::time::timeout(timeout, holding).await, Ok(Ok(()))) {
        tracing::warn!(tablet = %replica.descriptor(), "cannot hold the history for a running read");
    }
}

async fn await_writes(
    context: &ServiceContext,
    call: &Call,
    replica: &Tablet,
    hlc: Hlc,
    alternative: &str,
) -> Result<()> {
    let timeout = context.catalog.allow_for_delay(ARRIVAL_TIMEOUT);
    let timeout = timeout.min(call.remaining().mul_f64(0.8));
    let arrived = context.replicator.await_writes_through(replica, hlc, timeout).await;
    arrived.map_err(|error| match error.reason() {
        Reason::LinkNotReady | Reason::CopyIncomplete => {
            let action = format!("{}; or {alternative}", error.next_action());
            error.action(action)
        }
        _ => error,
    })
}

/// Handles `Undo`.
pub(super) async fn undo(
    context: &ServiceContext,
    call: &Call,
    request: v1::UndoRequest,
) -> std::result::Result<v1::UndoResponse, Failure> {
    let table = context
        .with_table(&request.table, |table: &TableView| Ok(table.clone()))
        .await?;
    let rows = row_ranges(request.range.as_slice())?
        .pop()
        .unwrap_or_else(RowRange::all);
    // A new owner may lack the earlier pages, so a token holds only in one region and epoch.
    let run = u64::from(table.schema.epoch) << 16 | u64::from(table.schema.region.0);
    let (page, request) = (&next_page(&request, &table, &rows, run)?, &request);
    let local = |replica: Tablet| async move {
        let UndoPage {
            rows,
            cells,
            timestamps,
            next,
        } = undo_here(context, call, &replica, request, page).await?;
        let token = next.map(|(row, inside)| ResumeToken {
            request: run,
            rows: 1,
            row,
            inside,
        });
        let resume_token = token.as_ref().map(resume::encode).unwrap_or_default();
        Ok(v1::UndoResponse {
            rows,
            cells,
            resume_token,
            peer_pending: String::new(),
            timestamps: timestamps.map(|span| v1::TimestampRange {
                start: Some(span.from),
                end: Some(span.to.saturating_add(1)),
                any_year: true,
            }),
        })
    };
    let remote = |mut client: v1::data_client::DataClient<_>, hop| async move {
        Ok(client
            .undo(forwarded_request(context, request.clone(), hop))
            .await?
            .into_inner())
    };
    // A page can be repeated like a read.
    let policy = Forwarding::read(ReplicaChoice::Leader);
    let first_row = &page.rows.start[..];
    let (mut response, _) = at_leader_of_row(context, call, table.clone(), first_row, policy, local, remote).await?;
    let link = Receipt::link_of(&table.view, table.id);
    if response.resume_token.is_empty() && link != 0 && !request.dry_run && !call.forwarded {
        let receipt = Receipt {
            table: table.id,
            epoch: table.schema.epoch,
            owner_epoch: 0,
            link,
            issued_ms: context.clock.now_ms(),
            covers_earlier: true,
            ranges: vec![rows],
        };
        let pending = context
            .replicator
            .wait_for_peers(&receipt, CONFIRM_TIMEOUT.min(call.remaining() / 2));
        response.peer_pending = pending.await.map(|pending| pending.cause).unwrap_or_default();
    }
    Ok(response)
}

/// Validates a request, and finds where it continues. A token's row is the first of the next page.
fn next_page(request: &v1::UndoRequest, table: &TableView, rows: &RowRange, run: u64) -> Result<UndoRequest> {
    let invalid = |message| Error::invalid(Reason::RequestInvalid, message);
    let undone = Undone {
        from: first_hlc_at(request.from_micros),
        to: first_hlc_at(request.to_micros),
        writes: request.writes,
    };
    if undone.from >= undone.to || rows.is_empty() {
        return Err(invalid("the interval or the range of rows is empty").action("the end of each is exclusive"));
    }
    let given = read_filter(request.filter.as_ref(), &table.schema, &request.table)?;
    let filter = ReadFilter {
        families: given.families.clone(),
        qualifier: given.qualifier.clone(),
        timestamps: given.timestamps,
        ..ReadFilter::default()
    };
    if filter != given {
        return Err(invalid("an undo selects only by family, column and timestamp").action("omit the other conditions"));
    }
    let mut page = UndoRequest {
        undone,
        filter,
        rows: rows.clone(),
        after: None,
        dry_run: request.dry_run,
        epoch: request.epoch,
    };
    if !request.resume_token.is_empty() {
        let token = resume::decode(&request.resume_token)
            .ok()
            .filter(|token| rows.contains(&token.row));
        let token = token.ok_or_else(|| invalid("the resume token belongs to another request"))?;
        if token.request == run {
            (page.rows.start, page.after) = (token.row, token.inside);
        }
    }
    Ok(page)
}

async fn undo_here(
    context: &ServiceContext,
    call: &Call,
    replica: &Tablet,
    request: &v1::UndoRequest,
    page: &UndoRequest,
) -> Result<UndoPage> {
    context.read_index_waiters.confirm(replica).await?;
    check_time(context, replica, page.undone.from.previous())?;
    if page.undone.writes {
        // Otherwise the undo's own writes would be in the interval.
        check_time(context, replica, page.undone.to.previous())?;
    }
    hold_history(context, replica, page.undone.from.previous()).await;
    if !request.force {
        let now_ms = context.clock.now_ms();
        let lag_ms = if request.resume_token.is_empty() {
            0
        } else {
            PEER_LAG_MS_MAX
        };
        let through_ms = page.undone.to.ms().clamp(now_ms.saturating_sub(lag_ms), now_ms);
        await_writes(
            context,
            call,
            replica,
            Hlc::from_ms(through_ms),
            "undo without them: --force",
        )
        .await?;
    }
    let permit = ScanPermit::default().take(&context.admission, &call.principal).await?;
    if request.dry_run {
        return replica.undo(page.clone(), permit).await;
    }
    context.admission.check_disk()?;
    replica.throttle(WriteKind::Plain).await?;
    context.admission.pace(&context.clock, 0).await?;
    let admitted = context.replicator.check_tablet_writer(replica, WriteKind::Plain)?;
    let restored = replica.undo(page.clone(), permit).await?;
    context.replicator.check_committed(replica, admitted).await?;
    // The size is known only now. If the node is too busy to wait, the next page is rejected.
    let bytes = restored.cells as usize * CELL_COST;
    let _ = context
        .admission
        .pace(&context.clock, Admission::write_cost(bytes, bytes))
        .await;
    Ok(restored)
}
