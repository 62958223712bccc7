//! Garbage collection inside series records: maps the GC policy's per-entry decisions to record rewrites.
//!
//! ```text
//! sweep     buffers the edits, grouped by record
//! rewrite   for each record, with the series editor:  get -> apply its edits -> put or delete
//! ```
//! Each record is re-read before it is changed, because points may have been merged into it since the sweep saw it.
//! Only entries that the sweep decided on are removed.

use super::block::Merger;
use super::columns::digest;
use super::record_key::{push_entry, record_prefix, row_family_len};
use hashbrown::HashSet;
use std::collections::BTreeMap;
use tidemark_base::codec::Malformed;

/// The result of applying edits to a record.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Rewrite {
    /// The record stays as it is.
    Unchanged,
    /// The record gets this value.
    Replace(Vec<u8>),
    /// The record is now empty.
    Delete,
}

/// The keys of the entries that a sweep deletes, by record key prefix.
#[derive(Debug, Default)]
pub(crate) struct Edits {
    records: BTreeMap<Vec<u8>, HashSet<Vec<u8>>>,
}

impl Edits {
    /// Buffers the deletion of the entry with `key` in a family whose time blocks have `length`.
    pub(crate) fn push(&mut self, key: Vec<u8>, length: i64) -> Result<(), Malformed> {
        self.records
            .entry(record_prefix(&key, length)?)
            .or_default()
            .insert(key);
        Ok(())
    }

    /// The key prefixes of the records to rewrite.
    pub(crate) fn prefixes(&self) -> impl ExactSizeIterator<Item = &[u8]> {
        self.records.keys().map(Vec::as_slice)
    }

    /// Applies the edits for `prefix` to one of its records.
    pub(crate) fn rewrite(
        &self,
        merger: &mut Merger,
        prefix: &[u8],
        key: &[u8],
        value: &[u8],
    ) -> Result<Rewrite, Malformed> {
        let Some(deleted) = self.records.get(prefix) else {
            return Ok(Rewrite::Unchanged);
        };
        let row_family = &key[..row_family_len(key)?];
        let mut column_set = merger.union([value])?;
        let mut entry = Vec::new();
        let changed = column_set.retain(|qualifier, point, inline, arena| {
            push_entry(
                &mut entry,
                row_family,
                qualifier,
                point,
                inline.with_bytes(arena, digest),
            );
            !deleted.contains(&entry)
        });
        Ok(if !changed {
            Rewrite::Unchanged
        } else if column_set.is_empty() {
            Rewrite::Delete
        } else {
            Rewrite::Replace(merger.encode(&column_set))
        })
    }
}
