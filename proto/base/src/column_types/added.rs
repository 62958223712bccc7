//! [`AddedType`]: what the catalog knows about a column that got its type after its family was created.
//!
//! ```text
//! text := (type | encoding) ("+" type)*          float64+string: a column of floats that also holds some text
//! ```

use super::Encoding;
use crate::value::ValueType;
use crate::{Error, Reason};
use std::fmt;
use std::str::FromStr;
use strum::IntoEnumIterator;

/// A set of types.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct TypeSet(u8);

impl TypeSet {
    /// The set with one more type.
    pub fn with(self, value_type: ValueType) -> TypeSet {
        TypeSet(self.0 | 1 << value_type as u8)
    }

    /// True if it has the type.
    pub fn contains(self, value_type: ValueType) -> bool {
        self.with(value_type) == self
    }

    /// The types, in the order of their codes.
    pub fn iter(self) -> impl Iterator<Item = ValueType> {
        ValueType::iter().filter(move |value_type| self.contains(*value_type))
    }
}

impl FromIterator<ValueType> for TypeSet {
    fn from_iter<I: IntoIterator<Item = ValueType>>(types: I) -> TypeSet {
        types.into_iter().fold(TypeSet::default(), TypeSet::with)
    }
}

/// The current type of a column.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct AddedType {
    /// The type that readers see.
    pub value_type: ValueType,
    /// How an untyped column stores that type. [`Encoding::Plain`] in any other column.
    pub encoding: Encoding,
    /// The other types that the column has had or received. It only grows. A wide record has a field for each.
    pub others: TypeSet,
    /// How often an operator has set the type; 0 if the column's values have chosen it.
    pub changes: u32,
}

impl From<ValueType> for AddedType {
    fn from(value_type: ValueType) -> AddedType {
        AddedType {
            value_type,
            encoding: Encoding::Plain,
            others: TypeSet::default(),
            changes: 0,
        }
    }
}

impl AddedType {
    /// Returns this entry with `types` added to `others`.
    pub fn also(self, types: impl IntoIterator<Item = ValueType>) -> AddedType {
        let all = self.others.iter().chain(types);
        AddedType {
            others: all.filter(|other| *other != self.value_type).collect(),
            ..self
        }
    }

    /// The type on which two regions converge (INV-53): the later choice of an operator, or else the higher rank.
    pub fn merge(self, other: AddedType) -> AddedType {
        let precedence = |added: &AddedType| (added.changes, rank(added.value_type), added.encoding);
        let types = |added: AddedType| added.others.with(added.value_type).iter();
        std::cmp::max_by_key(self, other, precedence).also(types(self).chain(types(other)))
    }

    /// False if the encoding is not one of the type.
    pub fn is_consistent(self) -> bool {
        (self.encoding.describe()).is_none_or(|(_, value_type)| value_type == self.value_type)
    }
}

/// Which type a column gets if its devices send several. Text is usually the odd value: "warming up", "n/a".
pub fn rank(value_type: ValueType) -> u8 {
    match value_type {
        ValueType::Bytes => 0,
        ValueType::String => 1,
        ValueType::Bool => 2,
        ValueType::Int64 => 3,
        ValueType::Float64 => 4,
    }
}

impl fmt::Display for AddedType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = self.encoding.describe().map(|(name, _)| name);
        f.write_str(name.unwrap_or(self.value_type.into()))?;
        self.others.iter().try_for_each(|other| write!(f, "+{other}"))
    }
}

/// Parses an operator's choice, so `changes` is 1.
impl FromStr for AddedType {
    type Err = Error;

    fn from_str(text: &str) -> Result<AddedType, Error> {
        let invalid = |_| {
            Error::invalid(Reason::SchemaInvalid, format!("{text:?} is not a type")).action(
                "use float64, int64, bool, string or bytes; an untyped column also takes float32, int32, int16 and decimal",
            )
        };
        let mut names = text.split('+');
        let first = names.next().unwrap_or_default();
        let encoded = Encoding::iter().find_map(|encoding| {
            let (name, value_type) = encoding.describe()?;
            (name == first).then_some((encoding, value_type))
        });
        let (encoding, value_type) = match encoded {
            Some(encoded) => encoded,
            None => (Encoding::Plain, first.parse().map_err(invalid)?),
        };
        let others: TypeSet = names.map(str::parse).collect::<Result<_, _>>().map_err(invalid)?;
        let added = AddedType {
            encoding,
            changes: 1,
            ..value_type.into()
        };
        Ok(added.also(others.iter()))
    }
}
