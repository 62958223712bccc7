//! The `tidemark-demo` binary: runs the demo, prints the report, and keeps the logs after a failure.

use anyhow::{Context, Result, ensure};
use clap::Parser;
use std::io::IsTerminal;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use tidemark_demo::cluster::log_tails;
use tidemark_demo::keep::keep;
use tidemark_demo::options::Options;
use tidemark_demo::progress::Progress;
use tidemark_demo::report::Report;
use tidemark_demo::run::run;

/// Log lines to print per node after a failure.
const TAIL_LINES: usize = 8;

#[tokio::main]
async fn main() -> ExitCode {
    let options = Options::parse();
    // In a log, only the client's warnings say why it has left a region or stays away.
    if !std::io::stderr().is_terminal() {
        tracing_subscriber::fmt()
            .with_env_filter("tidemark_client=warn")
            .with_ansi(false)
            .with_writer(std::io::stderr)
            .init();
    }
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
    let temporary = tempfile::Builder::new().prefix("tidemark-demo-").tempdir()?;
    let dir = match &options.dir {
        Some(dir) => empty_directory(dir)?,
        None => temporary.path().to_owned(),
    };
    let progress = Arc::new(Progress::new());
    let outcome = tokio::select! {
        outcome = run(options, &dir, progress.clone()) => outcome,
        // Dropping the run kills the servers.
        _ = tokio::signal::ctrl_c() => Err(anyhow::anyhow!("interrupted")),
    };
    progress.finish();
    let passed = outcome.as_ref().is_ok_and(|(report, _)| report.ok);
    if !passed {
        show_logs(&dir);
        eprintln!("configurations, logs and data are kept in {}", dir.display());
        if options.dir.is_none() {
            drop(temporary.keep());
        }
    }
    let (report, cluster) = outcome?;
    print_report(options, &report)?;
    if options.keep {
        keep(&cluster, options).await?;
    }
    Ok(passed)
}

fn empty_directory(dir: &Path) -> Result<PathBuf> {
    std::fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
    let is_empty = std::fs::read_dir(dir)?.next().is_none();
    ensure!(is_empty, "{} is not empty; give --dir a new directory", dir.display());
    Ok(dir.canonicalize()?)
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
