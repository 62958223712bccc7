//! Detects overwritten cells in a time block. In appended data that takes only the timestamps.

use super::block::{Merger, for_each_segment, is_block};
use super::joined::for_each_value;
use super::point::{Points, RawPoint};
use tidemark_base::TimestampRange;
use tidemark_base::codec::Malformed;

/// Larger time blocks are not decoded, so any repeated timestamp in them counts as an overwrite.
const DECODED_BYTES_MAX: usize = 64 << 10;

/// Collects the parts of one time block after another.
#[derive(Default)]
pub(crate) struct OverwriteDetector {
    timestamps: Vec<i64>,
    segment_timestamps: Vec<i64>,
    /// The parts, one after the other, and their ends. Incomplete once `is_large`.
    parts: Vec<u8>,
    ends: Vec<usize>,
    is_large: bool,
    merger: Merger,
}

impl OverwriteDetector {
    /// Adds a part of the current time block.
    pub(crate) fn add(&mut self, part: &[u8]) -> Result<(), Malformed> {
        self.is_large |= self.parts.len() + part.len() > DECODED_BYTES_MAX;
        if !self.is_large {
            self.parts.extend_from_slice(part);
            self.ends.push(self.parts.len());
        }
        for_each_value(part, |value| {
            if is_block(value) {
                for_each_segment(value, |segment| {
                    segment.timestamps(&mut self.segment_timestamps)?;
                    self.timestamps.extend_from_slice(&self.segment_timestamps);
                    Ok(())
                })
            } else {
                Points::parse(value).map(|points| self.timestamps.extend(points.iter().map(RawPoint::timestamp)))
            }
        })
    }

    /// Ends the time block. Returns its number of points, and the timestamps among which cells may be overwritten.
    pub(crate) fn finish(&mut self) -> Result<(u64, Option<TimestampRange>), Malformed> {
        // The stable sort merges the sorted parts.
        self.timestamps.sort();
        let pairs = self.timestamps.windows(2);
        let mut repeated = pairs.filter(|pair| pair[0] == pair[1]).map(|pair| pair[0]);
        let mut found = repeated.next().map(|from| TimestampRange {
            from,
            to: repeated.next_back().unwrap_or(from),
        });
        // Columns that were written separately repeat a timestamp too.
        if found.is_some() && !self.is_large && !self.has_repeated_coordinate()? {
            found = None;
        }
        let points = self.timestamps.len() as u64;
        self.timestamps.clear();
        self.parts.clear();
        self.ends.clear();
        self.is_large = false;
        Ok((points, found))
    }

    fn has_repeated_coordinate(&mut self) -> Result<bool, Malformed> {
        let starts = std::iter::once(&0).chain(&self.ends);
        let parts = starts.zip(&self.ends).map(|(start, end)| &self.parts[*start..*end]);
        let column_set = self.merger.union(parts)?;
        let timestamp = |point: u32| column_set.points()[point as usize].timestamp;
        let mut pairs = column_set.columns().iter().flat_map(|column| column.points.windows(2));
        Ok(pairs.any(|pair| timestamp(pair[0]) == timestamp(pair[1])))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::series::PointBuilder;
    use tidemark_base::{CommitTs, Hlc};

    fn point(qualifier: &[u8], timestamp: i64, hlc: u64) -> Vec<u8> {
        let mut builder = PointBuilder::new(
            timestamp,
            CommitTs {
                hlc: Hlc(hlc),
                ..CommitTs::MIN
            },
        );
        builder.push(qualifier, b"v");
        builder.finish()
    }

    #[test]
    fn only_a_second_cell_at_one_coordinate_is_an_overwrite() {
        let points = [point(b"a", 1, 1), point(b"a", 3, 2)];
        let block = Merger::new().merge(points.iter().map(Vec::as_slice)).unwrap();
        let mut detector = OverwriteDetector::default();
        let mut with = |part: Vec<u8>| {
            detector.add(&block).unwrap();
            detector.add(&part).unwrap();
            detector.finish().unwrap()
        };
        assert_eq!(with(point(b"a", 3, 9)), (3, Some(TimestampRange::one(3))));
        assert_eq!(with(point(b"a", 2, 9)), (3, None), "late");
        assert_eq!(with(point(b"b", 3, 9)), (3, None), "another column");
        assert_eq!(with(point(b"a", 3, 2)), (3, None), "a copy");
    }
}
