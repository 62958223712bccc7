//! Optimizer rules for what DataFusion cannot push into a relation by itself. None may change an answer.
//!
//! They run after filters have been pushed down. All but one run before columns are pruned.

mod aggregates;
mod joins;
mod rows;
pub mod times;

use crate::scan::Relation;
use datafusion::common::tree_node::Transformed;
use datafusion::datasource::provider_as_source;
use datafusion::error::Result;
use datafusion::logical_expr::utils::{conjunction, split_conjunction};
use datafusion::logical_expr::{
    Expr, ExprSchemable, LogicalPlan, LogicalPlanBuilder, Projection, TableScan, TableScanBuilder,
};
use datafusion::optimizer::{ApplyOrder, Optimizer, OptimizerConfig, OptimizerRule};
use datafusion::physical_optimizer::{PhysicalOptimizerRule, optimizer::PhysicalOptimizer};
use std::sync::Arc;

/// A name, and a function that returns the replacement of a node, if it has one.
#[derive(Debug)]
struct Rule(&'static str, fn(&LogicalPlan) -> Result<Option<LogicalPlan>>);

/// The scan of a relation, with the filters directly above it.
struct Leaf {
    scan: TableScan,
    relation: Relation,
    /// The filters that DataFusion applies.
    filters: Vec<Expr>,
}

/// DataFusion's rules and ours.
pub fn logical() -> Vec<Arc<dyn OptimizerRule + Send + Sync>> {
    let mut rules = Optimizer::new().rules;
    let at = 1 + rules
        .iter()
        .position(|rule| rule.name() == "push_down_filter")
        .expect("DataFusion has this rule");
    let ours = [
        Rule("push_down_silence", joins::silent_rows),
        Rule("push_down_newest", rows::newest),
        Rule("push_down_first_records", rows::first_records),
        Rule("inline_projection", aggregates::inline_projection),
        Rule("push_down_aggregate", aggregates::push_down),
        Rule("push_down_latest_time", rows::latest_time),
    ];
    rules.splice(at..at, ours.map(|rule| Arc::new(rule) as _));
    // The records that give the keys are kept in memory, so their columns must have been pruned.
    rules.push(Arc::new(Rule("push_down_join_keys", joins::keys_from_join)));
    rules
}

/// Returns only those of DataFusion's physical optimizer rules that a plan needs. Some other rules confuse columns of
/// the same name, and then lose a filter.
pub fn physical() -> Vec<Arc<dyn PhysicalOptimizerRule + Send + Sync>> {
    const NEEDED: [&str; 7] = [
        "OutputRequirements",
        "join_selection",
        "EnsureRequirements",
        "CombinePartialFinalAggregate",
        "OptimizeAggregateOrder",
        "LimitPushdown",
        "EnsureCooperative",
    ];
    let mut rules = PhysicalOptimizer::new().rules;
    rules.retain(|rule| NEEDED.contains(&rule.name()));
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
    fn of(mut plan: &LogicalPlan) -> Option<Leaf> {
        let mut filters = Vec::new();
        while let LogicalPlan::Filter(filter) = plan {
            filters.extend(split_conjunction(&filter.predicate).into_iter().cloned());
            plan = &filter.input;
        }
        let LogicalPlan::TableScan(scan) = plan else {
            return None;
        };
        let relation = Relation::of(scan).filter(|it| it.pushes_down && it.groups.is_none() && it.newest.is_none())?;
        scan.fetch.is_none().then_some(Leaf {
            scan: scan.clone(),
            relation,
            filters,
        })
    }

    /// The name of the column, if the expression is one of this relation's.
    fn column<'a>(&self, expr: &'a Expr) -> Option<&'a str> {
        let column = expr.try_as_col()?;
        (column.relation.as_ref() == Some(&self.scan.table_name)).then_some(column.name())
    }

    fn build(self) -> Result<LogicalPlan> {
        let TableScan {
            table_name,
            projection,
            filters,
            ..
        } = self.scan;
        let source = provider_as_source(Arc::new(self.relation));
        let scan = TableScanBuilder::new(table_name, source)
            .with_projection(projection)
            .with_filters(filters);
        let mut plan = LogicalPlanBuilder::table_scan(scan.build()?)?;
        if let Some(predicate) = conjunction(self.filters) {
            plan = plan.filter(predicate)?;
        }
        plan.build()
    }
}

/// Projects `columns` from a new node, with the names and types of the old one.
fn in_place_of(old: &LogicalPlan, new: LogicalPlan, columns: Vec<Expr>) -> Result<LogicalPlan> {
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
