//! [`ColumnType`]: converts between the values of one column and their stored forms.

use super::{AddedType, Encoding, TypeSet};
use crate::value::{Number, ValueType, column_name, excerpt};
use crate::{Error, Reason};
use bytes::Bytes;
use std::io::Write;

const TAG: u8 = 0xff;
const PADDED: u8 = 0x80;

/// The types of one column.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ColumnType {
    /// The type whose values are stored in their plain form.
    pub initial: ValueType,
    /// The type that users see.
    pub current: ValueType,
    pub(super) encoding: Encoding,
    pub(super) others: TypeSet,
    pub(super) is_added: bool,
    /// The column's values have chosen its type, and others may change it.
    pub is_inferred: bool,
    /// The column's first value will decide its type.
    pub is_open: bool,
    /// A value that cannot be converted is kept with its own type.
    pub takes_any: bool,
}

/// A column whose type has never changed.
impl From<ValueType> for ColumnType {
    #[inline]
    fn from(value_type: ValueType) -> ColumnType {
        ColumnType {
            initial: value_type,
            current: value_type,
            ..ColumnType::default()
        }
    }
}

impl ColumnType {
    /// True if stored values of the current type's size are in its plain form, so that whole blocks can be decoded.
    #[inline]
    pub fn is_plain(self) -> bool {
        self.initial == self.current
            || (self.is_encoded() && self.current.is_numeric() && self.encoding == Encoding::Plain)
    }

    /// True for an untyped column that has been given a type.
    #[inline]
    pub fn is_encoded(self) -> bool {
        self.initial == ValueType::Bytes && self.current != ValueType::Bytes
    }

    /// Columns with equal codes [read](Self::read) every stored value alike. Codes are persisted.
    pub fn code(self) -> [u8; 3] {
        let takes_whole_floats = self.is_added && self.current == ValueType::Int64;
        let keeps_numbers = self.is_inferred && self.current.is_bytewise();
        let flags = u8::from(takes_whole_floats) | u8::from(keeps_numbers) << 1 | (self.encoding as u8) << 2;
        [self.initial as u8, self.current as u8, flags]
    }

    /// The types besides the current one that [`ColumnType::read`] is known to return.
    pub fn other_types(self) -> impl Iterator<Item = ValueType> {
        self.others.iter().filter(move |other| match other {
            _ if self.initial == ValueType::Bytes => *other == ValueType::Bytes,
            ValueType::Bytes => true,
            ValueType::String => !self.current.is_bytewise(),
            _ => !self.shows_all_as_text(),
        })
    }

    /// The types that the column has had before its current type. Its stored values may still have them.
    pub fn former_types(self) -> TypeSet {
        if self.initial == ValueType::Bytes {
            return TypeSet::default();
        }
        let all = self.others.with(self.initial).iter();
        all.filter(|former| *former != self.current).collect()
    }

    fn shows_all_as_text(self) -> bool {
        self.current.is_bytewise() && !self.is_inferred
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
            _ if self.is_encoded() => match self.encoding.decode(self.current, stored, buffer) {
                Some(plain) => (self.current, plain),
                None => (ValueType::Bytes, stored),
            },
            (own, plain) => self.convert(own, plain, buffer),
        }
    }

    fn convert<'a>(self, own: ValueType, plain: &'a [u8], buffer: &'a mut Vec<u8>) -> (ValueType, &'a [u8]) {
        buffer.clear();
        let mut word = [0; 8];
        match self.exact(self.current, own, plain, &mut word) {
            Some(converted) => buffer.extend_from_slice(converted),
            // A read that strips values leaves them empty.
            None if plain.is_empty() && !own.is_bytewise() => {}
            None if self.shows_all_as_text() && !own.is_bytewise() => {
                let value = own.decode(&Bytes::copy_from_slice(plain));
                let _ = value.map(|value| write!(buffer, "{value}"));
            }
            None if own == ValueType::String && self.is_added && self.parse(plain, buffer).is_some() => {}
            None => return (own, plain),
        }
        (self.current, buffer)
    }

    /// Appends the value of the current type that a text spells. CSV has no types, so readings arrive as text while a
    /// column is `string`. A leading zero marks an identifier, which stays text.
    fn parse(self, text: &[u8], out: &mut Vec<u8>) -> Option<()> {
        let digits = text.strip_prefix(b"-").unwrap_or(text);
        match (self.current, digits) {
            (ValueType::Bool, _) => out.push([&b"false"[..], b"true"].iter().position(|it| *it == text)? as u8),
            (_, [b'0', b'0'..=b'9', ..]) => return None,
            (ValueType::Float64 | ValueType::Int64, [b'0'..=b'9', ..]) => {
                let is_whole = digits.iter().all(u8::is_ascii_digit);
                let (own, plain) = match Number::from_decimal(text)? {
                    Number::Integer(integer) => (ValueType::Int64, i64::try_from(integer).ok()?.to_be_bytes()),
                    Number::Float(_) if is_whole => return None,
                    Number::Float(float) => (ValueType::Float64, float.to_be_bytes()),
                };
                out.extend_from_slice(self.exact(self.current, own, &plain, &mut [0; 8])?);
            }
            _ => return None,
        }
        Some(())
    }

    /// Converts a value like [`ValueType::convert`]. A column that has become `int64` also takes whole floats, because
    /// the column may have had them before, and a writer that does not know the column's type yet sends small integers
    /// as floats.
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
            ValueType::Bytes if self.is_encoded() => given,
            _ if self.is_encoded() => self.current,
            // Writers go on after an operator has chosen `string` for a column of numbers.
            _ if self.is_added && self.current == ValueType::String && !given.is_bytewise() => given,
            _ if !self.takes_any || self.exact(self.current, given, plain, &mut [0; 8]).is_some() => self.current,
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
        self.encode(target, converted, buffer)?;
        Some(buffer)
    }

    /// The stored form of a value that keeps its type; `None` if an encoding cannot hold it.
    #[inline]
    pub fn tag<'a>(self, own: ValueType, plain: &'a [u8], buffer: &'a mut Vec<u8>) -> Option<&'a [u8]> {
        if own == self.initial {
            return Some(plain);
        }
        self.encode(own, plain, buffer)?;
        Some(buffer)
    }

    fn encode(self, own: ValueType, plain: &[u8], buffer: &mut Vec<u8>) -> Option<()> {
        if self.initial == ValueType::Bytes {
            let is_taken = own == self.current || (own.is_bytewise() && !self.is_encoded());
            return if is_taken {
                self.encoding.encode(own, plain, buffer)
            } else {
                None
            };
        }
        buffer.clear();
        match plain.len() {
            _ if own == self.initial => {}
            6 => buffer.extend_from_slice(&[TAG, own as u8 + PADDED, 0]),
            _ => buffer.extend_from_slice(&[TAG, own as u8]),
        }
        buffer.extend_from_slice(plain);
        Some(())
    }

    /// The error for a value of type `given` that the column does not [take](ColumnType::write).
    #[cold]
    pub fn rejection(self, given: ValueType, family: &str, qualifier: &[u8]) -> Error {
        if !self.is_encoded() {
            return self.current.mismatch(given, family, qualifier);
        }
        let (name, own) = (column_name(family, qualifier), self.as_added());
        let message = format!("column {name} holds Java values of type {own}, and this {given} does not fit");
        Error::invalid(Reason::TypeMismatch, message)
            .object(format!("column {name}"))
            .action("round it to that type, write it as bytes, or use another column")
    }

    /// The error of a wide read that meets a value of type `own`, for which it has no field.
    #[cold]
    pub fn unexpected(self, own: ValueType, row: &[u8], family: &str, qualifier: &[u8]) -> Error {
        let name = column_name(family, qualifier);
        let row = excerpt(row);
        let message = format!(
            "column {name} has type {}, but row \"{row}\" has a value of type {own}",
            self.current
        );
        let action = "read again; if this persists, use the long form, or see docs/concepts/data-model.md#new-columns";
        Error::invalid(Reason::TypeMismatch, message).action(action)
    }

    fn as_added(self) -> AddedType {
        AddedType {
            encoding: self.encoding,
            ..self.current.into()
        }
    }
}
