//! `tidemark review clear`: permanently deletes the entries of one kind, with the safeguard of that kind.

use super::record::Kind;
use crate::confirm::confirm;
use crate::context::Context;
use crate::failure::{Failure, Result};
use crate::output::print_record;
use crate::stderr::say;
use clap::Args;
use serde_json::Value;
use tidemark_client::{Admin, ClearReviewRequest, ReviewKind};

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
    /// Quarantine only: delete all current entries from this peer
    #[arg(long)]
    all: bool,
    /// Quarantine only: confirm that this region permanently loses the rows
    #[arg(long)]
    accept_loss: bool,
}

pub(super) async fn run(command: Clear, context: &Context) -> Result<()> {
    check(&command)?;
    let (admin, kind, table) = (context.admin().await?, command.kind, command.table);
    let peer = command.peer.unwrap_or_default();
    let keep = format!("tidemark review export {table} --kind {}", kind.name());
    let mut request = ClearReviewRequest {
        table: table.clone(),
        kind: ReviewKind::from(kind).into(),
        peer: peer.clone(),
        ids: command.entries,
        accept_loss: command.accept_loss,
        expected: 0,
    };
    if kind != Kind::Quarantine {
        // The server refuses if the list has grown since, for example while the question was open.
        let list = admin.list_review(&table, Some(kind.into()), None).await?;
        let late = list.late_totals();
        request.expected = late.listed + late.omitted + list.salvaged();
        if request.expected > 0 {
            let loss = format!("{} entries are lost; to keep them: {keep}", request.expected);
            let action = format!("clearing the {} entries of {table}", kind.name());
            confirm(&action, &[loss], command.yes)?;
        }
    }
    let cleared = admin.clear_review(request).await?;
    let mut fields = vec![
        ("table", Value::from(table.as_str())),
        ("kind", kind.name().into()),
        ("entries", cleared.entries.into()),
    ];
    if kind == Kind::Quarantine {
        let rows = cleared.rows;
        say(format_args!(
            "discarded {rows} rows from {peer}; the digests of {table} may now differ between the two regions"
        ));
        fields.extend([
            ("peer", Value::from(peer)),
            ("rows", rows.into()),
            ("bytes", cleared.bytes.into()),
        ]);
    }
    print_record(context.format, &fields)
}

/// Rejects the flags of another kind, and a loss of quarantined rows that has not been accepted.
fn check(command: &Clear) -> Result<()> {
    let has_selection = command.all || !command.entries.is_empty();
    if command.kind != Kind::Quarantine {
        if has_selection || command.peer.is_some() || command.accept_loss {
            return Err(Failure::usage(
                "--peer, --entry, --all and --accept-loss are only for --kind quarantine",
            ));
        }
        return Ok(());
    }
    if !has_selection {
        return Err(Failure::usage("--kind quarantine requires --entry or --all"));
    }
    if command.accept_loss {
        return Ok(());
    }
    let (table, peer) = (&command.table, command.peer.as_deref().unwrap_or_default());
    let lost = if command.all {
        "all quarantined rows".to_owned()
    } else {
        format!("{} entries", command.entries.len())
    };
    let failure = Failure::usage(format!(
        "this region would permanently lose {lost} from {peer} in {table}: the peer does not resend them, so the \
         regions would diverge"
    ));
    Err(failure.hint(format!(
        "check tidemark review list {table} --kind quarantine --peer {peer}, then rerun with --accept-loss"
    )))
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
