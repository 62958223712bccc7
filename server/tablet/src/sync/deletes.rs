//! A bounded summary of deletes. It may report a delete that never happened, but never misses one.
//!
//! Tombstones within a row share one of [`BUCKETS`] buckets by the hash of the row key. Entries over row ranges are
//! listed, and merged when there are too many.

use crate::state_keys::PREFIX_RECENT;
use bytes::Bytes;
use std::collections::BTreeMap;
use tidemark_base::codec::Malformed;
use tidemark_base::{
    CellRef, CommitTs, FamilyId, Hlc, RowRange, Scope, TimestampRange, TombstoneRef, VersionLimit, limits,
};
use tidemark_engine::WriteBatch;
use tidemark_records as records;
use tidemark_records::field::ensure;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// A full summary takes about 880 KiB.
const BUCKETS: usize = 1 << 14;
const RANGES_PER_KIND_MAX: usize = 32;
pub(crate) const RANGES_MAX: usize = 3 * RANGES_PER_KIND_MAX;
/// An upper bound for an encoded summary.
pub(crate) const DELETES_BYTES_MAX: usize = BUCKETS * 64 + RANGES_MAX * (2 * limits::ROW_BYTES_MAX + 128);

/// Why cells may be missing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kind {
    /// A version limit changed, so the old one no longer hides the cells that it evicted.
    Limit,
    /// A TTL was raised, so the old one no longer hides the cells that had expired.
    Expiry,
    /// A client deleted them.
    Delete,
}

/// Bounds on the commit times and cells of some deletes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Extent {
    first_hlc: Hlc,
    last_hlc: Hlc,
    /// The greatest epoch. A delete hides the cells of earlier epochs whatever their hlc.
    last_epoch: u32,
    timestamps: TimestampRange,
    /// A bit for the hash of each column.
    columns: u64,
}

impl Extent {
    fn new(commit_ts: CommitTs, timestamps: TimestampRange, columns: u64) -> Extent {
        Extent {
            first_hlc: commit_ts.hlc,
            last_hlc: commit_ts.hlc,
            last_epoch: commit_ts.epoch,
            timestamps,
            columns,
        }
    }

    fn add(&mut self, other: &Extent) {
        self.first_hlc = self.first_hlc.min(other.first_hlc);
        self.last_hlc = self.last_hlc.max(other.last_hlc);
        self.last_epoch = self.last_epoch.max(other.last_epoch);
        self.timestamps.from = self.timestamps.from.min(other.timestamps.from);
        self.timestamps.to = self.timestamps.to.max(other.timestamps.to);
        self.columns |= other.columns;
    }

    fn may_cover(&self, cell: &CellRef<'_>, is_limited: bool) -> bool {
        // Under a version limit, the deleted cell may have evicted an older one.
        let from = if is_limited { i64::MIN } else { self.timestamps.from };
        (cell.commit_ts.epoch, cell.commit_ts.hlc) <= (self.last_epoch, self.last_hlc)
            && (from..=self.timestamps.to).contains(&cell.timestamp)
            && self.columns & column_bit(cell.family, cell.qualifier) != 0
    }

    fn may_include(&self, tombstone: &TombstoneRef<'_>) -> bool {
        let columns = columns_of(tombstone.scope);
        (self.first_hlc..=self.last_hlc).contains(&tombstone.commit_ts.hlc)
            && tombstone.commit_ts.epoch <= self.last_epoch
            && self.timestamps.hull(tombstone.timestamps) == self.timestamps
            && self.columns & columns == columns
    }

    /// The parts at or below `hlc`, and above it.
    fn split(self, hlc: Hlc) -> (Option<Extent>, Option<Extent>) {
        let (last_hlc, first_hlc) = (self.last_hlc.min(hlc), self.first_hlc.max(hlc.next()));
        (
            (self.first_hlc <= hlc).then_some(Extent { last_hlc, ..self }),
            (self.last_hlc > hlc).then_some(Extent { first_hlc, ..self }),
        )
    }
}

impl From<Extent> for records::DeleteExtent {
    fn from(extent: Extent) -> records::DeleteExtent {
        records::DeleteExtent {
            first_hlc: extent.first_hlc.0,
            last_hlc: extent.last_hlc.0,
            last_epoch: extent.last_epoch,
            from: extent.timestamps.from,
            to: extent.timestamps.to,
            columns: extent.columns,
        }
    }
}

impl From<records::DeleteExtent> for Extent {
    fn from(record: records::DeleteExtent) -> Extent {
        Extent {
            first_hlc: Hlc(record.first_hlc),
            last_hlc: Hlc(record.last_hlc),
            last_epoch: record.last_epoch,
            timestamps: TimestampRange {
                from: record.from,
                to: record.to,
            },
            columns: record.columns,
        }
    }
}

fn column_bit(family: FamilyId, qualifier: &[u8]) -> u64 {
    1 << (xxh3_64_with_seed(qualifier, u64::from(family.0)) % 64)
}

fn columns_of(scope: Scope<'_>) -> u64 {
    match scope {
        Scope::Column { family, qualifier } => column_bit(family, qualifier),
        _ => u64::MAX,
    }
}

/// The rows to which a tombstone applies.
pub(super) fn rows_of(tombstone: &TombstoneRef<'_>) -> RowRange {
    match tombstone.scope {
        Scope::RowRange { end, .. } => RowRange {
            start: Bytes::copy_from_slice(tombstone.row),
            end: end.map(Bytes::copy_from_slice),
        },
        _ => RowRange::row(tombstone.row),
    }
}

/// Backups store these numbers, so the function must not change.
fn bucket_of(row: &[u8]) -> u16 {
    (xxh3_64(row) % BUCKETS as u64) as u16
}

/// One or more entries of one kind over a range of rows.
#[derive(Clone, Debug, PartialEq, Eq)]
struct RangeItem {
    kind: Kind,
    family: Option<FamilyId>,
    rows: RowRange,
    extent: Extent,
}

impl RangeItem {
    fn add(&mut self, other: RangeItem) {
        self.family = self.family.filter(|_| self.family == other.family);
        self.rows = RowRange {
            start: self.rows.start.clone().min(other.rows.start),
            end: self.rows.end.clone().zip(other.rows.end).map(|(a, b)| a.max(b)),
        };
        self.extent.add(&other.extent);
    }

    fn to_record(&self) -> records::deletes::Range {
        let kind = match self.kind {
            Kind::Limit => records::deletes::Kind::Limit,
            Kind::Expiry => records::deletes::Kind::Expiry,
            Kind::Delete => records::deletes::Kind::Delete,
        };
        records::deletes::Range {
            kind: kind.into(),
            family: self.family.map(|family| family.0),
            rows: (&self.rows).into(),
            extent: self.extent.into(),
        }
    }

    fn from_record(record: records::deletes::Range) -> Result<RangeItem, Malformed> {
        Ok(RangeItem {
            kind: match records::deletes::Kind::try_from(record.kind) {
                Ok(records::deletes::Kind::Limit) => Kind::Limit,
                Ok(records::deletes::Kind::Expiry) => Kind::Expiry,
                Ok(records::deletes::Kind::Delete) => Kind::Delete,
                Err(_) => return Err(Malformed::NEWER),
            },
            family: record.family.map(FamilyId),
            rows: record.rows.try_into()?,
            extent: record.extent.into(),
        })
    }
}

/// A part of the summary that is stored as one state record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Part {
    Bucket(u16),
    Ranges,
}

/// The summary.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Deletes {
    pub(crate) buckets: BTreeMap<u16, Extent>,
    /// The deletes over ranges of rows, oldest first.
    ranges: Vec<RangeItem>,
}

impl Deletes {
    pub(crate) fn is_empty(&self) -> bool {
        self.buckets.is_empty() && self.ranges.is_empty()
    }

    /// The only row keys in the summary are the bounds of these.
    pub(crate) fn row_ranges(&self) -> impl Iterator<Item = &RowRange> {
        self.ranges.iter().map(|item| &item.rows)
    }

    /// Adds a tombstone and returns the part that changed.
    pub(crate) fn add_tombstone(&mut self, tombstone: &TombstoneRef<'_>) -> Part {
        let extent = Extent::new(tombstone.commit_ts, tombstone.timestamps, columns_of(tombstone.scope));
        let Scope::RowRange { family, .. } = tombstone.scope else {
            let bucket = bucket_of(tombstone.row);
            self.add_bucket(bucket, extent);
            return Part::Bucket(bucket);
        };
        self.add_range(RangeItem {
            // Only a raised TTL writes a range tombstone for one family.
            kind: family.map_or(Kind::Delete, |_| Kind::Expiry),
            family,
            rows: rows_of(tombstone),
            extent,
        });
        Part::Ranges
    }

    /// Adds a limit entry and returns the part that changed.
    pub(crate) fn add_limit(&mut self, limit: &VersionLimit) -> Part {
        self.add_range(RangeItem {
            kind: Kind::Limit,
            family: Some(limit.family),
            rows: limit.rows.clone(),
            extent: Extent::new(limit.commit_ts, TimestampRange::ALL, u64::MAX),
        });
        Part::Ranges
    }

    fn add_bucket(&mut self, bucket: u16, extent: Extent) {
        self.buckets.entry(bucket).or_insert(extent).add(&extent);
    }

    fn add_range(&mut self, item: RangeItem) {
        if self.ranges.contains(&item) {
            return;
        }
        let kind = item.kind;
        self.ranges.push(item);
        let of_kind: Vec<usize> = (0..self.ranges.len())
            .filter(|at| self.ranges[*at].kind == kind)
            .collect();
        if of_kind.len() > RANGES_PER_KIND_MAX {
            let second = self.ranges.remove(of_kind[1]);
            self.ranges[of_kind[0]].add(second);
        }
    }

    pub(crate) fn add_all(&mut self, other: Deletes) {
        for (bucket, extent) in other.buckets {
            self.add_bucket(bucket, extent);
        }
        other.ranges.into_iter().for_each(|item| self.add_range(item));
    }

    /// The deletes at or below `hlc`, and those above it.
    pub(crate) fn split(&self, hlc: Hlc) -> (Deletes, Deletes) {
        let (mut below, mut above) = (Deletes::default(), Deletes::default());
        for (bucket, extent) in &self.buckets {
            let (low, high) = extent.split(hlc);
            below.buckets.extend(low.map(|extent| (*bucket, extent)));
            above.buckets.extend(high.map(|extent| (*bucket, extent)));
        }
        for item in &self.ranges {
            let (low, high) = item.extent.split(hlc);
            let with = |extent| RangeItem { extent, ..item.clone() };
            below.ranges.extend(low.map(with));
            above.ranges.extend(high.map(with));
        }
        (below, above)
    }

    /// False if no cell of the row can be affected.
    pub(crate) fn may_touch(&self, row: &[u8]) -> bool {
        self.buckets.contains_key(&bucket_of(row)) || self.ranges.iter().any(|item| item.rows.contains(row))
    }

    /// True if a tombstone within one row, with an hlc above this one, may be in the row.
    pub(crate) fn has_row_delete_above(&self, row: &[u8], hlc: Hlc) -> bool {
        self.buckets
            .get(&bucket_of(row))
            .is_some_and(|extent| extent.last_hlc > hlc)
    }

    /// The hlc of the latest tombstone of a raised TTL, or the minimum.
    pub(crate) fn last_expiry_hlc(&self) -> Hlc {
        let expiries = self.ranges.iter().filter(|item| item.kind == Kind::Expiry);
        expiries.map(|item| item.extent.last_hlc).fold(Hlc::MIN, Hlc::max)
    }

    /// False if this delete of a client is certainly not among the summarized ones.
    pub(crate) fn may_include(&self, tombstone: &TombstoneRef<'_>) -> bool {
        if !matches!(tombstone.scope, Scope::RowRange { .. }) {
            let bucket = self.buckets.get(&bucket_of(tombstone.row));
            return bucket.is_some_and(|extent| extent.may_include(tombstone));
        }
        let may_be_it = |item: &&RangeItem| item.kind == Kind::Delete && item.extent.may_include(tombstone);
        rows_of(tombstone).is_covered_by(self.ranges.iter().filter(may_be_it).map(|item| &item.rows))
    }

    /// True if the summary certainly has this entry.
    pub(crate) fn has_limit(&self, limit: &VersionLimit) -> bool {
        let extent = Extent::new(limit.commit_ts, TimestampRange::ALL, u64::MAX);
        let is_it =
            |item: &&RangeItem| (item.kind, item.family, item.extent) == (Kind::Limit, Some(limit.family), extent);
        limit
            .rows
            .is_covered_by(self.ranges.iter().filter(is_it).map(|item| &item.rows))
    }

    /// True if it has no tombstone, and at most one limit entry for each family.
    pub(crate) fn has_only_first_limits(&self) -> bool {
        let is_first = |(at, item): (usize, &RangeItem)| {
            item.kind == Kind::Limit && !self.ranges[..at].iter().any(|other| other.family == item.family)
        };
        self.buckets.is_empty() && self.ranges.iter().enumerate().all(is_first)
    }

    /// Keeps the deletes whose hlc may be at least what `least_hlc` gives for their kind and family.
    pub(crate) fn retain_from(&mut self, least_hlc: impl Fn(Kind, Option<FamilyId>) -> Hlc) {
        let in_rows = least_hlc(Kind::Delete, None);
        self.buckets.retain(|_, extent| extent.last_hlc >= in_rows);
        self.ranges
            .retain(|item| item.extent.last_hlc >= least_hlc(item.kind, item.family));
    }

    /// The parts of `rows` that entries over row ranges may affect.
    pub(crate) fn ranges_within(&self, rows: &RowRange) -> Vec<RowRange> {
        let clipped = self.ranges.iter().map(|item| item.rows.intersect(rows));
        clipped.filter(|range| !range.is_empty()).collect()
    }

    /// Whether the family may have had a version limit.
    pub(crate) fn is_limited(&self, family: FamilyId) -> bool {
        let mut limits = self.ranges.iter().filter(|item| item.kind == Kind::Limit);
        limits.any(|item| item.family.is_none_or(|limited| limited == family))
    }

    /// The strongest kind of entry that may have been committed after the cell and removed it.
    pub(crate) fn cause(&self, cell: &CellRef<'_>) -> Option<Kind> {
        let of_family = |item: &RangeItem| item.family.is_none_or(|family| family == cell.family);
        let is_limited = self.is_limited(cell.family);
        let bucket = self.buckets.get(&bucket_of(cell.row));
        if bucket.is_some_and(|extent| extent.may_cover(cell, is_limited)) {
            return Some(Kind::Delete);
        }
        let covers = |item: &&RangeItem| {
            item.extent.may_cover(cell, is_limited) && item.rows.contains(cell.row) && of_family(item)
        };
        self.ranges.iter().filter(covers).map(|item| item.kind).max()
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        records::encode(&self.to_record())
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Deletes, Malformed> {
        Deletes::from_record(records::decode(bytes)?)
    }

    pub(crate) fn to_record(&self) -> records::Deletes {
        let buckets = self
            .buckets
            .iter()
            .map(|(bucket, extent)| (u32::from(*bucket), (*extent).into()));
        records::Deletes {
            buckets: buckets.collect(),
            ranges: self.ranges.iter().map(RangeItem::to_record).collect(),
        }
    }

    pub(crate) fn from_record(record: records::Deletes) -> Result<Deletes, Malformed> {
        ensure(
            record.buckets.keys().all(|bucket| (*bucket as usize) < BUCKETS),
            "no such bucket of deletes",
        )?;
        ensure(record.ranges.len() <= RANGES_MAX, "too many ranges of deletes")?;
        let buckets = record
            .buckets
            .into_iter()
            .map(|(bucket, extent)| (bucket as u16, extent.into()));
        Ok(Deletes {
            buckets: buckets.collect(),
            ranges: record
                .ranges
                .into_iter()
                .map(RangeItem::from_record)
                .collect::<Result<_, _>>()?,
        })
    }

    /// Writes one part of the summary of recent deletes.
    pub(crate) fn store_part(&self, batch: &mut dyn WriteBatch, part: Part) {
        let Part::Bucket(bucket) = part else {
            let ranges = Deletes {
                buckets: BTreeMap::new(),
                ranges: self.ranges.clone(),
            };
            return batch.put_state(PREFIX_RECENT, &ranges.encode());
        };
        let key = [PREFIX_RECENT, &bucket.to_be_bytes()].concat();
        match self.buckets.get(&bucket) {
            Some(extent) => batch.put_state(&key, &records::encode(&records::DeleteExtent::from(*extent))),
            None => batch.delete_state(&key),
        }
    }

    /// The inverse of [`Deletes::store_part`].
    pub(crate) fn load_part(&mut self, key: &[u8], value: &[u8]) -> Result<(), Malformed> {
        match key.get(PREFIX_RECENT.len()..).unwrap_or_default() {
            [] => self.ranges = Deletes::decode(value)?.ranges,
            &[high, low] => {
                let extent: records::DeleteExtent = records::decode(value)?;
                self.buckets.insert(u16::from_be_bytes([high, low]), extent.into());
            }
            _ => return Err(Malformed("the key of a bucket of deletes has the wrong length")),
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_largest_summary_round_trips_within_its_bound() {
        let extent = Extent::new(CommitTs::MAX, TimestampRange::ALL, u64::MAX);
        let row = Bytes::from(vec![7; limits::ROW_BYTES_MAX + 1]);
        let range = |kind| RangeItem {
            kind,
            family: Some(FamilyId(1)),
            rows: RowRange {
                start: row.clone(),
                end: Some(row.clone()),
            },
            extent,
        };
        let kinds = [Kind::Limit, Kind::Expiry, Kind::Delete].repeat(RANGES_PER_KIND_MAX);
        let mut deletes = Deletes {
            buckets: (0..BUCKETS as u16).map(|bucket| (bucket, extent)).collect(),
            ranges: kinds.into_iter().map(range).collect(),
        };
        let bytes = deletes.encode();
        assert!(bytes.len() <= DELETES_BYTES_MAX);
        assert_eq!(Deletes::decode(&bytes).unwrap(), deletes);
        deletes.ranges.push(range(Kind::Delete));
        assert!(Deletes::decode(&deletes.encode()).is_err());
    }
}
