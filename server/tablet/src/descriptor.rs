//! The tablet descriptor: a tablet's IDs and key range.

use std::fmt;
use tidemark_base::{RowRange, TableId, TabletId};

/// Identifies a tablet. It is immutable for the tablet's lifetime.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TabletDescriptor {
    /// The tablet ID, which is also the ID of its Raft group.
    pub tablet: TabletId,
    /// The table that it belongs to.
    pub table: TableId,
    /// The table's name, for messages and metric labels.
    pub table_name: String,
    /// The tablet's key range.
    pub range: RowRange,
}

impl fmt::Display for TabletDescriptor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} of table {}", self.tablet, self.table_name)
    }
}
