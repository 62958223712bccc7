//! Divides a spill into slices of time, and encodes their records (ADR 85).
//!
//! ```text
//! timestamps in the head   .   .      .  .||||||||||||||||||||||||||||||            .
//! slices                   stray ........ |-- first ----|-- second ----| ...... stray
//! ```
//! A read opens only the slices that hold its timestamps. Late points and fast clocks go to a slice of their own,
//! so that they do not make every read open the large ones.

use super::Merger;
use super::head::MemoryHead;
use super::joined::{is_points, join};
use super::parts::Parts;
use super::pieces::for_each_unit;
use super::point::Points;
use super::record_key::{time_block, time_block_end};
use tidemark_base::TimestampRange;
use tidemark_base::codec::Malformed;

/// A slice covers about this fraction of a time block, unless that needs more slices than this.
const SLICES_PER_BLOCK: u64 = 4;
/// Fewer raw points are not smaller as a block.
const ENCODED_POINTS_MIN: usize = 3;
/// The timestamps that are sampled of each run of raw points.
const SAMPLED_POINTS: usize = 16;

/// What most records of a head hold.
#[derive(Default)]
pub(crate) struct HeadSample {
    timestamps: Vec<i64>,
    records: usize,
}

impl HeadSample {
    pub(crate) fn of(head: &MemoryHead) -> HeadSample {
        let mut sample = HeadSample::default();
        head.for_each_sample(|parts| {
            sample.records += 1;
            for points in parts.iter().filter_map(|part| Points::parse(part).ok()) {
                let sampled = points.iter().step_by(points.len().div_ceil(SAMPLED_POINTS));
                sample.timestamps.extend(sampled.map(|point| point.timestamp()));
            }
        });
        sample
    }

    /// A timestamp in the middle of the others.
    pub(crate) fn median(mut self) -> Option<i64> {
        self.timestamps.sort_unstable();
        self.timestamps.get(self.timestamps.len() / 2).copied()
    }

    /// True if five records have six points or more, on average.
    pub(crate) fn do_rows_repeat(&self) -> bool {
        self.records > 0 && 5 * self.timestamps.len() >= 6 * self.records
    }

    /// The timestamps of the main slices: adjacent ranges in ascending order, and at least one.
    pub(crate) fn main_slices(self, block_micros: i64) -> Vec<TimestampRange> {
        main_slices(self.timestamps, block_micros)
    }
}

fn main_slices(mut sample: Vec<i64>, block_micros: i64) -> Vec<TimestampRange> {
    if sample.is_empty() {
        return vec![TimestampRange::ALL];
    }
    sample.sort_unstable();
    let low = sample[sample.len() / 10];
    let high = sample[sample.len() - 1 - sample.len() / 10];
    // Evenly spread timestamps need half of this margin. It must not reach a time block that may be sealed.
    let margin = high.abs_diff(low) / 4;
    let first = low.saturating_sub_unsigned(margin).max(time_block(low, block_micros));
    let last = (high.saturating_add_unsigned(margin)).min(time_block_end(high, block_micros));
    let slice_micros = (block_micros.unsigned_abs() / SLICES_PER_BLOCK).max(1);
    let count = high.abs_diff(low).div_ceil(slice_micros).clamp(1, SLICES_PER_BLOCK);
    let start = |n: u64| low.saturating_add_unsigned(high.abs_diff(low) / count * n);
    let slice = |n: u64| TimestampRange {
        from: if n == 0 { first } else { start(n) },
        to: if n + 1 == count { last } else { start(n + 1) - 1 },
    };
    (0..count).map(slice).collect()
}

/// Builds the records of a slice. Reuse it to avoid reallocating its buffers.
#[derive(Default)]
pub(crate) struct RecordPacker {
    merger: Merger,
    raw: Parts,
    selected: Vec<u8>,
    timestamps: Vec<i64>,
}

impl RecordPacker {
    /// One value with the points of a head record that `takes` accepts, and its timestamps. `None` if there are none.
    /// A block goes by its first timestamp, and stays as it is.
    pub(crate) fn pack(
        &mut self,
        parts: &Parts,
        takes: impl Fn(i64) -> bool,
    ) -> Result<Option<(Vec<u8>, TimestampRange)>, Malformed> {
        let mut blocks = Vec::new();
        let mut span = None;
        let mut points = 0;
        self.raw.clear();
        for part in parts.iter() {
            if is_points(part) {
                points += self.select(Points::parse(part)?, &takes, &mut span);
                continue;
            }
            let mut times = None;
            for_each_unit(part, |unit| {
                unit.timestamps(&mut self.timestamps)?;
                let ends = self.timestamps.first().into_iter().chain(self.timestamps.last());
                ends.for_each(|end| widen(&mut times, *end));
                Ok(())
            })?;
            let Some(times) = times else { continue };
            if takes(times.from) {
                blocks.push(part);
                widen(&mut span, times.from);
                widen(&mut span, times.to);
            }
        }
        let Some(span) = span else { return Ok(None) };
        if points >= ENCODED_POINTS_MIN {
            let block = self.merger.merge(self.raw.iter())?;
            self.raw.clear();
            self.raw.push(&block);
        }
        let values = blocks.iter().copied().chain(self.raw.iter());
        let value = match blocks.len() + self.raw.len() {
            1 => Vec::from_iter(values).concat(),
            _ => join(values)?,
        };
        Ok(Some((value, span)))
    }

    /// Adds the points that `takes` accepts to `self.raw`, and returns their number.
    fn select(&mut self, points: Points<'_>, takes: impl Fn(i64) -> bool, span: &mut Option<TimestampRange>) -> usize {
        points.header.clone_into(&mut self.selected);
        let mut count = 0;
        for point in points.iter() {
            if takes(point.timestamp()) {
                self.selected.extend_from_slice(point.bytes);
                widen(span, point.timestamp());
                count += 1;
            }
        }
        if count > 0 {
            self.raw.push(&self.selected);
        }
        count
    }
}

fn widen(span: &mut Option<TimestampRange>, timestamp: i64) {
    let added = TimestampRange::one(timestamp);
    *span = Some(span.map_or(added, |span| span.hull(added)));
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: i64 = 3_600;

    fn bounds(sample: impl IntoIterator<Item = i64>) -> Vec<(i64, i64)> {
        let slices = main_slices(Vec::from_iter(sample), HOUR);
        slices.iter().map(|slice| (slice.from, slice.to)).collect()
    }

    #[test]
    fn a_few_late_or_early_points_widen_no_slice() {
        let strays = [i64::MIN, -HOUR, HOUR - 1, 3 * HOUR, i64::MAX];
        assert_eq!(bounds((HOUR..HOUR + 600).chain(strays)), [(HOUR, HOUR + 662)]);
    }

    #[test]
    fn a_long_spill_is_cut_into_adjacent_slices() {
        assert_eq!(bounds(0..2_400), [(0, 878), (879, 1_517), (1_518, 2_638)]);
        assert_eq!(bounds([i64::MIN, i64::MAX]).len(), 4);
        assert_eq!(bounds([7; 100]), [(7, 7)]);
    }
}
