//! [`Arrivals`] answers one question: for which timestamps has the tablet received cells since a given time?
//!
//! A rollup asks that question to learn about the writes that a comparison of totals cannot show (INV-172). The answer
//! may include further timestamps, but it never lacks one.
//!
//! For each family, the record maps spans of timestamps to the time at which the latest cell arrived. For example, a
//! fleet writes punctually, and one device has just sent a reading from yesterday:
//!
//! ```text
//! arrival |           _              _-
//!         |                     ___--          Spans that arrived long ago are merged, so that the record stays small.
//!         |  _________ ________-
//!         +----------------------------- timestamp
//! ```

use rangemap::RangeMap;
use std::collections::BTreeMap;
use std::ops::Range;
use tidemark_base::codec::Malformed;
use tidemark_base::{ClusterVersion, FamilyId, RegionId, TableSchema};
use tidemark_engine::entry_batch::EntryBatch;
use tidemark_records as records;

/// The families of a tablet share this many spans, which take about 2 kB.
const SPANS_MAX: usize = 256;
/// A family gets this many spans even if the table has many families.
const FAMILY_SPANS_MIN: usize = 16;
const MICROS_PER_SECOND: i64 = 1_000_000;

/// Cells may have arrived for some timestamps.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Arrival {
    /// The timestamps of the cells, in microseconds.
    pub timestamps: Range<i64>,
    /// No such cell has arrived later than this, in milliseconds since the Unix epoch, by the tablet's clock.
    pub arrived_ms: u64,
}

impl Arrival {
    pub(crate) fn of_cell(timestamp: i64, arrived_ms: u64) -> Arrival {
        Arrival {
            timestamps: timestamp..timestamp.saturating_add(1),
            arrived_ms,
        }
    }

    fn of_span(seconds: &Range<i64>, arrived_second: i64) -> Arrival {
        let start = seconds.start.saturating_mul(MICROS_PER_SECOND);
        let end = seconds.end.saturating_mul(MICROS_PER_SECOND);
        Arrival {
            timestamps: start..end,
            arrived_ms: arrived_second.unsigned_abs().saturating_mul(1_000),
        }
    }

    /// The whole seconds that contain the timestamps. The result is never empty.
    fn seconds(&self) -> Range<i64> {
        let first = self.timestamps.start.div_euclid(MICROS_PER_SECOND);
        let last = self.timestamps.end.saturating_sub(1).div_euclid(MICROS_PER_SECOND);
        first..last.max(first) + 1
    }
}

/// Maps timestamps to their latest arrival. Both are in whole seconds, so that most writes leave the map unchanged.
type Spans = RangeMap<i64, i64>;

/// The spans of all families.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Arrivals {
    families: BTreeMap<FamilyId, Spans>,
    /// The tablet had every write of a peer through this time while their link was last known to be intact.
    pub(crate) received_ms: BTreeMap<RegionId, u64>,
}

impl Arrivals {
    /// Summarizes the cells of a copy or a repair, as if each cell had arrived at its commit time.
    pub(crate) fn of_entry_batch(schema: &TableSchema, entry_batch: &EntryBatch) -> Result<Arrivals, Malformed> {
        let mut arrivals = Arrivals::default();
        entry_batch.visit_times(|family, timestamp, commit_ts| {
            arrivals.add(schema, family, &Arrival::of_cell(timestamp, commit_ts.ms()));
        })?;
        Ok(arrivals)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.families.is_empty()
    }

    /// Returns spans that cover the timestamp of every cell of the family that arrived at `since_ms` or later.
    pub(crate) fn since(&self, family: FamilyId, since_ms: u64) -> Vec<Arrival> {
        let spans = self.families.get(&family).into_iter().flat_map(Spans::iter);
        let arrivals = spans.map(|(seconds, arrived)| Arrival::of_span(seconds, *arrived));
        arrivals.filter(|arrival| arrival.arrived_ms >= since_ms).collect()
    }

    /// Returns every span with its family.
    pub(crate) fn all(&self) -> impl Iterator<Item = (FamilyId, Arrival)> {
        let of_family = |family: &FamilyId| {
            let family = *family;
            self.since(family, 0).into_iter().map(move |arrival| (family, arrival))
        };
        self.families.keys().flat_map(of_family)
    }

    /// Accounts for an arrival, and returns true if the record may have changed.
    pub(crate) fn add(&mut self, schema: &TableSchema, family: FamilyId, arrival: &Arrival) -> bool {
        if schema.versions.local < ClusterVersion::ARRIVALS {
            return false;
        }
        let seconds = arrival.seconds();
        let arrived = arrival.arrived_ms.div_ceil(1_000) as i64;
        let spans_max = (SPANS_MAX / self.families.len().max(1)).max(FAMILY_SPANS_MIN);
        let spans = self.families.entry(family).or_default();
        if let Some((known, known_arrival)) = spans.get_key_value(&seconds.start)
            && known.end >= seconds.end
            && *known_arrival >= arrived
        {
            return false;
        }
        let overlapping = spans.overlapping(&seconds).map(|(span, at)| (span.clone(), *at));
        let later: Vec<_> = overlapping.filter(|(_, at)| *at > arrived).collect();
        spans.insert(seconds, arrived);
        spans.extend(later);
        while spans.len() > spans_max {
            merge_neighbours(spans);
        }
        self.families.retain(|family, _| !schema.is_dropped(*family));
        true
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut record = records::Arrivals::default();
        for (id, spans) in &self.families {
            let mut family = records::arrivals::Family {
                id: id.0,
                ..Default::default()
            };
            let mut previous_end = 0;
            let mut previous_arrival = 0;
            for (seconds, arrived) in spans.iter() {
                family.starts.push(seconds.start - previous_end);
                family.lengths.push(seconds.end.abs_diff(seconds.start));
                family.arrivals.push(arrived - previous_arrival);
                previous_end = seconds.end;
                previous_arrival = *arrived;
            }
            record.families.push(family);
        }
        let received = self.received_ms.iter();
        record.received_ms = received.map(|(peer, ms)| (peer.0.into(), *ms)).collect();
        records::encode(&record)
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Arrivals, Malformed> {
        let record: records::Arrivals = records::decode(bytes)?;
        let mut arrivals = Arrivals::default();
        for (peer, ms) in record.received_ms {
            let peer = u16::try_from(peer).map_err(|_| Malformed("a region ID is too large"))?;
            arrivals.received_ms.insert(RegionId(peer), ms);
        }
        for family in &record.families {
            let spans = decode_spans(family).ok_or(Malformed("a span of arrivals is invalid"))?;
            arrivals.families.insert(FamilyId(family.id), spans);
        }
        Ok(arrivals)
    }
}

fn decode_spans(family: &records::arrivals::Family) -> Option<Spans> {
    let mut spans = Spans::new();
    let mut end: i64 = 0;
    let mut arrived: i64 = 0;
    for (index, distance) in family.starts.iter().enumerate() {
        let start = end.checked_add(*distance)?;
        end = start.checked_add_unsigned(*family.lengths.get(index)?)?;
        arrived = arrived.checked_add(*family.arrivals.get(index)?)?;
        let overlaps = index > 0 && *distance < 0;
        if overlaps || start == end || arrived < 0 {
            return None;
        }
        spans.insert(start..end, arrived);
    }
    Some(spans)
}

/// Two adjacent spans, as the one span that would replace them.
struct Merge {
    /// The position of the first of the two spans.
    index: usize,
    seconds: Range<i64>,
    arrived: i64,
    /// How many seconds of timestamps the merge would give a later arrival than they have now.
    error_seconds: i64,
}

/// Merges about a quarter of the pairs of adjacent spans, so that the next insertions need no merge.
///
/// A merged span has the later of the two arrivals, so a reader gets timestamps that have received nothing. Readers
/// mostly ask about the recent past. So this function prefers the merges whose error is small in relation to the time
/// that has passed since the arrival.
fn merge_neighbours(spans: &mut Spans) {
    let newest = spans.iter().map(|(_, arrived)| *arrived).max().unwrap_or(0);
    let mut merges = Vec::with_capacity(spans.len());
    for (index, (left, right)) in spans.iter().zip(spans.iter().skip(1)).enumerate() {
        let (left_seconds, left_arrival) = left;
        let (right_seconds, right_arrival) = right;
        let mut error_seconds = right_seconds.start - left_seconds.end;
        if left_arrival < right_arrival {
            error_seconds += left_seconds.end - left_seconds.start;
        }
        if right_arrival < left_arrival {
            error_seconds += right_seconds.end - right_seconds.start;
        }
        merges.push(Merge {
            index,
            seconds: left_seconds.start..right_seconds.end,
            arrived: *left_arrival.max(right_arrival),
            error_seconds,
        });
    }
    // All replicas must choose the same merges, so the ratio is an integer.
    merges.sort_by_cached_key(|merge| (i128::from(merge.error_seconds) << 32) / i128::from(newest - merge.arrived + 1));
    merges.truncate(merges.len().div_ceil(4));
    // A span takes part in one merge only, because a chain of small errors can give a long span a recent arrival.
    let mut is_merged = vec![false; spans.len()];
    for merge in merges {
        let pair = &mut is_merged[merge.index..=merge.index + 1];
        if !pair.contains(&true) {
            pair.fill(true);
            spans.insert(merge.seconds, merge.arrived);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use tidemark_base::FamilySettings;

    const FAMILY: FamilyId = FamilyId(1);
    const MINUTE_MS: u64 = 60_000;
    const HOUR_MS: u64 = 60 * MINUTE_MS;
    const TTL_MS: u64 = 720 * HOUR_MS;

    fn schema() -> TableSchema {
        let mut family = FamilySettings::new("m", 0);
        family.id = FAMILY;
        let mut schema = TableSchema::new(RegionId(1));
        schema.families.push(family);
        schema.versions.local = ClusterVersion::ARRIVALS;
        schema
    }

    fn cell(arrived_ms: u64, late_ms: u64) -> Arrival {
        Arrival::of_cell((arrived_ms as i64 - late_ms as i64) * 1_000, arrived_ms)
    }

    proptest! {
        /// INV-172
        #[test]
        fn the_answer_covers_every_cell(cells in prop::collection::vec((0..2 * HOUR_MS, 0..HOUR_MS), 1..700)) {
            let schema = schema();
            let cells: Vec<Arrival> = cells.into_iter().map(|times| cell(times.0, times.1)).collect();
            let mut arrivals = Arrivals::default();
            for cell in &cells {
                arrivals.add(&schema, FAMILY, cell);
            }
            prop_assert!(arrivals.all().count() <= SPANS_MAX);
            prop_assert_eq!(&Arrivals::decode(&arrivals.encode()).unwrap(), &arrivals);
            for cell in &cells {
                let answer = arrivals.since(FAMILY, cell.arrived_ms);
                prop_assert!(answer.iter().any(|span| span.timestamps.contains(&cell.timestamps.start)));
            }
        }
    }

    #[test]
    fn late_devices_blur_the_answer_by_little_in_a_year() {
        let schema = schema();
        let mut arrivals = Arrivals::default();
        let delays_ms = [0, 72 * HOUR_MS, TTL_MS - 24 * HOUR_MS];
        let mut bytes_max = 0;
        for now_ms in (TTL_MS..13 * TTL_MS).step_by(10 * MINUTE_MS as usize) {
            for late_ms in delays_ms {
                arrivals.add(&schema, FAMILY, &cell(now_ms, late_ms));
            }
            if now_ms % (50 * HOUR_MS) != 0 {
                continue;
            }
            bytes_max = bytes_max.max(arrivals.encode().len());
            for span in arrivals.since(FAMILY, now_ms - 4 * HOUR_MS) {
                let is_near = |late_ms: &u64| {
                    let newest = cell(now_ms, *late_ms).timestamps.start;
                    let oldest = newest - 6 * HOUR_MS as i64 * 1_000;
                    span.timestamps.start >= oldest && span.timestamps.end <= newest + MICROS_PER_SECOND
                };
                assert!(delays_ms.iter().any(is_near), "{span:?} at {now_ms}");
            }
        }
        assert!(bytes_max < 2_500, "{bytes_max}");
    }
}
