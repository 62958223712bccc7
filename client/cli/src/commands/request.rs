//! `tidemark request`: lists and cancels the region's running requests.

use crate::context::Context;
use crate::failure::{ExitStatus, Failure, Result};
use crate::output::{Record, print_report};
use clap::Subcommand;
use tidemark_client::RequestList;

/// The `request` subcommands.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// List the running reads, scans, aggregates and write streams, the oldest first
    #[command(before_help = "Examples:\n  tidemark request list")]
    List,
    /// End a request; its caller gets the error REQUEST_CANCELLED
    #[command(before_help = "Examples:\n  tidemark request cancel 2-65f1c2a7b3e10")]
    Cancel {
        /// The request's ID, from the list
        id: String,
    },
}

pub(crate) async fn run(command: Command, context: &Context) -> Result<()> {
    let admin = context.admin().await?;
    match command {
        Command::List => print(&admin.list_requests().await?, context),
        Command::Cancel { id } => {
            admin.cancel_request(&id).await?;
            eprintln!("cancelled {id}");
            Ok(())
        }
    }
}

fn print(list: &RequestList, context: &Context) -> Result<()> {
    let columns = ["id", "method", "table", "principal", "address", "elapsed_ms"];
    print_report(context.format, &columns, list.requests.iter().map(Record::of))?;
    if list.omitted > 0 {
        eprintln!("{} newer requests are not listed", list.omitted);
    }
    if list.silent_nodes.is_empty() {
        return Ok(());
    }
    let nodes: Vec<String> = list.silent_nodes.iter().map(|node| format!("n{node}")).collect();
    let message = format!("the list lacks the requests of {}: no response", nodes.join(", "));
    Err(Failure::new(ExitStatus::Partial, message).hint("tidemark cluster health"))
}
