//! Saves a region's list of late writes to a file, and only then clears it.

use crate::commands::review::list::omitted;
use crate::commands::review::record::{LATE_COLUMNS, record};
use crate::failure::{Failure, Result};
use crate::output::{OutputFormat, Printer};
use crate::stderr::say;
use serde_json::Value;
use std::io::BufWriter;
use std::path::{Path, PathBuf};
use tempfile::NamedTempFile;
use tidemark_client::{Admin, ClearReviewRequest, Reason, ReviewKind, ReviewList};

/// How often a list is saved if it changes before it is cleared.
const ATTEMPTS_MAX: u32 = 3;

/// The lists that were saved and cleared.
#[derive(Debug, Default)]
pub(super) struct Saved {
    pub(super) writes: u64,
    pub(super) files: Vec<String>,
}

pub(super) async fn save_and_clear(
    admin: &Admin,
    region: &str,
    table: &str,
    directory: &Path,
    saved: &mut Saved,
) -> Result<()> {
    let mut attempts = 1;
    loop {
        let list = admin.list_review(table, Some(ReviewKind::Late), None).await?;
        let totals = list.late_totals();
        let count = totals.listed + totals.omitted;
        if count == 0 {
            return Ok(());
        }
        let path = save(region, table, list, directory).await.map_err(|failure| {
            let failure = failure.context(&format!("saving the late writes in {}", directory.display()));
            failure.hint(format!("tidemark dr failback {table} --late-writes DIR"))
        })?;
        let path = path.display().to_string();
        say(format_args!(
            "{table}: saved {} late writes of the list in {region} to {path}",
            totals.listed
        ));
        if let Some(omitted) = omitted(totals) {
            say(format_args!("warning: {table}: {omitted}"));
        }
        saved.files.push(path);
        // The server clears only a list that still has the size that was saved.
        let clear = ClearReviewRequest {
            table: table.to_owned(),
            kind: ReviewKind::Late.into(),
            expected: count,
            ..ClearReviewRequest::default()
        };
        match admin.clear_review(clear).await {
            Ok(_) => {
                saved.writes += count;
                return Ok(());
            }
            Err(error) if error.reason() == Reason::OperationOutdated && attempts < ATTEMPTS_MAX => attempts += 1,
            Err(error) => return Err(error.into()),
        }
    }
}

/// Writes a new file, and returns its path once it would survive a crash. It never replaces a file: after an
/// interrupted clear, the earlier one has writes that the list no longer has.
async fn save(region: &str, table: &str, mut list: ReviewList, directory: &Path) -> Result<PathBuf> {
    std::fs::create_dir_all(directory)?;
    let directory = std::fs::canonicalize(directory)?;
    let draft = NamedTempFile::new_in(&directory)?;
    let columns = LATE_COLUMNS.map(str::to_owned).to_vec();
    let mut printer = Printer::new(OutputFormat::Jsonl, columns, BufWriter::new(draft.as_file()))?;
    while let Some(entry) = list.next_entry().await? {
        printer.push(record(entry, &LATE_COLUMNS))?;
    }
    if let Some(omitted) = omitted(list.late_totals()) {
        let field = |column| match column {
            "operation" => "omitted".into(),
            "scope" => omitted.as_str().into(),
            _ => Value::Null,
        };
        printer.push(LATE_COLUMNS.map(field).to_vec())?;
    }
    printer.finish()?;
    draft.as_file().sync_all()?;
    let now = jiff::Timestamp::now().strftime("%Y%m%dT%H%M%S%.3fZ");
    let path = directory.join(format!("{table}-{region}-{now}.jsonl"));
    draft
        .persist_noclobber(&path)
        .map_err(|error| Failure::from(error.error))?;
    // The directories may be new too. One that cannot be opened, as on Windows, was not created here.
    for opened in directory.ancestors().map_while(|path| std::fs::File::open(path).ok()) {
        match opened.sync_all() {
            Err(error) if error.kind() == std::io::ErrorKind::InvalidInput => break,
            synced => synced?,
        }
    }
    Ok(path)
}
