//! Asks before a command destroys something.

use crate::failure::{ExitStatus, Failure, Result};
use crate::syntax::command_line::command_with;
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
        return Err(Failure::usage(format!("{action} requires confirmation")).hint(command_with(&["--yes"])));
    }
    eprint!("Continue? [y/N] ");
    let mut answer = String::new();
    stdin().read_line(&mut answer)?;
    match answer.trim().to_ascii_lowercase().as_str() {
        "y" | "yes" => Ok(()),
        _ => Err(Failure::new(ExitStatus::Rejected, "cancelled; nothing was changed")),
    }
}
