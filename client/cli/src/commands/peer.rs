//! `tidemark peer`: registers, lists and removes peer regions.

use crate::context::Context;
use crate::failure::Result;
use crate::output::{Printer, print_record};
use clap::{Args, Subcommand};
use tidemark_client::Peer;

/// The `peer` subcommands.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    Add(Add),
    /// List all peer regions
    #[command(before_help = "Examples:\n  tidemark peer list")]
    List,
    /// Remove a peer region that no table is replicated with, and that holds no grant
    #[command(before_help = "Examples:\n  tidemark peer remove west")]
    Remove {
        /// Peer region name
        name: String,
    },
}

/// Register a peer region, or update its addresses
#[derive(Debug, Args)]
#[command(before_help = "\
Examples:
  tidemark peer add west --addresses west-1:7311,west-2:7311,west-3:7311
  tidemark peer add west --addresses west-1:7311 --region-id 2")]
pub(crate) struct Add {
    /// Name that the peer region is configured with
    name: String,
    /// Comma-separated addresses (host:port) of any of its nodes
    #[arg(long, value_delimiter = ',', required = true)]
    addresses: Vec<String>,
    /// ID that the peer region is configured with; 0 fetches it from the peer
    #[arg(long, value_name = "ID", default_value_t = 0)]
    region_id: u32,
}

pub(crate) async fn run(command: Command, context: &Context) -> Result<()> {
    let admin = context.admin().await?;
    match command {
        Command::Add(add) => {
            let peer = Peer::new(add.name, add.region_id, add.addresses);
            let peer = admin.add_peer(peer).await?;
            let fields = [
                ("peer", peer.name.into()),
                ("region_id", peer.region_id.into()),
                ("addresses", peer.addresses.into()),
            ];
            print_record(context.format, &fields)
        }
        Command::List => {
            let mut printer = Printer::stdout(context.format, &["peer", "region_id", "addresses"])?;
            for peer in admin.list_peers().await? {
                printer.push(vec![peer.name.into(), peer.region_id.into(), peer.addresses.into()])?;
            }
            printer.finish()
        }
        Command::Remove { name } => {
            admin.remove_peer(&name).await?;
            eprintln!("removed peer {name}");
            Ok(())
        }
    }
}
