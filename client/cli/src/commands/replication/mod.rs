//! `tidemark replication`: starts, repairs, stops and monitors the replication of tables with peer regions.

mod all;
mod disable;
mod link;
mod progress;
mod sync;
mod verify;

use crate::context::Context;
use crate::failure::{ExitStatus, Failure, Result};
use crate::output::{OutputFormat, Printer, Record, print_record, print_report};
use crate::syntax::time::duration_arg;
use clap::{Args, Subcommand};
use futures::StreamExt;
use serde_json::Value;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};
use tidemark_client::{Admin, ClientError, Consistency, ErrorKind, LinkStatus, Ownership, StreamState};

/// The default timeout of `wait`.
const WAIT: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(200);
/// The least time that `wait` gives a status request, which takes a second or more while a node is down.
const LAST_POLL: Duration = Duration::from_secs(3);
/// How many tables `wait --all` polls at the same time.
const WAITS_MAX: usize = 16;
/// The fields of a link that fit in a table, among them the watermark that operators compare with the time of an
/// outage.
const COLUMNS: [&str; 8] = [
    "table",
    "peer",
    "owner",
    "state",
    "lag_ms",
    "backlog_bytes",
    "rpo_ms",
    "complete_through",
];

/// The `replication` subcommands.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    Enable(sync::Enable),
    Resync(sync::Resync),
    Set(sync::Set),
    Disable(disable::Disable),
    /// Pause shipping to the peer; new writes are retained until shipping resumes
    #[command(before_help = "Examples:\n  tidemark replication pause telemetry --peer west")]
    Pause(Link),
    /// Resume shipping to the peer
    #[command(before_help = "Examples:\n  tidemark replication resume telemetry --peer west")]
    Resume(Link),
    Status(Status),
    Wait(Wait),
    Verify(verify::Verify),
}

/// The arguments that identify a replication link.
#[derive(Debug, Args)]
pub(crate) struct Link {
    /// Table name
    table: String,
    /// Peer region name; optional if there is only one
    #[arg(long)]
    peer: Option<String>,
}

/// Show the state, lag and backlog of replication links
#[derive(Debug, Args)]
#[command(before_help = "\
Examples:
  tidemark replication status
  tidemark replication status telemetry --tablets")]
pub(crate) struct Status {
    /// Table name [default: all replicated tables]
    table: Option<String>,
    /// Show one record per tablet
    #[arg(long)]
    tablets: bool,
}

/// Wait until the peers have every earlier write and have caught up; exit with code 3 on timeout
#[derive(Debug, Args)]
#[command(before_help = "\
Examples:
  tidemark replication wait telemetry
  tidemark replication wait --all --max-lag 0ms    # after stopping the writers
  tidemark replication wait telemetry --peer west --max-lag 250ms --timeout 5m")]
pub(crate) struct Wait {
    /// Table name
    #[arg(required_unless_present = "all")]
    table: Option<String>,
    /// Wait for all replicated tables
    #[arg(long, conflicts_with = "table")]
    all: bool,
    /// Wait only for this peer [default: all peers]
    #[arg(long)]
    peer: Option<String>,
    /// Maximum lag that counts as caught up
    #[arg(long, default_value = "1s", value_parser = duration_arg)]
    max_lag: Duration,
}

pub(crate) async fn run(command: Command, context: &Context) -> Result<()> {
    match command {
        Command::Enable(enable) => sync::enable(enable, context).await,
        Command::Resync(resync) => sync::resync(resync, context).await,
        Command::Set(set) => sync::set(set, context).await,
        Command::Disable(disable) => disable::run(disable, context).await,
        Command::Pause(link) => pause(link, context).await,
        Command::Resume(link) => resume(link, context).await,
        Command::Status(status) => show(status, context).await,
        Command::Wait(wait) => wait_for_tables(wait, context).await,
        Command::Verify(verify) => verify::run(verify, context).await,
    }
}

async fn pause(link: Link, context: &Context) -> Result<()> {
    let admin = context.admin().await?;
    let (table, peer) = (&link.table, resolve_peer(&admin, &link, true).await?);
    admin.pause_replication(table, &peer).await?;
    eprintln!("paused replication of {table} to {peer}; resume with: tidemark replication resume {table}");
    Ok(())
}

async fn resume(link: Link, context: &Context) -> Result<()> {
    let admin = context.admin().await?;
    let peer = resolve_peer(&admin, &link, true).await?;
    admin.resume_replication(&link.table, &peer).await?;
    eprintln!("resumed replication of {} to {peer}", link.table);
    Ok(())
}

/// Prints each distinct warning on stderr.
fn print_warnings<'a>(warnings: impl IntoIterator<Item = &'a String>) {
    let distinct: BTreeSet<&String> = warnings.into_iter().filter(|warning| !warning.is_empty()).collect();
    for warning in distinct {
        eprintln!("warning: {warning}");
    }
}

/// The peer given by `--peer`, or else the only peer of the table (if `of_table`) or of the region.
async fn resolve_peer(admin: &Admin, link: &Link, of_table: bool) -> Result<String> {
    if let Some(peer) = &link.peer {
        return Ok(peer.clone());
    }
    let mut peers = if of_table {
        admin.get_table(&link.table).await?.peers
    } else {
        admin.list_peers().await?.into_iter().map(|peer| peer.name).collect()
    };
    match (peers.pop(), peers.is_empty()) {
        (Some(peer), true) => Ok(peer),
        (None, _) if of_table => Err(
            Failure::new(ExitStatus::Rejected, format!("{} is not replicated", link.table))
                .hint(format!("tidemark replication enable {} --peer NAME", link.table)),
        ),
        (None, _) => Err(Failure::new(ExitStatus::Rejected, "this region has no peers")
            .hint("tidemark peer add NAME --addresses host:port,…")),
        (Some(_), false) => {
            Err(Failure::usage("there are several peers; choose one with --peer").hint("tidemark peer list"))
        }
    }
}

async fn show(status: Status, context: &Context) -> Result<()> {
    let admin = context.admin().await?;
    let links = admin
        .replication_status(status.table.as_deref(), status.tablets)
        .await?;
    if status.tablets {
        return show_tablets(&links, context);
    }
    let tables = admin.list_tables_with(Consistency::Local).await?;
    let records = links.iter().map(|link| {
        let table = tables.iter().find(|table| table.name == link.table);
        record(context.format, link, table.and_then(|table| table.ownership.as_ref()))
    });
    print_report(context.format, &COLUMNS, records)?;
    let notes: Vec<(String, Value)> = links.iter().flat_map(notes).collect();
    if context.format == OutputFormat::Table && !notes.is_empty() {
        println!();
        print_record(
            context.format,
            &notes
                .iter()
                .map(|(link, note)| (&link[..], note.clone()))
                .collect::<Vec<_>>(),
        )?;
    }
    Ok(())
}

/// What the table format says about a link in words, below the table.
fn notes(link: &LinkStatus) -> Vec<(String, Value)> {
    let texts = [
        ("cause", link.cause.clone()),
        ("next step", link.action.clone()),
        ("warning", link.warning.clone()),
        (
            "the copy waits for",
            link.sync
                .as_ref()
                .map(|sync| sync.waiting_for.join(", "))
                .unwrap_or_default(),
        ),
        (
            "rows in quarantine",
            Some(link.rows_quarantined)
                .filter(|rows| *rows > 0)
                .map(|rows| rows.to_string())
                .unwrap_or_default(),
        ),
        (
            "incomplete",
            if link.incomplete {
                "this region may lack data"
            } else {
                ""
            }
            .to_owned(),
        ),
    ];
    let given = texts.into_iter().filter(|(_, text)| !text.is_empty());
    given
        .map(|(what, text)| {
            (
                format!("{} with {}", link.table, link.peer),
                format!("{what}: {text}").into(),
            )
        })
        .collect()
}

/// The output fields of a link: those of the message, the table's owner, and the sync round as `copy_*`.
fn record(format: OutputFormat, link: &LinkStatus, ownership: Option<&Ownership>) -> Record {
    let sync = link.sync.as_ref();
    Record::of(link)
        .without("streams")
        .with("mode", ownership.map(|ownership| ownership.mode.to_string()))
        .with("owner", ownership.map(|ownership| ownership.owner.as_str()))
        .with("lag_ms", lag_value(format, link.lag_ms, link.lag_exact))
        .with("rpo_ms", lag_value(format, link.rpo_ms, link.rpo_exact))
        .without("sync")
        .with_part("copy_", sync)
        .with("copy_percent", sync.map(|sync| sync.fraction_ppm / 10_000))
        .with("copy_waiting_for", sync.map(|sync| sync.waiting_for.join(", ")))
}

fn show_tablets(links: &[LinkStatus], context: &Context) -> Result<()> {
    let columns = [
        "table",
        "peer",
        "tablet",
        "state",
        "lag_ms",
        "lag_exact",
        "backlog_records",
        "backlog_bytes",
        "cause",
    ];
    let streams = links.iter().flat_map(|link| &link.streams);
    let records = streams
        .map(|stream| Record::of(stream).with("lag_ms", lag_value(context.format, stream.lag_ms, stream.lag_exact)));
    print_report(context.format, &columns, records)
}

/// Formats a lag. Tables mark an upper bound with `<=`. Other formats keep the number and rely on the `_exact` field.
fn lag_value(format: OutputFormat, ms: u64, exact: bool) -> Value {
    match (format, exact) {
        (OutputFormat::Table, false) => format!("<= {ms}").into(),
        _ => ms.into(),
    }
}

/// Formats a lag for an error message.
fn describe_lag(ms: u64, exact: bool) -> String {
    if exact {
        format!("{ms} ms")
    } else {
        format!("at most {ms} ms")
    }
}

fn is_transient(error: &ClientError) -> bool {
    error.kind().is_retryable() || matches!(error.kind(), ErrorKind::DeadlineExceeded | ErrorKind::UnknownOutcome)
}

/// Whether the peer is within `max_lag` and has every write made before the wait began, `waited` before the request.
fn has_arrived(link: &LinkStatus, max_lag: Duration, waited: Duration) -> bool {
    link.has_caught_up(max_lag.min(waited))
}

/// An expired link never catches up by itself.
fn fail_if_expired(links: &[LinkStatus]) -> Result<()> {
    let Some(link) = links.iter().find(|link| link.state() == StreamState::Expired) else {
        return Ok(());
    };
    let message = format!(
        "the link of {} with {} has expired: {}",
        link.table, link.peer, link.cause
    );
    Err(Failure::new(ExitStatus::Rejected, message).hint(link.action.as_str()))
}

async fn wait_for_tables(wait: Wait, context: &Context) -> Result<()> {
    let columns = ["table", "lag_ms", "lag_exact", "waited_ms"];
    let started = Instant::now();
    let admin = context.admin_with_timeout(context.timeout_or(WAIT)).await?;
    if let Some(table) = &wait.table {
        let record = wait_for(&admin, table, &wait, started, context).await?;
        return print_record(context.format, &columns.into_iter().zip(record).collect::<Vec<_>>());
    }
    let tables = all::tables(&admin, wait.peer.as_deref()).await?;
    let waits = tables
        .iter()
        .map(|table| wait_for(&admin, &table.name, &wait, started, context));
    let outcomes: Vec<_> = futures::stream::iter(waits).buffered(WAITS_MAX).collect().await;
    let (mut records, mut failures) = (Vec::new(), Vec::new());
    for (table, outcome) in tables.iter().zip(outcomes) {
        match outcome {
            Ok(record) => records.push(record),
            Err(failure) => failures.push((table.name.clone(), failure)),
        }
    }
    let printed = Printer::stdout(context.format, &columns).and_then(|mut printer| {
        records.into_iter().try_for_each(|record| printer.push(record))?;
        printer.finish()
    });
    all::conclude("wait", failures).and(printed)
}

/// Returns the table's output record once it has caught up.
async fn wait_for(admin: &Admin, table: &str, wait: &Wait, started: Instant, context: &Context) -> Result<Vec<Value>> {
    let timeout = context.timeout_or(WAIT);
    // Confirming a status involves the peers' catalogs, so it starts only once the links appear to have caught up.
    let mut confirm = false;
    loop {
        let waited = started.elapsed();
        let status = async {
            if confirm {
                admin.confirmed_replication_status(table).await
            } else {
                admin.replication_status(Some(table), false).await
            }
        };
        let mut links = match tokio::time::timeout(timeout.saturating_sub(waited).max(LAST_POLL), status).await {
            Ok(Ok(links)) => links,
            Ok(Err(error)) if is_transient(&error) && started.elapsed() + POLL <= timeout => {
                tokio::time::sleep(POLL).await;
                continue;
            }
            Ok(Err(error)) => return Err(error.into()),
            Err(_) => {
                let message = format!("timed out: the replication status of {table} is unavailable");
                return Err(Failure::new(ExitStatus::Unavailable, message).hint("tidemark cluster status"));
            }
        };
        links.retain(|link| wait.peer.as_ref().is_none_or(|peer| *peer == link.peer));
        if links.is_empty() {
            let with = wait
                .peer
                .as_deref()
                .map(|peer| format!(" with {peer}"))
                .unwrap_or_default();
            return Err(
                Failure::new(ExitStatus::Rejected, format!("{table} is not replicated{with}"))
                    .hint(format!("tidemark replication enable {table} --peer NAME")),
            );
        }
        fail_if_expired(&links)?;
        let behind = links.iter().find(|link| !has_arrived(link, wait.max_lag, waited));
        if behind.is_none() && !confirm {
            confirm = true;
            continue;
        }
        if behind.is_none() || started.elapsed() + POLL > timeout {
            print_warnings(links.iter().map(|link| &link.warning));
        }
        let Some(behind) = behind else {
            let lag_ms = links.iter().map(|link| link.lag_ms).max().unwrap_or(0);
            let exact = links.iter().all(|link| link.lag_exact);
            let (lag, waited_ms) = (
                lag_value(context.format, lag_ms, exact),
                started.elapsed().as_millis() as u64,
            );
            return Ok(vec![table.into(), lag, exact.into(), waited_ms.into()]);
        };
        if started.elapsed() + POLL > timeout {
            let LinkStatus {
                peer,
                lag_ms,
                lag_exact,
                cause,
                action,
                ..
            } = behind;
            let because = if cause.is_empty() {
                String::new()
            } else {
                format!(": {cause}")
            };
            let (lag, state) = (describe_lag(*lag_ms, *lag_exact), behind.state());
            let message = format!("timed out: {peer} is {lag} behind on {table}, link is {state}{because}");
            return Err(Failure::new(ExitStatus::Unavailable, message)
                .hint(action.as_str())
                .hint(format!("tidemark replication status {table} --tablets")));
        }
        tokio::time::sleep(POLL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;
    use tidemark_client::SyncStatus;

    #[test]
    fn wait_ends_only_when_the_peer_has_the_earlier_writes() {
        let link = |state: StreamState, lag_ms, peer_rows_quarantined| LinkStatus {
            state: state.into(),
            lag_ms,
            peer_rows_quarantined,
            ..LinkStatus::default()
        };
        let arrived = |link, waited_ms| has_arrived(&link, Duration::from_secs(1), Duration::from_millis(waited_ms));
        assert!(arrived(link(StreamState::Streaming, 0, 0), 0) && arrived(link(StreamState::Streaming, 300, 0), 400));
        assert!(
            !arrived(link(StreamState::Streaming, 300, 0), 200),
            "a write is older than the wait"
        );
        assert!(!arrived(link(StreamState::Streaming, 1_001, 0), 9_000));
        assert!(
            !arrived(link(StreamState::Streaming, 5, 1), 9_000) && !arrived(link(StreamState::Connecting, 0, 0), 9_000)
        );
    }

    #[test]
    fn every_format_shows_complete_through() {
        let link = LinkStatus {
            complete_through_micros: 1_386_018_900_000_000,
            ..LinkStatus::default()
        };
        assert!(COLUMNS.contains(&"complete_through"));
        let values = record(OutputFormat::Table, &link, None).values(&["complete_through", "applied_through"]);
        assert_eq!(json!(values), json!(["2013-12-02T21:15:00Z", null]));
    }

    /// Scripts read these fields, and their names come from admin.proto.
    #[test]
    fn the_json_of_a_link_keeps_its_names_and_types() {
        let link = LinkStatus {
            state: StreamState::Bootstrapping.into(),
            backlog_budget_bytes: Some(9),
            backlog_seconds_left: Some(8),
            acknowledged_through_micros: 1_000_000,
            applied_through_micros: 2_000_000,
            clock_offset_ms: Some(-7),
            sync: Some(SyncStatus {
                fraction_ppm: 370_000,
                seconds_left: Some(6),
                waiting_for: vec!["a".into(), "b".into()],
                ..SyncStatus::default()
            }),
            ..LinkStatus::default()
        };
        let expected = [
            json!({"table": "", "peer": "", "state": "BOOTSTRAPPING", "cause": "", "action": "", "warning": ""}),
            json!({"lag_ms": 0, "lag_exact": false, "rpo_ms": 0, "rpo_exact": false, "clock_offset_ms": -7}),
            json!({"backlog_records": 0, "backlog_bytes": 0, "backlog_node_bytes": 0}),
            json!({"backlog_budget_bytes": 9, "backlog_seconds_left": 8}),
            json!({"acknowledged_through": "1970-01-01T00:00:01Z", "applied_through": "1970-01-01T00:00:02Z"}),
            json!({"rows_shipped": 0, "rows_applied": 0, "rows_quarantined": 0, "salvaged_cells": 0}),
            json!({"copy_percent": 37, "copy_bytes_sent": 0, "copy_seconds_left": 6, "copy_waiting_for": "a, b"}),
            json!({"incomplete": false, "schema_pending": []}),
        ];
        for (name, value) in expected.iter().flat_map(|group| group.as_object().unwrap()) {
            let shown = record(OutputFormat::Json, &link, None).values(&[name.as_str()]);
            assert_eq!(&shown[0], value, "{name}");
        }
    }

    #[test]
    fn an_inexact_lag_is_marked_as_an_upper_bound() {
        assert_eq!(lag_value(OutputFormat::Table, 7, false), Value::from("<= 7"));
        assert_eq!(lag_value(OutputFormat::Table, 7, true), Value::from(7));
        for format in [OutputFormat::Json, OutputFormat::Jsonl, OutputFormat::Csv] {
            assert_eq!(
                lag_value(format, 7, false),
                Value::from(7),
                "programs read lag_exact: {format:?}"
            );
        }
        assert_eq!(describe_lag(7, true), "7 ms");
        assert_eq!(describe_lag(7, false), "at most 7 ms");
    }
}
