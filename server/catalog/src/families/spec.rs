//! Requests to create a family and to change one.
//!
//! The serde attributes define the format in the Raft log; see the `codec` module before changing a name.

use crate::serde_adapter;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tidemark_base::column_types::AddedType;
use tidemark_base::limits::SERIES_BLOCK_MICROS_DEFAULT;
use tidemark_base::schema::{Compression, Layout};
use tidemark_base::{ColumnTypes, ValueType};

/// The requested settings of a new family.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FamilySpec {
    /// Name; see `tidemark_base::names`.
    pub name: String,
    /// Value types; `None` means untyped.
    #[serde(default, skip_serializing_if = "Option::is_none", with = "serde_adapter")]
    pub types: Option<ColumnTypes>,
    /// Time to live in microseconds, at least 1,000; `None` keeps cells forever.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ttl_micros: Option<i64>,
    /// Versions kept per column, at least 1; `None` keeps all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_versions: Option<u32>,
    /// Storage compression.
    #[serde(with = "serde_adapter")]
    pub compression: Compression,
    /// Physical layout; see [`FamilySpec::resolved_layout`] for `None`. A time block is between
    /// [`SERIES_BLOCK_MICROS_MIN`](crate::limits::SERIES_BLOCK_MICROS_MIN) and
    /// [`SERIES_BLOCK_MICROS_MAX`](crate::limits::SERIES_BLOCK_MICROS_MAX) long.
    #[serde(default, skip_serializing_if = "Option::is_none", with = "serde_adapter")]
    pub layout: Option<Layout>,
}

impl FamilySpec {
    /// A family with no limits.
    pub fn new(name: impl Into<String>) -> FamilySpec {
        FamilySpec {
            name: name.into(),
            types: None,
            ttl_micros: None,
            max_versions: None,
            compression: Compression::default(),
            layout: None,
        }
    }

    /// The given layout, or else the default. Clients never choose one, so that they all agree.
    ///
    /// Numbers are readings, and get the series layout. A family that keeps one version holds current values or
    /// counters instead: a block would have nothing to compress, and each read would pass over the evicted points.
    pub fn resolved_layout(&self) -> Layout {
        let default_type = self.types.as_ref().map(|types| types.default);
        let is_numeric = matches!(default_type, Some(ValueType::Float64 | ValueType::Int64));
        match self.layout {
            Some(layout) => layout,
            None if is_numeric && self.max_versions != Some(1) => Layout::Series {
                block_micros: SERIES_BLOCK_MICROS_DEFAULT,
            },
            None => Layout::Cells,
        }
    }
}

/// A change of some of a family's mutable settings. `None` leaves a setting unchanged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FamilyChange {
    /// The family.
    pub name: String,
    /// The new TTL in microseconds; `Some(None)` removes it.
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "serde_adapter::present")]
    pub ttl_micros: Option<Option<i64>>,
    /// The new version limit; `Some(None)` removes it.
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "serde_adapter::present")]
    pub max_versions: Option<Option<u32>>,
    /// The new compression.
    #[serde(skip_serializing_if = "Option::is_none", with = "serde_adapter")]
    pub compression: Option<Compression>,
    /// Columns and their new types.
    #[serde(skip_serializing_if = "Vec::is_empty", with = "serde_adapter")]
    pub column_types: Vec<(Bytes, AddedType)>,
    /// Columns whose automatic types are removed. Cluster version 3.
    #[serde(skip_serializing_if = "Vec::is_empty", with = "serde_adapter")]
    pub forget_types: Vec<Bytes>,
    /// See [`ColumnTypes::is_automatic`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub auto_types: Option<bool>,
    /// See [`ColumnTypes::is_default_family`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub is_default: Option<bool>,
}

impl FamilyChange {
    /// A change of nothing.
    pub fn new(name: impl Into<String>) -> FamilyChange {
        FamilyChange {
            name: name.into(),
            ..FamilyChange::default()
        }
    }
}

/// Names the limits and the compression.
impl From<FamilySpec> for FamilyChange {
    fn from(spec: FamilySpec) -> FamilyChange {
        FamilyChange {
            ttl_micros: Some(spec.ttl_micros),
            max_versions: Some(spec.max_versions),
            compression: Some(spec.compression),
            ..FamilyChange::new(spec.name)
        }
    }
}
