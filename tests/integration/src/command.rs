//! Runs the `tidemark` CLI and captures its output.

use anyhow::{Context, Result, ensure};
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;
use tidemark_harness::world::binary;

/// The `tidemark` CLI, configured with one region's addresses.
#[derive(Clone, Debug)]
pub struct Tidemark {
    binary: PathBuf,
    address: String,
}

/// The result of a CLI command.
#[derive(Clone, Debug)]
pub struct CommandOutput {
    /// Exit code.
    pub code: i32,
    /// Standard output.
    pub stdout: String,
    /// Standard error.
    pub stderr: String,
}

/// Guards against a hanging command.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(120);

impl Tidemark {
    /// Uses this workspace's binary with the given node addresses.
    pub fn new(addresses: &[String]) -> Result<Tidemark> {
        Ok(Tidemark {
            binary: binary("tidemark")?,
            address: addresses.join(","),
        })
    }

    /// The value of `--address`.
    pub fn address(&self) -> &str {
        &self.address
    }

    /// Runs a command to completion.
    pub async fn run<S: AsRef<str>>(&self, arguments: &[S]) -> Result<CommandOutput> {
        let output = tokio::process::Command::new(&self.binary)
            // The developer's own variables and profiles must not reach the tests.
            .env_clear()
            .arg("--address")
            .arg(&self.address)
            .args(arguments.iter().map(AsRef::as_ref))
            .stdin(Stdio::null())
            .kill_on_drop(true)
            .output();
        let output = tokio::time::timeout(COMMAND_TIMEOUT, output)
            .await
            .context("the command timed out")??;
        Ok(CommandOutput {
            code: output.status.code().unwrap_or(-1),
            stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
            stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
        })
    }

    /// Runs a command that must succeed, and returns its standard output.
    pub async fn ok<S: AsRef<str>>(&self, arguments: &[S]) -> Result<String> {
        let output = self.run(arguments).await?;
        let line: Vec<&str> = arguments.iter().map(AsRef::as_ref).collect();
        ensure!(
            output.code == 0,
            "tidemark {} exited with {}: {}{}",
            line.join(" "),
            output.code,
            output.stderr,
            output.stdout
        );
        Ok(output.stdout)
    }

    /// Runs a command that must exit with `code` and print every fragment to standard error.
    pub async fn rejected<S: AsRef<str>>(&self, arguments: &[S], code: i32, fragments: &[&str]) -> Result<()> {
        let output = self.run(arguments).await?;
        let truncated: Vec<&str> = arguments
            .iter()
            .map(|a| &a.as_ref()[..a.as_ref().len().min(80)])
            .collect();
        let line = truncated.join(" ");
        ensure!(
            output.code == code,
            "tidemark {line} exited with {}, not {code}: {}",
            output.code,
            output.stderr
        );
        for fragment in fragments {
            ensure!(
                output.stderr.contains(fragment),
                "tidemark {line} did not print {fragment:?}: {}",
                output.stderr
            );
        }
        Ok(())
    }
}
