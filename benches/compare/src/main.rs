//! The `tidemark-compare` binary: parses the options, runs the comparison and prints the report.

use anyhow::{Context, Result, ensure};
use clap::Parser;
use std::path::Path;
use tidemark_compare::chart;
use tidemark_compare::options::Options;
use tidemark_compare::report::Report;
use tidemark_compare::run::run;

fn main() -> Result<()> {
    // Internal flag: the program starts copies of itself as spinners.
    if std::env::args().nth(1).as_deref() == Some("--spin") {
        tidemark_compare::spin::spin();
        return Ok(());
    }
    let options = Options::parse();
    if !options.chart.is_empty() {
        let reports = options.chart.iter().map(|path| read_report(path));
        print!("{}", chart::svg(&reports.collect::<Result<Vec<_>>>()?)?);
        return Ok(());
    }
    let report = run(&options)?;
    print!("{}", report.text());
    if let Some(path) = &options.json {
        let text = serde_json::to_string_pretty(&report)?;
        std::fs::write(path, text + "\n").with_context(|| path.display().to_string())?;
    }
    ensure!(report.failures().is_empty(), "the comparison has failures; see above");
    Ok(())
}

fn read_report(path: &Path) -> Result<Report> {
    let context = || format!("cannot read the report {}", path.display());
    serde_json::from_slice(&std::fs::read(path).with_context(context)?).with_context(context)
}
