//! The results on standard output: a line each, which starts with the table's name and a keyword.

use crate::cell::Cell;
use crate::names::TableName;
use anyhow::{Context, Result};
use std::fmt::Display;
use std::io::Write;
use std::process::ExitCode;
use tidemark_base::terminal::printable;

/// Prints a result. Unlike `println!`, it does not panic if the pipe is closed.
pub(crate) fn print(table: &TableName, line: impl Display) -> Result<()> {
    let line = format!("{table}: {line}");
    writeln!(std::io::stdout().lock(), "{}", printable(&line)).context("cannot write to standard output")
}

/// A key as the HBase shell accepts it between double quotes. It has no spaces.
pub(crate) fn escaped(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    for &byte in bytes {
        if byte.is_ascii_graphic() && !b"\\\"#".contains(&byte) {
            text.push(char::from(byte));
        } else {
            text += &format!("\\x{byte:02X}");
        }
    }
    text
}

/// The coordinates of a cell.
pub(crate) fn place(cell: &Cell) -> String {
    let [row, family, qualifier] = [&cell.row, &cell.family, &cell.qualifier].map(|key| escaped(key));
    format!("row={row} column={family}:{qualifier} timestamp={}", cell.timestamp_ms)
}

/// Prints one of two next steps on standard error.
pub(crate) fn conclude(is_success: bool, after_success: &str, after_failure: &str) -> ExitCode {
    if is_success {
        eprintln!("next: {after_success}");
        ExitCode::SUCCESS
    } else {
        eprintln!("next: {after_failure}");
        ExitCode::FAILURE
    }
}
