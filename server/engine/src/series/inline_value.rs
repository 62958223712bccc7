//! A 16-byte cell value: up to 8 bytes are stored inline, and longer values in an arena.

use std::cmp::Ordering;

/// One value of a column.
#[derive(Clone, Copy, Debug)]
pub struct InlineValue {
    /// Up to eight bytes, zero-padded and read as big endian; for longer values, the offset in the arena.
    word: u64,
    len: u32,
}

/// Backing storage for values longer than 8 bytes.
#[derive(Clone, Debug, Default)]
pub struct Arena {
    bytes: Vec<u8>,
}

impl Arena {
    /// Stores a value, inline if it fits.
    #[inline]
    pub fn store(&mut self, value: &[u8]) -> InlineValue {
        if let Some(eight) = value.first_chunk::<8>().filter(|_| value.len() == 8) {
            return InlineValue::word(u64::from_be_bytes(*eight));
        }
        if value.len() < 8 {
            let mut bytes = [0; 8];
            bytes[..value.len()].copy_from_slice(value);
            return InlineValue {
                word: u64::from_be_bytes(bytes),
                len: value.len() as u32,
            };
        }
        let word = self.bytes.len() as u64;
        self.bytes.extend_from_slice(value);
        InlineValue {
            word,
            len: value.len() as u32,
        }
    }

    /// The allocated size in bytes.
    pub(super) fn capacity(&self) -> usize {
        self.bytes.capacity()
    }

    /// Removes all values.
    pub fn clear(&mut self) {
        self.bytes.clear();
    }
}

impl InlineValue {
    /// A value of eight bytes.
    #[inline]
    pub fn word(word: u64) -> InlineValue {
        InlineValue { word, len: 8 }
    }

    /// The word of a value of eight bytes.
    #[inline]
    pub fn as_word(self) -> Option<u64> {
        (self.len == 8).then_some(self.word)
    }

    /// The length of the value.
    #[inline]
    pub fn len(self) -> usize {
        self.len as usize
    }

    /// True for an empty value.
    pub fn is_empty(self) -> bool {
        self.len() == 0
    }

    /// Calls `visit` with the value's bytes.
    #[inline]
    pub fn with_bytes<T>(self, arena: &Arena, visit: impl FnOnce(&[u8]) -> T) -> T {
        match self.len {
            0..=8 => visit(&self.word.to_be_bytes()[..self.len as usize]),
            _ => visit(&arena.bytes[self.word as usize..self.word as usize + self.len as usize]),
        }
    }

    /// Orders values by their bytes.
    #[inline]
    pub fn compare(self, other: InlineValue, arena: &Arena) -> Ordering {
        // Zero-padded words compare like their bytes; the length breaks ties between trailing zeros.
        if self.len <= 8 && other.len <= 8 {
            return (self.word, self.len).cmp(&(other.word, other.len));
        }
        self.with_bytes(arena, |a| other.with_bytes(arena, |b| a.cmp(b)))
    }
}
