//! Subqueries. One that filters becomes a semi-join if that is plainly the same; any other becomes a function.
//!
//! Within a subquery, a column of an enclosing query is a placeholder with that column's name.

use super::comparisons::fields;
use super::{Binder, Context, Named, Records, Typed, extend, project, unnested};
use crate::error::{Error, Result, code};
use crate::functions::opaque::opaque;
use crate::functions::subquery::Subquery;
use datafusion::arrow::datatypes::{DataType, Field};
use datafusion::common::tree_node::{Transformed, TreeNode, TreeNodeRecursion};
use datafusion::common::{Column, NullHandling, UnnestOptions};
use datafusion::functions::core::expr_fn::get_field;
use datafusion::logical_expr::{Expr, JoinType, LogicalPlan, LogicalPlanBuilder, Operator, ScalarUDF, ident, lit};
use datafusion::sql::sqlparser::ast::{self, Expr as Sql};
use std::collections::BTreeMap;

/// The right side of a semi-join or an anti-join.
pub(super) struct SemiJoin {
    plan: LogicalPlan,
    kind: JoinType,
    conditions: Vec<Expr>,
}

impl Binder<'_> {
    /// Runs `bind` with the columns of `outer` in reach.
    pub(super) fn within<T>(&mut self, outer: &Records, bind: impl FnOnce(&mut Self) -> Result<T>) -> Result<T> {
        self.outer.push(outer.columns.clone());
        let bound = bind(self);
        self.outer.pop();
        bound
    }

    pub(super) fn scalar_subquery(&mut self, outer: &Records, query: &ast::Query) -> Result<Typed> {
        let (plan, value) = self.one_column(outer, query)?;
        let plan = LogicalPlanBuilder::from(project(plan, vec![value.expr])?)
            .limit(0, Some(2))?
            .build()?;
        Ok(Typed::new(
            self.as_function(outer, plan, value.of.data_type(), true)?,
            value.of,
        ))
    }

    pub(super) fn array_subquery(&mut self, outer: &Records, query: &ast::Query) -> Result<Typed> {
        let (plan, value) = self.one_column(outer, query)?;
        let (of, element) = (value.of.array()?, value.of.without_scale());
        let plan = project(
            plan,
            vec![self.convert(value, element)?.expr.alias(self.fresh("element"))],
        )?;
        Ok(Typed::new(
            self.as_function(outer, plan, element.data_type(), false)?,
            of,
        ))
    }

    pub(super) fn exists(&mut self, outer: &Records, query: &ast::Query) -> Result<Expr> {
        let plan = project(self.records_without_columns(outer, query)?.plan, vec![lit(true)])?;
        let plan = LogicalPlanBuilder::from(plan).limit(0, Some(1))?.build()?;
        Ok(self.as_function(outer, plan, DataType::Boolean, true)?.is_not_null())
    }

    /// Pairs each record of `left` with those that `right` has for it.
    pub(super) fn lateral(&mut self, left: &Records, mut right: Records, keeps_unmatched: bool) -> Result<Records> {
        let names = Vec::from_iter(right.columns.iter().map(|it| self.fresh(&it.name)));
        let columns = || right.columns.iter().zip(&names);
        let element = DataType::Struct(
            columns()
                .map(|(it, name)| Field::new(name, it.of.data_type(), true))
                .collect(),
        );
        let plan = project(
            right.plan.clone(),
            columns().map(|(it, name)| it.value().expr.alias(name)).collect(),
        )?;
        let records = self.as_function(left, plan, element, false)?;
        let record = self.fresh("record");
        let plan = unnest(left.plan.clone(), vec![(records, record.clone())], keeps_unmatched)?;
        let plan = extend(
            plan,
            names.iter().map(|name| get_field(ident(&record), &**name).alias(name)),
        )?;
        for (column, name) in right.columns.iter_mut().zip(names) {
            column.column = Column::from_name(name);
        }
        Ok(Records::new(plan, [&left.columns[..], &right.columns].concat()))
    }

    /// For a condition that all records must satisfy, where NULL is as good as false.
    pub(super) fn semi_join(&mut self, outer: &Records, condition: &Sql) -> Result<Option<SemiJoin>> {
        let (inner, compared, kind) = match unnested(condition) {
            _ if outer.is_empty => return Ok(None),
            Sql::Exists { subquery, negated } => {
                let kind = if *negated {
                    JoinType::LeftAnti
                } else {
                    JoinType::LeftSemi
                };
                (self.records_without_columns(outer, subquery)?, &[][..], kind)
            }
            // A short list is better passed to the nodes.
            Sql::InSubquery {
                expr,
                subquery,
                negated: false,
            } if subquery.limit_clause.is_none() || fields(expr).len() > 1 => (
                self.within(outer, |binder| binder.query(subquery))?,
                fields(expr),
                JoinType::LeftSemi,
            ),
            _ => return Ok(None),
        };
        let (mut plan, mut conditions) = (inner.plan, Vec::new());
        if is_correlated(&plan, outer)? {
            let LogicalPlan::Projection(projection) = &plan else {
                return Ok(None);
            };
            let LogicalPlan::Filter(filter) = &*projection.input else {
                return Ok(None);
            };
            let has_columns = compared.is_empty()
                || inner
                    .columns
                    .iter()
                    .all(|it| filter.input.schema().has_column(&it.column));
            if is_correlated(&filter.input, outer)? || !has_columns {
                return Ok(None);
            }
            let resolved = filter.predicate.clone().transform_up(|expr| {
                Ok(outer_column(&expr, outer).map_or(Transformed::no(expr), |it| Transformed::yes(it.value().expr)))
            });
            conditions.push(resolved?.data);
            plan = (*filter.input).clone();
        } else if compared.is_empty() {
            return Ok(None);
        }
        if !compared.is_empty() {
            let values = self.exprs(&mut Context::of(outer), compared)?;
            conditions.push(self.compare_records(
                values,
                Operator::Eq,
                inner.columns.iter().map(Named::value).collect(),
            )?);
        }
        Ok(Some(SemiJoin { plan, kind, conditions }))
    }

    /// The `*` of an `EXISTS` needs no search for columns.
    fn records_without_columns(&mut self, outer: &Records, query: &ast::Query) -> Result<Records> {
        let starred = self.starred.len();
        let records = self.within(outer, |binder| binder.query(query));
        self.starred.truncate(starred);
        records
    }

    fn one_column(&mut self, outer: &Records, query: &ast::Query) -> Result<(LogicalPlan, Typed)> {
        let records = self.within(outer, |binder| binder.query(query))?;
        match &records.columns[..] {
            [only] => Ok((records.plan, only.value())),
            _ => Err(Error::new(code::SYNTAX_ERROR, "this subquery must have one column")),
        }
    }

    fn as_function(&mut self, outer: &Records, plan: LogicalPlan, element: DataType, is_scalar: bool) -> Result<Expr> {
        let (names, placeholders): (Vec<String>, Vec<Expr>) = placeholders(&plan)?.into_iter().unzip();
        if is_correlated(&plan, outer)? && plan.exists(|node| Ok(self.inlined.contains(node)))? {
            let error = Error::unsupported("a WITH that a subquery would read again for each outer record");
            return Err(error.hint("to read it once and keep it in memory, write WITH name AS MATERIALIZED (…)"));
        }
        // The others belong to queries further out.
        let arguments = placeholders
            .into_iter()
            .map(|placeholder| outer_column(&placeholder, outer).map_or(placeholder, |column| column.value().expr));
        self.subqueries.push(plan.clone());
        let subquery = Subquery::new(plan, names, element, is_scalar, self.state.clone());
        Ok(ScalarUDF::from(subquery).call(arguments.collect()))
    }
}

impl SemiJoin {
    pub(super) fn apply(self, left: LogicalPlan) -> Result<LogicalPlan> {
        Ok(LogicalPlanBuilder::from(left)
            .join_on(self.plan, self.kind, self.conditions)?
            .build()?)
    }
}

/// Makes a record for each position of the arrays. A shorter one has NULLs.
pub(super) fn unnest(plan: LogicalPlan, arrays: Vec<(Expr, String)>, keeps_empty: bool) -> Result<LogicalPlan> {
    if arrays.is_empty() {
        return Ok(plan);
    }
    let columns = arrays.iter().map(|(_, name)| Column::from_name(name)).collect();
    // DataFusion would believe that the key of a group is still unique, and ignore whatever is sorted or grouped after
    // it.
    let (schema, mut kept) = (plan.schema(), Vec::new());
    for (at, column) in schema.columns().into_iter().enumerate() {
        let is_key = schema
            .functional_dependencies()
            .iter()
            .any(|it| it.source_indices.contains(&at));
        let value = Expr::Column(column.clone());
        kept.push(if is_key {
            opaque(value).alias_qualified(column.relation, column.name)
        } else {
            value
        });
    }
    kept.extend(arrays.into_iter().map(|(array, name)| array.alias(name)));
    let plan = project(plan, kept)?;
    let nulls = if keeps_empty {
        NullHandling::PreserveAndExpandEmpty
    } else {
        NullHandling::Drop
    };
    let options = UnnestOptions::new().with_null_handling(nulls);
    Ok(LogicalPlanBuilder::from(plan)
        .unnest_columns_with_options(columns, options)?
        .build()?)
}

pub(super) fn is_correlated(plan: &LogicalPlan, outer: &Records) -> Result<bool> {
    Ok(placeholders(plan)?.values().any(|it| outer_column(it, outer).is_some()))
}

pub(super) fn has_outer_columns(expr: &Expr) -> bool {
    matches!(expr.exists(|it| Ok(matches!(it, Expr::Placeholder(_)))), Ok(true))
}

fn outer_column<'a>(expr: &Expr, outer: &'a Records) -> Option<&'a Named> {
    let Expr::Placeholder(placeholder) = expr else {
        return None;
    };
    outer.columns.iter().find(|it| it.column.flat_name() == placeholder.id)
}

fn placeholders(plan: &LogicalPlan) -> Result<BTreeMap<String, Expr>> {
    let mut found = BTreeMap::new();
    let mut visit = |expr: &Expr| {
        if let Expr::Placeholder(placeholder) = expr {
            found.insert(placeholder.id.clone(), expr.clone());
        }
        Ok(TreeNodeRecursion::Continue)
    };
    plan.apply(|node| node.apply_expressions(|expr| expr.apply(&mut visit)))?;
    Ok(found)
}
