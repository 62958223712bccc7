//! The summary of a run: the statistics of each column over one time block of consecutive rows (ADR 84).
//!
//! A summary is a list of [packed groups](tidemark_base::aggregate::pack_groups), made by the accumulator of every
//! aggregate, so it treats NaN, text and changed types like a read of the cells. The row of a group holds the code of
//! the column's type. Summaries of distinct cells merge like partial results.

use super::aggregate::{BlockAggregator, BlockError, Target};
use super::parts::Parts;
use crate::read::plan::Plan;
use bytes::Bytes;
use std::collections::BTreeMap;
use tidemark_base::aggregate::{
    AggregateSpec, Aggregates, Buckets, GroupKey, Interval, NumberForm, Stats, Window, pack_groups, unpack_groups,
};
use tidemark_base::codec::Malformed;
use tidemark_base::value::ValueType;
use tidemark_base::{FamilySettings, TableSchema, TimestampRange};

/// The fine level divides a time block into this many steps: five minutes each by default.
const STEPS: i64 = 12;
/// The groups of a summary while it is built: about 900 columns.
const GROUPS_BYTES_MAX: usize = 4 << 20;

/// How finely a summary divides time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Level {
    /// One group per column.
    Coarse = 1,
    /// One group per column and step.
    Fine = 2,
}

/// The steps of the fine level, if a time block of this length has any.
fn steps(block_micros: i64) -> Option<Buckets> {
    if block_micros % STEPS != 0 {
        return None;
    }
    Buckets::new(Interval::Micros(block_micros / STEPS), None).ok()
}

/// The coarsest level that answers an aggregate of `times`, which lie within the time block `block`.
pub(crate) fn level_for(
    spec: &AggregateSpec,
    times: TimestampRange,
    (block, block_micros): (TimestampRange, i64),
) -> Option<Level> {
    let is_in_one_bucket = |range: TimestampRange| {
        (spec.buckets.as_ref()).is_none_or(|buckets| buckets.containing(range.from).to >= range.to)
    };
    if times == block && is_in_one_bucket(block) {
        return Some(Level::Coarse);
    }
    let steps = steps(block_micros)?;
    let mut from = times.from;
    loop {
        let step = steps.containing(from);
        if step.from != from || step.to > times.to || !is_in_one_bucket(step) {
            return None;
        }
        if step.to == times.to {
            return Some(Level::Fine);
        }
        from = step.to + 1;
    }
}

/// Adds up the rows of one time block.
pub(crate) struct SummaryBuilder(Aggregates);

impl SummaryBuilder {
    pub(crate) fn new(schema: &TableSchema, block_micros: i64) -> SummaryBuilder {
        let spec = AggregateSpec {
            buckets: steps(block_micros),
            ..AggregateSpec::default()
        };
        SummaryBuilder(Aggregates::new(spec, schema, Window::default()).with_budget(GROUPS_BYTES_MAX))
    }

    /// Adds the parts of one row. `plan` selects everything.
    pub(crate) fn add(
        &mut self,
        parts: &Parts,
        (family, plan): (&FamilySettings, &Plan),
        blocks: &mut BlockAggregator,
    ) -> Result<(), BlockError> {
        let mut target = Target {
            row: &[],
            family,
            timestamps: TimestampRange::ALL,
            plan,
            out: &mut self.0,
        };
        blocks.add(parts.iter(), &mut target)
    }

    /// The coarse and the fine summary of the time block at `start`. `None` if there were too many columns.
    pub(crate) fn finish(self, family: &FamilySettings, start: i64) -> Option<[Bytes; 2]> {
        let result = self.0.finish();
        if result.end.is_some() {
            return None;
        }
        let [mut coarse, mut fine] = [Groups::new(), Groups::new()];
        for (key, stats) in result.groups {
            let code = Bytes::copy_from_slice(&family.types.column(&key.qualifier).code());
            let column = (key.qualifier, code);
            coarse.entry((column.clone(), start)).or_default().merge(&stats);
            fine.insert((column, key.bucket), stats);
        }
        Some([coarse, fine].map(pack))
    }
}

/// By qualifier, type code and first timestamp.
type Groups = BTreeMap<((Bytes, Bytes), i64), Stats>;

fn pack(groups: Groups) -> Bytes {
    let with_key = |(((qualifier, code), bucket), stats)| {
        let key = GroupKey {
            qualifier,
            ..GroupKey::before(code, bucket)
        };
        (key, stats)
    };
    pack_groups(&Vec::from_iter(groups.into_iter().map(with_key)))
}

/// Merges summaries of distinct cells.
pub(crate) fn merge<'a>(summaries: impl Iterator<Item = &'a [u8]>) -> Result<Vec<u8>, Malformed> {
    let mut groups = Groups::new();
    for summary in summaries {
        unpack_groups(summary, |key, stats| {
            let group = groups.entry(((key.qualifier, key.row), key.bucket));
            group.or_default().merge(&stats);
        })?;
    }
    Ok(pack(groups).into())
}

/// Whether an aggregate has used a summary.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Use {
    Added,
    /// The aggregate reads untyped values in another form.
    OtherForm,
    /// The type of a selected column has changed.
    Outdated,
}

/// Adds the groups that `plan` selects and that start within `times`: all of them, or none.
pub(crate) fn add_to(
    out: &mut Aggregates,
    summary: &[u8],
    (family, plan): (&FamilySettings, &Plan),
    times: TimestampRange,
) -> Result<Use, BlockError> {
    let mut groups = Vec::new();
    unpack_groups(summary, |key, stats| {
        if times.contains(key.bucket) && plan.qualifiers.may_select(family.id, &key.qualifier) {
            groups.push((key, stats));
        }
    })?;
    for (key, _) in &groups {
        (plan.qualifiers.check(family.id, &key.qualifier)).map_err(BlockError::Other)?;
        let column = family.types.column(&key.qualifier);
        if key.row != column.code()[..] {
            return Ok(Use::Outdated);
        }
        if column.current == ValueType::Bytes && out.spec().form != NumberForm::default() {
            return Ok(Use::OtherForm);
        }
    }
    for (key, stats) in &groups {
        out.add_stats(&[], family.id, &key.qualifier, key.bucket, stats);
    }
    Ok(Use::Added)
}
