//! The summary of a run: the statistics of each column over one time block of consecutive rows (ADR 84).
//!
//! A summary is a list of [packed groups](tidemark_base::aggregate::pack_groups), made by the accumulator of every
//! aggregate, so it treats NaN, text and changed types like a read of the cells. Summaries of distinct cells merge like
//! partial results.
//!
//! ```text
//! the row of a group := the code of the column's type (3) | [the extremes that are only bounds u8, unless none]
//! ```
//! An extreme becomes a bound when a cell that had its value is subtracted (ADR 110). Release 0.2.0 takes such a group
//! for one of an outdated type, so it reads the run's blocks and builds the summary again.

use super::aggregate::{BlockAggregator, BlockError, Target};
use super::parts::Parts;
use super::point_batches::PointBatches;
use crate::read::plan::{Plan, Qualifiers};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use tidemark_base::aggregate::{
    AggregateSpec, Aggregates, Buckets, Extremes, GroupKey, Interval, NumberForm, Stats, Window, pack_groups,
    unpack_groups,
};
use tidemark_base::codec::Malformed;
use tidemark_base::value::ValueType;
use tidemark_base::{FamilyId, FamilySettings, TableSchema, TimestampRange};
use tidemark_runtime::mutant;

/// A stored summary is built for at most this many columns.
const COLUMNS_MAX: usize = 900;
/// About the memory of one group while it is built.
const GROUP_BYTES: usize = 388;

/// How finely a summary divides time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Level {
    /// One group per column.
    Coarse = 1,
    /// One group per column and step.
    Fine = 2,
}

/// How the fine level divides a time block.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Steps {
    count: i64,
    block_micros: i64,
}

impl Steps {
    /// Returns the steps for sealed blocks, which are five minutes each by default.
    pub(crate) fn sealed(block_micros: i64) -> Steps {
        Steps {
            count: 12,
            block_micros,
        }
    }

    /// Returns the steps for the head, which are one minute each by default.
    pub(crate) fn head(block_micros: i64) -> Steps {
        Steps {
            count: 60,
            block_micros,
        }
    }

    /// The start of the step that contains `timestamp`; `None` if there are no steps.
    pub(crate) fn start_of(self, timestamp: i64) -> Option<i64> {
        Some(self.buckets()?.containing(timestamp).from)
    }

    /// `None` if the time block cannot be divided evenly.
    fn buckets(self) -> Option<Buckets> {
        if self.block_micros % self.count != 0 {
            return None;
        }
        Buckets::new(Interval::Micros(self.block_micros / self.count), None).ok()
    }

    /// The whole steps within `times`, which lie in one time block. `None` if there are none, or if a step spans two
    /// of the aggregate's buckets.
    pub(crate) fn whole_within(self, times: TimestampRange, spec: &AggregateSpec) -> Option<TimestampRange> {
        let steps = self.buckets()?;
        let mut whole: Option<TimestampRange> = None;
        let mut next = Some(times.from);
        while let Some(step) = next.map(|at| steps.containing(at)).filter(|step| step.to <= times.to) {
            if !is_in_one_bucket(spec, step) {
                return None;
            }
            if step.from >= times.from {
                whole = Some(whole.map_or(step, |whole| whole.hull(step)));
            }
            next = step.to.checked_add(1);
        }
        whole
    }
}

fn is_in_one_bucket(spec: &AggregateSpec, times: TimestampRange) -> bool {
    let buckets = spec.buckets.as_ref();
    buckets.is_none_or(|buckets| buckets.containing(times.from).to >= times.to)
}

/// The coarsest level that answers an aggregate of `times`, which lie within the time block `block`.
pub(crate) fn level_for(
    spec: &AggregateSpec,
    times: TimestampRange,
    block: TimestampRange,
    steps: Steps,
) -> Option<Level> {
    if times == block && is_in_one_bucket(spec, block) {
        return Some(Level::Coarse);
    }
    (steps.whole_within(times, spec) == Some(times)).then_some(Level::Fine)
}

/// The cells of a row that a [`SummaryBuilder`] takes.
#[derive(Clone, Copy)]
pub(crate) struct Cells<'a> {
    pub(crate) family: &'a FamilySettings,
    /// Selects the columns, and has no value filter.
    pub(crate) plan: &'a Plan,
    pub(crate) times: TimestampRange,
}

/// Adds up the rows of one time block.
pub(crate) struct SummaryBuilder {
    groups: Aggregates,
    batches: Option<PointBatches>,
}

impl SummaryBuilder {
    pub(crate) fn new(schema: &TableSchema, steps: Steps) -> SummaryBuilder {
        let spec = AggregateSpec {
            buckets: steps.buckets(),
            ..AggregateSpec::default()
        };
        let bytes_max = COLUMNS_MAX * steps.count as usize * GROUP_BYTES;
        SummaryBuilder {
            batches: steps
                .buckets()
                .map(|_| PointBatches::new(steps.block_micros / steps.count)),
            groups: Aggregates::new(spec, schema, Window::default()).with_budget(bytes_max),
        }
    }

    /// Takes any number of columns. This suits some of the rows of a summary, which is already in memory.
    pub(crate) fn unbounded(mut self) -> SummaryBuilder {
        self.groups = self.groups.with_budget(usize::MAX);
        self
    }

    /// Adds the parts of one row.
    pub(crate) fn add(
        &mut self,
        parts: &Parts,
        cells: Cells<'_>,
        blocks: &mut BlockAggregator,
    ) -> Result<(), BlockError> {
        let takes_all = cells.times == TimestampRange::ALL && matches!(cells.plan.qualifiers, Qualifiers::Any);
        if let Some(batches) = self.batches.as_mut().filter(|_| takes_all)
            && batches.take(parts)
        {
            if batches.is_full() {
                batches.add_to(&mut self.groups, cells.family.id)?;
            }
            return Ok(());
        }
        let mut target = Target {
            row: &[],
            family: cells.family,
            timestamps: cells.times,
            plan: cells.plan,
            out: &mut self.groups,
        };
        blocks.add(parts.iter(), &mut target)
    }

    /// The groups of the fine level. `None` if there were too many columns, or if a point was malformed.
    pub(crate) fn finish(mut self, family: &FamilySettings) -> Option<Groups> {
        if let Some(batches) = &mut self.batches {
            batches.add_to(&mut self.groups, family.id).ok()?;
        }
        let result = self.groups.finish();
        if result.end.is_some() {
            return None;
        }
        let mut groups = Groups::default();
        for (key, stats) in result.groups {
            let id = GroupId {
                code: family.types.column(&key.qualifier).code(),
                qualifier: key.qualifier,
                bucket: key.bucket,
            };
            let bounds = Extremes::NONE;
            groups.0.insert(id, Group { stats, bounds });
        }
        Some(groups)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct GroupId {
    qualifier: Bytes,
    /// The type of the column when the group was built.
    code: [u8; 3],
    /// The first timestamp of the step, or of the time block.
    bucket: i64,
}

#[derive(Clone, Debug, PartialEq)]
struct Group {
    stats: Stats,
    /// The extremes that no remaining cell is known to have. The true ones are at most as extreme.
    bounds: Extremes,
}

impl Group {
    fn merge(&mut self, other: &Group) {
        if self.bounds | other.bounds != Extremes::NONE {
            let own = self.stats.reaches(&other.stats) & !self.bounds;
            let others = other.stats.reaches(&self.stats) & !other.bounds;
            self.bounds = !(own | others);
        }
        self.stats.merge(&other.stats);
    }

    fn subtract(&self, removed: &Stats) -> Option<Group> {
        let stats = self.stats.subtract(removed)?;
        // An extreme that is absent, such as the minimum of strings, is no bound.
        let present = !Stats::default().reaches(&stats);
        let reached = mutant!(DeletedExtremeKept => Extremes::NONE, else removed.reaches(&self.stats));
        let bounds = (self.bounds | reached) & present;
        Some(Group { stats, bounds })
    }
}

/// Whether an aggregate can use a summary.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Fit {
    Usable,
    /// The aggregate reads untyped values in another form.
    OtherForm,
    /// The type of a selected column has changed.
    Outdated,
}

/// A decoded summary of one level.
#[derive(Clone, Debug, Default)]
pub(crate) struct Groups(BTreeMap<GroupId, Group>);

impl Groups {
    /// Decodes and merges summaries of distinct cells.
    pub(crate) fn unpack<'a>(summaries: impl IntoIterator<Item = &'a [u8]>) -> Result<Groups, Malformed> {
        let mut groups = Groups::default();
        for summary in summaries {
            groups.add_packed(summary, |_| true)?;
        }
        Ok(groups)
    }

    /// Decodes the groups of the selected columns that start within the selected times.
    pub(crate) fn unpack_selected(summary: &[u8], cells: Cells<'_>) -> Result<Groups, Malformed> {
        let mut groups = Groups::default();
        groups.add_packed(summary, |key| {
            cells.times.contains(key.bucket) && cells.plan.qualifiers.may_select(cells.family.id, &key.qualifier)
        })?;
        Ok(groups)
    }

    fn add_packed(&mut self, summary: &[u8], is_wanted: impl Fn(&GroupKey) -> bool) -> Result<(), Malformed> {
        let mut result = Ok(());
        unpack_groups(summary, |key, stats| {
            if !is_wanted(&key) {
                return;
            }
            let parsed = match key.row.split_first_chunk() {
                Some((code, [])) => Some((*code, Extremes::NONE)),
                Some((code, [bits])) => Extremes::from_bits(*bits).map(|bounds| (*code, bounds)),
                _ => None,
            };
            let Some((code, bounds)) = parsed else {
                result = Err(Malformed("unknown type code in a summary"));
                return;
            };
            let GroupKey { qualifier, bucket, .. } = key;
            let id = GroupId {
                qualifier,
                code,
                bucket,
            };
            self.add(id, Group { stats, bounds });
        })?;
        result
    }

    fn add(&mut self, id: GroupId, group: Group) {
        match self.0.entry(id) {
            Entry::Occupied(known) => known.into_mut().merge(&group),
            Entry::Vacant(new) => drop(new.insert(group)),
        }
    }

    pub(crate) fn pack(self) -> Bytes {
        let mut keyed = Vec::with_capacity(self.0.len());
        for (id, group) in self.0 {
            let mut row = id.code.to_vec();
            if group.bounds != Extremes::NONE {
                row.push(group.bounds.bits());
            }
            let key = GroupKey {
                qualifier: id.qualifier,
                ..GroupKey::before(row.into(), id.bucket)
            };
            keyed.push((key, group.stats));
        }
        pack_groups(&keyed)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The start of the newest step.
    pub(crate) fn last_bucket(&self) -> i64 {
        self.0.keys().map(|id| id.bucket).max().unwrap_or(i64::MIN)
    }

    /// Converts these groups of the fine level to the groups of `level`, for the time block at `start`.
    pub(crate) fn at_level(&self, level: Level, start: i64) -> Groups {
        if level == Level::Fine {
            return self.clone();
        }
        let mut coarse = Groups::default();
        for (id, group) in &self.0 {
            let whole = GroupId {
                bucket: start,
                ..id.clone()
            };
            coarse.add(whole, group.clone());
        }
        coarse
    }

    /// Takes out the cells of `removed`, which these groups include, and then adds those of `added`. Returns `None` if
    /// the result would not be accurate.
    pub(crate) fn replace(mut self, removed: Groups, mut added: Groups) -> Option<Groups> {
        for (id, removed) in removed.0 {
            if added.0.get(&id) == Some(&removed) {
                added.0.remove(&id);
                continue;
            }
            let rest = self.0.remove(&id)?.subtract(&removed.stats)?;
            if rest.stats != Stats::default() {
                self.0.insert(id, rest);
            }
        }
        for (id, group) in added.0 {
            self.add(id, group);
        }
        Some(self)
    }

    /// Whether an aggregate with this form of numbers can use the groups.
    pub(crate) fn fit(&self, cells: Cells<'_>, form: NumberForm) -> Result<Fit, BlockError> {
        for id in self.0.keys() {
            let selected = cells.plan.qualifiers.check(cells.family.id, &id.qualifier);
            selected.map_err(BlockError::Other)?;
            let column = cells.family.types.column(&id.qualifier);
            if id.code != column.code() {
                return Ok(Fit::Outdated);
            }
            if column.current == ValueType::Bytes && form != NumberForm::default() {
                return Ok(Fit::OtherForm);
            }
        }
        Ok(Fit::Usable)
    }

    /// Adds everything to an aggregate except the bounds. Returns the groups that have any.
    pub(crate) fn add_to(mut self, out: &mut Aggregates, family: FamilyId) -> Groups {
        self.0.retain(|id, group| {
            out.add_stats(
                &[],
                family,
                &id.qualifier,
                id.bucket,
                &group.stats.without(group.bounds),
            );
            group.bounds != Extremes::NONE
        });
        self
    }

    /// Adds only the extremes, for cells that the aggregate has already counted.
    pub(crate) fn add_extremes_to(&self, out: &mut Aggregates, family: FamilyId) {
        for (id, group) in &self.0 {
            out.add_stats(&[], family, &id.qualifier, id.bucket, &group.stats.only(!group.bounds));
        }
    }

    /// Keeps the groups with a bound that the aggregate has not reached. Only their true extremes could change it.
    pub(crate) fn retain_unreached(&mut self, out: &mut Aggregates, family: FamilyId) {
        self.0.retain(|id, group| {
            let reached = out.reaches(family, &id.qualifier, id.bucket, &group.stats);
            group.bounds & !reached != Extremes::NONE
        });
    }
}
