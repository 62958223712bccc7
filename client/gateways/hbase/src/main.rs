//! The `tidemark-hbase` binary.

use clap::Parser;
use std::process::ExitCode;
use tidemark_hbase::Arguments;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    tidemark_serving::log_to_stderr("info");
    tidemark_hbase::run(arguments).unwrap_or_else(|error| {
        tidemark_serving::say(format_args!("error: {error:#}"));
        ExitCode::FAILURE
    })
}
