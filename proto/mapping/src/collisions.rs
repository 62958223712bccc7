//! Finds the readings of one message that replace each other.
//!
//! Most records have a row and time of their own and distinct names. Their cells are only appended to a list, and
//! enter the map when that could be otherwise.

use crate::schema::Cell;
use crate::time::Time;
use hashbrown::HashMap;
use std::ops::Range;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// The memory of an entry of a map, and of the list, while that grows.
const MAP_ENTRY_BYTES: usize = 64;
const LIST_ENTRY_BYTES: usize = 32;

/// Hashes of the cells of one message.
#[derive(Debug, Default)]
pub(crate) struct Collisions {
    /// The row, time and column of each cell, and its value with the nanoseconds of its time.
    cells: Vec<(u64, u64)>,
    /// The ranges of `cells` that are not in `values` yet, keyed by the hash of their row and time.
    places: HashMap<u64, Range<usize>>,
    values: HashMap<u64, u64>,
}

impl Collisions {
    pub(crate) fn clear(&mut self) {
        self.cells.clear();
        // Clearing takes time in proportion to the capacity.
        self.places.clear();
        self.places.shrink_to(64);
        self.values.clear();
        self.values.shrink_to(64);
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        self.cells.len() * LIST_ENTRY_BYTES + (self.places.len() + self.values.len()) * MAP_ENTRY_BYTES
    }

    /// Adds the cells of a record, and returns the positions of those that replace another reading. An equal value
    /// at another nanosecond is another reading too.
    pub(crate) fn add(&mut self, row: &[u8], time: Time, cells: &[Cell<'_>]) -> Vec<usize> {
        let (place, start) = (xxh3_64_with_seed(row, time.micros as u64), self.cells.len());
        let (mut filter, mut may_repeat) = ([0u64; 32], false);
        for cell in cells {
            let column = xxh3_64(cell.qualifier) ^ place.wrapping_mul(2 * cell.family_index as u64 + 1);
            let (word, bit) = (&mut filter[(column >> 6) as usize % 32], 1 << (column % 64));
            may_repeat |= *word & bit != 0;
            *word |= bit;
            self.cells
                .push((column, cell.value.with_stored(xxh3_64) ^ u64::from(time.nanos)));
        }
        let earlier = self.places.insert(place, start..self.cells.len());
        if earlier.is_none() && !may_repeat {
            return Vec::new();
        }
        self.places.insert(place, 0..0);
        self.values
            .extend(self.cells[earlier.unwrap_or_default()].iter().copied());
        let replaces = |(_, (column, value)): &(usize, (u64, u64))| {
            self.values.insert(*column, *value).is_some_and(|old| old != *value)
        };
        self.cells
            .drain(start..)
            .enumerate()
            .filter(replaces)
            .map(|(at, _)| at)
            .collect()
    }
}
