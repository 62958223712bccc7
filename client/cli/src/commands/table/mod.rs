//! `tidemark table`: creates, lists, describes, alters, splits, renames and drops tables.

mod alter;
mod columns;
mod erase;
mod scrub;
mod split;

use crate::context::Context;
use crate::failure::{Failure, Result};
use crate::live_region::Need;
use crate::output::{OutputFormat, Printer, print_record};
use crate::syntax::bytes::{escape, unescape};
use crate::syntax::consistency::ConsistencyFlag;
use crate::syntax::family;
use crate::syntax::splits::{SplitFormat, describe_splits, even};
use crate::syntax::time::{duration_arg, format_duration};
use clap::{Args, Subcommand};
use serde_json::Value;
use std::time::Duration;
use tidemark_client::{Family, Precision, TableInfo, TableSpec};

/// How many split points the table format shows.
const SPLIT_POINTS_SHOWN: usize = 16;
const FAMILY: &str = "NAME[:SETTINGS]";

/// The `table` subcommands.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    Create(Create),
    /// List all tables
    #[command(before_help = "Examples:\n  tidemark table list\n  tidemark table list --consistency local")]
    List {
        #[command(flatten)]
        consistency: ConsistencyFlag,
    },
    /// Show a table's schema and split points
    #[command(before_help = "Examples:\n  tidemark table describe telemetry")]
    Describe {
        /// Table name
        table: String,
    },
    Columns(columns::Columns),
    Alter(alter::Alter),
    Scrub(scrub::Scrub),
    Erase(erase::Erase),
    Split(split::Split),
    Rename(Rename),
    Drop(Drop),
}

/// Create a table
#[derive(Debug, Args)]
#[command(
    override_usage = "tidemark table create [OPTIONS] --family <NAME[:SETTINGS]> <TABLE>",
    before_help = "\
Examples:
  tidemark table create telemetry --family m:type=float64,ttl=90d --family meta:type=string
  tidemark table create telemetry --family m:type=float64,type.status=string,type.starts=int64
  tidemark table create telemetry --family m:type=float64 --history 3d --changes 6h
  tidemark table create telemetry --family m --splits 8 --split-prefix device- --split-format decimal
  tidemark table create telemetry --family m --split-at device-5 --split-at sensor-",
    after_help = "\
Without --splits or --split-at, the table starts with one tablet, which splits by itself when it is large or busy. \
Tablets are never merged.

A float64 or int64 family gets layout=series unless it has max-versions=1. Other families get layout=cells."
)]
pub(crate) struct Create {
    /// Table name: a letter or _, followed by letters, digits, _ . or -
    table: String,
    /// Column family and its comma-separated settings; repeatable. Settings: type=float64|int64|bool|string|bytes,
    /// type.QUALIFIER=TYPE, ttl=30d, max-versions=3, compression=lz4|zstd|none, layout=cells|series, block=1h,
    /// auto-types, default
    #[arg(long = "family", value_name = FAMILY, required = true)]
    families: Vec<String>,
    /// Split point: the start key of an additional tablet; repeatable
    #[arg(long, value_name = "KEY", conflicts_with = "splits")]
    split_at: Vec<String>,
    /// Split the key space evenly into this many tablets
    #[arg(long, value_name = "N")]
    splits: Option<u32>,
    /// Prefix that all keys share, for --splits
    #[arg(long, value_name = "TEXT", requires = "splits")]
    split_prefix: Option<String>,
    /// Characters that keys use after the prefix; required with --splits
    #[arg(long, value_enum, requires = "splits")]
    split_format: Option<SplitFormat>,
    /// How far a cell's timestamp may be ahead of the server's clock. Below 1d, a family with max-versions takes at
    /// most 1s, because such a cell would evict later writes [default: 10m]
    #[arg(long, value_name = "DURATION", value_parser = duration_arg)]
    max_future: Option<Duration>,
    /// Precision of the timestamps that the server assigns: us or ms [default: us]
    #[arg(long, value_name = "UNIT", value_parser = precision_arg)]
    precision: Option<Precision>,
    /// Keep deleted and overwritten cells for this long, for --as-of and undo: 1s to 30d, or none [default: 24h with a
    /// series family, otherwise none]
    #[arg(long, value_name = "DURATION", value_parser = limit_arg)]
    history: Option<Limit>,
    /// Keep a log of puts and deletes for this long, for tidemark changes and other readers: 1s to 7d, or none
    /// [default: none]
    #[arg(long, value_name = "DURATION", value_parser = limit_arg)]
    changes: Option<Limit>,
    /// Mark the table as meant for this region only, so that cluster health does not ask you to replicate it
    #[arg(long)]
    local: bool,
    /// Succeed if the table already exists with the same families, and with the settings that you name
    #[arg(long)]
    if_not_exists: bool,
}

/// Give a table another name
#[derive(Debug, Args)]
#[command(
    before_help = "\
Examples:
  tidemark table rename telemetry telemetry_old
  tidemark table rename telemetry_restored telemetry",
    after_help = "\
The table keeps its cells and its backups. The grants on the old name stop applying, and whoever may use the new name \
may use this table. It needs admin on the cluster, and acts in one region. Disable the table's replication first."
)]
pub(crate) struct Rename {
    /// Table name
    table: String,
    /// New name, which must be unused
    new: String,
}

/// Drop a table and all its cells
#[derive(Debug, Args)]
#[command(before_help = "Examples:\n  tidemark table drop telemetry --yes")]
pub(crate) struct Drop {
    /// Table name
    table: String,
    /// Confirm dropping the table
    #[arg(long)]
    yes: bool,
}

pub(crate) async fn run(command: Command, context: &Context) -> Result<()> {
    match command {
        Command::Create(create) => {
            let name = create.table.clone();
            let operation = format!("creating table {name}");
            let spec = spec(create)?;
            if !spec.split_at.is_empty() {
                eprintln!("requesting {}", describe_splits(&spec.split_at));
            }
            let admin = context.live_admin(Need::Schema(&name)).await?;
            let info = admin
                .create_table(spec)
                .await
                .map_err(|e| Failure::from(e).context(&operation))?;
            describe(context, &info)
        }
        Command::List { consistency } => list(context, consistency).await,
        Command::Describe { table } => {
            let info = context.client().await?.admin().get_table(&table).await?;
            describe(context, &info)
        }
        Command::Alter(alter) => describe(context, &alter::run(alter, context).await?),
        Command::Columns(columns) => columns::run(columns, context).await,
        Command::Erase(erase) => erase::run(erase, context).await,
        Command::Scrub(scrub) => scrub::run(scrub, context).await,
        Command::Split(split) => describe(context, &split::run(split, context).await?),
        Command::Rename(Rename { table, new }) => {
            if table == new {
                return Err(Failure::usage(format!("table {table} has that name already")).hint("choose another name"));
            }
            let admin = context.admin().await?;
            let info = admin.rename_table(admin.get_table(&table).await?.id, &new).await?;
            eprintln!(
                "renamed {table} to {new}; grants neither follow the table nor pass to the next {table}, see: \
                 tidemark access list"
            );
            describe(context, &info)
        }
        Command::Drop(drop) => drop_table(drop, context).await,
    }
}

async fn drop_table(drop: Drop, context: &Context) -> Result<()> {
    let table = &drop.table;
    if !drop.yes {
        let message = format!("dropping {table} deletes all its cells, and no history window can undo that");
        return Err(Failure::usage(message).hint(format!("tidemark table drop {table} --yes")));
    }
    let admin = context.admin().await?;
    let info = admin.get_table(table).await?;
    if let Some(window) = info.history_window.filter(|_| info.peers.is_empty()) {
        eprintln!(
            "dropping {table} cannot be undone, and neither can the deletes and overwrites of the last {}",
            format_duration(window)
        );
    }
    let grants = admin.drop_table(table).await?;
    eprintln!("dropped {table}");
    if grants.revoked > 0 {
        eprintln!("grants on it that have ended in this region: {}", grants.revoked);
    }
    if grants.kept > 0 {
        eprintln!(
            "warning: until the upgrade is finalized, {} grants on {table} remain; revoke them: tidemark access list",
            grants.kept
        );
    }
    Ok(())
}

fn spec(create: Create) -> Result<TableSpec> {
    let split_at = match create.splits {
        Some(tablets) => {
            let prefix = unescape(create.split_prefix.as_deref().unwrap_or_default())?;
            // There is no default: with the wrong format, all rows would land in one tablet.
            let format = create.split_format.ok_or_else(|| {
                Failure::usage("--splits requires the format of the keys after the prefix")
                    .hint("add --split-format decimal (fixed-width numbers), hex (hashes, UUIDs), printable or bytes")
            })?;
            even(tablets, &prefix, format)?
        }
        None => create
            .split_at
            .iter()
            .map(|key| unescape(key))
            .collect::<Result<Vec<_>>>()?,
    };
    if split_at.windows(2).any(|pair| pair[0] >= pair[1]) {
        return Err(Failure::usage(
            "--split-at keys must be distinct and in ascending order",
        ));
    }
    let mut spec = TableSpec::new(create.table, families(&create.families)?)
        .split_at(split_at)
        .max_future(create.max_future)
        .precision(create.precision)
        .local(create.local)
        .if_not_exists(create.if_not_exists);
    spec.history = create.history.map(|length| length.0);
    spec.changes = create.changes.map(|length| length.0);
    Ok(spec)
}

/// A duration, or `none`.
#[derive(Clone, Copy, Debug)]
struct Limit(Option<Duration>);

fn limit_arg(text: &str) -> std::result::Result<Limit, String> {
    match text {
        "none" => Ok(Limit(None)),
        _ => duration_arg(text).map(|limit| Limit(Some(limit))),
    }
}

fn precision_arg(text: &str) -> std::result::Result<Precision, String> {
    text.parse().map_err(|_| "use us or ms".to_owned())
}

fn families(texts: &[String]) -> Result<Vec<Family>> {
    texts.iter().map(|text| family::parse(text)).collect()
}

async fn list(context: &Context, consistency: ConsistencyFlag) -> Result<()> {
    let admin = context.client().await?.admin();
    let tables = admin.list_tables_with(consistency.announce()).await?;
    let mut printer = Printer::stdout(context.format, &["table", "families", "tablets", "peers"])?;
    for table in tables {
        let families: Vec<String> = table.families.iter().map(family::format).collect();
        printer.push(vec![
            table.name.into(),
            families.into(),
            table.tablets.into(),
            table.peers.into(),
        ])?;
    }
    printer.finish()
}

fn describe(context: &Context, table: &TableInfo) -> Result<()> {
    let state = match table.restore {
        Some(_) => "restoring".to_owned(),
        None => table.state.to_string(),
    };
    let families: Vec<String> = table.families.iter().map(family::format).collect();
    let on_max_rpo = table
        .max_rpo
        .map(|_| if table.rpo_throttle { "throttle" } else { "alert" });
    let ownership = table.ownership.as_ref();
    let fields: &[(&str, Value)] = &[
        ("table", table.name.as_str().into()),
        ("families", families.into()),
        ("tablets", table.tablets.into()),
        ("split_at", split_points(context.format, &table.split_at).into()),
        ("max_future", format_duration(table.max_future).into()),
        ("precision", table.precision.to_string().into()),
        ("max_rpo", table.max_rpo.map(format_duration).into()),
        ("on_max_rpo", on_max_rpo.into()),
        ("revision", table.revision.into()),
        ("peers", table.peers.clone().into()),
        ("local", table.is_local.into()),
        ("mode", ownership.map(|ownership| ownership.mode.to_string()).into()),
        ("owner", ownership.map(|ownership| ownership.owner.as_str()).into()),
        ("state", state.into()),
        ("restore", table.restore.as_ref().map(restore_state).into()),
        ("rollup", table.rollup.as_ref().map(ToString::to_string).into()),
        ("rollups", table.rollups.clone().into()),
        ("changes", table.changes_window.map(format_duration).into()),
        ("history", table.history_window.map(format_duration).into()),
        ("history_id", table.history.as_str().into()),
    ];
    print_record(context.format, fields)
}

fn restore_state(restore: &tidemark_base::Restore) -> String {
    match restore.loaded_from_micros {
        None => "unfinished".to_owned(),
        Some(i64::MIN) => "unfinished; all is loaded".to_owned(),
        Some(from) => format!(
            "unfinished; complete from {} on",
            crate::syntax::time::format_time(from)
        ),
    }
}

fn split_points(format: OutputFormat, keys: &[Vec<u8>]) -> Vec<String> {
    let mut shown: Vec<String> = keys.iter().map(|key| escape(key)).collect();
    if format == OutputFormat::Table && shown.len() > SPLIT_POINTS_SHOWN {
        shown.truncate(SPLIT_POINTS_SHOWN);
        shown.push(format!("and {} more", keys.len() - SPLIT_POINTS_SHOWN));
    }
    shown
}
