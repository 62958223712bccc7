//! Summaries of runs of rows, from which an aggregate over many rows reads a time block (ADR 84).
//!
//! ```text
//! key   := kind u8 | family be32 | start of the time block (8) | (0x00 | end row) or 0x01 for no end
//! kind 0   the run: state u8 | room varint | start row slice | first held row slice | last held row
//! kind 1   its coarse summary      see `series::run_summary`
//! kind 2   its fine summary
//! kind 3   its gaps                see `series::gaps`
//!
//! writer       keeps the runs true in the write that changes their blocks
//! summarizer   builds the summaries of pending runs from their blocks
//! late         compares a late record with its sealed time block
//! plan         decides which runs an aggregate can use
//! aggregate    reads those, the head, and the blocks of the rest
//! ```
//! INV-125: the runs of a time block that has sealed blocks cover all rows, and a summary equals the aggregate of the
//! sealed blocks of its run. It knows nothing of the head, of tombstones or of the TTL; an aggregate looks at those.

mod aggregate;
mod late;
mod plan;
mod summarizer;
#[cfg(test)]
mod tests;
mod writer;

pub(super) use summarizer::SummaryWork;
pub(super) use writer::RunWriter;

use super::keys::Keys;
use crate::api::EngineError;
use crate::key;
use crate::rocks::RocksEngine;
use crate::rocks::view::ReadMode;
use crate::series::parts::Parts;
use crate::series::record_key::{
    BLOCK_SUFFIX_BYTES, PARTITION_PREFIX_BYTES, parse_block_key, parse_partition, partition_micros, partition_prefix,
    partition_start, time_block_end,
};
use crate::series::run_summary::{self, Level};
use bytes::Bytes;
use rocksdb::MergeOperands;
use tidemark_base::codec::{Malformed, Reader, put_slice, put_varint};
use tidemark_base::{FamilyId, RowRange, TimestampRange};

const KIND_RUN: u8 = 0;
const KIND_GAPS: u8 = 3;
/// The kinds of the records that describe the blocks of a run.
const SUMMARY_KINDS: [u8; 3] = [Level::Coarse as u8, Level::Fine as u8, KIND_GAPS];

/// What is stored about the blocks of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// They have changed, and wait for the summarizer.
    Pending,
    /// Nothing, because a summary would not be much smaller.
    Plain,
    /// The summaries through this level.
    Summarized(Level),
}

/// One time block of consecutive rows.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Run {
    family: FamilyId,
    start: i64,
    rows: RowRange,
    /// The first and the last row in its summary. The tablet's own range may begin and end inside `rows`.
    held: [Bytes; 2],
    state: State,
    /// How many more points a summary takes. It is rebuilt once it has doubled, which also divides the run.
    room: u64,
}

fn block_key(kind: u8, family: FamilyId, start: i64) -> Vec<u8> {
    [&[kind][..], &partition_prefix(family, start)].concat()
}

/// The timestamps of the time block at `start`.
fn block_times(start: i64, block_micros: i64) -> TimestampRange {
    TimestampRange {
        from: start,
        to: time_block_end(start, block_micros),
    }
}

impl Run {
    fn key(&self, kind: u8) -> Vec<u8> {
        let mut key = block_key(kind, self.family, self.start);
        key.push(u8::from(self.rows.end.is_none()));
        key.extend_from_slice(self.rows.end.as_deref().unwrap_or_default());
        key
    }

    /// True if its summary has no other rows than these.
    fn is_within(&self, rows: &RowRange) -> bool {
        self.held.iter().all(|row| rows.contains(row))
    }

    fn encode(&self) -> Vec<u8> {
        let mut out = vec![match self.state {
            State::Pending => 0,
            State::Plain => 1,
            State::Summarized(level) => 1 + level as u8,
        }];
        put_varint(&mut out, self.room);
        put_slice(&mut out, &self.rows.start);
        put_slice(&mut out, &self.held[0]);
        out.extend_from_slice(&self.held[1]);
        out
    }

    fn decode(key: &[u8], value: &[u8]) -> Result<Run, Malformed> {
        let (family, start) = parse_partition(&key[1..])?;
        let end = match &key[1 + PARTITION_PREFIX_BYTES..] {
            [0, row @ ..] => Some(Bytes::copy_from_slice(row)),
            [1] => None,
            _ => return Err(Malformed("malformed end of a run")),
        };
        let mut r = Reader::new(value);
        let state = match r.u8()? {
            0 => State::Pending,
            1 => State::Plain,
            2 => State::Summarized(Level::Coarse),
            3 => State::Summarized(Level::Fine),
            _ => return Err(Malformed("unknown state of a run")),
        };
        let room = r.varint()?;
        let first = Bytes::copy_from_slice(r.slice(value.len(), "row key too long")?);
        let held = [r.slice(value.len(), "row key too long")?, &value[r.position()..]];
        Ok(Run {
            family,
            start,
            rows: RowRange { start: first, end },
            held: held.map(Bytes::copy_from_slice),
            state,
            room,
        })
    }
}

/// RocksDB's merge operator. `None` makes it keep the inputs and report corruption.
pub(super) fn merge(key: &[u8], existing: Option<&[u8]>, operands: &MergeOperands) -> Option<Vec<u8>> {
    let values = existing.into_iter().chain(operands.iter());
    match key.first() {
        Some(&KIND_GAPS) => Some(Vec::from_iter(values).concat()),
        _ => run_summary::merge(values).ok(),
    }
}

/// Reads the runs of one snapshot.
pub(in crate::rocks) struct RunCursor<'a> {
    engine: &'a RocksEngine,
    keys: Keys<'a>,
}

impl RunCursor<'_> {
    /// The first run at or after the one of this family and time block that contains `row`.
    fn seek(&mut self, family: FamilyId, start: i64, row: &[u8]) -> Result<Option<Run>, EngineError> {
        let target = [&block_key(KIND_RUN, family, start)[..], &[0], row, &[0]].concat();
        self.keys.seek(&target)?;
        self.current()
    }

    /// The run after the one that was returned last.
    fn next(&mut self) -> Result<Option<Run>, EngineError> {
        self.keys.next()?;
        self.current()
    }

    fn current(&self) -> Result<Option<Run>, EngineError> {
        let Some((key @ [KIND_RUN, ..], value)) = self.keys.entry() else {
            return Ok(None);
        };
        let run = Run::decode(key, value).map_err(|e| self.engine.corruption(format!("{e}: run {key:02x?}")))?;
        Ok(Some(run))
    }

    /// A summary or the gaps of a run.
    fn get(&mut self, run: &Run, kind: u8) -> Result<Option<&[u8]>, EngineError> {
        let key = run.key(kind);
        self.keys.seek(&key)?;
        let entry = self.keys.entry().filter(|(found, _)| **found == key[..]);
        Ok(entry.map(|(_, value)| value))
    }
}

impl RocksEngine {
    /// The caller holds the snapshot guard or the editing lock.
    pub(in crate::rocks) fn run_cursor(&self) -> RunCursor<'_> {
        let iterator = self.db.raw_iterator_cf_opt(self.runs_cf(), ReadMode::Normal.options());
        RunCursor {
            engine: self,
            keys: Keys::new(self, iterator, &[], 1),
        }
    }

    /// Deletes a family's runs that start before `live`, with their blocks.
    pub(super) fn delete_runs(&self, batch: &mut rocksdb::WriteBatch, family: FamilyId, live: i64) {
        for kind in SUMMARY_KINDS.into_iter().chain([KIND_RUN]) {
            let [from, to] = [i64::MIN, live].map(|start| block_key(kind, family, start));
            batch.delete_range_cf(self.runs_cf(), from, to);
        }
    }

    /// Calls `each` with every row of a run that has sealed parts, until it returns false.
    fn for_each_sealed(
        &self,
        blocks: &mut Keys<'_>,
        (run, block_micros): (&Run, i64),
        mut each: impl FnMut(&[u8], &Parts) -> Result<bool, EngineError>,
    ) -> Result<(), EngineError> {
        let partition = partition_prefix(run.family, partition_start(run.start, partition_micros(block_micros)));
        let (lower, upper) = key::bounds(&run.rows);
        let upper = [&partition[..], &upper].concat();
        let (mut prefix, mut row, mut parts) = (Vec::new(), Vec::new(), Parts::default());
        blocks.seek(&[&partition[..], &lower].concat())?;
        while let Some(key) = blocks.key().filter(|key| **key < upper[..]) {
            let malformed = |e: Malformed| self.corruption(format!("{e}: series block {key:02x?}"));
            if parse_block_key(key).map_err(malformed)?.start != run.start {
                blocks.next()?;
                continue;
            }
            let escaped = &key[PARTITION_PREFIX_BYTES..];
            key::unescape(&escaped[..key::escaped_len(escaped).map_err(malformed)?], &mut row);
            key[..key.len() - BLOCK_SUFFIX_BYTES].clone_into(&mut prefix);
            parts.clear();
            while let Some((_, part)) = blocks.entry().filter(|(key, _)| key.starts_with(&prefix)) {
                parts.push(part);
                blocks.next()?;
            }
            if !each(&row, &parts)? {
                break;
            }
        }
        Ok(())
    }
}
