//! The `tidemark-kafka` binary.

use clap::Parser;
use std::process::ExitCode;
use tidemark_kafka::{Arguments, PublishArguments};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    tidemark_serving::log_to_stderr("info");
    // Not a subcommand of clap, because ingest has none and shares flags with it.
    let result = if std::env::args_os().nth(1).is_some_and(|first| first == "publish") {
        tidemark_kafka::publish(PublishArguments::parse_from(std::env::args_os().skip(1)))
    } else {
        tidemark_kafka::serve(Arguments::parse())
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            tidemark_serving::say(format_args!("error: {error:#}"));
            ExitCode::FAILURE
        }
    }
}
