//! The `tidemark-kafka` binary.

use clap::Parser;
use std::io::IsTerminal;
use std::process::ExitCode;
use tidemark_kafka::{Arguments, PublishArguments};
use tracing_subscriber::EnvFilter;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    tracing_subscriber::fmt()
        .with_env_filter(EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new("info")))
        .with_writer(std::io::stderr)
        .with_ansi(std::io::stderr().is_terminal())
        .with_target(false)
        .init();
    // Not a subcommand of clap, because ingest has none and shares flags with it.
    let result = if std::env::args_os().nth(1).is_some_and(|first| first == "publish") {
        tidemark_kafka::publish(PublishArguments::parse_from(std::env::args_os().skip(1)))
    } else {
        tidemark_kafka::serve(Arguments::parse())
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}
