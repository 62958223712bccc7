//! Encodes the values of one column in a segment, choosing the smallest applicable coding.
//!
//! ```text
//! coding 0 plain        lengths ints of n | bytes
//!        1 dictionary   entries varint (1..=256) | slice each, in order of appearance | indexes ints of n
//!        2, 3 integers  ints of n                    8-byte integers, big / little endian
//!        4, 5 decimals  format in `fixed`            8-byte floats, big / little endian
//!        6, 7 xor       format in `fixed`            8-byte floats, big / little endian
//!        8 text         format in `text`             decimal numbers as text
//!        9 narrow       width u8 (1..=7) | order u8 (0 big, 1 little) | ints of n     sign-extended integers
//! ```
//! There is no general-purpose compression here. Adjacent rows repeat the same qualifiers and strings, and RocksDB's
//! block compression exploits that better because it sees many records.

use super::fixed::{self, ByteOrder};
use super::{ints, text};
use crate::series::inline_value::{Arena, InlineValue};
use crate::series::limits::{POINTS_MAX, VALUE_BYTES_MAX};
use hashbrown::HashMap;
use tidemark_base::aggregate::Number;
use tidemark_base::codec::{Malformed, Reader, put_slice, put_varint};

/// The encoding of a column's values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Coding {
    Plain,
    Dictionary,
    Integers(ByteOrder),
    Decimals(ByteOrder),
    Xor(ByteOrder),
    Text,
    Narrow,
}

use ByteOrder::{Big, Little};
use Coding::{Decimals, Dictionary, Integers, Narrow, Plain, Text, Xor};

/// Indexed by the coding's stored number.
const CODINGS: [Coding; 10] = [
    Plain,
    Dictionary,
    Integers(Big),
    Integers(Little),
    Decimals(Big),
    Decimals(Little),
    Xor(Big),
    Xor(Little),
    Text,
    Narrow,
];
const DICTIONARY_MAX: usize = 256;
/// A numeric coding with at most this many bits per value is accepted without trying others.
const GOOD_BITS: usize = 16;
/// The allowance for a coding's parameters, without which no coding of a few values would be accepted.
const PARAMETER_BITS: usize = 64;
/// Up to this many values, searching the dictionary is faster than hashing.
const LINEAR_SEARCH_MAX: usize = 64;
/// The fraction of a sample that must be plausible numbers for a numeric coding to be tried.
const PLAUSIBILITY_MIN: f32 = 0.75;

impl Coding {
    pub(crate) fn number(self) -> u8 {
        let at = CODINGS.iter().position(|c| *c == self);
        at.expect("every coding is in the list") as u8
    }

    /// True if all values have eight bytes.
    pub(crate) fn has_words(self) -> bool {
        matches!(self, Integers(_) | Decimals(_) | Xor(_))
    }

    pub(crate) fn from_number(number: u8) -> Result<Coding, Malformed> {
        let coding = CODINGS.get(usize::from(number));
        coding.copied().ok_or(Malformed("unknown column coding"))
    }
}

/// Reusable buffers for encoding.
#[derive(Default)]
pub(crate) struct Scratch {
    best: Vec<u8>,
    candidate: Vec<u8>,
    words: Vec<u64>,
    numbers: Vec<i64>,
}

/// The smallest encoding found so far.
struct Best<'a> {
    coding: Option<Coding>,
    best: &'a mut Vec<u8>,
    candidate: &'a mut Vec<u8>,
}

impl Best<'_> {
    /// Keeps the output of `encode` if it is the smallest so far.
    fn offer(&mut self, coding: Coding, encode: impl FnOnce(&mut Vec<u8>) -> bool) {
        self.candidate.clear();
        if encode(self.candidate) && (self.coding.is_none() || self.candidate.len() < self.best.len()) {
            std::mem::swap(self.best, self.candidate);
            self.coding = Some(coding);
        }
    }

    fn is_good(&self, n: usize) -> bool {
        self.coding.is_some() && self.best.len() * 8 <= n * GOOD_BITS + PARAMETER_BITS
    }
}

/// Appends live values and returns the chosen coding. The output is deterministic.
pub(crate) fn encode(out: &mut Vec<u8>, values: &[InlineValue], arena: &Arena, scratch: &mut Scratch) -> Coding {
    let Scratch {
        best,
        candidate,
        words,
        numbers,
    } = scratch;
    best.clear();
    let mut best = Best {
        coding: None,
        best,
        candidate,
    };
    let n = values.len();
    let width = values.first().map_or(0, |v| v.len());
    let numeric = values.first().is_some_and(|v| {
        let digit = |bytes: &[u8]| bytes.first().is_some_and(|b| b.is_ascii_digit() || *b == b'-');
        v.with_bytes(arena, digit)
    });
    if numeric {
        best.offer(Text, |out| text::encode(out, values, arena));
    }
    if !best.is_good(n) && (1..=8).contains(&width) && values.iter().all(|v| v.len() == width) {
        words.clear();
        if width == 8 {
            words.extend(values.iter().map(|v| v.as_word().unwrap_or_default()));
            offer_eight_byte(&mut best, words, numbers);
        } else {
            words.extend(values.iter().map(|v| v.with_bytes(arena, left_aligned)));
            offer_narrow(&mut best, words, width, numbers);
        }
    }
    if !best.is_good(n) {
        best.offer(Dictionary, |out| encode_dictionary(out, values, arena, numbers));
        best.offer(Plain, |out| encode_plain(out, values, arena, numbers));
    }
    out.extend_from_slice(best.best);
    best.coding.expect("the plain coding always applies")
}

fn left_aligned(bytes: &[u8]) -> u64 {
    let mut word = [0; 8];
    word[..bytes.len()].copy_from_slice(bytes);
    u64::from_be_bytes(word)
}

fn offer_eight_byte(best: &mut Best<'_>, words: &[u64], numbers: &mut Vec<i64>) {
    best.offer(Decimals(Big), |out| fixed::encode_exact_decimals(out, words, numbers));
    if best.is_good(words.len()) {
        return;
    }
    let plausibility = [Big, Little].map(|order| (order, fixed::plausibility(words, order)));
    for (order, plausibility) in &plausibility {
        if plausibility.float >= PLAUSIBILITY_MIN {
            best.offer(Decimals(*order), |out| fixed::encode_decimals(out, words, *order));
        }
    }
    if best.is_good(words.len()) {
        return;
    }
    for (order, plausibility) in &plausibility {
        if plausibility.integer >= PLAUSIBILITY_MIN {
            best.offer(Integers(*order), |out| {
                numbers.clear();
                numbers.extend(words.iter().map(|word| order.convert(*word) as i64));
                ints::encode(out, numbers);
                true
            });
        }
    }
    if best.is_good(words.len()) {
        return;
    }
    let float = plausibility.iter().max_by(|a, b| a.1.float.total_cmp(&b.1.float));
    let order = float.map_or(Big, |(order, _)| *order);
    best.offer(Xor(order), |out| {
        fixed::encode_xor(out, words, order);
        true
    });
}

fn offer_narrow(best: &mut Best<'_>, words: &[u64], width: usize, numbers: &mut Vec<i64>) {
    for order in [Big, Little] {
        best.offer(Narrow, |out| {
            numbers.clear();
            numbers.extend(words.iter().map(|word| extend(*word, width, order)));
            out.extend([width as u8, u8::from(order == Little)]);
            ints::encode(out, numbers);
            true
        });
    }
}

/// Sign-extends the integer in the first `width` bytes of a word.
fn extend(word: u64, width: usize, order: ByteOrder) -> i64 {
    let unused = 64 - 8 * width as u32;
    let raised = match order {
        Big => word,
        Little => word.swap_bytes() << unused,
    };
    (raised as i64) >> unused
}

/// The inverse of [`extend`].
fn shrink(number: i64, width: usize, order: ByteOrder) -> [u8; 8] {
    let unused = 64 - 8 * width as u32;
    match order {
        Big => ((number as u64) << unused).to_be_bytes(),
        Little => (number as u64).to_le_bytes(),
    }
}

fn encode_plain(out: &mut Vec<u8>, values: &[InlineValue], arena: &Arena, numbers: &mut Vec<i64>) -> bool {
    numbers.clear();
    numbers.extend(values.iter().map(|v| v.len() as i64));
    ints::encode(out, numbers);
    for value in values {
        value.with_bytes(arena, |bytes| out.extend_from_slice(bytes));
    }
    true
}

fn encode_dictionary(out: &mut Vec<u8>, values: &[InlineValue], arena: &Arena, numbers: &mut Vec<i64>) -> bool {
    let hashed = values.len() > LINEAR_SEARCH_MAX;
    let mut entries: Vec<InlineValue> = Vec::new();
    let mut known: HashMap<Vec<u8>, i64> = HashMap::new();
    numbers.clear();
    for value in values {
        let index = if hashed {
            value.with_bytes(arena, |bytes| known.get(bytes).copied())
        } else {
            (0..)
                .zip(&entries)
                .find_map(|(at, entry)| entry.compare(*value, arena).is_eq().then_some(at))
        };
        let index = index.unwrap_or_else(|| {
            let next = entries.len() as i64;
            if hashed {
                known.insert(value.with_bytes(arena, <[u8]>::to_vec), next);
            }
            entries.push(*value);
            next
        });
        if entries.len() > DICTIONARY_MAX || entries.len() > values.len() / 2 + 1 {
            return false;
        }
        numbers.push(index);
    }
    put_varint(out, entries.len() as u64);
    for entry in entries {
        entry.with_bytes(arena, |bytes| put_slice(out, bytes));
    }
    ints::encode(out, numbers);
    true
}

/// Reusable buffers for decoding.
#[derive(Default)]
pub struct DecodeScratch {
    pub(crate) numbers: Vec<i64>,
    pub(crate) words: Vec<u64>,
}

/// Decodes `n` values and appends them.
pub(crate) fn decode(
    r: &mut Reader<'_>,
    coding: Coding,
    n: usize,
    arena: &mut Arena,
    values: &mut Vec<InlineValue>,
    scratch: &mut DecodeScratch,
) -> Result<(), Malformed> {
    debug_assert!(n <= POINTS_MAX, "the number of values was not checked");
    match coding {
        Plain => {
            ints::decode(r, n, &mut scratch.numbers)?;
            for length in &scratch.numbers {
                let length = usize::try_from(*length)
                    .ok()
                    .filter(|length| *length <= VALUE_BYTES_MAX);
                values.push(arena.store(r.take(length.ok_or(Malformed("value too long"))?)?));
            }
        }
        Dictionary => {
            let count = r.length(DICTIONARY_MAX, "dictionary too large")?;
            let mut entries = Vec::with_capacity(count);
            for _ in 0..count {
                entries.push(arena.store(r.slice(VALUE_BYTES_MAX, "value too long")?));
            }
            ints::decode(r, n, &mut scratch.numbers)?;
            for index in &scratch.numbers {
                let entry = usize::try_from(*index).ok().and_then(|at| entries.get(at));
                values.push(*entry.ok_or(Malformed("dictionary index out of range"))?);
            }
        }
        Text => text::decode(r, n, &mut scratch.numbers, arena, values)?,
        Narrow => {
            let (width, order) = narrow_head(r)?;
            ints::decode(r, n, &mut scratch.numbers)?;
            values.extend(scratch.numbers.iter().map(|number| {
                let bytes = shrink(*number, width, order);
                arena.store(&bytes[..width])
            }));
        }
        Integers(_) | Decimals(_) | Xor(_) => {
            decode_words(r, coding, n, scratch)?;
            values.extend(scratch.words.iter().map(|word| InlineValue::word(*word)));
        }
    }
    Ok(())
}

fn narrow_head(r: &mut Reader<'_>) -> Result<(usize, ByteOrder), Malformed> {
    let width = usize::from(r.u8()?);
    let order = match r.u8()? {
        0 => Big,
        1 => Little,
        _ => return Err(Malformed("unknown byte order")),
    };
    if !(1..=7).contains(&width) {
        return Err(Malformed("narrow integer width is not 1 to 7"));
    }
    Ok((width, order))
}

/// Decodes `n` values into `scratch.words`. Fails unless the coding is for 8-byte values.
pub(crate) fn decode_words(
    r: &mut Reader<'_>,
    coding: Coding,
    n: usize,
    scratch: &mut DecodeScratch,
) -> Result<(), Malformed> {
    let DecodeScratch { numbers, words } = scratch;
    match coding {
        Integers(order) => {
            ints::decode(r, n, numbers)?;
            words.clear();
            words.extend(numbers.iter().map(|number| order.convert(*number as u64)));
            Ok(())
        }
        Decimals(order) => fixed::decode_decimals(
            r,
            n,
            numbers,
            words,
            |float| order.convert(float.to_bits()),
            |word| word,
        ),
        Xor(order) => fixed::decode_xor(r, n, order, words),
        Plain | Dictionary | Text | Narrow => Err(Malformed("not a coding of 8-byte values")),
    }
}

/// Decodes `n` values into `out` as 8-byte floats in byte order `order`. Returns false if the coding may hold other
/// values; the caller must then inspect each value.
pub(crate) fn decode_floats(
    r: &mut Reader<'_>,
    coding: Coding,
    n: usize,
    order: ByteOrder,
    scratch: &mut DecodeScratch,
    out: &mut Vec<f64>,
) -> Result<bool, Malformed> {
    match coding {
        Plain | Dictionary | Narrow | Text => return Ok(false),
        Decimals(written) if written == order => {
            let raw = |word| f64::from_bits(order.convert(word));
            fixed::decode_decimals(r, n, &mut scratch.numbers, out, |float| float, raw)?;
        }
        Integers(_) | Decimals(_) | Xor(_) => {
            decode_words(r, coding, n, scratch)?;
            out.clear();
            out.extend(scratch.words.iter().map(|word| f64::from_bits(order.convert(*word))));
        }
    }
    Ok(true)
}

/// Decodes numbers stored as text, as [`decode_floats`] does floats. Non-numeric text becomes `None`.
pub(crate) fn decode_texts(
    r: &mut Reader<'_>,
    coding: Coding,
    n: usize,
    scratch: &mut DecodeScratch,
    out: &mut Vec<Option<Number>>,
) -> Result<bool, Malformed> {
    if coding == Text {
        text::decode_numbers(r, n, &mut scratch.numbers, out)?;
    }
    Ok(coding == Text)
}

/// Decodes 8-byte integers, as [`decode_floats`] does floats.
pub(crate) fn decode_integers(
    r: &mut Reader<'_>,
    coding: Coding,
    n: usize,
    order: ByteOrder,
    scratch: &mut DecodeScratch,
    out: &mut Vec<i64>,
) -> Result<bool, Malformed> {
    match coding {
        Plain | Dictionary | Narrow | Text => return Ok(false),
        Integers(written) if written == order => ints::decode(r, n, out)?,
        Integers(_) | Decimals(_) | Xor(_) => {
            decode_words(r, coding, n, scratch)?;
            out.clear();
            out.extend(scratch.words.iter().map(|word| order.convert(*word) as i64));
        }
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn round_trip(values: &[Vec<u8>]) -> (Coding, usize) {
        let mut arena = Arena::default();
        let inline_values: Vec<InlineValue> = values.iter().map(|v| arena.store(v)).collect();
        let mut out = Vec::new();
        let coding = encode(&mut out, &inline_values, &arena, &mut Scratch::default());
        let (mut back, mut scratch) = (Vec::new(), DecodeScratch::default());
        let mut r = Reader::new(&out);
        decode(&mut r, coding, inline_values.len(), &mut arena, &mut back, &mut scratch).unwrap();
        assert!(r.is_empty());
        for (value, slot) in values.iter().zip(&back) {
            slot.with_bytes(&arena, |bytes| assert_eq!(bytes, value));
        }
        assert_eq!(back.len(), values.len());
        (coding, out.len())
    }

    fn coding(values: impl Iterator<Item = Vec<u8>>) -> Coding {
        round_trip(&values.collect::<Vec<_>>()).0
    }

    #[test]
    fn typed_values_take_a_fraction_of_their_stored_size() {
        use tidemark_base::Value;
        let bits_per_value = |value: fn(i32) -> Value| {
            let values: Vec<Vec<u8>> = (0..1_000).map(|i| value(i).with_stored(<[u8]>::to_vec)).collect();
            round_trip(&values).1 * 8 / values.len()
        };
        assert!(bits_per_value(|i| (f64::from(i * 7919 % 40 - 20) / 10.0).into()) <= 12);
        assert!(bits_per_value(|i| (i * 1_000 + i * 7919 % 40 - 5_000).into()) <= 12);
        assert!(bits_per_value(|i| (i * 7919 % 40 < 9).into()) <= 3);
    }

    #[test]
    fn the_coding_matches_the_value_type() {
        let reading = |i: u32| f64::from(200 + i * 7919 % 40) / 10.0;
        let wild = |i: u32| f64::from(200 + i).sqrt() * 1e-9;
        assert_eq!(coding((0..100).map(|i| reading(i).to_be_bytes().into())), Decimals(Big));
        assert_eq!(
            coding((0..100).map(|i| reading(i).to_le_bytes().into())),
            Decimals(Little)
        );
        assert_eq!(coding((0..900).map(|i| wild(i).to_le_bytes().into())), Xor(Little));
        assert_eq!(coding((0..100i64).map(|i| (i * i).to_be_bytes().into())), Integers(Big));
        assert_eq!(
            coding((0..100i64).map(|i| (i * i - 99).to_le_bytes().into())),
            Integers(Little)
        );
        assert_eq!(coding((0..100i32).map(|i| (i * i - 99).to_le_bytes().into())), Narrow);
        assert_eq!(coding((0..100).map(|i| reading(i).to_string().into())), Text);
        assert_eq!(coding((0..100).map(|i| ["open", "closed"][i % 2].into())), Dictionary);
        assert_eq!(coding((0..100u8).map(|i| vec![i; usize::from(i)])), Plain);
        assert_eq!(coding((0..0).map(|_| vec![])), Plain);
    }

    proptest! {
        #[test]
        fn any_values(values in proptest::collection::vec(prop_oneof![
            proptest::collection::vec(any::<u8>(), 0..12),
            any::<f64>().prop_map(|f| f.to_be_bytes().to_vec()),
            "[0-9]{1,3}".prop_map(String::into_bytes),
        ], 0..60)) {
            round_trip(&values);
        }

        #[test]
        fn any_width(width in 1usize..9, bytes in proptest::collection::vec(any::<u8>(), 0..400)) {
            round_trip(&bytes.chunks_exact(width).map(<[u8]>::to_vec).collect::<Vec<_>>());
        }

        #[test]
        fn arbitrary_bytes_never_panic(
            bytes in proptest::collection::vec(any::<u8>(), 0..80), n in 0usize..300, c in 0u8..10,
        ) {
            let coding = Coding::from_number(c).unwrap();
            let mut scratch = DecodeScratch::default();
            let _ = decode(&mut Reader::new(&bytes), coding, n, &mut Arena::default(), &mut Vec::new(), &mut scratch);
            let _ = decode_floats(&mut Reader::new(&bytes), coding, n, Big, &mut scratch, &mut Vec::new());
            let _ = decode_texts(&mut Reader::new(&bytes), coding, n, &mut scratch, &mut Vec::new());
            let _ = decode_integers(&mut Reader::new(&bytes), coding, n, Little, &mut scratch, &mut Vec::new());
        }
    }
}
