//! Bit packing and zigzag encoding. Bit order is little endian: a stream starts at the lowest bit of its first byte.

/// Appends bit fields to bytes.
pub(crate) struct BitWriter<'a> {
    out: &'a mut Vec<u8>,
    word: u64,
    used: u32,
}

impl<'a> BitWriter<'a> {
    pub(crate) fn new(out: &'a mut Vec<u8>) -> BitWriter<'a> {
        BitWriter { out, word: 0, used: 0 }
    }

    /// Appends `value` in `bits` bits, at most 64.
    #[inline]
    pub(crate) fn put(&mut self, value: u64, bits: u32) {
        if bits == 0 {
            return;
        }
        debug_assert!(bits == 64 || value >> bits == 0, "the value exceeds its bit width");
        self.word |= value << self.used;
        let end = self.used + bits;
        if end >= 64 {
            self.out.extend_from_slice(&self.word.to_le_bytes());
            let written = 64 - self.used;
            self.word = if written == 64 { 0 } else { value >> written };
            self.used = end - 64;
        } else {
            self.used = end;
        }
    }

    /// Flushes the remaining bits, zero-padded to a whole byte.
    pub(crate) fn finish(self) {
        let bytes = self.word.to_le_bytes();
        self.out.extend_from_slice(&bytes[..self.used.div_ceil(8) as usize]);
    }
}

/// Reads at least 57 bits starting at `bit`. Bits past the end are zero.
#[inline]
pub(crate) fn window(bytes: &[u8], bit: usize) -> u64 {
    let at = bit >> 3;
    let word = match bytes.get(at..).and_then(|rest| rest.first_chunk::<8>()) {
        Some(chunk) => u64::from_le_bytes(*chunk),
        None => tail(bytes, at),
    };
    word >> (bit & 7)
}

/// The fewer than eight bytes from `at` on. A short column has nothing else.
#[inline]
fn tail(bytes: &[u8], at: usize) -> u64 {
    let rest = bytes.get(at..).unwrap_or_default();
    match bytes.last_chunk() {
        Some(last) => u64::from_le_bytes(*last).unbounded_shr(64 - 8 * rest.len() as u32),
        None => rest.iter().rfold(0, |word, byte| word << 8 | u64::from(*byte)),
    }
}

/// A mask of the lower `bits` bits.
#[inline]
pub(crate) fn mask(bits: u32) -> u64 {
    if bits >= 64 { u64::MAX } else { (1 << bits) - 1 }
}

/// Reads a field of at most 64 bits.
#[inline]
pub(crate) fn field(bytes: &[u8], bit: usize, bits: u32) -> u64 {
    if bits <= 56 {
        return window(bytes, bit) & mask(bits);
    }
    let low = window(bytes, bit) & mask(32);
    low | (window(bytes, bit + 32) & mask(bits - 32)) << 32
}

/// How many bits a number needs; 0 for 0.
#[inline]
pub(crate) fn bits_of(value: u64) -> u32 {
    64 - value.leading_zeros()
}

/// Zigzag encoding: maps integers of small magnitude to small unsigned integers.
#[inline]
pub(crate) fn zigzag(value: i64) -> u64 {
    ((value << 1) ^ (value >> 63)) as u64
}

/// The inverse of [`zigzag`].
#[inline]
pub(crate) fn unzigzag(value: u64) -> i64 {
    (value >> 1) as i64 ^ -((value & 1) as i64)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn fields_round_trip(fields in proptest::collection::vec((any::<u64>(), 0u32..=64), 0..50)) {
            let mut out = Vec::new();
            let mut writer = BitWriter::new(&mut out);
            for (value, bits) in &fields {
                writer.put(value & mask(*bits), *bits);
            }
            writer.finish();
            let mut at = 0;
            for (value, bits) in &fields {
                prop_assert_eq!(field(&out, at, *bits), value & mask(*bits));
                at += *bits as usize;
            }
            prop_assert_eq!(out.len(), at.div_ceil(8));
        }

        #[test]
        fn zigzag_round_trips(v in any::<i64>()) {
            prop_assert_eq!(unzigzag(zigzag(v)), v);
        }
    }
}
