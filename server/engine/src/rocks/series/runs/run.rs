//! [`Run`]: the record of one time block of consecutive rows, and its keys. Pure.

use crate::series::record_key::{PARTITION_PREFIX_BYTES, parse_partition, partition_prefix, time_block_end};
use crate::series::run_summary::{Groups, Level};
use bytes::Bytes;
use rocksdb::MergeOperands;
use std::collections::BTreeSet;
use tidemark_base::codec::{Malformed, Reader, put_slice, put_varint};
use tidemark_base::{FamilyId, RowRange, TimestampRange};

pub(super) const KIND_RUN: u8 = 0;
pub(super) const KIND_GAPS: u8 = 3;
/// The kinds of the records that describe the blocks of a run.
pub(super) const SUMMARY_KINDS: [u8; 3] = [Level::Coarse as u8, Level::Fine as u8, KIND_GAPS];

/// What is stored about the blocks of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    /// The run's blocks have changed, and wait for the summarizer.
    Pending,
    /// Nothing, because a summary would not be much smaller.
    Plain,
    /// The summaries through this level.
    Summarized(Level),
}

/// One time block of consecutive rows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Run {
    pub(super) family: FamilyId,
    pub(super) start: i64,
    pub(super) rows: RowRange,
    /// The first and the last row in its summary. The tablet's own range may begin and end inside `rows`.
    pub(super) held: [Bytes; 2],
    pub(super) state: State,
    /// How many more points a summary takes. It is rebuilt once it has doubled, which also divides the run.
    pub(super) room: u64,
}

pub(super) fn block_key(kind: u8, family: FamilyId, start: i64) -> Vec<u8> {
    [&[kind][..], &partition_prefix(family, start)].concat()
}

/// The timestamps of the time block at `start`.
pub(super) fn block_times(start: i64, block_micros: i64) -> TimestampRange {
    TimestampRange {
        from: start,
        to: time_block_end(start, block_micros),
    }
}

impl Run {
    pub(super) fn key(&self, kind: u8) -> Vec<u8> {
        let mut key = block_key(kind, self.family, self.start);
        key.push(u8::from(self.rows.end.is_none()));
        key.extend_from_slice(self.rows.end.as_deref().unwrap_or_default());
        key
    }

    /// True if its summary has no other rows than these.
    pub(super) fn is_within(&self, rows: &RowRange) -> bool {
        self.held.iter().all(|row| rows.contains(row))
    }

    pub(super) fn encode(&self) -> Vec<u8> {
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

    pub(super) fn decode(key: &[u8], value: &[u8]) -> Result<Run, Malformed> {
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
pub(in crate::rocks::series) fn merge(
    key: &[u8],
    existing: Option<&[u8]>,
    operands: &MergeOperands,
) -> Option<Vec<u8>> {
    let values = existing.into_iter().chain(operands.iter());
    match key.first() {
        Some(&KIND_GAPS) => Some(Vec::from_iter(values).concat()),
        _ => Some(Groups::unpack(values).ok()?.pack().into()),
    }
}

/// What the summarizer has to do.
#[derive(Default)]
pub(in crate::rocks::series) struct SummaryWork {
    /// The time blocks that may have pending runs. Only an editor removes them.
    pub(super) pending: BTreeSet<(FamilyId, i64)>,
    /// Runs whose columns have changed their types since they were summarized.
    pub(super) outdated: Vec<Run>,
    /// The count of imports at the last call.
    pub(super) imports: u64,
}
