//! The merge operator of the head. It concatenates, and never decodes a block.
//!
//! ```text
//! joined := 0x03 | (length u32 | point or block)*
//! ```
//! A write batch also joins its records for one key into a single operand. A joined value needs no checksum: each part
//! has its own, and RocksDB checksums the enclosing block.
//!
//! A flush or compaction packs the raw points of a record into a block once there are many, so that frequent writers do
//! not fill the head. A read never packs, which would cost five times as much as the read itself. RocksDB calls the
//! operator on the reading thread, so a thread-local flag selects the mode.

use super::block::Merger;
use super::point::POINT;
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
    let bytes: usize = values.clone().map(|value| value.len() + 4).sum();
    let joined = match (rest.next(), rest.next()) {
        (Some(only), None) => only.to_vec(),
        _ => {
            let mut out = Vec::with_capacity(bytes + 1);
            join(&mut out, values);
            out
        }
    };
    match READERS.get() {
        0 => pack(joined).ok(),
        _ => Some(joined),
    }
}

/// Replaces the points of a joined value with one block, if there are enough of them.
fn pack(joined: Vec<u8>) -> Result<Vec<u8>, Malformed> {
    let mut count = 0;
    for_each_value(&joined, |value| {
        count += usize::from(is_point(value));
        Ok(())
    })?;
    if count < PACKED_POINTS_MIN {
        return Ok(joined);
    }
    let (mut points, mut blocks) = (Vec::with_capacity(count), Vec::new());
    for_each_value(&joined, |value| {
        if is_point(value) { &mut points } else { &mut blocks }.push(value);
        Ok(())
    })?;
    let packed = MERGER.with_borrow_mut(|merger| merger.merge(points))?;
    if blocks.is_empty() {
        return Ok(packed);
    }
    let mut out = Vec::new();
    join(&mut out, blocks.into_iter().chain([&packed[..]]));
    Ok(out)
}

/// Appends the values as one joined value. Each is below 4 GiB, like all RocksDB values.
pub(super) fn join<'a>(out: &mut Vec<u8>, values: impl Iterator<Item = &'a [u8]>) {
    out.push(JOINED);
    for value in values {
        // Flatten values that are already joined.
        if let Some((&JOINED, inner)) = value.split_first() {
            out.extend_from_slice(inner);
            continue;
        }
        out.extend_from_slice(&(value.len() as u32).to_le_bytes());
        out.extend_from_slice(value);
    }
}

/// True if the value is a concatenation of points and blocks.
pub(crate) fn is_joined(value: &[u8]) -> bool {
    value.first() == Some(&JOINED)
}

/// True if the value is a single point.
pub(crate) fn is_point(value: &[u8]) -> bool {
    value.first() == Some(&POINT)
}

/// Estimates the number of joined values from the length of the first, for preallocation; 1 if not joined.
pub(super) fn values_estimate(value: &[u8]) -> usize {
    match value.split_first() {
        Some((&JOINED, joined)) => Reader::new(joined)
            .u32()
            .map_or(0, |first| joined.len() / (first as usize + 4)),
        _ => 1,
    }
}

/// Calls `each` for every point and block in a value, which may be joined.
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
            let mut point = PointBuilder::new(Vec::new(), timestamp as i64, CommitTs::MIN);
            point.push(b"q", b"v");
            point.finish()
        };
        let mut points: Vec<_> = (0..PACKED_POINTS_MIN).map(point).collect();
        let merge = |values: &[Vec<u8>]| merge_values(values.iter().map(Vec::as_slice));
        let few = merge(&points[1..]).unwrap();
        assert_eq!(parts(&few), points[1..]);
        let read = {
            let _read_mode = ReadModeGuard::begin();
            merge(&[points[0].clone(), few.clone()]).unwrap()
        };
        assert_eq!(parts(&read), points);
        let block = Merger::new().merge([&read[..]]).unwrap();
        assert_eq!(merge(&[few, points[0].clone()]).unwrap(), block, "read mode has ended");
        assert_eq!(parts(&merge(&[block.clone(), read]).unwrap()), [block.clone(), block]);
        points[0][3] ^= 1;
        assert_eq!(merge(&points), None);
        assert!(for_each_value(&[JOINED, 9, 0, 0, 0, 1], |_| Ok(())).is_err());
    }
}
