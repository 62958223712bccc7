//! Refuses the reads that need what a restore has yet to load (INV-134).

use tidemark_base::selector::RowSelector;
use tidemark_base::{Error, ErrorKind, FamilyId, FamilySettings, ReadFilter, Reason, Result, TableSchema};

/// Fails with `COPY_INCOMPLETE` if the filter selects cells that may be missing. Call it before the read takes its
/// snapshot, with the replica's own schema: that follows the loads in the log.
///
/// At first only the restore reads, under the temporary name, to find where it continues.
pub(crate) fn check_loaded(schema: &TableSchema, table: &str, filter: &ReadFilter) -> Result<()> {
    let Some(restore) = &schema.restore else { return Ok(()) };
    let is_read_series = |family: &FamilySettings| {
        family.layout.block_micros().is_some() && filter.families.as_ref().is_none_or(|ids| ids.contains(&family.id))
    };
    let is_series = |id: FamilyId| {
        schema
            .family(id)
            .is_some_and(|family| family.layout.block_micros().is_some())
    };
    let is_complete = |from: i64| {
        let RowSelector { attributes, silence } = &filter.selector;
        let has_cells = filter.timestamps.from >= from || !schema.families.iter().any(is_read_series);
        // The newest value of an attribute can have any age.
        let has_attributes = !attributes.iter().any(|condition| is_series(condition.attribute.family));
        has_cells && has_attributes && silence.as_ref().is_none_or(|silence| silence.since_micros >= from)
    };
    let (message, first_step) = match restore.loaded_from_micros {
        None if table == restore.temporary_name => return Ok(()),
        None => ("the table is being restored".to_owned(), String::new()),
        Some(from) if is_complete(from) => return Ok(()),
        Some(from) => {
            let from = jiff::Timestamp::from_microsecond(from).unwrap_or(jiff::Timestamp::MAX);
            (
                format!("the table is being restored, and is complete only from {from} on"),
                format!("read only timestamps from then on, as with --since {from}, or "),
            )
        }
    };
    let error = Error::new(ErrorKind::FailedPrecondition, Reason::CopyIncomplete, message);
    Err(error.action(format!(
        "{first_step}wait for tidemark backup restore; if that has stopped, run it again"
    )))
}
