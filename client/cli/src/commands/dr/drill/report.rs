//! The drill's report: its steps, and the measured RTO and RPO against the objectives.

use super::failed;
use super::probes::Observed;
use crate::failure::Result;
use crate::output::{OutputFormat, Printer};
use crate::stderr::say;
use crate::syntax::time::format_time;
use serde::Serialize;
use std::io::{self, Write};
use std::time::{Duration, Instant};
use tidemark_base::terminal::printable_json;
use tidemark_client::Timestamp;

/// Serialized as the JSON report; docs/operations/disaster-recovery.md#run-a-drill lists the fields.
#[derive(Debug, Serialize)]
pub(super) struct Report {
    pub(super) table: String,
    pub(super) from: String,
    pub(super) to: String,
    started_at: String,
    duration_ms: u128,
    passed: bool,
    /// False if the table may still belong to `to`.
    pub(super) returned: bool,
    rto_ms: Option<u128>,
    rto_objective_ms: u128,
    /// The longest pause from each switchover on.
    pauses_ms: Vec<u128>,
    rpo_ms: Option<u128>,
    rpo_objective_ms: u128,
    steps: Vec<Step>,
    #[serde(skip)]
    started: Instant,
}

#[derive(Debug, Serialize)]
struct Step {
    step: &'static str,
    passed: bool,
    /// When it ended, counted from the start of the drill.
    at_ms: u128,
    detail: String,
}

impl Step {
    fn result(&self) -> &'static str {
        if self.passed { "ok" } else { "FAILED" }
    }
}

impl Report {
    pub(super) fn new(table: &str, from: &str, to: &str, rto: Duration, rpo: Duration) -> Report {
        Report {
            table: table.to_owned(),
            from: from.to_owned(),
            to: to.to_owned(),
            started_at: format_time(Timestamp::now().as_micros()),
            duration_ms: 0,
            passed: false,
            returned: true,
            rto_ms: None,
            rto_objective_ms: rto.as_millis(),
            pauses_ms: Vec::new(),
            rpo_ms: None,
            rpo_objective_ms: rpo.as_millis(),
            steps: Vec::new(),
            started: Instant::now(),
        }
    }

    /// Records a step and shows it as progress. Returns its result if it passed.
    pub(super) fn step<T>(
        &mut self,
        name: &'static str,
        outcome: Result<T>,
        describe: impl FnOnce(&T) -> String,
    ) -> Option<T> {
        let detail = outcome.as_ref().map_or_else(ToString::to_string, describe);
        self.record(name, outcome.is_ok(), detail);
        outcome.ok()
    }

    fn record(&mut self, step: &'static str, passed: bool, detail: String) {
        let step = Step {
            step,
            passed,
            at_ms: self.started.elapsed().as_millis(),
            detail,
        };
        say(format_args!("{}: {}", step.step, step.result()));
        self.steps.push(step);
    }

    /// Judges the probes' observations. `switches` are the times at which the switchovers began.
    pub(super) fn measure(&mut self, rows: &[Observed], switches: &[Duration]) {
        if switches.is_empty() {
            return;
        }
        let ends = switches.iter().skip(1).chain([&Duration::MAX]);
        let pause = |(from, to): (&Duration, &Duration)| rows.iter().map(|row| pause(row, *from, *to)).max();
        let pauses = switches.iter().zip(ends).filter_map(pause);
        self.pauses_ms = pauses.map(|pause| pause.as_millis()).collect();
        self.rto_ms = self.pauses_ms.iter().copied().max();
        let delays: Option<Vec<Duration>> = rows.iter().map(delay).collect();
        self.rpo_ms = delays.and_then(|all| all.into_iter().max()).map(|max| max.as_millis());
        for (name, what, measured, objective) in [
            ("RTO", "writes paused for", self.rto_ms, self.rto_objective_ms),
            ("RPO", "a region was behind by", self.rpo_ms, self.rpo_objective_ms),
        ] {
            let detail = match measured {
                Some(ms) => format!("{what} {ms} ms; the objective is {objective} ms"),
                None => "not measured: a region responded to no probe".to_owned(),
            };
            self.record(name, measured.is_some_and(|ms| ms <= objective), detail);
        }
    }

    pub(super) fn finish(&mut self) {
        self.duration_ms = self.started.elapsed().as_millis();
        self.passed = self.steps.iter().all(|step| step.passed);
    }

    pub(super) fn print(&self, format: OutputFormat) -> Result<()> {
        if matches!(format, OutputFormat::Json | OutputFormat::Jsonl) {
            return self.write_json(io::stdout());
        }
        let mut printer = Printer::stdout(format, &["step", "result", "at_ms", "detail"])?;
        for step in &self.steps {
            let (at_ms, detail) = (step.at_ms as u64, step.detail.as_str());
            printer.push(vec![
                step.step.into(),
                step.result().into(),
                at_ms.into(),
                detail.into(),
            ])?;
        }
        printer.finish()
    }

    pub(super) fn write_json(&self, mut out: impl Write) -> Result<()> {
        let json = serde_json::to_string(self).map_err(io::Error::other)?;
        Ok(writeln!(out, "{}", printable_json(&json))?)
    }

    pub(super) fn verdict(&self) -> Result<()> {
        let (table, from, to) = (&self.table, &self.from, &self.to);
        let Some(step) = self.steps.iter().find(|step| !step.passed) else {
            say(format_args!("the drill passed; {from} is the owner of {table} again"));
            return Ok(());
        };
        let failure = failed(format!("the drill failed at step \"{}\": {}", step.step, step.detail));
        Err(failure.hint(if self.returned {
            format!("the drill left {table} with {from}; see: tidemark dr status {table}")
        } else {
            format!(
                "{to} may still be the owner. If it is running: tidemark dr failback {table}. If it is lost, run in \
                 {from}: tidemark dr failover {table}"
            )
        }))
    }
}

/// The longest time between two acknowledgements, among the intervals that end in `from..to`. If the writes failed,
/// the last interval lasts until the probes stopped.
fn pause(row: &Observed, from: Duration, to: Duration) -> Duration {
    let acknowledged = row.writes.iter().map(|(at, _)| *at);
    let times: Vec<Duration> = acknowledged.chain(row.error.as_ref().map(|_| row.stopped)).collect();
    let intervals = times.windows(2).filter(|pair| (from..to).contains(&pair[1]));
    intervals
        .map(|pair| pair[1].saturating_sub(pair[0]))
        .max()
        .unwrap_or_default()
}

/// The longest time for which a region lacked an acknowledged write: from the acknowledgement until the first read
/// that found it was sent. `None` if a region was never read.
fn delay(row: &Observed) -> Option<Duration> {
    let of_region = |reads: &Vec<(Duration, i64)>| {
        let delays = row.writes.iter().map(|(acknowledged, count)| {
            let first = reads.get(reads.partition_point(|(_, found)| found < count));
            first
                .map_or(row.stopped, |(sent, _)| *sent)
                .saturating_sub(*acknowledged)
        });
        delays.max().filter(|_| !reads.is_empty())
    };
    Some(of_region(&row.reads[0])?.max(of_region(&row.reads[1])?))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(points: &[(u64, i64)]) -> Vec<(Duration, i64)> {
        points
            .iter()
            .map(|(ms, count)| (Duration::from_millis(*ms), *count))
            .collect()
    }

    fn measured(row: Observed) -> Report {
        let mut report = Report::new(
            "t",
            "east",
            "west",
            Duration::from_millis(500),
            Duration::from_millis(500),
        );
        report.measure(&[row], &[100, 1_000].map(Duration::from_millis));
        report.finish();
        report
    }

    fn healthy() -> Observed {
        let writes = at(&[(0, 1), (90, 2), (490, 3), (800, 4), (990, 5), (1_240, 6)]);
        Observed {
            reads: [
                writes.clone(),
                at(&[(10, 1), (150, 1), (210, 2), (500, 3), (850, 4), (1_050, 5), (1_250, 6)]),
            ],
            writes,
            error: None,
            stopped: Duration::from_millis(2_000),
        }
    }

    #[test]
    fn each_switchover_has_its_pause_and_the_slower_region_sets_the_rpo() {
        let report = measured(healthy());
        assert_eq!(report.pauses_ms, [400, 250]);
        assert_eq!(
            (report.rto_ms, report.rpo_ms, report.passed),
            (Some(400), Some(120), true)
        );
    }

    #[test]
    fn writes_that_never_resume_or_never_arrive_miss_the_objectives() {
        let mut row = healthy();
        row.error = Some("unavailable".to_owned());
        row.reads[1].truncate(4);
        let report = measured(row);
        assert_eq!(
            (report.rto_ms, report.rpo_ms, report.passed),
            (Some(760), Some(1_200), false)
        );
    }

    #[test]
    fn an_unreadable_region_has_no_rpo() {
        let mut row = healthy();
        row.reads[1].clear();
        let report = measured(row);
        assert_eq!((report.rpo_ms, report.passed), (None, false));
    }
}
