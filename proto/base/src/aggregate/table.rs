//! [`GroupTable`]: the unordered groups that are receiving values, with integers for keys.

use super::groups::{GROUP_BYTES, GroupKey};
use super::stats::Stats;
use crate::codec::same_name;
use bytes::Bytes;
use hashbrown::HashMap;
use std::sync::Arc;

/// Numbers distinct byte strings in order of appearance.
#[derive(Debug, Default)]
pub(super) struct Interner {
    numbers: HashMap<Bytes, u32>,
    names: Vec<Bytes>,
}

impl Interner {
    pub(super) fn intern(&mut self, name: &[u8]) -> u32 {
        // The columns of a row come together, and all rows are the empty one unless they are told apart.
        if self.names.last().is_some_and(|last| same_name(last, name)) {
            return self.names.len() as u32 - 1;
        }
        if let Some(number) = self.numbers.get(name) {
            return *number;
        }
        let (number, name) = (self.names.len() as u32, Bytes::copy_from_slice(name));
        self.numbers.insert(name.clone(), number);
        self.names.push(name);
        number
    }

    pub(super) fn get(&self, number: u32) -> &Bytes {
        &self.names[number as usize]
    }

    /// The position of each string in sorted order, by its number.
    fn ranks(&self) -> Vec<u32> {
        let mut order: Vec<usize> = (0..self.names.len()).collect();
        order.sort_unstable_by_key(|at| &self.names[*at]);
        let mut ranks = vec![0; order.len()];
        (0..).zip(order).for_each(|(rank, at)| ranks[at] = rank);
        ranks
    }
}

/// A column of one row, or of all rows, in one [`GroupTable`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct ColumnId {
    row: u32,
    /// The position of the family in name order.
    family: u32,
    qualifier: u32,
}

/// A hash table of groups. Finding a group neither compares nor copies its names.
#[derive(Debug, Default)]
pub(super) struct GroupTable {
    rows: Interner,
    qualifiers: Interner,
    slots: HashMap<(ColumnId, i64), u32>,
    keys: Vec<(ColumnId, i64)>,
    stats: Vec<Stats>,
    /// The sum of [`GroupKey::group_bytes`].
    bytes: usize,
}

impl GroupTable {
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn column(&mut self, row: &[u8], family: usize, qualifier: &[u8]) -> ColumnId {
        ColumnId {
            row: self.rows.intern(row),
            family: family as u32,
            qualifier: self.qualifiers.intern(qualifier),
        }
    }

    /// Finds or creates a group whose names have `name_bytes` in total.
    pub(super) fn slot(&mut self, column: ColumnId, bucket: i64, name_bytes: usize) -> usize {
        *self.slots.entry((column, bucket)).or_insert_with(|| {
            self.bytes += GROUP_BYTES + name_bytes;
            self.keys.push((column, bucket));
            self.stats.push(Stats::default());
            self.keys.len() as u32 - 1
        }) as usize
    }

    /// The statistics of a group, for adding numbers.
    #[inline]
    pub(super) fn stats(&mut self, slot: usize) -> &mut Stats {
        &mut self.stats[slot]
    }

    pub(super) fn add_string(&mut self, slot: usize, timestamp: i64, text: &[u8]) {
        let stats = &mut self.stats[slot];
        self.bytes -= stats.string_bytes();
        stats.add_string(timestamp, text);
        self.bytes += stats.string_bytes();
    }

    pub(super) fn merge(&mut self, slot: usize, added: &Stats) {
        let stats = &mut self.stats[slot];
        self.bytes -= stats.string_bytes();
        stats.merge(added);
        self.bytes += stats.string_bytes();
    }

    /// The groups in order. `families` are the names in order.
    pub(super) fn into_sorted(mut self, families: Vec<Arc<str>>) -> impl ExactSizeIterator<Item = (GroupKey, Stats)> {
        let (rows, qualifiers) = (self.rows.ranks(), self.qualifiers.ranks());
        let rank = |(&(column, bucket), slot): (&(ColumnId, i64), u32)| {
            let (row, qualifier) = (rows[column.row as usize], qualifiers[column.qualifier as usize]);
            (row, bucket, column.family, qualifier, slot)
        };
        let mut order: Vec<_> = self.keys.iter().zip(0..).map(rank).collect();
        // The stable sort finds the runs that each time block leaves.
        order.sort();
        order.into_iter().map(move |(.., slot)| {
            let (column, bucket) = self.keys[slot as usize];
            let key = GroupKey {
                row: self.rows.get(column.row).clone(),
                bucket,
                family: families[column.family as usize].clone(),
                qualifier: self.qualifiers.get(column.qualifier).clone(),
            };
            (key, std::mem::take(&mut self.stats[slot as usize]))
        })
    }
}
