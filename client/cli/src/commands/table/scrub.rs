//! `tidemark table scrub`: verifies and compares a table's replicas now.

use crate::context::Context;
use crate::failure::{ExitStatus, Failure, Result};
use crate::output::Printer;
use crate::syntax::size::format_size;
use clap::Args;
use std::time::{Duration, Instant};
use tidemark_client::ScrubReport;

const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// Check a table's replicas for damage now
#[derive(Debug, Args)]
#[command(
    before_help = "Examples:\n  tidemark table scrub telemetry",
    after_help = "\
Reads every file of every replica in this region, one at a time and at full speed, and compares the replicas' cells. \
A damaged replica is replaced automatically. Exits 1 if it finds damage or cannot check a replica. Nodes also scrub in \
the background; see storage.scrub_interval."
)]
pub(crate) struct Scrub {
    /// Table name
    table: String,
}

pub(super) async fn run(Scrub { table }: Scrub, context: &Context) -> Result<()> {
    let mut shown_at = Instant::now();
    let show = |report: &ScrubReport| {
        if shown_at.elapsed() >= PROGRESS_INTERVAL {
            shown_at = Instant::now();
            eprintln!("{}", describe(report));
        }
    };
    let report = context.admin().await?.scrub_table(&table, show).await?;
    eprintln!("{}", describe(&report));
    if report.findings.is_empty() {
        eprintln!("all replicas of {table} are intact");
        return Ok(());
    }
    let mut printer = Printer::stdout(context.format, &["tablet", "finding"])?;
    for finding in report.findings {
        printer.push(vec![finding.tablet.into(), finding.message.into()])?;
    }
    printer.finish()?;
    let message = format!("some replicas of {table} are damaged or could not be checked");
    Err(Failure::new(ExitStatus::Rejected, message).hint(
        "a damaged replica is replaced if another is intact; scrub again once `tidemark cluster health` succeeds",
    ))
}

fn describe(report: &ScrubReport) -> String {
    format!(
        "{} of {} tablets: {} of files verified, {} of cells compared",
        report.tablets_done,
        report.tablets,
        format_size(report.verified_bytes),
        format_size(report.compared_bytes)
    )
}
