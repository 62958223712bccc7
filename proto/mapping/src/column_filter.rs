//! `--columns` for formats whose records name their own columns.

use crate::options::split_lists;
use crate::record::{Reading, Record};

/// Selects readings by column. It tracks the names that match nothing, since a misspelled one discards its readings.
#[derive(Debug, Default)]
pub struct ColumnFilter {
    /// Each name, and whether it has matched a reading.
    names: Vec<(String, bool)>,
}

impl ColumnFilter {
    /// Takes comma-separated lists of `NAME` or `FAMILY:NAME`. Without any, every reading is kept.
    pub fn new(lists: &[String]) -> ColumnFilter {
        let names = split_lists(lists).into_iter().map(|name| (name, false));
        ColumnFilter { names: names.collect() }
    }

    /// Removes the readings of other columns.
    pub fn apply(&mut self, record: &mut Record) {
        if !self.names.is_empty() {
            record.retain(|reading| self.selects(&reading));
        }
    }

    /// Whether the reading's column is kept.
    #[inline]
    pub(crate) fn selects(&mut self, reading: &Reading<'_>) -> bool {
        let mut is_selected = self.names.is_empty();
        for (_, has_matched) in self.names.iter_mut().filter(|(name, _)| matches(name, reading)) {
            (*has_matched, is_selected) = (true, true);
        }
        is_selected
    }

    /// The names that have not matched a reading so far.
    pub fn unmatched(&self) -> impl Iterator<Item = &str> {
        let unmatched = self.names.iter().filter(|(_, has_matched)| !has_matched);
        unmatched.map(|(name, _)| name.as_str())
    }
}

fn matches(name: &str, reading: &Reading<'_>) -> bool {
    let qualifier = name
        .strip_prefix(reading.family)
        .and_then(|rest| rest.strip_prefix(':'));
    name.as_bytes() == reading.name || qualifier.is_some_and(|qualifier| qualifier.as_bytes() == reading.name)
}
