//! Decides when the open cycle of the head is sealed.
//!
//! Sealing a time block that is still being written would split it into parts, which compress worse and read slower.
//! The decision follows the data instead of the clock, so that it also suits a backfill or a lagging consumer: a
//! family's *current* time block is the one that has received most of its recent writes, and older ones are finished.
//!
//! The exception is a head with many raw points per record whose writes have paused, as after a bulk load. No flush
//! would pack those points, and every read would merge them again, so it is sealed whole.
//!
//! A head holds one time block when its seal becomes due, and two if the seal takes until the next is due. Anything
//! beyond that is the *backlog*: seals then stop yielding their core, and the node throttles writes (ADR 48).

use super::limits::PACKED_POINTS_MIN;
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;
use tidemark_base::FamilyId;
use xxhash_rust::xxh3::xxh3_64;

/// Fewer finished bytes than this wait for more, or for the age limit.
const FINISHED_BYTES_MIN: u64 = 4 << 20;

/// A read lists the columns of every time block in the head. A small head is therefore also sealed once its finished
/// bytes amount to this many full time blocks, as in the backfill of a few rows, and to at least this size.
const DEEP_BLOCKS_MIN: u64 = 2;
const DEEP_BYTES_MIN: u64 = 64 << 10;

/// A head is overdue by what it holds beyond this many time blocks.
const TIMELY_BLOCKS_MAX: u64 = 2;

/// A cycle is sealed at this size, even in the middle of a time block.
const CYCLE_BYTES_MAX: u64 = 16 << 30;

/// A cycle is sealed after two time blocks, within these bounds, so that expiry reaches a quiet tablet.
const AGE_MIN: Duration = Duration::from_secs(1);
const AGE_MAX: Duration = Duration::from_secs(48 * 3_600);
/// The upper bound for a cycle that has only inherited records, and no writes of its own.
const IDLE_AGE_MAX: Duration = Duration::from_secs(60);

/// Writes have paused after this long without one.
const PAUSE_MIN: Duration = Duration::from_secs(2);

/// How many records are sampled to estimate the points per record.
const SAMPLED_RECORDS: usize = 8;

/// The weight of earlier writes halves whenever a family has received this much.
const HALF_LIFE_BYTES: u64 = 256 << 10;

/// The most time blocks that are tracked per family. The oldest beyond that count as finished.
const BLOCKS_MAX: usize = 64;

#[derive(Default)]
struct BlockLoad {
    bytes: u64,
    recent_bytes: u64,
}

#[derive(Default)]
struct FamilyLoad {
    block_micros: i64,
    blocks: BTreeMap<i64, BlockLoad>,
    untracked_bytes: u64,
    since_halving: u64,
}

impl FamilyLoad {
    /// The current time block and the next, which devices with fast clocks write to.
    fn unfinished(&self) -> Option<RangeInclusive<i64>> {
        let (start, _) = self.blocks.iter().max_by_key(|(_, load)| load.recent_bytes)?;
        Some(*start..=start.saturating_add(self.block_micros))
    }
}

/// How a cycle's bytes divide among its time blocks.
#[derive(Default)]
struct Volume {
    finished: u64,
    unfinished: u64,
    /// The sum of each family's largest time block.
    full_block: u64,
}

impl Volume {
    fn is_due(&self) -> bool {
        let finished_min = (DEEP_BLOCKS_MIN * self.full_block).clamp(DEEP_BYTES_MIN, FINISHED_BYTES_MIN);
        // Carrying rewrites the records, so it must not cost more than the seal itself.
        self.finished >= finished_min.max(self.unfinished)
    }
}

/// What a seal leaves in the head.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct SealPlan {
    /// The time blocks whose records move to the next cycle instead of being sealed.
    pub(crate) carried: BTreeMap<FamilyId, RangeInclusive<i64>>,
    /// The cycle has a backlog, so the seal must not yield to other work.
    pub(crate) is_overdue: bool,
}

/// The writes that the open cycle has received.
#[derive(Default)]
pub(crate) struct HeadLoad {
    families: BTreeMap<FamilyId, FamilyLoad>,
    /// Including bytes that were carried over or found on opening.
    bytes: u64,
    /// Some of those, by a timestamp of their time block.
    inherited: BTreeMap<i64, u64>,
    /// When [`HeadLoad::due`] first saw it non-empty.
    since: Option<Duration>,
    /// The age limit of the previous cycle; unknown after a restart.
    previous_age_max: Option<Duration>,
    /// The value of `bytes` that [`HeadLoad::due`] last saw, and when it first saw that.
    unchanged: (u64, Duration),
    /// The key hashes and point counts of the first records of the time block at `sampled_start`.
    sampled: Vec<(u64, usize)>,
    sampled_start: Option<i64>,
}

impl HeadLoad {
    /// Counts a write to the time block at `start`.
    pub(crate) fn record(&mut self, family: FamilyId, block_micros: i64, start: i64, bytes: u64) {
        self.bytes += bytes;
        let load = self.families.entry(family).or_default();
        load.block_micros = block_micros;
        let block = load.blocks.entry(start).or_default();
        block.bytes += bytes;
        block.recent_bytes += bytes;
        load.since_halving += bytes;
        if load.since_halving >= HALF_LIFE_BYTES {
            load.since_halving = 0;
            load.blocks.values_mut().for_each(|block| block.recent_bytes /= 2);
        }
        if load.blocks.len() > BLOCKS_MAX {
            load.untracked_bytes += load.blocks.pop_first().map_or(0, |(_, block)| block.bytes);
        }
    }

    /// Counts the raw points of a write if its record is among the sampled ones.
    pub(crate) fn sample(&mut self, row: &[u8], family: FamilyId, start: i64, raw_points: usize) {
        if self.sampled_start < Some(start) {
            self.sampled_start = Some(start);
            self.sampled.clear();
        }
        let hash = xxh3_64(row) ^ u64::from(family.0) ^ start.cast_unsigned();
        if let Some((_, points)) = self.sampled.iter_mut().find(|(known, _)| *known == hash) {
            *points += raw_points;
        } else if self.sampled.len() < SAMPLED_RECORDS && self.sampled_start == Some(start) {
            self.sampled.push((hash, raw_points));
        }
    }

    /// True if most records of the newest time block have enough points to be worth packing.
    fn is_dense(&self) -> bool {
        let dense = self.sampled.iter().filter(|(_, points)| *points >= PACKED_POINTS_MIN);
        2 * dense.count() > self.sampled.len()
    }

    /// Counts bytes that are no new writes. They do not make a time block current, so they are carried only once. With
    /// a `timestamp`, they make a seal due once the writes have left its time block: a restart or a split late in the
    /// hour must not leave that hour unsealed.
    pub(crate) fn inherit(&mut self, bytes: u64, timestamp: Option<i64>) {
        self.bytes += bytes;
        if let Some(timestamp) = timestamp {
            *self.inherited.entry(timestamp).or_default() += bytes;
        }
        if self.inherited.len() > BLOCKS_MAX
            && let Some((_, oldest)) = self.inherited.pop_first()
            && let Some(mut next) = self.inherited.first_entry()
        {
            *next.get_mut() += oldest;
        }
    }

    fn has_finished_inherited(&self) -> bool {
        let current = self.families.values().filter_map(FamilyLoad::unfinished);
        let current = current.map(|starts| *starts.start()).max().unwrap_or(i64::MIN);
        let finished: u64 = self.inherited.range(..current).map(|(_, bytes)| bytes).sum();
        finished >= FINISHED_BYTES_MIN.max(self.volume().unfinished)
    }

    /// Starts over for the next cycle, and returns the bytes of this one.
    pub(crate) fn close(&mut self) -> u64 {
        let closed = std::mem::take(self);
        self.previous_age_max = Some(closed.age_max());
        closed.bytes
    }

    fn age_max(&self) -> Duration {
        match self
            .families
            .values()
            .map(|load| load.block_micros.unsigned_abs())
            .max()
        {
            Some(micros) => Duration::from_micros(micros.saturating_mul(2)).clamp(AGE_MIN, AGE_MAX),
            None => self.previous_age_max.map_or(IDLE_AGE_MAX, |age| age.min(IDLE_AGE_MAX)),
        }
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The bytes that should have been sealed by now. Zero unless a seal is due, so that a seal always removes it.
    pub(crate) fn backlog_bytes(&self) -> u64 {
        let volume = self.volume();
        let overdue = if volume.is_due() {
            (volume.finished + volume.unfinished).saturating_sub(TIMELY_BLOCKS_MAX * volume.full_block)
        } else {
            0
        };
        overdue.max(self.bytes.saturating_sub(CYCLE_BYTES_MAX))
    }

    fn volume(&self) -> Volume {
        let mut volume = Volume::default();
        for load in self.families.values() {
            let Some(unfinished) = load.unfinished() else { continue };
            let older = load.blocks.range(..*unfinished.start());
            volume.finished += load.untracked_bytes + older.map(|(_, block)| block.bytes).sum::<u64>();
            volume.unfinished += load.blocks.range(unfinished).map(|(_, block)| block.bytes).sum::<u64>();
            volume.full_block += load.blocks.values().map(|block| block.bytes).max().unwrap_or(0);
        }
        volume
    }

    /// The plan for a seal, if one is due at the monotonic time `now`.
    pub(crate) fn due(&mut self, now: Duration) -> Option<SealPlan> {
        if self.bytes == 0 {
            return None;
        }
        if self.unchanged.0 != self.bytes {
            self.unchanged = (self.bytes, now);
        }
        let has_paused = now.saturating_sub(self.unchanged.1) >= PAUSE_MIN;
        let is_slow_to_read = has_paused && self.bytes >= FINISHED_BYTES_MIN && self.is_dense();
        let mut plan = self.plan();
        if self.bytes >= CYCLE_BYTES_MAX || is_slow_to_read {
            plan.carried.clear();
            return Some(plan);
        }
        let age = now.saturating_sub(*self.since.get_or_insert(now));
        (self.volume().is_due() || self.has_finished_inherited() || age >= self.age_max()).then_some(plan)
    }

    /// The plan for a seal that leaves the unfinished time blocks.
    pub(crate) fn plan(&self) -> SealPlan {
        let unfinished = |(family, load): (&FamilyId, &FamilyLoad)| Some((*family, load.unfinished()?));
        SealPlan {
            carried: self.families.iter().filter_map(unfinished).collect(),
            is_overdue: self.backlog_bytes() >= FINISHED_BYTES_MIN,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FAMILY: FamilyId = FamilyId(1);
    const HOUR: i64 = 3_600_000_000;

    /// Writes 1,000 records of 10,000 bytes. `hour_of` gives the time block of each.
    fn write(load: &mut HeadLoad, hour_of: impl Fn(i64) -> i64) {
        (0..1_000).for_each(|n| load.record(FAMILY, HOUR, hour_of(n) * HOUR, 10_000));
    }

    fn carried(load: &mut HeadLoad, seconds: u64) -> Option<Option<RangeInclusive<i64>>> {
        let plan = load.due(Duration::from_secs(seconds))?;
        Some(plan.carried.get(&FAMILY).cloned())
    }

    #[test]
    fn a_block_is_sealed_once_most_writes_have_moved_on() {
        let mut load = HeadLoad::default();
        for _ in 0..60 {
            write(&mut load, |n| match n % 100 {
                0 => n / 100,
                1..=5 => 101,
                6 => 9_999,
                _ => 100,
            });
            assert_eq!(carried(&mut load, 0), None, "late data and fast clocks end no block");
        }
        write(&mut load, |_| 50);
        assert_eq!(carried(&mut load, 0), None, "nor does a backfill");
        write(&mut load, |_| 101);
        assert_eq!(carried(&mut load, 0), Some(Some(101 * HOUR..=102 * HOUR)));
    }

    #[test]
    fn a_head_is_overdue_by_what_it_holds_beyond_two_time_blocks() {
        let mut load = HeadLoad::default();
        let mut states = Vec::new();
        for hour in [0, 0, 1, 1, 2, 2, 3] {
            write(&mut load, |_| hour);
            let is_overdue = load.due(Duration::ZERO).map(|plan| plan.is_overdue);
            states.push((load.backlog_bytes() / 10_000_000, is_overdue));
        }
        let (timely, late) = (Some(false), Some(true));
        let expected = [
            (0, None),
            (0, None),
            (0, timely),
            (0, timely),
            (1, late),
            (2, late),
            (3, late),
        ];
        assert_eq!(states, expected);
    }

    #[test]
    fn a_head_that_no_seal_would_shrink_has_no_backlog() {
        let mut load = HeadLoad::default();
        // A backfill is the main load, and live data lies ahead of it.
        for hour in [100, 101, 102, 0, 2, 1] {
            write(&mut load, |_| hour);
        }
        assert_eq!((load.due(Duration::ZERO), load.backlog_bytes()), (None, 0));
    }

    #[test]
    fn a_small_head_is_sealed_once_it_is_several_blocks_deep() {
        for (block_bytes, is_due) in [(100_000, true), (1_000, false)] {
            let mut load = HeadLoad::default();
            for hour in 0..2 {
                load.record(FAMILY, HOUR, hour * HOUR, block_bytes);
                assert_eq!(carried(&mut load, 0), None);
            }
            load.record(FAMILY, HOUR, 2 * HOUR, block_bytes);
            assert_eq!(carried(&mut load, 0), is_due.then_some(Some(2 * HOUR..=3 * HOUR)));
        }
    }

    #[test]
    fn a_quiet_head_is_sealed_by_age() {
        let mut load = HeadLoad::default();
        assert_eq!(carried(&mut load, 0), None);
        load.record(FAMILY, HOUR, 0, 100);
        assert_eq!((carried(&mut load, 10), carried(&mut load, 7_209)), (None, None));
        assert_eq!(carried(&mut load, 7_210), Some(Some(0..=HOUR)));
        let mut next = HeadLoad::default();
        next.inherit(100, None);
        assert_eq!((carried(&mut next, 0), carried(&mut next, 60)), (None, Some(None)));
    }

    #[test]
    fn an_hour_from_before_a_restart_is_sealed_once_the_writes_have_moved_on() {
        let mut load = HeadLoad::default();
        load.inherit(500_000_000, Some(HOUR - 1));
        load.record(FAMILY, HOUR, 0, 1_000);
        assert_eq!(carried(&mut load, 0), None);
        write(&mut load, |_| 1);
        assert_eq!(carried(&mut load, 0), Some(Some(HOUR..=2 * HOUR)));
        assert_eq!(load.backlog_bytes(), 0);
    }

    #[test]
    fn a_carried_block_waits_for_two_blocks_or_a_minute() {
        for (block_micros, seconds) in [(10_000, 1), (2_000_000, 4), (HOUR, 60)] {
            let mut load = HeadLoad::default();
            load.record(FAMILY, block_micros, 0, 100);
            assert_eq!(load.close(), 100);
            load.inherit(100, None);
            assert_eq!(
                [0, seconds - 1, seconds].map(|now| carried(&mut load, now)),
                [None, None, Some(None)]
            );
        }
    }

    #[test]
    fn a_head_with_many_points_per_record_is_sealed_whole_once_writes_pause() {
        let mut load = HeadLoad::default();
        let write_rows = |load: &mut HeadLoad, rows: u8| {
            for row in 0..rows {
                load.record(FAMILY, HOUR, 0, 1_000);
                load.sample(&[row], FAMILY, 0, 1);
            }
        };
        (1..PACKED_POINTS_MIN).for_each(|_| write_rows(&mut load, 100));
        (0..1_000).for_each(|_| write_rows(&mut load, 1));
        let sparse = (carried(&mut load, 0), carried(&mut load, 50));
        assert_eq!(sparse, (None, None), "only one row is dense");
        for second in 51..60 {
            write_rows(&mut load, 100);
            assert_eq!(carried(&mut load, second), None, "writes continue");
        }
        assert_eq!((carried(&mut load, 60), carried(&mut load, 61)), (None, Some(None)));
    }

    #[test]
    fn a_full_cycle_is_sealed_whole() {
        let mut load = HeadLoad::default();
        load.record(FAMILY, HOUR, 0, CYCLE_BYTES_MAX);
        assert_eq!(carried(&mut load, 0), Some(None));
    }
}
