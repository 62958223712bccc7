//! Runs host commands such as `ip`, `iptables` and `mount`, with a timeout. Errors include the command's stderr.

use anyhow::{Context, Result, ensure};
use std::process::{Command, Output, Stdio};

/// Timeout of each command.
const COMMAND_MAX_SECONDS: &str = "60";

/// Runs a command that must succeed and returns its stdout.
pub fn run(program: &str, arguments: &[&str]) -> Result<String> {
    let output = output(program, arguments)?;
    ensure!(
        output.status.success(),
        "{program} {} ended with {}: {}",
        arguments.join(" "),
        output.status,
        String::from_utf8_lossy(&output.stderr).trim()
    );
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Runs a cleanup command and ignores its failure, so that the remaining cleanup still happens.
pub fn attempt(program: &str, arguments: &[&str]) {
    let _ = output(program, arguments);
}

/// Whether the command can be run and succeeds.
pub fn works(program: &str, arguments: &[&str]) -> bool {
    output(program, arguments).is_ok_and(|o| o.status.success())
}

fn output(program: &str, arguments: &[&str]) -> Result<Output> {
    let execute = || {
        Command::new("timeout")
            .arg(COMMAND_MAX_SECONDS)
            .arg(program)
            .args(arguments)
            .stdin(Stdio::null())
            .output()
            .with_context(|| format!("cannot run {program}"))
    };
    // Mounting is slow and must not block the load's tasks. Outside a runtime this is a plain call.
    tokio::task::block_in_place(execute)
}
