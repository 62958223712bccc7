//! [`RecordCounter`]: counts the times at which a row has a cell in a family, which are the records of a wide read.

use super::groups::{Aggregates, PassResult};
use super::number::Decoding;
use super::stats::{Stats, Summary};
use super::{Accumulator, Values};
use crate::error::{Error, Result};
use crate::ids::FamilyId;
use crate::range::TimestampRange;
use crate::reason::Reason;
use bytes::Bytes;

/// The distinct timestamps that are held at a time: those of one time block, or of one row without blocks.
const TIMESTAMPS_MAX: usize = 1 << 21;

/// Gives each family one column, with an empty qualifier, whose `count` is the number of records.
#[derive(Debug)]
pub struct RecordCounter {
    groups: Aggregates,
    /// The sorted qualifiers whose statistics are computed too.
    with_statistics: Vec<Bytes>,
    /// The selected column is one of those.
    has_statistics: bool,
    row: Vec<u8>,
    family: FamilyId,
    /// The timestamps that have not been counted yet. They are in any order, and may repeat.
    timestamps: Vec<i64>,
    has_overflowed: bool,
}

impl RecordCounter {
    /// Counts into `groups`, which decide the buckets and the window. The qualifiers `with_statistics`, of which none
    /// may be empty, also get their usual groups.
    pub fn new(groups: Aggregates, mut with_statistics: Vec<Bytes>) -> RecordCounter {
        with_statistics.sort();
        RecordCounter {
            groups,
            with_statistics,
            has_statistics: false,
            row: Vec::new(),
            family: FamilyId(0),
            timestamps: Vec::new(),
            has_overflowed: false,
        }
    }

    /// Ends the pass. Fails with `REQUEST_TOO_LARGE` if a row had too many timestamps to tell them apart.
    pub fn finish(mut self) -> Result<PassResult> {
        self.end_times();
        if self.has_overflowed {
            let message = format!("a row has more than {TIMESTAMPS_MAX} timestamps in one time block or family");
            let action = "select a shorter time range, or count the values of one column";
            return Err(Error::invalid(Reason::RequestTooLarge, message).action(action));
        }
        Ok(self.groups.finish())
    }

    fn deduplicate(&mut self) {
        // The stable sort merges the runs that the columns leave.
        self.timestamps.sort();
        self.timestamps.dedup();
    }

    fn add_timestamps(&mut self, timestamps: &[i64]) {
        // The columns of a device usually have the same timestamps.
        if self.timestamps.ends_with(timestamps) {
            return;
        }
        self.timestamps.extend_from_slice(timestamps);
        if self.timestamps.len() > 2 * TIMESTAMPS_MAX {
            self.deduplicate();
            if self.timestamps.len() > TIMESTAMPS_MAX {
                self.has_overflowed = true;
                self.timestamps.clear();
            }
        }
    }
}

impl Accumulator for RecordCounter {
    fn needs(&self, row: &[u8]) -> Option<TimestampRange> {
        if self.has_overflowed {
            None
        } else {
            self.groups.needs(row)
        }
    }

    fn select(&mut self, row: &[u8], family: FamilyId, qualifier: &[u8]) -> Decoding {
        if self.row != row || self.family != family {
            self.end_times();
            row.clone_into(&mut self.row);
            self.family = family;
        }
        let found = self.with_statistics.binary_search_by(|known| known[..].cmp(qualifier));
        self.has_statistics = found.is_ok();
        if self.has_statistics {
            self.groups.select(row, family, qualifier)
        } else {
            Decoding::Skip
        }
    }

    fn add_stored(&mut self, timestamp: i64, value: &[u8]) {
        self.add_timestamps(&[timestamp]);
        if self.has_statistics {
            self.groups.add_stored(timestamp, value);
        }
    }

    fn add_decoded(&mut self, timestamps: &[i64], values: Values<'_>) {
        self.add_timestamps(timestamps);
        if self.has_statistics {
            self.groups.add_decoded(timestamps, values);
        }
    }

    fn add_summary(&mut self, _: &Summary) -> bool {
        false
    }

    fn end_times(&mut self) {
        self.deduplicate();
        let mut rest = &self.timestamps[..];
        while let Some(&first) = rest.first() {
            let last = self.groups.bucket_of(first).to;
            let count = rest.partition_point(|timestamp| *timestamp <= last);
            let stats = Stats {
                count: count as u64,
                ..Stats::default()
            };
            self.groups.add_stats(&self.row, self.family, &[], first, &stats);
            rest = &rest[count..];
        }
        self.timestamps.clear();
    }
}
