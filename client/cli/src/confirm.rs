//! Asks before a command destroys something.

use crate::failure::{ExitStatus, Failure, Result};
use std::ffi::OsString;
use std::io::{IsTerminal, stderr, stdin};

/// Prints the `consequences` of `action`, such as `dropping family m`, and returns if it may proceed: with `--yes`, or
/// if the user agrees on a terminal. A script is never asked, because it would hang.
pub(crate) fn confirm(action: &str, consequences: &[String], yes: bool) -> Result<()> {
    if !consequences.is_empty() {
        eprintln!("{action}:");
        for consequence in consequences {
            eprintln!("  - {consequence}");
        }
    }
    if yes {
        return Ok(());
    }
    if !(stdin().is_terminal() && stderr().is_terminal()) {
        return Err(
            Failure::usage(format!("{action} requires confirmation")).hint(with_yes(std::env::args_os().skip(1)))
        );
    }
    eprint!("Continue? [y/N] ");
    let mut answer = String::new();
    stdin().read_line(&mut answer)?;
    match answer.trim().to_ascii_lowercase().as_str() {
        "y" | "yes" => Ok(()),
        _ => Err(Failure::new(ExitStatus::Rejected, "cancelled; nothing was changed")),
    }
}

/// The command line with these arguments and `--yes`, quoted for a shell. It keeps `--address`, which picks the region.
fn with_yes(arguments: impl Iterator<Item = OsString>) -> String {
    let quoted = arguments.map(|argument| quote(&argument.to_string_lossy()));
    format!("tidemark {} --yes", quoted.collect::<Vec<_>>().join(" "))
}

/// An argument as a shell needs it.
pub(crate) fn quote(text: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_.,:=/".contains(c);
    if !text.is_empty() && text.chars().all(is_plain) {
        text.to_owned()
    } else {
        format!("'{}'", text.replace('\'', "'\\''"))
    }
}
