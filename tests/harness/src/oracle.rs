//! Records acknowledged cells and audits a region's contents against them (O5, O6).
//!
//! The oracle assumes that each `(row, family, qualifier, timestamp)` is written once, as in a device fleet. Tests that
//! overwrite cells concurrently need their own checker.

use bytes::Bytes;
use std::collections::HashMap;

/// A cell's row, family, qualifier and timestamp.
pub type Coordinate = (Bytes, String, Bytes, i64);

/// Acknowledged cells.
#[derive(Debug, Default)]
pub struct Acknowledged {
    cells: HashMap<Coordinate, Bytes>,
}

/// The result of an audit.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Audit {
    /// Total number of acknowledged cells.
    pub acknowledged: u64,
    /// Acknowledged cells that the scan did not return.
    pub missing: u64,
    /// Cells whose value differs from the acknowledged one.
    pub different: u64,
    /// Cells that are present but were never acknowledged. This is legal if the write's response was lost.
    pub unacknowledged: u64,
    /// The first few missing coordinates, for error messages.
    pub examples: Vec<String>,
}

impl Acknowledged {
    /// Records an acknowledged cell.
    pub fn record(&mut self, row: Bytes, family: &str, qualifier: Bytes, timestamp: i64, value: Bytes) {
        self.cells.insert((row, family.to_owned(), qualifier, timestamp), value);
    }

    /// Adds the cells recorded by `other`.
    pub fn merge(&mut self, other: Acknowledged) {
        self.cells.extend(other.cells);
    }

    /// Number of acknowledged cells.
    pub fn len(&self) -> usize {
        self.cells.len()
    }

    /// True if nothing was acknowledged.
    pub fn is_empty(&self) -> bool {
        self.cells.is_empty()
    }

    /// Compares the acknowledged cells with a full scan of a region.
    pub fn audit(&self, scanned: impl IntoIterator<Item = (Coordinate, Bytes)>) -> Audit {
        let mut audit = Audit {
            acknowledged: self.cells.len() as u64,
            ..Audit::default()
        };
        let mut found = 0u64;
        let mut seen = std::collections::HashSet::new();
        for (coordinate, value) in scanned {
            match self.cells.get(&coordinate) {
                Some(expected) if *expected == value => found += 1,
                Some(_) => audit.different += 1,
                None => audit.unacknowledged += 1,
            }
            seen.insert(coordinate);
        }
        audit.missing = audit.acknowledged - found - audit.different;
        audit.examples = self
            .cells
            .keys()
            .filter(|c| !seen.contains(*c))
            .take(3)
            .map(|c| format!("{c:?}"))
            .collect();
        audit
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_audit_finds_each_kind_of_difference() {
        let mut oracle = Acknowledged::default();
        for n in 0..3 {
            oracle.record(
                Bytes::from_static(b"r"),
                "m",
                Bytes::from_static(b"q"),
                n,
                Bytes::from_static(b"v"),
            );
        }
        let cell = |n, v: &'static [u8]| {
            (
                (Bytes::from_static(b"r"), "m".to_owned(), Bytes::from_static(b"q"), n),
                Bytes::from_static(v),
            )
        };
        let audit = oracle.audit([cell(0, b"v"), cell(1, b"x"), cell(9, b"v")]);
        assert_eq!((audit.missing, audit.different, audit.unacknowledged), (1, 1, 1));
        assert_eq!(audit.examples.len(), 1);
    }
}
