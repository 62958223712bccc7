//! Reads only the versions that a `LIMIT` can reach.

use super::Leaf;
use crate::limits::NEWEST_MAX;
use crate::scan::{Form, ROW, TIMESTAMP};
use datafusion::arrow::datatypes::DataType;
use datafusion::common::ScalarValue;
use datafusion::error::Result;
use datafusion::logical_expr::utils::split_conjunction;
use datafusion::logical_expr::{BinaryExpr, Expr, LogicalPlan, Operator, Sort};

/// For `ORDER BY timestamp DESC LIMIT n`, reads the newest `n` versions of each column. They include every cell of a
/// row's newest `n` records. Older records may lack cells, but are beyond the limit.
pub(super) fn newest(plan: &LogicalPlan) -> Result<Option<LogicalPlan>> {
    let LogicalPlan::Sort(Sort {
        expr,
        input,
        fetch: Some(count @ 1..=NEWEST_MAX),
    }) = plan
    else {
        return Ok(None);
    };
    let Some(first) = expr.first().filter(|first| !first.asc) else {
        return Ok(None);
    };
    let input = with_newest(input, &first.expr, *count)?;
    input
        .map(|input| plan.with_new_exprs(plan.expressions(), vec![input]))
        .transpose()
}

/// Reads only the newest versions of each column for `DISTINCT ON (row) … ORDER BY row, timestamp DESC`, and for a
/// filter that keeps the first records of such a window by their `row_number()`.
pub(super) fn first_records(plan: &LogicalPlan) -> Result<Option<LogicalPlan>> {
    let LogicalPlan::Filter(filter) = plan else {
        return Ok(None);
    };
    let LogicalPlan::Window(window) = &*filter.input else {
        return Ok(None);
    };
    let [Expr::Alias(number)] = &window.window_expr[..] else {
        return Ok(None);
    };
    let Expr::WindowFunction(call) = &*number.expr else {
        return Ok(None);
    };
    let terms = split_conjunction(&filter.predicate);
    let count = terms.into_iter().find_map(|term| greatest_number(term, &number.name));
    let is_by_row = matches!(&call.params.partition_by[..], [key] if key.try_as_col().is_some_and(|it| it.name == ROW));
    let order = call
        .params
        .order_by
        .first()
        .filter(|first| !first.asc && is_by_row && call.fun.name() == "row_number");
    let (Some(count), Some(order)) = (count, order) else {
        return Ok(None);
    };
    let Some(input) = with_newest(&window.input, &order.expr, count)? else {
        return Ok(None);
    };
    let window = filter.input.with_new_exprs(filter.input.expressions(), vec![input])?;
    plan.with_new_exprs(plan.expressions(), vec![window]).map(Some)
}

/// The bound that a term such as `n <= 3` puts on the row number in the column `name`, unless the bound is too high.
fn greatest_number(term: &Expr, name: &str) -> Option<usize> {
    let Expr::BinaryExpr(BinaryExpr {
        left,
        op: Operator::Eq | Operator::Lt | Operator::LtEq,
        right,
    }) = term
    else {
        return None;
    };
    // DataFusion's row number is unsigned, and the binder casts it to PostgreSQL's `bigint`.
    let number = match &**left {
        Expr::Cast(cast) if *cast.field.data_type() == DataType::Int64 => &*cast.expr,
        other => other,
    };
    if number.try_as_col()?.name != name {
        return None;
    }
    let bound = match right.as_literal()? {
        ScalarValue::UInt64(Some(bound)) => usize::try_from(*bound).ok()?,
        ScalarValue::Int64(Some(bound)) => usize::try_from(*bound).ok()?,
        _ => return None,
    };
    (1..=NEWEST_MAX).contains(&bound).then_some(bound)
}

/// Reads only the newest version of each column for `max(timestamp)`, whether of all rows or by row.
pub(super) fn latest_time(plan: &LogicalPlan) -> Result<Option<LogicalPlan>> {
    let LogicalPlan::Aggregate(aggregate) = plan else {
        return Ok(None);
    };
    let [only] = &aggregate.aggr_expr[..] else {
        return Ok(None);
    };
    let Expr::AggregateFunction(call) = only.clone().unalias() else {
        return Ok(None);
    };
    let is_by_row = aggregate
        .group_expr
        .iter()
        .flat_map(Expr::column_refs)
        .all(|it| it.name == ROW);
    if call.func.name() != "max"
        || call.params.filter.is_some()
        || !is_by_row
        || plan.expressions().iter().any(Expr::is_volatile)
    {
        return Ok(None);
    }
    let input = with_newest(&aggregate.input, &call.params.args[0], 1)?;
    input
        .map(|input| plan.with_new_exprs(plan.expressions(), vec![input]))
        .transpose()
}

fn with_newest(plan: &LogicalPlan, order: &Expr, count: usize) -> Result<Option<LogicalPlan>> {
    if let (LogicalPlan::Projection(projection), Some(column)) = (plan, order.try_as_col()) {
        let order = projection.expr[projection.schema.index_of_column(column)?]
            .clone()
            .unalias();
        let input = with_newest(&projection.input, &order, count)?;
        return input
            .map(|input| plan.with_new_exprs(plan.expressions(), vec![input]))
            .transpose();
    }
    let fits = |leaf: &Leaf| {
        let keeps_whole_rows = leaf
            .filters
            .iter()
            .all(|it| !it.is_volatile() && it.column_refs().iter().all(|column| column.name == ROW));
        leaf.relation.form != Form::Latest && keeps_whole_rows && leaf.column(order) == Some(TIMESTAMP)
    };
    let Some(mut leaf) = Leaf::of(plan).filter(fits) else {
        return Ok(None);
    };
    leaf.relation.newest = Some(count);
    leaf.build().map(Some)
}
