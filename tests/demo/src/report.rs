//! The demo's report, rendered as text, as JSON and as a one-line summary.

use serde::Serialize;
use std::fmt::Write;

/// The results of a run.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Report {
    /// Whether no acknowledged write was lost, both regions are equal, and no error occurred.
    pub ok: bool,
    /// Acknowledged cells that are missing or wrong at the end, summed over [`Report::regions`].
    pub lost: u64,
    /// Whether east, west and the rebuilt east have the same content hash and commit timestamp hash.
    pub equal: bool,
    /// Cells that had been acknowledged when replication was enabled, without probes.
    pub bootstrap_cells: u64,
    /// Time from enabling replication, under load, until west had those cells.
    pub bootstrap_ms: u64,
    /// Longest gap between acknowledgements on any tablet before the first fault.
    pub steady_gap_ms: u64,
    /// Maximum replication lag before east lost its quorum, sampled twice per second.
    pub lag_max_ms: u64,
    /// Longest gap between acknowledgements on a tablet whose leader was killed.
    pub leader_gap_ms: u64,
    /// Time from killing two zones of east to west's first acknowledgement, for the slowest tablet.
    pub quorum_rto_ms: u64,
    /// Time from killing east to west's first acknowledgement, for the slowest tablet.
    pub rto_ms: u64,
    /// Time from killing the owner of a table with a witness to the next increment.
    pub automatic_rto_ms: u64,
    /// Age of the oldest acknowledged write that west lacked while east was down.
    pub rpo_ms: u64,
    /// Row mutations that east had acknowledged, and that west lacked before east returned. Any fails the run.
    pub rpo_writes: u64,
    /// Points that the stalled link had not confirmed, and that the writer has sent to west itself.
    pub resent_points: u64,
    /// Time from east's restart, under load, until each region has applied all writes that the other had at the
    /// restart. Equality is checked after the load stops; see [`Report::settle_ms`].
    pub converge_ms: u64,
    /// Time from east's restart until its nodes are ready.
    pub region_ready_ms: u64,
    /// Time from the end of the load until both regions are equal and have no lag.
    pub settle_ms: u64,
    /// Time from the start of the resync until the empty east had west's data.
    pub rebuild_ms: u64,
    /// Whether `replication verify` found the rebuilt east equal to west.
    pub verified: bool,
    /// The cells that it compared.
    pub verified_cells: u64,
    /// The options of the run.
    pub settings: SettingsReport,
    /// Write counts.
    pub writes: WritesReport,
    /// The audit results of east, of west, and of east after its rebuild.
    pub regions: Vec<RegionReport>,
    /// Failures found during the run.
    pub errors: Vec<String>,
}

/// The demo's settings.
#[derive(Clone, Debug, Default, Serialize)]
pub struct SettingsReport {
    /// Seconds of load.
    pub seconds: u64,
    /// The fleet's seed.
    pub seed: u64,
    /// Number of devices.
    pub devices: u32,
    /// Target points per second.
    pub rate: u32,
    /// Number of tablets.
    pub tablets: u32,
}

/// Write counts by outcome.
#[derive(Clone, Debug, Default, Serialize)]
pub struct WritesReport {
    /// Points (row mutations of ten cells) submitted to the client.
    pub points_issued: u64,
    /// Points acknowledged.
    pub points_acknowledged: u64,
    /// Points that were definitely not applied.
    pub points_rejected: u64,
    /// Points with an unknown outcome. They do not count as lost.
    pub points_unknown: u64,
    /// Points skipped because the writer was more than two seconds behind schedule.
    pub points_skipped: u64,
    /// Probes acknowledged.
    pub probes_acknowledged: u64,
    /// Cells of sensor files acknowledged.
    pub sensor_cells_acknowledged: u64,
    /// Total cells acknowledged.
    pub cells_acknowledged: u64,
    /// The first write error, or empty.
    pub first_error: String,
}

/// The final state of one region.
#[derive(Clone, Debug, Default, Serialize)]
pub struct RegionReport {
    /// Region name.
    pub name: String,
    /// Visible rows.
    pub rows: u64,
    /// Visible cells.
    pub cells: u64,
    /// Hash of the visible cells, hexadecimal.
    pub content_hash: String,
    /// Hash of the visible cells and their commit timestamps, hexadecimal.
    pub commit_ts_hash: String,
    /// Acknowledged cells that are missing.
    pub cells_missing: u64,
    /// Acknowledged cells with a wrong value.
    pub cells_different: u64,
    /// Points that are present but were not acknowledged.
    pub unacknowledged_present: u64,
    /// Cells that the demo never wrote.
    pub unexpected_cells: u64,
}

impl Report {
    /// The one-line summary, printed last.
    pub fn last_line(&self) -> String {
        format!(
            "demo: {} lost={} equal={} leader_gap_ms={} quorum_rto_ms={} rto_ms={} rpo_ms={} converge_ms={} \
             rebuild_ms={}",
            if self.ok { "ok" } else { "FAILED" },
            self.lost,
            self.equal,
            self.leader_gap_ms,
            self.quorum_rto_ms,
            self.rto_ms,
            self.rpo_ms,
            self.converge_ms,
            self.rebuild_ms
        )
    }

    /// Derives `ok`, `lost` and `equal` from the audit results.
    pub fn evaluate(&mut self) {
        self.lost = self.regions.iter().map(|r| r.cells_missing + r.cells_different).sum();
        let hashes = |r: &RegionReport| (r.rows, r.cells, r.content_hash.clone(), r.commit_ts_hash.clone());
        self.equal = self.regions.len() == 3
            && !self.regions[0].content_hash.is_empty()
            && self
                .regions
                .iter()
                .all(|region| hashes(region) == hashes(&self.regions[0]));
        let unexpected_cells: u64 = self.regions.iter().map(|r| r.unexpected_cells).sum();
        if unexpected_cells > 0 {
            self.errors
                .push(format!("found {unexpected_cells} cells that were never written"));
        }
        if self.rpo_writes > 0 {
            self.errors.push(format!(
                "west lacked {} acknowledged writes while east was down",
                self.rpo_writes
            ));
        }
        if !self.verified {
            self.errors.push("replication verify found a difference".to_owned());
        }
        self.ok = self.lost == 0 && self.equal && self.errors.is_empty();
    }

    /// The human-readable report, without the summary line.
    pub fn text(&self) -> String {
        let mut out = String::new();
        let mut line = |name: &str, value: String| {
            // Writing into a String cannot fail.
            let _ = writeln!(out, "  {name:<36} {value}");
        };
        let w = &self.writes;
        let s = &self.settings;
        line(
            "load",
            format!(
                "{} s, {} devices, {} points/s of 10 cells, seed {}",
                s.seconds, s.devices, s.rate, s.seed
            ),
        );
        line(
            "writes acknowledged",
            format!("{} points, {} cells", w.points_acknowledged, w.cells_acknowledged),
        );
        line(
            "writes not acknowledged",
            format!(
                "{} unknown, {} rejected, {} skipped",
                w.points_unknown, w.points_rejected, w.points_skipped
            ),
        );
        line("acknowledged cells lost", self.lost.to_string());
        line(
            "replication enabled: copied in",
            format!("{} ms, {} cells", self.bootstrap_ms, self.bootstrap_cells),
        );
        line(
            "steady state: max gap, max lag",
            format!("{} ms, {} ms", self.steady_gap_ms, self.lag_max_ms),
        );
        line("leader killed: writes paused for", format!("{} ms", self.leader_gap_ms));
        line("two zones killed: failover (RTO)", format!("{} ms", self.quorum_rto_ms));
        line("region killed: failover (RTO)", format!("{} ms", self.rto_ms));
        line(
            "region killed: west lacked (RPO)",
            format!(
                "{} acknowledged writes; the link had stalled, and the writer resent {}",
                self.rpo_writes, self.resent_points
            ),
        );
        line("region restarted: ready after", format!("{} ms", self.region_ready_ms));
        line(
            "region restarted: caught up after",
            format!(
                "{} ms under load; equal {} ms after the load ended",
                self.converge_ms, self.settle_ms
            ),
        );
        line("disks destroyed: rebuilt in", format!("{} ms", self.rebuild_ms));
        line(
            "owner killed: counters resumed in",
            format!("{} ms, without an operator", self.automatic_rto_ms),
        );
        let verdict = if self.verified { "equal" } else { "different" };
        line(
            "rebuilt region: verify",
            format!("{verdict}, {} cells", self.verified_cells),
        );
        for r in &self.regions {
            line(
                &format!("{}: content hash", r.name),
                format!("{} ({} rows, {} cells)", r.content_hash, r.rows, r.cells),
            );
            line(&format!("{}: commit timestamp hash", r.name), r.commit_ts_hash.clone());
            line(
                &format!("{}: audit", r.name),
                format!(
                    "{} missing, {} wrong, {} unexpected cells",
                    r.cells_missing, r.cells_different, r.unexpected_cells
                ),
            );
        }
        if !w.first_error.is_empty() {
            line("first write error", w.first_error.clone());
        }
        for error in &self.errors {
            line("error", error.clone());
        }
        out
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn region(hash: &str, missing: u64) -> RegionReport {
        RegionReport {
            content_hash: hash.into(),
            cells_missing: missing,
            ..RegionReport::default()
        }
    }

    #[test]
    fn the_last_line_has_the_documented_format() {
        let mut report = Report {
            leader_gap_ms: 1,
            quorum_rto_ms: 5,
            rto_ms: 2,
            rpo_ms: 3,
            converge_ms: 4,
            rebuild_ms: 6,
            verified: true,
            ..Report::default()
        };
        report.regions = vec![region("aa", 0); 3];
        report.evaluate();
        assert_eq!(
            report.last_line(),
            "demo: ok lost=0 equal=true leader_gap_ms=1 quorum_rto_ms=5 rto_ms=2 rpo_ms=3 converge_ms=4 rebuild_ms=6"
        );
        report.verified = false;
        report.evaluate();
        assert!(!report.ok);
    }

    #[test]
    fn lost_cells_unequal_regions_and_unexpected_cells_fail_the_demo() {
        let mut unexpected = region("aa", 0);
        unexpected.unexpected_cells = 1;
        let cases = [
            vec![region("aa", 1), region("aa", 0), region("aa", 0)],
            vec![region("aa", 0), region("ab", 0), region("aa", 0)],
            vec![region("aa", 0), region("aa", 0), region("ab", 0)],
            vec![region("aa", 0); 2],
            vec![region("", 0); 3],
            vec![region("aa", 0), region("aa", 0), unexpected],
        ];
        for regions in cases {
            let mut report = Report {
                regions,
                verified: true,
                ..Report::default()
            };
            report.evaluate();
            assert!(!report.ok, "{report:?}");
            assert!(
                report.last_line().starts_with("demo: FAILED lost="),
                "{}",
                report.last_line()
            );
        }
    }

    #[test]
    fn text_and_json_carry_the_numbers() {
        let report = Report {
            rto_ms: 1234,
            regions: vec![region("cafe", 0)],
            ..Report::default()
        };
        assert!(report.text().contains("1234 ms") && report.text().contains("cafe"));
        let json = serde_json::to_value(&report).unwrap();
        assert_eq!(json["rto_ms"], 1234);
        assert_eq!(json["regions"][0]["content_hash"], "cafe");
    }
}
