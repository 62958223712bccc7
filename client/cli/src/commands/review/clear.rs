//! `tidemark review clear`: permanently deletes the entries of one kind, with the safeguard of that kind.

use super::record::Kind;
use crate::confirm::confirm;
use crate::context::Context;
use crate::failure::{Failure, Result};
use crate::output::print_record;
use crate::stderr::say;
use clap::Args;
use serde_json::Value;
use tidemark_client::{Admin, ClearReviewRequest, ClearReviewResponse, ReviewContent, ReviewKind};

/// The most entry IDs that the server accepts in one request.
const IDS_PER_REQUEST: usize = 1_000;

/// Permanently delete this region's entries of one kind
#[derive(Debug, Args)]
#[command(
    before_help = "\
Examples:
  tidemark review clear telemetry --kind late
  tidemark review clear telemetry --kind salvage --yes
  tidemark review clear telemetry --kind quarantine --peer west --entry 5:2:9:258 --accept-loss
  tidemark review clear telemetry --kind quarantine --peer west --all --accept-loss",
    after_help = "\
The table's cells do not change. The peer does not resend quarantined rows, so clearing them makes the regions diverge."
)]
pub(crate) struct Clear {
    /// Table name
    table: String,
    /// Kind of the entries to delete
    #[arg(long, value_enum)]
    kind: Kind,
    /// Do not ask for confirmation. Quarantined rows need --accept-loss instead
    #[arg(long)]
    yes: bool,
    /// Quarantine only: peer region that sent the rows
    #[arg(long, required_if_eq("kind", "quarantine"))]
    peer: Option<String>,
    /// Quarantine only: ID of an entry to delete, as shown by `list`; repeatable
    #[arg(long = "entry", value_name = "ID", conflicts_with = "all")]
    entries: Vec<String>,
    /// Quarantine only: delete all entries from this peer that `list` shows now
    #[arg(long)]
    all: bool,
    /// Quarantine only: confirm that this region permanently loses the rows
    #[arg(long)]
    accept_loss: bool,
}

pub(super) async fn run(command: Clear, context: &Context) -> Result<()> {
    check(&command)?;
    if command.kind == Kind::Quarantine {
        return discard(command, context).await;
    }
    let (admin, kind, table) = (context.admin().await?, command.kind, command.table);
    // The server refuses if the list has grown since, for example while the question was open.
    let list = admin.list_review(&table, Some(kind.into()), None).await?;
    let late = list.late_totals();
    let expected = late.listed + late.omitted + list.salvaged();
    if expected > 0 {
        let keep = format!("tidemark review export {table} --kind {}", kind.name());
        let loss = format!("{expected} entries are lost; to keep them: {keep}");
        let action = format!("clearing the {} entries of {table}", kind.name());
        confirm(&action, &[loss], command.yes)?;
    }
    let request = ClearReviewRequest {
        table: table.clone(),
        kind: ReviewKind::from(kind).into(),
        expected,
        ..ClearReviewRequest::default()
    };
    let cleared = admin.clear_review(request).await?;
    let fields = [
        ("table", Value::from(table)),
        ("kind", kind.name().into()),
        ("entries", cleared.entries.into()),
    ];
    print_record(context.format, &fields)
}

/// Discards quarantined records by ID, so that none is lost that the user could not have seen.
async fn discard(command: Clear, context: &Context) -> Result<()> {
    let (table, peer) = (&command.table, command.peer.as_deref().unwrap_or_default());
    let (mut ids, mut lost, mut has_more) = (command.entries.clone(), String::new(), false);
    if command.all {
        let admin = context.admin().await?;
        let mut list = admin
            .list_review(table, Some(ReviewKind::Quarantine), Some(peer))
            .await?;
        let mut rows = 0;
        while let Some(entry) = list.next_entry().await? {
            if let Some(ReviewContent::Quarantined(record)) = entry.content {
                rows += record.rows;
                ids.push(record.id);
            }
        }
        (lost, has_more) = (format!(" with {rows} rows"), list.is_truncated());
    }
    let check = format!("check tidemark review list {table} --kind quarantine --peer {peer}");
    if !command.accept_loss {
        let failure = Failure::usage(format!(
            "this region would permanently lose {} entries{lost} from {peer} in {table}: the peer does not resend \
             them, so the regions would diverge",
            ids.len()
        ));
        return Err(failure.hint(format!("{check}, then rerun with --accept-loss")));
    }
    let (admin, mut total) = (context.admin().await?, ClearReviewResponse::default());
    for ids in ids.chunks(IDS_PER_REQUEST) {
        let request = ClearReviewRequest {
            table: table.clone(),
            kind: ReviewKind::Quarantine.into(),
            peer: peer.to_owned(),
            ids: ids.to_vec(),
            accept_loss: true,
            expected: 0,
        };
        let done = admin.clear_review(request).await?;
        say(format_args!(
            "discarded {} rows from {peer}; this region's copy of {table} is incomplete until you run in {peer}: \
             tidemark replication resync {table} --peer THIS_REGION",
            done.rows
        ));
        total.entries += done.entries;
        total.rows += done.rows;
        total.bytes += done.bytes;
    }
    let fields = [
        ("table", Value::from(table.as_str())),
        ("kind", Kind::Quarantine.name().into()),
        ("entries", total.entries.into()),
        ("peer", peer.into()),
        ("rows", total.rows.into()),
        ("bytes", total.bytes.into()),
    ];
    print_record(context.format, &fields)?;
    if has_more {
        let failure = Failure::usage("a tablet had more entries than it lists at a time, and has kept those");
        return Err(failure.partial().hint(format!("{check}, then run this again")));
    }
    Ok(())
}

/// Rejects the flags of another kind.
fn check(command: &Clear) -> Result<()> {
    let has_selection = command.all || !command.entries.is_empty();
    if command.kind == Kind::Quarantine {
        if !has_selection {
            return Err(Failure::usage("--kind quarantine requires --entry or --all"));
        }
    } else if has_selection || command.peer.is_some() || command.accept_loss {
        return Err(Failure::usage(
            "--peer, --entry, --all and --accept-loss are only for --kind quarantine",
        ));
    }
    Ok(())
}

/// Counts the salvaged cells by reading them.
pub(crate) async fn count_salvaged(admin: &Admin, table: &str) -> Result<u64> {
    let mut list = admin.list_review(table, Some(ReviewKind::Salvage), None).await?;
    let mut cells = 0;
    while list.next_entry().await?.is_some() {
        cells += 1;
    }
    Ok(cells)
}
