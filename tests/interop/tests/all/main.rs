//! Checks against other programs. `./x interop NAME` installs the program and runs the module NAME.
// Tests fail by panicking.
#![allow(clippy::unwrap_used)]

mod console;
mod grpcurl;
mod haproxy;
mod hbase;
mod hbase_rate;
mod helm;
mod kafka;
mod kafka_rate;
mod pipeline;
mod prometheus;
mod s3;
mod systemd;

use std::io::Write;

/// Prints a line even if the test passes: libtest captures `println!` but not direct writes.
fn report(line: &str) -> anyhow::Result<()> {
    Ok(writeln!(std::io::stdout(), "{line}")?)
}
