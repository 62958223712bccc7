//! A family as a relation, and the requests that read it.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `selection` | Which filters the nodes can apply |
//! | `selector` | Those of them that select rows by attributes or by silence |
//! | `once` | Records that a statement uses in several places |
//! | `exec` | The operator, and what `EXPLAIN` shows of it |
//! | `records` | Readings, latest values and cells, from Flight |
//! | `groups` | Partial aggregates, from `Data.Aggregate` |
//! | `forecast` | Refuses a read that would take far too long |

mod exec;
mod forecast;
mod groups;
mod once;
mod records;
mod selection;
mod selector;

pub use exec::{mark_drained, row_keys};
pub use groups::{Groups, RECORDS, Statistic};
pub use once::Once;
pub use selection::Selection;

use crate::types::Type;
use async_trait::async_trait;
use bytes::Bytes;
use datafusion::arrow::array::{ArrayRef, BinaryArray, StringArray};
use datafusion::arrow::datatypes::{DataType, Field, Schema, SchemaRef};
use datafusion::catalog::{Session, TableProvider};
use datafusion::common::exec_err;
use datafusion::datasource::source_as_provider;
use datafusion::error::Result;
use datafusion::logical_expr::{Expr, LogicalPlan, TableProviderFilterPushDown, TableScan, TableType};
use datafusion::physical_plan::ExecutionPlan;
use exec::{Read, TidemarkScan};
use selector::Silence;
use std::sync::Arc;
use tidemark_base::column_types::TypeSet;
use tidemark_base::escape::{qualifier_name, unescape};
use tidemark_client::{Client, ColumnTypes, Table, ValueType};

pub const ROW: &str = "row";
pub const TIMESTAMP: &str = "timestamp";
const QUALIFIER: &str = "qualifier";

/// A family.
#[derive(Debug)]
pub struct Source {
    pub client: Client,
    pub table: Table,
    pub family: String,
    pub types: ColumnTypes,
    /// Whether the family has the series layout. Any other family is taken for metadata, which is small.
    pub is_series: bool,
    /// `row` is `bytea` instead of `text`.
    pub has_binary_keys: bool,
}

/// What a record is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Form {
    /// A row at a time at which any column of the family has a cell.
    Readings,
    /// A row, with the newest version of each column.
    Latest,
    Cells,
}

#[derive(Clone, Debug, PartialEq)]
pub struct Column {
    /// The column's name in SQL.
    pub name: String,
    qualifier: Bytes,
    pub value_type: ValueType,
    /// Whether the column holds the values of a qualifier that are not of the qualifier's own type, as `co2#string`
    /// does.
    is_other: bool,
    /// The types of the qualifier's values that have columns of their own.
    others: TypeSet,
}

/// A form of a family, with what the optimizer's rules have pushed into it.
#[derive(Clone, Debug)]
pub struct Relation {
    pub source: Arc<Source>,
    pub form: Form,
    columns: Arc<[Column]>,
    schema: SchemaRef,
    pub pushes_down: bool,
    /// If set, the scan reads only the rows whose keys this plan returns. The keys are distinct and ascending.
    pub keys: Option<LogicalPlan>,
    /// If set, the scan returns only the silent rows, which have no cell in the family since a given time.
    pub silence: Option<Silence>,
    /// If set, the scan reads only this many of each column's newest versions.
    pub newest: Option<usize>,
    /// Partial aggregates instead of records.
    pub groups: Option<Groups>,
}

impl Source {
    pub fn is_family_of(&self, other: &Source) -> bool {
        self.table.name() == other.table.name() && self.family == other.family
    }
}

impl Form {
    pub const ALL: [Form; 3] = [Form::Readings, Form::Latest, Form::Cells];

    /// What follows the family in the name of the relation.
    pub fn suffix(self) -> &'static str {
        match self {
            Form::Readings => "",
            Form::Latest => "_latest",
            Form::Cells => "_cells",
        }
    }
}

impl Column {
    pub fn new(source: &Source, qualifier: Bytes) -> Column {
        let mut name = qualifier_name(&qualifier);
        if ["", ROW, TIMESTAMP].contains(&&*name) || name.contains(':') {
            name = format!("{}:{name}", source.family);
        }
        let types = source.types.column(&qualifier);
        Column {
            name,
            qualifier,
            value_type: types.current,
            is_other: false,
            others: types.other_types().collect(),
        }
    }

    /// This column, followed by one for each other type of its values.
    pub fn with_others(self) -> Vec<Column> {
        let other = |value_type| Column {
            name: format!("{}#{value_type}", self.name),
            value_type,
            is_other: true,
            ..self.clone()
        };
        [self.clone()]
            .into_iter()
            .chain(self.others.iter().map(other))
            .collect()
    }

    /// True if the nodes' statistics of its qualifier are those of this column. They count numbers of both types.
    pub fn has_statistics(&self) -> bool {
        self.value_type.is_numeric() && !self.is_other && !self.others.iter().any(ValueType::is_numeric)
    }

    /// The qualifier that would have this name.
    pub fn qualifier_of(source: &Source, name: &str) -> Option<Bytes> {
        let qualifier = unescape(name.split_once(':').map_or(name, |(_, rest)| rest)).ok()?;
        let column = Column::new(source, qualifier.into());
        (column.name == name).then_some(column.qualifier)
    }
}

impl Relation {
    pub fn new(source: Arc<Source>, form: Form, mut columns: Vec<Column>, pushes_down: bool) -> Relation {
        let mut fields = fields(form, &columns, source.has_binary_keys);
        if form == Form::Cells {
            fields.retain(|field| field.name() != "family");
            columns.clear();
        }
        let (schema, columns) = (Arc::new(Schema::new(fields)), columns.into());
        Relation {
            source,
            form,
            columns,
            schema,
            pushes_down,
            keys: None,
            silence: None,
            newest: None,
            groups: None,
        }
    }

    /// The relation that a plan scans, if it is one of Tidemark's.
    pub fn of(scan: &TableScan) -> Option<Relation> {
        source_as_provider(&scan.source)
            .ok()?
            .downcast_ref::<Relation>()
            .cloned()
    }

    /// True if it has this form, and no rule has restricted its rows.
    pub fn is_plain(&self, form: Form) -> bool {
        self.form == form && self.keys.is_none() && self.silence.is_none()
    }

    pub fn column(&self, name: &str) -> Option<&Column> {
        self.columns.iter().find(|column| column.name == name)
    }

    /// The relation of the groups: `row`, `timestamp` as the start of the bucket, and a field per statistic.
    pub fn grouped(self, groups: Groups) -> Relation {
        let keys = self.schema.fields()[..2].iter().map(|field| field.as_ref().clone());
        let fields: Vec<Field> = keys.chain(groups.fields(self.schema.field(1).data_type())).collect();
        let (schema, groups) = (Arc::new(Schema::new(fields)), Some(groups));
        Relation { schema, groups, ..self }
    }
}

#[async_trait]
impl TableProvider for Relation {
    fn schema(&self) -> SchemaRef {
        self.schema.clone()
    }

    fn table_type(&self) -> TableType {
        TableType::Base
    }

    fn supports_filters_pushdown(&self, filters: &[&Expr]) -> Result<Vec<TableProviderFilterPushDown>> {
        Ok(filters
            .iter()
            .map(|filter| Selection::all().add(self, filter))
            .collect())
    }

    async fn scan(
        &self,
        state: &dyn Session,
        projection: Option<&[usize]>,
        filters: &[Expr],
        limit: Option<usize>,
    ) -> Result<Arc<dyn ExecutionPlan>> {
        let keys = match &self.keys {
            Some(keys) => Some(state.create_physical_plan(keys).await?),
            None => None,
        };
        let read = Read {
            relation: self.clone(),
            schema: datafusion::common::project_schema(&self.schema, projection)?,
            selection: Selection::of(self, filters),
            limit: limit.filter(|limit| self.pushes_down && *limit > 0),
        };
        Ok(Arc::new(TidemarkScan::new(read, keys)))
    }
}

/// The fields of Flight's wide or long form.
fn fields(form: Form, columns: &[Column], has_binary_keys: bool) -> Vec<Field> {
    let row = Field::new(
        ROW,
        if has_binary_keys {
            DataType::Binary
        } else {
            DataType::Utf8
        },
        false,
    );
    let text = |name| Field::new(name, DataType::Utf8, false);
    let time = Field::new(TIMESTAMP, Type::Timestamptz.data_type(), false);
    if form != Form::Cells {
        let values = columns
            .iter()
            .map(|column| Field::new(&column.name, data_type(column.value_type), true));
        return [row, time].into_iter().chain(values).collect();
    }
    let types = [
        ValueType::Float64,
        ValueType::Int64,
        ValueType::Bool,
        ValueType::String,
        ValueType::Bytes,
    ];
    let values = types.map(|value_type| Field::new(format!("value_{value_type}"), data_type(value_type), true));
    [row, text("family"), text(QUALIFIER), time]
        .into_iter()
        .chain(values)
        .collect()
}

/// Keys in the type of the column `row`.
fn key_array(keys: BinaryArray, data_type: &DataType) -> Result<ArrayRef> {
    if *data_type == DataType::Binary {
        return Ok(Arc::new(keys));
    }
    let is_text = !keys.value_data().contains(&0) || keys.iter().flatten().all(|key| !key.contains(&0));
    match StringArray::try_from_binary(keys) {
        Ok(texts) if is_text => Ok(Arc::new(texts)),
        _ => exec_err!("a row key is not text; to read the keys as bytes, run: SET tidemark.row_type = 'bytea'"),
    }
}

fn data_type(value_type: ValueType) -> DataType {
    match value_type {
        ValueType::Float64 => DataType::Float64,
        ValueType::Int64 => DataType::Int64,
        ValueType::Bool => DataType::Boolean,
        ValueType::String => DataType::Utf8,
        ValueType::Bytes => DataType::Binary,
    }
}
