//! The state of a run, which is also its resume token: the rows that remain, and what has been found.

use super::compare::{Compared, Mismatch, first_cursor};
use super::messages::{range_of, rows_of};
use super::{Difference, DifferenceKind};
use bytes::Bytes;
use prost::Message;
use tidemark_base::{ReadSpec, Result, RowRange, TimestampRange};
use tidemark_proto::replication::{Rows, Tally, Timestamps, Unit, VerifyToken};

/// The units that share a cut.
pub(super) const UNITS_MAX: usize = 16;
/// Beyond this many repaired ranges, adjacent ones are merged.
const REPAIRED_RANGES_MAX: usize = 64;
/// The differences of one page, in bytes. With the token, a page stays below gRPC's default message limit.
const PAGE_BYTES_MAX: usize = 2 << 20;
/// What a listed difference takes besides its row and qualifier.
const DIFFERENCE_OVERHEAD_BYTES: usize = 128;

/// The fields are those of [`VerifyToken`].
#[derive(Clone, Default)]
pub(super) struct Progress {
    pub(super) units: Vec<Unit>,
    pub(super) queued: Vec<Rows>,
    repaired: Vec<Rows>,
    pub(super) tally: Tally,
    pub(super) timestamps: Option<Timestamps>,
    pub(super) link: Option<u64>,
}

impl Progress {
    pub(super) fn start(rows: &RowRange) -> Progress {
        let rows = Some(rows.clone()).filter(|rows| !rows.is_empty());
        Progress {
            queued: rows.into_iter().map(rows_of).collect(),
            ..Progress::default()
        }
    }

    pub(super) fn from_token(token: Bytes) -> Option<Progress> {
        let token = VerifyToken::decode(token).ok()?;
        Some(Progress {
            units: token.units,
            queued: token.queued,
            repaired: token.repaired,
            tally: token.tally,
            timestamps: token.timestamps,
            link: token.link,
        })
    }

    pub(super) fn into_token(self) -> Bytes {
        let token = VerifyToken {
            units: self.units,
            queued: self.queued,
            repaired: self.repaired,
            tally: self.tally,
            timestamps: self.timestamps,
            link: self.link,
        };
        token.encode_to_vec().into()
    }

    pub(super) fn is_done(&self) -> bool {
        self.units.is_empty() && self.queued.is_empty()
    }

    pub(super) fn remaining(&self) -> impl Iterator<Item = RowRange> {
        let units = self.units.iter().map(|unit| &unit.rows);
        units.chain(&self.queued).map(range_of)
    }

    /// Divides the first queued range into units. `splits` has the first [`UNITS_MAX`] of each region in that range.
    pub(super) fn divide(&mut self, mut splits: Vec<Bytes>) {
        splits.sort();
        splits.dedup();
        let mut splits = splits.into_iter();
        while let Some(rest) = self.queued.first_mut().filter(|_| self.units.len() < UNITS_MAX) {
            let split = splits.next();
            let rows = Rows {
                start: rest.start.clone(),
                end: split.clone().or(rest.end.clone()),
            };
            self.units.push(Unit {
                rows,
                cursor: first_cursor(),
                differing: None,
            });
            let Some(split) = split else {
                self.queued.remove(0);
                return;
            };
            rest.start = split;
        }
    }

    /// Restricts a unit to the rows around its cursor that `splits` do not divide, and queues the rows after them.
    pub(super) fn shrink_unit(&mut self, at: usize, splits: Vec<Bytes>) {
        let Unit { rows, cursor, .. } = &mut self.units[at];
        let position = cursor.after.as_ref().map_or(&rows.start, |after| &after.row).clone();
        let (passed, ahead): (Vec<_>, Vec<_>) = splits.into_iter().partition(|split| *split <= position);
        if let Some(start) = passed.into_iter().max() {
            rows.start = start;
        }
        if let Some(start) = ahead.into_iter().min() {
            let end = rows.end.replace(start.clone());
            let index = self.queued.partition_point(|queued| queued.start < start);
            self.queued.insert(index, Rows { start, end });
        }
    }

    /// Removes the finished units. After the last one of a repair, begins the second pass.
    pub(super) fn retire(&mut self, repairs: bool) -> Result<()> {
        let done = self.units.extract_if(.., |unit| unit.cursor.is_done);
        let differing: Vec<Rows> = done.filter_map(|unit| unit.differing).collect();
        if !repairs || self.tally.rechecking {
            return Ok(());
        }
        let mut merged = ReadSpec {
            ranges: self.repaired.iter().chain(&differing).map(range_of).collect(),
            ..ReadSpec::default()
        };
        merged.normalize()?;
        let group_len = merged.ranges.len().div_ceil(REPAIRED_RANGES_MAX).max(1);
        let join = |ranges: &[RowRange]| Rows {
            start: ranges[0].start.clone(),
            end: ranges[ranges.len() - 1].end.clone(),
        };
        self.repaired = merged.ranges.chunks(group_len).map(join).collect();
        if self.is_done() && !self.repaired.is_empty() {
            self.queued = std::mem::take(&mut self.repaired);
            (self.tally.rechecking, self.tally.listed) = (true, 0);
        }
        Ok(())
    }
}

/// What one call finds, added to the tally of the earlier calls.
pub(super) struct Findings {
    pub(super) tally: Tally,
    pub(super) differences: Vec<Difference>,
    /// Some scan has been compared.
    pub(super) has_advanced: bool,
    /// The stored size of the cells that the scans have read.
    pub(super) bytes_compared: u64,
    limit: u32,
    bytes: usize,
}

impl Findings {
    pub(super) fn new(tally: Tally, limit: u32) -> Findings {
        Findings {
            tally,
            differences: Vec::new(),
            has_advanced: false,
            bytes_compared: 0,
            limit,
            bytes: 0,
        }
    }

    /// Counts and lists the result of a scan, and moves the unit past it.
    pub(super) fn record(&mut self, unit: &mut Unit, compared: &Compared<'_>, was_repaired: bool) {
        for mismatch in &compared.mismatches {
            let row = RowRange::row(&mismatch.cell.position.row);
            let is_new_row = unit.differing.as_ref().is_none_or(|rows| rows.end != row.end);
            unit.differing.get_or_insert_with(|| rows_of(row.clone())).end = row.end.clone();
            let totals = &mut self.tally.totals;
            add(&mut totals.rows_differing, is_new_row && !self.tally.rechecking);
            add(&mut totals.repaired, was_repaired);
            let count = match mismatch.kind {
                _ if self.tally.rechecking => &mut totals.remaining,
                DifferenceKind::Changed => &mut totals.changed,
                DifferenceKind::Missing => &mut totals.missing,
                DifferenceKind::Extra => &mut totals.extra,
                DifferenceKind::Rewritten => &mut totals.rewritten,
                DifferenceKind::Unreadable => &mut totals.unreadable,
            };
            add(count, true);
            self.list(mismatch);
        }
        if !self.tally.rechecking {
            add(&mut self.tally.totals.cells, compared.cells);
        }
        unit.cursor = compared.next.clone();
        self.has_advanced = true;
    }

    /// Lists the rest of a unit as unreadable, regardless of the limit.
    pub(super) fn record_unreadable(&mut self, unit: &Unit, region: &str, error: &str) {
        let after = unit.cursor.after.as_ref();
        let end = unit.rows.end.as_ref();
        let end = end.map_or("the end".to_owned(), |end| format!("row \"{}\"", end.escape_ascii()));
        add(&mut self.tally.totals.unreadable, true);
        self.differences.push(Difference {
            kind: DifferenceKind::Unreadable,
            row: after.map_or(&unit.rows.start, |after| &after.row).clone(),
            family: String::new(),
            qualifier: Bytes::new(),
            timestamps: TimestampRange::ALL,
            cells: 0,
            after_repair: self.tally.rechecking,
            detail: format!(
                "not compared up to {end}, because region {region} cannot read {error}; replace the replica that leads \
                 the tablet, or if all replicas fail, rebuild the region with tidemark replication resync"
            ),
        });
    }

    fn list(&mut self, mismatch: &Mismatch<'_>) {
        let (at, after_repair) = (&mismatch.cell.position, self.tally.rechecking);
        // Units take turns, so the column's entry need not be the last one.
        let mut recent = self.differences.iter_mut().rev().take(4 * UNITS_MAX);
        let same = recent.find(|listed| {
            (listed.kind, listed.after_repair) == (mismatch.kind, after_repair)
                && (&listed.row, &listed.family, &listed.qualifier) == (&at.row, &at.family, &at.qualifier)
        });
        if let Some(listed) = same {
            listed.cells += 1;
            listed.timestamps.from = at.timestamp;
        } else if self.tally.listed < self.limit && self.bytes < PAGE_BYTES_MAX {
            self.tally.listed += 1;
            self.bytes += at.row.len() + at.qualifier.len() + DIFFERENCE_OVERHEAD_BYTES;
            self.differences.push(Difference {
                kind: mismatch.kind,
                // Copied, because the originals keep their whole response alive.
                row: Bytes::copy_from_slice(&at.row),
                family: at.family.clone(),
                qualifier: Bytes::copy_from_slice(&at.qualifier),
                timestamps: TimestampRange::one(at.timestamp),
                cells: 1,
                after_repair,
                detail: String::new(),
            });
        }
    }
}

/// Counts come from the caller's token, so they may have any value.
pub(super) fn add(count: &mut u64, more: impl Into<u64>) {
    *count = count.saturating_add(more.into());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_unit_shrinks_to_the_tablet_of_its_cursor() {
        let mut progress = Progress::start(&RowRange::all());
        progress.divide(Vec::new());
        progress.units[0].cursor.after = Some(tidemark_proto::replication::Position {
            row: "h".into(),
            ..Default::default()
        });
        progress.shrink_unit(0, ["s", "c", "m", "h"].map(Bytes::from).into());
        let remaining: Vec<_> = progress.remaining().map(|rows| (rows.start, rows.end)).collect();
        assert_eq!(remaining, [("h".into(), Some("m".into())), ("m".into(), None)]);
    }

    #[test]
    fn units_cover_the_rows_once_and_end_at_the_splits_of_both_regions() {
        let key = |n: u8| Bytes::from(vec![n]);
        let regions: [Vec<Bytes>; 2] = [(1..60).map(key).collect(), (1..9).map(|n| key(n * 20)).collect()];
        let (mut progress, mut units) = (Progress::start(&RowRange::all()), Vec::new());
        while let Some(rest) = progress.queued.first() {
            let of = |all: &Vec<Bytes>| all.clone().into_iter().filter(|key| *key > rest.start).take(UNITS_MAX);
            let splits = regions.iter().flat_map(of).collect();
            progress.divide(splits);
            units.extend(progress.units.drain(..).map(|unit| unit.rows));
        }
        let expected = (1..60).chain((3..9).map(|n| n * 20)).map(|n| Some(key(n)));
        assert!(units.iter().map(|rows| rows.end.clone()).eq(expected.chain([None])));
        assert!(
            units
                .windows(2)
                .all(|pair| pair[0].end.as_ref() == Some(&pair[1].start))
        );
    }

    #[test]
    fn the_second_pass_covers_every_repaired_row_with_few_ranges() {
        let mut progress = Progress::start(&RowRange::all());
        for row in 0..200 {
            progress.units.push(Unit {
                differing: Some(rows_of(RowRange::row(&[row]))),
                ..Unit::default()
            });
            progress.units[0].cursor.is_done = true;
            progress.retire(true).unwrap();
        }
        progress.queued.clear();
        progress.retire(true).unwrap();
        assert!(progress.tally.rechecking && progress.queued.len() <= REPAIRED_RANGES_MAX);
        assert!((0..200).all(|row| progress.remaining().any(|rows| rows.contains(&[row]))));
    }
}
