//! Remembers the column of each name, so that a name is resolved once and not once per reading.
//!
//! Records repeat their names in order, also when several measurements alternate. Each entry therefore points to the
//! one that followed it last, and most lookups are one comparison.

use crate::error::Result;
use crate::record::Reading;
use crate::schema::{Column, Schema};
use hashbrown::HashMap;
use tidemark_base::codec::same_name;

/// Further names, and longer ones, are resolved for each reading.
const ENTRIES_MAX: usize = 1_024;
const NAME_BYTES_MAX: usize = 128;
/// The memory of an entry: two copies of its name, and its share of both collections while they grow.
const ENTRY_BYTES: usize = 2 * NAME_BYTES_MAX + 256;

/// The columns of one [`Schema`].
#[derive(Debug, Default)]
pub(crate) struct ColumnCache {
    entries: Vec<Entry>,
    by_name: HashMap<Box<[u8]>, usize>,
    /// The entry that was used last.
    latest: usize,
}

#[derive(Debug)]
struct Entry {
    name: Box<[u8]>,
    column: Column,
    next: usize,
}

impl ColumnCache {
    /// The result of [`Schema::column`].
    #[inline]
    pub(crate) fn column(&mut self, schema: &Schema, reading: &Reading<'_>) -> Result<Column> {
        if !reading.family.is_empty() {
            return schema.column(reading);
        }
        match self.entries.get(self.latest).map(|latest| latest.next) {
            Some(next) if same_name(&self.entries[next].name, reading.name) => {
                self.latest = next;
                Ok(self.entries[next].column)
            }
            _ => self.find(schema, reading),
        }
    }

    fn find(&mut self, schema: &Schema, reading: &Reading<'_>) -> Result<Column> {
        let index = match self.by_name.get(reading.name) {
            Some(index) => *index,
            None => {
                let (column, index) = (schema.column(reading)?, self.entries.len());
                if index == ENTRIES_MAX || reading.name.len() > NAME_BYTES_MAX {
                    return Ok(column);
                }
                let name: Box<[u8]> = reading.name.into();
                self.by_name.insert(name.clone(), index);
                self.entries.push(Entry { name, column, next: 0 });
                index
            }
        };
        self.entries[self.latest].next = index;
        self.latest = index;
        Ok(self.entries[index].column)
    }

    /// An upper bound of the memory in use.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.entries.len() * ENTRY_BYTES
    }
}
