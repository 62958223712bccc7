//! Draws reports as one SVG chart: a column per store, and a row of bars per figure. It omits no query.

use crate::report::{Figure, Report, Row, number};
use crate::stores::StoreInfo;
use anyhow::{Result, ensure};

const MARGIN: usize = 16;
const LABEL_WIDTH: usize = 290;
const COLUMN_WIDTH: usize = 150;
const BAR_WIDTH: f64 = 95.0;
const LINE_HEIGHT: usize = 19;
const BOLD: &str = r#" font-weight="bold""#;
const GREY: &str = r##" fill="#59636e""##;

#[derive(Clone, Copy)]
enum Better {
    Higher,
    Lower,
}

const INGEST_ROWS: [(&str, Figure, Better); 4] = [
    (
        "million samples/s (higher is better)",
        |f| f.samples_per_s / 1e6,
        Better::Higher,
    ),
    (
        "CPU µs per sample, client and servers",
        |f| f.cpu_us_per_sample,
        Better::Lower,
    ),
    ("bytes per sample and copy", |f| f.bytes_per_sample, Better::Lower),
    ("peak memory of all nodes, MB", |f| f.rss_mb, Better::Lower),
];

/// The chart of these reports. Refuses reports that should not be published.
pub fn svg(reports: &[Report]) -> Result<String> {
    let mut chart = Chart::default();
    for report in reports {
        let name = report.dataset.shape.name();
        ensure!(report.failures().is_empty(), "the {name} report has failures");
        ensure!(!report.debug_build, "the {name} report comes from a debug build");
        for (row, info) in report.measured() {
            match chart.stores.iter().find(|(store, _)| *store == row.store) {
                Some((store, first)) => ensure!(first.version == info.version, "two versions of {store}"),
                None => chart.stores.push((row.store.clone(), info.clone())),
            }
        }
    }
    chart.header();
    for report in reports {
        chart.sections(report);
    }
    chart.y += LINE_HEIGHT * 3 / 2;
    let note = "Lower is better unless noted. The best of each row is bold. A dash: not measured, or not expressible.";
    chart.text(MARGIN, GREY, note);
    let width = 2 * MARGIN + LABEL_WIDTH + chart.stores.len().max(3) * COLUMN_WIDTH;
    let height = chart.y + MARGIN;
    Ok(format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" width=\"{width}\" height=\"{height}\" \
         viewBox=\"0 0 {width} {height}\" font-family=\"Helvetica, Arial, sans-serif\" font-size=\"12\">\n\
         <title>Tidemark and other stores: ingest and queries</title>\n\
         <rect width=\"100%\" height=\"100%\" fill=\"white\"/>\n{}</svg>\n",
        chart.body
    ))
}

#[derive(Default)]
struct Chart {
    stores: Vec<(String, StoreInfo)>,
    body: String,
    /// The baseline of the current line.
    y: usize,
}

fn column_x(column: usize) -> usize {
    MARGIN + LABEL_WIDTH + column * COLUMN_WIDTH
}

impl Chart {
    fn text(&mut self, x: usize, attributes: &str, text: &str) {
        let text = text.replace('&', "&amp;").replace('<', "&lt;");
        self.body += &format!("<text x=\"{x}\" y=\"{}\"{attributes}>{text}</text>\n", self.y);
    }

    fn header(&mut self) {
        for (column, (store, info)) in self.stores.clone().iter().enumerate() {
            let copies = match info.copies {
                1 => "1 copy".to_owned(),
                copies => format!("{copies} copies"),
            };
            let sync = if info.is_synced { "fsync" } else { "no fsync" };
            self.y = MARGIN + 12;
            self.text(column_x(column), BOLD, store);
            for line in [info.version.clone(), format!("{copies}, {sync}")] {
                self.y += 15;
                self.text(column_x(column), GREY, &line);
            }
        }
    }

    fn heading(&mut self, text: &str) {
        self.y += LINE_HEIGHT * 3 / 2;
        self.text(MARGIN, BOLD, text);
    }

    fn sections(&mut self, report: &Report) {
        let dataset = &report.dataset;
        self.heading(&format!(
            "Ingest, {}: {} devices x {} points x {} metrics, on {} cores shared with the client",
            dataset.shape.name(),
            dataset.devices,
            dataset.points,
            dataset.metrics,
            report.cores
        ));
        for (label, figure, better) in INGEST_ROWS {
            self.bars(report, label, better, |row| row.figure(figure));
        }
        if !report.queries.is_empty() {
            self.heading(&format!(
                "Queries while writes arrive, {}: median ms",
                dataset.shape.name()
            ));
        }
        for (query, name) in report.queries.iter().enumerate() {
            self.bars(report, name, Better::Lower, |row| row.query_ms(query));
        }
        let mean = |row: &Row| Some(report.relative_query_time(row)?.0);
        if report.stores.iter().any(|row| mean(row).is_some()) {
            self.bars(report, "geometric mean against VictoriaMetrics", Better::Lower, mean);
        }
    }

    /// One line of bars on a linear scale from zero to the line's largest value.
    fn bars(&mut self, report: &Report, label: &str, better: Better, value: impl Fn(&Row) -> Option<f64>) {
        let of = |store: &str| value(report.stores.iter().find(|row| row.store == store)?);
        let values: Vec<Option<f64>> = self.stores.iter().map(|(store, _)| of(store)).collect();
        let largest = values.iter().flatten().copied().reduce(f64::max);
        let best = match better {
            Better::Higher => largest,
            Better::Lower => values.iter().flatten().copied().reduce(f64::min),
        };
        self.y += LINE_HEIGHT;
        self.text(MARGIN, "", label);
        for (column, value) in values.into_iter().enumerate() {
            let mut x = column_x(column);
            if let (Some(value), Some(largest)) = (value, largest) {
                let width = ((value / largest * BAR_WIDTH).round() as usize).max(1);
                let is_own = self.stores[column].0.starts_with("tidemark");
                let (y, fill) = (self.y - 11, if is_own { "#1f77b4" } else { "#a8b1ba" });
                self.body += &format!("<rect x=\"{x}\" y=\"{y}\" width=\"{width}\" height=\"13\" fill=\"{fill}\"/>\n");
                x += width + 4;
            }
            self.text(x, if value == best { BOLD } else { "" }, &number(value));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::tests::example;

    #[test]
    fn a_saved_report_is_drawn_with_its_losses() {
        let saved = serde_json::to_string(&example()).unwrap();
        let mut report: Report = serde_json::from_str(&saved).unwrap();
        let chart = svg(std::slice::from_ref(&report)).unwrap();
        for part in [
            "\"bold\">10.0<",
            "\">80.0<",
            ">4.00<",
            ">c &lt; d<",
            ">1.2.3<",
            ">1 copy, fsync<",
        ] {
            assert!(chart.contains(part), "{part} in {chart}");
        }
        assert!(!chart.contains("\"bold\">80.0<"));
        report.stores[0].failed = Some("lost samples".to_owned());
        assert!(svg(&[report]).is_err());
    }
}
