//! `tidemark cluster health`: lists the region's problems with their next steps, and succeeds only if there is none.

use crate::advice::directed;
use crate::context::Context;
use crate::failure::{ExitStatus, Failure, Result};
use crate::output::{OutputFormat, Record, print_report};
use crate::syntax::time::duration_arg;
use clap::Args;
use std::io::Write;
use std::time::{Duration, Instant};
use tidemark_base::terminal::printable;
use tidemark_client::Health as Report;

const EXAMPLES: &str = "\
Examples:
  tidemark cluster health
  tidemark cluster health --wait 10m && systemctl restart tidemarkd
  tidemark cluster health --output json";

/// Delay between two checks while waiting.
const WAIT_INTERVAL: Duration = Duration::from_millis(500);

/// List the region's problems and the next steps; exit with 0 only if there is none
#[derive(Debug, Args)]
#[command(before_help = EXAMPLES)]
pub(crate) struct Health {
    /// Keep checking for up to this long, until the region has no problem that makes a restart riskier
    #[arg(long, value_name = "DURATION", value_parser = duration_arg)]
    wait: Option<Duration>,
}

impl Health {
    pub(crate) async fn run(self, context: &Context) -> Result<()> {
        let report = check_until_healthy(context, self.wait.unwrap_or_default()).await?;
        let printed = match context.format {
            OutputFormat::Table => print_text(&report),
            format => print_records(&report, format),
        };
        // The verdict comes first, because a closed pipe would exit with 0.
        let (region, node) = (&report.region, report.node);
        let problems = count(report.problems.len() as u32, "problem");
        if !report.is_healthy() {
            if self.wait.is_some() && allows_maintenance(&report) {
                eprintln!("region {region} is ready for maintenance, but n{node} sees {problems}");
                return printed;
            }
            let message = format!("region {region} is not healthy: n{node} sees {problems}");
            return Err(Failure::new(ExitStatus::Rejected, message));
        }
        let (nodes, tablets) = (count(report.nodes, "node"), count(report.tablets, "tablet"));
        let redundancy = match report.replication_factor {
            ..=1 => "; fewer than three nodes provide no redundancy",
            _ => "",
        };
        eprintln!("region {region} is healthy: {nodes}, {tablets}{redundancy}");
        printed
    }
}

fn allows_maintenance(report: &Report) -> bool {
    !report.problems.iter().any(|problem| problem.blocks_maintenance())
}

/// Returns the first report that allows maintenance, or else the last result. The addressed node may be restarting.
async fn check_until_healthy(context: &Context, wait: Duration) -> Result<Report> {
    let (started, mut shown) = (Instant::now(), String::new());
    loop {
        let result: Result<Report> = async { Ok(context.admin().await?.health().await?) }.await;
        let waiting_for = match &result {
            Ok(report) if allows_maintenance(report) => return result,
            Err(failure) if failure.code() != ExitStatus::Unavailable => return result,
            _ if started.elapsed() >= wait => return result,
            Ok(report) => {
                let problems = report.problems.iter().filter(|problem| problem.blocks_maintenance());
                let problems = problems.map(|problem| format!("{} ({})", problem.kind, problem.object));
                problems.collect::<Vec<_>>().join(", ")
            }
            Err(_) => "no node responds".to_owned(),
        };
        if waiting_for != shown {
            eprintln!("waiting: {waiting_for}");
            shown = waiting_for;
        }
        tokio::time::sleep(WAIT_INTERVAL).await;
    }
}

fn print_text(report: &Report) -> Result<()> {
    let mut out = std::io::stdout().lock();
    for problem in &report.problems {
        writeln!(
            out,
            "{}\n  next: {}",
            printable(&problem.to_string()),
            printable(&directed(&problem.action))
        )?;
    }
    for operation in &report.operations {
        writeln!(out, "info: {}", printable(&operation.message))?;
    }
    Ok(())
}

fn print_records(report: &Report, format: OutputFormat) -> Result<()> {
    let problems = report.problems.iter().map(|finding| ("problem", finding));
    let operations = report.operations.iter().map(|finding| ("info", finding));
    let records = problems
        .chain(operations)
        .map(|(level, finding)| Record::of(finding).with("level", level).renamed("action", "next"));
    print_report(
        format,
        &["level", "kind", "object", "message", "next", "tablets"],
        records,
    )
}

fn count(number: u32, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}
