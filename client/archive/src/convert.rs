//! `convert`: copies an archive of release 0.2.0 to a new archive, which is partitioned by the day of the reading.
//!
//! The new archive names the version of the old archive that is being copied, so the old archiver may keep running, and
//! an interrupted conversion finds the same list of files. The last commit adds the token of that version.

use crate::arguments::Convert;
use crate::buffer::Buffer;
use crate::deletes::Delete;
use crate::delta::{Archive, Format, Job, Origin, Outcome, PendingFile, Progress, Version};
use crate::error::{ArchiveError, Result};
use crate::limits::COMMIT_FILES;
use std::io::Write;
use std::time::{Duration, Instant};
use tidemark_client::Operation;

/// An interruption repeats at most about this much work.
const COMMIT_INTERVAL: Duration = Duration::from_secs(60);

pub async fn convert(arguments: &Convert) -> Result<()> {
    let old = Archive::open(&arguments.from)?;
    let new = Archive::open(&arguments.to)?;
    let source = open_source(&old, &new).await?;
    let Some(position) = source.progress.clone() else {
        return Err(refused(
            "the old archive has no commit of an archiver; begin a new archive instead",
        ));
    };
    let end = new.latest(&Job::default()).await?;
    if end.progress.is_none() {
        copy_files(&old, &source, &new, arguments.buffer, &position).await?;
        commit(&new, &end, &[], position).await?;
    }
    let number = source.number();
    let message = "Stop the old archiver, and start it with the new location.";
    writeln!(
        std::io::stdout(),
        "Converted version {number} of the archive. {message}"
    )
    .map_err(ArchiveError::Output)
}

/// Creates the new archive if necessary, and returns the version of the old archive that it copies.
async fn open_source(old: &Archive, new: &Archive) -> Result<Version> {
    let latest = old.latest(&Job::default()).await?;
    if latest.format != Format::ByCommitDay {
        return Err(refused(
            "the archive already has the current format; there is nothing to convert",
        ));
    }
    let origin = Origin {
        converted_version: Some(latest.number()),
        ..latest.origin()
    };
    new.create_if_absent(&origin).await?;
    let found = new.latest(&Job::default()).await?.origin();
    match found.converted_version {
        Some(number) if found.history == origin.history => old.at(number, &Job::default()).await,
        _ => Err(refused("--to has another archive; choose an empty location")),
    }
}

async fn copy_files(
    old: &Archive,
    source: &Version,
    new: &Archive,
    buffer_bytes: usize,
    position: &Progress,
) -> Result<()> {
    let files = old.files(source, None)?;
    let mut base = new.latest(&Job::default().child("convert".to_owned())).await?;
    let done = base.progress.as_ref().map_or(0, |progress| progress.converted_files);
    let mut buffer = Buffer::new(base.format);
    let mut written = Vec::new();
    let mut committed_at = Instant::now();
    for (index, file) in files.iter().enumerate().skip(done) {
        for changes in old.changes(file, |_| true)? {
            for change in changes? {
                if let Operation::Put(cell) = &change.operation {
                    buffer.push_put(&change, cell);
                } else {
                    buffer.push_delete(Delete::whole(change));
                }
            }
            if buffer.bytes() >= buffer_bytes {
                new.write_files(&base, &mut buffer, buffer_bytes / 2, &mut written)
                    .await?;
            }
        }
        let converted_files = index + 1;
        let is_due = committed_at.elapsed() >= COMMIT_INTERVAL || written.len() >= COMMIT_FILES;
        if is_due || converted_files == files.len() {
            new.write_files(&base, &mut buffer, 0, &mut written).await?;
            let progress = Progress {
                converted_files,
                ..position.clone()
            };
            base = commit(new, &base, &std::mem::take(&mut written), progress).await?;
            committed_at = Instant::now();
            tracing::info!("converted {converted_files} of {} files", files.len());
        }
    }
    Ok(())
}

async fn commit(new: &Archive, base: &Version, files: &[PendingFile], progress: Progress) -> Result<Version> {
    match new.commit(base, files, progress).await? {
        Outcome::Committed(version) => Ok(version),
        Outcome::Overtaken => Err(refused(
            "another process is converting this archive; wait for that process",
        )),
    }
}

fn refused(message: &str) -> ArchiveError {
    ArchiveError::Refused(message.to_owned())
}
