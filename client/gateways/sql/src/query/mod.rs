//! Looks up what a query names, and runs it. A table is a schema, and each of its families is three relations.

mod catalog;
mod columns;
mod settings;

pub use settings::Settings;

use crate::binder::{Binder, Bound, Known, Listed, Listing, Missing, Parameter};
use crate::error::Result;
use crate::rules;
use crate::scan::mark_drained;
use crate::types::Type;
use catalog::Catalog;
use columns::Searches;
use datafusion::catalog::TableProvider;
use datafusion::execution::disk_manager::{DiskManagerBuilder, DiskManagerMode};
use datafusion::execution::runtime_env::RuntimeEnvBuilder;
use datafusion::execution::{SendableRecordBatchStream, SessionState, SessionStateBuilder};
use datafusion::logical_expr::{LogicalPlan, LogicalPlanBuilder};
use datafusion::physical_plan::execute_stream;
use datafusion::prelude::SessionConfig;
use datafusion::sql::sqlparser::ast::Query;
use std::collections::BTreeMap;
use tidemark_client::{Client, StaleResponses, Table};

/// The name of the only database, whichever one the client asks for.
pub const DATABASE: &str = "tidemark";

/// Plans the statements of one connection.
pub struct Planner {
    catalog: Catalog,
    state: SessionState,
    /// The tables that the connection's plans have named, by name.
    read_tables: BTreeMap<String, ReadTable>,
}

struct ReadTable {
    table: Table,
    /// The stale responses that need no further warning.
    reported: StaleResponses,
}

impl Planner {
    pub fn new(client: Client, memory_bytes: usize) -> Result<Planner> {
        let no_files = DiskManagerBuilder::default().with_mode(DiskManagerMode::Disabled);
        let runtime = RuntimeEnvBuilder::new()
            .with_memory_limit(memory_bytes, 1.0)
            .with_disk_manager_builder(no_files);
        // With one partition, records keep their order, so that windows and groups by row need no memory for a sort.
        let config = SessionConfig::new()
            .with_target_partitions(1)
            .set_bool("datafusion.explain.physical_plan_only", true)
            // It fails on a union whose sides are sorted in different ways.
            .set_bool("datafusion.optimizer.repartition_sorts", false)
            // It compares nullability, which changes when a subquery gets its arguments.
            .set_bool("datafusion.execution.skip_physical_aggregate_schema_check", true);
        let state = SessionStateBuilder::new_with_default_features()
            .with_config(config)
            .with_runtime_env(runtime.build_arc()?)
            .with_physical_optimizer_rules(rules::physical())
            .with_optimizer_rules(rules::logical())
            .build();
        Ok(Planner {
            catalog: Catalog::new(client),
            state,
            read_tables: BTreeMap::new(),
        })
    }

    /// A warning for each table that has been read from a stale or incomplete copy since the last call.
    pub fn take_stale_warnings(&mut self) -> Vec<String> {
        let mut warnings = Vec::new();
        for (name, read) in &mut self.read_tables {
            let responses = read.table.stale_responses();
            if responses.incomplete != read.reported.incomplete {
                warnings.push(format!(
                    "the result may lack rows of any age: the copy of {name} is incomplete"
                ));
            } else if responses != read.reported {
                warnings.push(format!(
                    "the result may lack recent writes: no region that responds has caught up with {name}"
                ));
            }
            read.reported = responses;
        }
        warnings
    }

    /// Includes the table in [`Planner::take_stale_warnings`] from now on. Its client may have been replaced.
    fn watch(&mut self, table: &Table) {
        let read = ReadTable {
            table: table.clone(),
            reported: table.stale_responses(),
        };
        self.read_tables.insert(table.name().to_owned(), read);
    }

    /// Binds a query, and looks up what it is missing. Each round finds another relation or column. Parameters without
    /// a type get one.
    pub async fn plan(&mut self, query: &Query, settings: &Settings, parameters: &mut Vec<Parameter>) -> Result<Bound> {
        let mut known = Known::default();
        let mut searches = Searches::default();
        loop {
            let mut inferred = parameters.clone();
            let mut binder = Binder::new(&known, settings, &self.state, &mut inferred);
            let bound = binder.bind(query);
            let Binder {
                missing,
                starred,
                rivals,
                subqueries: mut plans,
                ..
            } = binder;
            let has_new_columns = match (bound, missing) {
                (Ok(bound), _) => {
                    plans.push(bound.plan.clone());
                    self.check_assumed(&plans, &mut searches).await?;
                    let is_complete = !self.check_rivals(&rivals, &mut searches).await?
                        && !self.expand(&plans, &starred, &mut searches).await?;
                    if is_complete {
                        *parameters = inferred;
                        return Ok(bound);
                    }
                    true
                }
                (Err(_), Some(Missing::Relation(table, name))) => {
                    let assumed = &searches.assumed;
                    let relation = self.catalog.relation(&table, &name, settings, false, assumed).await?;
                    self.watch(&relation.source.table);
                    known.relations.insert((table, name), relation);
                    false
                }
                (Err(_), Some(Missing::Listing { with_columns })) => {
                    known.listing = Some(self.list(settings, with_columns).await?);
                    false
                }
                (Err(error), Some(Missing::Column { name, families })) => {
                    if name.is_empty() || !self.find_column(&name, &families, &mut searches).await? {
                        return Err(error);
                    }
                    true
                }
                (Err(error), None) => return Err(error),
            };
            if has_new_columns {
                known.relations.clear();
            }
        }
    }

    /// `is_drained` says that the whole result is wanted now. Dropping the stream stops the work.
    pub async fn execute(&self, plan: &LogicalPlan, is_drained: bool) -> Result<SendableRecordBatchStream> {
        let plan = self.state.create_physical_plan(plan).await?;
        mark_drained(&plan, is_drained);
        Ok(execute_stream(plan, self.state.task_ctx())?)
    }

    async fn list(&mut self, settings: &Settings, with_columns: bool) -> Result<Listing> {
        let mut listed = Vec::new();
        for (table, name) in self.catalog.list().await? {
            let mut columns = Vec::new();
            if with_columns {
                let schema = self
                    .catalog
                    .relation(&table, &name, settings, true, &[])
                    .await?
                    .schema();
                columns.extend(
                    schema
                        .fields()
                        .iter()
                        .map(|it| (it.name().clone(), Type::of(it.data_type()), it.is_nullable())),
                );
            }
            listed.push(Listed { table, name, columns });
        }
        Ok(Listing::new(listed, with_columns))
    }
}

/// `EXPLAIN`.
pub fn explain(bound: Bound, verbose: bool, analyze: bool) -> Result<Bound> {
    Ok(Bound {
        plan: LogicalPlanBuilder::from(bound.plan)
            .explain(verbose, analyze)?
            .build()?,
        columns: ["plan_type", "plan"].map(|name| (name.to_owned(), Type::Text)).into(),
    })
}
