//! Packed groups: the compact encoding of aggregation results. A group omits the names that it shares with the previous
//! one.
//!
//! ```text
//! packed groups := 'G' 0x01 | group*
//! group  := flags u8 (1 row, 2 family, 4 qualifier follows) | [row slice] | [family slice] | [qualifier slice]
//!           | bucket i64 | count varint | nan varint | non_numeric varint
//!           | sum value | [error f64, if the sum is a float] | min value | max value | first sample | last sample
//! sample := value | [timestamp i64, unless absent]
//! value  := 0 absent | 1 f64 | 2 i64 | 3 i128 | 4 UTF-8 slice
//! ```
//! Numbers are little endian. All names are empty before the first group.

use super::groups::GroupKey;
use super::stats::{Sample, SampleValue, Stats, Sum};
use super::table::Interner;
use crate::codec::{Malformed, Reader, put_slice, put_varint, same_name};
use crate::limits;
use crate::value::Number;
use bytes::Bytes;

const MAGIC: [u8; 2] = [b'G', 1];
const ROW: u8 = 1;
const FAMILY: u8 = 2;
const QUALIFIER: u8 = 4;
const ABSENT: u8 = 0;
const FLOAT: u8 = 1;
const INTEGER: u8 = 2;
const WIDE_INTEGER: u8 = 3;
const STRING: u8 = 4;
/// The size of a typical group, for preallocation.
const TYPICAL_BYTES: usize = 96;

/// Encodes groups. No groups give no bytes.
pub fn pack_groups(groups: &[(GroupKey, Stats)]) -> Bytes {
    if groups.is_empty() {
        return Bytes::new();
    }
    let mut out = Vec::with_capacity(groups.len() * TYPICAL_BYTES);
    out.extend_from_slice(&MAGIC);
    let mut previous: [&[u8]; 3] = [&[]; 3];
    for (key, stats) in groups {
        let names = [&key.row[..], key.family.as_bytes(), &key.qualifier[..]];
        let flags_at = out.len();
        out.push(0);
        for ((flag, name), previous) in [ROW, FAMILY, QUALIFIER].into_iter().zip(names).zip(previous) {
            if !same_name(name, previous) {
                out[flags_at] |= flag;
                put_slice(&mut out, name);
            }
        }
        previous = names;
        out.extend_from_slice(&key.bucket.to_le_bytes());
        put_stats(&mut out, stats);
    }
    out.into()
}

fn put_stats(out: &mut Vec<u8>, stats: &Stats) {
    for count in [stats.count, stats.nan, stats.non_numeric] {
        put_varint(out, count);
    }
    let sum = stats.sum.as_ref().map(Sum::parts);
    put_number(out, sum.map(|(sum, _)| sum));
    if let Some((Number::Float(_), error)) = sum {
        out.extend_from_slice(&error.to_le_bytes());
    }
    put_number(out, stats.min);
    put_number(out, stats.max);
    for sample in [&stats.first, &stats.last] {
        let Some(Sample { timestamp, value }) = sample else {
            out.push(ABSENT);
            continue;
        };
        match value {
            SampleValue::Number(number) => put_number(out, Some(*number)),
            SampleValue::String(text) => {
                out.push(STRING);
                put_slice(out, text.as_bytes());
            }
        }
        out.extend_from_slice(&timestamp.to_le_bytes());
    }
}

#[inline]
fn put_number(out: &mut Vec<u8>, number: Option<Number>) {
    match number {
        None => out.push(ABSENT),
        Some(Number::Float(float)) => {
            out.push(FLOAT);
            out.extend_from_slice(&float.to_le_bytes());
        }
        Some(Number::Integer(integer)) => match i64::try_from(integer) {
            Ok(narrow) => {
                out.push(INTEGER);
                out.extend_from_slice(&narrow.to_le_bytes());
            }
            Err(_) => {
                out.push(WIDE_INTEGER);
                out.extend_from_slice(&integer.to_le_bytes());
            }
        },
    }
}

/// Calls `each` for every packed group, in order. The groups do not refer to `bytes`.
pub fn unpack_groups(bytes: &[u8], mut each: impl FnMut(GroupKey, Stats)) -> Result<(), Malformed> {
    let mut r = Reader::new(bytes);
    if !r.is_empty() && r.array::<2>()? != MAGIC {
        return Err(Malformed("not packed groups of format 1"));
    }
    let (mut key, mut qualifiers) = (GroupKey::before(Bytes::new(), 0), Interner::default());
    while !r.is_empty() {
        read_key(&mut r, &mut key, &mut qualifiers)?;
        each(key.clone(), read_stats(&mut r)?);
    }
    Ok(())
}

fn read_key(r: &mut Reader<'_>, key: &mut GroupKey, qualifiers: &mut Interner) -> Result<(), Malformed> {
    let flags = r.u8()?;
    if flags & !(ROW | FAMILY | QUALIFIER) != 0 {
        return Err(Malformed("unknown group flags"));
    }
    if flags & ROW != 0 {
        key.row = Bytes::copy_from_slice(r.slice(limits::ROW_BYTES_MAX, "row key too long")?);
    }
    if flags & FAMILY != 0 {
        key.family = text(r.slice(limits::NAME_BYTES_MAX, "family name too long")?)?.into();
    }
    if flags & QUALIFIER != 0 {
        let number = qualifiers.intern(r.slice(limits::QUALIFIER_BYTES_MAX, "qualifier too long")?);
        key.qualifier = qualifiers.get(number).clone();
    }
    key.bucket = r.i64()?;
    Ok(())
}

fn read_stats(r: &mut Reader<'_>) -> Result<Stats, Malformed> {
    Ok(Stats {
        count: r.varint()?,
        nan: r.varint()?,
        non_numeric: r.varint()?,
        sum: match read_number(r)? {
            Some(sum @ Number::Float(_)) => Some(Sum::from_parts(sum, f64::from_bits(r.u64()?))),
            sum => sum.map(|sum| Sum::from_parts(sum, 0.0)),
        },
        min: read_number(r)?,
        max: read_number(r)?,
        first: read_sample(r)?,
        last: read_sample(r)?,
    })
}

#[inline]
fn read_number(r: &mut Reader<'_>) -> Result<Option<Number>, Malformed> {
    Ok(Some(match r.u8()? {
        ABSENT => return Ok(None),
        FLOAT => Number::Float(f64::from_bits(r.u64()?)),
        INTEGER => Number::Integer(r.i64()?.into()),
        WIDE_INTEGER => Number::Integer(i128::from_le_bytes(r.array()?)),
        _ => return Err(Malformed("unknown kind of number")),
    }))
}

#[inline]
fn read_sample(r: &mut Reader<'_>) -> Result<Option<Sample>, Malformed> {
    let mut ahead = *r;
    let value = if ahead.u8()? == STRING {
        *r = ahead;
        SampleValue::String(text(r.slice(usize::MAX, "string too long")?)?.to_owned())
    } else {
        let Some(number) = read_number(r)? else { return Ok(None) };
        SampleValue::Number(number)
    };
    let timestamp = r.i64()?;
    Ok(Some(Sample { timestamp, value }))
}

fn text(bytes: &[u8]) -> Result<&str, Malformed> {
    std::str::from_utf8(bytes).map_err(|_| Malformed("text is not UTF-8"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn unpack(bytes: &[u8]) -> Result<Vec<(GroupKey, Stats)>, Malformed> {
        let mut groups = Vec::new();
        unpack_groups(bytes, |key, stats| groups.push((key, stats))).map(|()| groups)
    }

    fn key(row: &'static str, bucket: i64, qualifier: &'static str) -> GroupKey {
        GroupKey {
            row: row.into(),
            bucket,
            family: "m".into(),
            qualifier: qualifier.into(),
        }
    }

    fn examples() -> Vec<(GroupKey, Stats)> {
        let of = |numbers: &[Option<Number>]| {
            let mut stats = Stats::default();
            (0..).zip(numbers).for_each(|(at, n)| stats.add_number(at, *n));
            stats.sum = stats.sum.map(|sum| Sum::from_parts(sum.parts().0, sum.parts().1));
            stats
        };
        let mut strings = Stats::default();
        strings.add_string(-5, b"on");
        let floats = [1e16, 1.0, f64::NAN].map(|float| Some(Number::Float(float)));
        vec![
            (key("", -60, ""), of(&[None])),
            (key("", 0, "t"), of(&floats)),
            (key("r", 0, "t"), of(&[Some(Number::Integer(i64::MIN.into())); 2])),
            (key("r", 0, ""), strings),
        ]
    }

    #[test]
    fn every_kind_of_group_round_trips() {
        assert_eq!(unpack(&pack_groups(&examples())), Ok(examples()));
        assert_eq!(unpack(&pack_groups(&[])), Ok(Vec::new()));
    }

    #[test]
    fn golden() {
        let mut stats = Stats::default();
        stats.add_number(9, Some(Number::Integer(7)));
        let word = |n: u8| [n, 0, 0, 0, 0, 0, 0, 0];
        let seven = [&[INTEGER][..], &word(7)].concat();
        let sample = [&seven[..], &word(9)].concat();
        let head = [&b"G\x01\x06\x01m\x01t"[..], &word(5), &[1, 0, 0]].concat();
        let expected = [head, seven.repeat(3), sample.repeat(2)].concat();
        assert_eq!(pack_groups(&[(key("", 5, "t"), stats)]), expected);
    }

    proptest! {
        #[test]
        fn damaged_bytes_never_panic(at in any::<prop::sample::Index>(), byte in any::<u8>(), cut in 0usize..400) {
            let mut bytes = pack_groups(&examples()).to_vec();
            *at.get_mut(&mut bytes) = byte;
            bytes.truncate(cut);
            let _ = unpack(&bytes);
        }
    }
}
