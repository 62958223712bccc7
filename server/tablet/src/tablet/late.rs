//! The tablet's API for its list of late writes (ADR 52). Every call is for the leader and is safe to retry.

use super::Tablet;
use crate::command::operation::clear_late;
use crate::peer::late::{ENTRY_BATCH_BYTES, measure};
use crate::propose::proposal::Proposal;
use crate::state_keys::PREFIX_LATE;
use bytes::Bytes;
use futures::future::BoxFuture;
use std::collections::BTreeMap;
use tidemark_base::codec::Malformed;
use tidemark_base::read::QualifierFilter;
use tidemark_base::row_entry::RowEntry;
use tidemark_base::{FamilyId, ReadSpec, Result, TimestampRange};
use tidemark_engine::entry_batch::EntryBatch;
use tidemark_engine::{Access, CancelCheck, Engine, EngineError};

/// A part of a tablet's list of late writes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LatePage {
    /// The cells and tombstones.
    pub entry_batches: Vec<EntryBatch>,
    /// One flag for each of the entry batches' [`EntryBatch::entries`] in turn: true if the entry is a cell that a read
    /// returns now.
    pub visible: Vec<bool>,
    /// Where the next page starts; `None` at the end.
    pub next: Option<Bytes>,
}

impl Tablet {
    /// Reads a few thousand late writes, starting at `from` (empty at the start).
    pub fn late_writes(&self, from: Bytes) -> BoxFuture<'_, Result<LatePage>> {
        Box::pin(async move {
            self.read_index().await?;
            let now_micros = self.now_micros();
            let read = move |engine: &dyn Engine, should_continue: CancelCheck<'_>| {
                let corrupt = |error: Malformed| EngineError::Inconsistent(format!("list of late writes: {}", error.0));
                let (mut entry_batches, mut entries, mut bytes, mut next) = (Vec::new(), Vec::new(), 0, Some(from));
                while let Some(from) = next.take_if(|_| bytes < ENTRY_BATCH_BYTES) {
                    if let Some((key, value)) = engine.state_scan(PREFIX_LATE, &from, 1)?.pop() {
                        let entry_batch = EntryBatch::decode(value).map_err(corrupt)?;
                        bytes += measure(&entry_batch).map_err(corrupt)?.1;
                        entries.extend(entry_batch.entries().map_err(corrupt)?);
                        entry_batches.push(entry_batch);
                        next = Some([&key[..], &[0]].concat().into());
                    }
                }
                let visible = visible(&entries, engine, now_micros, should_continue)?;
                Ok(LatePage {
                    entry_batches,
                    visible,
                    next,
                })
            };
            self.with_engine(read).await
        })
    }

    /// Deletes the list. Fails with `OPERATION_OUTDATED` unless it is empty or has `expected` mutations, with the
    /// omitted ones.
    pub async fn clear_late_writes(&self, expected: u64) -> Result<()> {
        let proposal = |responder| Proposal::Encoded(clear_late::encode(expected), responder);
        self.propose_and_wait(1, proposal).await.map(drop)
    }
}

/// Which of the entries are cells that a read returns. It takes one read for each family of a row.
fn visible(
    entries: &[RowEntry],
    engine: &dyn Engine,
    now_micros: i64,
    should_continue: CancelCheck<'_>,
) -> std::result::Result<Vec<bool>, EngineError> {
    let mut groups = BTreeMap::<(&Bytes, FamilyId), BTreeMap<_, usize>>::new();
    for (at, entry) in entries.iter().enumerate() {
        if let RowEntry::Cell {
            row,
            family,
            qualifier,
            timestamp,
            commit_ts,
            ..
        } = entry
        {
            let cells = groups.entry((row, *family)).or_default();
            cells.insert((qualifier.to_vec(), *timestamp, *commit_ts), at);
        }
    }
    let mut visible = vec![false; entries.len()];
    for ((row, family), cells) in groups {
        let (Some((first, ..)), Some((last, ..))) = (cells.keys().next(), cells.keys().next_back()) else {
            continue;
        };
        let timestamps = || cells.keys().map(|(_, timestamp, _)| *timestamp);
        let mut spec = ReadSpec::row(row);
        spec.filter.families = Some(vec![family]);
        spec.filter.qualifier = QualifierFilter::Range {
            start: Bytes::copy_from_slice(first),
            end: Some([&last[..], &[0]].concat().into()),
        };
        spec.filter.timestamps = TimestampRange {
            from: timestamps().min().unwrap_or(0),
            to: timestamps().max().unwrap_or(0),
        };
        let mut cursor = engine.read_with(&spec, now_micros, Access::Cancellable(should_continue))?;
        while cursor.advance()? {
            let cell = cursor.cell();
            if let Some(at) = cells.get(&(cell.qualifier.to_vec(), cell.timestamp, cell.commit_ts)) {
                visible[*at] = true;
            }
        }
    }
    Ok(visible)
}
