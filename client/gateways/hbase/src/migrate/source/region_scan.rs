//! One scanner on one region. It never retries: after a failure, the caller opens another.

use crate::cell::Cell;
use crate::limits::{SOURCE_PAGE_BYTES, SOURCE_PAGE_ROWS};
use crate::migrate::source::connection::Connection;
use crate::migrate::span::Span;
use crate::pb;
use anyhow::{Context, Result, ensure};
use bytes::Bytes;

/// Reads every visible version, in pages that may end within a row.
#[derive(Debug)]
pub(crate) struct RegionScan {
    pub(crate) connection: Connection,
    /// `None` once the server has reported the end, and so has closed the scanner.
    request: Option<pb::ScanRequest>,
}

impl RegionScan {
    pub(crate) fn new(
        connection: Connection,
        region_name: Bytes,
        region_rows: &Span,
        span: &Span,
        since_ms: Option<i64>,
    ) -> RegionScan {
        // The server does not check this.
        debug_assert!(
            region_rows.start <= span.start && region_rows.ends_after(&span.start),
            "the span starts outside the region"
        );
        let family = (!span.family.is_empty()).then(|| pb::Column {
            family: span.family.clone(),
            qualifier: Vec::new(),
        });
        let scan = pb::Scan {
            column: family.into_iter().collect(),
            start_row: Some(span.start.clone()),
            stop_row: Some(span.end.clone()),
            max_versions: Some(i32::MAX as u32),
            time_range: since_ms.map(|since_ms| pb::TimeRange {
                from: Some(since_ms.cast_unsigned()),
                to: Some(i64::MAX.cast_unsigned()),
            }),
            cache_blocks: Some(false),
            max_result_size: Some(SOURCE_PAGE_BYTES),
            ..Default::default()
        };
        let region = pb::RegionSpecifier {
            r#type: pb::region_specifier::RegionSpecifierType::RegionName.into(),
            value: region_name,
        };
        let request = Some(pb::ScanRequest {
            region: Some(region),
            scan: Some(scan),
            ..page_request()
        });
        RegionScan { connection, request }
    }

    /// The next cells, or `None` at the end. A heartbeat may have no cells.
    pub(crate) async fn next(&mut self) -> Result<Option<Vec<Cell>>> {
        let Some(request) = &self.request else {
            return Ok(None);
        };
        let (response, cells) = self.connection.call("Scan", request).await?;
        self.request = following(request, &response, cells.len())?;
        Ok(Some(cells))
    }
}

fn page_request() -> pb::ScanRequest {
    pb::ScanRequest {
        number_of_rows: Some(SOURCE_PAGE_ROWS),
        client_handles_partials: Some(true),
        client_handles_heartbeats: Some(true),
        ..Default::default()
    }
}

/// The request for the next page. Only an explicit statement ends a scan, since a wrong guess would lose rows.
fn following(request: &pb::ScanRequest, response: &pb::ScanResponse, cells: usize) -> Result<Option<pb::ScanRequest>> {
    let announced: u64 = response.cells_per_result.iter().map(|&count| u64::from(count)).sum();
    ensure!(
        announced == cells as u64 && response.results.is_empty() && !response.stale(),
        "the region server's response is inconsistent or stale"
    );
    let has_more = response.more_results_in_region;
    if !has_more.context("the region server did not say whether the region has more rows")? {
        return Ok(None);
    }
    let id = request.scanner_id.or(response.scanner_id);
    Ok(Some(pb::ScanRequest {
        scanner_id: Some(id.context("the region server returned no scanner")?),
        next_call_seq: Some(request.next_call_seq.map_or(0, |sequence| sequence + 1)),
        ..page_request()
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_explicit_end_ends_the_scan() {
        let response = |has_more| pb::ScanResponse {
            scanner_id: Some(7),
            more_results_in_region: has_more,
            ..Default::default()
        };
        let second = following(&page_request(), &response(Some(true)), 0).unwrap().unwrap();
        let third = following(&second, &response(Some(true)), 0).unwrap().unwrap();
        assert_eq!((second.next_call_seq, third.next_call_seq), (Some(0), Some(1)));
        assert_eq!(third.scanner_id, Some(7));
        assert_eq!(following(&third, &response(Some(false)), 0).unwrap(), None);
        // What a server answers for a scanner that it has closed.
        assert!(following(&third, &response(None), 0).is_err());
        assert!(following(&third, &response(Some(false)), 1).is_err());
    }
}
