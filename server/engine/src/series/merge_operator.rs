//! The merge operator of the head. It concatenates, and never decodes a block.
//!
//! A spill, flush or compaction packs the raw points of a record into a block once there are many, so that frequent
//! writers do not fill the head. A read never packs, which would cost five times as much as the read itself. RocksDB
//! calls the operator on the reading thread, so a thread-local flag selects the mode.

use super::block::Merger;
use super::joined::{for_each_value, is_points, join, raw_points};
use std::cell::{Cell, RefCell};
use tidemark_base::codec::Malformed;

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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::series::PointBuilder;
    use crate::series::joined::JOINED;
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
