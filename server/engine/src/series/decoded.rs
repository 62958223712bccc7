//! Decodes whole columns of series records into the values that an aggregation takes.

use super::{ByteOrder, ColumnRef, DecodeScratch};
use std::ops::Range;
use tidemark_base::aggregate::{Decoding, Number, Values};
use tidemark_base::codec::Malformed;

/// Buffers for the values of one column.
#[derive(Default)]
pub(super) struct Decoded {
    floats: Vec<f64>,
    integers: Vec<i64>,
    decimals: Vec<Option<Number>>,
    /// The timestamps that have passed a filter.
    kept: Vec<i64>,
}

impl Decoded {
    /// Decodes a column of a block. Returns false if it must be read cell by cell instead.
    pub(super) fn read(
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

    /// Decodes like [`Decoded::read`], for stored values that all have `width` bytes.
    pub(super) fn read_stored<'a>(
        &mut self,
        stored: impl Iterator<Item = &'a [u8]>,
        width: usize,
        decoding: Decoding,
    ) -> bool {
        self.floats.clear();
        self.integers.clear();
        let words = stored.map(|value| value.first_chunk::<8>().copied().unwrap_or_default());
        match (decoding, width) {
            (Decoding::Float, 8) => self.floats.extend(words.map(f64::from_be_bytes)),
            (Decoding::Integer, 8) => self.integers.extend(words.map(i64::from_be_bytes)),
            (Decoding::Skip, _) => {}
            _ => return false,
        }
        true
    }

    /// Part of the values that were last read with this decoding.
    pub(super) fn values(&self, decoding: Decoding, range: Range<usize>) -> Values<'_> {
        match decoding {
            Decoding::Float => Values::Floats(&self.floats[range]),
            Decoding::Integer => Values::Integers(&self.integers[range]),
            Decoding::Decimal => Values::Decimals(&self.decimals[range]),
            Decoding::Skip | Decoding::Bool | Decoding::String => Values::Skipped,
        }
    }

    /// The floats or integers in `range` that pass `keep`, with their timestamps. Overwrites the values.
    pub(super) fn filter(
        &mut self,
        decoding: Decoding,
        timestamps: &[i64],
        range: Range<usize>,
        keep: impl Fn(Number) -> bool,
    ) -> (&[i64], Values<'_>) {
        self.kept.clear();
        for at in range {
            let to = self.kept.len();
            match decoding {
                Decoding::Float if keep(Number::Float(self.floats[at])) => self.floats[to] = self.floats[at],
                Decoding::Integer if keep(Number::from(self.integers[at])) => {
                    self.integers[to] = self.integers[at];
                }
                _ => continue,
            }
            self.kept.push(timestamps[at]);
        }
        (&self.kept, self.values(decoding, 0..self.kept.len()))
    }
}
