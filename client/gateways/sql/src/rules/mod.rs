//! Optimizer rules for what DataFusion cannot push into a relation by itself. None may change an answer.
//!
//! They run after filters have been pushed down, and before columns are pruned.

mod aggregates;
mod buckets;
mod rows;

use crate::scan::Relation;
use datafusion::common::TableReference;
use datafusion::common::tree_node::Transformed;
use datafusion::datasource::provider_as_source;
use datafusion::error::Result;
use datafusion::logical_expr::utils::{conjunction, split_conjunction};
use datafusion::logical_expr::{Expr, ExprSchemable, LogicalPlan, LogicalPlanBuilder, Projection, TableScan};
use datafusion::optimizer::{ApplyOrder, Optimizer, OptimizerConfig, OptimizerRule};
use std::sync::Arc;

/// A name, and a function that returns the replacement of a node, if it has one.
#[derive(Debug)]
struct Rule(&'static str, fn(&LogicalPlan) -> Result<Option<LogicalPlan>>);

/// The scan of a relation, with the alias and the filters directly above it.
struct Leaf {
    scan: TableScan,
    relation: Relation,
    /// What the nodes above call it.
    name: TableReference,
    /// Those that DataFusion applies.
    filters: Vec<Expr>,
}

/// DataFusion's rules and ours.
pub fn all() -> Vec<Arc<dyn OptimizerRule + Send + Sync>> {
    let mut rules = Optimizer::new().rules;
    let at = 1 + rules
        .iter()
        .position(|rule| rule.name() == "push_down_filter")
        .expect("DataFusion has this rule");
    let ours = [
        Rule("push_down_join_keys", rows::from_join),
        Rule("push_down_newest", rows::newest),
        Rule("push_down_aggregate", aggregates::push_down),
        Rule("check_sums", crate::dialect::check_sums),
    ];
    rules.splice(at..at, ours.map(|rule| Arc::new(rule) as _));
    rules
}

impl OptimizerRule for Rule {
    fn name(&self) -> &str {
        self.0
    }

    fn apply_order(&self) -> Option<ApplyOrder> {
        Some(ApplyOrder::BottomUp)
    }

    fn rewrite(&self, plan: LogicalPlan, _: &dyn OptimizerConfig) -> Result<Transformed<LogicalPlan>> {
        Ok(self.1(&plan)?.map_or(Transformed::no(plan), Transformed::yes))
    }
}

impl Leaf {
    fn of(plan: &LogicalPlan) -> Option<Leaf> {
        let (alias, mut plan) = match plan {
            LogicalPlan::SubqueryAlias(alias) => (Some(&alias.alias), &*alias.input),
            _ => (None, plan),
        };
        let mut filters = Vec::new();
        while let LogicalPlan::Filter(filter) = plan {
            filters.extend(split_conjunction(&filter.predicate).into_iter().cloned());
            plan = &filter.input;
        }
        let LogicalPlan::TableScan(scan) = plan else {
            return None;
        };
        let relation = Relation::of(scan).filter(|it| it.pushes_down && it.groups.is_none() && it.newest.is_none())?;
        let (name, scan) = (alias.unwrap_or(&scan.table_name).clone(), scan.clone());
        scan.fetch.is_none().then_some(Leaf {
            scan,
            relation,
            name,
            filters,
        })
    }

    /// The name of the column, if the expression is one of this relation's.
    fn column<'a>(&self, expr: &'a Expr) -> Option<&'a str> {
        let column = expr.try_as_col()?;
        (column.relation.as_ref() == Some(&self.name)).then_some(column.name())
    }

    fn build(self) -> Result<LogicalPlan> {
        let TableScan {
            table_name,
            projection,
            filters,
            ..
        } = self.scan;
        let (has_alias, source) = (self.name != table_name, provider_as_source(Arc::new(self.relation)));
        let mut plan = LogicalPlanBuilder::scan_with_filters(table_name, source, projection, filters)?;
        if let Some(predicate) = conjunction(self.filters) {
            plan = plan.filter(predicate)?;
        }
        if has_alias {
            plan.alias(self.name)?.build()
        } else {
            plan.build()
        }
    }
}

/// Projects `columns` from a new node, with the names and types of the old one.
pub fn in_place_of(old: &LogicalPlan, new: LogicalPlan, columns: Vec<Expr>) -> Result<LogicalPlan> {
    let columns = columns
        .into_iter()
        .zip(old.schema().iter())
        .map(|(column, (qualifier, field))| {
            let column = column.cast_to(field.data_type(), new.schema())?;
            let is_named = column.try_as_col().is_some_and(|it| it.name() == field.name());
            Ok(if is_named {
                column
            } else {
                column.alias_qualified(qualifier.cloned(), field.name())
            })
        });
    Projection::try_new(columns.collect::<Result<_>>()?, Arc::new(new)).map(LogicalPlan::Projection)
}
