//! The merge operator of the head. It concatenates, and never decodes a block.
//!
//! ```text
//! joined := 0x03 | (length u32 | points or block)*
//! ```
//! Consecutive points with the same header share it.
//!
//! A spill, flush or compaction packs the raw points of a record into a block once there are many, so that frequent
//! writers do not fill the head. A read never packs, which would cost five times as much as the read itself. RocksDB
//! calls the operator on the reading thread, so a thread-local flag selects the mode.

use super::block::Merger;
use super::point::{POINT, Points};
use std::cell::{Cell, RefCell};
use tidemark_base::codec::{Malformed, Reader};

/// First byte of a joined value.
pub(super) const JOINED: u8 = 3;

/// More than a device that reports once a minute writes to an hourly block, so that its points are encoded only once.
pub(super) const PACKED_POINTS_MIN: usize = 64;

thread_local! {
    static READERS: Cell<u32> = const { Cell::new(0) };
    static MERGER: RefCell<Merger> = RefCell::new(Merger::new());
}

/// Puts the merge operator in read mode on this thread. Hold it around each RocksDB read call, and nothing else.
#[derive(Debug)]
pub(crate) struct ReadModeGuard {
    /// Not `Send`: it must be dropped on the thread that created it.
    _not_send: std::marker::PhantomData<*const ()>,
}

impl ReadModeGuard {
    /// Enters read mode.
    pub(crate) fn begin() -> ReadModeGuard {
        READERS.set(READERS.get() + 1);
        ReadModeGuard {
            _not_send: std::marker::PhantomData,
        }
    }
}

impl Drop for ReadModeGuard {
    fn drop(&mut self) {
        READERS.set(READERS.get() - 1);
    }
}

/// Merges stored values in any order. Returns `None` if one is corrupt; RocksDB then keeps them and reports an error.
pub(crate) fn merge_values<'a>(values: impl Iterator<Item = &'a [u8]> + Clone) -> Option<Vec<u8>> {
    let mut rest = values.clone();
    let joined = match (rest.next(), rest.next()) {
        (Some(only), None) => only.to_vec(),
        _ => join(values).ok()?,
    };
    match READERS.get() {
        0 => pack(joined).ok(),
        _ => Some(joined),
    }
}

/// Replaces the points of a value with one block, if there are enough of them.
fn pack(joined: Vec<u8>) -> Result<Vec<u8>, Malformed> {
    if raw_points(&joined)? < PACKED_POINTS_MIN {
        return Ok(joined);
    }
    let (mut points, mut blocks) = (Vec::new(), Vec::new());
    for_each_value(&joined, |value| {
        if is_points(value) { &mut points } else { &mut blocks }.push(value);
        Ok(())
    })?;
    let packed = MERGER.with_borrow_mut(|merger| merger.merge(points))?;
    if blocks.is_empty() {
        Ok(packed)
    } else {
        join(blocks.into_iter().chain([&packed[..]]))
    }
}

/// The values as one joined value. Each is below 4 GiB, like all RocksDB values.
fn join<'a>(values: impl Iterator<Item = &'a [u8]> + Clone) -> Result<Vec<u8>, Malformed> {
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

/// The number of points in a value. It decodes none.
pub(crate) fn count_points(value: &[u8]) -> Result<u64, Malformed> {
    let mut count = raw_points(value)?;
    for_each_value(value, |value| {
        if is_points(value) {
            Ok(())
        } else {
            super::for_each_segment(value, |segment| {
                count += segment.points_len();
                Ok(())
            })
        }
    })?;
    Ok(count as u64)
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::series::PointBuilder;
    use tidemark_base::CommitTs;

    fn parts(value: &[u8]) -> Vec<Vec<u8>> {
        let mut parts = Vec::new();
        for_each_value(value, |value| {
            parts.push(value.to_vec());
            Ok(())
        })
        .unwrap();
        parts
    }

    #[test]
    fn only_a_flush_of_many_points_packs_them() {
        let point = |timestamp: usize| {
            let mut point = PointBuilder::new(timestamp as i64, CommitTs::MIN);
            point.push(b"q", b"v");
            point.finish()
        };
        let mut points: Vec<_> = (0..PACKED_POINTS_MIN).map(point).collect();
        let merge = |values: &[Vec<u8>]| merge_values(values.iter().map(Vec::as_slice));
        let few = merge(&points[1..]).unwrap();
        assert_eq!((parts(&few).len(), raw_points(&few)), (1, Ok(PACKED_POINTS_MIN - 1)));
        let read = {
            let _read_mode = ReadModeGuard::begin();
            merge(&[points[0].clone(), few.clone()]).unwrap()
        };
        assert_eq!(raw_points(&read), Ok(PACKED_POINTS_MIN));
        let block = Merger::new().merge([&read[..]]).unwrap();
        assert_eq!(merge(&[few, points[0].clone()]).unwrap(), block, "read mode has ended");
        assert_eq!(parts(&merge(&[block.clone(), read]).unwrap()), [block.clone(), block]);
        points[0][1] ^= 1;
        assert_eq!(merge(&points), None);
        assert!(for_each_value(&[JOINED, 9, 0, 0, 0, 1], |_| Ok(())).is_err());
    }
}
