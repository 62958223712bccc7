//! `changes`: prints the archived changes, and continues with the live stream at the archive's token.
//!
//! Printing may take longer than the table's change log reaches back. The replay then prints what the archive has
//! gained meanwhile, and tries the newer token.

use crate::arguments::Changes;
use crate::delta::{Archive, Job, Progress};
use crate::error::{ArchiveError, Result};
use crate::record::{DELETE, PUT, Record, signed};
use delta_kernel::expressions::{Expression, Predicate, lit};
use futures::TryStreamExt;
use std::io::{BufWriter, Write};
use std::ops::Range;
use tidemark_client::{Change, ChangesRequest, Client, ClientOptions, Hlc, Reason, RowRange, Timestamp};

pub async fn replay(arguments: &Changes, options: ClientOptions) -> Result<()> {
    if arguments.until.is_some_and(|until| until <= arguments.from) {
        return Err(ArchiveError::Refused("--from must be before --until".to_owned()));
    }
    let archive = Archive::open(&arguments.archive)?;
    let job = Job::following(&arguments.rows);
    let mut version = archive.latest(&job).await?;
    let client = Client::connect(options).await?;
    version.ensure_table(&client.admin().get_table(&arguments.table).await?)?;
    let Some(mut progress) = version.progress.clone() else {
        let message = "the archive has no position for these rows; use the --prefix, --start and --end of an archiver";
        return Err(ArchiveError::Refused(message.to_owned()));
    };
    progress.warn_of_gap();
    if let Some(backfill) = archive.backfill_of(&version).await? {
        backfill.warn_of_gap();
    }
    archive.warn_of_rollbacks(&version).await?;
    let rows = arguments.rows.range();
    let followed = archive.followed_rows(&version, arguments.from.as_micros()).await?;
    if followed.iter().any(|other| *other != rows && other.overlaps(&rows)) {
        tracing::warn!(
            "an archiver of another range has also archived these rows, so their changes repeat; after a division, \
             replay each new range with its --prefix, --start and --end"
        );
    }
    if arguments.from.as_micros() < progress.started_micros {
        tracing::warn!("--from is before the archive began; of that time, it has only what a backfill has found");
    }
    let commits = commits_of(arguments);
    let files = Predicate::and(
        Expression::column(["hlc"]).ge(lit(signed(commits.start.0))),
        Expression::column(["hlc"]).le(lit(signed(commits.end.0))),
    );
    let mut output = BufWriter::new(std::io::stdout().lock());
    let is_wanted = |record: &Record| commits.contains(&record.commit.hlc) && overlaps(record, &rows);
    let mut files = archive.files(&version, Some(files))?;
    loop {
        for file in &files {
            for changes in archive.changes(file, is_wanted)? {
                changes?.iter().try_for_each(|change| print(&mut output, change))?;
            }
        }
        output.flush().map_err(ArchiveError::Output)?;
        let gap = match follow(arguments, &client, &progress, &mut output).await {
            Err(ArchiveError::Tidemark(error)) if error.reason() == Reason::ChangesGap => error,
            ending => return ending,
        };
        let later = archive.latest(&job).await?;
        match &later.progress {
            Some(next) if later.transaction > version.transaction => progress = next.clone(),
            _ => return Err(gap.into()),
        }
        tracing::info!("the table's change log has moved on; continuing in the archive");
        progress.warn_of_gap();
        files = archive.appended(version.number(), later.number()).await?;
        version = later;
    }
}

fn commits_of(arguments: &Changes) -> Range<Hlc> {
    hlc_at(arguments.from)..arguments.until.map_or(Hlc::MAX, hlc_at)
}

/// Prints the live changes after `progress`.
async fn follow(arguments: &Changes, client: &Client, progress: &Progress, output: &mut impl Write) -> Result<()> {
    let commits = commits_of(arguments);
    let is_done = |through: Timestamp, snapshots| snapshots == 0 && arguments.until.is_some_and(|it| through >= it);
    if is_done(
        Timestamp::from_micros(progress.complete_through_micros),
        progress.snapshots_pending,
    ) {
        return Ok(());
    }
    let mut pages = client
        .table(&arguments.table)
        .changes(ChangesRequest::resume(progress.token.clone()));
    while let Some(page) = pages.try_next().await? {
        for change in page
            .changes
            .iter()
            .filter(|change| commits.contains(&change.commit.hlc))
        {
            print(output, change)?;
        }
        output.flush().map_err(ArchiveError::Output)?;
        // It does not wait for `complete_through`, which stands still while a peer is down.
        if let Some(checkpoint) = page.checkpoint
            && is_done(checkpoint.read_through, checkpoint.snapshots_pending)
        {
            if !is_done(checkpoint.complete_through, 0) {
                let region = checkpoint.region;
                tracing::info!("this is all that region {region} has; earlier changes of a peer may still arrive");
            }
            return Ok(());
        }
    }
    Err(ArchiveError::Stalled)
}

fn overlaps(record: &Record, rows: &RowRange) -> bool {
    if [PUT, DELETE].contains(&record.operation) {
        return rows.contains(record.row);
    }
    rows.end.as_deref().is_none_or(|end| record.row < end) && record.end_row.is_none_or(|end| rows.start < end)
}

fn hlc_at(time: Timestamp) -> Hlc {
    Hlc::from_ms(time.as_millis().max(0) as u64)
}

/// The record of [`Change::to_json`], with its fields in their documented order.
fn print(output: &mut impl Write, change: &Change) -> Result<()> {
    serde_json::to_writer(&mut *output, change).map_err(|error| ArchiveError::Output(error.into()))?;
    writeln!(output).map_err(ArchiveError::Output)
}
