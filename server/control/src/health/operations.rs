//! Lists the running moves, reseeds and splits, and reports those that take far too long.

use super::finding::{Finding, Kind, list, name_tablets};
use super::{Groups, Inputs};
use std::collections::BTreeMap;
use std::time::Duration;
use tidemark_base::TabletId;
use tidemark_catalog::{Operation, TabletRecord};

/// A split copies nothing, and its tablet may be rejecting writes meanwhile.
const SPLIT_TIME_MAX: Duration = Duration::from_secs(120);
/// A move or reseed may take this long, plus the time to copy the tablet at [`COPY_BYTES_PER_SECOND_MIN`].
const COPY_TIME_MAX: Duration = Duration::from_secs(600);
const COPY_BYTES_PER_SECOND_MIN: u64 = 1 << 20;

pub(super) fn check(inputs: &Inputs<'_>, groups: &Groups) -> Vec<Finding> {
    let view = inputs.view;
    let mut by_state: BTreeMap<(Kind, bool), Vec<TabletId>> = BTreeMap::new();
    for tablet in view.tablets.values().chain(view.retired.values()) {
        let group = groups.tablets.get(&tablet.id);
        let copy_time = Duration::from_secs(group.map_or(0, |group| group.disk_bytes) / COPY_BYTES_PER_SECOND_MIN);
        let (kind, time_max) = match &tablet.operation {
            None => continue,
            Some(Operation::Move { .. }) => (Kind::Move, COPY_TIME_MAX + copy_time),
            Some(Operation::Reseed { .. }) => (Kind::Reseed, COPY_TIME_MAX + copy_time),
            // A retired parent waits for replicas of its children, which are reported themselves.
            Some(Operation::Split { .. }) if group.is_none() => (Kind::Split, Duration::MAX),
            Some(Operation::Split { .. }) => (Kind::Split, SPLIT_TIME_MAX),
        };
        let is_stuck = inputs.operation_ages.get(&tablet.id).is_some_and(|age| *age > time_max);
        by_state.entry((kind, is_stuck)).or_default().push(tablet.id);
    }
    let describe = |((kind, is_stuck), mut tablets): ((Kind, bool), Vec<TabletId>)| {
        tablets.sort_unstable();
        let (noun, named) = (kind.name().to_lowercase(), name_tablets(&tablets));
        let finding = if is_stuck {
            let message = format!("{named}: a {noun} is taking far longer than expected");
            let action = "find the leader, and check its log: tidemark cluster status --tablets";
            Finding::new(Kind::OperationStuck, format!("{noun}s"), message).action(action)
        } else {
            Finding::new(kind, format!("{noun}s"), format!("{named}: a {noun} is in progress"))
        };
        finding.tablets(tablets)
    };
    by_state.into_iter().map(describe).collect()
}

/// A tablet's operation in a few words; empty if it has none.
pub fn describe_operation(tablet: &TabletRecord) -> String {
    match &tablet.operation {
        None => String::new(),
        Some(Operation::Move { target, .. }) => format!("moving to {}", list(target)),
        Some(Operation::Reseed { node }) => format!("reseeding {node}"),
        Some(Operation::Split { left, right, .. }) => format!("splitting into {left}, {right}"),
    }
}
