//! [`Keys`]: a RocksDB iterator below a key prefix that avoids seeks when it moves forward a little.

use super::db::Database;
use super::watched::Watched;
use crate::api::EngineError;
use crate::series::lone_point::{is_lone, unpack};
use rocksdb::DBRawIterator;

/// Iterates over the keys with a prefix, which it hides from the caller. The iterator's bounds must enforce the prefix.
pub(super) struct Keys<'a> {
    db: &'a Database,
    iterator: Watched<'a>,
    /// The prefix, followed by the floor: the iterator is at the first key at or after the floor.
    floor: Vec<u8>,
    prefix_len: usize,
    has_floor: bool,
    /// How many steps cost less than a seek.
    steps_max: usize,
    /// A buffer that exists only for sealed blocks. It holds the raw form of the current value if that value is a lone
    /// point, and is otherwise empty.
    unpacked: Option<Vec<u8>>,
}

impl<'a> Keys<'a> {
    pub(super) fn new(db: &'a Database, iterator: DBRawIterator<'a>, prefix: &[u8], steps_max: usize) -> Self {
        Keys {
            db,
            iterator: Watched(iterator),
            floor: prefix.to_vec(),
            prefix_len: prefix.len(),
            has_floor: false,
            steps_max,
            unpacked: None,
        }
    }

    /// Makes it return lone points as raw ones.
    pub(super) fn unpacking(mut self) -> Self {
        self.unpacked = Some(Vec::new());
        self
    }

    /// The current key and value; `None` at the end.
    pub(super) fn entry(&self) -> Option<(&[u8], &[u8])> {
        let (key, value) = self.iterator.item()?;
        let unpacked = self.unpacked.as_deref().filter(|point| !point.is_empty());
        Some((key.get(self.prefix_len..)?, unpacked.unwrap_or(value)))
    }

    pub(super) fn key(&self) -> Option<&[u8]> {
        self.iterator.key()?.get(self.prefix_len..)
    }

    /// Moves to the first key at or after `target`.
    pub(super) fn seek(&mut self, target: &[u8]) -> Result<(), EngineError> {
        let is_forward = self.has_floor && self.floor[self.prefix_len..] <= *target;
        let has_arrived = |keys: &Keys<'_>| keys.key().is_none_or(|key| key >= target);
        if is_forward && has_arrived(self) {
            return Ok(());
        }
        self.floor.truncate(self.prefix_len);
        self.floor.extend_from_slice(target);
        for _ in 0..if is_forward { self.steps_max } else { 0 } {
            self.iterator.next();
            if has_arrived(self) {
                return self.check(true);
            }
        }
        self.iterator.seek(&self.floor);
        self.check(true)
    }

    /// Moves to the last key before `target`, or to the last of all.
    pub(super) fn seek_before(&mut self, target: Option<&[u8]>) -> Result<(), EngineError> {
        match target {
            Some(target) => self
                .iterator
                .seek_for_prev([&self.floor[..self.prefix_len], target].concat()),
            None => self.iterator.seek_to_last(),
        }
        if target.is_some() && self.key() == target {
            self.iterator.prev();
        }
        self.check(false)
    }

    /// Moves to the next key.
    pub(super) fn next(&mut self) -> Result<(), EngineError> {
        let Some(key) = self.iterator.key() else { return Ok(()) };
        self.floor.clear();
        self.floor.extend_from_slice(key);
        self.floor.push(0);
        self.iterator.next();
        self.check(true)
    }

    /// An error must not pass for the end of the keys, also not in a later call.
    fn check(&mut self, has_floor: bool) -> Result<(), EngineError> {
        let status = if self.iterator.valid() {
            self.unpack_current()
        } else {
            self.iterator.status().map_err(|e| self.db.error(&e))
        };
        self.has_floor = has_floor && status.is_ok();
        status
    }

    fn unpack_current(&mut self) -> Result<(), EngineError> {
        let Some(point) = &mut self.unpacked else { return Ok(()) };
        point.clear();
        match self.iterator.item() {
            Some((key, value)) if is_lone(value) => {
                unpack(key, value, point).map_err(|e| self.db.corruption(format!("{e}: series block {key:02x?}")))
            }
            _ => Ok(()),
        }
    }
}
