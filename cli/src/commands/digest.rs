//! `tidemark digest`: is the content of two regions equal?

use crate::connect::Context;
use crate::failure::Result;
use crate::output::one;
use crate::times::{moment, show};
use clap::Args;
use indicatif::ProgressBar;
use std::fmt::Write;
use tidemark_client::now_micros;

/// Hash a table's visible cells: equal hashes, equal content
#[derive(Debug, Args)]
#[command(
    before_help = "\
Examples:
  tidemark digest telemetry --now 2026-01-01T00:00:00Z --address 127.0.0.1:7311
  tidemark digest telemetry --now 2026-01-01T00:00:00Z --address 127.0.0.1:8311",
    after_help = "\
To compare two regions, stop the writers, wait until both have caught up (tidemark replication wait), and give both the
same --now. A large table is read piece by piece, and takes as long as it takes."
)]
pub(crate) struct Digest {
    /// The table
    table: String,
    /// The moment that decides what has expired; give the same to both regions [default: this machine's now]
    #[arg(long, value_name = "TIME", allow_hyphen_values = true)]
    now: Option<String>,
}

/// Runs it.
pub(crate) async fn run(digest: Digest, context: &Context) -> Result<()> {
    let now = moment(digest.now.as_deref().unwrap_or("now"), now_micros())?;
    let table = context.own_table(&digest.table).await?;
    // Hidden by itself where stderr is no terminal.
    let bar = ProgressBar::new_spinner();
    let so_far = |sum: &tidemark_client::Digest| bar.set_message(format!("{} rows, {} cells", sum.rows, sum.cells));
    let found = table.digest_by_pieces(Vec::new(), Some(now), so_far).await;
    bar.finish_and_clear();
    let found = found?;
    let fields = [
        ("table", digest.table.into()),
        ("now", show(now).into()),
        ("rows", found.rows.into()),
        ("cells", found.cells.into()),
        ("content_hash", hex(&found.content_hash).into()),
        ("commit_ts_hash", hex(&found.commit_ts_hash).into()),
    ];
    one(context.form, &fields)
}

fn hex(bytes: &[u8]) -> String {
    let mut out = String::new();
    for byte in bytes {
        write!(out, "{byte:02x}").expect("writing to a string cannot fail");
    }
    out
}
