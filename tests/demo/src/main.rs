//! The `tidemark-demo` binary: runs the demo, prints the report, and keeps the logs after a failure.

use anyhow::{Context, Result};
use clap::Parser;
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;
use tidemark_demo::cluster::log_tails;
use tidemark_demo::options::Options;
use tidemark_demo::progress::Progress;
use tidemark_demo::report::Report;
use tidemark_demo::run::run;

/// Log lines to print per node after a failure.
const TAIL_LINES: usize = 8;

#[tokio::main]
async fn main() -> ExitCode {
    let options = Options::parse();
    match run_and_report(&options).await {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            println!("demo: FAILED {}", one_line(&error));
            ExitCode::FAILURE
        }
    }
}

async fn run_and_report(options: &Options) -> Result<bool> {
    let dir = tempfile::Builder::new().prefix("tidemark-demo-").tempdir()?;
    let progress = Arc::new(Progress::new());
    let outcome = tokio::select! {
        outcome = run(options, dir.path(), progress.clone()) => outcome,
        // Dropping the run kills the servers.
        _ = tokio::signal::ctrl_c() => Err(anyhow::anyhow!("interrupted")),
    };
    progress.finish();
    let passed = outcome.as_ref().is_ok_and(|report| report.ok);
    if !passed {
        show_logs(dir.path());
    }
    if options.keep || !passed {
        eprintln!("configurations, logs and data are kept in {}", dir.keep().display());
    }
    print_report(options, &outcome?)?;
    Ok(passed)
}

fn print_report(options: &Options, report: &Report) -> Result<()> {
    if let Some(path) = &options.json {
        let json = serde_json::to_string_pretty(report)?;
        std::fs::write(path, json + "\n").with_context(|| format!("cannot write {}", path.display()))?;
    }
    println!("\nTidemark demo: two regions, three servers each\n{}", report.text());
    println!("{}", report.last_line());
    Ok(())
}

fn show_logs(dir: &Path) {
    for (path, tail) in log_tails(dir, TAIL_LINES)
        .into_iter()
        .filter(|(_, tail)| !tail.is_empty())
    {
        eprintln!("--- last lines of {}\n{tail}", path.display());
    }
}

fn one_line(error: &anyhow::Error) -> String {
    format!("{error:#}").split_whitespace().collect::<Vec<_>>().join(" ")
}
