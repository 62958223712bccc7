//! The merge operator for series records.
//!
//! ```text
//! during flush or compaction    the union of the entries -> a block                          stored
//! during a read                 joined := 0x03 | (length u32 | point or block)*              temporary
//! ```
//! A write batch also joins its records for one key into a single operand, which the first flush packs. A joined value
//! needs no checksum: each part has its own, and RocksDB checksums the enclosing block.
//!
//! Reads only concatenate, because a reader decodes the values itself and often needs just one column or the latest
//! points. Packing hundreds of points first would cost five times as much as the read. RocksDB calls the operator on
//! the reading thread, so a thread-local flag selects the mode.

use super::block::Merger;
use super::point::POINT;
use std::cell::{Cell, RefCell};
use tidemark_base::codec::{Malformed, Reader};

/// First byte of a joined value.
pub(super) const JOINED: u8 = 3;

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
    if READERS.get() == 0 {
        return MERGER.with_borrow_mut(|merger| merger.merge(values).ok());
    }
    let bytes: usize = values.clone().map(|value| value.len() + 4).sum();
    let mut out = Vec::with_capacity(bytes + 1);
    join(&mut out, values);
    Some(out)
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

/// True if the value was concatenated by a read or a write batch instead of packed.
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

    #[test]
    fn reads_concatenate_and_flushes_pack() {
        let point = |timestamp: i64| {
            let mut point = PointBuilder::new(Vec::new(), timestamp, CommitTs::MIN);
            point.push(b"q", b"v");
            point.finish()
        };
        let points = [point(1), point(2), point(3)];
        let values = || points.iter().map(|t| &t[..]);
        let block = merge_values(values()).unwrap();
        let joined = {
            let _read_mode = ReadModeGuard::begin();
            let part = merge_values(values().take(2)).unwrap();
            merge_values([&part[..], &points[2]].into_iter()).unwrap()
        };
        let mut seen = Vec::new();
        for_each_value(&joined, |value| {
            seen.push(value.to_vec());
            Ok(())
        })
        .unwrap();
        assert_eq!(seen, points);
        let mut merger = Merger::new();
        assert_eq!(
            merger.merge([&joined[..]]).unwrap(),
            block,
            "joined values are read like the block"
        );
        assert_eq!(merge_values(values()).unwrap(), block, "read mode has ended");
        let mut corrupt = points[0].clone();
        corrupt[3] ^= 1;
        assert_eq!(merge_values([&corrupt[..]].into_iter()), None);
        assert!(for_each_value(&[JOINED, 9, 0, 0, 0, 1], |_| Ok(())).is_err());
    }
}
