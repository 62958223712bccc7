//! `tidemark digest`: hashes a table's contents, for comparing two regions.

use crate::context::Context;
use crate::failure::Result;
use crate::output::print_record;
use crate::syntax::consistency::ConsistencyFlag;
use crate::syntax::time::{format_time, parse_time};
use clap::Args;
use indicatif::ProgressBar;
use tidemark_client::Timestamp;

/// Hash a table's visible cells, to compare regions
#[derive(Debug, Args)]
#[command(
    before_help = "\
Examples:
  tidemark digest telemetry --now 2026-01-01T00:00:00Z --address 127.0.0.1:7311
  tidemark digest telemetry --now 2026-01-01T00:00:00Z --address 127.0.0.1:8311",
    after_help = "\
To compare two regions, stop all writers, run tidemark replication wait in both, and pass the same --now to both. \
If cells expire meanwhile, that time must be after the end of both digests, such as an hour ahead. \
A digest may run for longer than --timeout, which applies to each interruption."
)]
pub(crate) struct Digest {
    /// Table name
    table: String,
    /// Time at which TTLs are evaluated; use the same value in both regions [default: now]
    #[arg(long, value_name = "TIME", allow_hyphen_values = true)]
    now: Option<String>,
    #[command(flatten)]
    consistency: ConsistencyFlag,
}

pub(crate) async fn run(digest: Digest, context: &Context) -> Result<()> {
    let now = parse_time(digest.now.as_deref().unwrap_or("now"), Timestamp::now().as_micros())?;
    let table = context.pinned_table(&digest.table).await?;
    let table = table.with_consistency(digest.consistency.announce());
    // indicatif hides the spinner if stderr is not a terminal.
    let bar = ProgressBar::new_spinner();
    let on_progress =
        |sum: &tidemark_client::Digest| bar.set_message(format!("{} rows, {} cells", sum.rows, sum.cells));
    let found = table
        .digest_with_progress(Vec::new(), Some(Timestamp::from_micros(now)), on_progress)
        .await;
    bar.finish_and_clear();
    let found = found?;
    let fields = [
        ("table", digest.table.into()),
        ("now", format_time(now).into()),
        ("rows", found.rows.into()),
        ("cells", found.cells.into()),
        ("content_hash", hex::encode(found.content_hash).into()),
        ("commit_ts_hash", hex::encode(found.commit_ts_hash).into()),
    ];
    print_record(context.format, &fields)
}
