//! [`PointBatches`]: collects the raw points of many rows by shape and step, so that each column is added in bulk.
//!
//! A device that reports once a minute has one point in each step of the head. Adding its points row by row would look
//! up a group for every sample, which costs five times as much as adding the sample.

use super::parts::Parts;
use super::point::{Points, RawPoint};
use hashbrown::HashMap;
use tidemark_base::FamilyId;
use tidemark_base::aggregate::{Accumulator, Aggregates, Decoding};
use tidemark_base::codec::Malformed;

/// The points of further shapes are added row by row. Text of varying length makes a shape of each length.
const SHAPES_MAX: usize = 64;
/// The batches are added once they have this size, while they are still in the processor's cache.
const BYTES_MAX: usize = 1 << 20;

/// The points with one header.
struct Shape {
    header: Vec<u8>,
    /// The batches, keyed by the index of their step. Each is the header followed by the points.
    steps: HashMap<i64, Vec<u8>>,
}

/// Points of one family that have not been added to an aggregate yet.
pub(super) struct PointBatches {
    step_micros: i64,
    shapes: Vec<Shape>,
    bytes: usize,
}

impl PointBatches {
    pub(super) fn new(step_micros: i64) -> PointBatches {
        PointBatches {
            step_micros,
            shapes: Vec::new(),
            bytes: 0,
        }
    }

    pub(super) fn is_full(&self) -> bool {
        self.bytes >= BYTES_MAX
    }

    /// Takes the parts of one row and returns true, if they are raw points that arrived in the order of their
    /// timestamps. No such point overwrites another.
    pub(super) fn take(&mut self, parts: &Parts) -> bool {
        let mut previous = None;
        for part in parts.iter() {
            let Some(points) = Points::parse(part)
                .ok()
                .filter(|points| self.shape_of(*points).is_some())
            else {
                return false;
            };
            for timestamp in points.iter().map(RawPoint::timestamp) {
                if previous.replace(timestamp) >= Some(timestamp) {
                    return false;
                }
            }
        }
        let step_micros = self.step_micros;
        for points in parts.iter().filter_map(|part| Points::parse(part).ok()) {
            let shape = self.shape_of(points).expect("the first pass has found the shape");
            for raw in points.iter() {
                let step = shape.steps.entry(raw.timestamp().div_euclid(step_micros));
                let batch = step.or_insert_with(|| points.header.to_vec());
                batch.extend_from_slice(raw.bytes);
            }
        }
        self.bytes += parts.bytes();
        true
    }

    fn shape_of(&mut self, points: Points<'_>) -> Option<&mut Shape> {
        let known = self.shapes.iter().position(|shape| shape.header == points.header);
        if known.is_none() && self.shapes.len() < SHAPES_MAX {
            self.shapes.push(Shape {
                header: points.header.to_vec(),
                steps: HashMap::new(),
            });
            return self.shapes.last_mut();
        }
        self.shapes.get_mut(known?)
    }

    /// Adds all columns of the points to an aggregate whose buckets are the steps, and forgets the points.
    pub(super) fn add_to(&mut self, out: &mut Aggregates, family: FamilyId) -> Result<(), Malformed> {
        let mut timestamps = Vec::new();
        let mut floats = Vec::new();
        self.bytes = 0;
        for shape in &mut self.shapes {
            for batch in shape
                .steps
                .values_mut()
                .filter(|batch| batch.len() > shape.header.len())
            {
                let points = Points::parse(batch)?;
                timestamps.clear();
                timestamps.extend(points.iter().map(RawPoint::timestamp));
                for column in points.columns() {
                    let (qualifier, offsets) = column?;
                    let values = points.iter().map(|raw| &raw.bytes[offsets.clone()]);
                    if out.select(&[], family, qualifier) == Decoding::Float && offsets.len() == size_of::<f64>() {
                        floats.clear();
                        floats.extend(values.map(|value| f64::from_be_bytes(value.try_into().unwrap_or_default())));
                        out.add_unordered_floats(&timestamps, &floats);
                        continue;
                    }
                    for (timestamp, value) in timestamps.iter().zip(values) {
                        out.add_stored(*timestamp, value);
                    }
                }
                batch.truncate(shape.header.len());
            }
        }
        Ok(())
    }
}
