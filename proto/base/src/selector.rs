//! [`RowSelector`]: selects rows by their present state, such as "the devices in Oslo that have stopped reporting".
//!
//! The idea is that of HBase's `SingleColumnValueFilter`. A selector ignores the time range of its read.

use crate::ids::FamilyId;
use crate::read::ValueFilter;
use bytes::Bytes;

/// A column whose newest visible cell describes its row, such as `meta:site`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Attribute {
    /// The family.
    pub family: FamilyId,
    /// The qualifier.
    pub qualifier: Bytes,
}

/// Holds if the attribute passes at least one of the comparisons. A row without the attribute fails.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AttributeCondition {
    /// The column that is compared.
    pub attribute: Attribute,
    /// The comparisons.
    pub any_of: Vec<ValueFilter>,
}

/// Holds if the row has no visible cell in these families with a timestamp at or after `since_micros`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Silence {
    /// The families that hold the readings.
    pub families: Vec<FamilyId>,
    /// Microseconds since the Unix epoch.
    pub since_micros: i64,
}

/// Conditions that a row must all satisfy. The default selects every row.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RowSelector {
    /// Conditions on attributes.
    pub attributes: Vec<AttributeCondition>,
    /// The condition that the row has no recent reading.
    pub silence: Option<Silence>,
}

impl RowSelector {
    /// True if the selector has no condition.
    pub fn selects_all(&self) -> bool {
        self.attributes.is_empty() && self.silence.is_none()
    }
}
