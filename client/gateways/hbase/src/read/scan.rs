//! The Scan RPC, which opens a scanner, continues it, renews its lease or closes it.
//!
//! A response without results tells a client that the region has no more rows, unless it is marked as a heartbeat.

use super::results::{Quota, Results, with_cells};
use super::scanner::Scanner;
use super::scanners::{Open, new_id};
use super::source::Span;
use crate::bulkheads::CallKind;
use crate::call::{Call, Reply};
use crate::catalog::{Catalog, Target};
use crate::exception::{Class, Exception, Result};
use crate::filter::Matcher;
use crate::gateway::Gateway;
use crate::limits::{SCAN_RESPONSE_BYTES_MAX, SCANNER_LEASE};
use crate::pb;
use crate::rpc::cell_block::CellBlock;
use prost::Message;
use std::mem;
use tokio::time::{Instant, timeout_at};

/// Older clients take an empty heartbeat for the end of the region (HBASE-15378).
const FIRST_WITH_HEARTBEATS: (u32, u32) = (1, 3);
/// Older clients may ask a scanner again after it has told them that the region has no more rows.
const FIRST_WITH_IMPLICIT_CLOSE: (u32, u32) = (1, 4);

pub(crate) async fn scan(gateway: &Gateway, call: &Call) -> Result<Reply> {
    let request: pb::ScanRequest = call.decode()?;
    let Some(id) = request.scanner_id else {
        let (id, mut open) = (new_id(), open(&gateway.catalog, call, &request).await?);
        let (reply, stays_open) = respond(gateway, call, &request, id, &mut open).await?;
        if stays_open {
            gateway.scanners.insert(id, open)?;
        }
        return Ok(reply);
    };
    if request.close_scanner() && request.number_of_rows() == 0 {
        gateway.scanners.close(id);
        return Ok(Reply::of(&pb::ScanResponse::default()));
    }
    let (lease, mut open) = gateway.scanners.take(id, request.next_call_seq)?;
    if request.renew() {
        lease.renew(open);
        return Ok(Reply::of(&pb::ScanResponse::default()));
    }
    let response = respond(gateway, call, &request, id, &mut open).await;
    let (reply, stays_open) = response.map_err(reopen)?;
    if stays_open {
        lease.renew(open);
    }
    Ok(reply)
}

async fn open(catalog: &Catalog, call: &Call, request: &pb::ScanRequest) -> Result<Box<Open>> {
    let (Some(region), Some(scan)) = (&request.region, &request.scan) else {
        return Err(Exception::invalid(
            "a scan needs either a scanner ID, or a region and a scan",
        ));
    };
    let matcher = Matcher::for_scan(scan)?;
    let batch = positive(scan.batch_size().into());
    if batch.is_some() && matcher.needs_whole_row() {
        return Err(Exception::invalid(
            "a scan with a batch size cannot have a filter that judges whole rows",
        ));
    }
    let mut target = catalog.target(region).await?;
    if let Target::Region(region) = &mut target
        && (scan.column.iter()).any(|column| region.table.family(&column.family).is_err())
    {
        region.table = catalog.reload(&region.table.name).await?;
    }
    let response_bytes = positive(scan.max_result_size()).unwrap_or(usize::MAX);
    Ok(Box::new(Open {
        scanner: Scanner::new(&target, Span::of_scan(scan), matcher)?,
        region: region.clone(),
        response_bytes: response_bytes.min(SCAN_RESPONSE_BYTES_MAX),
        batch,
        wants_cursor: scan.need_cursor_result(),
        request_bytes: 16 * call.message.len(),
        next_call_seq: 0,
        stale_before: target.stale_responses(),
    }))
}

/// The response, and whether the scanner is still needed.
async fn respond(
    gateway: &Gateway,
    call: &Call,
    request: &pb::ScanRequest,
    id: u64,
    open: &mut Open,
) -> Result<(Reply, bool)> {
    // The table may have been disabled or dropped.
    let (catalog, target) = (&gateway.catalog, gateway.catalog.target(&open.region).await?);
    let _place = gateway.bulkheads.enter_for(&target, CallKind::Scan).await?;
    // The small scans of old clients close at once and continue after the last row, so they would lose part of a row.
    let is_resumable = request.client_handles_partials() && !request.close_scanner();
    let quota = Quota {
        results: (request.number_of_rows).map_or(usize::from(!request.close_scanner()), |rows| rows as usize),
        rows: positive(request.limit_of_rows().into()).unwrap_or(usize::MAX),
        bytes: open.response_bytes,
        batch: open.batch,
        allows_partials: is_resumable && !open.scanner.matcher.needs_whole_row(),
    };
    let mut results = Results::new(quota, CellBlock::Encoded(Vec::new()));
    let (scanner, now) = (&mut open.scanner, Instant::now());
    let halfway = now + call.deadline.saturating_duration_since(now).min(SCANNER_LEASE) / 2;
    let is_late = match timeout_at(halfway, scanner.fill(catalog, &mut results)).await {
        Ok(filled) => filled.map(|()| false)?,
        Err(_) => true,
    };
    let is_heartbeat =
        is_late && is_resumable && request.client_handles_heartbeats() && call.caller.version >= FIRST_WITH_HEARTBEATS;
    if is_late && !is_heartbeat && results.parts.is_empty() {
        // The call is dropped at its deadline.
        results.quota.results = 1;
        scanner.fill(catalog, &mut results).await?;
    }

    scanner.matcher.rows_scanned += results.transcoded_rows;

    // Old clients discard the results of a response that ends the scan. They send no limit.
    let is_empty = results.parts.is_empty();
    let has_ended = results.has_last_row() || (is_empty && results.quota.results > 0 && scanner.ends_scan());
    let has_more_in_region = !scanner.is_finished() || results.quota.results == 0;
    let cursor = (scanner.row.clone()).filter(|_| is_heartbeat && open.wants_cursor);
    let response = pb::ScanResponse {
        scanner_id: Some(id),
        ttl: Some(SCANNER_LEASE.as_millis() as u32),
        more_results: Some(!has_ended),
        more_results_in_region: Some(has_more_in_region),
        stale: (target.stale_responses() != open.stale_before).then_some(true),
        heartbeat_message: is_heartbeat.then_some(true),
        cursor: cursor.map(|row| pb::Cursor { row: Some(row) }),
        scan_metrics: request.track_scan_metrics().then(|| take_metrics(&mut scanner.matcher)),
        ..pb::ScanResponse::default()
    };
    let is_needed = has_more_in_region || call.caller.version < FIRST_WITH_IMPLICIT_CLOSE;
    let stays_open = is_needed && !has_ended && !request.close_scanner();
    Ok((with_results(call, response, results)?, stays_open))
}

fn with_results(call: &Call, mut response: pb::ScanResponse, results: Results) -> Result<Reply> {
    if call.caller.uses_cell_blocks {
        let parts = results
            .parts
            .iter()
            .map(|(cells, continues)| (*cells as u32, *continues));
        (response.cells_per_result, response.partial_flag_per_result) = parts.unzip();
        let (message, cells) = (response.encode_to_vec(), results.cells);
        return Ok(Reply { message, cells });
    }
    let mut cells = results.cells.into_cells()?.into_iter();
    for (count, continues) in results.parts {
        response.results.push(pb::Result {
            partial: Some(continues),
            stale: response.stale,
            ..with_cells(cells.by_ref().take(count), None)
        });
    }
    Ok(Reply::of(&response))
}

/// The counts since the last response. The client adds them up.
fn take_metrics(matcher: &mut Matcher) -> pb::ScanMetrics {
    let metric = |name: &str, count: &mut u64| pb::NameInt64Pair {
        name: Some(name.to_owned()),
        value: Some(mem::take(count) as i64),
    };
    let scanned = metric("ROWS_SCANNED", &mut matcher.rows_scanned);
    let metrics = vec![scanned, metric("ROWS_FILTERED", &mut matcher.rows_filtered)];
    pb::ScanMetrics { metrics }
}

/// A failed call has ended its scanner, so instead of repeating the call the client should open a new one.
fn reopen(error: Exception) -> Exception {
    match error.class {
        Class::Io | Class::RegionTooBusy => Exception::new(Class::UnknownScanner, error.message),
        _ => error,
    }
}

/// Returns the limit, or `None` for zero, which means no limit.
fn positive(limit: u64) -> Option<usize> {
    usize::try_from(limit).ok().filter(|limit| *limit > 0)
}
