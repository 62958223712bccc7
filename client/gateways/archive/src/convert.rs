//! `convert`: copies an archive of release 0.2.0 to a new archive, which is partitioned by the day of the reading.
//!
//! The old archiver may keep running, so the command works in *rounds*. Each round copies the files that the old
//! archive has gained since the previous round. The commits name the round's versions, so an interrupted round finds
//! the same list of files. The last commit adds the token of the last round's version.

use crate::arguments::Convert;
use crate::buffer::Buffer;
use crate::deletes::Delete;
use crate::delta::{Archive, Conversion, Format, Job, Origin, Outcome, PendingFile, Progress, Version};
use crate::error::{ArchiveError, Result};
use crate::limits::COMMIT_FILES;
use delta_kernel::scan::state::ScanFile;
use std::collections::HashSet;
use std::io::Write;
use std::time::{Duration, Instant};
use tidemark_client::Operation;

/// An interruption repeats at most about this much work.
const COMMIT_INTERVAL: Duration = Duration::from_secs(60);

/// The rounds of one run. Each round is shorter than the previous one, unless the old archiver writes faster.
const ROUNDS_MAX: usize = 10;

pub async fn convert(arguments: &Convert) -> Result<()> {
    let old = Archive::open(&arguments.from)?;
    let new = Archive::open(&arguments.to)?;
    let first = prepare(&old, &new).await?;
    let mut base = new.latest(&Job::default().child("convert".to_owned())).await?;
    let stored = base.progress.as_ref().and_then(|progress| progress.conversion);
    let mut round = stored.unwrap_or(first);
    let mut rounds = 0;
    let position = loop {
        let source = old.at(round.through_version, &Job::default()).await?;
        let Some(position) = source.progress.clone() else {
            return Err(refused(
                "the old archive has no commit of an archiver; begin a new archive instead",
            ));
        };
        let files = files_of_round(&old, &source, round).await?;
        let copier = Copier {
            old: &old,
            new: &new,
            buffer_bytes: arguments.buffer,
            position: &position,
        };
        base = copier.copy(base, &files, round).await?;
        rounds += 1;
        let latest = old.latest(&Job::default()).await?.number();
        if latest == round.through_version || rounds == ROUNDS_MAX {
            break position;
        }
        round = Conversion {
            after_version: Some(round.through_version),
            through_version: latest,
            copied_files: 0,
        };
    };
    let end = new.latest(&Job::default()).await?;
    // The position of an archiver that already writes to the new archive must stay.
    if end.progress.as_ref().is_none_or(|it| it.conversion.is_some()) {
        let progress = Progress {
            conversion: Some(round),
            ..position
        };
        commit(&new, &end, &[], progress).await?;
    }
    let message = format!(
        "Converted version {} of the archive. If the old archiver still runs, stop it and run this command again. \
         Then start the archiver with the new location.",
        round.through_version
    );
    writeln!(std::io::stdout(), "{message}").map_err(ArchiveError::Output)
}

/// Creates the new archive if necessary, and returns the first round.
async fn prepare(old: &Archive, new: &Archive) -> Result<Conversion> {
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
        Some(through_version) if found.history == origin.history => Ok(Conversion {
            after_version: None,
            through_version,
            copied_files: 0,
        }),
        _ => Err(refused("--to has another archive; choose an empty location")),
    }
}

async fn files_of_round(old: &Archive, source: &Version, round: Conversion) -> Result<Vec<ScanFile>> {
    let mut files = old.files(source, None)?;
    if let Some(number) = round.after_version {
        let earlier = old.files(&old.at(number, &Job::default()).await?, None)?;
        let copied: HashSet<String> = earlier.into_iter().map(|file| file.path).collect();
        files.retain(|file| !copied.contains(&file.path));
    }
    Ok(files)
}

struct Copier<'a> {
    old: &'a Archive,
    new: &'a Archive,
    buffer_bytes: usize,
    position: &'a Progress,
}

impl Copier<'_> {
    /// Copies the rest of a round's files, and returns the last version that it has committed.
    async fn copy(&self, mut base: Version, files: &[ScanFile], mut round: Conversion) -> Result<Version> {
        let mut buffer = Buffer::new(base.format);
        let mut written = Vec::new();
        let mut committed_at = Instant::now();
        for file in files.iter().skip(round.copied_files) {
            for changes in self.old.changes(file, |_| true)? {
                for change in changes? {
                    if let Operation::Put(cell) = &change.operation {
                        buffer.push_put(&change, cell);
                    } else {
                        buffer.push_delete(Delete::whole(change));
                    }
                }
                if buffer.bytes() >= self.buffer_bytes {
                    let bytes_max = self.buffer_bytes / 2;
                    self.new
                        .write_files(&base, &mut buffer, bytes_max, &mut written)
                        .await?;
                }
            }
            round.copied_files += 1;
            let is_due = committed_at.elapsed() >= COMMIT_INTERVAL || written.len() >= COMMIT_FILES;
            if is_due || round.copied_files == files.len() {
                self.new.write_files(&base, &mut buffer, 0, &mut written).await?;
                let progress = Progress {
                    conversion: Some(round),
                    ..self.position.clone()
                };
                base = commit(self.new, &base, &std::mem::take(&mut written), progress).await?;
                committed_at = Instant::now();
                tracing::info!("converted {} of {} files", round.copied_files, files.len());
            }
        }
        Ok(base)
    }
}

async fn commit(new: &Archive, base: &Version, files: &[PendingFile], progress: Progress) -> Result<Version> {
    match new.commit(base, files, progress).await? {
        Outcome::Committed(version) => Ok(*version),
        Outcome::Overtaken => Err(refused(
            "another process is converting this archive; wait for that process",
        )),
    }
}

fn refused(message: &str) -> ArchiveError {
    ArchiveError::Refused(message.to_owned())
}
