//! The `MergeFamilies` command: merges another region's families into a table's (INV-53).

use crate::command::{CommandOutput, MergeMode};
use crate::families::TableFamilies;
use crate::families::stamp::Stamp;
use crate::state::{CatalogState, Outcome};
use tidemark_base::{Error, ErrorKind, Reason, Result, TableId};

/// Merges everything that does not conflict.
pub(crate) fn apply(
    state: &mut CatalogState,
    id: TableId,
    theirs: &TableFamilies,
    mode: &MergeMode,
    now: Stamp,
) -> Result<Outcome> {
    theirs.check()?;
    let dropped = || Error::new(ErrorKind::NotFound, Reason::TableNotFound, "the table was dropped");
    let table = state.view.tables.get_mut(&id).ok_or_else(dropped)?;
    let (ours, output) = (TableFamilies::of(table), CommandOutput::Table(id));
    let merged = match mode {
        MergeMode::Newest => ours.merge(theirs),
        MergeMode::Override => ours.merge(&theirs.overriding(&ours, now)),
        MergeMode::OverLink { peer, link, scope } => match table.links.get(peer) {
            Some(record) if record.link == *link && record.carries_schema() => ours.follow(theirs, scope, now),
            _ => return Ok(Outcome::unchanged(output)),
        },
    };
    let changed = merged.families.store(table);
    Ok(Outcome { changed, output })
}
