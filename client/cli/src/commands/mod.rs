//! Command dispatch. Each submodule defines one command's arguments and help, and a `run` function.

pub(crate) mod access;
pub(crate) mod aggregate;
pub(crate) mod archive;
pub(crate) mod backup;
pub(crate) mod bench;
pub(crate) mod cert;
pub(crate) mod changes;
pub(crate) mod check_put;
pub(crate) mod cluster;
pub(crate) mod completions;
pub(crate) mod count;
pub(crate) mod delete;
pub(crate) mod digest;
pub(crate) mod dr;
pub(crate) mod export;
pub(crate) mod get;
pub(crate) mod health;
pub(crate) mod import;
pub(crate) mod increment;
pub(crate) mod node;
pub(crate) mod peer;
pub(crate) mod profile;
pub(crate) mod put;
pub(crate) mod recover;
pub(crate) mod replication;
pub(crate) mod request;
pub(crate) mod review;
pub(crate) mod rollup;
pub(crate) mod scan;
pub(crate) mod state;
pub(crate) mod table;
pub(crate) mod token;
pub(crate) mod undo;

use crate::args::{Cli, Command};
use crate::context::Context;
use crate::failure::Result;

/// Runs the parsed command.
pub(crate) async fn run(cli: Cli) -> Result<()> {
    let context = Context::new(cli.global);
    let outcome = match cli.command {
        Command::Table(command) => table::run(command, &context).await,
        Command::Put(command) => put::run(command, &context).await,
        Command::Get(command) => get::run(command, &context).await,
        Command::Scan(command) => scan::run(command, &context).await,
        Command::State(command) => state::run(command, &context).await,
        Command::Count(command) => count::run(command, &context).await,
        Command::Aggregate(command) => aggregate::run(command, &context).await,
        Command::Delete(command) => delete::run(command, &context).await,
        Command::Undo(command) => undo::run(command, &context).await,
        Command::Increment(command) => increment::run(command, &context).await,
        Command::CheckPut(command) => check_put::run(command, &context).await,
        Command::Import(command) => import::run(*command, &context).await,
        Command::Export(command) => export::run(command, &context).await,
        Command::Changes(command) => changes::run(command, &context).await,
        Command::Archive(command) => archive::run(command, &context),
        Command::Replication(command) => replication::run(command, &context).await,
        Command::Rollup(command) => rollup::run(command, &context).await,
        Command::Dr(command) => dr::run(command, &context).await,
        Command::Review(command) => review::run(command, &context).await,
        Command::Backup(command) => backup::run(command, &context).await,
        Command::Peer(command) => peer::run(command, &context).await,
        Command::Cluster(command) => cluster::run(command, &context).await,
        Command::Node(command) => node::run(command, &context).await,
        Command::Request(command) => request::run(command, &context).await,
        Command::Cert(command) => cert::run(command, &context).await,
        Command::Access(command) => access::run(command, &context).await,
        Command::Token(command) => token::run(command, &context).await,
        Command::Profile(command) => profile::run(command, &context).await,
        Command::Digest(command) => digest::run(command, &context).await,
        Command::Bench(command) => bench::run(command, &context).await,
        Command::Completions(command) => completions::run(&command),
    };
    context.warn_of_stale_reads();
    outcome
}
