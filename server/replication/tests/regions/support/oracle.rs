//! Computes a table's expected cells from the acknowledged row entries.

use std::collections::BTreeMap;
use tidemark_base::row_entry::RowEntry;
use tidemark_oracle::Oracle;

/// Row, family, qualifier, timestamp.
type Coordinate = (Vec<u8>, u32, Vec<u8>, i64);
/// Visible cells.
pub type Cells = BTreeMap<Coordinate, Vec<u8>>;

/// The cells that are visible given these entries, in families without limits.
pub fn visible(row_entries: Vec<RowEntry>) -> Cells {
    let mut oracle = Oracle::new();
    row_entries.into_iter().for_each(|row_entry| oracle.add(row_entry));
    assert_eq!(
        oracle.corruption(),
        None,
        "two values with the same coordinate and commit timestamp (R5)"
    );
    let cells = oracle.alive().into_iter();
    cells
        .map(|c| {
            (
                (c.row.to_vec(), c.family.0, c.qualifier.to_vec(), c.timestamp),
                c.value.to_vec(),
            )
        })
        .collect()
}
