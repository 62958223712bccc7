//! Chooses the type of a column whose rows send different types (ADR 94).
//!
//! A type replaces one of lower [`rank`] once as many rows have sent it, counting up to two. So one device changes
//! nothing for a fleet, whichever comes first:
//!
//! ```text
//! "warming up" from one row, then 412.0 from any     float64
//! "open" from two rows, then 0 from one              string, until a second row sends a number
//! ```
//! The counts are in each node's memory. A node that has seen no value of the current type waits for two rows.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hasher};
use tidemark_base::column_types::rank;
use tidemark_base::{FamilyId, TableId, ValueType};

/// Beyond this many columns the counts start again, which also forgets dropped tables.
const COLUMNS_MAX: usize = 16_384;
/// How often a node changes a table's schema for columns that only one row sends. Without this limit, a device that
/// invents names would change the schema with each message, so that the regions would never agree on it.
const CHANGES_PER_ROW_MAX: u32 = 128;

/// The rows that have sent one type.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Rows {
    /// One row has sent the type. The variant holds the hash of the row's key.
    One(u64),
    Several,
}

/// The rows that have sent each type to a column, by the type's rank.
#[derive(Clone, Debug, Default)]
pub(super) struct Senders(BTreeMap<u8, (ValueType, Rows)>);

impl Senders {
    pub(super) fn add(&mut self, value_type: ValueType, row: &[u8]) {
        self.include(value_type, Rows::One(hash_of(row)));
    }

    fn include(&mut self, value_type: ValueType, rows: Rows) {
        let (_, known) = self.0.entry(rank(value_type)).or_insert((value_type, rows.clone()));
        if *known != rows {
            *known = Rows::Several;
        }
    }

    pub(super) fn types(&self) -> impl Iterator<Item = ValueType> {
        self.0.values().map(|(value_type, _)| *value_type)
    }

    /// The hashes of the rows that are the only sender of a type.
    pub(super) fn lone_rows(&self) -> impl Iterator<Item = u64> {
        self.0.values().filter_map(|(_, rows)| match rows {
            Rows::One(row) => Some(*row),
            Rows::Several => None,
        })
    }

    /// True if several rows have sent the same type.
    pub(super) fn are_several(&self) -> bool {
        self.0.values().any(|(_, rows)| *rows == Rows::Several)
    }

    pub(super) fn elect(&self, current: Option<ValueType>) -> ValueType {
        let mut elected = current;
        for (candidate, rows) in self.0.values() {
            let outranks = elected.is_none_or(|elected| rank(*candidate) > rank(elected));
            let is_weak = elected.is_none_or(|elected| matches!(self.0.get(&rank(elected)), Some((_, Rows::One(_)))));
            if outranks && (is_weak || *rows == Rows::Several) {
                elected = Some(*candidate);
            }
        }
        elected.unwrap_or_default()
    }
}

fn hash_of(bytes: &[u8]) -> u64 {
    let mut hasher = DefaultHasher::new();
    hasher.write(bytes);
    hasher.finish()
}

/// What a node has seen of the columns whose type may still change.
#[derive(Debug, Default)]
pub struct TypeVotes {
    /// The senders of each column, keyed by table, family and the hash of the qualifier.
    senders: Mutex<BTreeMap<(TableId, FamilyId, u64), Senders>>,
    /// How often the schema has changed for one row alone, by the hash of the row's key.
    changes: Mutex<BTreeMap<(TableId, u64), u32>>,
}

impl TypeVotes {
    /// Adds the senders of a request, and returns all senders that this node has seen.
    pub(super) fn add(&self, table: TableId, family: FamilyId, qualifier: &[u8], new: &Senders) -> Senders {
        let mut all = self.senders.lock();
        if all.len() >= COLUMNS_MAX {
            all.clear();
        }
        let senders = all.entry((table, family, hash_of(qualifier))).or_default();
        for (value_type, rows) in new.0.values() {
            senders.include(*value_type, rows.clone());
        }
        senders.clone()
    }

    /// Counts a change of the schema for columns that only this row has sent.
    pub(super) fn count_change(&self, table: TableId, row_hash: u64) {
        let mut all = self.changes.lock();
        if all.len() >= COLUMNS_MAX {
            all.clear();
        }
        *all.entry((table, row_hash)).or_default() += 1;
    }

    /// True if the columns that only this row sends get no more types.
    pub(super) fn invents_names(&self, table: TableId, row_hash: u64) -> bool {
        let changes = self.changes.lock().get(&(table, row_hash)).copied();
        changes.is_some_and(|changes| changes >= CHANGES_PER_ROW_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ValueType::{Bool, Float64, String};

    /// The column's type after each value, which is a request of its own.
    fn elected(mut current: Option<ValueType>, values: &[(ValueType, &str)]) -> Vec<ValueType> {
        let votes = TypeVotes::default();
        let elect = |(value_type, row): &(ValueType, &str)| {
            let mut senders = Senders::default();
            senders.add(*value_type, row.as_bytes());
            *current.insert(votes.add(TableId(1), FamilyId(1), b"q", &senders).elect(current))
        };
        values.iter().map(elect).collect()
    }

    #[test]
    fn one_row_does_not_decide_for_the_others() {
        assert_eq!(
            elected(None, &[(String, "a"), (Float64, "a"), (String, "b")]),
            [String, Float64, Float64]
        );
        assert_eq!(elected(None, &[(String, "a"), (Bool, "b")]), [String, Bool]);
        let fleet = [
            (String, "a"),
            (String, "b"),
            (Float64, "c"),
            (Float64, "c"),
            (Float64, "d"),
        ];
        assert_eq!(elected(None, &fleet), [String, String, String, String, Float64]);
        assert_eq!(
            elected(Some(String), &fleet[2..]),
            [String, String, Float64],
            "after a restart"
        );
    }
}
