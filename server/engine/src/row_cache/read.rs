//! Serves reads of latest cells row by row: from the row cache on a hit, and from storage on a miss.

use crate::api::{Access, CellVisitor, EngineError, RowReader, RowRequest};
use tidemark_base::read::{QualifierFilter, ReadFilter, ReadSpec, ValueFilter};
use tidemark_base::{CellRef, FamilyId};

/// The named columns times the rows of a cacheable read. Each cached cell is compared with every name, and each miss
/// compiles the filter again.
const NAMED_CELLS_MAX: usize = 16_384;

/// Runs a [cacheable read](is_cacheable_read) through the row cache, filling it on a miss where possible. Each row is
/// read from its own snapshot, taken during this call. `in_memory` restricts misses like [`Access::InMemory`]. Returns
/// false if `each` stopped the read.
pub fn read_latest<E: RowReader + ?Sized>(
    engine: &E,
    spec: &ReadSpec,
    now_micros: i64,
    in_memory: bool,
    each: CellVisitor<'_>,
) -> Result<bool, EngineError> {
    let fills = can_fill_cache(&spec.filter);
    let families = sorted_families(spec);
    let mut visited_before = 0;
    for range in &spec.ranges {
        let Some(row) = single_row(range) else { continue };
        let request = RowRequest {
            row,
            families: families.as_deref(),
            now_micros,
        };
        let (mut more, mut visited) = (true, 0);
        let mut visit = |cell: &CellRef<'_>, visited_in_row: u64| {
            visited = visited_in_row;
            more = !passes_filter(&spec.filter, cell) || each(cell, visited_before + visited_in_row);
            more
        };
        let hit = engine.read_cached_row(&request, &mut visit);
        if !hit && fills {
            engine.read_latest_row(&request, in_memory, &mut visit)?;
        } else if !hit {
            // Do not fill the cache for a partial read: the family may be very wide.
            let one_row = ReadSpec {
                ranges: vec![range.clone()],
                filter: spec.filter.clone(),
                ..ReadSpec::default()
            };
            let access = if in_memory { Access::InMemory } else { Access::Blocking };
            let mut cursor = engine.read_with(&one_row, now_micros, access)?;
            while cursor.advance()? && visit(&cursor.cell(), cursor.visited_bytes()) {}
        }
        if !more {
            return Ok(false);
        }
        visited_before += visited;
    }
    Ok(true)
}

/// Reads like [`read_latest`], but from the row cache alone. Returns false on the first miss or if `each` stopped the
/// read. The cells visited until then are a correct prefix of the result.
pub fn read_latest_cached<E: RowReader + ?Sized>(
    engine: &E,
    spec: &ReadSpec,
    now_micros: i64,
    each: CellVisitor<'_>,
) -> bool {
    let families = sorted_families(spec);
    spec.ranges.iter().filter_map(single_row).all(|row| {
        let request = RowRequest {
            row,
            families: families.as_deref(),
            now_micros,
        };
        let mut more = true;
        let hit = engine.read_cached_row(&request, &mut |cell, visited| {
            more = !passes_filter(&spec.filter, cell) || each(cell, visited);
            more
        });
        hit && more
    })
}

/// True if the row cache can serve this read: it requests the latest cell of each column of individual rows, filtered
/// at most by family, exact qualifiers and a minimum timestamp.
pub fn is_cacheable_read(spec: &ReadSpec) -> bool {
    let filter = &spec.filter;
    let named = match &filter.qualifier {
        QualifierFilter::Any => 0,
        QualifierFilter::Exact(list) => list.len(),
        QualifierFilter::Columns(list) => list.len(),
        QualifierFilter::Prefix(_) | QualifierFilter::Range { .. } | QualifierFilter::Regex(_) => return false,
    };
    named * spec.ranges.len() <= NAMED_CELLS_MAX
        && filter.latest == Some(1)
        && filter.timestamps.to == i64::MAX
        && filter.value == ValueFilter::Any
        && filter.row_regex.is_none()
        && filter.row_sample_per_million.is_none()
        && filter.selector.selects_all()
        && filter.cells_per_row.is_none()
        && !filter.strip_values
        && filter.as_of.is_none()
        && !spec.reverse
        && spec.rows_limit.is_none()
        && spec.resume_after.is_none()
        && !spec.ranges.is_empty()
        && spec.ranges.iter().all(|range| single_row(range).is_some())
}

/// The row key, if the range contains exactly one row.
fn single_row(range: &tidemark_base::RowRange) -> Option<&[u8]> {
    let end = range.end.as_ref()?;
    let (last, row) = end.split_last()?;
    (*last == 0 && *row == range.start[..]).then_some(row)
}

/// True if a cached cell of a requested family passes the filter of a [cacheable read](is_cacheable_read).
fn passes_filter(filter: &ReadFilter, cell: &CellRef<'_>) -> bool {
    let column = match &filter.qualifier {
        QualifierFilter::Exact(list) => list.iter().any(|qualifier| *qualifier == *cell.qualifier),
        QualifierFilter::Columns(list) => {
            let mut listed = list.iter().filter(|(family, _)| *family == cell.family).peekable();
            listed.peek().is_none() || listed.any(|(_, qualifier)| *qualifier == *cell.qualifier)
        }
        _ => true,
    };
    column && cell.timestamp >= filter.timestamps.from
}

/// True if the filter selects all latest cells of its families, so that the read can fill the cache.
fn can_fill_cache(filter: &ReadFilter) -> bool {
    filter.qualifier == QualifierFilter::Any && filter.timestamps.from == i64::MIN
}

fn sorted_families(spec: &ReadSpec) -> Option<Vec<FamilyId>> {
    let mut families = spec.filter.families.clone()?;
    families.sort_unstable();
    families.dedup();
    Some(families)
}
