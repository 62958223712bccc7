//! `tidemarkd`: reads settings, then serves until it is told to stop.

use clap::Parser;
use std::process::ExitCode;
use tidemark_node::config::args::{Cli, Command, ConfigAction};
use tidemark_node::{config::check, serve};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    let cli = Cli::parse();
    let outcome = match cli.command {
        Some(Command::Config {
            action: ConfigAction::Check,
        }) => check::check(&cli.options),
        None => serve::run(&cli.options),
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            // Settings and start-up errors go to a person at a terminal or in a unit's journal.
            eprintln!("tidemarkd: {error:#}");
            ExitCode::FAILURE
        }
    }
}
