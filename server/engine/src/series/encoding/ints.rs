//! Integer sequence encoding: a predictor, plus its residuals in bit-packed or Rice-coded chunks.
//!
//! ```text
//! ints   := kind u8 | parameters | chunk*           the caller knows the count; an empty sequence has no bytes
//! kind   := 0 level    median zz                    residual = x - median
//!         | 1 delta    first zz | step zz           residual = x - previous - step
//!         | 2 delta²   first zz | step zz           residual = x - previous - previous step
//!         | 3 line     start zz | slope zz          residual = x - start - (i * slope >> 16)
//!         | + 8        unit varint | base zz | ...  x = base + unit * y, and the kind then encodes y
//! chunk  := form u8 | bits, padded to a byte        128 zigzag residuals; the last chunk may be shorter
//! form   := w in 0..=64                             each residual in w bits
//!         | 65 + k, k in 0..=32                     Rice: q ones, a zero, k bits, where q = residual >> k;
//!                                                   24 ones are an escape, followed by 64 bits
//! zz     := zigzag varint
//! ```
//! Arithmetic wraps at 64 bits, so every sequence can be encoded. With delta the first value is a parameter and has no
//! residual; with delta² the second has none either.
//!
//! *Unit* suits clocks with millisecond, second or minute resolution and counters of pages. *Line* suits a clock with
//! jitter, which deltas would count twice. For bell-shaped residuals Rice coding is within 0.1 bit of the entropy,
//! whereas a fixed width wastes most of a bit. For uniform noise the reverse holds.

use super::bits::{BitWriter, bits_of, field, mask, unzigzag, window, zigzag};
use crate::series::limits::POINTS_MAX;
use tidemark_base::codec::{Malformed, Reader, put_varint};

/// Residuals per chunk.
const CHUNK: usize = 128;
/// The flag in the kind byte that indicates a unit.
const UNIT: u8 = 8;
const RICE: u8 = 65;
const RICE_BITS_MAX: u32 = 32;
/// This many ones are the escape for a raw 64-bit residual.
const RICE_ONES_MAX: u32 = 24;
/// The bits that [`window`] guarantees: enough for any Rice code but the escape.
const WINDOW_BITS: u32 = 57;
/// The bits per value that a more complex predictor must save. Simpler ones decode faster, and the sample is no more
/// precise than this.
const GAIN_BITS: f32 = 0.06;
/// The sample size for choosing a predictor. Longer sequences are sampled in three equal stretches.
const SAMPLE: usize = 60;
/// Shorter sequences are too short to repay the search for a line or for second differences.
const TREND_VALUES_MIN: usize = 12;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Level,
    Delta,
    Delta2,
    Line,
}

/// The chosen predictor and its parameters.
#[derive(Clone, Copy, Debug)]
struct Plan {
    kind: Kind,
    /// The intercept for a line, otherwise the first value.
    first: i64,
    /// The median, step or slope.
    parameter: i64,
    /// Estimated bits per value, including the amortised parameters.
    bits: f32,
}

/// Chooses the predictor from a sample, deterministically.
fn plan(xs: &[i64]) -> Plan {
    let share = |number: i64| (bits_of(zigzag(number)).div_ceil(7).max(1) * 8) as f32 / xs.len() as f32;
    let first = xs.first().copied().unwrap_or(0);
    let mut sample = Sample::new();
    let (center, level_bits) = sample.take(xs.len(), 0, |i| xs[i]).fit();
    let mut best = Plan {
        kind: Kind::Level,
        first,
        parameter: center,
        bits: level_bits + share(center),
    };
    // No other predictor can make up for its second parameter.
    if xs.len() < 2 || best.bits <= share(first) + share(0) {
        return best;
    }
    let mut consider = |kind, first, parameter, bits| {
        let bits = bits + share(parameter) + share(first);
        let is_better = bits + GAIN_BITS < best.bits;
        if is_better {
            best = Plan {
                kind,
                first,
                parameter,
                bits,
            };
        }
        is_better
    };
    let delta = |i: usize| xs[i].wrapping_sub(xs[i - 1]);
    let (step, bits) = sample.take(xs.len(), 1, delta).fit();
    let follows_previous = consider(Kind::Delta, first, step, bits);
    if xs.len() < TREND_VALUES_MIN {
        return best;
    }
    if follows_previous {
        let bits = sample
            .take(xs.len(), 2, |i| delta(i).wrapping_sub(delta(i - 1)))
            .cost(0);
        consider(Kind::Delta2, first, delta(1), bits);
    }
    // A rise within the noise would only win by the luck of the sample.
    let rises = |slope: &i64| bits_of(on_line(0, *slope, xs.len()).unsigned_abs()) as f32 > level_bits + 1.0;
    if let Some(slope) = slope(xs, &mut sample).filter(rises) {
        let (start, bits) = sample
            .take(xs.len(), 0, |i| xs[i].wrapping_sub(on_line(0, slope, i)))
            .fit();
        consider(Kind::Line, start, slope, bits);
    }
    best
}

/// The slope times 2^16, estimated from the medians of both ends; `None` if it is too steep.
fn slope(xs: &[i64], sample: &mut Sample) -> Option<i64> {
    let end = (xs.len() / 3).clamp(1, SAMPLE / 3);
    let mut center = |from: usize| sample.take(end, 0, |i| xs[from + i]).median();
    let last_start = xs.len() - end;
    let span = center(last_start)
        .checked_sub(center(0))
        .filter(|span| span.unsigned_abs() < 1 << 46)?;
    Some((span << 16) / last_start as i64)
}

/// Estimates the encoded bits per value.
pub(crate) fn bits_estimate(xs: &[i64]) -> f32 {
    plan(xs).bits
}

/// The greatest common divisor of the distances from the first value; 1 if there is none or it overflows.
fn unit(xs: &[i64]) -> i64 {
    let Some((first, rest)) = xs.split_first() else {
        return 1;
    };
    let mut unit = 0u64;
    for x in rest {
        let Some(distance) = x.checked_sub(*first) else {
            return 1;
        };
        let (mut a, mut b) = (distance.unsigned_abs(), unit);
        while b != 0 {
            (a, b) = (b, a % b);
        }
        unit = a;
        if unit == 1 {
            return 1;
        }
    }
    i64::try_from(unit).unwrap_or(1).max(1)
}

fn on_line(start: i64, slope: i64, i: usize) -> i64 {
    start.wrapping_add(slope.wrapping_mul(i as i64) >> 16)
}

/// Some terms of a sequence.
struct Sample {
    terms: [i64; SAMPLE],
    len: usize,
}

impl Sample {
    fn new() -> Sample {
        Sample {
            terms: [0; SAMPLE],
            len: 0,
        }
    }

    /// Samples the terms with the indexes `from..n`.
    #[inline]
    fn take(&mut self, n: usize, from: usize, term: impl Fn(usize) -> i64) -> &Sample {
        let third = SAMPLE / 3;
        let stretches = if n <= SAMPLE {
            [from..n, 0..0, 0..0]
        } else {
            [from..third, n / 2..n / 2 + third, n - third..n]
        };
        self.len = 0;
        for stretch in stretches {
            let slots = &mut self.terms[self.len..self.len + stretch.len()];
            self.len += slots.len();
            slots.iter_mut().zip(stretch).for_each(|(slot, i)| *slot = term(i));
        }
        self
    }

    /// Approximates the median by repeated medians of three (the remedian). Exact selection mispredicts so many
    /// branches that it took half of the time to encode a short column.
    fn median(&self) -> i64 {
        let (mut terms, mut n) = (self.terms, self.len);
        while n > 5 {
            n /= 3;
            for at in 0..n {
                let (a, b, c) = (terms[at], terms[at + n], terms[at + 2 * n]);
                terms[at] = a.min(b).max(a.max(b).min(c));
            }
        }
        for last in 1..n {
            for at in (0..last).rev() {
                let (a, b) = (terms[at], terms[at + 1]);
                (terms[at], terms[at + 1]) = (a.min(b), a.max(b));
            }
        }
        if n == 0 { 0 } else { terms[n / 2] }
    }

    /// The average bits per distance from `center`, approximating a Rice code.
    fn cost(&self, center: i64) -> f32 {
        let distances = self.terms[..self.len]
            .iter()
            .map(|term| zigzag(term.wrapping_sub(center)));
        // Only signed integers convert in one instruction, and only those of 32 bits several at a time.
        let bits: u32 = if distances.clone().fold(0, |all, distance| all | distance) <= i32::MAX as u64 {
            distances.map(|distance| log2(distance as i32 as f32)).sum()
        } else {
            distances
                .map(|distance| log2(distance.min(i64::MAX as u64) as i64 as f32))
                .sum()
        };
        bits as f32 / (self.len.max(1) << LOG2_SHIFT) as f32
    }

    /// The median and its cost.
    fn fit(&self) -> (i64, f32) {
        let median = self.median();
        (median, self.cost(median))
    }
}

/// The number of fractional bits in the result of [`log2`].
const LOG2_SHIFT: u32 = 8;

/// Approximates log2(x + 1) in units of 1/256, linearly between powers of two, from a float's exponent and mantissa.
fn log2(x: f32) -> u32 {
    let float = x + 1.0;
    (float.to_bits() - 1f32.to_bits()) >> (23 - LOG2_SHIFT)
}

/// Appends an encoded sequence.
pub(crate) fn encode(out: &mut Vec<u8>, xs: &[i64]) {
    let Some(&base) = xs.first() else {
        return;
    };
    match constant_step(xs) {
        Some(0) => return encode_constant(out, base, xs.len()),
        Some(step) => {
            out.push(Kind::Delta as u8);
            put_varint(out, zigzag(base));
            put_varint(out, zigzag(step));
            return out.resize(out.len() + (xs.len() - 1).div_ceil(CHUNK), 0);
        }
        None => {}
    }
    match unit(xs) {
        1 => encode_as(out, xs, 0, &[]),
        unit => {
            let mut head = Vec::with_capacity(20);
            put_varint(&mut head, unit as u64);
            put_varint(&mut head, zigzag(base));
            let scaled: Vec<i64> = xs.iter().map(|x| (x - base) / unit).collect();
            encode_as(out, &scaled, UNIT, &head);
        }
    }
}

/// Appends a sequence of `n` equal values.
pub(crate) fn encode_constant(out: &mut Vec<u8>, value: i64, n: usize) {
    if n > 0 {
        out.push(Kind::Level as u8);
        put_varint(out, zigzag(value));
        out.resize(out.len() + n.div_ceil(CHUNK), 0);
    }
}

/// The constant step between values, as in a clock without jitter. Three values may be smaller in another form.
fn constant_step(xs: &[i64]) -> Option<i64> {
    let [first, second, _, _, ..] = xs else { return None };
    let step = second.wrapping_sub(*first);
    let mut pairs = xs.windows(2);
    pairs.all(|pair| pair[1].wrapping_sub(pair[0]) == step).then_some(step)
}

fn encode_as(out: &mut Vec<u8>, xs: &[i64], flags: u8, head: &[u8]) {
    let Plan {
        kind,
        first,
        parameter: p,
        ..
    } = plan(xs);
    out.push(kind as u8 | flags);
    out.extend_from_slice(head);
    if kind != Kind::Level {
        put_varint(out, zigzag(first));
    }
    put_varint(out, zigzag(p));
    match kind {
        Kind::Level => chunks(out, xs, 0, |i| xs[i].wrapping_sub(p)),
        Kind::Delta => chunks(out, xs, 1, |i| xs[i].wrapping_sub(xs[i - 1]).wrapping_sub(p)),
        Kind::Delta2 => {
            let delta = |i: usize| xs[i].wrapping_sub(xs[i - 1]);
            chunks(out, xs, 2, |i| delta(i).wrapping_sub(delta(i - 1)));
        }
        Kind::Line => chunks(out, xs, 0, |i| xs[i].wrapping_sub(on_line(first, p, i))),
    }
}

fn chunks(out: &mut Vec<u8>, xs: &[i64], from: usize, residual: impl Fn(usize) -> i64) {
    let mut chunk = [0u64; CHUNK];
    let mut at = from;
    while at < xs.len() {
        let n = CHUNK.min(xs.len() - at);
        for (offset, slot) in chunk[..n].iter_mut().enumerate() {
            *slot = zigzag(residual(at + offset));
        }
        encode_chunk(out, &chunk[..n]);
        at += n;
    }
}

fn encode_chunk(out: &mut Vec<u8>, residuals: &[u64]) {
    let all = residuals.iter().fold(0, |all, residual| all | residual);
    let width = bits_of(all);
    let sum: u32 = residuals.iter().map(|residual| bits_of(*residual)).sum();
    let center = (sum / residuals.len() as u32).min(RICE_BITS_MAX);
    let (mut best, mut form) = (u64::from(width) * residuals.len() as u64, width as u8);
    for k in center.saturating_sub(1)..=center {
        let bits = rice_bits(residuals, k);
        if bits < best {
            (best, form) = (bits, RICE + k as u8);
        }
    }
    out.push(form);
    let mut bits = BitWriter::new(out);
    if form < RICE {
        residuals.iter().for_each(|residual| bits.put(*residual, width));
    } else {
        let k = u32::from(form - RICE);
        for &residual in residuals {
            let ones = residual >> k;
            if ones >= u64::from(RICE_ONES_MAX) {
                bits.put(mask(RICE_ONES_MAX), RICE_ONES_MAX);
                bits.put(residual, 64);
            } else {
                let ones = ones as u32;
                bits.put(mask(ones) | (residual & mask(k)) << (ones + 1), ones + 1 + k);
            }
        }
    }
    bits.finish();
}

fn rice_bits(residuals: &[u64], k: u32) -> u64 {
    let escape = u64::from(RICE_ONES_MAX);
    residuals
        .iter()
        .map(|residual| {
            let ones = residual >> k;
            if ones >= escape {
                escape + 64
            } else {
                ones + 1 + u64::from(k)
            }
        })
        .sum()
}

/// Decodes a sequence of `n` values into `out`.
pub(crate) fn decode(r: &mut Reader<'_>, n: usize, out: &mut Vec<i64>) -> Result<(), Malformed> {
    debug_assert!(n <= POINTS_MAX, "the number of values was not checked");
    out.clear();
    if n == 0 {
        return Ok(());
    }
    let flags = r.u8()?;
    let kind = flags & !UNIT;
    if kind > Kind::Line as u8 {
        return Err(Malformed("unknown integer predictor"));
    }
    let unit = match flags & UNIT {
        0 => None,
        _ => Some((r.varint()? as i64, unzigzag(r.varint()?))),
    };
    let first = if kind > 0 { unzigzag(r.varint()?) } else { 0 };
    let p = unzigzag(r.varint()?);
    match kind {
        1 => out.push(first),
        2 => out.extend([first, first.wrapping_add(p)].iter().take(n)),
        _ => {}
    }
    if r.remaining() < (n - out.len()).div_ceil(CHUNK) {
        return Err(Malformed("truncated integer sequence"));
    }
    out.reserve(n);
    let mut ahead = *r;
    let forms = ahead.take((n - out.len()).div_ceil(CHUNK))?;
    if kind == Kind::Delta as u8 && unit.is_none() && forms.iter().all(|form| *form == 0) {
        out.extend((1..n as i64).map(|i| first.wrapping_add(p.wrapping_mul(i))));
        *r = ahead;
        return Ok(());
    }
    while out.len() < n {
        let residuals = CHUNK.min(n - out.len());
        decode_chunk(r, residuals, out)?;
    }
    restore(kind, first, p, out);
    if let Some((unit, base)) = unit {
        out.iter_mut()
            .for_each(|x| *x = x.wrapping_mul(unit).wrapping_add(base));
    }
    Ok(())
}

/// Converts residuals back to values in place.
fn restore(kind: u8, first: i64, p: i64, out: &mut [i64]) {
    match kind {
        0 => out.iter_mut().for_each(|x| *x = x.wrapping_add(p)),
        1 => {
            let mut last = out[0];
            for x in &mut out[1..] {
                last = last.wrapping_add(*x).wrapping_add(p);
                *x = last;
            }
        }
        2 if out.len() > 1 => {
            let (mut last, mut step) = (out[1], p);
            for x in &mut out[2..] {
                step = step.wrapping_add(*x);
                last = last.wrapping_add(step);
                *x = last;
            }
        }
        3 => {
            for (i, x) in out.iter_mut().enumerate() {
                *x = x.wrapping_add(on_line(first, p, i));
            }
        }
        _ => {}
    }
}

fn decode_chunk(r: &mut Reader<'_>, n: usize, out: &mut Vec<i64>) -> Result<(), Malformed> {
    let form = r.u8()?;
    let mut ahead = *r;
    let bytes = ahead.take(ahead.remaining())?;
    if form < RICE {
        let width = u32::from(form);
        r.take((n * width as usize).div_ceil(8))?;
        match width {
            0 => out.extend(std::iter::repeat_n(0, n)),
            1..=56 => out.extend((0..n).map(|i| unzigzag(window(bytes, i * width as usize) & mask(width)))),
            _ => out.extend((0..n).map(|i| unzigzag(field(bytes, i * width as usize, width)))),
        }
        return Ok(());
    }
    let k = u32::from(form - RICE);
    if k > RICE_BITS_MAX {
        return Err(Malformed("unknown chunk form"));
    }
    let (low, mut at) = (mask(k), 0usize);
    // One load serves several codes, which keeps it out of the chain of dependent instructions.
    let (mut word, mut loaded) = (0u64, 0);
    let from = out.len();
    out.resize(from + n, 0);
    for slot in &mut out[from..] {
        if loaded <= RICE_ONES_MAX + k {
            (word, loaded) = (window(bytes, at), WINDOW_BITS);
        }
        let ones = (!word | 1 << RICE_ONES_MAX).trailing_zeros();
        *slot = unzigzag(if ones < RICE_ONES_MAX {
            let (residual, bits) = (u64::from(ones) << k | (word >> (ones + 1) & low), ones + 1 + k);
            (word, loaded, at) = (word >> bits, loaded - bits, at + bits as usize);
            residual
        } else {
            (loaded, at) = (0, at + RICE_ONES_MAX as usize + 64);
            field(bytes, at - 64, 64)
        });
    }
    // Reads past the end returned zeros. This detects the truncation.
    r.take(at.div_ceil(8)).map(|_| ())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn round_trip(xs: &[i64]) -> Vec<u8> {
        let mut out = Vec::new();
        encode(&mut out, xs);
        let mut r = Reader::new(&out);
        let mut back = Vec::new();
        decode(&mut r, xs.len(), &mut back).unwrap();
        assert_eq!(back, xs);
        assert!(r.is_empty());
        out
    }

    #[test]
    fn each_kind_is_chosen_where_it_is_best() {
        // Deterministic pseudo-random noise.
        let mut state = 1u32;
        let mut noise = |_: i64| {
            state = state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
            i64::from(state >> 16) % 50
        };
        let line: Vec<i64> = (0..5_000).map(|i| 7 + i * 1_000 + noise(i)).collect();
        assert_eq!(round_trip(&line)[0], Kind::Line as u8);
        let mut sum = 0;
        let walk: Vec<i64> = (0..500)
            .map(|i| {
                sum += noise(i) - 24;
                sum
            })
            .collect();
        assert_eq!(round_trip(&walk)[0], Kind::Delta as u8);
        let square: Vec<i64> = (0..500).map(|i| i * i).collect();
        assert_eq!(round_trip(&square)[0], Kind::Delta2 as u8);
        let minutes: Vec<i64> = line.iter().map(|x| x * 60_000_000).collect();
        assert_eq!(round_trip(&minutes)[0], Kind::Line as u8 | UNIT);
        assert!(round_trip(&minutes).len() <= round_trip(&line).len() + 12);
        let level: Vec<i64> = (0..500).map(|i| 100 + noise(i)).collect();
        assert_eq!(round_trip(&level)[0], Kind::Level as u8);
    }

    #[test]
    fn regular_sequences_need_only_a_few_bytes() {
        let clock: Vec<i64> = (0..1_000).map(|i| 1_700_000_000_000_000 + i * 10_000_000).collect();
        assert!(round_trip(&clock).len() < 24);
        assert!(round_trip(&[5; 1_000]).len() < 12);
    }

    #[test]
    fn golden() {
        let mut out = Vec::new();
        encode(&mut out, &[100, 103, 106, 110, 112]);
        // Delta, first 100, step 3; a chunk of Rice codes with k = 0: 0, 0, 1, -1 in zigzag form 0, 0, 2, 1
        assert_eq!(out, [1, 200, 1, 6, 65, 0b0010_1100]);
    }

    proptest! {
        #[test]
        fn any_numbers(xs in proptest::collection::vec(any::<i64>(), 0..300)) {
            round_trip(&xs);
        }

        #[test]
        fn any_unit(
            xs in proptest::collection::vec(-9i64..9, 0..300), unit in 1i64..i64::MAX / 20, base in any::<i64>(),
        ) {
            round_trip(&xs.iter().map(|x| base.wrapping_add(x * unit)).collect::<Vec<_>>());
        }

        #[test]
        fn small_numbers_with_outliers(xs in proptest::collection::vec(
            prop_oneof![9 => -20i64..20, 1 => any::<i64>()], 0..400)) {
            round_trip(&xs);
        }

        #[test]
        fn arbitrary_bytes_never_panic(bytes in proptest::collection::vec(any::<u8>(), 0..80), n in 0usize..300) {
            let mut out = Vec::new();
            let _ = decode(&mut Reader::new(&bytes), n, &mut out);
            prop_assert!(out.capacity() <= 1_024);
        }
    }
}
