//! Column family settings.

use crate::ids::FamilyId;
use crate::value::ColumnTypes;

/// The compression of the files that hold a family's cells.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum Compression {
    /// No compression.
    None,
    /// LZ4: the default.
    #[default]
    Lz4,
    /// Zstandard level 1.
    Zstd,
}

/// The physical layout of a family's cells. It affects cost, never results.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum Layout {
    /// One record per cell, keyed by qualifier.
    #[default]
    Cells,
    /// One columnar record per row and time block, for time-series data.
    Series {
        /// Length of a time block in microseconds, at least 1. Storage keys depend on it, so it is immutable.
        block_micros: i64,
    },
}

impl Layout {
    /// The length of a time block; `None` for the cells layout.
    pub fn block_micros(self) -> Option<i64> {
        match self {
            Layout::Cells => None,
            Layout::Series { block_micros } => Some(block_micros),
        }
    }
}

/// The settings of one column family.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FamilySettings {
    /// Derived from name, generation and types; see [`FamilyId::derive_typed`].
    pub id: FamilyId,
    /// Name.
    pub name: String,
    /// A cell is expired iff `timestamp + ttl <= now`. Expiry is evaluated on read and never replicated (R10).
    pub ttl_micros: Option<i64>,
    /// The version limit of each column. This is only the setting: a tablet that applies it writes a
    /// [`VersionLimit`](crate::VersionLimit), and reads follow those entries alone (R11).
    pub max_versions: Option<u32>,
    /// Storage compression.
    pub compression: Compression,
    /// Physical layout; immutable after the family is created.
    pub layout: Layout,
    /// The types of the columns.
    pub types: ColumnTypes,
}

impl FamilySettings {
    /// A family with these types and no limits.
    pub fn typed(name: &str, generation: u32, types: ColumnTypes) -> FamilySettings {
        let types = types.normalized();
        FamilySettings {
            id: FamilyId::derive_typed(name, generation, &types),
            types,
            ..FamilySettings::new(name, generation)
        }
    }

    /// A family with no limits.
    pub fn new(name: &str, generation: u32) -> FamilySettings {
        FamilySettings {
            id: FamilyId::derive(name, generation),
            name: name.to_owned(),
            ttl_micros: None,
            max_versions: None,
            compression: Compression::default(),
            layout: Layout::default(),
            types: ColumnTypes::default(),
        }
    }

    /// True if a cell with this timestamp is expired at `now_micros` (R10).
    pub fn expired(&self, timestamp: i64, now_micros: i64) -> bool {
        self.ttl_micros
            .is_some_and(|ttl| timestamp.checked_add(ttl).is_some_and(|end| end <= now_micros))
    }
}
