//! Finds readings that a later reading of the same import replaced, because both fall on one cell.
//!
//! Each cell leaves a 24-byte fingerprint in one of [`PARTITIONS`] partitions, chosen by its coordinates. Full
//! partitions spill to a temporary file. At the end they are checked one at a time, so 100 million readings need about
//! 50 MB of memory and 2.4 GB of disk.

use hashbrown::HashMap;
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom, Write};
use tidemark_mapping::schema::Cell;
use tidemark_mapping::time::Time;
use xxhash_rust::xxh3::{xxh3_64_with_seed, xxh3_128_with_seed};

const PARTITIONS: usize = 1_024;
/// The coordinates' hash (12 bytes), the value's hash (4), and the place and nanoseconds (8).
const ENTRY_BYTES: usize = 24;
/// A partition spills when it has this size.
const CHUNK_BYTES: usize = 1_024 * ENTRY_BYTES;
/// The number of replaced readings that are named.
const EXAMPLES_MAX: usize = 20;
const LINE_BITS: u32 = 36;
const NANOS_BITS: u32 = 10;

/// A line of one of the import's files.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Place {
    pub(super) file: usize,
    pub(super) line: u64,
}

/// The hashes of a cell's coordinates and of its value.
#[derive(Clone, Copy, Debug)]
pub(super) struct Fingerprint([u8; 16]);

impl Fingerprint {
    /// The seed for the cells of one row at one time.
    pub(super) fn seed(row: &[u8], time: Time) -> u64 {
        xxh3_64_with_seed(row, xxh3_64_with_seed(&time.micros.to_le_bytes(), 0))
    }

    pub(super) fn new(seed: u64, cell: &Cell<'_>) -> Fingerprint {
        let seed = xxh3_64_with_seed(cell.family.as_bytes(), seed);
        let mut bytes = xxh3_128_with_seed(cell.qualifier, seed).to_le_bytes();
        let value = cell.value.with_stored(|stored| xxh3_64_with_seed(stored, seed));
        bytes[12..].copy_from_slice(&value.to_le_bytes()[..4]);
        Fingerprint(bytes)
    }

    /// Extends a hash of a sequence of cells.
    pub(super) fn chain(&self, digest: u64) -> u64 {
        xxh3_64_with_seed(&self.0, digest)
    }
}

/// A reading that was replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Collision {
    pub(super) lost: Place,
    pub(super) by: Place,
    /// Whether the times differ, but by less than a microsecond.
    pub(super) is_sub_microsecond: bool,
}

#[derive(Default)]
struct Partition {
    /// The offsets of its chunks in the file.
    chunks: Vec<u64>,
    tail: Vec<u8>,
}

/// The fingerprints of all cells so far.
pub(super) struct Collisions {
    partitions: Vec<Partition>,
    file: Option<File>,
    file_bytes: u64,
}

impl Collisions {
    pub(super) fn new() -> Collisions {
        Collisions {
            partitions: (0..PARTITIONS).map(|_| Partition::default()).collect(),
            file: None,
            file_bytes: 0,
        }
    }

    pub(super) fn add(&mut self, fingerprint: Fingerprint, place: Place, time: Time) -> io::Result<()> {
        let hashes = fingerprint.0;
        let partition = &mut self.partitions[usize::from(u16::from_le_bytes([hashes[0], hashes[1]])) % PARTITIONS];
        let origin = ((place.file as u64) << LINE_BITS | place.line) << NANOS_BITS | u64::from(time.nanos);
        partition.tail.extend_from_slice(&hashes);
        partition.tail.extend_from_slice(&origin.to_le_bytes());
        if partition.tail.len() == CHUNK_BYTES {
            let file = match &mut self.file {
                Some(file) => file,
                none => none.insert(tempfile::tempfile()?),
            };
            file.write_all(&partition.tail)?;
            partition.tail.clear();
            partition.chunks.push(self.file_bytes);
            self.file_bytes += CHUNK_BYTES as u64;
        }
        Ok(())
    }

    /// The number of replaced readings, and the first of them.
    pub(super) fn finish(mut self) -> io::Result<(u64, Vec<Collision>)> {
        let mut check = Check::default();
        let mut chunk = vec![0; CHUNK_BYTES];
        for partition in &self.partitions {
            check.cells.clear();
            if let Some(file) = &mut self.file {
                for offset in &partition.chunks {
                    file.seek(SeekFrom::Start(*offset))?;
                    file.read_exact(&mut chunk)?;
                    check.add(&chunk);
                }
            }
            check.add(&partition.tail);
        }
        Ok((check.count, check.examples))
    }
}

#[derive(Default)]
struct Check {
    /// The value and origin of the last reading of each cell in the current partition.
    cells: HashMap<[u8; 12], ([u8; 4], u64)>,
    count: u64,
    /// A few examples of the collisions, in sorted order.
    examples: Vec<Collision>,
}

impl Check {
    fn add(&mut self, entries: &[u8]) {
        let nanos = |origin: u64| origin % (1 << NANOS_BITS);
        let place = |origin: u64| Place {
            file: (origin >> (NANOS_BITS + LINE_BITS)) as usize,
            line: (origin >> NANOS_BITS) % (1 << LINE_BITS),
        };
        for entry in entries.as_chunks::<ENTRY_BYTES>().0 {
            let value = std::array::from_fn(|at| entry[12 + at]);
            let origin = u64::from_le_bytes(std::array::from_fn(|at| entry[16 + at]));
            let Some((old_value, old)) = self.cells.insert(std::array::from_fn(|at| entry[at]), (value, origin)) else {
                continue;
            };
            let collision = Collision {
                lost: place(old),
                by: place(origin),
                is_sub_microsecond: nanos(old) != nanos(origin),
            };
            if old_value != value || collision.is_sub_microsecond {
                self.count += 1;
                if let Err(at) = self.examples.binary_search(&collision) {
                    self.examples.insert(at, collision);
                    self.examples.truncate(EXAMPLES_MAX);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidemark_client::Value;

    fn add(collisions: &mut Collisions, line: u64, micros: i64, nanos: u16, value: i64) {
        let cell = Cell {
            family: "m",
            family_index: 0,
            qualifier: b"v",
            value: Value::Int64(value),
        };
        let time = Time { micros, nanos };
        let fingerprint = Fingerprint::new(Fingerprint::seed(b"r", time), &cell);
        collisions.add(fingerprint, Place { file: 3, line }, time).unwrap();
    }

    #[test]
    fn different_readings_of_one_cell_are_found_across_a_spill() {
        const COUNT: u64 = 1_200_000;
        let mut collisions = Collisions::new();
        for line in 0..COUNT {
            add(&mut collisions, line, line as i64, 0, 1);
        }
        assert!(collisions.file.is_some());
        add(&mut collisions, COUNT, 5, 0, 1);
        add(&mut collisions, COUNT + 1, 7, 0, 2);
        add(&mut collisions, COUNT + 2, 6, 999, 1);
        let collision = |lost, by, is_sub_microsecond| Collision {
            lost: Place { file: 3, line: lost },
            by: Place { file: 3, line: by },
            is_sub_microsecond,
        };
        let expected = vec![collision(6, COUNT + 2, true), collision(7, COUNT + 1, false)];
        assert_eq!(collisions.finish().unwrap(), (2, expected));
    }
}
