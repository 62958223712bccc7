//! Messages for the person who runs a command, as opposed to its records.

use std::io::{self, Write};

/// Prints a line to stderr. Unlike `eprintln!` it does not panic if the terminal or the pipe is gone, so that the
/// command can finish its work.
pub(crate) fn say(line: impl std::fmt::Display) {
    let _ = writeln!(io::stderr(), "{line}");
}
