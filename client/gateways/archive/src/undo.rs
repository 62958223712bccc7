//! Cancels the deletes that the table has undone.
//!
//! An undo writes cells again, and the stream delivers them as puts. But the table cannot write what has expired since
//! the delete, nor the versions that it had evicted, and the archived delete would keep hiding those. The stream does
//! not say that an undo has happened, so the archiver asks the table about each delete within the history window:
//!
//! ```text
//! a delete is undone in a row  =  the row has every cell again that it had just before the delete, with its value
//! ```
//!
//! A late reading or a corrected import does not pass that test. An `undo` record then cancels the delete. If only some
//! rows of a range are back, new records repeat the delete for the others.

use crate::coverage::first_row;
use crate::delta::{Archive, Format, Job, Outcome, Version};
use crate::error::{ArchiveError, Result};
use crate::record::{DELETE, DELETE_RANGE, Record, UNDO, ValueRef, signed};
use bytes::Bytes;
use futures::{Stream, TryStreamExt, stream};
use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use tidemark_client::{Cell, Client, CommitTs, Filter, Hlc, Reason, RowRange, ScanRequest, Table};
use tidemark_client::{TableInfo, Timestamp, TimestampRange};
use tidemark_serving::Rows;

/// The columns by which an `undo` record names its delete. They sort by commit timestamp.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Identity {
    commit: CommitTs,
    scope: Scope,
    since: Option<i64>,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Scope {
    row: Bytes,
    end_row: Option<Bytes>,
    family: Option<String>,
    qualifier: Option<Bytes>,
}

/// A delete in the archive.
struct Archived {
    id: Identity,
    operation: &'static str,
    until: Option<i64>,
    after_hlc: Option<i64>,
    snapshot: u64,
}

/// What the table says of a delete.
enum Verdict {
    Stands,
    /// The delete stands only in these rows.
    Undone(Vec<RowRange>),
    /// The table has no cell that the delete has hidden.
    Unknown,
}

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
    let mut undone: Vec<(Archived, Vec<RowRange>)> = Vec::new();
    for delete in candidates(archive, version, &rows.range(), table)? {
        let remaining = match delete.judge(&reader).await {
            Ok(Verdict::Undone(remaining)) => remaining,
            // A delete that was run twice has hidden nothing the second time, and is undone with the first.
            Ok(Verdict::Unknown) => match undone.iter().find(|(other, _)| delete.repeats(other)) {
                Some((_, remaining)) => remaining.clone(),
                None => continue,
            },
            Ok(Verdict::Stands) => continue,
            Err(ArchiveError::Tidemark(error)) if error.reason() == Reason::HistoryUnavailable => continue,
            Err(error) => return Err(error),
        };
        undone.push((delete, remaining));
    }
    if undone.is_empty() {
        return Ok(());
    }
    let mut records = Vec::new();
    for (delete, remaining) in &undone {
        records.push(Record {
            operation: UNDO,
            ..delete.record()
        });
        for rows in remaining {
            records.push(Record {
                row: &rows.start,
                end_row: rows.end.as_deref(),
                ..delete.record()
            });
        }
    }
    let base = archive.latest(&Job::following(rows).child(UNDO.to_owned())).await?;
    let files = vec![archive.write_deletes(&base, records).await?];
    match archive.commit(&base, &files, progress.clone()).await? {
        Outcome::Committed(_) => tracing::info!("cancelled {} deletes that the table has undone", undone.len()),
        Outcome::Overtaken => archive.discard(files).await,
    }
    Ok(())
}

/// The deletes that an undo can still reach, and cannot take back completely, oldest first.
fn candidates(archive: &Archive, version: &Version, rows: &RowRange, table: &TableInfo) -> Result<Vec<Archived>> {
    let Some(window) = table.history_window else {
        return Ok(Vec::new());
    };
    let now = Timestamp::now();
    let from = Hlc::from_ms((now - window).as_millis().max(0) as u64);
    let mut deletes = BTreeMap::new();
    let mut cancelled = BTreeSet::new();
    archive.visit_deletes(version, signed(from.0), |record| {
        if record.operation == UNDO {
            cancelled.insert(Archived::new(record).id);
        } else if [DELETE, DELETE_RANGE].contains(&record.operation) && hides_lost_cells(record, table, now) {
            let delete = Archived::new(record);
            deletes.insert(delete.id.clone(), delete);
        }
    })?;
    deletes.retain(|id, delete| !cancelled.contains(id) && rows.overlaps(&delete.rows()));
    Ok(deletes.into_values().collect())
}

/// Whether the delete may hide both cells that the table has lost, and cells that it can restore.
fn hides_lost_cells(delete: &Record, table: &TableInfo, now: Timestamp) -> bool {
    for family in &table.families {
        if delete.family.is_some_and(|name| name != family.name) {
            continue;
        }
        let expired = family.ttl.map(|ttl| (now - ttl).as_micros());
        let reaches_lost = match expired {
            Some(expired) => delete.since.is_none_or(|since| since < expired),
            None => family.max_versions.is_some() && delete.since.is_none(),
        };
        if reaches_lost && delete.until.is_none_or(|until| Some(until) > expired) {
            return true;
        }
    }
    false
}

impl Archived {
    fn new(record: &Record) -> Archived {
        Archived {
            id: Identity {
                commit: record.commit,
                scope: Scope {
                    row: Bytes::copy_from_slice(record.row),
                    end_row: record.end_row.map(Bytes::copy_from_slice),
                    family: record.family.map(str::to_owned),
                    qualifier: record.qualifier.map(Bytes::copy_from_slice),
                },
                since: record.since,
            },
            operation: record.operation,
            until: record.until,
            after_hlc: match record.value {
                ValueRef::Int64(hlc) => Some(hlc),
                _ => None,
            },
            snapshot: record.snapshot,
        }
    }

    fn record(&self) -> Record<'_> {
        let scope = &self.id.scope;
        Record {
            operation: self.operation,
            row: &scope.row,
            family: scope.family.as_deref(),
            qualifier: scope.qualifier.as_deref(),
            timestamp: None,
            value: self.after_hlc.map_or(ValueRef::None, ValueRef::Int64),
            end_row: scope.end_row.as_deref(),
            since: self.id.since,
            until: self.until,
            commit: self.id.commit,
            snapshot: self.snapshot,
        }
    }

    fn repeats(&self, other: &Archived) -> bool {
        self.operation == other.operation && self.id.scope == other.id.scope && self.until == other.until
    }

    fn rows(&self) -> RowRange {
        let scope = &self.id.scope;
        if self.operation == DELETE {
            return RowRange::row(&scope.row);
        }
        RowRange {
            start: scope.row.clone(),
            end: scope.end_row.clone(),
        }
    }

    /// Selects the deleted cells with a timestamp before `until`.
    fn filter(&self, until: Option<i64>) -> Filter {
        let scope = &self.id.scope;
        let filter = match (&scope.family, &scope.qualifier) {
            (Some(family), Some(qualifier)) => Filter::new().columns([(family, qualifier)]),
            (Some(family), None) => Filter::new().families([family]),
            (None, _) => Filter::new(),
        };
        let since = self.id.since.unwrap_or(0);
        filter.timestamps(match until {
            Some(until) => TimestampRange::from_micros(since..until),
            None => TimestampRange::from_micros(since..),
        })
    }

    async fn judge(&self, table: &Table) -> Result<Verdict> {
        let committed = Timestamp::from_millis(self.id.commit.hlc.ms() as i64);
        let all = self.rows();
        // Most deletes are never undone, and this one read shows it.
        let old = self.until.unwrap_or(i64::MAX).min(committed.as_micros());
        if self.id.since >= Some(old) || first_row(table, all.clone(), self.filter(Some(old))).await?.is_none() {
            return Ok(Verdict::Stands);
        }
        let present = self.filter(self.until);
        let past = present.clone().as_of(Timestamp::from_millis(committed.as_millis() - 1));
        let keys = past.clone().cells_per_row(1).strip_values();
        let mut hidden = table.scan(ScanRequest::range(all.clone()).filter(keys));
        let mut remaining = Vec::new();
        // The rows after the last one that is back, and whether one of them is not back.
        let mut rest = all.clone();
        let mut stands_in_rest = false;
        while let Some(row) = hidden.try_next().await? {
            if !is_back(table, &row.key, &past, &present).await? {
                stands_in_rest = true;
                continue;
            }
            if stands_in_rest {
                remaining.push(RowRange {
                    start: rest.start.clone(),
                    end: Some(row.key.clone()),
                });
            }
            rest.start = RowRange::row(&row.key).end.expect("a row ends");
            stands_in_rest = false;
        }
        if rest == all {
            return Ok(if stands_in_rest {
                Verdict::Stands
            } else {
                Verdict::Unknown
            });
        }
        if stands_in_rest {
            remaining.push(rest);
        }
        Ok(Verdict::Undone(remaining))
    }
}

/// Whether the row's cells of the `past` are among its `present` ones. Both come in the same order.
async fn is_back(table: &Table, row: &[u8], past: &Filter, present: &Filter) -> Result<bool> {
    let mut past = pin!(cells(table, row, past));
    let mut present = pin!(cells(table, row, present));
    // The present is read first, so that a cell that expires between the two reads is not missing from it.
    let mut found = present.try_next().await?;
    while let Some(wanted) = past.try_next().await? {
        while found.as_ref() != Some(&wanted) {
            if found.is_none() {
                return Ok(false);
            }
            found = present.try_next().await?;
        }
    }
    Ok(true)
}

fn cells(table: &Table, row: &[u8], filter: &Filter) -> impl Stream<Item = Result<Cell>> {
    let chunks = table.scan_chunks(ScanRequest::range(RowRange::row(row)).filter(filter.clone()));
    let chunks = chunks.map_err(ArchiveError::Tidemark);
    chunks
        .map_ok(|chunk| stream::iter(chunk.row.cells.into_iter().map(Ok::<_, ArchiveError>)))
        .try_flatten()
}
