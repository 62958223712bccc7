//! [`RowFamilyCursor`]: how reads, aggregates, copies and sweeps find series data.
//!
//! A *row family* is the data of one family in one row. A time block of a row family is stored as *parts*: head values,
//! which may be joined, and sealed blocks. Its content is the union of the parts, which may overlap or repeat each
//! other.

use super::directory::DirectoryEntry;
use crate::api::error::EngineError;
use std::ops::RangeInclusive;
use tidemark_base::{CommitTs, Hlc};

/// Selects parts by where they are stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Tier {
    /// Recent writes. The directory does not describe them.
    Head,
    Sealed,
    All,
}

/// Visits the row families of one snapshot in key order. After an error its position is unspecified.
pub(crate) trait RowFamilyCursor: Send {
    /// Moves to the first row family whose prefix is at or after `key`.
    fn seek(&mut self, key: &[u8]) -> Result<(), EngineError>;
    /// Moves to the last row family whose prefix is before `key`, which is a row or row-family prefix. `None` means the
    /// last one.
    fn seek_before(&mut self, key: Option<&[u8]>) -> Result<(), EngineError>;
    /// Moves to the next row family.
    fn next_row_family(&mut self) -> Result<(), EngineError>;
    /// The prefix `esc(row) | family` of the current row family; `None` at the end. A row family may turn out to be
    /// empty.
    fn row_family(&self) -> Option<&[u8]>;
    /// The directory entry of the current row family; empty if nothing of it is sealed.
    fn directory(&mut self) -> Result<&DirectoryEntry, EngineError>;
    /// Calls `each` with every part of the newest time block whose start is in `starts`, and returns that start.
    /// Calls may come in any order, but descending starts need the fewest seeks.
    fn time_block(
        &mut self,
        starts: RangeInclusive<i64>,
        tier: Tier,
        each: &mut dyn FnMut(&[u8]),
    ) -> Result<Option<i64>, EngineError>;
    /// Allows [`RowFamilyCursor::time_block`] to pass over time blocks whose commit timestamps are all below this HLC.
    fn skip_below(&mut self, _hlc: Hlc) -> Result<(), EngineError> {
        Ok(())
    }
    /// A timestamp from which [`RowFamilyCursor::skip_below`] with this HLC passes over nothing.
    fn unskipped_from(&mut self, _hlc: Hlc) -> Result<i64, EngineError> {
        Ok(i64::MIN)
    }
    /// A bound for the start of the current row family's newest sealed block that starts by `last`, and may have a cell
    /// that was committed at or after `commit_ts`. `None` if there is no such block.
    fn sealed_since(&mut self, _commit_ts: CommitTs, last: i64) -> Result<Option<i64>, EngineError> {
        Ok(Some(last))
    }
    /// Builds an error for malformed data that names the underlying storage.
    fn corruption(&self, message: String) -> EngineError;
}

/// Lends a cursor to an iterator.
impl<G: RowFamilyCursor> RowFamilyCursor for &mut G {
    fn seek(&mut self, key: &[u8]) -> Result<(), EngineError> {
        G::seek(self, key)
    }

    fn seek_before(&mut self, key: Option<&[u8]>) -> Result<(), EngineError> {
        G::seek_before(self, key)
    }

    fn next_row_family(&mut self) -> Result<(), EngineError> {
        G::next_row_family(self)
    }

    fn row_family(&self) -> Option<&[u8]> {
        G::row_family(self)
    }

    fn directory(&mut self) -> Result<&DirectoryEntry, EngineError> {
        G::directory(self)
    }

    fn time_block(
        &mut self,
        starts: RangeInclusive<i64>,
        tier: Tier,
        each: &mut dyn FnMut(&[u8]),
    ) -> Result<Option<i64>, EngineError> {
        G::time_block(self, starts, tier, each)
    }

    fn sealed_since(&mut self, commit_ts: CommitTs, last: i64) -> Result<Option<i64>, EngineError> {
        G::sealed_since(self, commit_ts, last)
    }

    fn corruption(&self, message: String) -> EngineError {
        G::corruption(self, message)
    }
}

/// The cursor of an engine without series data.
#[cfg(any(test, feature = "testing"))]
pub(crate) struct NoRowFamilies;

#[cfg(any(test, feature = "testing"))]
impl RowFamilyCursor for NoRowFamilies {
    fn seek(&mut self, _key: &[u8]) -> Result<(), EngineError> {
        Ok(())
    }

    fn seek_before(&mut self, _key: Option<&[u8]>) -> Result<(), EngineError> {
        Ok(())
    }

    fn next_row_family(&mut self) -> Result<(), EngineError> {
        Ok(())
    }

    fn row_family(&self) -> Option<&[u8]> {
        None
    }

    fn directory(&mut self) -> Result<&DirectoryEntry, EngineError> {
        static EMPTY: DirectoryEntry = DirectoryEntry::new();
        Ok(&EMPTY)
    }

    fn time_block(
        &mut self,
        _starts: RangeInclusive<i64>,
        _tier: Tier,
        _each: &mut dyn FnMut(&[u8]),
    ) -> Result<Option<i64>, EngineError> {
        Ok(None)
    }

    fn corruption(&self, message: String) -> EngineError {
        EngineError::Inconsistent(message)
    }
}

#[cfg(test)]
pub(crate) use map::MapRowFamilies;

#[cfg(test)]
mod map {
    use super::*;
    use crate::series::record_key::{RecordKey, row_family_len};
    use std::collections::BTreeMap;
    use std::ops::Bound;

    #[derive(Clone, Default)]
    struct RowFamily {
        parts: Vec<(i64, Tier, Vec<u8>)>,
        directory: DirectoryEntry,
    }

    /// A cursor over parts in memory.
    #[derive(Clone, Default)]
    pub(crate) struct MapRowFamilies {
        row_families: BTreeMap<Vec<u8>, RowFamily>,
        at: Option<Vec<u8>>,
    }

    impl MapRowFamilies {
        /// Adds a part to the time block with `record_key`. A malformed value is not listed in the directory.
        pub(crate) fn insert(&mut self, tier: Tier, record_key: impl AsRef<[u8]>, value: impl Into<Vec<u8>>) {
            let (key, value) = (record_key.as_ref(), value.into());
            let start = RecordKey::parse(key).unwrap().start;
            let row_family = self
                .row_families
                .entry(key[..row_family_len(key).unwrap()].to_vec())
                .or_default();
            if tier == Tier::Sealed {
                let _ = row_family.directory.add_part(start, 1, &value);
                row_family.directory.normalize();
            }
            row_family.parts.push((start, tier, value));
        }

        fn first_from(&self, from: Bound<&[u8]>) -> Option<Vec<u8>> {
            let mut rest = self.row_families.range::<[u8], _>((from, Bound::Unbounded));
            rest.next().map(|(prefix, _)| prefix.clone())
        }
    }

    impl RowFamilyCursor for MapRowFamilies {
        fn seek(&mut self, key: &[u8]) -> Result<(), EngineError> {
            self.at = self.first_from(Bound::Included(key));
            Ok(())
        }

        fn seek_before(&mut self, key: Option<&[u8]>) -> Result<(), EngineError> {
            let is_before = |prefix: &&Vec<u8>| key.is_none_or(|key| prefix[..] < *key);
            self.at = self.row_families.keys().rfind(is_before).cloned();
            Ok(())
        }

        fn next_row_family(&mut self) -> Result<(), EngineError> {
            self.at = self.at.as_deref().and_then(|at| self.first_from(Bound::Excluded(at)));
            Ok(())
        }

        fn row_family(&self) -> Option<&[u8]> {
            self.at.as_deref()
        }

        fn directory(&mut self) -> Result<&DirectoryEntry, EngineError> {
            Ok(&self.row_families[self.at.as_ref().unwrap()].directory)
        }

        fn time_block(
            &mut self,
            starts: RangeInclusive<i64>,
            tier: Tier,
            each: &mut dyn FnMut(&[u8]),
        ) -> Result<Option<i64>, EngineError> {
            let parts = self.row_families[self.at.as_ref().unwrap()].parts.iter();
            let parts = parts.filter(|part| starts.contains(&part.0) && [part.1, Tier::All].contains(&tier));
            let newest = parts.clone().map(|part| part.0).max();
            parts
                .filter(|part| Some(part.0) == newest)
                .for_each(|part| each(&part.2));
            Ok(newest)
        }

        fn corruption(&self, message: String) -> EngineError {
            EngineError::Corruption(message)
        }
    }
}
