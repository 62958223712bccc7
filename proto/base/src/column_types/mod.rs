//! The types of a family's columns, and how they change under running writes (ADRs 24, 69 and 94).
//!
//! A column has two types. Its *initial* type is fixed with the family and is part of the family's ID. Its *current*
//! type is what users see, and may be set later. A stored value never depends on the current type:
//!
//! ```text
//! a value of the initial type   its plain form (see `value`)
//! any other value               0xff | type u8 | plain form
//!   if that has 8 bytes         0xff | type + 0x80 | 0x00 | plain form
//! ```
//! For example, `true` in a `float64` family is `ff 03 01`. No plain form looks like that: a number has 8 bytes, a
//! bool has one, and UTF-8 has no `0xff`. An untyped column can hold any bytes, so it has no tags: its
//! current type only says how to read those bytes; see [`Encoding`].
//!
//! INV-33: a reader, client or region whose schema is out of date therefore never misreads a value.

mod added;
mod column;
mod encoding;
#[cfg(test)]
mod tests;

pub use added::{AddedType, TypeSet, rank};
pub use column::ColumnType;
pub use encoding::Encoding;

use crate::limits::{TYPE_OVERRIDES_BYTES_MAX, TYPE_OVERRIDES_MAX};
use crate::value::{ValueType, excerpt};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::fmt;

/// The types of a family's columns, and the rules for columns that a write names for the first time.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ColumnTypes {
    /// The initial type of every column without an override. Immutable.
    pub default: ValueType,
    /// The columns of another initial type, by qualifier. Immutable, and at most [`TYPE_OVERRIDES_MAX`].
    pub overrides: BTreeMap<Bytes, ValueType>,
    /// The columns that got their type after the family was created; see [`Room`] for the limits.
    pub added: BTreeMap<Bytes, AddedType>,
    /// A column that has no type of its own gets one from its values, and every column keeps values of any type.
    pub is_automatic: bool,
    /// The family takes the columns that name none; see [`default_family`].
    pub is_default_family: bool,
}

impl ColumnTypes {
    /// Returns column types that give all columns the type `default`.
    pub fn all(default: ValueType) -> ColumnTypes {
        ColumnTypes {
            default,
            ..ColumnTypes::default()
        }
    }

    /// The current type of one column.
    #[inline]
    pub fn of(&self, qualifier: &[u8]) -> ValueType {
        self.column(qualifier).current
    }

    /// How the values of one column are read and written.
    #[inline]
    pub fn column(&self, qualifier: &[u8]) -> ColumnType {
        let (own, added) = (self.overrides.get(qualifier), self.added.get(qualifier));
        let initial = own.copied().unwrap_or(self.default);
        ColumnType {
            initial,
            current: added.map_or(initial, |added| added.value_type),
            encoding: added.map_or(Encoding::Plain, |added| added.encoding),
            others: added.map_or(TypeSet::default(), |added| added.others),
            is_added: added.is_some(),
            is_inferred: initial != ValueType::Bytes && own.is_none() && added.is_some_and(|added| added.changes == 0),
            is_open: self.is_automatic && own.is_none() && added.is_none(),
            takes_any: self.is_automatic && initial != ValueType::Bytes,
        }
    }

    /// Returns a column's type like [`ColumnTypes::column`], but as if no type had been added. That suffices to check
    /// or to tag a value.
    #[inline]
    pub fn initial(&self, qualifier: &[u8]) -> ColumnType {
        self.overrides.get(qualifier).copied().unwrap_or(self.default).into()
    }

    /// Gives one column its own initial type.
    pub fn with(mut self, qualifier: impl AsRef<[u8]>, value_type: ValueType) -> ColumnTypes {
        self.overrides
            .insert(Bytes::copy_from_slice(qualifier.as_ref()), value_type);
        self
    }

    /// False if every column was created untyped.
    pub fn is_typed(&self) -> bool {
        self.default != ValueType::Bytes || !self.overrides.is_empty()
    }

    /// The immutable part.
    pub fn at_creation(&self) -> ColumnTypes {
        ColumnTypes {
            overrides: self.overrides.clone(),
            ..ColumnTypes::all(self.default)
        }
    }

    /// The columns that have a type of their own, with their current types.
    pub fn declared(&self) -> BTreeMap<&Bytes, ValueType> {
        let initial = self.overrides.iter().map(|(name, value_type)| (name, *value_type));
        let added = self.added.iter().map(|(name, added)| (name, added.value_type));
        initial.chain(added).collect()
    }

    /// Every type that a column has or had, possibly repeated.
    pub fn used(&self) -> impl Iterator<Item = ValueType> {
        let added = self.added.values();
        let added = added.flat_map(|added| added.others.with(added.value_type).iter());
        let initial = std::iter::once(self.default).chain(self.overrides.values().copied());
        initial.chain(added)
    }

    /// What the added types count for in the limits of a table.
    pub fn added_bytes(&self) -> usize {
        self.added.keys().map(|name| name_bytes(name)).sum()
    }

    /// Removes the overrides that repeat the default, so that equal types are equal values.
    pub fn normalized(mut self) -> ColumnTypes {
        self.overrides.retain(|_, value_type| *value_type != self.default);
        self
    }
}

/// What a column with a type of its own counts for in the limits of a table.
pub fn name_bytes(qualifier: &[u8]) -> usize {
    qualifier.len() + 4
}

/// Decodes an access policy, and checks that whatever a peer sends can be merged.
impl fmt::Display for ColumnTypes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const SHOWN_MAX: usize = 16;
        write!(f, "type={}", self.default)?;
        for (qualifier, value_type) in self.overrides.iter().take(SHOWN_MAX) {
            write!(f, ",type.{}={value_type}", excerpt(qualifier))?;
        }
        f.write_str(if self.overrides.len() > SHOWN_MAX { ",..." } else { "" })
    }
}

/// The family for columns that name none: the only one, or else the only one that is marked as the default. A family
/// whose name starts with `_` is internal, and does not count.
pub fn default_family<'a>(families: impl Iterator<Item = (&'a str, &'a ColumnTypes)> + Clone) -> Option<&'a str> {
    fn only<T>(mut items: impl Iterator<Item = T>) -> Option<T> {
        items.next().filter(|_| items.next().is_none())
    }
    let visible = families.filter(|(name, _)| !name.starts_with('_'));
    let marked = visible.clone().filter(|(_, types)| types.is_default_family);
    only(visible).or_else(|| only(marked)).map(|(name, _)| name)
}

/// Counts added types against their limits: [`TYPE_OVERRIDES_MAX`] per family, and [`TYPE_OVERRIDES_BYTES_MAX`] per
/// table.
#[derive(Clone, Copy, Debug)]
pub struct Room {
    columns: usize,
    bytes: usize,
}

impl Room {
    /// The room in `family`, which is one of a table's `families`.
    pub fn of<'a>(family: &ColumnTypes, families: impl Iterator<Item = &'a ColumnTypes>) -> Room {
        Room {
            columns: family.added.len(),
            bytes: families.map(ColumnTypes::added_bytes).sum(),
        }
    }

    /// True if `claim` allows one more column with this name.
    pub fn fits(self, qualifier: &[u8], claim: Claim) -> bool {
        let limit = |all: usize| all / 8 * claim as usize;
        self.columns < limit(TYPE_OVERRIDES_MAX)
            && self.bytes + name_bytes(qualifier) <= limit(TYPE_OVERRIDES_BYTES_MAX)
    }

    /// Takes the room for a column, if it [fits](Room::fits).
    pub fn take(&mut self, qualifier: &[u8], claim: Claim) -> bool {
        let fits = self.fits(qualifier, claim);
        if fits {
            self.columns += 1;
            self.bytes += name_bytes(qualifier);
        }
        fits
    }

    /// The number of eighths that are taken, rounded down.
    pub fn eighths_taken(self) -> usize {
        (8 * self.columns / TYPE_OVERRIDES_MAX).max(8 * self.bytes / TYPE_OVERRIDES_BYTES_MAX)
    }
}

/// Who asks for room. The value is the number of eighths that may be taken afterwards, so that a device which invents
/// names leaves room for the fleet, and the fleet leaves room for the operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Claim {
    /// Only one row has sent the column, and only with the family's own type. Such values need no entry to be read.
    OneRowWithFamilyType = 4,
    /// Only one row has sent the column.
    OneRow = 6,
    /// Several rows have sent the column.
    Fleet = 7,
    /// An operator sets the type.
    Operator = 8,
}
