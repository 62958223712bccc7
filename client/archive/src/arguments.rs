//! The command line.

use bytesize::ByteSize;
use clap::{Args, Parser, Subcommand, ValueEnum};
use jiff::civil::{Date, DateTime};
use jiff::tz::TimeZone;
use std::net::SocketAddr;
use std::time::Duration;
use tidemark_client::Timestamp;
use tidemark_serving::Login;

const EXAMPLES: &str = "\
Examples:
  tidemark-archive run telemetry --to az://lake/telemetry
  tidemark-archive view --from az://lake/telemetry --dialect duckdb
  tidemark-archive changes telemetry --from -48h --archive az://lake/telemetry
  tidemark-archive load --from az://lake/telemetry --day 2026-03-01 --into replay";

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
    /// Archive a table's cells, and then its changes, until SIGTERM
    #[command(before_help = "Examples:\n  tidemark-archive run telemetry --to az://lake/telemetry")]
    Run(Run),
    /// Print the SQL of a view that has each reading once, with deletes applied
    #[command(before_help = "Examples:\n  tidemark-archive view --from az://lake/telemetry --dialect duckdb")]
    View(View),
    /// Print the archived changes as JSON lines, and continue with the live ones
    #[command(before_help = "Examples:\n  tidemark-archive changes telemetry --from -48h --archive /srv/archive")]
    Changes(Changes),
    /// Write the archived readings of one day to a table
    #[command(before_help = "Examples:\n  tidemark-archive load --from /srv/archive --day 2026-03-01 --into replay")]
    Load(Load),
}

#[derive(Args)]
pub struct Run {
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
    /// Serve /metrics, /healthz and /readyz on this address
    #[arg(long, env = "TIDEMARK_ARCHIVE_METRICS_LISTEN", value_name = "IP:PORT")]
    pub metrics_listen: Option<SocketAddr>,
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
    #[arg(long, value_name = "TIME", allow_hyphen_values = true, value_parser = time)]
    pub from: Timestamp,
    /// Print only the changes that were committed before this time, and then exit
    #[arg(long, value_name = "TIME", allow_hyphen_values = true, value_parser = time)]
    pub until: Option<Timestamp>,
    /// The table's archive
    #[arg(long, value_name = "URL")]
    pub archive: String,
}

#[derive(Args)]
pub struct Load {
    /// The archive
    #[arg(long, value_name = "URL")]
    pub from: String,
    /// The day of the readings' timestamps, in UTC
    #[arg(long, value_name = "DATE")]
    pub day: Date,
    /// An existing table with the same families
    #[arg(long, value_name = "TABLE")]
    pub into: String,
    /// The memory for readings. A day that needs more is loaded in several ranges of timestamps
    #[arg(long, value_name = "SIZE", default_value = "512MiB", value_parser = buffer_bytes)]
    pub buffer: usize,
}

fn interval(text: &str) -> Result<Duration, &'static str> {
    match humantime::parse_duration(text) {
        Ok(interval) if (1..=3_600).contains(&interval.as_secs()) => Ok(interval),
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

fn time(text: &str) -> Result<Timestamp, &'static str> {
    let time = relative_time(text)
        .or_else(|| unix_time(text))
        .or_else(|| calendar_time(text));
    time.ok_or("use RFC 3339 (2013-12-02T21:15:00Z), -15m, now, or a Unix time with its unit (1709251200s)")
}

fn relative_time(text: &str) -> Option<Timestamp> {
    match text.split_at_checked(1)? {
        ("n", "ow") => Some(Timestamp::now()),
        ("-", offset) => Some(Timestamp::now() - humantime::parse_duration(offset).ok()?),
        ("+", offset) => Some(Timestamp::now() + humantime::parse_duration(offset).ok()?),
        _ => None,
    }
}

/// As in `tidemark`, a time outside 1980 to 2199 needs an `@`, because `15s` usually means `-15s`.
fn unix_time(text: &str) -> Option<Timestamp> {
    let since_epoch = text.strip_prefix('@').unwrap_or(text);
    let micros = i64::try_from(humantime::parse_duration(since_epoch).ok()?.as_micros()).ok()?;
    let is_plausible = (315_532_800..7_258_118_400).contains(&(micros / 1_000_000));
    (is_plausible || since_epoch != text).then_some(Timestamp::from_micros(micros))
}

fn calendar_time(text: &str) -> Option<Timestamp> {
    let in_utc = |_| TimeZone::UTC.to_timestamp(text.parse::<DateTime>()?);
    let time = text.parse::<jiff::Timestamp>().or_else(in_utc).ok()?;
    Some(Timestamp::from_micros(time.as_microsecond()))
}
