//! Bounds-checked decoding of untrusted bytes, and varint encoding. The reader never panics, and never allocates for a
//! length prefix before checking that the input holds that many bytes.

/// The input violates its format. Carries a description of the violation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("malformed bytes: {0}")]
pub struct Malformed(pub &'static str);

impl Malformed {
    /// The input has a format number, a kind or a field that this release does not know. Behind a valid checksum, that
    /// is no damage (INV-119).
    pub const NEWER: Malformed = Malformed("it has a format that this release does not know");
}

/// A cursor over borrowed bytes.
#[derive(Clone, Copy, Debug)]
pub struct Reader<'a> {
    /// The unread bytes. A shrinking slice costs one comparison per read; an index would cost two and an addition.
    rest: &'a [u8],
    total: usize,
}

impl<'a> Reader<'a> {
    /// A cursor at the first byte.
    pub fn new(bytes: &'a [u8]) -> Reader<'a> {
        Reader {
            rest: bytes,
            total: bytes.len(),
        }
    }

    /// How many bytes were read.
    pub fn position(&self) -> usize {
        self.total - self.rest.len()
    }

    /// How many bytes are left.
    pub fn remaining(&self) -> usize {
        self.rest.len()
    }

    /// True at the end.
    pub fn is_empty(&self) -> bool {
        self.rest.is_empty()
    }

    /// The next `len` bytes.
    #[inline]
    pub fn take(&mut self, len: usize) -> Result<&'a [u8], Malformed> {
        let (slice, rest) = self.rest.split_at_checked(len).ok_or(Malformed("input ends early"))?;
        self.rest = rest;
        Ok(slice)
    }

    /// The next `N` bytes as an array.
    #[inline]
    pub fn array<const N: usize>(&mut self) -> Result<[u8; N], Malformed> {
        let (array, rest) = self.rest.split_first_chunk().ok_or(Malformed("input ends early"))?;
        self.rest = rest;
        Ok(*array)
    }

    /// One byte.
    #[inline]
    pub fn u8(&mut self) -> Result<u8, Malformed> {
        Ok(self.array::<1>()?[0])
    }

    /// Two bytes, little endian.
    #[inline]
    pub fn u16(&mut self) -> Result<u16, Malformed> {
        Ok(u16::from_le_bytes(self.array()?))
    }

    /// Four bytes, little endian.
    #[inline]
    pub fn u32(&mut self) -> Result<u32, Malformed> {
        Ok(u32::from_le_bytes(self.array()?))
    }

    /// Eight bytes, little endian.
    #[inline]
    pub fn u64(&mut self) -> Result<u64, Malformed> {
        Ok(u64::from_le_bytes(self.array()?))
    }

    /// Eight bytes, little endian, signed.
    #[inline]
    pub fn i64(&mut self) -> Result<i64, Malformed> {
        Ok(i64::from_le_bytes(self.array()?))
    }

    /// A LEB128 integer of at most ten bytes; longer or overflowing forms are rejected.
    #[inline]
    pub fn varint(&mut self) -> Result<u64, Malformed> {
        // Lengths and indexes are nearly always below 128.
        if let Some((&byte, rest)) = self.rest.split_first()
            && byte < 0x80
        {
            self.rest = rest;
            return Ok(u64::from(byte));
        }
        self.long_varint()
    }

    fn long_varint(&mut self) -> Result<u64, Malformed> {
        let mut value = 0u64;
        for shift in (0..70).step_by(7) {
            let byte = self.u8()?;
            let low = u64::from(byte & 0x7f);
            if shift == 63 && low > 1 {
                return Err(Malformed("varint overflows 64 bits"));
            }
            value |= low << shift;
            if byte & 0x80 == 0 {
                return Ok(value);
            }
        }
        Err(Malformed("varint longer than ten bytes"))
    }

    /// A varint that must not exceed `max`.
    #[inline]
    pub fn length(&mut self, max: usize, what: &'static str) -> Result<usize, Malformed> {
        let value = self.varint()?;
        usize::try_from(value).ok().filter(|v| *v <= max).ok_or(Malformed(what))
    }

    /// A varint length followed by that many bytes, at most `max`.
    #[inline]
    pub fn slice(&mut self, max: usize, what: &'static str) -> Result<&'a [u8], Malformed> {
        let len = self.length(max, what)?;
        self.take(len)
    }
}

/// Compares two byte strings, optimised for short names that are usually equal. Two loads per side are much cheaper
/// than the `memcmp` call behind `==`, which took a third of the time of an aggregation over unpacked points.
#[inline]
pub fn same_name(a: &[u8], b: &[u8]) -> bool {
    fn ends<const N: usize>(bytes: &[u8]) -> Option<([u8; N], [u8; N])> {
        Some((*bytes.first_chunk()?, *bytes.last_chunk()?))
    }
    // The first and last N bytes together cover the whole name.
    match a.len() {
        length if length != b.len() => false,
        0..=3 => a.iter().zip(b).all(|(a, b)| a == b),
        4..=7 => ends::<4>(a) == ends::<4>(b),
        8..=16 => ends::<8>(a) == ends::<8>(b),
        _ => a == b,
    }
}

/// Orders byte strings like `cmp`, without calling `memcmp` for short ones. That matters most for an empty one, such as
/// an open bound: with AVX-512, `memcmp` makes a masked load from its dangling address, which is very slow.
#[inline]
pub fn compare_names(a: &[u8], b: &[u8]) -> std::cmp::Ordering {
    let common = a.len().min(b.len());
    let ends = |bytes: &[u8]| {
        let (first, last) = (bytes.first_chunk()?, bytes[..common].last_chunk()?);
        Some((u64::from_be_bytes(*first), u64::from_be_bytes(*last)))
    };
    match common {
        0..=7 => a.iter().cmp(b),
        8..=16 => ends(a).cmp(&ends(b)).then(a.len().cmp(&b.len())),
        _ => a.cmp(b),
    }
}

/// Appends a LEB128 integer.
#[inline]
pub fn put_varint(out: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        out.push((value as u8) | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
}

/// The number of bytes that [`put_varint`] appends for `value`.
pub fn varint_len(value: u64) -> usize {
    (64 - value.max(1).leading_zeros() as usize).div_ceil(7)
}

/// Appends a varint length and the bytes.
#[inline]
pub fn put_slice(out: &mut Vec<u8>, bytes: &[u8]) {
    put_varint(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn names_are_the_same_if_their_bytes_are(
            mut a in proptest::collection::vec(any::<u8>(), 0..20),
            b in proptest::collection::vec(any::<u8>(), 0..20),
            at in any::<proptest::sample::Index>(),
        ) {
            prop_assert!(same_name(&a, &a.clone()));
            prop_assert_eq!(same_name(&a, &b), a == b);
            if !a.is_empty() {
                let before = a.clone();
                a[at.index(before.len())] ^= 1;
                prop_assert!(!same_name(&a, &before));
            }
        }

        #[test]
        fn names_are_in_the_order_of_their_bytes(
            prefix in proptest::collection::vec(any::<u8>(), 0..18),
            rests in proptest::array::uniform2(proptest::collection::vec(prop_oneof![Just(0), Just(255u8)], 0..10)),
        ) {
            let [a, b] = rests.map(|rest| [&prefix[..], &rest].concat());
            prop_assert_eq!(compare_names(&a, &b), a.cmp(&b));
        }

        #[test]
        fn varint_round_trip(v in any::<u64>()) {
            let mut out = Vec::new();
            put_varint(&mut out, v);
            prop_assert_eq!(out.len(), varint_len(v));
            prop_assert_eq!(Reader::new(&out).varint(), Ok(v));
        }

        #[test]
        fn arbitrary_bytes_never_panic(bytes in proptest::collection::vec(any::<u8>(), 0..40)) {
            let mut reader = Reader::new(&bytes);
            let _ = reader.varint();
            let _ = reader.slice(10, "x");
            let _ = reader.u64();
        }
    }

    #[test]
    fn a_huge_length_is_rejected_before_anything_is_allocated() {
        let mut out = Vec::new();
        put_varint(&mut out, u64::MAX);
        assert!(Reader::new(&out).slice(usize::MAX, "x").is_err());
        assert_eq!(
            Reader::new(&[0x80; 11]).varint(),
            Err(Malformed("varint longer than ten bytes"))
        );
    }
}
