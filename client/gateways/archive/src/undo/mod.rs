//! Cancels the deletes that the table has undone.
//!
//! An undo writes cells again, and the stream delivers them as puts. But the table cannot write what has expired since
//! the delete, nor the versions that it had evicted, and the archived delete would keep hiding those. The stream does
//! not say that an undo has happened, so the archiver asks the table about each delete within the history window.
//!
//! A cell is *back* if the row has it with the value that it had just before the delete, which a late reading does not.
//! Once a cell is back, an `undo` record cancels the delete, and new records repeat the delete for the rows, columns
//! and times that are not back. What the table has lost thus follows the oldest cell of its column:
//!
//! ```text
//!              lost | in the table's history      B is back, - is missing, [ ] stays deleted
//! column a     . .  | B B B B B
//! column b     . .  | B B [- - -]
//! column c    [. .  | - -] B B B
//! column d     . .  |                             no cell is left to tell, so it follows its row
//! ```

mod compare;
mod part;

use crate::delta::{Archive, Format, Job, Outcome, Version};
use crate::error::{ArchiveError, Result};
use crate::limits::UNDO_RECORDS_MAX;
use crate::record::{DELETE, DELETE_RANGE, Record, UNDO, signed};
use compare::{Verdict, judge};
use part::Part;
use std::collections::BTreeSet;
use tidemark_client::{Client, Hlc, Reason, RowRange, TableInfo, Timestamp};
use tidemark_serving::Rows;

pub async fn cancel_undone_deletes(
    archive: &Archive,
    version: &Version,
    rows: &Rows,
    client: &Client,
    table: &TableInfo,
) -> Result<()> {
    let Some(progress) = version.progress.as_ref().filter(|_| version.format == Format::ByDay) else {
        return Ok(());
    };
    let reader = client.table(&table.name);
    let now = Timestamp::now();
    let parts = recent_parts(archive, version, &rows.range(), table, now)?;
    let mut undone: Vec<&[Part]> = Vec::new();
    let mut remaining: BTreeSet<Part> = BTreeSet::new();
    for delete in parts.chunk_by(Part::is_of_same_delete) {
        if !delete.iter().any(|part| hides_lost_cells(&part.record(), table, now)) {
            continue;
        }
        match judge(&reader, delete).await {
            Ok(Verdict::Undone(parts)) => remaining.extend(parts),
            // A delete that was run twice has hidden nothing the second time, and is undone with the first.
            Ok(Verdict::Unknown) if undone.iter().any(|first| repeats(delete, first)) => {}
            Ok(Verdict::Unknown | Verdict::Stands) => continue,
            Err(ArchiveError::Tidemark(error)) if error.reason() == Reason::HistoryUnavailable => continue,
            Err(error) => return Err(error),
        }
        tracing::info!(rows = ?delete[0].rows(), "deleted cells are back");
        undone.push(delete);
        if remaining.len() >= UNDO_RECORDS_MAX {
            break;
        }
    }
    let mut records = Vec::new();
    for part in undone.iter().copied().flatten() {
        // An `undo` record would also cancel the repetition of an unchanged part.
        if !remaining.remove(part) {
            records.push(Record {
                operation: UNDO,
                ..part.record()
            });
        }
    }
    if records.is_empty() {
        return Ok(());
    }
    records.extend(remaining.iter().map(Part::record));
    let base = archive.latest(&Job::following(rows).child(UNDO.to_owned())).await?;
    let files = vec![archive.write_deletes(&base, records).await?];
    match archive.commit(&base, &files, progress.clone()).await? {
        Outcome::Committed(_) => tracing::info!("cancelled {} deletes that the table has undone", undone.len()),
        Outcome::Overtaken => archive.discard(files).await,
    }
    Ok(())
}

/// The records of the deletes that an undo can still reach, oldest first. It leaves out the deletes of recent times,
/// which an undo takes back completely, and of which there can be millions.
fn recent_parts(
    archive: &Archive,
    version: &Version,
    rows: &RowRange,
    table: &TableInfo,
    now: Timestamp,
) -> Result<Vec<Part>> {
    let Some(window) = table.history_window else {
        return Ok(Vec::new());
    };
    let from = Hlc::from_ms((now - window).as_millis().max(0) as u64);
    let mut parts = BTreeSet::new();
    let mut cancelled = BTreeSet::new();
    archive.visit_deletes(version, signed(from.0), |record| {
        if record.operation == UNDO {
            cancelled.insert(Part::new(record));
        } else if [DELETE, DELETE_RANGE].contains(&record.operation)
            && (record.since.is_none() || hides_lost_cells(record, table, now))
        {
            parts.insert(Part::new(record));
            if parts.len() > 2 * UNDO_RECORDS_MAX {
                parts.pop_first();
            }
        }
    })?;
    for mut part in cancelled {
        // An `undo` record does not say which of the two operations it cancels.
        for operation in [DELETE, DELETE_RANGE] {
            part.operation = operation;
            parts.remove(&part);
        }
    }
    parts.retain(|part| rows.overlaps(&part.rows()));
    Ok(Vec::from_iter(parts))
}

fn repeats(delete: &[Part], first: &[Part]) -> bool {
    delete.len() == first.len() && delete.iter().zip(first).all(|(one, other)| one.has_scope_of(other))
}

/// Whether the delete may hide cells that the table has lost.
fn hides_lost_cells(delete: &Record, table: &TableInfo, now: Timestamp) -> bool {
    for family in &table.families {
        if delete.family.is_some_and(|name| name != family.name) {
            continue;
        }
        let has_expired = family
            .ttl
            .is_some_and(|ttl| delete.since < Some((now - ttl).as_micros()));
        if has_expired || (family.max_versions.is_some() && may_cover_several_versions(delete)) {
            return true;
        }
    }
    false
}

/// False for the delete of one version, and for the guard of a conditional write, which covers only later timestamps.
fn may_cover_several_versions(delete: &Record) -> bool {
    let Some(since) = delete.since else { return true };
    let committed = Timestamp::from_millis(delete.commit.hlc.ms() as i64).as_micros();
    since + 1 < delete.until.unwrap_or(i64::MAX).min(committed - 1_000_000)
}
