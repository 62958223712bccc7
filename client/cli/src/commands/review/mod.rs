//! `tidemark review`: lists, exports and clears a table's quarantined rows, late writes and salvaged cells.

pub(crate) mod clear;
pub(crate) mod list;
pub(crate) mod record;

use crate::context::Context;
use crate::failure::Result;
use clap::Subcommand;

/// The `review` subcommands.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    List(list::List),
    Export(list::Export),
    Clear(clear::Clear),
}

pub(crate) async fn run(command: Command, context: &Context) -> Result<()> {
    match command {
        Command::List(command) => list::list(command, context).await,
        Command::Export(command) => list::export(command, context).await,
        Command::Clear(command) => clear::run(command, context).await,
    }
}
