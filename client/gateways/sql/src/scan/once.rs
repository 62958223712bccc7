//! [`Once`] holds records that a statement uses in several places, such as a `WITH` query that is used twice. The
//! gateway reads the records once and keeps them in memory, so that every place sees the same records.

use async_trait::async_trait;
use datafusion::arrow::array::RecordBatch;
use datafusion::arrow::datatypes::{Schema, SchemaRef};
use datafusion::catalog::{Session, TableProvider};
use datafusion::common::Statistics;
use datafusion::common::stats::Precision;
use datafusion::common::tree_node::TreeNodeRecursion;
use datafusion::datasource::source_as_provider;
use datafusion::error::Result;
use datafusion::execution::memory_pool::{MemoryConsumer, MemoryReservation};
use datafusion::execution::{SendableRecordBatchStream, TaskContext};
use datafusion::logical_expr::{Expr, LogicalPlan, TableScan, TableType};
use datafusion::physical_expr::{EquivalenceProperties, PhysicalExpr};
use datafusion::physical_plan::execution_plan::{Boundedness, EmissionType};
use datafusion::physical_plan::stream::RecordBatchStreamAdapter;
use datafusion::physical_plan::{
    DisplayAs, DisplayFormatType, ExecutionPlan, Partitioning, PlanProperties, execute_stream,
};
use futures::{TryStreamExt, stream};
use std::fmt;
use std::sync::Arc;
use tokio::sync::OnceCell;

/// The number of records that the optimizer is told to expect. The number is small, so that a join builds its hash
/// table from these records, which are already in memory, and streams its other input.
const RECORDS_GUESS: usize = 1_000;

/// The records of a plan, as a relation. All clones share them, and they count towards `--query-memory`.
#[derive(Clone, Debug)]
pub struct Once {
    pub plan: LogicalPlan,
    schema: SchemaRef,
    physical: Arc<OnceCell<Arc<dyn ExecutionPlan>>>,
    records: Arc<OnceCell<Records>>,
}

#[derive(Debug)]
struct Records {
    batches: Vec<RecordBatch>,
    _memory: MemoryReservation,
}

#[derive(Debug)]
struct OnceExec {
    /// The input plan, which was optimized by itself and which all uses share. So the plan is shown as a child, but
    /// never replaced.
    input: Arc<dyn ExecutionPlan>,
    records: Arc<OnceCell<Records>>,
    projection: Vec<usize>,
    properties: Arc<PlanProperties>,
}

impl Once {
    /// Creates a relation with the columns of `plan`. The columns keep their names but lose their table qualifiers, so
    /// `t.x` becomes `x`. Every column becomes nullable.
    pub fn new(plan: LogicalPlan) -> Once {
        let fields = plan.schema().fields().iter();
        let fields = Vec::from_iter(fields.map(|field| field.as_ref().clone().with_nullable(true)));
        Once {
            plan,
            schema: Arc::new(Schema::new(fields)),
            physical: Arc::default(),
            records: Arc::default(),
        }
    }

    /// The shared records that a plan scans, if it scans such records.
    pub fn of(scan: &TableScan) -> Option<Once> {
        source_as_provider(&scan.source).ok()?.downcast_ref::<Once>().cloned()
    }
}

#[async_trait]
impl TableProvider for Once {
    fn schema(&self) -> SchemaRef {
        self.schema.clone()
    }

    fn table_type(&self) -> TableType {
        TableType::Temporary
    }

    async fn scan(
        &self,
        state: &dyn Session,
        projection: Option<&[usize]>,
        _: &[Expr],
        _: Option<usize>,
    ) -> Result<Arc<dyn ExecutionPlan>> {
        let plan = || state.create_physical_plan(&self.plan);
        let input = self.physical.get_or_try_init(plan).await?.clone();
        let all = || Vec::from_iter(0..self.schema.fields().len());
        let projection = projection.map_or_else(all, <[usize]>::to_vec);
        let properties = PlanProperties::new(
            EquivalenceProperties::new(Arc::new(self.schema.project(&projection)?)),
            Partitioning::UnknownPartitioning(1),
            EmissionType::Final,
            Boundedness::Bounded,
        );
        Ok(Arc::new(OnceExec {
            input,
            records: self.records.clone(),
            projection,
            properties: Arc::new(properties),
        }))
    }
}

async fn read(input: Arc<dyn ExecutionPlan>, context: Arc<TaskContext>) -> Result<Records> {
    let memory = MemoryConsumer::new("ReadOnce").register(context.memory_pool());
    let mut stream = execute_stream(input, context)?;
    let mut batches = Vec::new();
    while let Some(batch) = stream.try_next().await? {
        memory.try_grow(batch.get_array_memory_size())?;
        batches.push(batch);
    }
    Ok(Records {
        batches,
        _memory: memory,
    })
}

impl DisplayAs for OnceExec {
    fn fmt_as(&self, _: DisplayFormatType, f: &mut fmt::Formatter) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl ExecutionPlan for OnceExec {
    fn name(&self) -> &str {
        "ReadOnce"
    }

    fn properties(&self) -> &Arc<PlanProperties> {
        &self.properties
    }

    fn children(&self) -> Vec<&Arc<dyn ExecutionPlan>> {
        vec![&self.input]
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

    fn execute(&self, _: usize, context: Arc<TaskContext>) -> Result<SendableRecordBatchStream> {
        let input = self.input.clone();
        let records = self.records.clone();
        let projection = self.projection.clone();
        let schema = self.schema();
        let batches = async move {
            let records = records.get_or_try_init(|| read(input, context)).await?;
            let projected = records.batches.clone().into_iter().map(move |batch| {
                let batch = batch.project(&projection)?;
                Ok(batch.with_schema(schema.clone())?)
            });
            Result::<_>::Ok(stream::iter(projected))
        };
        let batches = stream::once(batches).try_flatten();
        Ok(Box::pin(RecordBatchStreamAdapter::new(self.schema(), batches)))
    }

    fn partition_statistics(&self, _: Option<usize>) -> Result<Arc<Statistics>> {
        let unknown = Statistics::new_unknown(&self.schema());
        Ok(Arc::new(unknown.with_num_rows(Precision::Inexact(RECORDS_GUESS))))
    }
}
