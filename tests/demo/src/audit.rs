//! Audits a full scan of a region against the acknowledged writes, cell by cell.

use crate::cluster::TABLE;
use crate::load::{FAMILY, LoadState, PROBE_QUALIFIER};
use crate::report::RegionReport;
use anyhow::{Context, Result};
use futures::StreamExt;
use std::collections::{HashMap, HashSet};
use std::time::{Duration, Instant};
use tidemark_client::{Client, Row, ScanRequest};
use tidemark_harness::oracle::{Acknowledged, Coordinate};

/// Prefix of the rows loaded from sensor files.
const SENSOR_ROWS: &[u8] = b"sensor/";

/// The result of scanning one region.
#[derive(Debug)]
pub struct ScanResult {
    /// The fleet's cells, compared with the ledger during the scan.
    pub check: crate::ledger::Check,
    /// The timestamps in each probe row.
    pub probes: HashMap<String, HashSet<i64>>,
    /// Cells of sensor rows.
    pub sensors: Vec<(Coordinate, bytes::Bytes)>,
    /// Probe cells with a wrong value.
    pub probes_different: u64,
    /// Cells in columns that the demo never writes.
    pub unexpected_cells: u64,
}

/// Scans the whole table in one region.
pub async fn scan(client: &Client, shared: &LoadState) -> Result<ScanResult> {
    let check = shared.ledger.lock().check();
    let mut scanned = ScanResult {
        check,
        probes: HashMap::new(),
        sensors: Vec::new(),
        probes_different: 0,
        unexpected_cells: 0,
    };
    let mut rows = std::pin::pin!(client.table(TABLE).scan(ScanRequest::all()));
    while let Some(row) = rows.next().await {
        scanned.add_row(shared, &row.context("the audit scan failed")?);
    }
    Ok(scanned)
}

impl ScanResult {
    fn add_row(&mut self, shared: &LoadState, row: &Row) {
        if row.key.starts_with(SENSOR_ROWS) {
            let cells = row.cells.iter().map(|c| {
                (
                    (
                        row.key.clone(),
                        c.family.to_string(),
                        c.qualifier.clone(),
                        c.timestamp.as_micros(),
                    ),
                    c.value.clone(),
                )
            });
            self.sensors.extend(cells);
            return;
        }
        if row.key.ends_with(b"~probe") {
            let timestamps = self
                .probes
                .entry(String::from_utf8_lossy(&row.key).into_owned())
                .or_default();
            for cell in &row.cells {
                let is_probe = *cell.family == *FAMILY && cell.qualifier == PROBE_QUALIFIER.as_bytes();
                self.unexpected_cells += u64::from(!is_probe);
                self.probes_different += u64::from(is_probe && cell.typed() != cell.timestamp.as_micros().into());
                timestamps.insert(cell.timestamp.as_micros());
            }
            return;
        }
        let ledger = shared.ledger.lock();
        for cell in &row.cells {
            self.unexpected_cells += u64::from(*cell.family != *FAMILY);
            ledger.observe(
                &mut self.check,
                &row.key,
                &cell.qualifier,
                cell.timestamp.as_micros(),
                &cell.value,
            );
        }
    }

    fn timestamps(&self, row: &str) -> HashSet<i64> {
        self.probes.get(row).cloned().unwrap_or_default()
    }
}

/// Scans west until it has all that east has acknowledged, or for `limit`. Returns the number of row mutations that it
/// still lacks, and when the oldest was acknowledged.
pub async fn await_resends(
    west: &Client,
    shared: &LoadState,
    probe_rows: &[String],
    limit: Duration,
) -> Result<(u64, Option<u64>)> {
    let began = Instant::now();
    loop {
        let is_last = began.elapsed() > limit;
        let missing = missing_of_east(shared, probe_rows, &scan(west, shared).await?);
        if missing.0 == 0 || is_last {
            return Ok(missing);
        }
    }
}

/// Counts the row mutations that east acknowledged but the scan lacks. Also returns when the oldest was acknowledged,
/// in microseconds since the start of the run.
fn missing_of_east(shared: &LoadState, probe_rows: &[String], scanned: &ScanResult) -> (u64, Option<u64>) {
    let (mut count, mut oldest) = shared.ledger.lock().missing_of(0, &scanned.check);
    for (probes, row) in shared.probes.iter().zip(probe_rows) {
        let (more, when) = probes.lock().missing(Some(0), &scanned.timestamps(row));
        count += more;
        oldest = [oldest, when].into_iter().flatten().min();
    }
    (count, oldest)
}

/// Compares a scan with all acknowledged writes. Returns the counts and examples of missing or wrong cells.
pub fn compare(
    shared: &LoadState,
    probe_rows: &[String],
    sensors: &Acknowledged,
    scanned: ScanResult,
) -> (RegionReport, Vec<String>) {
    let summary = shared.ledger.lock().summary(&scanned.check);
    let mut report = RegionReport {
        cells_missing: summary.cells_missing,
        cells_different: summary.cells_different + scanned.probes_different,
        unacknowledged_present: summary.unacknowledged_present,
        unexpected_cells: summary.unexpected_cells + scanned.unexpected_cells,
        ..RegionReport::default()
    };
    let mut examples = summary.examples;
    for (probes, row) in shared.probes.iter().zip(probe_rows) {
        let (missing, _) = probes.lock().missing(None, &scanned.timestamps(row));
        report.cells_missing += missing;
        if missing > 0 {
            examples.push(format!("{missing} probes of {row}"));
        }
    }
    let audit = sensors.audit(scanned.sensors);
    report.cells_missing += audit.missing;
    report.cells_different += audit.different;
    report.unexpected_cells += audit.unacknowledged;
    examples.extend(audit.examples);
    (report, examples)
}
