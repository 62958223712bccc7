//! Checks the catalog after each batch of commands that changed it, also in release builds (INV-86).
//!
//! A violation stops this replica before the state is stored or published, so that no node acts on it.

use crate::state::CatalogState;
use std::collections::{BTreeMap, BTreeSet};
use tidemark_base::{RowRange, TableId};

/// The first invariant that the state breaks, if any.
pub(crate) fn violation(state: &CatalogState) -> Option<&'static str> {
    let view = &state.view;
    let mut ranges: BTreeMap<TableId, Vec<&RowRange>> = view.tables.keys().map(|id| (*id, Vec::new())).collect();
    for tablet in view.tablets.values() {
        ranges.entry(tablet.table).or_default().push(&tablet.range);
    }
    let is_distinct = |nodes: &[_]| !nodes.is_empty() && nodes.iter().collect::<BTreeSet<_>>().len() == nodes.len();
    let mut tablets = view.tablets.keys().chain(view.retired.keys());
    let names: BTreeSet<&str> = view.tables.values().map(|table| table.name.as_str()).collect();
    let rules = [
        (
            tablets.all(|id| id.0 < view.next_tablet),
            "INV-30: a tablet's ID could be reused",
        ),
        (
            view.tables.keys().all(|id| id.0 < state.next_table),
            "INV-30: a table's ID could be reused",
        ),
        (ranges.len() == view.tables.len(), "a tablet belongs to no table"),
        (
            ranges.into_values().all(is_partition),
            "INV-32: a table's tablets have a gap or overlap",
        ),
        (names.len() == view.tables.len(), "two tables have the same name"),
        (
            view.tablets.values().all(|tablet| is_distinct(&tablet.replicas)),
            "a tablet has no replica, or one twice",
        ),
        (
            view.removed.iter().all(|id| !view.nodes.contains_key(id)),
            "INV-57: a removed node is a member",
        ),
    ];
    rules.into_iter().find(|(holds, _)| !holds).map(|(_, what)| what)
}

fn is_partition(mut ranges: Vec<&RowRange>) -> bool {
    ranges.sort_by(|a, b| a.start.cmp(&b.start));
    ranges.first().is_some_and(|first| first.start.is_empty())
        && ranges.last().is_some_and(|last| last.end.is_none())
        && ranges
            .windows(2)
            .all(|pair| pair[0].end.as_ref() == Some(&pair[1].start))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_must_cover_every_row_once() {
        let range = |start: &'static str, end: Option<&'static str>| RowRange {
            start: start.into(),
            end: end.map(Into::into),
        };
        let (low, high, later) = (range("", Some("m")), range("m", None), range("n", None));
        assert!(is_partition(vec![&high, &low]));
        for broken in [
            vec![],
            vec![&low],
            vec![&high],
            vec![&low, &later],
            vec![&low, &high, &later],
        ] {
            assert!(!is_partition(broken));
        }
    }
}
