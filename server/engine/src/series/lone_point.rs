//! The sealed form of a time block that has only one point, as every row of a table with a row per reading does.
//!
//! ```text
//! lone := 0x04 | shape slice | digits u8 | form u8 per value of 8 bytes | epoch varint | region varint
//!         | flags u8 | [time >> 24 zz, without an origin] | [commit ms >> 16 varint, if backfilled]
//!         | (number >> 8 zz)* | (time, less its origin, zz | low 3 bytes of time)
//!         | (low 2 bytes of commit ms, if backfilled | commit ms, less the timestamp's, zz)
//!         | logical varint | low byte of each number | the other values
//! flags := time unit (0 microseconds, 1 milliseconds) | origin << 1 (0 none, else see `origins`) | backfilled << 4
//! form  := 0 other | 1 a float, which is number / 10^digits | 2 an integer          big endian
//! ```
//! A block of one point has nothing to compress, but its neighbours in the file resemble it. So the bytes that rarely
//! differ between readings come first, where zstd finds them as one match, and those that always differ come last. For
//! example, 21.5 and 21.7 are the numbers 215 and 217, and differ only in their low byte.
//!
//! The time is stored only once where possible. A row key often ends with it, and then serves as its origin. A commit
//! is close to its timestamp, unless the point was backfilled; then it is close to the commits of its neighbours.
//!
//! Only RocksDB holds this form. Readers get a raw [point](super::point).

use super::block::{for_each_segment, is_block};
use super::encoding::bits::{unzigzag, zigzag};
use super::joined::is_points;
use super::limits::{QUALIFIER_BYTES_MAX, VALUE_BYTES_MAX};
use super::point::{POINT, Point, PointBuilder, Points};
use super::record_key::PARTITION_PREFIX_BYTES;
use super::transfer::BlockReader;
use crate::key::last_word;
use tidemark_base::codec::{Malformed, Reader, put_slice, put_varint};
use tidemark_base::{CommitTs, Hlc, RegionId};

const LONE: u8 = 4;
const POWERS: [f64; 7] = [1e0, 1e1, 1e2, 1e3, 1e4, 1e5, 1e6];
/// A larger number would take about as many bytes as its value.
const NUMBER_MAX: u64 = 1 << 48;
const TIME_UNITS_MICROS: [i64; 2] = [1, 1_000];
const LOW_TIME_BYTES: usize = 3;
const LOW_COMMIT_BYTES: usize = 2;
/// A distance below this takes at most as many bytes as the low bytes of a time.
const NEAR_MAX: u64 = 1 << 20;
const ORIGIN_BITS: u8 = 0b1110;
const BACKFILLED: u8 = 0b1_0000;

const OTHER: u8 = 0;
const DECIMAL: u8 = 1;
const INTEGER: u8 = 2;

/// True if a sealed part has this form.
pub(crate) fn is_lone(part: &[u8]) -> bool {
    part.first() == Some(&LONE)
}

/// Converts sealed parts to the form in which they are stored. Reuse it to avoid reallocating its buffers.
#[derive(Default)]
pub(crate) struct Packer {
    reader: BlockReader,
    forms: Vec<u8>,
    numbers: Vec<i64>,
    others: Vec<u8>,
    out: Vec<u8>,
}

impl Packer {
    /// The stored form of a block or of raw points: itself, unless it has only one point. `key` is its block key, at
    /// least up to the end of the row.
    pub(crate) fn pack<'a>(&'a mut self, key: &[u8], part: &'a [u8]) -> Result<&'a [u8], Malformed> {
        if is_points(part) {
            let points = Points::parse(part)?;
            if points.len() == 1 {
                return self.pack_point(key, points);
            }
        } else if is_block(part) && has_one_point(part)? {
            let mut builder = None;
            self.reader.for_each_cell(part, |qualifier, point, value| {
                let new = || PointBuilder::new(point.timestamp, point.commit_ts);
                builder.get_or_insert_with(new).push(qualifier, value);
            })?;
            if let Some(builder) = builder {
                return self.pack_point(key, Points::parse(&builder.finish())?);
            }
        }
        Ok(part)
    }

    fn pack_point(&mut self, key: &[u8], points: Points<'_>) -> Result<&[u8], Malformed> {
        let digits = self.split_values(points)?;
        let Point { timestamp, commit_ts } = points.iter().next().ok_or(Malformed("no point"))?.point();
        let unit = usize::from(timestamp % TIME_UNITS_MICROS[1] == 0);
        let time = timestamp / TIME_UNITS_MICROS[unit];
        let origins = origins(key);
        let origin = origins.iter().position(|origin| origin.abs_diff(time) < NEAR_MAX);
        let delay_ms = commit_ts.ms() as i64 - timestamp / 1_000;
        let is_backfilled = delay_ms.unsigned_abs() >= NEAR_MAX;
        let out = &mut self.out;
        out.clear();
        out.push(LONE);
        put_slice(out, points.shape);
        out.push(digits as u8);
        out.extend_from_slice(&self.forms);
        put_varint(out, commit_ts.epoch.into());
        put_varint(out, commit_ts.region.0.into());
        out.push(unit as u8 | origin.map_or(0, |at| at as u8 + 1) << 1 | if is_backfilled { BACKFILLED } else { 0 });
        if origin.is_none() {
            put_varint(out, zigzag(time >> (8 * LOW_TIME_BYTES)));
        }
        if is_backfilled {
            put_varint(out, commit_ts.ms() >> (8 * LOW_COMMIT_BYTES));
        }
        for number in &self.numbers {
            put_varint(out, zigzag(number >> 8));
        }
        match origin {
            Some(at) => put_varint(out, zigzag(time - origins[at])),
            None => out.extend_from_slice(&time.to_be_bytes()[8 - LOW_TIME_BYTES..]),
        }
        if is_backfilled {
            out.extend_from_slice(&commit_ts.ms().to_be_bytes()[8 - LOW_COMMIT_BYTES..]);
        } else {
            put_varint(out, zigzag(delay_ms));
        }
        put_varint(out, commit_ts.hlc.logical().into());
        out.extend(self.numbers.iter().map(|number| *number as u8));
        out.extend_from_slice(&self.others);
        Ok(out)
    }

    /// Divides the values into numbers and others. Returns the digits, which all floats share so that a reading of 21.0
    /// does not change the leading bytes.
    fn split_values(&mut self, points: Points<'_>) -> Result<usize, Malformed> {
        let values = || {
            points
                .columns()
                .map(|column| column.map(|(_, value)| &points.body[value]))
        };
        let mut digits = 0;
        for value in values() {
            if let Ok(word) = value?.try_into() {
                let fitting = (digits..POWERS.len()).find(|digits| decimal(word, *digits).is_some());
                digits = fitting.unwrap_or(digits);
            }
        }
        self.forms.clear();
        self.numbers.clear();
        self.others.clear();
        for value in values() {
            let value = value?;
            let Ok(word) = value.try_into() else {
                self.others.extend_from_slice(value);
                continue;
            };
            let integer = i64::from_be_bytes(word);
            if let Some(number) = decimal(word, digits) {
                self.forms.push(DECIMAL);
                self.numbers.push(number);
            } else if integer.unsigned_abs() < NUMBER_MAX {
                self.forms.push(INTEGER);
                self.numbers.push(integer);
            } else {
                self.forms.push(OTHER);
                self.others.extend_from_slice(value);
            }
        }
        Ok(digits)
    }
}

/// The times that the row of a block key may end with: a `long` in the unit of the time, `Long.MAX_VALUE` less that, an
/// `int` in seconds, and `Integer.MAX_VALUE` less that.
fn origins(key: &[u8]) -> [i64; 4] {
    let long = last_word(key.get(PARTITION_PREFIX_BYTES..).unwrap_or_default()).cast_signed();
    let int = i64::from(long as u32);
    [
        long,
        i64::MAX.wrapping_sub(long),
        int * 1_000,
        (i64::from(i32::MAX) - int) * 1_000,
    ]
}

fn has_one_point(block: &[u8]) -> Result<bool, Malformed> {
    // The count of the first segment rules out most blocks, without computing their checksum.
    let mut r = Reader::new(&block[1..]);
    if r.varint().and_then(|_length| r.varint())? != 1 {
        return Ok(false);
    }
    let mut segments = 0;
    for_each_segment(block, |_| {
        segments += 1;
        Ok(())
    })?;
    Ok(segments == 1)
}

/// The number that gives exactly these bytes.
fn decimal(word: [u8; 8], digits: usize) -> Option<i64> {
    let number = (f64::from_be_bytes(word) * POWERS[digits]).round() as i64;
    (number.unsigned_abs() < NUMBER_MAX && float(number, POWERS[digits]) == word).then_some(number)
}

fn float(number: i64, power: f64) -> [u8; 8] {
    (number as f64 / power).to_be_bytes()
}

/// Replaces `out` with the raw point of a part that [is lone](is_lone).
pub(crate) fn unpack(key: &[u8], part: &[u8], out: &mut Vec<u8>) -> Result<(), Malformed> {
    const MALFORMED: Malformed = Malformed("malformed lone point");
    let mut r = Reader::new(part);
    r.u8()?;
    let shape = r.slice(part.len(), "shape too long")?;
    let (mut words, mut values_bytes) = (0, 0);
    for_each_length(shape, |length| {
        words += usize::from(length == 8);
        values_bytes += length;
        Ok(())
    })?;
    let power = *POWERS.get(usize::from(r.u8()?)).ok_or(MALFORMED)?;
    let forms = r.take(words)?;
    let epoch = u32::try_from(r.varint()?).map_err(|_| MALFORMED)?;
    let region = RegionId(u16::try_from(r.varint()?).map_err(|_| MALFORMED)?);
    let flags = r.u8()?;
    let unit = *TIME_UNITS_MICROS
        .get(usize::from(flags & !(ORIGIN_BITS | BACKFILLED)))
        .ok_or(MALFORMED)?;
    let origin = usize::from((flags & ORIGIN_BITS) >> 1).checked_sub(1);
    let high_time = if origin.is_none() { unzigzag(r.varint()?) } else { 0 };
    let high_commit = if flags & BACKFILLED == 0 {
        None
    } else {
        Some(r.varint()?.cast_signed())
    };
    let numbers = forms.iter().filter(|form| **form != OTHER).count();
    let mut highs = Reader::new(&part[r.position()..]);
    (0..numbers).try_for_each(|_| r.varint().map(drop))?;
    let time = match origin {
        Some(at) => unzigzag(r.varint()?).wrapping_add(*origins(key).get(at).ok_or(MALFORMED)?),
        None => with_low_bytes(high_time, r.take(LOW_TIME_BYTES)?),
    };
    let timestamp = time.wrapping_mul(unit);
    let ms = match high_commit {
        Some(high) => with_low_bytes(high, r.take(LOW_COMMIT_BYTES)?),
        None => unzigzag(r.varint()?).wrapping_add(timestamp / 1_000),
    };
    let hlc = Hlc(ms.cast_unsigned() << u16::BITS | r.varint()?);
    let mut lows = Reader::new(r.take(numbers)?);

    let times = [&timestamp.to_le_bytes()[..], &CommitTs { epoch, hlc, region }.encode()];
    out.clear();
    out.push(POINT);
    put_varint(out, (times[0].len() + times[1].len() + values_bytes) as u64);
    put_slice(out, shape);
    times.iter().for_each(|bytes| out.extend_from_slice(bytes));
    let mut forms = Reader::new(forms);
    for_each_length(shape, |length| {
        let form = if length == 8 { forms.u8()? } else { OTHER };
        let mut number = || Ok::<_, Malformed>(unzigzag(highs.varint()?) << 8 | i64::from(lows.u8()?));
        match form {
            OTHER => out.extend_from_slice(r.take(length)?),
            DECIMAL => out.extend_from_slice(&float(number()?, power)),
            INTEGER => out.extend_from_slice(&number()?.to_be_bytes()),
            _ => return Err(MALFORMED),
        }
        Ok(())
    })?;
    if r.is_empty() { Ok(()) } else { Err(MALFORMED) }
}

fn with_low_bytes(high: i64, low: &[u8]) -> i64 {
    low.iter().fold(high, |number, byte| number << 8 | i64::from(*byte))
}

/// Calls `each` with the length of every value of a shape.
fn for_each_length(shape: &[u8], mut each: impl FnMut(usize) -> Result<(), Malformed>) -> Result<(), Malformed> {
    let mut r = Reader::new(shape);
    while !r.is_empty() {
        r.slice(QUALIFIER_BYTES_MAX, "qualifier too long")?;
        each(r.length(VALUE_BYTES_MAX, "value too long")?)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::series::Merger;
    use proptest::prelude::*;

    fn raw(timestamp: i64, hlc: u64, values: &[Vec<u8>]) -> Vec<u8> {
        let (epoch, hlc, region) = (0, Hlc(hlc), RegionId(1));
        let mut point = PointBuilder::new(timestamp, CommitTs { epoch, hlc, region });
        (b'a'..)
            .zip(values)
            .for_each(|(name, value)| point.push(&[name], value));
        point.finish()
    }

    fn key(row: &[u8]) -> Vec<u8> {
        [&[0; PARTITION_PREFIX_BYTES][..], &crate::key::row_prefix(row), &[9; 20]].concat()
    }

    #[test]
    fn a_time_that_ends_the_row_key_takes_one_byte() {
        let (seconds, ms) = (1_700_000_000, 1_700_000_000_000);
        let point = raw(ms * 1_000, (ms as u64) << 16, &[vec![7]]);
        let stored_bytes = |end: &[u8]| {
            Packer::default()
                .pack(&key(&[b"pump", end].concat()), &point)
                .unwrap()
                .len()
        };
        let (longs, ints) = ([ms, i64::MAX - ms], [seconds, i32::MAX - seconds]);
        assert_eq!(stored_bytes(b""), 18);
        assert_eq!(longs.map(|end| stored_bytes(&end.to_be_bytes())), [13; 2]);
        assert_eq!(ints.map(|end| stored_bytes(&end.to_be_bytes())), [13; 2]);
    }

    #[test]
    fn golden() {
        let values = [21.5f64.to_be_bytes().into(), 300i64.to_be_bytes().into(), b"on".into()];
        let leading = [4, 9, 1, b'a', 8, 1, b'b', 8, 1, b'c', 2, 1, 1, 2, 0, 1, 1, 0, 0, 2];
        let expected = [&leading[..], &[0, 0, 5, 4, 3, 215, 44], b"on"].concat();
        assert_eq!(
            Packer::default()
                .pack(&key(b"pump"), &raw(5_000, 7 << 16 | 3, &values))
                .unwrap(),
            expected
        );
    }

    fn values() -> impl Strategy<Value = Vec<u8>> {
        prop_oneof![
            (any::<i32>(), 0..9i32).prop_map(|(n, digits)| (f64::from(n) / 10f64.powi(digits)).to_be_bytes().to_vec()),
            (any::<i64>(), 0..64u32).prop_map(|(n, shift)| (n >> shift).to_be_bytes().to_vec()),
            prop_oneof![Just(-0.0), Just(f64::NAN), Just(f64::INFINITY)].prop_map(|n: f64| n.to_be_bytes().to_vec()),
            prop::collection::vec(any::<u8>(), 0..10),
        ]
    }

    proptest! {
        #[test]
        fn a_point_is_restored_bit_for_bit(
            timestamp in prop_oneof![any::<i64>(), any::<i32>().prop_map(|ms| i64::from(ms) * 1_000)],
            hlc in prop_oneof![any::<u64>(), 0..1u64 << 38],
            (origin, distance) in (0..4usize, -2_000_000..2_000_000i64),
            values in prop::collection::vec(values(), 1..12),
            damage: (prop::sample::Index, u8),
        ) {
            let (point, mut out) = (raw(timestamp, hlc, &values), Vec::new());
            let (ms, seconds) = (timestamp / 1_000 + distance, timestamp / 1_000_000);
            let ends = [timestamp.wrapping_add(distance), i64::MAX.wrapping_sub(ms), seconds, distance];
            let key = key(&ends[origin].to_be_bytes());
            for part in [Merger::new().merge([&point[..]]).unwrap(), point.clone()] {
                let mut lone = Packer::default().pack(&key, &part).unwrap().to_vec();
                prop_assert!(is_lone(&lone));
                unpack(&key, &lone, &mut out).unwrap();
                prop_assert_eq!(&out, &point);
                *damage.0.get_mut(&mut lone) = damage.1;
                let _must_not_panic = unpack(&key, &lone, &mut out);
            }
        }
    }
}
