//! The operator that reads a relation.

use super::records::Records;
use super::{Form, ROW, Relation, Selection, TIMESTAMP, forecast};
use bytes::Bytes;
use datafusion::arrow::array::{AsArray, RecordBatch};
use datafusion::arrow::compute::SortOptions;
use datafusion::arrow::datatypes::SchemaRef;
use datafusion::common::Statistics;
use datafusion::common::stats::Precision;
use datafusion::common::tree_node::TreeNodeRecursion;
use datafusion::error::Result;
use datafusion::execution::{SendableRecordBatchStream, TaskContext};
use datafusion::physical_expr::expressions::col;
use datafusion::physical_expr::{EquivalenceProperties, PhysicalExpr, PhysicalSortExpr};
use datafusion::physical_plan::execution_plan::{Boundedness, EmissionType};
use datafusion::physical_plan::metrics::{ExecutionPlanMetricsSet, MetricBuilder, MetricsSet};
use datafusion::physical_plan::stream::RecordBatchStreamAdapter;
use datafusion::physical_plan::{
    DisplayAs, DisplayFormatType, ExecutionPlan, Partitioning, PlanProperties, execute_stream,
};
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

pub(super) type Batches = BoxStream<'static, Result<RecordBatch>>;

/// What a statement needs of a relation.
#[derive(Debug)]
pub(super) struct Read {
    pub(super) relation: Relation,
    /// The projected fields.
    pub(super) schema: SchemaRef,
    pub(super) selection: Selection,
    pub(super) limit: Option<usize>,
}

#[derive(Debug)]
pub(super) struct TidemarkScan {
    read: Arc<Read>,
    /// See [`Relation::keys`]. It is not a child, because the optimizer could then drop its sort.
    keys: Option<Arc<dyn ExecutionPlan>>,
    properties: Arc<PlanProperties>,
    metrics: ExecutionPlanMetricsSet,
    /// The statement needs all of its records.
    is_drained: AtomicBool,
}

/// Marks the scans that the statement reads to their end, if it reads `plan` to its end or not.
pub fn mark_drained(plan: &Arc<dyn ExecutionPlan>, is_drained: bool) {
    if let Some(scan) = plan.downcast_ref::<TidemarkScan>() {
        scan.is_drained.store(is_drained, Ordering::Relaxed);
    }
    let is_final = |plan: &Arc<dyn ExecutionPlan>| plan.properties().emission_type == EmissionType::Final;
    for child in plan.children() {
        let blocks = plan.children().len() == 1 && is_final(plan) && !is_final(child);
        mark_drained(child, blocks || (is_drained && plan.fetch().is_none()));
    }
}

/// The keys in a batch of the plan [`Relation::keys`].
pub fn row_keys(batch: &RecordBatch) -> impl Iterator<Item = Bytes> {
    let keys = batch.column(0).as_binary::<i32>();
    keys.iter().flatten().map(Bytes::copy_from_slice)
}

impl Read {
    pub(super) fn batches(self: Arc<Self>, selection: &Selection) -> Batches {
        let read = move |part: Selection| match &self.relation.groups {
            Some(groups) => groups.read(&self, &part),
            None => Records::new(&self).read(&part),
        };
        stream::iter(selection.parts()).flat_map(read).boxed()
    }
}

impl TidemarkScan {
    pub(super) fn new(read: Read, keys: Option<Arc<dyn ExecutionPlan>>) -> TidemarkScan {
        let is_ordered = read.relation.groups.is_none() && read.relation.pushes_down;
        let order = [ROW, TIMESTAMP]
            .into_iter()
            .filter(|_| is_ordered)
            .map_while(|name| col(name, &read.schema).ok());
        let order = order.map(|column| PhysicalSortExpr::new(column, SortOptions::default().nulls_last()));
        let properties = Arc::new(PlanProperties::new(
            EquivalenceProperties::new_with_orderings(read.schema.clone(), [order]),
            Partitioning::UnknownPartitioning(1),
            EmissionType::Incremental,
            Boundedness::Bounded,
        ));
        let (read, metrics) = (Arc::new(read), ExecutionPlanMetricsSet::new());
        TidemarkScan {
            read,
            keys,
            properties,
            metrics,
            is_drained: AtomicBool::new(false),
        }
    }
}

impl DisplayAs for TidemarkScan {
    fn fmt_as(&self, _: DisplayFormatType, f: &mut fmt::Formatter) -> fmt::Result {
        let Read {
            relation, selection, ..
        } = &*self.read;
        let (table, family) = (relation.source.table.name(), &relation.source.family);
        write!(f, "TidemarkScan: {table}.{family}{}{selection}", relation.form.suffix())?;
        if self.keys.is_some() {
            write!(f, ", rows_from=join")?;
        }
        match &relation.groups {
            Some(groups) => write!(f, "{groups}"),
            None => write!(f, "{}", Records::new(&self.read)),
        }
    }
}

impl ExecutionPlan for TidemarkScan {
    fn name(&self) -> &str {
        "TidemarkScan"
    }

    fn properties(&self) -> &Arc<PlanProperties> {
        &self.properties
    }

    fn children(&self) -> Vec<&Arc<dyn ExecutionPlan>> {
        Vec::new()
    }

    fn with_new_children(self: Arc<Self>, _: Vec<Arc<dyn ExecutionPlan>>) -> Result<Arc<dyn ExecutionPlan>> {
        Ok(self)
    }

    fn apply_expressions(
        &self,
        _: &mut dyn FnMut(&Arc<dyn PhysicalExpr>) -> Result<TreeNodeRecursion>,
    ) -> Result<TreeNodeRecursion> {
        Ok(TreeNodeRecursion::Continue)
    }

    fn execute(&self, partition: usize, context: Arc<TaskContext>) -> Result<SendableRecordBatchStream> {
        let (read, count) = (
            self.read.clone(),
            MetricBuilder::new(&self.metrics).output_rows(partition),
        );
        let batches = match &self.keys {
            None if self.is_drained.load(Ordering::Relaxed) && read.limit.is_none() => {
                forecast::guard(read.clone(), read.batches(&self.read.selection))
            }
            None => read.batches(&self.read.selection),
            Some(keys) => {
                let of_keys = move |keys: RecordBatch| {
                    let mut selection = read.selection.clone();
                    selection.keep_rows(row_keys(&keys).collect());
                    read.clone().batches(&selection)
                };
                execute_stream(keys.clone(), context)?
                    .map_ok(of_keys)
                    .try_flatten()
                    .boxed()
            }
        };
        let batches = batches.inspect_ok(move |batch| count.add(batch.num_rows()));
        Ok(Box::pin(RecordBatchStreamAdapter::new(self.schema(), batches)))
    }

    fn metrics(&self) -> Option<MetricsSet> {
        Some(self.metrics.clone_inner())
    }

    /// A guess that makes a join keep metadata in memory, and stream the readings.
    fn partition_statistics(&self, _: Option<usize>) -> Result<Arc<Statistics>> {
        let rows = self
            .read
            .selection
            .rows
            .as_ref()
            .map_or(100_000, |rows| rows.len().max(1));
        let per_row = if self.read.relation.form == Form::Latest {
            1
        } else {
            10_000
        };
        let unknown = Statistics::new_unknown(&self.read.schema);
        Ok(Arc::new(unknown.with_num_rows(Precision::Inexact(rows * per_row))))
    }
}
