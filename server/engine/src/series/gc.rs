//! Garbage collection inside series records: maps the GC policy's per-entry decisions to record rewrites.
//!
//! ```text
//! sweep     buffers the edits, grouped by record
//! rewrite   for each record, under the writer lock:  get -> apply its edits -> put or delete
//! ```
//! Each record is re-read before it is changed, because points may have been merged into it since the sweep saw it.
//! Only entries that the sweep decided on are removed.

use super::block::Merger;
use super::columns::{ColumnSet, EntryAction, Point, digest};
use super::inline_value::{Arena, InlineValue};
use super::record_key::{group_len, push_entry, record_prefix};
use crate::gc::sweep::Edit;
use hashbrown::HashMap;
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

/// The edits of a sweep, by record key prefix and then by entry key.
#[derive(Debug, Default)]
pub(crate) struct Edits {
    records: BTreeMap<Vec<u8>, HashMap<Vec<u8>, EntryAction>>,
}

impl Edits {
    /// Buffers an edit for a family whose time blocks have `length`. Moves are ignored, because series entries always
    /// stay in their record.
    pub(crate) fn push(&mut self, edit: Edit, length: i64) -> Result<(), Malformed> {
        let (key, decide) = match edit {
            Edit::Delete(key) => (key, EntryAction::Drop),
            Edit::Strip(key) => (key, EntryAction::Strip),
            Edit::Move(..) => return Ok(()),
        };
        let prefix = record_prefix(&key, length)?;
        self.records.entry(prefix).or_default().insert(key, decide);
        Ok(())
    }

    /// The key prefixes of the records to rewrite.
    pub(crate) fn prefixes(&self) -> impl Iterator<Item = &[u8]> {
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
        let Some(actions) = self.records.get(prefix) else {
            return Ok(Rewrite::Unchanged);
        };
        let mut entry = Vec::new();
        filter_record(merger, key, value, |group, qualifier, point, inline, arena| {
            let digest = inline.dead_digest().unwrap_or_else(|| inline.with_bytes(arena, digest));
            push_entry(&mut entry, group, qualifier, point, digest);
            actions.get(&entry).copied().unwrap_or(EntryAction::Keep)
        })
    }
}

fn filter_record(
    merger: &mut Merger,
    key: &[u8],
    value: &[u8],
    mut decide: impl FnMut(&[u8], &[u8], Point, InlineValue, &Arena) -> EntryAction,
) -> Result<Rewrite, Malformed> {
    let group = &key[..group_len(key)?];
    let mut column_set: ColumnSet = merger.union([value])?;
    let changed = column_set.filter(|qualifier, point, inline, arena| decide(group, qualifier, point, inline, arena));
    Ok(match changed {
        false => Rewrite::Unchanged,
        true if column_set.is_empty() => Rewrite::Delete,
        true => Rewrite::Replace(merger.encode(&column_set)),
    })
}
