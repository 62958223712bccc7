//! The types of a family's columns, and how they change under running writes (ADRs 24 and 69).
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
//! bool has one, and UTF-8 has no `0xff`. An untyped column can hold any bytes, so its type cannot change.
//!
//! INV-33: a reader, client or region whose schema is out of date therefore never misreads a value.

#[cfg(test)]
mod tests;

use crate::limits::{TYPE_OVERRIDES_BYTES_MAX, TYPE_OVERRIDES_MAX};
use crate::value::{ValueType, excerpt};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::fmt;
use std::io::Write;

const TAG: u8 = 0xff;
const PADDED: u8 = 0x80;

/// The types of a family's columns, and the rules for columns that a write names for the first time.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ColumnTypes {
    /// The initial type of every column without an override. Immutable.
    pub default: ValueType,
    /// The columns of another initial type, by qualifier. Immutable, and at most [`TYPE_OVERRIDES_MAX`].
    pub overrides: BTreeMap<Bytes, ValueType>,
    /// The columns that got their type after the family was created; see [`Room`] for the limits.
    pub added: BTreeMap<Bytes, AddedType>,
    /// A column that has no type of its own gets that of its first value.
    pub is_automatic: bool,
    /// The family takes the columns that name none; see [`default_family`].
    pub is_default_family: bool,
}

/// The current type of a column.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct AddedType {
    /// The type.
    pub value_type: ValueType,
    /// How often an operator has set it. Only the catalog uses this.
    pub changes: u32,
}

impl From<ValueType> for AddedType {
    fn from(value_type: ValueType) -> AddedType {
        AddedType { value_type, changes: 0 }
    }
}

impl AddedType {
    /// The type on which two regions converge (INV-53). Every value has a text form, so a tie gives `string`.
    pub fn merge(self, other: AddedType) -> AddedType {
        if self.changes == other.changes && self != other {
            AddedType {
                value_type: ValueType::String,
                ..self
            }
        } else {
            std::cmp::max_by_key(self, other, |added| added.changes)
        }
    }
}

impl ColumnTypes {
    /// The same type for all columns.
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
            is_added: added.is_some(),
            is_open: self.is_automatic && own.is_none() && added.is_none(),
        }
    }

    /// Like [`ColumnTypes::column`], as if no type had been added. That suffices to check or to tag a value.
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

    /// False if every column is untyped.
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

    /// Every type that a column has or had at first, possibly repeated.
    pub fn used(&self) -> impl Iterator<Item = ValueType> {
        let added = self.added.values().map(|added| added.value_type);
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

/// The initial types in the syntax of the command line, for error messages: `type=float64,type.status=string`.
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

    /// Takes the room for a column, if there is any. Automatic types leave an eighth for the operator.
    pub fn take(&mut self, qualifier: &[u8], is_automatic: bool) -> bool {
        let (columns, bytes) = (self.columns + 1, self.bytes + name_bytes(qualifier));
        let limit = |all: usize| if is_automatic { all - all / 8 } else { all };
        let fits = columns <= limit(TYPE_OVERRIDES_MAX) && bytes <= limit(TYPE_OVERRIDES_BYTES_MAX);
        if fits {
            *self = Room { columns, bytes };
        }
        fits
    }
}

/// The types of one column.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ColumnType {
    /// The type whose values are stored in their plain form.
    pub initial: ValueType,
    /// The type that users see.
    pub current: ValueType,
    is_added: bool,
    /// The column's first value will decide its type.
    pub is_open: bool,
}

/// A column whose type has never changed.
impl From<ValueType> for ColumnType {
    #[inline]
    fn from(value_type: ValueType) -> ColumnType {
        ColumnType {
            initial: value_type,
            current: value_type,
            is_added: false,
            is_open: false,
        }
    }
}

impl ColumnType {
    /// True if values in their plain form have the current type, so that whole blocks of them can be decoded.
    #[inline]
    pub fn is_plain(self) -> bool {
        self.initial == self.current
    }

    /// Columns with equal codes [read](Self::read) every stored value alike. Codes are persisted.
    pub fn code(self) -> [u8; 3] {
        let takes_whole_floats = self.is_added && self.current == ValueType::Int64;
        [self.initial as u8, self.current as u8, u8::from(takes_whole_floats)]
    }

    /// The type with which a value was written, and its plain form.
    #[inline]
    pub fn split(self, stored: &[u8]) -> (ValueType, &[u8]) {
        let (code, plain) = match stored {
            _ if stored.len() == 8 || self.initial == ValueType::Bytes => return (self.initial, stored),
            [TAG, code, 0, plain @ ..] if *code >= PADDED && plain.len() == 6 => (code - PADDED, plain),
            [TAG, code, plain @ ..] => (*code, plain),
            _ => return (self.initial, stored),
        };
        ValueType::from_repr(code).map_or((self.initial, stored), |own| (own, plain))
    }

    /// True if `stored` is a well-formed value of any type.
    #[inline]
    pub fn accepts(self, stored: &[u8]) -> bool {
        let (own, plain) = self.split(stored);
        own.accepts(plain)
    }

    /// A stored value in the plain form of the current type. If it has none, the value keeps its own type. `buffer`
    /// holds the result of a conversion.
    #[inline]
    pub fn read<'a>(self, stored: &'a [u8], buffer: &'a mut Vec<u8>) -> (ValueType, &'a [u8]) {
        match self.split(stored) {
            (own, plain) if own == self.current => (own, plain),
            (own, plain) => self.convert(own, plain, buffer),
        }
    }

    fn convert<'a>(self, own: ValueType, plain: &'a [u8], buffer: &'a mut Vec<u8>) -> (ValueType, &'a [u8]) {
        buffer.clear();
        match self.exact(self.current, own, plain, &mut [0; 8]) {
            Some(converted) => buffer.extend_from_slice(converted),
            // A read that strips values leaves them empty.
            None if plain.is_empty() && !own.is_bytewise() => {}
            None if self.current.is_bytewise() && !own.is_bytewise() => {
                let value = own.decode(&Bytes::copy_from_slice(plain));
                let _ = value.map(|value| write!(buffer, "{value}"));
            }
            None => return (own, plain),
        }
        (self.current, buffer)
    }

    /// Like [`ValueType::convert`]. A column that has become `int64` also takes whole floats, because it may have had
    /// them before, and a writer that does not know its type yet sends small integers as floats.
    #[inline]
    fn exact<'a>(self, to: ValueType, own: ValueType, plain: &'a [u8], word: &'a mut [u8; 8]) -> Option<&'a [u8]> {
        if !(self.is_added && (own, to) == (ValueType::Float64, ValueType::Int64)) {
            return to.convert(own, plain, word);
        }
        let number = f64::from_be_bytes(plain.try_into().ok()?);
        *word = (number as i64).to_be_bytes();
        (number.fract() == 0.0 && number as i128 == i128::from(number as i64)).then_some(word)
    }

    /// The type with which a value of type `given` is stored, if it can be [converted](ValueType::convert) to that.
    #[inline]
    pub fn type_for(self, given: ValueType, plain: &[u8]) -> ValueType {
        match given {
            _ if given == self.current => given,
            // Writers of both types go on after two regions have converged on `string`.
            _ if self.is_added && self.current == ValueType::String && !given.is_bytewise() => given,
            _ if !self.is_open || self.initial.convert(given, plain, &mut [0; 8]).is_some() => self.current,
            ValueType::Bytes if ValueType::String.accepts(plain) => ValueType::String,
            _ => given,
        }
    }

    /// The stored form of a value of type `given`; `None` if the column does not take it.
    #[inline]
    pub fn write<'a>(self, given: ValueType, plain: &'a [u8], buffer: &'a mut Vec<u8>) -> Option<&'a [u8]> {
        let (target, mut word) = (self.type_for(given, plain), [0; 8]);
        let converted = self.exact(target, given, plain, &mut word)?;
        if target == self.initial && (given == target || given.is_bytewise()) {
            return Some(plain);
        }
        self.encode(target, converted, buffer);
        Some(buffer)
    }

    /// The stored form of a value that keeps its type.
    #[inline]
    pub fn tag<'a>(self, own: ValueType, plain: &'a [u8], buffer: &'a mut Vec<u8>) -> &'a [u8] {
        if own == self.initial {
            return plain;
        }
        self.encode(own, plain, buffer);
        buffer
    }

    fn encode(self, own: ValueType, plain: &[u8], buffer: &mut Vec<u8>) {
        buffer.clear();
        match plain.len() {
            _ if own == self.initial || self.initial == ValueType::Bytes => {}
            6 => buffer.extend_from_slice(&[TAG, own as u8 + PADDED, 0]),
            _ => buffer.extend_from_slice(&[TAG, own as u8]),
        }
        buffer.extend_from_slice(plain);
    }
}
