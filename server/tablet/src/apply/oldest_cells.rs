//! [`OldestCells`] answers one question: how old is the oldest cell that was committed since a given time?
//!
//! A rollup asks that question to learn about readings that expired before the rollup could read them (INV-172). The
//! answer may be too old, but it is never too new.
//!
//! ```text
//! timestamp |                     o      Each family has a list of marks that rise in both directions.
//!           |           o                A mark covers every cell that was committed no later and is no older.
//!           |    o                       The answer is the timestamp of the first mark at or after the given time.
//!           +------------------------- commit time
//! ```

use std::collections::BTreeMap;
use tidemark_base::codec::Malformed;
use tidemark_base::{ClusterVersion, FamilyId, RegionId, TableSchema};
use tidemark_engine::entry_batch::EntryBatch;
use tidemark_records as records;

/// The marks of one family take about 300 bytes.
const MARKS_MAX: usize = 16;
/// Commit times are rounded up to this step, so that punctual writes change the record only once a second.
const COMMIT_STEP_MS: u64 = 1_000;

/// Stands for some cells of one family.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Mark {
    /// The latest commit time of the cells, in milliseconds since the Unix epoch.
    pub(crate) commit_ms: u64,
    /// The oldest timestamp of the cells.
    pub(crate) timestamp: i64,
}

impl Mark {
    fn covers(self, other: Mark) -> bool {
        self.commit_ms >= other.commit_ms && self.timestamp <= other.timestamp
    }
}

/// The marks of all families. A family without a TTL has marks too, because it can get a TTL at any time.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct OldestCells {
    families: BTreeMap<FamilyId, Vec<Mark>>,
    /// The tablet had every write of a peer through this time while their link was last known to be intact.
    pub(crate) received_ms: BTreeMap<RegionId, u64>,
}

impl OldestCells {
    /// Summarizes the cells of a copy or a repair.
    pub(crate) fn of_entry_batch(schema: &TableSchema, entry_batch: &EntryBatch) -> Result<OldestCells, Malformed> {
        let mut oldest = OldestCells::default();
        entry_batch.visit_times(|family, timestamp, commit_ts| {
            let commit_ms = commit_ts.ms();
            oldest.add(schema, family, Mark { commit_ms, timestamp });
        })?;
        Ok(oldest)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.families.is_empty()
    }

    /// Returns a timestamp that no cell of the family precedes if it was committed at `since_ms` or later. Returns
    /// `None` if there is no such cell.
    pub(crate) fn since(&self, family: FamilyId, since_ms: u64) -> Option<i64> {
        let marks = self.families.get(&family)?;
        let first = marks.iter().find(|mark| mark.commit_ms >= since_ms)?;
        Some(first.timestamp)
    }

    /// Returns every mark with its family.
    pub(crate) fn marks(&self) -> impl Iterator<Item = (FamilyId, Mark)> {
        let families = self.families.iter();
        families.flat_map(|(family, marks)| marks.iter().map(|mark| (*family, *mark)))
    }

    /// Accounts for the cells of `new`, and returns true if that has changed a mark.
    pub(crate) fn add(&mut self, schema: &TableSchema, family: FamilyId, mut new: Mark) -> bool {
        if schema.versions.local < ClusterVersion::OLDEST_CELLS {
            return false;
        }
        new.commit_ms = new.commit_ms.div_ceil(COMMIT_STEP_MS).saturating_mul(COMMIT_STEP_MS);
        let marks = self.families.entry(family).or_default();
        if marks.iter().rev().any(|mark| mark.covers(new)) {
            return false;
        }
        marks.retain(|mark| !new.covers(*mark));
        let position = marks.partition_point(|mark| mark.commit_ms < new.commit_ms);
        marks.insert(position, new);
        if marks.len() > MARKS_MAX {
            let ttl_micros = schema.family(family).and_then(|family| family.ttl_micros);
            merge_two(marks, ttl_micros.unwrap_or(0));
        }
        self.families.retain(|family, _| !schema.is_dropped(*family));
        true
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let to_record = |family: FamilyId, mark: Mark| records::oldest_cells::Mark {
            family: family.0,
            commit_ms: mark.commit_ms,
            timestamp: mark.timestamp,
        };
        let marks = self.marks().map(|(family, mark)| to_record(family, mark)).collect();
        let received = self.received_ms.iter();
        let received_ms = received.map(|(peer, ms)| (peer.0.into(), *ms)).collect();
        records::encode(&records::OldestCells { marks, received_ms })
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<OldestCells, Malformed> {
        let record: records::OldestCells = records::decode(bytes)?;
        let mut oldest = OldestCells::default();
        for (peer, ms) in record.received_ms {
            let peer = u16::try_from(peer).map_err(|_| Malformed("a region ID is too large"))?;
            oldest.received_ms.insert(RegionId(peer), ms);
        }
        for mark in record.marks {
            oldest.families.entry(FamilyId(mark.family)).or_default().push(Mark {
                commit_ms: mark.commit_ms,
                timestamp: mark.timestamp,
            });
        }
        Ok(oldest)
    }
}

/// Replaces two adjacent marks with a mark that covers both.
///
/// The cells of the earlier mark then seem to have been committed later. That causes a false alarm only if the cells
/// seem both recent and close to their expiry. So this function chooses the pair whose error is smallest in relation
/// to the age of the merged mark plus a quarter of the time that its cells had left.
fn merge_two(marks: &mut Vec<Mark>, ttl_micros: i64) {
    let newest_ms = i128::from(marks.last().map_or(0, |mark| mark.commit_ms));
    let relative_error = |index: &usize| {
        let earlier = marks[*index];
        let commit_ms = i128::from(marks[*index + 1].commit_ms);
        let timestamp_ms = i128::from(earlier.timestamp) / 1_000;
        // The earlier mark may itself stand for all cells that were committed after its predecessor.
        let start_ms = match index.checked_sub(1) {
            Some(predecessor) => i128::from(marks[predecessor].commit_ms),
            None => timestamp_ms.min(i128::from(earlier.commit_ms)),
        };
        let error_ms = commit_ms - start_ms;
        let left_ms = (timestamp_ms + i128::from(ttl_micros) / 1_000 - commit_ms).max(0);
        let tolerance_ms = (newest_ms - commit_ms) + left_ms / 4 + 1;
        // All replicas must choose the same pair, so the ratio is an integer.
        (error_ms << 32) / tolerance_ms
    };
    if let Some(index) = (0..marks.len() - 1).min_by_key(relative_error) {
        let later = marks.remove(index + 1);
        marks[index].commit_ms = later.commit_ms;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use tidemark_base::FamilySettings;

    const FAMILY: FamilyId = FamilyId(1);
    const HOUR_MS: u64 = 3_600_000;
    const TTL_MS: u64 = 720 * HOUR_MS;

    fn schema() -> TableSchema {
        let mut family = FamilySettings::new("m", 0);
        family.id = FAMILY;
        family.ttl_micros = Some(TTL_MS as i64 * 1_000);
        let mut schema = TableSchema::new(RegionId(1));
        schema.families.push(family);
        schema.versions.local = ClusterVersion::OLDEST_CELLS;
        schema
    }

    fn mark(commit_ms: u64, late_ms: u64) -> Mark {
        let timestamp = (commit_ms as i64 - late_ms as i64) * 1_000;
        Mark { commit_ms, timestamp }
    }

    proptest! {
        /// INV-172
        #[test]
        fn no_cell_is_older_than_the_answer(cells in prop::collection::vec((0..2 * TTL_MS, 0..HOUR_MS), 1..200)) {
            let schema = schema();
            let cells: Vec<Mark> = cells.into_iter().map(|cell| mark(cell.0, cell.1)).collect();
            let mut oldest = OldestCells::default();
            for cell in &cells {
                oldest.add(&schema, FAMILY, *cell);
            }
            prop_assert!(oldest.marks().count() <= MARKS_MAX);
            prop_assert_eq!(&OldestCells::decode(&oldest.encode()).unwrap(), &oldest);
            for cell in &cells {
                prop_assert!(oldest.since(FAMILY, cell.commit_ms).is_some_and(|answer| answer <= cell.timestamp));
            }
        }
    }

    #[test]
    fn a_device_whose_clock_is_29_days_behind_causes_no_false_alarm_in_a_year() {
        let schema = schema();
        let mut oldest = OldestCells::default();
        for now_ms in (TTL_MS..13 * TTL_MS).step_by(600_000) {
            oldest.add(&schema, FAMILY, mark(now_ms, 0));
            oldest.add(&schema, FAMILY, mark(now_ms, TTL_MS - 24 * HOUR_MS));
            let answer = oldest.since(FAMILY, now_ms - 4 * HOUR_MS).unwrap();
            assert!(answer > mark(now_ms, TTL_MS - HOUR_MS).timestamp, "at {now_ms}");
        }
    }
}
