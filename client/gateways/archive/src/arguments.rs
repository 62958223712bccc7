//! The command line.

use bytesize::ByteSize;
use clap::{Args, Parser, Subcommand, ValueEnum};
use std::net::SocketAddr;
use std::num::NonZeroUsize;
use std::time::Duration;
use tidemark_base::duration::parse_duration;
use tidemark_client::Timestamp;
use tidemark_serving::{Login, Rows, time_arg};

const EXAMPLES: &str = "\
Examples:
  tidemark-archive run telemetry --to az://lake/telemetry --create
  tidemark-archive backfill telemetry --to az://lake/telemetry
  tidemark-archive view --from az://lake/telemetry --dialect duckdb
  tidemark-archive changes telemetry --from -48h --archive az://lake/telemetry
  tidemark-archive maintain az://lake/telemetry";

/// Keeps a Delta table with every change of a Tidemark table, and replays it
#[derive(Parser)]
#[command(name = "tidemark-archive", version, before_help = EXAMPLES)]
pub struct Arguments {
    #[command(subcommand)]
    pub command: Command,
    #[command(flatten, next_help_heading = "Connection")]
    pub login: Login,
}

#[derive(Subcommand)]
pub enum Command {
    /// Archive a table's changes until SIGTERM
    #[command(before_help = "\
Examples:
  tidemark-archive run telemetry --to az://lake/telemetry --create
  tidemark-archive run telemetry --to az://lake/telemetry
  tidemark-archive run telemetry --to az://lake/telemetry --start device-5")]
    Run(Run),
    /// Archive the cells that the table had when its archive began, oldest day first; run it again to continue
    #[command(before_help = "Examples:\n  tidemark-archive backfill telemetry --to az://lake/telemetry --parallel 8")]
    Backfill(Backfill),
    /// Print the SQL of a view that has each reading once, with deletes applied
    #[command(before_help = "Examples:\n  tidemark-archive view --from az://lake/telemetry --dialect duckdb")]
    View(View),
    /// Print the archived changes as JSON lines, and continue with the live ones
    #[command(before_help = "Examples:\n  tidemark-archive changes telemetry --from -48h --archive /srv/archive")]
    Changes(Changes),
    /// Sort each day by row, expire old days, and delete the files that no query needs any more; run it daily
    #[command(before_help = "\
Examples:
  tidemark-archive maintain az://lake/telemetry
  tidemark-archive maintain az://lake/telemetry --expire-after 400d")]
    Maintain(Maintain),
    /// Copy an archive of release 0.2.0 to a new one that is partitioned by the day of the reading
    #[command(before_help = "Examples:\n  tidemark-archive convert --from az://lake/old --to az://lake/telemetry")]
    Convert(Convert),
}

/// What `run` and `backfill` read, and where they write it.
#[derive(Args, Clone)]
pub struct Source {
    /// The table. It needs a change log: tidemark table alter TABLE --changes 6h
    #[arg(env = "TIDEMARK_ARCHIVE_TABLE")]
    pub table: String,
    /// The archive: a directory, or an s3://, az:// or gs:// URL
    #[arg(long, env = "TIDEMARK_ARCHIVE_TO", hide_env_values = true, value_name = "URL")]
    pub to: String,
    /// The time between commits, from 1s to 1h
    #[arg(
        long,
        env = "TIDEMARK_ARCHIVE_INTERVAL",
        value_name = "DURATION",
        default_value = "5m"
    )]
    #[arg(value_parser = interval)]
    pub interval: Duration,
    /// The memory for sorting changes. A full buffer is written to files, which the next commit adds
    #[arg(long, env = "TIDEMARK_ARCHIVE_BUFFER", value_name = "SIZE", default_value = "512MiB")]
    #[arg(value_parser = buffer_bytes)]
    pub buffer: usize,
    #[command(flatten)]
    pub rows: Rows,
}

#[derive(Args)]
pub struct Run {
    #[command(flatten)]
    pub source: Source,
    /// Begin to archive the table, or the selected rows, with the changes from now on. Use it only for the first start
    #[arg(long, env = "TIDEMARK_ARCHIVE_CREATE")]
    pub create: bool,
    /// Serve /metrics, /healthz and /readyz on this address
    #[arg(long, env = "TIDEMARK_ARCHIVE_METRICS_LISTEN", value_name = "IP:PORT")]
    pub metrics_listen: Option<SocketAddr>,
}

#[derive(Args)]
pub struct Backfill {
    #[command(flatten)]
    pub source: Source,
    /// The number of days to archive at a time. Each takes a core and a buffer
    #[arg(long, value_name = "N", default_value = "2")]
    pub parallel: NonZeroUsize,
    /// Go day by day from this time on, or in thirtieths of a TTL below 30 days, and archive all older cells in one
    /// last step [default: the longest TTL before the archive began, or 30 days]
    #[arg(long, value_name = "TIME", allow_hyphen_values = true, value_parser = time_arg)]
    pub daily_from: Option<Timestamp>,
}

#[derive(Args)]
pub struct Maintain {
    /// The archive
    #[arg(env = "TIDEMARK_ARCHIVE_TO", hide_env_values = true, value_name = "URL")]
    pub archive: String,
    /// How long earlier versions of the Delta table stay readable; at least 1h. It must exceed your longest query
    #[arg(long, value_name = "DURATION", default_value = "7d", value_parser = retention)]
    pub retain: Duration,
    /// Remove the days that ended longer ago, with the cells of all families; at least 1d [default: never]
    #[arg(long, env = "TIDEMARK_ARCHIVE_EXPIRE_AFTER", value_name = "DURATION", value_parser = age)]
    pub expire_after: Option<Duration>,
    /// The number of days to sort at a time. Each takes a core, a buffer, and memory for one file
    #[arg(long, env = "TIDEMARK_ARCHIVE_PARALLEL", value_name = "N", default_value = "1")]
    pub parallel: NonZeroUsize,
    /// Begin no further merge after this time, and leave the rest to the next run
    #[arg(
        long,
        env = "TIDEMARK_ARCHIVE_TIME_LIMIT",
        value_name = "DURATION",
        default_value = "20h"
    )]
    #[arg(value_parser = time_limit)]
    pub time_limit: Duration,
    /// The memory for reading the files of a merge
    #[arg(long, value_name = "SIZE", default_value = "512MiB", value_parser = buffer_bytes)]
    pub buffer: usize,
    /// The size of the sorted files
    #[arg(long, value_name = "SIZE", default_value = "256MiB", value_parser = file_bytes)]
    pub file_size: usize,
}

#[derive(Args)]
pub struct Convert {
    /// The archive of release 0.2.0. It is only read
    #[arg(long, value_name = "URL")]
    pub from: String,
    /// An empty location, or that of an interrupted conversion
    #[arg(long, value_name = "URL")]
    pub to: String,
    /// The memory for sorting records
    #[arg(long, value_name = "SIZE", default_value = "512MiB", value_parser = buffer_bytes)]
    pub buffer: usize,
}

#[derive(Args)]
pub struct View {
    /// The archive's URL, as the query engine knows it
    #[arg(long, value_name = "URL")]
    pub from: String,
    /// The query engine
    #[arg(long)]
    pub dialect: Dialect,
    /// The name of the view
    #[arg(long, default_value = "readings")]
    pub name: String,
}

#[derive(Clone, Copy, ValueEnum)]
pub enum Dialect {
    Duckdb,
    Spark,
}

#[derive(Args)]
pub struct Changes {
    /// The table
    pub table: String,
    /// The first commit time: RFC 3339, a date, an offset such as -15m, or a Unix time such as 1709251200s
    #[arg(long, value_name = "TIME", allow_hyphen_values = true, value_parser = time_arg)]
    pub from: Timestamp,
    /// Print only the changes that were committed before this time, and then exit
    #[arg(long, value_name = "TIME", allow_hyphen_values = true, value_parser = time_arg)]
    pub until: Option<Timestamp>,
    /// The table's archive
    #[arg(long, value_name = "URL")]
    pub archive: String,
    #[command(flatten)]
    pub rows: Rows,
}

fn retention(text: &str) -> Result<Duration, &'static str> {
    match parse_duration(text) {
        Some(retention) if retention.as_secs() >= 3_600 => Ok(retention),
        _ => Err("use a duration of at least 1h"),
    }
}

/// The minimum also catches `13m`, which means minutes.
fn age(text: &str) -> Result<Duration, &'static str> {
    match parse_duration(text) {
        Some(age) if age.as_secs() >= 86_400 => Ok(age),
        _ => Err("use a number of days, such as 400d"),
    }
}

fn time_limit(text: &str) -> Result<Duration, &'static str> {
    match parse_duration(text) {
        Some(limit) if (1..=365 * 86_400).contains(&limit.as_secs()) => Ok(limit),
        _ => Err("use a duration from 1s to 365d"),
    }
}

fn file_bytes(text: &str) -> Result<usize, &'static str> {
    match text.parse::<ByteSize>() {
        Ok(size) if (ByteSize::kib(16)..=ByteSize::gib(1)).contains(&size) => Ok(size.as_u64() as usize),
        _ => Err("use a size from 16KiB to 1GiB"),
    }
}

fn interval(text: &str) -> Result<Duration, &'static str> {
    match parse_duration(text) {
        Some(interval) if (1..=3_600).contains(&interval.as_secs()) => Ok(interval),
        _ => Err("use a duration from 1s to 1h"),
    }
}

/// A file is at most as large as the buffer, and object stores take 5 GB in one request.
fn buffer_bytes(text: &str) -> Result<usize, &'static str> {
    match text.parse::<ByteSize>() {
        Ok(size) if (ByteSize::kib(64)..=ByteSize::gib(4)).contains(&size) => Ok(size.as_u64() as usize),
        _ => Err("use a size from 64KiB to 4GiB"),
    }
}
