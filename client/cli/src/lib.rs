//! The `tidemark` command-line client.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `advice` | Adding the connection flags to suggested commands |
//! | `args` | The top-level clap definition |
//! | `commands` | One module per command: arguments, help and implementation |
//! | `confirm` | Asking before a command destroys something |
//! | `context` | Global flags, and connecting the client |
//! | `connection`, `profiles` | Addresses and credentials from flags, the environment and the profiles file |
//! | `live_region` | Choosing a region for the commands that must work while one is lost |
//! | `syntax` | Parsing and formatting of bytes, times, families, selections and split points |
//! | `output`, `stderr` | Table, JSON and CSV output; messages beside it |
//! | `listing` | Streaming cells to the output of `get`, `scan` and `export` |
//! | `wide` | Reading rows by timestamp in bounded memory |
//! | `peer_wait` | The `--wait-for-peer` flag |
//! | `failure` | Error reports and exit codes |
//!
//! The crate reaches servers only through `tidemark-client`, never through gRPC directly. Data goes to stdout; progress
//! and errors go to stderr.
//!
//! To add a command, add a module to `commands`, a variant to `args::Command` and its name to `args::HELP`. Then run
//! `./x docs` to regenerate docs/reference/cli.md.

// It comes first, because its macro applies only to the modules that follow.
#[macro_use]
mod stderr;

mod advice;
mod args;
mod columns;
mod commands;
mod confirm;
mod connection;
mod context;
mod failure;
mod listing;
mod live_region;
mod output;
mod peer_wait;
mod profiles;
#[cfg(test)]
mod reference;
mod signals;
mod syntax;
mod wide;

use clap::Parser;
use std::process::ExitCode;

fn has_secret_argument() -> bool {
    // A connection string of Tidemark has a query, but no secret.
    let may_hold_secret = |text: &str| !text.contains("tidemark://") && tidemark_parquet::may_hold_secret(text);
    std::env::args_os().any(|argument| may_hold_secret(&argument.to_string_lossy()))
}

/// Parses the process's arguments, runs the command and returns its exit code.
pub fn main() -> ExitCode {
    let cli = match args::Cli::try_parse() {
        Ok(cli) => cli,
        Err(error) if error.use_stderr() && has_secret_argument() => {
            let message = "the arguments are invalid, and are not shown because one of them may contain a secret";
            let hint = "put credentials into the environment, and see the command's --help";
            return failure::Failure::usage(message).hint(hint).report();
        }
        // clap repeats an invalid argument as it is, and a script may have taken that argument from a device.
        Err(error) if error.use_stderr() => {
            stderr::say(error.to_string().trim_end());
            return ExitCode::from(failure::ExitStatus::Usage as u8);
        }
        Err(error) => error.exit(),
    };
    let runtime = match tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
    {
        Ok(runtime) => runtime,
        Err(error) => return failure::Failure::from(error).report(),
    };
    match runtime.block_on(commands::run(cli)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => failure.report(),
    }
}
