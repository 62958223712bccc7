//! Turns a [`Pushdown`] into a Tidemark filter. What exceeds Tidemark's limits is left to the matcher.

use crate::catalog::{MappedFamily, MappedTable};
use crate::exception::Result;
use crate::filter::{Pushdown, successor};
use crate::limits::PREDICATE_OPERAND_BYTES_MAX;
use bytes::Bytes;
use tidemark_base::limits::{
    NAME_BYTES_MAX, QUALIFIER_BYTES_MAX, READ_FILTER_BYTES_MAX, READ_RANGES_MAX, ROW_BYTES_MAX,
};
use tidemark_client::{Filter, RowRange, Timestamp, TimestampRange};

/// The families that a read selects, in HBase's order.
pub(super) fn families<'a>(table: &'a MappedTable, pushdown: &Pushdown) -> Result<Vec<&'a MappedFamily>> {
    if pushdown.columns.is_empty() {
        return Ok(table.families.iter().collect());
    }
    pushdown.columns.keys().map(|name| table.family(name)).collect()
}

/// Whether Tidemark returns these families in the same order. Escaping a name can move it.
pub(super) fn is_ordered(families: &[&MappedFamily]) -> bool {
    families.is_sorted_by(|a, b| a.name <= b.name)
}

/// Whether a filter can name all of the columns.
pub(super) fn is_exact(pushdown: &Pushdown) -> bool {
    let qualifiers = || pushdown.columns.values().flatten();
    let bytes: usize = qualifiers().map(|name| name.len() + 2 * NAME_BYTES_MAX).sum();
    (bytes < READ_FILTER_BYTES_MAX / 2 && qualifiers().count() <= READ_RANGES_MAX)
        && qualifiers().all(|name| name.len() <= QUALIFIER_BYTES_MAX)
}

/// Selects a cell of each row that can match, if Tidemark can tell. It compares bytewise only in untyped families.
pub(super) fn to_probe(table: &MappedTable, pushdown: &Pushdown) -> Option<Filter> {
    let (required, mut cells) = (pushdown.required_value.as_ref()?, pushdown.clone());
    if let Some((family, qualifier)) = &required.column {
        cells.columns = [(family.clone(), [qualifier.clone()].into())].into();
    }
    let is_typed = families(table, &cells).ok()?.iter().any(|it| it.types.is_typed());
    if is_typed || required.operand.len() > PREDICATE_OPERAND_BYTES_MAX {
        return None;
    }
    let filter = to_filter(table, &cells).ok()?.cells_per_row(1).strip_values();
    Some(filter.value(required.op, required.operand.clone()))
}

pub(super) fn to_filter(table: &MappedTable, pushdown: &Pushdown) -> Result<Filter> {
    // Without a list of families, a read also finds one that is newer than `table`.
    let (mut whole, mut columns) = (Vec::new(), Vec::new());
    let is_exact = is_exact(pushdown);
    for (family, qualifiers) in &pushdown.columns {
        let family = table.family(family)?.name.as_str();
        if is_exact && !qualifiers.is_empty() {
            columns.extend(qualifiers.iter().map(|qualifier| (family, qualifier)));
        } else {
            whole.push(family);
        }
    }
    let mut filter = Filter::new().families(whole).timestamps(timestamps(pushdown));
    let range = &pushdown.qualifiers;
    let longest = range.start.len().max(range.end.as_ref().map_or(0, Bytes::len));
    if !columns.is_empty() {
        filter = filter.columns(columns);
    } else if *range != RowRange::all() && !range.is_empty() && longest <= QUALIFIER_BYTES_MAX {
        filter = filter.qualifier_range(&range.start, range.end.as_deref());
    }
    if let Some(versions) = pushdown.latest {
        filter = filter.latest(versions);
    }
    if pushdown.is_first_cell_only && is_exact && is_ordered(&families(table, pushdown)?) {
        filter = filter.cells_per_row(1);
    }
    Ok(filter)
}

/// Whether `latest` may have cut off versions that the client wants, because some of those that it has counted were
/// in the same millisecond and so became one.
pub(super) fn may_lack_versions(pushdown: &Pushdown, cells_read: usize, cells_kept: usize) -> bool {
    cells_kept < cells_read && pushdown.latest.is_some_and(|versions| versions > 1)
}

/// Returns the same rows with bounds that Tidemark accepts. HBase allows longer keys than Tidemark.
pub(super) fn storable(rows: RowRange) -> RowRange {
    let shorten = |key: Bytes| match key.len() {
        0..=ROW_BYTES_MAX => key,
        _ => successor(&key[..ROW_BYTES_MAX]),
    };
    RowRange {
        start: shorten(rows.start),
        end: rows.end.map(shorten),
    }
}

fn timestamps(pushdown: &Pushdown) -> TimestampRange {
    let time = &pushdown.time_ms;
    TimestampRange {
        start: (time.start > 0).then(|| Timestamp::from_millis(time.start)),
        end: (time.end < i64::MAX).then(|| Timestamp::from_millis(time.end)),
    }
}
