//! The entry point of `tidemarkd`: runs the server or a subcommand.

mod system;

use clap::Parser;
use std::process::ExitCode;
use tidemark_base::terminal::printable;
use tidemark_node::config::args::{Cli, Command, ConfigAction};
use tidemark_node::identity::Excluded;
use tidemark_node::{config::check, serve};

fn main() -> ExitCode {
    system::limit_free_memory();
    tidemark_node::memory::set_page_releaser(system::release_free_pages);
    let cli = Cli::parse();
    let outcome = match cli.command {
        Some(Command::Config {
            action: ConfigAction::Check,
        }) => check::check(&cli.options),
        None => serve::run(&cli.options, system::exit_now),
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            // Logging may not be set up yet, so print settings and startup errors directly.
            eprintln!("tidemarkd: {}", printable(&format!("{error:#}")));
            if error.is::<Excluded>() {
                ExitCode::from(Excluded::EXIT_STATUS)
            } else {
                ExitCode::FAILURE
            }
        }
    }
}
