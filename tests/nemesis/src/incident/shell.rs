//! Runs the `tidemark` program, and keeps a transcript.

use super::REGIONS;
use crate::progress::Progress;
use anyhow::{Context, Result, ensure};
use serde_json::Value;
use std::fmt::Write;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::{Duration, Instant};
use tokio::process::Command;

/// A command that runs this long has ignored its `--timeout`.
const COMMAND_MAX: Duration = Duration::from_secs(120);
/// How much of a command's stdout the transcript shows.
const LINES_SHOWN: usize = 4;

/// The result of a command.
#[derive(Clone, Debug)]
pub(crate) struct Output {
    pub(crate) code: i32,
    pub(crate) stdout: String,
    pub(crate) stderr: String,
}

impl Output {
    pub(crate) fn is_ok(&self) -> bool {
        self.code == 0
    }

    /// Whether the command was rejected, and so has changed nothing.
    pub(crate) fn is_refused(&self) -> bool {
        matches!(self.code, 1 | 2)
    }

    /// Whether the program lacks the command, as one from `--binaries` may.
    pub(crate) fn is_unknown(&self) -> bool {
        self.stderr.contains("unrecognized subcommand")
    }

    pub(crate) fn records(&self) -> Vec<Value> {
        records(&self.stdout)
    }

    /// The text of the first record's field, or nothing.
    pub(crate) fn field(&self, name: &str) -> Option<String> {
        Some(self.records().first()?[name].as_str()?.to_owned())
    }

    /// The next steps in the error, and in the records of a status.
    pub(crate) fn advice(&self) -> Vec<String> {
        let next = self.stderr.lines().filter_map(|line| line.strip_prefix("next:"));
        let mut texts: Vec<String> = next.map(str::to_owned).collect();
        for record in self.records() {
            let problems = record["problems"].as_array().into_iter().flatten();
            let fields = ["next", "action", "warning"].map(|name| &record[name]);
            texts.extend(
                fields
                    .into_iter()
                    .chain(problems)
                    .filter_map(Value::as_str)
                    .map(str::to_owned),
            );
        }
        texts
    }

    /// The error, for a report.
    pub(crate) fn error(&self) -> String {
        let error = self.stderr.lines().rfind(|line| line.starts_with("error:"));
        error.map_or_else(|| format!("exit code {}", self.code), str::to_owned)
    }
}

/// The objects in JSON lines.
pub(crate) fn records(text: &str) -> Vec<Value> {
    text.lines()
        .filter_map(|line| serde_json::from_str(line).ok())
        .collect()
}

/// The operator's terminal.
#[derive(Debug)]
pub(crate) struct Shell<'a> {
    pub(crate) program: PathBuf,
    /// The working directory.
    pub(crate) dir: PathBuf,
    /// The address of each region.
    pub(crate) addresses: Vec<String>,
    pub(crate) progress: &'a Progress,
    pub(crate) transcript: String,
}

impl Shell<'_> {
    /// Adds a line to the progress and the transcript.
    pub(crate) fn note(&mut self, text: &str) {
        self.progress.log(text);
        let _ = writeln!(self.transcript, "{text}");
    }

    /// Runs a command, and adds it and its output to the transcript.
    pub(crate) async fn run(&mut self, region: usize, line: &str) -> Result<Output> {
        let began = Instant::now();
        let output = self.query(region, line).await?;
        let (name, code, ms) = (REGIONS[region], output.code, began.elapsed().as_millis());
        self.note(&format!("      {name}$ tidemark {line}  # exit {code}, {ms} ms"));
        for line in output.stdout.lines().take(LINES_SHOWN).chain(output.stderr.lines()) {
            let _ = writeln!(self.transcript, "        {line}");
        }
        Ok(output)
    }

    /// Like [`Shell::run`], for a command that must succeed.
    pub(crate) async fn require(&mut self, region: usize, line: &str) -> Result<Output> {
        let output = self.run(region, line).await?;
        ensure!(output.is_ok(), "in {}, {line}: {}", REGIONS[region], output.error());
        Ok(output)
    }

    /// A command that has not been started. Its process is killed when its handle is dropped.
    pub(crate) fn command(&self, region: usize, line: &str) -> Command {
        let mut command = Command::new(&self.program);
        command
            .args(line.split_whitespace())
            .current_dir(&self.dir)
            .env_clear()
            .env("TIDEMARK_ADDRESS", &self.addresses[region])
            .env("TIDEMARK_PROFILES", self.dir.join("profiles.toml"))
            .stdin(Stdio::null())
            .kill_on_drop(true);
        command
    }

    /// Runs a command without a trace in the transcript.
    pub(crate) async fn query(&self, region: usize, line: &str) -> Result<Output> {
        let ended = tokio::time::timeout(COMMAND_MAX, self.command(region, line).output()).await;
        let output = ended.with_context(|| format!("in {}, {line} did not end", REGIONS[region]))??;
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        let code = output.status.code().filter(|_| !stderr.contains("panicked at"));
        Ok(Output {
            code: code.with_context(|| format!("{line} crashed with {}: {stderr}", output.status))?,
            stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
            stderr,
        })
    }
}
