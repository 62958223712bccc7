//! Encodings for 8-byte floats: scaled decimals (as in ALP) and XOR with the previous value (as in Gorilla).
//!
//! The client's byte order is unknown, so both are tried. Values are passed as *words*: the eight bytes read as big
//! endian.
//!
//! ```text
//! decimal := digits u8 (0..=14) | adjusted u8 | exceptions varint | mantissas ints of n
//!            | [if adjusted: offsets ints of n] | positions ints of the exceptions | word u64 each
//!            value = mantissa / 10^digits, moved by `offset` ULPs
//! xor     := first u64 | bits, padded to a byte:   0                  same as the previous value
//!                                                  10 | window        differs only within the previous window
//!                                                  11 | leading zeros, 6 bits | width - 1, 6 bits | window
//! ```
//! The encoding is lossless: a float is stored as a decimal only if it round-trips bit for bit. NaN, -0.0 and values
//! with more digits than the column are exceptions, whose mantissa repeats the previous one. Dividing two exactly
//! representable integers gives the float nearest to the decimal, which is also what parsing a sensor's text gives.
//! Averaged or scaled readings (51.846000000000004) are a few ULPs away, hence the offset.

use super::bits::{BitWriter, bits_of, field, mask};
use super::ints;
use tidemark_base::codec::{Malformed, Reader, put_varint};

const POWERS: [f64; 15] = [
    1e0, 1e1, 1e2, 1e3, 1e4, 1e5, 1e6, 1e7, 1e8, 1e9, 1e10, 1e11, 1e12, 1e13, 1e14,
];
/// Adding and then subtracting this rounds a float below 2^51 to an integer.
const ROUND: f64 = 6_755_399_441_055_744.0;
const MANTISSA_MAX: f64 = (1u64 << 51) as f64;
/// Values sampled to choose the number of digits.
const SAMPLE: usize = 32;
/// The first values, which propose the digits of exact decimals, and the most digits that they can propose.
const PROPOSING_VALUES: usize = 4;
const PROPOSED_DIGITS_MAX: usize = 4;
/// The approximate cost of an exception beyond its mantissa, in bits.
const EXCEPTION_BITS: u32 = 72;
/// The largest distance in ULPs between a value and its decimal.
const ULP_OFFSET_MAX: u64 = 16;

/// The byte order of a numeric value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ByteOrder {
    /// Most significant byte first.
    Big,
    /// Least significant byte first.
    Little,
}

impl ByteOrder {
    /// Converts between a word (bytes read as big endian) and the number's bits, in either direction.
    #[inline]
    pub(super) fn convert(self, word: u64) -> u64 {
        match self {
            ByteOrder::Big => word,
            ByteOrder::Little => word.swap_bytes(),
        }
    }
}

/// How plausible 8-byte values are as numbers in one byte order.
pub(super) struct Plausibility {
    /// The fraction of the sample with an ordinary magnitude as a float.
    pub(super) float: f32,
    /// The fraction of the sample with an ordinary magnitude as an integer.
    pub(super) integer: f32,
}

fn sample(words: &[u64]) -> impl Iterator<Item = u64> + '_ {
    words.iter().step_by(words.len().div_ceil(SAMPLE).max(1)).copied()
}

pub(super) fn plausibility(words: &[u64], order: ByteOrder) -> Plausibility {
    let (mut floats, mut integers, mut n) = (0, 0, 0);
    for word in sample(words) {
        let bits = order.convert(word);
        let float = f64::from_bits(bits);
        floats += u32::from(float == 0.0 || float.is_nan() || (1e-12..1e18).contains(&float.abs()));
        integers += u32::from((bits as i64).unsigned_abs() < 1 << 50);
        n += 1;
    }
    let share = |count: u32| count as f32 / n.max(1) as f32;
    Plausibility {
        float: share(floats),
        integer: share(integers),
    }
}

/// 10 to the power of `digits`, if decimals can have that many.
pub(crate) fn power(digits: u8) -> Option<f64> {
    POWERS.get(usize::from(digits)).copied()
}

/// The digits of encoded decimals and their [`power`], if they have neither offsets nor exceptions.
pub(crate) fn exact_digits(encoded: &[u8]) -> Option<(u8, f64)> {
    match encoded {
        [digits, 0, 0, ..] => Some((*digits, power(*digits)?)),
        _ => None,
    }
}

/// The mantissa of a float that is a decimal.
#[inline]
pub(crate) fn mantissa(float: f64, power: f64) -> i64 {
    ((float * power + ROUND) - ROUND) as i64
}

/// Converts a float to a decimal mantissa and ULP offset, if possible.
#[inline]
fn decimal(float: f64, power: f64) -> Option<(i64, i64)> {
    let rounded = (float * power + ROUND) - ROUND;
    let offset = float.to_bits().wrapping_sub((rounded / power).to_bits()) as i64;
    let fits = rounded.abs() < MANTISSA_MAX && offset.unsigned_abs() <= ULP_OFFSET_MAX;
    fits.then_some((rounded as i64, offset))
}

/// Chooses the number of decimal places; `None` if the decimal encoding does not help.
fn digits(words: &[u64], order: ByteOrder) -> Option<u8> {
    let mut best: Option<(u32, u8)> = None;
    let exceptions_max = sample(words).count() as u32 / 2;
    for (digits, power) in POWERS.iter().enumerate() {
        let (mut cost, mut exceptions, mut offsets, mut last, mut n) = (0, 0u32, 0, None, 0u32);
        for word in sample(words) {
            n += 1;
            match decimal(f64::from_bits(order.convert(word)), *power) {
                Some((mantissa, offset)) => {
                    let rest = mantissa.wrapping_sub(last.unwrap_or(mantissa)).unsigned_abs();
                    cost += bits_of(rest) + 1;
                    offsets += u32::from(offset != 0);
                    last = Some(mantissa);
                }
                None => exceptions += 1,
            }
            if exceptions > exceptions_max {
                break;
            }
        }
        cost += exceptions * EXCEPTION_BITS + if offsets > 0 { n + 2 * offsets } else { 0 };
        if exceptions <= exceptions_max && best.is_none_or(|(least, _)| cost < least) {
            best = Some((cost, digits as u8));
        }
        if exceptions + offsets == 0 {
            break;
        }
    }
    best.map(|(_, digits)| digits)
}

/// Appends big-endian decimals if they are as most sensors send them: all exact with the digits of the first few.
/// That takes one pass instead of a search. Otherwise it appends nothing and returns false.
pub(super) fn encode_exact_decimals(out: &mut Vec<u8>, words: &[u64], mantissas: &mut Vec<i64>) -> bool {
    let first = &words[..words.len().min(PROPOSING_VALUES)];
    // Integers look like these, on which arithmetic is very slow.
    if words.iter().any(|word| f64::from_bits(*word).is_subnormal()) {
        return false;
    }
    let mut digits = 0;
    loop {
        match first
            .iter()
            .filter(|word| !exact_mantissa(**word, POWERS[digits]).1)
            .count()
        {
            0 => break,
            // A single value with more digits may be cheaper as an exception.
            2.. if digits < PROPOSED_DIGITS_MAX => digits += 1,
            _ => return false,
        }
    }
    let mut are_exact = true;
    mantissas.clear();
    mantissas.extend(words.iter().map(|word| {
        let (mantissa, is_exact) = exact_mantissa(*word, POWERS[digits]);
        are_exact &= is_exact;
        mantissa
    }));
    if are_exact {
        out.extend([digits as u8, 0, 0]);
        ints::encode(out, mantissas);
    }
    are_exact
}

/// The mantissa of a float, and whether that decodes to the same bits. It has no branch, so that loops vectorize.
#[inline]
fn exact_mantissa(bits: u64, power: f64) -> (i64, bool) {
    // The last bit of this sum has the value 1, so its bits exceed those of `ROUND` by the mantissa.
    let shifted = f64::from_bits(bits) * power + ROUND;
    let rounded = shifted - ROUND;
    let is_exact = (rounded.abs() < MANTISSA_MAX) & ((rounded / power).to_bits() == bits);
    (shifted.to_bits().wrapping_sub(ROUND.to_bits()) as i64, is_exact)
}

/// Appends the values as decimals. Appends nothing and returns false if they are unsuitable.
pub(super) fn encode_decimals(out: &mut Vec<u8>, words: &[u64], order: ByteOrder) -> bool {
    let Some(digits) = digits(words, order) else {
        return false;
    };
    let power = POWERS[usize::from(digits)];
    let mut mantissas = Vec::with_capacity(words.len());
    let (mut offsets, mut exceptions) = (Vec::new(), Vec::new());
    let mut last = 0;
    for (position, word) in words.iter().enumerate() {
        let offset = match decimal(f64::from_bits(order.convert(*word)), power) {
            Some((mantissa, offset)) => {
                last = mantissa;
                offset
            }
            None => {
                exceptions.push(position as i64);
                0
            }
        };
        mantissas.push(last);
        if offset != 0 {
            offsets.resize(position, 0);
            offsets.push(offset);
        }
    }
    out.extend([digits, u8::from(!offsets.is_empty())]);
    put_varint(out, exceptions.len() as u64);
    ints::encode(out, &mantissas);
    if !offsets.is_empty() {
        offsets.resize(words.len(), 0);
        ints::encode(out, &offsets);
    }
    ints::encode(out, &exceptions);
    for position in exceptions {
        out.extend_from_slice(&words[position as usize].to_le_bytes());
    }
    true
}

/// Decodes `n` decimals into `out`. `make` converts a decoded float and `raw` an exception's word.
pub(super) fn decode_decimals<T>(
    r: &mut Reader<'_>,
    n: usize,
    scratch: &mut Vec<i64>,
    out: &mut Vec<T>,
    make: impl Fn(f64) -> T,
    raw: impl Fn(u64) -> T,
) -> Result<(), Malformed> {
    let digits = r.u8()?;
    let power = *POWERS.get(usize::from(digits)).ok_or(Malformed("too many digits"))?;
    let adjusted = match r.u8()? {
        0 => false,
        1 => true,
        _ => return Err(Malformed("invalid adjusted flag")),
    };
    let exceptions = r.length(n, "more exceptions than values")?;
    ints::decode(r, n, scratch)?;
    out.clear();
    if adjusted {
        let mut offsets = Vec::new();
        ints::decode(r, n, &mut offsets)?;
        let offset = |float: f64, by: i64| f64::from_bits(float.to_bits().wrapping_add(by as u64));
        out.extend(
            scratch
                .iter()
                .zip(offsets)
                .map(|(m, by)| make(offset(*m as f64 / power, by))),
        );
    } else if digits == 0 {
        out.extend(scratch.iter().map(|m| make(*m as f64)));
    } else {
        out.extend(scratch.iter().map(|m| make(*m as f64 / power)));
    }
    ints::decode(r, exceptions, scratch)?;
    for position in scratch.iter() {
        let word = r.u64()?;
        let slot = usize::try_from(*position).ok().and_then(|at| out.get_mut(at));
        *slot.ok_or(Malformed("exception position out of range"))? = raw(word);
    }
    Ok(())
}

/// Appends the values in XOR encoding.
pub(super) fn encode_xor(out: &mut Vec<u8>, words: &[u64], order: ByteOrder) {
    let Some(first) = words.first() else {
        return;
    };
    let mut last = order.convert(*first);
    out.extend_from_slice(&last.to_le_bytes());
    let mut bits = BitWriter::new(out);
    let (mut front, mut width) = (0, 64);
    for word in &words[1..] {
        let now = order.convert(*word);
        let xor = now ^ last;
        last = now;
        if xor == 0 {
            bits.put(0, 1);
            continue;
        }
        let back = 64 - front - width;
        let (zeros_front, zeros_back) = (xor.leading_zeros(), xor.trailing_zeros());
        let own = 64 - zeros_front - zeros_back;
        // A new window costs 12 bits.
        if zeros_front >= front && zeros_back >= back && width <= own + 12 {
            bits.put(0b01, 2);
        } else {
            (front, width) = (zeros_front, own);
            bits.put(0b11, 2);
            bits.put(u64::from(front), 6);
            bits.put(u64::from(width - 1), 6);
        }
        bits.put(xor >> (64 - front - width), width);
    }
    bits.finish();
}

/// Decodes `n` XOR-encoded values into `words`.
pub(super) fn decode_xor(
    r: &mut Reader<'_>,
    n: usize,
    order: ByteOrder,
    words: &mut Vec<u64>,
) -> Result<(), Malformed> {
    words.clear();
    if n == 0 {
        return Ok(());
    }
    let mut last = r.u64()?;
    let mut ahead = *r;
    let bytes = ahead.take(ahead.remaining())?;
    if bytes.len() < (n - 1).div_ceil(8) {
        return Err(Malformed("fewer bits than values"));
    }
    words.reserve(n);
    words.push(order.convert(last));
    let (mut at, mut front, mut width) = (0usize, 0u32, 64u32);
    for _ in 1..n {
        let control = field(bytes, at, 14);
        if control & 1 == 0 {
            at += 1;
        } else {
            at += 2;
            if control & 2 != 0 {
                front = (control >> 2 & mask(6)) as u32;
                width = (control >> 8 & mask(6)) as u32 + 1;
                at += 12;
            }
            if front + width > 64 {
                return Err(Malformed("XOR window exceeds 64 bits"));
            }
            last ^= field(bytes, at, width) << (64 - front - width);
            at += width as usize;
        }
        words.push(order.convert(last));
    }
    r.take(at.div_ceil(8)).map(|_| ())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn words(floats: &[f64]) -> Vec<u64> {
        floats.iter().map(|f| f.to_bits()).collect()
    }

    fn decimals(words: &[u64], order: ByteOrder) -> Option<usize> {
        let mut out = Vec::new();
        if !encode_decimals(&mut out, words, order) {
            return None;
        }
        let (mut r, mut back) = (Reader::new(&out), Vec::new());
        let make = |float: f64| order.convert(float.to_bits());
        decode_decimals(&mut r, words.len(), &mut Vec::new(), &mut back, make, |word| word).unwrap();
        assert!(r.is_empty());
        assert_eq!(back, words);
        Some(out.len())
    }

    fn xors(words: &[u64], order: ByteOrder) -> usize {
        let mut out = Vec::new();
        encode_xor(&mut out, words, order);
        let (mut r, mut back) = (Reader::new(&out), Vec::new());
        decode_xor(&mut r, words.len(), order, &mut back).unwrap();
        assert!(r.is_empty());
        assert_eq!(back, words);
        out.len()
    }

    #[test]
    fn sensor_readings_are_decimals() {
        let readings: Vec<f64> = (0..1_000).map(|i| f64::from(200 + i * 7919 % 40) / 10.0).collect();
        let taken = decimals(&words(&readings), ByteOrder::Big).unwrap();
        assert!(taken < 1_000, "under a byte a value: {taken}");
        assert!(taken * 4 < xors(&words(&readings), ByteOrder::Big));
    }

    #[test]
    fn odd_floats_are_kept_exactly() {
        let mut odd = vec![0.1; 40];
        odd.extend([
            -0.0,
            f64::NAN,
            f64::INFINITY,
            1e300,
            5e-324,
            51.846000000000004,
            -17.3,
            0.0,
        ]);
        odd.extend([0.1 + 0.2, 1.1 * 1.1, -0.1 - 0.2, 0.30000000000000016]);
        assert!(decimals(&words(&odd), ByteOrder::Big).is_some());
        assert!(decimals(&[f64::NAN.to_bits(); 3], ByteOrder::Big).is_none());
    }

    proptest! {
        #[test]
        fn exact_decimals_round_trip_and_other_floats_are_left_to_the_search(
            hundredths in proptest::collection::vec(prop_oneof![-9_999..9_999i64, -(1i64 << 48)..1 << 48], 0..70),
            odd in prop::sample::select(&[-0.0, f64::NAN, f64::INFINITY, 0.1 + 0.2, 1e300, -4e15, 5e-324][..]),
        ) {
            let floats = [1, -3].iter().chain(&hundredths).map(|n| *n as f64 / 100.0);
            let mut words = Vec::from_iter(floats.map(f64::to_bits));
            let (mut out, mut numbers, mut back) = (Vec::new(), Vec::new(), Vec::new());
            prop_assert!(encode_exact_decimals(&mut out, &words, &mut numbers));
            let mut r = Reader::new(&out);
            decode_decimals(&mut r, words.len(), &mut numbers, &mut back, f64::to_bits, |word| word).unwrap();
            prop_assert!(back == words && r.is_empty());
            words.push(odd.to_bits());
            prop_assert!(!encode_exact_decimals(&mut out, &words, &mut numbers));
        }

        #[test]
        fn any_words(words in proptest::collection::vec(any::<u64>(), 1..200), big in any::<bool>()) {
            let order = if big { ByteOrder::Big } else { ByteOrder::Little };
            xors(&words, order);
            decimals(&words, order);
        }

        #[test]
        fn decimals_with_odd_ones(mut floats in proptest::collection::vec(
            prop_oneof![8 => (-2_000i32..2_000).prop_map(|m| f64::from(m) / 100.0),
                3 => (-2_000i32..2_000).prop_map(|m| f64::from(m) * 0.01), 1 => any::<f64>()], 1..200)) {
            floats.push(1.25);
            xors(&words(&floats), ByteOrder::Big);
            decimals(&words(&floats), ByteOrder::Big);
        }

        #[test]
        fn arbitrary_bytes_never_panic(bytes in proptest::collection::vec(any::<u8>(), 0..80), n in 0usize..300) {
            let (mut scratch, mut words) = (Vec::new(), Vec::new());
            let _ = decode_xor(&mut Reader::new(&bytes), n, ByteOrder::Big, &mut words);
            let _ = decode_decimals(&mut Reader::new(&bytes), n, &mut scratch, &mut words, f64::to_bits, |word| word);
        }
    }
}
