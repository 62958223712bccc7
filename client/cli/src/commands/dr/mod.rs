//! `tidemark dr`: moves the ownership of replicated tables between regions, and reports whether that is safe.

mod drill;
mod failback;
mod failover;
pub(super) mod mode;
mod status;
mod switchover;
mod tables;
mod witness;

use crate::commands::review::list::{List, list};
use crate::context::Context;
use crate::failure::Result;
use clap::Subcommand;

/// The `dr` subcommands.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    Status(status::Status),
    Switchover(switchover::Switchover),
    Failover(failover::Failover),
    Failback(failback::Failback),
    /// Short for `tidemark review list TABLE --kind late`
    #[command(hide = true)]
    LateWrites {
        table: String,
    },
    Drill(drill::Drill),
    Mode(mode::SetMode),
    Witness(witness::SetWitness),
}

pub(crate) async fn run(command: Command, context: &Context) -> Result<()> {
    match command {
        Command::Status(status) => status::run(status, context).await,
        Command::Switchover(switchover) => switchover::run(switchover, context).await,
        Command::Failover(failover) => failover::run(failover, context).await,
        Command::Failback(failback) => failback::run(failback, context).await,
        Command::LateWrites { table } => list(List::late_writes(table), context).await,
        Command::Drill(drill) => drill::run(drill, context).await,
        Command::Witness(witness) => witness::run(witness, context).await,
        Command::Mode(mode) => mode::run(mode, context).await,
    }
}
