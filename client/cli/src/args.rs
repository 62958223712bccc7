//! The top-level clap definition: global flags and the list of commands. Each command defines its own arguments.

use crate::commands::{
    access, aggregate, archive, backup, bench, cert, changes, check_put, cluster, completions, count, delete, digest,
    dr, export, get, import, increment, node, peer, profile, put, replication, request, review, rollup, scan, state,
    table, token,
};
use crate::context::Global;
use clap::{Parser, Subcommand};

/// Written by hand, because clap cannot group commands. A test checks that it names each of them.
pub(crate) const HELP: &str = "\
Examples:
  tidemark table create telemetry --family m:type=float64,ttl=90d
  tidemark put telemetry device-17 m:temperature=21.5
  tidemark scan telemetry --prefix device- --since -15m --latest 1

Usage: tidemark COMMAND [OPTIONS]

Data      get, scan, state                   Read rows, or one record for each device
          count, aggregate                   Compute statistics
          put, delete, increment, check-put  Change rows
          import, export, changes, archive   Load or save files; follow or archive changes
Tables    table, rollup, digest              Manage tables, and their statistics by time; hash one
          backup, undo                       Back up and restore; undo deletes
Regions   peer, replication                  Connect regions, and replicate tables
          dr                                 Switch over, fail over, run a drill
          review                             Review rows that replication has set aside
Cluster   cluster, node, request, bench      Check health; manage nodes and requests; measure
Security  cert, token, access                Issue credentials, and grant permissions
Shell     profile, completions               Save connection options; complete commands

tidemark COMMAND --help gives examples and all options, such as --address, --profile and --output.
Exit codes: 0 success, 1 rejected, 2 usage error, 3 unavailable, 4 unknown outcome,
5 partial success, 6 written but not confirmed by a peer region. --version prints the version.";

/// Command-line client for Tidemark, a replicated wide-column time-series store
#[derive(Debug, Parser)]
#[command(name = "tidemark", version, help_template = HELP, max_term_width = 110)]
pub(crate) struct Cli {
    #[command(flatten)]
    pub(crate) global: Global,
    #[command(subcommand)]
    pub(crate) command: Command,
}

/// The commands, in the order of the reference page.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Create, list, describe, alter, rename and drop tables
    #[command(
        subcommand,
        before_help = "\
Examples:
  tidemark table create telemetry --family m:ttl=90d
  tidemark table list"
    )]
    Table(table::Command),
    Put(put::Put),
    Get(get::Get),
    Scan(scan::Scan),
    State(state::State),
    Count(count::Count),
    Aggregate(aggregate::Aggregate),
    Delete(delete::Delete),
    Undo(crate::commands::undo::Undo),
    Increment(increment::Increment),
    CheckPut(check_put::CheckPut),
    Import(Box<import::Import>),
    Export(export::Export),
    Changes(changes::Changes),
    Archive(archive::Archive),
    /// Keep statistics of a table, such as sums, by time and group, in another table
    #[command(
        subcommand,
        before_help = "\
Examples:
  tidemark rollup create telemetry_by_site --from telemetry --every 1h --by meta:site
  tidemark rollup status"
    )]
    Rollup(rollup::Command),
    /// Manage and monitor replication between regions
    #[command(
        subcommand,
        before_help = "\
Examples:
  tidemark replication enable telemetry --peer west
  tidemark replication status"
    )]
    Replication(replication::Command),
    /// Switch tables over to another region, fail over and back, and check that it is safe
    #[command(
        subcommand,
        before_help = "\
Examples:
  tidemark dr status
  tidemark dr switchover telemetry --to west"
    )]
    Dr(dr::Command),
    /// List, export and clear quarantined rows, late writes and salvaged cells
    #[command(
        subcommand,
        before_help = "\
Examples:
  tidemark review list telemetry
  tidemark review export telemetry --kind salvage --to salvage.csv"
    )]
    Review(review::Command),
    /// Back up tables to a directory or an object store, and restore them
    #[command(
        subcommand,
        before_help = "\
Examples:
  tidemark backup create telemetry --to s3://backups/tidemark
  tidemark backup restore --from s3://backups/tidemark --table telemetry_restored"
    )]
    Backup(backup::Command),
    /// Add, list and remove peer regions
    #[command(
        subcommand,
        before_help = "\
Examples:
  tidemark peer add west --addresses west-1:7311,west-2:7311
  tidemark peer list"
    )]
    Peer(peer::Command),
    /// Inspect the region's nodes and tablets
    #[command(
        subcommand,
        before_help = "Examples:\n  tidemark cluster health\n  tidemark cluster status"
    )]
    Cluster(cluster::Command),
    /// List, drain and decommission the region's nodes
    #[command(
        subcommand,
        before_help = "\
Examples:
  tidemark node list
  tidemark node decommission 2 --yes"
    )]
    Node(node::Command),
    /// List and cancel running requests
    #[command(
        subcommand,
        before_help = "Examples:\n  tidemark request list\n  tidemark request cancel 2-65f1c2a7b3e10"
    )]
    Request(request::Command),
    /// Create and inspect TLS certificates
    #[command(
        subcommand,
        before_help = "\
Examples:
  tidemark cert ca --cluster prod
  tidemark cert node --region east --host east-1.example.com
  tidemark cert admin alice"
    )]
    Cert(cert::Command),
    /// Grant, revoke and list permissions
    #[command(
        subcommand,
        before_help = "\
Examples:
  tidemark access grant read,write --to cert:ingest --table telemetry
  tidemark access list"
    )]
    Access(access::Command),
    /// Create, list and revoke API tokens
    #[command(
        subcommand,
        before_help = "\
Examples:
  tidemark token create ingest --grant write:telemetry --expires 90d > ingest.token
  tidemark token list"
    )]
    Token(token::Command),
    /// Save addresses and credentials under a name
    #[command(
        subcommand,
        before_help = "\
Examples:
  tidemark profile set east --address east-1:7311 --ca ca.crt --cert admin-ana.crt
  tidemark profile use east"
    )]
    Profile(profile::Command),
    Digest(digest::Digest),
    Bench(bench::Bench),
    Completions(completions::Completions),
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;

    #[test]
    fn the_help_lists_every_command_on_one_screen() {
        let groups = HELP.split("\n\n").nth(2).unwrap().lines();
        let lists = groups.flat_map(|line| line["Security  ".len()..].split("  ").next());
        let mut listed: Vec<&str> = lists.flat_map(|list| list.split(", ")).collect();
        let cli = Cli::command();
        let mut commands: Vec<&str> = cli.get_subcommands().map(|command| command.get_name()).collect();
        listed.sort_unstable();
        commands.sort_unstable();
        assert_eq!(listed, commands);
        assert!(HELP.lines().count() < 24 && HELP.lines().all(|line| line.len() <= 100));
    }
}
