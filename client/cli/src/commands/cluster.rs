//! `tidemark cluster`: the region's health, its nodes and tablets, and the commands for a moved or copied cluster.

use crate::context::Context;
use crate::failure::{Failure, Result};
use crate::output::{Record, print_report};
use crate::syntax::bytes::escape;
use crate::syntax::time::format_duration;
use clap::Subcommand;
use std::time::Duration;
use tidemark_client::ClusterStatus;

/// The `cluster` subcommands.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    Health(super::health::Health),
    /// Show the status of the region's nodes, tablets, load, backups or outage budgets
    #[command(
        before_help = "Examples:\n  tidemark cluster status\n  tidemark cluster status --tablets\n  \
        tidemark cluster status --load\n  tidemark cluster status --backups\n  tidemark cluster status --budgets"
    )]
    Status {
        /// List tablets instead of nodes
        #[arg(long)]
        tablets: bool,
        /// Show the latency, CPU and disk of each node in the last minute; with --tablets, the busiest tablets
        #[arg(long)]
        load: bool,
        /// With --load, list the principals that write the most, and the rows that are written most often
        #[arg(long, requires = "load", conflicts_with = "tablets")]
        writers: bool,
        /// Show the last complete backup of each table
        #[arg(long, conflicts_with_all = ["tablets", "load"])]
        backups: bool,
        /// Show how long a node, a peer or a reader of changes may be away at the current rate of writes
        #[arg(long, conflicts_with_all = ["tablets", "load", "backups"])]
        budgets: bool,
    },
    /// End an upgrade: enable the new release's features, and give up the rollback
    #[command(before_help = "Examples:\n  tidemark cluster finalize\n  tidemark cluster finalize --yes")]
    Finalize {
        /// Confirm that the previous release will no longer start. Without it, the command only checks
        #[arg(long)]
        yes: bool,
    },
    /// Confirm that the cluster has moved to new addresses, which releases its replication links
    #[command(before_help = "Examples:\n  tidemark cluster confirm-move --yes")]
    ConfirmMove {
        /// Confirm that the cluster no longer runs at its old addresses
        #[arg(long)]
        yes: bool,
    },
    /// Continue from the surviving replicas after a majority is lost for good; acknowledged writes may be lost
    #[command(before_help = "Examples:\n  tidemark cluster recover --lost 2,3 --dry-run\n  \
        tidemark cluster recover --lost 2,3 --plan 5f0c2e9a71d4b836\n  \
        tidemark cluster recover --lost 2,3 --yes")]
    Recover(super::recover::Recover),
    /// Make a copy of a cluster independent: remove its links and peers without contacting them
    #[command(before_help = "Examples:\n  tidemark cluster detach --yes")]
    Detach {
        /// Confirm that replication ends for good
        #[arg(long)]
        yes: bool,
    },
}

pub(crate) async fn run(command: Command, context: &Context) -> Result<()> {
    match command {
        Command::Health(health) => health.run(context).await,
        Command::Status { backups: true, .. } => show_backups(context).await,
        Command::Status { budgets: true, .. } => show_budgets(context).await,
        Command::Status {
            load: true,
            tablets,
            writers,
            ..
        } => show_load(tablets, writers, context).await,
        Command::Status { tablets, .. } => show(tablets, context).await,
        Command::Finalize { yes } => finalize(yes, context).await,
        Command::Recover(command) => super::recover::run(command, context).await,
        Command::ConfirmMove { yes: false } => Err(Failure::usage(
            "this lets the cluster write to its peers; a copy would overwrite the original's data there",
        )
        .hint("if it no longer runs at its old addresses: tidemark cluster confirm-move --yes")),
        Command::ConfirmMove { yes: true } => {
            context.admin().await?.confirm_move().await?;
            eprintln!("confirmed the move; in each peer region, run: tidemark peer add NAME --addresses HOST:PORT");
            Ok(())
        }
        Command::Detach { yes: false } => Err(Failure::usage(
            "this ends all replication of the cluster for good; unshipped writes are never shipped",
        )
        .hint("check with tidemark cluster status that this is the copy, then: tidemark cluster detach --yes")),
        Command::Detach { yes: true } => {
            context.admin().await?.detach().await?;
            eprintln!("detached the cluster; it has a new ID and no peers");
            Ok(())
        }
    }
}

async fn finalize(yes: bool, context: &Context) -> Result<()> {
    let outcome = context.admin().await?.finalize(!yes).await?;
    let (region, from, to) = (outcome.region, outcome.from_version, outcome.to_version);
    if from == to {
        eprintln!("nothing to finalize: region {region} has cluster version {to}, the newest that its nodes support");
    } else if yes {
        eprintln!("finalized region {region}: cluster version {from} is now {to}");
    } else {
        let message = format!("this takes region {region} from cluster version {from} to {to}, and cannot be undone");
        return Err(Failure::usage(message).hint("if you will not roll back: tidemark cluster finalize --yes"));
    }
    Ok(())
}

async fn show(tablets: bool, context: &Context) -> Result<()> {
    let status = context.client().await?.admin().cluster_status(tablets).await?;
    let catalog = match status.catalog_leader {
        0 => "the catalog has no leader".to_owned(),
        leader => format!("catalog leader n{leader}"),
    };
    let (region, number, version) = (&status.region, status.region_id, &status.version);
    let formats = status.cluster_version;
    eprintln!("region {region} (r{number}), version {version}, cluster version {formats}, {catalog}");
    if tablets {
        print_tablets(&status, context)
    } else {
        print_nodes(&status, context)
    }
}

async fn show_backups(context: &Context) -> Result<()> {
    let backups = context.admin().await?.backups().await?;
    eprintln!("Backed up? {}", backups.summary);
    let columns = [
        "table",
        "state",
        "age_ms",
        "region",
        "backup",
        "location",
        "unknown_regions",
    ];
    print_report(context.format, &columns, backups.tables.iter().map(Record::of))
}

async fn show_budgets(context: &Context) -> Result<()> {
    let status = context.admin().await?.cluster_status(false).await?;
    if status.budgets.is_empty() {
        eprintln!("No budget is shorter than a year, or the nodes run release 0.2.0, which reports no budgets.");
    }
    let columns = ["absent", "table", "time", "wanted", "short", "node"];
    let records = status.budgets.iter().map(|budget| {
        Record::of(budget)
            .with("time", rounded_time(budget.seconds))
            .with("wanted", budget.wanted_seconds.map(rounded_time))
    });
    print_report(context.format, &columns, records)
}

/// A budget is an estimate, so a long time is rounded down to minutes or hours.
fn rounded_time(seconds: u64) -> String {
    let unit = match seconds {
        ..600 => 1,
        600..36_000 => 60,
        _ => 3_600,
    };
    format_duration(Duration::from_secs(seconds / unit * unit))
}

async fn show_load(tablets: bool, writers: bool, context: &Context) -> Result<()> {
    let load = context.admin().await?.load().await?;
    eprintln!("{}", load.summary);
    for cause in &load.bottlenecks {
        eprintln!("{}: {}\n  next: {}", cause.kind, cause.message, cause.action);
    }
    if writers {
        let columns = ["principal", "table", "row", "rows_written_per_second"];
        let all = load.busiest_principals.iter().chain(&load.busiest_rows);
        return print_report(context.format, &columns, all.map(|writer| Record::of(writer).rounded()));
    }
    for writer in load
        .busiest_principals
        .first()
        .into_iter()
        .chain(load.busiest_rows.first())
    {
        let name = match writer.row.as_str() {
            "" => format!("principal is {}", writer.principal),
            row => format!("row is {row}"),
        };
        let rate = writer.rows_written_per_second;
        eprintln!("The busiest {name}, with {rate:.1} rows a second in {}.", writer.table);
    }
    if tablets {
        let columns = [
            "tablet",
            "table",
            "leader",
            "rows_written_per_second",
            "reads_per_second",
            "write_ms",
        ];
        let records = load.busiest_tablets.iter().map(|tablet| Record::of(tablet).rounded());
        return print_report(context.format, &columns, records);
    }
    let columns = [
        "node",
        "write_p50_ms",
        "write_p99_ms",
        "read_p50_ms",
        "read_p99_ms",
        "sync_p99_ms",
        "cpu_cores",
        "cpu_limit_cores",
        "cpu_throttled_ratio",
    ];
    let records = load.nodes.iter().map(|node| {
        let latencies = node.latencies.unwrap_or_default();
        Record::default()
            .with("node", node.node)
            .with("throttled_writes_per_second", node.throttled_writes_per_second)
            .with_part("write_", latencies.writes.as_ref())
            .with_part("read_", latencies.reads.as_ref())
            .with_part("scan_", latencies.scans.as_ref())
            .with_part("sync_", node.syncs.as_ref())
            .with_part("", node.usage.as_ref())
            .rounded()
    });
    print_report(context.format, &columns, records)
}

fn print_nodes(status: &ClusterStatus, context: &Context) -> Result<()> {
    let columns = [
        "node",
        "address",
        "zone",
        "alive",
        "state",
        "tablets",
        "leaders",
        "disk_used_bytes",
        "disk_free_bytes",
        "version",
        "error",
    ];
    print_report(context.format, &columns, status.nodes.iter().map(Record::of))
}

fn print_tablets(status: &ClusterStatus, context: &Context) -> Result<()> {
    let columns = [
        "tablet",
        "table",
        "start",
        "end",
        "leader",
        "replicas",
        "disk_bytes",
        "operation",
        "error",
    ];
    let records = status.tablets.iter().map(|tablet| {
        Record::of(tablet)
            .with("start", escape(&tablet.start))
            .with("end", tablet.end.as_deref().map(escape))
            .with("leader", Some(tablet.leader).filter(|leader| *leader != 0))
    });
    print_report(context.format, &columns, records)
}
