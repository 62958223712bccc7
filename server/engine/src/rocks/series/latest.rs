//! [`Newest`]: lets a read of one row's latest values skip the slices that cannot have any (INV-109).
//!
//! Opening the slices of a late minute costs more than all the rest of such a read. A slice is of no use if it is older
//! than the row's newest point in memory, that point has all its columns, and no tombstone can hide the point.

use super::head::{first_key, take_record};
use super::store::SeriesReader;
use super::version::Slice;
use crate::api::EngineError;
use crate::key;
use crate::range_entry::RangeEntries;
use crate::read::iterator::EntryIterator;
use crate::rocks::view::ReadView;
use crate::series::parts::{Parts, newest_columns};
use crate::series::record_key::{RecordKey, row_family_prefix};
use tidemark_base::FamilyId;

/// The newest point of one family.
struct NewestPoint {
    family: FamilyId,
    timestamp: i64,
    /// Sorted.
    qualifiers: Vec<Vec<u8>>,
}

/// The points of a row that are certain to be visible, unless they have expired or newer cells exist.
#[derive(Default)]
pub(in crate::rocks) struct Newest(Vec<NewestPoint>);

impl Newest {
    /// True if the slice has no latest value of the row.
    pub(super) fn supersedes(&self, slice: &Slice) -> bool {
        !slice.columns.is_everything()
            && slice.columns.families().all(|(family, names)| {
                let point = self.0.iter().find(|point| point.family == family);
                point.is_some_and(|point| {
                    slice.times.last() < Some(point.timestamp)
                        && names.iter().all(|name| point.qualifiers.binary_search(name).is_ok())
                })
            })
    }
}

impl SeriesReader<'_, '_> {
    /// Looks at the open head for the only row of `view`. `cells` and `ranges` are of the same snapshot.
    pub(in crate::rocks) fn newest_points(
        &self,
        view: &ReadView<'_>,
        cells: &mut impl EntryIterator,
        ranges: &RangeEntries,
    ) -> Result<Newest, EngineError> {
        let mut newest = Newest::default();
        let Some((lower, length)) = view.lower.zip(view.only_row()) else {
            return Ok(newest);
        };
        let prefix = &lower[..length];
        if self.version.slices.is_empty() || has_cell_records(cells, &row_family_prefix(prefix, FamilyId(0)))? {
            return Ok(newest);
        }
        let mut cursor = [self.memory_cursor(&self.version.open_head().memory, view)];
        cursor[0].seek(prefix)?;
        let (mut key, mut parts, mut previous) = (Vec::new(), Parts::default(), None);
        while first_key(&cursor, &mut key) {
            let malformed = |e| self.db.corruption(format!("{e}: series records at {prefix:02x?}"));
            let family = RecordKey::parse(&key).map_err(malformed)?.family;
            // The newest time block of a family comes first.
            let is_first = previous.replace(family) != Some(family);
            take_record(&mut cursor, &mut key, is_first.then_some(&mut parts))?;
            if is_first
                && ranges.tombstones_of(&key::unescaped(prefix), family).next().is_none()
                && !has_cell_records(cells, &row_family_prefix(prefix, family))?
                && let Some((timestamp, qualifiers)) = newest_columns(&parts).map_err(malformed)?
            {
                newest.0.push(NewestPoint {
                    family,
                    timestamp,
                    qualifiers,
                });
            }
        }
        Ok(newest)
    }
}

/// In a series family, those are nearly always tombstones.
fn has_cell_records(cells: &mut impl EntryIterator, row_family: &[u8]) -> Result<bool, EngineError> {
    cells.seek(row_family);
    let found = cells.entry().is_some_and(|(key, _)| key.starts_with(row_family));
    cells.status().map(|()| found)
}
