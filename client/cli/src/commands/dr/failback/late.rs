//! Saves a region's list of late writes to a file.

use crate::commands::review::list::{WHY_OBSOLETE, omitted};
use crate::commands::review::record::{LATE_COLUMNS, record};
use crate::failure::{Failure, Result};
use crate::output::{OutputFormat, Printer};
use crate::stderr::say;
use serde_json::Value;
use std::io::BufWriter;
use std::path::{Path, PathBuf};
use tempfile::NamedTempFile;
use tidemark_client::ReviewList;

/// A file of late writes.
struct SavedList {
    path: PathBuf,
    entries: u64,
}

/// Saves the list, says so, and returns the file's path.
pub(super) async fn save(table: &str, region: &str, list: ReviewList, directory: &Path) -> Result<String> {
    let totals = list.late_totals();
    let saved = write_file(table, region, list, directory).await.map_err(|failure| {
        let failure = failure.context(&format!("saving the late writes in {}", directory.display()));
        failure.hint(format!("tidemark dr failback {table} --late-writes DIR"))
    })?;
    let path = saved.path.display().to_string();
    say(format_args!(
        "{table}: saved {} late writes of the list in {region} to {path}",
        saved.entries
    ));
    let obsolete = totals.listed.saturating_sub(saved.entries);
    if obsolete > 0 {
        say(format_args!(
            "{table}: {obsolete} more late writes cannot be saved, {WHY_OBSOLETE}"
        ));
    }
    if let Some(omitted) = omitted(totals) {
        say(format_args!("warning: {table}: {omitted}"));
    }
    Ok(path)
}

/// Writes a new file, and returns once the file would survive a crash. It never replaces a file: after an
/// interrupted clear, the earlier one has writes that the list no longer has.
async fn write_file(table: &str, region: &str, mut list: ReviewList, directory: &Path) -> Result<SavedList> {
    std::fs::create_dir_all(directory)?;
    let directory = std::fs::canonicalize(directory)?;
    let draft = NamedTempFile::new_in(&directory)?;
    let columns = LATE_COLUMNS.map(str::to_owned).to_vec();
    let mut printer = Printer::new(OutputFormat::Jsonl, columns, BufWriter::new(draft.as_file()))?;
    let mut entries = 0;
    while let Some(entry) = list.next_entry().await? {
        printer.push(record(entry, &LATE_COLUMNS))?;
        entries += 1;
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
    Ok(SavedList { path, entries })
}
