//! `tidemark bench`: runs a `tidemark-bench` workload against a cluster and prints its report.

use crate::context::Context;
use crate::failure::{ExitStatus, Failure, Result};
use crate::output::{OutputFormat, print_record};
use clap::Args;
use std::path::PathBuf;
use tidemark_bench::{Target, Workload};
use tidemark_client::ClientError;

/// Benchmark a cluster
///
/// With a numeric --rate the load is open-loop: each operation has a scheduled start time, and its latency is measured
/// from that time. With --rate max the load is closed-loop: each client sends its next operation when the previous one
/// completes or, with a Writer, has been queued. Progress goes to stderr.
#[derive(Debug, Args)]
#[command(before_help = "\
Examples:
  tidemark bench fleet --shape deep --server-pids $(pgrep -d, -x tidemarkd)
  tidemark bench fleet --shape wide --seconds 1200 --peer --region-addresses west-1:7311
  tidemark bench ingest --fresh --devices 2000 --points 100
  tidemark bench ingest --fresh --api both --devices 1000 --seconds 10
  tidemark bench latest --devices 2000 --points 100 --rate 5000 --seconds 30
  tidemark bench ycsb --mix a --server-pids $(pidof -s tidemarkd) --json a.json")]
pub(crate) struct Bench {
    #[command(subcommand)]
    workload: Workload,
    /// Comma-separated process IDs of local servers, to measure their CPU and memory use
    #[arg(long, global = true, value_delimiter = ',')]
    server_pids: Vec<u32>,
    /// HTTP/2 connections per node, 1 to 8
    #[arg(long, global = true, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=8))]
    connections: u8,
    /// Also write the report to this file, as JSON
    #[arg(long, global = true)]
    json: Option<PathBuf>,
}

/// Runs the workload and prints the report. Then fails if any operation failed or returned a wrong result.
pub(crate) async fn run(bench: Bench, context: &Context) -> Result<()> {
    let setting = Target {
        client: context.client_with_connections(usize::from(bench.connections)).await?,
        servers: bench.server_pids,
    };
    let report = bench.workload.run(&setting).await.map_err(failure)?;
    if let Some(path) = &bench.json {
        let text = serde_json::to_string_pretty(&report)
            .map_err(|error| Failure::new(ExitStatus::Rejected, format!("cannot serialize the report: {error}")))?;
        std::fs::write(path, text + "\n").map_err(|error| Failure::from(error).context(&path.display().to_string()))?;
    }
    let fields = report.fields();
    let fields = fields.iter().map(|(name, value)| (name.as_str(), value.clone()));
    // Omit the options from the table: the user just typed them, and they are wider than any terminal.
    let shown = fields.filter(|(name, _)| context.format != OutputFormat::Table || *name != "options");
    print_record(context.format, &shown.collect::<Vec<_>>())?;
    let failed = report.errors + report.wrong;
    if failed > 0 {
        let message = format!(
            "{failed} operations failed or returned wrong results: {}",
            report
                .first_error
                .as_deref()
                .unwrap_or("a read differs from what was written")
        );
        return Err(Failure::new(ExitStatus::Rejected, message).partial());
    }
    Ok(())
}

/// Converts a workload error, preserving the exit code of client errors.
fn failure(error: anyhow::Error) -> Failure {
    match error.downcast::<ClientError>() {
        Ok(error) => error.into(),
        Err(error) => Failure::new(ExitStatus::Rejected, format!("{error:#}")),
    }
}
