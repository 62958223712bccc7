//! Joined values: several blocks and runs of points, concatenated in one record of the head.
//!
//! ```text
//! joined := 0x03 | (length u32 | points or block)*
//! ```
//! Consecutive points with the same header share it.

use super::point::{POINT, Points};
use tidemark_base::codec::{Malformed, Reader};

/// First byte of a joined value.
pub(super) const JOINED: u8 = 3;

/// The values as one joined value. Each is below 4 GiB, like all RocksDB values.
pub(super) fn join<'a>(values: impl Iterator<Item = &'a [u8]> + Clone) -> Result<Vec<u8>, Malformed> {
    let mut out = Vec::with_capacity(1 + values.clone().map(|value| value.len() + 4).sum::<usize>());
    out.push(JOINED);
    let (mut last_header, mut last_at) = (None, 0);
    for value in values {
        for_each_value(value, |value| {
            let points = is_points(value).then(|| Points::parse(value)).transpose()?;
            match points.filter(|points| Some(points.header) == last_header) {
                Some(points) => out.extend_from_slice(points.body),
                None => {
                    (last_header, last_at) = (points.map(|points| points.header), out.len());
                    out.extend([0; 4]);
                    out.extend_from_slice(value);
                }
            }
            let length = (out.len() - last_at - 4) as u32;
            out[last_at..last_at + 4].copy_from_slice(&length.to_le_bytes());
            Ok(())
        })?;
    }
    Ok(out)
}

/// True if the value is raw points with one header.
pub(crate) fn is_points(value: &[u8]) -> bool {
    value.first() == Some(&POINT)
}

/// The number of points in a value that are not in a block.
pub(crate) fn raw_points(value: &[u8]) -> Result<usize, Malformed> {
    let mut count = 0;
    for_each_value(value, |value| {
        count += if is_points(value) {
            Points::parse(value)?.len()
        } else {
            0
        };
        Ok(())
    })?;
    Ok(count)
}

/// Calls `each` for the blocks and the runs of points in a value, which may be joined.
pub(crate) fn for_each_value<'a>(
    value: &'a [u8],
    mut each: impl FnMut(&'a [u8]) -> Result<(), Malformed>,
) -> Result<(), Malformed> {
    let Some((&JOINED, joined)) = value.split_first() else {
        return each(value);
    };
    let mut r = Reader::new(joined);
    while !r.is_empty() {
        let length = r.u32()? as usize;
        each(r.take(length)?)?;
    }
    Ok(())
}
