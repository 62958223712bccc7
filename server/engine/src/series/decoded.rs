//! Decodes whole columns of series records into the values that an aggregation takes.

use super::{ByteOrder, ColumnRef, DecodeScratch};
use std::ops::Range;
use tidemark_base::aggregate::{Decoding, Number, Values};
use tidemark_base::codec::Malformed;

/// Buffers for the values of one column.
#[derive(Default)]
pub(crate) struct Decoded {
    floats: Vec<f64>,
    integers: Vec<i64>,
    decimals: Vec<Option<Number>>,
}

impl Decoded {
    /// Decodes a column of a block. Returns false if it must be read cell by cell instead.
    pub(crate) fn read(
        &mut self,
        column: &ColumnRef<'_>,
        decoding: Decoding,
        scratch: &mut DecodeScratch,
    ) -> Result<bool, Malformed> {
        match decoding {
            Decoding::Float => column.floats(ByteOrder::Big, &mut self.floats, scratch),
            Decoding::Integer => column.integers(ByteOrder::Big, &mut self.integers, scratch),
            Decoding::Decimal => column.texts(&mut self.decimals, scratch),
            Decoding::Skip => Ok(true),
            Decoding::Bool | Decoding::String => Ok(false),
        }
    }

    /// Like [`Decoded::read`], for the 8-byte values of unpacked points.
    pub(crate) fn read_words(&mut self, words: &[u64], decoding: Decoding) -> bool {
        self.floats.clear();
        self.integers.clear();
        match decoding {
            Decoding::Float => self.floats.extend(words.iter().map(|word| f64::from_bits(*word))),
            Decoding::Integer => self.integers.extend(words.iter().map(|word| *word as i64)),
            Decoding::Skip => {}
            Decoding::Decimal | Decoding::Bool | Decoding::String => return false,
        }
        true
    }

    /// Part of the values that were last read with this decoding.
    pub(crate) fn values(&self, decoding: Decoding, range: Range<usize>) -> Values<'_> {
        match decoding {
            Decoding::Float => Values::Floats(&self.floats[range]),
            Decoding::Integer => Values::Integers(&self.integers[range]),
            Decoding::Decimal => Values::Decimals(&self.decimals[range]),
            Decoding::Skip | Decoding::Bool | Decoding::String => Values::Skipped,
        }
    }
}
