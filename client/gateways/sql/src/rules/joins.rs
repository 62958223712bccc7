//! Reads only the rows that a join keeps: those of a site, or those that are silent.

use super::Leaf;
use crate::scan::{Form, Once, ROW, Relation, Selection};
use datafusion::arrow::datatypes::DataType;
use datafusion::common::Column;
use datafusion::datasource::provider_as_source;
use datafusion::error::Result;
use datafusion::logical_expr::{Expr, JoinType, LogicalPlan, LogicalPlanBuilder, TableScan, cast, col};
use std::sync::Arc;

/// Replaces `meta_latest d WHERE NOT EXISTS (SELECT FROM m WHERE m.row = d.row AND m.timestamp >= …)` by a read of the
/// silent rows.
pub(super) fn silent_rows(plan: &LogicalPlan) -> Result<Option<LogicalPlan>> {
    let LogicalPlan::Join(join) = plan else { return Ok(None) };
    let (JoinType::LeftAnti, [(left_key, right_key)], None) = (join.join_type, &join.on[..], &join.filter) else {
        return Ok(None);
    };
    let (Some(mut devices), Some(readings)) = (Leaf::of(&join.left), Leaf::of(&join.right)) else {
        return Ok(None);
    };
    let is_by_row = devices.column(left_key) == Some(ROW) && readings.column(right_key) == Some(ROW);
    let is_one_table = devices.relation.source.table.name() == readings.relation.source.table.name();
    let are_plain = devices.relation.is_plain(Form::Latest) && readings.relation.is_plain(Form::Readings);
    if !is_by_row || !is_one_table || !are_plain || !readings.filters.is_empty() {
        return Ok(None);
    }
    let recent = Selection::of(&readings.relation, &readings.scan.filters);
    let Some(silence) = recent.as_silence(&readings.relation.source) else {
        return Ok(None);
    };
    devices.relation.silence = Some(silence);
    devices.build().map(Some)
}

/// In `m JOIN meta_latest USING (row) WHERE site = 'oslo'`, reads the site's metadata first, and then only those rows
/// of `m`.
pub(super) fn keys_from_join(plan: &LogicalPlan) -> Result<Option<LogicalPlan>> {
    use JoinType::{Inner, Left, LeftAnti, LeftSemi, Right, RightAnti, RightSemi};
    let LogicalPlan::Join(join) = plan else { return Ok(None) };
    // An outer join and an anti-join keep the records of one side even if they have no match.
    let key_sides: &[usize] = match join.join_type {
        Inner | LeftSemi | RightSemi => &[1, 0],
        Left | LeftAnti => &[0],
        Right | RightAnti => &[1],
        _ => &[],
    };
    let inputs = [&join.left, &join.right];
    let mut candidates = Vec::new();
    for &side in key_sides {
        candidates.extend(filtered_latest(inputs[side], false).map(|relation| (side, relation)));
    }
    // A site has few devices, but most devices pass a condition on their readings.
    candidates.sort_by_key(|(_, relation)| relation.source.is_series);
    for (side, relation) in candidates {
        for (left_key, right_key) in &join.on {
            let pair = [left_key, right_key];
            let Some(row) = pair[1 - side].try_as_col().filter(|_| !pair[side].is_volatile()) else {
                continue;
            };
            let shared = read_once(inputs[side], &relation)?;
            let key = cast(pair[side].clone(), DataType::Binary).alias("key");
            let keys = LogicalPlanBuilder::from(shared.clone()).project([key])?.distinct()?;
            let keys = keys.sort([col("key").sort(true, false)])?.build()?;
            let Some(narrowed) = with_keys(inputs[1 - side], row, &keys)? else {
                continue;
            };
            let mut join = join.clone();
            let inputs = [&mut join.left, &mut join.right];
            *inputs[side] = Arc::new(shared);
            *inputs[1 - side] = Arc::new(narrowed);
            return Ok(Some(LogicalPlan::Join(join)));
        }
    }
    Ok(None)
}

/// The `_latest` relation that a plan reads, if the plan keeps only some of its rows.
fn filtered_latest(plan: &LogicalPlan, is_filtered: bool) -> Option<Relation> {
    match plan {
        LogicalPlan::TableScan(scan) => {
            let relation = Relation::of(scan).filter(|it| it.form == Form::Latest && it.keys.is_none())?;
            (is_filtered || relation.silence.is_some()).then_some(relation)
        }
        LogicalPlan::Filter(filter) => filtered_latest(&filter.input, true),
        LogicalPlan::Projection(projection) => filtered_latest(&projection.input, is_filtered),
        _ => None,
    }
}

/// A plan with the same columns and records, all of whose clones share one read of `relation`.
fn read_once(plan: &LogicalPlan, relation: &Relation) -> Result<LogicalPlan> {
    let mut numbered = Vec::new();
    let mut restored = Vec::new();
    for (number, column) in plan.schema().columns().into_iter().enumerate() {
        let name = format!("{}@{number}", relation.source.family);
        numbered.push(Expr::Column(column.clone()).alias(&name));
        restored.push(Expr::Column(Column::from_name(name)).alias_qualified(column.relation, column.name));
    }
    let once = Once::new(LogicalPlanBuilder::from(plan.clone()).project(numbered)?.build()?);
    let scan = LogicalPlanBuilder::scan("once", provider_as_source(Arc::new(once)), None)?;
    scan.project(restored)?.build()
}

/// Makes `plan` read only the rows of `keys`. `None` unless the column `row` is the key of a relation, and each record
/// of the plan is computed from the records of one row.
fn with_keys(plan: &LogicalPlan, row: &Column, keys: &LogicalPlan) -> Result<Option<LogicalPlan>> {
    let is_row = |key: &Expr| key.try_as_col() == Some(row);
    let is_by_row = |call: &Expr| match call.clone().unalias() {
        Expr::WindowFunction(call) => call.params.partition_by.iter().any(is_row),
        _ => false,
    };
    let at = plan.schema().index_of_column(row)?;
    let input_row = match plan {
        LogicalPlan::TableScan(scan) => return Ok(scan_with_keys(scan, row, keys)),
        LogicalPlan::Filter(_) => Some(Expr::Column(row.clone())),
        LogicalPlan::Window(window) if window.window_expr.iter().all(is_by_row) => Some(Expr::Column(row.clone())),
        LogicalPlan::Projection(projection) => projection.expr.get(at).cloned(),
        LogicalPlan::Aggregate(aggregate) if !aggregate.group_expr.iter().any(is_grouping_set) => {
            aggregate.group_expr.get(at).cloned()
        }
        _ => None,
    };
    let Some(Expr::Column(input_row)) = input_row.map(Expr::unalias) else {
        return Ok(None);
    };
    let input = with_keys(plan.inputs()[0], &input_row, keys)?;
    input
        .map(|input| plan.with_new_exprs(plan.expressions(), vec![input]))
        .transpose()
}

fn is_grouping_set(key: &Expr) -> bool {
    matches!(key, Expr::GroupingSet(_))
}

fn scan_with_keys(scan: &TableScan, row: &Column, keys: &LogicalPlan) -> Option<LogicalPlan> {
    let mut relation = Relation::of(scan).filter(|it| it.pushes_down && it.keys.is_none())?;
    if row.name != ROW || scan.fetch.is_some() {
        return None;
    }
    relation.keys = Some(keys.clone());
    let mut scan = scan.clone();
    scan.source = provider_as_source(Arc::new(relation));
    Some(LogicalPlan::TableScan(scan))
}
