//! Messages for the person who runs a command, as opposed to its records.

use crate::advice::directed;
use std::io::{self, Write};
use tidemark_base::terminal::printable;

/// Replaces the standard macro in this crate, so that no message can bypass [`say`].
macro_rules! eprintln {
    ($($arguments:tt)+) => {{
        $crate::stderr::say(format_args!($($arguments)+));
    }};
}

/// Prints a message to stderr, with its control characters escaped and its commands [`directed`]. It does not panic if
/// the terminal or the pipe is gone, so that the command can finish its work.
pub(crate) fn say(message: impl std::fmt::Display) {
    let _ = writeln!(io::stderr(), "{}", printable(&directed(&message.to_string())));
}
