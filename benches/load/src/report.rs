//! The final report of a run: one flat record, printed as a table or as JSON.

use crate::drive::Measured;
use crate::latency::Summary;
use crate::meter::Cost;
use serde::Serialize;
use serde_json::Value;

/// The result of one run.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Report {
    /// Workload name.
    pub workload: &'static str,
    /// The options that it ran with.
    pub options: Value,
    /// From the first op to the last response.
    pub seconds: f64,
    /// Completed ops.
    pub ops: u64,
    /// Rows written or returned.
    pub rows: u64,
    /// Cells written or returned.
    pub samples: u64,
    /// Completed ops per second.
    pub ops_per_s: f64,
    /// Rows per second.
    pub rows_per_s: f64,
    /// Cells per second.
    pub samples_per_s: f64,
    /// Milliseconds from an op's due time to its response.
    pub latency_ms: Summary,
    /// Latencies by kind of op, if there are several kinds.
    pub kinds: Vec<Kind>,
    /// Ops that ended with an error.
    pub errors: u64,
    /// The first error.
    pub first_error: Option<String>,
    /// Ops with an incorrect response.
    pub wrong: u64,
    /// Ops that were due and never sent, because the run was over.
    pub unsent: u64,
    /// CPU microseconds of client and servers per cell. Servers count only if their process IDs were given.
    pub cpu_us_per_sample: Option<f64>,
    /// CPU microseconds of client and servers per op.
    pub cpu_us_per_op: Option<f64>,
    /// The client's share of that.
    pub client_cpu_us_per_op: Option<f64>,
    /// CPU and memory totals.
    pub cost: Option<Cost>,
    /// Workload-specific figures, by name.
    pub more: Vec<(&'static str, Value)>,
    /// Measurements over time, for `fleet`. They are not among the [`fields`](Report::fields).
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub timeline: Vec<Moment>,
    /// Caveats for interpreting the figures.
    pub notes: Vec<String>,
}

/// Ops of one kind.
#[derive(Clone, Debug, Serialize)]
pub struct Kind {
    /// Its name.
    pub name: &'static str,
    /// Completed ops.
    pub ops: u64,
    /// As in [`Report::latency_ms`].
    pub latency_ms: Summary,
}

impl Report {
    /// Builds a report from a run's measurements.
    pub fn new(workload: &'static str, options: Value, measured: &Measured, cost: Option<Cost>) -> Report {
        let all = measured.all();
        let seconds = measured.elapsed.as_secs_f64().max(1e-9);
        let kind = |(name, latencies): &(&'static str, crate::latency::Latencies)| Kind {
            name,
            ops: latencies.count(),
            latency_ms: latencies.summary(),
        };
        let mut report = Report {
            workload,
            options,
            seconds,
            ops: all.count(),
            rows: measured.rows,
            samples: measured.samples,
            ops_per_s: all.count() as f64 / seconds,
            rows_per_s: measured.rows as f64 / seconds,
            samples_per_s: measured.samples as f64 / seconds,
            latency_ms: all.summary(),
            errors: measured.errors,
            first_error: measured.first_error.clone(),
            wrong: measured.wrong,
            unsent: measured.unsent,
            cost,
            ..Report::default()
        };
        if measured.kinds.len() > 1 {
            report.kinds = measured.kinds.iter().map(kind).collect();
        }
        if let Some(cost) = cost {
            let micros = (cost.server_cpu_s + cost.client_cpu_s) * 1e6;
            let each = |micros: f64, count: u64| (count > 0).then(|| micros / count as f64);
            report.cpu_us_per_sample = each(micros, measured.samples);
            report.cpu_us_per_op = each(micros, report.ops);
            report.client_cpu_us_per_op = each(cost.client_cpu_s * 1e6, report.ops);
            if cost.server_rss_bytes == 0 {
                report.note("CPU is the client's only: pass --server-pids to include the servers");
            }
        }
        if measured.unsent > 0 {
            report.note("the cluster could not sustain the rate: latencies exclude the ops that were never sent");
        }
        if measured.wrong > 0 {
            report.note("some responses were missing cells: was the table loaded with the same fleet options?");
        }
        report
    }

    /// Adds a caveat.
    pub fn note(&mut self, note: impl Into<String>) {
        self.notes.push(note.into());
    }

    /// Adds a figure.
    pub fn figure(&mut self, name: &'static str, value: impl Into<Value>) {
        self.more.push((name, value.into()));
    }

    /// The report as name-value pairs. Unknown figures are omitted.
    pub fn fields(&self) -> Vec<(String, Value)> {
        let mut fields: Vec<(String, Value)> = vec![
            ("workload".into(), self.workload.into()),
            ("seconds".into(), round(self.seconds, 2)),
            ("ops".into(), self.ops.into()),
            ("ops_per_s".into(), round(self.ops_per_s, 0)),
            ("rows_per_s".into(), round(self.rows_per_s, 0)),
            ("samples".into(), self.samples.into()),
            ("samples_per_s".into(), round(self.samples_per_s, 0)),
        ];
        latencies(&mut fields, "", &self.latency_ms);
        for kind in &self.kinds {
            fields.push((format!("{}_ops", kind.name), kind.ops.into()));
            latencies(&mut fields, &format!("{}_", kind.name), &kind.latency_ms);
        }
        for (name, count) in [("errors", self.errors), ("wrong", self.wrong), ("unsent", self.unsent)] {
            fields.push((name.into(), count.into()));
        }
        if let Some(error) = &self.first_error {
            fields.push(("first_error".into(), error.as_str().into()));
        }
        let costs = [
            ("cpu_us_per_sample", self.cpu_us_per_sample),
            ("cpu_us_per_op", self.cpu_us_per_op),
            ("client_cpu_us_per_op", self.client_cpu_us_per_op),
        ];
        for (name, cost) in costs {
            fields.extend(cost.map(|cost| (name.into(), round(cost, 3))));
        }
        if let Some(cost) = &self.cost {
            fields.push(("cores".into(), round(cost.cores, 2)));
            if cost.server_rss_bytes > 0 {
                fields.push(("server_rss_mb".into(), round(cost.server_rss_bytes as f64 / 1e6, 0)));
                fields.push((
                    "server_rss_max_mb".into(),
                    round(cost.server_rss_bytes_max as f64 / 1e6, 0),
                ));
            }
        }
        fields.extend(self.more.iter().map(|(name, value)| ((*name).into(), value.clone())));
        if !self.notes.is_empty() {
            fields.push(("notes".into(), self.notes.join("; ").into()));
        }
        fields.push(("options".into(), self.options.clone()));
        fields
    }
}

fn latencies(fields: &mut Vec<(String, Value)>, kind: &str, summary: &Summary) {
    let named = [
        ("p50", summary.p50),
        ("p90", summary.p90),
        ("p99", summary.p99),
        ("p999", summary.p999),
        ("max", summary.max),
    ];
    fields.extend(named.map(|(name, ms)| (format!("{kind}{name}_ms"), round(ms, 3))));
}

/// Rounds a number for display.
pub fn round(number: f64, decimals: i32) -> Value {
    let scale = 10f64.powi(decimals);
    let rounded = (number * scale).round() / scale;
    if decimals == 0 {
        (rounded as i64).into()
    } else {
        rounded.into()
    }
}

/// The state of a run at one moment. A quantity is `None` if it could not be measured.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Moment {
    /// Since the start of the run.
    pub seconds: f64,
    /// Samples acknowledged so far.
    pub samples: u64,
    /// Age of the oldest point that is due and not acknowledged.
    pub behind_seconds: f64,
    /// CPU time of the client and the servers so far.
    pub cpu_seconds: Option<f64>,
    /// Resident memory of all servers.
    pub rss_mb: Option<f64>,
    /// Size of one copy of the table.
    pub disk_mb: Option<f64>,
    /// Replication lag.
    pub lag_seconds: Option<f64>,
    /// Bytes that compactions have yet to rewrite, over all nodes.
    pub compaction_debt_mb: Option<f64>,
    /// Bytes that wait to be sealed, over all nodes.
    pub unsealed_mb: Option<f64>,
    /// Seals since the nodes started, over all replicas.
    pub seals: Option<f64>,
}

impl Moment {
    /// A progress line.
    pub(crate) fn line(&self) -> String {
        let optional = [
            ("disk MB", self.disk_mb),
            ("RSS MB", self.rss_mb),
            ("lag s", self.lag_seconds),
            ("debt MB", self.compaction_debt_mb),
            ("unsealed MB", self.unsealed_mb),
            ("seals", self.seals),
        ];
        let known = optional.map(|(name, value)| value.map_or(String::new(), |value| format!("  {name} {value:.1}")));
        let (seconds, samples, behind) = (self.seconds, self.samples, self.behind_seconds);
        format!(
            "fleet: {seconds:>5.0} s  samples {samples}  behind s {behind:.1}{}",
            known.concat()
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::latency::Latencies;
    use std::time::Duration;

    #[test]
    fn a_report_has_rates_costs_and_its_notes() {
        let mut latencies = Latencies::default();
        (0..100).for_each(|_| latencies.record(Duration::from_millis(2)));
        let measured = Measured {
            elapsed: Duration::from_secs(2),
            kinds: vec![("write", latencies)],
            rows: 200,
            samples: 2_000,
            unsent: 3,
            ..Measured::default()
        };
        let cost = Cost {
            server_cpu_s: 0.003,
            client_cpu_s: 0.001,
            server_rss_bytes: 5_000_000,
            ..Cost::default()
        };
        let report = Report::new("ingest", Value::Null, &measured, Some(cost));
        let fields = report.fields();
        let field = |name: &str| fields.iter().find(|(n, _)| n == name).map(|(_, v)| v.clone());
        assert_eq!(field("ops_per_s"), Some(50.into()));
        assert_eq!(field("samples_per_s"), Some(1_000.into()));
        assert_eq!(field("cpu_us_per_sample"), Some(2.0.into()));
        assert_eq!(field("cpu_us_per_op"), Some(40.0.into()));
        assert_eq!(field("unsent"), Some(3.into()));
        assert!(field("notes").is_some_and(|notes| notes.to_string().contains("never sent")));
        assert_eq!(field("write_ops"), None, "one kind needs no rows of its own");
    }
}
