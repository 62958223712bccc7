//! Plans the GC of a large tablet: selects the parts that may hold garbage, so that appends cost almost nothing.
//!
//! ```text
//! task                                  due
//! sweep what tombstones cover           the horizon has advanced past a tombstone; at most once a day unless urgent
//! sweep series families with a limit    their blocks have doubled
//! check a partition for overwrites      it has ended, or has grown by a quarter since (eightfold until it ends)
//! compact the cell records              a quarter of their TTL has passed; retention or compression has changed
//! sweep the cell records                retention or compression has changed
//! prune the directory                   half of a series TTL has passed; retention has changed
//! ```
//! Any smaller change of a partition or limited family is examined after 30 days. Background compaction drops the
//! overwritten and evicted cell records, and expired partitions are dropped without a GC.
//!
//! The [`Ledger`] only schedules work. Whatever it holds, a GC changes no read (INV-10).

use crate::api::GcSafePoint;
use crate::gc::stats::GcStats;
use crate::range_entry::RangeEntries;
use crate::series::record_key::partition_micros;
use std::collections::BTreeMap;
use tidemark_base::codec::Malformed;
use tidemark_base::{CommitTs, FamilyId, FamilySettings, TableSchema, limits};
use tidemark_records::{GcLedger, field, gc_ledger};
use xxhash_rust::xxh3::xxh3_64;

const DAY_MICROS: i64 = 24 * 3_600 * 1_000_000;
/// The longest that a little garbage waits.
const WAIT_MAX_MICROS: i64 = 30 * DAY_MICROS;

/// Sealed blocks that are examined together: one partition, or all of a family that has a version limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Unit {
    pub(crate) family: FamilyId,
    /// The start of the partition; `None` for the whole family.
    pub(crate) start: Option<i64>,
}

/// The last examination of a [`Unit`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Examined {
    /// The part of its size then that was known to hold no garbage.
    bytes: u64,
    at_micros: i64,
    /// Examining it again is pointless until the purge horizon reaches this.
    horizon: CommitTs,
}

/// What the earlier GCs of a large tablet have done. It is persisted, so that a restart repeats none of it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Ledger {
    /// See [`PlanInput::settings`].
    settings: u64,
    /// No tombstone at or below this is left.
    swept_horizon: CommitTs,
    swept_at_micros: i64,
    compacted_at_micros: i64,
    pruned_at_micros: i64,
    units: BTreeMap<Unit, Examined>,
}

/// The current state of a tablet.
pub(crate) struct PlanInput<'a> {
    pub(crate) safe_point: GcSafePoint,
    pub(crate) schema: &'a TableSchema,
    pub(crate) ranges: &'a RangeEntries,
    pub(crate) newest_tombstone: CommitTs,
    /// Garbage may have arrived below the horizon of earlier GCs, or piled up while the horizon was held.
    pub(crate) expects_garbage: bool,
    /// The size of every unit.
    pub(crate) units: BTreeMap<Unit, u64>,
}

/// The tasks of one GC.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Plan {
    pub(crate) compact_cells: bool,
    pub(crate) sweep_tombstones: bool,
    /// One sweep covers the cell records and all families with a limit.
    pub(crate) sweep_cells_and_limited: bool,
    /// The partitions to check for overwritten cells.
    pub(crate) partitions: Vec<(FamilyId, i64)>,
    pub(crate) prune_directory: bool,
}

impl PlanInput<'_> {
    /// A hash of the settings whose change turns stored cells into garbage or misplaces them.
    fn settings(&self) -> u64 {
        let mut bytes = Vec::new();
        for family in &self.schema.families {
            bytes.extend(family.id.0.to_le_bytes());
            bytes.push(family.compression as u8);
            bytes.extend(family.ttl_micros.unwrap_or(-1).to_le_bytes());
        }
        bytes.extend(self.schema.dropped.iter().flat_map(|family| family.0.to_le_bytes()));
        let mut limits = self.ranges.limits().iter().map(|limit| limit.commit_ts);
        let in_force = limits.rfind(|commit_ts| *commit_ts <= self.safe_point.purge_horizon);
        bytes.extend(in_force.unwrap_or(CommitTs::MIN).encode());
        xxh3_64(&bytes)
    }

    fn has_waited(&self, since_micros: i64, micros: i64) -> bool {
        self.safe_point.now_micros.saturating_sub(since_micros) >= micros
    }

    /// True if cells of one layout expire, and `1 / divisor` of its longest TTL has passed. The shortest would be a
    /// poor choice: a few alarms that last an hour must not cause an hourly rewrite of a month of readings.
    fn has_aged(&self, is_series: bool, since_micros: i64, divisor: i64) -> bool {
        let has_layout = |family: &&FamilySettings| family.layout.block_micros().is_some() == is_series;
        let ttls = self.schema.families.iter().filter(has_layout).map(|f| f.ttl_micros);
        let longest = ttls.clone().map(|ttl| ttl.unwrap_or(i64::MAX)).max().unwrap_or(0);
        ttls.flatten().count() > 0 && self.has_waited(since_micros, (longest / divisor).min(WAIT_MAX_MICROS))
    }

    /// The size at which a unit that had `bytes` is due again; `None` if it is about to be dropped anyway.
    fn due_bytes(&self, unit: Unit, bytes: u64) -> Option<u64> {
        let family = self.schema.family(unit.family)?;
        let Some(start) = unit.start else {
            return Some(bytes.saturating_mul(2));
        };
        let length = partition_micros(family.layout.block_micros()?);
        let end = start.saturating_add(length);
        if family.expired(end, self.safe_point.now_micros) {
            return None;
        }
        // The last time blocks are sealed some time after the end.
        Some(if self.has_waited(end, length / 4) {
            bytes.saturating_add(bytes / 4)
        } else {
            bytes.saturating_mul(8)
        })
    }
}

impl Plan {
    /// The plan that finds all garbage apart from expired series cells, whatever it costs.
    #[cfg(any(test, feature = "testing"))]
    pub(crate) fn exhaustive(input: &PlanInput<'_>) -> Plan {
        let partitions = input.units.keys().filter_map(|unit| Some((unit.family, unit.start?)));
        Plan {
            compact_cells: input.expects_garbage,
            sweep_tombstones: true,
            sweep_cells_and_limited: true,
            partitions: partitions.collect(),
            prune_directory: true,
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        *self == Plan::default()
    }
}

impl Ledger {
    /// The ledger of a tablet that has not been collected since it became large.
    pub(crate) fn new(now_micros: i64) -> Ledger {
        Ledger {
            settings: 0,
            swept_horizon: CommitTs::MIN,
            swept_at_micros: i64::MIN,
            compacted_at_micros: now_micros,
            pruned_at_micros: now_micros,
            units: BTreeMap::new(),
        }
    }

    /// The tasks that are due.
    pub(crate) fn plan(&self, input: &PlanInput<'_>) -> Plan {
        // The settings may have changed before the first GC, so that one sweeps. Usually they have not.
        let is_first = self.settings == 0;
        let is_altered = self.settings != input.settings();
        let mut plan = Plan {
            compact_cells: input.expects_garbage
                || is_altered && !is_first
                || input.has_aged(false, self.compacted_at_micros, 4),
            sweep_tombstones: input.expects_garbage || self.are_tombstones_due(input),
            sweep_cells_and_limited: is_altered,
            partitions: Vec::new(),
            prune_directory: is_altered || input.has_aged(true, self.pruned_at_micros, 2),
        };
        let due = input
            .units
            .iter()
            .filter(|(unit, bytes)| self.is_due(input, **unit, **bytes));
        for (unit, _) in due {
            match unit.start {
                Some(start) => plan.partitions.push((unit.family, start)),
                None => plan.sweep_cells_and_limited = true,
            }
        }
        plan
    }

    /// Finding tombstones takes a scan of the cell records, so one delete an hour must not cause a sweep an hour.
    fn are_tombstones_due(&self, input: &PlanInput<'_>) -> bool {
        let horizon = input.safe_point.purge_horizon;
        let obsolete = input.ranges.obsolete(horizon, Some(input.schema));
        let is_urgent = input.ranges.tombstones.len() > limits::RANGE_TOMBSTONES_GC_THRESHOLD;
        let may_purge = !obsolete.is_empty() || input.newest_tombstone.min(horizon) > self.swept_horizon;
        is_urgent && !obsolete.is_empty() || may_purge && input.has_waited(self.swept_at_micros, DAY_MICROS)
    }

    fn is_due(&self, input: &PlanInput<'_>, unit: Unit, bytes: u64) -> bool {
        let Some(last) = self.units.get(&unit) else {
            return input.due_bytes(unit, 0).is_some();
        };
        let is_due = |due_bytes| {
            bytes != last.bytes && (bytes >= due_bytes || input.has_waited(last.at_micros, WAIT_MAX_MICROS))
        };
        last.horizon <= input.safe_point.purge_horizon && input.due_bytes(unit, last.bytes).is_some_and(is_due)
    }

    /// Records that a unit of `bytes` was examined. The share of its entries above the horizon counts as unexamined.
    pub(crate) fn record_unit(&mut self, unit: Unit, bytes: u64, stats: GcStats, at_micros: i64) {
        let undecided = (u128::from(bytes) * u128::from(stats.recent)).div_ceil(stats.entries.max(1).into());
        let examined = Examined {
            bytes: bytes.saturating_sub(u64::try_from(undecided).unwrap_or(u64::MAX)),
            at_micros,
            horizon: stats.first_recent.unwrap_or(CommitTs::MIN),
        };
        self.units.insert(unit, examined);
    }

    /// Records that compaction has shrunk a unit to `bytes`. Those may include blocks that were sealed since it was
    /// examined, so a byte is left unexamined.
    pub(crate) fn record_shrunk(&mut self, unit: Unit, bytes: u64) {
        if let Some(examined) = self.units.get_mut(&unit) {
            examined.bytes = examined.bytes.min(bytes.saturating_sub(1));
        }
    }

    /// Records the other tasks of a finished plan, whose sweeps reached `horizon`.
    pub(crate) fn record_plan(&mut self, plan: &Plan, input: &PlanInput<'_>, horizon: CommitTs) {
        let now_micros = input.safe_point.now_micros;
        self.settings = input.settings();
        self.forget_dropped(input);
        if plan.sweep_tombstones {
            (self.swept_horizon, self.swept_at_micros) = (horizon, now_micros);
        }
        if plan.compact_cells {
            self.compacted_at_micros = now_micros;
        }
        if plan.prune_directory {
            self.pruned_at_micros = now_micros;
        }
    }

    /// Forgets the units that no longer exist.
    pub(crate) fn forget_dropped(&mut self, input: &PlanInput<'_>) {
        self.units.retain(|unit, _| input.units.contains_key(unit));
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let units = self.units.iter().map(|(unit, examined)| gc_ledger::Unit {
            family: unit.family.0,
            start_micros: unit.start,
            bytes: examined.bytes,
            examined_at_micros: examined.at_micros,
            horizon: Some(examined.horizon.into()),
        });
        tidemark_records::encode(&GcLedger {
            settings: self.settings,
            swept_horizon: Some(self.swept_horizon.into()),
            swept_at_micros: self.swept_at_micros,
            compacted_at_micros: self.compacted_at_micros,
            pruned_at_micros: self.pruned_at_micros,
            units: units.collect(),
        })
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Ledger, Malformed> {
        let record: GcLedger = tidemark_records::decode(bytes)?;
        let mut units = BTreeMap::new();
        for unit in record.units {
            let examined = Examined {
                bytes: unit.bytes,
                at_micros: unit.examined_at_micros,
                horizon: field::commit_ts(unit.horizon)?,
            };
            let (family, start) = (FamilyId(unit.family), unit.start_micros);
            units.insert(Unit { family, start }, examined);
        }
        Ok(Ledger {
            settings: record.settings,
            swept_horizon: field::commit_ts(record.swept_horizon)?,
            swept_at_micros: record.swept_at_micros,
            compacted_at_micros: record.compacted_at_micros,
            pruned_at_micros: record.pruned_at_micros,
            units,
        })
    }
}

#[cfg(test)]
#[path = "plan_tests.rs"]
mod tests;
