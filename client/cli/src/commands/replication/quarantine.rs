//! `tidemark replication quarantine`: lists and discards replicated rows that this region cannot apply.

use crate::context::Context;
use crate::failure::{Failure, Result};
use crate::output::{OutputFormat, Printer, print_record};
use crate::syntax::bytes::escape;
use crate::syntax::time::{format_duration, format_time};
use clap::{Args, Subcommand};
use serde_json::Value;
use std::time::Duration;

/// The `replication quarantine` subcommands.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    List(List),
    Discard(Discard),
}

/// List quarantined rows with their cause and the suggested action
#[derive(Debug, Args)]
#[command(before_help = "\
Examples:
  tidemark replication quarantine list telemetry
  tidemark replication quarantine list telemetry --peer west --limit 1000 --output json")]
pub(crate) struct List {
    /// Table name
    table: String,
    /// Show only entries from this peer [default: all peers]
    #[arg(long)]
    peer: Option<String>,
    /// Maximum number of entries to show, up to 1000
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=1000))]
    limit: u32,
}

/// Permanently discard quarantined rows; the peer does not resend them, so the regions diverge
#[derive(Debug, Args)]
#[command(before_help = "\
Examples:
  tidemark replication quarantine discard telemetry --peer west --entry 5:2:9:258 --accept-loss
  tidemark replication quarantine discard telemetry --peer west --all --accept-loss")]
pub(crate) struct Discard {
    /// Table name
    table: String,
    /// Peer region that sent the rows
    #[arg(long)]
    peer: String,
    /// ID of an entry to discard, as shown by `list`; repeatable
    #[arg(
        long = "entry",
        value_name = "ID",
        conflicts_with = "all",
        required_unless_present = "all"
    )]
    entries: Vec<String>,
    /// Discard all current entries from this peer
    #[arg(long)]
    all: bool,
    /// Confirm that this region permanently loses the rows
    #[arg(long)]
    accept_loss: bool,
}

pub(crate) async fn run(command: Command, context: &Context) -> Result<()> {
    match command {
        Command::List(list) => list_entries(list, context).await,
        Command::Discard(discard) => discard_entries(discard, context).await,
    }
}

async fn list_entries(list: List, context: &Context) -> Result<()> {
    let admin = context.admin().await?;
    let quarantine = admin
        .list_quarantine(&list.table, list.peer.as_deref(), list.limit)
        .await?;
    let columns = [
        "id",
        "peer",
        "tablet",
        "cause",
        "written",
        age_column(context.format),
        "rows",
        "bytes",
        "sample_rows",
        "action",
    ];
    let mut printer = Printer::stdout(context.format, &columns)?;
    for entry in quarantine.entries {
        let sample: Vec<String> = entry.sample_rows.iter().map(|row| escape(row)).collect();
        printer.push(vec![
            entry.id.into(),
            entry.peer.into(),
            entry.tablet.into(),
            entry.cause.into(),
            match entry.oldest_micros {
                0 => Value::Null,
                micros => format_time(micros).into(),
            },
            age_value(context.format, entry.age_ms),
            entry.rows.into(),
            entry.bytes.into(),
            sample.into(),
            entry.action.into(),
        ])?;
    }
    printer.finish()?;
    if quarantine.more {
        eprintln!("more entries exist; use --limit to show up to 1000");
    }
    Ok(())
}

fn age_column(format: OutputFormat) -> &'static str {
    match format {
        OutputFormat::Table => "age",
        _ => "age_ms",
    }
}

/// A readable duration in tables, and milliseconds in machine-readable formats.
fn age_value(format: OutputFormat, age_ms: u64) -> Value {
    match format {
        OutputFormat::Table => format_duration(Duration::from_secs(age_ms / 1_000)).into(),
        _ => age_ms.into(),
    }
}

async fn discard_entries(discard: Discard, context: &Context) -> Result<()> {
    let Discard {
        table,
        peer,
        entries,
        all,
        accept_loss,
    } = discard;
    if !accept_loss {
        let message = if all {
            format!("all quarantined rows from {peer} in {table}")
        } else {
            format!("{} entries from {peer} in {table}", entries.len())
        };
        return Err(Failure::usage(format!(
            "this region would permanently lose {message}: the peer does not resend them, so the regions would diverge"
        ))
        .hint(format!(
            "check tidemark replication quarantine list {table} --peer {peer}, then rerun with --accept-loss"
        )));
    }
    let admin = context.admin().await?;
    let discarded = admin.discard_quarantine(&table, &peer, &entries, accept_loss).await?;
    eprintln!(
        "discarded {} rows from {peer}; the digests of {table} may now differ between the two regions",
        discarded.rows
    );
    let fields = [
        ("table", table.into()),
        ("peer", peer.into()),
        ("entries", discarded.entries.into()),
        ("rows", discarded.rows.into()),
        ("bytes", discarded.bytes.into()),
    ];
    print_record(context.format, &fields)
}
