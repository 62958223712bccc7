//! Decides which tables need a failback, from the table lists of the regions that responded. Pure.

use super::Result;
use crate::{CopyUse, Failback, Ownership, ProcedureError, TableInfo};
use std::collections::{BTreeMap, BTreeSet};

/// Each region's tables, by the region's name.
pub(super) type Survey = BTreeMap<String, Vec<TableInfo>>;

/// The failback of one table, as the operator confirms it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Task {
    /// The table's name.
    pub table: String,
    /// The owner now.
    pub owner: String,
    /// The owner afterwards.
    pub to: String,
    /// `None` for a table that has not moved, and only needs its copy in a returning region.
    pub record: Option<Failback>,
}

impl Task {
    /// The command that continues this task.
    pub fn command(&self) -> String {
        match self.home() {
            Some(home) if home != self.to => format!("tidemark dr failback {} --stay", self.table),
            _ => format!("tidemark dr failback {}", self.table),
        }
    }

    /// The region that the record names.
    pub(super) fn home(&self) -> Option<&str> {
        self.record.as_ref().map(|record| record.to.as_str())
    }
}

/// The result of [`Procedure::select`](super::Procedure::select).
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Selection {
    /// The tables that need a failback.
    pub tasks: Vec<Task>,
    /// Why a table without a task may not be back to normal.
    pub doubts: Vec<String>,
    /// Problems that a failback does not solve.
    pub notes: Vec<String>,
}

/// No `names` select all tables.
pub(super) fn select(survey: &Survey, names: &[String], stay: bool) -> Result<Selection> {
    let (is_all, mut names) = (names.is_empty(), names.iter().collect::<BTreeSet<_>>());
    if is_all {
        let owned = survey.values().flatten().filter(|table| table.ownership.is_some());
        names.extend(owned.map(|table| &table.name));
    }
    if names.is_empty() {
        let hint = "if this region was redeployed, give the addresses of another in --region-addresses";
        return Err(ProcedureError::rejected("no table is replicated").with_action(hint));
    }
    let tables = names
        .into_iter()
        .map(|name| latest(survey, name))
        .collect::<Result<Vec<_>>>()?;
    let records = tables
        .iter()
        .filter_map(|(_, _, ownership)| ownership.failback.as_ref());
    let returning: BTreeSet<&String> = records
        .filter(|record| !record.drill)
        .map(|record| &record.to)
        .collect();
    let mut selection = Selection::default();
    for &(region, table, ownership) in &tables {
        let (name, owner, record) = (&table.name, &ownership.owner, ownership.failback.clone());
        // A region that has lost its disks has also lost its copies of the tables that it did not own.
        let lacks_copy = |peer: &String| {
            survey.contains_key(peer)
                && view(survey, peer, name)
                    .is_none_or(|(copy, _)| copy.history != table.history || !copy.state.allows(CopyUse::Read))
        };
        // The records are gone once the moved tables are back, and an earlier run may have failed to rebuild this one.
        let shares = region == owner
            && table
                .peers
                .iter()
                .any(|peer| (is_all && returning.contains(peer)) || lacks_copy(peer));
        if record.is_some() || shares {
            selection.tasks.push(Task {
                table: name.clone(),
                owner: owner.clone(),
                to: match &record {
                    Some(record) if !stay => record.to.clone(),
                    _ => owner.clone(),
                },
                record,
            });
            continue;
        }
        let silent = |peer: &&String| *peer != owner && !survey.contains_key(*peer);
        if let Some(peer) = table.peers.iter().find(silent) {
            (selection.doubts).push(format!("{peer} does not respond, and may have taken over {name}"));
        } else if !survey.contains_key(owner) {
            selection.notes.push(format!(
                "{owner}, the owner of {name}, does not respond; if it is lost: tidemark dr failover {name}"
            ));
        } else if view(survey, owner, name).is_none_or(|(_, known)| known.owner != *owner) {
            (selection.doubts).push(format!("{owner} does not know that it owns {name}"));
        }
    }
    Ok(selection)
}

/// The replicated table of this name in one region.
fn view<'a>(survey: &'a Survey, region: &str, name: &str) -> Option<(&'a TableInfo, &'a Ownership)> {
    let table = survey.get(region)?.iter().find(|table| table.name == name)?;
    Some((table, table.ownership.as_ref()?))
}

/// The newest view of a table, and its region. The returning region may not have heard of the failover.
fn latest<'a>(survey: &'a Survey, name: &str) -> Result<(&'a String, &'a TableInfo, &'a Ownership)> {
    let views =
        (survey.keys()).filter_map(|region| view(survey, region, name).map(|(table, known)| (region, table, known)));
    // Within an epoch, the owner's record is the newest.
    let latest = views.max_by_key(|(region, _, known)| (known.epoch, known.owner == **region));
    let missing = || ProcedureError::rejected(format!("there is no replicated table {name}"));
    latest.ok_or_else(|| missing().with_action("tidemark dr status"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admin::failback::tests::table;

    fn view(peer: &str, owner: &str, epoch: u32, to: Option<&str>) -> Vec<TableInfo> {
        let mut table = table(&[peer]);
        let ownership = table.ownership.as_mut().unwrap();
        (ownership.owner, ownership.epoch) = (owner.into(), epoch);
        ownership.failback = to.map(|to| Failback {
            to: to.into(),
            drill: false,
            throttle: None,
        });
        vec![table]
    }

    /// The numbers of tasks, doubts and notes.
    fn selected(east: Option<Vec<TableInfo>>, west: Option<Vec<TableInfo>>) -> [usize; 3] {
        let regions = [("east", east), ("west", west)].into_iter();
        let survey = regions.filter_map(|(name, tables)| Some((name.to_owned(), tables?)));
        let selection = select(&survey.collect(), &[], false).unwrap();
        [selection.tasks.len(), selection.doubts.len(), selection.notes.len()]
    }

    #[test]
    fn only_what_a_failover_moved_is_selected_whatever_the_old_owner_knows() {
        let unaware = || Some(view("west", "east", 1, None));
        for east in [None, Some(Vec::new()), Some(vec![table(&[])]), unaware()] {
            assert_eq!(selected(east, Some(view("east", "west", 3, Some("east")))), [1, 0, 0]);
        }
        let stale = Some(view("west", "west", 3, Some("east")));
        assert_eq!(selected(stale, Some(view("east", "west", 3, None))), [0, 0, 0]);
    }

    #[test]
    fn nothing_to_do_is_reported_only_if_it_is_known() {
        assert_eq!(selected(Some(view("west", "east", 1, None)), None), [0, 1, 0]);
        assert_eq!(selected(None, Some(view("east", "east", 1, None))), [0, 0, 1]);
        let unmoved = Some(view("east", "west", 1, None));
        assert_eq!(
            selected(Some(Vec::new()), unmoved),
            [1, 0, 0],
            "east still lacks its copy"
        );
        let (east, west) = (view("west", "west", 3, Some("east")), view("east", "east", 4, None));
        assert_eq!(selected(Some(east), Some(west)), [0, 1, 0], "an unfinished switchover");
    }
}
