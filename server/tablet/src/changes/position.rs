//! What a reader of changes has received, and the token in which it keeps that.

use super::{Frontier, raise_all};
use bytes::Bytes;
use tidemark_base::codec::Malformed;
use tidemark_base::{Hlc, RowRange, TimestampRange};
use tidemark_records::change_position::{Heal, Hint, Snapshot};
use tidemark_records::field::{count, ensure};
use tidemark_records::{self as records, ChangeGap, ChangeMark};
use xxhash_rust::xxh3::xxh3_64;

/// Several times the tablets of the largest table, because each region adds its own split keys.
const POSITIONS_MAX: usize = 32_768;
/// Far more regions than a table ever has.
const REGIONS_MAX: usize = 256;

/// A reader's position in the changes of some rows. It is valid in every region of the table.
#[derive(Clone, Debug, PartialEq)]
pub struct ChangePosition {
    rows: RowRange,
    /// The reader wants no change at or below this.
    pub(super) floor_hlc: u64,
    /// The reader has every change of each region through this hlc, or `snapshot` or `heal` will bring it.
    pub(super) frontier: Frontier,
    /// The exact place in the log that was read last.
    pub(super) hint: Option<Hint>,
    pub(super) snapshot: Option<Snapshot>,
    /// The position has yet to be moved to the end of the log.
    pub(super) is_new: bool,
    pub(super) heal: Option<Heal>,
    /// No copy or repair can bring the reader a new cell at or below this, except one of a region that it lacks.
    pub(super) settled_hlc: u64,
    /// The greatest hlc of the cells that the reader has, for each region whose cells have arrived beyond `frontier`.
    pub(super) copied: Frontier,
    is_backfill: bool,
}

impl ChangePosition {
    /// Returns the position just before the changes that were committed after `hlc`.
    pub fn after(rows: RowRange, hlc: Hlc) -> ChangePosition {
        ChangePosition {
            rows,
            floor_hlc: hlc.0,
            frontier: Frontier::new(),
            hint: None,
            snapshot: None,
            is_new: false,
            heal: None,
            settled_hlc: 0,
            copied: Frontier::new(),
            is_backfill: false,
        }
    }

    /// At the end of the log, as [`crate::Tablet::await_changes`] will find it.
    pub fn at_end(rows: RowRange, with_snapshot: bool) -> ChangePosition {
        let mut position = ChangePosition::after(rows, Hlc::MIN);
        position.is_new = true;
        if with_snapshot {
            position.need_snapshot(TimestampRange::ALL, false);
        }
        position
    }

    /// Returns the position before a snapshot of the cells with these timestamps. The reader gets no changes from the
    /// log.
    pub fn backfill(rows: RowRange, timestamps: TimestampRange) -> ChangePosition {
        let mut position = ChangePosition::at_end(rows, false);
        position.need_snapshot(timestamps, false);
        position.is_backfill = true;
        position
    }

    /// True if the position began as [`ChangePosition::backfill`].
    pub fn is_backfill(&self) -> bool {
        self.is_backfill
    }

    /// The rows.
    pub fn rows(&self) -> &RowRange {
        &self.rows
    }

    /// Returns the same position for those of its rows that are in `rows`.
    pub fn within(&self, rows: &RowRange) -> ChangePosition {
        ChangePosition {
            rows: self.rows.intersect(rows),
            ..self.clone()
        }
    }

    /// True until a snapshot that is due has been read to its end.
    pub fn has_snapshot(&self) -> bool {
        self.snapshot.is_some() || self.heal.is_some()
    }

    /// The reader needs no change of `region` through this hlc.
    pub(super) fn through(&self, region: u32) -> u64 {
        self.frontier.get(&region).copied().unwrap_or(0).max(self.floor_hlc)
    }

    /// True if the reader needs nothing of the log up to `mark`.
    pub(super) fn covers(&self, mark: &ChangeMark) -> bool {
        self.has_all(&mark.greatest)
    }

    /// True if the reader needs no change of any of these regions through its hlc.
    pub(super) fn has_all(&self, greatest: &Frontier) -> bool {
        greatest.iter().all(|(region, hlc)| *hlc <= self.through(*region))
    }

    pub(super) fn is_affected_by(&self, gap: &ChangeGap) -> bool {
        let received = self.frontier.get(&gap.origin).copied().unwrap_or(0);
        gap.hlc > self.through(gap.origin) && gap.beyond_hlc.is_none_or(|beyond| received > beyond)
    }

    pub(super) fn is_at(&self, mark: &ChangeMark) -> bool {
        self.hint
            .is_some_and(|hint| hint.seq == mark.seq && hint.checksum == mark.checksum)
    }

    pub(super) fn move_to(&mut self, mark: &ChangeMark) {
        raise_all(&mut self.frontier, &mark.frontier);
        self.hint = Some(Hint {
            seq: mark.seq,
            checksum: mark.checksum,
            rows: 0,
        });
    }

    /// Asks for a snapshot of these timestamps. One that is running starts again, with its own timestamps too.
    pub(super) fn need_snapshot(&mut self, mut timestamps: TimestampRange, mut heals_gap: bool) {
        if let Some(earlier) = self.snapshot.take() {
            let Snapshot { from, to, .. } = earlier;
            timestamps = timestamps.hull(TimestampRange { from, to });
            heals_gap |= earlier.heals_gap;
        }
        self.snapshot = Some(Snapshot {
            from: timestamps.from,
            to: timestamps.to,
            heals_gap,
            ..Snapshot::default()
        });
    }

    /// The form in which nodes exchange it.
    pub fn encode(&self) -> Bytes {
        records::encode(&self.to_record()).into()
    }

    /// The inverse of [`ChangePosition::encode`].
    pub fn decode(bytes: &[u8]) -> Result<ChangePosition, Malformed> {
        ChangePosition::from_record(records::decode(bytes)?)
    }

    fn to_record(&self) -> records::ChangePosition {
        records::ChangePosition {
            rows: Some((&self.rows).into()),
            floor_hlc: self.floor_hlc,
            frontier: self.frontier.clone(),
            hint: self.hint,
            snapshot: self.snapshot.clone(),
            is_new: self.is_new,
            heal: self.heal.clone(),
            settled_hlc: self.settled_hlc,
            copied: self.copied.clone(),
            is_backfill: self.is_backfill,
        }
    }

    fn from_record(record: records::ChangePosition) -> Result<ChangePosition, Malformed> {
        let rows = RowRange::try_from(record.rows.ok_or(Malformed("a position has no rows"))?)?;
        ensure(!rows.is_empty(), "a position has no rows")?;
        let sizes = [
            record.frontier.len(),
            record.copied.len(),
            record.snapshot.as_ref().map_or(0, |snapshot| snapshot.frontier.len()),
            record.heal.as_ref().map_or(0, |heal| heal.after.len()),
        ];
        ensure(sizes.iter().all(|size| *size <= REGIONS_MAX), "too many regions")?;
        Ok(ChangePosition {
            rows,
            floor_hlc: record.floor_hlc,
            frontier: record.frontier,
            hint: record.hint,
            snapshot: record.snapshot,
            is_new: record.is_new,
            heal: record.heal,
            settled_hlc: record.settled_hlc,
            copied: record.copied,
            is_backfill: record.is_backfill,
        })
    }
}

/// The positions of one reader.
#[derive(Clone, Debug, PartialEq)]
pub struct ChangeToken {
    /// The history ID of the table (ADR 60).
    pub history: String,
    /// In key order, and disjoint.
    pub positions: Vec<ChangePosition>,
}

impl ChangeToken {
    /// The form that clients keep. It has a checksum, because a damaged position could skip changes.
    pub fn encode(&self) -> Bytes {
        let mut out = records::encode(&records::ChangeToken {
            history: self.history.clone(),
            positions: self.positions.iter().map(ChangePosition::to_record).collect(),
        });
        out.extend_from_slice(&xxh3_64(&out).to_le_bytes());
        out.into()
    }

    /// The inverse of [`ChangeToken::encode`].
    pub fn decode(bytes: &[u8]) -> Result<ChangeToken, Malformed> {
        let (body, checksum) = bytes.split_last_chunk().ok_or(Malformed("it is too short"))?;
        ensure(xxh3_64(body).to_le_bytes() == *checksum, "its checksum is wrong")?;
        ensure((1..=POSITIONS_MAX).contains(&count(body, &[2])?), "too many positions")?;
        let record: records::ChangeToken = records::decode(body)?;
        let positions = record.positions.into_iter().map(ChangePosition::from_record);
        let positions: Vec<ChangePosition> = positions.collect::<Result<_, _>>()?;
        let precedes = |a: &ChangePosition, b: &ChangePosition| {
            let end = a.rows.end.as_ref();
            end.is_some_and(|end| *end <= b.rows.start)
        };
        ensure(positions.is_sorted_by(precedes), "its positions overlap")?;
        Ok(ChangeToken {
            history: record.history,
            positions,
        })
    }
}
