//! [`NewestPoints`]: reduces the parts of a row family to the points that hold the newest cell of some column.
//!
//! ```text
//! 10:00  temperature 20.5  battery 93      kept, for the battery
//! 10:01  temperature 20.6                  dropped
//! 10:02  temperature 20.4                  kept
//! ```

use super::columns::ColumnSet;
use super::encoding::values::DecodeScratch;
use super::journal::{Write, Writes};
use super::pieces::{Unit, for_each_unit};
use super::point::{Point, PointBuilder, Points, RawPoint};
use super::record_key::{FAMILY_BYTES, family_of};
use hashbrown::HashMap;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::Range;
use tidemark_base::TimestampRange;
use tidemark_base::codec::Malformed;

/// A raw point that may hold a newest cell.
struct Candidate {
    point: Point,
    /// The start of its time block.
    start: i64,
    /// Where its header and its body are.
    bytes: Range<usize>,
}

/// Takes one row family after the other.
#[derive(Default)]
pub(crate) struct NewestPoints {
    candidates: Vec<Candidate>,
    bytes: Vec<u8>,
    column_set: ColumnSet,
    scratch: DecodeScratch,
}

impl NewestPoints {
    /// Adds a part of the time block at `start`. It decodes one segment at a time (INV-126).
    pub(crate) fn add(&mut self, start: i64, part: &[u8]) -> Result<(), Malformed> {
        for_each_unit(part, |unit| match unit {
            Unit::Points(points) => {
                self.add_points(start, points);
                Ok(())
            }
            Unit::Segment(_) => self.add_segment(start, unit),
        })
    }

    fn add_points(&mut self, start: i64, points: Points<'_>) {
        let timestamp = points.iter().map(RawPoint::timestamp).max();
        for raw in points.iter().filter(|raw| Some(raw.timestamp()) == timestamp) {
            self.push(raw.point(), start, [points.header, raw.bytes]);
        }
    }

    fn add_segment(&mut self, start: i64, segment: Unit<'_>) -> Result<(), Malformed> {
        let set = &mut self.column_set;
        set.clear();
        set.add_unit(segment, TimestampRange::ALL, &|_| true, &mut self.scratch)?;
        set.normalize();
        if !set.points().is_sorted_by(|a, b| a < b) {
            return Err(Malformed("two values have the same commit timestamp"));
        }
        let mut builders: BTreeMap<Point, PointBuilder> = BTreeMap::new();
        for column in set.columns() {
            let (Some(at), Some(value)) = (column.points.last(), column.values.last()) else {
                continue;
            };
            let point = set.points()[*at as usize];
            let new = || PointBuilder::new(point.timestamp, point.commit_ts);
            let builder = builders.entry(point).or_insert_with(new);
            value.with_bytes(set.arena(), |bytes| builder.push(&column.qualifier, bytes));
        }
        for (point, builder) in builders {
            self.push(point, start, [&builder.finish(), &[]]);
        }
        Ok(())
    }

    fn push(&mut self, point: Point, start: i64, pieces: [&[u8]; 2]) {
        let from = self.bytes.len();
        for piece in pieces {
            self.bytes.extend_from_slice(piece);
        }
        let bytes = from..self.bytes.len();
        self.candidates.push(Candidate { point, start, bytes });
    }

    /// The start of the newest time block that was added.
    pub(crate) fn newest_start(&self) -> Option<i64> {
        self.candidates.iter().map(|candidate| candidate.start).max()
    }

    /// Forgets the row family.
    pub(crate) fn clear(&mut self) {
        self.candidates.clear();
        self.bytes.clear();
    }

    /// Writes the newest points, and forgets the row family. Two values of one commit both stay, so that a read
    /// reports the conflict (R5).
    pub(crate) fn finish(&mut self, row_family: &[u8], out: &mut Writes) -> Result<(), Malformed> {
        let bytes = &self.bytes;
        let content = |candidate: &Candidate| &bytes[candidate.bytes.clone()];
        self.candidates.sort_by_key(|candidate| Reverse(candidate.point));
        self.candidates.dedup_by(|a, b| content(a) == content(b));
        let mut newest_header: &[u8] = &[];
        // Nearly all points repeat the columns of the newest point, and then this stays empty.
        let mut newest_of_column: HashMap<&[u8], Point> = HashMap::new();
        for (at, candidate) in self.candidates.iter().enumerate() {
            let points = Points::parse(content(candidate))?;
            let newest = &self.candidates[0];
            if at == 0 {
                newest_header = points.header;
            } else if points.header == newest_header && candidate.point < newest.point {
                continue;
            } else {
                if newest_of_column.is_empty() {
                    claim_columns(&mut newest_of_column, Points::parse(content(newest))?, newest.point)?;
                }
                if !claim_columns(&mut newest_of_column, points, candidate.point)? {
                    continue;
                }
            }
            out.push(Write {
                row: &row_family[..row_family.len() - FAMILY_BYTES],
                family: family_of(row_family),
                start: candidate.start,
                header: points.header,
                body: points.body,
            });
        }
        drop(newest_of_column);
        self.clear();
        Ok(())
    }
}

/// Notes the columns of a point, after those of all newer points. Returns true if no newer point has one of them.
fn claim_columns<'a>(newest: &mut HashMap<&'a [u8], Point>, raw: Points<'a>, point: Point) -> Result<bool, Malformed> {
    let mut has_newest = false;
    for column in raw.columns() {
        let (qualifier, _) = column?;
        has_newest |= *newest.entry(qualifier).or_insert(point) == point;
    }
    Ok(has_newest)
}

/// Extends `span` to the timestamps of raw points.
pub(crate) fn extend_span(span: &mut Option<TimestampRange>, part: &[u8]) -> Result<(), Malformed> {
    for raw in Points::parse(part)?.iter() {
        let added = TimestampRange::one(raw.timestamp());
        *span = Some(span.map_or(added, |span| span.hull(added)));
    }
    Ok(())
}
