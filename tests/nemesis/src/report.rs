//! The result of a run, as text and as JSON.

use hdrhistogram::Histogram;
use serde::Serialize;
use std::collections::BTreeMap;
use std::fmt::Write;
use std::time::Duration;

/// An injected fault.
#[derive(Clone, Debug, Default, Serialize)]
pub struct FaultReport {
    /// Its ID in the plan.
    pub id: String,
    /// Its kind.
    pub kind: &'static str,
    /// Its description in the plan.
    pub planned: String,
    /// The affected node, region or link.
    #[serde(rename = "whom")]
    pub victim: String,
    /// Evidence of an effect, if any was observed.
    pub effect: Option<String>,
    /// The unavailability that it caused, in milliseconds.
    pub gap_ms: Option<u64>,
    /// The group under which its gap is reported: its kind and, for a pause, its length.
    pub measured_as: String,
}

/// The distribution of unavailability for one kind of fault.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Gaps {
    /// Number of samples.
    pub count: u64,
    /// Median.
    pub p50_ms: u64,
    /// 99th percentile.
    pub p99_ms: u64,
    /// Maximum.
    pub max_ms: u64,
}

/// The report of a run.
#[derive(Debug, Default, Serialize)]
pub struct Report {
    /// The profile.
    pub profile: &'static str,
    /// The seed.
    pub seed: u64,
    /// The command that reproduces the run.
    pub command: String,
    /// Whether the run passed.
    pub ok: bool,
    /// The error that aborted the run, if any.
    #[serde(rename = "broken")]
    pub aborted: Option<String>,
    /// The faults, in order.
    pub faults: Vec<FaultReport>,
    /// Unavailability by kind of fault.
    pub gaps: BTreeMap<String, Gaps>,
    /// Completed client operations.
    pub operations: u64,
    /// Successful client operations.
    pub succeeded: u64,
    /// Failures by error kind.
    pub rejections: BTreeMap<String, u64>,
    /// One example message per error kind and reason.
    pub examples: BTreeMap<String, String>,
    /// Observed leader changes.
    pub leader_changes: u64,
    /// Coverage marks by name.
    pub marks: BTreeMap<String, u64>,
    /// Milliseconds from the end of the load until the regions converged.
    pub converged_ms: Option<u64>,
    /// Total duration in seconds.
    pub seconds: u64,
    /// The checkers' report.
    pub verdict: Option<tidemark_checkers::Report>,
}

impl Report {
    /// Computes the gaps by kind.
    pub fn summarise(&mut self) {
        let mut kinds: BTreeMap<String, Histogram<u64>> = BTreeMap::new();
        for fault in &self.faults {
            if let Some(gap_ms) = fault.gap_ms {
                let histogram = kinds
                    .entry(fault.measured_as.clone())
                    .or_insert_with(|| Histogram::new(3).expect("three significant digits are valid"));
                // `saturating_record` would not grow the histogram, and would count a three-second gap as two
                // milliseconds.
                histogram
                    .record(gap_ms)
                    .expect("an auto-resizing histogram accepts any value");
            }
        }
        self.gaps = kinds
            .into_iter()
            .map(|(kind, h)| {
                let gaps = Gaps {
                    count: h.len(),
                    p50_ms: h.value_at_quantile(0.5),
                    p99_ms: h.value_at_quantile(0.99),
                    max_ms: h.max(),
                };
                (kind, gaps)
            })
            .collect();
    }

    /// The human-readable report.
    pub fn text(&self) -> String {
        let mut out = String::new();
        for fault in &self.faults {
            let effect = fault.effect.as_deref().unwrap_or("NO EFFECT SEEN");
            let gap = fault.gap_ms.map(|ms| format!(", gap {ms} ms")).unwrap_or_default();
            let _ = writeln!(
                out,
                "  {:>5} {:<17} {:<10} {effect}{gap}",
                fault.id, fault.kind, fault.victim
            );
        }
        for (kind, g) in &self.gaps {
            let _ = writeln!(
                out,
                "  unavailability, {kind}: p50 {} ms, p99 {} ms, max {} ms, {} samples",
                g.p50_ms, g.p99_ms, g.max_ms, g.count
            );
        }
        let _ = write!(out, "  {} operations, {} succeeded", self.operations, self.succeeded);
        // The operator profile has no history, and reports each of its recoveries as a step.
        if self.verdict.is_some() {
            let converged = self
                .converged_ms
                .map_or_else(|| "never".to_owned(), |ms| format!("{ms} ms"));
            let changes = self.leader_changes;
            let _ = write!(out, "; {changes} leader changes; converged {converged} after the load");
        }
        out.push('\n');
        for (kind, count) in &self.rejections {
            let _ = writeln!(out, "  {count:>9} {kind}");
        }
        for (kind, example) in self.examples.iter().filter(|_| !self.ok) {
            let _ = writeln!(out, "    {kind}: {example}");
        }
        for (mark, count) in &self.marks {
            let _ = writeln!(out, "  mark {mark}: {count}");
        }
        if let Some(verdict) = &self.verdict {
            let _ = writeln!(out, "{verdict}");
        }
        if let Some(aborted) = &self.aborted {
            let _ = writeln!(out, "  aborted: {aborted}");
        }
        out
    }

    /// The one-line summary, which `tests/mutants` and the profile tests parse.
    pub fn last_line(&self) -> String {
        if self.ok {
            return format!(
                "nemesis: ok profile={} seed={} faults={} operations={} seconds={}",
                self.profile,
                self.seed,
                self.faults.len(),
                self.succeeded,
                self.seconds
            );
        }
        format!(
            "nemesis: FAILED profile={} seed={}; again: {}",
            self.profile, self.seed, self.command
        )
    }
}

/// Milliseconds, rounded up so that a nonzero duration is never shown as zero.
pub fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros().div_ceil(1_000)).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gaps_are_counted_by_kind() {
        let mut report = Report::default();
        let fault = |kind: &'static str, gap_ms| FaultReport {
            kind,
            gap_ms,
            measured_as: kind.to_owned(),
            ..FaultReport::default()
        };
        report.faults = (1..=100).map(|ms| fault("kill", Some(ms))).collect();
        report.faults.push(fault("pause", None));
        report.summarise();
        let kill = &report.gaps["kill"];
        assert_eq!((kill.count, kill.p50_ms, kill.p99_ms, kill.max_ms), (100, 50, 99, 100));
        assert!(!report.gaps.contains_key("pause"));
        report.faults.push(fault("kill", Some(5_600)));
        report.summarise();
        assert!(report.gaps["kill"].max_ms >= 5_600, "a long gap must not be clamped");
        assert!(report.text().contains("NO EFFECT SEEN"));
        assert!(report.last_line().contains("FAILED"));
    }
}
