//! `tidemark completions`: generates shell completion scripts.

use crate::args::Cli;
use crate::failure::Result;
use clap::{Args, CommandFactory};
use std::io::Write;

/// Print a shell completion script
#[derive(Debug, Args)]
#[command(before_help = "\
Examples:
  tidemark completions bash > /etc/bash_completion.d/tidemark
  tidemark completions fish > ~/.config/fish/completions/tidemark.fish")]
pub(crate) struct Completions {
    /// Shell to generate the script for
    shell: clap_complete::Shell,
}

pub(crate) fn run(completions: &Completions) -> Result<()> {
    let mut script = Vec::new();
    clap_complete::generate(completions.shell, &mut Cli::command(), "tidemark", &mut script);
    std::io::stdout().write_all(&script)?;
    Ok(())
}
