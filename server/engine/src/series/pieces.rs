//! [`Pieces`]: divides a large time block into ranges of time that are decoded one at a time (INV-126).
//!
//! ```text
//! units    |- segment -|- segment -|- segment -|- segment -|     and a late raw point *
//! pieces   |-----------------------|-----------------------|
//!                  *
//! ```
//! A piece is read from the units whose timestamps overlap it. Pieces begin with a unit where they can, so that few
//! units are decoded twice.

use super::block::{for_each_segment_bytes, verify};
use super::joined::{for_each_value, is_points};
use super::limits::CELLS_MAX;
use super::point::{Points, RawPoint};
use super::segment::{ColumnRef, Segment};
use tidemark_base::TimestampRange;
use tidemark_base::codec::{Malformed, Reader};

/// How many timestamps of a unit are candidates for the start of a piece.
const SAMPLES_PER_UNIT: usize = 16;

/// The smallest part of a stored value that can be decoded by itself.
#[derive(Clone, Copy)]
pub(crate) enum Unit<'a> {
    Segment(&'a [u8]),
    Points(Points<'a>),
}

impl Unit<'_> {
    /// Returns the number of the unit's points and the number of its columns.
    pub(super) fn size(self) -> (usize, usize) {
        match self {
            Unit::Points(points) => (points.len(), points.columns().take_while(Result::is_ok).count()),
            Unit::Segment(bytes) => {
                let mut r = Reader::new(bytes);
                let points = r.varint().unwrap_or(0) as usize;
                (points, r.varint().unwrap_or(0) as usize)
            }
        }
    }

    /// An upper bound on its cells, which does not parse a segment's columns.
    pub(crate) fn cells_bound(self) -> usize {
        let (points, columns) = self.size();
        match self {
            Unit::Points(_) => points * columns,
            Unit::Segment(_) => points.saturating_mul(columns).min(CELLS_MAX),
        }
    }

    /// Replaces `out` with its timestamps in ascending order, and returns the number of its cells.
    pub(crate) fn timestamps(self, out: &mut Vec<i64>) -> Result<usize, Malformed> {
        match self {
            Unit::Points(points) => {
                out.clear();
                out.extend(points.iter().map(RawPoint::timestamp));
                out.sort_unstable();
                Ok(self.cells_bound())
            }
            Unit::Segment(bytes) => {
                let segment = Segment::parse(bytes)?;
                segment.timestamps(out)?;
                Ok(segment.columns().iter().map(ColumnRef::cells).sum())
            }
        }
    }
}

/// Verifies the checksums of a stored value, and calls `each` for its units.
pub(crate) fn for_each_unit<'a>(
    part: &'a [u8],
    each: impl FnMut(Unit<'a>) -> Result<(), Malformed>,
) -> Result<(), Malformed> {
    for_each_value(part, |value| if is_points(value) { Ok(()) } else { verify(value) })?;
    for_each_unverified(part, each)
}

fn for_each_unverified<'a>(
    part: &'a [u8],
    mut each: impl FnMut(Unit<'a>) -> Result<(), Malformed>,
) -> Result<(), Malformed> {
    for_each_value(part, |value| {
        if is_points(value) {
            each(Unit::Points(Points::parse(value)?))
        } else {
            for_each_segment_bytes(value, |segment| each(Unit::Segment(segment)))
        }
    })
}

/// An upper bound on the cells of a stored value. Whoever decodes a malformed one reports that.
pub(crate) fn cells_bound(part: &[u8]) -> usize {
    let mut cells = 0;
    let _ = for_each_unverified(part, |unit| {
        cells += unit.cells_bound();
        Ok(())
    });
    cells
}

/// The most columns of any unit of a stored value.
pub(crate) fn columns_bound(part: &[u8]) -> usize {
    let mut columns = 0;
    let _ = for_each_unverified(part, |unit| {
        columns = columns.max(unit.size().1);
        Ok(())
    });
    columns
}

/// A timestamp of a unit, and the cells from there to its next sample.
struct Sample {
    timestamp: i64,
    is_first: bool,
    cells: usize,
}

/// Finds the [`Pieces`] of a time block.
#[derive(Default)]
pub(crate) struct Cutter {
    spans: Vec<TimestampRange>,
    samples: Vec<Sample>,
    timestamps: Vec<i64>,
}

impl Cutter {
    pub(crate) fn add(&mut self, unit: Unit<'_>) -> Result<(), Malformed> {
        let cells = unit.timestamps(&mut self.timestamps)?;
        let points = self.timestamps.len();
        self.spans.push(TimestampRange {
            from: self.timestamps.first().copied().unwrap_or(i64::MAX),
            to: self.timestamps.last().copied().unwrap_or(i64::MIN),
        });
        let chunks = self.timestamps.chunks(points.div_ceil(SAMPLES_PER_UNIT).max(1));
        self.samples.extend(chunks.enumerate().map(|(at, chunk)| Sample {
            timestamp: chunk[0],
            is_first: at == 0,
            cells: (cells * chunk.len()).div_ceil(points),
        }));
        Ok(())
    }

    /// Cuts pieces of about `cells_max` cells or fewer.
    pub(crate) fn finish(mut self, cells_max: usize) -> Pieces {
        self.samples.sort_by_key(|sample| (sample.timestamp, !sample.is_first));
        let mut starts = vec![i64::MIN];
        let mut cells = 0;
        let mut previous = i64::MAX;
        for sample in &self.samples {
            let enough = if sample.is_first { cells_max / 2 } else { cells_max };
            if cells >= enough && sample.timestamp > previous {
                starts.push(sample.timestamp);
                cells = 0;
            }
            cells += sample.cells;
            previous = sample.timestamp;
        }
        Pieces {
            spans: self.spans,
            starts,
        }
    }
}

/// The pieces of one time block.
pub(crate) struct Pieces {
    /// The time span of each unit, in the order in which the units were added.
    spans: Vec<TimestampRange>,
    starts: Vec<i64>,
}

impl Pieces {
    /// The timestamps of each piece, in ascending order. Together they are all timestamps.
    pub(crate) fn iter(&self) -> impl DoubleEndedIterator<Item = TimestampRange> {
        self.starts.iter().enumerate().map(|(at, from)| TimestampRange {
            from: *from,
            to: self.starts.get(at + 1).map_or(i64::MAX, |next| next - 1),
        })
    }

    /// True if the unit with this index may have cells within `times`.
    pub(crate) fn overlaps(&self, unit: usize, times: TimestampRange) -> bool {
        (self.spans.get(unit)).is_none_or(|span| span.from <= times.to && times.from <= span.to)
    }

    /// Calls `each` for the units of a part that overlap `times`. `next` counts the units: give the parts in the order
    /// in which they were cut, which has also verified them.
    pub(crate) fn for_each_unit<'a>(
        &self,
        part: &'a [u8],
        next: &mut usize,
        times: TimestampRange,
        mut each: impl FnMut(Unit<'a>) -> Result<(), Malformed>,
    ) -> Result<(), Malformed> {
        for_each_unverified(part, |unit| {
            *next += 1;
            if self.overlaps(*next - 1, times) {
                each(unit)
            } else {
                Ok(())
            }
        })
    }
}
