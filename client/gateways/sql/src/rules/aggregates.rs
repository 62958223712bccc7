//! Replaces the readings below an aggregate by partial aggregates, also below joins: the eager aggregation of Yan and
//! Larson (VLDB 1995).
//!
//! ```text
//! avg(temp) by site, hour                    sum(sums) / sum(counts) by site, hour
//!   join on row                        ─▶      join on row
//!     m: each reading                            m: the sum and count of temp, for each row and hour
//!     meta_latest                                meta_latest
//! ```
//! That is exact if the plan cannot tell apart the readings of one group. So it may use `row` freely, `timestamp` only
//! through a bucket, and values only as the arguments of aggregates that can be merged.

use super::{Leaf, in_place_of, times};
use crate::scan::{Column, Form, Groups, RECORDS, ROW, Selection, Statistic, TIMESTAMP};
use datafusion::common::Column as Reference;
use datafusion::common::tree_node::{Transformed, TreeNode, TreeNodeRecursion};
use datafusion::error::Result;
use datafusion::functions_aggregate::expr_fn::sum;
use datafusion::logical_expr::expr::AggregateFunction;
use datafusion::logical_expr::expr_rewriter::NamePreserver;
use datafusion::logical_expr::{Aggregate, Expr, JoinType, LogicalPlan, TableProviderFilterPushDown, ident, lit, when};
use std::sync::Arc;

/// The rewrite for one relation below the aggregate. A method returns `None` if it would not be exact.
struct Rewrite {
    leaf: Leaf,
    groups: Groups,
    /// The aggregates of the partial aggregates.
    merges: Vec<Expr>,
}

/// The nodes from the aggregate's input down to a leaf, each with the index of the input that leads there.
type Path<'a> = Vec<(&'a LogicalPlan, usize)>;

pub(super) fn push_down(plan: &LogicalPlan) -> Result<Option<LogicalPlan>> {
    let LogicalPlan::Aggregate(aggregate) = plan else {
        return Ok(None);
    };
    for (leaf, path) in leaves(&aggregate.input, Vec::new()) {
        let Some((
            Rewrite {
                mut leaf,
                groups,
                merges,
            },
            results,
        )) = Rewrite::plan(aggregate, leaf, &path)
        else {
            continue;
        };
        (leaf.relation, leaf.scan.projection) = (leaf.relation.grouped(groups), None);
        let mut input = leaf.build()?;
        for (node, at) in path.into_iter().rev() {
            let mut inputs: Vec<LogicalPlan> = node.inputs().into_iter().cloned().collect();
            inputs[at] = input;
            input = node.with_new_exprs(node.expressions(), inputs)?;
        }
        let merged = Aggregate::try_new(Arc::new(input), aggregate.group_expr.clone(), merges)?;
        let keys = merged
            .schema
            .columns()
            .into_iter()
            .take(aggregate.group_expr_len()?)
            .map(Expr::Column);
        return in_place_of(plan, LogicalPlan::Aggregate(merged), keys.chain(results).collect()).map(Some);
    }
    Ok(None)
}

/// Computes a projection within the aggregate above it, so that a subquery does not hide its readings.
pub(super) fn inline_projection(plan: &LogicalPlan) -> Result<Option<LogicalPlan>> {
    let LogicalPlan::Aggregate(aggregate) = plan else {
        return Ok(None);
    };
    let LogicalPlan::Projection(projection) = &*aggregate.input else {
        return Ok(None);
    };
    if projection.expr.iter().any(Expr::is_volatile) || leaves(&projection.input, Vec::new()).is_empty() {
        return Ok(None);
    }
    let (mut inlined, names) = (Vec::new(), NamePreserver::new_for_projection());
    for expr in plan.expressions() {
        let name = names.save(&expr);
        let replaced = expr.transform_up(|expr| match expr.try_as_col() {
            Some(column) => Ok(Transformed::yes(
                projection.expr[projection.schema.index_of_column(column)?]
                    .clone()
                    .unalias(),
            )),
            None => Ok(Transformed::no(expr)),
        });
        inlined.push(name.restore(replaced?.data));
    }
    plan.with_new_exprs(inlined, vec![(*projection.input).clone()])
        .map(Some)
}

/// The readings that reach the top through filters and joins, and are never padded with NULLs.
fn leaves<'a>(plan: &'a LogicalPlan, path: Path<'a>) -> Vec<(Leaf, Path<'a>)> {
    if let Some(leaf) = Leaf::of(plan) {
        return Vec::from_iter((leaf.relation.form == Form::Readings).then_some((leaf, path)));
    }
    let inputs: &[usize] = match plan {
        LogicalPlan::Filter(_) => &[0],
        LogicalPlan::Join(join) => match join.join_type {
            JoinType::Inner => &[0, 1],
            JoinType::Left | JoinType::LeftSemi => &[0],
            JoinType::Right | JoinType::RightSemi => &[1],
            _ => &[],
        },
        _ => &[],
    };
    inputs
        .iter()
        .flat_map(|at| leaves(plan.inputs()[*at], [&path[..], &[(plan, *at)]].concat()))
        .collect()
}

impl Rewrite {
    /// Plans the rewrite, and returns it with the expression for each of the original aggregates.
    fn plan(aggregate: &Aggregate, mut leaf: Leaf, path: &Path) -> Option<(Rewrite, Vec<Expr>)> {
        let values = take_value_filters(&mut leaf)?;
        let groups = Groups {
            by_row: false,
            bucket_micros: None,
            statistics: Vec::new(),
            needs_family: values.required.is_empty() && !aggregate.group_expr.is_empty(),
            values,
            counts_records: false,
        };
        let mut rewrite = Rewrite {
            leaf,
            groups,
            merges: Vec::new(),
        };
        let others = path.iter().flat_map(|(node, _)| node.expressions());
        for expr in others
            .chain(aggregate.group_expr.clone())
            .chain(rewrite.leaf.filters.clone())
        {
            rewrite.group_for(&expr)?;
        }
        let results = aggregate
            .aggr_expr
            .iter()
            .map(|expr| match expr.clone().unalias_nested().data {
                Expr::AggregateFunction(function) => rewrite.result(function),
                _ => None,
            });
        let results = results.collect::<Option<_>>()?;
        rewrite.groups.fits_one_request().then_some((rewrite, results))
    }

    /// Makes the groups so fine that the expression is constant in each.
    fn group_for(&mut self, expr: &Expr) -> Option<()> {
        let (Rewrite { leaf, groups, .. }, mut is_possible) = (self, !expr.is_volatile());
        let visited = expr.apply(|expr| {
            let is_ours = || {
                expr.column_refs()
                    .iter()
                    .all(|column| column.relation.as_ref() == Some(&leaf.scan.table_name))
            };
            if let Some(length) = times::analyze(expr).and_then(times::Analysis::bucket)
                && is_ours()
            {
                groups.bucket_micros = Some(times::gcd(length, groups.bucket_micros.unwrap_or(0)));
                return Ok(TreeNodeRecursion::Jump);
            }
            match leaf.column(expr) {
                Some(ROW) => groups.by_row = true,
                Some(_) => is_possible = false,
                None => {}
            }
            Ok(TreeNodeRecursion::Continue)
        });
        (visited.is_ok() && is_possible).then_some(())
    }

    fn result(&mut self, mut function: AggregateFunction) -> Option<Expr> {
        let (name, parameters) = (function.func.name(), &mut function.params);
        let ([argument], false, None) = (&parameters.args[..], parameters.distinct, &parameters.filter) else {
            return None;
        };
        // If a column is required, each record is one value of that column.
        let required = self.groups.values.required.first().cloned();
        let is_time = self.leaf.column(argument) == Some(TIMESTAMP);
        let is_key = matches!(self.leaf.column(argument), Some(ROW | TIMESTAMP));
        let counts_records = name == "count" && (is_key || argument.as_literal().is_some_and(|it| !it.is_null()));
        if counts_records && required.is_none() {
            self.groups.counts_records = true;
            let records = Reference::new(Some(self.leaf.scan.table_name.clone()), RECORDS);
            return or_zero(self.merge(sum(Expr::Column(records))));
        }
        let column = match (name, argument) {
            _ if counts_records => required.clone()?,
            ("min" | "max", _) if is_time => required.clone()?,
            ("sum", Expr::Cast(cast)) if cast.field.data_type().is_decimal() => self.column(&cast.expr)?,
            _ => self.column(argument)?,
        };
        let statistic = match (name, &mut parameters.order_by[..]) {
            ("sum", []) => return Some(self.total(&column, Statistic::Sum)),
            ("count", []) => return or_zero(self.total(&column, Statistic::Count)),
            ("min", []) if is_time => Statistic::FirstTime,
            ("max", []) if is_time => Statistic::LastTime,
            ("min", []) => Statistic::Min,
            ("max", []) => Statistic::Max,
            ("first_value" | "last_value", [order])
                if required.is_some() && self.leaf.column(&order.expr)? == TIMESTAMP =>
            {
                let is_first = order.asc == (name == "first_value");
                order.expr = self.partial(
                    &column,
                    if is_first {
                        Statistic::FirstTime
                    } else {
                        Statistic::LastTime
                    },
                );
                if is_first { Statistic::First } else { Statistic::Last }
            }
            _ => return None,
        };
        parameters.args = vec![self.partial(&column, statistic)];
        Some(self.merge(Expr::AggregateFunction(function)))
    }

    fn column(&self, expr: &Expr) -> Option<Column> {
        let column = self.leaf.relation.column(self.leaf.column(expr)?)?;
        let is_alone = self.groups.values.required.iter().all(|required| required == column);
        (column.has_statistics() && is_alone).then(|| column.clone())
    }

    fn partial(&mut self, column: &Column, statistic: Statistic) -> Expr {
        if !self.groups.statistics.contains(&(column.clone(), statistic)) {
            self.groups.statistics.push((column.clone(), statistic));
        }
        Expr::Column(Reference::new(
            Some(self.leaf.scan.table_name.clone()),
            statistic.of(column),
        ))
    }

    fn total(&mut self, column: &Column, statistic: Statistic) -> Expr {
        let partial = self.partial(column, statistic);
        self.merge(sum(partial))
    }

    fn merge(&mut self, aggregate: Expr) -> Expr {
        let result = ident(aggregate.schema_name().to_string());
        if !self.merges.contains(&aggregate) {
            self.merges.push(aggregate);
        }
        result
    }
}

/// The count of no partial counts is 0.
fn or_zero(count: Expr) -> Option<Expr> {
    when(count.clone().is_not_null(), count).otherwise(lit(0_i64)).ok()
}

/// Removes the filters on values, if the nodes can apply them exactly. Filters on `row` and `timestamp` remain above
/// the scan.
fn take_value_filters(leaf: &mut Leaf) -> Option<Selection> {
    let uses_only = |filter: &Expr, names: &[&str]| filter.column_refs().iter().all(|it| names.contains(&it.name()));
    let mut values = Selection::all();
    for filter in std::mem::take(&mut leaf.filters) {
        if uses_only(&filter, &[ROW, TIMESTAMP]) {
            leaf.filters.push(filter);
        } else if values.add(&leaf.relation, &filter) != TableProviderFilterPushDown::Inexact {
            return None;
        }
    }
    leaf.scan.filters.retain(|filter| uses_only(filter, &[ROW, TIMESTAMP]));
    let is_simple = values.conditions.len() <= 2 && values.required.len() <= 1;
    (is_simple && values.required.iter().all(Column::has_statistics)).then_some(values)
}
